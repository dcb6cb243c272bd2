//! The state that the workers and the control thread share.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use weave_linux::tap::Tap;
use weave_linux::udp::UdpSocket;

use super::buffers::BufferPool;
use super::poller::Poller;
use super::scheduler::Scheduler;
use crate::events::Events;
use crate::path::table::{Segment, Table};
use crate::stats::{DropReason, Drops};

/// State shared by all tunnel threads.
pub(crate) struct Shared {
    pub(crate) socket: UdpSocket,
    pub(crate) events: Events,
    /// Drops that cannot be attributed to a peer.
    pub(crate) drops: Drops,
    pub(crate) scheduler: Scheduler,
    pub(crate) buffers: BufferPool,
    pub(crate) poller: Arc<Poller>,
    /// The socket's drop counter when it was last added to `drops`.
    socket_drops: Mutex<u32>,
    table: Mutex<Arc<Table>>,
}

impl Shared {
    /// Creates the state with an empty table.
    pub(crate) fn new(socket: UdpSocket, events: Events) -> io::Result<Self> {
        Ok(Self {
            poller: Arc::new(Poller::new(&socket)?),
            socket_drops: Mutex::new(0),
            socket,
            events,
            drops: Drops::default(),
            scheduler: Scheduler::new(),
            buffers: BufferPool::default(),
            table: Mutex::default(),
        })
    }

    /// Returns the latest table. Do not hold it while blocking, because it keeps retired keys and
    /// removed taps alive.
    pub(crate) fn table(&self) -> Arc<Table> {
        self.table.lock().clone()
    }

    /// Replaces the table with one that has the same segments.
    pub(crate) fn publish(&self, table: Table) {
        let previous = std::mem::replace(&mut *self.table.lock(), Arc::new(table));
        // Closing a tap is slow, so it must not happen under the lock.
        drop(previous);
    }

    /// Replaces the table's segments, and makes the workers read from their taps.
    pub(crate) fn publish_segments(&self, segments: Vec<Segment>) {
        let previous = self.table();
        let next = previous.with_segments(segments);
        let removed = taps_only_in(&previous, &next);
        let added = taps_only_in(&next, &previous);

        // Workers would spin on a readable device that is not in the table, so a device is polled
        // only while the table has it.
        for tap in &removed {
            self.poller.remove(tap);
        }
        self.publish(next);
        for tap in &added {
            self.poller.add(tap);
        }
    }

    /// Returns the drops that cannot be attributed to a peer, including the kernel's on the socket.
    pub(crate) fn count_drops(&self) -> BTreeMap<String, u64> {
        let mut previous = self.socket_drops.lock();
        match self.socket.receive_drops() {
            Ok(current) => {
                let new = current.wrapping_sub(*previous);
                self.drops.add(DropReason::SocketOverflow, new.into());
                *previous = current;
            }
            Err(error) => tracing::debug!(%error, "cannot read the tunnel socket's drop counter"),
        }
        self.drops.snapshot()
    }

    /// Makes the workers exit.
    pub(crate) fn stop(&self) {
        self.scheduler.stop();
        self.poller.stop();
    }
}

/// Returns the taps that `table` has and `other` does not.
fn taps_only_in(table: &Table, other: &Table) -> Vec<Arc<Tap>> {
    table
        .segments
        .iter()
        .filter(|segment| !other.taps.contains_key(&segment.tap.descriptor()))
        .map(|segment| segment.tap.clone())
        .collect()
}
