//! Passes the names and labels of running containers to network policy, and reports where their
//! labels do not have the intended effect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::sleep;
use tracing::debug;
use weave_common::types::EndpointId;
use weave_common::warnings::{Warning, Warnings};
use weave_docker::mirror::{Container, ContainerChanges, Containers, Mirror, Query};
use weave_gateway::{Gateways, Request};
use weave_linux::interfaces::GWBRIDGE;
use weave_network::Networks;
use weave_policy::{Enforcer, Workload};

use super::assigned_addresses::AssignedAddresses;
use super::policy_gaps::Host;
use crate::attach::Attachments;
use crate::labels::workloads::Workloads;

/// Delay before an image is inspected again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The bridge ports of a container.
#[derive(Debug, Default)]
struct Connection {
    endpoints: Vec<EndpointId>,
    /// Whether any of their networks has the option that lists the allowed sources.
    has_option: bool,
}

/// The containers that have bridge ports, by ID.
type Connections<'a> = BTreeMap<&'a str, Connection>;

/// The labels of a container that policy must disregard.
#[derive(Debug)]
struct Doubt {
    container: String,
    /// Their keys, or `None` for all, because those of the image are unknown.
    keys: Option<Vec<&'static str>>,
}

/// The dependencies of [`sync`].
#[derive(Debug)]
pub(super) struct Dependencies {
    pub attachments: Attachments,
    pub docker: Mirror,
    pub gateways: Gateways,
    pub networks: Networks,
    pub policy: Enforcer,
    pub warnings: Warnings,
    pub workloads: Workloads,
}

/// Identifies the containers that could not be identified when they joined, or were renamed since.
pub(super) async fn sync(deps: Dependencies) {
    let mut running = deps.docker.containers.clone();
    let mut networks = deps.docker.networks.clone();
    let mut attached = deps.attachments.endpoints();
    let mut assigned = AssignedAddresses::default();
    if running.wait_for(Containers::is_known).await.is_err() {
        return;
    }

    let mut known = Containers::default();
    let mut doubts = BTreeMap::<_, Doubt>::new();
    let mut must_repeat = true;
    let mut must_retry = false;
    loop {
        let current = running.borrow_and_update().clone();
        if must_repeat {
            known = Containers::default();
            doubts.clear();
        }
        let changes = current.changes_since(&known);
        known = current;

        if must_repeat || !changes.is_empty() {
            let containers: Vec<_> = known.running().cloned().collect();
            let connections = connections(&deps, &containers);
            report_gaps(&deps, &containers, &connections);
            assigned.update(current_addresses(&deps, &containers));
            report_addresses(&deps, &assigned, &connections);

            // No event announces that Docker is responding again.
            must_retry = !identify(&deps, &changes, &connections, &mut doubts).await;
        }

        let affects_all = tokio::select! {
            Ok(()) = running.changed() => false,
            Ok(()) = networks.changed() => true,
            Ok(()) = attached.changed() => true,
            () = sleep(RETRY_DELAY), if must_retry => true,
            else => return,
        };

        // A removed image may have been loaded again.
        let lacks_image = doubts.values().any(|doubt| doubt.keys.is_none());
        must_repeat = affects_all || must_retry || lacks_image;
    }
}

/// Finds the bridge ports of `containers`, whether Docker or `weave attach` has created them.
fn connections<'a>(deps: &Dependencies, containers: &'a [Arc<Container>]) -> Connections<'a> {
    let mut attached = BTreeMap::<_, Vec<_>>::new();
    let attachments = deps.attachments.endpoints().borrow().clone();
    for (endpoint, attachment) in &attachments {
        let endpoints = attached.entry(attachment.owner()).or_default();
        endpoints.push(endpoint.as_str());
    }

    let ports = deps.networks.ports();
    let ports = ports.borrow();
    let mut connections = Connections::new();
    for container in containers {
        let mut endpoints = attached.remove(container.id.as_str()).unwrap_or_default();
        endpoints.extend(
            container
                .attachments
                .iter()
                .map(|one| one.endpoint_id.as_str()),
        );

        for endpoint in endpoints {
            if let Some((endpoint, port)) = ports.get_key_value(endpoint) {
                let connection = connections.entry(container.id.as_str()).or_default();
                connection.has_option |= port.access.allow.is_some();
                connection.endpoints.push(endpoint.clone());
            }
        }
    }
    connections
}

/// Publishes the ways around network policy, once Docker's networks are known.
fn report_gaps(deps: &Dependencies, containers: &[Arc<Container>], connections: &Connections<'_>) {
    let Some(networks) = deps.docker.networks.borrow().clone() else {
        return;
    };

    let attachments = containers.iter().flat_map(|c| &c.attachments);
    let mut own_networks: BTreeSet<_> = attachments.map(|a| a.network_id.as_str()).collect();
    own_networks.retain(|id| {
        id.parse()
            .is_ok_and(|id| deps.networks.access(&id).is_some())
    });

    let connected = connections.iter().map(|(id, c)| (*id, c.has_option));
    let host = Host {
        containers,
        networks: &networks,
        own_networks,
        connected: connected.collect(),
    };

    // Docker's list of containers omits their capabilities.
    if host.has_policy() {
        let listed = containers.iter().filter(|one| one.detail.is_none());
        let queries = listed.map(|one| Query::Container(one.id.clone()));
        deps.docker.request(queries.collect());
    }

    let gaps = host.find_gaps();
    deps.warnings.note("policy gaps", gaps.warning());
    deps.policy.set_gaps(gaps.all);
}

