//! A per-segment index of the addresses on other hosts.
//!
//! The index makes the cost of an update independent of the total number of endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::claims::{Claims, MAX_PEER, MIN_PEER};
use crate::common::types::{Mac, PeerId};
use crate::network::record::EndpointRecord;

/// An address of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Address {
    Mac(Mac),
    Ip(IpAddr),
}

/// The remote addresses on one segment.
#[derive(Debug, Default)]
pub(super) struct RemoteIndex {
    /// The addresses of endpoints. Those for IP also give the endpoint's MAC address.
    macs: Claims<Mac, ()>,
    ipv4: Claims<Ipv4Addr, Mac>,
    ipv6: Claims<Ipv6Addr, Mac>,
    /// The claim number for each learned MAC address and peer.
    learned: BTreeMap<(Mac, PeerId), u64>,
    /// Number of endpoints per peer.
    peers: BTreeMap<PeerId, u32>,
}

impl RemoteIndex {
    pub(super) const fn new() -> Self {
        Self {
            macs: Claims::new(),
            ipv4: Claims::new(),
            ipv6: Claims::new(),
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
        self.macs.to(mac).next().is_some()
    }

    /// Returns the peers that have an endpoint with `address`, and their claim numbers.
    pub(super) fn claims(&self, address: Address) -> Vec<(PeerId, u64)> {
        match address {
            Address::Mac(mac) => self.macs.to(mac).collect(),
            Address::Ip(IpAddr::V4(ip)) => self.ipv4.to(ip).collect(),
            Address::Ip(IpAddr::V6(ip)) => self.ipv6.to(ip).collect(),
        }
    }

    /// Returns the MAC address for each claim to `address`, or `None` if endpoints share the claim.
    pub(super) fn owners(&self, address: IpAddr) -> Vec<Option<Mac>> {
        match address {
            IpAddr::V4(ip) => self.ipv4.values(ip).collect(),
            IpAddr::V6(ip) => self.ipv6.values(ip).collect(),
        }
    }

    /// Returns the IP addresses of all endpoints.
    pub(super) fn ip_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let ipv4 = self.ipv4.addresses().map(IpAddr::V4);
        ipv4.chain(self.ipv6.addresses().map(IpAddr::V6))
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
        self.macs.add(record.mac, owner, record.claim, ());
        if let Some(ip) = record.ipv4 {
            self.ipv4.add(ip, owner, record.claim, record.mac);
        }
        if let Some(ip) = record.ipv6 {
            self.ipv6.add(ip, owner, record.claim, record.mac);
        }

        let endpoints = self.peers.entry(owner).or_default();
        *endpoints += 1;
        *endpoints == 1
    }

    /// Removes an endpoint that has been added, and returns whether it was the last of its peer.
    pub(super) fn remove(&mut self, owner: PeerId, record: &EndpointRecord) -> bool {
        debug_assert!(self.has_peer(owner), "the endpoint was never added");

        self.macs.remove(record.mac, owner, record.claim);
        if let Some(ip) = record.ipv4 {
            self.ipv4.remove(ip, owner, record.claim);
        }
        if let Some(ip) = record.ipv6 {
            self.ipv6.remove(ip, owner, record.claim);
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
