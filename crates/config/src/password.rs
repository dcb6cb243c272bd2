//! Reads a password file.

use std::io;
use std::path::Path;
use std::string::FromUtf8Error;

use thiserror::Error;
use weave_common::paths::Paths;
use weave_common::types::Secret;

use super::file::{FileError, read_small};

/// Maximum size of a password file, in bytes.
const MAX_PASSWORD_FILE_SIZE: u64 = 4096;

/// Maximum length of a password, in bytes: with its newline, it must fit into a password file.
pub const MAX_PASSWORD_LEN: usize = MAX_PASSWORD_FILE_SIZE as usize - 1;

/// The reason why a password file is unusable.
#[derive(Debug, Error)]
pub enum PasswordFileError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file has another encoding.
    #[error("the file is not in UTF-8; save it again in that encoding")]
    NotUtf8(#[from] FromUtf8Error),
    /// The file has no password.
    #[error("the first line of the file is empty")]
    Empty,
}

impl PasswordFileError {
    /// Returns whether the file has been deleted or emptied.
    pub fn is_absence(&self) -> bool {
        match self {
            Self::File(FileError::Io(error)) => error.kind() == io::ErrorKind::NotFound,
            Self::Empty => true,
            _ => false,
        }
    }
}

/// Returns the text of `file`, whose first line is the password.
///
/// # Errors
/// See [`PasswordFileError`].
pub fn read_password_file(file: &Path, paths: &Paths) -> Result<Secret, PasswordFileError> {
    let bytes = read_small(&paths.resolve(file), MAX_PASSWORD_FILE_SIZE)?;
    let text = Secret::new(String::from_utf8(bytes)?);

    if text.reveal().lines().next().is_none_or(str::is_empty) {
        return Err(PasswordFileError::Empty);
    }
    Ok(text)
}
