//! Reconnects stopped containers to the networks that we recreate, and warns about the others.
//!
//! `docker network prune` removes every network without a running container. A stopped container
//! refers to its network by ID, so it fails to start even if a network of the same name is created
//! afterwards. Connecting it again replaces the ID with the name in one atomic step, whether or not
//! the network exists (moby, `daemon/container_operations.go`, `ConnectToNetwork`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use weave_common::store::{Discard, Document, Store};
use weave_common::text::shell_quote;
use weave_common::warnings::{Code, Warning, WarningSource};
use weave_docker::engine::{Container, EngineError, Network, found};
use weave_ipam::pools::DEFAULT_NETWORK;
use weave_labels::endpoint_config;
use weave_plugin::default_network::{self, LEGACY_DRIVER};

use super::{Dependencies, is_own};

/// The remembered [`Drivers`]. Those of existing networks are learned again from Docker.
const DOCUMENT: Document<Drivers, Discard> = Document::new("network-drivers").holding(
    "the drivers of removed networks",
    "run `docker network connect` for the stopped containers that were on them",
);

/// The interval between checks while a container cannot be repaired.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The drivers of our local networks, by both ID and name. A removed network stays listed while a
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

/// The state that lasts from one pass to the next.
#[derive(Debug)]
struct Repairer {
    deps: Dependencies,
    may_create: watch::Receiver<bool>,
    drivers: Drivers,
    source: WarningSource,
}

/// Repairs stopped containers whenever one of our networks is created or removed, until shutdown.
///
/// Networks for `WEAVE_CIDR` are recreated only while `may_create` is true. The list of networks
/// is sent on `repaired` after each pass. The task that recreates the network `weave` waits for it,
/// so stopped containers can start as soon as that network exists.
pub(in crate::reconcile::networks) async fn run(
    deps: Dependencies,
    store: Store,
    may_create: watch::Receiver<bool>,
    repaired: watch::Sender<Option<Vec<Network>>>,
) {
    let mut networks = deps.docker.networks.clone();
    let mut removals = deps.docker.network_removals.clone();
    let mut repairer = Repairer {
        source: deps.warnings.source(""),
        deps,
        may_create,
        drivers: DOCUMENT.load(&store),
    };
    let mut previous = Drivers::new();
    let mut is_due = true;

    while networks.wait_for(Option::is_some).await.is_ok() {
        let list = networks.borrow_and_update().clone();
        let current = local_drivers(&repairer.deps);
        if current != previous {
            previous.clone_from(&current);
            is_due = true;
        }

        if is_due {
            let before = repairer.drivers.clone();
            repairer.drivers.extend(current);

            match repairer.repair_all().await {
                Ok(is_settled) => is_due = !is_settled,
                Err(error) => tracing::debug!(%error, "failed to list stopped containers"),
            }

            if repairer.drivers != before
                && let Err(error) = DOCUMENT.save(&store, &repairer.drivers)
            {
                tracing::warn!(%error, "failed to save the drivers of networks");
            }
        }
        repaired.send_replace(list);

        tokio::select! {
            changed = networks.changed() => if changed.is_err() {
                return;
            },
            Ok(()) = removals.changed() => is_due = true,
            Ok(()) = repairer.may_create.changed() => is_due = true,
            () = sleep(POLL_INTERVAL), if is_due => {}
        }
    }
}

/// Returns the drivers of our local networks that currently exist.
fn local_drivers(deps: &Dependencies) -> Drivers {
    let mut drivers = Drivers::new();
    for network in deps.own_networks() {
        if network.scope != "swarm" {
            drivers.insert(network.id, network.driver.clone());
            drivers.insert(network.name, network.driver);
        }
    }
    drivers
}

