//! The response to a request that has timed out: a fallback, or an error that names the cause.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::bootstrap::Bootstrap;
use super::context::Context;
use super::request::{RequestKind, Source, allocated, borrow};
use super::search::Searches;
use super::takeover::required;
use crate::common::types::PeerId;
use crate::ipam::range::{Range, address};
use crate::ipam::wire::RangeQuery;
use crate::ipam::{AddressSpace, IpamError, Response};

/// Returns the response to a request that has reached its deadline.
pub(super) fn expire(
    cx: &mut Context,
    searches: &Searches,
    bootstrap: &Bootstrap,
    kind: &RequestKind,
) -> Response {
    match kind {
        RequestKind::Exact(claim) => {
            let wanted = address(&claim.key.0, claim.key.1);
            if claim.running {
                cx.ledger.hold(claim.key, &claim.holder);
                return allocated(wanted, claim.prefix, None);
            }
            if cx.is_swarm_address(wanted) && claim.holder.space() == AddressSpace::Local {
                return borrow(cx, claim.key, claim.prefix);
            }
            Err(allocation_error(
                cx,
                searches,
                bootstrap,
                kind,
                &wanted.to_string(),
            ))
        }
        RequestKind::Any { sources, .. } => {
            let ends: Vec<_> = sources.iter().map(Source::describe).collect();
            Err(allocation_error(
                cx,
                searches,
                bootstrap,
                kind,
                &ends.join(" or "),
            ))
        }
        RequestKind::Ready => Err(IpamError::NoQuorum(bootstrap.reason(cx))),
        RequestKind::Removal(peer) => Err(IpamError::Waiting(takeover_delay_reason(cx, *peer))),
        // No member of the ring is reachable.
        RequestKind::Departure if cx.state().transfers.is_empty() && !cx.state().is_frozen() => {
            Ok(None)
        }
        RequestKind::Departure if cx.state().transfers.is_empty() => Err(IpamError::Waiting(
            "cannot transfer this host's IP ranges while another peer's ranges are being \
                 taken over: try again"
                .to_owned(),
        )),
        RequestKind::Departure => Err(IpamError::Waiting(
            "this host's IP ranges were transferred, but the recipient has not acknowledged \
                 them yet"
                .to_owned(),
        )),
    }
}

fn allocation_error(
    cx: &Context,
    searches: &Searches,
    bootstrap: &Bootstrap,
    kind: &RequestKind,
    pool: &str,
) -> IpamError {
    if cx.state().ring_info.is_none() {
        return IpamError::NoQuorum(bootstrap.reason(cx));
    }
    if cx.is_fenced() {
        return IpamError::NoQuorum(cx.fence.reason(cx.now()));
    }
    let needs = kind.needs();
    let mut reasons = searches.responses(cx, &needs);
    if let Some(ring_id) = cx.state().ring_id() {
        let owners = |(ring_subnet, range, _): &RangeQuery| {
            cx.peers.view().owners(ring_id, ring_subnet, *range)
        };
        for (peer, _) in needs.iter().flat_map(owners) {
            if !cx.peers.is_reachable(peer) && peer != cx.config().me {
                let name = cx.peers.name(peer);
                reasons.push(format!(
                    "{name} cannot be reached (if it was removed permanently, run \
                         `weave rmpeer {peer}`)"
                ));
            }
        }
    }
    // A peer may give the same reason for several subnets.
    let mut seen = BTreeSet::new();
    reasons.retain(|reason| seen.insert(reason.clone()));
    if reasons.is_empty() {
        let known = |(ring_subnet, range, _): &RangeQuery| owners_known(cx, ring_subnet, *range);
        reasons.push(if needs.iter().all(known) {
            "this host has no free addresses, and no other peer is known to have any".to_owned()
        } else {
            owners_missing(cx)
        });
    }
    IpamError::Exhausted {
        pool: pool.to_owned(),
        reason: reasons.join(", "),
    }
}

/// Explains why the owner of the requested addresses is unknown. Lists all unreachable members,
/// since any of them may know the owner if this host has lost its state.
fn owners_missing(cx: &Context) -> String {
    let missing = "this host has no free addresses, and the owners of the remaining ranges \
                       are not known yet";
    let unreachable: Vec<_> = cx
        .members()
        .filter(|(peer, _)| !cx.peers.is_reachable(*peer))
        .map(|(_, peer_state)| peer_state.nickname.as_ref())
        .collect();
    if unreachable.is_empty() {
        missing.to_owned()
    } else {
        format!("{missing}: {} cannot be reached", unreachable.join(", "))
    }
}

fn owners_known(cx: &Context, ring_subnet: &IpNet, range: Range) -> bool {
    let mut owned = cx.state().owned(ring_subnet).into_owned();
    for (_, peer_state) in cx.members() {
        owned.extend(peer_state.owned(ring_subnet).iter());
    }
    owned.covers(range)
}

fn takeover_delay_reason(cx: &Context, peer: PeerId) -> String {
    let unreachable: Vec<String> = cx
        .peers
        .view()
        .incarnations(peer)
        .flat_map(|(incarnation, _)| required(cx, *incarnation))
        .filter(|peer| !cx.peers.is_reachable(*peer))
        .map(|peer| format!("{} ({peer})", cx.peers.name(peer)))
        .collect();
    let name = cx.peers.name(peer);
    if unreachable.is_empty() {
        return format!("the takeover of the IP ranges of {name} continues in the background");
    }
    format!(
        "cannot take over the IP ranges of {name} while other peers that may have received \
             some of them are unreachable: {}; reconnect those peers, or remove them too",
        unreachable.join(", ")
    )
}
