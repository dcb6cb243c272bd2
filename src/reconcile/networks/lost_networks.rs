//! Restores the local networks that the daemon's state lacks, as after a backup was restored.
//!
//! The driver also restores a network when a container needs it. That is too late after the next
//! reboot, because Docker starts containers before its API is available.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;
use weave_common::types::NetworkId;
use weave_docker::engine::Engine;
use weave_ipam::Ipam;
use weave_network::Networks;
use weave_plugin::sharing::SharingResolver;

use super::connectivity::is_own;
use crate::reconcile::plugin_name::PluginName;

/// Delay before listing Docker's networks again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Restores the missing networks once, as soon as Docker responds.
///
/// Waits for `directory_loaded`, because the networks of other hosts can show that one is shared.
pub(super) async fn restore(
    engine: Engine,
    ipam: Ipam,
    networks: Networks,
    plugin_name: PluginName,
    directory_loaded: oneshot::Receiver<()>,
) {
    networks.flush().await;
    let _ = directory_loaded.await;
    let plugin = plugin_name.get().await;

    let (known, listed) = loop {
        // Read first, so that a network that Docker is removing does not count as lost.
        let known = networks.endpoints_by_network();
        match engine.all_networks().await {
            Ok(listed) => break (known, listed),
            Err(error) => tracing::debug!(%error, "failed to list Docker's networks"),
        }
        sleep(RETRY_DELAY).await;
    };

    let sharing = SharingResolver {
        engine: &engine,
        ipam: &ipam,
        networks: &networks,
    };
    for network in listed {
        // Swarm creates its networks on a node whenever a task needs them.
        if network.scope == "swarm" || !is_own(&network, plugin.as_deref()) {
            continue;
        }
        let Ok(id) = network.id.parse::<NetworkId>() else {
            continue;
        };
        if known.contains_key(&id) || networks.spec(&id).is_some() {
            continue;
        }

        if let Err(error) = sharing.restore(&network).await {
            tracing::warn!(
                %error,
                network = network.name,
                "failed to restore a network; retrying when a container needs it"
            );
        }
    }
}