impl Repairer {
    /// Repairs the containers that can be repaired and warns of the others. Returns whether none
    /// has to be checked again.
    async fn repair_all(&mut self) -> Result<bool, EngineError> {
        // In this order, so that a network that a listed container refers to cannot be too new.
        let containers = self.deps.engine.all_containers().await?;
        let networks = self.deps.engine.all_networks().await?;
        let dangling = dangling(&containers, &networks);
        self.forget_unused_drivers(&networks, &dangling);

        let mut is_settled = true;
        let mut problems = Vec::new();
        for reference in &dangling {
            let container = reference.container.name();
            let state = reference.container.state.as_str();
            let name = reference.network;

            let is_repairable = is_repairable(&self.deps, name, &networks);
            let former_driver = self.drivers.get(reference.key()).or(self.drivers.get(name));
            let is_ours = is_repairable || former_driver.is_some();
            if !is_ours || matches!(state, "removing" | "dead") {
                continue;
            }

            // Docker lists an exiting container as running for a while after it has left its
            // networks (moby, `daemon/monitor.go`, `handleContainerExit`). It also treats one as
            // running while it waits for its restart policy.
            if matches!(state, "running" | "paused" | "restarting") {
                is_settled = false;
            } else if is_repairable {
                if let Err(error) = self.repair(reference, &networks).await {
                    let problem = format!("reconnecting to {name} failed: {error}");
                    problems.push((container.to_owned(), problem));
                }
            } else if let Some(driver) = former_driver {
                let remedy = manual_repair(reference, driver, &networks);
                problems.push((container.to_owned(), remedy));
            }
        }

        self.source.replace(problems.iter().map(warning));
        Ok(is_settled && problems.is_empty())
    }

    /// Forgets the removed networks that no container refers to.
    fn forget_unused_drivers(&mut self, networks: &[Network], dangling: &[Dangling<'_>]) {
        let mut used: BTreeSet<_> = dangling.iter().map(Dangling::key).collect();
        for network in networks {
            if self.drivers.contains_key(&network.id) {
                used.extend([network.id.as_str(), network.name.as_str()]);
            }
        }
        self.drivers.retain(|key, _| used.contains(key.as_str()));
    }

    /// Repairs one reference of a stopped container.
    async fn repair(
        &self,
        reference: &Dangling<'_>,
        networks: &[Network],
    ) -> Result<(), EngineError> {
        let engine = &self.deps.engine;
        let id = &reference.container.id;
        let network = reference.network;
        let exists = networks.iter().any(|other| other.name == network);

        // The network `weave` has a task of its own, but nothing else recreates those for
        // `WEAVE_CIDR`. `weave reset` can forbid that in the middle of a pass.
        let may_create = *self.may_create.borrow();
        if !exists
            && may_create
            && let Some(subnet) = default_network::subnet_of_name(network)
        {
            let default = networks.iter().find(|other| other.name == DEFAULT_NETWORK);
            let driver = default.map_or(LEGACY_DRIVER, |default| &default.driver);
            default_network::ensure(engine, network, driver, subnet).await?;
        }

        // Replace the ID of the removed network with its name.
        if !reference.network_id.is_empty()
            && let Some(container) = found(engine.container_json(id).await)?
        {
            let config = endpoint_config::of_inspected(&container, network);
            engine.connect_container(network, id, &config).await?;
            let container = reference.container.name();
            tracing::info!(container, network, "reconnected stopped container");
        }
        Ok(())
    }
}

impl Dangling<'_> {
    /// Returns the ID or name by which Docker looks the network up.
    fn key(&self) -> &str {
        if self.network_id.is_empty() {
            return self.network;
        }
        self.network_id
    }
}

/// Returns whether the daemon creates the network of this name, and no foreign network has taken
/// the name.
fn is_repairable(deps: &Dependencies, name: &str, networks: &[Network]) -> bool {
    let is_ours =
        |network: &Network| network.scope != "swarm" && is_own(network, deps.plugin.as_deref());
    let successor = networks.iter().find(|network| network.name == name);
    default_network::is_automatic_name(name) && successor.is_none_or(is_ours)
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

/// Returns the user's next step for a network of their own, whose options only they know.
fn manual_repair(reference: &Dangling<'_>, driver: &str, networks: &[Network]) -> String {
    let name = reference.network;
    if !networks.iter().any(|network| network.name == name) {
        return format!(
            "recreate {name} with the driver {driver}, and with its former --ipam-driver, --subnet \
             and other options"
        );
    }

    let name = shell_quote(name);
    let container = reference.container.name();
    format!("run `docker network connect {name} {container}` with any former --alias and --ip")
}

fn warning((container, remedy): &(String, String)) -> Warning {
    let message =
        format!("stopped container {container} cannot start because its network was removed");
    let remedy = format!("{remedy}; or recreate or remove the container");
    Warning::new(Code::NETWORK_REMOVED, message, remedy).about(container)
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
}
