//! Joins a ring: by Paxos, as a member of the seed list, or by discovering an existing ring.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::RngExt;
use tracing::info;

use super::context::Context;
use crate::common::types::PeerId;
use crate::ipam::paxos::{PaxosRecord, PaxosState};
use crate::ipam::range::describe;
use crate::ipam::ring::{Epoch, Incarnation, PeerRingState, RingId, count_slots};
use crate::ipam::state::{Entry, RingInfo, State};
use crate::ipam::{Config, Init};

/// How long a seed peer waits before taking its slot. Other peers may know an earlier incarnation
/// of it, which may have transferred parts of the slot.
const SEED_GRACE: Duration = Duration::from_secs(2);

/// Delay before the first proposal, which gives other electors time to connect.
const PROPOSAL_DELAY: Duration = Duration::from_millis(500);

/// Time allowed for one proposal: a base duration plus an increment per elector, since each vote is
/// gossiped to all peers. Concurrent proposals pre-empt each other.
const PROPOSAL_TIME: Duration = Duration::from_secs(1);
const PROPOSAL_TIME_PER_ELECTOR: Duration = Duration::from_millis(20);

/// Number of electors that initially propose in order of peer ID. The rest use a random delay.
const ORDERED_PROPOSERS: usize = 8;

/// This peer's progress towards membership of a ring.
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

    /// Takes the next step. `wanted` is whether a request on this peer is waiting for the ring.
    pub(super) fn advance(&mut self, cx: &mut Context, wanted: bool) {
        self.paxos.own = paxos_record(cx.config(), cx.state());
        if let Some(ring_info) = &cx.state().ring_info {
            self.propose_at = None;
            if !ring_info.settled {
                self.find_slot(cx);
            }
            return;
        }
        self.paxos.own.wanted = wanted;
        if let Some((ring_id, total, epoch)) = self.discovered_ring(cx) {
            return self.join(cx, ring_id, total, epoch);
        }
        match cx.config().init.clone() {
            Init::Seed(names) => self.advance_seed(cx, &names),
            // An observer does not know the quorum size, so it learns of the ring from its members.
            Init::Observer => {}
            Init::Consensus { .. } => self.advance_paxos(cx),
        }
    }

    /// Returns the Paxos record to publish. It includes the list of founders until every founder
    /// has taken its slot.
    pub(super) fn votes_to_publish(&self, cx: &Context) -> PaxosRecord {
        let mut votes = self.paxos.own.clone();
        let ring_info = cx.state().ring_info.as_ref();
        if votes.accepted.is_some()
            && ring_info.is_some_and(|ring_info| knows_all_slot_owners(cx, ring_info))
        {
            votes.accepted = None;
        }
        votes
    }

    /// Explains to the operator what the bootstrap is waiting for.
    pub(super) fn reason(&self, cx: &Context) -> String {
        match &cx.config().init {
            Init::Seed(names) => format!(
                "checking for an earlier incarnation of this host before joining the ring with \
                 seed list {}",
                names.join(",")
            ),
            Init::Observer => {
                "this host is an observer, waiting for the voting peers to bootstrap the ring"
                    .to_owned()
            }
            Init::Consensus { expected: 1 } if self.paxos.electors().len() == 1 => {
                "no address has been requested yet".to_owned()
            }
            Init::Consensus { expected } => {
                let electors = self.paxos.electors();
                let names: Vec<String> = electors
                    .iter()
                    .map(|peer| {
                        if *peer == cx.config().me {
                            cx.config().nickname.clone()
                        } else {
                            cx.peers.name(*peer)
                        }
                    })
                    .collect();
                let mut reason = format!(
                    "waiting for {} of {expected} expected peers: {} known ({})",
                    self.paxos.quorum(),
                    electors.len(),
                    names.join(", ")
                );
                for (peer, range) in self.paxos.electors_with_other_range() {
                    reason += &format!(
                        "; {} uses IPALLOC_RANGE={range}: set the same range on all hosts",
                        cx.peers.name(peer)
                    );
                }
                reason
            }
        }
    }

    fn advance_paxos(&mut self, cx: &mut Context) {
        let mut decided = self.paxos.decided();
        // Once a value is chosen, another vote would only cause needless gossip.
        if decided.is_none()
            && let Some(next) = self.paxos.respond()
        {
            self.vote(cx, next);
            self.propose_at = None;
            decided = self.paxos.decided();
        }
        if let Some(founders) = decided {
            let ring_id = RingId::of(&cx.state().range, &names_of(&founders));
            return self.join(cx, ring_id, founders.len() as u16, Epoch::default());
        }
        match self.propose_at {
            Some(at) if at <= cx.now() => {
                self.propose_at = None;
                if let Some(next) = self.paxos.propose() {
                    self.vote(cx, next);
                    while let Some(next) = self.paxos.respond() {
                        self.vote(cx, next);
                    }
                }
                self.plan_proposal(cx);
            }
            Some(_) => {}
            None => {
                self.plan_proposal(cx);
                if self.propose_at.is_some_and(|at| at <= cx.now()) {
                    cx.ledger.mark_dirty();
                }
            }
        }
    }

    fn plan_proposal(&mut self, cx: &mut Context) {
        let alone = self.paxos.own.expected == 1 && self.paxos.electors().len() == 1;
        if alone {
            // No other peer is expected, but one may still connect before the first request.
            self.propose_at = self.paxos.wanted().then_some(cx.now());
        } else if self.paxos.electors().len() >= self.paxos.quorum() {
            self.propose_at = Some(cx.now() + PROPOSAL_DELAY + self.proposal_backoff(cx));
        }
    }

    /// Returns how long to defer to other proposers.
    ///
    /// Electors initially take turns. After the first proposal the delay is random, because the
    /// first elector may be unable to complete a round.
    fn proposal_backoff(&self, cx: &mut Context) -> Duration {
        let electors = self.paxos.electors();
        let count = electors.len().max(1);
        let attempt = PROPOSAL_TIME + PROPOSAL_TIME_PER_ELECTOR * count as u32;
        let me = cx.config().me;
        let before = electors.iter().take_while(|peer| **peer < me).count();
        if before < ORDERED_PROPOSERS && !self.paxos.has_proposal() {
            return attempt * before as u32;
        }
        cx.rng.random_range(Duration::ZERO..attempt * count as u32)
    }

    fn vote(&mut self, cx: &mut Context, next: PaxosRecord) {
        cx.ledger
            .persist(Entry::Vote(next.promised, next.accepted.clone()));
        self.paxos.own = next;
        cx.ledger.mark_dirty();
    }

    fn advance_seed(&self, cx: &mut Context, names: &[String]) {
        if cx.now() < self.started + SEED_GRACE {
            return;
        }
        let ring_id = RingId::of(&cx.state().range, names);
        let slot = slot_of_seed(cx, names);
        let taken = cx
            .peers
            .view()
            .iter()
            .any(|(_, peer_state)| slot.is_some_and(|slot| peer_state.slots.contains(&slot)));
        begin(
            cx,
            RingInfo {
                ring_id,
                epoch: Epoch::default(),
                total: names.len() as u16,
                slots: slot.filter(|_| !taken).into_iter().collect(),
                settled: true,
            },
        );
    }

    /// Returns the ID, slot count and epoch of an existing ring that this peer can join.
    fn discovered_ring(&self, cx: &Context) -> Option<(RingId, u16, Epoch)> {
        let fits = |peer_state: &&PeerRingState| {
            peer_state.range == cx.state().range && peer_state.slots_total > 0
        };
        let peer_state = cx
            .peers
            .view()
            .latest()
            .map(|(_, peer_state)| peer_state)
            .filter(fits)
            .min_by_key(|peer_state| Reverse(peer_state.epoch))?;
        if let Init::Seed(names) = &cx.config().init {
            // The seed list determines the ring ID, so any other ring is ignored.
            let is_other = peer_state.ring_id != RingId::of(&cx.state().range, names);
            let listens = cx.now() < self.started + SEED_GRACE;
            if is_other || listens || slot_of_seed(cx, names).is_some() {
                return None;
            }
        }
        Some((peer_state.ring_id, peer_state.slots_total, peer_state.epoch))
    }

    fn join(&self, cx: &mut Context, ring_id: RingId, total: u16, epoch: Epoch) {
        begin(
            cx,
            RingInfo {
                ring_id,
                epoch,
                total,
                slots: BTreeSet::new(),
                settled: matches!(cx.config().init, Init::Seed(_) | Init::Observer),
            },
        );
        self.find_slot(cx);
    }

    /// Takes this peer's slot if it is a founder. The list of founders may arrive after the ring is
    /// joined.
    fn find_slot(&self, cx: &mut Context) {
        let Some(ring_info) = cx.state().ring_info.clone() else {
            return;
        };
        let (range, incarnation) = (cx.state().range, cx.state().incarnation());
        let founders = self.paxos.founders_where(|founders| {
            RingId::of(&range, &names_of(founders)) == ring_info.ring_id
        });
        if founders.is_none() && !knows_all_slot_owners(cx, &ring_info) {
            return;
        }
        let mut founders = founders.iter().flatten();
        let slot = founders.position(|founder| *founder == incarnation);
        let slots = ring_info
            .slots
            .iter()
            .copied()
            .chain(slot.map(|slot| slot as u16));
        cx.ledger.persist(Entry::JoinRing(RingInfo {
            slots: slots.collect(),
            settled: true,
            ..ring_info
        }));
        log_bootstrap(cx);
    }
}

