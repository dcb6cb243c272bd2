//! The host's password, and what it remembers of the sources. This does no I/O.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_common::types::Secret;
use weave_mesh::password::{DeriveError, Fingerprint, PasswordKey, PasswordKeys};

use super::fitness::{self, Unfit};

/// The content of `password.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostPassword {
    /// The password that the host was given last. The mesh may have rotated it since.
    current: Option<PasswordKeys>,
    /// Every password that it has had.
    known: BTreeSet<Fingerprint>,
    /// The last value of `WEAVE_PASSWORD` that was dealt with.
    setting: Option<Mark>,
    /// The same for a password file.
    file: Option<(PathBuf, Mark)>,
    /// The ID of the plugin whose settings were read last, or `None` for those of a service.
    plugin: Option<String>,
}

/// Identifies the value of a source. A password and its key count as different values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    fingerprint: Fingerprint,
    is_key: bool,
}

/// A password that a source offers.
#[derive(Debug, Clone)]
pub(crate) struct Offer {
    pub(crate) keys: PasswordKeys,
    /// The file that it comes from, if any.
    pub(crate) file: Option<PathBuf>,
    mark: Mark,
    fitness: Result<(), Unfit>,
}

impl Offer {
    /// Derives the keys of `text`, which is a setting or the content of `file`. Blocks the thread.
    pub(super) fn new(text: &Secret, file: Option<&Path>) -> Result<Self, DeriveError> {
        let password = match file {
            Some(_) => Secret::new(text.reveal().lines().next().unwrap_or_default()),
            None => text.clone(),
        };
        let keys = PasswordKeys::derive(&password)?;

        Ok(Self {
            mark: Mark {
                fingerprint: keys.normalised.fingerprint(),
                is_key: PasswordKey::from_token(password.normalised().reveal()).is_some(),
            },
            keys,
            file: file.map(Path::to_owned),
            fitness: fitness::check_new(text),
        })
    }
}

impl HostPassword {
    /// Continues a host that has had the `known` passwords, and has `current` now.
    pub(super) fn resume(
        current: Option<PasswordKeys>,
        known: BTreeSet<Fingerprint>,
        plugin: Option<&str>,
    ) -> Self {
        let mut state = Self {
            known,
            plugin: plugin.map(str::to_owned),
            ..Self::default()
        };
        if let Some(keys) = current {
            state.set(keys);
        }
        state
    }

    pub(crate) fn current(&self) -> Option<&PasswordKeys> {
        self.current.as_ref()
    }

    /// Returns whether the settings were last read under another installation than `plugin`.
    pub(super) fn is_other_installation(&self, plugin: Option<&str>) -> bool {
        self.plugin.as_deref() != plugin
    }

    /// Returns whether a password has been read from this file.
    pub(super) fn has_read(&self, file: &Path) -> bool {
        self.file.as_ref().is_some_and(|(path, _)| path == file)
    }

    /// Checks a password, unless this host has had it before.
    pub(crate) fn check(&self, offer: &Offer) -> Result<(), Unfit> {
        if self.knows(&offer.keys) {
            return Ok(());
        }
        offer.fitness
    }

    /// Takes the `offers` of an installation's sources that are news. Of several, the last one wins.
    /// Returns the first that was refused.
    pub(super) fn import<'a>(
        &mut self,
        offers: &'a [Offer],
        plugin: Option<&str>,
    ) -> Option<(&'a Offer, Unfit)> {
        // To go back to an earlier password is the way to undo a typo. In a new installation, that
        // password only shows that a script is outdated.
        let may_go_back = !self.is_other_installation(plugin);
        self.plugin = plugin.map(str::to_owned);

        let mut refused = None;
        for offer in offers {
            if let Err(reason) = self.check(offer) {
                refused.get_or_insert((offer, reason));
            } else if self.mark_as_read(offer) && (may_go_back || !self.knows(&offer.keys)) {
                self.set(offer.keys.clone());
            }
        }
        refused
    }

    /// Notes the value of a source, so that it is no news later. Returns whether it is now.
    pub(crate) fn mark_as_read(&mut self, offer: &Offer) -> bool {
        let mark = offer.mark.clone();
        let before = match &offer.file {
            Some(path) => self.file.replace((path.clone(), mark)).map(|(_, old)| old),
            None => self.setting.replace(mark),
        };
        before.as_ref() != Some(&offer.mark)
    }

    /// Makes `keys` the host's password.
    pub(crate) fn set(&mut self, keys: PasswordKeys) {
        self.known.extend(keys.all().map(PasswordKey::fingerprint));

        // The key of a password must not displace the other key that the password stands for.
        let is_same = self.current().is_some_and(|current| current.matches(&keys));
        if !is_same || keys.verbatim.is_some() {
            self.current = Some(keys);
        }
    }

    /// Drops the password, so that a swarm's certificates decide.
    pub(crate) fn clear(&mut self) {
        self.current = None;
    }

    fn knows(&self, keys: &PasswordKeys) -> bool {
        keys.all()
            .any(|key| self.known.contains(&key.fingerprint()))
    }
}
