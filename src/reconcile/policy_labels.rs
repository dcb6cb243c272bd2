//! Passes the names and labels of running containers to network policy, and warns about policy
//! labels that have no effect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::context::Context;
use crate::common::types::EndpointId;
use crate::common::warnings::Warning;
use crate::docker::mirror::Container;
use crate::policy::ALLOW;

/// Delay before an image is inspected again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Identifies the containers that could not be identified when they joined, or were renamed since.
pub(super) async fn sync(context: Arc<Context>) {
    let mut running = context.docker.containers.clone();
    let mut attached = context.attachments.endpoints();
    loop {
        let containers: Vec<_> = running.borrow_and_update().running().cloned().collect();
        let mut attachments = BTreeMap::<String, Vec<EndpointId>>::new();
        for (endpoint, attachment) in attached.borrow_and_update().iter() {
            let endpoints = attachments
                .entry(attachment.owner().to_owned())
                .or_default();
            endpoints.push(endpoint.clone());
        }
        let (mut workloads, mut unprotected) = (BTreeMap::new(), Vec::new());
        let mut must_retry = false;
        for container in &containers {
            let Container {
                id,
                name,
                labels,
                image,
                ..
            } = &**container;
            let mut endpoints = attachments.remove(id).unwrap_or_default();
            endpoints.extend(container.endpoints().map(|(endpoint, _)| endpoint));
            let ports = context.networks.ports();
            endpoints.retain(|endpoint| ports.borrow().contains_key(endpoint));
            if endpoints.is_empty() {
                let is_exposed = labels.contains_key(ALLOW) && is_on_a_network(container, &context);
                unprotected.extend(is_exposed.then_some(name.as_str()));
                continue;
            }
            match context.workloads.of_container(name, labels, image).await {
                Ok(workload) => {
                    workloads.extend(endpoints.into_iter().map(|id| (id, workload.clone())))
                }
                Err(error) => {
                    tracing::debug!(%error, container = name, "failed to inspect the image; retrying");
                    must_retry = true;
                }
            }
        }
        context.policy.identify(&workloads);
        let remedy =
            "network policy applies only to Weave Net networks; connect the container to one";
        context.warnings.note(
            "unprotected containers",
            ineffective("container", &unprotected, remedy),
        );
        let changed = tokio::select! {
            changed = running.changed() => changed,
            changed = attached.changed() => changed,
            () = sleep(RETRY_DELAY), if must_retry => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Warns about the label on networks and swarm services, where it is easily put by mistake.
pub(super) async fn warn_about_misplaced(context: Arc<Context>) {
    let mut networks = context.docker.networks.clone();
    let mut services = context.docker.misplaced_policies.clone();
    loop {
        let on_networks = {
            let networks = networks.borrow_and_update();
            let labelled = networks
                .iter()
                .flatten()
                .filter(|network| network.labels.contains_key(ALLOW));
            let names: Vec<_> = labelled.map(|network| network.name.as_str()).collect();
            ineffective(
                "network",
                &names,
                "recreate the network with `--opt` instead of `--label`",
            )
        };
        context.warnings.note("labelled networks", on_networks);
        let remedy = "move it from `deploy.labels` to `labels`, or use `--container-label`";
        let on_services = ineffective("service", &services.borrow_and_update(), remedy);
        context.warnings.note("labelled services", on_services);
        let changed = tokio::select! {
            changed = networks.changed() => changed,
            changed = services.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Returns whether a container is on any network but `none`.
fn is_on_a_network(container: &Container, context: &Context) -> bool {
    let networks = context.docker.networks.borrow();
    let none = networks
        .iter()
        .flatten()
        .find(|network| network.driver == "null");
    container
        .attachments
        .iter()
        .any(|attachment| none.is_none_or(|none| none.id != attachment.network_id))
}

fn ineffective(kind: &str, names: &[impl AsRef<str>], remedy: &str) -> Option<Warning> {
    let names: Vec<_> = names.iter().map(AsRef::as_ref).collect();
    let message = format!(
        "the label {ALLOW} has no effect on {kind} {}",
        names.join(", ")
    );
    (!names.is_empty()).then(|| Warning::new(message, remedy))
}
