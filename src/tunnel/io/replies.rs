//! Sends containers' immediate replies from the receiver thread.
//!
//! The kernel generates some replies, such as echo replies and TCP ACKs, while a frame is being
//! written to the TAP. Sending them from the receiver thread avoids waking the sender thread.

use super::forwarder::SharedForwarder;
use crate::tunnel::path::table::{Reader, Table};

/// Number of batches for which TAPs are not paused after the sender thread was needed.
const BACKOFF_BATCHES: u32 = 64;

/// Tracks the TAP devices that the receiver thread should check for replies.
pub(crate) struct InlineReplies {
    forwarder: SharedForwarder,
    /// Segments that received frames in the current batch.
    written: Vec<usize>,
    /// Segments whose TAPs are paused in the sender thread's epoll set.
    paused: Vec<usize>,
    /// Number of batches left until TAPs may be paused again.
    backoff: u32,
}

impl InlineReplies {
    pub(crate) fn new(forwarder: SharedForwarder) -> Self {
        Self {
            forwarder,
            written: Vec::new(),
            paused: Vec::new(),
            backoff: 0,
        }
    }

    /// Prepares for replies from a segment. Must be called before writing a frame to its TAP.
    pub(crate) fn expect(&mut self, table: &Table, index: usize) {
        if self.written.contains(&index) {
            return;
        }
        self.written.push(index);
        if self.backoff == 0 && !self.paused.contains(&index) {
            self.forwarder.poller.pause(&table.segments[index].tap);
            self.paused.push(index);
        }
    }

    /// Sends the replies to the current batch.
    pub(crate) fn send(&mut self, table: &Table, reader: &Reader) {
        self.backoff = self.backoff.saturating_sub(1);
        if !self.send_all(table, reader) {
            self.backoff = BACKOFF_BATCHES;
            self.release(table);
        }
        // Only this thread reads a paused TAP, and only after writing to it, so resume the others.
        let (poller, written) = (&self.forwarder.poller, &self.written);
        self.paused.retain(|index| {
            let kept = written.contains(index);
            if !kept {
                poller.resume(&table.segments[*index].tap);
            }
            kept
        });
        self.written.clear();
    }

    /// Resumes all paused TAPs. Must be called before blocking and before switching tables.
    pub(crate) fn release(&mut self, table: &Table) {
        for index in self.paused.drain(..) {
            self.forwarder.poller.resume(&table.segments[index].tap);
        }
    }

    /// Returns `true` if no frames are left for the sender thread.
    fn send_all(&self, table: &Table, reader: &Reader) -> bool {
        if self.written.is_empty() {
            return true;
        }
        // If the sender thread holds the forwarder, it will send these replies too.
        let Some(mut forwarder) = self.forwarder.try_lock() else {
            return false;
        };
        // If the sender thread has already used a newer table, sending with ours could reorder
        // frames.
        if !reader.is_latest() {
            return false;
        }
        let mut drained = true;
        for &index in &self.written {
            drained &= forwarder.forward_replies(table, index);
        }
        drained
    }
}
