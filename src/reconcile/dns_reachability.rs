//! Warns when the host's firewall or routes keep containers from reaching the weaveDNS server.
//!
//! This concerns only the containers that were started with `weave dns-args`. Their queries reach
//! the server through one of Docker's bridges, so they pass the host's input rules.
//! ufw and most hand-written rule sets drop them. The responses follow the host's routes, which a
//! VPN may have taken over.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::common::task::blocking;
use crate::common::tick;
use crate::common::warnings::{Warning, Warnings};
use crate::config::Paths;
use crate::dns::Dns;
use crate::firewall::host_commands::HostFirewall;
use crate::linux::input_probe::{self, Outcome};
use crate::linux::interfaces::{self, InterfaceAddress};
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::nftables::Hook;

/// Time between checks. The kernel does not report changes to iptables-legacy rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// How long firewalld may block queries before that is reported. A reload removes Docker's bridges
/// from their zone, and Docker took up to 14 seconds to add them again in tests.
const FIREWALLD_GRACE: Duration = Duration::from_secs(30);

const FIREWALL_TOPIC: &str = "dns firewall";
const ROUTE_TOPIC: &str = "dns route";

/// Probes the path from Docker's bridges to the server and maintains the warnings, until shutdown.
pub(super) async fn watch(dns: Dns, paths: Paths, warnings: Warnings) {
    let mut blocked_since = None;
    loop {
        tick::sleep(CHECK_INTERVAL).await;

        let (mut detour, mut blocked) = (None, None);
        if let Some((server, clients)) = server_with_clients(&dns) {
            let paths = paths.clone();
            let check = move || {
                (
                    diagnose_routes(&clients),
                    diagnose(server, &clients, &paths),
                )
            };
            (detour, blocked) = blocking(check).await;
        }
        warnings.note(ROUTE_TOPIC, detour);

        let Some(blocked) = blocked else {
            blocked_since = None;
            warnings.clear(FIREWALL_TOPIC);
            continue;
        };
        if blocked_since.get_or_insert_with(Instant::now).elapsed() >= blocked.grace {
            warnings.set(FIREWALL_TOPIC, blocked.warning);
        } else {
            tracing::debug!("queries are blocked; waiting in case firewalld is reloading");
        }
    }
}

/// A firewall that blocks queries.
struct Blocked {
    warning: Warning,
    /// How long the firewall may block queries without needing a rule.
    grace: Duration,
}

/// Returns the server's IPv4 address and the source addresses of its clients, if it has any.
fn server_with_clients(dns: &Dns) -> Option<(SocketAddrV4, BTreeSet<IpAddr>)> {
    let Ok(SocketAddr::V4(server)) = dns.listening() else {
        return None;
    };

    // In a container, a loopback address is not the host's.
    let clients = dns.clients_of((*server.ip()).into());
    if clients.is_empty() || server.ip().is_loopback() {
        return None;
    }
    Some((server, clients))
}

/// Describes the firewall that keeps `clients` from reaching `server`, if there is one.
fn diagnose(server: SocketAddrV4, clients: &BTreeSet<IpAddr>, paths: &Paths) -> Option<Blocked> {
    let (bridge, outcome) = find_blocked_bridge(server, clients)?;

    // The test query passes the output rules first. If those stop it, the input rules are untested.
    let input = HostFirewall::detect(paths, Hook::Input);
    let (message, commands) = if outcome == Outcome::Dropped {
        (
            format!(
                "containers that use `weave dns-args` cannot reach weaveDNS: the host's firewall \
                 blocks queries from {bridge} to {server}"
            ),
            input.allow(server),
        )
    } else {
        let output = HostFirewall::detect(paths, Hook::Output);
        (
            format!(
                "cannot verify that containers reach weaveDNS at {server}: the host's firewall \
                 blocks the outgoing test query on {bridge}"
            ),
            format!("{} && {}", input.allow(server), output.allow(server)),
        )
    };

    let grace = if input.has_firewalld() {
        FIREWALLD_GRACE
    } else {
        Duration::ZERO
    };
    Some(Blocked {
        warning: Warning::new(message, format!("run: {commands}")),
        grace,
    })
}

