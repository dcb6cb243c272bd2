//! Forwards Docker's containers, services and swarm nodes to the subsystems that depend on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_common::peer_address::PeerAddress;
use weave_common::stage::Stage;
use weave_common::types::EndpointId;
use weave_docker::mirror::{Containers, Mirror, Query};
use weave_gateway::{PUBLISH, Running};
use weave_mesh::{Mesh, TargetStatus};
use weave_network::Networks;
use weave_services::Services;

use super::service_tasks::tasks;
use crate::locals::{Local, changed};
use crate::subsystems::Subsystems;

/// Forwards the containers' names and states to the networks, the gateways and the load balancer.
pub(super) async fn sync_containers(daemon: Arc<Subsystems>) {
    let mut locals = daemon.locals.subscribe();
    let mut attached = daemon.attachments.endpoints();
    let mut previous = Arc::default();
    loop {
        let current = locals.borrow_and_update().clone();
        if let Some(current) = current {
            let all = || current.values().map(Arc::as_ref);
            daemon.services.set_tasks(tasks(all()));
            daemon.gateways.set_running(&publishers(all()));

            let mut names = BTreeMap::new();
            for local in changed(&current, &previous) {
                let name = &local.container.name;
                names.extend(local.endpoints.keys().map(|id| (id.clone(), name.clone())));
            }
            // These include the endpoints of `weave expose`.
            for (endpoint, attachment) in attached.borrow_and_update().iter() {
                names.insert(endpoint.clone(), attachment.name.clone());
            }
            daemon.networks.set_container_names(names).await;
            previous = current;
        }

        tokio::select! {
            Ok(()) = locals.changed() => {}
            Ok(()) = attached.changed() => {}
            else => return,
        }
    }
}

fn publishers<'a>(locals: impl Iterator<Item = &'a Local>) -> BTreeMap<EndpointId, Running> {
    let mut running = BTreeMap::new();
    for local in locals.filter(|local| local.container.labels.has(PUBLISH)) {
        for endpoint in local.endpoints.keys() {
            let now = Running {
                name: local.container.name.clone(),
                is_ready: local.stage.serves_ports(),
                is_standby: local.stage == Stage::StandingBy,
            };
            running.insert(endpoint.clone(), now);
        }
    }
    running
}

/// Forwards the list of networks, so that the VNIs of deleted ones are released.
pub(super) async fn sync_networks(docker: Mirror, networks: Networks) {
    let mut known = docker.networks;
    while known.changed().await.is_ok() {
        let listed = known.borrow_and_update().as_ref().map(|all| {
            let ids = all.iter().filter_map(|network| network.id.parse().ok());
            ids.collect()
        });
        if let Some(listed) = listed {
            networks.free_unlisted(&listed).await;
        }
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
        mesh.set_targets(TargetStatus::SWARM, peers.collect());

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
