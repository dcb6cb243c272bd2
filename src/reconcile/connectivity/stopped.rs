//! Lets stopped containers start again after their network was removed.
//!
//! `docker network prune` removes every network without a running container. A stopped container
//! refers to its network by ID, so it fails to start even if a network of the same name is created
//! afterwards. Connecting it again replaces the ID with the name in one atomic step, whether or not
//! the network exists (moby, `daemon/container_operations.go`, `ConnectToNetwork`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Dependencies, arguments, endpoint, is_own};
use crate::common::store::{Discard, Document, Store};
use crate::common::warnings::Warning;
use crate::docker::engine::{Container, Engine, EngineError, Network, found};
use crate::ipam::pools::DEFAULT_NETWORK;
use crate::reconcile::default_network::{self, LEGACY_DRIVER};

/// The remembered [`Drivers`]. Those of existing networks are learned again from Docker.
const DOCUMENT: Document<Drivers, Discard> = Document::new("network-drivers");

/// The interval between checks while a container cannot be repaired.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The drivers of our local networks, by network ID. A removed network stays listed while a
/// container refers to it, because Docker keeps no record of whose network it was.
type Drivers = BTreeMap<String, String>;

/// A stopped container's reference to a network that does not exist.
#[derive(Debug)]
struct Dangling<'a> {
    container: &'a Container,
    network: &'a str,
    /// Empty if the container refers to the network by name.
    network_id: &'a str,
}

/// Repairs stopped containers whenever one of our networks is created or removed, until shutdown.
///
/// Networks for `WEAVE_CIDR` are recreated only while `may_create` is true. The list of networks
/// is sent on `repaired` after each pass. The task that recreates the network `weave` waits for it,
/// so stopped containers can start as soon as that network exists.
pub(in crate::reconcile) async fn run(
    deps: Dependencies,
    store: Store,
    may_create: watch::Receiver<bool>,
    repaired: watch::Sender<Option<Vec<Network>>>,
) {
    let mut networks = deps.docker.networks.clone();
    let mut drivers: Drivers = DOCUMENT.load(&store);
    // The networks as of the last pass that left nothing to retry.
    let mut settled = None;

    while networks.wait_for(Option::is_some).await.is_ok() {
        let list = networks.borrow_and_update().clone();
        let current = local_drivers(&deps);

        if settled.as_ref() != Some(&current) {
            let before = drivers.clone();
            drivers.extend(current.clone());

            let may_create = *may_create.borrow();
            settled = match repair_all(&deps, &mut drivers, may_create).await {
                Ok(true) => Some(current),
                Ok(false) => None,
                Err(error) => {
                    tracing::debug!(%error, "failed to list stopped containers");
                    None
                }
            };

            if drivers != before
                && let Err(error) = DOCUMENT.save(&store, &drivers)
            {
                tracing::warn!(%error, "failed to save the drivers of networks");
            }
        }
        repaired.send_replace(list);

        tokio::select! {
            changed = networks.changed() => if changed.is_err() {
                return;
            },
            () = sleep(POLL_INTERVAL), if settled.is_none() => {}
        }
    }
}

/// Returns the drivers of our local networks that currently exist.
fn local_drivers(deps: &Dependencies) -> Drivers {
    let mut drivers = Drivers::new();
    for network in deps.own_networks() {
        if network.scope != "swarm" {
            drivers.insert(network.id, network.driver);
        }
    }
    drivers
}

/// Repairs the containers that can be repaired and warns of the others. Returns whether all are
/// able to start.
async fn repair_all(
    deps: &Dependencies,
    drivers: &mut Drivers,
    may_create: bool,
) -> Result<bool, EngineError> {
    let engine = &deps.engine;
    // In this order, so that a network that a listed container refers to cannot be too new.
    let containers = engine.stopped_containers().await?;
    let networks = engine.all_networks().await?;
    let dangling = dangling(&containers, &networks);

    // A removed network is remembered for as long as a container refers to it.
    drivers.retain(|id, _| {
        networks.iter().any(|network| network.id == *id)
            || dangling.iter().any(|reference| reference.network_id == id)
    });

    let mut is_done = true;
    let mut problems = Vec::new();
    for reference in &dangling {
        let container = reference.container.name();
        let name = reference.network;

        if is_repairable(deps, name, &networks) {
            match repair(engine, reference, &networks, may_create).await {
                Ok(is_repaired) => is_done &= is_repaired,
                Err(error) => {
                    let problem = format!("reconnecting to {name} failed: {error}");
                    problems.push((container.to_owned(), problem));
                }
            }
        } else if let Some(driver) = drivers.get(reference.network_id) {
            // The network was ours, but only the user knows its options.
            let problem = format!(
                "recreate it with `docker network create -d {driver} {name}` and its former options"
            );
            problems.push((container.to_owned(), problem));
        }
    }

    deps.warnings.note("removed networks", warning(&problems));
    Ok(is_done && problems.is_empty())
}

/// Returns whether a local network of ours has this name, or the daemon would create one.
fn is_repairable(deps: &Dependencies, name: &str, networks: &[Network]) -> bool {
    match networks.iter().find(|network| network.name == name) {
        Some(successor) => successor.scope != "swarm" && is_own(successor, deps.plugin.as_deref()),
        None => default_network::is_automatic_name(name),
    }
}

