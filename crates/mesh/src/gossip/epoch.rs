//! The epoch of this peer's own records.
//!
//! Another peer can report a position ahead of this peer's own if this peer lost its stored state
//! or was forgotten. Without a higher epoch, the mesh would ignore its updates.

use std::time::Instant;

use super::message::Position;
use crate::rate_limit::RateLimit;

/// Maximum number of epoch bumps per minute. Losing the stored state requires one bump; more are
/// needed if different parts of the mesh remember different epochs.
const MAX_BUMPS: usize = 4;

/// A record epoch: the start counter in the high half, and the instance number in the low half.
///
/// Later starts get higher epochs, and two starts still differ if the counter was lost and repeats.
#[derive(Debug)]
pub(crate) struct Epoch {
    counter: u32,
    instance: u32,
    bumps: RateLimit,
    /// The highest position of this peer that others reported while bumps were rate limited.
    deferred: Position,
}

impl Epoch {
    pub(crate) fn new(counter: u64, instance: u64) -> Self {
        Self {
            counter: u32::try_from(counter).unwrap_or(u32::MAX),
            // Only the low half of the instance number is used.
            instance: instance as u32,
            bumps: RateLimit::per_minute(MAX_BUMPS),
            deferred: Position::default(),
        }
    }

    pub(crate) fn get(&self) -> u64 {
        u64::from(self.counter) << 32 | u64::from(self.instance)
    }

    /// Returns the start counter, which must be persisted.
    pub(crate) fn counter(&self) -> u64 {
        self.counter.into()
    }

    /// Advances the epoch beyond `theirs`, if that is plausibly ahead of this peer's position
    /// `mine` and the rate limit allows it. Returns whether it did.
    pub(crate) fn bump(&mut self, mine: Position, theirs: Position, now: Instant) -> bool {
        if theirs <= mine || theirs.is_far_ahead_of(mine) {
            return false;
        }

        if !self.bumps.try_acquire(now) {
            self.deferred = self.deferred.max(theirs);
            return false;
        }

        // Only the start counter, in the high half, can be raised.
        let next = u32::try_from((theirs.epoch >> 32) + 1).unwrap_or(u32::MAX);
        self.counter = self.counter.max(next);
        true
    }

    /// Returns the position for which to retry a bump that was rate limited.
    pub(crate) fn take_deferred(&mut self) -> Position {
        std::mem::take(&mut self.deferred)
    }
}
