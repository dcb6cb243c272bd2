//! Tasks that connect the gateways with Docker's networks.

mod bridges;
pub(crate) mod uplink_network;

use tokio::task::JoinSet;

use crate::subsystems::Subsystems;

/// Spawns the tasks.
pub(super) fn start(daemon: &Subsystems, tasks: &mut JoinSet<()>) {
    tasks.spawn(bridges::follow(daemon.docker.clone()));
    tasks.spawn(uplink_network::maintain(uplink_network::Dependencies {
        docker: daemon.docker.clone(),
        engine: daemon.engine.clone(),
        gateways: daemon.gateways.clone(),
        warnings: daemon.warnings.clone(),
    }));
}
