//! Neighbour selection, modelled on HyParView's active view (Leitão et al., 2007).
//!
//! A small mesh is fully connected. In a larger mesh, each peer keeps a few sessions, mostly with
//! random peers. This keeps paths short, tolerates failures without partitioning, and bounds the
//! work per peer. HyParView's passive view is simply the set of all known peers, because gossip
//! replicates every peer's records.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use weave_common::types::PeerId;

use super::{Addresses, Neighbourhood};

/// Maximum number of other peers for which the mesh is fully connected.
const MAX_FULL_MESH: usize = 12;

/// Number of sessions that a peer aims for in a larger mesh.
const TARGET_SESSIONS: usize = 8;

/// Maximum number of sessions with discovery enabled, even if the configured limit is higher.
const MAX_SESSIONS: usize = 16;

/// Number of sessions to keep with peers in the same subnet, if there are any.
const NEAR_SESSIONS: usize = 2;

/// Number of neighbours selected at once; the rest follow one at a time. While a mesh forms, only a
/// few peers are known, and they would otherwise all select each other.
const SELECTION_BURST: usize = 3;

/// Interval between further selections.
const SELECTION_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between attempts to contact unreachable peers, to detect that a partition has healed.
const HEAL_INTERVAL: Duration = Duration::from_secs(2);

/// Time that a selected peer has to connect before another one is selected.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to skip a peer that is at its session limit, and a peer that could not be contacted.
const FULL_PEER_COOLDOWN: Duration = Duration::from_secs(60);
const FAILED_PEER_COOLDOWN: Duration = Duration::from_secs(10);

/// Selects the peers with which to keep sessions.
#[derive(Debug)]
pub(crate) struct ActiveView {
    /// All known peers and their addresses.
    pub(super) known: BTreeMap<PeerId, Addresses>,
    /// The configured session limit.
    limit: usize,
    /// The effective session limit.
    max_sessions: usize,
    /// The addresses of this peer.
    own: Vec<IpAddr>,
    /// Selected peers that are not connected yet.
    chosen: BTreeMap<PeerId, Choice>,
    /// Peers that could not be connected to, and until when to skip them.
    avoided: BTreeMap<PeerId, Instant>,
    /// The earliest time at which to select another neighbour.
    choose_at: Option<Instant>,
    /// When to next contact an unreachable peer.
    heal_at: Option<Instant>,
    rng: ChaCha8Rng,
}

/// A selected peer that is being dialled.
#[derive(Debug)]
struct Choice {
    deadline: Instant,
    /// The number of its addresses that have not failed.
    addresses_left: usize,
}

impl ActiveView {
    /// Creates an empty view. Without `discovery`, no peer is ever selected, and sessions exist
    /// only with configured targets.
    pub(crate) fn new(limit: usize, discovery: bool, rng: ChaCha8Rng) -> Self {
        Self {
            known: BTreeMap::new(),
            limit,
            max_sessions: if discovery {
                limit.min(MAX_SESSIONS)
            } else {
                limit
            },
            own: Vec::new(),
            chosen: BTreeMap::new(),
            avoided: BTreeMap::new(),
            choose_at: None,
            heal_at: None,
            rng,
        }
    }

    /// Sets this peer's own addresses.
    pub(crate) fn set_own(&mut self, own: Vec<IpAddr>) {
        self.own = own;
    }

    /// Returns whether a peer with this many neighbours can accept another session.
    pub(crate) fn has_room(&self, neighbours: usize) -> bool {
        neighbours < self.max_sessions
    }

    /// Returns whether this many neighbours exceed the session limit.
    pub(crate) fn is_too_many(&self, neighbours: usize) -> bool {
        neighbours > self.max_sessions
    }

    /// Returns whether the mesh is small enough to be fully connected.
    pub(crate) fn is_small(&self, neighbourhood: Neighbourhood<'_>) -> bool {
        let max_sessions = self.limit.min(MAX_FULL_MESH);
        self.known.len() <= max_sessions
            || (1..=max_sessions).contains(&neighbourhood.reachable.len())
    }

