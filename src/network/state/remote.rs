//! A per-segment index of the addresses on other hosts.
//!
//! The index makes the cost of an update independent of the total number of endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::common::types::{Mac, PeerId};
use crate::network::record::EndpointRecord;

/// Bounds for range queries over all peers.
const MIN_PEER: PeerId = PeerId::from_bytes([0; 16]);
const MAX_PEER: PeerId = PeerId::from_bytes([0xff; 16]);

/// An address of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Address {
    Mac(Mac),
    Ip(IpAddr),
}

/// The remote addresses on one segment.
#[derive(Debug, Default)]
pub(super) struct RemoteIndex {
    /// The endpoints behind each address, owner and claim number.
    claims: BTreeMap<(Address, PeerId, u64), Claimants>,
    /// The claim number for each learned MAC address and peer.
    learned: BTreeMap<(Mac, PeerId), u64>,
    /// Number of endpoints per peer.
    peers: BTreeMap<PeerId, u32>,
}

/// The endpoints of one peer that claim an address with the same number. Usually there is one.
#[derive(Debug)]
struct Claimants {
    count: u32,
    /// The MAC address of the one that was added last.
    mac: Mac,
}

impl RemoteIndex {
    pub(super) const fn new() -> Self {
        Self {
            claims: BTreeMap::new(),
            learned: BTreeMap::new(),
            peers: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.learned.is_empty()
    }

    /// Returns the peers that have endpoints on the segment.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerId> {
        self.peers.keys().copied()
    }

    pub(super) fn endpoint_count(&self) -> usize {
        self.peers.values().map(|count| *count as usize).sum()
    }

    /// Returns whether `peer` has endpoints on the segment.
    pub(super) fn has_peer(&self, peer: PeerId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns whether an endpoint has `mac`.
    pub(super) fn has_mac(&self, mac: Mac) -> bool {
        self.claims(Address::Mac(mac)).next().is_some()
    }

    /// Returns the peers that have an endpoint with `address`, and their claim numbers.
    pub(super) fn claims(&self, address: Address) -> impl Iterator<Item = (PeerId, u64)> {
        let claims = self.claims.range(claims_to(address));
        claims.map(|((_, peer, claim), _)| (*peer, *claim))
    }

    /// Returns the MAC address for each claim to `address`, or `None` if endpoints share the claim.
    pub(super) fn owners(&self, address: IpAddr) -> impl Iterator<Item = Option<Mac>> {
        let claims = self.claims.range(claims_to(Address::Ip(address)));
        claims.map(|(_, claimants)| (claimants.count == 1).then_some(claimants.mac))
    }

    /// Returns the IP addresses of all endpoints.
    pub(super) fn ip_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.claims
            .keys()
            .filter_map(|(address, ..)| match address {
                Address::Ip(ip) => Some(*ip),
                Address::Mac(_) => None,
            })
    }

    /// Returns the peers that have learned `mac`, and their claim numbers.
    pub(super) fn learners(&self, mac: Mac) -> impl Iterator<Item = (PeerId, u64)> {
        let learners = self.learned.range((mac, MIN_PEER)..=(mac, MAX_PEER));
        learners.map(|((_, peer), claim)| (*peer, *claim))
    }

    /// Returns every learned address with the peer that learned it.
    pub(super) fn learned(&self) -> impl Iterator<Item = (Mac, PeerId)> {
        self.learned.keys().copied()
    }

    /// Adds an endpoint, and returns whether it is the first of its peer.
    pub(super) fn add(&mut self, owner: PeerId, record: &EndpointRecord) -> bool {
        let mac = record.mac;
        for address in addresses_of(record) {
            let key = (address, owner, record.claim);
            let claimants = self
                .claims
                .entry(key)
                .or_insert(Claimants { count: 0, mac });
            claimants.count += 1;
            claimants.mac = mac;
        }

        let endpoints = self.peers.entry(owner).or_default();
        *endpoints += 1;
        *endpoints == 1
    }

    /// Removes an endpoint that has been added, and returns whether it was the last of its peer.
    pub(super) fn remove(&mut self, owner: PeerId, record: &EndpointRecord) -> bool {
        debug_assert!(self.has_peer(owner), "the endpoint was never added");

        for address in addresses_of(record) {
            let key = (address, owner, record.claim);
            match self.claims.get_mut(&key) {
                Some(claimants) if claimants.count > 1 => claimants.count -= 1,
                _ => {
                    self.claims.remove(&key);
                }
            }
        }

        match self.peers.get_mut(&owner) {
            Some(endpoints) if *endpoints > 1 => {
                *endpoints -= 1;
                false
            }
            _ => self.peers.remove(&owner).is_some(),
        }
    }

    /// Replaces a peer's learned addresses and returns those that changed.
    pub(super) fn set_learned(
        &mut self,
        owner: PeerId,
        learned: &BTreeMap<Mac, u64>,
    ) -> BTreeSet<Mac> {
        let mut changed = BTreeSet::new();

        self.learned.retain(|(mac, peer), claim| {
            let is_outdated = *peer == owner && learned.get(mac) != Some(claim);
            if is_outdated {
                changed.insert(*mac);
            }
            !is_outdated
        });

        for (mac, claim) in learned {
            if self.learned.insert((*mac, owner), *claim).is_none() {
                changed.insert(*mac);
            }
        }
        changed
    }
}

/// Returns the IP and MAC addresses of an endpoint.
pub(super) fn addresses_of(record: &EndpointRecord) -> impl Iterator<Item = Address> {
    let ips = record.addresses().into_iter().map(Address::Ip);
    ips.chain([Address::Mac(record.mac)])
}

fn claims_to(address: Address) -> RangeInclusive<(Address, PeerId, u64)> {
    (address, MIN_PEER, 0)..=(address, MAX_PEER, u64::MAX)
}
