//! Range transfers between peers: donating and accepting.
//!
//! A transfer is one durable step, after which the donor no longer owns the range. The donor
//! advertises the transfer in its ring state until the recipient's ring state acknowledges it.

use tracing::{debug, info};
use weave_common::types::PeerId;

use super::context::Context;
use super::search::{Searches, no_free_addresses};
use crate::holder::Holder;
use crate::range::{Range, describe};
use crate::ring::{Incarnation, PeerRingState, Transfer};
use crate::stake::STAKES;
use crate::state::{AddressKey, Entry};
use crate::wire::{Message, RangeRequest, Refusal};
use crate::{AddressSpace, ScopedSubnet};

/// Minimum ring size assumed when sizing a transfer, which is limited to half of an equal share.
/// Dead hosts keep their ranges for a day, so even a small ring can have dozens of owners.
const MIN_ASSUMED_PEERS: u128 = 16;

/// Maximum number of unacknowledged transfers to one peer. Only an unresponsive peer reaches it.
const MAX_UNACKNOWLEDGED: usize = 256;

/// Donates a range, or responds with the reason for refusing.
pub(super) fn handle_range_request(
    cx: &mut Context,
    requester: Incarnation,
    request: &RangeRequest,
) {
    if let Err(reason) = donate(cx, requester, request) {
        debug!(peer = cx.peers.label(requester.peer), %reason, "refusing a range request");
        let id = request.id;
        cx.ledger
            .send(requester.peer, &Message::Refusal { id, reason });
    }
}

/// Processes a peer's ring state: applies its acknowledgements, accepts its transfers, and
/// serves its claims.
pub(super) fn process_transfers(
    cx: &mut Context,
    searches: &mut Searches,
    peer: PeerId,
    peer_state: &PeerRingState,
) {
    let incarnation = peer_state.incarnation(peer);

    if let Some(&number) = peer_state.taken.get(&cx.state().incarnation()) {
        handle_acknowledgement(cx, incarnation, number);
    }
    accept_transfers(cx, searches, incarnation, peer_state);
    serve_claims(cx, incarnation, peer_state);
}

/// Transfers the owned addresses that a peer claims, unless they are in use here.
pub(super) fn serve_claims(cx: &mut Context, claimant: Incarnation, peer_state: &PeerRingState) {
    for claim in &peer_state.held {
        let key = (claim.ring_subnet, claim.address);
        if !cx.state().owns(&key) {
            continue;
        }

        // A swarm service's address moves to the manager that claims it. If a local container uses
        // the address, it stays, and the status reports the conflict.
        let holders = cx.state().holders(&key);
        let in_use = !holders.is_empty();
        let moves_with_swarm = claim.global && holders.iter().all(Holder::is_global);
        if in_use && !moves_with_swarm {
            continue;
        }

        if check_can_donate(cx, claimant).is_ok() {
            let range = Range::single(claim.address);
            start_transfer(cx, claimant, claim.ring_subnet, range, in_use);
        }
    }
}

/// Stops advertising the transfers up to `number`, which the recipient has accepted.
fn handle_acknowledgement(cx: &mut Context, recipient: Incarnation, number: u64) {
    // A taker may rely on the transfers that were listed when this peer consented.
    if cx.state().is_frozen() {
        return;
    }

    let mut transfers = cx.state().transfers.iter();
    if transfers.any(|transfer| transfer.to == recipient && transfer.number <= number) {
        // Keep a record of the new owner before dropping the transfers, in case it loses its disk.
        cx.peers.persist(&mut cx.ledger);
        cx.ledger.persist(Entry::Acknowledged(recipient, number));
    }
}

