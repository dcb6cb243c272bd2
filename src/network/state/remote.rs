//! A per-segment index of the addresses on other hosts.
//!
//! The index makes the cost of an update independent of the total number of endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::{NetworkState, describe_holder};
use crate::common::types::{Mac, PeerId, SegmentId};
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
    /// For each address, owner and claim number: the number of endpoints, and the MAC address of
    /// the latest one.
    endpoints: BTreeMap<(Address, PeerId, u64), (u32, Mac)>,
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

    /// Returns the total number of endpoints.
    pub(super) fn count(&self) -> usize {
        self.peers.values().map(|count| *count as usize).sum()
    }

    /// Returns whether `peer` has endpoints on the segment.
    pub(super) fn has(&self, peer: PeerId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns the peers that have an endpoint with `address`, and their claim numbers.
    pub(super) fn holders(&self, address: Address) -> impl Iterator<Item = (PeerId, u64)> {
        let holders = self.endpoints.range(claims_to(address));
        holders.map(|((_, peer, claim), _)| (*peer, *claim))
    }

    /// Returns the MAC address for each claim to `address`, or `None` if endpoints share the claim.
    pub(super) fn owners(&self, address: IpAddr) -> impl Iterator<Item = Option<Mac>> {
        let holders = self.endpoints.range(claims_to(Address::Ip(address)));
        holders.map(|(_, (count, mac))| (*count == 1).then_some(*mac))
    }

    /// Returns the IP addresses of all endpoints.
    pub(super) fn ip_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.endpoints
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

    fn add(&mut self, owner: PeerId, record: &EndpointRecord) {
        for address in addresses_of(record) {
            let key = (address, owner, record.claim);
            let (count, mac) = self.endpoints.entry(key).or_insert((0, record.mac));
            (*count, *mac) = (*count + 1, record.mac);
        }
        *self.peers.entry(owner).or_default() += 1;
    }

    fn remove(&mut self, owner: PeerId, record: &EndpointRecord) {
        for address in addresses_of(record) {
            decrement(
                &mut self.endpoints,
                &(address, owner, record.claim),
                |(count, _)| count,
            );
        }
        decrement(&mut self.peers, &owner, |count| count);
    }

    /// Replaces a peer's learned addresses and returns those that changed.
    fn set_learned(&mut self, owner: PeerId, learned: &BTreeMap<Mac, u64>) -> BTreeSet<Mac> {
        let gone = |(mac, peer): &(Mac, PeerId), claim: &mut u64| {
            *peer == owner && learned.get(mac) != Some(claim)
        };
        let mut changed: BTreeSet<_> = self
            .learned
            .extract_if(.., gone)
            .map(|((mac, _), _)| mac)
            .collect();
        for (mac, claim) in learned {
            if self.learned.insert((*mac, owner), *claim).is_none() {
                changed.insert(*mac);
            }
        }
        changed
    }
}

/// Bounds for range queries over all peers.
const MIN_PEER: PeerId = PeerId::from_bytes([0; 16]);
const MAX_PEER: PeerId = PeerId::from_bytes([0xff; 16]);

/// Returns the IP and MAC addresses of an endpoint.
fn addresses_of(record: &EndpointRecord) -> impl Iterator<Item = Address> {
    let ips = record.addresses().into_iter().map(Address::Ip);
    ips.chain([Address::Mac(record.mac)])
}

fn claims_to(address: Address) -> RangeInclusive<(Address, PeerId, u64)> {
    (address, MIN_PEER, 0)..=(address, MAX_PEER, u64::MAX)
}

