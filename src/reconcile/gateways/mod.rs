//! Tasks that connect the gateways with Docker's containers and networks.

mod published_ports;
pub(crate) mod uplink_network;

use tokio::task::JoinSet;

use crate::subsystems::Subsystems;

/// Spawns the tasks.
pub(super) fn start(daemon: &Subsystems, tasks: &mut JoinSet<()>) {
    tasks.spawn(published_ports::follow_readiness(
        daemon.docker.clone(),
        daemon.gateways.clone(),
    ));
    tasks.spawn(published_ports::follow_bridges(daemon.docker.clone()));
    tasks.spawn(uplink_network::maintain(uplink_network::Dependencies {
        docker: daemon.docker.clone(),
        engine: daemon.engine.clone(),
        gateways: daemon.gateways.clone(),
        warnings: daemon.warnings.clone(),
    }));
}
