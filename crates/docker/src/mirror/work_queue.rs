//! Schedules queries to the Engine, as a sans-IO state machine.
//!
//! Identical queries are coalesced, so at most one of each is in flight however many events arrive.
//! A query that is invalidated in flight is repeated after a delay equal to its latency, up to a
//! limit, so it normally occupies the Engine at most half of the time. Failed queries are retried.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use weave_common::backoff::Backoff;

use super::Query;

/// Maximum number of concurrent queries.
const MAX_IN_FLIGHT: usize = 8;

/// Delay before a failed query is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum delay before an invalidated query is repeated, since the Engine may have recovered.
const MAX_REPEAT_DELAY: Duration = Duration::from_secs(5);

/// Delay before a list is polled again after an event.
///
/// Polling is needed because the Engine sends some events before its lists reflect the change, and
/// sends no event at all for other changes.
const POLL_BACKOFF: Backoff = Backoff::with_factor(Duration::from_millis(50), 4, POLL_INTERVAL);

/// Interval at which a list is refreshed if it can change without an event, or if there has been a
/// recent event. The Engine drops events only when they queue up, so a lost one follows others.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Interval at which the other lists are refreshed. Listing a container costs the Engine more than
/// a millisecond, which adds up to several times what it needs by itself on an idle host.
const QUIET_INTERVAL: Duration = Duration::from_secs(600);

/// The lists whose changes produce events.
const RESYNCED_LISTS: [Query; 2] = [Query::Containers, Query::Networks];

/// The outcome of a query, which determines when it is repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PollOutcome {
    /// The query failed. Retry after [`RETRY_DELAY`].
    Failed,
    /// The state has changed, and further changes may follow without an event. Reset the backoff.
    Changed,
    /// The state is unchanged, but may change soon. Increase the backoff.
    Unchanged,
    /// Further changes are rare, but may produce no event. Repeat after [`POLL_INTERVAL`].
    Polled,
    /// Further changes will produce events. Repeat in case one is lost: after [`POLL_INTERVAL`]
    /// while the Engine is active, and otherwise after [`QUIET_INTERVAL`].
    Settled,
    /// Do not repeat the query.
    Done,
}

/// A query that is awaiting its response.
#[derive(Debug, Clone, Copy)]
struct InFlight {
    since: Instant,
    /// Whether the object has changed since the query was sent, so the response may be stale.
    is_stale: bool,
}

/// The scheduled and in-flight queries.
#[derive(Debug, Default)]
pub(super) struct WorkQueue {
    due: BTreeMap<Query, Instant>,
    /// The entries of `due`, ordered by time.
    order: BTreeSet<(Instant, Query)>,
    in_flight: BTreeMap<Query, InFlight>,
    /// How often each list has been polled since it last changed.
    polls: BTreeMap<Query, u32>,
    /// Until when the Engine counts as active.
    active_until: Option<Instant>,
}

impl WorkQueue {
    /// Schedules a query as soon as possible. If it is in flight, it is repeated afterwards.
    pub(super) fn request(&mut self, query: Query, now: Instant) {
        self.polls.remove(&query);
        if !self.invalidate(&query) {
            self.schedule(query, now);
        }
    }

    /// Notes that something has happened in the Engine, so that its lists are soon checked for
    /// changes whose events were lost.
    pub(super) fn handle_activity(&mut self, now: Instant) {
        self.active_until = Some(now + POLL_INTERVAL);
        for list in RESYNCED_LISTS {
            if !self.in_flight.contains_key(&list) {
                self.schedule(list, now + POLL_INTERVAL);
            }
        }
    }

    /// Cancels a query. If it is in flight, its response is discarded.
    pub(super) fn cancel(&mut self, query: &Query) {
        self.in_flight.remove(query);
        if let Some(at) = self.due.remove(query) {
            self.order.remove(&(at, query.clone()));
        }
    }

    /// Marks the response to an in-flight query as stale. Returns whether the query is in flight.
    pub(super) fn invalidate(&mut self, query: &Query) -> bool {
        let Some(in_flight) = self.in_flight.get_mut(query) else {
            return false;
        };
        in_flight.is_stale = true;
        true
    }

