//! Tasks that create and restore networks, and keep containers connected to them.

pub(crate) mod connectivity;
pub(crate) mod default_network;
mod endpoint_gc;
mod lost_networks;
mod split_networks;
mod swarm_allocation;
mod swarm_networks;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use weave_docker::engine::Engine;
use weave_docker::mirror::Mirror;

use self::connectivity::{overlaps, stopped};
use super::plugin_name::PluginName;
use crate::subsystems::Subsystems;

/// Spawns the tasks.
pub(super) fn start(daemon: &Subsystems, tasks: &mut JoinSet<()>) {
    tasks.spawn(retry_swarm_allocations(
        daemon.engine.clone(),
        daemon.docker.clone(),
        daemon.ipam.clone(),
        PluginName::of(daemon),
    ));

    // The network `weave` is recreated only after the stopped containers on it have been repaired.
    let (repaired, networks) = watch::channel(None);
    let deps = connectivity_dependencies(daemon);
    let store = daemon.store.clone();
    let joins = daemon.workloads.joins();
    let may_create = daemon.wants_network.clone();
    tasks.spawn(async move {
        let deps = deps.await;
        tokio::join!(
            stopped::run(deps.clone(), store, may_create, repaired),
            overlaps::watch(deps, joins),
        );
    });
    if daemon.settings.default_network {
        tasks.spawn(default_network::reconcile(
            daemon.engine.clone(),
            daemon.settings.default_subnet(),
            daemon.wants_network.clone(),
            networks,
            daemon.default_name.subscribe(),
            daemon.warnings.clone(),
        ));
    }
    tasks.spawn(swarm_networks::watch(swarm_networks::Dependencies {
        docker: daemon.docker.clone(),
        engine: daemon.engine.clone(),
        mesh: daemon.mesh.clone(),
        plugin: PluginName::of(daemon),
        warnings: daemon.warnings.clone(),
        default_name: daemon.default_name.clone(),
    }));

    // Restoring a network requires the other hosts' records, which `split_networks` loads.
    let (loaded, directory_loaded) = oneshot::channel();
    tasks.spawn(lost_networks::restore(
        daemon.engine.clone(),
        daemon.ipam.clone(),
        daemon.networks.clone(),
        PluginName::of(daemon),
        directory_loaded,
    ));
    tasks.spawn(split_networks::watch(
        split_networks::Dependencies {
            health: daemon.health.clone(),
            docker: daemon.docker.clone(),
            engine: daemon.engine.clone(),
            ipam: daemon.ipam.clone(),
            mesh: daemon.mesh.clone(),
            networks: daemon.networks.clone(),
            nickname: daemon.settings.nickname.clone(),
            warnings: daemon.warnings.clone(),
        },
        loaded,
    ));

    // Docker does not repeat the calls that the daemon has missed, which leaves garbage behind.
    tasks.spawn(endpoint_gc::run(
        daemon.engine.clone(),
        daemon.ipam.clone(),
        daemon.networks.clone(),
        daemon.docker.clone(),
        daemon.mounts.clone(),
    ));
}

/// Makes the swarm retry the network allocations that have failed.
async fn retry_swarm_allocations(
    engine: Engine,
    docker: Mirror,
    ipam: weave_ipam::Ipam,
    plugin_name: PluginName,
) {
    if let Some(driver) = plugin_name.get().await {
        swarm_allocation::trigger_retries(engine, driver, ipam, docker.swarm).await;
    }
}

/// Returns the handles for the tasks in [`connectivity`], once the plugin's name is known.
fn connectivity_dependencies(
    daemon: &Subsystems,
) -> impl Future<Output = connectivity::Dependencies> + use<> {
    let mut deps = connectivity::Dependencies {
        engine: daemon.engine.clone(),
        docker: daemon.docker.clone(),
        plugin: None,
        warnings: daemon.warnings.clone(),
    };
    let plugin_name = PluginName::of(daemon);

    async move {
        deps.plugin = plugin_name.get().await;
        deps
    }
}
