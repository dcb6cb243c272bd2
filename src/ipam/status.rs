//! What the allocator says of itself.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::allocator::Core;
use super::range::{Range, address};
use super::ring::Part;
use super::{Config, Init};
use crate::config::TAKEOVER_AFTER;
use crate::gather::Gather;
use crate::types::PeerId;

/// The state of address allocation on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamStatus {
    /// `idle`, `awaiting consensus`, `ready`, `cut off`, `no space on the disk`.
    pub state: String,
    /// Why it is in this state, for people.
    pub reason: String,
    /// The allocator's range.
    pub range: IpNet,
    /// The subnet of networks that name none.
    pub default_subnet: IpNet,
    /// The name of the ring, once it was born.
    pub ring: Option<String>,
    /// The main range and every other subnet from which somebody allocates.
    pub spaces: Vec<SpaceStatus>,
    /// Requests that wait, by kind.
    pub pending: BTreeMap<String, usize>,
    /// What an operator should know and do something about.
    pub conflicts: Vec<String>,
}

/// The state of one subnet from which addresses are allocated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceStatus {
    /// The subnet.
    pub subnet: IpNet,
    /// The peers of the subnet, the ones with most addresses first.
    pub peers: Vec<PeerShare>,
    /// How many addresses belong to peers that cannot be reached.
    pub unreachable: u128,
    /// How many addresses belong to nobody that is known.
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
    /// What part of the subnet that is, in thousandths.
    pub share: u32,
    /// How many of them are in use; of other peers, as they last said.
    pub active: u64,
}

impl Core {
    /// The state of the allocator.
    pub fn status(&self) -> IpamStatus {
        let (state, mut reason) = self.summary();
        if matches!(state, "idle" | "ready") && !self.is_used() {
            reason += "; none is in use: networks take them only if created with --ipam-driver";
        }
        let mut spaces: Vec<IpNet> = vec![self.state.range];
        if self.state.born.is_some() {
            let known = self.state.spaces.keys().copied();
            let others = self
                .members()
                .flat_map(|(_, part)| part.spaces.keys().copied());
            let all: BTreeSet<IpNet> = known.chain(others).gather();
            spaces.extend(all.into_iter().filter(|net| *net != self.state.range));
        }
        IpamStatus {
            state: state.to_owned(),
            reason,
            range: self.state.range,
            default_subnet: self.config.default_subnet,
            ring: self.lineage().map(|lineage| lineage.to_string()),
            spaces: spaces.iter().map(|net| self.space_status(net)).collect(),
            pending: self.pending_counts(),
            conflicts: self.conflicts(),
        }
    }

    fn conflicts(&self) -> Vec<String> {
        let own = [self.other_range(), self.removal.clone()];
        let others = self.view.latest();
        let others = others.filter(|(peer, _)| *peer != self.config.me);
        let with_others = others.flat_map(|(peer, part)| self.conflicts_with(peer, part));
        let own = own.into_iter().flatten();
        own.chain(with_others)
            .chain(self.held_of_others())
            .collect()
    }

    fn other_range(&self) -> Option<String> {
        let (range, wanted) = (self.state.range, self.config.range.trunc());
        (range != wanted).then(|| {
            format!(
                "IPALLOC_RANGE was changed from {range} to {wanted} while addresses were in use: the old range is kept; \
                 remove the containers, or run `weave reset`, and restart the daemon"
            )
        })
    }

