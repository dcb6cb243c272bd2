//! Resolves the password from a setting or a file, and fails closed if it is unavailable.

use std::fmt;
use std::path::Path;

use super::file::read_small;
use super::load::Loader;
use super::settings::PASSWORD_FILE;
use super::{Paths, Settings};
use crate::common::types::Secret;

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
            Self::Lost => "a random password, so no peer can connect",
        })
    }
}

impl Settings {
    /// Determines the effective password. The password file takes precedence over the setting.
    pub(super) fn resolve_password(&mut self, paths: &Paths, loader: &mut Loader) {
        if self.password.is_some() {
            self.password_state = PasswordState::Set;
        }
        match self.password_file.as_ref().map(|file| read(file, paths)) {
            None => {}
            Some(Ok((password, old))) => {
                self.password = Some(password);
                self.password_old = old;
                self.password_state = PasswordState::FromFile;
            }
            Some(Err(reason)) => loader.reject_value(self, PASSWORD_FILE, reason),
        }
        if loader.lost_password() {
            let random: [u8; 32] = rand::random();
            let text = random.iter().map(|byte| format!("{byte:02x}"));
            self.password = Some(Secret::new(text.collect::<String>()));
            self.password_state = PasswordState::Lost;
        }
    }
}

/// Reads the password from line 1 of `file`, and the optional previous password from line 2.
fn read(file: &Path, paths: &Paths) -> Result<(Secret, Option<Secret>), String> {
    let bytes = read_small(&paths.resolve(file), MAX_PASSWORD_FILE_SIZE)?;
    let text =
        String::from_utf8(bytes).map_err(|error| format!("cannot read the file: {error}"))?;
    let mut lines = text.lines();
    match lines.next().unwrap_or_default() {
        "" => Err("the first line of the file is empty".to_owned()),
        password => {
            let old = lines.next().filter(|old| !old.is_empty());
            Ok((Secret::new(password), old.map(Secret::new)))
        }
    }
}
