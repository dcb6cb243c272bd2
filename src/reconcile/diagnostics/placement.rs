//! Groups this host's containers into services, for the status of all hosts.

use std::collections::{BTreeMap, BTreeSet};

use super::snapshot::{Connected, Snapshot};
use crate::common::swarm::SWARM_TASK;
use crate::common::swarm::TaskState;
use crate::common::types::parse_bool;
use crate::docker::mirror::Container;
use crate::gateway::COMPOSE_ONE_OFF;
use crate::health::Placement;
use crate::labels::keys::REPLICATED;

/// The most services that a host publishes. Every other host stores a record for each.
const MAX_SERVICES: usize = 256;

/// How many of those may be single containers without a volume, of which a host can have thousands.
const MAX_PLAIN_CONTAINERS: usize = 16;

/// Returns the local services by name.
pub(super) fn services(snapshot: &Snapshot) -> BTreeMap<String, Placement> {
    let mut services = BTreeMap::<String, Placement>::new();
    let mut plain = BTreeSet::new();

    for Connected {
        container,
        identity,
        segments,
        is_crashing,
    } in &snapshot.connected
    {
        // A container of `docker compose run` has its service's labels, but not its name.
        if container
            .labels
            .get(COMPOSE_ONE_OFF)
            .is_some_and(|value| value == "True")
        {
            continue;
        }

        let placement = services.entry(identity.to_string()).or_default();
        placement.containers += 1;
        if *is_crashing {
            placement.crashing += 1;
        } else if container.state == TaskState::Ready {
            placement.ready += 1;
        }

        if expects_one_copy(container) {
            placement.exclusive_on.extend(segments.iter().cloned());
        } else if identity.service.is_none() && !is_crashing {
            plain.insert(&container.name);
        }
    }

    for name in plain.into_iter().skip(MAX_PLAIN_CONTAINERS) {
        services.remove(name);
    }

    let mut services = Vec::from_iter(services);
    services.sort_by_key(|(_, placement)| placement.crashing == 0);
    services.into_iter().take(MAX_SERVICES).collect()
}

/// Returns whether a copy on another host would have other data, and is probably an accident. The
/// replicas of a swarm service never are.
fn expects_one_copy(container: &Container) -> bool {
    let labels = &container.labels;
    let is_replicated = labels
        .get(REPLICATED)
        .is_some_and(|value| parse_bool(value) == Ok(true));
    container.has_local_volume && !is_replicated && !labels.contains_key(SWARM_TASK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::labels::ContainerLabels;
    use crate::common::types::SegmentId;
    use crate::docker::mirror::Containers;
    use crate::policy::Identity;

    const VOLUME: &str = r#"{"Driver":"local","RW":true}"#;
    const DB: &str = r#""com.docker.compose.project":"shop","com.docker.compose.service":"db""#;

    /// Returns the services of containers that are given by their labels and their mount.
    fn services_of(containers: &[(&str, &str)]) -> BTreeMap<String, Placement> {
        let list = containers.iter().enumerate().map(|(id, (labels, mount))| {
            format!(
                r#"{{"Id":"{id}","Names":["/c{id}"],"State":"running","Labels":{{{labels}}},
                    "Mounts":[{mount}]}}"#
            )
        });
        let containers = Containers::of_list(&format!("[{}]", Vec::from_iter(list).join(",")));

        let connected = containers.running().map(|container| Connected {
            container: container.clone(),
            identity: Identity::new(&container.name, ContainerLabels::all_own(&container.labels)),
            segments: [SegmentId::of_name("web")].into(),
            is_crashing: container.labels.contains_key("crashing"),
        });
        services(&Snapshot {
            connected: connected.collect(),
            ..Snapshot::default()
        })
    }

    #[test]
    fn replicas_are_counted_but_one_off_containers_are_not() {
        let one_off = format!(r#"{DB},"{COMPOSE_ONE_OFF}":"True""#);
        let services = services_of(&[(DB, ""), (DB, ""), (&one_off, VOLUME)]);

        let expected = Placement {
            containers: 2,
            ready: 2,
            ..Placement::default()
        };
        assert_eq!(services, [("shop/db".to_owned(), expected)].into());
    }

    #[test]
    fn only_a_writable_local_volume_asks_for_a_single_copy() {
        let is_exclusive = |labels: &str, mount: &str| {
            let services = services_of(&[(labels, mount)]);
            services
                .values()
                .any(|service| !service.exclusive_on.is_empty())
        };

        assert!(is_exclusive(DB, VOLUME) && is_exclusive("", VOLUME));
        assert!(!is_exclusive(DB, r#"{"Driver":"local","RW":false}"#));
        assert!(!is_exclusive(DB, r#"{"Driver":"ceph","RW":true}"#));
        assert!(!is_exclusive(DB, r#"{"Type":"bind","RW":true}"#));
        assert!(!is_exclusive(&format!(r#""{REPLICATED}":"true""#), VOLUME));
        assert!(!is_exclusive(&format!(r#""{SWARM_TASK}":"t1""#), VOLUME));
    }

    #[test]
    fn a_crashing_container_is_not_ready_and_is_never_left_out() {
        let mut containers = vec![("", VOLUME); 999];
        containers.push((r#""crashing":"""#, ""));

        let expected = Placement {
            containers: 1,
            crashing: 1,
            ..Placement::default()
        };
        assert_eq!(services_of(&containers)["c999"], expected);
    }

    #[test]
    fn plain_containers_do_not_displace_services() {
        let mut containers = vec![("", ""); 1000];
        containers.push((DB, ""));

        let services = services_of(&containers);
        assert_eq!(services.len(), MAX_PLAIN_CONTAINERS + 1);
        assert!(services.contains_key("shop/db"));
    }
}
