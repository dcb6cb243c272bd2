//! Tells a daemon that hangs from one that is slow, so that only the former is replaced.
//!
//! A task of the daemon sends heartbeats. The invariant is that time without one counts only while
//! the daemon could have sent it: its threads wanted no CPU time, or got plenty. A thread that waits
//! for a CPU or the disk would gain nothing from a restart.
//!
//! The plugin's supervisor judges the daemon from outside. systemd knows only deadlines, so in the
//! service a thread judges the daemon, and keeps that deadline from passing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, thread};

use nix::unistd::{Pid, getpid, gettid};
use tracing::warn;
use weave_linux::activity::Activity;
use weave_linux::fd_store;

/// The interval between heartbeats, and between checks for them.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// How many checks without a heartbeat a daemon gets while it is idle, and while it is computing.
const IDLE_CHECKS: u32 = 5;
const BUSY_CHECKS: u32 = 30;

/// The CPU time between two checks at which a daemon counts as computing.
const BUSY_TIME: Duration = Duration::from_millis(500);

/// The judgement of one daemon.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// An earlier release sends no heartbeats.
    is_armed: bool,
    idle_checks: u32,
    busy_checks: u32,
    cpu_time: Option<Duration>,
}

impl Watchdog {
    /// Returns whether the daemon hangs. Call this every [`INTERVAL`]. Counting calls instead of
    /// time ignores a pause of the whole host.
    pub(super) fn hangs(&mut self, has_heartbeat: bool, daemon: Pid) -> bool {
        self.judge(has_heartbeat, || Activity::of(daemon, gettid()).ok())
    }

    fn judge(&mut self, has_heartbeat: bool, observe: impl FnOnce() -> Option<Activity>) -> bool {
        if has_heartbeat {
            *self = Self {
                is_armed: true,
                ..Self::default()
            };
            return false;
        }
        if !self.is_armed {
            return false;
        }
        let Some(activity) = observe() else {
            return false;
        };

        let before = self.cpu_time.replace(activity.cpu_time);
        if before.is_some_and(|before| activity.cpu_time >= before + BUSY_TIME) {
            self.busy_checks += 1;
        } else if activity.is_held_up {
            self.idle_checks = self.idle_checks.saturating_sub(1);
        } else {
            self.idle_checks += 1;
        }
        self.idle_checks >= IDLE_CHECKS || self.busy_checks >= BUSY_CHECKS
    }
}

/// Sends heartbeats to the supervisor or to systemd, for as long as the runtime runs tasks.
pub(super) async fn send_heartbeats(is_plugin: bool) {
    let has_heartbeat = Arc::new(AtomicBool::new(true));
    let mut is_relayed = false;
    if !is_plugin {
        if env::var_os("WATCHDOG_USEC").is_none() {
            return;
        }
        let flag = Arc::clone(&has_heartbeat);
        let thread = thread::Builder::new().name("watchdog".to_owned());
        match thread.spawn(move || relay_to_systemd(&flag)) {
            Ok(_) => is_relayed = true,
            Err(error) => warn!(%error, "failed to start the watchdog; a slow daemon is restarted"),
        }
    }

    loop {
        if is_relayed {
            has_heartbeat.store(true, Ordering::Relaxed);
        } else {
            fd_store::send_heartbeat();
        }
        weave_common::tick::sleep(INTERVAL).await;
    }
}

fn relay_to_systemd(has_heartbeat: &AtomicBool) {
    let mut watchdog = Watchdog::default();
    loop {
        if !watchdog.hangs(has_heartbeat.swap(false, Ordering::Relaxed), getpid()) {
            fd_store::send_heartbeat();
        }
        thread::sleep(INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    /// Returns after how many checks a daemon is replaced, given each one's CPU time and state.
    fn replaced_after(
        has_heartbeat: bool,
        mut second: impl FnMut() -> (u64, bool),
    ) -> Option<usize> {
        let mut watchdog = Watchdog::default();
        watchdog.judge(has_heartbeat, || None);

        let mut cpu_time = Duration::ZERO;
        (1..1000).find(|_| {
            let (millis, is_held_up) = second();
            cpu_time += Duration::from_millis(millis);
            let activity = Activity {
                cpu_time,
                is_held_up,
            };
            watchdog.judge(false, || Some(activity))
        })
    }

    #[test]
    fn a_daemon_that_is_blocked_or_loops_is_replaced() {
        assert_eq!(replaced_after(true, || (0, false)), Some(5));
        assert_eq!(replaced_after(true, || (1000, true)), Some(31));
    }

    #[test]
    fn a_daemon_that_waits_for_a_cpu_or_the_disk_is_not() {
        for seed in 0..100 {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let mut was_held_up = true;
            let starved = || {
                // A check can fall between two waits.
                was_held_up = !was_held_up || random.random_bool(0.7);
                (random.random_range(0..400), was_held_up)
            };
            assert_eq!(replaced_after(true, starved), None, "seed {seed}");
        }
    }

    #[test]
    fn a_daemon_that_has_never_sent_a_heartbeat_is_not() {
        assert_eq!(replaced_after(false, || (0, false)), None);
    }
}
