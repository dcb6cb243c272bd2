//! Explains why this peer is fenced, or is about to be.

use weave_common::nicknames::short_list;
use weave_common::warnings::Warning;

use super::context::Context;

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
    if time_left.is_zero() || cx.state().ring_info.is_none() {
        return None;
    }

    let message = format!(
        "this host will stop allocating addresses within {} h, because it is cut off {}",
        time_left.as_secs().div_ceil(3600),
        describe_missing(cx)
    );
    let remedy = "reconnect it, or run `weave remove` for hosts that are gone for good";
    Some(Warning::new(message, remedy).see("no-new-addresses"))
}

/// Names the unreachable hosts whose votes this peer lacks.
fn describe_missing(cx: &Context) -> String {
    let state = cx.state();
    let mut missing = Vec::new();
    for (incarnation, peer_state) in cx.peers.view().iter() {
        let mut electorates = state.electorates.iter();
        let has_vote = electorates.any(|one| state.has_vote(one, incarnation, &peer_state.slots));
        if has_vote && !cx.is_present(incarnation) {
            missing.push(&*peer_state.nickname);
        }
    }

    if missing.is_empty() {
        return "from the other hosts".to_owned();
    }
    format!(
        "from the majority of the hosts that it last knew to be present ({})",
        short_list(missing)
    )
}
