//! Builds the allocator's status, including conflicts that need an operator's attention.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::nicknames::short_list;
use weave_common::types::{PeerId, SegmentId};
use weave_common::warnings::{Code, Warning};

use super::bootstrap::Bootstrap;
use super::context::Context;
use super::cut_off::{fence_reason, lease_warning, tie_warning};
use super::pending::PendingRequests;
use super::rejoin::overlap;
use crate::divisions::CAPACITY;
use crate::range::{Range, address};
use crate::ring::{Held, PeerRingState, RingId};
use crate::stake::STAKES;
use crate::{IpamState, IpamStatus, PeerShare, ScopedSubnet, SubnetStatus};

/// Returns the allocator's status.
pub(super) fn status(cx: &Context, bootstrap: &Bootstrap, pending: &PendingRequests) -> IpamStatus {
    // Users who see containers on the network but no allocations need an explanation.
    let (state, mut reason) = summary(cx, bootstrap, pending);
    if matches!(state, IpamState::Idle | IpamState::Ready) && pending.is_empty() && !is_used(cx) {
        reason += "; no addresses in use (only networks created with --ipam-driver use them)";
    }

    let bound = cx.state().bindings.values().map(|binding| &binding.segment);
    let segments = bound.map(|segment| (segment.tag(), segment)).collect();
    let mut subnets = vec![subnet_status(cx, &cx.state().range.into(), &segments)];
    for subnet in other_subnets(cx) {
        subnets.push(subnet_status(cx, &subnet, &segments));
    }

    IpamStatus {
        state,
        reason,
        range: cx.state().range,
        default_subnet: cx.config().default_subnet,
        ring: cx.state().ring_id().map(|ring_id| ring_id.to_string()),
        subnets,
        pending: pending.counts(),
        conflicts: conflicts(cx),
        warnings: [lease_warning(cx), tie_warning(cx), divisions_warning(cx)]
            .into_iter()
            .flatten()
            .chain(pending.starved.warnings())
            .collect(),
    }
}

fn divisions_warning(cx: &Context) -> Option<Warning> {
    let message = format!(
        "the networks have reached the limit of {CAPACITY} different values of --ip-range, so a \
         host cannot start containers on a further one while the owner of its range is unreachable"
    );
    let remedy = "remove the networks that are not in use";
    let warning = Warning::new(Code::NO_ADDRESSES, message, remedy)
        .about("ranges")
        .outage();
    cx.state().divisions.is_full().then_some(warning)
}

/// Returns the subnets besides the main range that any peer of this ring has opened.
fn other_subnets(cx: &Context) -> BTreeSet<ScopedSubnet> {
    if cx.state().ring_info.is_none() {
        return BTreeSet::new();
    }

    let mut subnets: BTreeSet<ScopedSubnet> = cx.state().owned_ranges.keys().copied().collect();
    for (_, peer_state) in cx.ring_peers() {
        subnets.extend(peer_state.owned_ranges.keys());
    }
    subnets.remove(&cx.state().range.into());
    subnets.remove(&STAKES);
    subnets
}

/// Returns whether this host can allocate, and why.
fn summary(cx: &Context, bootstrap: &Bootstrap, pending: &PendingRequests) -> (IpamState, String) {
    if let Some(error) = cx.ledger.store_error() {
        let reason = format!("failed to write the IPAM journal: {error}");
        return (IpamState::DiskFull, reason);
    }

    if cx.state().ring_info.is_none() {
        let state = if pending.is_empty() {
            IpamState::Idle
        } else {
            IpamState::AwaitingConsensus
        };
        return (state, bootstrap.reason(cx));
    }

    if cx.is_fenced() {
        return (IpamState::Fenced, fence_reason(cx));
    }

    let range = cx.state().range;
    let owned = cx.state().owned(&range.into()).len();
    let reason = format!("this host owns {owned} addresses of {range}");
    (IpamState::Ready, reason)
}

/// Returns whether any host has allocated an address.
fn is_used(cx: &Context) -> bool {
    let mut peer_states = cx.ring_peers().map(|(_, peer_state)| peer_state);
    let is_used_here = cx.state().active() > 0;
    is_used_here || peer_states.any(|peer_state| peer_state.used.values().any(|used| *used > 0))
}