    /// Returns whether a session with `peer` is wanted.
    pub(crate) fn wants(&self, peer: PeerId, neighbourhood: Neighbourhood<'_>) -> bool {
        // A small mesh is fully connected. If it is small only because most peers are unreachable,
        // those are not all dialled, but selected one at a time.
        let knows_few = self.known.len() <= self.limit.min(MAX_FULL_MESH);
        let is_in_full_mesh =
            self.is_small(neighbourhood) && (knows_few || neighbourhood.reaches(peer));
        is_in_full_mesh || self.chosen.contains_key(&peer)
    }

    /// Selects the next peer to connect to. It stays selected until it connects, all its addresses
    /// fail, or [`CONNECT_TIMEOUT`] expires.
    pub(crate) fn poll_choice(
        &mut self,
        neighbourhood: Neighbourhood<'_>,
        now: Instant,
    ) -> Option<PeerId> {
        for (peer, _) in self
            .chosen
            .extract_if(.., |_, choice| choice.deadline <= now)
        {
            tracing::debug!(%peer, "selected peer did not connect in time");
            self.avoided.insert(peer, now + FAILED_PEER_COOLDOWN);
        }
        self.avoided.retain(|_, until| *until > now);

        let peer = self
            .poll_neighbour(neighbourhood, now)
            .or_else(|| self.poll_unreachable(neighbourhood, now))?;
        let is_reachable = neighbourhood.reaches(peer);
        tracing::debug!(%peer, is_reachable, "selected a peer to dial");

        let choice = Choice {
            deadline: now + CONNECT_TIMEOUT,
            addresses_left: self.known.get(&peer).map_or(0, Addresses::len),
        };
        self.chosen.insert(peer, choice);
        Some(peer)
    }

    /// Selects a random peer as a further neighbour, if one is needed.
    fn poll_neighbour(&mut self, neighbourhood: Neighbourhood<'_>, now: Instant) -> Option<PeerId> {
        if !self.needs_neighbours(neighbourhood) || self.choose_at.is_some_and(|at| at > now) {
            return None;
        }

        // Reachable peers are known to be up. An isolated peer has to try any.
        let is_alone = neighbourhood.reachable.is_empty();
        let mut candidates = self.candidates(neighbourhood, |peer| {
            is_alone || neighbourhood.reaches(peer)
        });

        // Prefer this host's own subnet at first, so that a site stays connected if its uplink
        // fails.
        let neighbours = neighbourhood.neighbours.keys();
        let near_neighbours = neighbours.filter(|peer| self.is_near(**peer)).count();
        if near_neighbours < NEAR_SESSIONS && candidates.iter().any(|peer| self.is_near(*peer)) {
            candidates.retain(|peer| self.is_near(*peer));
        }
        let choice = self.pick(&candidates);

        let selected = neighbourhood.neighbours.len() + self.chosen.len();
        self.choose_at = if choice.is_some() && selected < SELECTION_BURST {
            None
        } else {
            Some(now + SELECTION_INTERVAL)
        };
        choice
    }

    /// Selects a random unreachable peer, about once per [`HEAL_INTERVAL`].
    fn poll_unreachable(
        &mut self,
        neighbourhood: Neighbourhood<'_>,
        now: Instant,
    ) -> Option<PeerId> {
        if !self.has_unreachable(neighbourhood) {
            return None;
        }
        let heal_at = *self.heal_at.get_or_insert(now + HEAL_INTERVAL);
        if heal_at > now {
            return None;
        }

        let jitter = self.rng.random_range(0.75..1.25);
        self.heal_at = Some(now + HEAL_INTERVAL.mul_f64(jitter));

        let unreachable = self.candidates(neighbourhood, |peer| !neighbourhood.reaches(peer));
        self.pick(&unreachable)
    }

    /// Returns the peers that can be selected and for which `is_eligible` returns true.
    fn candidates(
        &self,
        neighbourhood: Neighbourhood<'_>,
        is_eligible: impl Fn(PeerId) -> bool,
    ) -> Vec<PeerId> {
        let mut candidates = Vec::new();
        for (peer, addresses) in &self.known {
            let is_available = !addresses.is_empty()
                && !self.chosen.contains_key(peer)
                && !self.avoided.contains_key(peer)
                && !neighbourhood.neighbours.contains_key(peer);
            if is_available && is_eligible(*peer) {
                candidates.push(*peer);
            }
        }
        candidates
    }

