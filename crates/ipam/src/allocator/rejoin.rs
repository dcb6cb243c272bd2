//! Brings back a peer whose idea of the ring contradicts that of the others.
//!
//! The remedy is always the same. The peer starts a new incarnation, which owns nothing and claims
//! the addresses that its containers use, and the others take over whatever they know the old one
//! to own. That is safe at any time. It happens in three cases:
//!
//! - Another peer knows a ring state of this one that is not in its past, as after a revert to a
//!   snapshot of its disk.
//! - This peer reaches a ring that outranks its own, as after a rebuilt host has started alone.
//! - This peer and another one keep owning the same addresses, whatever the cause.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tracing::warn;
use weave_common::types::PeerId;

use super::bootstrap::enter_ring;
use super::context::Context;
use super::takeover::Takeovers;
use crate::ScopedSubnet;
use crate::range::Range;
use crate::ring::{Epoch, PeerRingState, Recollection, RingId};
use crate::state::{AddressKey, Entry, RingInfo, State};
use crate::wire::Message;

/// How long another ring must outrank this one. The peers of both become reachable one by one.
const MERGE_DELAY: Duration = Duration::from_secs(3);

/// How long an overlap must last. A ring state that is still in flight can explain a short one.
const OVERLAP_DELAY: Duration = Duration::from_secs(30);

/// The contradictions that this peer has noticed, each with the time since which it has lasted.
#[derive(Debug, Default)]
pub(super) struct Rejoin {
    outranked: Option<(RingId, Instant)>,
    overlap: Option<((ScopedSubnet, Range), Instant)>,
}

impl Rejoin {
    /// Returns whether this peer may be about to rejoin.
    pub(super) fn is_busy(&self) -> bool {
        self.outranked.is_some() || self.overlap.is_some()
    }

    /// Checks for contradictions, and acts on those that have lasted.
    pub(super) fn advance(&mut self, cx: &mut Context, takeovers: &mut Takeovers) {
        for peer in Vec::from_iter(cx.peers.forgetful()) {
            remind(cx, peer);
        }
        cx.peers.drop_merged(cx.ledger.state());

        let mut forfeited = cx.state().forfeited.clone();
        forfeited.retain(|key| !is_taken(cx, *key));
        set_forfeited(cx, forfeited);

        let now = cx.now();
        let leading = leading_ring(cx);
        let ring_id = leading.as_ref().map(|ring_info| ring_info.ring_id);
        if lasted(&mut self.outranked, ring_id, now) >= MERGE_DELAY
            && let Some(ring_info) = leading
        {
            takeovers.cancel_attempt();
            change_ring(cx, ring_info);
            *self = Self::default();
            return;
        }

        let mut reachable = cx.recipients();
        let overlap = reachable.find_map(|(other, theirs)| overlap(cx, other.peer, theirs));
        drop(reachable);
        if lasted(&mut self.overlap, overlap, now) >= OVERLAP_DELAY {
            warn!("this host and another one own the same IP range; rejoining the ring");
            takeovers.start_incarnation(cx, 0);
            self.overlap = None;
        }
    }
}

/// Tells a peer that seems to have lost some of its past what this one remembers of it.
pub(super) fn remind(cx: &mut Context, peer: PeerId) {
    if cx.peers.is_reachable(peer)
        && let Some(known) = cx.peers.view().of(peer)
    {
        let message = Message::Reminder(known.recollection());
        cx.ledger.send(peer, &message);
    }
}

/// Starts a new incarnation if what another peer remembers of this one is not in its past.
pub(super) fn handle_reminder(cx: &mut Context, takeovers: &mut Takeovers, known: Recollection) {
    let state = cx.state();
    if known.is_lost_by(state.generation, state.revision, Some(cx.run())) {
        warn!("the IPAM state on this host was lost or is outdated; rejoining the ring");
        let owned = state.statics.iter().filter(|key| state.owns(key));
        let forfeited = owned.chain(&state.forfeited).copied().collect();
        takeovers.start_incarnation(cx, known.generation);
        set_forfeited(cx, forfeited);
    }
}

fn set_forfeited(cx: &mut Context, forfeited: BTreeSet<AddressKey>) {
    if forfeited != cx.state().forfeited {
        cx.ledger.persist(Entry::Forfeited(forfeited));
    }
}

