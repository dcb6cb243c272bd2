//! Warns when the host's firewall blocks containers' queries to weaveDNS.
//!
//! Queries reach the server through one of Docker's bridges, so they pass the host's input rules.
//! ufw and most hand-written rule sets drop them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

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
use crate::linux::nftables::Hook;

/// Time between checks. The kernel does not report changes to iptables-legacy rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// How long the first check waits for Docker, which does not answer while it is starting plugins.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(5);

/// A source address that no rule is likely to allow (TEST-NET-1, RFC 5737).
const UNKNOWN_SOURCE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

const TOPIC: &str = "dns firewall";

/// Probes the path from Docker's bridges to weaveDNS and maintains the warning.
#[derive(Debug)]
pub(crate) struct DnsReachability {
    pub(crate) dns: Dns,
    pub(crate) engine: Engine,
    pub(crate) paths: Paths,
    pub(crate) warnings: Warnings,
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
        self.check().await;
    }

    /// Repeats the check until shutdown.
    pub(crate) async fn run(self) {
        loop {
            let _ = timeout(CHECK_INTERVAL, self.dns.listening_changed()).await;
            self.check().await;
        }
    }

    async fn check(&self) {
        let (server, clients) = (self.server(), self.dns.client_addresses());
        let paths = self.paths.clone();
        let warning = blocking(move || diagnose(server?, &clients, &paths)).await;
        self.warnings.note(TOPIC, warning);
    }

    /// The server's address, if it is an IPv4 address to which containers can send queries.
    fn server(&self) -> Option<SocketAddrV4> {
        let Ok(SocketAddr::V4(server)) = self.dns.listening() else {
            return None;
        };
        (!server.ip().is_loopback() && !server.ip().is_unspecified()).then_some(server)
    }
}

fn diagnose(server: SocketAddrV4, clients: &BTreeSet<IpAddr>, paths: &Paths) -> Option<Warning> {
    let addresses = interfaces::addresses();
    let (bridge, outcome) = bridges_in_use(&addresses, clients).find_map(|bridge| {
        let name = &bridge.interface;
        let outcome = input_probe::probe(name, container_address(bridge.net)?, server)
            .inspect_err(|error| tracing::debug!(%error, name, "failed to probe the firewall"))
            .ok()?;
        (outcome != Outcome::Accepted).then_some((name, outcome))
    })?;
    let allow = |hook| HostFirewall::detect(paths, hook).allow(server);
    let (message, commands) = if outcome == Outcome::Dropped {
        (
            format!(
                "containers cannot resolve names through weaveDNS: the host's firewall blocks \
                 queries from {bridge} to {server}"
            ),
            allow(Hook::Input),
        )
    } else {
        (
            format!(
                "cannot verify that containers reach weaveDNS at {server}: the host's firewall \
                 blocks the outgoing test query on {bridge}"
            ),
            format!("{} && {}", allow(Hook::Input), allow(Hook::Output)),
        )
    };
    Some(Warning::new(message, format!("run: {commands}")))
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
