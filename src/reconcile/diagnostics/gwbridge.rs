//! Warns about what a container loses because `docker_gwbridge` carries its ports and outbound traffic.
//!
//! The driver refuses what it can know in time, in `weave_plugin`'s `verdict/ports.rs`.

use weave_common::labels::COMPOSE_PROJECT;
use weave_common::types::parse_bool;
use weave_common::warnings::{Code, Warning};
use weave_docker::engine::Network;
use weave_docker::ports::{self, PortMapping};
use weave_gateway::GATEWAY;
use weave_linux::interfaces::GWBRIDGE;
use weave_plugin::bridge_options::{self, HOST_BINDING};
use weave_policy::ALLOW;

use super::snapshot::Snapshot;

/// A label that Compose sets on its networks.
const COMPOSE_NETWORK: &str = "com.docker.compose.network";

const ICC: &str = "com.docker.network.bridge.enable_icc";
const ENABLE_IPV6: &str = "com.docker.network.enable_ipv6";
const INTERFACE_PREFIX: &str = "com.docker.network.container_iface_prefix";

/// Finds the containers whose ports of `-p` do not work as on a bridge network.
pub(super) fn ports(snapshot: &Snapshot) -> Vec<Warning> {
    let mut problems = Vec::new();
    let defaults = snapshot.bridge_defaults();
    let default_address = defaults.options.get(HOST_BINDING);
    let default_address = default_address.filter(|text| *text != "0.0.0.0");
    let bridge_has_ipv6 = gwbridge(snapshot).is_some_and(has_ipv6);

    for container in snapshot.with_ports_on_gwbridge() {
        let is_joined = |network: &&Network| {
            let mut attachments = container.attachments.iter();
            attachments.any(|one| one.network_id == network.id)
        };
        let joined = Vec::from_iter(snapshot.own_networks().filter(is_joined));
        let has_option = joined.iter().any(|network| {
            let option = network.options.get(GATEWAY);
            option.is_some_and(|text| parse_bool(text) == Ok(true))
        });

        // The driver is not asked when the ports move here, because a container leaves a bridge network.
        let is_local = joined.iter().all(|network| network.scope == "local");
        let is_wide_open = container.has_ipv6_wildcard && is_local;
        let hides_clients =
            joined.iter().copied().any(has_ipv6) && !bridge_has_ipv6 && !defaults.lacks_proxy;

        let is_overridden = joined
            .iter()
            .any(|one| one.options.contains_key(HOST_BINDING));

        let mut mappings = container.host_ports.clone();
        let reason = if is_wide_open
            && !is_overridden
            && let Some(address) = default_address
        {
            let bind = |one: &PortMapping| {
                let own = one.host_address.filter(|own| !own.is_unspecified());
                one.at(own.or(address.parse().ok()))
            };
            mappings = mappings.iter().map(bind).collect();
            format!("are open at all addresses, despite the default {address} in daemon.json")
        } else if is_wide_open && hides_clients {
            "show IPv6 clients as a local IPv4 address, which servers tend to trust".to_owned()
        } else if snapshot.listening_elsewhere.contains(&container.id) {
            "refuse connections, because it listens only on its first interface".to_owned()
        } else if has_option && !container.labels.has(GATEWAY) {
            format!("need a second interface, so its network's option {GATEWAY} has no effect")
        } else if defaults.lacks_proxy && container.labels.has(COMPOSE_PROJECT) {
            "are closed to other containers, because userland-proxy is off".to_owned()
        } else {
            continue;
        };

        let name = &container.name;
        let message = format!("the ports that Docker publishes for container {name} {reason}");
        let remedy = ports::remedy(&mappings);
        problems.push(Warning::new(Code::DOCKER_PORTS, message, remedy).about(name));
    }
    problems
}

/// Finds the settings for bridges that a Compose project has lost by leaving its own.
pub(super) fn defaults(snapshot: &Snapshot) -> Vec<Warning> {
    let is_compose = |network: &&Network| network.labels.contains_key(COMPOSE_NETWORK);
    let networks = Vec::from_iter(snapshot.own_networks().filter(is_compose));

    let mut problems = Vec::new();
    for network in &networks {
        for (key, value) in &snapshot.bridge_defaults().options {
            if let Some(remedy) = remedy_for_default(network, key, value) {
                let name = &network.name;
                let message = format!(
                    "the default {key}={value} in daemon.json has no effect on network {name}"
                );
                problems.push(Warning::new(Code::BRIDGE_DEFAULTS, message, remedy).about(name));
            }
        }
    }

    // Docker itself creates the bridge with this option.
    if let Some(bridge) = gwbridge(snapshot)
        && bridge.options.get(ICC).map(|text| parse_bool(text)) != Some(Ok(false))
        && networks.iter().any(|network| !network.internal)
    {
        let message = format!(
            "containers of different projects can reach each other on {GWBRIDGE}, because it was \
             created without {ICC}=false"
        );
        let remedy = format!(
            "stop its containers, and recreate it with that option; or give each network the option \
             {GATEWAY}=true"
        );
        problems.push(Warning::new(Code::BRIDGE_DEFAULTS, message, remedy).about(GWBRIDGE));
    }
    problems
}

/// Returns how to give `network` the effect of a default option, unless it has that.
fn remedy_for_default(network: &Network, key: &str, value: &str) -> Option<String> {
    if network.options.contains_key(key) {
        return None;
    }

    match key {
        HOST_BINDING => None,
        ICC if network.options.contains_key(ALLOW) => None,
        INTERFACE_PREFIX => Some("give the network that option".to_owned()),
        ENABLE_IPV6 if parse_bool(value) == Ok(true) && !has_ipv6(network) => Some(format!(
            "give the network `enable_ipv6: true`, or the option {key}=false"
        )),
        _ if key != ICC && network.internal => None,
        _ => {
            let remedy = bridge_options::check(key, value).err()?.remedy;
            Some(format!(
                "{remedy}; or, if it is not needed there, give the network that option with Docker's \
                 own default value"
            ))
        }
    }
}

fn gwbridge(snapshot: &Snapshot) -> Option<&Network> {
    snapshot.networks.iter().find(|one| one.name == GWBRIDGE)
}

fn has_ipv6(network: &Network) -> bool {
    network.subnets().any(|subnet| subnet.addr().is_ipv6())
}
