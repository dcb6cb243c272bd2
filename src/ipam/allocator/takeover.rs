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
use tracing::{debug, info, warn};

use super::context::Context;
use super::transfer::serve_claims;
use crate::common::types::PeerId;
use crate::ipam::range::{Range, RangeSet, describe};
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

/// This peer's part in takeovers: as the taker, as a consenting member, or as the evicted peer.
#[derive(Debug, Default)]
pub(super) struct Takeovers {
    attempt: Option<Attempt>,
    last_attempt: Option<Incarnation>,
    /// A notice for the operator if this peer's previous incarnation was evicted.
    eviction_notice: Option<String>,
}

/// This peer's attempt to take over the ranges of an incarnation.
#[derive(Debug)]
struct Attempt {
    incarnation: Incarnation,
    since: Instant,
    /// For each consenting peer, its incarnation and the revision that lists everything it owns.
    agreed: BTreeMap<PeerId, (Incarnation, u64)>,
    /// The latest revision of the dead peer's ring state that any consenting peer knows.
    known: u64,
}

impl Takeovers {
    /// Updates this peer's consent, and starts or advances its own attempt.
    pub(super) fn advance(&mut self, cx: &mut Context, retransmit: bool) {
        self.update_consent(cx, retransmit);
        if cx.state().ring_id().is_none() {
            return;
        }
        let now = cx.now();
        cx.peers.start_timeouts(cx.ledger.state(), now);
        if self.attempt.is_none() {
            let due = due(cx);
            let taker = cx.state().agreed.map(|agreed| agreed.taker);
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
                self.attempt(cx, incarnation);
            }
        }
        if self.attempt.is_some() {
            self.advance_attempt(cx);
        }
    }

    /// Handles a member's consent to this peer's proposal.
    pub(super) fn handle_agreed(&mut self, cx: &Context, from: Incarnation, consent: &Consent) {
        let agreement = consent.agreement;
        if cx.state().agreed == Some(agreement) {
            let attempt = self.attempt.as_mut();
            if let Some(attempt) =
                attempt.filter(|attempt| attempt.incarnation == agreement.incarnation)
            {
                attempt.agreed.insert(from.peer, (from, consent.revision));
                attempt.known = attempt.known.max(consent.known);
            }
        }
    }

    /// Applies the epoch and the evictions in a member's ring state. Returns `false` if the state
    /// is from an earlier epoch and must be ignored.
    pub(super) fn handle_peer_state(
        &mut self,
        cx: &mut Context,
        peer: PeerId,
        peer_state: &PeerRingState,
    ) -> bool {
        if peer_state.epoch > cx.state().epoch() {
            let is_removed = cx.state().removed.contains(&peer_state.incarnation(peer));
            self.enter(
                cx,
                peer_state.epoch,
                is_removed.then_some(&*peer_state.nickname),
            );
        } else if peer_state.epoch < cx.state().epoch() {
            return false;
        }
        let removed: Vec<Incarnation> = peer_state
            .removed
            .difference(&cx.state().removed)
            .copied()
            .collect();
        if !removed.is_empty() {
            cx.peers.persist(&mut cx.ledger);
        }
        for incarnation in removed {
            self.learn_removed(cx, incarnation, peer);
        }
        true
    }

    /// Starts a new incarnation if other peers know a later one of this peer, which means that its
    /// state was lost or restored from an older copy.
    pub(super) fn check_own_history(&mut self, cx: &mut Context) {
        let last = cx.peers.view().incarnations(cx.config().me).next_back();
        let Some((incarnation, peer_state)) = last else {
            return;
        };
        if incarnation.generation > cx.state().generation {
            let next_transfer = peer_state.next_transfer.saturating_add(1 << 32);
            warn!("the IPAM state on this host was lost or is outdated; rejoining the ring");
            self.start_incarnation(cx, incarnation.generation.max(next_transfer));
        }
    }

    /// Starts an incarnation whose generation number is above `at_least` and the current one.
    pub(super) fn start_incarnation(&mut self, cx: &mut Context, at_least: u64) {
        let generation = cx.state().generation.max(at_least) + 1;
        self.attempt = None;
        cx.ledger.persist(Entry::NewIncarnation(generation));
    }

    pub(super) fn is_attempting(&self) -> bool {
        self.attempt.is_some()
    }

    pub(super) fn cancel_attempt(&mut self) {
        self.attempt = None;
    }

    /// Returns a notice for the operator if this peer's previous incarnation was evicted.
    pub(super) fn eviction_notice(&self) -> Option<&str> {
        self.eviction_notice.as_deref()
    }

    fn attempt(&mut self, cx: &Context, incarnation: Incarnation) {
        let rank = cx
            .peers
            .reachable()
            .filter(|peer| **peer < cx.config().me)
            .count();
        // Start immediately if an operator is waiting.
        let wait = if cx.peers.is_evicted_here(incarnation.peer) {
            Duration::ZERO
        } else {
            STAGGER_DELAY * rank.min(20) as u32
        };
        self.attempt = Some(Attempt {
            incarnation,
            since: cx.now() + wait,
            agreed: BTreeMap::new(),
            known: 0,
        });
    }

    fn advance_attempt(&mut self, cx: &mut Context) {
        let Some(attempt) = &self.attempt else {
            return;
        };
        let (incarnation, since) = (attempt.incarnation, attempt.since);
        if !due(cx).contains(&incarnation) || cx.now() > since + ATTEMPT_TIMEOUT + RETRY_DELAY {
            self.abort(cx);
            self.attempt = None;
            return;
        }
        if cx.now() < since {
            return;
        }
        let known = cx
            .peers
            .view()
            .get(&incarnation)
            .map_or(0, |peer_state| peer_state.revision);
        let behind = self.attempt.as_ref().is_some_and(|a| a.known > known);
        if cx.now() > since + ATTEMPT_TIMEOUT || behind && cx.now() > since + CATCH_UP_TIMEOUT {
            return self.abort(cx);
        }
        let me = cx.state().incarnation();
        // Do not wait for a takeover whose taker is the peer being evicted.
        let busy = |agreed: &TakeoverProposal| agreed.taker != me && agreed.taker != incarnation;
        if cx.state().agreed.as_ref().is_some_and(busy) {
            return;
        }
        let required = required(cx, incarnation);
        if required.iter().any(|peer| !cx.peers.is_reachable(*peer)) {
            return self.abort(cx);
        }
        let next = epoch_after(cx, &required);
        let begins_epoch = |agreed: &TakeoverProposal| agreed.next != agreed.epoch;
        if cx
            .state()
            .agreed
            .is_none_or(|agreed| agreed.taker == incarnation)
        {
            debug!(
                peer = cx.peers.label(incarnation.peer),
                "proposing a takeover"
            );
            cx.ledger.persist(Entry::Agree(TakeoverProposal {
                incarnation,
                taker: me,
                number: cx.state().revision + 1,
                known_gone: is_known_gone(cx, &incarnation),
                epoch: cx.state().epoch(),
                next,
            }));
        } else if next != cx.state().epoch()
            && !cx.state().agreed.as_ref().is_some_and(begins_epoch)
        {
            // Another peer has been presumed dead since the proposal was published.
            return self.abort(cx);
        }
        if self.is_agreed(cx, &required) {
            self.take_over(cx, incarnation);
        }
    }

    fn is_agreed(&self, cx: &Context, required: &BTreeSet<PeerId>) -> bool {
        let Some(attempt) = &self.attempt else {
            return false;
        };
        let revision = |peer_state: Option<&PeerRingState>| {
            peer_state.map_or(0, |peer_state| peer_state.revision)
        };
        let seen = required.iter().all(|peer| {
            let agreed = attempt.agreed.get(peer);
            agreed.is_some_and(|(incarnation, agreed)| {
                revision(cx.peers.view().get(incarnation)) >= *agreed
            })
        });
        seen && revision(cx.peers.view().get(&attempt.incarnation)) >= attempt.known
    }

    fn take_over(&mut self, cx: &mut Context, incarnation: Incarnation) {
        let dead = cx.peers.view().get(&incarnation).cloned();
        let (Some(dead), Some(mine)) = (dead, cx.state().to_peer_state("")) else {
            return;
        };
        let left = |ring_subnet| {
            (
                ring_subnet,
                left_by(cx, incarnation, &dead, &mine, &ring_subnet),
            )
        };
        let owned_ranges: BTreeMap<_, _> = cx.ring_subnets().into_iter().map(left).collect();
        // The main range is missing from `owned_ranges` until a peer has opened it.
        let mut ranges = owned_ranges.clone();
        ranges
            .entry(dead.range)
            .or_insert_with(|| dead.owned(&dead.range));
        info!(
            peer = incarnation.peer.called(&dead.nickname),
            ranges = %describe_all(&ranges),
            reason = eviction_reason(cx, incarnation),
            "took over the IP ranges of a peer"
        );
        cx.ledger.persist(Entry::TakeOver {
            incarnation,
            announced: dead.removed.clone(),
            slots: dead.slots,
            owned_ranges,
        });
        self.after_removal(cx, incarnation);
        // Serve claims before allocating: containers on other hosts may already use some of these
        // addresses.
        let members: Vec<(PeerId, PeerRingState)> = cx
            .members()
            .map(|(p, peer_state)| (p, peer_state.clone()))
            .collect();
        for (peer, peer_state) in members {
            serve_claims(cx, peer_state.incarnation(peer), &peer_state);
        }
    }

    fn learn_removed(&mut self, cx: &mut Context, incarnation: Incarnation, taker: PeerId) {
        if let Some(dead) = cx.peers.view().get(&incarnation) {
            let subnets = dead.owned_ranges.keys().chain([&dead.range]);
            let ranges = subnets
                .map(|subnet| (*subnet, dead.owned(subnet)))
                .collect();
            info!(
                peer = incarnation.peer.called(&dead.nickname),
                ranges = %describe_all(&ranges),
                taker = cx.peers.label(taker),
                "a peer was evicted and its IP ranges were taken over"
            );
        }
        cx.ledger.persist(Entry::Removed(incarnation));
        if incarnation == cx.state().incarnation() {
            if cx.state().has_owned_ranges() {
                self.report_eviction(cx, None);
            }
            self.start_incarnation(cx, 0);
        }
        self.after_removal(cx, incarnation);
    }

    fn report_eviction(&mut self, cx: &Context, removed: Option<&str>) {
        let text = match removed {
            Some(other) => format!(
                "this host and {other} evicted each other and took over each other's IP ranges; \
                 this host has rejoined the other side's ring"
            ),
            None => "the other peers evicted this host and took over its IP ranges; it has \
                     rejoined the ring"
                .to_owned(),
        };
        let ranges = describe_all(&cx.state().owned_ranges);
        warn!(%ranges, "{text}");
        self.eviction_notice = Some(text);
    }

    /// Enters a later epoch.
    ///
    /// Unless this peer consented to the takeover that started the epoch, others may now own its
    /// ranges, so it starts a new incarnation. A peer that has just joined skips that: it owns
    /// nothing, and may simply have received a state from before the takeover first.
    ///
    /// `removed` is the nickname of the peer that advertised the epoch, if this side had evicted
    /// that peer in turn.
    fn enter(&mut self, cx: &mut Context, epoch: Epoch, removed: Option<&str>) {
        if cx.state().has_agreed_to(epoch) {
            return cx.ledger.persist(Entry::EnterEpoch(epoch));
        }
        if cx.state().has_owned_ranges() {
            self.report_eviction(cx, removed);
            self.start_incarnation(cx, 0);
        }
        cx.ledger.persist(Entry::EnterEpoch(epoch));
        self.attempt = None;
        cx.peers.enter_epoch(epoch);
    }

    fn after_removal(&mut self, cx: &mut Context, incarnation: Incarnation) {
        cx.peers.remove(incarnation);
        self.attempt
            .take_if(|attempt| attempt.incarnation == incarnation);
    }

    fn abort(&mut self, cx: &mut Context) {
        let me = cx.state().incarnation();
        if cx.state().agreed.is_some_and(|agreed| agreed.taker == me) {
            cx.ledger.persist(Entry::AbortTakeover);
        }
        if let Some(attempt) = &mut self.attempt {
            attempt.agreed.clear();
        }
    }

    /// Consents to other peers' proposals one at a time, and withdraws consent from aborted ones.
    fn update_consent(&mut self, cx: &mut Context, retransmit: bool) {
        if cx
            .state()
            .agreed
            .is_some_and(|agreed| self.is_aborted(cx, &agreed))
        {
            cx.ledger.persist(Entry::AbortTakeover);
        }
        let proposals: Vec<TakeoverProposal> = cx
            .peers
            .view()
            .latest()
            .filter(|(peer, _)| cx.peers.is_reachable(*peer))
            .filter_map(|(_, peer_state)| peer_state.takeover.as_deref().copied())
            .collect();
        for proposal in proposals {
            self.consider(cx, proposal, retransmit);
        }
    }

    fn is_aborted(&self, cx: &Context, agreed: &TakeoverProposal) -> bool {
        let taker = agreed.taker;
        if taker == cx.state().incarnation() {
            return self.attempt.is_none();
        }
        let is_withdrawn = cx.peers.view().of(taker.peer).is_some_and(|peer_state| {
            let is_newer =
                peer_state.incarnation(taker.peer) != taker || peer_state.revision >= agreed.number;
            // A peer without a ring will learn of the completed takeover when it joins.
            let is_same_ring = cx
                .state()
                .ring_id()
                .is_none_or(|ring_id| ring_id == peer_state.ring_id);
            let is_done = is_same_ring && peer_state.removed.contains(&agreed.incarnation);
            is_newer && peer_state.takeover.as_deref() != Some(agreed) && !is_done
        });
        is_withdrawn || cx.state().removed.contains(&taker)
    }

    fn consider(&mut self, cx: &mut Context, proposal: TakeoverProposal, retransmit: bool) {
        let (incarnation, me) = (proposal.incarnation, cx.state().incarnation());
        let stale = |incarnation: &Incarnation| cx.state().removed.contains(incarnation);
        if stale(&incarnation)
            || stale(&proposal.taker)
            || incarnation == me
            || proposal.taker.peer == me.peer
        {
            return;
        }
        if cx.state().ring_id().is_some() && proposal.epoch != cx.state().epoch() {
            // One of the two peers has not yet learned of an earlier takeover.
            return;
        }
        if !proposal.known_gone
            && !is_timed_out(cx, incarnation.peer)
            && !is_known_gone(cx, &incarnation)
        {
            return;
        }
        match cx.state().agreed {
            Some(agreed) if agreed == proposal => {
                // Retransmit in case the consent was lost.
                if retransmit {
                    send_consent(cx, proposal);
                }
                return;
            }
            Some(agreed) if agreed.taker == me && proposal.taker.peer < me.peer => self.abort(cx),
            Some(agreed) if agreed.taker != incarnation => return,
            _ => {}
        }
        debug!(
            peer = cx.peers.label(incarnation.peer),
            taker = cx.peers.label(proposal.taker.peer),
            "consenting to a takeover"
        );
        cx.ledger.persist(Entry::Agree(proposal));
        send_consent(cx, proposal);
    }
}

