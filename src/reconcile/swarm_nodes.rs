//! The swarm's nodes, persisted so that a node's removal is acted on even across restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::common::store::Store;

/// The document with the current nodes.
const NODES: &str = "swarm-nodes";

/// The document with the addresses of removed nodes.
const REMOVED: &str = "removed-swarm-nodes";

/// The addresses of each node, by node ID.
type Nodes = BTreeMap<String, BTreeSet<IpAddr>>;

/// The swarm's nodes, and the removed ones whose IP ranges have yet to be taken over.
#[derive(Debug)]
pub(super) struct SwarmNodes {
    store: Store,
    nodes: Nodes,
    removed: BTreeSet<IpAddr>,
    /// Whether the last save failed.
    is_dirty: bool,
}

impl SwarmNodes {
    /// Loads the stored nodes. A document that is missing or unreadable counts as empty.
    pub(super) fn load(store: Store) -> Self {
        Self {
            nodes: store.load(NODES).ok().flatten().unwrap_or_default(),
            removed: store.load(REMOVED).ok().flatten().unwrap_or_default(),
            is_dirty: false,
            store,
        }
    }

    /// Returns the IDs of the current nodes.
    pub(super) fn ids(&self) -> BTreeSet<String> {
        self.nodes.keys().cloned().collect()
    }

    /// Returns the addresses of the removed nodes.
    pub(super) fn removed(&self) -> &BTreeSet<IpAddr> {
        &self.removed
    }

    /// Applies a manager's list of nodes. Returns whether a node was removed.
    pub(super) fn update(&mut self, current: Nodes) -> bool {
        if current == self.nodes && !self.is_dirty {
            return false;
        }
        let mut previous = std::mem::replace(&mut self.nodes, current);
        previous.retain(|id, _| !self.nodes.contains_key(id));
        self.removed.extend(previous.values().flatten());
        // A host that has rejoined has a new node ID.
        for address in self.nodes.values().flatten() {
            self.removed.remove(address);
        }
        self.save();
        !previous.is_empty()
    }

    /// Keeps only the removed addresses for which `keep` returns true.
    pub(super) fn retain_removed(&mut self, keep: impl FnMut(&IpAddr) -> bool) {
        let before = self.removed.len();
        self.removed.retain(keep);
        if self.removed.len() != before {
            self.save();
        }
    }

    fn save(&mut self) {
        // In this order, a removed node is always in at least one of the documents.
        let saved = self
            .store
            .save(REMOVED, &self.removed)
            .and_then(|()| self.store.save(NODES, &self.nodes));
        if let Err(error) = &saved
            && !self.is_dirty
        {
            tracing::warn!(%error, "failed to save the swarm's nodes");
        }
        self.is_dirty = saved.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, host])
    }

    fn nodes(hosts: &[(&str, u8)]) -> Nodes {
        let node = |(id, host): &(&str, u8)| ((*id).to_owned(), [address(*host)].into());
        hosts.iter().map(node).collect()
    }

    #[test]
    fn removal_survives_restarts_until_the_takeover() {
        let dir = tempfile::tempdir().unwrap();
        let restart = || SwarmNodes::load(Store::at(dir.path()));
        assert!(!restart().update(nodes(&[("a", 1), ("b", 2)])));
        assert!(restart().update(nodes(&[("a", 1)])));
        assert_eq!(restart().ids(), ["a".to_owned()].into());
        assert_eq!(*restart().removed(), [address(2)].into());
        restart().retain_removed(|_| false);
        assert!(restart().removed().is_empty());
    }

    #[test]
    fn a_host_that_rejoins_is_not_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let restart = || SwarmNodes::load(Store::at(dir.path()));
        restart().update(nodes(&[("a", 1), ("b", 2)]));
        restart().update(nodes(&[("a", 1)]));
        restart().update(nodes(&[("a", 1), ("c", 2)]));
        assert!(restart().removed().is_empty());
    }
}
