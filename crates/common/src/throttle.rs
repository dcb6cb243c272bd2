//! Limits the CPU time that untrusted clients can make the daemon spend.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

/// The share of one core, as a divisor, that the clients get in the long run.
const SHARE: u32 = 10;

/// The CPU time that they can use at once. Traefik needs a fifth of it to inspect 2,000 containers.
const BURST: Duration = Duration::from_secs(1);

/// The CPU time that a poll causes outside itself, to wake a thread and to wait for events. Floods of
/// small requests cost about this much more than their polls.
const POLL_OVERHEAD: Duration = Duration::from_micros(40);

/// Minimum interval between two log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A leaky bucket of CPU time. Clones share it.
///
/// Its futures are polled one at a time and in turn, so they occupy at most one of the runtime's
/// threads. Each must keep its polls short.
#[derive(Debug, Clone)]
pub struct Throttle {
    bucket: Arc<Mutex<Bucket>>,
}

#[derive(Debug)]
struct Bucket {
    /// What the clients use, for the log.
    name: String,
    empty_at: Instant,
    logged_at: Option<Instant>,
}

impl Throttle {
    /// Creates an empty bucket for the clients of `name`, such as `the status server`.
    pub fn new(name: impl Into<String>) -> Self {
        let bucket = Bucket {
            name: name.into(),
            empty_at: Instant::now(),
            logged_at: None,
        };
        Self {
            bucket: Arc::new(Mutex::new(bucket)),
        }
    }

    /// Runs `work`, and pauses it whenever the bucket is full.
    pub async fn run<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        loop {
            let mut bucket = self.bucket.lock().await;
            bucket.wait_for_room().await;

            let (polled, used) = poll_fn(|context| {
                let before = cpu_time();
                let polled = work.as_mut().poll(context);
                Poll::Ready((polled, cpu_time().saturating_sub(before)))
            })
            .await;
            bucket.empty_at = bucket.empty_at.max(Instant::now()) + (used + POLL_OVERHEAD) * SHARE;
            drop(bucket);

            if let Poll::Ready(output) = polled {
                return output;
            }
            next_wakeup().await;
        }
    }
}

impl Bucket {
    async fn wait_for_room(&mut self) {
        let now = Instant::now();
        let excess = self.empty_at.duration_since(now + BURST * SHARE);
        if excess.is_zero() {
            return;
        }

        if self.logged_at.is_none_or(|at| now >= at + LOG_INTERVAL) {
            self.logged_at = Some(now);
            warn!(
                "throttling the clients of {}, because they need more than {}% of a core",
                self.name,
                100 / SHARE
            );
        }
        sleep_until(now + excess).await;
    }
}

/// Waits until the task is woken. The caller must have registered its waker.
async fn next_wakeup() {
    let mut is_woken = false;
    poll_fn(|_| match std::mem::replace(&mut is_woken, true) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
}

/// Returns the CPU time of the calling thread. Real time would also count a busy host's other work.
fn cpu_time() -> Duration {
    // Available since Linux 2.6.12.
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

#[cfg(test)]
mod tests {
    use tokio::task::yield_now;

    use super::*;

    async fn compute(duration: Duration) {
        for _ in 0..10 {
            let until = cpu_time() + duration / 10;
            while cpu_time() < until {}
            yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clients_share_a_burst_and_then_a_part_of_a_core() {
        let (throttle, started) = (Throttle::new("a test"), Instant::now());
        throttle.run(compute(BURST / 4)).await;
        assert_eq!(started.elapsed(), Duration::ZERO);

        let other = throttle.clone();
        tokio::join!(
            throttle.run(compute(BURST / 2)),
            other.run(compute(BURST / 2))
        );
        assert!(started.elapsed() >= BURST / 4 * SHARE);
    }
}
