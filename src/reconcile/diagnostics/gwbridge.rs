//! Warns about what a container loses because `docker_gwbridge` carries its ports and outbound traffic.
//!
//! The driver refuses what it can know in time, in `weave_plugin`'s `gwbridge.rs`.

use weave_common::labels::COMPOSE_PROJECT;
use weave_common::types::parse_bool;
use weave_common::warnings::{Code, Warning};
use weave_docker::ports::as_label;
use weave_gateway::{GATEWAY, PUBLISH};
use weave_plugin::bridge_options::{self, HOST_BINDING};
use weave_policy::ALLOW;

use super::snapshot::Snapshot;

/// A label that Compose sets on its networks.
const COMPOSE_NETWORK: &str = "com.docker.compose.network";

/// Finds the containers whose ports of `-p` do not work as on a bridge network.
pub(super) fn ports(snapshot: &Snapshot) -> Vec<Warning> {
    let mut problems = Vec::new();
    for container in snapshot.with_ports_on_gwbridge() {
        let has_option = snapshot.own_networks().any(|network| {
            let mut attachments = container.attachments.iter();
            let option = network.options.get(GATEWAY);
            option.is_some_and(|text| parse_bool(text) == Ok(true))
                && attachments.any(|one| one.network_id == network.id)
        });

        let reason = if snapshot.listening_elsewhere.contains(&container.id) {
            "refuse connections, because it listens only on its first interface".to_owned()
        } else if has_option && !container.labels.has(GATEWAY) {
            format!("need a second interface, so its network's option {GATEWAY} has no effect")
        } else if snapshot.bridge_defaults.lacks_proxy && container.labels.has(COMPOSE_PROJECT) {
            "are closed to other containers, because userland-proxy is off".to_owned()
        } else {
            continue;
        };

        let name = &container.name;
        let message = format!("the ports that Docker publishes for container {name} {reason}");
        let label = as_label(&container.host_ports);
        let remedy = format!("replace `ports` of {name} with the label {PUBLISH}={label}");
        problems.push(Warning::new(Code::DOCKER_PORTS, message, remedy).about(name));
    }
    problems
}

/// Finds the restrictions in daemon.json that a Compose project has lost by leaving the bridge.
pub(super) fn defaults(snapshot: &Snapshot) -> Vec<Warning> {
    let mut problems = Vec::new();
    for network in snapshot.own_networks() {
        if !network.labels.contains_key(COMPOSE_NETWORK) {
            continue;
        }

        for (key, value) in &snapshot.bridge_defaults.options {
            let is_replaced = network.options.contains_key(key)
                || (key.ends_with("enable_icc") && network.options.contains_key(ALLOW))
                || (!key.ends_with("enable_icc") && network.internal);
            if key != HOST_BINDING
                && !is_replaced
                && let Err(option) = bridge_options::check(key, value)
            {
                let name = &network.name;
                let message = format!(
                    "the default {key}={value} in daemon.json has no effect on network {name}"
                );
                let remedy = format!(
                    "{}; or, if it is not needed there, give the network that option with Docker's own default value",
                    option.remedy
                );
                problems.push(Warning::new(Code::BRIDGE_DEFAULTS, message, remedy).about(name));
            }
        }
    }
    problems
}