fn conflicts(cx: &Context) -> Vec<String> {
    let mut conflicts = Vec::new();
    conflicts.extend(other_range(cx));

    let Some((ring_id, epoch)) = cx.state().ring() else {
        return conflicts;
    };

    // Nobody takes over the ranges of another ring, so the states of its peers stay in the view
    // after they have gone. Only a reachable one can cause a conflict.
    let mut other_rings = BTreeMap::<RingId, Vec<_>>::new();
    for (peer, peer_state) in cx.peers.view().latest() {
        if peer_state.ring_id != ring_id && cx.peers.is_reachable(peer) {
            let members = other_rings.entry(peer_state.ring_id).or_default();
            members.push(peer_state);
        }
    }
    for members in other_rings.values() {
        conflicts.extend(other_ring(cx, members));
    }

    for (peer, peer_state) in cx.ring_peers() {
        // Ranges from different epochs may overlap, but the protocol resolves that by itself.
        if peer_state.epoch == epoch {
            conflicts.extend(shared_ownership(cx, peer, peer_state));
            for claim in &peer_state.held {
                conflicts.extend(duplicate_use(cx, peer_state, claim));
            }
        }
    }

    for claim in cx.state().held().filter(|claim| !claim.global) {
        conflicts.extend(unserved_claim(cx, &claim));
    }
    conflicts
}

fn other_range(cx: &Context) -> Option<String> {
    let range = cx.state().range;
    let configured = cx.config().range.trunc();
    if range == configured {
        return None;
    }

    Some(format!(
        "IPALLOC_RANGE was changed from {range} to {configured} while addresses were in use, so \
         the old range still applies: remove the containers or run `weave reset`, then restart \
         the daemon"
    ))
}

/// Describes another ring, given the states of its reachable `members`.
fn other_ring(cx: &Context, members: &[&PeerRingState]) -> Option<String> {
    let range = members.first()?.range;
    let own_range = cx.state().range;
    let theirs = short_list(members.iter().map(|member| &*member.nickname));
    if range != own_range {
        return Some(format!(
            "this host allocates from {own_range}, but {range} is the range of {theirs}: give all \
             hosts the same IPALLOC_RANGE"
        ));
    }

    Some(format!(
        "{range} was divided separately on {theirs}, so two groups of hosts allocate from it; \
         the groups are merging"
    ))
}

/// Describes the first range that both this host and the given peer own.
fn shared_ownership(cx: &Context, peer: PeerId, peer_state: &PeerRingState) -> Option<String> {
    let (ring_subnet, shared) = overlap(cx, peer, peer_state)?;
    let addresses = match ring_subnet {
        STAKES => "a part of future subnets".to_owned(),
        _ => format!(
            "{} to {}",
            address(&ring_subnet, shared.first),
            address(&ring_subnet, shared.last)
        ),
    };
    Some(format!(
        "{} and this host both own {addresses}; they resolve that within a minute of being \
         connected",
        peer_state.nickname
    ))
}

/// Describes a peer's claim if this host uses the address as well, and no other host owns it.
fn duplicate_use(cx: &Context, peer_state: &PeerRingState, claim: &Held) -> Option<String> {
    // Two managers may well record the same swarm service.
    let key = (claim.ring_subnet, claim.address);
    let mut holders = cx.state().holders(&key).iter();
    let holder = holders.find(|holder| !(claim.global && holder.is_global()))?;
    if !cx.state().owns(&key) && owner(cx, claim).is_some() {
        return None;
    }

    Some(format!(
        "{} is used by {holder} on this host and by a container on {}: restart the newer one",
        address(&claim.ring_subnet, claim.address),
        peer_state.nickname
    ))
}

/// Describes an address that a local container uses but another peer owns. The owner may have
/// allocated it as well.
fn unserved_claim(cx: &Context, claim: &Held) -> Option<String> {
    let owner = owner(cx, claim)?;
    Some(format!(
        "{} is used by a container on this host but is owned by {}, which has not transferred it: \
         run `weave status` there, and restart the newer container if the address is in use \
         on both hosts",
        address(&claim.ring_subnet, claim.address),
        cx.peers.name(owner)
    ))
}

