//! Looks up the names under which peers appear in reports.

use std::collections::{BTreeMap, BTreeSet};

use super::types::PeerId;

/// The most names in a [`short_list`], so that a message still fits a line or two.
const MAX_NAMES: usize = 5;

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

            // A host chooses its own nickname, and must not be able to add lines to a report.
            let printable = nickname.replace(char::is_control, "\u{fffd}");
            names.by_peer.insert(peer, printable.clone());
            if *owners.entry(printable.clone()).or_insert(peer) != peer {
                names.shared.insert(printable);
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

    /// Returns a [`short_list`] of the peers' [unique](Self::unique) names.
    pub fn list(&self, peers: impl IntoIterator<Item = PeerId>) -> String {
        short_list(peers.into_iter().map(|peer| self.unique(peer)))
    }

    /// Returns how to name `peer` in a command: by its nickname, unless that is ambiguous or would need
    /// quotes.
    pub fn argument(&self, peer: PeerId) -> String {
        let nickname = self.unique(peer);
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if nickname.chars().all(is_plain) {
            return nickname;
        }
        peer.short()
    }

    /// Returns whether several peers have this nickname.
    pub fn is_shared(&self, nickname: &str) -> bool {
        self.shared.contains(nickname)
    }
}

/// Sorts the names, joins the first five with commas, and counts the others.
pub fn short_list(names: impl IntoIterator<Item = impl Into<String>>) -> String {
    let mut names: Vec<String> = names.into_iter().map(Into::into).collect();
    names.sort();
    abridged(&names, MAX_NAMES)
}

/// Joins the first `limit` names with commas, and counts the others.
pub fn abridged(names: &[String], limit: usize) -> String {
    match names.split_at_checked(limit) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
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
