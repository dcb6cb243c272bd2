//! Warns about labels and options that are meant for Weave Net, but have no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::context::Context;
use crate::common::warnings::Warning;
use crate::docker::engine::Network;
use crate::docker::keys::{self, Place, UnknownKey};
use crate::docker::mirror::{Containers, Query};
use crate::network::VNI_OPTION;
use crate::plugin::network_spec;

/// Docker's own drivers that accept options.
const BUILT_IN_DRIVERS: [&str; 4] = ["bridge", "overlay", "macvlan", "ipvlan"];

/// The names of the objects that have each unknown key.
#[derive(Debug, Default)]
struct Findings(BTreeMap<UnknownKey, BTreeSet<String>>);

/// Checks the labels and endpoint options of the running containers.
pub(super) async fn watch_containers(context: Arc<Context>) {
    let mut running = context.docker.containers.clone();
    if running.wait_for(Containers::is_known).await.is_err() {
        return;
    }
    inspect_listed(&context);

    loop {
        let findings = Findings::of_containers(&running.borrow_and_update());
        context.warnings.note("container keys", findings.warning());

        if running.changed().await.is_err() {
            return;
        }
    }
}

/// Checks the labels and options of networks and swarm services.
pub(super) async fn watch_networks_and_services(context: Arc<Context>) {
    let mut networks = context.docker.networks.clone();
    let mut services = context.docker.service_keys.clone();
    let warnings = &context.warnings;

    loop {
        let known = networks.borrow_and_update().clone().unwrap_or_default();
        warnings.note("network keys", Findings::of_networks(&known).warning());
        warnings.note("unusable networks", unusable_networks(&known));

        let mut findings = Findings::default();
        for (name, keys) in services.borrow_and_update().iter() {
            findings.add(name, keys.clone());
        }
        warnings.note("service keys", findings.warning());

        let changed = tokio::select! {
            changed = networks.changed() => changed,
            changed = services.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Has our containers that started before the daemon inspected, because lists omit endpoint
/// options.
fn inspect_listed(context: &Context) {
    let ports = context.networks.ports().borrow().clone();
    let mut queries = BTreeSet::new();
    for container in context.docker.containers.borrow().running() {
        let is_ours = container.endpoints().any(|(id, _)| ports.contains_key(&id));
        if is_ours && container.detail.is_none() {
            queries.insert(Query::Container(container.id.clone()));
        }
    }
    context.docker.request(queries);
}

/// Warns about the swarm networks whose options every node will refuse. A swarm creates a network
/// without waiting for its driver, so `docker network create` cannot fail.
fn unusable_networks(networks: &[Network]) -> Option<Warning> {
    let mut problems = Vec::new();
    for network in networks {
        // The swarm stores this option in the networks that our driver has allocated.
        if !network.options.contains_key(VNI_OPTION) {
            continue;
        }

        let error = if let Err(error) = keys::check(Place::NetworkOption, network.options.keys()) {
            format!("unknown option {}", error.key)
        } else if let Err(error) = network_spec::parse_options(&network.options) {
            error.to_string()
        } else {
            continue;
        };
        problems.push(format!(
            "no container can join network {}: {error}",
            network.name
        ));
    }

    if problems.is_empty() {
        return None;
    }
    let remedy = "remove the network, and create it with correct options";
    Some(Warning::new(problems.join("; "), remedy))
}

impl Findings {
    fn of_containers(containers: &Containers) -> Self {
        let mut findings = Self::default();
        for container in containers.running() {
            let labels = keys::unknown(Place::ContainerLabel, container.labels.keys());
            findings.add(&container.name, labels);

            if let Some(detail) = &container.detail {
                let options = keys::unknown(Place::EndpointOption, &detail.endpoint_options);
                findings.add(&container.name, options);
            }
        }
        findings
    }

    fn of_networks(networks: &[Network]) -> Self {
        let mut findings = Self::default();
        for network in networks {
            let option = if BUILT_IN_DRIVERS.contains(&network.driver.as_str()) {
                Place::ForeignOption
            } else {
                Place::NetworkOption
            };

            for (place, map) in [
                (option, &network.options),
                (Place::IpamOption, &network.ipam.options),
                (Place::NetworkLabel, &network.labels),
            ] {
                findings.add(&network.name, keys::unknown(place, map.keys()));
            }
        }
        findings
    }

    fn add(&mut self, name: &str, keys: Vec<UnknownKey>) {
        for key in keys {
            self.0.entry(key).or_default().insert(name.to_owned());
        }
    }

    fn warning(self) -> Option<Warning> {
        if self.0.is_empty() {
            return None;
        }

        let mut problems = Vec::new();
        let mut hints = BTreeSet::new();
        for (UnknownKey { place, key, hint }, names) in self.0 {
            let owner = place.owner();
            let names = Vec::from_iter(names).join(", ");
            problems.push(format!(
                "the {place} {key} has no effect on {owner} {names}"
            ));
            hints.insert(hint);
        }
        Some(Warning::new(
            problems.join("; "),
            Vec::from_iter(hints).join("; "),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(json: &str) -> Vec<Network> {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn containers_with_the_same_mistake_share_a_warning() {
        let containers = Containers::of_list(
            r#"[{"Id":"1","Names":["/a"],"Labels":{"works.weave.alow":"none"}},
                {"Id":"2","Names":["/b"],"Labels":{"works.weave.alow":"x"}},
                {"Id":"3","Names":["/c"],"Labels":{"works.weave.allow":"x"}}]"#,
        );
        let warning = Findings::of_containers(&containers).warning().unwrap();
        assert_eq!(
            warning.to_string(),
            "the label works.weave.alow has no effect on container a, b; \
             did you mean works.weave.allow?"
        );
    }

    #[test]
    fn our_options_have_no_effect_on_dockers_drivers() {
        let networks = networks(
            r#"[{"Name":"a","Driver":"overlay","Options":{"works.weave.allow":"none"}},
                {"Name":"b","Driver":"weavemesh","Options":{"works.weave.allow":"none"}}]"#,
        );
        assert_eq!(
            Findings::of_networks(&networks).warning().unwrap().message,
            "the network option works.weave.allow has no effect on network a"
        );
    }

    #[test]
    fn a_swarm_network_with_a_bad_option_is_reported() {
        let warning = |option: &str| {
            let json = format!(r#"[{{"Name":"a","Options":{{"{VNI_OPTION}":"4097",{option}}}}}]"#);
            unusable_networks(&networks(&json))
        };
        assert_eq!(warning(r#""works.weave.allow":"api:80""#), None);
        assert!(warning(r#""works.weave.allow":"api 80""#).is_some());
        assert!(warning(r#""works.weave.alow":"api:80""#).is_some());
    }
}
