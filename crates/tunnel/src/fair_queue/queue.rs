//! The queue of one flow, which limits its own delay with CoDel (RFC 8289).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::turn::Turn;

/// Delay that a queue may keep indefinitely (RFC 8289, section 4.3).
const TARGET_DELAY: Duration = Duration::from_millis(5);
/// Backlog that a queue may keep indefinitely: about half a millisecond of one worker's time. It
/// takes effect before [`TARGET_DELAY`] only above 800 Mb/s, and keeps the backlog in the cache.
const TARGET_BACKLOG: usize = 512 * 1024;
/// How long a queue may exceed a target before the first drop (RFC 8289, section 4.2).
const INTERVAL: Duration = Duration::from_millis(100);
/// Age at which an overloaded queue drops every item. CoDel alone would take minutes to catch up
/// with a sender that ignores losses.
pub(super) const MAX_DELAY: Duration = Duration::from_millis(500);

/// A FIFO queue that drops from its head, where the sender notices a loss soonest.
#[derive(Debug)]
pub(super) struct Queue<T> {
    entries: VecDeque<Entry<T>>,
    backlog: usize,
    /// Set while the queue exceeds a target.
    dropping: Option<Dropping>,
    /// Whether the last turn had to leave items behind.
    cut_short: bool,
}

#[derive(Debug)]
struct Entry<T> {
    item: T,
    cost: usize,
    queued_at: Instant,
}

#[derive(Debug)]
struct Dropping {
    next_at: Instant,
    count: u32,
}

impl<T> Queue<T> {
    pub(super) const fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            backlog: 0,
            dropping: None,
            cut_short: false,
        }
    }

    pub(super) const fn backlog(&self) -> usize {
        self.backlog
    }

    /// Returns the cost of the next item, or zero if there is none.
    pub(super) fn next_cost(&self) -> usize {
        self.entries.front().map_or(0, |entry| entry.cost)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns `true` if the last turn had to leave items behind.
    pub(super) const fn was_cut_short(&self) -> bool {
        self.cut_short
    }

    pub(super) fn push(&mut self, item: T, cost: usize, now: Instant) {
        self.backlog += cost;
        self.entries.push_back(Entry {
            item,
            cost,
            queued_at: now,
        });
    }

    /// Drops the items that have waited too long, and returns their number. `quantum` is what a
    /// turn takes, and `is_overloaded` tells whether the outlet is falling behind.
    pub(super) fn drop_late(&mut self, quantum: usize, is_overloaded: bool, now: Instant) -> u64 {
        let mut dropped = 0;

        // Age alone is no sign of overload. A worker that waits for a CPU delays every queue.
        let is_overloaded = is_overloaded || self.dropping.as_ref().is_some_and(|d| d.count > 0);
        while is_overloaded && self.delay(now) > MAX_DELAY {
            self.pop();
            dropped += 1;
        }

        if self.should_drop(quantum, now) {
            self.pop();
            dropped += 1;
        }
        dropped
    }

    /// Moves items that cost up to `quantum` to `turn`, but at least one if there is any.
    pub(super) fn serve(&mut self, quantum: usize, turn: &mut Turn<T>) {
        let end = turn.cost + quantum;
        while let Some(entry) = self.pop() {
            turn.cost += entry.cost;
            turn.items.push(entry.item);

            if let Some(next) = self.entries.front()
                && turn.cost + next.cost > end
            {
                break;
            }
        }
        self.cut_short = !self.is_empty();
    }

    fn pop(&mut self) -> Option<Entry<T>> {
        let entry = self.entries.pop_front()?;
        self.backlog -= entry.cost;
        Some(entry)
    }

    /// Returns the age of the oldest item, or zero if there is none.
    fn delay(&self, now: Instant) -> Duration {
        let oldest = self.entries.front().map_or(now, |entry| entry.queued_at);
        now.saturating_duration_since(oldest)
    }

    /// Applies CoDel's control law (RFC 8289, section 3.3), which tolerates bursts but makes TCP
    /// give up a standing queue.
    fn should_drop(&mut self, quantum: usize, now: Instant) -> bool {
        // A backlog that one turn clears is not a standing queue, however long it has waited for
        // that turn.
        let outlasts_turn = self.backlog > quantum && self.entries.len() > 1;
        let exceeds_target = self.backlog > TARGET_BACKLOG || self.delay(now) > TARGET_DELAY;
        if !outlasts_turn || !exceeds_target {
            self.dropping = None;
            return false;
        }

        let dropping = self.dropping.get_or_insert(Dropping {
            next_at: now + INTERVAL,
            count: 0,
        });
        if now < dropping.next_at {
            return false;
        }

        // The longer the backlog persists, the more often items are dropped.
        dropping.count = dropping.count.saturating_add(1);
        dropping.next_at = now + INTERVAL.div_f64(f64::from(dropping.count).sqrt());
        true
    }
}