    fn pick(&mut self, peers: &[PeerId]) -> Option<PeerId> {
        match peers.len() {
            0 => None,
            count => Some(peers[self.rng.random_range(0..count)]),
        }
    }

    /// Returns whether the mesh is large and this peer needs more neighbours.
    fn needs_neighbours(&self, neighbourhood: Neighbourhood<'_>) -> bool {
        let enough = TARGET_SESSIONS.min(self.limit.div_ceil(2));
        neighbourhood.neighbours.len() + self.chosen.len() < enough && !self.is_small(neighbourhood)
    }

    /// Returns whether some known peers are unreachable. Returns false for an isolated peer, which
    /// tries all known peers anyway.
    fn has_unreachable(&self, neighbourhood: Neighbourhood<'_>) -> bool {
        !neighbourhood.reachable.is_empty() && self.known.len() > neighbourhood.reachable.len()
    }

    /// Returns whether `peer` appears to share a subnet with this peer.
    fn is_near(&self, peer: PeerId) -> bool {
        let Some(addresses) = self.known.get(&peer) else {
            return false;
        };
        addresses.keys().any(|address| {
            self.own
                .iter()
                .any(|own| is_same_network(*own, address.ip()))
        })
    }

    /// Records that one of a selected peer's addresses failed.
    pub(crate) fn handle_address_failed(&mut self, peer: PeerId, now: Instant) {
        let Some(choice) = self.chosen.get_mut(&peer) else {
            return;
        };

        choice.addresses_left = choice.addresses_left.saturating_sub(1);
        if choice.addresses_left == 0 {
            self.chosen.remove(&peer);
            self.avoided.insert(peer, now + FAILED_PEER_COOLDOWN);
        }
    }

    /// Records that a session with `peer` was established.
    pub(crate) fn handle_connected(&mut self, peer: PeerId) {
        self.chosen.remove(&peer);
        self.avoided.remove(&peer);
    }

    /// Records that `peer` has reached its session limit.
    pub(crate) fn handle_refused(&mut self, peer: PeerId, now: Instant) {
        self.chosen.remove(&peer);
        self.avoided.insert(peer, now + FULL_PEER_COOLDOWN);
    }

    /// Returns when [`poll_choice`](Self::poll_choice) may next select a peer.
    pub(crate) fn poll_timeout(&self, neighbourhood: Neighbourhood<'_>) -> Option<Instant> {
        let connect_at = self.chosen.values().map(|choice| choice.deadline).min();
        let choose_at = if self.needs_neighbours(neighbourhood) {
            self.choose_at
        } else {
            None
        };
        let heal_at = if self.has_unreachable(neighbourhood) {
            self.heal_at
        } else {
            None
        };

        [connect_at, choose_at, heal_at].into_iter().flatten().min()
    }
}

