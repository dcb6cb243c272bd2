//! The workers' lookup table.
//!
//! Tables are immutable snapshots, in the style of read-copy-update. The control thread publishes a
//! new table, and each worker uses it from its next batch on. Lookups take no lock.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;

use weave_common::forwarding::Forwarding;
use weave_common::types::{Mac, PeerId, Vni};
use weave_linux::tap::Tap;

use crate::PathState;
use crate::crypto::seal::{ReceiveKey, SendKey};
use crate::io::outlet::Outlet;
use crate::packet::frame::ETHERNET;
use crate::packet::wire::{OVERHEAD, RELAY_HEADER, RelayHeader};
use crate::stats::PeerCounters;

/// Index of a peer in [`Table::peers`].
pub(crate) type Slot = usize;

/// The segments, peers and keys needed to forward packets.
///
/// The peer data is reference-counted, so that it need not be copied when only a segment changes.
/// That happens whenever a container starts on another host.
#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    pub(crate) segments: Vec<Segment>,
    /// Maps a VNI to its index in `segments`.
    pub(crate) vnis: HashMap<u32, usize>,
    /// Maps a tap file descriptor to its index in `segments`.
    pub(crate) taps: HashMap<RawFd, usize>,
    pub(crate) peers: Arc<[PeerEntry]>,
    pub(crate) slots: Arc<HashMap<PeerId, Slot>>,
    /// The receive keys, by receiver index.
    pub(crate) receive: Arc<HashMap<u32, ReceiveEntry>>,
    /// Source addresses from which packets are accepted for relaying.
    pub(crate) sources: Arc<HashSet<SocketAddr>>,
}

impl Table {
    pub(crate) fn peer(&self, id: PeerId) -> Option<&PeerEntry> {
        Some(&self.peers[*self.slots.get(&id)?])
    }

    /// Returns a copy of the table with its segments replaced.
    pub(crate) fn with_segments(&self, segments: Vec<Segment>) -> Self {
        let mut vnis = HashMap::with_capacity(segments.len());
        let mut taps = HashMap::with_capacity(segments.len());
        for (index, segment) in segments.iter().enumerate() {
            vnis.insert(segment.vni.get(), index);
            taps.insert(segment.tap.descriptor(), index);
        }

        Self {
            segments,
            vnis,
            taps,
            ..self.clone()
        }
    }

    /// Returns a copy of the table with its peers and receive keys replaced. Keys of unknown peers
    /// are omitted.
    pub(crate) fn with_peers(
        &self,
        peers: Arc<[PeerEntry]>,
        keys: &BTreeMap<u32, Arc<ReceiveKey>>,
    ) -> Self {
        let mut slots = HashMap::with_capacity(peers.len());
        let mut sources = HashSet::with_capacity(peers.len());
        for (slot, peer) in peers.iter().enumerate() {
            slots.insert(peer.id, slot);
            sources.extend(peer.address);
            sources.extend(peer.stream);
            sources.extend(peer.alias);
        }

        let mut receive = HashMap::with_capacity(keys.len());
        for (index, key) in keys {
            if let Some(&slot) = slots.get(&key.peer()) {
                let key = Arc::clone(key);
                receive.insert(*index, ReceiveEntry { key, slot });
            }
        }

        Self {
            peers,
            slots: Arc::new(slots),
            receive: Arc::new(receive),
            sources: Arc::new(sources),
            ..self.clone()
        }
    }
}

/// A segment on this host.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    pub(crate) vni: Vni,
    pub(crate) tap: Arc<Tap>,
    pub(crate) forwarding: Forwarding,
    /// The local containers that accept frames of more than 64 KiB.
    pub(crate) large_receivers: Arc<BTreeSet<Mac>>,
}

/// Forwarding state for one peer.
#[derive(Debug, Clone)]
pub(crate) struct PeerEntry {
    pub(crate) id: PeerId,
    pub(crate) send: Option<Arc<SendKey>>,
    pub(crate) address: Option<SocketAddr>,
    /// Another address from which the peer sends, although `address` is preferred and works.
    pub(crate) alias: Option<SocketAddr>,
    /// Local address that stands in for the peer if it is reachable over TCP.
    pub(crate) stream: Option<SocketAddr>,
    pub(crate) path: Option<Path>,
    /// The outlet to the address of `path`.
    pub(crate) outlet: Option<Arc<Outlet>>,
    pub(crate) state: PathState,
    pub(crate) counters: Arc<PeerCounters>,
}

impl PeerEntry {
    /// Creates an entry with no keys and no path.
    pub(crate) fn new(id: PeerId) -> Self {
        Self {
            id,
            send: None,
            address: None,
            alias: None,
            stream: None,
            path: None,
            outlet: None,
            state: PathState::Down,
            counters: Arc::default(),
        }
    }

    /// Returns the most bytes that should be queued for this peer in one piece.
    pub(crate) fn max_burst(&self) -> usize {
        self.outlet.as_deref().map_or(usize::MAX, Outlet::max_burst)
    }
}

/// The selected path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Path {
    /// Address of the peer or of the relay.
    pub(crate) to: SocketAddr,
    /// Header to prepend to each packet on a relayed path.
    pub(crate) relay: Option<RelayHeader>,
    /// Path MTU, in bytes of UDP payload.
    pub(crate) mtu: u16,
    /// Whether MTU discovery has finished, so that larger datagrams are known not to fit.
    pub(crate) settled: bool,
}

impl Path {
    /// Returns the number of bytes that precede the sealed packet.
    pub(crate) fn prefix(&self) -> usize {
        if self.relay.is_some() {
            RELAY_HEADER
        } else {
            0
        }
    }

    /// Returns the maximum number of frame bytes per packet.
    pub(crate) fn capacity(&self) -> usize {
        usize::from(self.mtu).saturating_sub(self.prefix() + OVERHEAD)
    }

    /// Returns the size of the largest untagged IP packet that fits into one datagram.
    pub(crate) fn inner_mtu(&self) -> u16 {
        // The capacity is less than `mtu`, so it fits.
        self.capacity().saturating_sub(ETHERNET) as u16
    }
}

/// A receive key and the peer that it belongs to.
#[derive(Debug, Clone)]
pub(crate) struct ReceiveEntry {
    pub(crate) key: Arc<ReceiveKey>,
    pub(crate) slot: Slot,
}
