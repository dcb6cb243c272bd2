//! Gathers the facts about a running container, to foresee the [`verdict`] on its next
//! start.
//!
//! An upgrade or a further network stops no container, so the refusal would otherwise first show
//! after a reboot.

use std::collections::BTreeSet;

use weave_common::labels::ContainerLabels;
use weave_common::swarm::SWARM_TASK;
use weave_docker::engine::dockerd::Defaults;
use weave_docker::engine::{Network, Service};
use weave_docker::mirror::Container;
use weave_docker::task_store::Tasks;
use weave_labels::keys::{self, Place};
use weave_linux::interfaces::GWBRIDGE;

use super::verdict::{self, Attachment, Definition, Facts, Gwbridge, Known, Refusal, RunOptions};

/// The facts that all containers share.
#[derive(Debug)]
pub struct Host<'a> {
    /// All of Docker's networks.
    pub networks: &'a [Network],
    /// The IDs of those that have one of our drivers.
    pub own_networks: BTreeSet<&'a str>,
    /// Swarm's tasks on this node, as far as they are known.
    pub tasks: &'a Tasks,
    /// The configuration that dockerd has loaded.
    pub defaults: &'a Known<Defaults>,
    /// The Engine's version.
    pub engine: Known<String>,
    /// Whether the daemon intercepts DNS queries.
    pub has_dns: bool,
}

impl Host<'_> {
    /// Returns whether a container is on one of our networks, and so needs the driver to start.
    pub fn is_asked_about(&self, container: &Container) -> bool {
        self.networks_of(container).any(|one| self.is_ours(one))
    }

    /// Judges a container, whose `labels` have been resolved against its image. It passes until it
    /// has been inspected.
    ///
    /// # Errors
    /// Fails if the driver would refuse to connect it.
    pub fn check(&self, container: &Container, labels: &ContainerLabels) -> Result<(), Refusal> {
        let Some(detail) = &container.detail else {
            return Ok(());
        };
        if !self.is_asked_about(container) {
            return Ok(());
        }

        // The driver checks these in the calls that precede `Join`.
        keys::check(Place::EndpointOption, &detail.endpoint_options)?;
        let mut networks = Vec::new();
        for network in self.networks_of(container) {
            self.check_options(network)?;
            networks.push(Attachment {
                name: network.name.clone(),
                definition: Ok(Some(Definition::of_docker(network, self.is_ours(network)))),
            });
        }

        let gwbridge = self.networks.iter().find(|one| one.name == GWBRIDGE);
        let facts = Facts {
            name: &container.name,
            labels,
            task: labels.any(SWARM_TASK).and_then(|id| self.tasks.get(id)),
            // Swarm gives a task's successor the networks of its service.
            is_protected_by_service: false,
            is_running: false,
            has_started: true,
            networks,
            ports: &detail.requested_ports,
            options: Ok(RunOptions {
                is_privileged: detail.is_privileged,
                name_servers: &detail.nameservers,
                extra_hosts: &detail.extra_hosts,
            }),
            defaults: self.defaults,
            gwbridge: Gwbridge {
                has_ipv6: verdict::has_ipv6(gwbridge.into_iter().flat_map(Network::subnets)),
                binding: Ok(gwbridge.and_then(verdict::binding)),
            },
            engine: self.engine.clone(),
            has_dns: self.has_dns,
        };
        verdict::judge(&facts).map(drop)
    }

    /// Judges the future tasks of a service, whose labels change without replacing the running ones.
    ///
    /// # Errors
    /// Fails if the driver would refuse to connect them.
    pub fn check_service(&self, service: &Service) -> Result<(), Refusal> {
        let spec = &service.spec;
        let template = &spec.task_template;
        let mut networks = spec.networks.iter().chain(&template.networks);
        if !networks.any(|one| self.own_networks.contains(one.target.as_str())) {
            return Ok(());
        }

        let of_tasks = |key: &str| template.container_spec.labels.get(key).map(String::as_str);
        verdict::judge_service(&spec.name, &spec.labels, of_tasks)
    }

    /// A node creates a swarm network again whenever it gets its first container there.
    fn check_options(&self, network: &Network) -> Result<(), Refusal> {
        if !self.is_ours(network) || network.scope != "swarm" {
            return Ok(());
        }
        keys::check(Place::NetworkOption, network.options.keys()).map_err(|key| {
            Refusal::new(
                format!(
                    "network {} has the unknown option {}",
                    network.name, key.key
                ),
                format!("recreate the network; {}", key.hint),
            )
        })
    }

    fn networks_of(&self, container: &Container) -> impl Iterator<Item = &Network> {
        let attachments = container.attachments.iter();
        attachments
            .filter_map(|joined| self.networks.iter().find(|one| one.id == joined.network_id))
    }

    fn is_ours(&self, network: &Network) -> bool {
        self.own_networks.contains(network.id.as_str())
    }
}
