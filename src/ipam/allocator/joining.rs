//! Joins a ring: by Paxos, as a member of the seed list, or by discovering an existing ring.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;

use crate::ipam::allocator::Allocator;
use crate::ipam::allocator::bootstrap::PaxosRecord;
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

impl Allocator {
    pub(crate) fn advance_bootstrap(&mut self) {
        self.paxos.own = paxos_record(&self.config, &self.state);
        if let Some(ring_info) = &self.state.ring_info {
            self.propose_at = None;
            if !ring_info.settled {
                self.find_slot();
            }
            return;
        }
        self.paxos.own.wanted = !self.pending.is_empty();
        if let Some((ring_id, total, epoch)) = self.discovered_ring() {
            return self.join(ring_id, total, epoch);
        }
        match self.config.init.clone() {
            Init::Seed(names) => self.advance_seed(&names),
            // An observer does not know the quorum size, so it learns of the ring from its members.
            Init::Observer => {}
            Init::Consensus { .. } => self.advance_paxos(),
        }
    }

    fn advance_paxos(&mut self) {
        let mut decided = self.paxos.decided();
        // Once a value is chosen, another vote would only cause needless gossip.
        if decided.is_none()
            && let Some(next) = self.paxos.respond()
        {
            self.vote(next);
            self.propose_at = None;
            decided = self.paxos.decided();
        }
        if let Some(founders) = decided {
            let ring_id = RingId::of(&self.state.range, &names_of(&founders));
            return self.join(ring_id, founders.len() as u16, Epoch::default());
        }
        match self.propose_at {
            Some(at) if at <= self.now => {
                self.propose_at = None;
                if let Some(next) = self.paxos.propose() {
                    self.vote(next);
                    while let Some(next) = self.paxos.respond() {
                        self.vote(next);
                    }
                }
                self.plan_proposal();
            }
            Some(_) => {}
            None => {
                self.plan_proposal();
                self.dirty |= self.propose_at.is_some_and(|at| at <= self.now);
            }
        }
    }

    fn plan_proposal(&mut self) {
        let alone = self.paxos.own.expected == 1 && self.paxos.electors().len() == 1;
        if alone {
            // No other peer is expected, but one may still connect before the first request.
            self.propose_at = self.paxos.wanted().then_some(self.now);
        } else if self.paxos.electors().len() >= self.paxos.quorum() {
            self.propose_at = Some(self.now + PROPOSAL_DELAY + self.proposal_backoff());
        }
    }

    /// Returns how long to defer to other proposers.
    ///
    /// Electors initially take turns. After the first proposal the delay is random, because the
    /// first elector may be unable to complete a round.
    fn proposal_backoff(&mut self) -> Duration {
        let electors = self.paxos.electors();
        let count = electors.len().max(1);
        let attempt = PROPOSAL_TIME + PROPOSAL_TIME_PER_ELECTOR * count as u32;
        let me = self.config.me;
        let before = electors.iter().take_while(|peer| **peer < me).count();
        if before < ORDERED_PROPOSERS && !self.paxos.has_proposal() {
            return attempt * before as u32;
        }
        self.rng
            .random_range(Duration::ZERO..attempt * count as u32)
    }

    fn vote(&mut self, next: PaxosRecord) {
        self.persist(Entry::Vote(next.promised, next.accepted.clone()));
        self.paxos.own = next;
        self.dirty = true;
    }

    fn advance_seed(&mut self, names: &[String]) {
        if self.now < self.started + SEED_GRACE {
            return;
        }
        let ring_id = RingId::of(&self.state.range, names);
        let slot = self.slot_of_seed(names);
        let taken = self
            .view
            .iter()
            .any(|(_, peer_state)| slot.is_some_and(|slot| peer_state.slots.contains(&slot)));
        self.begin(RingInfo {
            ring_id,
            epoch: Epoch::default(),
            total: names.len() as u16,
            slots: slot.filter(|_| !taken).into_iter().collect(),
            settled: true,
        });
    }

