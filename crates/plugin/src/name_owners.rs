//! Refuses a new container that holds data, if one of its names leads to data on another host.
//!
//! Compose starts a local copy of everything in `depends_on`. Clients would be split between that
//! empty database and the real one.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use thiserror::Error;
use tracing::warn;
use weave_common::labels::keys::REPLICAS;
use weave_common::labels::{COMPOSE_PROJECT, COMPOSE_SERVICE, ContainerLabels};
use weave_common::lookup::short_id;
use weave_common::types::{DnsName, EndpointId, NetworkId, ParseError, parse_bool};
use weave_dns::{DataHolder, Dns, NewContainer};
use weave_docker::engine::{Engine, EngineError};
use weave_labels::container_files::{ContainerFiles, StoredContainer};
use weave_labels::workloads::Workloads;
use weave_mesh::Mesh;
use weave_network::Joined;

/// Timeout for each request to Docker. A plugin call has time for several.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the names of new containers against those of other hosts.
#[derive(Debug, Clone)]
pub struct NameOwners {
    /// Has the claims of all hosts.
    pub dns: Dns,
    /// Has the hosts' nicknames.
    pub mesh: Mesh,
}

/// The reason why a new container must not start.
#[derive(Debug, Error)]
pub enum OwnerError {
    /// Another host serves one of its names.
    #[error(
        "the name {name} already leads to {owner} on {host}, so container {container} ({data}) \
         would split its clients between two sets of data; {remedy}; if they are replicas, give \
         each the label {REPLICAS}=true"
    )]
    Taken {
        /// The name.
        name: String,
        /// The other container, with its data.
        owner: Box<str>,
        /// The nickname of its host.
        host: String,
        /// The new container's name.
        container: String,
        /// Where the new container's data is.
        data: Box<str>,
        /// What to do unless they are replicas.
        remedy: &'static str,
    },
    /// The label is neither true nor false.
    #[error("label {REPLICAS}: {0}")]
    Label(#[from] ParseError),
    /// Docker has not described the container's image or network.
    #[error("cannot check the container's names, because querying Docker failed: {0}; try again")]
    Engine(#[from] EngineError),
}

impl NameOwners {
    /// Checks and reserves the names that a joining container has on one network. Its `id` is looked
    /// up if it is unknown.
    pub(super) async fn admit(
        &self,
        engine: &Engine,
        workloads: &Workloads,
        id: Option<&str>,
        endpoint: &EndpointId,
        joined: &Joined,
    ) -> Result<(), OwnerError> {
        let Some(stored) = new_container(workloads.files(), id, &joined.sandbox).await else {
            return Ok(());
        };

        let mut labels = stored.labels.clone();
        if let Some(value) = stored.labels.any(REPLICAS) {
            parse_bool(value)?;
            labels = workloads.resolve(&stored.labels, &stored.image).await?;
        }
        let holder = data_holder(engine, &stored, &labels).await;
        let Some(holder) = holder.filter(|_| joined.resolves_names) else {
            return Ok(());
        };

        // A hostname with dots outside the domain resolves only on its own host, and the default is
        // unique.
        let id = stored.image.container.clone();
        let mut aliases = aliases_on(engine, &stored, &joined.network).await?;
        let is_in_domain = |name: DnsName| self.dns.qualify(&name).is_ok_and(|full| full == name);
        let is_shared =
            !stored.hostname.contains('.') || stored.hostname.parse().is_ok_and(is_in_domain);
        if is_shared && stored.hostname != short_id(&id) {
            aliases.push(stored.hostname.clone());
        }

        let data = holder.data.clone();
        let admission = self.dns.admit(NewContainer {
            id,
            name: stored.name.clone(),
            aliases,
            endpoint: endpoint.clone(),
            segment: joined.segment.clone(),
            holder,
        });
        admission.map_err(|taken| OwnerError::Taken {
            name: taken.name,
            owner: taken.owner.into(),
            host: self.mesh.status().nicknames().unique(taken.host),
            container: stored.name,
            data: data.into(),
            remedy: if taken.is_reachable {
                "to use that one, leave this one out (in Compose, with `scale: 0` or `--no-deps`); \
                 to replace it, stop it first; if they are unrelated, rename one, or \
                 give it another network"
            } else {
                "that host has just become unreachable, so to replace it, try again in 30 seconds"
            },
        })
    }
}

/// Returns the joining container, unless it has started before. The API does not describe it yet.
async fn new_container(
    files: &ContainerFiles,
    id: Option<&str>,
    sandbox: &Path,
) -> Option<StoredContainer> {
    let stored = match id {
        Some(id) => files.read(id).await,
        None => files.read_sandbox(sandbox).await,
    };
    match stored {
        Ok(stored) => Some(stored).filter(|stored| !stored.state.has_started()),
        // It may have started before, and must then not be refused.
        Err(error) => {
            warn!(%error, "cannot tell whether the container holds data");
            None
        }
    }
}

/// Describes a container that holds data and is not a swarm task. `labels` are its resolved ones.
pub async fn data_holder(
    engine: &Engine,
    stored: &StoredContainer,
    labels: &ContainerLabels,
) -> Option<DataHolder> {
    if labels.is_task(&stored.name) {
        return None;
    }
    let data = stored.mounts.describe(engine, &stored.image).await?;

    // A replica must not lose its names because its image has been removed.
    let replicas = if labels.is_image_known() {
        labels.own(REPLICAS)
    } else {
        labels.any(REPLICAS)
    };
    let service = labels.any(COMPOSE_PROJECT).zip(labels.any(COMPOSE_SERVICE));
    let service = service.filter(|_| stored.networks.len() > 1);
    Some(DataHolder {
        data,
        created: stored.created.0.unwrap_or(UNIX_EPOCH),
        is_replica: replicas.map(parse_bool) == Some(Ok(true)),
        service: service.map(|(project, service)| (project.to_owned(), service.to_owned())),
    })
}

/// Returns the aliases of a new container on a network, which it knows by a name or by part of an ID.
async fn aliases_on(
    engine: &Engine,
    stored: &StoredContainer,
    network: &NetworkId,
) -> Result<Vec<String>, EngineError> {
    if stored.networks.len() == 1 || stored.aliases.is_empty() {
        return Ok(stored.aliases.values().flatten().cloned().collect());
    }

    let engine = engine.clone().with_timeout(REQUEST_TIMEOUT);
    let mut key = engine.network(network.as_str()).await?.name;
    if !stored.networks.contains_key(&key) {
        let mut keys = stored.networks.keys();
        let prefix = keys.find(|key| network.as_str().starts_with(key.as_str()));
        key = prefix.cloned().unwrap_or(key);
    }
    Ok(stored.aliases.get(&key).cloned().unwrap_or_default())
}
