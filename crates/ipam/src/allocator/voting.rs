//! Keeps the electorate in step with the hosts that are present, by dynamic voting (Yeger Lotem,
//! Keidar and Dolev, 1997).
//!
//! A majority of all hosts that have ever joined would soon be out of reach, and each side of a
//! partition has a majority of the hosts that it sees. The voters therefore agree on their
//! successors, through their ring states:
//!
//! 1. A voter that reaches a majority proposes an electorate with a higher number.
//! 2. The old and the new voters accept it, unless they have accepted a later one.
//! 3. It is chosen once those that have accepted it are a majority of it, of the current electorate,
//!    and of each one in between that any of them has accepted. Every peer then adopts it.
//!
//! The chosen electorates thus form a single chain, and a group with half of the votes in all that
//! it has accepted cannot have missed one.
//!
//! An electorate also lists the absent hosts, with how long they have been away. These cannot renew
//! their [leases](super::fence), so that time counts towards their takeover, whichever hosts were
//! there to see it pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::TAKEOVER_AFTER;

use super::context::Context;
use super::tally::Tally;
use crate::electorate::{Absence, Electorate};
use crate::ring::{Incarnation, PeerRingState};
use crate::state::Entry;

/// Maximum number of voters, each of which publishes the list of all. In a larger ring, the hosts
/// that have been there longest stand in for the others.
const MAX_VOTERS: usize = 31;

/// The number of voters below which an absent one keeps its vote. Of two, neither could be outvoted,
/// so the third could not rejoin with the help of just one.
const MIN_VOTERS: usize = 3;

/// How long an unreachable voter keeps its vote, at most. This covers a restart of its daemon.
const VOTER_GRACE: Duration = Duration::from_secs(15);

/// The least time before a newcomer gets a vote. The mesh needs less to notice that one has died.
const MIN_PROBATION: Duration = Duration::from_secs(30);

/// A host is listed as absent after this fraction of the takeover timeout, 5 minutes by default.
/// That covers a reboot.
const ABSENCE_DIVISOR: u32 = 288;

/// Delay per reachable voter that is older, so that usually only one makes a proposal.
const STAGGER_DELAY: Duration = Duration::from_secs(2);

/// How long a proposal has to be chosen before another one replaces it.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of proposals after which a peer waits for a majority to accept the latest.
const MAX_UNANSWERED: usize = 4;

/// This peer's part in choosing the electorate.
#[derive(Debug, Default)]
pub(super) struct Voting {
    /// When the oldest voter should make a proposal, if one is needed.
    due_at: Option<Instant>,
}

impl Voting {
    /// Adopts and accepts the electorates in the ring state of a peer in this epoch.
    pub(super) fn handle_peer_state(&mut self, cx: &mut Context, peer_state: &PeerRingState) {
        let Some((chosen, proposals)) = peer_state.electorates.split_first() else {
            return;
        };
        if chosen.number > cx.state().electorates.current.number {
            self.adopt(cx, chosen.clone());
        }

        let state = cx.state();
        if !state.votes_in(state.electorates.iter().chain(&peer_state.electorates)) {
            return;
        }
        for proposal in proposals {
            let is_latest = proposal.number > cx.state().electorates.last_number();
            if is_latest && pinned(cx).all(|absent| proposal.absent.contains_key(&absent)) {
                self.accept(cx, proposal.clone());
            }
        }
    }

    /// Adopts a proposal that has been chosen. With `is_tick`, also makes one if that is needed.
    pub(super) fn advance(&mut self, cx: &mut Context, is_tick: bool) {
        if is_tick {
            self.propose_if_due(cx);
        }

        let is_chosen = |proposal: &&Electorate| {
            let has_accepted = |_: &_, other: &PeerRingState| other.electorates.contains(proposal);
            Tally::of(cx.state(), &cx.peers, has_accepted).chooses(proposal)
        };
        if let Some(chosen) = cx.state().electorates.accepted.iter().rfind(is_chosen) {
            self.adopt(cx, chosen.clone());
        }
    }