    /// Returns the ID, slot count and epoch of an existing ring that this peer can join.
    fn discovered_ring(&self) -> Option<(RingId, u16, Epoch)> {
        let fits = |peer_state: &&PeerRingState| {
            peer_state.range == self.state.range && peer_state.slots_total > 0
        };
        let peer_state = self
            .view
            .latest()
            .map(|(_, peer_state)| peer_state)
            .filter(fits)
            .min_by_key(|peer_state| Reverse(peer_state.epoch))?;
        if let Init::Seed(names) = &self.config.init {
            // The seed list determines the ring ID, so any other ring is ignored.
            let is_other = peer_state.ring_id != RingId::of(&self.state.range, names);
            let listens = self.now < self.started + SEED_GRACE;
            if is_other || listens || self.slot_of_seed(names).is_some() {
                return None;
            }
        }
        Some((peer_state.ring_id, peer_state.slots_total, peer_state.epoch))
    }

    fn slot_of_seed(&self, names: &[String]) -> Option<u16> {
        let (nickname, id) = (&self.config.nickname, self.config.me.to_string());
        let slot = names
            .iter()
            .position(|name| name == nickname || *name == id);
        slot.map(|slot| slot as u16)
    }

    fn join(&mut self, ring_id: RingId, total: u16, epoch: Epoch) {
        self.begin(RingInfo {
            ring_id,
            epoch,
            total,
            slots: BTreeSet::new(),
            settled: matches!(self.config.init, Init::Seed(_) | Init::Observer),
        });
        self.find_slot();
    }

    fn begin(&mut self, ring_info: RingInfo) {
        self.record_contact();
        self.persist(Entry::JoinRing(ring_info));
        // Process the ring states that arrived before this peer had a ring.
        self.reprocess_all();
        self.restart_transfer_timeouts();
    }

    /// Takes this peer's slot if it is a founder. The list of founders may arrive after the ring is
    /// joined.
    fn find_slot(&mut self) {
        let Some(ring_info) = self.state.ring_info.clone() else {
            return;
        };
        let (range, incarnation) = (self.state.range, self.incarnation());
        let founders = self.paxos.founders_where(|founders| {
            RingId::of(&range, &names_of(founders)) == ring_info.ring_id
        });
        if founders.is_none() && !self.knows_all_slot_owners(&ring_info) {
            return;
        }
        let mut founders = founders.iter().flatten();
        let slot = founders.position(|founder| *founder == incarnation);
        let slots = ring_info
            .slots
            .iter()
            .copied()
            .chain(slot.map(|slot| slot as u16));
        self.persist(Entry::JoinRing(RingInfo {
            slots: slots.collect(),
            settled: true,
            ..ring_info
        }));
    }

    /// Returns the Paxos record to publish. It includes the list of founders until every founder
    /// has taken its slot.
    pub(crate) fn votes_to_publish(&self) -> PaxosRecord {
        let mut votes = self.paxos.own.clone();
        let ring_info = self.state.ring_info.as_ref();
        if votes.accepted.is_some()
            && ring_info.is_some_and(|ring_info| self.knows_all_slot_owners(ring_info))
        {
            votes.accepted = None;
        }
        votes
    }

    /// Returns whether the owners of all slots are known.
    fn knows_all_slot_owners(&self, ring_info: &RingInfo) -> bool {
        let slots = self.members().map(|(_, peer_state)| &peer_state.slots);
        count_slots(ring_info.total, slots.chain([&ring_info.slots]))
            == usize::from(ring_info.total)
    }
}

fn names_of(founders: &[Incarnation]) -> Vec<String> {
    let name =
        |incarnation: &Incarnation| format!("{}/{}", incarnation.peer, incarnation.generation);
    founders.iter().map(name).collect()
}

pub(crate) fn paxos_record(config: &Config, state: &State) -> PaxosRecord {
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
