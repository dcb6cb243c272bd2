//! Warns when the host's firewall or routes keep containers from using weaveDNS.
//!
//! Queries reach the server through one of Docker's bridges, so they pass the host's input rules.
//! ufw and most hand-written rule sets drop them. The responses follow the host's routes, which a
//! VPN may have taken over.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde_json::json;
use tokio::time::timeout;

use crate::common::task::blocking;
use crate::common::warnings::{Warning, Warnings};
use crate::config::Paths;
use crate::dns::Dns;
use crate::docker::engine::Engine;
use crate::firewall::host_commands::HostFirewall;
use crate::linux::input_probe::{self, Outcome};
use crate::linux::interfaces::{self, DEFAULT_BRIDGE, GATEWAY_BRIDGE, InterfaceAddress};
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::nftables::Hook;

/// Time between checks. The kernel does not report changes to iptables-legacy rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// How long firewalld may block queries before that is reported. A reload removes Docker's bridges
/// from their zone, and Docker took up to 14 seconds to add them again in tests.
const FIREWALLD_GRACE: Duration = Duration::from_secs(30);

/// How long the first check waits for Docker, which does not answer while it is starting plugins.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(5);

/// A source address that no rule is likely to allow (TEST-NET-1, RFC 5737).
const UNKNOWN_SOURCE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

const FIREWALL_TOPIC: &str = "dns firewall";
const ROUTE_TOPIC: &str = "dns route";

/// Probes the path from Docker's bridges to weaveDNS and maintains the warning.
#[derive(Debug)]
pub(crate) struct DnsReachability {
    pub(crate) dns: Dns,
    pub(crate) engine: Engine,
    pub(crate) paths: Paths,
    pub(crate) warnings: Warnings,
}

/// A firewall that blocks queries.
struct Blocked {
    warning: Warning,
    /// How long the firewall may block queries without needing a rule.
    grace: Duration,
}

impl DnsReachability {
    /// Runs the first check, as soon as the server has tried to bind its address.
    ///
    /// Docker creates `docker_gwbridge` for the first container that needs it, but rules that name
    /// an interface can only be tested once it exists. On a host that filters input, the bridge is
    /// therefore created in advance.
    pub(crate) async fn first_check(&self) {
        self.dns.listening_changed().await;
        if let Some(server) = self.server()
            && !interfaces::names().contains(GATEWAY_BRIDGE)
            && blocking(move || filters_input(server)).await
        {
            create_gateway_bridge(&self.engine).await;
        }

        // `weave launch` prints the result, so there is no time for a grace period.
        let blocked = self.check_firewall().await;
        let warning = blocked.map(|blocked| blocked.warning);
        self.warnings.note(FIREWALL_TOPIC, warning);
    }

    /// Repeats the checks until shutdown.
    pub(crate) async fn run(self) {
        let mut blocked_since = None;
        loop {
            let _ = timeout(CHECK_INTERVAL, self.dns.listening_changed()).await;
            self.warnings.note(ROUTE_TOPIC, self.check_routes().await);

            let Some(blocked) = self.check_firewall().await else {
                blocked_since = None;
                self.warnings.clear(FIREWALL_TOPIC);
                continue;
            };
            if blocked_since.get_or_insert_with(Instant::now).elapsed() >= blocked.grace {
                self.warnings.set(FIREWALL_TOPIC, blocked.warning);
            } else {
                tracing::debug!("queries are blocked; waiting in case firewalld is reloading");
            }
        }
    }

    async fn check_firewall(&self) -> Option<Blocked> {
        let server = self.server()?;
        let clients = self.dns.client_addresses();
        let paths = self.paths.clone();
        blocking(move || diagnose(server, &clients, &paths)).await
    }

    async fn check_routes(&self) -> Option<Warning> {
        self.server()?;
        let clients = self.dns.client_addresses();
        if clients.is_empty() {
            return None;
        }
        blocking(move || diagnose_routes(&clients)).await
    }

    /// The server's address, if it is an IPv4 address to which containers can send queries.
    fn server(&self) -> Option<SocketAddrV4> {
        let Ok(SocketAddr::V4(server)) = self.dns.listening() else {
            return None;
        };
        if server.ip().is_loopback() || server.ip().is_unspecified() {
            return None;
        }
        Some(server)
    }
}

/// Describes the firewall that keeps `clients` from reaching `server`, if there is one.
fn diagnose(server: SocketAddrV4, clients: &BTreeSet<IpAddr>, paths: &Paths) -> Option<Blocked> {
    let (bridge, outcome) = find_blocked_bridge(server, clients)?;

    // The test query passes the output rules first. If those stop it, the input rules are untested.
    let input = HostFirewall::detect(paths, Hook::Input);
    let (message, commands) = if outcome == Outcome::Dropped {
        (
            format!(
                "containers cannot resolve names through weaveDNS: the host's firewall blocks \
                 queries from {bridge} to {server}"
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
            "containers cannot resolve names through weaveDNS: the host routes its responses for \
             {subnet} {detour} instead of to {}",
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

/// Selects the bridges through which queries arrive: `docker_gwbridge`, or `docker0` as a stand-in
/// while that does not exist, and any other bridge with one of the `clients` on it.
fn bridges_in_use<'a>(
    addresses: &'a [InterfaceAddress],
    clients: &BTreeSet<IpAddr>,
) -> impl Iterator<Item = &'a InterfaceAddress> {
    let main = if addresses.iter().any(|a| a.interface == GATEWAY_BRIDGE) {
        GATEWAY_BRIDGE
    } else {
        DEFAULT_BRIDGE
    };
    addresses.iter().filter(move |address| {
        let has_client = || clients.iter().any(|client| address.net.contains(client));
        address.interface == main || address.is_of_docker() && has_client()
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

/// Whether the firewall blocks queries that arrive on an interface unrelated to Docker.
fn filters_input(server: SocketAddrV4) -> bool {
    interfaces::addresses()
        .iter()
        .filter(|address| !address.is_of_docker() && !address.net.addr().is_loopback())
        .find_map(|address| input_probe::probe(&address.interface, UNKNOWN_SOURCE, server).ok())
        .is_some_and(|outcome| outcome != Outcome::Accepted)
}

/// Creates `docker_gwbridge` with the options that Docker would use
/// (moby, `libnetwork/default_gateway_linux.go`).
async fn create_gateway_bridge(engine: &Engine) {
    let definition = json!({
        "Name": GATEWAY_BRIDGE,
        "CheckDuplicate": true,
        "Driver": "bridge",
        "EnableIPv6": false,
        "Options": {
            "com.docker.network.bridge.name": GATEWAY_BRIDGE,
            "com.docker.network.bridge.enable_icc": "false",
            "com.docker.network.bridge.enable_ip_masquerade": "true",
        },
    });
    let engine = engine.clone().with_timeout(DOCKER_TIMEOUT);
    match engine.create_network(&definition).await {
        Ok(()) => tracing::info!("created {GATEWAY_BRIDGE} to test the host's firewall"),
        Err(error) => tracing::debug!(%error, "failed to create {GATEWAY_BRIDGE}"),
    }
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
        assert_eq!(probed(&addresses[..3], &[]), ["docker0"]);
        assert_eq!(probed(&addresses, &[]), ["docker_gwbridge"]);
        assert_eq!(
            probed(&addresses, &[[10, 32, 0, 2], [172, 19, 0, 2]]),
            ["br-0123456789ab", "docker_gwbridge"]
        );
    }
}
