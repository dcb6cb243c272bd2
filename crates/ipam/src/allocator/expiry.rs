//! The response to a request that has timed out: a fallback, or an error that names the cause.

use std::collections::BTreeSet;

use weave_common::nicknames::short_list;
use weave_common::types::PeerId;

use super::absentees::required_consents;
use super::bootstrap::Bootstrap;
use super::context::Context;
use super::cut_off::fence_reason;
use super::request::{Claim, RequestKind, Source, allocated, borrow};
use super::search::Searches;
use super::{departure, rejoin, unwritable};
use crate::range::{Range, RangeSet, describe};
use crate::wire::RangeQuery;
use crate::{AddressSpace, IpamError, Response, ScopedSubnet};

/// Maximum number of hosts in a suggested command.
const MAX_NAMED_HOSTS: usize = 5;

/// Returns the response to a request that has reached its deadline.
pub(super) fn expire(
    cx: &mut Context,
    searches: &Searches,
    bootstrap: &Bootstrap,
    kind: &RequestKind,
) -> Response {
    let wanted = match kind {
        RequestKind::Ready => return Err(IpamError::NoQuorum(bootstrap.reason(cx))),
        RequestKind::Removal(peer) => {
            return Err(IpamError::Waiting(takeover_delay_reason(cx, *peer)));
        }
        RequestKind::Departure => return departure::expire(cx),
        RequestKind::Exact(claim) => {
            if let Some(response) = grant_without_owner(cx, claim) {
                return response;
            }
            claim.address().to_string()
        }
        RequestKind::Any { sources, .. } => {
            let ranges: Vec<_> = sources.iter().map(Source::describe).collect();
            ranges.join(" or ")
        }
    };

    // No address could be allocated. Name the most fundamental cause.
    if cx.state().ring_info.is_none() {
        return Err(IpamError::NoQuorum(bootstrap.reason(cx)));
    }
    if cx.is_fenced() {
        return Err(IpamError::NoQuorum(fence_reason(cx)));
    }
    Err(IpamError::Exhausted {
        pool: wanted,
        reason: exhaustion_reason(cx, searches, kind),
    })
}

/// Grants a claim although the owner has not transferred the address, if it is assigned anyway.
fn grant_without_owner(cx: &mut Context, claim: &Claim) -> Option<Response> {
    // The claim stays in this peer's ring state until the owner serves it.
    if claim.running {
        cx.ledger.hold(claim.key, &claim.holder);
        return Some(allocated(claim.address(), claim.prefix, None));
    }

    if rejoin::may_resume(cx, claim.key) {
        let undo = cx.ledger.hold(claim.key, &claim.holder);
        return Some(allocated(claim.address(), claim.prefix, undo));
    }

    // A task must be able to start while the manager that owns its address is unreachable.
    if cx.is_swarm_address(claim.address()) && claim.holder.space() == AddressSpace::Local {
        return Some(borrow(cx, claim));
    }
    None
}

/// Explains why no other peer has provided an address for a request.
fn exhaustion_reason(cx: &Context, searches: &Searches, kind: &RequestKind) -> String {
    let needs = kind.needs();
    let absent = unreachable_owners(cx, &needs);

    // Waiting for a removed or rebuilt host would be the wrong remedy.
    if let Some(removed) = absent.iter().find(|peer| cx.peers.is_evicted(**peer)) {
        return takeover_delay_reason(cx, *removed);
    }

    let mut reasons = searches.responses(cx, &needs);
    if !absent.is_empty() {
        let names = short_list(absent.iter().map(|peer| cx.peers.name(*peer)));
        reasons.push(format!(
            "{names} cannot be reached and may be using that part of the subnet"
        ));
    }

    // A peer may give the same reason for several subnets.
    let mut seen = BTreeSet::new();
    reasons.retain(|reason| seen.insert(reason.clone()));
    if !absent.is_empty() {
        let unreachable = reasons.pop().unwrap_or_default();
        let reasons = [short_list(reasons), unreachable].join(", ");
        let reasons = reasons.trim_start_matches(", ");
        return format!("{reasons}; {}", remedy(cx, kind, &absent));
    }
    if !reasons.is_empty() {
        return short_list(reasons);
    }

    // There was no peer to ask.
    let are_owners_known = needs
        .iter()
        .all(|(ring_subnet, range, _)| owners_known(cx, ring_subnet, *range));
    if are_owners_known {
        "this host has no free addresses, and no other host is known to have any".to_owned()
    } else {
        owners_missing(cx)
    }
}

