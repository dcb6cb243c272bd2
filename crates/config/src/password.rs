//! The password file, and the state of the password.

use std::fmt;
use std::path::Path;
use std::string::FromUtf8Error;

use thiserror::Error;
use weave_common::paths::Paths;
use weave_common::types::Secret;

use super::file::{FileError, read_small};

/// File in which `weave launch` stores the password, because `docker plugin inspect` shows all
/// settings.
pub const STORED_PASSWORD: &str = "/var/lib/weave/password";

/// Maximum size of a password file, in bytes.
pub(super) const MAX_PASSWORD_FILE_SIZE: u64 = 4096;

/// The source of the password.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PasswordState {
    /// No password is set.
    #[default]
    NotSet,
    /// The password is the value of a setting.
    Set,
    /// The password was read from a file.
    FromFile,
    /// A password is configured but unavailable. A random one is used, so that no peer can connect.
    Lost,
}

impl fmt::Display for PasswordState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotSet => "not set",
            Self::Set => "set",
            Self::FromFile => "set, from the file",
            Self::Lost => "a random password, so no other host can connect",
        })
    }
}

/// The reason why a password file is unusable.
#[derive(Debug, Error)]
pub(super) enum PasswordFileError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("cannot read the file: {0}")]
    NotUtf8(#[from] FromUtf8Error),
    #[error("the first line of the file is empty")]
    Empty,
}

/// Generates a password that no peer has.
pub(super) fn random() -> Secret {
    let random: [u8; 32] = rand::random();
    let text = random.iter().map(|byte| format!("{byte:02x}"));
    Secret::new(text.collect::<String>())
}

/// Reads the password from the first line of `file`.
pub(super) fn read(file: &Path, paths: &Paths) -> Result<Secret, PasswordFileError> {
    let bytes = read_small(&paths.resolve(file), MAX_PASSWORD_FILE_SIZE)?;
    let text = String::from_utf8(bytes)?;

    let password = text.lines().next().unwrap_or_default();
    if password.is_empty() {
        return Err(PasswordFileError::Empty);
    }
    Ok(Secret::new(password))
}
