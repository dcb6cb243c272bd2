//! Names the containers that depend on the daemon, for commands that run without it.

use std::collections::BTreeSet;

use super::{install, launch};
use crate::config::Paths;
use crate::datapath::NAMESPACE;
use crate::docker::engine::{Engine, EngineError};
use crate::docker::watch::connectivity::is_own;
use crate::gather::Gather;

/// Prints which running containers are on our networks while the daemon is down, and the remedy.
///
/// This only adds to the command's output, so it prints nothing if Docker does not respond.
pub(super) async fn warn_of_affected(engine: &Engine, paths: &Paths) {
    let names = on_our_networks(engine, paths).await.unwrap_or_default();
    if names.is_empty() {
        return;
    }
    let names = Vec::from_iter(names).join(" ");
    if paths.run().join("netns").join(NAMESPACE).exists() {
        eprintln!(
            "weave: these containers have no encrypted traffic and no weaveDNS until you run \
             `weave launch`: {names}"
        );
    } else {
        eprintln!(
            "weave: containers are cut off because their network interfaces were deleted; to \
             reconnect them, run `weave launch` and then `docker restart {names}`"
        );
    }
}

async fn on_our_networks(engine: &Engine, paths: &Paths) -> Result<BTreeSet<String>, EngineError> {
    let plugin = install::find(engine, paths).await?;
    let plugin = plugin.as_ref().map_or(launch::NAME, |plugin| &plugin.name);
    let networks = engine.all_networks().await?;
    let ours: BTreeSet<_> = networks
        .iter()
        .filter(|network| is_own(network, Some(plugin)))
        .map(|network| &network.id)
        .gather();
    let containers = engine.containers().await?;
    Ok(containers
        .iter()
        .filter(|container| {
            let mut attachments = container.network_settings.networks.values();
            attachments.any(|attachment| ours.contains(&attachment.network_id))
        })
        .map(|container| container.name().to_owned())
        .gather())
}
