//! Forwards Docker's containers, services and swarm nodes to the subsystems that depend on them.

use std::collections::{BTreeMap, BTreeSet};

use weave_config::PeerAddress;
use weave_docker::mirror::{Containers, Mirror, Query};
use weave_mesh::Mesh;
use weave_network::Networks;
use weave_services::Services;

use super::service_tasks::tasks;
use crate::attach::Attachments;

/// Forwards the running containers and the attachments to the networks and the load balancer.
pub(super) async fn sync_containers(
    docker: Mirror,
    attachments: Attachments,
    networks: Networks,
    services: Services,
) {
    let mut running = docker.containers;
    let mut attached = attachments.endpoints();
    let mut named = Containers::default();

    loop {
        let changed = tokio::select! {
            changed = running.changed() => changed,
            changed = attached.changed() => changed,
        };
        if changed.is_err() {
            return;
        }

        let containers = running.borrow_and_update().clone();
        if !containers.is_known() {
            continue;
        }
        services.set_tasks(tasks(&containers));

        let mut names = BTreeMap::new();
        for container in containers.changes_since(&named).into_values().flatten() {
            for (endpoint, _) in container.endpoints() {
                names.insert(endpoint, container.name.clone());
            }
        }
        named = containers;

        // Docker does not list the endpoints of `weave attach` and `weave expose`.
        for (endpoint, attachment) in attached.borrow_and_update().iter() {
            names.insert(endpoint.clone(), attachment.name.clone());
        }
        networks.set_container_names(names).await;
    }
}

/// Forwards a manager's list of swarm services to the load balancer.
pub(super) async fn sync_services(docker: Mirror, services: Services) {
    let mut known = docker.services;
    while known.changed().await.is_ok() {
        let listed = known.borrow_and_update().clone();
        services.set_services(listed);
    }
}

/// Forwards the swarm's node addresses to the mesh, and its down nodes to the load balancer.
pub(super) async fn sync_swarm(docker: Mirror, mesh: Mesh, services: Services) {
    let mut known = docker.swarm;
    let mut others = BTreeSet::new();

    while known.changed().await.is_ok() {
        let Some(swarm) = known.borrow_and_update().clone() else {
            continue;
        };
        services.set_down_nodes(swarm.down());

        // A manager without a quorum cannot list nodes, so it keeps the previous addresses.
        if swarm.nodes.is_some() || !swarm.info.control_available {
            others.clear();
        }
        others.extend(swarm.others());
        let peers = others.iter().copied().map(PeerAddress::from);
        mesh.set_targets("swarm", peers.collect());

        if let Some(nodes) = &swarm.nodes {
            mesh.set_swarm_nodes(nodes.iter().map(|node| node.id.clone()).collect());
        }
    }
}

/// Has the mirror inspect our containers that started before the daemon. Docker's list omits their
/// sandboxes, stop timeouts and endpoint options.
pub(super) async fn inspect_existing(mut docker: Mirror, networks: Networks) {
    let containers = match docker.containers.wait_for(Containers::is_known).await {
        Ok(containers) => containers.clone(),
        Err(_) => return,
    };

    let ports = networks.ports().borrow().clone();
    let mut queries = BTreeSet::new();
    for container in containers.running() {
        let is_ours = container.endpoints().any(|(id, _)| ports.contains_key(&id));
        if is_ours && container.detail.is_none() {
            queries.insert(Query::Container(container.id.clone()));
        }
    }
    docker.request(queries);
}