/// Starts a transfer that satisfies a request, unless one is already in flight.
fn donate(cx: &mut Context, requester: Incarnation, request: &RangeRequest) -> Result<(), Refusal> {
    check_request(cx, requester, request)?;
    if is_in_flight(cx, requester, request) {
        return Ok(());
    }
    check_can_donate(cx, requester)?;

    let (ring_subnet, wanted, space) = request.need;
    if ring_subnet == STAKES {
        return Err(no_free_addresses());
    }
    if wanted.len() == 1 {
        return donate_address(cx, requester, (ring_subnet, wanted.first), space);
    }

    // Give at most half of an equal share, so that enough remains for later requesters.
    let peer_count = (cx.ring_peers().count() as u128 + 1).max(MIN_ASSUMED_PEERS);
    let max_len = wanted.len() / (2 * peer_count);
    let statics = cx.statics_in(&ring_subnet);
    let Some(range) = cx.state().spare(&ring_subnet, wanted, max_len, &statics) else {
        return Err(no_free_addresses());
    };

    start_transfer(cx, requester, ring_subnet, range, false);
    Ok(())
}

/// Checks that a request is well-formed, and that its sender is in step with this peer.
pub(super) fn check_request(
    cx: &Context,
    requester: Incarnation,
    request: &RangeRequest,
) -> Result<(), Refusal> {
    let state = cx.state();

    let (ring_id, epoch) = request.ring;
    if state.ring_id() != Some(ring_id) {
        return Err(unavailable(
            "belongs to hosts that divided the range separately",
        ));
    }
    if state.epoch() != epoch {
        return Err(unavailable(
            "cannot transfer addresses until both hosts have seen the last takeover",
        ));
    }

    let (ring_subnet, wanted, _) = request.need;
    if !wanted.is_within(&ring_subnet) {
        return Err(no_free_addresses());
    }

    let unacknowledged = state
        .transfers
        .iter()
        .filter(|transfer| transfer.to == requester);
    if unacknowledged.count() >= MAX_UNACKNOWLEDGED {
        return Err(unavailable("has too many unacknowledged transfers"));
    }
    Ok(())
}

/// Returns whether a transfer in flight satisfies the request, which is then a retransmission.
pub(super) fn is_in_flight(cx: &Context, requester: Incarnation, request: &RangeRequest) -> bool {
    let (ring_subnet, wanted, _) = request.need;

    cx.state().transfers.iter().any(|transfer| {
        // Transfers that the requester has accepted were evidently not enough, even if its ring
        // state does not acknowledge them yet.
        let is_accepted = request.taken.is_some_and(|taken| transfer.number <= taken);
        let has_wanted_address =
            transfer.ring_subnet == ring_subnet && transfer.range.intersection(wanted).is_some();
        transfer.to == requester && has_wanted_address && !is_accepted
    })
}

/// Transfers one specific address.
fn donate_address(
    cx: &mut Context,
    requester: Incarnation,
    key: AddressKey,
    space: AddressSpace,
) -> Result<(), Refusal> {
    if !cx.state().owns(&key) {
        return Err(no_free_addresses());
    }

    // The only address that moves while in use is a swarm service's, to another manager.
    let holders = cx.state().holders(&key);
    let in_use = !holders.is_empty();
    let moves_with_swarm = space == AddressSpace::Global && holders.iter().all(Holder::is_global);
    if in_use && !moves_with_swarm {
        return Err(refuse_used(cx, holders, space));
    }

    let (ring_subnet, address) = key;
    start_transfer(cx, requester, ring_subnet, Range::single(address), in_use);
    Ok(())
}

fn refuse_used(cx: &Context, holders: &[Holder], space: AddressSpace) -> Refusal {
    if space == AddressSpace::Local && holders.iter().any(Holder::is_global) {
        return Refusal::SwarmOwned;
    }

    let holder = holders.first().map(ToString::to_string).unwrap_or_default();
    Refusal::InUse(format!("{holder} on host {}", cx.config().nickname))
}

