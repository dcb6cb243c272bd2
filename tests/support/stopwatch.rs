//! A load-tolerant clock for test timeouts.

use std::fs;
use std::time::{Duration, Instant};

/// Measures elapsed time, running at a quarter speed while any task on the machine is waiting for a
/// CPU.
///
/// A timeout chosen for an idle machine then also holds on a busy one. The stall time comes from
/// Linux's pressure stall information (Documentation/accounting/psi.rst).
pub(crate) struct Stopwatch {
    begin: Instant,
    stalled: Duration,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self {
            begin: Instant::now(),
            stalled: stalled(),
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        let stalled = stalled().saturating_sub(self.stalled);
        self.begin.elapsed().saturating_sub(stalled * 3 / 4)
    }
}

/// Returns the total CPU stall time since boot, or zero if the kernel does not report it.
fn stalled() -> Duration {
    let pressure = fs::read_to_string("/proc/pressure/cpu").unwrap_or_default();
    let some = pressure.lines().next().unwrap_or_default();
    let total = some.rsplit_once("total=");
    Duration::from_micros(total.and_then(|(_, total)| total.parse().ok()).unwrap_or(0))
}