fn unreachable_owners(cx: &Context, needs: &[RangeQuery]) -> BTreeSet<PeerId> {
    let mut owners: BTreeSet<_> = needs.iter().flat_map(|need| cx.owners(need)).collect();
    owners.retain(|peer| *peer != cx.config().me && !cx.peers.is_reachable(*peer));
    owners
}

/// Explains what to do about addresses that belong to the unreachable hosts `absent`.
fn remedy(cx: &Context, kind: &RequestKind, absent: &BTreeSet<PeerId>) -> String {
    let mut usable = Vec::new();
    for (ring_subnet, subnet) in kind.subnets() {
        let addresses = usable_addresses(cx, &ring_subnet, Range::of_hosts(&subnet));
        usable.extend(addresses.iter().map(|range| (subnet, range)));
    }

    let alternative = if usable.is_empty() {
        "this host can use no other address of the subnet now".to_owned()
    } else {
        format!(
            "this host can use these static addresses now: {}",
            describe(usable)
        )
    };
    let ids = Vec::from_iter(absent.iter().take(MAX_NAMED_HOSTS).map(PeerId::to_string));
    format!(
        "{alternative}; otherwise wait for the missing host or, only if it is gone for good, run \
         `weave remove {}`",
        ids.join(" ")
    )
}

/// Returns the free addresses among `hosts` that this peer can grant alone. If there are none,
/// returns those of reachable peers, which do not publish which ones are free.
fn usable_addresses(cx: &Context, ring_subnet: &ScopedSubnet, hosts: Range) -> RangeSet {
    let mut taken = cx.statics_in(ring_subnet);
    taken.extend(cx.state().used_addresses(ring_subnet).iter());

    let mut usable: RangeSet = cx.state().free(ring_subnet, hosts).collect();
    usable.subtract(&taken);
    if !usable.is_empty() {
        return usable;
    }

    for (peer, peer_state) in cx.ring_peers() {
        let owned = peer_state.owned(ring_subnet);
        let used = peer_state
            .used
            .get(ring_subnet)
            .copied()
            .unwrap_or_default();
        if cx.peers.is_reachable(peer) && u128::from(used) < owned.len() {
            usable.extend(owned.within(hosts));
        }
    }
    usable.subtract(&taken);
    usable
}

/// Explains why the owner of the requested addresses is unknown. Lists all unreachable peers,
/// since any of them may know the owner if this host has lost its state, and those that hold up the
/// takeover of its former ranges.
fn owners_missing(cx: &Context) -> String {
    let reason = "this host has no free addresses, and the owners of the remaining ranges are not \
                  known yet";

    let mut causes = Vec::new();
    let mut unreachable: Vec<&str> = Vec::new();
    for (peer, peer_state) in cx.ring_peers() {
        if !cx.peers.is_reachable(peer) {
            unreachable.push(&peer_state.nickname);
        } else if cx.peers.is_unwritable(peer) {
            causes.push(format!("{} {}", peer_state.nickname, unwritable::REASON));
        }
    }
    if !unreachable.is_empty() {
        causes.push(format!("{} cannot be reached", short_list(unreachable)));
    }

    if causes.is_empty() {
        reason.to_owned()
    } else {
        format!("{reason}: {}", short_list(causes))
    }
}

fn owners_known(cx: &Context, ring_subnet: &ScopedSubnet, range: Range) -> bool {
    let mut owned = cx.state().owned(ring_subnet).into_owned();
    for (_, peer_state) in cx.ring_peers() {
        owned.extend(peer_state.owned(ring_subnet).iter());
    }
    owned.covers(range)
}

/// Explains why the ranges of a removed peer have not been taken over yet.
fn takeover_delay_reason(cx: &Context, peer: PeerId) -> String {
    let name = cx.peers.name(peer);
    let mut blockers = Vec::new();
    for (incarnation, _) in cx.peers.view().incarnations(peer) {
        for other in required_consents(cx, *incarnation) {
            if cx.peers.is_unwritable(other) {
                let (other, reason) = (cx.peers.name(other), unwritable::REASON);
                return format!("cannot take over the IP ranges of {name} while {other} {reason}");
            }
            if !cx.peers.is_reachable(other) {
                blockers.push(format!("{} ({other})", cx.peers.name(other)));
            }
        }
    }

    if blockers.is_empty() {
        return format!("the takeover of the IP ranges of {name} continues in the background");
    }
    format!(
        "cannot take over the IP ranges of {name} while other hosts that may have received some \
         of them are unreachable: {}; reconnect those hosts, or remove them too",
        short_list(blockers)
    )
}
