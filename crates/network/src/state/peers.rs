//! The records of the other peers, and the path to each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use weave_common::forwarding::Via;
use weave_common::types::{Mac, PeerId, SegmentId};
use weave_mesh::{Kind, Presence, Records};

use super::departed::Departed;
use super::endpoint::describe_endpoint;
use super::remote::{Address, RemoteIndex, addresses_of};
use crate::record::{EndpointRecord, LearnedRecord, Listeners, Record, SegmentRecord};
use crate::{EncryptionSettings, SelectedTransport, Transport};

/// The other peers, with an index of their addresses.
///
/// Their records are decoded only for the segments that this host has joined.
#[derive(Debug, Default)]
pub(super) struct Peers {
    peers: BTreeMap<PeerId, Peer>,
    joined: BTreeMap<SegmentId, RemoteIndex>,
    pub(super) departed: Departed,
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) reachable: bool,
    /// The peer's underlay address.
    pub(super) address: Option<IpAddr>,
    /// The transport to the peer, once probing has selected one.
    pub(super) selected: Option<SelectedTransport>,
    /// Its records on all segments, with their presence.
    records: BTreeMap<Kind, (Records, Presence)>,
    /// The peer's decoded records on the joined segments.
    pub(super) segments: BTreeMap<SegmentId, SegmentRecord>,
    pub(super) listeners: BTreeMap<SegmentId, Listeners>,
}

/// A remote endpoint that has been added or removed.
pub(super) struct EndpointChange<'a> {
    pub(super) record: EndpointRecord<'a>,
    /// Whether it is its peer's first endpoint on the segment, or was its last.
    pub(super) is_first_or_last: bool,
}

/// A remote endpoint that uses a given address.
pub(super) struct Holder<'a> {
    pub(super) owner: PeerId,
    peer: &'a Peer,
    id: &'a [u8],
    pub(super) record: EndpointRecord<'a>,
}

/// The last known path to each peer, used after a restart until the peer reconnects.
pub(crate) type SavedPaths = BTreeMap<PeerId, SavedPath>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedPath {
    pub(crate) address: Option<IpAddr>,
    transport: Option<Transport>,
}

impl Peers {
    /// Starts with the peers of the previous run, all of them unreachable and without records.
    pub(super) fn restore(paths: SavedPaths) -> Self {
        let mut peers = Self::default();
        for (id, path) in paths {
            let peer = peers.get_or_insert(id);
            peer.address = path.address;
            peer.selected = path.transport.map(|transport| SelectedTransport {
                transport,
                reason: "restored after a restart; no probe has been answered yet".to_owned(),
                fault: None,
            });
        }
        peers
    }

    /// Returns the paths to persist, one for each peer with a known address.
    pub(super) fn saved_paths(&self) -> SavedPaths {
        let mut paths = SavedPaths::new();
        for (id, peer) in self.iter().filter(|(_, peer)| peer.address.is_some()) {
            let path = SavedPath {
                address: peer.address,
                transport: peer.selected.as_ref().map(|selected| selected.transport),
            };
            paths.insert(id, path);
        }
        paths
    }

    pub(super) fn get(&self, id: PeerId) -> Option<&Peer> {
        self.peers.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: PeerId) -> Option<&mut Peer> {
        self.peers.get_mut(&id)
    }

    pub(super) fn get_or_insert(&mut self, id: PeerId) -> &mut Peer {
        self.peers.entry(id).or_default()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PeerId, &Peer)> {
        self.peers.iter().map(|(id, peer)| (*id, peer))
    }

    pub(super) fn iter_from(&self, first: PeerId) -> impl Iterator<Item = (PeerId, &Peer)> {
        self.peers.range(first..).map(|(id, peer)| (*id, peer))
    }

    /// Returns the remote addresses on a segment. It is empty unless this host has joined.
    pub(super) fn index(&self, segment: &SegmentId) -> &RemoteIndex {
        static EMPTY: LazyLock<RemoteIndex> = LazyLock::new(RemoteIndex::default);
        self.joined.get(segment).unwrap_or(&EMPTY)
    }

    /// Returns the joined segments with their remote addresses.
    pub(super) fn indexes(&self) -> impl Iterator<Item = (&SegmentId, &RemoteIndex)> {
        self.joined.iter()
    }

    /// Returns the peers that have endpoints on a joined segment.
    pub(super) fn on_segment(&self, segment: &SegmentId) -> impl Iterator<Item = (PeerId, &Peer)> {
        let ids = self.index(segment).peers();
        ids.filter_map(|id| Some((id, self.get(id)?)))
    }

    /// Returns the endpoints that use `address` on any segment, even on unreachable peers.
    pub(super) fn holders(&self, segment: &SegmentId, address: Address) -> Vec<Holder<'_>> {
        let mut holders = Vec::new();
        if let Some(index) = self.joined.get(segment) {
            for found in index.endpoints.find(address, &self.peers) {
                holders.extend(Holder::new(found.owner, found.host, found.id, found.value));
            }
        } else if !segment.is_host_only() {
            for (owner, peer) in self.iter() {
                if peer.records(Kind::SEGMENT).get(segment.as_str()).is_some() {
                    let all = peer.records(Kind::ENDPOINT).iter();
                    holders
                        .extend(all.filter_map(|(id, value)| Holder::new(owner, peer, id, value)));
                }
            }
        }

