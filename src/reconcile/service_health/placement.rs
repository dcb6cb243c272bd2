//! Groups this host's containers into services, for the status of all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sha2::{Digest, Sha256};
use weave_common::lookup::short_id;
use weave_docker::mirror::Container;
use weave_health::{Fault, FaultKind, MAX_SERVICES, Origin, Placement, ServiceNetwork};
use weave_policy::Identity;

/// How many of those services may be single containers, of which a host can have thousands.
const MAX_SINGLE_CONTAINERS: usize = 16;

/// A container on our networks that runs, or should.
#[derive(Debug, Clone)]
pub(super) struct Replica {
    pub container: Arc<Container>,
    pub identity: Identity,
    pub networks: Vec<ServiceNetwork>,
    pub is_ready: bool,
    pub fault: Option<Fault>,
}

/// Adds the replicas to `services`, and returns the services to publish by name.
pub(super) fn services(
    replicas: &[Replica],
    mut services: BTreeMap<String, Placement>,
) -> BTreeMap<String, Placement> {
    let mut single = BTreeSet::new();
    for replica in replicas {
        let placement = services.entry(replica.identity.to_string()).or_default();
        placement.containers += 1;
        placement.ready += u32::from(replica.is_ready);
        placement.origin = origin(&replica.container);
        for network in &replica.networks {
            network.clone().merge_into(&mut placement.networks);
        }
        placement
            .hostnames
            .extend(dotted_hostname(&replica.container));

        if let Some(fault) = &replica.fault {
            placement.crashing += u32::from(fault.kind == FaultKind::Crashing);
            if placement.fault.as_ref().is_none_or(|other| fault < other) {
                placement.fault = Some(fault.clone());
            }
        } else if replica.identity.service.is_none() && placement.swarm.is_none() {
            single.insert(&replica.container.name);
        }
    }

    for name in single.into_iter().skip(MAX_SINGLE_CONTAINERS) {
        services.remove(name);
    }

    let mut services = Vec::from_iter(services);
    services.sort_by_key(|(_, one)| {
        (
            one.fault.is_none() && one.swarm.is_none(),
            one.containers == 0,
        )
    });
    services.into_iter().take(MAX_SERVICES).collect()
}

/// Returns the names that the user has chosen for a container on the network of `endpoint`.
pub(super) fn aliases(
    container: &Container,
    identity: &Identity,
    endpoint: &str,
) -> BTreeSet<String> {
    // A stack makes the name of each service an alias, which Docker does not show on the containers.
    if container.is_task() {
        return identity
            .service
            .iter()
            .map(|name| name.to_lowercase())
            .collect();
    }

    let mut names = Vec::new();
    if let Some(detail) = &container.detail
        && let Some(endpoint) = detail.endpoints.get(endpoint)
    {
        names.push(&container.name);
        names.extend(&endpoint.aliases);
        if !detail.hostname.contains('.') {
            names.push(&detail.hostname);
        }
    }

    // Compose generates `PROJECT-SERVICE-NUMBER`.
    let generated = identity.to_string().replace('/', "-") + "-";
    names.retain(|name| name.as_str() != short_id(&container.id) && !name.starts_with(&generated));
    names.into_iter().map(|name| name.to_lowercase()).collect()
}

fn origin(container: &Container) -> Option<Origin> {
    let fingerprint = |label| {
        let digest = Sha256::digest(container.labels.any(label)?);
        Some(u32::from_be_bytes(*digest.first_chunk()?))
    };
    Some(Origin {
        directory: fingerprint("com.docker.compose.project.working_dir")?,
        definition: fingerprint("com.docker.compose.config-hash")?,
    })
}

fn dotted_hostname(container: &Container) -> Option<String> {
    let detail = container.detail.as_ref()?;
    let name = format!("{}.{}", detail.hostname, detail.domain);
    let name = name.trim_end_matches('.');
    (name.contains('.') && container.namespace_owner().is_none()).then(|| name.to_lowercase())
}

#[cfg(test)]
mod tests {
    use weave_docker::mirror::Containers;

    use super::*;

    const DB: &str = r#""com.docker.compose.project":"shop","com.docker.compose.service":"db""#;

    /// Returns the services of containers that are given by their labels.
    fn services_of(containers: &[&str]) -> BTreeMap<String, Placement> {
        let list = containers.iter().enumerate().map(|(id, labels)| {
            format!(r#"{{"Id":"{id}","Names":["/c{id}"],"State":"running","Labels":{{{labels}}}}}"#)
        });
        let containers = Containers::of_list(&format!("[{}]", Vec::from_iter(list).join(",")));

        let replicas = containers.running().map(|container| Replica {
            container: container.clone(),
            identity: Identity::new(&container.name, &container.labels.assume_own()),
            networks: Vec::new(),
            is_ready: !container.labels.has("crashing"),
            fault: container.labels.has("crashing").then(crash),
        });
        services(&Vec::from_iter(replicas), BTreeMap::new())
    }

    fn crash() -> Fault {
        Fault::new(FaultKind::Crashing, "", "")
    }

    #[test]
    fn replicas_are_counted() {
        let services = services_of(&[DB, DB]);

        let expected = Placement {
            containers: 2,
            ready: 2,
            ..Placement::default()
        };
        assert_eq!(services, [("shop/db".to_owned(), expected)].into());
    }

    #[test]
    fn a_crashing_container_is_not_ready_and_is_never_left_out() {
        // These services sort before the crashing container, and exceed the limit.
        let services = (0..999).map(|number| DB.replace("shop", &format!("app{number}")));
        let services: Vec<_> = services.collect();
        let mut containers: Vec<_> = services.iter().map(String::as_str).collect();
        containers.push(r#""crashing":"""#);

        let expected = Placement {
            containers: 1,
            crashing: 1,
            fault: Some(crash()),
            ..Placement::default()
        };
        assert_eq!(services_of(&containers)["c999"], expected);
    }

    #[test]
    fn single_containers_do_not_displace_services() {
        let mut containers = vec![""; 1000];
        containers.push(DB);

        let services = services_of(&containers);
        assert_eq!(services.len(), MAX_SINGLE_CONTAINERS + 1);
        assert!(services.contains_key("shop/db"));
    }
}
