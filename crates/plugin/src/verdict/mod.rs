//! Decides whether a container may start. Sans-IO.
//!
//! The driver, the status and `weave launch` each gather the [`Facts`], and all call [`judge`].
//!
//! The invariant is that a missing fact never opens anything: if a container passes although a fact
//! is unknown, it also passes whatever that fact turns out to be. There are two exceptions, which the
//! status reports afterwards. A worker cannot ask about a swarm network before Docker connects it, and
//! the Engine is assumed not to have been downgraded since a container's last start.

mod outbound;
mod ports;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use thiserror::Error;
use weave_common::labels::{ContainerLabels, LabelMap};
use weave_common::types::parse_bool;
use weave_docker::engine::Network;
use weave_docker::engine::dockerd::Defaults;
use weave_docker::ports::PortMapping;
use weave_docker::task_store::Task;
use weave_gateway::Request;
use weave_labels::keys::{self, TRUSTED, UnknownKey};
use weave_labels::service_labels;
use weave_network::NetworkSpec;
use weave_policy::{ALLOW, AUDIT};

use super::bridge_options::HOST_BINDING;

/// The remedy for missing facts. Docker stores it with the container, where
/// [`repeated_starts`](super::repeated_starts) finds it.
pub(crate) const TRY_AGAIN: &str = "see `weave status`, and try again";

/// A fact, or the reason why it is unknown.
pub type Known<T> = Result<T, String>;

/// All that the verdict on one container depends on.
#[derive(Debug, Clone)]
pub struct Facts<'a> {
    /// The container's name.
    pub name: &'a str,
    /// Its labels, resolved against its image.
    pub labels: &'a ContainerLabels,
    /// Its swarm task, if it has one.
    pub task: Option<&'a Task>,
    /// Whether its service has always had an inbound policy that is enforced.
    pub is_protected_by_service: bool,
    /// Whether it is running, and only gets a further network.
    pub is_running: bool,
    /// Whether it has run before.
    pub has_started: bool,
    /// Its networks. If it is running, only the further one.
    pub networks: Vec<Attachment>,
    /// The ports that Docker is to publish.
    pub ports: &'a BTreeSet<PortMapping>,
    /// What else it was created with.
    pub options: Known<RunOptions<'a>>,

    /// The configuration that dockerd has loaded.
    pub defaults: &'a Known<Defaults>,
    /// The bridge that carries the ports of `-p`.
    pub gwbridge: Gwbridge,
    /// The Engine's version.
    pub engine: Known<String>,
    /// Whether the daemon intercepts DNS queries.
    pub has_dns: bool,
}

/// The options of `docker run` that matter to outbound policy.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunOptions<'a> {
    /// Whether the container has `--privileged`, `NET_ADMIN` or `SYS_ADMIN`.
    pub is_privileged: bool,
    /// The values of `--dns`.
    pub name_servers: &'a [IpAddr],
    /// The values of `--add-host`.
    pub extra_hosts: &'a [String],
}

/// What is known about `docker_gwbridge`.
#[derive(Debug, Clone)]
pub struct Gwbridge {
    /// Whether it exists, and has an IPv6 subnet.
    pub has_ipv6: bool,
    /// Its default address for published ports.
    pub binding: Known<Option<String>>,
}

/// One of a container's networks.
#[derive(Debug, Clone)]
pub struct Attachment {
    /// The name or ID by which the container refers to it.
    pub name: String,
    /// `None` if Docker does not have it yet, as with a swarm network on a worker.
    pub definition: Known<Option<Definition>>,
}

/// The properties of a network.
#[derive(Debug, Clone)]
pub struct Definition {
    driver: Driver,
    is_internal: bool,
    is_local: bool,
    subnets: Vec<IpNet>,
    /// Its default address for published ports.
    binding: Known<Option<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Driver {
    Ours,
    /// Swarm's network for published ports.
    Ingress,
    Other(String),
}

/// The reason why a container must not start.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{cause}; {remedy}")]
pub struct Refusal {
    /// What the driver objects to.
    pub cause: String,
    /// What to change.
    pub remedy: String,
}

/// Returns what a container gets from its gateways.
///
/// # Errors
/// Fails if a label is wrong, or if the container would or might be less protected than it expects.
pub fn judge(facts: &Facts<'_>) -> Result<Request, Refusal> {
    let labels = facts.labels;
    keys::check_container(labels)?;
    if let Some(task) = facts.task {
        judge_service(&task.service, &task.service_labels, |key| labels.any(key))?;
    }
    let mut request = Request::new(facts.name, labels)
        .map_err(|error| Refusal::new(error, "recreate it with a correct label"))?;

    check_inbound(facts)?;
    if let Some(restriction) = &mut request.egress {
        outbound::check(facts, restriction)?;
    }
    ports::check(facts)?;
    Ok(request)
}

/// Judges the `labels` of a service. `of_containers` looks up a label of its containers.
///
/// # Errors
/// Fails if one of them has an effect only on containers.
pub fn judge_service<'a>(
    name: &str,
    labels: &LabelMap,
    of_containers: impl Fn(&str) -> Option<&'a str>,
) -> Result<(), Refusal> {
    service_labels::check_keys(labels, of_containers).map_err(|UnknownKey { key, hint, .. }| {
        let cause = format!("the label {key} has no effect on service {name}");
        Refusal::new(cause, hint)
    })
}

