//! Keeps local networks from hiding the swarm's networks of the same name.
//!
//! A node connects tasks and containers to a network by its name, so a local network takes the place
//! of the swarm's. A worker cannot list the swarm's networks, so the managers publish their names.
//! The default network gives way if it is unused, and any other is reported.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use weave_common::lookup::short_id;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_docker::engine::{Engine, EngineError, Network, SwarmInfo, found};
use weave_docker::mirror::Mirror;
use weave_ipam::pools::DEFAULT_NETWORK;
use weave_mesh::{Kind, Mesh, MeshEvent, Presence, Records, codec};
use weave_plugin::default_network::{LEGACY_DRIVER, NameInSwarm};

use super::connectivity::is_own;
use crate::reconcile::plugin_name::PluginName;

const FORMAT_VERSION: u8 = 1;

/// The longest name that fits into the ID of a record.
const MAX_NAME_LEN: usize = 255;

/// How long a new daemon waits for the names. The managers may lack the plugin, or be too old.
const NAMES_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval between attempts to remove the default network while it is in the way.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(5);

/// The value of a `SWARM_NETWORK` record, whose key is the network's name.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Listed {
    /// The node ID of the manager. With a password, a mesh can span several swarms.
    manager: String,
    driver: String,
}

/// The drivers of a swarm's networks, by the networks' names.
type Names = BTreeMap<String, String>;

/// The records of the other hosts.
type Published = BTreeMap<PeerId, (Presence, Records)>;

/// The dependencies of [`watch`].
#[derive(Debug)]
pub(super) struct Dependencies {
    pub docker: Mirror,
    pub engine: Engine,
    pub mesh: Mesh,
    pub plugin: PluginName,
    pub warnings: Warnings,
    /// Receives whether the swarm has a network with the default network's name.
    pub default_name: watch::Sender<NameInSwarm>,
}

/// Keeps the records, the warning and `default_name` up to date, until shutdown.
pub(super) async fn watch(deps: Dependencies) {
    let (mut swarm, mut networks) = (deps.docker.swarm.clone(), deps.docker.networks.clone());
    let source = deps.warnings.source("hidden swarm networks");
    let plugin = deps.plugin.get().await;
    if networks.wait_for(Option::is_some).await.is_err() {
        return;
    }

    let mut events = deps.mesh.subscribe_to(&[Kind::SWARM_NETWORK]);
    let mut published = Published::new();
    let mut listed_here = None;
    let deadline = Instant::now() + NAMES_TIMEOUT;

    loop {
        while let Ok(event) = events.try_recv() {
            apply(&mut published, event);
        }
        let local = networks.borrow_and_update().clone().unwrap_or_default();
        let (info, has_quorum) = match &*swarm.borrow_and_update() {
            Some(swarm) => (swarm.info.clone(), swarm.nodes.is_some()),
            None => (SwarmInfo::default(), false),
        };

        // Without a quorum, a manager omits the swarm's networks, so its last list stays.
        if has_quorum {
            listed_here = Some(names_among(&local));
        } else if !info.control_available {
            listed_here = None;
        }
        let records = encode(&info.node_id, listed_here.as_ref());
        deps.mesh.set_records(Kind::SWARM_NETWORK, &records);

        let known = listed_here
            .clone()
            .or_else(|| of_managers(&published, &info));
        let is_waiting =
            known.is_none() && info.is_member() != Some(false) && Instant::now() < deadline;
        let mut names = known.unwrap_or_default();
        names.extend(names_among(&local));

        let state = match names.contains_key(DEFAULT_NETWORK) {
            true => NameInSwarm::Taken,
            false if is_waiting => NameInSwarm::Unknown,
            false if info.control_available => NameInSwarm::MayBeTaken,
            false => NameInSwarm::Free,
        };
        deps.default_name
            .send_if_modified(|old| std::mem::replace(old, state) != state);

        let mut hiding = hiding(&local, &names, plugin.as_deref());
        let default = hiding.iter().position(|network| is_default(network));
        if let Some(position) = default {
            match remove_if_unused(&deps.engine, hiding[position]).await {
                Ok(true) => drop(hiding.remove(position)),
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "failed to remove the default network"),
            }
        }
        source.replace(hiding.into_iter().map(warning));

        tokio::select! {
            event = events.recv() => match event {
                Some(event) => apply(&mut published, event),
                None => return,
            },
            Ok(()) = swarm.changed() => {}
            Ok(()) = networks.changed() => {}
            () = sleep_until(deadline), if is_waiting => {}
            () = sleep(REMOVAL_INTERVAL), if default.is_some() => {}
        }
    }
}

fn apply(published: &mut Published, event: MeshEvent) {
    if let MeshEvent::Records {
        owner,
        records,
        presence,
        ..
    } = event
    {
        if records.is_empty() {
            published.remove(&owner);
        } else {
            published.insert(owner, (presence, records));
        }
    }
}

/// Returns the swarm's networks among those that Docker lists.
fn names_among(networks: &[Network]) -> Names {
    let of_swarm = networks.iter().filter(|network| network.scope == "swarm");
    of_swarm
        .map(|network| (network.name.clone(), network.driver.clone()))
        .collect()
}

fn encode(manager: &str, names: Option<&Names>) -> Records {
    let mut records = Vec::new();
    for (name, driver) in names.into_iter().flatten() {
        if name.len() <= MAX_NAME_LEN {
            let listed = Listed {
                manager: manager.to_owned(),
                driver: driver.clone(),
            };
            records.push((name, listed.encode()));
        }
    }
    records.into_iter().collect()
}

