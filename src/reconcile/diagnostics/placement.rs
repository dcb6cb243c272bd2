//! Groups this host's containers into services, for the status of all hosts.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::swarm::TaskState;
use weave_gateway::is_one_off;

use super::snapshot::{Connected, Snapshot};
use crate::health::Placement;

/// The most services that a host publishes. Every other host stores a record for each.
const MAX_SERVICES: usize = 256;

/// How many of those services may be single containers, of which a host can have thousands.
const MAX_SINGLE_CONTAINERS: usize = 16;

/// Returns the local services by name.
pub(super) fn services(snapshot: &Snapshot) -> BTreeMap<String, Placement> {
    let mut services = BTreeMap::<String, Placement>::new();
    let mut single = BTreeSet::new();

    for Connected {
        container,
        identity,
        is_crashing,
    } in &snapshot.connected
    {
        // A container of `docker compose run` has its service's labels, but not its name.
        if is_one_off(identity, &container.labels) {
            continue;
        }

        let placement = services.entry(identity.to_string()).or_default();
        placement.containers += 1;
        if *is_crashing {
            placement.crashing += 1;
        } else if container.state == TaskState::Ready {
            placement.ready += 1;
        }

        if identity.service.is_none() && !is_crashing {
            single.insert(&container.name);
        }
    }

    for name in single.into_iter().skip(MAX_SINGLE_CONTAINERS) {
        services.remove(name);
    }

    let mut services = Vec::from_iter(services);
    services.sort_by_key(|(_, placement)| placement.crashing == 0);
    services.into_iter().take(MAX_SERVICES).collect()
}

#[cfg(test)]
mod tests {
    use weave_docker::mirror::Containers;
    use weave_policy::Identity;

    use super::*;

    const DB: &str = r#""com.docker.compose.project":"shop","com.docker.compose.service":"db""#;

    /// Returns the services of containers that are given by their labels.
    fn services_of(containers: &[&str]) -> BTreeMap<String, Placement> {
        let list = containers.iter().enumerate().map(|(id, labels)| {
            format!(r#"{{"Id":"{id}","Names":["/c{id}"],"State":"running","Labels":{{{labels}}}}}"#)
        });
        let containers = Containers::of_list(&format!("[{}]", Vec::from_iter(list).join(",")));

        let connected = containers.running().map(|container| Connected {
            container: container.clone(),
            identity: Identity::new(&container.name, &container.labels.assume_own()),
            is_crashing: container.labels.has("crashing"),
        });
        services(&Snapshot {
            connected: connected.collect(),
            ..Snapshot::default()
        })
    }

    #[test]
    fn replicas_are_counted_but_one_off_containers_are_not() {
        let one_off = format!(r#"{DB},"com.docker.compose.oneoff":"True""#);
        let services = services_of(&[DB, DB, &one_off]);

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
