//! Detects a path that flaps.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A path flaps if it has failed this many times within [`WINDOW`].
const THRESHOLD: usize = 3;
const WINDOW: Duration = Duration::from_secs(120);

/// A path stops flapping when it has not failed for this long.
const RECOVERY: Duration = Duration::from_secs(60);

/// Reports within this time concern one failure, which each transport detects separately.
const SAME_FAILURE: Duration = Duration::from_secs(4);

/// The times of the latest failures of the path to one peer, oldest first.
#[derive(Debug, Default)]
pub(super) struct Failures {
    times: VecDeque<Instant>,
    /// The instance of the peer's daemon.
    instance: Option<u64>,
}

impl Failures {
    pub(super) fn record(&mut self, now: Instant) {
        if self.times.back().is_some_and(|at| now < *at + SAME_FAILURE) {
            return;
        }
        self.times.retain(|at| now < *at + WINDOW);
        self.times.push_back(now);
    }

    /// Forgets the failures if the peer's daemon has restarted, which is no fault of the path.
    pub(super) fn handle_instance(&mut self, instance: u64) {
        if self.instance.replace(instance) != Some(instance) {
            self.times.clear();
        }
    }

    pub(super) fn is_flapping(&self, now: Instant) -> bool {
        self.times.len() >= THRESHOLD && self.times.back().is_some_and(|at| now < *at + RECOVERY)
    }
}
