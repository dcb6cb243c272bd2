//! Divides an `--ip-range` among the peers, so that each can allocate from it alone.
//!
//! Slots divide whole subnets, so a small range starts out with a single owner. It cannot have a
//! ring of its own, because not all users of the subnet need have that range. Instead, slot *i* of
//! *n* is entitled to *share* *i* of the range, which moves by ordinary transfers:
//!
//! 1. A peer lists the range in its ring state before it uses the pool. Every peer that sees it
//!    there does the same.
//! 2. In that durable step, it sets aside its free addresses in the shares of others. It transfers
//!    them unasked, even to a peer that is unreachable.
//! 3. No peer asks another for addresses of the subnet before that one lists the range.
//!
//! An owner that has not opened the subnet therefore neither uses the share of another peer nor
//! gives it to a third, whichever side of a partition creates the network. While that owner is
//! unreachable, a peer may *anticipate* the transfer: it uses its share, and claims what it uses.
//! It may also *promise* part of its share to a peer that has none left, which then does the same.
//!
//! Nothing of the kind is safe for other addresses. An owner that seems to be off may be running,
//! and giving the same static address to a container of its own.

use tracing::debug;
use weave_common::types::PeerId;

use super::context::Context;
use crate::ScopedSubnet;
use crate::divisions::CAPACITY;
use crate::range::{Range, RangeSet, describe};
use crate::ring::{Incarnation, PeerRingState, PoolRange, share_of};
use crate::state::Entry;
use crate::wire::{Message, RangeRequest};

/// Divides a range, unless that has happened already.
pub(super) fn divide(cx: &mut Context, range: PoolRange) {
    if cx.state().divisions.admits(&range) {
        let (ring_subnet, addresses) = range;
        debug!(range = %describe([(ring_subnet.net, addresses)]), "dividing an IP range");
        cx.ledger.persist(Entry::Divide(range));
    }
}

/// Returns whether a peer has yet to divide a range of a ring subnet. If asked for addresses, it
/// might give away the share of another.
pub(super) fn is_behind(cx: &Context, peer_state: &PeerRingState, subnet: &ScopedSubnet) -> bool {
    let Some(divided) = &peer_state.divided else {
        return false;
    };

    let mut ranges = cx.state().divisions.within(subnet);
    divided.len() < CAPACITY && ranges.any(|(range, _)| !divided.contains(&(*subnet, range)))
}

/// Returns the addresses of a ring subnet that this peer may use ahead of their transfer, including
/// those that it already does.
pub(super) fn anticipated(cx: &Context, ring_subnet: &ScopedSubnet) -> RangeSet {
    let state = cx.state();
    let divisions = state.divisions.within(ring_subnet);
    let expected: RangeSet = divisions.flat_map(|(_, one)| one.expected.iter()).collect();

    // The network `weave` allocates from all of the main range, and a taker relies on the claims
    // that it was shown.
    let is_main_range = *ring_subnet == state.range.into();
    if expected.is_empty() || is_main_range || state.is_frozen() || cx.is_fenced() {
        return RangeSet::default();
    }

    let mut addresses = RangeSet::default();
    for (peer, peer_state) in cx.ring_peers() {
        // An older version respects no shares.
        let Some(divided) = &peer_state.divided else {
            return RangeSet::default();
        };

        let knows_subnet = peer_state.owned_ranges.get(ring_subnet).is_some()
            || divided.iter().any(|(subnet, _)| subnet == ring_subnet);
        // The margin is for the ranges that the peer divides before it learns of this one.
        let will_divide = divided.len() < CAPACITY / 2 && peer_state.epoch == state.epoch();
        if will_divide && !knows_subnet && !cx.peers.is_reachable(peer) {
            for range in peer_state.owned(ring_subnet).iter() {
                addresses.extend(expected.within(range));
            }

            // The owner keeps its own static addresses.
            for (subnet, address) in &peer_state.statics {
                if subnet == ring_subnet {
                    addresses.remove(Range::single(*address));
                }
            }
        }
    }

    for (_, peer_state) in cx.peers.view().iter() {
        for claim in &peer_state.held {
            if claim.ring_subnet == *ring_subnet {
                addresses.remove(Range::single(claim.address));
            }
        }
    }
    addresses
}

/// Returns the other peers whose shares have some of the `wanted` addresses.
pub(super) fn share_holders(cx: &Context, subnet: &ScopedSubnet, wanted: Range) -> Vec<PeerId> {
    let mut holders = Vec::new();
    for (range, _) in cx.state().divisions.within(subnet) {
        for (peer, peer_state) in cx.ring_peers() {
            let share = share_of(range, &peer_state.slots, peer_state.slots_total);
            if share.within(wanted).next().is_some() {
                holders.push(peer);
            }
        }
    }
    holders
}

/// Answers a request with up to `max_len` anticipated addresses. Returns whether any was free.
pub(super) fn promise(
    cx: &mut Context,
    to: Incarnation,
    request: &RangeRequest,
    max_len: u128,
) -> bool {
    let (ring_subnet, wanted, _) = request.need;
    let mut free: RangeSet = anticipated(cx, &ring_subnet).within(wanted).collect();
    if free.is_empty() {
        return false;
    }

    free.subtract(&cx.state().used_addresses(&ring_subnet));
    if wanted.len() > 1 {
        free.subtract(&cx.statics_in(&ring_subnet));
    }
    let Some(run) = free.iter().max_by_key(|run| run.len()) else {
        return false;
    };

    let range = run.upper_half(max_len);
    debug!(
        peer = cx.peers.label(to.peer),
        range = %describe([(ring_subnet.net, range)]),
        "promised an IP range to a peer"
    );
    cx.ledger.persist(Entry::Promise(ring_subnet, range, to));
    cx.ledger.send(
        to.peer,
        &Message::Promise {
            id: request.id,
            range,
        },
    );
    true
}
