//! Warns about labels and options that are meant for Weave Net, but have no effect.
//!
//! The driver refuses such a key. That leaves the objects that it is not asked about, such as a
//! container on other networks, or one that is already running.

use weave_common::warnings::{Code, Warning};
use weave_labels::keys::{self, Place, UnknownKey};
use weave_labels::service_labels;
use weave_network::VNI_OPTION;
use weave_plugin::network_spec;

use super::snapshot::Snapshot;
use crate::reconcile::networks::connectivity::is_own;

/// Docker's own drivers that accept options.
const BUILT_IN_DRIVERS: [&str; 4] = ["bridge", "overlay", "macvlan", "ipvlan"];

/// Checks the labels and endpoint options of the running containers.
pub(super) fn of_containers(snapshot: &Snapshot) -> Vec<Warning> {
    let mut warnings = Vec::new();

    // An image must not be able to raise a warning, let alone choose its text.
    for (name, labels) in &snapshot.labels {
        let own = labels.keys().filter(|key| labels.own(key).is_some());
        warnings.extend(describe(name, keys::unknown(Place::ContainerLabel, own)));
    }

    for container in snapshot.containers.running() {
        if let Some(detail) = &container.detail {
            let options = keys::unknown(Place::EndpointOption, &detail.endpoint_options);
            warnings.extend(describe(&container.name, options));
        }
    }
    warnings
}

/// Checks the labels and options of networks.
pub(super) fn of_networks(snapshot: &Snapshot) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for network in &snapshot.networks {
        let option = if BUILT_IN_DRIVERS.contains(&network.driver.as_str()) {
            Place::ForeignOption
        } else {
            Place::NetworkOption
        };

        let is_ours = is_own(network, snapshot.plugin.as_deref());
        for (place, mut all) in [
            (option, Vec::from_iter(network.options.keys())),
            (Place::IpamOption, keys::ipam_keys(network).collect()),
            (Place::NetworkLabel, network.labels.keys().collect()),
        ] {
            all.retain(|key| is_ours || keys::may_be_ours(key));
            warnings.extend(describe(&network.name, keys::unknown(place, all)));
        }
    }
    warnings
}

/// Checks the labels of swarm services.
pub(super) fn of_services(snapshot: &Snapshot) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for service in &snapshot.services {
        let name = &service.spec.name;
        let unknown = keys::unknown(Place::ServiceLabel, service.spec.labels.keys());
        warnings.extend(describe(name, unknown).into_iter().map(Warning::outage));

        if let Err(error) = service_labels::policy_of(service) {
            let message = format!(
                "service {name} has an {error}; it keeps its last valid policy, or admits nobody \
                 if it had none"
            );
            let remedy = format!(
                "correct {} in its stack file, or with `docker service update --label-add`",
                error.key
            );
            let warning = Warning::new(Code::POLICY_LABELS, message, remedy);
            warnings.push(warning.about(name).outage());
        }
    }
    warnings
}

/// Warns about the swarm networks whose options every node will refuse. A swarm creates a network
/// without waiting for its driver, so `docker network create` cannot fail.
pub(super) fn unusable_networks(snapshot: &Snapshot) -> Vec<Warning> {
    let mut problems = Vec::new();
    for network in &snapshot.networks {
        // The swarm stores this option in the networks that our driver has allocated.
        if !network.options.contains_key(VNI_OPTION) {
            continue;
        }

        let error = if let Err(error) = keys::check(Place::NetworkOption, network.options.keys()) {
            format!("unknown option {}", error.key)
        } else if let Err(error) = network_spec::check_effect(&network.options, network.internal) {
            error.to_string()
        } else if let Err(error) = network_spec::parse_options(&network.options) {
            error.to_string()
        } else {
            continue;
        };
        let message = format!("no container can join network {}: {error}", network.name);
        let remedy = "remove the network, and create it with correct options";
        problems.push(Warning::new(Code::NETWORK_INVALID, message, remedy).about(&network.name));
    }
    problems
}

/// Returns the warnings about the unknown keys of the object called `name`.
fn describe(name: &str, keys: Vec<UnknownKey>) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for UnknownKey { place, key, hint } in keys {
        let owner = place.owner();
        let message = format!("the {place} {key} has no effect on {owner} {name}");
        warnings.push(Warning::new(Code::LABEL_UNKNOWN, message, hint).about(name));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use weave_common::labels::ContainerLabels;

    use super::*;

    fn networks(json: &str) -> Snapshot {
        Snapshot {
            networks: serde_json::from_str(json).unwrap(),
            ..Snapshot::default()
        }
    }

    #[test]
    fn each_container_with_a_mistake_has_its_own_warning() {
        let typo = [("works.weave.alow", "none")];
        let labels = [
            ("a", ContainerLabels::merged(&typo, &[])),
            ("b", ContainerLabels::merged(&typo, &[])),
            (
                "correct",
                ContainerLabels::merged(&[("works.weave.allow", "x")], &[]),
            ),
            ("inherits", ContainerLabels::merged(&[], &typo)),
        ];
        let snapshot = Snapshot {
            labels: labels
                .map(|(name, labels)| (name.to_owned(), labels))
                .into(),
            ..Snapshot::default()
        };

        let warnings = of_containers(&snapshot);
        assert_eq!(
            Vec::from_iter(warnings.iter().map(|one| &one.subject)),
            ["a", "b"]
        );
        assert_eq!(
            warnings[0].to_string(),
            "the label works.weave.alow has no effect on container a; \
             did you mean works.weave.allow?; see `weave help label-unknown`"
        );
    }

    #[test]
    fn our_options_have_no_effect_on_dockers_drivers() {
        let networks = networks(
            r#"[{"Name":"a","Driver":"overlay","Options":{"works.weave.allow":"none"}},
                {"Name":"b","Driver":"weavemesh","Options":{"works.weave.allow":"none"}}]"#,
        );
        assert_eq!(
            of_networks(&networks)[0].message,
            "the network option works.weave.allow has no effect on network a"
        );
    }

    #[test]
    fn a_swarm_network_with_a_bad_option_is_reported() {
        let warning = |option: &str| {
            let json = format!(r#"[{{"Name":"a","Options":{{"{VNI_OPTION}":"4097",{option}}}}}]"#);
            unusable_networks(&networks(&json)).pop()
        };
        assert_eq!(warning(r#""works.weave.allow":"api:80""#), None);
        assert!(warning(r#""works.weave.allow":"api 80""#).is_some());
        assert!(warning(r#""works.weave.alow":"api:80""#).is_some());
    }
}
