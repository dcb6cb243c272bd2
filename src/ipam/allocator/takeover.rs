//! Evicts a dead peer and takes over its ranges.
//!
//! A range may only be taken over if no other peer owns it. The dead peer's last transfers may be
//! known only to their recipients, so the taker needs the consent of every other member:
//!
//! 1. The taker publishes a proposal in its ring state.
//! 2. Each member consents. It promises to accept nothing more from the evicted incarnation and to
//!    suspend its transfers until the takeover completes or is aborted. It also reports the
//!    revision of its ring state that lists everything it owns.
//! 3. Once the taker has every member's ring state at that revision, it takes the dead peer's
//!    ranges that no member owns.
//!
//! Members consent to one takeover at a time. If two takers compete, the lower peer ID wins. An
//! unreachable member blocks the takeover unless it is also presumed dead.
//!
//! A peer that is presumed dead may be alive, after an operator's mistake or a long partition.
//! Every takeover without unanimous consent therefore starts a new [`Epoch`]. A peer that learns of
//! a later epoch to which it did not consent gives up its ranges and claims the addresses that its
//! containers use.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::common::types::PeerId;
use crate::ipam::allocator::Allocator;
use crate::ipam::range::{Range, RangeSet};
use crate::ipam::ring::{Epoch, Incarnation, PeerRingState, TakeoverProposal};
use crate::ipam::state::Entry;
use crate::ipam::wire::{Consent, Message};

/// Time after which an attempt is aborted, so that the other members can resume transfers.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// How long an attempt waits for a newer ring state of the dead peer that another member has. It is
/// then aborted, so that the better-informed member can take over.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between a timed-out attempt and the next one.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Start delay per reachable peer with a lower ID, so that usually only one peer makes an attempt.
const STAGGER_DELAY: Duration = Duration::from_secs(3);

/// This peer's attempt to take over the ranges of an incarnation.
#[derive(Debug)]
pub(crate) struct Attempt {
    incarnation: Incarnation,
    since: Instant,
    /// For each consenting peer, its incarnation and the revision that lists everything it owns.
    agreed: BTreeMap<PeerId, (Incarnation, u64)>,
    /// The latest revision of the dead peer's ring state that any consenting peer knows.
    known: u64,
}

impl Allocator {
    /// Returns whether transfers are suspended for a takeover.
    pub(crate) fn is_frozen(&self) -> bool {
        self.state.agreed.is_some()
    }

    /// Returns the peers whose consent is required to evict an incarnation.
    ///
    /// This excludes unreachable peers that an operator or the swarm has removed, or that a
    /// majority considers timed out.
    pub(crate) fn required(&self, incarnation: Incarnation) -> BTreeSet<PeerId> {
        let latest = |peer| {
            self.view
                .incarnations(peer)
                .next_back()
                .map(|(incarnation, _)| *incarnation)
        };
        let majority = self.has_majority();
        let gone = |peer: &PeerId| {
            let dead = self.is_evicted(*peer) || majority && self.is_timed_out(*peer);
            dead && !self.reachable.contains(peer)
        };
        let members = self.members().map(|(peer, _)| peer);
        members
            .chain(self.reachable.iter().copied())
            .filter(|peer| *peer != self.config.me && !gone(peer))
            .filter(|peer| *peer != incarnation.peer || latest(*peer) != Some(incarnation))
            .collect()
    }

    fn is_timed_out(&self, peer: PeerId) -> bool {
        let since = self.unreachable_since.get(&peer);
        self.config
            .takeover_after
            .zip(since)
            .is_some_and(|(after, since)| self.now.duration_since(*since) >= after)
    }

    pub(crate) fn advance_takeovers(&mut self) {
        self.update_consent();
        if self.ring_id().is_none() {
            return;
        }
        let members = self.members().map(|(peer, _)| peer);
        let missing: Vec<PeerId> = members.filter(|p| !self.reachable.contains(p)).collect();
        for peer in missing {
            self.unreachable_since.entry(peer).or_insert(self.now);
        }
        if self.attempt.is_none() {
            let due = self.due();
            let taker = self.state.agreed.map(|agreed| agreed.taker);
            // Rotate through the candidates, since one takeover may depend on another.
            let next = due
                .iter()
                .find(|incarnation| Some(**incarnation) == taker)
                .or_else(|| {
                    due.iter()
                        .find(|incarnation| Some(**incarnation) > self.last_attempt)
                })
                .or(due.first());
            if let Some(&incarnation) = next {
                self.last_attempt = Some(incarnation);
                self.attempt(incarnation);
            }
        }
        if self.attempt.is_some() {
            self.advance_attempt();
        }
    }

