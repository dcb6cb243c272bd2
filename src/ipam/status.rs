//! The allocator's status report, including conflicts that need an operator's attention.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::allocator::Allocator;
use super::range::{Range, address};
use super::ring::PeerRingState;
use super::{Config, Init};
use crate::common::types::PeerId;
use crate::config::TAKEOVER_AFTER;

/// The state of address allocation on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamStatus {
    /// One of `idle`, `awaiting consensus`, `ready`, `cut off` or `no space on the disk`.
    pub state: String,
    /// A human-readable explanation of `state`.
    pub reason: String,
    /// The main range (`IPALLOC_RANGE`).
    pub range: IpNet,
    /// The subnet of the default network.
    pub default_subnet: IpNet,
    /// The ring ID, once the ring has been bootstrapped.
    pub ring: Option<String>,
    /// The main range, followed by every other subnet from which any peer allocates.
    pub spaces: Vec<SpaceStatus>,
    /// Number of pending requests, by kind.
    pub pending: BTreeMap<String, usize>,
    /// Problems that need an operator's attention.
    pub conflicts: Vec<String>,
}

/// The state of one subnet from which addresses are allocated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceStatus {
    /// The subnet.
    pub subnet: IpNet,
    /// The peers' shares, largest first.
    pub peers: Vec<PeerShare>,
    /// Number of addresses owned by unreachable peers.
    pub unreachable: u128,
    /// Number of addresses with no known owner.
    pub unaccounted: u128,
}

/// The share of one peer in a subnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerShare {
    /// The peer.
    pub peer: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// Whether the peer is reachable; this host always is.
    pub reachable: bool,
    /// The number of addresses that the peer owns.
    pub addresses: u128,
    /// The peer's share of the subnet in thousandths (0 to 1000), rounded down.
    pub share: u32,
    /// Number of owned addresses in use. For other peers, this is the last published value.
    pub active: u64,
}

impl Allocator {
    /// Returns the allocator's status.
    pub fn status(&self) -> IpamStatus {
        let (state, mut reason) = self.summary();
        if matches!(state, "idle" | "ready") && !self.is_used() {
            reason += "; no addresses in use (only networks created with --ipam-driver use them)";
        }
        let mut spaces: Vec<IpNet> = vec![self.state.range];
        if self.state.ring_info.is_some() {
            let known = self.state.owned_ranges.keys().copied();
            let others = self
                .members()
                .flat_map(|(_, peer_state)| peer_state.owned_ranges.keys().copied());
            let all: BTreeSet<IpNet> = known.chain(others).collect();
            spaces.extend(all.into_iter().filter(|net| *net != self.state.range));
        }
        IpamStatus {
            state: state.to_owned(),
            reason,
            range: self.state.range,
            default_subnet: self.config.default_subnet,
            ring: self.ring_id().map(|ring_id| ring_id.to_string()),
            spaces: spaces.iter().map(|net| self.space_status(net)).collect(),
            pending: self.pending_counts(),
            conflicts: self.conflicts(),
        }
    }

    fn conflicts(&self) -> Vec<String> {
        let own = [self.other_range(), self.removal.clone()];
        let with_others = self
            .view
            .latest()
            .filter(|(peer, _)| *peer != self.config.me)
            .flat_map(|(peer, peer_state)| self.conflicts_with(peer, peer_state));
        own.into_iter()
            .flatten()
            .chain(with_others)
            .chain(self.unserved_claims())
            .collect()
    }

    fn other_range(&self) -> Option<String> {
        let (range, wanted) = (self.state.range, self.config.range.trunc());
        (range != wanted).then(|| {
            format!(
                "IPALLOC_RANGE was changed from {range} to {wanted} while addresses were in use, \
                 so the old range still applies: remove the containers or run `weave reset`, \
                 then restart the daemon"
            )
        })
    }

