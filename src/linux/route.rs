//! Route and path MTU lookups.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteType,
};
use nix::errno::Errno;

use super::link::Link;
use super::netlink::{Message, Netlink, NetlinkError, Result};

/// A unicast route other than a default route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpRoute {
    /// The destination prefix.
    pub destination: IpNet,
    /// The index of the output interface.
    pub interface: u32,
}

/// Where the kernel would send a packet.
#[derive(Debug, Clone, Copy)]
struct Egress {
    interface: u32,
    /// The MTU of the route, if it has one of its own.
    mtu: Option<u32>,
}

impl Netlink {
    /// Returns the IPv4 routes in the main table, excluding default routes.
    pub fn ipv4_routes(&mut self) -> Result<Vec<IpRoute>> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        let all = self.dump(&Message::GetRoute(message))?;
        Ok(all.iter().filter_map(parse_route).collect())
    }

    /// Returns the path MTU in bytes for each address, or `None` if there is no route to it.
    ///
    /// The result is the smaller of the interface MTU and the route MTU, which includes values
    /// learned from ICMP.
    pub fn path_mtus(
        &mut self,
        to: impl IntoIterator<Item = IpAddr>,
    ) -> Result<Vec<Result<Option<u32>>>> {
        // Most addresses share an interface, which is looked up only once.
        let mut link_mtus = BTreeMap::new();

        let mut mtus = Vec::new();
        for egress in self.lookup_routes(to)? {
            mtus.push(match egress {
                Ok(Some(egress)) => self.path_mtu(egress, &mut link_mtus),
                Ok(None) => Ok(None),
                Err(error) => Err(error),
            });
        }
        Ok(mtus)
    }

    /// Returns the output interface for an address, or `None` if there is no route.
    pub fn interface_to(&mut self, to: IpAddr) -> Result<Option<Link>> {
        let egress = self.lookup_routes([to])?.pop();
        match egress.transpose()?.flatten() {
            Some(egress) => self.link_by_index(egress.interface),
            None => Ok(None),
        }
    }

    /// Returns the smaller of the route's and the interface's MTU. `link_mtus` caches the latter.
    fn path_mtu(
        &mut self,
        egress: Egress,
        link_mtus: &mut BTreeMap<u32, Option<u32>>,
    ) -> Result<Option<u32>> {
        let link_mtu = match link_mtus.get(&egress.interface) {
            Some(mtu) => *mtu,
            None => self.link_by_index(egress.interface)?.map(|link| link.mtu),
        };
        link_mtus.insert(egress.interface, link_mtu);

        Ok([egress.mtu, link_mtu].into_iter().flatten().min())
    }

    /// Looks up the route to each address. An unreachable address yields `None`.
    fn lookup_routes(
        &mut self,
        to: impl IntoIterator<Item = IpAddr>,
    ) -> Result<Vec<Result<Option<Egress>>>> {
        let requests = to.into_iter().map(|to| (route_request(to), 0)).collect();

        let mut egresses = Vec::new();
        for response in self.batch(requests)? {
            egresses.push(match response {
                Ok(messages) => Ok(messages.iter().find_map(parse_egress)),
                Err(error) if no_route(&error) => Ok(None),
                Err(error) => Err(error),
            });
        }
        Ok(egresses)
    }
}

fn route_request(to: IpAddr) -> Message {
    let (family, prefix_length) = match to {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    };

    let mut message = RouteMessage::default();
    message.header.address_family = family;
    message.header.destination_prefix_length = prefix_length;
    message.attributes = vec![RouteAttribute::Destination(to.into())];
    Message::GetRoute(message)
}

/// Returns whether a lookup failed because the address is unreachable. A `blackhole` route yields
/// `EINVAL`, and a `prohibit` route `EACCES`.
fn no_route(error: &NetlinkError) -> bool {
    [
        Errno::ENETUNREACH,
        Errno::EHOSTUNREACH,
        Errno::EAFNOSUPPORT,
        Errno::EINVAL,
        Errno::EACCES,
    ]
    .iter()
    .any(|reason| error.is(*reason))
}

fn parse_route(message: &Message) -> Option<IpRoute> {
    let Message::NewRoute(message) = message else {
        return None;
    };
    let header = &message.header;
    if header.table != RouteHeader::RT_TABLE_MAIN || header.kind != RouteType::Unicast {
        return None;
    }

    let mut interface = None;
    let mut to = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => interface = Some(*index),
            RouteAttribute::Destination(RouteAddress::Inet(address)) => to = Some(*address),
            _ => {}
        }
    }

    // A default route has no destination attribute.
    let destination = IpNet::new(to?.into(), header.destination_prefix_length).ok()?;
    Some(IpRoute {
        destination,
        interface: interface?,
    })
}

fn parse_egress(message: &Message) -> Option<Egress> {
    let Message::NewRoute(message) = message else {
        return None;
    };

    let mut interface = None;
    let mut mtu = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => interface = Some(*index),
            RouteAttribute::Metrics(metrics) => {
                mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }

    Some(Egress {
        interface: interface?,
        mtu,
    })
}