    /// Returns the incarnations whose ranges are due for takeover.
    fn due(&self) -> Vec<Incarnation> {
        let ring_id = self.ring_id();
        let majority = LazyCell::new(|| self.has_majority());
        let incarnations = self.view.iter().filter(|(incarnation, peer_state)| {
            Some(peer_state.ring_id) == ring_id && !self.state.removed.contains(incarnation)
        });
        incarnations
            .map(|(incarnation, _)| *incarnation)
            .filter(|incarnation| {
                self.is_known_gone(incarnation) || self.is_timed_out(incarnation.peer) && *majority
            })
            .collect()
    }

    fn is_known_gone(&self, incarnation: &Incarnation) -> bool {
        let last = self.view.of(incarnation.peer);
        let past = incarnation.peer == self.config.me
            || last.is_some_and(|last| last.generation != incarnation.generation);
        let silent = !self.reachable.contains(&incarnation.peer);
        past || silent && self.is_evicted(incarnation.peer)
    }

    /// Returns whether an operator or the swarm has removed a peer, either on this host or on the
    /// peer itself.
    fn is_evicted(&self, peer: PeerId) -> bool {
        self.evicted.contains(&peer)
            || self
                .view
                .of(peer)
                .is_some_and(|peer_state| peer_state.leaves)
    }

    /// Returns whether the peers not presumed dead form a majority, which rules out a competing
    /// decision by the rest.
    fn has_majority(&self) -> bool {
        let dead = |peer| self.is_evicted(peer) || self.is_timed_out(peer);
        !self.is_fenced() && self.is_majority(|peer| !dead(peer))
    }

    fn attempt(&mut self, incarnation: Incarnation) {
        let rank = self
            .reachable
            .iter()
            .filter(|peer| **peer < self.config.me)
            .count();
        // Start immediately if an operator is waiting.
        let wait = if self.evicted.contains(&incarnation.peer) {
            Duration::ZERO
        } else {
            STAGGER_DELAY * rank.min(20) as u32
        };
        self.attempt = Some(Attempt {
            incarnation,
            since: self.now + wait,
            agreed: BTreeMap::new(),
            known: 0,
        });
    }

    fn advance_attempt(&mut self) {
        let Some(attempt) = &self.attempt else {
            return;
        };
        let (incarnation, since) = (attempt.incarnation, attempt.since);
        if !self.due().contains(&incarnation) || self.now > since + ATTEMPT_TIMEOUT + RETRY_DELAY {
            self.abort();
            self.attempt = None;
            return;
        }
        if self.now < since {
            return;
        }
        let known = self
            .view
            .get(&incarnation)
            .map_or(0, |peer_state| peer_state.revision);
        let behind = self.attempt.as_ref().is_some_and(|a| a.known > known);
        if self.now > since + ATTEMPT_TIMEOUT || behind && self.now > since + CATCH_UP_TIMEOUT {
            return self.abort();
        }
        let me = self.incarnation();
        // Do not wait for a takeover whose taker is the peer being evicted.
        let busy = |agreed: &TakeoverProposal| agreed.taker != me && agreed.taker != incarnation;
        if self.state.agreed.as_ref().is_some_and(busy) {
            return;
        }
        let required = self.required(incarnation);
        if required.iter().any(|peer| !self.reachable.contains(peer)) {
            return self.abort();
        }
        let next = self.epoch_after(&required);
        let begins_epoch = |agreed: &TakeoverProposal| agreed.next != agreed.epoch;
        if self
            .state
            .agreed
            .is_none_or(|agreed| agreed.taker == incarnation)
        {
            self.persist(Entry::Agree(TakeoverProposal {
                incarnation,
                taker: me,
                number: self.state.revision + 1,
                known_gone: self.is_known_gone(&incarnation),
                epoch: self.state.epoch(),
                next,
            }));
        } else if next != self.state.epoch()
            && !self.state.agreed.as_ref().is_some_and(begins_epoch)
        {
            // Another peer has been presumed dead since the proposal was published.
            return self.abort();
        }
        if self.is_agreed(&required) {
            self.take_over(incarnation);
        }
    }

    /// Returns the epoch that follows a takeover with the consent of `required`.
    fn epoch_after(&self, required: &BTreeSet<PeerId>) -> Epoch {
        let epoch = self.state.epoch();
        if self.members().all(|(peer, _)| required.contains(&peer)) {
            return epoch;
        }
        let agreeing = required.len() as u64 + 1;
        Epoch {
            weight: epoch.weight.saturating_add(agreeing * agreeing),
            taker: Some((self.incarnation(), self.state.revision + 1)),
        }
    }

