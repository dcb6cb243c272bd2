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

/// A container's reference to a network that does not exist.
#[derive(Debug)]
struct Dangling<'a> {
    container: &'a Container,
    network: &'a str,
    /// Empty if the container refers to the network by name.
    network_id: &'a str,
}

/// The containers that the next pass has to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pending {
    Nothing,
    Stopped,
    /// Docker lists an exiting container as running for a while after it has left its networks, so
    /// these can be removed meanwhile (moby, `daemon/monitor.go`, `handleContainerExit`).
    All,
}

/// Repairs stopped containers whenever one of our networks is created or removed, until shutdown.
///
/// Networks for `WEAVE_CIDR` are recreated only while `may_create` is true. The list of networks
/// is sent on `repaired` after each pass. The task that recreates the network `weave` waits for it,
/// so stopped containers can start as soon as that network exists.
pub(in crate::reconcile) async fn run(
    deps: Dependencies,
    store: Store,
    mut may_create: watch::Receiver<bool>,
    repaired: watch::Sender<Option<Vec<Network>>>,
) {
    let mut networks = deps.docker.networks.clone();
    let mut removals = deps.docker.network_removals.clone();
    let mut drivers: Drivers = DOCUMENT.load(&store);
    let mut previous = Drivers::new();
    let mut pending = Pending::All;

    while networks.wait_for(Option::is_some).await.is_ok() {
        let list = networks.borrow_and_update().clone();
        let current = local_drivers(&deps);
        if current != previous {
            previous.clone_from(&current);
            pending = Pending::All;
        }

        if pending != Pending::Nothing {
            let before = drivers.clone();
            drivers.extend(current);

            let may_create = *may_create.borrow_and_update();
            match repair_all(&deps, pending, &mut drivers, may_create).await {
                Ok(remaining) => pending = remaining,
                Err(error) => tracing::debug!(%error, "failed to list stopped containers"),
            }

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
            Ok(()) = removals.changed() => pending = Pending::All,
            Ok(()) = may_create.changed() => pending = Pending::All,
            () = sleep(POLL_INTERVAL), if pending != Pending::Nothing => {}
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

/// Repairs the containers that can be repaired and warns of the others. Returns which have to be
/// checked again.
async fn repair_all(
    deps: &Dependencies,
    pending: Pending,
    drivers: &mut Drivers,
    may_create: bool,
) -> Result<Pending, EngineError> {
    let engine = &deps.engine;
    // In this order, so that a network that a listed container refers to cannot be too new.
    let containers = if pending == Pending::All {
        engine.all_containers().await?
    } else {
        engine.stopped_containers().await?
    };
    let networks = engine.all_networks().await?;
    let dangling = dangling(&containers, &networks);

    // A removed network is remembered for as long as a container refers to it.
    if pending == Pending::All {
        drivers.retain(|id, _| {
            networks.iter().any(|network| network.id == *id)
                || dangling.iter().any(|reference| reference.network_id == id)
        });
    }

    let mut remaining = Pending::Nothing;
    let mut problems = Vec::new();
    for reference in &dangling {
        let container = reference.container.name();
        let name = reference.network;
        let is_repairable = is_repairable(deps, name, &networks);
        let former_driver = drivers.get(reference.network_id);

        match reference.container.state.as_str() {
            "created" | "restarting" | "exited" => {}
            "running" | "paused" if is_repairable || former_driver.is_some() => {
                tracing::debug!(container, network = name, "waiting for a container to exit");
                remaining = Pending::All;
                continue;
            }
            _ => continue,
        }

        if is_repairable {
            match repair(engine, reference, &networks, may_create).await {
                Ok(true) => {}
                Ok(false) => remaining = remaining.max(Pending::Stopped),
                Err(error) => {
                    let problem = format!("reconnecting to {name} failed: {error}");
                    problems.push((container.to_owned(), problem));
                }
            }
        } else if let Some(driver) = former_driver {
            // The network was ours, but only the user knows its options.
            let problem = format!(
                "recreate it with `docker network create -d {driver} {name}` and its former options"
            );
            problems.push((container.to_owned(), problem));
        }
    }

    deps.warnings.note("removed networks", warning(&problems));
    if !problems.is_empty() {
        remaining = remaining.max(Pending::Stopped);
    }
    Ok(remaining)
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

    // The network `weave` has a task of its own, but nothing else recreates those for `WEAVE_CIDR`.
    // This comes first, so that a failure leaves the whole repair to be repeated.
    if may_create && let Some(subnet) = default_network::subnet_of_name(network) {
        let default = networks.iter().find(|other| other.name == DEFAULT_NETWORK);
        let driver = default.map_or(LEGACY_DRIVER, |default| &default.driver);
        default_network::ensure(engine, network, driver, subnet).await?;
    }

    if reference.network_id.is_empty() {
        return Ok(true);
    }
    let Some(container) = found(engine.container_json(id).await)? else {
        return Ok(true);
    };

    // Docker treats a container as running while it waits for its restart policy. That restart
    // fails for lack of the network, after which Docker gives up and we take over.
    if container["State"]["Running"] == true {
        return Ok(false);
    }

    // Replace the ID of the removed network with its name.
    let config = endpoint::config(&container, network);
    engine.connect_container(network, id, &config).await?;
    let name = reference.container.name();
    tracing::info!(container = name, network, "reconnected stopped container");

    if has_failed_to_restart(&container) {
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
