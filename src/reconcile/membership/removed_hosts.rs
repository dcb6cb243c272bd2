//! Completes the departure of hosts, so that `weave remove` and `weave reset` end in the same state:
//! the host owns no IP ranges, and is neither listed nor dialled.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use tokio::time::sleep;

use crate::health::Health;
use crate::ipam::Ipam;
use crate::mesh::Mesh;

/// Interval between checks. Jittered, so that few hosts compete for one takeover.
const CHECK_INTERVAL: Range<Duration> = Duration::from_secs(20)..Duration::from_secs(60);

/// The same for hosts that have been reset. They have normally transferred all their ranges.
const DEPARTURE_INTERVAL: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(6);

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

/// Drops the records of each host that has announced its `weave reset` and gone, until shutdown.
pub(super) async fn forget_departed(mesh: Mesh, ipam: Ipam, health: Health) {
    loop {
        sleep(rand::random_range(DEPARTURE_INTERVAL)).await;

        for peer in health.departed_hosts() {
            match ipam.remove_peer(peer).await {
                Ok(()) => mesh.forget(peer),
                Err(error) => tracing::debug!(%error, %peer, "failed to evict a departed host"),
            }
        }
    }
}