/// Sends a test query through each bridge in use. Returns the first on which it does not arrive.
fn find_blocked_bridge(
    server: SocketAddrV4,
    clients: &BTreeSet<IpAddr>,
) -> Option<(String, Outcome)> {
    let addresses = interfaces::addresses();
    for bridge in bridges_in_use(&addresses, clients) {
        let name = &bridge.interface;
        let Some(source) = container_address(bridge.net) else {
            continue;
        };

        match input_probe::probe(name, source, server) {
            Ok(Outcome::Accepted) => {}
            Ok(outcome) => return Some((name.clone(), outcome)),
            Err(error) => tracing::debug!(%error, name, "failed to probe the firewall"),
        }
    }
    None
}

/// Returns a warning if the host routes packets for one of the `clients` away from its bridge.
fn diagnose_routes(clients: &BTreeSet<IpAddr>) -> Option<Warning> {
    let mut netlink = Netlink::open(&NetNs::current().ok()?).ok()?;

    for bridge in interfaces::addresses() {
        if !bridge.is_of_docker() || !bridge.net.addr().is_ipv4() {
            continue;
        }
        let Some(client) = clients.iter().find(|client| bridge.net.contains(*client)) else {
            continue;
        };

        // All clients on a bridge share its route, so one of them stands for the others.
        let detour = match netlink.interface_to(*client).ok()? {
            Some(link) if link.name == bridge.interface => continue,
            Some(link) => format!("to {}", link.name),
            None => "nowhere".to_owned(),
        };

        let subnet = bridge.net.trunc();
        let message = format!(
            "containers that use `weave dns-args` cannot reach weaveDNS: the host routes its \
             responses for {subnet} {detour} instead of to {}",
            bridge.interface
        );

        // A rule that selects the main table does not help if the wrong route is in that table.
        let mut routes = netlink.ipv4_routes().ok()?;
        routes.retain(|route| {
            route.destination.contains(client) && subnet.contains(&route.destination)
        });
        let remedy = match &routes[..] {
            [] => "restart Docker, which restores the route of its bridge".to_owned(),
            [_] => format!("run: ip rule add to {subnet} lookup main"),
            _ => format!("remove the other routes that `ip route show root {subnet}` lists"),
        };
        return Some(Warning::new(message, remedy));
    }
    None
}

/// Selects the bridges of Docker that have one of the `clients` on them.
fn bridges_in_use<'a>(
    addresses: &'a [InterfaceAddress],
    clients: &BTreeSet<IpAddr>,
) -> impl Iterator<Item = &'a InterfaceAddress> {
    addresses.iter().filter(|address| {
        address.is_of_docker() && clients.iter().any(|client| address.net.contains(client))
    })
}

/// Picks an IPv4 address that a container on the bridge with this address could have. Docker
/// assigns the highest one last.
fn container_address(bridge: IpNet) -> Option<Ipv4Addr> {
    let IpNet::V4(bridge) = bridge else {
        return None;
    };
    bridge.hosts().rev().find(|host| *host != bridge.addr())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bridges_that_carry_queries_are_probed() {
        let addresses = [
            ("eth0", "10.32.0.1/24"),
            ("docker0", "172.17.0.1/16"),
            ("br-0123456789ab", "172.19.0.1/16"),
            ("docker_gwbridge", "172.18.0.1/16"),
        ]
        .map(|(interface, net)| InterfaceAddress {
            interface: interface.to_owned(),
            net: net.parse().unwrap(),
        });
        let probed = |addresses, clients: &[[u8; 4]]| {
            let clients = clients.iter().copied().map(IpAddr::from).collect();
            bridges_in_use(addresses, &clients)
                .map(|bridge| bridge.interface.as_str())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            probed(&addresses, &[[10, 32, 0, 2], [172, 19, 0, 2]]),
            ["br-0123456789ab"]
        );
    }
}
