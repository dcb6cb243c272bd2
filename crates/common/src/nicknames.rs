//! Looks up the names under which peers appear in reports.

use std::collections::{BTreeMap, BTreeSet};

use super::types::PeerId;

/// The nicknames of a set of peers. They default to the hostname, and need not be unique.
#[derive(Debug, Default)]
pub struct Nicknames {
    by_peer: BTreeMap<PeerId, String>,
    /// The nicknames that several peers have.
    shared: BTreeSet<String>,
}

impl Nicknames {
    /// Collects the nicknames. A peer may occur more than once, and empty nicknames are ignored.
    pub fn new<'a>(peers: impl IntoIterator<Item = (PeerId, &'a str)>) -> Self {
        let mut names = Self::default();
        let mut owners = BTreeMap::new();
        for (peer, nickname) in peers {
            if nickname.is_empty() {
                continue;
            }
            names.by_peer.insert(peer, nickname.to_owned());
            if *owners.entry(nickname).or_insert(peer) != peer {
                names.shared.insert(nickname.to_owned());
            }
        }
        names
    }

    /// Returns the peer's nickname, or its short ID if it has none. Use it next to the peer's ID.
    pub fn get(&self, peer: PeerId) -> String {
        match self.by_peer.get(&peer) {
            Some(nickname) => nickname.clone(),
            None => peer.short(),
        }
    }

    /// Like [`get`](Self::get), but adds the short ID if another peer has the same nickname.
    pub fn unique(&self, peer: PeerId) -> String {
        let nickname = self.get(peer);
        if self.is_shared(&nickname) {
            return peer.called(&nickname);
        }
        nickname
    }

    /// Returns whether several peers have this nickname.
    pub fn is_shared(&self, nickname: &str) -> bool {
        self.shared.contains(nickname)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shared_nickname_gets_the_id() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|byte| PeerId::from_bytes([byte; 16]));
        let names = Nicknames::new([(a, "vm"), (b, "vm"), (c, "db"), (c, "db"), (d, "")]);

        assert_eq!(names.get(a), "vm");
        assert_eq!(names.unique(a), "vm (0101010101)");
        assert_eq!(names.unique(c), "db");
        assert_eq!(names.unique(d), "0404040404");
    }
}
