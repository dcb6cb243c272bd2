//! The state that all of the allocator's protocols work on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use weave_common::types::PeerId;

use super::fence::Fence;
use super::ledger::Ledger;
use super::peers::Peers;
use crate::clock::Reading;
use crate::electorate::Absence;
use crate::range::{Range, RangeSet};
use crate::ring::{Incarnation, PeerRingState, Run, Transfer};
use crate::state::State;
use crate::wire::RangeQuery;
use crate::{Config, Init, ScopedSubnet};

/// The start of 2025 in Unix time. An earlier reading comes from a clock that has not been set.
const EARLIEST_TIME: Duration = Duration::from_secs(1_735_689_600);

/// This peer's replica of the ring, with the settings and the current time.
///
/// The components are exposed so that they can be borrowed separately. Each guards its own state.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) ledger: Ledger,
    pub(super) peers: Peers,
    pub(super) fence: Fence,
    pub(super) rng: ChaCha8Rng,
    config: Config,
    run: Run,
    /// When this run first saw each incarnation whose generation number tells no time.
    undated: BTreeMap<Incarnation, Instant>,
    now: Instant,
}

impl Context {
    pub(super) fn new(
        config: Config,
        state: State,
        clock: Reading,
        mut rng: ChaCha8Rng,
        now: Instant,
    ) -> Self {
        Self {
            peers: Peers::new(&state),
            fence: Fence::new(
                config.takeover_after,
                rng.random::<u32>().into(),
                clock,
                now,
            ),
            run: Run {
                id: rng.random(),
                loaded: state.revision,
            },
            undated: BTreeMap::new(),
            ledger: Ledger::new(state),
            rng,
            config,
            now,
        }
    }

    pub(super) fn config(&self) -> &Config {
        &self.config
    }

    /// Changes the bootstrap mode, the only setting that can change at run time.
    pub(super) fn set_init(&mut self, init: Init) {
        if self.config.init != init {
            self.config.init = init;
            self.ledger.mark_dirty();
        }
    }

    pub(super) fn run(&self) -> Run {
        self.run
    }

    /// Builds this peer's ring state. Returns `None` before the ring is bootstrapped.
    pub(super) fn own_ring_state(&self) -> Option<PeerRingState> {
        self.state().to_peer_state(&self.config, self.run)
    }

    pub(super) fn now(&self) -> Instant {
        self.now
    }

    pub(super) fn set_now(&mut self, now: Instant) {
        self.now = now;
    }

    pub(super) fn state(&self) -> &State {
        self.ledger.state()
    }

    /// Iterates over the other peers of this ring and their latest ring states.
    pub(super) fn ring_peers(&self) -> impl Iterator<Item = (PeerId, &PeerRingState)> {
        self.peers.ring_peers(self.state())
    }

    /// Iterates over the reachable peers in this epoch that are staying, and so can be given ranges.
    pub(super) fn recipients(&self) -> impl Iterator<Item = (Incarnation, &PeerRingState)> {
        let can_receive = |(peer, peer_state): &(PeerId, &PeerRingState)| {
            let is_staying = peer_state.epoch == self.state().epoch() && !peer_state.leaves;
            is_staying && self.peers.is_reachable(*peer)
        };
        let recipients = self.ring_peers().filter(can_receive);
        recipients.map(|(peer, peer_state)| (peer_state.incarnation(peer), peer_state))
    }

    /// Returns whether the peer of an incarnation has a later one.
    pub(super) fn is_superseded(&self, incarnation: &Incarnation) -> bool {
        if incarnation.peer == self.config.me {
            return *incarnation != self.state().incarnation();
        }
        let latest = self.peers.view().of(incarnation.peer);
        latest.is_some_and(|latest| latest.generation > incarnation.generation)
    }

    /// Returns whether an incarnation may be running on this peer or on a reachable one.
    pub(super) fn is_present(&self, incarnation: &Incarnation) -> bool {
        let peer = incarnation.peer;
        !self.is_superseded(incarnation)
            && (peer == self.config.me || self.peers.is_reachable(peer))
    }

    pub(super) fn clock(&self) -> Reading {
        self.fence.clock(self.now)
    }

    /// Returns the time since an incarnation began, or a lower bound if its clock was not set then.
    pub(super) fn age(&self, incarnation: &Incarnation) -> Duration {
        if self.is_undated(incarnation) {
            let seen_at = self.undated.get(incarnation).copied();
            return self.now - seen_at.unwrap_or(self.now);
        }
        let began = Duration::from_millis(incarnation.generation);
        self.clock().time.saturating_sub(began)
    }

