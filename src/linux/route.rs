//! Route and path MTU lookups.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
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
pub struct Route {
    /// The destination prefix.
    pub destination: IpNet,
    /// The index of the output interface.
    pub interface: u32,
}

impl Netlink {
    /// Returns the IPv4 routes in the main table, excluding default routes.
    pub fn ipv4_routes(&mut self) -> Result<Vec<Route>> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        let all = self.dump(&Message::GetRoute(message))?;
        Ok(all.iter().filter_map(destination).collect())
    }

    /// Returns the path MTU in bytes for each address, or `None` if there is no route to it.
    ///
    /// The result is the smaller of the interface MTU and the route MTU, which includes values
    /// learned from ICMP.
    pub fn path_mtus(
        &mut self,
        to: impl IntoIterator<Item = IpAddr>,
    ) -> Result<Vec<Result<Option<u32>>>> {
        let mut links = BTreeMap::new();
        let egresses = self.lookup_routes(to)?.into_iter();
        let mtus = egresses.map(|egress| {
            let Some((interface, route_mtu)) = egress? else {
                return Ok(None);
            };
            let link_mtu = match links.entry(interface) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => {
                    let link = self.link_by_index(interface)?;
                    *new.insert(link.map(|link| link.mtu))
                }
            };
            Ok([route_mtu, link_mtu].into_iter().flatten().min())
        });
        Ok(mtus.collect())
    }

    /// Returns the output interface for an address, or `None` if there is no route.
    pub fn interface_to(&mut self, to: IpAddr) -> Result<Option<Link>> {
        let egress = self.lookup_routes([to])?.pop();
        match egress.transpose()?.flatten() {
            Some((interface, _)) => self.link_by_index(interface),
            None => Ok(None),
        }
    }

    /// Looks up the route to each address.
    fn lookup_routes(
        &mut self,
        to: impl IntoIterator<Item = IpAddr>,
    ) -> Result<Vec<Result<Egress>>> {
        let requests = to.into_iter().map(|to| (route_request(to), 0));
        let responses = self.batch(requests.collect())?.into_iter();
        let egresses = responses.map(|response| match response {
            Err(error) if no_route(&error) => Ok(None),
            response => Ok(response?.iter().find_map(parse)),
        });
        Ok(egresses.collect())
    }
}

/// The output interface index and the route's MTU, if it has one. `None` if there is no route.
type Egress = Option<(u32, Option<u32>)>;

fn route_request(to: IpAddr) -> Message {
    let mut message = RouteMessage::default();
    (
        message.header.address_family,
        message.header.destination_prefix_length,
    ) = match to {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    };
    message
        .attributes
        .push(RouteAttribute::Destination(to.into()));
    Message::GetRoute(message)
}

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

fn destination(message: &Message) -> Option<Route> {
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
    let destination = IpNet::new(to?.into(), header.destination_prefix_length).ok()?;
    Some(Route {
        destination,
        interface: interface?,
    })
}

fn parse(message: &Message) -> Option<(u32, Option<u32>)> {
    let Message::NewRoute(message) = message else {
        return None;
    };
    let interface = message.attributes.iter().find_map(|a| match a {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })?;
    let mtu = message.attributes.iter().find_map(|a| match a {
        RouteAttribute::Metrics(metrics) => metrics.iter().find_map(|metric| match metric {
            RouteMetric::Mtu(mtu) => Some(*mtu),
            _ => None,
        }),
        _ => None,
    });
    Some((interface, mtu))
}
