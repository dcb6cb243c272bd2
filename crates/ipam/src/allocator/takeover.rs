//! Evicts a dead peer and takes over its ranges.
//!
//! A range may only be taken over if no other peer owns it. The dead peer's last transfers may be
//! known only to their recipients, so the taker needs the consent of every other peer:
//!
//! 1. The taker publishes a proposal in its ring state.
//! 2. Each peer consents. It promises to accept nothing more from the evicted incarnation and to
//!    suspend its transfers until the takeover completes or is aborted. It also reports the
//!    revision of its ring state that lists everything it owns.
//! 3. Once the taker has every peer's ring state at that revision, it takes the dead peer's
//!    ranges that no peer owns.
//!
//! Peers consent to one takeover at a time. If two takers compete, the lower peer ID wins. An
//! unresponsive peer blocks the takeover unless it can be [left out](super::absentees).
//!
//! A peer that is left out may be alive, as after an operator's mistake or a long partition.
//! Every takeover without unanimous consent therefore starts a new [`Epoch`]. A peer that learns of
//! a later epoch to which it did not consent, and which does not spare it, gives up its ranges and
//! claims the addresses that its containers use. It consents to such a takeover only when the taker
//! asks it to. Otherwise it could find a proposal that has already been completed without it, and
//! keep ranges that were taken.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use tracing::{debug, info, warn};
use weave_common::types::PeerId;

use super::absentees::{absent_by, required_consents, timed_out};
use super::context::Context;
use super::tally::Tally;
use super::transfer::serve_claims;
use super::voting::takeover_after;
use crate::ScopedSubnet;
use crate::range::{RangeSet, describe};
use crate::ring::{Epoch, Incarnation, PeerRingState, TakeoverProposal};
use crate::stake::STAKES;
use crate::state::Entry;
use crate::wire::{Confirmation, Consent, Message};

/// Time after which an attempt is aborted, so that the other peers can resume transfers.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// How long an attempt waits for a newer ring state of the dead peer that another peer has. It is
/// then aborted, so that the better-informed peer can take over.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between a timed-out attempt and the next one.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Start delay per reachable peer whose ID is closer to the target's. Usually only the closest makes
/// an attempt. A fixed choice would gather all ranges on one host, and lose them with it.
const STAGGER_DELAY: Duration = Duration::from_secs(3);

/// Limits the start delay in large rings to this many times [`STAGGER_DELAY`].
const MAX_STAGGER_STEPS: usize = 20;

/// This peer's part in takeovers: as the taker, as a consenting peer, or as the evicted peer.
#[derive(Debug, Default)]
pub(super) struct Takeovers {
    attempt: Option<Attempt>,
    /// The target of the latest attempt.
    last_target: Option<Incarnation>,
    /// The latest proposal to which each reachable taker has asked this peer to consent.
    requests: BTreeMap<PeerId, TakeoverProposal>,
}

/// This peer's attempt to take over the ranges of an incarnation.
#[derive(Debug)]
struct Attempt {
    target: Incarnation,
    /// When the takeover is first proposed.
    starts_at: Instant,
    /// The peers that have been asked to consent to the current proposal.
    asked: BTreeSet<PeerId>,
    /// For each consenting peer, its incarnation and the revision that lists everything it owns.
    consents: BTreeMap<PeerId, (Incarnation, u64)>,
    /// The latest revision of the target's ring state that any consenting peer knows.
    target_revision: u64,
}

impl Attempt {
    /// Returns whether a consenting peer has a newer ring state of the target than this peer has.
    fn is_behind(&self, cx: &Context) -> bool {
        cx.peers.view().revision(&self.target) < self.target_revision
    }

    fn has_timed_out(&self, cx: &Context) -> bool {
        let timeout = if self.is_behind(cx) {
            CATCH_UP_TIMEOUT
        } else {
            ATTEMPT_TIMEOUT
        };
        cx.now() > self.starts_at + timeout
    }