    fn conflicts_with(&self, peer: PeerId, part: &Part) -> Vec<String> {
        match self.ring() {
            Some((lineage, _)) if lineage != part.lineage => vec![self.other_ring(part)],
            Some((_, epoch)) if epoch == part.epoch => {
                let overlap = self.overlap(peer, part).into_iter();
                overlap.chain(self.used_twice(part)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn other_ring(&self, part: &Part) -> String {
        if part.range == self.state.range {
            format!(
                "{} is in another ring over {}: the two were born apart; run `weave reset` on the \
                 hosts of one of them",
                part.nickname, part.range
            )
        } else {
            format!(
                "{} allocates from {}, this host from {}: give all hosts the same IPALLOC_RANGE",
                part.nickname, part.range, self.state.range
            )
        }
    }

    fn overlap(&self, peer: PeerId, part: &Part) -> Option<String> {
        // What it has given to this host since is still in its last part.
        if self.state.taken.get(&peer) >= Some(&part.next_gift) {
            return None;
        }
        let (universe, range) = part.spaces.iter().find_map(|(universe, ranges)| {
            let mine = self.state.owned(universe);
            let range = ranges.iter().find_map(|range| mine.within(*range).next())?;
            Some((universe, range))
        })?;
        Some(format!(
            "{} and this host both own {} to {}: run `weave reset` on one of them",
            part.nickname,
            address(universe, range.first),
            address(universe, range.last),
        ))
    }

    /// Addresses of this host that containers here and on another host use.
    fn used_twice(&self, part: &Part) -> impl Iterator<Item = String> {
        part.held.iter().filter_map(|held| {
            let place = (held.universe, held.address);
            let mut holders = self.state.holders(&place).iter();
            let holder = holders.find(|holder| !(held.global && holder.is_global()))?;
            self.state.owns(&place).then(|| {
                format!(
                    "{} is used by {holder} on this host and by a container on {}: restart one of the two",
                    address(&held.universe, held.address),
                    part.nickname
                )
            })
        })
    }

    /// Addresses that containers here use and that belong to others, who may have given them to
    /// containers of their own.
    fn held_of_others(&self) -> impl Iterator<Item = String> {
        let by_container = self.state.held().filter(|held| !held.global);
        by_container.filter_map(|held| {
            let lineage = self.lineage()?;
            let range = Range::new(held.address, held.address);
            let owners = self.view.owners(lineage, &held.universe, range);
            let owner = owners.first().copied();
            let (owner, _) = owner?;
            Some(format!(
                "{} is used by a container on this host and belongs to {}, who has not handed it \
                 over: see its status, and restart one of the two containers if it is used there",
                address(&held.universe, held.address),
                self.name(owner)
            ))
        })
    }

    /// Whether any host has handed an address out, or waits for one.
    fn is_used(&self) -> bool {
        let mut parts = self.members().map(|(_, part)| part);
        let is_used_here = !self.pending.is_empty() || self.state.active() > 0;
        is_used_here || parts.any(|part| part.used.values().any(|used| *used > 0))
    }

    fn summary(&self) -> (&'static str, String) {
        if let Some(error) = &self.store_error {
            return (
                "no space on the disk",
                format!("nothing new is handed out: {error}"),
            );
        }
        if self.state.born.is_none() {
            let state = if self.pending.is_empty() {
                "idle"
            } else {
                "awaiting consensus"
            };
            return (state, self.why_unborn());
        }
        if self.is_fenced() {
            return ("cut off", self.why_fenced());
        }
        let owned = self.state.owned(&self.state.range).len();
        (
            "ready",
            format!("{owned} addresses of {} are this host's", self.state.range),
        )
    }

    pub(super) fn why_fenced(&self) -> String {
        let cause = match self.since_majority() {
            Some(_) => "this host was cut off from most of its peers for so long that",
            None => {
                "this host is cut off from most of its peers, and does not know for how long it was off, as \
                 its clock may be wrong:"
            }
        };
        format!(
            "{cause} they may have taken its addresses over. Connect it again; `weave rmpeer` is for peers that \
             are gone for good"
        )
    }

    pub(super) fn why_unborn(&self) -> String {
        match &self.config.init {
            Init::Seed(names) => format!(
                "listening for a former life of this host before it takes its slot of seed {}",
                names.join(",")
            ),
            Init::Observer => {
                "waiting for the peers that are not observers to agree on the ring".to_owned()
            }
            Init::Consensus { expected: 1 } if self.birth.electors().len() == 1 => {
                "no address was needed yet".to_owned()
            }
            Init::Consensus { expected } => {
                let electors = self.birth.electors();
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
                    self.birth.quorum(),
                    electors.len(),
                    names.join(", ")
                );
                for (peer, range) in self.birth.electors_with_other_range() {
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
        let share = |addresses: u128| {
            // Thousandths of a part fit.
            (addresses / (all / 1000).max(1)).min(1000) as u32
        };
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
        for (peer, part) in self.members() {
            let owned = part.owned(net);
            total.extend(owned.iter());
            peers.push(PeerShare {
                peer,
                nickname: part.nickname.to_string(),
                reachable: self.reachable.contains(&peer),
                addresses: owned.len(),
                share: share(owned.len()),
                active: part.used.get(net).copied().unwrap_or_default(),
            });
        }
        peers.sort_by_key(|peer| std::cmp::Reverse(peer.addresses));
        let unreachable = peers.iter().filter(|peer| !peer.reachable);
        SpaceStatus {
            subnet: *net,
            unreachable: unreachable.map(|peer| peer.addresses).sum(),
            unaccounted: match self.state.born {
                Some(_) => all.saturating_sub(total.len()),
                None => 0,
            },
            peers,
        }
    }
}

impl Config {
    /// Settings for a peer with this name, with the defaults of everything else.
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
