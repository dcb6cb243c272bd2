//! Tells weaveDNS which of the stopped containers with added or claimed names have been removed.

use std::time::Duration;

use tokio::sync::broadcast;
use tokio::time::{MissedTickBehavior, interval};
use weave_dns::Dns;
use weave_docker::engine::Engine;

/// Interval between checks for the removals that no event has reported.
const GC_INTERVAL: Duration = Duration::from_secs(30);

/// Follows the `removals` of containers by their ID, until shutdown.
pub(super) async fn forget_containers(
    dns: Dns,
    engine: Engine,
    mut removals: broadcast::Receiver<String>,
) {
    let mut checks = interval(GC_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    checks.reset();
    loop {
        let removed = tokio::select! {
            Ok(id) = removals.recv() => Some(id),
            _ = checks.tick() => None,
        };

        let mut suspects = dns.kept_containers();
        match &removed {
            Some(removed) => suspects.retain(|id, _| removed.starts_with(id)),
            None => suspects.retain(|_, is_running| !*is_running),
        }
        for id in suspects.into_keys() {
            if engine.confirms_container_removed(&id).await
                && let Err(error) = dns.forget_container(&id)
            {
                tracing::warn!(%error, "failed to delete the DNS entries of a removed container");
            }
        }
    }
}
