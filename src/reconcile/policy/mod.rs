//! Tasks that pass Docker's containers on to network policy.

mod assigned_addresses;
mod gwbridge_ports;
mod policy_gaps;
mod policy_labels;

use std::sync::Arc;

use tokio::task::JoinSet;

use crate::subsystems::Subsystems;

/// Spawns the tasks.
pub(super) fn start(daemon: &Arc<Subsystems>, tasks: &mut JoinSet<()>) {
    tasks.spawn(policy_labels::sync(Arc::clone(daemon)));
    tasks.spawn(gwbridge_ports::watch(gwbridge_ports::Dependencies {
        docker: daemon.docker.clone(),
        engine: daemon.engine.clone(),
        paths: daemon.paths.clone(),
        policy: daemon.policy.clone(),
        warnings: daemon.warnings.clone(),
    }));
}
