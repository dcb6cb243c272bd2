//! Range transfers between peers: donating and accepting.
//!
//! A transfer is one durable step, after which the donor no longer owns the range. The donor
//! advertises the transfer in its ring state until the recipient's ring state acknowledges it.

use ipnet::IpNet;
use tracing::info;

use super::context::Context;
use super::search::Searches;
use crate::common::types::PeerId;
use crate::ipam::AddressSpace;
use crate::ipam::holder::Holder;
use crate::ipam::range::{Range, describe};
use crate::ipam::ring::{Incarnation, PeerRingState, Transfer};
use crate::ipam::state::Entry;
use crate::ipam::wire::{Message, RangeRequest, Refusal};

/// Minimum ring size assumed when sizing a transfer, which is limited to half of an equal share.
/// With halving alone, the tenth requester would receive almost nothing.
const MIN_ASSUMED_MEMBERS: u128 = 4;

/// Maximum number of unacknowledged transfers to one peer. Only an unresponsive peer reaches it.
const MAX_UNACKNOWLEDGED: usize = 256;

/// Donates a range, or responds with the reason for refusing.
pub(super) fn handle_range_request(
    cx: &mut Context,
    requester: Incarnation,
    request: &RangeRequest,
) {
    if let Err(reason) = donate(cx, requester, request) {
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
    let donor = peer_state.incarnation(peer);
    if let Some(&number) = peer_state.taken.get(&cx.config().me)
        && !cx.state().is_frozen()
        && cx
            .state()
            .transfers
            .iter()
            .any(|transfer| transfer.to == donor && transfer.number <= number)
    {
        cx.peers.persist(&mut cx.ledger);
        cx.ledger.persist(Entry::Acknowledged(donor, number));
    }
    accept_transfers(cx, searches, donor, &peer_state.transfers);
    serve_claims(cx, donor, peer_state);
}

/// Transfers the owned addresses that a peer claims, unless they are in use here.
pub(super) fn serve_claims(cx: &mut Context, incarnation: Incarnation, peer_state: &PeerRingState) {
    for held in &peer_state.held {
        let key = (held.ring_subnet, held.address);
        if !cx.state().owns(&key) {
            continue;
        }
        let holders = cx.state().holders(&key);
        let (in_use, for_swarm) = (!holders.is_empty(), holders.iter().all(Holder::is_global));
        // If a local container also uses the address, the status reports the conflict.
        if (!in_use || held.global && for_swarm) && check_can_donate(cx, incarnation).is_ok() {
            let range = Range::new(held.address, held.address);
            start_transfer(cx, incarnation, held.ring_subnet, range, in_use);
        }
    }
}

/// Transfers this peer's ranges in all opened ring subnets to the reachable member with the
/// fewest ranges, if there is one.
///
/// Its slots in unopened subnets are taken over after it has left.
pub(super) fn transfer_all(cx: &mut Context) {
    let epoch = cx.state().epoch();
    let recipients = cx
        .members()
        .filter(|(peer, peer_state)| cx.peers.is_reachable(*peer) && peer_state.epoch == epoch);
    let ranges = |peer_state: &PeerRingState| {
        peer_state
            .owned_ranges
            .values()
            .map(|ranges| ranges.len())
            .sum::<usize>()
    };
    let recipient = recipients.min_by_key(|(_, peer_state)| ranges(peer_state));
    let Some(to) = recipient.map(|(peer, peer_state)| peer_state.incarnation(peer)) else {
        return;
    };
    if check_can_donate(cx, to).is_err() {
        return;
    }
    let mut ring_subnets = cx.ring_subnets();
    ring_subnets.insert(cx.state().range);
    for ring_subnet in ring_subnets {
        let owned = cx.state().owned(&ring_subnet).into_owned();
        for range in owned.iter() {
            start_transfer(cx, to, ring_subnet, range, false);
        }
    }
}

fn donate(cx: &mut Context, requester: Incarnation, request: &RangeRequest) -> Result<(), Refusal> {
    let (ring_id, epoch) = request.ring;
    let (ring_subnet, range, space) = request.need;
    let refuse = |why: &str| Err(Refusal::Unavailable(why.to_owned()));
    if cx.state().ring_id() != Some(ring_id) {
        return refuse("belongs to a different ring");
    }
    if cx.state().epoch() != epoch {
        return refuse("cannot transfer addresses until both hosts have seen the last takeover");
    }
    if !range.is_valid() || !Range::of_net(&ring_subnet).covers(range) {
        return refuse("has no free addresses");
    }
    let unacknowledged = cx
        .state()
        .transfers
        .iter()
        .filter(|transfer| transfer.to == requester);
    if unacknowledged.clone().count() >= MAX_UNACKNOWLEDGED {
        return refuse("has too many unacknowledged transfers");
    }
    // A retransmitted request is satisfied by the transfer already in flight. Transfers that
    // the requester has accepted were evidently not enough, even if its ring state does not
    // acknowledge them yet.
    let is_in_flight =
        |transfer: &Transfer| request.taken.is_none_or(|taken| transfer.number > taken);
    if unacknowledged.clone().any(|transfer| {
        let helps =
            transfer.ring_subnet == ring_subnet && transfer.range.intersection(range).is_some();
        helps && is_in_flight(transfer)
    }) {
        return Ok(());
    }
    check_can_donate(cx, requester)?;
    let members = (cx.members().count() as u128 + 1).max(MIN_ASSUMED_MEMBERS);
    let mut in_use = false;
    let given = if range.len() > 1 {
        let most = range.len() / (2 * members);
        cx.state().spare(&ring_subnet, range, most)
    } else {
        let key = (ring_subnet, range.first);
        let holders = cx.state().holders(&key);
        in_use = !holders.is_empty();
        let is_owned = cx.state().owns(&key);
        let for_swarm = space == AddressSpace::Global && holders.iter().all(Holder::is_global);
        if is_owned && in_use && !for_swarm {
            return Err(refuse_used(cx, holders, space));
        }
        is_owned.then_some(range)
    };
    let Some(given) = given else {
        return refuse("has no free addresses");
    };
    start_transfer(cx, requester, ring_subnet, given, in_use);
    Ok(())
}

fn refuse_used(cx: &Context, holders: &[Holder], space: AddressSpace) -> Refusal {
    if space == AddressSpace::Local && holders.iter().any(Holder::is_global) {
        return Refusal::SwarmOwned;
    }
    let holder = holders.first().map(ToString::to_string).unwrap_or_default();
    Refusal::InUse(format!("{holder} on host {}", cx.config().nickname))
}

fn check_can_donate(cx: &Context, to: Incarnation) -> Result<(), Refusal> {
    let why = if cx.is_fenced() {
        "has been cut off from the majority of its peers for too long"
    } else if cx.state().is_frozen() {
        "is waiting for the takeover of a dead peer's ranges"
    } else if cx.state().removed.contains(&to) {
        "has evicted this host"
    } else {
        return Ok(());
    };
    Err(Refusal::Unavailable(why.to_owned()))
}

fn start_transfer(
    cx: &mut Context,
    to: Incarnation,
    ring_subnet: IpNet,
    range: Range,
    in_use: bool,
) {
    info!(
        peer = cx.peers.label(to.peer),
        range = %describe([(ring_subnet, range)]),
        "transferred an IP range to a peer"
    );
    cx.ledger.persist(Entry::Donate(Transfer {
        to,
        number: cx.state().next_transfer,
        ring_subnet,
        range,
        in_use,
    }));
}

fn accept_transfers(
    cx: &mut Context,
    searches: &mut Searches,
    donor: Incarnation,
    transfers: &[Transfer],
) {
    let is_gone = cx.state().removed.contains(&donor);
    if is_gone
        || cx
            .state()
            .agreed
            .is_some_and(|agreed| agreed.incarnation == donor)
    {
        return;
    }
    let last = cx.state().taken.get(&donor.peer).copied();
    let me = cx.state().incarnation();
    let mut new: Vec<Transfer> = transfers
        .iter()
        .filter(|transfer| transfer.to == me && last.is_none_or(|last| transfer.number > last))
        .filter(|transfer| {
            transfer.range.is_valid() && Range::of_net(&transfer.ring_subnet).covers(transfer.range)
        })
        .cloned()
        .collect();
    if new.is_empty() {
        return;
    }
    new.sort_by_key(|transfer| transfer.number);
    for transfer in &new {
        info!(
            peer = cx.peers.label(donor.peer),
            range = %describe([(transfer.ring_subnet, transfer.range)]),
            "received an IP range from a peer"
        );
        searches.handle_transfer(donor.peer, transfer);
    }
    cx.ledger.persist(Entry::Accept(donor.peer, new));
}