        holders.retain(|Holder { record, .. }| {
            record.segment == segment.as_str() && addresses_of(record).any(|own| own == address)
        });
        holders
    }

    /// Like [`holders`](Self::holders), but only with those that their host has confirmed.
    pub(super) fn current_holders(&self, segment: &SegmentId, address: Address) -> Vec<Holder<'_>> {
        let mut holders = self.holders(segment, address);
        holders.retain(|holder| holder.peer.is_current(Kind::ENDPOINT));
        holders
    }

    /// Returns whether an endpoint on the segment has `mac`.
    pub(super) fn has_mac(&self, segment: &SegmentId, mac: Mac) -> bool {
        !self.holders(segment, Address::Mac(mac)).is_empty()
    }

    /// Decodes the records of a segment, and keeps them up to date until [`leave`](Self::leave).
    pub(super) fn join(&mut self, segment: &SegmentId) {
        // A clone of this host has the same network IDs, and must not share their segments.
        if segment.is_host_only() || self.joined.contains_key(segment) {
            return;
        }

        let mut index = RemoteIndex::default();
        for (&owner, peer) in &mut self.peers {
            peer.decode(segment, Kind::SEGMENT);
            peer.decode(segment, Kind::LISTENERS);
            index.set_learned(owner, &peer.learned(segment));
            for (id, record) in peer.endpoints_on(segment) {
                index.add(owner, id, &record);
            }
        }
        self.joined.insert(segment.clone(), index);
    }

    pub(super) fn leave(&mut self, segment: &SegmentId) {
        self.joined.remove(segment);
        for peer in self.peers.values_mut() {
            peer.segments.remove(segment);
            peer.listeners.remove(segment);
        }
    }

    /// Replaces a peer's endpoints, and reports those on joined segments that have changed.
    ///
    /// An update is reported as an addition followed by a removal. Otherwise a peer with a single
    /// endpoint would briefly have none, which would trigger a recomputation of all next hops.
    pub(super) fn set_endpoints(
        &mut self,
        owner: PeerId,
        records: &Records,
        presence: Presence,
        mut on_change: impl FnMut(&SegmentId, EndpointChange<'_>),
    ) {
        let peer = self.get_or_insert(owner);
        let is_dropped = records.is_empty() && !peer.reachable;
        let old = peer.replace(Kind::ENDPOINT, records, presence);
        if !is_dropped {
            self.departed.remove(owner);
        } else if !old.is_empty() {
            self.departed.insert(owner, old.clone());
        }

        let mut released = BTreeSet::new();
        for change in records.changes_since(&old) {
            for (value, is_added) in change.values() {
                let Some(record) = EndpointRecord::decode(value) else {
                    continue;
                };
                let Some(segment) = self.joined_segment(record.segment.as_bytes()) else {
                    continue;
                };

                let index = self.joined.entry(segment.clone()).or_default();
                let is_first_or_last = if is_added {
                    index.add(owner, change.id, &record)
                } else {
                    index.remove(owner, change.id, &record)
                };
                if let Some(ipv4) = record.ipv4.filter(|_| !is_added) {
                    released.insert((segment.clone(), ipv4));
                }
                on_change(
                    &segment,
                    EndpointChange {
                        record,
                        is_first_or_last,
                    },
                );
            }
        }

        for (segment, ipv4) in released {
            if self.holders(&segment, Address::Ip(ipv4.into())).is_empty() {
                self.joined.entry(segment).or_default().ipv4.remove(&ipv4);
            }
        }
    }

    /// Replaces a peer's records of a kind that is keyed by segment. Returns the joined segments
    /// whose record has changed.
    pub(super) fn set_segment_records(
        &mut self,
        owner: PeerId,
        kind: Kind,
        records: &Records,
        presence: Presence,
    ) -> Vec<SegmentId> {
        let old = self.get_or_insert(owner).replace(kind, records, presence);

        let mut changed = Vec::new();
        for change in records.changes_since(&old) {
            if let Some(segment) = self.joined_segment(change.id) {
                self.get_or_insert(owner).decode(&segment, kind);
                changed.push(segment);
            }
        }
        changed
    }

    /// Indexes the addresses that a peer has learned on a joined segment, and returns those that
    /// have changed.
    pub(super) fn index_learned(&mut self, owner: PeerId, segment: &SegmentId) -> BTreeSet<Mac> {
        let learned = self.get_or_insert(owner).learned(segment);
        let index = self.joined.get_mut(segment);
        index
            .map(|index| index.set_learned(owner, &learned))
            .unwrap_or_default()
    }

    /// Removes a peer whose records have been deleted.
    pub(super) fn remove(&mut self, id: PeerId) {
        let removed = self.peers.remove(&id);
        debug_assert!(removed.is_none_or(|peer| !peer.has_endpoints()));
    }

    fn joined_segment(&self, name: &[u8]) -> Option<SegmentId> {
        let (segment, _) = self.joined.get_key_value(str::from_utf8(name).ok()?)?;
        Some(segment.clone())
    }
}