/// Returns the peers whose consent is required to evict an incarnation.
///
/// This excludes unreachable peers that an operator or the swarm has removed, or that a
/// majority considers timed out.
pub(super) fn required(cx: &Context, incarnation: Incarnation) -> BTreeSet<PeerId> {
    let latest = |peer| {
        cx.peers
            .view()
            .incarnations(peer)
            .next_back()
            .map(|(incarnation, _)| *incarnation)
    };
    let majority = has_majority(cx);
    let gone = |peer: &PeerId| {
        let dead = cx.peers.is_evicted(*peer) || majority && is_timed_out(cx, *peer);
        dead && !cx.peers.is_reachable(*peer)
    };
    let members = cx.members().map(|(peer, _)| peer);
    members
        .chain(cx.peers.reachable().copied())
        .filter(|peer| *peer != cx.config().me && !gone(peer))
        .filter(|peer| *peer != incarnation.peer || latest(*peer) != Some(incarnation))
        .collect()
}

/// Confirms to a fenced peer that it has not been evicted, if that is so.
pub(super) fn handle_am_i_alive(cx: &mut Context, incarnation: Incarnation) {
    let from = incarnation.peer;
    let is_removed = cx.state().removed.contains(&incarnation);
    // The sender will learn of the takeover from the taker's ring state.
    if is_removed
        || cx
            .state()
            .agreed
            .is_some_and(|agreed| agreed.incarnation == incarnation)
    {
        return;
    }
    // Restart the takeover timeout, even if the mesh has not yet reported the peer as
    // reachable.
    let now = cx.now();
    cx.peers.restart_timeout(from, now);
    cx.ledger.send(from, &Message::Alive(incarnation));
}