    fn conflicts_with(&self, peer: PeerId, peer_state: &PeerRingState) -> Vec<String> {
        match self.ring() {
            Some((ring_id, _)) if ring_id != peer_state.ring_id => {
                vec![self.other_ring(peer_state)]
            }
            Some((_, epoch)) if epoch == peer_state.epoch => {
                let overlap = self.overlap(peer, peer_state).into_iter();
                overlap.chain(self.duplicate_uses(peer_state)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn other_ring(&self, peer_state: &PeerRingState) -> String {
        if peer_state.range == self.state.range {
            format!(
                "{} belongs to a different ring for {}: the two rings were bootstrapped \
                 separately; run `weave reset` on all hosts of one of them",
                peer_state.nickname, peer_state.range
            )
        } else {
            format!(
                "{} allocates from {}, but this host allocates from {}: give all hosts the same \
                 IPALLOC_RANGE",
                peer_state.nickname, peer_state.range, self.state.range
            )
        }
    }

    fn overlap(&self, peer: PeerId, peer_state: &PeerRingState) -> Option<String> {
        // The peer's last ring state predates a transfer to this host, so it still lists that
        // range.
        if self.state.taken.get(&peer) >= Some(&peer_state.next_transfer) {
            return None;
        }
        let (ring_subnet, range) =
            peer_state
                .owned_ranges
                .iter()
                .find_map(|(ring_subnet, ranges)| {
                    let mine = self.state.owned(ring_subnet);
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
    fn duplicate_uses(&self, peer_state: &PeerRingState) -> impl Iterator<Item = String> {
        peer_state.held.iter().filter_map(|held| {
            let key = (held.ring_subnet, held.address);
            let mut holders = self.state.holders(&key).iter();
            let holder = holders.find(|holder| !(held.global && holder.is_global()))?;
            self.state.owns(&key).then(|| {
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
    fn unserved_claims(&self) -> impl Iterator<Item = String> {
        let by_container = self.state.held().filter(|held| !held.global);
        by_container.filter_map(|held| {
            let ring_id = self.ring_id()?;
            let range = Range::new(held.address, held.address);
            let owners = self.view.owners(ring_id, &held.ring_subnet, range);
            let &(owner, _) = owners.first()?;
            Some(format!(
                "{} is used by a container on this host but is owned by {}, which has not \
                 transferred it: run `weave status` there, and restart one of the two containers \
                 if the address is in use on both hosts",
                address(&held.ring_subnet, held.address),
                self.name(owner)
            ))
        })
    }

    /// Returns whether any host has allocated an address, or a request is pending on this one.
    fn is_used(&self) -> bool {
        let mut peer_states = self.members().map(|(_, peer_state)| peer_state);
        let is_used_here = !self.pending.is_empty() || self.state.active() > 0;
        is_used_here || peer_states.any(|peer_state| peer_state.used.values().any(|used| *used > 0))
    }

    fn summary(&self) -> (&'static str, String) {
        if let Some(error) = &self.store_error {
            return (
                "no space on the disk",
                format!("failed to write the IPAM journal: {error}"),
            );
        }
        if self.state.ring_info.is_none() {
            let state = if self.pending.is_empty() {
                "idle"
            } else {
                "awaiting consensus"
            };
            return (state, self.bootstrap_reason());
        }
        if self.is_fenced() {
            return ("cut off", self.fencing_reason());
        }
        let owned = self.state.owned(&self.state.range).len();
        (
            "ready",
            format!("this host owns {owned} addresses of {}", self.state.range),
        )
    }

    pub(super) fn fencing_reason(&self) -> String {
        let cause = match self.since_majority() {
            Some(_) => "this host has been cut off from the majority of its peers for too long",
            None => {
                "this host is cut off from the majority of its peers and cannot determine how \
                 long it was down, because its clock may be wrong"
            }
        };
        format!(
            "{cause}, so its IP ranges may have been taken over. Reconnect it, or run \
             `weave rmpeer` for peers that were removed permanently"
        )
    }

    pub(super) fn bootstrap_reason(&self) -> String {
        match &self.config.init {
            Init::Seed(names) => format!(
                "checking for an earlier incarnation of this host before joining the ring with \
                 seed list {}",
                names.join(",")
            ),
            Init::Observer => {
                "this host is an observer, waiting for the voting peers to bootstrap the ring"
                    .to_owned()
            }
            Init::Consensus { expected: 1 } if self.paxos.electors().len() == 1 => {
                "no address has been requested yet".to_owned()
            }
            Init::Consensus { expected } => {
                let electors = self.paxos.electors();
                let names: Vec<String> = electors
                    .iter()
                    .map(|peer| {
                        if *peer == self.config.me {
                            self.config.nickname.clone()
                        } else {
                            self.name(*peer)
                        }
                    })
                    .collect();
                let mut reason = format!(
                    "waiting for {} of {expected} expected peers: {} known ({})",
                    self.paxos.quorum(),
                    electors.len(),
                    names.join(", ")
                );
                for (peer, range) in self.paxos.electors_with_other_range() {
                    reason += &format!(
                        "; {} uses IPALLOC_RANGE={range}: set the same range on all hosts",
                        self.name(peer)
                    );
                }
                reason
            }
        }
    }

    fn space_status(&self, net: &IpNet) -> SpaceStatus {
        let all = Range::of_net(net).len();
        let share = |addresses| per_mille(addresses, all);
        let own = self.state.owned(net);
        let mut total = own.clone().into_owned();
        let mut peers = vec![PeerShare {
            peer: self.config.me,
            nickname: self.config.nickname.clone(),
            reachable: true,
            addresses: own.len(),
            share: share(own.len()),
            active: self.state.count_used(net),
        }];
        for (peer, peer_state) in self.members() {
            let owned = peer_state.owned(net);
            total.extend(owned.iter());
            peers.push(PeerShare {
                peer,
                nickname: peer_state.nickname.to_string(),
                reachable: self.reachable.contains(&peer),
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
            unaccounted: match self.state.ring_info {
                Some(_) => all.saturating_sub(total.len()),
                None => 0,
            },
            peers,
        }
    }
}

impl Config {
    /// Creates a configuration with default values for all other settings.
    pub fn new(me: PeerId, nickname: impl Into<String>, range: IpNet) -> Self {
        Self {
            me,
            nickname: nickname.into(),
            range: range.trunc(),
            default_subnet: range.trunc(),
            init: Init::Consensus { expected: 1 },
            takeover_after: Some(TAKEOVER_AFTER),
        }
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