    /// Returns whether all `required` peers have consented, and every ring state that they referred
    /// to has arrived.
    fn is_complete(&self, cx: &Context, required: &BTreeSet<PeerId>) -> bool {
        let has_consented = |peer| match self.consents.get(peer) {
            Some((incarnation, revision)) => cx.peers.view().revision(incarnation) >= *revision,
            None => false,
        };
        required.iter().all(has_consented) && !self.is_behind(cx)
    }
}

impl Takeovers {
    /// Updates this peer's consent, and starts or advances its own attempt.
    pub(super) fn advance(&mut self, cx: &mut Context, retransmit: bool) {
        // Every reachable peer must consent, even one that has not joined the ring yet.
        self.update_consent(cx, retransmit);
        if cx.state().ring_id().is_none() {
            return;
        }

        if self.attempt.is_none()
            && let Some(target) = self.next_target(cx)
        {
            self.start_attempt(cx, target);
        }
        self.advance_attempt(cx, retransmit);
    }

    /// Handles a taker's request for consent. Its proposal may arrive later.
    pub(super) fn handle_consent_request(&mut self, taker: PeerId, proposal: TakeoverProposal) {
        let latest = self.requests.entry(taker).or_insert(proposal);
        if (proposal.taker, proposal.number) > (latest.taker, latest.number) {
            *latest = proposal;
        }
    }

    /// Handles a peer's consent to this peer's proposal.
    pub(super) fn handle_consent(&mut self, cx: &Context, from: Incarnation, consent: &Consent) {
        let Some(attempt) = &mut self.attempt else {
            return;
        };

        // The consent may refer to a proposal that has since been aborted.
        let proposal = consent.agreement;
        if cx.state().agreed != Some(proposal) || attempt.target != proposal.incarnation {
            return;
        }

        attempt.consents.insert(from.peer, (from, consent.revision));
        attempt.target_revision = attempt.target_revision.max(consent.known);
    }

    /// Applies the epoch and the evictions in a peer's ring state. Returns `false` if the state
    /// is from an earlier epoch and must be ignored.
    pub(super) fn handle_peer_state(
        &mut self,
        cx: &mut Context,
        peer: PeerId,
        peer_state: &PeerRingState,
    ) -> bool {
        match peer_state.epoch.cmp(&cx.state().epoch()) {
            Ordering::Less => return false,
            Ordering::Equal => {}
            Ordering::Greater => {
                let was_evicted = cx.state().removed.contains(&peer_state.incarnation(peer));
                let evicted_by_us = was_evicted.then_some(&*peer_state.nickname);
                self.enter_epoch(cx, peer_state.epoch, evicted_by_us);
            }
        }

        let mut newly_evicted = peer_state.removed.to_vec();
        newly_evicted.retain(|evicted| !cx.state().removed.contains(evicted));
        if !newly_evicted.is_empty() {
            // The taker's ring state must be on disk before that of the previous owner is dropped.
            cx.peers.persist(&mut cx.ledger);
        }
        for incarnation in newly_evicted {
            self.handle_eviction(cx, incarnation, peer);
        }

        true
    }

    /// Starts an incarnation whose generation number is above `at_least` and the current one.
    pub(super) fn start_incarnation(&mut self, cx: &mut Context, at_least: u64) {
        let generation = cx.state().generation.max(at_least) + 1;
        debug!(generation, "starting a new incarnation");

        self.attempt = None;
        cx.ledger.persist(Entry::NewIncarnation(generation));
    }

    pub(super) fn is_attempting(&self) -> bool {
        self.attempt.is_some()
    }

    pub(super) fn cancel_attempt(&mut self) {
        self.attempt = None;
    }

