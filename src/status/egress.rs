//! Lists the containers with outbound policy, and the ways out that it does not cover.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::task::run_blocking;
use weave_common::types::{HOST, NetworkId, SegmentId};
use weave_common::warnings::{Code, Warning};
use weave_docker::mirror::Container;
use weave_policy::{EGRESS, EgressStatus};

use crate::subsystems::Subsystems;

const PRIVILEGED: &str = "it has NET_ADMIN or SYS_ADMIN";

/// Returns the restricted containers, and warnings about the gaps that make their labels pointless.
pub(super) fn status(daemon: &Subsystems) -> (Vec<EgressStatus>, Vec<Warning>) {
    let restricted: BTreeMap<_, _> = daemon
        .gateways
        .restricted()
        .into_iter()
        .map(|e| (e.id.clone(), e))
        .collect();
    if restricted.is_empty() {
        return (Vec::new(), Vec::new());
    }

    let exposed = exposed_segments(daemon);
    let names = daemon.docker.network_names();
    let mut unfiltered = Vec::new();
    for (id, port) in daemon.networks.ports().borrow().iter() {
        if !restricted.contains_key(id)
            && let Some(address) = port.addresses.first()
        {
            unfiltered.push((port.sandbox.clone(), *address));
        }
    }

    let containers = daemon.docker.containers.borrow().clone();
    let mut all = Vec::new();
    let mut warnings = Vec::new();
    for container in containers.running() {
        let own: Vec<_> = container
            .endpoints()
            .filter_map(|(id, _)| restricted.get(&id))
            .collect();
        let Some(first) = own.first() else {
            continue;
        };

        // This includes the interfaces of `weave attach`.
        let mut gaps = open_networks(daemon, container, &names);
        for (_, address) in unfiltered
            .iter()
            .filter(|(sandbox, _)| *sandbox == first.sandbox)
        {
            gaps.push(format!(
                "its interface with the address {address} is not filtered"
            ));
        }
        let mut remedies = Vec::new();
        if !gaps.is_empty() {
            remedies.push("disconnect it from all but internal Weave Net networks");
        }
        if first.restriction.is_privileged {
            gaps.push(PRIVILEGED.to_owned());
            remedies.push("recreate it without --privileged and those capabilities");
        }
        for gap in &gaps {
            let name = &container.name;
            let message = format!("the label {EGRESS} does not confine container {name}: {gap}");
            let warning = Warning::new(Code::POLICY_GAP, message, remedies.join("; "));
            warnings.push(warning.about(name).outage());
        }

        // The user has accepted this gap.
        if container.is_privileged() && !first.restriction.is_privileged {
            gaps.push(PRIVILEGED.to_owned());
        }

        // The host is a neighbour like any other, and its owner has asked for that.
        for host in own.iter().filter_map(|e| exposed.get(&e.segment)).flatten() {
            gaps.push(format!("it reaches {host}, which has exposed its network"));
        }
        all.push(EgressStatus {
            container: container.name.clone(),
            label: first.restriction.allowlist.to_string(),
            gaps,
        });
    }
    (all, warnings)
}

/// Describes the networks that a container has joined while it was running, and that lead out.
fn open_networks(
    daemon: &Subsystems,
    container: &Container,
    names: &BTreeMap<NetworkId, String>,
) -> Vec<String> {
    let mut gaps = Vec::new();
    for attachment in &container.attachments {
        let Ok(id) = attachment.network_id.parse() else {
            continue;
        };
        if !daemon
            .networks
            .spec(&id)
            .is_some_and(|spec| spec.options.internal)
        {
            let name = names.get(&id).unwrap_or(&attachment.network_id);
            gaps.push(format!(
                "its network {name} is not an internal Weave Net network"
            ));
        }
    }
    gaps
}

/// Returns the hosts that have used `weave expose` on each segment.
fn exposed_segments(daemon: &Subsystems) -> BTreeMap<SegmentId, BTreeSet<String>> {
    let mut exposed = BTreeMap::<_, BTreeSet<_>>::new();
    for port in daemon
        .networks
        .ports()
        .borrow()
        .values()
        .filter(|port| port.is_host())
    {
        exposed
            .entry(port.segment.clone())
            .or_default()
            .insert("this host".to_owned());
    }
    for endpoint in run_blocking(|| daemon.networks.remote_endpoints()) {
        if endpoint.container.as_deref() == Some(HOST) {
            exposed
                .entry(endpoint.segment)
                .or_default()
                .insert(endpoint.host);
        }
    }
    exposed
}