fn begin(cx: &mut Context, ring_info: RingInfo) {
    let now = cx.now();
    cx.fence.record_contact(&mut cx.ledger, now);
    cx.ledger.persist(Entry::JoinRing(ring_info));
    // Process the ring states that arrived before this peer had a ring.
    cx.peers.reprocess_all();
    log_bootstrap(cx);
}

/// Logs the outcome of the bootstrap, once this peer knows whether it is a founder.
fn log_bootstrap(cx: &Context) {
    let state = cx.state();
    if let Some(ring_info) = state
        .ring_info
        .as_ref()
        .filter(|ring_info| ring_info.settled)
    {
        info!(
            ring = %ring_info.ring_id,
            range = %state.range,
            founders = ring_info.total,
            peer = state.owner.called(&cx.config().nickname),
            owns = %describe(state.owned(&state.range).iter().map(|range| (state.range, range))),
            "joined the IPAM ring"
        );
    }
}

fn slot_of_seed(cx: &Context, names: &[String]) -> Option<u16> {
    // The ID takes precedence, because another founder may have the same nickname.
    let config = cx.config();
    let own_names = [
        config.me.to_string(),
        config.me.short(),
        config.nickname.clone(),
    ];
    let slot = own_names
        .iter()
        .find_map(|own| names.iter().position(|name| name == own));
    slot.map(|slot| slot as u16)
}

/// Returns whether the owners of all slots are known.
fn knows_all_slot_owners(cx: &Context, ring_info: &RingInfo) -> bool {
    let slots = cx.members().map(|(_, peer_state)| &peer_state.slots);
    count_slots(ring_info.total, slots.chain([&ring_info.slots])) == usize::from(ring_info.total)
}

fn names_of(founders: &[Incarnation]) -> Vec<String> {
    let name =
        |incarnation: &Incarnation| format!("{}/{}", incarnation.peer, incarnation.generation);
    founders.iter().map(name).collect()
}

fn paxos_record(config: &Config, state: &State) -> PaxosRecord {
    let expected = match config.init {
        Init::Consensus { expected } => Some(expected),
        Init::Seed(_) | Init::Observer => None,
    };
    PaxosRecord {
        generation: state.generation,
        range: state.range,
        elector: expected.is_some(),
        expected: expected.unwrap_or(1).max(1),
        wanted: false,
        promised: state.promised,
        accepted: state.accepted.clone(),
    }
}
