//! Tasks that pass updates from one part of the daemon to another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Daemon;
use crate::config::PeerAddress;
use crate::control::{Warning, Warnings};
use crate::datapath::HostDatapath;
use crate::docker::watch::tasks::tasks;
use crate::gather::Gather;

/// How often it is looked whether the namespace of the devices is still mounted. It matters only once the daemon ends, and
/// one that is told to end looks again.
const NAMESPACE_LOOK: Duration = Duration::from_secs(5);

/// Keeps the namespace of the devices, for ever, from ending with the daemon: scripts that clean up delete all that
/// `ip netns` lists.
pub(super) async fn keep_namespace(datapath: Arc<HostDatapath>, warnings: Warnings) {
    if !datapath.is_available() {
        return;
    }
    let topic = "namespace of the devices";
    loop {
        match datapath.pin_namespace().await {
            Ok(false) => warnings.clear(topic),
            Ok(true) => tracing::warn!(
                "another program had deleted the network namespace `weave`; it is there again"
            ),
            Err(error) => {
                let remedy = "remove what is in the way; otherwise restart the containers whenever the plugin was restarted";
                let what = format!("containers lose their networks when the daemon ends: {error}");
                warnings.set(topic, Warning::new(what, remedy));
            }
        }
        tokio::time::sleep(NAMESPACE_LOOK).await;
    }
}

/// Tells the networks and the services, for ever, which containers run, and what was attached beside Docker.
pub(super) async fn feed_containers(daemon: Arc<Daemon>) {
    let mut running = daemon.front.docker.containers.clone();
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

/// Tells the services, for ever, what a manager knows of them.
pub(super) async fn feed_services(daemon: Arc<Daemon>) {
    let mut known = daemon.front.docker.services.clone();
    while known.changed().await.is_ok() {
        let services = known.borrow_and_update().clone();
        daemon.services.services(services);
    }
}

/// Tells other parts, for ever, of the swarm: where its nodes are, and which are down.
pub(super) async fn feed_swarm(daemon: Arc<Daemon>) {
    let (mut known, mesh) = (daemon.front.docker.swarm.clone(), &daemon.mesh);
    let mut others = BTreeSet::new();
    while known.changed().await.is_ok() {
        let Some(swarm) = known.borrow_and_update().clone() else {
            continue;
        };
        daemon.services.down(swarm.down());
        let nodes = swarm.nodes.as_ref();
        // A manager without a quorum cannot tell, and its nodes are where they were.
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
