//! Checks that the ports of `-p` are no more open on `docker_gwbridge` than on a bridge network.
//!
//! A swarm network behaves like Docker's overlay instead.

use weave_docker::engine::dockerd::BridgeDefaults;
use weave_docker::ports::{self, PortMapping};
use weave_linux::interfaces::GWBRIDGE;

use super::{Definition, Driver, Facts, Refusal, has_ipv6};
use crate::bridge_options::HOST_BINDING;

pub(super) fn check(facts: &Facts<'_>) -> Result<(), Refusal> {
    if facts.ports.is_empty() || !facts.definitions().any(uses_gwbridge) {
        return Ok(());
    }

    let needs_default = facts.ports.iter().any(|one| one.host_address.is_none());
    let unknown = BridgeDefaults::default();
    let defaults = match facts.defaults {
        Ok(defaults) => &defaults.bridge,
        Err(cause) if needs_default => return Err(unknown_address(cause)),
        Err(_) => &unknown,
    };

    if needs_default
        && let Some(address) = defaults.options.get(HOST_BINDING)
        && address != "0.0.0.0"
    {
        check_binding(facts, address)?;
    }

    // Docker's proxy relays IPv6 clients over IPv4. Without it, the port is closed to them.
    if !defaults.lacks_proxy {
        check_ipv6_clients(facts)?;
    }
    Ok(())
}

/// Checks that the ports get the default `address` of daemon.json, or that a network overrides it.
fn check_binding(facts: &Facts<'_>, address: &str) -> Result<(), Refusal> {
    // The option of our networks accepts only 0.0.0.0.
    let is_overridden =
        |one: &Definition| one.driver == Driver::Ours && matches!(one.binding, Ok(Some(_)));
    let is_bound = matches!(&facts.gwbridge.binding, Ok(Some(own)) if own == address);
    let mut networks = facts.definitions();
    if is_bound || networks.any(|one| is_bridge(one) || is_overridden(one)) {
        return Ok(());
    }

    let mut bindings = Vec::from_iter(facts.definitions().map(|one| &one.binding));
    bindings.push(&facts.gwbridge.binding);
    if let Some(cause) = bindings.into_iter().find_map(|one| one.as_ref().err()) {
        return Err(unknown_address(cause));
    }
    check_networks_are_known(facts)?;

    let bind = |one: &PortMapping| one.at(one.host_address.or(address.parse().ok()));
    let label = ports::remedy(&facts.ports.iter().map(bind).collect());
    Err(Refusal::new(
        format!(
            "the container's ports would be open at all addresses, because {GWBRIDGE} ignores the \
             default {HOST_BINDING} in daemon.json"
        ),
        format!("put an address in front of each port, or {label}"),
    ))
}

fn check_ipv6_clients(facts: &Facts<'_>) -> Result<(), Refusal> {
    let accepts_ipv6 = |one: &PortMapping| {
        let address = one.host_address;
        address.is_none_or(|address| address.is_ipv6() && !address.is_loopback())
    };
    let with_ipv6 = || {
        let networks = facts.definitions();
        networks.filter(|one| has_ipv6(one.subnets.iter().copied()))
    };

    // A bridge without IPv6 hides IPv6 clients just as well.
    if !facts.ports.iter().any(accepts_ipv6)
        || !with_ipv6().any(uses_gwbridge)
        || facts.gwbridge.has_ipv6
        || with_ipv6().any(is_bridge)
    {
        return Ok(());
    }
    check_networks_are_known(facts)?;

    let label = ports::remedy(facts.ports);
    Err(Refusal::new(
        format!(
            "IPv6 clients of the container's ports would appear as a local IPv4 address, which \
             servers tend to trust, because {GWBRIDGE} has no IPv6"
        ),
        format!("{label}, or put 0.0.0.0: in front of each port"),
    ))
}

/// An unknown network may be a bridge that takes the ports.
fn check_networks_are_known(facts: &Facts<'_>) -> Result<(), Refusal> {
    let mut networks = facts.networks.iter();
    match networks.find_map(|one| one.definition.as_ref().err()) {
        Some(cause) => Err(unknown_address(cause)),
        None => Ok(()),
    }
}

fn unknown_address(cause: &str) -> Refusal {
    Refusal::unknown(format!(
        "cannot tell at which address Docker publishes the container's ports: {cause}"
    ))
}

fn uses_gwbridge(network: &Definition) -> bool {
    network.driver == Driver::Ours && network.is_local && !network.is_internal
}

fn is_bridge(network: &Definition) -> bool {
    network.driver != Driver::Ours && network.is_local && !network.is_internal
}
