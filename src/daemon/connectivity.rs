//! Runs the tasks that keep containers connected across Docker operations.

use std::sync::Arc;

use tokio::sync::watch;

use super::Daemon;
use super::addresses::plugin_name;
use crate::docker::engine::Network;
use crate::docker::watch::connectivity::{Context, attachable, interfaces, stopped, swarm_leave};
use crate::store::Store;

/// Runs until shutdown. `repaired` receives Docker's networks as [`stopped::run`] describes.
pub(super) async fn run(daemon: Arc<Daemon>, repaired: watch::Sender<Option<Vec<Network>>>) {
    let context = &daemon.context;
    let plugin = match &context.plugin {
        Some(id) => Some(plugin_name(&context.engine, id).await),
        None => None,
    };
    let shared = Context {
        engine: context.engine.clone(),
        docker: context.docker.clone(),
        plugin,
        warnings: context.warnings.clone(),
    };
    let may_create = context.toggles.network();
    let runtime_store = Store::at(context.paths.run().join("weave"));
    tokio::join!(
        attachable::run(shared.clone(), may_create.clone()),
        swarm_leave::run(shared.clone(), runtime_store),
        stopped::run(shared.clone(), context.store.clone(), may_create, repaired),
        interfaces::run(shared, Arc::clone(&daemon.datapath)),
    );
}
