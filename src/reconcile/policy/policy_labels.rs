//! Passes the names and labels of running containers to network policy, and reports where their
//! labels do not have the intended effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::IpNet;
use weave_common::warnings::{Code, Warning, WarningSource};
use weave_docker::mirror::Query;
use weave_gateway::Request;
use weave_linux::interfaces::GWBRIDGE;
use weave_plugin::verdict::is_trusted;
use weave_policy::Workload;

use super::assigned_addresses::AssignedAddresses;
use super::policy_gaps::Host;
use crate::locals::{ById, Local, changed};
use crate::subsystems::Subsystems;

/// Identifies the containers that could not be identified when they joined, or have another name or
/// policy by now.
pub(super) async fn sync(daemon: Arc<Subsystems>) {
    let mut locals = daemon.locals.subscribe();
    let mut networks = daemon.docker.networks.clone();
    let mut assigned = AssignedAddresses::default();
    let mut previous = Arc::default();
    let gaps = daemon.warnings.source("");
    let ignored = daemon.warnings.source("");

    loop {
        let current = locals.borrow_and_update().clone();
        if let Some(current) = current {
            report_gaps(&daemon, &current, &gaps);
            report_addresses(&daemon, &current, &mut assigned);
            identify(&daemon, &current, &previous);
            ignored.replace(ignored_labels(&current));
            previous = current;
        }

        tokio::select! {
            Ok(()) = locals.changed() => {}
            Ok(()) = networks.changed() => {}
            else => return,
        }
    }
}

/// Returns whether any network of a container has the option that lists the allowed sources.
fn has_option(local: &Local) -> bool {
    let mut ports = local.endpoints.values();
    ports.any(|port| port.access.allow.is_some())
}

/// Returns whether a container's service has the label that lists the allowed sources.
fn has_service_label(local: &Local) -> bool {
    let service = local.service.as_ref();
    service.is_some_and(|policy| policy.allow.is_some())
}

/// Publishes the ways around network policy, once Docker's networks are known.
fn report_gaps(daemon: &Subsystems, locals: &ById, source: &WarningSource) {
    let Some(networks) = daemon.docker.networks.borrow().clone() else {
        return;
    };

    let containers = Vec::from_iter(locals.values().map(|one| Arc::clone(&one.container)));
    let attachments = containers.iter().flat_map(|c| &c.attachments);
    let mut own_networks: BTreeSet<_> = attachments.map(|a| a.network_id.as_str()).collect();
    own_networks.retain(|id| {
        id.parse()
            .is_ok_and(|id| daemon.networks.access(&id).is_some())
    });

    let connected = locals.iter().filter(|(_, one)| !one.endpoints.is_empty());
    let labelled = locals.iter().filter(|(_, one)| has_service_label(one));
    let trusted = locals
        .iter()
        .filter(|(_, one)| one.labels.as_ref().is_some_and(is_trusted));
    let host = Host {
        containers: &containers,
        networks: &networks,
        own_networks,
        connected: connected
            .map(|(id, one)| (&**id, has_option(one)))
            .collect(),
        labelled_by_service: labelled.map(|(id, _)| &**id).collect(),
        trusted: trusted.map(|(id, _)| &**id).collect(),
    };

    // Docker's list of containers omits their capabilities.
    if host.has_policy() {
        let listed = containers.iter().filter(|one| one.detail.is_none());
        let queries = listed.map(|one| Query::Container(one.id.clone()));
        daemon.docker.request(queries.collect());
    }

    let gaps = host.find_gaps();
    source.replace(gaps.warnings);
    daemon.policy.set_gaps(gaps.all);
}

/// Tells policy which addresses each connected container has on its other networks.
fn report_addresses(daemon: &Subsystems, locals: &ById, assigned: &mut AssignedAddresses) {
    let mut current = BTreeMap::new();
    for (id, local) in locals {
        let attachments = local.container.attachments.iter();
        let mut addresses = BTreeSet::from_iter(attachments.flat_map(|one| one.addresses()));
        addresses.extend(local.endpoints.values().flat_map(|port| &port.addresses));
        current.insert(id.as_str(), Vec::from_iter(addresses));
    }
    assigned.update(current);

    // Docker does not list a container's address on this network, so its subnets stand in.
    let mut gwbridge = Vec::new();
    for network in daemon.docker.networks.borrow().iter().flatten() {
        if network.name == GWBRIDGE {
            gwbridge.extend(network.subnets());
        }
    }

    let mut by_endpoint = BTreeMap::new();
    for (container, local) in locals {
        let mut addresses = gwbridge.clone();
        addresses.extend(assigned.of(container).iter().copied().map(IpNet::from));
        for endpoint in local.endpoints.keys() {
            by_endpoint.insert(endpoint.clone(), addresses.clone());
        }
    }
    daemon.policy.set_assigned_addresses(by_endpoint);
}

/// Passes the workloads of the changed containers to policy.
fn identify(daemon: &Subsystems, locals: &ById, previous: &ById) {
    let mut workloads = BTreeMap::new();
    for local in changed(locals, previous) {
        let (Some(labels), Some(service)) = (&local.labels, &local.service) else {
            continue;
        };

        let name = &local.container.name;
        for endpoint in local.endpoints.keys() {
            if labels.is_image_known()
                && let Ok(request) = Request::new(name, labels)
            {
                daemon.gateways.verify_grants(endpoint, &request);
            }
            let workload = Workload::new(name, labels).with_service(service);
            workloads.insert(endpoint.clone(), workload);
        }
    }

    if !workloads.is_empty() {
        daemon.policy.identify(&workloads);
    }
}

/// Warns about the labels that policy must disregard.
fn ignored_labels(locals: &ById) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for local in locals.values().filter(|one| !one.endpoints.is_empty()) {
        let name = &local.container.name;
        match &local.labels {
            Some(labels) if labels.is_image_known() => {
                let has_other_rules = has_option(local) || has_service_label(local);
                for key in Workload::ignored_labels(labels, has_other_rules) {
                    warnings.push(inherited_label(name, key));
                }
            }
            Some(_) => warnings.push(removed_image(name)),
            None => {}
        }
    }
    warnings
}

fn removed_image(container: &str) -> Warning {
    let message = format!(
        "the image of container {container} was removed or is unreadable, so network policy treats \
         all labels as inherited: they name no project, grant nothing and cannot enable audit mode"
    );
    Warning::new(Code::POLICY_LABELS, message, "recreate the container").about(container)
}

fn inherited_label(container: &str, key: &str) -> Warning {
    let message = format!(
        "network policy ignores the label {key} on container {container}, because the image has \
         the same value and must not grant access"
    );
    let remedy = "remove the label from the image, or give the container another value; to \
                  confirm the image's, write `yes` for `true`, or end a list with a comma";
    Warning::new(Code::POLICY_LABELS, message, remedy).about(container)
}
