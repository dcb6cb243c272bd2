//! What the datapath's threads look things up in.
//!
//! A table is never changed: the control thread makes a new one, and each datapath thread takes
//! it up before its next batch. Looking something up takes no lock.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::sys::eventfd::{EfdFlags, EventFd};

use crate::datapath::Forwarding;
use crate::datapath::tunnel::PathState;
use crate::datapath::tunnel::crypto::seal::{ReceiveKey, SendKey};
use crate::datapath::tunnel::packet::wire::{OVERHEAD, RELAY_HEADER, RelayHeader};
use crate::datapath::tunnel::stats::PeerCounters;
use crate::linux::tap::Tap;
use crate::lock::Mutex;
use crate::types::{PeerId, Vni};

/// A peer's place in [`Table::peers`].
pub(crate) type Slot = usize;

/// Everything that a frame or a packet may need. What it has about the peers is shared with the next table if only a
/// segment changes, as one does with each container that starts elsewhere.
#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    pub(crate) segments: Vec<Segment>,
    pub(crate) vnis: HashMap<u32, usize>,
    /// The index in `segments` of each TAP device's descriptor.
    pub(crate) taps: HashMap<RawFd, usize>,
    pub(crate) peers: Arc<[PeerEntry]>,
    pub(crate) slots: Arc<HashMap<PeerId, Slot>>,
    pub(crate) receive: Arc<HashMap<u32, ReceiveEntry>>,
    /// The addresses from which packets are accepted that are to be passed on.
    pub(crate) sources: Arc<HashSet<SocketAddr>>,
}

impl Table {
    /// The same table with these segments.
    pub(crate) fn with_segments(&self, segments: Vec<Segment>) -> Self {
        let numbered = || segments.iter().zip(0..);
        Self {
            vnis: numbered().map(|(one, at)| (one.vni.get(), at)).collect(),
            taps: numbered()
                .map(|(one, at)| (one.tap.descriptor(), at))
                .collect(),
            segments,
            ..self.clone()
        }
    }

    /// The same table with these peers, and with those of the keys that are theirs.
    pub(crate) fn with_peers(
        &self,
        peers: Arc<[PeerEntry]>,
        keys: &BTreeMap<u32, Arc<ReceiveKey>>,
    ) -> Self {
        let slots: HashMap<_, _> = peers.iter().map(|peer| peer.id).zip(0..).collect();
        let mut sources = HashSet::with_capacity(peers.len());
        sources.extend(
            peers
                .iter()
                .flat_map(|peer| [peer.address, peer.stream])
                .flatten(),
        );
        let mut receive = HashMap::with_capacity(keys.len());
        receive.extend(keys.iter().filter_map(|(index, key)| {
            let (key, slot) = (Arc::clone(key), *slots.get(&key.peer())?);
            Some((*index, ReceiveEntry { key, slot }))
        }));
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
}

/// A peer in the table.
#[derive(Debug, Clone)]
pub(crate) struct PeerEntry {
    pub(crate) id: PeerId,
    pub(crate) send: Option<Arc<SendKey>>,
    pub(crate) address: Option<SocketAddr>,
    /// The local address of the TCP stream that carries datagrams, if there is one.
    pub(crate) stream: Option<SocketAddr>,
    pub(crate) path: Option<Path>,
    pub(crate) state: PathState,
    pub(crate) counters: Arc<PeerCounters>,
}

impl PeerEntry {
    /// A peer of which nothing is known.
    pub(crate) fn new(id: PeerId) -> Self {
        Self {
            id,
            send: None,
            address: None,
            stream: None,
            path: None,
            state: PathState::Down,
            counters: Arc::default(),
        }
    }
}

/// The path of packets to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Path {
    /// Where datagrams go: to the peer, or to the next on the way to it.
    pub(crate) to: SocketAddr,
    /// What precedes each packet, if another peer passes it on.
    pub(crate) relay: Option<RelayHeader>,
    /// Bytes of UDP payload that get through.
    pub(crate) mtu: u16,
    /// Whether `mtu` is final: larger datagrams are known not to get through.
    pub(crate) settled: bool,
}

impl Path {
    /// Bytes before the sealed packet.
    pub(crate) fn prefix(&self) -> usize {
        self.relay.map_or(0, |_| RELAY_HEADER)
    }

    /// Bytes of frame that one packet takes.
    pub(crate) fn capacity(&self) -> usize {
        usize::from(self.mtu).saturating_sub(self.prefix() + OVERHEAD)
    }
}

/// One key that packets may be opened with.
#[derive(Debug, Clone)]
pub(crate) struct ReceiveEntry {
    pub(crate) key: Arc<ReceiveKey>,
    pub(crate) slot: Slot,
}

/// What the threads share: the latest table, and whether they are to go on.
#[derive(Debug)]
pub(crate) struct Shared {
    generation: AtomicU64,
    table: Mutex<Arc<Table>>,
    stop: AtomicBool,
    /// For each reader what wakes it, because there is a new table or the tunnel ends.
    wake: [EventFd; 2],
}

impl Shared {
    /// Makes an empty table.
    pub(crate) fn new() -> nix::Result<Self> {
        let wake = || EventFd::from_flags(EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC);
        Ok(Self {
            generation: AtomicU64::default(),
            table: Mutex::default(),
            stop: AtomicBool::default(),
            wake: [wake()?, wake()?],
        })
    }

    /// Replaces the table for all readers.
    pub(crate) fn publish(&self, table: Table) {
        *self.table.lock() = Arc::new(table);
        self.generation.fetch_add(1, Ordering::Release);
        self.wake();
    }

    /// Has the readers' threads end.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
        self.wake();
    }

    fn wake(&self) {
        for reader in &self.wake {
            // It fails only where a reader has been woken 2^64 times and has not noticed.
            let _ = reader.write(1);
        }
    }

    /// Returns the latest table.
    pub(crate) fn latest(&self) -> Arc<Table> {
        self.table.lock().clone()
    }
}

/// A thread's copy of the table.
#[derive(Debug)]
pub(crate) struct Reader {
    shared: Arc<Shared>,
    /// Which of the readers this is.
    number: usize,
    generation: u64,
    table: Arc<Table>,
}

impl Reader {
    /// Makes the readers, which have the latest table.
    pub(crate) fn all(shared: &Arc<Shared>) -> [Self; 2] {
        [0, 1].map(|number| Self {
            number,
            generation: u64::MAX,
            table: shared.latest(),
            shared: Arc::clone(shared),
        })
    }

    /// Whether the thread is to end.
    pub(crate) fn is_stopped(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    /// What can be read when there is a new table, or the thread is to end. It is to be read then.
    pub(crate) fn wake(&self) -> &EventFd {
        &self.shared.wake[self.number]
    }

    /// Takes up the latest table; returns whether it is another.
    pub(crate) fn refresh(&mut self) -> bool {
        if self.is_latest() {
            return false;
        }
        self.generation = self.shared.generation.load(Ordering::Acquire);
        self.table = self.shared.latest();
        true
    }

    /// Whether there is no later table than the one taken up last.
    pub(crate) fn is_latest(&self) -> bool {
        self.shared.generation.load(Ordering::Acquire) == self.generation
    }

    /// The table taken up last.
    pub(crate) fn table(&self) -> Arc<Table> {
        self.table.clone()
    }
}
