//! Joins a ring: by Paxos, from a seed list, or by discovering an existing ring.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::RngExt;
use tracing::{debug, info};
use weave_common::nicknames::short_list;
use weave_common::types::PeerId;

use super::context::Context;
use crate::paxos::{PaxosRecord, PaxosState};
use crate::range::describe;
use crate::ring::{Epoch, Incarnation, RingId, count_slots};
use crate::state::{Entry, RingInfo, State};
use crate::{Config, Init};

/// How long a seed peer waits before taking its slot. Other peers may know an earlier incarnation
/// of it, which may have transferred parts of the slot.
const SEED_GRACE: Duration = Duration::from_secs(2);

/// Delay before the first proposal, which gives other voters time to connect.
const PROPOSAL_DELAY: Duration = Duration::from_millis(500);

/// Time allowed for one proposal: a base duration plus an increment per voter, since each vote is
/// gossiped to all peers. Concurrent proposals pre-empt each other.
const PROPOSAL_TIME: Duration = Duration::from_secs(1);
const PROPOSAL_TIME_PER_VOTER: Duration = Duration::from_millis(20);

/// Number of voters that initially propose in order of peer ID. The rest use a random delay.
const ORDERED_PROPOSERS: usize = 8;

/// This peer's progress towards joining a ring.
#[derive(Debug)]
pub(super) struct Bootstrap {
    paxos: PaxosState,
    propose_at: Option<Instant>,
    started: Instant,
}

impl Bootstrap {
    pub(super) fn new(cx: &Context) -> Self {
        Self {
            paxos: PaxosState::new(cx.config().me, paxos_record(cx.config(), cx.state())),
            propose_at: None,
            started: cx.now(),
        }
    }

    /// Updates another peer's Paxos record, or removes it if `record` is `None`.
    pub(super) fn handle_record(&mut self, owner: PeerId, record: Option<PaxosRecord>) {
        self.paxos.observe(owner, record);
    }

