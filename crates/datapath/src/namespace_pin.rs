//! Keeps the datapath's network namespace mounted, and the datapath's nftables table in it intact.

use std::sync::Arc;
use std::time::Duration;

use weave_common::tick;
use weave_common::warnings::{Code, Warning, Warnings};

use super::host::HostDatapath;

/// Interval between checks that the datapath's namespace is still mounted. The mount matters only
/// after the daemon exits, and a graceful shutdown checks once more.
const NAMESPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the datapath's network namespace mounted, so that it outlives the daemon. Cleanup scripts
/// often delete every namespace that `ip netns` lists. Also restores the datapath's nftables table.
pub async fn keep_namespace_pinned(datapath: Arc<HostDatapath>, warnings: Warnings) {
    if !datapath.is_available() {
        return;
    }

    let source = warnings.source("namespace of the devices");
    loop {
        match datapath.pin_namespace().await {
            Ok(false) => source.clear(),
            Ok(true) => tracing::warn!(
                "restored the network namespace `weave`, which another program had deleted"
            ),
            Err(error) => {
                let remedy = "fix the cause, or restart the containers after every restart of the \
                              plugin";
                let message = format!(
                    "failed to pin the network namespace, so containers will lose their networks \
                     when the daemon exits: {error}"
                );
                source.set(Warning::new(Code::DEVICE_FAILED, message, remedy));
            }
        }

        if let Err(error) = datapath.restore_resolution().await {
            tracing::debug!(%error, "failed to verify the datapath's nftables table");
        }

        tick::sleep(NAMESPACE_CHECK_INTERVAL).await;
    }
}
