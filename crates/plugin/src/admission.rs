//! Gathers the facts about a joining container, for the [`verdict`].
//!
//! Docker's API is asked only if its files and our own networks do not suffice. It does not respond
//! while dockerd restarts its containers.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use weave_common::task::blocking;
use weave_common::types::NetworkId;
use weave_docker::engine::dockerd::Defaults;
use weave_docker::engine::{Engine, Network, found};
use weave_docker::ports::PortMapping;
use weave_gateway::Request;
use weave_labels::workloads::Joining;
use weave_linux::interfaces::GWBRIDGE;
use weave_network::{NetworkSpec, VNI_OPTION};
use weave_policy::EGRESS;

use super::calls::Drivers;
use super::gwbridge::bridge_subnets;
use super::verdict::{self, Attachment, Definition, Facts, Gwbridge, Known, Refusal, RunOptions};

/// Timeout for the requests to Docker, which are concurrent.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the facts that only Docker's API has are unknown at first.
const NOT_RESPONDING: &str = "Docker does not respond yet";

impl Drivers {
    /// Judges a container that is joining `network` with these `ports`.
    pub(super) async fn judge(
        &self,
        joining: &Joining,
        network: &NetworkId,
        ports: &BTreeSet<PortMapping>,
        defaults: &Known<Defaults>,
    ) -> Result<Request, Refusal> {
        let is_running = joining.is_running && !self.failed_starts.is_restoring(&joining.id);
        let references = references(joining, network, is_running);
        let options = joining.stored.as_ref().map(|stored| RunOptions {
            is_privileged: stored.is_privileged,
            name_servers: &stored.name_servers,
            extra_hosts: &stored.extra_hosts,
        });
        let mut facts = Facts {
            name: &joining.name,
            labels: &joining.labels,
            task: joining.task.as_ref(),
            is_protected_by_service: joining.service.is_strict,
            is_running,
            has_started: (joining.stored.as_ref()).is_ok_and(|one| one.state.has_started()),
            networks: Vec::new(),
            ports,
            options: options.map_err(ToString::to_string),
            defaults,
            gwbridge: Gwbridge {
                has_ipv6: !ports.is_empty() && verdict::has_ipv6(blocking(bridge_subnets).await),
                binding: Err(NOT_RESPONDING.to_owned()),
            },
            engine: Err(NOT_RESPONDING.to_owned()),
            has_dns: self.interceptor.is_some(),
        };
        for (name, id) in &references {
            let definition = self.own_definition(id, NOT_RESPONDING.to_owned());
            let name = name.clone();
            facts.networks.push(Attachment { name, definition });
        }

        // A refusal should name the networks, and outbound policy depends on the Engine's version.
        let verdict = verdict::judge(&facts);
        let is_settled = verdict.is_ok() && !joining.labels.has(EGRESS);
        if is_settled || !self.workloads.is_connected() {
            return verdict;
        }
        self.ask_docker(&mut facts, network, &references).await;
        verdict::judge(&facts)
    }

    async fn ask_docker(
        &self,
        facts: &mut Facts<'_>,
        joined: &NetworkId,
        references: &[(String, String)],
    ) {
        let engine = self.engine.clone().with_timeout(REQUEST_TIMEOUT);
        let lookups = references.iter().map(|(name, id)| {
            // Docker looks for a name among the swarm's networks too, which needs a quorum.
            let is_current = self.spec(id).is_some();
            inspect(&engine, if is_current { id } else { name })
        });
        let gwbridge = async {
            if facts.ports.is_empty() {
                return Ok(None);
            }
            inspect(&engine, GWBRIDGE).await
        };
        let (networks, gwbridge, version) =
            tokio::join!(join_all(lookups), gwbridge, engine.release());

        facts.engine = version.map_err(|error| error.to_string());
        facts.gwbridge.binding = gwbridge.map(|bridge| bridge.as_ref().and_then(verdict::binding));

        let mut definitions = networks.iter().flatten().flatten();
        let our_driver = definitions.find(|one| one.id == joined.as_str());
        let is_ours = |network: &Network| {
            self.spec(&network.id).is_some()
                || network.options.contains_key(VNI_OPTION)
                || our_driver.is_some_and(|own| own.driver == network.driver)
        };
        for (index, network) in networks.iter().enumerate() {
            let attachment = &mut facts.networks[index];
            match network {
                Ok(Some(network)) => {
                    attachment.name.clone_from(&network.name);
                    let definition = Definition::of_docker(network, is_ours(network));
                    attachment.definition = Ok(Some(definition));
                }
                Ok(None) if attachment.definition.is_ok() => {}
                Ok(None) => attachment.definition = Ok(None),
                Err(cause) => {
                    let (_, id) = &references[index];
                    attachment.definition = self.own_definition(id, cause.clone());
                }
            }
        }
    }

    /// Describes the network with this ID if it is ours. Docker cannot, for this `reason`.
    fn own_definition(&self, id: &str, reason: String) -> Known<Option<Definition>> {
        match self.spec(id) {
            Some(spec) => Ok(Some(Definition::of_spec(&spec, &reason))),
            None => Err(reason),
        }
    }

    fn spec(&self, id: &str) -> Option<NetworkSpec> {
        self.networks.spec(&id.parse().ok()?)
    }
}

/// Returns the name and ID of each network to judge. Docker records an ID only once it has connected
/// the network.
fn references(joining: &Joining, network: &NetworkId, is_running: bool) -> Vec<(String, String)> {
    let id = network.as_str().to_owned();
    let mut references = Vec::from_iter(joining.networks.clone());
    match references.as_mut_slice() {
        _ if is_running => references.clear(),
        [(_, only)] if !joining.is_running => only.clone_from(&id),
        _ => {}
    }

    if !references.iter().any(|(_, known)| *known == id) {
        references.push((network.short().to_owned(), id));
    }
    references
}

async fn inspect(engine: &Engine, network: &str) -> Known<Option<Network>> {
    found(engine.network(network).await).map_err(|error| error.to_string())
}
