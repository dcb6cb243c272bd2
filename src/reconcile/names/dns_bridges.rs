//! Tells the weaveDNS server which of Docker's bridges belong to internal networks.

use crate::dns::Dns;
use crate::docker::mirror::Mirror;

/// Follows Docker's bridge networks until shutdown.
pub(super) async fn watch(mut docker: Mirror, dns: Dns) {
    docker.networks.mark_changed();
    while docker.networks.changed().await.is_ok() {
        let networks = docker.networks.borrow_and_update().clone();

        let all = networks.iter().flatten();
        let bridges = all.filter(|network| network.driver == "bridge");
        let bridges = bridges.map(|network| (network.bridge_name(), network.internal));
        dns.set_bridges(bridges.collect());
    }
}
