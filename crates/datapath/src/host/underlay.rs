//! Queries about the underlay network: path MTUs, egress interfaces and routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use ipnet::{IpNet, Ipv4Net};
use weave_linux::interfaces::is_exposed;
use weave_linux::link::Link;
use weave_linux::route::IpRoute;

use super::HostDatapath;
use crate::DatapathError;

/// Documentation addresses (RFC 5737, RFC 3849). No real network uses them, so a route lookup
/// yields the default route.
const DEFAULT_ROUTE_TARGETS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

impl HostDatapath {
    /// Returns the MTU of the default route in bytes, or `None` if there is no default route.
    pub async fn default_mtu(&self) -> Result<Option<u32>, DatapathError> {
        let mtus = self.underlay_mtus(DEFAULT_ROUTE_TARGETS.to_vec()).await?;
        Ok(mtus.into_iter().flatten().next())
    }

    /// Returns the path MTU to each underlay address in bytes, or `None` if it has no route.
    pub async fn underlay_mtus(
        &self,
        peers: Vec<IpAddr>,
    ) -> Result<Vec<Option<u32>>, DatapathError> {
        self.query("look up path MTUs", move |devices| {
            let mtus = devices.in_host.path_mtus(peers)?.into_iter();
            Ok(mtus.map(|mtu| mtu.ok().flatten()).collect())
        })
        .await
    }

    /// Returns a human-readable description of the NIC, and its driver, that is used to reach `to`.
    ///
    /// Returns `None` if there is no route or the lookup fails.
    pub async fn nic_towards(&self, to: IpAddr) -> Option<String> {
        let lookup = self.query("look up the route to a host", move |devices| {
            devices.in_host.interface_to(to)
        });
        let Ok(Some(Link { name, .. })) = lookup.await else {
            return None;
        };

        // Virtual devices have no driver link.
        let driver = std::fs::read_link(format!("/sys/class/net/{name}/device/driver")).ok();
        match driver.as_deref().and_then(Path::file_name) {
            Some(driver) => Some(format!("{name} (driver {})", driver.display())),
            None => Some(name),
        }
    }

    /// Returns the exposed IPv4 subnets that the host routes to another device, with its name.
    pub async fn diverted_subnets(&self) -> Result<Vec<(IpNet, String)>, DatapathError> {
        self.query("look up the routes to exposed subnets", |devices| {
            let mut exposed = devices.in_host.links(None)?;
            exposed.retain(|link| is_exposed(&link.name));

            let mut diverted = Vec::new();
            for route in devices.in_host.ipv4_routes()? {
                let subnet = route.destination;
                let is_own = exposed.iter().any(|link| link.index == route.interface);
                if !is_own || subnet.addr().is_multicast() {
                    continue;
                }

                // Only a lookup follows the routing rules. One address may be the host's own.
                for address in subnet.hosts().take(2) {
                    if let Some(Link { name, .. }) = devices.in_host.interface_to(address)?
                        && name != "lo"
                        && !is_exposed(&name)
                    {
                        diverted.push((subnet, name));
                        break;
                    }
                }
            }
            Ok(diverted)
        })
        .await
    }

    /// Returns the host routes that overlap `subnet`, each with its egress device.
    pub async fn routes_within(
        &self,
        subnet: Ipv4Net,
    ) -> Result<Vec<(IpRoute, Option<Link>)>, DatapathError> {
        let overlaps = move |route: &IpRoute| match &route.destination {
            IpNet::V4(net) => net.contains(&subnet) || subnet.contains(net),
            IpNet::V6(_) => false,
        };

        self.query("list the host's routes", move |devices| {
            let routes = devices.in_host.ipv4_routes()?;
            let links = devices.in_host.links(None)?;

            let mut found = Vec::new();
            for route in routes.into_iter().filter(overlaps) {
                let device = links.iter().find(|link| link.index == route.interface);
                found.push((route, device.cloned()));
            }
            Ok(found)
        })
        .await
    }
}
