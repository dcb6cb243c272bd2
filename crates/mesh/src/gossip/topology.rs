//! The link-state graph of the mesh, and the shortest-path routes computed from it.
//!
//! A link between two other peers is usable only if both ends advertise it. One of this peer's own
//! links is usable while its session exists.
//!
//! Routes become stale, and are recomputed promptly, when reachability may have changed. Other new
//! links can only shorten routes, so recomputation is deferred: a large mesh adds thousands of them
//! while it forms.

use std::collections::btree_map::{BTreeMap, Entry};
use std::collections::{BTreeSet, VecDeque};

use weave_common::types::PeerId;

/// The route to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    /// The next hop.
    pub(crate) next: PeerId,
    /// The number of links on the path.
    pub(crate) hops: u32,
}

/// The graph of sessions between peers.
#[derive(Debug)]
pub(crate) struct Topology {
    own: PeerId,
    /// The neighbours that each peer advertises.
    advertised: BTreeMap<PeerId, BTreeSet<PeerId>>,
    /// Pairs `(a, b)` where `a` has withdrawn a link that `b` still advertises.
    withdrawn: BTreeSet<(PeerId, PeerId)>,
    size: usize,
    routes: BTreeMap<PeerId, Route>,
    /// Whether reachability may have changed since the routes were computed.
    is_stale: bool,
    /// Whether shorter routes may exist.
    is_improvable: bool,
}

impl Topology {
    /// Creates a topology without links.
    pub(crate) fn new(own: PeerId) -> Self {
        Self {
            own,
            advertised: BTreeMap::new(),
            withdrawn: BTreeSet::new(),
            size: 0,
            routes: BTreeMap::new(),
            is_stale: false,
            is_improvable: false,
        }
    }

    /// Records that `from` advertises a link to `to`.
    pub(crate) fn advertise(&mut self, from: PeerId, to: PeerId) {
        if from == to {
            return;
        }
        let is_new = self.advertised.entry(from).or_default().insert(to);
        if !is_new {
            return;
        }
        self.size += 1;
        self.withdrawn.remove(&(from, to));

        // The link changes reachability only if it joins a reachable peer to an unreachable one.
        if self.is_usable(from, to) {
            self.is_improvable = true;
            if self.reaches(from) != self.reaches(to) {
                self.is_stale = true;
            }
        }
    }

    /// Records that `from` has withdrawn its link to `to`.
    pub(crate) fn withdraw(&mut self, from: PeerId, to: PeerId) {
        let was_usable = self.is_usable(from, to);
        let Some(neighbours) = self.advertised.get_mut(&from) else {
            return;
        };
        if !neighbours.remove(&to) {
            return;
        }
        self.size -= 1;

        // Remember the withdrawal for as long as the other end still advertises the link.
        self.withdrawn.remove(&(to, from));
        if self.advertises(to, from) {
            self.withdrawn.insert((from, to));
        }

        if was_usable && self.reaches(from) {
            self.is_stale = true;
        }
    }

    /// Removes a forgotten peer and its links.
    pub(crate) fn remove(&mut self, peer: PeerId) {
        for to in self.links(peer) {
            self.withdraw(peer, to);
        }
        self.advertised.remove(&peer);
    }

    /// Returns the neighbours that `peer` advertises.
    pub(crate) fn links(&self, peer: PeerId) -> Vec<PeerId> {
        let advertised = self.advertised.get(&peer);
        advertised.map_or_else(Vec::new, |advertised| advertised.iter().copied().collect())
    }

    /// Returns the number of links that `peer` advertises.
    pub(crate) fn degree(&self, peer: PeerId) -> usize {
        self.advertised.get(&peer).map_or(0, BTreeSet::len)
    }

    /// Returns the total number of advertised links, counting each direction separately.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Returns whether `peer` receives the updates of `owner` directly from that owner.
    pub(crate) fn covered(&self, owner: PeerId, peer: PeerId) -> bool {
        owner == peer || (self.advertises(owner, peer) && !self.withdrawn.contains(&(peer, owner)))
    }

    /// Returns whether the routes must be recomputed.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Returns whether recomputing the routes might shorten some of them.
    pub(crate) fn is_improvable(&self) -> bool {
        self.is_improvable
    }

    /// Recomputes the routes, and returns the peers whose reachability changed.
    pub(crate) fn refresh(&mut self) -> Vec<PeerId> {
        self.is_stale = false;
        self.is_improvable = false;
        let routes = self.shortest_paths();
        let before = std::mem::replace(&mut self.routes, routes);

        let lost = before.keys().filter(|peer| !self.routes.contains_key(peer));
        let added = self.routes.keys().filter(|peer| !before.contains_key(peer));
        lost.chain(added).copied().collect()
    }

