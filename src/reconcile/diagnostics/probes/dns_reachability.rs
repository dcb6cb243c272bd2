//! Tests whether the host's firewall and routes let containers reach the weaveDNS server.
//!
//! This concerns only the containers that were started with `weave dns-args`. Their queries reach
//! the server through one of Docker's bridges, so they pass the host's input rules.
//! ufw and most hand-written rule sets drop them. The responses follow the host's routes, which a
//! VPN may have taken over.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use ipnet::IpNet;

use crate::common::task::blocking;
use crate::common::warnings::Warning;
use crate::config::Paths;
use crate::dns::Dns;
use crate::firewall::host_commands::HostFirewall;
use crate::linux::input_probe::{self, Outcome};
use crate::linux::interfaces::{self, InterfaceAddress};
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::nftables::Hook;

/// What keeps containers from reaching the server.
#[derive(Debug, Default)]
pub(crate) struct Obstacles {
    /// A route that leads the responses astray.
    pub detour: Option<Warning>,
    pub blocked: Option<Blocked>,
}

/// A firewall that blocks queries.
#[derive(Debug)]
pub(crate) struct Blocked {
    pub warning: Warning,
    pub by_firewalld: bool,
}

/// Probes the path from Docker's bridges to the server. This has to be repeated, because the kernel
/// does not report changes to iptables-legacy rules.
pub(crate) async fn probe(dns: &Dns, paths: &Paths) -> Obstacles {
    let Some((server, clients)) = server_with_clients(dns) else {
        return Obstacles::default();
    };

    let paths = paths.clone();
    blocking(move || Obstacles {
        detour: diagnose_routes(&clients),
        blocked: diagnose(server, &clients, &paths),
    })
    .await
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

    Some(Blocked {
        warning: Warning::new(message, format!("run: {commands}")),
        by_firewalld: input.has_firewalld(),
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