/// Decrements the count in an entry, and removes the entry at zero.
fn decrement<K: Ord, V>(counts: &mut BTreeMap<K, V>, key: &K, count_of: fn(&mut V) -> &mut u32) {
    if let Some(count) = counts.get_mut(key).map(count_of) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

impl NetworkState {
    /// Returns the endpoints on reachable peers that use `address` on a segment, each as a
    /// description, a host name and the record.
    pub(super) fn holders<'a>(
        &'a self,
        name: &'a SegmentId,
        address: Address,
    ) -> impl Iterator<Item = (String, &'a str, &'a EndpointRecord)> {
        let owners: BTreeSet<_> = self
            .remote
            .get(name)
            .into_iter()
            .flat_map(|all| all.holders(address))
            .map(|(peer, _)| peer)
            .collect();
        let peers = owners.into_iter().filter_map(|peer| self.peers.get(&peer));
        peers.filter(|peer| peer.reachable).flat_map(move |peer| {
            let host = peer.segments.get(name).map_or("?", |known| &known.host);
            let has_it = move |record: &EndpointRecord| {
                record.segment == *name && addresses_of(record).any(|one| one == address)
            };
            let endpoints = peer
                .endpoints
                .iter()
                .filter(move |(_, record)| has_it(record));
            endpoints.map(move |(id, record)| {
                (
                    describe_holder(id, record.container.as_ref()),
                    host,
                    &**record,
                )
            })
        })
    }

    /// Adds or updates a remote endpoint, or removes it if `record` is `None`.
    pub(super) fn set_remote_endpoint(
        &mut self,
        owner: PeerId,
        id: &[u8],
        record: Option<EndpointRecord>,
    ) {
        let peer = self.peers.entry(owner).or_default();
        if peer.endpoints.get(id).map(Box::as_ref) == record.as_ref() {
            return;
        }
        let before = peer.endpoints.remove(id);
        if let Some(mut record) = record {
            // Share one allocation of the segment ID among all its endpoints.
            if let Some((name, _)) = self.remote.get_key_value(&record.segment) {
                record.segment = name.clone();
            }
            self.update_remote_index(owner, &record, RemoteIndex::add);
            let peer = self.peers.entry(owner).or_default();
            peer.endpoints.insert(id.into(), Box::new(record));
        }
        // Remove the old record last. Otherwise a peer with a single endpoint would briefly have
        // none, which would trigger a recomputation of all next hops.
        if let Some(before) = before {
            self.update_remote_index(owner, &before, RemoteIndex::remove);
        }
    }

    fn update_remote_index(
        &mut self,
        owner: PeerId,
        record: &EndpointRecord,
        change: fn(&mut RemoteIndex, PeerId, &EndpointRecord),
    ) {
        let is_other_peer = self.with_remote_index(&record.segment, |remote| {
            let had = remote.has(owner);
            change(remote, owner, record);
            had != remote.has(owner)
        });
        self.forwarding_changed(&record.segment, is_other_peer, [record.mac]);
        self.owners_changed(record);
    }

    /// Replaces the addresses that a peer has learned on a segment.
    pub(super) fn set_remote_learned(
        &mut self,
        owner: PeerId,
        name: &SegmentId,
        learned: &BTreeMap<Mac, u64>,
    ) {
        let changed = self.with_remote_index(name, |remote| remote.set_learned(owner, learned));
        self.forwarding_changed(name, false, changed);
    }

    /// Removes a peer's endpoints and learned addresses from all segments.
    pub(super) fn remove_remote_peer(&mut self, owner: PeerId) {
        let peer = self.peers.get_mut(&owner);
        let endpoints = peer.map(|peer| std::mem::take(&mut peer.endpoints));
        for record in endpoints.unwrap_or_default().into_values() {
            self.update_remote_index(owner, &record, RemoteIndex::remove);
        }
        let names: Vec<_> = self.remote.keys().cloned().collect();
        for name in names {
            self.set_remote_learned(owner, &name, &BTreeMap::new());
        }
    }

    fn with_remote_index<T>(
        &mut self,
        name: &SegmentId,
        change: impl FnOnce(&mut RemoteIndex) -> T,
    ) -> T {
        let remote = self.remote.entry(name.clone()).or_default();
        let result = change(remote);
        if remote.peers.is_empty() && remote.learned.is_empty() {
            self.remote.remove(name);
        }
        result
    }
}
