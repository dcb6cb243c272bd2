//! Persistent changes to the connection targets, made by `weave connect` and `weave forget`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_common::peer_address::PeerAddress;
use weave_common::store::{Discard, Document, Store, StoreError};
use weave_common::text::has_key;
use weave_mesh::TargetStatus;

/// The overrides, which only the operator can repeat.
pub(super) const DOCUMENT: Document<Targets, Discard> = Document::new("peer-overrides").holding(
    "the changes of `weave connect` and `weave forget`",
    "repeat those commands",
);

/// Overrides of the peers that the settings configure.
///
/// `true` adds a peer that is not in the settings, and `false` suppresses one that is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Targets(BTreeMap<PeerAddress, bool>);

impl Targets {
    /// Returns the mesh's connection targets, grouped by source.
    pub(crate) fn by_source(&self, configured: &[PeerAddress]) -> Vec<(String, Vec<PeerAddress>)> {
        let from_settings = self.wanted(configured).cloned().collect();
        let from_commands = self.added().cloned().collect();
        vec![
            ("settings".to_owned(), from_settings),
            (TargetStatus::COMMAND.to_owned(), from_commands),
        ]
    }

    /// Loads the overrides from the store. A missing or unreadable document counts as empty, and
    /// a key that was stored as a host is dropped.
    pub(crate) fn load(store: &Store) -> Self {
        let mut targets = DOCUMENT.load(store);
        targets.0.retain(|peer, _| !has_key(&peer.to_string()));
        targets
    }

    /// Deletes the stored overrides.
    pub(crate) fn forget_all(store: &Store) -> Result<(), StoreError> {
        DOCUMENT.remove(store)
    }

    /// Saves the overrides to the store.
    pub(crate) fn save(&self, store: &Store) -> Result<(), StoreError> {
        DOCUMENT.save(store, self)
    }

    /// Adds targets. With `replace`, first removes all others, including the configured ones.
    pub(crate) fn connect(
        &mut self,
        peers: Vec<PeerAddress>,
        replace: bool,
        configured: &[PeerAddress],
    ) {
        if replace {
            self.0.retain(|_, wanted| !*wanted);
            self.forget(configured.to_vec(), configured);
        }

        for peer in peers {
            if configured.contains(&peer) {
                // A configured peer is a target unless it is suppressed.
                self.0.remove(&peer);
            } else {
                self.0.insert(peer, true);
            }
        }
    }

    /// Removes targets, whether they come from the settings or from a command.
    pub(crate) fn forget(&mut self, peers: Vec<PeerAddress>, configured: &[PeerAddress]) {
        for peer in peers {
            if configured.contains(&peer) {
                self.0.insert(peer, false);
            } else {
                // Only configured peers need to be suppressed.
                self.0.remove(&peer);
            }
        }
    }

    /// Returns whether `peer` is a target, through either the settings or a command.
    pub(crate) fn contains(&self, peer: &PeerAddress, configured: &[PeerAddress]) -> bool {
        self.0
            .get(peer)
            .copied()
            .unwrap_or_else(|| configured.contains(peer))
    }

    /// Returns the targets that were added by commands.
    pub(crate) fn added(&self) -> impl Iterator<Item = &PeerAddress> {
        self.0
            .iter()
            .filter(|(_, wanted)| **wanted)
            .map(|(peer, _)| peer)
    }

    /// Returns the configured peers that have not been forgotten.
    pub(crate) fn wanted<'a>(
        &'a self,
        configured: &'a [PeerAddress],
    ) -> impl Iterator<Item = &'a PeerAddress> {
        let is_wanted = |peer: &&PeerAddress| self.0.get(peer) != Some(&false);
        configured.iter().filter(is_wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(text: &str) -> Vec<PeerAddress> {
        text.split_whitespace()
            .map(|p| p.parse().unwrap())
            .collect()
    }

    fn all(targets: &Targets, configured: &[PeerAddress]) -> String {
        let all = targets.wanted(configured).chain(targets.added());
        all.map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn commands_override_configured_peers() {
        let settings = peers("a b");
        let mut targets = Targets::default();
        targets.connect(peers("c b"), false, &settings);
        assert_eq!(all(&targets, &settings), "a b c");
        let known = |peer: &str| targets.contains(&peers(peer)[0], &settings);
        assert!(known("a") && known("c") && !known("x"));
        targets.forget(peers("a c x"), &settings);
        assert_eq!(all(&targets, &settings), "b");
        assert!(!targets.contains(&peers("a")[0], &settings));
        targets.connect(peers("a"), false, &settings);
        assert_eq!(all(&targets, &settings), "a b");
    }

    #[test]
    fn replace_removes_all_other_targets() {
        let settings = peers("a b");
        let mut targets = Targets::default();
        targets.connect(peers("c"), false, &settings);
        targets.connect(peers("b d"), true, &settings);
        assert_eq!(all(&targets, &settings), "b d");
    }

    #[test]
    fn overrides_are_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        assert_eq!(Targets::load(&store), Targets::default());
        let mut targets = Targets::default();
        targets.connect(peers("c"), true, &peers("a"));
        targets.save(&store).unwrap();
        assert_eq!(Targets::load(&store), targets);
    }
}
