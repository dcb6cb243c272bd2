//! The password: from a setting or a file, never silently absent.

use std::fmt;
use std::path::Path;

use super::file::read_small;
use super::load::Loading;
use super::settings::PASSWORD_FILE;
use super::{Paths, Settings};
use crate::types::Secret;

/// Largest password file, in bytes.
pub(super) const MAX_PASSWORD: u64 = 4096;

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
    /// A password was set and cannot be read. A random one is in its place, so that nobody connects.
    Lost,
}

impl fmt::Display for PasswordState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotSet => "not set",
            Self::Set => "set",
            Self::FromFile => "set, from the file",
            Self::Lost => "one that nobody knows, so that no peer connects",
        })
    }
}

impl Settings {
    /// Reads the password file, which wins over the setting.
    pub(super) fn resolve_password(&mut self, paths: &Paths, loading: &mut Loading) {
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
            Some(Err(reason)) => loading.refuse(self, PASSWORD_FILE, reason),
        }
        if loading.lost_password() {
            let nobody_knows: [u8; 32] = rand::random();
            let text = nobody_knows.iter().map(|byte| format!("{byte:02x}"));
            self.password = Some(Secret::new(text.collect::<String>()));
            self.password_state = PasswordState::Lost;
        }
    }
}

/// The password, and the one before it if there is a second line.
fn read(file: &Path, paths: &Paths) -> Result<(Secret, Option<Secret>), String> {
    let text = String::from_utf8(read_small(&paths.of_operator(file), MAX_PASSWORD)?);
    let text = text.map_err(|error| format!("it cannot be read: {error}"))?;
    let mut lines = text.lines();
    match lines.next().unwrap_or_default() {
        "" => Err("its first line is empty".to_owned()),
        password => {
            let old = lines.next().filter(|old| !old.is_empty());
            Ok((Secret::new(password), old.map(Secret::new)))
        }
    }
}
