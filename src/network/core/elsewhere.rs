//! What other hosts have on the segments, by address: a change costs what it concerns, however many endpoints there
//! are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Core, holder_of};
use crate::gather::Gather;
use crate::network::record::EndpointRecord;
use crate::types::{Mac, PeerId, SegmentId};

/// An address of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Address {
    Mac(Mac),
    Ip(IpAddr),
}

/// What other hosts have on one segment.
#[derive(Debug, Default)]
pub(super) struct Elsewhere {
    /// Who has which address, with the claim to it, and for how many endpoints.
    endpoints: BTreeMap<(Address, PeerId, u64), usize>,
    /// The addresses that containers use beside those of their endpoints, with the claims to them.
    learned: BTreeMap<(Mac, PeerId), u64>,
    /// How many endpoints each peer has.
    peers: BTreeMap<PeerId, usize>,
}

impl Elsewhere {
    /// The peers that have endpoints.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerId> {
        self.peers.keys().copied()
    }

    /// How many endpoints there are.
    pub(super) fn count(&self) -> usize {
        self.peers.values().sum()
    }

    /// Whether a peer has endpoints.
    pub(super) fn has(&self, peer: PeerId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// The peers whose endpoints have an address, with their claims to it.
    pub(super) fn holders(&self, address: Address) -> impl Iterator<Item = (PeerId, u64)> {
        let first = (address, FIRST, 0);
        let holders = self.endpoints.range(first..=(address, LAST, u64::MAX));
        holders.map(|((_, peer, claim), _)| (*peer, *claim))
    }

    /// The peers that have learned an address, with their claims to it.
    pub(super) fn learners(&self, mac: Mac) -> impl Iterator<Item = (PeerId, u64)> {
        let learners = self.learned.range((mac, FIRST)..=(mac, LAST));
        learners.map(|((_, peer), claim)| (*peer, *claim))
    }

    /// All addresses that peers have learned.
    pub(super) fn learned(&self) -> impl Iterator<Item = (Mac, PeerId)> {
        self.learned.keys().copied()
    }

    fn add(&mut self, owner: PeerId, record: &EndpointRecord) {
        for address in all_of(record) {
            let key = (address, owner, record.claim);
            *self.endpoints.entry(key).or_default() += 1;
        }
        *self.peers.entry(owner).or_default() += 1;
    }

    fn remove(&mut self, owner: PeerId, record: &EndpointRecord) {
        for address in all_of(record) {
            take_one(&mut self.endpoints, &(address, owner, record.claim));
        }
        take_one(&mut self.peers, &owner);
    }

    /// Sets the addresses that a peer has learned. Returns those for which that makes a difference.
    fn set_learned(&mut self, owner: PeerId, learned: &BTreeMap<Mac, u64>) -> BTreeSet<Mac> {
        let gone = |(mac, peer): &(Mac, PeerId), claim: &mut u64| {
            *peer == owner && learned.get(mac) != Some(claim)
        };
        let gone = self.learned.extract_if(.., gone);
        let mut changed: BTreeSet<_> = gone.map(|((mac, _), _)| mac).gather();
        for (mac, claim) in learned {
            if self.learned.insert((*mac, owner), *claim).is_none() {
                changed.insert(*mac);
            }
        }
        changed
    }
}

/// The first and the last peer in order.
const FIRST: PeerId = PeerId::from_bytes([0; 16]);
const LAST: PeerId = PeerId::from_bytes([0xff; 16]);

/// All addresses of an endpoint.
fn all_of(record: &EndpointRecord) -> impl Iterator<Item = Address> {
    let ips = record.addresses().into_iter().map(Address::Ip);
    ips.chain([Address::Mac(record.mac)])
}

fn take_one<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

impl Core {
    /// Which endpoints of other hosts that can be reached have an address on a segment: who that is, and the host's name.
    pub(super) fn holders<'a>(
        &'a self,
        name: &'a SegmentId,
        address: Address,
    ) -> impl Iterator<Item = (String, &'a str, &'a EndpointRecord)> {
        let elsewhere = self.elsewhere.get(name).into_iter();
        let holders = elsewhere.flat_map(|all| all.holders(address));
        let holders: BTreeSet<_> = holders.map(|(peer, _)| peer).gather();
        let holders = holders.into_iter().filter_map(|peer| self.peers.get(&peer));
        holders.filter(|peer| peer.reachable).flat_map(move |peer| {
            let host = peer.segments.get(name).map_or("?", |known| &known.host);
            let has_it = move |record: &EndpointRecord| {
                record.segment == *name && all_of(record).any(|one| one == address)
            };
            let endpoints = peer
                .endpoints
                .iter()
                .filter(move |(_, record)| has_it(record));
            endpoints.map(move |(id, record)| {
                (holder_of(id, record.container.as_ref()), host, &**record)
            })
        })
    }

    /// Takes note of an endpoint that a peer has, or has no more.
    pub(super) fn set_endpoint_elsewhere(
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
            // All endpoints of a segment share its name.
            if let Some((name, _)) = self.elsewhere.get_key_value(&record.segment) {
                record.segment = name.clone();
            }
            self.change_elsewhere(owner, &record, Elsewhere::add);
            let peer = self.peers.entry(owner).or_default();
            peer.endpoints.insert(id.into(), Box::new(record));
        }
        // Last: a peer whose only endpoint has changed never seems to have none, for which all ways are looked at.
        if let Some(before) = before {
            self.change_elsewhere(owner, &before, Elsewhere::remove);
        }
    }

    fn change_elsewhere(
        &mut self,
        owner: PeerId,
        record: &EndpointRecord,
        change: fn(&mut Elsewhere, PeerId, &EndpointRecord),
    ) {
        let is_other_peer = self.with_elsewhere(&record.segment, |elsewhere| {
            let had = elsewhere.has(owner);
            change(elsewhere, owner, record);
            had != elsewhere.has(owner)
        });
        self.forwarding_changed(&record.segment, is_other_peer, [record.mac]);
    }

    /// Takes note of all addresses that a peer has learned on a segment.
    pub(super) fn set_learned_elsewhere(
        &mut self,
        owner: PeerId,
        name: &SegmentId,
        learned: &BTreeMap<Mac, u64>,
    ) {
        let changed = self.with_elsewhere(name, |elsewhere| elsewhere.set_learned(owner, learned));
        self.forwarding_changed(name, false, changed);
    }

    /// Forgets what a peer has on all segments.
    pub(super) fn forget_elsewhere(&mut self, owner: PeerId) {
        let peer = self.peers.get_mut(&owner);
        let endpoints = peer.map(|peer| std::mem::take(&mut peer.endpoints));
        for record in endpoints.unwrap_or_default().into_values() {
            self.change_elsewhere(owner, &record, Elsewhere::remove);
        }
        let names: Vec<_> = self.elsewhere.keys().cloned().collect();
        for name in names {
            self.set_learned_elsewhere(owner, &name, &BTreeMap::new());
        }
    }

    fn with_elsewhere<T>(
        &mut self,
        name: &SegmentId,
        change: impl FnOnce(&mut Elsewhere) -> T,
    ) -> T {
        let elsewhere = self.elsewhere.entry(name.clone()).or_default();
        let result = change(elsewhere);
        if elsewhere.peers.is_empty() && elsewhere.learned.is_empty() {
            self.elsewhere.remove(name);
        }
        result
    }
}
