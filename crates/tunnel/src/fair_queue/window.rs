//! Decides how many bytes an outlet may keep in the kernel.
//!
//! The kernel's queue is a FIFO, so it should hold only what the link needs to stay busy until a
//! worker refills it. Like Linux's Byte Queue Limits, the limit grows at once and shrinks slowly.

use std::time::{Duration, Instant};

use super::turn::QUANTUM;

/// Time that the link should take to send a full window. The lane resumes when half is left, which
/// gives a worker a millisecond to wake up.
const TARGET: Duration = Duration::from_millis(2);
/// How long the limit must have been too large before it shrinks.
const HOLD: Duration = Duration::from_millis(100);
/// Smallest limit in bytes, which takes 26 ms at 20 Mb/s. A FIFO gives each sender a share in
/// proportion to its backlog, and the host's own TCP connections keep at least twice as much there.
const MIN_LIMIT: usize = 64 * 1024;
/// Largest limit in bytes: [`TARGET`] at 16 Gb/s.
const MAX_LIMIT: usize = 4 << 20;
/// First limit in bytes, which allows full turns and whole super-frames.
const INITIAL_LIMIT: usize = 2 * QUANTUM;

/// The limit for the bytes that an outlet has passed to the kernel, but the link has not sent yet.
#[derive(Debug)]
pub(crate) struct Window {
    limit: usize,
    max_limit: usize,
    /// The time of the last grant, and the bytes that were queued then.
    sampled_at: Instant,
    queued: usize,
    /// Whether the last grant was zero.
    is_full: bool,
    /// When the limit last changed, and the largest limit that a sample has called for since.
    changed_at: Instant,
    needed: usize,
}

impl Window {
    /// Creates a window for a kernel buffer of `capacity` bytes.
    pub(crate) fn new(capacity: usize, now: Instant) -> Self {
        // A lane may exceed its grant by half, and the kernel may charge twice a datagram's length.
        let max_limit = (capacity / 3).clamp(MIN_LIMIT, MAX_LIMIT);
        Self {
            limit: INITIAL_LIMIT.min(max_limit),
            max_limit,
            sampled_at: now,
            queued: 0,
            is_full: false,
            changed_at: now,
            needed: 0,
        }
    }

    /// Returns the number of bytes that may be sent, given that `sent` were sent since the last
    /// call and that the kernel now holds `queued`.
    ///
    /// After a grant of zero, call this again when less than [`low_water`](Self::low_water) is
    /// queued.
    pub(crate) fn grant(&mut self, sent: usize, queued: usize, now: Instant) -> usize {
        self.adapt(sent, queued, now);
        self.sampled_at = now;
        self.queued = queued;

        // Tiny grants would cost more system calls than they are worth.
        let room = self.limit.saturating_sub(queued);
        self.is_full = room < self.limit / 4;
        if self.is_full { 0 } else { room }
    }

    /// Returns the number of queued bytes below which a full window has room again.
    pub(crate) const fn low_water(&self) -> usize {
        self.limit / 2
    }

    /// Returns the length of the longest frame that should be sent in one piece, in bytes.
    pub(crate) const fn max_burst(&self) -> usize {
        self.limit / 4
    }

    fn adapt(&mut self, sent: usize, queued: usize, now: Instant) {
        // The queue drains in bursts, so a very short sample would exaggerate the link's rate.
        let elapsed = now.saturating_duration_since(self.sampled_at);
        let drained = (self.queued + sent).saturating_sub(queued);
        let scale = TARGET.div_duration_f64(elapsed.max(TARGET / 4));
        let mut needed = (drained as f64 * scale) as usize;

        // The link has run dry because the worker woke up late. After a long wait, it is more
        // likely that the kernel has discarded the queue, as it does when ARP fails.
        if self.is_full && queued == 0 && elapsed < HOLD {
            needed = needed.max(self.limit + self.limit / 2);
        }

        // Only a full window shows the link's rate. Otherwise, there was just little to send.
        self.needed = self.needed.max(needed);
        if needed >= self.limit {
            self.set_limit(needed, now);
        } else if self.is_full && now >= self.changed_at + HOLD {
            self.set_limit(self.needed.max(self.limit / 4), now);
        }
    }

    fn set_limit(&mut self, limit: usize, now: Instant) {
        self.limit = limit.clamp(MIN_LIMIT, self.max_limit);
        self.changed_at = now;
        self.needed = 0;
    }
}
