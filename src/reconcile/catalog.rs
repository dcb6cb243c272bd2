//! Publishes the labelled containers of the networks that have the option [`CATALOG`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use weave_catalog::{
    CATALOG, Entry, Health, Network, Prefixes, Publication, Withheld, select_labels,
};
use weave_common::labels::{COMPOSE_PROJECT, COMPOSE_SERVICE, ContainerLabels};
use weave_common::lookup::short_id;
use weave_common::stage::Stage;
use weave_common::types::{EndpointId, NetworkId};
use weave_common::warnings::{Code, Warning, WarningSource};
use weave_docker::engine;
use weave_docker::mirror::{Container, Containers, Detail, Query};
use weave_gateway::is_one_off;
use weave_plugin::network_spec;
use weave_plugin::sharing::SharingResolver;
use weave_policy::Identity;

use crate::stages::Stages;
use crate::subsystems::Subsystems;

/// Minimum interval between two publications, so that a burst of changes makes one.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Delay before asking Docker again for what it has not reported.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long one publication waits for Docker to describe images.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the first publication waits until Docker has described all containers. Other hosts
/// take it for complete, and wait a minute for it.
const FIRST_TIMEOUT: Duration = Duration::from_secs(20);

/// A container's endpoint on a network, if the container has a matching label.
struct Candidate<'a> {
    network: &'a Network,
    endpoint: EndpointId,
    has_address: bool,
    stage: Stage,
    container: Arc<Container>,
}

/// Keeps this host's publication up to date, until shutdown. While no network has the option, this
/// waits only for changes of Docker's networks.
pub(super) async fn publish(daemon: Arc<Subsystems>) {
    let mut networks = daemon.docker.networks.clone();
    let source = daemon.warnings.source("");
    loop {
        let is_wanted = networks.borrow_and_update().as_deref().map(has_option);
        if is_wanted == Some(true) {
            follow(&daemon, &source).await;
        }
        if is_wanted.is_some() {
            daemon.catalog.publish(Publication::default());
            source.clear();
        }

        if networks.changed().await.is_err() {
            return;
        }
    }
}

fn has_option(networks: &[engine::Network]) -> bool {
    networks.iter().any(|one| one.options.contains_key(CATALOG))
}

/// Publishes after every change, until no network has the option.
async fn follow(daemon: &Subsystems, source: &WarningSource) {
    let mut listed = daemon.docker.networks.clone();
    let mut containers = daemon.docker.containers.clone();
    // A network's first endpoint can change its segment.
    let mut joined = daemon.networks.joined();
    let mut stages = daemon.stages();
    if containers.wait_for(Containers::is_known).await.is_err() {
        return;
    }
    let first_deadline = Instant::now() + FIRST_TIMEOUT;

    loop {
        let definitions = listed.borrow_and_update().clone().unwrap_or_default();
        if !has_option(&definitions) {
            return;
        }
        joined.mark_unchanged();
        let networks = networks(daemon, &definitions).await;
        stages.refresh();
        let candidates = candidates(&networks, &containers.borrow_and_update(), &stages);

        let (publication, withheld) = collect(daemon, &networks, candidates).await;
        let is_pending = withheld.iter().any(|(_, why)| *why == Withheld::Pending);
        let is_first = daemon.catalog.publication().is_none();
        if !(is_pending && is_first && Instant::now() < first_deadline) {
            daemon.catalog.publish(publication);
            source.replace(withheld.iter().map(warning));
        }

        sleep(MIN_INTERVAL).await;
        tokio::select! {
            Ok(()) = listed.changed() => {}
            Ok(()) = containers.changed() => {}
            Ok(()) = joined.changed() => {}
            Some(()) = stages.changed() => {}
            () = sleep(RETRY_DELAY), if is_pending => {}
            else => return,
        }
    }
}

/// Returns those of Docker's networks that are ours and have the option.
async fn networks(daemon: &Subsystems, definitions: &[engine::Network]) -> Vec<Network> {
    let sharing = SharingResolver {
        engine: &daemon.engine,
        ipam: &daemon.ipam,
        networks: &daemon.networks,
    };

    let mut networks = Vec::new();
    for definition in definitions {
        // The driver refuses an invalid value, and the diagnostics report one in a swarm.
        let option = definition.options.get(CATALOG);
        let Some(prefixes) = option.and_then(|text| text.parse::<Prefixes>().ok()) else {
            continue;
        };
        let Ok(id) = definition.id.parse::<NetworkId>() else {
            continue;
        };

        let spec = if definition.scope == "swarm" {
            // A manager also has the networks on which it runs no task.
            let spec = network_spec::from_definition(definition).ok();
            spec.filter(|spec| spec.options.vni.is_some())
        } else {
            if let Err(error) = sharing.decide_if_shared(definition).await {
                debug!(%error, network = definition.name, "failed to select a network's segment");
            }
            daemon.networks.spec(&id)
        };
        networks.extend(spec.map(|spec| Network {
            id,
            name: definition.name.clone(),
            scope: definition.scope.clone(),
            is_internal: definition.internal,
            segment: spec.segment(),
            subnets: spec.subnets().collect(),
            prefixes,
        }));
    }
    networks.sort_by(|a, b| a.id.cmp(&b.id));
    networks
}

