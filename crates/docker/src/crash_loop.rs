//! The rule for when a container, or the slot of a swarm service, keeps failing.
//!
//! A process that fails after ten minutes looks healthy for nine. The time that it must run to count
//! as repaired therefore follows from the length of its failed runs.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How many failures in a row make a crash loop.
pub(crate) const FAILURES: usize = 3;

/// The shortest run that ends a crash loop.
const MIN_STABLE_RUN: Duration = Duration::from_secs(30);

/// The length of a run that separates failures, so that a monthly crash is no permanent outage.
const MAX_STABLE_RUN: Duration = Duration::from_secs(6 * 3600);

/// The lengths of the latest runs that have failed in a row, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedRuns(Vec<Duration>);

impl FailedRuns {
    /// Records a failure after a run of this length.
    pub fn record(&mut self, run: Duration) {
        if run >= self.stable_run() {
            self.0.clear();
        }
        if self.0.len() >= FAILURES {
            self.0.remove(0);
        }
        self.0.push(run);
    }

    /// Returns whether another failure is to be expected, given the length of the current run.
    pub fn is_loop(&self, current_run: Duration) -> bool {
        self.0.len() >= FAILURES && current_run < self.stable_run()
    }

    fn stable_run(&self) -> Duration {
        if self.0.len() < FAILURES {
            return MAX_STABLE_RUN;
        }

        // The median ignores the long, healthy run with which a loop often begins.
        let mut sorted = self.0.clone();
        sorted.sort();
        let median = sorted[FAILURES / 2];
        median
            .saturating_mul(2)
            .clamp(MIN_STABLE_RUN, MAX_STABLE_RUN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_lasts_until_a_run_outlasts_the_failed_ones() {
        const DAY: u64 = 86_400;
        for (runs, current, expected) in [
            (&[0, 0][..], 0, false),
            (&[0, 0, 0], 29, true),
            (&[0, 0, 0], 30, false),
            (&[DAY, 0, 0], 30, false),
            (&[0, 0, 0, 30], 0, false),
            (&[600, 600, 600, 700], 1199, true),
            (&[600, 600, 600], 1200, false),
            (&[DAY, DAY, DAY], 0, false),
        ] {
            let mut failed = FailedRuns::default();
            for &run in runs {
                failed.record(Duration::from_secs(run));
            }
            let is_loop = failed.is_loop(Duration::from_secs(current));
            assert_eq!(is_loop, expected, "{runs:?} {current}");
        }
    }
}
