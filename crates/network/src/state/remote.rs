//! An index of the addresses that other hosts have on one segment.
//!
//! The index makes the cost of an update independent of the total number of endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use weave_common::types::{Mac, PeerId};
use weave_mesh::Index;

use crate::record::EndpointRecord;

/// Bounds for range queries over all peers.
const MIN_PEER: PeerId = PeerId::from_bytes([0; 16]);
const MAX_PEER: PeerId = PeerId::from_bytes([0xff; 16]);

/// An address of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Address {
    Mac(Mac),
    Ip(IpAddr),
}

/// The remote addresses on a segment that this host has joined.
#[derive(Debug, Default)]
pub(super) struct RemoteIndex {
    /// The endpoints by [`Address`].
    pub(super) endpoints: Index,
    /// The endpoints' IPv4 addresses, which are counted too often to decode them each time.
    pub(super) ipv4: BTreeSet<Ipv4Addr>,
    /// The claim number for each learned MAC address and peer.
    learned: BTreeMap<(Mac, PeerId), u64>,
    /// Number of endpoints per peer.
    peers: BTreeMap<PeerId, u32>,
}

impl RemoteIndex {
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
    pub(super) fn add(&mut self, owner: PeerId, id: &[u8], record: &EndpointRecord<'_>) -> bool {
        for address in addresses_of(record) {
            self.endpoints.update(address, owner, id, true);
        }
        self.ipv4.extend(record.ipv4);

        let endpoints = self.peers.entry(owner).or_default();
        *endpoints += 1;
        *endpoints == 1
    }

    /// Removes an endpoint that has been added, and returns whether it was the last of its peer.
    /// Its address stays in [`ipv4`](Self::ipv4), because another endpoint may have it too.
    pub(super) fn remove(&mut self, owner: PeerId, id: &[u8], record: &EndpointRecord<'_>) -> bool {
        debug_assert!(self.has_peer(owner), "the endpoint was never added");
        for address in addresses_of(record) {
            self.endpoints.update(address, owner, id, false);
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
pub(super) fn addresses_of(record: &EndpointRecord<'_>) -> impl Iterator<Item = Address> + use<> {
    record
        .addresses()
        .map(Address::Ip)
        .chain([Address::Mac(record.mac)])
}
