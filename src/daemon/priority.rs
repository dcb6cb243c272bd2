//! Gives the managed plugin a larger share of the CPU time on a busy host.
//!
//! The kernel forwards VXLAN at once, whereas the tunnel has to compete with the containers whose
//! traffic it carries. Docker gives the plugin a cgroup like that of any container, so only the
//! weight of that cgroup counts, and a nice value would have no effect. A weight is a proportion:
//! unlike a real-time policy, it leaves the others their share however busy the tunnel is kept.

use std::time::Duration;

use tracing::{debug, warn};
use weave_common::tick;
use weave_linux::cgroup::{CgroupError, CpuWeight};

/// The plugin's CPU weight, as a multiple of a container's default. The systemd unit has the same.
const WEIGHT_FACTOR: u32 = 10;

/// Interval between checks. With Docker's systemd cgroup driver, the cgroup belongs to systemd,
/// which resets the weight whenever it reloads its configuration.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the CPU weight of the plugin with this ID raised, unless the operator has chosen one.
pub(super) async fn keep_raised(plugin: String) {
    let mut has_warned = false;
    loop {
        // The kernel holds these files in memory, so this does not block.
        if let Err(error) = raise(&plugin)
            && !has_warned
        {
            // The host still works, and may never use the tunnel, so the status stays clean.
            warn!(
                "failed to raise the plugin's CPU weight, so encrypted traffic is slower while \
                 the host is busy: {error}; enable the CPU controller for cgroups, and make \
                 /sys/fs/cgroup writable where Docker runs"
            );
            has_warned = true;
        }
        tick::sleep(CHECK_INTERVAL).await;
    }
}

fn raise(plugin: &str) -> Result<(), CgroupError> {
    let weight = CpuWeight::of_container(plugin)?;
    if weight.raise_default(WEIGHT_FACTOR)? {
        debug!(?weight, "raised the plugin's CPU weight");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_service_has_the_same_weight() {
        let unit = include_str!("../../examples/systemd/weave.service");
        let setting = format!("CPUWeight={}", 100 * WEIGHT_FACTOR);
        assert!(unit.lines().any(|line| line == setting));
    }
}