    fn is_agreed(&self, required: &BTreeSet<PeerId>) -> bool {
        let Some(attempt) = &self.attempt else {
            return false;
        };
        let revision = |peer_state: Option<&PeerRingState>| {
            peer_state.map_or(0, |peer_state| peer_state.revision)
        };
        let seen = required.iter().all(|peer| {
            let agreed = attempt.agreed.get(peer);
            agreed.is_some_and(|(incarnation, agreed)| {
                revision(self.view.get(incarnation)) >= *agreed
            })
        });
        seen && revision(self.view.get(&attempt.incarnation)) >= attempt.known
    }

    fn take_over(&mut self, incarnation: Incarnation) {
        let dead = self.view.get(&incarnation).cloned();
        let (Some(dead), Some(mine)) = (dead, self.state.to_peer_state("")) else {
            return;
        };
        let left = |ring_subnet| {
            (
                ring_subnet,
                self.left_by(incarnation, &dead, &mine, &ring_subnet),
            )
        };
        let owned_ranges = self.ring_subnets().into_iter().map(left).collect();
        self.persist(Entry::TakeOver {
            incarnation,
            announced: dead.removed.clone(),
            slots: dead.slots,
            owned_ranges,
        });
        self.after_removal(incarnation);
        // Serve claims before allocating: containers on other hosts may already use some of these
        // addresses.
        let members: Vec<(PeerId, PeerRingState)> = self
            .members()
            .map(|(p, peer_state)| (p, peer_state.clone()))
            .collect();
        for (peer, peer_state) in members {
            self.serve_claims(peer_state.incarnation(peer), &peer_state);
        }
    }

    /// Computes the ranges that an evicted incarnation leaves in a ring subnet.
    ///
    /// These are its own ranges and its incoming and outgoing transfers, minus everything that
    /// belongs to this or another peer.
    fn left_by(
        &self,
        incarnation: Incarnation,
        dead: &PeerRingState,
        mine: &PeerRingState,
        ring_subnet: &IpNet,
    ) -> RangeSet {
        let transfers = |peer_state: &PeerRingState, to_dead: bool| -> Vec<Range> {
            peer_state
                .transfers
                .iter()
                .filter(|transfer| {
                    transfer.ring_subnet == *ring_subnet && (transfer.to == incarnation) == to_dead
                })
                .map(|transfer| transfer.range)
                .collect()
        };
        let mut left = dead.owned(ring_subnet);
        left.extend(transfers(dead, false));
        for peer_state in self
            .view
            .iter()
            .map(|(_, peer_state)| peer_state)
            .chain([mine])
        {
            left.extend(transfers(peer_state, true));
        }
        let others = self.view.iter().filter(|(other, peer_state)| {
            let is_mine = other.peer == self.config.me;
            **other != incarnation && !is_mine && peer_state.ring_id == mine.ring_id
        });
        for peer_state in others.map(|(_, peer_state)| peer_state).chain([mine]) {
            let owned = peer_state.owned(ring_subnet);
            let taken = owned.iter().chain(transfers(peer_state, false));
            taken.for_each(|range| left.remove(range));
        }
        left
    }

    pub(crate) fn learn_removed(&mut self, incarnation: Incarnation) {
        self.persist(Entry::Removed(incarnation));
        if incarnation == self.incarnation() {
            if self.state.has_owned_ranges() {
                self.report_eviction(None);
            }
            self.start_incarnation(0);
        }
        self.after_removal(incarnation);
    }

    fn report_eviction(&mut self, removed: Option<&str>) {
        let text = match removed {
            Some(other) => format!(
                "this host and {other} evicted each other and took over each other's IP ranges; \
                 this host has rejoined the other side's ring"
            ),
            None => "the other peers evicted this host and took over its IP ranges; it has \
                     rejoined the ring"
                .to_owned(),
        };
        self.removal = Some(text);
    }

    /// Enters a later epoch.
    ///
    /// Unless this peer consented to the takeover that started the epoch, others may now own its
    /// ranges, so it starts a new incarnation. A peer that has just joined skips that: it owns
    /// nothing, and may simply have received a state from before the takeover first.
    ///
    /// `removed` is the nickname of the peer that advertised the epoch, if this side had evicted
    /// that peer in turn.
    pub(crate) fn enter(&mut self, epoch: Epoch, removed: Option<&str>) {
        if self.state.has_agreed_to(epoch) {
            return self.persist(Entry::EnterEpoch(epoch));
        }
        if self.state.has_owned_ranges() {
            self.report_eviction(removed);
            self.start_incarnation(0);
        }
        self.persist(Entry::EnterEpoch(epoch));
        self.attempt = None;
        // Ring states from the previous epoch are obsolete.
        self.view
            .retain(|peer_state| peer_state.epoch == epoch || peer_state.epoch == Epoch::default());
        self.reprocess_all();
        self.view_dirty = true;
    }

