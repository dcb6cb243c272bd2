//! Limits how much a reader takes from the kernel between two turns.
//!
//! The kernel's queues are FIFOs, so a reader has to empty them faster than they fill, or every
//! flow waits behind a flood. It must also stop at some point, or nothing is sent.

use crate::fair_queue::LONE_QUANTUM;

/// Maximum number of reads in a batch. A turn sends about 80 full-size frames, and reading one
/// takes a fraction of the time in which a container can produce it.
pub(super) const MAX_READS: usize = 512;
/// Length above which a read counts against the limit in bytes: more than a jumbo frame.
const LARGE_READ: usize = 10 * 1024;
/// Bytes of large reads after which a batch ends while the backlog is small. That is more than a
/// turn sends, but lets a burst be processed before it has left the CPU's cache.
pub(super) const MIN_BYTES: usize = LONE_QUANTUM * 9 / 8;

/// The reads and bytes that remain in one batch.
#[derive(Debug)]
pub(super) struct Budget {
    reads: usize,
    bytes: usize,
}

impl Budget {
    /// Starts a batch, given the scheduler's backlog in bytes. A large one means a flood that
    /// ignores losses, and so needs more reading.
    pub(super) fn new(backlog: usize) -> Self {
        Self {
            reads: MAX_READS,
            bytes: MIN_BYTES.max(backlog / 4),
        }
    }

    /// Records a frame or message of `len` bytes.
    pub(super) const fn spend(&mut self, len: usize) {
        self.reads = self.reads.saturating_sub(1);
        if len > LARGE_READ {
            self.bytes = self.bytes.saturating_sub(len);
        }
    }

    pub(super) const fn is_spent(&self) -> bool {
        self.reads == 0 || self.bytes == 0
    }
}