    /// Chooses the incarnation whose ranges to take over next.
    fn next_target(&self, cx: &Context) -> Option<Incarnation> {
        let mut candidates = due_for_takeover(cx);
        candidates.retain(|candidate| {
            let required = required_consents(cx, *candidate);
            required.iter().all(|peer| cx.peers.can_consent(*peer))
        });

        // A dead taker keeps the transfers of all consenting peers suspended, so it goes first.
        if let Some(agreed) = cx.state().agreed
            && candidates.contains(&agreed.taker)
        {
            return Some(agreed.taker);
        }

        // Rotate through the candidates, since one takeover may depend on another.
        let after_last = candidates
            .iter()
            .find(|candidate| Some(**candidate) > self.last_target);
        after_last.or(candidates.first()).copied()
    }

    fn start_attempt(&mut self, cx: &Context, target: Incarnation) {
        // Start immediately if an operator is waiting.
        let delay = if cx.peers.is_evicted_here(target.peer) {
            Duration::ZERO
        } else {
            // A newcomer may be short-lived, and would take the ranges and slots with it.
            let order = |taker: Incarnation| {
                let is_newcomer = cx.age(&taker) < takeover_after(cx);
                (is_newcomer, distance(taker.peer, target.peer))
            };
            let own = order(cx.state().incarnation());
            let others = cx.recipients().map(|(other, _)| order(other));
            let rank = others.filter(|other| *other < own).count();
            STAGGER_DELAY * rank.min(MAX_STAGGER_STEPS) as u32
        };
        debug!(
            peer = cx.peers.label(target.peer),
            ?delay,
            "scheduling a takeover"
        );

        self.last_target = Some(target);
        self.attempt = Some(Attempt {
            target,
            starts_at: cx.now() + delay,
            asked: BTreeSet::new(),
            consents: BTreeMap::new(),
            target_revision: 0,
        });
    }

    fn advance_attempt(&mut self, cx: &mut Context, retransmit: bool) {
        let Some(attempt) = &self.attempt else {
            return;
        };
        let target = attempt.target;

        // An attempt that has timed out is kept for a while, which delays the next one.
        let is_retry_due = cx.now() > attempt.starts_at + ATTEMPT_TIMEOUT + RETRY_DELAY;
        if is_retry_due || !due_for_takeover(cx).contains(&target) {
            self.withdraw_proposal(cx, "the attempt has ended");
            self.attempt = None;
            return;
        }
        if cx.now() < attempt.starts_at {
            return;
        }
        if attempt.has_timed_out(cx) {
            self.withdraw_proposal(cx, "timed out");
            return;
        }

        // Wait for another peer's takeover to end, unless that peer is the one being evicted.
        let me = cx.state().incarnation();
        let in_progress = cx.state().agreed.filter(|agreed| agreed.taker != target);
        if in_progress.is_some_and(|proposal| proposal.taker != me) {
            return;
        }

        let required = required_consents(cx, target);
        if required.iter().any(|peer| !cx.peers.can_consent(*peer)) {
            self.withdraw_proposal(cx, "a host that must consent is unable to");
            return;
        }

        let next_epoch = epoch_after(cx, target, &required);
        match in_progress {
            None => propose(cx, target, next_epoch),
            // The proposal promised unanimous consent, so it must be replaced by one with a new
            // epoch.
            Some(own) if own.next == own.epoch && next_epoch != cx.state().epoch() => {
                self.withdraw_proposal(cx, "another host is now presumed dead");
                return;
            }
            // A peer that has been asked keeps its ranges in the new epoch, so it cannot be left out.
            Some(_) if !attempt.asked.is_subset(&required) => {
                self.withdraw_proposal(cx, "a host that was asked is now presumed dead");
                return;
            }
            Some(_) => {}
        }

        if attempt.is_complete(cx, &required) {
            self.take_over(cx, target, &required);
        } else {
            self.request_consents(cx, &required, retransmit);
        }
    }

