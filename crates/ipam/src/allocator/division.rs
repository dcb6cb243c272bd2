//! Divides an `--ip-range` among the peers, so that each can allocate from it alone.
//!
//! Stakes divide whole subnets, so a small range starts out with a single owner. It cannot have a
//! ring of its own, because not all users of the subnet need have that range. Instead, each stake
//! is entitled to the same *share* of the range, which moves by ordinary transfers:
//!
//! 1. A peer lists the range in its ring state before it uses the pool. Every peer that sees it
//!    there does the same, for as long as any has a network with the range.
//! 2. It transfers its free addresses in the shares of others, as soon as each is reachable. Until
//!    then, they remain its own.
//! 3. No peer asks another for addresses of the subnet before that one lists the range.
//!
//! A share must not be used before it has arrived. An owner that seems to be off may be running,
//! and allocating the same addresses on a network with another range, or with none.

use tracing::debug;

use super::context::Context;
use super::transfer::{check_can_donate, start_transfer};
use crate::range::{RangeSet, describe};
use crate::ring::PoolRange;
use crate::state::Entry;

/// Divides a range, unless that has happened already. Returns whether it is new.
///
/// `is_wanted` is whether this peer needs the range for a network of its own.
pub(super) fn divide(cx: &mut Context, range: PoolRange, is_wanted: bool) -> bool {
    let divisions = &cx.state().divisions;
    match divisions.is_wanted(&range) {
        Some(false) if is_wanted => cx.ledger.persist(Entry::Divide(range, true)),
        None if !divisions.is_full() => {
            let (ring_subnet, addresses) = range;
            debug!(range = %describe([(ring_subnet.net, addresses)]), "dividing an IP range");
            cx.ledger.persist(Entry::Divide(range, is_wanted));
            return true;
        }
        _ => {}
    }
    false
}

/// Transfers this peer's addresses in the shares of reachable peers.
pub(super) fn transfer_shares(cx: &mut Context) {
    let state = cx.state();

    let mut shares = Vec::new();
    for (&(ring_subnet, range), unsettled) in state.divisions.iter() {
        let owned = state.owned(&ring_subnet);
        let mut surplus: RangeSet = unsettled.iter().flat_map(|run| owned.within(run)).collect();
        surplus.subtract(&state.share_of(range));
        if surplus.is_empty() {
            continue;
        }

        for (to, peer_state) in cx.recipients() {
            for share in peer_state.share_of(range).iter() {
                shares.extend(surplus.within(share).map(|part| (to, ring_subnet, part)));
            }
        }
    }

    for (to, ring_subnet, share) in shares {
        if check_can_donate(cx, to).is_err() {
            continue;
        }

        // If ranges overlap, an earlier transfer may have taken some of the addresses.
        let free: Vec<_> = cx.state().free(&ring_subnet, share).collect();
        for part in free {
            start_transfer(cx, to, ring_subnet, part, false);
        }
    }
}