/// Returns the references of `containers` to networks that are not among `networks`.
fn dangling<'a>(containers: &'a [Container], networks: &[Network]) -> Vec<Dangling<'a>> {
    let ids: BTreeSet<_> = networks.iter().map(|network| &network.id).collect();
    let names: BTreeSet<_> = networks.iter().map(|network| &network.name).collect();

    let mut dangling = Vec::new();
    for container in containers {
        for (network, settings) in &container.network_settings.networks {
            let network_id = &settings.network_id;
            let exists = if network_id.is_empty() {
                names.contains(network)
            } else {
                ids.contains(network_id)
            };
            if !exists {
                dangling.push(Dangling {
                    container,
                    network,
                    network_id,
                });
            }
        }
    }
    dangling
}

/// Repairs one reference. Returns false if that has to be tried again later.
async fn repair(
    engine: &Engine,
    reference: &Dangling<'_>,
    networks: &[Network],
    may_create: bool,
) -> Result<bool, EngineError> {
    let id = &reference.container.id;
    let network = reference.network;

    // Replace the ID of the removed network with its name.
    let mut needs_start = false;
    if !reference.network_id.is_empty() {
        let Some(container) = found(engine.container_json(id).await)? else {
            return Ok(true);
        };

        // Docker treats a container as running while it waits for its restart policy. That restart
        // fails for lack of the network, after which Docker gives up and we take over.
        if container["State"]["Running"] == true {
            return Ok(false);
        }
        needs_start = has_failed_to_restart(&container);

        let config = endpoint::config(&container, network);
        engine.connect_container(network, id, &config).await?;
        let container = reference.container.name();
        tracing::info!(container, network, "reconnected stopped container");
    }

    // The network `weave` has a task of its own, but nothing else recreates those for `WEAVE_CIDR`.
    if may_create && let Some(subnet) = default_network::subnet_of_name(network) {
        let default = networks.iter().find(|other| other.name == DEFAULT_NETWORK);
        let driver = default.map_or(LEGACY_DRIVER, |default| &default.driver);
        default_network::ensure(engine, network, driver, subnet).await?;
    }

    if needs_start {
        tokio::spawn(start(engine.clone(), id.clone()));
    }
    Ok(true)
}

/// Returns whether Docker has given up restarting an inspected container for lack of a network.
fn has_failed_to_restart(container: &Value) -> bool {
    let restart_policy = container["HostConfig"]["RestartPolicy"]["Name"].as_str();
    let error = container["State"]["Error"].as_str().unwrap_or_default();
    !matches!(restart_policy, None | Some("" | "no")) && is_missing_network(error)
}

/// Returns whether an error of Docker says `network ID not found` (moby, `libnetwork/error.go`).
fn is_missing_network(error: &str) -> bool {
    let words: Vec<_> = error.split([' ', ':']).collect();
    words
        .windows(4)
        .any(|words| matches!(words, ["network", _, "not", "found"]))
}

/// Starts a container whose restart failed, as soon as its networks exist again.
async fn start(engine: Engine, container: String) {
    default_network::wait_until_startable(&engine, &container).await;
    match engine.start_container(&container).await {
        Ok(()) => tracing::info!(container, "started container whose restart had failed"),
        Err(error) => tracing::warn!(container, %error, "failed to start container"),
    }
}

fn warning(problems: &[(String, String)]) -> Option<Warning> {
    if problems.is_empty() {
        return None;
    }

    let names = arguments(problems.iter().map(|(name, _)| name));
    let details: BTreeSet<_> = problems.iter().map(|(_, text)| text.as_str()).collect();
    Some(Warning::new(
        format!("stopped containers cannot start because their network was removed: {names}"),
        format!(
            "{}; or remove the containers",
            Vec::from_iter(details).join("; ")
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_is_resolved_by_id_if_it_has_one_and_by_name_otherwise() {
        let containers: Vec<Container> = serde_json::from_str(
            r#"[{"NetworkSettings":{"Networks":{
                "kept":{"NetworkID":"n1"}, "recreated":{"NetworkID":"old"},
                "named":{"NetworkID":""}, "removed":{"NetworkID":""}}}}]"#,
        )
        .unwrap();
        let networks: Vec<Network> = serde_json::from_str(
            r#"[{"Id":"n1","Name":"kept"},{"Id":"n2","Name":"recreated"},
                {"Id":"n3","Name":"named"}]"#,
        )
        .unwrap();
        let dangling = dangling(&containers, &networks);
        let names: Vec<_> = dangling.iter().map(|reference| reference.network).collect();
        assert_eq!(names, ["recreated", "removed"]);
    }

    #[test]
    fn only_a_missing_network_is_a_reason_to_start_a_container() {
        for (error, expected) in [
            ("network 4f2a not found", true),
            (
                "failed to set up container networking: network 4f2a not found",
                true,
            ),
            (
                "exec: \"serve\": executable file not found in $PATH: unknown",
                false,
            ),
        ] {
            assert_eq!(is_missing_network(error), expected, "{error}");
        }
    }
}
