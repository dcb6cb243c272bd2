//! Refuses a new container that plainly expects clients, if another host has its names.
//!
//! Any other copy starts, and stands by.

use std::time::Duration;

use thiserror::Error;
use weave_catalog::{CATALOG, Prefixes};
use weave_common::labels::ContainerLabels;
use weave_common::labels::keys::REPLICAS;
use weave_common::lookup::short_id;
use weave_common::types::{DnsName, NetworkId, ParseError, parse_bool};
use weave_dns::{Dns, Duty, NameTaken, NewContainer, Owner, Profile};
use weave_docker::engine::{Engine, EngineError};
use weave_gateway::{PUBLISH, is_one_off};
use weave_labels::container_files::StoredContainer;
use weave_labels::workloads::Workloads;
use weave_mesh::Mesh;
use weave_network::Joined;
use weave_policy::Identity;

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
    /// It would stand by.
    #[error("{target} would get no clients, because the name {name} {owner}; {remedy}")]
    Taken {
        /// The new container's service or name.
        target: String,
        /// The name that it would not get.
        name: String,
        /// Who has that, as in `belongs to container db (volume data) on host1`.
        owner: String,
        /// The choices, with the safe one first.
        remedy: String,
    },
    /// The label is neither true nor false.
    #[error("label {REPLICAS}: {0}")]
    Label(#[from] ParseError),
}

impl NameOwners {
    /// Checks the names that a container has on one network, at its first start.
    pub(super) async fn admit(
        &self,
        engine: &Engine,
        workloads: &Workloads,
        stored: &StoredContainer,
        joined: &Joined,
    ) -> Result<(), OwnerError> {
        if let Some(value) = stored.labels.any(REPLICAS) {
            parse_bool(value)?;
        }
        if !joined.resolves_names || stored.labels.is_task(&stored.name) {
            return Ok(());
        }

        // If Docker does not respond, the container starts, and stands by if it must.
        let engine = engine.clone().with_timeout(REQUEST_TIMEOUT);
        let Ok(new) = self.describe(&engine, workloads, stored, joined).await else {
            return Ok(());
        };
        let admission = self.dns.admit(&new);
        admission.map_err(|taken| self.refusal(&new, taken))
    }

    async fn describe(
        &self,
        engine: &Engine,
        workloads: &Workloads,
        stored: &StoredContainer,
        joined: &Joined,
    ) -> Result<NewContainer, EngineError> {
        let labels = workloads.resolve(&stored.labels, &stored.image).await?;
        let mut new = NewContainer {
            name: stored.name.clone(),
            aliases: Vec::from_iter(stored.aliases.values().flatten().cloned()),
            segment: joined.segment.clone(),
            profile: profile(&stored.name, &labels, Some(stored)).await,
            is_advertised: labels.own(PUBLISH).is_some(),
        };

        // A hostname with dots outside the domain resolves only on its own host, and the default is
        // unique.
        let is_in_domain = |name: DnsName| self.dns.qualify(&name).is_ok_and(|full| full == name);
        let is_shared =
            !stored.hostname.contains('.') || stored.hostname.parse().is_ok_and(is_in_domain);
        let is_default = stored.hostname == short_id(&stored.image.container);
        let hostname = (is_shared && !is_default).then(|| stored.hostname.clone());
        new.aliases.extend(hostname.clone());

        // Most containers have no rival, and need not wait for the network's definition.
        if self.dns.is_contested(&new) {
            let network = engine.network(joined.network.as_str()).await?;
            new.aliases = aliases_on(stored, &network.name, &joined.network);
            new.aliases.extend(hostname);

            let prefixes = network.options.get(CATALOG);
            let prefixes = prefixes.and_then(|text| text.parse::<Prefixes>().ok());
            let is_listed = |key: &String| prefixes.as_ref().is_some_and(|all| all.matches(key));
            new.is_advertised |= labels.keys().any(is_listed);
        }
        new.is_advertised &= new.profile.duty != Duty::OneOff;
        Ok(new)
    }

    fn refusal(&self, new: &NewContainer, taken: NameTaken) -> OwnerError {
        let nicknames = self.mesh.status().nicknames();
        let mut owner = "other data".to_owned();
        if let Some(Owner { host, holder, .. }) = taken.owner {
            let place = host.map(|host| format!(" on {}", nicknames.unique(host)));
            owner = holder + &place.unwrap_or_default();
        }
        let (owner, keep) = if taken.is_served {
            (format!("belongs to {owner}"), "leave")
        } else {
            let owner = format!("last led to {owner}, which is not running or not reachable");
            (owner, "start it again, and leave")
        };

        let target = new.profile.service.as_ref().unwrap_or(&new.name).clone();
        let here = nicknames.argument(self.mesh.id());
        let remedy = if new.profile.duty == Duty::Replica {
            "to share the name, first recreate that container with the same label".to_owned()
        } else {
            format!(
                "to use that one, {keep} this one out (in Compose, with `--no-deps` or `scale: 0`); \
                 if this host has the data that clients should get, run `weave dns-add \
                 {target}@{here}`, and try again; if they are replicas, give each the label \
                 {REPLICAS}=true"
            )
        };
        OwnerError::Taken {
            target,
            name: taken.name,
            owner,
            remedy,
        }
    }
}

/// Returns the profile of the container `name`, given its resolved `labels` and, if they are
/// readable, its files.
pub async fn profile(
    name: &str,
    labels: &ContainerLabels,
    stored: Option<&StoredContainer>,
) -> Profile {
    // A container must not lose its names because its image has been removed.
    let assumed = labels.assume_own();
    let labels = if labels.is_image_known() {
        labels
    } else {
        &assumed
    };

    let identity = Identity::new(name, labels);
    let mut profile = Profile {
        service: identity.service.is_some().then(|| identity.to_string()),
        hostname: stored.map(|one| one.hostname.clone()).unwrap_or_default(),
        duty: Duty::Unknown,
        ..Profile::default()
    };
    if labels.is_task(name) {
        profile.duty = Duty::Task;
    } else if is_one_off(&identity, labels) {
        profile.duty = Duty::OneOff;
    } else if let Some(stored) = stored
        && let Some(data) = stored.mounts.describe().await
    {
        let is_replica = labels.own(REPLICAS).map(parse_bool) == Some(Ok(true));
        profile.data = data;
        profile.duty = if is_replica {
            Duty::Replica
        } else {
            Duty::Ordinary
        };
    }
    profile
}

/// Returns the aliases of a new container on a network, which it knows by a name or by part of an ID.
fn aliases_on(stored: &StoredContainer, name: &str, id: &NetworkId) -> Vec<String> {
    let mut keys = stored.networks.keys().map(String::as_str);
    let key = if stored.networks.contains_key(name) {
        Some(name)
    } else {
        keys.find(|key| id.as_str().starts_with(key))
    };
    let aliases = key.and_then(|key| stored.aliases.get(key));
    aliases.cloned().unwrap_or_default()
}
