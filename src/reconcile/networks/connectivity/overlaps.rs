//! Warns about containers that are connected to networks with overlapping subnets.
//!
//! Docker cannot route to both, so it refuses the second network. Before Engine 29, it still
//! keeps that network in the container's configuration, and the container fails at its next start.
//! No event announces the refusal, but the driver has been asked to join the container's sandbox.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::broadcast;
use weave_common::subnet::overlap;
use weave_common::tick;
use weave_common::warnings::{Code, Warning};
use weave_docker::engine::{EngineError, Network, NetworkSettings, found};

use super::{Dependencies, is_own};

/// The delay before a check, in which Docker finishes the attempt and further changes are batched.
const DELAY: Duration = Duration::from_secs(2);

/// Maintains the warning until shutdown. `joins` has the sandbox of each `Join` call.
pub(in crate::reconcile::networks) async fn watch(
    deps: Dependencies,
    mut joins: broadcast::Receiver<PathBuf>,
) {
    let mut networks = deps.docker.networks.clone();
    let mut containers = deps.docker.containers.clone();
    let source = deps.warnings.source("");
    let mut suspects = Suspects {
        may_have_stopped: true,
        ..Suspects::default()
    };

    while networks.wait_for(Option::is_some).await.is_ok() {
        tick::sleep(DELAY).await;
        while !joins.is_empty() {
            suspects.sandboxes.extend(joins.try_recv());
        }
        containers.mark_unchanged();
        let listed = networks.borrow_and_update().clone().unwrap_or_default();

        match suspects.check(&deps, &listed).await {
            Ok(problems) => source.replace(problems),
            Err(error) => {
                tracing::debug!(%error, "failed to look for containers on overlapping networks");
                continue;
            }
        }

        // Nothing announces that a stopped container has been disconnected.
        if suspects.containers.is_empty() {
            tokio::select! {
                sandbox = joins.recv() => suspects.sandboxes.extend(sandbox),
                Ok(()) = containers.changed() => {}
                Ok(()) = networks.changed() => {}
            }
        }
    }
}

/// The containers that have to be inspected.
#[derive(Debug, Default)]
struct Suspects {
    /// Their IDs.
    containers: BTreeSet<String>,
    /// The sandboxes that have tried to join a network since the last check.
    sandboxes: BTreeSet<PathBuf>,
    /// Whether a container may have failed to start.
    may_have_stopped: bool,
}

impl Suspects {
    /// Describes the affected containers, and forgets the others. Unless some networks overlap, it
    /// asks Docker nothing.
    async fn check(
        &mut self,
        deps: &Dependencies,
        networks: &[Network],
    ) -> Result<Vec<Warning>, EngineError> {
        let plugin = deps.plugin.as_deref();
        if describe_overlap(&Vec::from_iter(networks), plugin).is_none() {
            *self = Self::default();
            return Ok(Vec::new());
        }
        let overlap_of = |settings: &NetworkSettings| {
            let mut connected = Vec::from_iter(networks);
            connected.retain(|network| settings.networks.contains_key(&network.name));
            describe_overlap(&connected, plugin)
        };

        self.add_running(deps, networks);
        if self.may_have_stopped {
            for container in deps.engine.stopped_containers().await? {
                if overlap_of(&container.network_settings).is_some() {
                    self.containers.insert(container.id);
                }
            }
            self.may_have_stopped = false;
        }

        let mut problems = Vec::new();
        for id in self.containers.clone() {
            if let Some(container) = found(deps.engine.container(&id).await)?
                && let Some(overlap) = overlap_of(&container.network_settings)
            {
                let name = container.name.trim_start_matches('/');
                problems.push(warning(name, &overlap));
            } else {
                self.containers.remove(&id);
            }
        }
        Ok(problems)
    }

    /// Adds the running containers that have one of the sandboxes, or are on overlapping networks.
    fn add_running(&mut self, deps: &Dependencies, networks: &[Network]) {
        let containers = deps.docker.containers.borrow().clone();
        for container in containers.running() {
            let detail = container.detail.as_ref();
            let has_joined = detail.is_some_and(|detail| self.sandboxes.remove(&detail.sandbox));

            let mut connected = Vec::new();
            for endpoint in &container.attachments {
                connected.extend(networks.iter().find(|one| one.id == endpoint.network_id));
            }
            if has_joined || describe_overlap(&connected, deps.plugin.as_deref()).is_some() {
                self.containers.insert(container.id.clone());
            }
        }

        self.may_have_stopped |= !self.sandboxes.is_empty();
        self.sandboxes.clear();
    }
}

/// Names two of `networks` whose subnets overlap, and of which at least one is ours.
fn describe_overlap(networks: &[&Network], plugin: Option<&str>) -> Option<String> {
    let mut subnets = Vec::new();
    for network in networks {
        let is_ours = is_own(network, plugin);
        subnets.extend(network.subnets().map(|net| (&network.name, net, is_ours)));
    }
    subnets.sort();

    for (index, (name, subnet, is_ours)) in subnets.iter().enumerate() {
        for (other, other_subnet, is_other_ours) in &subnets[index + 1..] {
            if name != other && (*is_ours || *is_other_ours) && overlap(subnet, other_subnet) {
                return Some(format!("{name} ({subnet}) and {other} ({other_subnet})"));
            }
        }
    }
    None
}

fn warning(container: &str, overlap: &str) -> Warning {
    let message = format!(
        "networks have overlapping subnets: container {container} cannot use both {overlap}"
    );
    let remedy = "recreate one of the networks with another subnet on all hosts, or stop the \
                  container and run `docker network disconnect NETWORK CONTAINER`";
    Warning::new(Code::NETWORK_OVERLAP, message, remedy).about(container)
}
