//! Tells the firewall about Docker's bridges.

use std::collections::BTreeSet;

use weave_common::task::blocking;
use weave_docker::engine::Network;
use weave_docker::mirror::Mirror;
use weave_firewall::tables;

/// Follows Docker's bridge networks until shutdown.
pub(super) async fn follow(docker: Mirror) {
    let mut networks = docker.networks;
    loop {
        let bridges = networks.borrow_and_update().as_deref().map(bridges);
        if let Some(bridges) = bridges {
            blocking(|| tables::update_ingress(|ingress| ingress.docker_bridges = bridges)).await;
        }

        if networks.changed().await.is_err() {
            return;
        }
    }
}

fn bridges(networks: &[Network]) -> BTreeSet<String> {
    let bridges = networks.iter().filter(|network| network.driver == "bridge");
    let names = bridges.map(Network::bridge_name);
    names.filter(|name| name.len() < libc::IFNAMSIZ).collect()
}