    /// Returns when the next proposal is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.propose_at
    }

    pub(super) fn cancel_proposal(&mut self) {
        self.propose_at = None;
    }

    /// Takes the next step. `is_wanted` is whether a request on this peer is waiting for the ring.
    pub(super) fn advance(&mut self, cx: &mut Context, is_wanted: bool) {
        // The bootstrap mode or the incarnation may have changed since the last step.
        self.paxos.own = paxos_record(cx.config(), cx.state());

        if let Some(ring_info) = &cx.state().ring_info {
            self.propose_at = None;
            if !ring_info.settled {
                self.find_slot(cx);
            }
            return;
        }

        self.paxos.own.wanted = is_wanted;
        if let Some((ring_id, total, epoch)) = self.discovered_ring(cx) {
            debug!(ring = %ring_id, "discovered an existing IPAM ring");
            self.join(cx, ring_id, total, epoch);
            return;
        }

        match cx.config().init.clone() {
            Init::Seed(names) => self.advance_seed(cx, &names),
            // An observer does not know the quorum size, so it waits until it discovers the ring.
            Init::Observer => {}
            Init::Consensus { .. } => self.advance_paxos(cx),
        }
    }

    /// Returns the Paxos record to publish. It includes the list of initial peers until every
    /// initial peer has taken its slot.
    pub(super) fn votes_to_publish(&self, cx: &Context) -> PaxosRecord {
        let mut votes = self.paxos.own.clone();
        if votes.accepted.is_some()
            && let Some(ring_info) = &cx.state().ring_info
            && knows_all_slot_owners(cx, ring_info)
        {
            votes.accepted = None;
        }
        votes
    }

    /// Explains to the operator what the bootstrap is waiting for.
    pub(super) fn reason(&self, cx: &Context) -> String {
        match &cx.config().init {
            Init::Seed(names) => format!(
                "checking whether this host had addresses before, with seed list {}",
                names.join(",")
            ),
            Init::Observer => {
                "this host is an observer, waiting for the voting hosts to divide the range"
                    .to_owned()
            }
            Init::Consensus { expected: 1 } if self.paxos.voters().len() == 1 => {
                "no address has been requested yet".to_owned()
            }
            Init::Consensus { expected } => self.describe_voters(cx, *expected),
        }
    }

    /// Lists the known voters, and those that are ignored because of their settings.
    fn describe_voters(&self, cx: &Context, expected: u16) -> String {
        let mut names = Vec::new();
        for peer in self.paxos.voters() {
            if peer == cx.config().me {
                names.push(cx.config().nickname.clone());
            } else {
                names.push(cx.peers.name(peer));
            }
        }

        let mut text = format!(
            "waiting for {} of {expected} expected hosts: {} known ({})",
            self.paxos.quorum(),
            names.len(),
            short_list(&names)
        );
        for (peer, range) in self.paxos.voters_with_other_range() {
            text += &format!(
                "; {} uses IPALLOC_RANGE={range}: set the same range on all hosts",
                cx.peers.name(peer)
            );
        }
        text
    }

    fn advance_paxos(&mut self, cx: &mut Context) {
        // Once a value is chosen, another vote would only cause needless gossip.
        let mut decided = self.paxos.decided();
        if decided.is_none()
            && let Some(next) = self.paxos.respond()
        {
            self.vote(cx, next);
            // A round is making progress, so postpone the proposal that would pre-empt it.
            self.propose_at = None;
            decided = self.paxos.decided();
        }

        if let Some(initial_peers) = decided {
            let ring_id = RingId::of(&cx.state().range, &names_of(&initial_peers));
            debug!(ring = %ring_id, "the voters have agreed on an IPAM ring");
            self.join(cx, ring_id, initial_peers.len() as u16, Epoch::default());
            return;
        }

        match self.propose_at {
            Some(at) if at <= cx.now() => {
                self.propose(cx);
                self.propose_at = self.next_proposal_time(cx);
            }
            Some(_) => {}
            None => {
                self.propose_at = self.next_proposal_time(cx);
                // A proposal that is due at once need not wait for the timer.
                if self.propose_at.is_some_and(|at| at <= cx.now()) {
                    cx.ledger.mark_dirty();
                }
            }
        }
    }

    fn propose(&mut self, cx: &mut Context) {
        let Some(proposal) = self.paxos.propose() else {
            return;
        };
        debug!(round = proposal.promised.round, "proposing an IPAM ring");
        self.vote(cx, proposal);

        // If this peer is a quorum by itself, the round completes without further input.
        while let Some(next) = self.paxos.respond() {
            self.vote(cx, next);
        }
    }

    /// Returns when to make the next proposal, or `None` if there is no point in one yet.
    fn next_proposal_time(&self, cx: &mut Context) -> Option<Instant> {
        let voters = self.paxos.voters().len();

        // No other peer is expected, but one may still connect before the first request.
        if self.paxos.own.expected == 1 && voters == 1 {
            return self.paxos.is_wanted().then_some(cx.now());
        }
        if voters < self.paxos.quorum() {
            return None;
        }

        Some(cx.now() + PROPOSAL_DELAY + self.proposal_backoff(cx))
    }

    /// Returns how long to defer to other proposers.
    ///
    /// Voters initially take turns. After the first proposal the delay is random, because the
    /// first voter may be unable to complete a round.
    fn proposal_backoff(&self, cx: &mut Context) -> Duration {
        let voters = self.paxos.voters();
        let count = voters.len().max(1) as u32;
        let turn = PROPOSAL_TIME + PROPOSAL_TIME_PER_VOTER * count;

        let rank = voters.range(..cx.config().me).count();
        if rank < ORDERED_PROPOSERS && !self.paxos.has_proposal() {
            return turn * rank as u32;
        }

        cx.rng.random_range(Duration::ZERO..turn * count)
    }

    fn vote(&mut self, cx: &mut Context, next: PaxosRecord) {
        cx.ledger
            .persist(Entry::Vote(next.promised, next.accepted.clone()));
        self.paxos.own = next;
        cx.ledger.mark_dirty();
    }

    /// Joins the ring that the seed list defines, which needs no agreement with other peers.
    fn advance_seed(&self, cx: &mut Context, names: &[String]) {
        if self.is_in_seed_grace(cx) {
            return;
        }

        let mut slots = BTreeSet::new();
        if let Some(slot) = slot_of_seed(cx, names) {
            // An earlier incarnation of this peer may have the slot, or a peer that took it over.
            let mut peer_states = cx.peers.view().iter();
            if peer_states.any(|(_, peer_state)| peer_state.slots.contains(&slot)) {
                debug!(
                    slot,
                    "this host's slot in the seed list already has an owner"
                );
            } else {
                slots.insert(slot);
            }
        }

        let ring_info = RingInfo {
            ring_id: RingId::of(&cx.state().range, names),
            epoch: Epoch::default(),
            total: names.len() as u16,
            slots,
            settled: true,
        };
        enter_ring(cx, ring_info);
    }

    fn is_in_seed_grace(&self, cx: &Context) -> bool {
        cx.now() < self.started + SEED_GRACE
    }

    /// Returns the ID, slot count and epoch of an existing ring that this peer can join.
    fn discovered_ring(&self, cx: &Context) -> Option<(RingId, u16, Epoch)> {
        let range = cx.state().range;
        let mut candidates = Vec::new();
        let mut live_rings = BTreeSet::new();
        for (peer, peer_state) in cx.peers.view().latest() {
            if peer_state.range != range || peer_state.slots_total == 0 || peer_state.leaves {
                continue;
            }
            candidates.push(peer_state);
            if cx.peers.is_reachable(peer) {
                live_rings.insert(peer_state.ring_id);
            }
        }

        // The mesh may still have the states of a ring whose hosts are gone. Within a ring, the
        // peer with the greatest epoch has seen the most takeovers.
        let newest = candidates.into_iter().min_by_key(|peer_state| {
            Reverse((live_rings.contains(&peer_state.ring_id), peer_state.epoch))
        })?;

        if let Init::Seed(names) = &cx.config().init {
            // The seed list determines the ring ID, so any other ring is ignored.
            if newest.ring_id != RingId::of(&range, names) {
                return None;
            }
            // A peer on the list joins in `advance_seed`, where it takes its slot.
            if self.is_in_seed_grace(cx) || slot_of_seed(cx, names).is_some() {
                return None;
            }
        }

        Some((newest.ring_id, newest.slots_total, newest.epoch))
    }

    fn join(&self, cx: &mut Context, ring_id: RingId, total: u16, epoch: Epoch) {
        let ring_info = RingInfo {
            ring_id,
            epoch,
            total,
            slots: BTreeSet::new(),
            // Only a voter can have been given a slot without knowing it.
            settled: matches!(cx.config().init, Init::Seed(_) | Init::Observer),
        };

        enter_ring(cx, ring_info);
        self.find_slot(cx);
    }

    /// Takes this peer's slot if it is an initial peer. The list of initial peers may arrive after
    /// the ring is joined.
    fn find_slot(&self, cx: &mut Context) {
        let state = cx.state();
        let Some(mut ring_info) = state.ring_info.clone() else {
            return;
        };

        // The ring ID is a hash of the decided list, so a single voter's copy is proof enough.
        let decided = self
            .paxos
            .accepted_values()
            .find(|value| RingId::of(&state.range, &names_of(value)) == ring_info.ring_id);

        if let Some(initial_peers) = decided {
            let me = state.incarnation();
            if let Some(slot) = initial_peers.iter().position(|peer| *peer == me) {
                ring_info.slots.insert(slot as u16);
            }
        } else if !knows_all_slot_owners(cx, &ring_info) {
            // A slot without a known owner may yet turn out to be this peer's.
            return;
        }

        ring_info.settled = true;
        cx.ledger.persist(Entry::JoinRing(ring_info));
        log_bootstrap(cx);
    }
}

