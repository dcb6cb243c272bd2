//! Hands this peer's ranges to a successor, for `weave reset`.
//!
//! 1. The peer probes the successor. A transfer cannot be revoked, and the mesh takes seconds to
//!    notice that a peer has become unreachable.
//! 2. Once the successor has responded, the peer transfers its ranges, and announces in the same
//!    ring state that it is leaving.
//! 3. The peer waits for the acknowledgement.
//!
//! The announcement must not precede the transfer. Other peers take over the ranges of a leaving
//! peer as soon as it is unreachable, while that peer would fail to leave and keep allocating.
//!
//! If all other peers are leaving too, the ring ends and nothing needs to be transferred.

use weave_common::types::PeerId;

use super::context::Context;
use super::cut_off::fence_reason;
use super::transfer::{check_can_donate, start_transfer};
use crate::range::Range;
use crate::ring::{Incarnation, PeerRingState, Transfer};
use crate::stake::STAKES;
use crate::wire::Message;
use crate::{IpamError, Response, ScopedSubnet};

/// Asks the preferred successor for a response. A peer that cannot write its journal sends none.
pub(super) fn probe_successor(cx: &mut Context) {
    if let Some(successor) = choose_successor(cx, |peer| cx.peers.is_reachable(peer)) {
        cx.ledger.send(successor.peer, &Message::EvictionCheck(0));
    }
}

/// Transfers the remaining ranges if that is possible. Returns whether the departure is complete.
pub(super) fn advance(cx: &mut Context) -> bool {
    let ranges = owned_ranges(cx);
    if staying_peers(cx).next().is_none() {
        cx.ledger.leave();

        // A peer without a ring state may be about to join.
        let mut reachable = cx.peers.reachable();
        return ranges.is_empty() || reachable.all(|peer| cx.peers.view().of(*peer).is_some());
    }

    // Even a peer without ranges must be heard, or later takeovers would wait for its consent.
    if ranges.is_empty() {
        cx.ledger.leave();
        let is_heard = staying_peers(cx).any(|(peer, _)| cx.peers.has_responded(peer));
        return is_heard && awaited_transfer(cx).is_none();
    }

    if let Some(successor) = choose_successor(cx, |peer| cx.peers.has_responded(peer))
        && check_can_donate(cx, successor).is_ok()
    {
        cx.ledger.save_for_undo();
        cx.ledger.leave();
        for (ring_subnet, range) in ranges {
            start_transfer(cx, successor, ring_subnet, range, false);
        }
    }
    false
}

/// Returns the response to a departure that has reached its deadline.
pub(super) fn expire(cx: &Context) -> Response {
    if staying_peers(cx).next().is_none() {
        return Ok(None);
    }

    let reason = if !staying_peers(cx).any(|(peer, _)| cx.peers.is_reachable(peer)) {
        "no other host that shares the IP range is reachable".to_owned()
    } else if cx.is_fenced() {
        fence_reason(cx)
    } else if cx.state().is_frozen() {
        "another host's ranges are being taken over".to_owned()
    } else if let Some(transfer) = awaited_transfer(cx) {
        let recipient = cx.peers.name(transfer.to.peer);
        format!("{recipient} has not acknowledged the ranges that were transferred to it")
    } else if let Some(successor) = choose_successor(cx, |peer| cx.peers.is_reachable(peer)) {
        let successor = cx.peers.name(successor.peer);
        format!("{successor} does not respond; check `weave status` there")
    } else {
        "the reachable hosts have not all seen the last takeover".to_owned()
    };
    Err(IpamError::Waiting(reason))
}

/// Returns a transfer that must be acknowledged before this peer leaves. The share of an
/// unreachable peer need not be: the takeover of this peer accounts for it.
fn awaited_transfer(cx: &Context) -> Option<&Transfer> {
    cx.state().transfers.iter().find(|transfer| {
        let mut divided = cx.state().divisions.within(&transfer.ring_subnet);
        let is_share = divided.any(|range| range.covers(transfer.range));
        !is_share || cx.peers.is_reachable(transfer.to.peer)
    })
}

/// Iterates over the other peers of the ring that are neither leaving nor removed.
fn staying_peers(cx: &Context) -> impl Iterator<Item = (PeerId, &PeerRingState)> {
    cx.ring_peers()
        .filter(|(peer, _)| !cx.peers.is_evicted(*peer))
}

/// Returns the eligible peer in this epoch that has the fewest ranges.
fn choose_successor(cx: &Context, is_eligible: impl Fn(PeerId) -> bool) -> Option<Incarnation> {
    let range_count = |peer_state: &PeerRingState| -> usize {
        peer_state
            .owned_ranges
            .values()
            .map(|ranges| ranges.len())
            .sum()
    };

    let epoch = cx.state().epoch();
    staying_peers(cx)
        .filter(|(peer, peer_state)| is_eligible(*peer) && peer_state.epoch == epoch)
        .min_by_key(|(_, peer_state)| range_count(peer_state))
        .map(|(peer, peer_state)| peer_state.incarnation(peer))
}

/// Returns this peer's ranges in the main range and in all opened ring subnets. Its stake in
/// unopened subnets is taken over after it has left.
fn owned_ranges(cx: &Context) -> Vec<(ScopedSubnet, Range)> {
    let mut ring_subnets = cx.ring_subnets();
    ring_subnets.insert(cx.state().range.into());
    ring_subnets.remove(&STAKES);

    let mut ranges = Vec::new();
    for ring_subnet in ring_subnets {
        for range in cx.state().owned(&ring_subnet).iter() {
            ranges.push((ring_subnet, range));
        }
    }
    ranges
}