    /// Asks the `required` peers to consent, if this peer's proposal starts a new epoch.
    fn request_consents(
        &mut self,
        cx: &mut Context,
        required: &BTreeSet<PeerId>,
        retransmit: bool,
    ) {
        let (Some(attempt), Some(proposal)) = (&mut self.attempt, cx.state().agreed) else {
            return;
        };
        if proposal.next == proposal.epoch {
            return;
        }

        for &peer in required {
            let is_new = attempt.asked.insert(peer);
            if is_new || (retransmit && !attempt.consents.contains_key(&peer)) {
                cx.ledger.send(peer, &Message::ConsentRequest(proposal));
            }
        }
    }

    /// Completes a takeover to which all `required` peers have consented.
    fn take_over(&mut self, cx: &mut Context, target: Incarnation, required: &BTreeSet<PeerId>) {
        let Some(dead) = cx.peers.view().get(&target).cloned() else {
            // No peer knows of any range, so the target has nothing left but its vote.
            cx.ledger.persist(Entry::TakeOver {
                incarnation: target,
                announced: BTreeSet::new(),
                slots: BTreeSet::new(),
                owned_ranges: BTreeMap::new(),
            });
            self.forget(cx, target);
            return;
        };
        let Some(own) = cx.own_ring_state() else {
            return;
        };

        let mut owned_ranges = BTreeMap::new();
        for ring_subnet in cx.ring_subnets() {
            let ranges = ranges_left_by(cx, target, &dead, &own, &ring_subnet);
            owned_ranges.insert(ring_subnet, ranges);
        }

        // The main range is missing from `owned_ranges` until a peer has opened it.
        let mut logged_ranges = owned_ranges.clone();
        logged_ranges
            .entry(dead.range.into())
            .or_insert_with(|| dead.owned(&dead.range.into()));
        info!(
            peer = target.peer.called(&dead.nickname),
            ranges = %describe_all(&logged_ranges),
            reason = eviction_reason(cx, target),
            "took over the IP ranges of a peer"
        );

        // The dead peer's services may be about to start on another host.
        for key in &dead.statics {
            cx.ledger.persist(Entry::Static(*key));
        }

        // The evictions of an epoch that has lost are void. Repeating one would make a member of
        // this epoch give up ranges that nobody takes over.
        let mut announced: BTreeSet<Incarnation> = dead.removed.iter().copied().collect();
        if dead.epoch < own.epoch {
            announced.remove(&own.incarnation(cx.config().me));
            for (peer, peer_state) in cx.ring_peers() {
                if peer_state.epoch == own.epoch {
                    announced.remove(&peer_state.incarnation(peer));
                }
            }
        }

        // A peer that is left out stops advertising its evictions when it enters the new epoch. An
        // evicted peer would then never learn why the others ignore it.
        for (peer, peer_state) in cx.ring_peers() {
            if !required.contains(&peer) {
                let theirs = peer_state.removed.iter().copied();
                announced.extend(theirs.filter(|evicted| cx.state().removed.contains(evicted)));
            }
        }

        // The ring state may be that of a peer which has been taken over before.
        let mut slots = dead.slots;
        for (peer, other) in cx.ring_peers() {
            if other.incarnation(peer) != target {
                slots.retain(|slot| !other.slots.contains(slot));
            }
        }

        cx.ledger.persist(Entry::TakeOver {
            incarnation: target,
            announced,
            slots,
            owned_ranges,
        });
        self.forget(cx, target);

        // Serve claims before allocating: containers on other hosts may already use some of these
        // addresses.
        let claimants: Vec<(Incarnation, PeerRingState)> = cx
            .ring_peers()
            .map(|(peer, peer_state)| (peer_state.incarnation(peer), peer_state.clone()))
            .collect();
        for (claimant, peer_state) in claimants {
            serve_claims(cx, claimant, &peer_state);
        }
    }

