//! The networks that this host is attached to.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_linux::interfaces::{self, OWN_VETH, UPLINK_BRIDGE};

/// Documentation addresses (RFC 5737, RFC 3849), which only a default route covers.
pub(super) const ANYWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// A snapshot of this host's addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// One entry for each address of each interface.
    pub networks: Vec<Network>,
    /// The source addresses of the IPv4 and IPv6 default routes.
    pub default_sources: Vec<IpAddr>,
}

/// This host's attachment to an underlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The name of the interface. Unlike its index, that survives a restart of a VPN.
    pub interface: String,
    /// This host's address, with its prefix length.
    pub address: IpNet,
    /// How the interface differs from that of the default route.
    pub kind: NetworkKind,
}

/// Kinds of network, from the least to the most likely to be relied on for secrecy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkKind {
    /// The network of a default route, or one that is internal to the host.
    Default,
    /// Another interface, such as that of a cloud's private network.
    Private,
    /// A point-to-point interface, unless it has a default route from a public address.
    Vpn,
}

impl Host {
    /// Queries the kernel. Blocks the thread while other programs change interfaces.
    pub(crate) fn read() -> io::Result<Self> {
        let default_sources: Vec<_> = ANYWHERE.into_iter().filter_map(source_towards).collect();

        let mut networks = Vec::new();
        let mut default_interfaces = BTreeSet::new();
        for (own, is_point_to_point) in interfaces::addresses_with_link_type()? {
            // An IPv4 address is listed under its label, such as `eth0:1`.
            let interface = own.interface.split(':').next().unwrap_or_default();
            if default_sources.contains(&own.net.addr()) {
                default_interfaces.insert(interface.to_owned());
            }

            // PPPoE and some virtual servers reach the internet over a point-to-point link.
            let is_uplink = default_sources.contains(&own.net.addr()) && is_public(own.net.addr());
            let kind = if is_point_to_point && !is_uplink {
                NetworkKind::Vpn
            } else {
                NetworkKind::Default
            };
            networks.push(Network {
                interface: interface.to_owned(),
                address: own.net,
                kind,
            });
        }

        for network in &mut networks {
            let is_default =
                default_interfaces.is_empty() || default_interfaces.contains(&network.interface);
            if !is_default && !network.is_internal() {
                network.kind = network.kind.max(NetworkKind::Private);
            }
        }

        Ok(Self {
            networks,
            default_sources,
        })
    }

    pub(crate) fn has_separate_network(&self) -> bool {
        self.networks.iter().any(Network::is_separate)
    }

    /// Returns the network on which this host has `address`.
    pub(crate) fn network_with(&self, address: IpAddr) -> Option<&Network> {
        self.networks.iter().find(|own| own.ip() == address)
    }

    pub(super) fn has_default_route(&self, network: &Network) -> bool {
        self.default_sources.contains(&network.ip())
    }

    /// Returns whether `current` has only a wider route to `remote`, which belongs on `before`.
    pub(super) fn is_fallback(&self, before: &Network, current: &Network, remote: IpAddr) -> bool {
        let subnet = before.address;
        if current.interface == before.interface || subnet.contains(&current.ip()) {
            return false;
        }
        subnet.contains(&remote) || (before.is_separate() && self.has_default_route(current))
    }
}

impl Network {
    /// Returns this host's address.
    pub fn ip(&self) -> IpAddr {
        self.address.addr()
    }

    /// Returns whether this is a private network or a VPN.
    pub fn is_separate(&self) -> bool {
        self.kind != NetworkKind::Default
    }

    /// Returns whether packets to other hosts leave through another interface. Hosts that run a
    /// routing protocol have their address on such a device.
    pub(super) fn is_internal(&self) -> bool {
        let name = self.interface.as_str();
        let prefixes = ["dummy", OWN_VETH, UPLINK_BRIDGE];
        name == "lo"
            || interfaces::is_docker_bridge(name)
            || prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Returns the network to use, now that the kernel would use `current` in place of this one.
    ///
    /// A new address or a new name is followed. A route that merely takes over while a private
    /// network is down is not.
    pub(super) fn followed_by(&self, current: Option<&Self>) -> Self {
        let Some(current) = current else {
            return self.clone();
        };

        let is_same = current.interface == self.interface || current.ip() == self.ip();
        if !is_same && self.is_separate() && current.kind <= self.kind {
            return self.clone();
        }
        Self {
            kind: current.kind.max(self.kind),
            ..current.clone()
        }
    }
}

/// Returns whether `address` is outside the ranges for private use, including the shared address
/// space (RFC 6598) that many VPNs use.
pub fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..128, ..]);
            !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared)
        }
        // Global unicast addresses are allocated from 2000::/3.
        IpAddr::V6(ip) => matches!(ip.octets(), [0x20..0x40, ..]),
    }
}

/// Returns the source address of packets to `destination`, if there is a route to it.
pub(crate) fn source_towards(destination: IpAddr) -> Option<IpAddr> {
    let unspecified: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    // Connecting a UDP socket performs a route lookup without sending anything.
    let socket = UdpSocket::bind((unspecified, 0)).ok()?;
    socket.connect((destination, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
