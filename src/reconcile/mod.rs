//! Background tasks that make the subsystems follow Docker's state, and warn about conflicts.
//!
//! [`start`] spawns them. Each file holds one task, or one view of the
//! [mirror](crate::docker::mirror) that a task needs.

mod address_gc;
mod addresses_in_use;
pub(crate) mod certificate;
pub(crate) mod connectivity;
mod context;
pub(crate) mod default_network;
mod diagnostics;
mod dns_bridges;
mod dns_gc;
mod dns_names;
mod dns_sandboxes;
mod endpoint_gc;
mod gwbridge_ports;
mod lost_networks;
mod node_eviction;
mod peers_file;
mod policy_gaps;
mod policy_labels;
mod published_ports;
pub(crate) mod quorum;
mod removed_hosts;
mod service_tasks;
mod split_networks;
mod swarm_allocation;
mod swarm_nodes;
mod sync;
pub(crate) mod uplink_network;

use std::sync::Arc;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use self::connectivity::stopped;
pub(crate) use self::context::Context;
use crate::docker::engine::Network;

/// Spawns all reconciliation tasks.
pub(crate) fn start(context: Context, tasks: &mut JoinSet<()>) {
    let context = Arc::new(context);
    follow_swarm(&context, tasks);
    follow_containers(&context, tasks);
    follow_names(&context, tasks);
    maintain_networks(&context, tasks);
    tasks.spawn(diagnostics::run(context));
}

/// Spawns the tasks for peer discovery, removed hosts and swarm services.
fn follow_swarm(context: &Arc<Context>, tasks: &mut JoinSet<()>) {
    tasks.spawn(quorum::sync_quorum(Arc::clone(context)));
    tasks.spawn(node_eviction::retire_nodes(Arc::clone(context)));
    tasks.spawn(removed_hosts::reclaim(
        context.mesh.clone(),
        context.ipam.clone(),
    ));
    tasks.spawn(sync::sync_swarm(Arc::clone(context)));
    tasks.spawn(sync::sync_services(Arc::clone(context)));
    tasks.spawn(peers_file::watch(Arc::clone(context)));
}

/// Spawns the tasks that make addresses and interfaces follow the containers.
fn follow_containers(context: &Arc<Context>, tasks: &mut JoinSet<()>) {
    let containers = &context.docker.containers;

    // Names and labels, for the load balancer and network policy.
    tasks.spawn(sync::sync_containers(Arc::clone(context)));
    tasks.spawn(policy_labels::sync(Arc::clone(context)));
    tasks.spawn(context.workloads.clone().store_images());
    tasks.spawn(gwbridge_ports::watch(Arc::clone(context)));

    // Published ports, and the containers that are routed through our gateways.
    tasks.spawn(published_ports::follow_readiness(Arc::clone(context)));
    tasks.spawn(published_ports::follow_bridges(Arc::clone(context)));
    tasks.spawn(uplink_network::maintain(Arc::clone(context)));

    // Docker does not repeat the calls that the daemon has missed, which leaves garbage behind.
    tasks.spawn(endpoint_gc::run(
        context.engine.clone(),
        context.networks.clone(),
        containers.clone(),
        context.mounts.clone(),
    ));
    tasks.spawn(address_gc::reconcile(Arc::clone(context)));
    tasks.spawn(context.attachments.clone().collect_garbage());

    // The interfaces that we have added to containers.
    tasks.spawn(context.attachments.clone().reconcile(containers.clone()));
}

/// Spawns the tasks that publish the containers' names, and that let containers resolve them.
fn follow_names(context: &Arc<Context>, tasks: &mut JoinSet<()>) {
    let Some(dns) = &context.dns else {
        return;
    };
    let has_server = context.settings.serves_names();

    tasks.spawn(dns_gc::forget_containers(
        dns.clone(),
        context.engine.clone(),
    ));
    tasks.spawn(dns_names::watch(
        context.docker.clone(),
        context.networks.joined(),
        context.attachments.endpoints(),
        context.gateways.outside_addresses(),
        dns_names::Names::new(context.settings.dns_domain.clone(), has_server),
        dns.clone(),
    ));

    if let Some(interceptor) = context.interceptor.clone() {
        let context = Arc::clone(context);
        tasks.spawn(dns_sandboxes::watch(context, dns.clone(), interceptor));
    }
    if has_server {
        tasks.spawn(dns_bridges::watch(context.docker.clone(), dns.clone()));
    }
}

/// Spawns the tasks that create and restore networks, and keep containers connected to them.
fn maintain_networks(context: &Arc<Context>, tasks: &mut JoinSet<()>) {
    tasks.spawn(retry_swarm_allocations(Arc::clone(context)));

    // The network `weave` is recreated only after the stopped containers on it have been repaired.
    let (repaired, networks) = watch::channel(None);
    tasks.spawn(repair_stopped_containers(Arc::clone(context), repaired));
    if context.settings.default_network {
        tasks.spawn(default_network::reconcile(
            context.engine.clone(),
            context.settings.default_subnet(),
            context.wants_network.clone(),
            networks,
            context.warnings.clone(),
        ));
    }

    // Restoring a network requires the other hosts' records, which `split_networks` loads.
    let (loaded, directory_loaded) = oneshot::channel();
    tasks.spawn(lost_networks::restore(
        Arc::clone(context),
        directory_loaded,
    ));
    tasks.spawn(split_networks::watch(Arc::clone(context), loaded));
}

/// Makes the swarm retry the network allocations that failed while the plugin was disabled.
async fn retry_swarm_allocations(context: Arc<Context>) {
    if let Some(driver) = context.plugin_name().await {
        let swarm = context.docker.swarm.clone();
        swarm_allocation::trigger_retry(context.engine.clone(), driver, swarm).await;
    }
}

/// Runs [`stopped::run`] once the plugin's name is known.
async fn repair_stopped_containers(
    context: Arc<Context>,
    repaired: watch::Sender<Option<Vec<Network>>>,
) {
    let shared = connectivity::Context {
        engine: context.engine.clone(),
        docker: context.docker.clone(),
        plugin: context.plugin_name().await,
        warnings: context.warnings.clone(),
    };
    let may_create = context.wants_network.clone();

    stopped::run(shared, context.store.clone(), may_create, repaired).await;
}
