//! Reads frames from the TAP devices and sorts them into flows.

use std::io::ErrorKind;

use super::buffers::BUFFER_SIZE;
use super::job::Job;
use super::shared::Shared;
use crate::linux::tap::VNET_HEADER;
use crate::tunnel::packet::flow::{Classifier, FlowId};
use crate::tunnel::path::table::Segment;

/// Maximum number of frames read from one TAP between turns.
const MAX_READ_BATCH: usize = 64;
/// Number of bytes after which a batch ends. Reading about twice as much as a turn sends still
/// drains the kernel's queue, while a burst is encrypted before it has left the CPU's cache.
const MAX_READ_BYTES: usize = 240 * 1024;

/// The reading side of all TAP devices. One worker at a time uses it, which fixes the order of each
/// flow's frames.
pub(crate) struct TapReader {
    classifier: Classifier,
    buffer: Vec<u8>,
    jobs: Vec<(FlowId, Job)>,
}

impl TapReader {
    pub(crate) fn new() -> Self {
        Self {
            classifier: Classifier::new(),
            buffer: Vec::with_capacity(BUFFER_SIZE),
            jobs: Vec::new(),
        }
    }

    /// Reads one batch of a segment's frames without blocking, and queues them.
    pub(crate) fn read(&mut self, shared: &Shared, segment: &Segment) {
        let (tap, vni) = (&segment.tap, segment.vni.get());
        let mut bytes = 0;
        while self.jobs.len() < MAX_READ_BATCH && bytes < MAX_READ_BYTES {
            if let Err(error) = tap.read(&mut self.buffer) {
                if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) {
                    let name = tap.name();
                    tracing::warn!(tap = name, %error, "cannot read from TAP device; it is gone");
                    shared.poller.remove(tap);
                }
                break;
            }
            let frame = self.buffer.get(VNET_HEADER..).unwrap_or_default();
            bytes += frame.len();
            let flow = self.classifier.classify(vni, frame);
            let buffer = shared.buffers.take(&mut self.buffer);
            self.jobs.push((flow, Job::Send { vni, buffer }));
        }
        shared.scheduler.push(&mut self.jobs);
    }
}
