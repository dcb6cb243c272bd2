//! Explains what this peer cannot do without a majority.

use std::collections::BTreeSet;

use weave_common::nicknames::short_list;
use weave_common::warnings::{Code, Warning};

use super::context::Context;
use super::tally::Tally;

/// Explains to the operator why this peer is fenced.
pub(super) fn fence_reason(cx: &Context) -> String {
    let time = match cx.fence.lease_age(cx.state(), cx.now()) {
        Some(_) => "for too long",
        None => "and cannot determine how long it was down, because its clock may be wrong",
    };
    format!(
        "this host has been cut off {} {time}, so its IP ranges may have been taken over. \
         Reconnect it, or run `weave remove` for hosts that are gone for good",
        describe_missing(cx)
    )
}

/// Announces that this peer will be fenced.
pub(super) fn lease_warning(cx: &Context) -> Option<Warning> {
    let time_left = cx.fence.time_left(cx.state(), cx.now())?;
    // A host that cannot write its journal renews no lease, however many hosts it reaches.
    let is_unwritable = cx.ledger.store_error().is_some();
    if time_left.is_zero() || cx.state().ring_info.is_none() || is_unwritable {
        return None;
    }

    let message = format!(
        "this host will stop allocating addresses within {} h, because it is cut off {}",
        time_left.as_secs().div_ceil(3600),
        describe_missing(cx)
    );
    let remedy = "reconnect it, or run `weave remove` for hosts that are gone for good";
    Some(Warning::new(Code::NO_ADDRESSES, message, remedy).about("lease"))
}

/// Reports that dead hosts keep their ranges because exactly half of the votes are missing. In a ring
/// of two, the warning about the unreachable host says enough.
pub(super) fn tie_warning(cx: &Context) -> Option<Warning> {
    let timeout = cx.config().takeover_after?;
    let is_overdue = |(peer, _)| cx.peers.unreachable_for(peer, cx.now()) >= Some(timeout);
    if cx.ring_peers().count() < 2 || !cx.ring_peers().any(is_overdue) {
        return None;
    }

    let tally = Tally::of_reachable(cx.state(), &cx.peers);
    if tally.has_majority() || !tally.has_half() {
        return None;
    }

    let message = format!(
        "the addresses of dead hosts are not being taken over, because half of the hosts that vote \
         on that are unreachable ({})",
        short_list(missing_voters(cx).iter().map(String::as_str))
    );
    let remedy = "reconnect them, or run `weave remove` for those that are gone for good";
    Some(Warning::new(Code::NO_ADDRESSES, message, remedy).about("takeover"))
}

fn describe_missing(cx: &Context) -> String {
    let missing = missing_voters(cx);
    if missing.is_empty() {
        return "from the other hosts".to_owned();
    }
    format!(
        "from the majority of the hosts that it last knew to be present ({})",
        short_list(missing.iter().map(String::as_str))
    )
}

/// Names the unreachable hosts whose votes this peer lacks.
fn missing_voters(cx: &Context) -> Vec<String> {
    let state = cx.state();
    let mut missing = BTreeSet::new();
    for electorate in state.electorates.iter() {
        missing.extend(state.voters(electorate));
        for (incarnation, peer_state) in cx.peers.view().iter() {
            if state.has_vote(electorate, incarnation, &peer_state.slots) {
                missing.insert(incarnation);
            }
        }
    }

    missing.retain(|voter| voter.peer != state.owner && !cx.is_present(voter));
    Vec::from_iter(missing.iter().map(|voter| cx.peers.name(voter.peer)))
}
