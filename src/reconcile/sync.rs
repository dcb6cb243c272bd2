//! Forwards Docker's containers, services and swarm nodes to the subsystems that depend on them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::context::Context;
use super::service_tasks::tasks;
use crate::config::PeerAddress;

/// Forwards the running containers and the attachments to the networks and the load balancer.
pub(super) async fn sync_containers(context: Arc<Context>) {
    let mut running = context.docker.containers.clone();
    let mut attached = context.attachments.endpoints();

    loop {
        let changed = tokio::select! {
            changed = running.changed() => changed,
            changed = attached.changed() => changed,
        };
        if changed.is_err() {
            return;
        }

        let (mut names, tasks) = {
            let containers = running.borrow_and_update();
            if !containers.is_known() {
                continue;
            }
            (containers.names(), tasks(&containers))
        };
        context.services.set_tasks(tasks);

        // Docker does not list the endpoints of `weave attach` and `weave expose`.
        for (endpoint, attachment) in attached.borrow_and_update().iter() {
            names.insert(endpoint.clone(), attachment.name.clone());
        }
        context.networks.set_container_names(names).await;
    }
}

/// Forwards a manager's list of swarm services to the load balancer.
pub(super) async fn sync_services(context: Arc<Context>) {
    let mut known = context.docker.services.clone();
    while known.changed().await.is_ok() {
        let services = known.borrow_and_update().clone();
        context.services.set_services(services);
    }
}

/// Forwards the swarm's node addresses to the mesh, and its down nodes to the load balancer.
pub(super) async fn sync_swarm(context: Arc<Context>) {
    let mesh = &context.mesh;
    let mut known = context.docker.swarm.clone();
    let mut others = BTreeSet::new();

    while known.changed().await.is_ok() {
        let Some(swarm) = known.borrow_and_update().clone() else {
            continue;
        };
        context.services.set_down_nodes(swarm.down());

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
