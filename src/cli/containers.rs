//! Looks up containers in Docker, for commands that need more than the daemon knows.

use std::collections::BTreeSet;

use weave_common::lookup;
use weave_common::paths::Paths;
use weave_common::types::HOST;
use weave_datapath::NAMESPACE;
use weave_docker::engine::{Engine, EngineError};

use super::client::Client;
use super::lifecycle::docker_host::DockerHost;
use super::lifecycle::install::{self, has_our_driver};
use crate::status::render::Section;

/// Replaces each container name that looks like an ID prefix with that container's ID.
///
/// The daemon knows only the containers that are running on our networks, and would take the name of
/// any other for a prefix. If Docker does not respond, the daemon's choice is the best there is.
pub(super) async fn replace_names_with_ids(
    references: &mut [String],
    paths: &Paths,
    client: &Client,
) {
    for reference in references {
        if lookup::could_be_prefix(reference)
            && let Ok(docker) = DockerHost::local(paths, client).await
            && let Ok(container) = docker.engine.container(reference).await
            && container.name.trim_start_matches('/') == reference.as_str()
        {
            *reference = container.id;
        }
    }
}

/// Prints which running containers are on our networks while the daemon is down, and the remedy.
///
/// This only adds to the command's output, so it prints nothing if Docker does not respond.
/// `removed` is the name of the plugin, if the command has just removed it.
pub(super) async fn warn_of_affected(engine: &Engine, paths: &Paths, removed: Option<&str>) {
    // Connecting to the socket of a stopped Engine would make systemd start it.
    if engine.started().is_none() {
        return;
    }

    let installed = install::find(engine, paths).await.ok().flatten();
    let plugin = removed.or(installed.as_ref().map(|plugin| plugin.name.as_str()));
    let names = on_our_networks(engine, plugin).await.unwrap_or_default();
    if names.is_empty() {
        return;
    }
    let names = Vec::from_iter(names).join(" ");

    // The namespace holds the bridges, which keep forwarding without the daemon.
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

/// Returns the names of the containers that have an interface from `weave attach`; none if the
/// daemon does not respond.
pub(super) async fn attached(client: &Client) -> BTreeSet<String> {
    let Ok(report) = client.report(Section::Networks).await else {
        return BTreeSet::new();
    };

    report
        .attachments
        .into_iter()
        .filter(|attachment| attachment.container != HOST)
        .map(|attachment| attachment.name)
        .collect()
}

async fn on_our_networks(
    engine: &Engine,
    plugin: Option<&str>,
) -> Result<BTreeSet<String>, EngineError> {
    let networks = engine.all_networks().await?;
    let ours: BTreeSet<_> = networks
        .iter()
        .filter(|network| has_our_driver(network, plugin))
        .map(|network| &network.id)
        .collect();

    let mut names = BTreeSet::new();
    for container in engine.containers().await?.iter() {
        let mut attachments = container.network_settings.networks.values();
        if attachments.any(|attachment| ours.contains(&attachment.network_id)) {
            names.insert(container.name().to_owned());
        }
    }
    Ok(names)
}
