//! The password of a launch: where it is stored, and how it relates to the one that the host has.

use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_common::paths::Paths;
use weave_common::store;
use weave_common::types::Secret;
use weave_config::{STORED_PASSWORD, Settings};

use super::joining::NotJoined;
use crate::cli::client::Client;
use crate::cli::commands::remove::password_key;
use crate::cli::error::CommandError;
use crate::control::{Command, PasswordCommand};

/// How the password of a launch relates to the one that the host has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PasswordMatch {
    /// The host has this password, or there is none to compare.
    Same,
    /// The mesh has replaced this password, so the daemon ignores it.
    Replaced,
    /// The host switches to this password, which takes a restart.
    Different,
}

impl PasswordMatch {
    /// Compares `wanted` with the host's `current` password. Either may be a key.
    pub(super) async fn find(
        wanted: &Secret,
        current: &Secret,
        client: &Client,
    ) -> Result<Self, CommandError> {
        if password_key(wanted)? == password_key(current)? {
            return Ok(Self::Same);
        }

        // The request fails if the daemon is stopped or older. The launch then restarts it anyway.
        let command = Command::Password(PasswordCommand::Knows(wanted.clone()));
        match client.command(&command).await {
            Ok(response) if response == ["true"] => Ok(Self::Replaced),
            _ => Ok(Self::Different),
        }
    }
}

/// The file from which the daemon reads the password.
pub(super) struct PasswordFile {
    /// Value for `WEAVE_PASSWORD_FILE`.
    pub(super) name: String,
    path: PathBuf,
    /// Contents that launch must store; `None` if the password was read from this file.
    contents: Option<Secret>,
}

impl PasswordFile {
    /// Returns `None` if no password is set.
    pub(super) fn new(settings: &Settings, paths: &Paths) -> Option<Self> {
        let password = settings.password.as_ref()?;

        let (name, contents) = match &settings.password_file {
            Some(file) => (file.as_path(), None),
            None => {
                let line = format!("{}\n", password.reveal());
                (Path::new(STORED_PASSWORD), Some(Secret::new(line)))
            }
        };

        Some(Self {
            name: name.display().to_string(),
            path: paths.resolve(name),
            contents,
        })
    }

    /// Returns whether the file has the password already.
    pub(super) fn is_written(&self) -> bool {
        let Some(contents) = &self.contents else {
            return true;
        };
        let Ok(stored) = fs::read_to_string(&self.path) else {
            return false;
        };
        let stored = Secret::new(stored);

        // `weave password` prints a password's key, which stands for the password.
        let key =
            |line: &Secret| password_key(&Secret::new(line.reveal().strip_suffix('\n')?)).ok();
        stored == *contents || key(&stored).is_some_and(|stored| Some(stored) == key(contents))
    }

    /// Stores the password so that only root can read it.
    pub(super) fn write(&self) -> io::Result<()> {
        let Some(contents) = self.contents.as_ref().filter(|_| !self.is_written()) else {
            return Ok(());
        };

        match store::replace(&self.path, contents.reveal().as_bytes()) {
            Ok(_) => Ok(()),
            Err(error) => Err(io::Error::other(format!(
                "cannot write {}: {error}",
                self.name
            ))),
        }
    }
}

/// Returns the password with which the daemon authenticates, if it has one.
pub(super) async fn password_in_use(client: &Client) -> Option<Secret> {
    let show = Command::Password(PasswordCommand::Show);
    let response = client.command(&show).await.ok()?;
    Some(Secret::new(response.concat()))
}

/// Returns the error for a `password` that has disconnected a member.
pub(super) fn shut_out(password: Option<&PasswordFile>) -> CommandError {
    let mut text = NotJoined::ShutOut.to_string();

    // Launch can restore only the password that it stores itself.
    if let Some(file) = password.filter(|file| file.contents.is_none()) {
        text += &format!(
            "\nif you have edited {}, this host stays shut out until you put the previous password \
             back and run `weave launch`",
            file.name
        );
    }
    CommandError::Failed(text)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_password_is_stored_in_a_file_that_only_root_can_read() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::below(dir.path());
        fs::create_dir_all(paths.state()).unwrap();
        let load = |flag: &str| Settings::load([], &[flag.to_owned()], &paths).0;
        let file = |flag| PasswordFile::new(&load(flag), &paths);
        assert!(file("h1").is_none());

        let first = file("--password=hunter2").unwrap();
        assert!(!first.is_written());
        first.write().unwrap();
        assert!(first.is_written());
        let mode = fs::metadata(&first.path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let stored = load(&format!("--password-file={}", first.name));
        assert_eq!(stored.password.unwrap().reveal(), "hunter2");
        assert!(!file("--password=hunter3").unwrap().is_written());
    }
}
