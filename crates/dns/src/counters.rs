//! Query counters and the response time histogram.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::answer::{QueryKind, QueryOutcome};
use super::status::{AnswerTimeBucket, AnswerTimes, DnsCounters, OUTCOMES};

/// Labels for query types, in the order of [`QueryKind`].
const QUERY_KINDS: [&str; QueryKind::Other as usize + 1] = ["A", "AAAA", "PTR", "other"];

/// Upper bounds of the histogram buckets. They range from immediate answers to queries that were
/// held until their client was identified.
const BUCKET_BOUNDS: [Duration; 9] = [
    Duration::from_micros(1),
    Duration::from_micros(2),
    Duration::from_micros(5),
    Duration::from_micros(10),
    Duration::from_micros(20),
    Duration::from_micros(50),
    Duration::from_micros(200),
    Duration::from_millis(5),
    Duration::from_millis(100),
];

/// A query's type, its outcome and, unless it was forwarded or dropped, its response time.
pub(super) type Sample = (QueryKind, QueryOutcome, Option<Duration>);

/// The sample for a dropped query.
pub(super) const IGNORED: Sample = (QueryKind::Other, QueryOutcome::Ignored, None);

/// Counters since the daemon started.
#[derive(Debug)]
pub(super) struct Counters(Mutex<DnsCounters>);

impl Default for Counters {
    fn default() -> Self {
        // Report every series from the start, even while it is zero.
        let zeros = BTreeMap::from(OUTCOMES.map(|outcome| (outcome.to_owned(), 0)));
        let by_type = QUERY_KINDS.map(|kind| (kind.to_owned(), zeros.clone()));
        let buckets = BUCKET_BOUNDS.map(|bound| AnswerTimeBucket { bound, count: 0 });
        let answer_times = AnswerTimes {
            buckets: buckets.into(),
            ..AnswerTimes::default()
        };

        Self(Mutex::new(DnsCounters {
            by_type: by_type.into(),
            answer_times,
            ..DnsCounters::default()
        }))
    }
}

impl Counters {
    /// Records a batch of queries.
    pub(super) fn add(&self, queries: &[Sample]) {
        let mut counters = self.0.lock();
        for &(kind, outcome, elapsed) in queries {
            if let Some(by_outcome) = counters.by_type.get_mut(QUERY_KINDS[kind as usize])
                && let Some(count) = by_outcome.get_mut(OUTCOMES[outcome as usize])
            {
                *count += 1;
            }
            if let Some(elapsed) = elapsed {
                counters.answer_times.record(elapsed);
            }
        }
    }

    /// Records a query that could not be forwarded, and the reason.
    pub(super) fn add_failure(&self, kind: QueryKind, reason: String) {
        self.add(&[(kind, QueryOutcome::Failed, None)]);
        self.0.lock().last_failure = Some(reason);
    }

    /// Returns a snapshot of the counters.
    pub(super) fn read(&self) -> DnsCounters {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_counted_by_type_outcome_and_time() {
        let counters = Counters::default();
        let took = |micros| Some(Duration::from_micros(micros));
        counters.add(&[
            (QueryKind::A, QueryOutcome::Found, took(3)),
            (QueryKind::A, QueryOutcome::Found, took(1_000_000)),
            (QueryKind::Ptr, QueryOutcome::Unknown, took(5)),
            (QueryKind::Other, QueryOutcome::Forwarded, None),
        ]);
        counters.add_failure(QueryKind::Aaaa, "why".to_owned());
        let read = counters.read();
        assert_eq!(read.by_type["A"]["found"], 2);
        assert_eq!(read.by_type["PTR"]["unknown"], 1);
        assert_eq!(read.by_type["AAAA"]["failed"], 1);
        assert_eq!(read.total()[5], ("forwarded", 1));
        let times = read.answer_times;
        assert_eq!(times.count, 3);
        assert_eq!(times.sum, Duration::from_micros(1_000_008));
        let within = |micros| {
            let bound = Duration::from_micros(micros);
            let bucket = times.buckets.iter().find(|bucket| bucket.bound == bound);
            bucket.unwrap().count
        };
        assert_eq!((within(2), within(5), within(100_000)), (0, 2, 2));
        assert_eq!(read.last_failure.as_deref(), Some("why"));
    }
}
