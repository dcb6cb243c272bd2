//! Tells the weaveDNS server which of the host's interfaces belong to internal networks.

use tokio::sync::watch;
use weave_attach::AttachedEndpoints;
use weave_dns::{Bridges, Dns};
use weave_docker::engine::Network;
use weave_docker::mirror::Mirror;

/// Follows Docker's bridge networks and the interfaces of `weave expose` until shutdown.
pub(super) async fn watch(
    mut docker: Mirror,
    mut attached: watch::Receiver<AttachedEndpoints>,
    dns: Dns,
) {
    loop {
        let networks = docker.networks.borrow_and_update().clone();
        let endpoints = attached.borrow_and_update().clone();
        if let Some(networks) = networks {
            dns.set_bridges(bridges(&networks, &endpoints));
        }

        let changed = tokio::select! {
            changed = docker.networks.changed() => changed,
            changed = attached.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

fn bridges(networks: &[Network], attached: &AttachedEndpoints) -> Bridges {
    let mut bridges = Bridges::new();
    for network in networks.iter().filter(|network| network.driver == "bridge") {
        bridges.insert(network.bridge_name(), network.internal);
    }

    for host in attached.values().filter(|one| one.container.is_none()) {
        // `weave expose` may have been given a subnet instead of the network's name.
        let internal = networks.iter().filter(|network| network.internal);
        let mut subnets = internal.flat_map(Network::subnets);
        let is_internal = host.is_internal || subnets.any(|subnet| subnet.contains(&host.address));
        bridges.insert(host.interface.clone(), is_internal);
    }
    bridges
}
