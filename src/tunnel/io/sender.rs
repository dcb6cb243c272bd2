//! The sender thread, which waits for frames on the TAP devices and forwards them.

use std::os::fd::AsRawFd;

use super::forwarder::SharedForwarder;
use crate::tunnel::path::table::{Reader, Segment, Table};

/// State of the sender thread.
pub(crate) struct Sender {
    reader: Reader,
    forwarder: SharedForwarder,
}

impl Sender {
    pub(crate) fn new(reader: Reader, forwarder: SharedForwarder) -> Self {
        Self { reader, forwarder }
    }

    /// Runs until the tunnel is stopped.
    pub(crate) fn run(mut self) {
        let mut table = self.reader.table();
        self.update_poller(&Table::default(), &table);
        let mut ready = Vec::new();
        while !self.reader.is_stopped() {
            self.forwarder.poller.wait(&mut ready);
            if ready.contains(&self.reader.wake().as_raw_fd()) {
                let _ = self.reader.wake().read();
            }
            for descriptor in &ready {
                let mut forwarder = self.forwarder.lock();
                // Check for a newer table while holding the lock. If the receiver thread has
                // already used one, sending with the old table could reorder frames. epoll reports
                // any unread frames again.
                if self.reader.refresh() {
                    let previous = std::mem::replace(&mut table, self.reader.table());
                    self.update_poller(&previous, &table);
                    break;
                }
                if let Some(&index) = table.taps.get(descriptor)
                    && !forwarder.drain(&table, index)
                {
                    self.forwarder.poller.remove(&table.segments[index].tap);
                }
            }
        }
    }

    fn update_poller(&self, previous: &Table, table: &Table) {
        let within =
            |table: &Table, segment: &Segment| table.taps.contains_key(&segment.tap.descriptor());
        for segment in previous
            .segments
            .iter()
            .filter(|segment| !within(table, segment))
        {
            self.forwarder.poller.remove(&segment.tap);
        }
        for segment in table
            .segments
            .iter()
            .filter(|segment| !within(previous, segment))
        {
            self.forwarder.poller.add(&segment.tap);
        }
    }
}