pub(super) fn enter_ring(cx: &mut Context, ring_info: RingInfo) {
    // The first lease begins here.
    cx.ledger.persist(Entry::Contact(cx.clock()));
    cx.ledger.persist(Entry::JoinRing(ring_info));

    // Process the ring states that arrived before this peer had a ring.
    cx.peers.enter_epoch(cx.ledger.state());
    log_bootstrap(cx);
}

/// Logs the outcome of the bootstrap, once this peer knows whether it is an initial peer.
fn log_bootstrap(cx: &Context) {
    let state = cx.state();
    if let Some(ring_info) = &state.ring_info
        && ring_info.settled
    {
        let owned = state.owned(&state.range.into());
        info!(
            ring = %ring_info.ring_id,
            range = %state.range,
            initial_peers = ring_info.total,
            peer = state.owner.called(&cx.config().nickname),
            owns = %describe(owned.iter().map(|range| (state.range, range))),
            "joined the IPAM ring"
        );
    }
}

/// Returns this peer's position in the seed list.
fn slot_of_seed(cx: &Context, names: &[String]) -> Option<u16> {
    // The ID takes precedence, because another peer on the list may have the same nickname.
    let config = cx.config();
    let own_names = [
        config.me.to_string(),
        config.me.short(),
        config.nickname.clone(),
    ];

    let slot = own_names
        .iter()
        .find_map(|own| names.iter().position(|name| name == own))?;
    Some(slot as u16)
}

/// Returns whether the owners of all slots are known.
fn knows_all_slot_owners(cx: &Context, ring_info: &RingInfo) -> bool {
    let slots = cx.ring_peers().map(|(_, peer_state)| &peer_state.slots);
    count_slots(ring_info.total, slots.chain([&ring_info.slots])) == usize::from(ring_info.total)
}

fn names_of(initial_peers: &[Incarnation]) -> Vec<String> {
    let name =
        |incarnation: &Incarnation| format!("{}/{}", incarnation.peer, incarnation.generation);
    initial_peers.iter().map(name).collect()
}

fn paxos_record(config: &Config, state: &State) -> PaxosRecord {
    let (is_voter, expected) = match config.init {
        Init::Consensus { expected } => (true, expected.max(1)),
        Init::Seed(_) | Init::Observer => (false, 1),
    };

    PaxosRecord {
        generation: state.generation,
        range: state.range,
        is_voter,
        expected,
        wanted: false,
        promised: state.promised,
        accepted: state.accepted.clone(),
    }
}
