//! A per-segment index of the addresses on other hosts.
//!
//! The index makes the cost of an update independent of the total number of endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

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
    /// Number of endpoints for each address, owner and claim number.
    endpoints: BTreeMap<(Address, PeerId, u64), usize>,
    /// The claim number for each learned MAC address and peer.
    learned: BTreeMap<(Mac, PeerId), u64>,
    /// Number of endpoints per peer.
    peers: BTreeMap<PeerId, usize>,
}

impl RemoteIndex {
    /// Returns the peers that have endpoints on the segment.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerId> {
        self.peers.keys().copied()
    }

    /// Returns the total number of endpoints.
    pub(super) fn count(&self) -> usize {
        self.peers.values().sum()
    }

    /// Returns whether `peer` has endpoints on the segment.
    pub(super) fn has(&self, peer: PeerId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns the peers that have an endpoint with `address`, and their claim numbers.
    pub(super) fn holders(&self, address: Address) -> impl Iterator<Item = (PeerId, u64)> {
        let first = (address, MIN_PEER, 0);
        let holders = self.endpoints.range(first..=(address, MAX_PEER, u64::MAX));
        holders.map(|((_, peer, claim), _)| (*peer, *claim))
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
            *self.endpoints.entry(key).or_default() += 1;
        }
        *self.peers.entry(owner).or_default() += 1;
    }

    fn remove(&mut self, owner: PeerId, record: &EndpointRecord) {
        for address in addresses_of(record) {
            decrement(&mut self.endpoints, &(address, owner, record.claim));
        }
        decrement(&mut self.peers, &owner);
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

fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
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
