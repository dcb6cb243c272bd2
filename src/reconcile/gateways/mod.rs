//! Tasks that connect the gateways with Docker's networks.

mod bridges;
mod ended;
pub(crate) mod uplink_network;

use tokio::task::JoinSet;

use crate::subsystems::Subsystems;

/// Spawns the tasks.
pub(super) fn start(daemon: &Subsystems, tasks: &mut JoinSet<()>) {
    tasks.spawn(ended::watch(
        daemon.docker.clone(),
        daemon.networks.clone(),
        daemon.gateways.clone(),
        daemon.paths.run(),
    ));
    tasks.spawn(bridges::follow(daemon.docker.clone()));
    tasks.spawn(uplink_network::maintain(uplink_network::Dependencies {
        docker: daemon.docker.clone(),
        engine: daemon.engine.clone(),
        gateways: daemon.gateways.clone(),
        warnings: daemon.warnings.clone(),
    }));
}