    /// Returns whether this peer is waiting for an electorate to be proposed or chosen.
    pub(super) fn is_busy(&self) -> bool {
        self.due_at.is_some()
    }

    fn propose_if_due(&mut self, cx: &mut Context) {
        let state = cx.state();
        let due_at = self.due_at.take().unwrap_or(cx.now());
        if !state.votes_in(state.electorates.iter()) {
            return;
        }

        let tally = Tally::of_reachable(state, &cx.peers);
        let current = &state.electorates.current;
        let proposal = Electorate {
            number: tally.last_number().saturating_add(1),
            voters: next_voters(cx),
            absent: next_absent(cx, &tally),
        };
        let is_settled = tally.last_number() == current.number
            && proposal.voters == current.voters
            && proposal.absent.keys().eq(current.absent.keys());
        if is_settled || !tally.has_majority() || !may_propose(cx) {
            return;
        }

        self.due_at = Some(due_at);
        let me = state.incarnation();
        let older = tally
            .other_voters()
            .filter(|voter| voter.is_older_than(&me));
        if cx.now() >= due_at + STAGGER_DELAY * older.count() as u32 {
            debug!(proposal.number, "proposing an electorate");
            self.accept(cx, proposal);
        }
    }

    fn accept(&mut self, cx: &mut Context, proposal: Electorate) {
        self.due_at = Some(cx.now() + PROPOSAL_TIMEOUT);
        cx.ledger.persist(Entry::AcceptElectorate(proposal));
    }

    fn adopt(&mut self, cx: &mut Context, chosen: Electorate) {
        debug!(
            chosen.number,
            voters = chosen.voters.len(),
            absent = chosen.absent.len(),
            "adopting an electorate"
        );
        self.due_at = None;
        cx.peers.drop_evicted(cx.ledger.state(), &chosen);
        let clock = cx.clock();
        cx.ledger.persist(Entry::AdoptElectorate(chosen, clock));

        // The transfers of a host that has returned can be accepted now.
        cx.peers.reprocess_unfinished(cx.ledger.state());
    }
}

/// Returns whether a reachable peer has missed the current electorate, and no other advertises it. The
/// voters that know of it may have died since.
pub(super) fn is_sole_witness(cx: &Context) -> bool {
    let current = cx.state().electorates.current.number;

    let mut is_missed = false;
    for (_, peer_state) in cx.recipients() {
        if peer_state.electorate >= current && !peer_state.electorates.is_empty() {
            return false;
        }
        is_missed |= peer_state.electorate < current;
    }
    is_missed
}

/// Returns whether this peer may add to its proposals that have not been chosen.
///
/// Each of them counts until a later one is chosen, so they would pile up while a reachable voter
/// accepts none, as with a full disk.
fn may_propose(cx: &Context) -> bool {
    let electorates = &cx.state().electorates;
    let has_caught_up = |other: &Incarnation, peer_state: &PeerRingState| {
        let last = peer_state.electorates.last();
        cx.peers.is_current(other.peer)
            && last.is_some_and(|last| last.number >= electorates.last_number())
    };
    electorates.accepted.len() < MAX_UNANSWERED
        || Tally::of(cx.state(), &cx.peers, has_caught_up).has_majority()
}

/// Returns the voters that the electorate should have.
fn next_voters(cx: &Context) -> BTreeSet<Incarnation> {
    let state = cx.state();
    let grace = VOTER_GRACE.min(absence_delay(cx));
    let current = || state.voters(&state.electorates.current).copied();
    let mut voters: BTreeSet<_> = current().filter(|one| !is_away(cx, one, grace)).collect();

    if voters.len() < MAX_VOTERS {
        let mut candidates = Vec::from_iter(present(cx));
        candidates.sort_by_key(|candidate| (candidate.generation, candidate.peer));
        let established = candidates.iter().filter(|one| is_established(cx, one));
        fill(&mut voters, established.copied(), MAX_VOTERS);
        fill(&mut voters, candidates, MIN_VOTERS);
    }
    fill(&mut voters, current(), MIN_VOTERS);
    voters
}

