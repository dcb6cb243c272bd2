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
use tokio::task::JoinSet;
use tokio::time::timeout;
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

/// How long the last round may delay a shutdown. It waits only if the labels of an image are unknown.
const LAST_ROUND_TIMEOUT: Duration = Duration::from_millis(500);

/// A handle to the task that publishes this host's view of the services.
pub(crate) struct ServiceReporter {
    stop: watch::Sender<()>,
}

impl ServiceReporter {
    pub(super) fn start(daemon: &Arc<Subsystems>, tasks: &mut JoinSet<()>) -> Self {
        let (stop, stopped) = watch::channel(());
        tasks.spawn(run(Arc::clone(daemon), stopped));
        Self { stop }
    }

    /// Publishes the changes since the latest round, and ends the task. The other hosts judge by the
    /// result whether the absence of this one is an outage.
    pub(crate) async fn stop(self) {
        self.stop.send_replace(());
        if timeout(LAST_ROUND_TIMEOUT, self.stop.closed())
            .await
            .is_err()
        {
            debug!("the last check of the local services has timed out");
        }
    }
}

async fn run(daemon: Arc<Subsystems>, mut stopped: watch::Receiver<()>) {
    let name = PluginName::of(&daemon);
    let plugin = tokio::select! {
        plugin = name.get() => plugin,
        _ = stopped.changed() => return,
    };

    let mut local = LocalServices::new(&daemon, plugin.as_deref());
    let (sender, swarm_services) = watch::channel(None);
    tokio::select! {
        () = swarm::watch(&daemon, plugin.as_deref(), INTERVAL, sender) => {}
        () = publish(&daemon, &mut local, swarm_services.clone()) => {}
        _ = stopped.changed() => {}
    }

    let swarm = swarm_services.borrow().clone();
    publish_last(&daemon, local, swarm).await;
}

async fn publish(
    daemon: &Subsystems,
    local: &mut LocalServices<'_>,
    mut swarm: watch::Receiver<Option<SwarmServices>>,
) {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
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

async fn publish_last(
    daemon: &Subsystems,
    mut local: LocalServices<'_>,
    swarm: Option<SwarmServices>,
) {
    if let Err(error) = local.update_from_mirror().await {
        debug!(%error, "failed to check the local services");
    }

    // A daemon that has just started may not have looked at the swarm's services yet.
    let has_none = matches!(daemon.docker.service_list.borrow().as_deref(), Some([]));
    if (swarm.is_some() || has_none)
        && let Some(replicas) = local.replicas()
    {
        let services = placement::services(replicas, swarm.unwrap_or_default());
        daemon.health.set_services(&services);
    }
}