    /// Handles the news that `taker` has taken over the ranges of an incarnation.
    fn handle_eviction(&mut self, cx: &mut Context, evicted: Incarnation, taker: PeerId) {
        if let Some(dead) = cx.peers.view().get(&evicted) {
            let subnets = dead.owned_ranges.keys().copied().chain([dead.range.into()]);
            let ranges = subnets
                .map(|subnet| (subnet, dead.owned(&subnet)))
                .collect();
            info!(
                peer = evicted.peer.called(&dead.nickname),
                ranges = %describe_all(&ranges),
                taker = cx.peers.label(taker),
                "a peer was evicted and its IP ranges were taken over"
            );
        }

        cx.ledger.persist(Entry::Removed(evicted));

        // This peer was wrongly presumed dead, and must give up its ranges.
        if evicted == cx.state().incarnation() {
            if cx.state().has_obligations() {
                log_eviction(cx, None);
            }
            self.start_incarnation(cx, 0);
        }

        self.forget(cx, evicted);
    }

    /// Enters a later epoch.
    ///
    /// Unless this peer consented to the takeover that started the epoch, or is spared, others may
    /// now own its ranges, so it starts a new incarnation. A peer that has just joined skips that: it
    /// owns nothing, and may simply have received a state from before the takeover first.
    ///
    /// `evicted_by_us` is the nickname of the peer that advertised the epoch, if this side had
    /// evicted that peer in turn.
    fn enter_epoch(&mut self, cx: &mut Context, epoch: Epoch, evicted_by_us: Option<&str>) {
        let has_consented = cx.state().has_agreed_to(epoch);
        let is_spared = cx.state().is_spared_by(epoch);
        debug!(
            weight = epoch.weight,
            has_consented, is_spared, "entering a new ring epoch"
        );
        if has_consented || is_spared {
            cx.ledger.persist(Entry::EnterEpoch(epoch));
            return;
        }

        // The ranges must be given up first, so that a crash cannot carry them into the new epoch.
        if cx.state().has_obligations() {
            log_eviction(cx, evicted_by_us);
            self.start_incarnation(cx, 0);
        } else if cx.is_fenced() {
            // This incarnation may have been evicted so long ago that no peer says so any more.
            self.start_incarnation(cx, 0);
        }

        cx.ledger.persist(Entry::EnterEpoch(epoch));
        self.attempt = None;
        cx.peers.enter_epoch(cx.ledger.state());
    }

    /// Drops the volatile state about an incarnation whose ranges have been taken over.
    fn forget(&mut self, cx: &mut Context, evicted: Incarnation) {
        cx.peers.remove(evicted);

        // Whoever removes a peer by hand decides what the mesh keeps of it.
        let state = cx.state();
        let absence = state.electorates.current.absent.get(&evicted);
        if absence.is_some_and(|absence| cx.is_nearly_timed_out(absence))
            && cx.peers.view().of(evicted.peer).is_none()
            && !cx.is_present(&evicted)
            && state.votes_in(state.electorates.iter())
        {
            cx.ledger.forget(evicted.peer);
        }
        self.attempt.take_if(|attempt| attempt.target == evicted);
    }

    /// Aborts this peer's own proposal, if it has one. The attempt may make another one later.
    fn withdraw_proposal(&mut self, cx: &mut Context, reason: &str) {
        if let Some(proposal) = cx.state().agreed
            && proposal.taker == cx.state().incarnation()
        {
            debug!(
                peer = cx.peers.label(proposal.incarnation.peer),
                reason, "aborting a takeover"
            );
            cx.ledger.persist(Entry::AbortTakeover);
        }

        if let Some(attempt) = &mut self.attempt {
            attempt.asked.clear();
            attempt.consents.clear();
        }
    }

