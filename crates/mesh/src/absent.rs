//! The members that the previous instance knew, and whose records have not arrived since.
//!
//! Records do not survive a reboot. After a power cut, the stored list of known peers is therefore
//! the only evidence of a host that has not come back.

use std::collections::BTreeMap;

use weave_common::types::PeerId;

use super::dial::KnownPeer;

/// The absent members. The set only ever shrinks.
#[derive(Debug)]
pub(super) struct Absent {
    nicknames: BTreeMap<PeerId, String>,
}

impl Absent {
    pub(super) fn new(known: &[KnownPeer]) -> Self {
        let mut nicknames = BTreeMap::new();
        for peer in known {
            if let Some(nickname) = &peer.nickname {
                nicknames.insert(peer.id, nickname.clone());
            }
        }

        Self { nicknames }
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = PeerId> {
        self.nicknames.keys().copied()
    }

    pub(super) fn contains(&self, peer: PeerId) -> bool {
        self.nicknames.contains_key(&peer)
    }

    pub(super) fn nickname(&self, peer: PeerId) -> Option<&str> {
        self.nicknames.get(&peer).map(String::as_str)
    }

    /// Drops a peer whose records have arrived, or that is no longer a member. Returns whether it
    /// was absent.
    pub(super) fn remove(&mut self, peer: PeerId) -> bool {
        self.nicknames.remove(&peer).is_some()
    }
}
