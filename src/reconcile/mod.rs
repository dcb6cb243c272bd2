//! Background tasks that make the subsystems follow Docker's state, and warn about conflicts.
//!
//! [`start`] spawns them. Each file holds one task, or one view of the
//! [mirror](crate::docker::mirror) that a task needs.

mod address_gc;
mod addresses_in_use;
pub mod certificate;
mod compatibility;
pub mod connectivity;
mod context;
pub mod default_network;
mod dns_gc;
mod dns_names;
pub(crate) mod dns_reachability;
mod endpoint_gc;
mod gateway_ports;
mod lost_networks;
mod node_eviction;
mod peers_file;
mod policy_gaps;
mod policy_labels;
pub mod quorum;
mod route_overlap;
mod sandboxes;
mod service_tasks;
mod split_networks;
mod swarm_allocation;
mod swarm_nodes;
mod sync;
mod unknown_keys;

use std::sync::Arc;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use self::connectivity::{attachable, interfaces, stopped, swarm_leave};
pub use self::context::Context;
use crate::attach;
use crate::common::store::Store;
use crate::docker::engine::Network;

/// Spawns all reconciliation tasks.
pub fn start(context: Context, tasks: &mut JoinSet<()>) {
    let context = Arc::new(context);
    let shared = || Arc::clone(&context);
    let (settings, docker) = (&context.settings, &context.docker);
    let (engine, warnings) = (|| context.engine.clone(), || context.warnings.clone());

    // Peer discovery and swarm services.
    tasks.spawn(quorum::sync_quorum(shared()));
    tasks.spawn(node_eviction::retire_nodes(shared()));
    tasks.spawn(sync::sync_swarm(shared()));
    tasks.spawn(sync::sync_services(shared()));
    tasks.spawn(peers_file::watch(shared()));

    // Addresses, DNS entries and interfaces follow the containers' lifecycle.
    tasks.spawn(sync::sync_containers(shared()));
    tasks.spawn(policy_labels::sync(shared()));
    tasks.spawn(context.workloads.clone().store_images());
    tasks.spawn(gateway_ports::watch(shared()));
    tasks.spawn(endpoint_gc::run(
        engine(),
        context.networks.clone(),
        docker.containers.clone(),
        context.paths.run(),
        attach::is_attachment_network,
    ));
    tasks.spawn(address_gc::reconcile(shared()));
    tasks.spawn(context.attachments.clone().collect_garbage());
    tasks.spawn(sandboxes::watch(
        engine(),
        docker.containers.clone(),
        context.networks.joined(),
        context.paths.run(),
        warnings(),
    ));
    let attachments = context.attachments.clone();
    tasks.spawn(attachments.reconcile(docker.containers.clone()));
    if let Some(dns) = &context.dns {
        tasks.spawn(dns_gc::forget_containers(dns.clone(), engine()));
        tasks.spawn(dns_names::watch(
            docker.clone(),
            context.networks.joined(),
            context.attachments.endpoints(),
            settings.dns_domain.clone(),
            dns.clone(),
        ));
    }

    // Network maintenance, and warnings about conflicting configuration.
    tasks.spawn(retry_swarm_allocations(shared()));
    let (repaired, networks) = watch::channel(None);
    tasks.spawn(keep_containers_connected(shared(), repaired));
    if settings.default_network {
        tasks.spawn(default_network::reconcile(
            engine(),
            settings.default_subnet(),
            context.wants_network.clone(),
            networks,
            warnings(),
        ));
    }
    let (loaded, directory_loaded) = oneshot::channel();
    tasks.spawn(lost_networks::restore(shared(), directory_loaded));
    tasks.spawn(split_networks::watch(shared(), loaded));
    tasks.spawn(unknown_keys::watch_containers(shared()));
    tasks.spawn(unknown_keys::watch_networks_and_services(shared()));
    tasks.spawn(route_overlap::watch_routes(shared()));
    let listens_at = settings.host.filter(|_| settings.peers.is_empty());
    tasks.spawn(compatibility::watch(
        engine(),
        docker.swarm.clone(),
        context.plugin.is_some(),
        listens_at,
        warnings(),
    ));
}

/// Makes the swarm retry the network allocations that failed while the plugin was disabled.
async fn retry_swarm_allocations(context: Arc<Context>) {
    if let Some(driver) = context.plugin_name().await {
        let swarm = context.docker.swarm.clone();
        swarm_allocation::trigger_retry(context.engine.clone(), driver, swarm).await;
    }
}

/// Runs the [`connectivity`] tasks. `repaired` receives Docker's networks as [`stopped::run`]
/// describes.
async fn keep_containers_connected(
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
    let runtime_store = Store::at(context.paths.run().join("weave"));
    tokio::join!(
        attachable::run(shared.clone(), may_create.clone()),
        swarm_leave::run(shared.clone(), runtime_store),
        stopped::run(shared.clone(), context.store.clone(), may_create, repaired),
        interfaces::run(shared, Arc::clone(&context.datapath)),
    );
}
