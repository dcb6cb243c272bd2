//! The state that the workers and the control thread share.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::buffers::BufferPool;
use super::poller::Poller;
use super::scheduler::Scheduler;
use crate::linux::udp::UdpSocket;
use crate::tunnel::events::Events;
use crate::tunnel::path::table::{Segment, Table};
use crate::tunnel::stats::Drops;

/// State shared by all tunnel threads.
pub(crate) struct Shared {
    pub(crate) socket: UdpSocket,
    pub(crate) events: Events,
    /// Drops that cannot be attributed to a peer.
    pub(crate) drops: Drops,
    pub(crate) scheduler: Scheduler,
    pub(crate) buffers: BufferPool,
    pub(super) poller: Poller,
    table: Mutex<Arc<Table>>,
}

impl Shared {
    /// Creates the state with an empty table.
    pub(crate) fn new(socket: UdpSocket, events: Events) -> io::Result<Self> {
        Ok(Self {
            poller: Poller::new(&socket)?,
            socket,
            events,
            drops: Drops::default(),
            scheduler: Scheduler::new(),
            buffers: BufferPool::default(),
            table: Mutex::default(),
        })
    }

    /// Returns the latest table. Do not hold it while blocking, because it keeps retired keys and
    /// removed TAP devices alive.
    pub(crate) fn table(&self) -> Arc<Table> {
        self.table.lock().clone()
    }

    /// Replaces the table with one that has the same segments.
    pub(crate) fn publish(&self, table: Table) {
        let previous = std::mem::replace(&mut *self.table.lock(), Arc::new(table));
        // Closing a TAP device is slow, so it must not happen under the lock.
        drop(previous);
    }

    /// Replaces the table's segments, and makes the workers read from their TAP devices.
    pub(crate) fn publish_segments(&self, segments: Vec<Segment>) {
        let previous = self.table();
        let next = previous.with_segments(segments);
        let only_in = |one: &Table, other: &Table| {
            let taps = one.segments.iter().map(|segment| &segment.tap);
            let missing = taps.filter(|tap| !other.taps.contains_key(&tap.descriptor()));
            missing.cloned().collect::<Vec<_>>()
        };
        let (removed, added) = (only_in(&previous, &next), only_in(&next, &previous));
        // Workers would spin on a readable device that is not in the table.
        removed.iter().for_each(|tap| self.poller.remove(tap));
        self.publish(next);
        added.iter().for_each(|tap| self.poller.add(tap));
    }

    /// Makes the workers exit.
    pub(crate) fn stop(&self) {
        self.scheduler.stop();
        self.poller.stop();
    }
}
