//! Follows the swarm services on our networks, if this host is a manager.
//!
//! Swarm sends no events about tasks, and the list of all tasks is large. Those of one service are
//! therefore listed when it changes, when a host publishes a change in its containers, and for as
//! long as some are missing or new.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tracing::debug;
use weave_common::tick;
use weave_common::types::SegmentId;
use weave_common::warnings::{Code, Warning};
use weave_docker::engine::{Network, Service, Timestamp};
use weave_docker::mirror::Mirror;
use weave_health::{Placement, ServiceNetwork, SwarmFault};
use weave_policy::Identity;

use super::slots::Slots;
use crate::reconcile::networks::connectivity::is_own;
use crate::subsystems::Subsystems;

/// The most services whose tasks are listed in one round.
const MAX_LISTINGS: usize = 8;

/// The minimum interval between two listings for one service.
const MIN_INTERVAL: Duration = Duration::from_secs(3);

/// What each listed task adds to that interval, which bounds the cost of a large service.
const INTERVAL_PER_TASK: Duration = Duration::from_millis(20);

/// The interval between two listings for a service without changes, in case one was missed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(120);

/// The number of listings after a change. A host may publish a task's end before swarm knows of it.
const LISTINGS_PER_CHANGE: u8 = 2;

/// How long a manager may lack a leader without a warning. Swarm starts an election after 10 to 20
/// seconds (`ElectionTick` in the Engine API).
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// What only managers know about the services, by their names in the status.
pub(super) type SwarmServices = BTreeMap<String, Placement>;

/// A service on one of our networks.
#[derive(Debug, Default)]
struct Followed {
    service: Service,
    /// Its name in the status.
    name: String,
    networks: Vec<ServiceNetwork>,
    /// The IDs of the nodes that had its tasks, and were available, at the last listing.
    nodes: BTreeSet<String>,
    slots: Slots,
    fault: Option<SwarmFault>,
    listings_left: u8,
    /// The earliest time for the next listing; `None` before the first.
    not_before: Option<Instant>,
}

/// Sends the services on `output` once they are known, and checks them every `interval`.
pub(super) async fn watch(
    daemon: &Subsystems,
    plugin: Option<&str>,
    interval: Duration,
    output: watch::Sender<Option<SwarmServices>>,
) {
    let mut docker = daemon.docker.clone();
    docker.service_list.mark_changed();
    let source = daemon.warnings.source("swarm quorum");
    let mut followed = BTreeMap::new();
    let mut had_quorum_at = Instant::now();

    loop {
        let has_changed = docker.service_list.borrow_and_update().has_changed()
            | docker.networks.borrow_and_update().has_changed();
        if has_changed {
            followed = follow(&docker, plugin, followed);
        }

        let is_known = docker.service_list.borrow().is_some() && docker.networks.borrow().is_some();
        if !followed.is_empty() {
            check(daemon, &mut followed).await;
        }

        if !lacks_quorum(&docker) {
            had_quorum_at = Instant::now();
        }
        let is_lost = had_quorum_at.elapsed() > ELECTION_TIMEOUT;
        source.replace(is_lost.then(quorum_warning));

        let services = is_known.then(|| placements(&followed));
        if *output.borrow() != services {
            output.send_replace(services);
        }
        tick::sleep(interval).await;
    }
}

/// Returns the services that should keep running on our networks, by ID.
fn follow(
    docker: &Mirror,
    plugin: Option<&str>,
    mut previous: BTreeMap<String, Followed>,
) -> BTreeMap<String, Followed> {
    let mut own_networks = BTreeMap::new();
    for network in docker.networks.borrow().iter().flatten() {
        if network.scope == "swarm" && is_own(network, plugin) {
            own_networks.insert(network.id.clone(), network.clone());
        }
    }

    let mut followed = BTreeMap::new();
    for service in docker.service_list.borrow().iter().flatten() {
        let spec = &service.spec;
        let identity =
            Identity::of_swarm_service(&spec.name, &spec.task_template.container_spec.labels);
        let networks = networks(service, &identity, &own_networks);
        let is_job = spec.mode.replicated.is_none() && spec.mode.global.is_none();
        if is_job || networks.is_empty() {
            continue;
        }

        let mut entry = previous.remove(&service.id).unwrap_or_default();
        if entry.service != *service {
            entry.service = service.clone();
            entry.listings_left = LISTINGS_PER_CHANGE;
        }
        entry.name = identity.to_string();
        entry.networks = networks;
        followed.insert(service.id.clone(), entry);
    }
    followed
}