/// Returns whether the user has accepted the ways around a container's policy. An image cannot.
pub fn is_trusted(labels: &ContainerLabels) -> bool {
    is_set(labels, TRUSTED)
}

fn is_set(labels: &ContainerLabels, key: &str) -> bool {
    labels.own(key).map(parse_bool) == Some(Ok(true))
}

/// Policy filters at our bridge ports, so it never sees what arrives through another interface.
fn check_inbound(facts: &Facts<'_>) -> Result<(), Refusal> {
    let labels = facts.labels;
    let is_protected = labels.own(ALLOW).is_some() || facts.is_protected_by_service;
    if !is_protected || is_set(labels, AUDIT) || is_trusted(labels) {
        return Ok(());
    }

    for Attachment { name, definition } in &facts.networks {
        let definition = definition.as_ref().map_err(|cause| {
            Refusal::unknown(format!(
                "cannot enforce the label {ALLOW}: cannot inspect the network {name}: {cause}"
            ))
        })?;

        // Docker admits only the published ports on the ingress network, and those are explicit.
        if let Some(Driver::Other(driver)) = definition.as_ref().map(|one| &one.driver)
            && driver != "null"
        {
            return Err(Refusal::new(
                format!(
                    "cannot enforce the label {ALLOW}: the container is also on the {driver} \
                     network {name}, where everyone can connect to it"
                ),
                format!(
                    "put it only on Weave Net networks, or accept that with the label {TRUSTED}=true"
                ),
            ));
        }
    }
    Ok(())
}

impl Facts<'_> {
    /// Returns the networks whose definitions are known.
    fn definitions(&self) -> impl Iterator<Item = &Definition> {
        let networks = self.networks.iter();
        networks.filter_map(|one| one.definition.as_ref().ok()?.as_ref())
    }
}

impl Definition {
    /// Describes a network as Docker has reported it.
    pub fn of_docker(network: &Network, is_ours: bool) -> Self {
        let driver = if network.ingress {
            Driver::Ingress
        } else if is_ours {
            Driver::Ours
        } else {
            Driver::Other(network.driver.clone())
        };
        Self {
            driver,
            is_internal: network.internal,
            is_local: network.scope == "local",
            subnets: network.subnets().collect(),
            binding: Ok(binding(network)),
        }
    }

    /// Describes one of our networks without Docker's help, which is lacking for this `reason`.
    pub(crate) fn of_spec(spec: &NetworkSpec, reason: &str) -> Self {
        Self {
            driver: Driver::Ours,
            is_internal: spec.options.internal,
            is_local: !spec.segment().is_swarm(),
            subnets: spec.subnets().collect(),
            binding: Err(reason.to_owned()),
        }
    }
}

/// Returns a network's default address for published ports.
pub(crate) fn binding(network: &Network) -> Option<String> {
    network.options.get(HOST_BINDING).cloned()
}

pub(crate) fn has_ipv6(subnets: impl IntoIterator<Item = IpNet>) -> bool {
    subnets.into_iter().any(|subnet| subnet.addr().is_ipv6())
}

impl Refusal {
    /// Returns a refusal that only a change by the user can end.
    pub fn new(cause: impl ToString, remedy: impl ToString) -> Self {
        Self {
            cause: cause.to_string(),
            remedy: remedy.to_string(),
        }
    }

    /// Returns a refusal for lack of a fact.
    pub(crate) fn unknown(cause: impl ToString) -> Self {
        Self::new(cause, TRY_AGAIN)
    }

    /// Returns whether the container may pass once more is known.
    pub(crate) fn lacks_facts(&self) -> bool {
        self.remedy == TRY_AGAIN
    }
}

impl From<UnknownKey> for Refusal {
    fn from(UnknownKey { place, key, hint }: UnknownKey) -> Self {
        Self::new(format!("unknown {place} {key}"), hint)
    }
}
