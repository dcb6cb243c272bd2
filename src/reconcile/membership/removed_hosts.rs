//! Reclaims the IP ranges of the hosts that `weave remove` has shut out.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use tokio::time::sleep;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_ipam::Ipam;
use weave_mesh::Mesh;

/// Interval between checks. Jittered, so that few hosts compete for one takeover.
const CHECK_INTERVAL: Range<Duration> = Duration::from_secs(20)..Duration::from_secs(60);

/// Takes over the ranges of each host that `weave remove` has shut out, until shutdown.
///
/// The command does that at once if it can. But a takeover needs the consent of every member, and
/// the host that ran the command may be gone by the time that an offline member returns.
pub(super) async fn reclaim(mesh: Mesh, ipam: Ipam, warnings: Warnings) {
    let source = warnings.source("removed hosts");
    let mut reclaimed = BTreeSet::new();
    let mut was_failing = false;
    loop {
        sleep(rand::random_range(CHECK_INTERVAL)).await;

        let removed = &mesh.removed() - &reclaimed;
        if removed.is_empty() {
            source.clear();
            continue;
        }

        let mut warning = None;
        match ipam.remove_peers(&removed).await {
            Ok(()) => reclaimed.extend(removed),
            Err(error) => {
                let message = format!("cannot reclaim the addresses of a removed host: {error}");
                warning = Some(Warning::new(Code::NO_ADDRESSES, message, "").symptom());
            }
        }

        // A single attempt can lose against another host's.
        let is_failing = warning.is_some();
        if was_failing {
            source.replace(warning);
        } else {
            source.clear();
        }
        was_failing = is_failing;
    }
}
