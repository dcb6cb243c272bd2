//! Moves clients away before a planned stop, which ends the traffic through the tunnel.

use std::time::Duration;

use tokio::time::sleep;
use tracing::info;
use weave_network::Transport;

use crate::subsystems::Subsystems;

/// How long clients get to follow. Names have a TTL of one second by default.
const FOR_NAMES: Duration = Duration::from_millis(1200);

/// The same on a host with a catalog. Traefik applies changes at most every two seconds by default.
const FOR_CATALOGS: Duration = Duration::from_millis(2500);

/// Announces the stop, and keeps forwarding until the new connections go elsewhere. Returns at once
/// if no container depends on the daemon.
pub(super) async fn run(daemon: &Subsystems) {
    let transports = daemon.networks.transports();
    let has_tunnel = transports
        .iter()
        .any(|one| one.selected.transport == Transport::Tunnel);
    if !has_tunnel || daemon.networks.ports().borrow().is_empty() {
        return;
    }

    info!("moving clients to other replicas before the daemon stops");
    daemon.mesh.announce_stop();

    let publication = daemon.catalog.publication();
    if publication.is_some_and(|one| one.has_networks()) {
        sleep(FOR_CATALOGS).await;
    } else {
        sleep(FOR_NAMES).await;
    }
}