/// Returns whether this peer may use a static address that it owned before it was reverted.
///
/// The takeover of its former ranges waits for every other host, so it can take a day. The address
/// has stayed with this host as far as any ring state shows, and a container that had started a
/// moment before the revert was noticed would have kept it too.
pub(super) fn may_resume(cx: &Context, key: AddressKey) -> bool {
    let state = cx.state();

    // A taker that has this peer's consent does not look for further claims.
    state.forfeited.contains(&key) && !is_taken(cx, key) && !state.is_frozen() && !cx.is_fenced()
}

/// Returns whether any current incarnation owns an address, or another peer claims it.
fn is_taken(cx: &Context, key @ (ring_subnet, address): AddressKey) -> bool {
    let is_theirs = |(_, theirs): (PeerId, &PeerRingState)| {
        let mut claims = theirs.held.iter();
        let mut transfers = theirs.transfers_in(&ring_subnet).into_iter();
        theirs.owned(&ring_subnet).contains(address)
            || claims.any(|claim| (claim.ring_subnet, claim.address) == key)
            || transfers.any(|transfer| transfer.range.contains(address))
    };
    cx.state().owns(&key) || cx.ring_peers().any(is_theirs)
}

/// Returns the first range that both this peer and another one of its epoch own.
pub(super) fn overlap(
    cx: &Context,
    peer: PeerId,
    peer_state: &PeerRingState,
) -> Option<(ScopedSubnet, Range)> {
    // The peer's last ring state predates a transfer to this host, so it still lists that range.
    let last_accepted = cx.state().taken.get(&peer_state.incarnation(peer));
    if last_accepted.is_some_and(|number| *number >= peer_state.next_transfer) {
        return None;
    }

    for (ring_subnet, ranges) in peer_state.owned_ranges.iter() {
        let owned = cx.state().owned(ring_subnet);
        if let Some(shared) = ranges.iter().find_map(|range| owned.within(*range).next()) {
            return Some((*ring_subnet, shared));
        }
    }
    None
}

/// Records the `current` observation, and returns for how long it has been the same.
fn lasted<T: PartialEq>(
    observed: &mut Option<(T, Instant)>,
    current: Option<T>,
    now: Instant,
) -> Duration {
    match (&*observed, current) {
        (Some((previous, since)), Some(current)) if *previous == current => now - *since,
        (_, current) => {
            *observed = current.map(|current| (current, now));
            Duration::ZERO
        }
    }
}

/// Returns the ring that this peer should change to, if any: the one with the most reachable peers,
/// or else with the oldest.
///
/// A peer that sees only some of the other ring underrates it, so two rings do not swap their peers.
fn leading_ring(cx: &Context) -> Option<RingInfo> {
    let state = cx.state();
    let own_ring = state.ring_id().filter(|_| !state.leaves)?;
    let me = Reverse((state.generation, state.owner));

    let mut ranks = BTreeMap::from([(own_ring, (1_usize, me))]);
    let mut layouts = BTreeMap::<RingId, (Epoch, u16)>::new();
    for (peer, peer_state) in cx.peers.view().latest() {
        let is_comparable = peer_state.range == state.range && peer_state.slots_total > 0;
        if !is_comparable || peer_state.leaves || !cx.peers.is_current(peer) {
            continue;
        }

        let seniority = Reverse((peer_state.generation, peer));
        let (count, oldest) = ranks.entry(peer_state.ring_id).or_insert((0, seniority));
        *count += 1;
        *oldest = seniority.max(*oldest);

        let layout = layouts.entry(peer_state.ring_id).or_default();
        *layout = (peer_state.epoch, peer_state.slots_total).max(*layout);
    }

    let (ring_id, _) = ranks.into_iter().max_by_key(|(_, rank)| *rank)?;
    let (epoch, total) = *layouts.get(&ring_id).filter(|_| ring_id != own_ring)?;
    Some(RingInfo {
        ring_id,
        epoch,
        total,
        slots: [].into(),
        settled: true,
    })
}

/// Leaves this peer's ring, and joins another one as a newcomer.
fn change_ring(cx: &mut Context, ring_info: RingInfo) {
    warn!("other hosts have divided the IP range separately; joining their ring");

    let old = cx.state();
    let mut new = State::new(old.owner, old.range, old.generation + 1).with_uses_of(old);
    new.revision = old.revision;
    new.divisions = old.divisions.clone();

    cx.ledger.persist(Entry::Snapshot(Box::new(new)));
    cx.fence.restart_renewal();
    enter_ring(cx, ring_info);
}