/// Returns the candidates, oldest first, so that a new one never displaces a running site.
fn candidates<'a>(
    networks: &'a [Network],
    containers: &Containers,
    stages: &Stages,
) -> Vec<Candidate<'a>> {
    let mut candidates = Vec::new();
    for container in containers.running() {
        // A container leaves when it begins to stop, while it can still finish its requests.
        let stage = stages.of(containers, container);
        if !stage.is_listed() {
            continue;
        }

        for (endpoint, settings) in container.endpoints() {
            if let Some(network) = networks
                .iter()
                .find(|n| n.id.as_str() == settings.network_id)
                && container.labels.keys().any(|k| network.prefixes.matches(k))
            {
                candidates.push(Candidate {
                    network,
                    endpoint,
                    has_address: !settings.ip_address.is_empty(),
                    stage,
                    container: Arc::clone(container),
                });
            }
        }
    }
    candidates.sort_by_key(|candidate| candidate.container.started_at());
    candidates
}

/// Returns the publication, and the names of the containers that it withholds.
async fn collect(
    daemon: &Subsystems,
    networks: &[Network],
    candidates: Vec<Candidate<'_>>,
) -> (Publication, Vec<(String, Withheld)>) {
    let uninspected = candidates.iter().filter(|c| c.container.detail.is_none());
    let queries = uninspected.map(|c| Query::Container(c.container.id.clone()));
    daemon.docker.request(queries.collect::<BTreeSet<_>>());

    let previous = daemon.catalog.publication().unwrap_or_default();
    let deadline = Instant::now() + IMAGE_TIMEOUT;
    let mut publication = Publication::new(networks.to_vec());
    let mut withheld = Vec::new();

    for candidate in candidates {
        let (container, network) = (&candidate.container, &candidate.network.id);
        let remaining = deadline.saturating_duration_since(Instant::now());
        let lookup = daemon
            .workloads
            .resolve_all(&container.labels, &container.image);

        let entry = match (timeout(remaining, lookup).await, &container.detail) {
            _ if !candidate.has_address => Err(Withheld::NoAddress),
            // `docker compose run` copies the labels of a service, but does not add a replica.
            (Ok(Ok(labels)), _)
                if is_one_off(&Identity::new(&container.name, &labels), &labels) =>
            {
                continue;
            }
            (Ok(Ok(labels)), Some(detail)) if candidate.stage != Stage::Unexamined => {
                entry(&candidate, detail, &labels)
            }
            // A new daemon knows its containers from a list before it has inspected them.
            _ => {
                let known = previous.get(network, &candidate.endpoint);
                known.cloned().ok_or(Withheld::Pending)
            }
        };
        let added = entry.and_then(|entry| publication.add(network, &candidate.endpoint, entry));
        withheld.extend(added.err().map(|why| (container.name.clone(), why)));
    }
    (publication, withheld)
}

fn entry(
    candidate: &Candidate<'_>,
    detail: &Detail,
    labels: &ContainerLabels,
) -> Result<Entry, Withheld> {
    let container = &candidate.container;
    let health = match candidate.stage {
        Stage::Starting => Health::Starting,
        Stage::Unhealthy => Health::Unhealthy,
        _ => Health::Healthy,
    };
    let started = detail.started_at.0.unwrap_or(UNIX_EPOCH);
    let started = started.duration_since(UNIX_EPOCH).unwrap_or_default();
    let ports = detail.exposed_ports.iter();

    // A swarm task has a project and a service too, but not in Compose's labels.
    let identity = Identity::new(&container.name, labels);
    let group = match first_alias(candidate, detail) {
        Some(alias) if identity.service.is_none() => alias.clone(),
        _ => identity.to_string(),
    };
    let verified = |key, value: Option<Arc<str>>| {
        let label = labels
            .any(key)
            .filter(|text| Some(*text) == value.as_deref());
        label.map(str::to_owned)
    };
    let project = verified(COMPOSE_PROJECT, identity.project);

    Ok(Entry {
        id: container.id.clone(),
        name: container.name.clone(),
        started: started.as_secs().try_into().unwrap_or(u32::MAX),
        health: detail.has_health_check.then_some(health),
        is_paused: detail.is_paused,
        ports: ports.filter_map(|port| port.parse().ok()).collect(),
        labels: select_labels(&candidate.network.prefixes, labels)?,
        compose: project.zip(verified(COMPOSE_SERVICE, identity.service)),
        group,
    })
}

/// Returns the alphabetically first alias that the user has given a container on the network.
fn first_alias<'a>(candidate: &Candidate<'_>, detail: &'a Detail) -> Option<&'a String> {
    let endpoint = detail.endpoints.get(candidate.endpoint.as_str())?;

    // Before version 26, Docker adds the short container ID as an alias.
    let id = short_id(&candidate.container.id);
    endpoint.aliases.iter().filter(|alias| *alias != id).min()
}

fn warning((name, why): &(String, Withheld)) -> Warning {
    let message = format!("the catalog withholds {name} ({why})");
    let remedy = "remove that cause, and recreate the container";
    Warning::new(Code::CATALOG_WITHHELD, message, remedy).about(name)
}
