//! Tells the gateways about Docker's containers and the firewall about its bridges, and warns about
//! containers whose labels `works.weave.publish` and `works.weave.gateway` do not have the intended
//! effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use crate::common::task::blocking;
use crate::common::tick;
use crate::common::types::EndpointId;
use crate::common::warnings::Warning;
use crate::docker::engine::Network;
use crate::docker::mirror::{Container, Containers};
use crate::firewall::tables;
use crate::gateway::{GATEWAY, GATEWAY_LABELS, PUBLISH, PortStatus, Request, Running};
use crate::policy::LabelMap;
use crate::services::TaskState;

/// Interval between checks while any container has a label. A problem is reported once two checks
/// in a row have found it, because one also appears while a container starts or stops.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What is wrong with a container, and the remedy.
type Problem = (String, &'static str);

/// Follows the containers' readiness until shutdown.
pub(super) async fn follow_readiness(context: Arc<Context>) {
    let mut containers = context.docker.containers.clone();
    if containers.wait_for(Containers::is_known).await.is_err() {
        return;
    }

    loop {
        let running = publishers(&containers.borrow_and_update());
        context.gateways.set_running(&running);

        if containers.changed().await.is_err() {
            return;
        }
    }
}

/// Follows Docker's bridge networks until shutdown.
pub(super) async fn follow_bridges(context: Arc<Context>) {
    let mut networks = context.docker.networks.clone();
    loop {
        let bridges = networks.borrow_and_update().as_deref().map(bridges);
        if let Some(bridges) = bridges {
            blocking(|| tables::update_ingress(|ingress| ingress.docker_bridges = bridges)).await;
        }

        if networks.changed().await.is_err() {
            return;
        }
    }
}

/// Maintains the warning until shutdown.
pub(super) async fn watch_labels(context: Arc<Context>) {
    let mut containers = context.docker.containers.clone();
    let mut previous = BTreeSet::new();
    loop {
        let labelled = with_labels(&containers.borrow_and_update());
        let mut problems = BTreeSet::new();
        for container in &labelled {
            problems.extend(check(&context, container).await);
        }
        problems.extend(closed_ports(&context, &labelled));

        let lasting: Vec<_> = problems.intersection(&previous).collect();
        context.warnings.note("gateway labels", warning(&lasting));
        previous = problems;

        if !labelled.is_empty() {
            tick::sleep(CHECK_INTERVAL).await;
        } else if containers.changed().await.is_err() {
            return;
        }
    }
}

fn publishers(containers: &Containers) -> BTreeMap<EndpointId, Running> {
    let mut running = BTreeMap::new();
    for container in containers.running() {
        if !container.labels.contains_key(PUBLISH) || containers.is_stopping(container) {
            continue;
        }

        let is_ready = match container.state {
            TaskState::Starting => None,
            state => Some(state == TaskState::Ready),
        };
        for (endpoint, _) in container.endpoints() {
            let name = container.name.clone();
            running.insert(endpoint, Running { name, is_ready });
        }
    }
    running
}

fn bridges(networks: &[Network]) -> BTreeSet<String> {
    let bridges = networks.iter().filter(|network| network.driver == "bridge");
    let names = bridges.map(Network::bridge_name);
    names.filter(|name| name.len() < libc::IFNAMSIZ).collect()
}

fn with_labels(containers: &Containers) -> Vec<Arc<Container>> {
    let has_label = |labels: &LabelMap| GATEWAY_LABELS.iter().any(|key| labels.contains_key(*key));
    let running = containers.running().filter(|c| !containers.is_stopping(c));
    running.filter(|c| has_label(&c.labels)).cloned().collect()
}

async fn check(context: &Context, container: &Container) -> Option<Problem> {
    let Container { name, labels, .. } = container;
    let key = if labels.contains_key(PUBLISH) {
        PUBLISH
    } else {
        GATEWAY
    };

    let image = context.workloads.image_labels(labels, &container.image);
    let image = image.await.ok()?;
    let request = Request::new(name, labels, image.as_ref().unwrap_or(labels));
    let without_image = Request::new(name, labels, &LabelMap::new());

    let (reason, remedy) = match (request, without_image) {
        (Err(error), _) => return Some((error.to_string(), "correct the label")),
        (Ok(own), Ok(all)) if own.ports != all.ports || own.is_routed < all.is_routed => {
            if image.is_none() {
                ("its image has been removed", "recreate the container")
            } else {
                let remedy = "give the container another value than the image; to confirm the \
                              image's, write `yes` for `true`, or end a list with a comma";
                ("the image has the same value", remedy)
            }
        }
        (Ok(own), _) if own.is_routed == Some(true) => obstacle(context, container)?,
        (Ok(_), _) => return None,
    };
    let message = format!("the label {key} has no effect on container {name}: {reason}");
    Some((message, remedy))
}

/// Returns why a container that asks for a gateway does not use one, and the remedy.
fn obstacle(context: &Context, container: &Container) -> Option<(&'static str, &'static str)> {
    let mut is_routed = false;
    let mut is_on_our_network = false;
    for (endpoint, attachment) in container.endpoints() {
        match context.gateways.has_default_route(&endpoint) {
            Some(true) => return None,
            Some(false) => is_routed = true,
            None => {}
        }

        let network = attachment.network_id.parse().ok();
        let spec = network.and_then(|network| context.networks.spec(&network));
        is_on_our_network |= spec.is_some_and(|spec| !spec.options.internal);
    }

    Some(if is_routed {
        let remedy = "disconnect it from other drivers' networks, make those internal, or give \
                      the Weave Net network a higher `gw-priority`";
        ("another network has its default route", remedy)
    } else if container.namespace_owner().is_some() {
        let remedy = "put the label on the container that owns the namespace";
        ("it uses the network namespace of another container", remedy)
    } else if !is_on_our_network {
        let remedy = "start it on a Weave Net network that is not internal";
        (
            "it is on no Weave Net network with external connectivity",
            remedy,
        )
    } else if container.publishes_ports {
        let remedy = "move the ports of `-p` or `ports` into the label works.weave.publish";
        ("it also has ports that Docker publishes", remedy)
    } else {
        ("its labels were unknown when it started", "restart it")
    })
}

/// Finds the ports of local containers that no host accepts, although no other service has them,
/// and those without a ready container.
fn closed_ports(context: &Context, labelled: &[Arc<Container>]) -> Vec<Problem> {
    if labelled.is_empty() {
        return Vec::new();
    }

    let mut problems = Vec::new();
    for status in context.gateways.status() {
        let own = status
            .backends
            .iter()
            .filter(|b| b.peer == context.mesh.id());
        let names: Vec<_> = own.map(|backend| &backend.container).collect();
        for container in labelled.iter().filter(|c| names.contains(&&c.name)) {
            if let Some((reason, remedy)) = why_closed(&status, container) {
                let message = format!(
                    "port {} of container {} {reason}",
                    status.port, container.name
                );
                problems.push((message, remedy));
                break;
            }
        }
    }
    problems
}

fn why_closed(status: &PortStatus, container: &Container) -> Option<(&'static str, &'static str)> {
    if status.open_on.is_empty() && status.taken_by.is_none() {
        let remedy = "check that a host has a matching address, that the port is free there, and \
                      that WEAVE_PUBLISH_ADDRESSES includes the address";
        return Some(("is open on no host", remedy));
    }
    if status.backends.iter().any(|b| b.ready && b.reachable) {
        return None;
    }

    match container.state {
        TaskState::Unhealthy => Some((
            "has no ready container, because its health check fails",
            "see the check's output with `docker inspect`; only healthy containers get connections",
        )),
        TaskState::Paused => Some((
            "has no ready container, because it is paused",
            "run `docker unpause`",
        )),
        _ => None,
    }
}

fn warning(problems: &[&Problem]) -> Option<Warning> {
    if problems.is_empty() {
        return None;
    }
    let messages: Vec<_> = problems.iter().map(|(text, _)| text.as_str()).collect();
    let remedies: BTreeSet<_> = problems.iter().map(|(_, remedy)| *remedy).collect();
    Some(Warning::new(
        messages.join("; "),
        Vec::from_iter(remedies).join("; "),
    ))
}