/// Returns our networks among those of a service, with the aliases that other hosts cannot know.
fn networks(
    service: &Service,
    identity: &Identity,
    own: &BTreeMap<String, Network>,
) -> Vec<ServiceNetwork> {
    let mut networks = Vec::new();
    for attachment in service
        .spec
        .task_template
        .networks
        .iter()
        .chain(&service.spec.networks)
    {
        if let Some(network) = own.get(&attachment.target)
            && let Ok(id) = network.id.parse()
        {
            let aliases = attachment.aliases.iter();
            let custom = aliases.filter(|alias| !identity.is_of_service(alias));
            networks.push(ServiceNetwork {
                segment: SegmentId::of_swarm_network(&id).tag(),
                name: network.name.clone(),
                aliases: custom.map(|alias| alias.to_lowercase()).collect(),
            });
        }
    }
    networks
}

/// Judges the services that are due. One whose tasks cannot be listed keeps its verdict.
async fn check(daemon: &Subsystems, followed: &mut BTreeMap<String, Followed>) {
    // Without a quorum, the nodes are unknown, and the listings would fail too.
    let Some(unavailable) = unavailable_nodes(&daemon.docker) else {
        return;
    };
    let changed = daemon.health.take_changed_services();

    let mut due = Vec::new();
    for entry in followed.values_mut() {
        // A dead node publishes nothing, and swarm still counts its tasks as running.
        if changed.contains(&entry.name) || !entry.nodes.is_disjoint(&unavailable) {
            entry.listings_left = LISTINGS_PER_CHANGE;
        }
        let is_stale = entry
            .not_before
            .is_some_and(|at| at.elapsed() > RESYNC_INTERVAL);
        let is_wanted = entry.listings_left > 0 || entry.slots.is_unsettled || is_stale;
        if is_wanted && entry.not_before <= Some(Instant::now()) {
            due.push(entry);
        }
    }

    // A new daemon begins with the services that are most likely to have a fault.
    due.sort_by_key(|entry| {
        let counts = &entry.service.service_status;
        (
            entry.not_before,
            counts.running_tasks >= counts.desired_tasks,
        )
    });
    for entry in due.into_iter().take(MAX_LISTINGS) {
        let result = daemon.engine.service_tasks(&entry.service.id).await;
        let count = result.as_ref().map_or(0, Vec::len);
        let delay = MIN_INTERVAL + INTERVAL_PER_TASK * u32::try_from(count).unwrap_or(u32::MAX);
        entry.not_before = Some(Instant::now() + delay);
        let tasks = match result {
            Ok(tasks) => tasks,
            Err(error) => {
                debug!(%error, service = entry.name, "failed to list the tasks of a service");
                return;
            }
        };

        let fault = entry
            .slots
            .judge(&entry.service, &tasks, &unavailable, Timestamp::now());
        if fault != entry.fault {
            debug!(
                service = entry.name,
                ?fault,
                "the fault of a swarm service has changed"
            );
        }
        entry.fault = fault;
        entry.nodes = tasks.into_iter().map(|task| task.node_id).collect();
        entry.nodes.retain(|node| !unavailable.contains(node));
        entry.listings_left = entry.listings_left.saturating_sub(1);
    }
}

/// Returns the IDs of the nodes that are down or drained.
fn unavailable_nodes(docker: &Mirror) -> Option<BTreeSet<String>> {
    let swarm = docker.swarm.borrow();
    let swarm = swarm.as_ref()?;

    let mut unavailable = swarm.down();
    for node in swarm.nodes.as_ref()? {
        if node.spec.availability == "drain" {
            unavailable.insert(node.id.clone());
        }
    }
    Some(unavailable)
}

fn lacks_quorum(docker: &Mirror) -> bool {
    match &*docker.swarm.borrow() {
        Some(swarm) => swarm.info.control_available && swarm.nodes.is_none(),
        None => false,
    }
}

fn quorum_warning() -> Warning {
    let message =
        "this manager finds no swarm leader, so failed tasks may be neither replaced nor reported";
    let remedy = "start more than half of the managers, and allow TCP port 2377 between them";
    Warning::new(Code::SWARM_NO_LEADER, message, remedy).symptom()
}

fn placements(followed: &BTreeMap<String, Followed>) -> SwarmServices {
    let mut services = SwarmServices::new();
    for entry in followed.values() {
        if entry.fault.is_some() || entry.networks.iter().any(|one| !one.aliases.is_empty()) {
            let placement = Placement {
                swarm: entry.fault.clone(),
                networks: entry.networks.clone(),
                ..Placement::default()
            };
            services.insert(entry.name.clone(), placement);
        }
    }
    services
}