    /// Consents to other peers' proposals one at a time, and withdraws consent from aborted ones.
    fn update_consent(&mut self, cx: &mut Context, retransmit: bool) {
        if let Some(agreed) = cx.state().agreed
            && self.is_aborted(cx, &agreed)
        {
            debug!(
                peer = cx.peers.label(agreed.incarnation.peer),
                taker = cx.peers.label(agreed.taker.peer),
                "a takeover was aborted, resuming transfers"
            );
            cx.ledger.persist(Entry::AbortTakeover);
        }

        self.requests
            .retain(|taker, _| cx.peers.is_reachable(*taker));
        let proposals: Vec<TakeoverProposal> = cx
            .peers
            .view()
            .latest()
            .filter(|(peer, _)| cx.peers.is_reachable(*peer))
            .filter_map(|(_, peer_state)| peer_state.takeover.as_deref().copied())
            .collect();
        for proposal in proposals {
            let is_awaited = proposal.next == proposal.epoch
                || cx.state().agreed == Some(proposal)
                || self.requests.get(&proposal.taker.peer) == Some(&proposal);
            if is_awaited && is_acceptable(cx, &proposal) {
                self.consent(cx, proposal, retransmit);
            }
        }
    }

    /// Returns whether the takeover to which this peer has consented can no longer complete.
    fn is_aborted(&self, cx: &Context, agreed: &TakeoverProposal) -> bool {
        let state = cx.state();
        let taker = agreed.taker;

        // Unlike the proposal, this peer's own attempt does not survive a restart.
        if taker == state.incarnation() {
            return self.attempt.is_none();
        }
        if state.removed.contains(&taker) {
            return true;
        }

        // Otherwise, only a ring state from after the proposal can show that it was withdrawn.
        let Some(latest) = cx.peers.view().of(taker.peer) else {
            return false;
        };
        let is_outdated = latest.generation == taker.generation && latest.revision < agreed.number;
        if is_outdated || latest.takeover.as_deref() == Some(agreed) {
            return false;
        }

        // The proposal also disappears on success. A peer without a ring will process that when it
        // joins.
        let is_same_ring = state.ring_id().is_none_or(|id| id == latest.ring_id);
        let has_succeeded = is_same_ring && latest.removed.contains(&agreed.incarnation);
        !has_succeeded
    }

    /// Consents to an acceptable proposal, unless this peer is committed to another one.
    fn consent(&mut self, cx: &mut Context, proposal: TakeoverProposal, retransmit: bool) {
        let me = cx.state().incarnation();
        match cx.state().agreed {
            None => {}
            Some(agreed) if agreed == proposal => {
                // Retransmit in case the consent was lost.
                if retransmit {
                    send_consent(cx, proposal);
                }
                return;
            }
            Some(agreed) if agreed.taker == me && proposal.taker.peer < me.peer => {
                self.withdraw_proposal(cx, "a host with a lower ID has precedence");
            }
            // The earlier takeover will never end if its taker is dead.
            Some(agreed) if agreed.taker == proposal.incarnation => {}
            Some(_) => return,
        }

        debug!(
            peer = cx.peers.label(proposal.incarnation.peer),
            taker = cx.peers.label(proposal.taker.peer),
            "consenting to a takeover"
        );
        cx.ledger.persist(Entry::Agree(proposal));
        send_consent(cx, proposal);
    }
}

/// Logs that this peer has lost its ranges. It recovers by itself, and the status reports any
/// address that is in use twice as a result.
fn log_eviction(cx: &Context, evicted_by_us: Option<&str>) {
    let ranges = describe_all(&cx.state().owned_ranges);
    match evicted_by_us {
        Some(other) => warn!(
            %ranges,
            "this host and {other} evicted each other and took over each other's IP ranges; this \
             host has rejoined the other side's ring"
        ),
        None => warn!(
            %ranges,
            "the other peers evicted this host and took over its IP ranges; it has rejoined the \
             ring"
        ),
    }
}

