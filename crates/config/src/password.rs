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
const MAX_PASSWORD_FILE_SIZE: u64 = 4096;

/// Maximum length of a password, in bytes: with its newline, it must fit into a password file.
pub(super) const MAX_PASSWORD_LEN: usize = MAX_PASSWORD_FILE_SIZE as usize - 1;

/// Minimum number of characters of a new password (NIST SP 800-63B, section 5.1.1.2).
const MIN_PASSWORD_LEN: usize = 8;

/// The password in the examples of earlier documentation.
const PLACEHOLDER: &str = "choose-a-long-one";

/// The reason why a mesh must not be given a password.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum UnfitPassword {
    /// The password can be guessed.
    #[error("it has fewer than {MIN_PASSWORD_LEN} characters")]
    TooShort,
    /// The password could not be stored.
    #[error("it has more than {MAX_PASSWORD_LEN} bytes")]
    TooLong,
    /// The password is public.
    #[error("it is a placeholder from the documentation")]
    Placeholder,
    /// The secret is probably on a later line.
    #[error("its first line is a comment, and only the first line is read")]
    Comment,
}

/// Checks a password that no mesh uses yet. It is the first line of `text`.
///
/// # Errors
/// See [`UnfitPassword`].
pub fn check_new_password(text: &Secret) -> Result<(), UnfitPassword> {
    let mut lines = text.reveal().lines();
    let first = lines.next().unwrap_or_default();
    let normalised = Secret::new(first).normalised();
    let password = normalised.reveal();

    // A generated password can begin with `#` too, but it has no space and nothing below it.
    let has_more = lines.any(|line| !line.trim().is_empty());
    if password.starts_with("# ") || (password.starts_with('#') && has_more) {
        Err(UnfitPassword::Comment)
    } else if password.chars().count() < MIN_PASSWORD_LEN {
        Err(UnfitPassword::TooShort)
    } else if first.len() > MAX_PASSWORD_LEN {
        Err(UnfitPassword::TooLong)
    } else if password.trim_matches(['\'', '"']) == PLACEHOLDER {
        Err(UnfitPassword::Placeholder)
    } else {
        Ok(())
    }
}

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
    #[error("the file is not in UTF-8; save it again in that encoding")]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_password_must_not_be_guessable() {
        let long = "x".repeat(5000);
        for (text, expected) in [
            ("12345678", Ok(())),
            ("#k3Jd8a1Qz\r\n\n", Ok(())),
            ("correct horse\n# rotated in May", Ok(())),
            ("", Err(UnfitPassword::TooShort)),
            ("\u{feff}1234567  \r\n", Err(UnfitPassword::TooShort)),
            (&long, Err(UnfitPassword::TooLong)),
            ("'choose-a-long-one' ", Err(UnfitPassword::Placeholder)),
            ("# weave password", Err(UnfitPassword::Comment)),
            ("\u{feff}#password\nk3Jd8a1Qz", Err(UnfitPassword::Comment)),
        ] {
            assert_eq!(check_new_password(&text.into()), expected, "{text:?}");
        }
    }
}
