//! Coarse timers that expire together, like Linux's `round_jiffies`.
//!
//! An idle daemon spends its CPU time on waking up, not on the checks that it wakes up for.
//! Periodic tasks therefore share one schedule, so that a single wakeup serves all of them.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, interval_at, sleep_until};

/// The resolution of [`sleep`] and [`interval`].
const TICK: Duration = Duration::from_secs(1);

/// The origin of the schedule. It is read from the real clock, because it is shared by all
/// runtimes in the process, and those of tests may have advanced theirs.
static ORIGIN: LazyLock<Instant> = LazyLock::new(|| std::time::Instant::now().into());

/// Sleeps until the shared tick that is closest to `duration` from now, which may be up to half a
/// second early or late.
pub async fn sleep(duration: Duration) {
    sleep_until(closest(duration)).await;
}

/// Returns an interval on the shared ticks. `period` must be a whole number of seconds, and the
/// first tick is about one period away.
pub fn interval(period: Duration) -> Interval {
    interval_at(closest(period), period)
}

/// Returns the first multiple of `resolution` on the shared schedule that is more than `delay`
/// away. `resolution` should divide a second.
pub fn after(delay: Duration, resolution: Duration) -> Instant {
    let earliest = Instant::now() + delay;
    let excess = earliest.duration_since(*ORIGIN).as_nanos() % resolution.as_nanos();
    // Cannot truncate: the excess is less than `resolution`.
    earliest - Duration::from_nanos(excess as u64) + resolution
}

fn closest(duration: Duration) -> Instant {
    after(duration.saturating_sub(TICK / 2), TICK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timers_that_start_apart_expire_together() {
        // Make sure that the paused clock is not behind the origin.
        sleep_until(*ORIGIN + TICK).await;
        sleep(TICK).await;
        let tick = Instant::now();
        let deadline = closest(2 * TICK);
        assert!(deadline - tick > TICK * 3 / 2 && deadline - tick <= 2 * TICK);
        tokio::time::advance(TICK * 2 / 5).await;
        assert_eq!(closest(2 * TICK), deadline);
        tokio::time::advance(TICK).await;
        assert_eq!(closest(TICK), deadline);
        assert_eq!(after(TICK / 10, TICK / 2), deadline);
    }
}
