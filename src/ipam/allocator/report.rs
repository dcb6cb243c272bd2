//! Builds the allocator's status, including conflicts that need an operator's attention.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::bootstrap::Bootstrap;
use super::context::Context;
use super::pending::PendingRequests;
use super::takeover::Takeovers;
use crate::common::types::PeerId;
use crate::ipam::range::{Range, address};
use crate::ipam::ring::PeerRingState;
use crate::ipam::{IpamState, IpamStatus, PeerShare, SpaceStatus};

/// Returns the allocator's status.
pub(super) fn status(
    cx: &Context,
    bootstrap: &Bootstrap,
    takeovers: &Takeovers,
    pending: &PendingRequests,
) -> IpamStatus {
    let (state, mut reason) = summary(cx, bootstrap, pending);
    if matches!(state, IpamState::Idle | IpamState::Ready) && pending.is_empty() && !is_used(cx) {
        reason += "; no addresses in use (only networks created with --ipam-driver use them)";
    }
    let mut spaces: Vec<IpNet> = vec![cx.state().range];
    if cx.state().ring_info.is_some() {
        let known = cx.state().owned_ranges.keys().copied();
        let others = cx
            .members()
            .flat_map(|(_, peer_state)| peer_state.owned_ranges.keys().copied());
        let all: BTreeSet<IpNet> = known.chain(others).collect();
        spaces.extend(all.into_iter().filter(|net| *net != cx.state().range));
    }
    IpamStatus {
        state,
        reason,
        range: cx.state().range,
        default_subnet: cx.config().default_subnet,
        ring: cx.state().ring_id().map(|ring_id| ring_id.to_string()),
        spaces: spaces.iter().map(|net| space_status(cx, net)).collect(),
        pending: pending.counts(),
        conflicts: conflicts(cx, takeovers),
    }
}

fn summary(cx: &Context, bootstrap: &Bootstrap, pending: &PendingRequests) -> (IpamState, String) {
    if let Some(error) = cx.ledger.store_error() {
        return (
            IpamState::DiskFull,
            format!("failed to write the IPAM journal: {error}"),
        );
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
        return (IpamState::Fenced, cx.fence.reason(cx.now()));
    }
    let owned = cx.state().owned(&cx.state().range).len();
    (
        IpamState::Ready,
        format!("this host owns {owned} addresses of {}", cx.state().range),
    )
}

/// Returns whether any host has allocated an address.
fn is_used(cx: &Context) -> bool {
    let mut peer_states = cx.members().map(|(_, peer_state)| peer_state);
    let is_used_here = cx.state().active() > 0;
    is_used_here || peer_states.any(|peer_state| peer_state.used.values().any(|used| *used > 0))
}

fn conflicts(cx: &Context, takeovers: &Takeovers) -> Vec<String> {
    let own = [
        other_range(cx),
        takeovers.eviction_notice().map(str::to_owned),
    ];
    let with_others = cx
        .peers
        .view()
        .latest()
        .filter(|(peer, _)| *peer != cx.config().me)
        .flat_map(|(peer, peer_state)| conflicts_with(cx, peer, peer_state));
    own.into_iter()
        .flatten()
        .chain(with_others)
        .chain(unserved_claims(cx))
        .collect()
}

fn other_range(cx: &Context) -> Option<String> {
    let (range, wanted) = (cx.state().range, cx.config().range.trunc());
    (range != wanted).then(|| {
        format!(
            "IPALLOC_RANGE was changed from {range} to {wanted} while addresses were in use, \
                 so the old range still applies: remove the containers or run `weave reset`, \
                 then restart the daemon"
        )
    })
}

fn conflicts_with(cx: &Context, peer: PeerId, peer_state: &PeerRingState) -> Vec<String> {
    match cx.state().ring() {
        Some((ring_id, _)) if ring_id != peer_state.ring_id => {
            vec![other_ring(cx, peer_state)]
        }
        Some((_, epoch)) if epoch == peer_state.epoch => {
            let overlap = overlap(cx, peer, peer_state).into_iter();
            overlap.chain(duplicate_uses(cx, peer_state)).collect()
        }
        _ => Vec::new(),
    }
}

