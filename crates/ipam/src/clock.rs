//! Measures elapsed time across suspends and reboots, where that is possible.
//!
//! Many boards have no battery-backed real-time clock (RTC). They boot in 1970, or just after the
//! last saved time, as if they had only been off for seconds. The wall clock is therefore trusted
//! only if another source confirms it. Within one boot, the uptime is sufficient.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use weave_linux::clock;

/// Maximum difference at which two clocks are considered to agree.
const TOLERANCE: Duration = Duration::from_secs(60);

/// A snapshot of the host's clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// Wall-clock time since the Unix epoch.
    pub time: Duration,
    /// Whether `time` is synchronised over the network or confirmed by the RTC.
    pub is_trusted: bool,
    /// The kernel's boot ID.
    pub boot: u128,
    /// Time since boot, including time spent suspended.
    pub uptime: Duration,
}

/// Reads the host's clocks.
#[derive(Debug)]
pub(super) struct Clock {
    boot: u128,
    /// The wall-clock time of boot when the RTC was last read, and whether the two clocks agreed.
    compared: Option<(Duration, bool)>,
}

impl Reading {
    /// Returns the time elapsed since `earlier`, or `None` if it cannot be determined.
    pub(crate) fn since(&self, earlier: &Self) -> Option<Duration> {
        let by_wall_clock = if self.is_trusted && earlier.is_trusted {
            self.time.checked_sub(earlier.time)
        } else {
            None
        };

        // Only the wall clock covers the time for which the host was off.
        if self.boot != earlier.boot {
            return Some(by_wall_clock?.max(self.uptime));
        }

        // The uptime of a virtual machine does not advance while it is paused.
        let by_uptime = self.uptime.saturating_sub(earlier.uptime);
        Some(by_uptime.max(by_wall_clock.unwrap_or_default()))
    }

    /// Returns this reading advanced by `passed`.
    #[must_use]
    pub(super) fn later(self, passed: Duration) -> Self {
        Self {
            time: self.time + passed,
            uptime: self.uptime + passed,
            ..self
        }
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self {
            // Without a boot ID, every restart of the daemon is treated as a reboot.
            boot: clock::boot_id().unwrap_or_else(rand::random),
            compared: None,
        }
    }
}

impl Clock {
    pub(super) fn read(&mut self) -> Reading {
        let time = unix_time();
        let uptime = clock::uptime();

        Reading {
            time,
            is_trusted: clock::is_synchronised() || self.agrees_with_hardware(time, uptime),
            boot: self.boot,
            uptime,
        }
    }

    /// Compares the wall clock with the RTC. Reading the RTC is slow, so the result is cached until
    /// the wall clock is stepped.
    fn agrees_with_hardware(&mut self, time: Duration, uptime: Duration) -> bool {
        // Stepping the wall clock moves the apparent time of boot.
        let boot_time = time.saturating_sub(uptime);
        if let Some((cached_boot_time, agreed)) = self.compared
            && cached_boot_time.abs_diff(boot_time) < TOLERANCE
        {
            return agreed;
        }

        let agrees = clock::hardware_time().is_some_and(|rtc| rtc.abs_diff(time) < TOLERANCE);
        self.compared = Some((boot_time, agrees));
        agrees
    }
}

/// Returns the wall-clock time since the Unix epoch.
pub(super) fn unix_time() -> Duration {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn reading(time: u32, is_trusted: bool, boot: u128, uptime: u32) -> Reading {
        Reading {
            time: HOUR * time,
            is_trusted,
            boot,
            uptime: HOUR * uptime,
        }
    }

    #[test]
    fn uptime_is_used_within_one_boot() {
        let before = reading(1000, true, 1, 5);
        assert_eq!(reading(0, false, 1, 7).since(&before), Some(HOUR * 2));
        assert_eq!(reading(9000, false, 1, 7).since(&before), Some(HOUR * 2));
        assert_eq!(reading(1002, true, 1, 7).since(&before), Some(HOUR * 2));
    }

    #[test]
    fn untrusted_clock_cannot_measure_downtime() {
        let before = reading(1000, true, 1, 5);
        // The clock resumes at the last saved time, or restarts in 1970.
        for time in [1000, 0] {
            assert_eq!(reading(time, false, 2, 0).since(&before), None);
        }
        assert_eq!(reading(0, true, 2, 0).since(&before), None);
        assert_eq!(reading(1030, true, 2, 1).since(&before), Some(HOUR * 30));
        let before = reading(1000, false, 1, 5);
        assert_eq!(reading(1030, true, 2, 1).since(&before), None);
    }

    #[test]
    fn trusted_clock_measures_a_vm_pause() {
        let before = reading(1000, true, 1, 5);
        assert_eq!(reading(1030, true, 1, 5).since(&before), Some(HOUR * 30));
    }

    #[test]
    fn clocks_can_be_read() {
        let mut clock = Clock::default();
        let before = clock.read();
        assert!(
            clock
                .read()
                .since(&before)
                .is_some_and(|passed| passed < HOUR)
        );
    }
}