    /// Starts to measure the age of the incarnations that began before their clocks were set.
    pub(super) fn update_ages(&mut self) {
        let others = self.peers.view().iter().map(|(other, _)| *other);
        let all = others.chain([self.state().incarnation()]);
        let seen_at = |one| (one, self.undated.get(&one).copied().unwrap_or(self.now));
        self.undated = all
            .filter(|one| self.is_undated(one))
            .map(seen_at)
            .collect();
    }

    fn is_undated(&self, incarnation: &Incarnation) -> bool {
        let began = Duration::from_millis(incarnation.generation);
        began < EARLIEST_TIME && self.clock().time >= EARLIEST_TIME
    }

    /// Returns what must be added to the durations of the absences in the current electorate.
    pub(super) fn electorate_age(&self) -> Duration {
        self.state().electorates.age(self.clock())
    }

    /// Returns whether another peer may consider an absence in the current electorate to have timed
    /// out. Each peer measures the time itself, and the lease has ended well before this.
    pub(super) fn is_nearly_timed_out(&self, absence: &Absence) -> bool {
        let duration = absence.duration + self.electorate_age();
        let timeout = self.config.takeover_after;
        timeout.is_some_and(|timeout| duration >= timeout / 8 * 7)
    }

    /// Returns whether this peer is fenced and must not allocate.
    pub(super) fn is_fenced(&self) -> bool {
        self.fence.is_fenced(self.state(), self.now)
    }

    /// Returns the ring subnets in which ownership may not follow from the stakes, because a peer of
    /// this ring has opened them. The pseudo-subnet of the stakes can be among them.
    pub(super) fn ring_subnets(&self) -> BTreeSet<ScopedSubnet> {
        let state = self.state();
        let mut ring_subnets: BTreeSet<ScopedSubnet> = state.owned_ranges.keys().copied().collect();
        ring_subnets.extend(state.excepted.values().flatten());

        for (_, peer_state) in self.peers.view().iter() {
            if Some(peer_state.ring_id) != state.ring_id() {
                continue;
            }
            ring_subnets.extend(peer_state.owned_ranges.keys());
            for transfer in &peer_state.transfers {
                ring_subnets.extend(peer_state.excepted(transfer).into_iter().flatten());
            }
        }
        ring_subnets
    }

    /// Returns the peers that own some of the wanted addresses, or will once they are reachable.
    pub(super) fn owners(&self, (ring_subnet, range, _): &RangeQuery) -> BTreeSet<PeerId> {
        let mut owners = BTreeSet::new();
        if let Some(ring_id) = self.state().ring_id() {
            let known = self.peers.view().owners(ring_id, ring_subnet, *range);
            owners.extend(known.into_iter().map(|(peer, _)| peer));
        }

        for transfer in self.waiting_transfers(ring_subnet) {
            if transfer.range.intersection(*range).is_some() {
                owners.insert(transfer.to.peer);
            }
        }
        owners
    }

    /// Returns the transfers in a ring subnet that wait for an unreachable recipient.
    pub(super) fn waiting_transfers(&self, ring_subnet: &ScopedSubnet) -> Vec<&Transfer> {
        let theirs = self
            .ring_peers()
            .flat_map(|(_, peer_state)| &peer_state.transfers);

        let mut waiting = Vec::new();
        for transfer in self.state().transfers.iter().chain(theirs) {
            let peer = transfer.to.peer;
            let is_unreachable = peer != self.config.me && !self.peers.is_reachable(peer);
            if transfer.ring_subnet == *ring_subnet && is_unreachable {
                waiting.push(transfer);
            }
        }
        waiting
    }

    /// Returns the addresses of a ring subnet that any peer remembers as static ones.
    ///
    /// Ended incarnations count too, until the peer that takes them over has inherited theirs. A
    /// shared subnet serves the unbound pools of all named segments, so it has their static addresses,
    /// and they have its own.
    pub(super) fn statics_in(&self, ring_subnet: &ScopedSubnet) -> RangeSet {
        let peer_states = self.peers.view().iter();
        let theirs = peer_states.flat_map(|(_, peer_state)| &peer_state.statics);

        let shared_of = |subnet: &ScopedSubnet| self.state().ring_subnet(subnet.net.into());
        let shared = shared_of(ring_subnet);

        let mut statics = RangeSet::default();
        for (subnet, address) in self.state().statics.iter().chain(theirs) {
            if subnet == ring_subnet || *subnet == shared || shared_of(subnet) == *ring_subnet {
                statics.insert(Range::single(*address));
            }
        }
        statics
    }

    /// Returns whether the address is in the subnet of a swarm network.
    pub(super) fn is_swarm_address(&self, address: IpAddr) -> bool {
        let theirs = self
            .ring_peers()
            .flat_map(|(_, peer_state)| &peer_state.swarm_pools);
        let mut pools = self.state().swarm_pools.iter().chain(theirs);
        pools.any(|pool| pool.contains(&address))
    }
}