fn is_timed_out(cx: &Context, peer: PeerId) -> bool {
    let passed = cx.peers.unreachable_for(peer, cx.now());
    passed
        .zip(cx.config().takeover_after)
        .is_some_and(|(passed, after)| passed >= after)
}

/// Returns the incarnations whose ranges are due for takeover.
fn due(cx: &Context) -> Vec<Incarnation> {
    let ring_id = cx.state().ring_id();
    let majority = LazyCell::new(|| has_majority(cx));
    let incarnations = cx.peers.view().iter().filter(|(incarnation, peer_state)| {
        Some(peer_state.ring_id) == ring_id && !cx.state().removed.contains(incarnation)
    });
    incarnations
        .map(|(incarnation, _)| *incarnation)
        .filter(|incarnation| {
            is_known_gone(cx, incarnation) || is_timed_out(cx, incarnation.peer) && *majority
        })
        .collect()
}

fn is_known_gone(cx: &Context, incarnation: &Incarnation) -> bool {
    let last = cx.peers.view().of(incarnation.peer);
    let past = incarnation.peer == cx.config().me
        || last.is_some_and(|last| last.generation != incarnation.generation);
    let silent = !cx.peers.is_reachable(incarnation.peer);
    past || silent && cx.peers.is_evicted(incarnation.peer)
}

