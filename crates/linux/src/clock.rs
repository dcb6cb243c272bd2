//! The host's boot ID, uptime, clock synchronisation status and hardware clock.

#![allow(unsafe_code)]

use std::fs;
use std::mem::MaybeUninit;
use std::time::Duration;

use nix::libc;
use nix::time::{ClockId, clock_gettime};

/// The sysfs directory of real-time clocks (RTCs), which keep running while the host is off.
const HARDWARE_CLOCKS: &str = "/sys/class/rtc";

/// Returns the unique ID of the current boot, or `None` if it is unavailable.
pub fn boot_id() -> Option<u128> {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    u128::from_str_radix(&text.trim().replace('-', ""), 16).ok()
}

/// Returns the time since boot, including time spent suspended.
pub fn uptime() -> Duration {
    // Available since Linux 2.6.39.
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}

/// Returns whether the system clock is synchronised, as reported to the kernel by an NTP client.
pub fn is_synchronised() -> bool {
    let mut timex = MaybeUninit::<libc::timex>::zeroed();
    // SAFETY: all zeroes is a valid `timex` and requests no changes. The kernel writes to the
    // structure, which outlives the call.
    let state = unsafe { libc::adjtimex(timex.as_mut_ptr()) };
    state != -1 && state != libc::TIME_ERROR
}

/// Returns the current Unix time of the RTC that set the system clock at boot.
pub fn hardware_time() -> Option<Duration> {
    for clock in fs::read_dir(HARDWARE_CLOCKS).ok()?.flatten() {
        let read = |name: &str| -> Option<u64> {
            let text = fs::read_to_string(clock.path().join(name)).ok()?;
            text.trim().parse().ok()
        };

        if read("hctosys") == Some(1)
            && let Some(seconds) = read("since_epoch")
        {
            return Some(Duration::from_secs(seconds));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_id_is_stable_and_uptime_advances() {
        assert_eq!(boot_id(), boot_id());
        assert!(boot_id().is_some());
        let before = uptime();
        assert!(before > Duration::ZERO && uptime() >= before);
    }
}