/// Returns whether a host has a slot, or joined at least a takeover timeout ago. The hosts that an
/// autoscaling group adds for some hours must not take the majority with them.
fn is_established(cx: &Context, incarnation: &Incarnation) -> bool {
    let state = cx.state();
    let slots = if *incarnation == state.incarnation() {
        state.ring_info.as_ref().map(|ring_info| &ring_info.slots)
    } else {
        let peer_state = cx.peers.view().get(incarnation);
        peer_state.map(|peer_state| &peer_state.slots)
    };
    let probation = takeover_after(cx).max(MIN_PROBATION);
    slots.is_some_and(|slots| !slots.is_empty()) || cx.age(incarnation) >= probation
}

fn fill(
    voters: &mut BTreeSet<Incarnation>,
    candidates: impl IntoIterator<Item = Incarnation>,
    count: usize,
) {
    for candidate in candidates {
        if voters.len() < count {
            voters.insert(candidate);
        }
    }
}

/// Returns the absences that the next electorate should list.
fn next_absent(cx: &Context, tally: &Tally<'_>) -> BTreeMap<Incarnation, Absence> {
    let state = cx.state();
    let new = Absence {
        since: tally.last_number().saturating_add(1),
        duration: Duration::ZERO,
    };

    let mut absent = BTreeMap::new();
    for (incarnation, peer_state) in cx.peers.view().iter() {
        let is_member = Some(peer_state.ring_id) == state.ring_id();
        if is_member && is_away(cx, incarnation, absence_delay(cx)) {
            absent.insert(*incarnation, new);
        }
    }

    for incarnation in state.electorates.current.absent.keys() {
        let mut absence = tally.absence(incarnation).unwrap_or(new);
        if absence != new {
            absence.duration += cx.electorate_age();
        }

        // Nobody can take over a host whose ring state has been lost.
        let is_lost = cx.peers.view().get(incarnation).is_none()
            && absence.duration >= takeover_after(cx).saturating_mul(2);
        let has_returned = present(cx).any(|one| one == *incarnation)
            && !pinned(cx).any(|one| one == *incarnation);
        if !is_lost && !has_returned {
            absent.insert(*incarnation, absence);
        }
    }

    absent.retain(|incarnation, _| !state.removed.contains(incarnation));
    absent
}

/// Iterates over this peer and the reachable ones in its epoch.
fn present(cx: &Context) -> impl Iterator<Item = Incarnation> {
    let state = cx.state();
    let reachable = cx.peers.reachable().filter_map(move |&peer| {
        let peer_state = cx.peers.view().of(peer)?;
        let is_in_epoch = state.ring() == Some((peer_state.ring_id, peer_state.epoch));
        (is_in_epoch && cx.peers.is_current(peer)).then(|| peer_state.incarnation(peer))
    });
    reachable.chain([state.incarnation()])
}

/// Iterates over the absent hosts that cannot return now, because the takeover to which this peer has
/// consented may rely on their being fenced.
fn pinned(cx: &Context) -> impl Iterator<Item = Incarnation> {
    let state = cx.state();
    let is_fenced = move |absence: &Absence| cx.is_nearly_timed_out(absence);
    let absent = state.electorates.current.absent.iter();
    absent
        .filter(move |(_, absence)| state.is_frozen() && is_fenced(absence))
        .map(|(incarnation, _)| *incarnation)
        .filter(|incarnation| !state.removed.contains(incarnation))
}

/// Returns whether an incarnation has been superseded, or unreachable for at least `delay`.
fn is_away(cx: &Context, incarnation: &Incarnation, delay: Duration) -> bool {
    let unreachable_for = cx.peers.unreachable_for(incarnation.peer, cx.now());
    cx.is_superseded(incarnation) || unreachable_for.is_some_and(|elapsed| elapsed >= delay)
}

fn absence_delay(cx: &Context) -> Duration {
    takeover_after(cx) / ABSENCE_DIVISOR
}

/// A peer that takes nothing over still votes, since the others may.
pub(super) fn takeover_after(cx: &Context) -> Duration {
    cx.config().takeover_after.unwrap_or(TAKEOVER_AFTER)
}
