//! Decides which peers a takeover can do without.
//!
//! An unreachable peer may be running, and may have received ranges from the target. A takeover
//! therefore waits for it, unless one of these holds:
//!
//! - An operator or the swarm has removed it.
//! - It has timed out, and so is fenced.
//! - Its last ring state shows that it knew of the target's absence. It has since refused the target's
//!   transfers, and those of any peer that may be passing one on. Without this, no takeover would ever
//!   complete while hosts keep leaving.
//!
//! A peer that has died seems reachable for a few seconds, and a busy autoscaling group always has
//! such a peer. The peers without a vote that the new epoch [spares](crate::ring::Epoch::spares) are
//! therefore not asked at all.

use std::collections::BTreeSet;

use weave_common::types::PeerId;

use super::context::Context;
use super::tally::Tally;
use crate::ring::{Epoch, Incarnation};

/// Returns the incarnations that have been absent for the takeover timeout, if a majority of the
/// voters is there to confirm that.
pub(super) fn timed_out(cx: &Context) -> BTreeSet<Incarnation> {
    let mut timed_out = BTreeSet::new();
    let Some(timeout) = cx.config().takeover_after else {
        return timed_out;
    };

    let state = cx.state();
    let age = cx.electorate_age();
    for (incarnation, absence) in &state.electorates.current.absent {
        let is_gone = !cx.is_present(incarnation) && !state.removed.contains(incarnation);
        let is_due = |timeout| absence.duration + age >= timeout;

        // The peer's lease follows its own setting, which may be longer.
        let peer_state = cx.peers.view().get(incarnation);
        let is_fenced = peer_state.is_none_or(|theirs| theirs.takeover_after.is_some_and(is_due));
        if is_gone && is_due(timeout) && is_fenced {
            timed_out.insert(*incarnation);
        }
    }

    // Counting visits every peer, and is only needed once one of them has timed out.
    if !timed_out.is_empty() {
        let tally = Tally::of_reachable(state, &cx.peers);
        let has_majority = tally.has_majority() && !cx.is_fenced();
        timed_out.retain(|incarnation| has_majority && tally.absence(incarnation).is_some());
    }
    timed_out
}

/// Returns the peers whose consent is required to evict an incarnation.
pub(super) fn required_consents(cx: &Context, target: Incarnation) -> BTreeSet<PeerId> {
    let state = cx.state();
    let timed_out = timed_out(cx);
    let informed_since = informed_since(cx, &target);
    let absent = &state.electorates.current.absent;

    // A reachable peer may have received a transfer before its first ring state has arrived here.
    let mut required: BTreeSet<PeerId> = cx.peers.reachable().copied().collect();
    for (peer, peer_state) in cx.ring_peers() {
        let incarnation = peer_state.incarnation(peer);
        let is_informed = absent.contains_key(&incarnation)
            && informed_since.is_some_and(|since| peer_state.electorate >= since);
        if !is_informed && !timed_out.contains(&incarnation) && !cx.peers.is_evicted(peer) {
            required.insert(peer);
        }
    }

    if let Some(absent_by) = absent_by(cx, target) {
        let next = Epoch {
            absent_by,
            ..state.epoch()
        };
        let voters = BTreeSet::from_iter(Tally::of_reachable(state, &cx.peers).other_voters());
        for (peer, peer_state) in cx.ring_peers() {
            let has_vote = voters.contains(&peer_state.incarnation(peer));
            if next.spares(peer_state.epoch, peer_state.joined) && !has_vote {
                required.remove(&peer);
            }
        }
    }

    // A peer whose ring state has not arrived may own any range.
    for incarnation in absent.keys() {
        let is_unknown = cx.peers.view().of(incarnation.peer).is_none();
        let is_gone = state.removed.contains(incarnation) || cx.peers.is_evicted(incarnation.peer);
        if is_unknown && !is_gone && !timed_out.contains(incarnation) {
            required.insert(incarnation.peer);
        }
    }

    // The target's peer has a say only if it has a later incarnation, which may own ranges.
    if !cx.is_superseded(&target) {
        required.remove(&target.peer);
    }
    required.remove(&state.owner);
    required
}

/// Returns [`Epoch::absent_by`] for the takeover of `target`, or `None` if that must start a new series.
pub(super) fn absent_by(cx: &Context, target: Incarnation) -> Option<u64> {
    let has_removal = cx.ring_peers().any(|(peer, _)| cx.peers.is_evicted(peer));
    if has_removal || !timed_out(cx).contains(&target) {
        return None;
    }

    let since = informed_since(cx, &target)?;
    Some(since.max(cx.state().epoch().absent_by))
}

/// Returns the number of the first electorate that lists the absence of `donor`, unless that has made
/// transfers which this peer does not know.
fn informed_since(cx: &Context, donor: &Incarnation) -> Option<u64> {
    let tally = Tally::of_reachable(cx.state(), &cx.peers);
    if !tally.has_majority() {
        return None;
    }

    let view = cx.peers.view();
    let next = view.get(donor).map_or(0, |known| known.next_transfer);
    let theirs = view.iter().map(|(_, other)| other.taken.get(donor));
    let mut accepted = theirs.chain([cx.state().taken.get(donor)]).flatten();
    if accepted.any(|number| *number >= next) {
        return None;
    }
    Some(tally.absence(donor)?.since)
}