/// Returns whether the peers not presumed dead form a majority, which rules out a competing
/// decision by the rest.
fn has_majority(cx: &Context) -> bool {
    let dead = |peer| cx.peers.is_evicted(peer) || is_timed_out(cx, peer);
    !cx.is_fenced() && cx.peers.is_majority(cx.state(), |peer| !dead(peer))
}

/// Returns the epoch that follows a takeover with the consent of `required`.
fn epoch_after(cx: &Context, required: &BTreeSet<PeerId>) -> Epoch {
    let epoch = cx.state().epoch();
    if cx.members().all(|(peer, _)| required.contains(&peer)) {
        return epoch;
    }
    let agreeing = required.len() as u64 + 1;
    Epoch {
        weight: epoch.weight.saturating_add(agreeing * agreeing),
        taker: Some((cx.state().incarnation(), cx.state().revision + 1)),
    }
}

/// Computes the ranges that an evicted incarnation leaves in a ring subnet.
///
/// These are its own ranges and its incoming and outgoing transfers, minus everything that
/// belongs to this or another peer.
fn left_by(
    cx: &Context,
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
    for peer_state in cx
        .peers
        .view()
        .iter()
        .map(|(_, peer_state)| peer_state)
        .chain([mine])
    {
        left.extend(transfers(peer_state, true));
    }
    let others = cx.peers.view().iter().filter(|(other, peer_state)| {
        let is_mine = other.peer == cx.config().me;
        **other != incarnation && !is_mine && peer_state.ring_id == mine.ring_id
    });
    for peer_state in others.map(|(_, peer_state)| peer_state).chain([mine]) {
        let owned = peer_state.owned(ring_subnet);
        let taken = owned.iter().chain(transfers(peer_state, false));
        taken.for_each(|range| left.remove(range));
    }
    left
}

fn send_consent(cx: &mut Context, agreement: TakeoverProposal) {
    let known = cx.peers.view().get(&agreement.incarnation);
    let ring_info = cx.state().ring_id().is_some();
    let consent = Consent {
        agreement,
        revision: if ring_info { cx.state().revision } else { 0 },
        known: known.map_or(0, |peer_state| peer_state.revision),
    };
    cx.ledger
        .send(agreement.taker.peer, &Message::Agreed(consent));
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

fn describe_all(ranges: &BTreeMap<IpNet, RangeSet>) -> String {
    describe(
        ranges
            .iter()
            .flat_map(|(subnet, set)| set.iter().map(|range| (*subnet, range))),
    )
}