/// Confirms to a peer that it has not been evicted, if that is so.
pub(super) fn handle_eviction_check(cx: &mut Context, sender: Incarnation, id: u64) {
    // The sender will learn of the takeover from the taker's ring state.
    if cx.state().has_agreed_to_evict(sender) || cx.peers.is_forgetful(sender.peer) {
        debug!(
            peer = cx.peers.label(sender.peer),
            "ignoring the eviction check of an evicted or outdated peer"
        );
        return;
    }

    let confirmation = Confirmation {
        incarnation: sender,
        id,
        revision: cx.state().revision,
    };
    cx.ledger
        .send(sender.peer, &Message::NotEvicted(confirmation));
}

/// Proposes to take over the ranges of `target`. The proposal is published in the ring state.
fn propose(cx: &mut Context, target: Incarnation, mut next_epoch: Epoch) {
    if next_epoch != cx.state().epoch() && next_epoch.absent_by == 0 {
        next_epoch.series = cx.rng.random();
    }

    let state = cx.state();
    let proposal = TakeoverProposal {
        incarnation: target,
        taker: state.incarnation(),
        // Persisting the proposal creates this revision.
        number: state.revision + 1,
        known_gone: is_known_gone(cx, &target),
        epoch: state.epoch(),
        next: next_epoch,
    };

    debug!(
        peer = cx.peers.label(target.peer),
        starts_epoch = proposal.next != proposal.epoch,
        "proposing a takeover"
    );
    cx.ledger.persist(Entry::Agree(proposal));
}

/// Returns whether another peer's proposal is current, and its target is dead as far as this peer
/// can tell.
fn is_acceptable(cx: &Context, proposal: &TakeoverProposal) -> bool {
    let state = cx.state();
    let target = proposal.incarnation;

    if target == state.incarnation() || proposal.taker.peer == state.owner {
        return false;
    }
    if state.removed.contains(&target) || state.removed.contains(&proposal.taker) {
        return false;
    }
    // One of the two peers has not yet learned of an earlier takeover.
    if state.ring_id().is_some() && proposal.epoch != state.epoch() {
        return false;
    }

    let absence = Tally::of_self(state).absence(&target);
    let is_timed_out = absence.is_some_and(|absence| cx.is_nearly_timed_out(&absence));

    // A peer that has only just joined relies on the voters.
    let has_no_say = !state.votes_in(state.electorates.iter());
    proposal.known_gone
        || is_known_gone(cx, &target)
        || (!cx.is_present(&target) && (is_timed_out || has_no_say))
}

/// Returns the XOR distance between two IDs.
fn distance(one: PeerId, other: PeerId) -> u128 {
    u128::from_be_bytes(*one.as_bytes()) ^ u128::from_be_bytes(*other.as_bytes())
}

/// Returns the incarnations whose ranges are due for takeover.
fn due_for_takeover(cx: &Context) -> Vec<Incarnation> {
    let state = cx.state();
    let timed_out = timed_out(cx);

    let mut due = Vec::new();
    for (incarnation, peer_state) in cx.peers.view().iter() {
        if Some(peer_state.ring_id) != state.ring_id() || state.removed.contains(incarnation) {
            continue;
        }
        if is_known_gone(cx, incarnation) || timed_out.contains(incarnation) {
            due.push(*incarnation);
        }
    }

    // A voter's ring state may have died with the other voters, or with a side that was evicted.
    let is_outvoted = || !Tally::of_reachable(state, &cx.peers).has_majority();
    for voter in state.voters(&state.electorates.current) {
        if cx.peers.view().get(voter).is_none() && is_known_gone(cx, voter) && is_outvoted() {
            due.push(*voter);
        }
    }
    due
}

/// Returns whether an incarnation has been superseded, or its peer was removed and is unreachable.
fn is_known_gone(cx: &Context, incarnation: &Incarnation) -> bool {
    let peer = incarnation.peer;
    cx.is_superseded(incarnation) || (cx.peers.is_evicted(peer) && !cx.peers.is_reachable(peer))
}