impl Listed {
    fn encode(&self) -> Bytes {
        codec::encode(FORMAT_VERSION, self)
    }

    fn decode(value: &[u8]) -> Option<Self> {
        codec::decode(FORMAT_VERSION, value).ok()
    }
}

/// Returns the list of this node's most reliable manager. That of a dead one may be outdated.
fn of_managers(published: &Published, info: &SwarmInfo) -> Option<Names> {
    let is_manager = |id: &str| info.remote_managers.iter().any(|one| one.node_id == id);

    let mut lists = Vec::new();
    for (presence, records) in published.values() {
        let mut names = Names::new();
        for (name, value) in records.iter() {
            if let Some(listed) = Listed::decode(value)
                && is_manager(&listed.manager)
            {
                names.insert(String::from_utf8_lossy(name).into_owned(), listed.driver);
            }
        }
        if !names.is_empty() {
            lists.push((*presence, names));
        }
    }

    let best = lists.into_iter().min_by_key(|(presence, _)| *presence);
    best.map(|(_, names)| names)
}

/// Returns the local networks that have the name of a swarm's network, if either of them is ours.
fn hiding<'a>(local: &'a [Network], names: &Names, plugin: Option<&str>) -> Vec<&'a Network> {
    let mut hiding = Vec::new();
    for network in local.iter().filter(|network| network.scope != "swarm") {
        if let Some(driver) = names.get(&network.name)
            && (plugin == Some(driver.as_str()) || is_own(network, plugin))
        {
            hiding.push(network);
        }
    }
    hiding
}

fn is_default(network: &Network) -> bool {
    network.name == DEFAULT_NETWORK && network.driver == LEGACY_DRIVER
}

/// Removes a network unless a container is on it. Returns whether it is gone.
async fn remove_if_unused(engine: &Engine, network: &Network) -> Result<bool, EngineError> {
    // Docker would refuse only for running containers, and leave the stopped ones unable to start.
    for container in engine.all_containers().await? {
        if let Some(endpoint) = container.network_settings.networks.get(&network.name)
            && (endpoint.network_id.is_empty() || endpoint.network_id == network.id)
        {
            return Ok(false);
        }
    }

    if found(engine.remove_network(&network.id).await)?.is_some() {
        tracing::info!("removed the local network {DEFAULT_NETWORK}, which hid the swarm's");
    }
    Ok(true)
}

fn warning(local: &Network) -> Warning {
    let name = &local.name;
    let message = format!(
        "tasks and containers cannot join the swarm's network {name} on this node, because a local \
         network has the same name"
    );

    // On a manager, the name is ambiguous.
    let id = short_id(&local.id);
    let remedy = format!(
        "on that node, remove the local network's containers and run `docker network rm {id}`, or \
         give the swarm's network another name"
    );
    Warning::new(Code::NETWORK_HIDDEN, message, remedy)
        .about(name)
        .outage()
}

#[cfg(test)]
mod tests {
    use weave_common::golden::{assert_bytes, assert_format};
    use weave_docker::engine::RemoteManager;

    use super::*;

    fn names(names: &[&str]) -> Names {
        let drivers = names.iter().map(|name| (name.to_string(), "net:1".into()));
        drivers.collect()
    }

    #[test]
    fn the_record_matches_the_golden_file() {
        assert_bytes("record/kind-of-swarm-networks", [Kind::SWARM_NETWORK.0]);

        let listed = Listed {
            manager: "node1".to_owned(),
            driver: "weave:latest".to_owned(),
        };
        assert_format(
            "record/swarm-network",
            &listed,
            Listed::encode,
            Listed::decode,
        );
    }

    #[test]
    fn a_worker_believes_the_most_reliable_of_its_own_managers() {
        let mut published = Published::new();
        for (byte, manager, presence, name) in [
            (1, "foreign", Presence::Reachable, "other"),
            (2, "dead", Presence::Failed, "removed"),
            (3, "restarting", Presence::Missing, "web"),
        ] {
            let records = encode(manager, Some(&names(&[name])));
            published.insert(PeerId::from_bytes([byte; 16]), (presence, records));
        }

        let mut info = SwarmInfo::default();
        assert_eq!(of_managers(&published, &info), None);

        for id in ["dead", "restarting"] {
            info.remote_managers.push(RemoteManager {
                node_id: id.to_owned(),
                ..RemoteManager::default()
            });
        }
        assert_eq!(of_managers(&published, &info), Some(names(&["web"])));
    }

    #[test]
    fn only_namesakes_that_involve_our_drivers_are_reported() {
        let local = [
            ("ours", "local", "bridge"),
            ("ours", "swarm", "net:1"),
            ("overlay1", "local", "bridge"),
            ("overlay2", "local", LEGACY_DRIVER),
            ("unique", "local", LEGACY_DRIVER),
        ];
        let local = local.map(|(name, scope, driver)| Network {
            name: name.to_owned(),
            scope: scope.to_owned(),
            driver: driver.to_owned(),
            ..Network::default()
        });
        let mut of_swarm = names(&["ours"]);
        of_swarm.extend(["overlay1", "overlay2"].map(|name| (name.into(), "overlay".into())));

        let hiding = hiding(&local, &of_swarm, Some("net:1")).into_iter();
        let subjects = Vec::from_iter(hiding.map(|network| warning(network).subject));
        assert_eq!(subjects, ["ours", "overlay2"]);
    }
}
