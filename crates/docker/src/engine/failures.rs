//! Notices the queries that keep failing. Their callers retry quietly, since most failures pass.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::EngineError;

/// How long the retries of a query must fail until it is reported.
const GRACE: Duration = Duration::from_secs(15);

/// The time after which a query that has not been retried is forgotten. It exceeds the longest
/// timeout and backoff.
const EXPIRY: Duration = Duration::from_secs(90);

/// Part of every response of a manager without a quorum (swarmkit, `manager/state/raft/raft.go`).
const NO_LEADER: &str = "swarm does not have a leader";

/// The queries whose latest attempts have failed, by path.
#[derive(Debug, Default)]
pub(super) struct Failures(BTreeMap<String, Failure>);

#[derive(Debug)]
struct Failure {
    first: Instant,
    last: Instant,
    attempts: u32,
    error: String,
}

impl Failures {
    /// Records the outcome of a query.
    pub(super) fn record(&mut self, path: &str, error: Option<&EngineError>, now: Instant) {
        self.0.retain(|_, failure| now < failure.last + EXPIRY);

        match error {
            // An object is gone, or this Engine is no swarm manager. Both are answers.
            None
            | Some(EngineError::Refused {
                status: 404 | 503, ..
            }) => _ = self.0.remove(path),
            // The loss of the quorum has a warning of its own, with another remedy.
            Some(EngineError::Refused { message, .. }) if message.contains(NO_LEADER) => {
                self.0.remove(path);
            }
            Some(EngineError::Unreachable { .. }) => self.0.clear(),
            Some(error) => {
                let earlier = self.0.get(path);
                let failure = Failure {
                    first: earlier.map_or(now, |earlier| earlier.first),
                    last: now,
                    attempts: earlier.map_or(1, |earlier| earlier.attempts + 1),
                    error: error.to_string(),
                };
                self.0.insert(path.to_owned(), failure);
            }
        }
    }

    /// Returns the latest error of a query that has failed at least three times in a row.
    pub(super) fn lasting(&self, now: Instant) -> Option<String> {
        let is_lasting = |one: &&Failure| {
            one.attempts >= 3 && one.last >= one.first + GRACE && now < one.last + EXPIRY
        };
        Some(self.0.values().find(is_lasting)?.error.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_reported_while_its_retries_fail() {
        let refused = |status| EngineError::Refused {
            call: "/networks".to_owned(),
            status,
            message: "broken".to_owned(),
        };
        let mut failures = Failures::default();
        let mut now = Instant::now();
        for _ in 0..3 {
            assert_eq!(failures.lasting(now), None);
            now += GRACE;
            failures.record("/networks", Some(&refused(500)), now);
            failures.record("/containers/gone/json", Some(&refused(404)), now);
            failures.record("/info", None, now);
        }
        assert_eq!(failures.lasting(now), Some(refused(500).to_string()));
        assert_eq!(failures.lasting(now + EXPIRY), None);

        failures.record("/networks", None, now);
        assert_eq!(failures.lasting(now), None);
    }

    #[test]
    fn a_swarm_without_a_leader_is_not_a_fault_of_the_engine() {
        let refused = EngineError::Refused {
            call: "/nodes".to_owned(),
            status: 500,
            message: "rpc error: code = Unknown desc = The swarm does not have a leader."
                .to_owned(),
        };
        let mut failures = Failures::default();
        let mut now = Instant::now();
        for _ in 0..3 {
            now += GRACE;
            failures.record("/nodes", Some(&refused), now);
        }
        assert_eq!(failures.lasting(now), None);
    }
}
