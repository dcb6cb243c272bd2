//! Tasks that follow which hosts belong to the swarm and to the mesh.

pub(crate) mod certificate;
mod node_eviction;
mod peers_file;
pub(crate) mod quorum;
mod rebuilt_hosts;
mod removed_hosts;
mod swarm_nodes;

use tokio::task::JoinSet;

use crate::subsystems::Subsystems;

/// Spawns the tasks.
pub(super) fn start(daemon: &Subsystems, tasks: &mut JoinSet<()>) {
    tasks.spawn(quorum::sync_quorum(quorum::Dependencies {
        docker: daemon.docker.clone(),
        ipam: daemon.ipam.clone(),
        loaded: daemon.loaded.subscribe(),
        paths: daemon.paths.clone(),
        scope: daemon.scope.clone(),
    }));
    tasks.spawn(node_eviction::retire_nodes(
        daemon.docker.clone(),
        daemon.mesh.clone(),
        daemon.ipam.clone(),
        daemon.dns.clone(),
        daemon.store.clone(),
        daemon.warnings.clone(),
    ));
    tasks.spawn(removed_hosts::reclaim(
        daemon.mesh.clone(),
        daemon.ipam.clone(),
        daemon.warnings.clone(),
    ));
    if let Some(takeover_after) = daemon.settings.ipalloc_takeover_after {
        tasks.spawn(rebuilt_hosts::reclaim(
            daemon.mesh.clone(),
            daemon.ipam.clone(),
            daemon.health.clone(),
            daemon.store.clone(),
            takeover_after,
        ));
    }
    tasks.spawn(peers_file::watch(
        daemon.mesh.clone(),
        daemon.store.clone(),
        daemon.warnings.clone(),
    ));
}