/// Returns the addresses that Docker and `weave attach` have given to each container, by its ID.
fn current_addresses<'a>(
    deps: &Dependencies,
    containers: &'a [Arc<Container>],
) -> BTreeMap<&'a str, Vec<IpAddr>> {
    let mut current = BTreeMap::new();
    for container in containers {
        let mut addresses = Vec::new();
        for endpoint in &container.attachments {
            addresses.extend(endpoint.addresses());
        }
        current.insert(container.id.as_str(), addresses);
    }

    for attachment in deps.attachments.endpoints().borrow().values() {
        if let Some(addresses) = current.get_mut(attachment.owner()) {
            addresses.push(attachment.address);
        }
    }
    current
}

/// Tells policy which addresses each connected container has on its other networks.
fn report_addresses(
    deps: &Dependencies,
    assigned: &AssignedAddresses,
    connections: &Connections<'_>,
) {
    // Docker does not list a container's address on this network, so its subnets stand in.
    let mut gwbridge = Vec::new();
    for network in deps.docker.networks.borrow().iter().flatten() {
        if network.name == GWBRIDGE {
            gwbridge.extend(network.subnets());
        }
    }

    let mut by_endpoint = BTreeMap::new();
    for (container, connection) in connections {
        let mut addresses = gwbridge.clone();
        addresses.extend(assigned.of(container).iter().copied().map(IpNet::from));
        for endpoint in &connection.endpoints {
            by_endpoint.insert(endpoint.clone(), addresses.clone());
        }
    }
    deps.policy.set_assigned_addresses(by_endpoint);
}

/// Passes the workloads of the changed containers to policy, updates their `doubts`, and warns about
/// all of those. Returns whether Docker has answered all questions.
async fn identify(
    deps: &Dependencies,
    changes: &ContainerChanges,
    connections: &Connections<'_>,
    doubts: &mut BTreeMap<String, Doubt>,
) -> bool {
    let mut is_complete = true;
    let mut workloads = BTreeMap::new();

    doubts.retain(|id, _| !changes.contains_key(id));
    for container in changes.values().flatten() {
        let Some(connection) = connections.get(container.id.as_str()) else {
            continue;
        };
        let Container { name, labels, .. } = &**container;

        let lookup = deps.workloads.resolve(labels, &container.image);
        let labels = match lookup.await {
            Ok(labels) => labels,
            Err(error) => {
                debug!(%error, container = name, "failed to inspect the image; retrying");
                is_complete = false;
                continue;
            }
        };

        let ignored = || Workload::ignored_labels(&labels, connection.has_option);
        let keys = labels.is_image_known().then(ignored);
        if keys.as_ref().is_none_or(|keys| !keys.is_empty()) {
            let doubt = Doubt {
                container: name.clone(),
                keys,
            };
            doubts.insert(container.id.clone(), doubt);
        }

        if labels.is_image_known()
            && let Ok(request) = Request::new(name, &labels)
        {
            for endpoint in &connection.endpoints {
                deps.gateways.verify_grants(endpoint, &request);
            }
        }

        let workload = Workload::new(name, &labels);
        for endpoint in &connection.endpoints {
            workloads.insert(endpoint.clone(), workload.clone());
        }
    }

    if !workloads.is_empty() {
        deps.policy.identify(&workloads);
    }
    report_doubts(&deps.warnings, doubts);
    is_complete
}

fn report_doubts(warnings: &Warnings, doubts: &BTreeMap<String, Doubt>) {
    let mut without_image = Vec::new();
    let mut ignored = Vec::new();
    for Doubt { container, keys } in doubts.values() {
        if keys.is_none() {
            without_image.push(container.as_str());
        }
        for key in keys.iter().flatten() {
            ignored.push(format!("{key} on container {container}"));
        }
    }

    warnings.note("removed images", removed_images(&without_image));
    warnings.note("inherited labels", inherited_labels(&ignored));
}

fn removed_images(containers: &[&str]) -> Option<Warning> {
    if containers.is_empty() {
        return None;
    }

    let message = format!(
        "the image of container {} was removed or is unreadable, so network policy treats all \
         labels as inherited: they name no project, grant nothing and cannot enable audit mode",
        containers.join(", ")
    );
    Some(Warning::new(message, "recreate the container"))
}

fn inherited_labels(labels: &[String]) -> Option<Warning> {
    if labels.is_empty() {
        return None;
    }

    let message = format!(
        "network policy ignores the label {}, because the image has the same value and must not \
         grant access",
        labels.join(", ")
    );
    let remedy = "remove the label from the image, or give the container another value; to \
                  confirm the image's, write `yes` for `true`, or end a list with a comma";
    Some(Warning::new(message, remedy))
}
