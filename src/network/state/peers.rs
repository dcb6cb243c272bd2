//! What this host knows about the other peers: their records, and the path to each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::endpoint::describe_endpoint;
use super::remote::{Address, RemoteIndex, addresses_of};
use crate::common::forwarding::Via;
use crate::common::types::{Mac, PeerId, SegmentId};
use crate::network::record::{EndpointRecord, Listeners, SegmentRecord};
use crate::network::{EncryptionSettings, SelectedTransport, Transport};

/// The other peers, with an index of their addresses.
#[derive(Debug, Default)]
pub(super) struct Peers {
    peers: BTreeMap<PeerId, Peer>,
    /// The remote addresses by segment, including segments that this host has not joined.
    index: BTreeMap<SegmentId, RemoteIndex>,
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) reachable: bool,
    /// The peer's underlay address.
    pub(super) address: Option<IpAddr>,
    /// Boxed to save memory: B-tree nodes may be half empty, and a mesh can have 100,000 endpoints.
    endpoints: BTreeMap<Box<[u8]>, Box<EndpointRecord>>,
    pub(super) segments: BTreeMap<SegmentId, SegmentRecord>,
    pub(super) listeners: BTreeMap<SegmentId, Listeners>,
    /// The transport to the peer, once probing has selected one.
    pub(super) selected: Option<SelectedTransport>,
}

/// A remote endpoint that has been added or removed.
pub(super) struct EndpointChange<'a> {
    pub(super) record: &'a EndpointRecord,
    /// Whether it is its peer's first endpoint on the segment, or was its last.
    pub(super) is_first_or_last: bool,
}

/// A remote endpoint that uses a given address.
pub(super) struct Holder<'a> {
    id: &'a [u8],
    /// The nickname of the endpoint's host.
    pub(super) host: &'a str,
    pub(super) record: &'a EndpointRecord,
}

/// The last known path to each peer, used after a restart until the peer reconnects.
pub(in crate::network) type SavedPaths = BTreeMap<PeerId, SavedPath>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::network) struct SavedPath {
    pub(in crate::network) address: Option<IpAddr>,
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

    /// Returns the remote addresses on a segment.
    pub(super) fn index(&self, segment: &SegmentId) -> &RemoteIndex {
        static EMPTY: RemoteIndex = RemoteIndex::new();
        self.index.get(segment).unwrap_or(&EMPTY)
    }

    /// Returns the segments that have remote addresses, with those addresses.
    pub(super) fn indexes(&self) -> impl Iterator<Item = (&SegmentId, &RemoteIndex)> {
        self.index.iter()
    }

    /// Returns the peers that have endpoints on a segment.
    pub(super) fn on_segment(&self, segment: &SegmentId) -> impl Iterator<Item = (PeerId, &Peer)> {
        let ids = self.index(segment).peers();
        ids.filter_map(|id| Some((id, self.get(id)?)))
    }

    /// Returns the endpoints on reachable peers that use `address` on a segment.
    pub(super) fn holders(&self, segment: &SegmentId, address: Address) -> Vec<Holder<'_>> {
        // The index only names the peers, so the endpoints have to be found among their records.
        let claims = self.index(segment).claims(address);
        let claimants: BTreeSet<_> = claims.into_iter().map(|(peer, _)| peer).collect();
        let peers = claimants.into_iter().filter_map(|id| self.get(id));

        let mut holders = Vec::new();
        for peer in peers.filter(|peer| peer.reachable) {
            let host = peer.nickname(segment).unwrap_or("?");
            for (id, record) in peer.endpoints() {
                if record.segment == *segment && addresses_of(record).any(|own| own == address) {
                    holders.push(Holder { id, host, record });
                }
            }
        }
        holders
    }

    /// Adds or updates a remote endpoint, or removes it if `record` is `None`.
    ///
    /// An update is reported to `on_change` as an addition followed by a removal.
    pub(super) fn set_endpoint(
        &mut self,
        owner: PeerId,
        id: &[u8],
        record: Option<EndpointRecord>,
        mut on_change: impl FnMut(EndpointChange<'_>),
    ) {
        let endpoints = &mut self.get_or_insert(owner).endpoints;
        if endpoints.get(id).map(Box::as_ref) == record.as_ref() {
            return;
        }
        let old = endpoints.remove(id);

        if let Some(mut record) = record {
            // Share one allocation of the segment ID among all its endpoints.
            if let Some((segment, _)) = self.index.get_key_value(&record.segment) {
                record.segment = segment.clone();
            }
            on_change(self.add_to_index(owner, &record));

            let peer = self.get_or_insert(owner);
            peer.endpoints.insert(id.into(), Box::new(record));
        }

        // Remove the old record last. Otherwise a peer with a single endpoint would briefly have
        // none, which would trigger a recomputation of all next hops.
        if let Some(old) = old {
            on_change(self.remove_from_index(owner, &old));
        }
    }

    /// Replaces the addresses that a peer has learned on a segment, and returns those that changed.
    pub(super) fn set_learned(
        &mut self,
        owner: PeerId,
        segment: &SegmentId,
        learned: &BTreeMap<Mac, u64>,
    ) -> BTreeSet<Mac> {
        self.update_index(segment, |index| index.set_learned(owner, learned))
    }

    /// Removes a peer and its endpoints. Its learned addresses stay until they are replaced.
    pub(super) fn remove(&mut self, id: PeerId, mut on_change: impl FnMut(EndpointChange<'_>)) {
        let Some(peer) = self.peers.remove(&id) else {
            return;
        };
        for (_, record) in peer.endpoints() {
            on_change(self.remove_from_index(id, record));
        }
    }

    fn add_to_index<'a>(
        &mut self,
        owner: PeerId,
        record: &'a EndpointRecord,
    ) -> EndpointChange<'a> {
        let is_first = self.update_index(&record.segment, |index| index.add(owner, record));
        EndpointChange {
            record,
            is_first_or_last: is_first,
        }
    }

    fn remove_from_index<'a>(
        &mut self,
        owner: PeerId,
        record: &'a EndpointRecord,
    ) -> EndpointChange<'a> {
        let was_last = self.update_index(&record.segment, |index| index.remove(owner, record));
        EndpointChange {
            record,
            is_first_or_last: was_last,
        }
    }

    /// Runs `update` on a segment's index, which only exists while it has entries.
    fn update_index<T>(
        &mut self,
        segment: &SegmentId,
        update: impl FnOnce(&mut RemoteIndex) -> T,
    ) -> T {
        let index = self.index.entry(segment.clone()).or_default();
        let result = update(index);

        if index.is_empty() {
            self.index.remove(segment);
        }
        result
    }
}

impl Peer {
    /// Returns the peer's endpoints on all segments, with their short IDs.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = (&[u8], &EndpointRecord)> {
        let endpoints = self.endpoints.iter();
        endpoints.map(|(id, record)| (id.as_ref(), record.as_ref()))
    }

    pub(super) fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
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
        let transport = match self.allowed_transport(encryption) {
            Some(selected) => selected.transport,
            None => encryption.initial_transport().transport,
        };

        match transport {
            Transport::Vxlan => self.address.map(Via::Vxlan),
            Transport::Tunnel => Some(Via::Tunnel(id)),
            Transport::None => None,
        }
    }
}

impl Holder<'_> {
    /// Describes the endpoint for messages.
    pub(super) fn description(&self) -> String {
        describe_endpoint(self.id, self.record.container.as_deref())
    }
}
