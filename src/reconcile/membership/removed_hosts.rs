//! Reclaims the IP ranges of the hosts that `weave remove` has shut out.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use tokio::time::sleep;
use weave_ipam::Ipam;
use weave_mesh::Mesh;

/// Interval between checks. Jittered, so that few hosts compete for one takeover.
const CHECK_INTERVAL: Range<Duration> = Duration::from_secs(20)..Duration::from_secs(60);

/// Takes over the ranges of each host that `weave remove` has shut out, until shutdown.
///
/// The command does that at once if it can. But a takeover needs the consent of every member, and
/// the host that ran the command may be gone by the time that an offline member returns.
pub(super) async fn reclaim(mesh: Mesh, ipam: Ipam) {
    let mut reclaimed = BTreeSet::new();
    loop {
        sleep(rand::random_range(CHECK_INTERVAL)).await;

        let removed = &mesh.removed() - &reclaimed;
        if removed.is_empty() {
            continue;
        }

        match ipam.remove_peers(&removed).await {
            Ok(()) => reclaimed.extend(removed),
            Err(error) => tracing::debug!(%error, "failed to reclaim the ranges of a removed host"),
        }
    }
}
