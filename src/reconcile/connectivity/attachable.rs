//! Handles local networks that have the attachable flag.
//!
//! The flag only has a purpose on swarm networks, but `docker swarm leave` disconnects all
//! containers from every network that has it (moby#42877). Docker cannot clear the flag, so the
//! networks that the daemon created are replaced once they are idle. Others get a warning.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Context, arguments};
use crate::common::warnings::Warning;
use crate::docker::engine::{EngineError, Network};
use crate::reconcile::default_network;

/// How long a network must have had no running container before it is replaced. `docker restart`
/// of its only container leaves it empty for a moment, and would fail if it were replaced then.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// Replaces idle attachable networks that the daemon created, and warns of those in use while the
/// host is in a swarm. Nothing is replaced unless `may_create` is true. Runs until shutdown.
pub async fn run(context: Context, may_create: watch::Receiver<bool>) {
    let mut docker = context.docker.clone();
    let mut idle_since = BTreeMap::<String, Instant>::new();
    // Until then every network would look idle.
    let _ = docker.containers.wait_for(|all| all.is_known()).await;
    loop {
        let in_use = context.networks_in_use();
        let (busy, mut idle): (Vec<_>, Vec<_>) = context
            .own_networks()
            .into_iter()
            .filter(|network| network.attachable && network.scope != "swarm")
            .partition(|network| in_use.contains(&network.id));
        let warning = warning(&busy).filter(|_| context.is_in_swarm());
        context.warnings.note("attachable networks", warning);

        idle.retain(|network| *may_create.borrow() && default_network::has_our_definition(network));
        idle_since.retain(|id, _| idle.iter().any(|network| network.id == *id));
        for network in &idle {
            let since = idle_since
                .entry(network.id.clone())
                .or_insert_with(Instant::now);
            if since.elapsed() >= IDLE_TIME {
                *since = Instant::now();
                replace(&context, network).await;
            }
        }
        tokio::select! {
            Ok(()) = docker.networks.changed() => {}
            Ok(()) = docker.containers.changed() => {}
            Ok(()) = docker.swarm.changed() => {}
            () = sleep(IDLE_TIME), if !idle.is_empty() => {}
            else => return,
        }
    }
}

async fn replace(context: &Context, network: &Network) {
    let name = &network.name;
    // Docker refuses the removal if a container has started in the meantime.
    let replaced = async {
        context.engine.remove_network(&network.id).await?;
        for subnet in network.subnets() {
            default_network::ensure(&context.engine, name, &network.driver, subnet).await?;
        }
        Ok::<_, EngineError>(())
    };
    match replaced.await {
        Ok(()) => tracing::info!(network = name, "recreated network without attachable flag"),
        Err(error) => tracing::debug!(network = name, %error, "failed to recreate network"),
    }
}

fn warning(networks: &[Network]) -> Option<Warning> {
    if networks.is_empty() {
        return None;
    }
    let (ours, users): (Vec<_>, Vec<_>) = networks
        .iter()
        .partition(|network| default_network::has_our_definition(network));
    let names = |networks: &[&Network]| arguments(networks.iter().map(|network| &network.name));
    let mut remedies = Vec::new();
    if !ours.is_empty() {
        remedies.push(format!(
            "stop the containers on {} for {} seconds, so that the daemon can remove the flag",
            names(&ours),
            2 * IDLE_TIME.as_secs()
        ));
    }
    if !users.is_empty() {
        remedies.push(format!("recreate {} without --attachable", names(&users)));
    }
    Some(Warning::new(
        format!(
            "`docker swarm leave` would disconnect all containers from these attachable local \
             networks: {}. The daemon would reconnect them, but their IP addresses may change",
            arguments(networks.iter().map(|network| &network.name))
        ),
        remedies.join("; "),
    ))
}
