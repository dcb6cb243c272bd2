//! Background tasks that pin the datapath's namespace and forward Docker's state to subsystems.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Daemon;
use crate::config::PeerAddress;
use crate::control::{Warning, Warnings};
use crate::datapath::HostDatapath;
use crate::docker::watch::tasks::tasks;
use crate::gather::Gather;

/// Interval between checks that the datapath's namespace is still mounted. The mount matters only
/// after the daemon exits, and a graceful shutdown checks once more.
const NAMESPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the datapath's network namespace mounted, so that it outlives the daemon. Cleanup scripts
/// often delete every namespace that `ip netns` lists.
pub(super) async fn keep_namespace_pinned(datapath: Arc<HostDatapath>, warnings: Warnings) {
    if !datapath.is_available() {
        return;
    }
    let topic = "namespace of the devices";
    loop {
        match datapath.pin_namespace().await {
            Ok(false) => warnings.clear(topic),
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
                warnings.set(topic, Warning::new(message, remedy));
            }
        }
        tokio::time::sleep(NAMESPACE_CHECK_INTERVAL).await;
    }
}

/// Forwards the running containers and the attachments to the networks and the load balancer.
pub(super) async fn sync_containers(daemon: Arc<Daemon>) {
    let mut running = daemon.context.docker.containers.clone();
    let mut attached = daemon.attachments.endpoints();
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
        daemon.services.tasks(tasks);
        let attached = attached.borrow_and_update().clone();
        names.extend(attached.into_iter().map(|(id, a)| (id, a.name)));
        daemon.networks.containers(names).await;
    }
}

/// Forwards a manager's list of swarm services to the load balancer.
pub(super) async fn sync_services(daemon: Arc<Daemon>) {
    let mut known = daemon.context.docker.services.clone();
    while known.changed().await.is_ok() {
        let services = known.borrow_and_update().clone();
        daemon.services.services(services);
    }
}

/// Forwards the swarm's node addresses to the mesh, and its down nodes to the load balancer.
pub(super) async fn sync_swarm(daemon: Arc<Daemon>) {
    let (mut known, mesh) = (daemon.context.docker.swarm.clone(), &daemon.mesh);
    let mut others = BTreeSet::new();
    while known.changed().await.is_ok() {
        let Some(swarm) = known.borrow_and_update().clone() else {
            continue;
        };
        daemon.services.down(swarm.down());
        let nodes = swarm.nodes.as_ref();
        // A manager without a quorum cannot list nodes, so it keeps the previous addresses.
        if nodes.is_some() || !swarm.info.control_available {
            others.clear();
        }
        others.extend(swarm.others());
        let peers = others.iter().copied().map(PeerAddress::from);
        mesh.set_targets("swarm", peers.collect());
        if let Some(nodes) = nodes {
            mesh.set_swarm_nodes(nodes.iter().map(|node| node.id.clone()).gather());
        }
    }
}
