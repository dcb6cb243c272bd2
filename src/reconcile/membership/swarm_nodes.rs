//! The swarm's nodes, persisted so that a node's removal is acted on even across restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_common::store::{Discard, Document, Saved, Store};
use weave_docker::mirror::Swarm;

/// The current nodes.
const NODES: Document<Nodes, Discard> = Document::new("swarm-nodes").holding(
    "its list of the swarm's nodes",
    "run `weave remove` for any node that has left the swarm meanwhile",
);

/// The addresses of removed nodes.
const REMOVED: Document<BTreeSet<IpAddr>, Discard> = Document::new("removed-swarm-nodes").holding(
    "its list of the swarm's former nodes",
    "run `weave remove` for any that `weave status hosts` still lists",
);

/// The addresses of each node, by node ID.
type Nodes = BTreeMap<String, BTreeSet<IpAddr>>;

/// The swarm's nodes, and the removed ones whose IP ranges have yet to be taken over.
#[derive(Debug)]
pub(super) struct SwarmNodes {
    nodes: Nodes,
    removed: BTreeSet<IpAddr>,
    saved_nodes: Saved<Nodes>,
    saved_removed: Saved<BTreeSet<IpAddr>>,
}

impl SwarmNodes {
    /// Loads the stored nodes. A document that is missing or unreadable counts as empty.
    pub(super) fn load(store: Store) -> Self {
        let (saved_nodes, saved_removed) =
            (Saved::load(&NODES, &store), Saved::load(&REMOVED, &store));
        Self {
            nodes: saved_nodes.content().clone(),
            removed: saved_removed.content().clone(),
            saved_nodes,
            saved_removed,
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

    /// Applies the Engine's view of the swarm. Returns whether it includes the list of nodes.
    pub(super) fn follow(&mut self, swarm: &Swarm) -> bool {
        if let Some(current) = swarm.node_addresses() {
            self.update(current, &swarm.info.node_id);
            return true;
        }

        // A former manager misses all changes, so its list must not be used if it is promoted.
        if swarm.is_known_non_manager() {
            self.update(Nodes::new(), "");
        }
        false
    }

    /// Stops tracking the removed node with this address.
    pub(super) fn forget_removed(&mut self, address: IpAddr) {
        if self.removed.remove(&address) {
            self.save();
        }
    }

    /// Replaces the list of nodes. `own` is the ID of this host's node.
    fn update(&mut self, current: Nodes, own: &str) {
        if current == self.nodes {
            // The last attempt may have failed.
            return self.save();
        }
        let mut previous = std::mem::replace(&mut self.nodes, current);

        // A host gets a new node ID whenever it joins a swarm. The nodes of the swarm that it has
        // left were not removed.
        if !previous.contains_key(own) {
            previous.clear();
            self.removed.clear();
        }

        previous.retain(|id, _| !self.nodes.contains_key(id));
        self.removed.extend(previous.values().flatten());
        for address in self.nodes.values().flatten() {
            self.removed.remove(address);
        }
        self.save();
    }

    fn save(&mut self) {
        // In this order, a removed node is always in at least one of the documents.
        if self.saved_removed.update(self.removed.clone()) {
            self.saved_nodes.update(self.nodes.clone());
        }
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
        restart().update(nodes(&[("a", 1), ("b", 2)]), "a");
        restart().update(nodes(&[("a", 1)]), "a");
        assert_eq!(restart().ids(), ["a".to_owned()].into());
        assert_eq!(*restart().removed(), [address(2)].into());
        restart().forget_removed(address(2));
        assert!(restart().removed().is_empty());
    }

    #[test]
    fn a_host_that_rejoins_is_not_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let restart = || SwarmNodes::load(Store::at(dir.path()));
        restart().update(nodes(&[("a", 1), ("b", 2)]), "a");
        restart().update(nodes(&[("a", 1)]), "a");
        restart().update(nodes(&[("a", 1), ("c", 2)]), "a");
        assert!(restart().removed().is_empty());
    }

    #[test]
    fn the_nodes_of_an_earlier_swarm_do_not_count_as_removed() {
        let dir = tempfile::tempdir().unwrap();
        let restart = || SwarmNodes::load(Store::at(dir.path()));
        restart().update(nodes(&[("a", 1), ("b", 2)]), "a");
        restart().update(nodes(&[("c", 1)]), "c");
        assert!(restart().removed().is_empty());
    }
}
