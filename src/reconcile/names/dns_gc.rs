//! Garbage collection of the DNS entries that were added with `weave dns-add`.

use std::time::Duration;

use weave_dns::Dns;
use weave_docker::engine::Engine;

/// Interval between checks for whether stopped containers have been removed.
const GC_INTERVAL: Duration = Duration::from_secs(30);

/// Periodically deletes the manually added DNS entries of removed containers.
pub(super) async fn forget_containers(dns: Dns, engine: Engine) {
    loop {
        tokio::time::sleep(GC_INTERVAL).await;
        for id in dns.absent_containers() {
            if engine.confirms_container_removed(&id).await
                && let Err(error) = dns.forget_container(&id)
            {
                tracing::warn!(%error, "failed to delete the DNS entries of a removed container");
            }
        }
    }
}
