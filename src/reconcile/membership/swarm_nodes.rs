//! The swarm's nodes, persisted so that a node's removal is acted on even across restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::types::PeerId;
use weave_docker::mirror::Swarm;
use weave_mesh::PeerStatus;

/// The current nodes.
const NODES: Document<Nodes, Discard> = Document::new("swarm-nodes").holding(
    "its list of the swarm's nodes",
    "run `weave remove` for any node that has left the swarm meanwhile",
);

/// The peers of the current nodes, and of the removed ones until they are taken over.
const PEERS: Document<Peers, Discard> = Document::new("peers-of-swarm-nodes").holding(
    "its list of the hosts behind the swarm's nodes",
    "run `weave remove` for any former node that `weave status hosts` still lists",
);

/// The addresses of removed nodes whose peers are unknown.
const REMOVED: Document<BTreeSet<IpAddr>, Discard> = Document::new("removed-swarm-nodes").holding(
    "its list of the swarm's former nodes",
    "run `weave remove` for any that `weave status hosts` still lists",
);

/// The addresses of each node, by node ID.
type Nodes = BTreeMap<String, BTreeSet<IpAddr>>;

/// The peers that have run on each node, by node ID.
type Peers = BTreeMap<String, BTreeSet<PeerId>>;

/// The key in [`Peers`] for those whose node has lost its state. It is the ID of no node, so they
/// count as removed.
const SUPERSEDED: &str = "superseded";

/// The key in [`Peers`] for those that have stayed in the mesh after their node's removal. They do not
/// count as removed, because they are hosts like any other outside the swarm.
const SURVIVORS: &str = "survivors";

/// What is known of a removed node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Former {
    /// A peer that has run on it.
    Peer(PeerId),
    /// Only its address, because this host has never seen it run.
    Address(IpAddr),
}

impl fmt::Display for Former {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(peer) => f.write_str(&peer.short()),
            Self::Address(address) => address.fmt(f),
        }
    }
}

/// The swarm's nodes, and the removed ones whose IP ranges have yet to be taken over.
#[derive(Debug)]
pub(super) struct SwarmNodes {
    nodes: Nodes,
    peers: Peers,
    removed: BTreeSet<IpAddr>,
    saved_nodes: Saved<Nodes>,
    saved_peers: Saved<Peers>,
    saved_removed: Saved<BTreeSet<IpAddr>>,
}

impl SwarmNodes {
    /// Loads the stored nodes. A document that is missing or unreadable counts as empty.
    pub(super) fn load(store: Store) -> Self {
        let saved_nodes = Saved::load(&NODES, &store);
        let saved_peers = Saved::load(&PEERS, &store);
        let saved_removed = Saved::load(&REMOVED, &store);
        Self {
            nodes: saved_nodes.content().clone(),
            peers: saved_peers.content().clone(),
            removed: saved_removed.content().clone(),
            saved_nodes,
            saved_peers,
            saved_removed,
        }
    }

    /// Returns the IDs of the current nodes.
    pub(super) fn ids(&self) -> BTreeSet<String> {
        self.nodes.keys().cloned().collect()
    }

    /// Returns the removed nodes.
    pub(super) fn removed(&self) -> BTreeSet<Former> {
        let mut removed = BTreeSet::from_iter(self.removed.iter().copied().map(Former::Address));
        for (id, peers) in &self.peers {
            if !self.nodes.contains_key(id) && id != SURVIVORS {
                removed.extend(peers.iter().copied().map(Former::Peer));
            }
        }
        removed
    }