/// Fails if this peer must not transfer ranges to `to` at present.
pub(super) fn check_can_donate(cx: &Context, to: Incarnation) -> Result<(), Refusal> {
    if cx.is_fenced() {
        return Err(unavailable(
            "has been cut off from the other hosts for too long",
        ));
    }
    if cx.state().is_frozen() {
        return Err(unavailable(
            "is waiting for the takeover of a dead host's ranges",
        ));
    }
    if cx.state().removed.contains(&to) {
        return Err(unavailable("has evicted this host"));
    }

    if cx.peers.is_forgetful(to.peer) {
        return Err(unavailable("is waiting for this host to rejoin the ring"));
    }

    // If the recipient died, nobody would take the range over.
    if cx.peers.view().get(&to).is_none() {
        return Err(unavailable("has not received this host's ring state yet"));
    }
    Ok(())
}

fn unavailable(reason: &str) -> Refusal {
    Refusal::Unavailable(reason.to_owned())
}

/// Gives up an owned range, and advertises its transfer to `to`.
pub(super) fn start_transfer(
    cx: &mut Context,
    to: Incarnation,
    ring_subnet: ScopedSubnet,
    range: Range,
    in_use: bool,
) {
    debug_assert!(!cx.state().is_frozen(), "transfer during a takeover");
    debug_assert!(cx.state().owned(&ring_subnet).covers(range));

    info!(
        peer = cx.peers.label(to.peer),
        range = %describe([(ring_subnet.net, range)]),
        "transferred an IP range to a peer"
    );
    cx.peers.persist(&mut cx.ledger);
    cx.ledger.persist(Entry::Donate(Transfer {
        to,
        number: cx.state().next_transfer,
        ring_subnet,
        range,
        in_use,
    }));
}

/// Accepts the transfers in a donor's ring state that are new and addressed to this incarnation.
fn accept_transfers(
    cx: &mut Context,
    searches: &mut Searches,
    donor: Incarnation,
    peer_state: &PeerRingState,
) {
    // The taker gets whatever this peer had not accepted when it consented, or when it learned of the
    // donor's absence.
    let electorate = &cx.state().electorates.current;
    if electorate.absent.contains_key(&donor) || cx.state().has_agreed_to_evict(donor) {
        return;
    }

    // The donor may have the range from a peer that is absent now, without the majority knowing.
    if peer_state.is_unconfirmed_in(electorate) {
        return;
    }

    let me = cx.state().incarnation();
    let last_accepted = cx.state().taken.get(&donor).copied();
    let mut accepted = Vec::new();
    for transfer in &peer_state.transfers {
        let is_new = last_accepted.is_none_or(|last| transfer.number > last);
        let is_valid = transfer.range.is_within(&transfer.ring_subnet);
        if transfer.to == me && is_new && is_valid {
            accepted.push(transfer.clone());
        }
    }
    if accepted.is_empty() {
        return;
    }

    accepted.sort_by_key(|transfer| transfer.number);
    for transfer in accepted.iter().filter(|one| one.ring_subnet != STAKES) {
        info!(
            peer = cx.peers.label(donor.peer),
            range = %describe([(transfer.ring_subnet.net, transfer.range)]),
            "received an IP range from a peer"
        );

        // An address that is in use here was transferred because this peer claims it.
        let first = (transfer.ring_subnet, transfer.range.first);
        let is_static = cx
            .statics_in(&transfer.ring_subnet)
            .contains(transfer.range.first);
        if is_static && cx.state().holders(&first).is_empty() {
            searches.handle_static_transfer(donor.peer, transfer);
        }
        searches.handle_transfer(donor.peer, transfer);
    }
    cx.fence.restart_renewal();

    // A crash may keep any number of these entries, so they must be in the donor's order.
    for run in accepted.chunk_by(|one, next| ![one.ring_subnet, next.ring_subnet].contains(&STAKES))
    {
        let entry = match peer_state.excepted(&run[0]) {
            Some(excepted) if run[0].ring_subnet == STAKES => {
                Entry::AcceptStake(donor, run[0].clone(), excepted.clone())
            }
            _ => Entry::Accept(donor, run.to_vec()),
        };
        cx.ledger.persist(entry);
    }
}