/// Returns the peer that owns a claimed address.
fn owner(cx: &Context, claim: &Held) -> Option<PeerId> {
    let ring_id = cx.state().ring_id()?;
    let range = Range::single(claim.address);
    let owners = cx.peers.view().owners(ring_id, &claim.ring_subnet, range);
    owners.first().map(|(owner, _)| *owner)
}

fn subnet_status(
    cx: &Context,
    subnet: &ScopedSubnet,
    segments: &BTreeMap<u32, &SegmentId>,
) -> SubnetStatus {
    let size = Range::of_net(subnet).len();
    let own = cx.state().owned(subnet);
    let mut peers = vec![PeerShare {
        peer: cx.config().me,
        nickname: cx.config().nickname.clone(),
        reachable: true,
        addresses: own.len(),
        share: per_mille(own.len(), size),
        active: cx.state().count_used(subnet),
    }];

    // Outdated ring states may overlap, so the shares cannot simply be added up.
    let mut accounted_for = own.into_owned();
    let waiting = cx.waiting_transfers(subnet);
    for (peer, peer_state) in cx.ring_peers() {
        let mut owned = peer_state.owned(subnet);
        for transfer in waiting.iter().filter(|transfer| transfer.to.peer == peer) {
            owned.insert(transfer.range);
        }

        accounted_for.extend(owned.iter());
        peers.push(PeerShare {
            peer,
            nickname: peer_state.nickname.to_string(),
            reachable: cx.peers.is_reachable(peer),
            addresses: owned.len(),
            share: per_mille(owned.len(), size),
            active: peer_state.used.get(subnet).copied().unwrap_or_default(),
        });
    }
    peers.sort_by_key(|peer| std::cmp::Reverse(peer.addresses));

    let unreachable = peers
        .iter()
        .filter(|peer| !peer.reachable)
        .map(|peer| peer.addresses)
        .sum();
    // Before the bootstrap, no address is supposed to have an owner.
    let unaccounted = match cx.state().ring_info {
        Some(_) => size.saturating_sub(accounted_for.len()),
        None => 0,
    };

    SubnetStatus {
        subnet: subnet.net,
        segment: subnet.segment.map(|tag| segment_name(segments, tag)),
        peers,
        unreachable,
        unaccounted,
    }
}

/// Returns the name of the segment with this tag, or the tag if no local network is on it.
fn segment_name(segments: &BTreeMap<u32, &SegmentId>, tag: u32) -> String {
    match segments.get(&tag) {
        Some(segment) => segment.to_string(),
        None => format!("{tag:08x}"),
    }
}

/// Returns `count` as thousandths of `total`, rounded down. `total` must not be zero.
fn per_mille(count: u128, total: u128) -> u32 {
    // Multiplying by 1000 needs 10 spare bits, which the largest IPv6 subnets do not leave.
    let shift = 10_u32.saturating_sub(total.leading_zeros());
    ((count.min(total) >> shift) * 1000 / (total >> shift)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(subnet: &str) -> u128 {
        Range::of_net(&subnet.parse().unwrap()).len()
    }

    #[test]
    fn share_of_a_small_subnet_is_exact() {
        assert_eq!(per_mille(12, size("10.0.0.0/28")), 750);
        assert_eq!(per_mille(0, size("10.0.0.0/28")), 0);
        assert_eq!(per_mille(1, size("10.0.0.0/32")), 1000);
        assert_eq!(per_mille(512, size("10.0.0.0/22")), 500);
    }

    #[test]
    fn share_of_a_huge_ipv6_subnet_does_not_overflow() {
        for prefix in 0..=64 {
            let total = size(&format!("::/{prefix}"));
            assert_eq!(per_mille(total, total), 1000, "/{prefix}");
            assert_eq!(per_mille(total.div_ceil(2), total), 500, "/{prefix}");
            assert_eq!(per_mille(total / 3, total), 333, "/{prefix}");
        }
    }
}