    /// Returns whether a peer has the address of a current node whose own peer is unknown.
    pub(super) fn may_be_current(&self, peer: &PeerStatus) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|(id, addresses)| !self.peers.contains_key(id) && is_at(peer, addresses))
    }

    /// Returns whether a peer is known to belong to a current node.
    pub(super) fn is_current(&self, peer: PeerId) -> bool {
        let mut nodes = self.peers.iter();
        nodes.any(|(id, peers)| peers.contains(&peer) && self.nodes.contains_key(id))
    }

    /// Returns whether the peer of any node is unknown, other than those that are `down`.
    pub(super) fn has_unidentified(&self, down: &BTreeSet<String>) -> bool {
        let mut ids = self.nodes.keys();
        ids.any(|id| !self.peers.contains_key(id) && !down.contains(id))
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

    /// Records which peer runs on each node, where one running node and one reachable peer have the
    /// same address. The address may belong to another host by the time that the node is removed.
    pub(super) fn identify(&mut self, down: &BTreeSet<String>, peers: &[PeerStatus]) {
        let mut at_address = BTreeMap::<IpAddr, (BTreeSet<&String>, BTreeSet<PeerId>)>::new();
        for (id, addresses) in self.nodes.iter().filter(|(id, _)| !down.contains(*id)) {
            for address in addresses {
                at_address.entry(*address).or_default().0.insert(id);
            }
        }
        for peer in peers.iter().filter(|peer| peer.reachable) {
            for address in &peer.addresses {
                if let Some((_, found)) = at_address.get_mut(&address.ip()) {
                    found.insert(peer.id);
                }
            }
        }

        for (ids, found) in at_address.into_values() {
            let (&[id], &[peer]) = (&*Vec::from_iter(ids), &*Vec::from_iter(found)) else {
                continue;
            };
            if self.peers.get(id).is_some_and(|own| own.contains(&peer)) {
                continue;
            }

            // A host that joins the swarm again becomes another node, but keeps its peer.
            for others in self.peers.values_mut() {
                others.remove(&peer);
            }
            let known = |id: PeerId| peers.iter().find(|known| known.id == id);
            let own = self.peers.entry(id.clone()).or_default();
            own.retain(|earlier| known(*earlier).is_some());

            // An earlier peer with another name may be an unrelated host that had the address.
            let name = |id: PeerId| known(id).map(|known| &known.nickname);
            let superseded = Vec::from_iter(own.extract_if(.., |one| name(*one) == name(peer)));
            own.insert(peer);
            self.peers
                .entry(SUPERSEDED.to_owned())
                .or_default()
                .extend(superseded);
        }
        self.save();
    }

    /// Returns the peers that have stayed in the mesh after their node's removal.
    pub(super) fn survivors(&self) -> BTreeSet<PeerId> {
        self.peers.get(SURVIVORS).cloned().unwrap_or_default()
    }

    /// Notes that the peer of a removed node has stayed in the mesh.
    pub(super) fn add_survivor(&mut self, peer: PeerId, former: Former) {
        self.forget_removed(former);
        let survivors = self.peers.entry(SURVIVORS.to_owned()).or_default();
        survivors.insert(peer);
        self.save();
    }

    /// Stops tracking a removed node.
    pub(super) fn forget_removed(&mut self, former: Former) {
        match former {
            Former::Address(address) => _ = self.removed.remove(&address),
            Former::Peer(peer) => {
                for peers in self.peers.values_mut() {
                    peers.remove(&peer);
                }
            }
        }
        self.save();
    }

    /// Replaces the list of nodes. `own` is the ID of this host's node.
    pub(super) fn update(&mut self, current: Nodes, own: &str) {
        if current == self.nodes {
            // The last attempt may have failed.
            return self.save();
        }
        let mut previous = std::mem::replace(&mut self.nodes, current);

        // A host gets a new node ID whenever it joins a swarm. The nodes of the swarm that it has
        // left were not removed.
        if !previous.contains_key(own) {
            previous.clear();
            self.peers.clear();
            self.removed.clear();
        }

        previous.retain(|id, _| !self.nodes.contains_key(id) && !self.peers.contains_key(id));
        self.removed.extend(previous.values().flatten());
        self.save();
    }

    fn save(&mut self) {
        // A current node keeps its entry, which says that its peer has moved on to another node.
        self.peers
            .retain(|id, peers| !peers.is_empty() || self.nodes.contains_key(id));

        // In this order, a removed node is always in at least one of the documents, and a current
        // one never seems removed.
        if self.saved_removed.update(self.removed.clone())
            && self.saved_nodes.update(self.nodes.clone())
        {
            self.saved_peers.update(self.peers.clone());
        }
    }
}

/// Returns whether a peer has one of the `addresses`.
fn is_at(peer: &PeerStatus, addresses: &BTreeSet<IpAddr>) -> bool {
    let mut own = peer.addresses.iter();
    own.any(|address| addresses.contains(&address.ip()))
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
        assert_eq!(restart().removed(), [Former::Address(address(2))].into());
        restart().forget_removed(Former::Address(address(2)));
        assert!(restart().removed().is_empty());
    }

    /// Returns a reachable peer at the address of `host`.
    fn peer(id: u8, host: u8) -> PeerStatus {
        let id = PeerId::from_bytes([id; 16]);
        PeerStatus {
            reachable: true,
            addresses: vec![(address(host), 6783).into()],
            ..weave_mesh::Candidate::without_records(id, String::new()).peer
        }
    }

    /// Returns what is left to take over once node `c`, with the peer `successor`, has replaced node
    /// `b` at its address.
    fn removed_after_replacement(successor: PeerStatus) -> BTreeSet<Former> {
        let dir = tempfile::tempdir().unwrap();
        let restart = || SwarmNodes::load(Store::at(dir.path()));
        restart().update(nodes(&[("a", 1), ("b", 2)]), "a");
        restart().identify(&[].into(), &[peer(2, 2)]);

        restart().update(nodes(&[("a", 1), ("b", 2), ("c", 2)]), "a");
        restart().identify(&["b".to_owned()].into(), std::slice::from_ref(&successor));
        restart().update(nodes(&[("a", 1), ("c", 2)]), "a");
        assert!(restart().is_current(successor.id));
        restart().removed()
    }

    #[test]
    fn a_host_that_rejoins_is_not_taken_over() {
        assert_eq!(removed_after_replacement(peer(2, 2)), [].into());
    }

    #[test]
    fn a_host_that_is_reinstalled_at_its_address_is_taken_over() {
        let former = Former::Peer(peer(2, 2).id);
        assert_eq!(removed_after_replacement(peer(3, 2)), [former].into());
    }

    #[test]
    fn the_earlier_peer_of_a_node_that_has_lost_its_state_is_taken_over() {
        for (nickname, is_removed) in [("", true), ("other", false)] {
            let dir = tempfile::tempdir().unwrap();
            let restart = || SwarmNodes::load(Store::at(dir.path()));
            restart().update(nodes(&[("a", 1), ("b", 2)]), "a");
            let mut earlier = peer(2, 2);
            restart().identify(&[].into(), std::slice::from_ref(&earlier));

            earlier.reachable = false;
            earlier.nickname = nickname.to_owned();
            let former = Former::Peer(earlier.id);
            restart().identify(&[].into(), &[earlier, peer(3, 2)]);
            assert_eq!(
                restart().removed(),
                is_removed.then_some(former).into_iter().collect()
            );
        }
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
