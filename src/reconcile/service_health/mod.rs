//! Compares the services that should run with those that do, for the status of all hosts.
//!
//! Each host judges its own containers ([`local`]), including those that have [`stopped`]. Swarm
//! replaces containers instead of restarting them, and may not create any, so the managers judge its
//! services by their tasks ([`swarm`]). Both results go to [`health`](weave_health).

mod causes;
mod listeners;
mod local;
mod placement;
mod slots;
mod stopped;
mod swarm;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tracing::debug;
use weave_common::tick;

use self::local::LocalServices;
use self::swarm::SwarmServices;
use super::plugin_name::PluginName;
use crate::subsystems::Subsystems;

/// The time between two rounds.
const INTERVAL: Duration = Duration::from_secs(2);

/// How long the first publication waits for the swarm's services. Other hosts keep the records of the
/// previous daemon for 20 seconds, so that a restart does not interrupt the report of an outage.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Publishes this host's view of the services until shutdown.
pub(super) async fn run(daemon: Arc<Subsystems>) {
    let plugin = PluginName::of(&daemon).get().await;
    let (sender, swarm_services) = watch::channel(None);
    tokio::join!(
        swarm::watch(&daemon, plugin.as_deref(), INTERVAL, sender),
        publish(&daemon, plugin.as_deref(), swarm_services),
    );
}

async fn publish(
    daemon: &Subsystems,
    plugin: Option<&str>,
    mut swarm: watch::Receiver<Option<SwarmServices>>,
) {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    let mut local = LocalServices::new(daemon, plugin);
    let mut is_outdated = false;

    loop {
        // This also gives the mirror time to inspect the containers, before the first round.
        tick::sleep(INTERVAL).await;
        match local.update().await {
            Ok(has_run) => is_outdated |= has_run,
            Err(error) => debug!(%error, "failed to check the local services"),
        }

        let swarm = swarm.borrow_and_update();
        is_outdated |= swarm.has_changed();
        if is_outdated
            && (swarm.is_some() || Instant::now() >= deadline)
            && let Some(replicas) = local.replicas()
        {
            let services = placement::services(replicas, swarm.clone().unwrap_or_default());
            daemon.health.set_services(&services);
            is_outdated = false;
        }
    }
}