/// Guesses whether two addresses share a subnet, assuming a /24 for IPv4 and a /64 for IPv6.
pub(crate) fn is_same_network(one: IpAddr, other: IpAddr) -> bool {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.octets()[..3] == other.octets()[..3],
        (IpAddr::V6(one), IpAddr::V6(other)) => one.octets()[..8] == other.octets()[..8],
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use rand::SeedableRng;

    use super::*;
    use crate::dial::AddressSource;
    use crate::session::ConnId;

    fn peer(number: u8) -> PeerId {
        PeerId::from_bytes([number; 16])
    }

    /// The known, reachable and connected peers around the view under test.
    #[derive(Default)]
    struct World {
        known: BTreeMap<PeerId, Addresses>,
        reachable: BTreeMap<PeerId, Option<IpAddr>>,
        neighbours: BTreeMap<PeerId, ConnId>,
    }

    impl World {
        /// Creates peers in two subnets. The second subnet has only three of them.
        fn new(known: u8, reachable: u8) -> Self {
            let mut world = Self::default();
            for number in 0..known {
                let network = u8::from(number < 3);
                let address = ([10, 0, network, number], 6783).into();
                let addresses = Addresses::from_iter([(address, AddressSource::Advertised)]);
                world.known.insert(peer(number), addresses);
                if number < reachable {
                    world.reachable.insert(peer(number), None);
                }
            }
            world
        }

        fn neighbourhood(&self) -> Neighbourhood<'_> {
            Neighbourhood {
                reachable: &self.reachable,
                neighbours: &self.neighbours,
            }
        }

        /// Advances the time, connecting each peer as soon as it is selected. Returns those peers.
        fn settle(
            &mut self,
            view: &mut ActiveView,
            time: Duration,
            now: &mut Instant,
        ) -> Vec<PeerId> {
            let end = *now + time;
            let mut chosen = Vec::new();
            loop {
                while let Some(peer) = view.poll_choice(self.neighbourhood(), *now) {
                    view.handle_connected(peer);
                    self.neighbours.insert(peer, ConnId(0));
                    self.reachable.insert(peer, None);
                    chosen.push(peer);
                }
                match view.poll_timeout(self.neighbourhood()) {
                    Some(at) if at <= end => *now = at.max(*now + Duration::from_millis(1)),
                    _ => break,
                }
            }
            *now = end;
            chosen
        }
    }

    /// Returns a view that knows all peers in `world`.
    fn view(limit: usize, seed: u64, world: &World) -> ActiveView {
        let mut view = ActiveView::new(limit, true, ChaCha8Rng::seed_from_u64(seed));
        view.set_own(vec![[10, 0, 1, 200].into()]);
        view.known.clone_from(&world.known);
        view
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn a_large_mesh_selects_a_few_peers_including_near_ones() {
        for seed in 0..20 {
            let mut world = World::new(200, 200);
            let mut view = view(200, seed, &world);
            let mut now = Instant::now();
            let chosen = world.settle(&mut view, LONG, &mut now);
            assert_eq!(chosen.len(), TARGET_SESSIONS);
            assert!(chosen.iter().filter(|p| **p < peer(3)).count() >= NEAR_SESSIONS);
            world.neighbours.remove(&chosen[5]);
            assert_eq!(world.settle(&mut view, LONG, &mut now).len(), 1);
        }
    }

    #[test]
    fn a_small_mesh_is_fully_connected() {
        let wanted = |world: &World| {
            let view = view(200, 1, world);
            let known = world.known.keys().copied();
            let wanted = known.filter(|peer| view.wants(*peer, world.neighbourhood()));
            wanted.collect::<Vec<_>>()
        };
        assert_eq!(wanted(&World::new(12, 0)).len(), 12);
        let world = World::new(40, 12);
        let reached = world.reachable.keys().copied().collect::<Vec<_>>();
        assert_eq!(wanted(&world), reached);
        assert_eq!(wanted(&World::new(13, 13)), []);
    }

    #[test]
    fn unreachable_peers_are_retried_indefinitely() {
        for (known, reachable) in [(60, 30), (4, 1)] {
            let world = World::new(known, reachable);
            let mut view = view(200, 1, &world);
            let mut now = Instant::now();
            let mut tried = BTreeSet::new();
            for _ in 0..1000 {
                tried.extend(std::iter::from_fn(|| {
                    view.poll_choice(world.neighbourhood(), now)
                }));
                now += Duration::from_secs(1);
            }
            let lost = |peer: &&PeerId| !world.reachable.contains_key(peer);
            assert!(
                world
                    .known
                    .keys()
                    .filter(lost)
                    .all(|peer| tried.contains(peer))
            );
        }
    }

    proptest! {
        #[test]
        fn a_view_stabilizes_within_its_limit(
            limit in 1_usize..40, known in 0_u8..80, reachable in 0_u8..80, seed: u64,
        ) {
            let reachable = reachable.min(known);
            let mut world = World::new(known, reachable);
            let mut view = view(limit, seed, &world);
            let mut now = Instant::now();
            world.settle(&mut view, LONG * 10, &mut now);
            prop_assert!(view.poll_timeout(world.neighbourhood()).is_none_or(|at| at > now));
            if reachable == known {
                prop_assert!(world.neighbours.len() <= limit.min(MAX_SESSIONS));
            }
        }
    }
}