    fn after_removal(&mut self, incarnation: Incarnation) {
        self.view.remove(&incarnation);
        self.attempt
            .take_if(|attempt| attempt.incarnation == incarnation);
        if self.view.of(incarnation.peer).is_none() {
            self.evicted.remove(&incarnation.peer);
        }
    }

    fn abort(&mut self) {
        let me = self.incarnation();
        if self.state.agreed.is_some_and(|agreed| agreed.taker == me) {
            self.persist(Entry::AbortTakeover);
        }
        if let Some(attempt) = &mut self.attempt {
            attempt.agreed.clear();
        }
    }

    pub(crate) fn handle_am_i_alive(&mut self, incarnation: Incarnation) {
        let from = incarnation.peer;
        let is_removed = self.state.removed.contains(&incarnation);
        // The sender will learn of the takeover from the taker's ring state.
        if is_removed
            || self
                .state
                .agreed
                .is_some_and(|agreed| agreed.incarnation == incarnation)
        {
            return;
        }
        // Restart the takeover timeout, even if the mesh has not yet reported the peer as
        // reachable.
        if let Some(since) = self.unreachable_since.get_mut(&from) {
            *since = self.now;
        }
        self.send(from, &Message::Alive(incarnation));
    }

    /// Consents to other peers' proposals one at a time, and withdraws consent from aborted ones.
    fn update_consent(&mut self) {
        if self
            .state
            .agreed
            .is_some_and(|agreed| self.is_aborted(&agreed))
        {
            self.persist(Entry::AbortTakeover);
        }
        let proposal: Vec<TakeoverProposal> = self
            .view
            .latest()
            .filter(|(peer, _)| self.reachable.contains(peer))
            .filter_map(|(_, peer_state)| peer_state.takeover.as_deref().copied())
            .collect();
        proposal
            .into_iter()
            .for_each(|proposal| self.consider(proposal));
    }

    fn is_aborted(&self, agreed: &TakeoverProposal) -> bool {
        let taker = agreed.taker;
        if taker == self.incarnation() {
            return self.attempt.is_none();
        }
        let is_withdrawn = self.view.of(taker.peer).is_some_and(|peer_state| {
            let is_newer =
                peer_state.incarnation(taker.peer) != taker || peer_state.revision >= agreed.number;
            // A peer without a ring will learn of the completed takeover when it joins.
            let is_same_ring = self
                .ring_id()
                .is_none_or(|ring_id| ring_id == peer_state.ring_id);
            let is_done = is_same_ring && peer_state.removed.contains(&agreed.incarnation);
            is_newer && peer_state.takeover.as_deref() != Some(agreed) && !is_done
        });
        is_withdrawn || self.state.removed.contains(&taker)
    }

    fn consider(&mut self, proposal: TakeoverProposal) {
        let (incarnation, me) = (proposal.incarnation, self.incarnation());
        let stale = |incarnation: &Incarnation| self.state.removed.contains(incarnation);
        if stale(&incarnation)
            || stale(&proposal.taker)
            || incarnation == me
            || proposal.taker.peer == me.peer
        {
            return;
        }
        if self.ring_id().is_some() && proposal.epoch != self.state.epoch() {
            // One of the two peers has not yet learned of an earlier takeover.
            return;
        }
        if !proposal.known_gone
            && !self.is_timed_out(incarnation.peer)
            && !self.is_known_gone(&incarnation)
        {
            return;
        }
        match self.state.agreed {
            Some(agreed) if agreed == proposal => {
                // Retransmit in case the consent was lost.
                if self.ticked {
                    self.send_consent(proposal);
                }
                return;
            }
            Some(agreed) if agreed.taker == me && proposal.taker.peer < me.peer => self.abort(),
            Some(agreed) if agreed.taker != incarnation => return,
            _ => {}
        }
        self.persist(Entry::Agree(proposal));
        self.send_consent(proposal);
    }

    fn send_consent(&mut self, agreement: TakeoverProposal) {
        let known = self.view.get(&agreement.incarnation);
        let ring_info = self.ring_id().is_some();
        let consent = Consent {
            agreement,
            revision: if ring_info { self.state.revision } else { 0 },
            known: known.map_or(0, |peer_state| peer_state.revision),
        };
        self.send(agreement.taker.peer, &Message::Agreed(consent));
    }

    pub(crate) fn handle_agreed(&mut self, from: Incarnation, consent: &Consent) {
        let agreement = consent.agreement;
        if self.state.agreed == Some(agreement) {
            let attempt = self.attempt.as_mut();
            if let Some(attempt) =
                attempt.filter(|attempt| attempt.incarnation == agreement.incarnation)
            {
                attempt.agreed.insert(from.peer, (from, consent.revision));
                attempt.known = attempt.known.max(consent.known);
            }
        }
    }
}
