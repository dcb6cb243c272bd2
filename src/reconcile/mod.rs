//! Background tasks that make the subsystems follow Docker's state, and warn about conflicts.
//!
//! [`start`] spawns them. Each file holds one task, or one view of the
//! [mirror](crate::docker::mirror) that a task needs. A task takes only the handles that it uses.
//! The diagnostics, which observe all subsystems, are the exception.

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
mod plugin_name;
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
use self::plugin_name::PluginName;
use crate::docker::engine::{Engine, Network};
use crate::docker::mirror::Mirror;

/// Spawns all reconciliation tasks.
pub(crate) fn start(context: Context, tasks: &mut JoinSet<()>) {
    follow_swarm(&context, tasks);
    follow_containers(&context, tasks);
    follow_names(&context, tasks);
    maintain_networks(&context, tasks);
    tasks.spawn(diagnostics::run(Arc::new(context)));
}

/// Spawns the tasks for peer discovery, removed hosts and swarm services.
fn follow_swarm(context: &Context, tasks: &mut JoinSet<()>) {
    tasks.spawn(quorum::sync_quorum(quorum::Dependencies {
        docker: context.docker.clone(),
        ipam: context.ipam.clone(),
        loaded: context.loaded.clone(),
        paths: context.paths.clone(),
        scope: context.scope.clone(),
    }));
    tasks.spawn(node_eviction::retire_nodes(
        context.docker.clone(),
        context.mesh.clone(),
        context.ipam.clone(),
        context.store.clone(),
    ));
    tasks.spawn(removed_hosts::reclaim(
        context.mesh.clone(),
        context.ipam.clone(),
    ));
    tasks.spawn(sync::sync_swarm(
        context.docker.clone(),
        context.mesh.clone(),
        context.services.clone(),
    ));
    tasks.spawn(sync::sync_services(
        context.docker.clone(),
        context.services.clone(),
    ));
    tasks.spawn(peers_file::watch(
        context.mesh.clone(),
        context.store.clone(),
        context.warnings.clone(),
    ));
}

/// Spawns the tasks that make addresses and interfaces follow the containers.
fn follow_containers(context: &Context, tasks: &mut JoinSet<()>) {
    let containers = &context.docker.containers;

    // Names and labels, for the load balancer and network policy.
    tasks.spawn(sync::sync_containers(
        context.docker.clone(),
        context.attachments.clone(),
        context.networks.clone(),
        context.services.clone(),
    ));
    tasks.spawn(policy_labels::sync(policy_labels::Dependencies {
        attachments: context.attachments.clone(),
        docker: context.docker.clone(),
        networks: context.networks.clone(),
        policy: context.policy.clone(),
        warnings: context.warnings.clone(),
        workloads: context.workloads.clone(),
    }));
    tasks.spawn(context.workloads.clone().store_images());
    tasks.spawn(gwbridge_ports::watch(gwbridge_ports::Dependencies {
        docker: context.docker.clone(),
        engine: context.engine.clone(),
        paths: context.paths.clone(),
        policy: context.policy.clone(),
        warnings: context.warnings.clone(),
    }));

    // Published ports, and the containers that are routed through our gateways.
    tasks.spawn(published_ports::follow_readiness(
        context.docker.clone(),
        context.gateways.clone(),
    ));
    tasks.spawn(published_ports::follow_bridges(context.docker.clone()));
    tasks.spawn(uplink_network::maintain(uplink_network::Dependencies {
        docker: context.docker.clone(),
        engine: context.engine.clone(),
        gateways: context.gateways.clone(),
        warnings: context.warnings.clone(),
    }));

    // Docker does not repeat the calls that the daemon has missed, which leaves garbage behind.
    tasks.spawn(endpoint_gc::run(
        context.engine.clone(),
        context.networks.clone(),
        containers.clone(),
        context.mounts.clone(),
    ));
    tasks.spawn(address_gc::reconcile(address_gc::Dependencies {
        attachments: context.attachments.clone(),
        docker: context.docker.clone(),
        engine: context.engine.clone(),
        ipam: context.ipam.clone(),
        legacy_sockets: context.legacy_sockets.clone(),
        networks: context.networks.clone(),
        plugin_name: context.plugin_name(),
    }));
    tasks.spawn(context.attachments.clone().collect_garbage());

    // The interfaces that we have added to containers.
    tasks.spawn(context.attachments.clone().reconcile(containers.clone()));
}

/// Spawns the tasks that publish the containers' names, and that let containers resolve them.
fn follow_names(context: &Context, tasks: &mut JoinSet<()>) {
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
        tasks.spawn(dns_sandboxes::watch(
            context.docker.clone(),
            context.networks.clone(),
            context.attachments.clone(),
            context.warnings.clone(),
            dns.clone(),
            interceptor,
        ));
    }
    if has_server {
        tasks.spawn(dns_bridges::watch(context.docker.clone(), dns.clone()));
    }
}

/// Spawns the tasks that create and restore networks, and keep containers connected to them.
fn maintain_networks(context: &Context, tasks: &mut JoinSet<()>) {
    tasks.spawn(retry_swarm_allocations(
        context.engine.clone(),
        context.docker.clone(),
        context.plugin_name(),
    ));

    // The network `weave` is recreated only after the stopped containers on it have been repaired.
    let (repaired, networks) = watch::channel(None);
    tasks.spawn(repair_stopped_containers(context, repaired));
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
        context.engine.clone(),
        context.ipam.clone(),
        context.networks.clone(),
        context.plugin_name(),
        directory_loaded,
    ));
    tasks.spawn(split_networks::watch(
        split_networks::Dependencies {
            docker: context.docker.clone(),
            engine: context.engine.clone(),
            ipam: context.ipam.clone(),
            mesh: context.mesh.clone(),
            networks: context.networks.clone(),
            nickname: context.settings.nickname.clone(),
            warnings: context.warnings.clone(),
        },
        loaded,
    ));
}

/// Makes the swarm retry the network allocations that failed while the plugin was disabled.
async fn retry_swarm_allocations(engine: Engine, docker: Mirror, plugin_name: PluginName) {
    if let Some(driver) = plugin_name.get().await {
        swarm_allocation::trigger_retry(engine, driver, docker.swarm).await;
    }
}

/// Returns the task that runs [`stopped::run`] once the plugin's name is known.
fn repair_stopped_containers(
    context: &Context,
    repaired: watch::Sender<Option<Vec<Network>>>,
) -> impl Future<Output = ()> + use<> {
    let mut deps = connectivity::Dependencies {
        engine: context.engine.clone(),
        docker: context.docker.clone(),
        plugin: None,
        warnings: context.warnings.clone(),
    };
    let (plugin_name, store) = (context.plugin_name(), context.store.clone());
    let may_create = context.wants_network.clone();

    async move {
        deps.plugin = plugin_name.get().await;
        stopped::run(deps, store, may_create, repaired).await;
    }
}
