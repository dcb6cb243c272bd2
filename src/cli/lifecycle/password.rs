//! The password of a launch: where it is stored, and how it relates to the one that the host has.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use futures_util::future::join_all;
use weave_common::paths::Paths;
use weave_common::peer_address::Host;
use weave_common::store;
use weave_common::types::Secret;
use weave_config::{InvalidSetting, RawSettings, STORED_PASSWORD, Settings, check_new_password};
use weave_mesh::password::PasswordKeys;
use weave_mesh::session::probe;
use weave_resolver::Resolver;

use super::before::Before;
use super::harms::{Harm, hosts};
use super::joining::NotJoined;
use crate::cli::client::Client;
use crate::cli::commands::remove::is_same_password;
use crate::cli::error::CommandError;
use crate::control::{Command, PasswordCommand};

/// The number of former or refused hosts that are asked whether they have a new password.
const MAX_PROBED_OUTSIDERS: usize = 32;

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
        if is_same_password(wanted, current)? {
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

        // `weave password` prints a password's key, which stands for the password.
        let line = |text: &str| Secret::new(text.lines().next().unwrap_or_default());
        is_same_password(&line(&stored), &line(contents.reveal())).unwrap_or(false)
    }

    /// Checks a password that this host has not used before. Any is valid that a listed host has.
    pub(super) async fn check_new(
        &self,
        settings: &Settings,
        paths: &Paths,
    ) -> Result<(), CommandError> {
        let text = match &self.contents {
            Some(contents) => contents.clone(),
            None => Secret::new(fs::read_to_string(&self.path)?),
        };

        let Err(reason) = check_new_password(&text) else {
            return Ok(());
        };
        if let Some(Ok(keys)) = settings.password.as_ref().map(PasswordKeys::derive)
            && is_used_at(&keys, listed_addresses(settings, paths).await).await
        {
            return Ok(());
        }

        Err(CommandError::Usage(format!(
            "cannot use this password: {reason}; generate one with `openssl rand -hex 16`\n\
             if a mesh already uses it, name one of its running hosts, or launch with the \
             WEAVE_PASSWORD that `weave password` prints there"
        )))
    }

    /// Returns the harm of giving this password to a connected host, unless another host has it.
    pub(super) async fn check_shared(
        &self,
        settings: &Settings,
        before: &Before,
        paths: &Paths,
    ) -> Option<Harm> {
        // In a swarm without a password, a generated key leaves the certificates in force.
        let keys = PasswordKeys::derive(settings.password.as_ref()?).ok()?;
        if before.password.is_none() && keys.normalised.is_generated() {
            return None;
        }

        let mut addresses = listed_addresses(settings, paths).await;
        addresses.retain(|address| !before.members.contains(address));
        addresses.extend(before.outsiders.iter().take(MAX_PROBED_OUTSIDERS));
        if is_used_at(&keys, addresses).await {
            return None;
        }
        Some(hosts::password(
            self.contents.is_none().then_some(&self.name),
        ))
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

/// Resolves the hosts that `settings` list.
async fn listed_addresses(settings: &Settings, paths: &Paths) -> BTreeSet<SocketAddr> {
    let resolver = Resolver::new(paths.clone());
    let lookups = settings.peers.iter().map(async |peer| {
        let addresses = match peer.host() {
            Host::Ip(ip) => [*ip].into(),
            Host::Name(name) => resolver.look_up(name).await.unwrap_or_default(),
        };
        let port = peer.port().unwrap_or(settings.port.control());
        addresses
            .into_iter()
            .map(move |ip| SocketAddr::new(ip, port))
    });
    join_all(lookups).await.into_iter().flatten().collect()
}

/// Returns whether a host at one of the `addresses` has the password with these `keys`.
async fn is_used_at(keys: &PasswordKeys, addresses: BTreeSet<SocketAddr>) -> bool {
    let probes = addresses
        .into_iter()
        .map(|address| probe::has_password(address, keys.clone()));
    join_all(probes).await.contains(&true)
}

/// Refuses a password variable that is set but empty, as it is when a script has failed to get the
/// secret. The daemon cannot, because Docker sets all variables of a plugin.
pub(super) fn check_not_empty(requested: &RawSettings) -> Result<(), InvalidSetting> {
    const VARIABLES: [&str; 2] = ["WEAVE_PASSWORD", "WEAVE_PASSWORD_FILE"];
    if VARIABLES.iter().any(|name| requested.contains(name)) {
        return Ok(());
    }

    match VARIABLES.iter().find(|name| env::var_os(name).is_some()) {
        Some(name) => {
            let reason = "must not be empty; give it a value, or unset it";
            Err(InvalidSetting::new(name, None, reason))
        }
        None => Ok(()),
    }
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