    /// Finds the route to every reachable peer by breadth-first search.
    fn shortest_paths(&self) -> BTreeMap<PeerId, Route> {
        let neighbours_of = |peer| self.advertised.get(&peer).into_iter().flatten().copied();
        let mut routes = BTreeMap::new();
        let mut queue = VecDeque::new();

        // This peer's own links are usable without the other end's advertisement.
        for next in neighbours_of(self.own) {
            let route = Route { next, hops: 1 };
            routes.insert(next, route);
            queue.push_back((next, route));
        }

        while let Some((peer, Route { next, hops })) = queue.pop_front() {
            for neighbour in neighbours_of(peer) {
                // Most peers have been visited already, so check that before the reverse link.
                if let Entry::Vacant(unvisited) = routes.entry(neighbour)
                    && neighbour != self.own
                    && self.advertises(neighbour, peer)
                {
                    let route = Route {
                        next,
                        hops: hops + 1,
                    };
                    unvisited.insert(route);
                    queue.push_back((neighbour, route));
                }
            }
        }
        routes
    }

    /// Returns whether `peer` is reachable.
    pub(crate) fn reaches(&self, peer: PeerId) -> bool {
        peer == self.own || self.routes.contains_key(&peer)
    }

    /// Returns the route to another peer.
    pub(crate) fn route(&self, peer: PeerId) -> Option<Route> {
        self.routes.get(&peer).copied()
    }

    fn advertises(&self, from: PeerId, to: PeerId) -> bool {
        self.advertised
            .get(&from)
            .is_some_and(|neighbours| neighbours.contains(&to))
    }

    /// Returns whether both ends advertise the link. This peer's own links need only its own end.
    fn is_usable(&self, one: PeerId, two: PeerId) -> bool {
        let vouches = |from, to| self.advertises(from, to) || to == self.own;
        vouches(one, two) && vouches(two, one)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn peer(number: u8) -> PeerId {
        PeerId::from_bytes([number; 16])
    }

    fn connect(topology: &mut Topology, one: u8, two: u8) {
        topology.advertise(peer(one), peer(two));
        topology.advertise(peer(two), peer(one));
    }

    #[test]
    fn a_link_is_usable_once_both_ends_advertise_it() {
        let mut topology = Topology::new(peer(0));
        topology.advertise(peer(0), peer(1));
        topology.advertise(peer(1), peer(2));
        assert_eq!(topology.refresh(), [peer(1)]);
        topology.advertise(peer(2), peer(1));
        assert!(topology.is_stale());
        assert_eq!(topology.refresh(), [peer(2)]);
        assert_eq!(topology.route(peer(2)).unwrap().next, peer(1));
    }

    #[test]
    fn a_peer_whose_neighbours_have_left_it_is_not_reachable() {
        let mut topology = Topology::new(peer(0));
        for (one, two) in [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)] {
            connect(&mut topology, one, two);
        }
        topology.refresh();
        for left in [0, 1, 2] {
            topology.withdraw(peer(left), peer(3));
            topology.refresh();
            assert_eq!(topology.reaches(peer(3)), left != 2);
        }
    }

    #[test]
    fn updates_are_forwarded_to_peers_that_lost_their_link_to_the_owner() {
        let mut topology = Topology::new(peer(0));
        connect(&mut topology, 1, 2);
        topology.advertise(peer(1), peer(3));
        let covered = |topology: &Topology| [2, 3].map(|to| topology.covered(peer(1), peer(to)));
        assert_eq!(covered(&topology), [true, true]);
        topology.withdraw(peer(2), peer(1));
        assert_eq!(covered(&topology), [false, true]);
    }

    proptest! {
        #[test]
        fn incremental_routes_match_a_full_recomputation(
            steps in prop::collection::vec((any::<bool>(), 0_u8..8, 0_u8..8, any::<bool>()), 1..120),
        ) {
            let mut incremental = Topology::new(peer(0));
            for (advertise, from, to, both) in steps {
                let pairs = [(from, to), (to, from)];
                for (from, to) in pairs.into_iter().take(1 + usize::from(both)) {
                    if advertise {
                        incremental.advertise(peer(from), peer(to));
                    } else {
                        incremental.withdraw(peer(from), peer(to));
                    }
                }
                if incremental.is_stale() {
                    incremental.refresh();
                }
                let mut recomputed = Topology::new(peer(0));
                for (from, advertised) in &incremental.advertised {
                    for to in advertised {
                        recomputed.advertise(*from, *to);
                    }
                }
                recomputed.refresh();
                prop_assert!(incremental.routes.keys().eq(recomputed.routes.keys()));
                if !incremental.is_improvable() {
                    prop_assert_eq!(&incremental.routes, &recomputed.routes);
                }
                for route in incremental.routes.values() {
                    prop_assert!(incremental.is_usable(incremental.own, route.next));
                }
            }
        }
    }
}
