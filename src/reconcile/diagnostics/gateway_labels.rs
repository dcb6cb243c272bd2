//! Warns about containers whose labels for the gateways do not have the intended effect.

use weave_common::labels::ContainerLabels;
use weave_common::port_range::PortRange;
use weave_common::swarm::TaskState;
use weave_common::warnings::{Code, Warning};
use weave_docker::mirror::Container;
use weave_docker::ports::as_label;
use weave_gateway::{BackendStatus, GATEWAY, PUBLISH, PortStatus, Request};
use weave_policy::{ALLOW, Allowlist, EGRESS, Protocol, Traffic};

use super::snapshot::{Labelled, Snapshot};

const HAS_PORTS: &str = "it also has ports that Docker publishes";

pub(super) fn check(snapshot: &Snapshot) -> Vec<Warning> {
    let ineffective = snapshot.labelled.iter().filter_map(ineffective_label);
    ineffective
        .chain(snapshot.labelled.iter().filter_map(withheld_destinations))
        .collect()
}

/// Warns if `none` is enforced in place of a label whose origin is or was in doubt.
fn withheld_destinations(labelled: &Labelled) -> Option<Warning> {
    let labels = &labelled.labels;
    let none = Allowlist::default();
    if *labelled.allowlist.as_ref()? != none || labels.any(EGRESS)?.parse() == Ok(none) {
        return None;
    }

    let (reason, remedy) = match labels.own(EGRESS) {
        Some(_) => ("its image was unknown when it started", "restart it"),
        None => why_inherited(labels),
    };
    let name = &labelled.container.name;
    let message = format!("the label {EGRESS} opens nothing for container {name}: {reason}");
    Some(
        Warning::new(Code::LABEL_INEFFECTIVE, message, remedy)
            .about(name)
            .outage(),
    )
}

/// Returns why a label does not count as the container's own, and the remedy.
fn why_inherited(labels: &ContainerLabels) -> (&'static str, &'static str) {
    if !labels.is_image_known() {
        return (
            "its image was removed or is unreadable",
            "recreate the container",
        );
    }

    let remedy = "give the container another value than the image; to confirm the image's, write \
                  `yes` for `true`, or end a list with a comma";
    ("the image has the same value", remedy)
}

fn ineffective_label(labelled: &Labelled) -> Option<Warning> {
    let name = &labelled.container.name;
    let labels = &labelled.labels;
    let key = if labels.has(EGRESS) && labelled.allowlist.is_none() {
        EGRESS
    } else {
        [PUBLISH, GATEWAY].into_iter().find(|key| labels.has(key))?
    };

    let request = Request::new(name, labels);
    let if_all_own = Request::new(name, &labels.assume_own());

    let (reason, remedy) = match (request, if_all_own) {
        (Err(error), _) => {
            let message = error.to_string();
            let remedy = "correct the label";
            let warning = Warning::new(Code::LABEL_INEFFECTIVE, message, remedy);
            return Some(warning.about(name).outage_if(key == EGRESS));
        }
        (Ok(own), Ok(all))
            if key != EGRESS && (own.ports != all.ports || own.is_routed < all.is_routed) =>
        {
            why_inherited(labels)
        }
        (Ok(own), _) if own.is_routed == Some(true) => obstacle(labelled, key)?,
        (Ok(_), _) => return None,
    };
    let mut remedy = remedy.to_owned();
    if reason == HAS_PORTS
        && let Some(label) = as_label(&labelled.container.host_ports)
    {
        remedy += &format!(", as {label}");
    }

    let is_unpublished = key == PUBLISH && labels.own(PUBLISH).is_some();
    let message = format!("the label {key} has no effect on container {name}: {reason}");
    Some(
        Warning::new(Code::LABEL_INEFFECTIVE, message, remedy)
            .about(name)
            .outage_if(is_unpublished || key == EGRESS),
    )
}

/// Returns why a container that asks for a gateway does not use one, and the remedy.
fn obstacle(labelled: &Labelled, key: &str) -> Option<(&'static str, &'static str)> {
    let Labelled {
        container, routed, ..
    } = labelled;
    if key != EGRESS && routed.values().any(|is_default| *is_default) {
        return None;
    }

    Some(if key != EGRESS && !routed.is_empty() {
        let remedy = "disconnect it from other drivers' networks, make those internal, or give \
                      the Weave Net network a higher `gw-priority`";
        ("another network has its default route", remedy)
    } else if container.namespace_owner().is_some() {
        let remedy = "put the label on the container that owns the namespace";
        ("it uses the network namespace of another container", remedy)
    } else if key == EGRESS && !labelled.has_own_network {
        let remedy = "start it on an internal Weave Net network, and on no other";
        ("it is on no Weave Net network", remedy)
    } else if key != EGRESS && !labelled.has_external_network {
        let remedy = "start it on a Weave Net network that is not internal, or add the label \
                      works.weave.egress=none";
        (
            "it is on no Weave Net network with external connectivity",
            remedy,
        )
    } else if !container.host_ports.is_empty() {
        let remedy = "move the ports of `-p` or `ports` into the label works.weave.publish";
        (HAS_PORTS, remedy)
    } else {
        (
            "its labels were unknown when it started, or it has left the network of its gateway",
            "restart it",
        )
    })
}

