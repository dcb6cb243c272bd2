//! Checks that outbound policy can be enforced for a starting container.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use thiserror::Error;
use weave_common::labels::ContainerLabels;
use weave_common::types::{NetworkId, parse_bool};
use weave_docker::engine::{Engine, EngineError, parse_version};
use weave_gateway::{MIN_EGRESS_ENGINE, Restriction};
use weave_labels::container_files::StoredContainer;
use weave_labels::keys::TRUSTED;
use weave_labels::workloads::Workloads;
use weave_network::Networks;
use weave_policy::EGRESS;

/// Timeout for each request to Docker. A plugin call has time for several.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The address of Docker's embedded DNS server, which has no effect in `--dns`.
const EMBEDDED_DNS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The reason why a container with the label `works.weave.egress` must not start.
#[derive(Debug, Error)]
#[error("cannot enforce the label works.weave.egress{origin} on container {container}: {obstacle}")]
pub struct Unenforceable {
    container: String,
    /// A remark for the user who has not set the label.
    origin: &'static str,
    obstacle: Obstacle,
}

#[derive(Debug, Error)]
enum Obstacle {
    #[error(
        "its network {0} is not an internal Weave Net network; create all of its networks with \
         this driver and `--internal`, or `internal: true` in Compose"
    )]
    OpenNetwork(String),
    #[error(
        "it has ports that Docker publishes; move those of `-p` or `ports` into the label \
         works.weave.publish"
    )]
    PublishedPorts,
    #[error(
        "it has NET_ADMIN, SYS_ADMIN or --privileged, with which it can get around any filter; \
         remove them, or accept that with the label {TRUSTED}=true (`yes` if its image has `true`)"
    )]
    Privileged,
    #[error(
        "Docker Engine {0} may forward its DNS queries; upgrade to Engine {min} or later",
        min = MIN_EGRESS_ENGINE.0
    )]
    OldEngine(String),
    #[error("it allows names, but weaveDNS is disabled; launch Weave Net without --no-dns")]
    NoDns,
    #[error(
        "the host looks up the listed names, and cannot use the DNS server {0} inside the container \
         or on its network; publish that server's port 53 and set `--dns` or `dns` to the address \
         of its host, or remove that setting"
    )]
    InnerNameServer(IpAddr),
    #[error("cannot read its configuration in Docker's data root: {0}; see `weave status`")]
    Files(#[from] io::Error),
    #[error(
        "cannot tell whether its network {network} is internal: {source}; try again, or connect \
         that network once the container is running"
    )]
    UnknownNetwork {
        network: String,
        source: EngineError,
    },
    #[error("cannot query Docker: {0}; try again")]
    Engine(#[from] EngineError),
}

/// A container that is joining a network.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    /// The container's ID, if Docker's API has reported it.
    pub id: Option<String>,
    pub labels: &'a ContainerLabels,
    pub sandbox: &'a Path,
    pub network: &'a NetworkId,
    /// Whether Docker publishes ports for it.
    pub has_ports: bool,
    /// Whether it is getting back a network that it [lost](super::failed_starts) at its last start.
    pub is_restored: bool,
}

/// The dependencies of the checks on a container with outbound policy.
#[derive(Debug)]
pub(super) struct EgressCheck<'a> {
    pub engine: &'a Engine,
    pub networks: &'a Networks,
    pub workloads: &'a Workloads,
    /// Whether the daemon intercepts DNS queries.
    pub has_dns: bool,
}

impl EgressCheck<'_> {
    /// Fills in the fields of `restriction` that do not come from the container's label.
    ///
    /// # Errors
    /// Fails if the container would have a way out besides its gateways.
    pub(super) async fn prepare(
        &self,
        candidate: Candidate<'_>,
        restriction: &mut Restriction,
    ) -> Result<(), Unenforceable> {
        let container = restriction.identity.name.to_string();
        let labels = candidate.labels;
        let is_inherited = labels.is_image_known() && labels.own(EGRESS).is_none();
        let unenforceable = |obstacle| Unenforceable {
            container: container.clone(),
            origin: if is_inherited {
                " (from the image)"
            } else {
                ""
            },
            obstacle,
        };

        let stored = self
            .workloads
            .stored(candidate.id.clone(), candidate.sandbox)
            .await;
        let stored = stored.map_err(|error| unenforceable(error.into()))?;

        let extra_hosts = self.workloads.extra_hosts(&stored).await;
        restriction.extra_hosts = extra_hosts.map_err(|error| unenforceable(error.into()))?;
        restriction.name_servers = stored.name_servers.clone();
        restriction
            .name_servers
            .retain(|server| *server != EMBEDDED_DNS);
        if let Some(spec) = self.networks.spec(candidate.network) {
            restriction.subnets = spec.subnets().collect();
        }

        let is_trusted = labels.own(TRUSTED).map(parse_bool) == Some(Ok(true));
        restriction.is_privileged = stored.is_privileged && !is_trusted;

        // Docker remembers a network that it has failed to connect a running container to, and
        // reports the container as attached. The status lists a gap instead.
        if !stored.state.is_running() || candidate.is_restored {
            if restriction.is_privileged {
                return Err(unenforceable(Obstacle::Privileged));
            }
            self.check_dns(restriction).map_err(unenforceable)?;
            self.check_confinement(&candidate, &stored)
                .await
                .map_err(unenforceable)?;
        }

        Ok(())
    }

    /// Checks that the daemon can look up the listed names.
    fn check_dns(&self, restriction: &Restriction) -> Result<(), Obstacle> {
        if !restriction.allowlist.needs_dns(&restriction.extra_hosts) {
            return Ok(());
        }
        if !self.has_dns {
            return Err(Obstacle::NoDns);
        }

        // Such a server could be queried only from the container's namespace or link, where the
        // container can forge the answers that open addresses.
        for server in &restriction.name_servers {
            if server.is_loopback() || restriction.subnets.iter().any(|own| own.contains(server)) {
                return Err(Obstacle::InnerNameServer(*server));
            }
        }
        Ok(())
    }

    async fn check_confinement(
        &self,
        candidate: &Candidate<'_>,
        stored: &StoredContainer,
    ) -> Result<(), Obstacle> {
        let engine = self.engine.clone().with_timeout(REQUEST_TIMEOUT);

        // The API is down while dockerd restarts the containers that it has started before.
        if candidate.id.is_some() {
            let version = engine.release().await?;
            if parse_version(&version).is_some_and(|version| version < MIN_EGRESS_ENGINE) {
                return Err(Obstacle::OldEngine(version));
            }
        }

        if candidate.has_ports {
            return Err(Obstacle::PublishedPorts);
        }
        for (name, id) in &stored.networks {
            match id.parse().ok().and_then(|id| self.networks.spec(&id)) {
                Some(spec) if spec.options.internal => {}
                Some(_) => return Err(Obstacle::OpenNetwork(name.clone())),
                None => check_network(&engine, name, candidate.network).await?,
            }
        }
        Ok(())
    }
}

/// Asks Docker about a network that the container has never been on, or that is not one of ours.
async fn check_network(engine: &Engine, name: &str, own: &NetworkId) -> Result<(), Obstacle> {
    let network = engine
        .network(name)
        .await
        .map_err(|source| Obstacle::UnknownNetwork {
            network: name.to_owned(),
            source,
        })?;

    if network.ingress {
        return Err(Obstacle::PublishedPorts);
    }
    // The internal networks of other drivers lead to the host, or to neighbours that we do not guard.
    if !network.internal || network.driver != engine.network(own.as_str()).await?.driver {
        return Err(Obstacle::OpenNetwork(network.name));
    }
    Ok(())
}
