//! Runs the tasks that keep containers connected across Docker operations.

use std::sync::Arc;

use tokio::sync::watch;

use super::Daemon;
use super::addresses::name_of_plugin;
use crate::docker::engine::Network;
use crate::docker::watch::connectivity::{Context, attachable, interfaces, stopped, swarm_leave};
use crate::store::Store;

/// Runs until shutdown. `repaired` receives Docker's networks as [`stopped::run`] describes.
pub(super) async fn run(daemon: Arc<Daemon>, repaired: watch::Sender<Option<Vec<Network>>>) {
    let front = &daemon.front;
    let plugin = match &front.plugin {
        Some(id) => Some(name_of_plugin(&front.engine, id).await),
        None => None,
    };
    let context = Context {
        engine: front.engine.clone(),
        docker: front.docker.clone(),
        plugin,
        warnings: front.warnings.clone(),
    };
    let may_create = front.parts.network();
    let runtime_store = Store::at(front.paths.run().join("weave"));
    tokio::join!(
        attachable::run(context.clone(), may_create.clone()),
        swarm_leave::run(context.clone(), runtime_store),
        stopped::run(context.clone(), front.store.clone(), may_create, repaired),
        interfaces::run(context, Arc::clone(&daemon.datapath)),
    );
}
