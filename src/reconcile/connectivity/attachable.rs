//! Warns about local networks that have the attachable flag.
//!
//! The flag only has a purpose on swarm networks, but `docker swarm leave` disconnects all
//! containers from every network that has it (moby#42877). Docker cannot clear the flag.

use super::{Context, arguments};
use crate::common::warnings::Warning;
use crate::docker::mirror::Containers;

/// Maintains the warning until shutdown.
pub(in crate::reconcile) async fn run(context: Context) {
    let mut docker = context.docker.clone();
    let _ = docker.containers.wait_for(Containers::is_known).await;

    loop {
        context
            .warnings
            .note("attachable networks", warning(&context));

        tokio::select! {
            Ok(()) = docker.networks.changed() => {}
            Ok(()) = docker.containers.changed() => {}
            Ok(()) = docker.swarm.changed() => {}
            else => return,
        }
    }
}

/// Returns a warning if leaving the swarm would disconnect containers from local networks.
fn warning(context: &Context) -> Option<Warning> {
    if !context.is_in_swarm() {
        return None;
    }

    let in_use = context.networks_in_use();
    let mut affected = context.own_networks();
    affected.retain(|network| {
        network.attachable && network.scope != "swarm" && in_use.contains(&network.id)
    });
    if affected.is_empty() {
        return None;
    }

    let names = arguments(affected.iter().map(|network| &network.name));
    Some(Warning::new(
        format!(
            "`docker swarm leave` would disconnect all containers from these attachable local \
             networks: {names}. The daemon would reconnect them, but their IP addresses may change"
        ),
        format!("recreate {names} without --attachable"),
    ))
}
