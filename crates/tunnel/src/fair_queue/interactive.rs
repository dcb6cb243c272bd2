//! Notices small frames between those of other flows, such as requests beside a bulk transfer.
//!
//! A request and its reply can each wait for a turn on both hosts. Turns are therefore short while
//! there is such traffic, and long, which is more efficient, while nothing would be waiting.

use std::time::{Duration, Instant};

use super::turn::SPARSE_BACKLOG;
use crate::packet::classifier::QueueId;

/// How long turns stay short after an interactive frame.
const HOLD_TIME: Duration = Duration::from_millis(50);

/// The recent traffic in one direction. The other one has the acknowledgements of its transfers.
#[derive(Debug)]
pub(super) struct Interactive {
    last_queue: Option<QueueId>,
    until: Option<Instant>,
}

impl Interactive {
    pub(super) const NONE: Self = Self {
        last_queue: None,
        until: None,
    };

    /// Records an item for the queue `id`.
    pub(super) fn observe(&mut self, id: QueueId, cost: usize, now: Instant) {
        let follows_another = self.last_queue.replace(id).is_some_and(|last| last != id);
        if follows_another && cost <= SPARSE_BACKLOG {
            self.until = Some(now + HOLD_TIME);
        }
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}
