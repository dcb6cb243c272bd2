//! Reclaims the IP ranges of nodes that were removed from the swarm.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::context::Context;
use super::swarm_nodes::SwarmNodes;
use crate::docker::mirror::Swarm;

/// Delay before retrying a failed takeover.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long the mesh gets to reconnect after a restart. Until then every peer looks unreachable.
const RECONNECT_GRACE: Duration = Duration::from_secs(10);

/// How long a removed node is remembered if no peer has its address, as when it never ran the
/// plugin. Gossip delivers the list of peers within seconds of connecting.
const UNKNOWN_NODE_TIMEOUT: Duration = Duration::from_secs(600);

/// Takes over the IP ranges of nodes that were removed from the swarm, once they are unreachable.
///
/// Only managers can list nodes, so this has no effect on a worker.
pub(super) async fn retire_nodes(context: Arc<Context>) {
    let (store, mesh) = (&context.store, &context.mesh);
    let mut swarm = context.docker.swarm.clone();
    let mut nodes = SwarmNodes::load(store.clone());
    // A node that was removed while the daemon was down will be missing from the next list.
    mesh.set_swarm_nodes(nodes.ids());
    if !nodes.removed().is_empty() {
        sleep(RECONNECT_GRACE).await;
    }
    let mut last_removal = Instant::now();
    loop {
        tokio::select! {
            changed = swarm.changed() => if changed.is_err() { return },
            () = sleep(RETRY_DELAY), if !nodes.removed().is_empty() => {}
        }
        let current = swarm
            .borrow_and_update()
            .as_ref()
            .and_then(Swarm::node_addresses);
        if current.is_some_and(|current| nodes.update(current)) {
            last_removal = Instant::now();
        }
        if nodes.removed().is_empty() {
            continue;
        }
        let mut pending = BTreeSet::new();
        for peer in mesh.status().peers {
            let addresses: BTreeSet<IpAddr> = peer.addresses.iter().map(|a| a.ip()).collect();
            if nodes.removed().is_disjoint(&addresses) {
                continue;
            }
            if !peer.reachable && context.ipam.remove_peer(peer.id).await.is_ok() {
                mesh.forget(peer.id);
                nodes.retain_removed(|address| !addresses.contains(address));
            } else {
                pending.extend(addresses);
            }
        }
        if last_removal.elapsed() > UNKNOWN_NODE_TIMEOUT {
            nodes.retain_removed(|address| pending.contains(address));
        }
    }
}