/// Finds the ports of local containers that no host accepts, although no other service has them,
/// and those without a ready container.
pub(super) fn closed_ports(snapshot: &Snapshot) -> Vec<Warning> {
    let mut problems = Vec::new();
    for status in &snapshot.ports {
        if !is_open_nowhere(status) && status.backends.iter().any(|b| b.ready && b.reachable) {
            continue;
        }

        let own = status
            .backends
            .iter()
            .filter(|b| Some(b.peer) == snapshot.peer);
        let names: Vec<_> = own.map(|backend| &backend.container).collect();
        let labelled = snapshot.labelled.iter().map(|l| &l.container);
        for container in labelled.filter(|c| names.contains(&&c.name)) {
            if let Some((reason, remedy)) = why_closed(status, container) {
                let message = format!(
                    "port {} of container {} {reason}",
                    status.port, container.name
                );
                let warning = Warning::new(Code::PORT_CLOSED, message, remedy)
                    .about(format!("{} {}", container.name, status.port))
                    .symptom();
                if is_open_nowhere(status) {
                    problems.push(warning.outage());
                } else {
                    problems.push(warning.local());
                }
                break;
            }
        }
    }
    problems
}

/// Finds the ready local containers whose own policy denies every client of a port that they publish.
pub(super) fn denied_ports(snapshot: &Snapshot) -> Vec<Warning> {
    let mut problems = Vec::new();
    for status in &snapshot.ports {
        let ready = || status.backends.iter().filter(|backend| backend.ready);
        let is_denying = |backend| denied_targets(snapshot, status, backend).is_some();
        // The policy of a container on another host is unknown here.
        let is_outage = ready().all(is_denying);

        for backend in ready() {
            let Some(targets) = denied_targets(snapshot, status, backend) else {
                continue;
            };
            let (name, port) = (&backend.container, &status.port);
            let message = format!("policy denies every client of port {port} of container {name}");
            let remedy = format!(
                "give {name} a label {ALLOW} that lists the clients' subnet, or `*:{targets}` for \
                 everybody"
            );
            let warning = Warning::new(Code::PORT_CLOSED, message, remedy);
            let subject = format!("{name} {port} policy");
            problems.push(warning.about(subject).outage_if(is_outage));
        }
    }
    problems
}

/// Returns a local container's ports behind a published one, if its policy opens none to an address.
fn denied_targets(
    snapshot: &Snapshot,
    status: &PortStatus,
    backend: &BackendStatus,
) -> Option<PortRange> {
    if Some(backend.peer) != snapshot.peer {
        return None;
    }
    let mut all = snapshot.labelled.iter();
    let labelled = all.find(|one| one.container.name == backend.container)?;
    let guard = labelled.guards.get(&status.segment)?;

    let port = &status.port;
    let targets = PortRange {
        first: backend.target,
        last: backend.target.saturating_add(port.last - port.first),
        is_udp: port.protocol == Protocol::Udp,
    };
    let is_denied = |target| guard.denies_all_addresses(Traffic::Port(port.protocol, target));
    (targets.first..=targets.last)
        .all(is_denied)
        .then_some(targets)
}

fn is_open_nowhere(status: &PortStatus) -> bool {
    status.open_on.is_empty() && status.taken_by.is_none()
}

fn why_closed(status: &PortStatus, container: &Container) -> Option<(&'static str, String)> {
    if is_open_nowhere(status) {
        let remedy = "check that a host has a matching address, and that WEAVE_PUBLISH_ADDRESSES \
                      includes it";
        return Some(("is open on no host", remedy.to_owned()));
    }

    match container.state {
        TaskState::Unhealthy => Some((
            "has no ready container, because its health check fails",
            "see the check's output with `docker inspect`; only healthy containers get connections"
                .to_owned(),
        )),
        TaskState::Paused => Some((
            "has no ready container, because it is paused",
            format!("run `docker unpause {}`", container.name),
        )),
        _ => None,
    }
}
