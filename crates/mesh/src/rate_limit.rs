//! A sliding-window rate limiter.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(60);

/// Allows a fixed number of events within any minute.
#[derive(Debug)]
pub(crate) struct RateLimit {
    limit: usize,
    events: VecDeque<Instant>,
}

impl RateLimit {
    pub(crate) fn per_minute(limit: usize) -> Self {
        Self {
            limit,
            events: VecDeque::new(),
        }
    }

    /// Counts an event and returns true, unless the limit has been reached.
    pub(crate) fn try_acquire(&mut self, now: Instant) -> bool {
        self.events.retain(|at| now.duration_since(*at) < WINDOW);
        let is_allowed = self.events.len() < self.limit;
        if is_allowed {
            self.events.push_back(now);
        }
        is_allowed
    }
}
