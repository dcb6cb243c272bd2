//! Decides when an idle worker polls for input instead of sleeping.
//!
//! On an idle host, most of a round trip is spent waking processors. Polling avoids that while
//! small frames follow each other closely, but it wastes CPU time on sparse traffic, and on a busy
//! host it can cost the worker its processor. So it is tried only after many short waits in a row,
//! and continues only while it succeeds at least half of the time.

use std::time::Duration;

/// How long a worker polls before it sleeps.
pub(super) const POLL_TIME: Duration = Duration::from_micros(50);

/// The longest wait that polling might bring down to [`POLL_TIME`], if both hosts did it.
const SHORT_WAIT: Duration = Duration::from_micros(250);

/// Number of short waits in a row after which polling is tried.
const WAITS_BEFORE_TRIAL: u32 = 256;

/// How many more failures than successes end a trial, and how many can be saved up afterwards.
const TRIAL_CREDIT: u32 = 16;
const MAX_CREDIT: u32 = 64;

/// The recent waits of one worker.
#[derive(Debug, Default)]
pub(super) struct BusyPoll {
    short_waits: u32,
    credit: u32,
}

impl BusyPoll {
    /// Returns whether the next wait should begin with polling.
    pub(super) const fn is_worthwhile(&self) -> bool {
        self.credit > 0
    }

    /// Records how long the worker has waited for input.
    pub(super) fn handle_wait(&mut self, waited: Duration) {
        if waited > SHORT_WAIT {
            self.reset();
        } else if !self.is_worthwhile() {
            self.short_waits += 1;
            if self.short_waits == WAITS_BEFORE_TRIAL {
                self.short_waits = 0;
                self.credit = TRIAL_CREDIT;
            }
        } else if waited <= POLL_TIME {
            self.credit = MAX_CREDIT.min(self.credit + 1);
        } else {
            self.credit -= 1;
        }
    }

    /// Ends polling, because the traffic is not a quick exchange of small frames.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the share of the waits that begin with polling, if they repeat these durations.
    fn polled_share(microseconds: &[u64]) -> f64 {
        let mut poll = BusyPoll::default();
        let mut polled = 0;
        for waited in microseconds.iter().cycle().take(100_000) {
            polled += u32::from(poll.is_worthwhile());
            poll.handle_wait(Duration::from_micros(*waited));
        }
        f64::from(polled) / 100_000.0
    }

    #[test]
    fn only_quick_exchanges_are_polled() {
        assert!(polled_share(&[20]) > 0.99);
        assert!(polled_share(&[10, 150]) > 0.99, "a request and its reply");
        assert!(polled_share(&[100]) < 0.06, "polling never succeeds");
        assert!(polled_share(&[20, 1000]) == 0.0, "sparse requests");
    }
}