fn other_ring(cx: &Context, peer_state: &PeerRingState) -> String {
    if peer_state.range == cx.state().range {
        format!(
            "{} belongs to a different ring for {}: the two rings were bootstrapped \
                 separately; run `weave reset` on all hosts of one of them",
            peer_state.nickname, peer_state.range
        )
    } else {
        format!(
            "{} allocates from {}, but this host allocates from {}: give all hosts the same \
                 IPALLOC_RANGE",
            peer_state.nickname,
            peer_state.range,
            cx.state().range
        )
    }
}

fn overlap(cx: &Context, peer: PeerId, peer_state: &PeerRingState) -> Option<String> {
    // The peer's last ring state predates a transfer to this host, so it still lists that
    // range.
    if cx.state().taken.get(&peer) >= Some(&peer_state.next_transfer) {
        return None;
    }
    let (ring_subnet, range) =
        peer_state
            .owned_ranges
            .iter()
            .find_map(|(ring_subnet, ranges)| {
                let mine = cx.state().owned(ring_subnet);
                let range = ranges.iter().find_map(|range| mine.within(*range).next())?;
                Some((ring_subnet, range))
            })?;
    Some(format!(
        "{} and this host both own {} to {}: run `weave reset` on one of them",
        peer_state.nickname,
        address(ring_subnet, range.first),
        address(ring_subnet, range.last),
    ))
}

/// Describes owned addresses that are in use both here and on the given peer.
fn duplicate_uses(cx: &Context, peer_state: &PeerRingState) -> impl Iterator<Item = String> {
    peer_state.held.iter().filter_map(|held| {
        let key = (held.ring_subnet, held.address);
        let mut holders = cx.state().holders(&key).iter();
        let holder = holders.find(|holder| !(held.global && holder.is_global()))?;
        cx.state().owns(&key).then(|| {
            format!(
                "{} is used by {holder} on this host and by a container on {}: restart one \
                     of them",
                address(&held.ring_subnet, held.address),
                peer_state.nickname
            )
        })
    })
}

/// Describes addresses that local containers use but other peers own. The owners may have
/// allocated them as well.
fn unserved_claims(cx: &Context) -> impl Iterator<Item = String> {
    let by_container = cx.state().held().filter(|held| !held.global);
    by_container.filter_map(|held| {
        let ring_id = cx.state().ring_id()?;
        let range = Range::new(held.address, held.address);
        let owners = cx.peers.view().owners(ring_id, &held.ring_subnet, range);
        let &(owner, _) = owners.first()?;
        Some(format!(
            "{} is used by a container on this host but is owned by {}, which has not \
                 transferred it: run `weave status` there, and restart one of the two containers \
                 if the address is in use on both hosts",
            address(&held.ring_subnet, held.address),
            cx.peers.name(owner)
        ))
    })
}

fn space_status(cx: &Context, net: &IpNet) -> SpaceStatus {
    let all = Range::of_net(net).len();
    let share = |addresses| per_mille(addresses, all);
    let own = cx.state().owned(net);
    let mut total = own.clone().into_owned();
    let mut peers = vec![PeerShare {
        peer: cx.config().me,
        nickname: cx.config().nickname.clone(),
        reachable: true,
        addresses: own.len(),
        share: share(own.len()),
        active: cx.state().count_used(net),
    }];
    for (peer, peer_state) in cx.members() {
        let owned = peer_state.owned(net);
        total.extend(owned.iter());
        peers.push(PeerShare {
            peer,
            nickname: peer_state.nickname.to_string(),
            reachable: cx.peers.is_reachable(peer),
            addresses: owned.len(),
            share: share(owned.len()),
            active: peer_state.used.get(net).copied().unwrap_or_default(),
        });
    }
    peers.sort_by_key(|peer| std::cmp::Reverse(peer.addresses));
    let unreachable = peers.iter().filter(|peer| !peer.reachable);
    SpaceStatus {
        subnet: *net,
        unreachable: unreachable.map(|peer| peer.addresses).sum(),
        unaccounted: match cx.state().ring_info {
            Some(_) => all.saturating_sub(total.len()),
            None => 0,
        },
        peers,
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