/// Returns the epoch that follows a takeover with the consent of `required`.
fn epoch_after(cx: &Context, target: Incarnation, required: &BTreeSet<PeerId>) -> Epoch {
    let state = cx.state();
    let absent = state.electorates.current.absent.keys();
    let unknown = absent.filter(|one| !state.removed.contains(one) && !cx.is_superseded(one));
    let members = cx.ring_peers().map(|(peer, _)| peer);
    let mut others = members.chain(unknown.map(|one| one.peer));
    let is_unanimous = others.all(|peer| peer == state.owner || required.contains(&peer));
    if is_unanimous {
        return state.epoch();
    }

    // The taker counts as well.
    let consenting = required.len() as u64 + 1;
    Epoch {
        weight: state.epoch().weight.saturating_add(consenting * consenting),
        taker: Some((state.incarnation(), state.revision + 1)),
        series: state.epoch().series,
        absent_by: absent_by(cx, target).unwrap_or(0),
    }
}

/// Computes the ranges that an evicted incarnation leaves in a ring subnet.
///
/// These are its own ranges and its incoming and outgoing transfers, minus everything that
/// belongs to this or another peer.
fn ranges_left_by(
    cx: &Context,
    target: Incarnation,
    dead: &PeerRingState,
    own: &PeerRingState,
    ring_subnet: &ScopedSubnet,
) -> RangeSet {
    let view = cx.peers.view();

    // An outgoing transfer may never have reached its recipient. If it has, the range may have moved
    // on to a peer that is left out.
    let mut left = dead.owned(ring_subnet);
    for transfer in dead.transfers_in(ring_subnet) {
        let is_own = transfer.to == cx.state().incarnation();
        let recipient = if is_own {
            Some(own)
        } else {
            view.get(&transfer.to)
        };
        let accepted = recipient.and_then(|recipient| recipient.taken.get(&target));
        if accepted.is_none_or(|number| *number < transfer.number) {
            left.insert(transfer.range);
        }
    }

    // An incoming transfer is irrevocable, even if the dead peer never accepted it.
    for donor in view.iter().map(|(_, peer_state)| peer_state).chain([own]) {
        for transfer in donor.transfers_in(ring_subnet) {
            if transfer.to == target {
                left.insert(transfer.range);
            }
        }
    }

    // The dead peer's last known state may be outdated, so the others' ring states take precedence.
    let others = view.iter().filter(|(other, peer_state)| {
        **other != target && other.peer != cx.config().me && peer_state.ring_id == own.ring_id
    });
    for survivor in others.map(|(_, peer_state)| peer_state).chain([own]) {
        for range in survivor.owned(ring_subnet).iter() {
            left.remove(range);
        }
        for transfer in survivor.transfers_in(ring_subnet) {
            if transfer.to != target {
                left.remove(transfer.range);
            }
        }
    }

    left
}

fn send_consent(cx: &mut Context, proposal: TakeoverProposal) {
    // A peer without a ring publishes no ring state, so the taker must not wait for one.
    let revision = match cx.state().ring_info {
        Some(_) => cx.state().revision,
        None => 0,
    };

    let consent = Consent {
        agreement: proposal,
        revision,
        known: cx.peers.view().revision(&proposal.incarnation),
    };
    cx.ledger
        .send(proposal.taker.peer, &Message::Agreed(consent));
}

fn eviction_reason(cx: &Context, incarnation: Incarnation) -> &'static str {
    if cx.peers.is_evicted(incarnation.peer) {
        "removed"
    } else if is_known_gone(cx, &incarnation) {
        "rejoined without its ranges"
    } else {
        "unreachable for longer than IPALLOC_TAKEOVER_AFTER"
    }
}

fn describe_all(ranges: &BTreeMap<ScopedSubnet, RangeSet>) -> String {
    describe(
        ranges
            .iter()
            .filter(|(subnet, _)| **subnet != STAKES)
            .flat_map(|(subnet, set)| set.iter().map(|range| (subnet.net, range))),
    )
}