    /// Returns whether a query is scheduled or in flight.
    pub(super) fn contains(&self, query: &Query) -> bool {
        self.in_flight.contains_key(query) || self.due.contains_key(query)
    }

    /// Returns whether there is spare capacity for a low-priority query.
    pub(super) fn has_spare_capacity(&self, now: Instant) -> bool {
        let is_due = self.order.first().is_some_and(|(at, _)| *at <= now);
        !is_due && self.in_flight.len() < MAX_IN_FLIGHT / 2
    }

    /// Returns the next query that is due, and marks it as in flight.
    pub(super) fn poll(&mut self, now: Instant) -> Option<Query> {
        if self.poll_timeout()? > now {
            return None;
        }
        let (_, query) = self.order.pop_first()?;
        self.due.remove(&query);
        debug_assert_eq!(self.due.len(), self.order.len());

        let in_flight = InFlight {
            since: now,
            is_stale: false,
        };
        self.in_flight.insert(query.clone(), in_flight);
        Some(query)
    }

    /// Returns when the next query is due; `None` if there is none or the concurrency limit is
    /// reached.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        if self.in_flight.len() >= MAX_IN_FLIGHT {
            return None;
        }
        self.order.first().map(|(at, _)| *at)
    }

    /// Marks a query as completed. Returns whether its response is still valid.
    pub(super) fn handle_response(&mut self, query: &Query, now: Instant) -> bool {
        let Some(in_flight) = self.in_flight.remove(query) else {
            return false;
        };

        if in_flight.is_stale {
            let latency = now - in_flight.since;
            self.schedule(query.clone(), now + latency.min(MAX_REPEAT_DELAY));
        }
        !in_flight.is_stale
    }

    /// Reschedules a completed query according to its outcome.
    pub(super) fn handle_outcome(&mut self, query: Query, outcome: PollOutcome, now: Instant) {
        let is_active = self.active_until.is_some_and(|until| now < until);
        let delay = match outcome {
            PollOutcome::Failed => RETRY_DELAY,
            PollOutcome::Settled if !is_active => QUIET_INTERVAL,
            PollOutcome::Settled | PollOutcome::Polled => POLL_INTERVAL,
            PollOutcome::Done => {
                self.polls.remove(&query);
                return;
            }
            PollOutcome::Changed => {
                self.polls.remove(&query);
                self.next_poll_delay(&query)
            }
            PollOutcome::Unchanged => self.next_poll_delay(&query),
        };
        self.schedule(query, now + delay);
    }

    /// Counts a poll of a list, and returns the delay before it.
    fn next_poll_delay(&mut self, query: &Query) -> Duration {
        let polls = self.polls.entry(query.clone()).or_default();
        let delay = POLL_BACKOFF.delay(*polls);
        *polls = polls.saturating_add(1);
        delay
    }

    /// Schedules a query for `at`, unless it is already due earlier.
    fn schedule(&mut self, query: Query, at: Instant) {
        if let Some(known) = self.due.get(&query) {
            if *known <= at {
                return;
            }
            self.order.remove(&(*known, query.clone()));
        }

        self.due.insert(query.clone(), at);
        self.order.insert((at, query));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn inspect(id: &str) -> Query {
        Query::Container(id.to_owned())
    }

    #[test]
    fn queries_are_coalesced_and_repeated_if_invalidated() {
        let (mut queries, now) = (WorkQueue::default(), Instant::now());
        queries.request(inspect("a"), now);
        queries.request(inspect("a"), now);
        assert_eq!(queries.poll(now), Some(inspect("a")));
        assert_eq!(queries.poll(now), None);
        queries.request(inspect("a"), now + MS);
        assert_eq!(queries.poll(now + MS), None);
        // The delay equals the latency of the invalidated query.
        assert!(!queries.handle_response(&inspect("a"), now + 50 * MS));
        assert_eq!(queries.poll_timeout(), Some(now + 100 * MS));
        assert_eq!(queries.poll(now + 100 * MS), Some(inspect("a")));
        assert!(queries.handle_response(&inspect("a"), now + 101 * MS));
        queries.handle_outcome(inspect("a"), PollOutcome::Done, now + 101 * MS);
        assert_eq!(queries.poll_timeout(), None);
    }

    #[test]
    fn a_long_wait_does_not_delay_the_repetition_as_long() {
        let (mut queries, now) = (WorkQueue::default(), Instant::now());
        queries.request(Query::Networks, now);
        assert_eq!(queries.poll(now), Some(Query::Networks));
        queries.request(Query::Networks, now);

        let later = now + 4 * MAX_REPEAT_DELAY;
        assert!(!queries.handle_response(&Query::Networks, later));
        assert_eq!(queries.poll_timeout(), Some(later + MAX_REPEAT_DELAY));
    }

    #[test]
    fn failing_queries_do_not_starve_others() {
        let (mut queries, now) = (WorkQueue::default(), Instant::now());
        for number in 0..=MAX_IN_FLIGHT {
            queries.request(inspect(&number.to_string()), now);
        }
        let in_flight: Vec<_> = std::iter::from_fn(|| queries.poll(now)).collect();
        assert_eq!(
            (in_flight.len(), queries.poll_timeout()),
            (MAX_IN_FLIGHT, None)
        );
        assert!(!queries.has_spare_capacity(now));
        for query in in_flight {
            assert!(queries.handle_response(&query, now));
            queries.handle_outcome(query, PollOutcome::Failed, now);
        }
        assert_eq!(queries.poll(now), Some(inspect(&MAX_IN_FLIGHT.to_string())));
        assert!(queries.has_spare_capacity(now));
        assert_eq!(queries.poll_timeout(), Some(now + RETRY_DELAY));
        assert!(!queries.has_spare_capacity(now + RETRY_DELAY));
    }

    #[test]
    fn polling_backs_off_exponentially_after_a_change() {
        let (mut queries, mut now) = (WorkQueue::default(), Instant::now());
        let list = Query::Containers;
        let mut delays = |outcomes: &[PollOutcome]| -> Vec<Duration> {
            queries.request(list.clone(), now);
            let delays = outcomes.iter().map(|outcome| {
                assert_eq!(queries.poll(now), Some(list.clone()));
                assert!(queries.handle_response(&list, now));
                queries.handle_outcome(list.clone(), *outcome, now);
                let next = queries.poll_timeout().unwrap();
                next - std::mem::replace(&mut now, next)
            });
            delays.collect()
        };
        let expected = [50, 50, 200, 800, 3200, 12800, 30000, 30000].map(|ms| ms * MS);
        let mut outcomes = [PollOutcome::Unchanged; 8];
        outcomes[1] = PollOutcome::Changed;
        assert_eq!(delays(&outcomes), expected);
        // An event resets the backoff.
        assert_eq!(delays(&outcomes[..1]), [50 * MS]);
        assert_eq!(delays(&[PollOutcome::Polled]), [POLL_INTERVAL]);
    }

    #[test]
    fn lists_are_repeated_soon_after_an_event_and_rarely_otherwise() {
        let (mut queries, start) = (WorkQueue::default(), Instant::now());
        // Responds to the next listings, and returns their time.
        let list = |queries: &mut WorkQueue| {
            let now = queries.poll_timeout().unwrap();
            for list in RESYNCED_LISTS {
                assert_eq!(queries.poll(now), Some(list.clone()));
                assert!(queries.handle_response(&list, now));
                queries.handle_outcome(list, PollOutcome::Settled, now);
            }
            now
        };

        queries.handle_activity(start);
        let quiet = list(&mut queries);
        assert_eq!(quiet, start + POLL_INTERVAL);
        assert_eq!(list(&mut queries), quiet + QUIET_INTERVAL);

        // Further events do not postpone a listing, and the last one is followed by another.
        let event = quiet + QUIET_INTERVAL + POLL_INTERVAL;
        queries.handle_activity(event);
        queries.handle_activity(event + POLL_INTERVAL - MS);
        assert_eq!(list(&mut queries), event + POLL_INTERVAL);
        let quiet = list(&mut queries);
        assert_eq!(quiet, event + 2 * POLL_INTERVAL);
        assert_eq!(list(&mut queries), quiet + QUIET_INTERVAL);
    }
}
