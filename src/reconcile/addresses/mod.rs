//! Tasks that make the allocator follow the addresses that Docker uses.

mod address_gc;
mod addresses_in_use;

use tokio::task::JoinSet;

use super::plugin_name::PluginName;
use crate::subsystems::Subsystems;

/// Spawns the tasks.
pub(super) fn start(daemon: &Subsystems, tasks: &mut JoinSet<()>) {
    tasks.spawn(address_gc::reconcile(address_gc::Dependencies {
        attachments: daemon.attachments.clone(),
        docker: daemon.docker.clone(),
        engine: daemon.engine.clone(),
        ipam: daemon.ipam.clone(),
        legacy_sockets: daemon.legacy_sockets.clone(),
        networks: daemon.networks.clone(),
        plugin_name: PluginName::of(daemon),
    }));
}
