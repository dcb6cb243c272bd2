//! This host's interfaces and routes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use tracing::debug;
use weave_linux::interfaces::{self, UPLINK_BRIDGE};
use weave_linux::route;

/// Documentation addresses (RFC 5737, RFC 3849), which only a default route covers.
const ANYWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Returns the route to an address, if there is one.
pub type RouteLookup<'a> = &'a dyn Fn(IpAddr) -> Option<Route>;

/// What `ip route get` shows for an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The source address.
    pub source: IpAddr,
    /// The names of the output interfaces. A multipath route has several.
    pub interfaces: BTreeSet<String>,
}

/// A snapshot of this host's addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// The interfaces that can lead to other hosts, by name.
    pub interfaces: BTreeMap<String, Interface>,
    /// The addresses of the others: loopback and dummy interfaces, and the bridges of containers.
    pub internal: BTreeSet<IpAddr>,
    /// The source addresses of the IPv4 and IPv6 default routes.
    pub default_sources: Vec<IpAddr>,
}

/// An interface that can lead to other hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Interface {
    /// Its addresses with their prefix lengths, primary ones first.
    pub addresses: Vec<IpNet>,
    /// Whether it is a port of a bridge or a bond.
    pub is_port: bool,
    /// Whether it is a WireGuard, TUN or TAP device.
    pub is_vpn: bool,
}

impl Host {
    /// Queries the kernel. Blocks the thread while other programs change interfaces.
    pub(crate) fn read() -> io::Result<Self> {
        let default_routes = ANYWHERE.into_iter().filter_map(Route::look_up);
        let mut host = Self {
            default_sources: default_routes.map(|route| route.source).collect(),
            ..Self::default()
        };

        interfaces::with_links(|links| {
            for link in links.values() {
                let is_internal = link.name == "lo"
                    || link.kind == "dummy"
                    || link.name.starts_with("veth")
                    || link.name.starts_with(UPLINK_BRIDGE)
                    || interfaces::is_docker_bridge(&link.name);
                if !is_internal {
                    let interface = Interface {
                        addresses: Vec::new(),
                        is_port: link.master.is_some(),
                        is_vpn: matches!(link.kind.as_str(), "wireguard" | "tun"),
                    };
                    host.interfaces.insert(link.name.clone(), interface);
                }
            }
        })?;

        for own in interfaces::addresses()? {
            // An IPv4 address is listed under its label, such as `eth0:1`.
            let name = own.interface.split(':').next().unwrap_or_default();
            if let Some(interface) = host.interfaces.get_mut(name) {
                interface.addresses.push(own.net);
            } else {
                host.internal.insert(own.net.addr());
            }
        }
        Ok(host)
    }

    /// Returns whether any interface has `address`.
    pub(crate) fn has(&self, address: IpAddr) -> bool {
        self.internal.contains(&address) || self.interfaces.values().any(|one| one.has(address))
    }

    /// Returns whether a route could move from one interface to another.
    pub(crate) fn has_several_uplinks(&self) -> bool {
        let uplinks = self.interfaces.values().filter(|one| !one.is_port);
        uplinks.count() > 1
    }

    /// Returns the addresses of the interface with this name.
    pub(super) fn addresses_on(&self, name: &str) -> impl Iterator<Item = IpAddr> + use<'_> {
        let interface = self.interfaces.get(name).into_iter();
        interface.flat_map(|one| &one.addresses).map(IpNet::addr)
    }

    /// Returns whether a route uses the network on which this host has the address `own`.
    pub(super) fn leads_through(&self, route: &Route, own: IpAddr) -> bool {
        if self.internal.contains(&own) {
            return true;
        }

        // A lease on another link can repeat the address, and then it names no network.
        let mut holders = self.interfaces.iter().filter(|(_, one)| one.has(own));
        match (holders.next(), holders.next()) {
            (Some((name, _)), None) => self.interfaces_beside(route).contains(name),
            _ => false,
        }
    }

    /// Returns the interfaces of a route, and those that share the subnet of its source with them,
    /// as a cable and Wi-Fi do. A VPN is a network of its own, whatever its subnet.
    pub(super) fn interfaces_beside(&self, route: &Route) -> BTreeSet<String> {
        let lans = || self.interfaces.iter().filter(|(_, one)| !one.is_vpn);

        let mut subnets = BTreeSet::new();
        for (_, interface) in lans().filter(|(name, _)| route.interfaces.contains(*name)) {
            let own = interface.addresses.iter();
            subnets.extend(
                own.filter(|net| net.addr() == route.source)
                    .map(IpNet::trunc),
            );
        }

        let mut names = route.interfaces.clone();
        for (name, interface) in lans() {
            let mut own = interface.addresses.iter();
            if own.any(|net| subnets.contains(&net.trunc())) {
                names.insert(name.clone());
            }
        }
        names
    }
}

impl Interface {
    fn has(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|net| net.addr() == address)
    }
}

impl Route {
    /// Asks the kernel. A failed query counts as no route, and is repeated at the next check.
    pub(crate) fn look_up(to: IpAddr) -> Option<Self> {
        let query = || {
            let Some(route) = route::look_up(to)? else {
                return Ok(None);
            };
            interfaces::with_links(|links| {
                let names = route.interfaces.iter();
                let names = names.map(|index| Some(links.get(index)?.name.clone()));
                Some(Self {
                    source: route.source,
                    interfaces: names.collect::<Option<_>>()?,
                })
            })
        };
        query()
            .inspect_err(|error| debug!(%to, %error, "failed to look up a route"))
            .ok()?
    }
}
