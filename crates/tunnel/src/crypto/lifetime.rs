//! When the keys of one handshake must be replaced, and when they stop working.
//!
//! Keys that carry frames follow WireGuard's timers (whitepaper, section 6.1). Keys that carry only
//! probes last longer. In a mesh of 1,000 idle hosts, each would otherwise take part in eight
//! handshakes per second, and forward the messages of many more.

use std::ops::Range;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha20Rng;

/// Age at which keys that carry frames are replaced: WireGuard's `REKEY_AFTER_TIME`.
const REKEY_AFTER: Duration = Duration::from_secs(120);

/// Time from when a rotation is due until the keys expire. The sum of both is 180 s, WireGuard's
/// `REJECT_AFTER_TIME`.
const REKEY_MARGIN: Duration = Duration::from_secs(60);

/// Age at which idle keys are replaced, so that they expire within an hour. Jittered, because a
/// starting daemon negotiates keys with all peers at once.
const IDLE_REKEY_AFTER: Range<Duration> = Duration::from_mins(30)..Duration::from_mins(59);

/// The deadlines of a pair of keys. They never move to a later time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lifetime {
    created: Instant,
    rekey_at: Instant,
}

impl Lifetime {
    /// Starts the lifetime of new keys, which are idle.
    pub(super) fn new(now: Instant, rng: &mut ChaCha20Rng) -> Self {
        Self {
            created: now,
            rekey_at: now + rng.random_range(IDLE_REKEY_AFTER),
        }
    }

    /// Notes that the keys have carried frames. Keys that are too old for that are due for rotation
    /// at once, and keep working for [`REKEY_MARGIN`].
    pub(super) fn mark_in_use(&mut self, now: Instant) {
        let due = now.max(self.created + REKEY_AFTER);
        self.rekey_at = self.rekey_at.min(due);
    }

    pub(super) fn rekey_at(&self) -> Instant {
        self.rekey_at
    }

    pub(super) fn expires_at(&self) -> Instant {
        self.rekey_at + REKEY_MARGIN
    }
}
