//! Tells the gateways about Docker's containers, and the firewall about its bridges.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::swarm::TaskState;
use weave_common::task::blocking;
use weave_common::types::EndpointId;
use weave_docker::engine::Network;
use weave_docker::mirror::{Containers, Mirror};
use weave_firewall::tables;
use weave_gateway::{Gateways, PUBLISH, Running};

/// Follows the containers' readiness until shutdown.
pub(super) async fn follow_readiness(docker: Mirror, gateways: Gateways) {
    let mut containers = docker.containers;
    if containers.wait_for(Containers::is_known).await.is_err() {
        return;
    }

    loop {
        let running = publishers(&containers.borrow_and_update());
        gateways.set_running(&running);

        if containers.changed().await.is_err() {
            return;
        }
    }
}

/// Follows Docker's bridge networks until shutdown.
pub(super) async fn follow_bridges(docker: Mirror) {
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

fn publishers(containers: &Containers) -> BTreeMap<EndpointId, Running> {
    let mut running = BTreeMap::new();
    for container in containers.running() {
        if !container.labels.has(PUBLISH) || containers.is_stopping(container) {
            continue;
        }

        let is_ready = match container.state {
            TaskState::Starting => None,
            state => Some(state == TaskState::Ready),
        };
        for (endpoint, _) in container.endpoints() {
            let name = container.name.clone();
            running.insert(endpoint, Running { name, is_ready });
        }
    }
    running
}

fn bridges(networks: &[Network]) -> BTreeSet<String> {
    let bridges = networks.iter().filter(|network| network.driver == "bridge");
    let names = bridges.map(Network::bridge_name);
    names.filter(|name| name.len() < libc::IFNAMSIZ).collect()
}