impl Peer {
    /// Returns whether the peer is reachable, and has no records of `kind` from an earlier run.
    pub(super) fn is_current(&self, kind: Kind) -> bool {
        let records = self.records.get(&kind);
        self.reachable && records.is_none_or(|(_, presence)| *presence == Presence::Reachable)
    }

    pub(super) fn records(&self, kind: Kind) -> &Records {
        static EMPTY: LazyLock<Records> = LazyLock::new(Records::default);
        self.records
            .get(&kind)
            .map_or(&EMPTY, |(records, _)| records)
    }

    /// Returns the peer's endpoints on a segment, with their short IDs.
    pub(super) fn endpoints_on(
        &self,
        segment: &SegmentId,
    ) -> impl Iterator<Item = (&[u8], EndpointRecord<'_>)> {
        let all = self.records(Kind::ENDPOINT).iter();
        let decoded = all.filter_map(|(id, value)| Some((id, EndpointRecord::decode(value)?)));
        decoded.filter(|(_, record)| record.segment == segment.as_str())
    }

    pub(super) fn has_endpoints(&self) -> bool {
        self.records.contains_key(&Kind::ENDPOINT)
    }

    /// Returns the peer's nickname, once its record for `segment` has arrived.
    pub(super) fn nickname(&self, segment: &SegmentId) -> Option<&str> {
        Some(&self.segments.get(segment)?.host)
    }

    /// Returns the selected transport if the encryption settings still allow it.
    ///
    /// The peer's address or the settings may have changed since the selection, and plaintext must
    /// only go where it is allowed now.
    pub(super) fn allowed_transport(
        &self,
        encryption: &EncryptionSettings,
    ) -> Option<&SelectedTransport> {
        let selected = self.selected.as_ref()?;
        if selected.transport == Transport::Vxlan
            && let Some(address) = self.address
            && !encryption.allows_vxlan_to(address)
        {
            return None;
        }
        Some(selected)
    }

    /// Returns the next hop for the peer, or `None` if it has no transport or no address for VXLAN.
    pub(super) fn via(&self, id: PeerId, encryption: &EncryptionSettings) -> Option<Via> {
        let selected = self.allowed_transport(encryption);
        match selected.map_or(Transport::Tunnel, |selected| selected.transport) {
            Transport::Vxlan => self.address.map(Via::Vxlan),
            Transport::Tunnel => Some(Via::Tunnel(id)),
            Transport::None => None,
        }
    }

    /// Replaces the records of one kind, and returns the previous ones.
    fn replace(&mut self, kind: Kind, records: &Records, presence: Presence) -> Records {
        let old = if records.is_empty() {
            self.records.remove(&kind)
        } else {
            self.records.insert(kind, (records.clone(), presence))
        };
        old.map(|(records, _)| records).unwrap_or_default()
    }

    /// Updates the decoded copy of a segment's record. One that cannot be decoded counts as absent.
    fn decode(&mut self, segment: &SegmentId, kind: Kind) {
        if kind == Kind::SEGMENT {
            match self.record(kind, segment) {
                Some(record) => self.segments.insert(segment.clone(), record),
                None => self.segments.remove(segment),
            };
        } else if kind == Kind::LISTENERS {
            match self.record(kind, segment).map(Listeners::validated) {
                Some(record) => self.listeners.insert(segment.clone(), record),
                None => self.listeners.remove(segment),
            };
        }
    }

    /// Returns the addresses that the peer has learned on a segment, with its claims to them.
    pub(super) fn learned(&self, segment: &SegmentId) -> BTreeMap<Mac, u64> {
        let record: LearnedRecord = self.record(Kind::LEARNED, segment).unwrap_or_default();
        let addresses = record.addresses.into_iter();
        addresses.take(LearnedRecord::MAX_ADDRESSES).collect()
    }

    fn record<T: Record>(&self, kind: Kind, segment: &SegmentId) -> Option<T> {
        T::decode(self.records(kind).get(segment.as_str())?).ok()
    }
}

impl AsRef<Records> for Peer {
    fn as_ref(&self) -> &Records {
        self.records(Kind::ENDPOINT)
    }
}

impl<'a> Holder<'a> {
    fn new(owner: PeerId, peer: &'a Peer, id: &'a [u8], value: &'a [u8]) -> Option<Self> {
        let record = EndpointRecord::decode(value)?;
        Some(Self {
            owner,
            peer,
            id,
            record,
        })
    }

    /// Returns the nickname of the endpoint's host.
    pub(super) fn host(&self) -> &'a str {
        let segment = self.peer.segments.get(self.record.segment);
        segment.map_or("?", |segment| &segment.host)
    }

    /// Describes the endpoint for messages.
    pub(super) fn description(&self) -> String {
        describe_endpoint(self.id, self.record.container)
    }
}
