//! Moves the work for a slow sandbox off the thread that all sandboxes share.
//!
//! The kernel runs a container's own firewall rules inside each of the daemon's calls that send a
//! packet there, so a container with `NET_ADMIN` decides how long they take. A thread for every
//! container would cost too much, and only the time tells which one needs it. Closing TCP
//! connections sends many packets at once, so the few containers that use TCP get one beforehand.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};
use std::{io, thread};

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tracing::{Instrument, debug};

/// How long a poll may take for free. It handles one query, which takes tens of microseconds.
const ORDINARY_POLL: Duration = Duration::from_micros(500);

/// The part of the shared thread's time, as a divisor, that a sandbox may take beyond that.
const SHARE: u32 = 100;

/// How much it may take at once. This tolerates a few polls that the scheduler has interrupted.
const BURST: Duration = Duration::from_millis(50);

/// Measures the polls of one sandbox, with a leaky bucket.
#[derive(Debug, Default)]
pub(super) struct Isolation {
    /// When the bucket will be empty.
    empty_at: Option<Instant>,
    switch: Switch,
}

/// Whether a sandbox needs a thread of its own. Once set, this stays so, or the container could start
/// afresh by deleting the table.
#[derive(Debug, Clone, Default)]
pub(super) struct Switch(Arc<AtomicBool>);

impl Switch {
    /// Makes the calling work continue on a thread of its own.
    pub(super) async fn isolate(&self) {
        if !self.0.swap(true, Ordering::Relaxed) {
            yield_now().await;
        }
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Isolation {
    pub(super) fn switch(&self) -> Switch {
        self.switch.clone()
    }

    /// Runs `work` on the calling task until that is too slow, and then on a thread of its own.
    /// Cancelling this cancels `work`.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    pub(super) async fn run<F>(&mut self, work: F) -> io::Result<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let mut work = Box::pin(work);
        let shared = poll_fn(|context| {
            if !self.switch.is_set() {
                let started = Instant::now();
                let polled = work.as_mut().poll(context);
                self.handle_poll(started, Instant::now());
                if polled.is_ready() {
                    return polled.map(Some);
                }
            }
            if self.switch.is_set() {
                Poll::Ready(None)
            } else {
                Poll::Pending
            }
        });
        if let Some(output) = shared.await {
            return Ok(output);
        }

        debug!("moving the queries to a thread of their own");
        let (mut sender, receiver) = oneshot::channel();
        let until_cancelled = async move {
            tokio::select! {
                output = work => drop(sender.send(output)),
                () = sender.closed() => {}
            }
        };
        let runtime = Handle::current();
        let task = until_cancelled.in_current_span();
        let builder = thread::Builder::new().name("dns-isolated".to_owned());
        builder.spawn(move || runtime.block_on(task))?;
        receiver.await.map_err(io::Error::other)
    }

    fn handle_poll(&mut self, started: Instant, now: Instant) {
        let excess = (now - started).saturating_sub(ORDINARY_POLL);
        let empty_at = self.empty_at.map_or(now, |at| at.max(now)) + excess * SHARE;
        self.empty_at = Some(empty_at);
        if empty_at - now > BURST * SHARE {
            self.switch.0.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn only_frequent_slow_polls_count() {
        let is_slow = |poll: Duration, pause: Duration| {
            let (mut isolation, mut now) = (Isolation::default(), Instant::now());
            for _ in 0..1000 {
                isolation.handle_poll(now, now + poll);
                now += poll + pause;
            }
            isolation.switch.is_set()
        };

        assert!(!is_slow(ORDINARY_POLL, Duration::ZERO));
        assert!(!is_slow(Duration::from_millis(5), Duration::from_secs(1)));
        assert!(is_slow(
            Duration::from_millis(5),
            Duration::from_millis(100)
        ));
    }

    #[tokio::test]
    async fn slow_work_ends_on_another_thread() {
        let work = async {
            thread::sleep(2 * BURST);
            yield_now().await;
            thread::current().id()
        };
        let thread = Isolation::default().run(work).await.unwrap();
        assert_ne!(thread, thread::current().id());
    }
}
