//! Route and path MTU lookups.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NetlinkMessage};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteType,
};
use nix::errno::Errno;
use nix::sys::socket::SockProtocol;

use super::link::Link;
use super::netlink::{Message, Netlink, Result};
use super::nfnetlink;

/// Size of `struct rtmsg` (linux/rtnetlink.h), which precedes the attributes of a route.
const ROUTE_HEADER_LEN: usize = 12;

/// The errors of a lookup for an unreachable address. A `blackhole` route yields `EINVAL`, and a
/// `prohibit` route `EACCES`.
const NO_ROUTE: [Errno; 5] = [
    Errno::ENETUNREACH,
    Errno::EHOSTUNREACH,
    Errno::EAFNOSUPPORT,
    Errno::EINVAL,
    Errno::EACCES,
];

/// A unicast route other than a default route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpRoute {
    /// The destination prefix.
    pub destination: IpNet,
    /// The index of the output interface.
    pub interface: u32,
    /// The ID of the routing table.
    pub table: u32,
}

/// The route that packets to an address take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectedRoute {
    /// The source address of the packets.
    pub source: IpAddr,
    /// The next hop, unless the destination is on the link.
    pub gateway: Option<IpAddr>,
    /// The indexes of the output interfaces. A multipath route has several.
    pub interfaces: BTreeSet<u32>,
}

/// The result of a route lookup.
#[derive(Debug, Clone, Copy)]
struct Egress {
    interface: u32,
    /// The MTU of the route, if it has one of its own.
    mtu: Option<u32>,
}

impl Netlink {
    /// Returns the IPv4 routes in all tables, excluding default routes.
    pub fn ipv4_routes(&mut self) -> Result<Vec<IpRoute>> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        let all = self.dump(&Message::GetRoute(message))?;
        Ok(all.iter().filter_map(parse_route).collect())
    }

    /// Returns the next hops of the default routes in the main table, in both versions of IP.
    pub fn default_gateways(&mut self) -> Result<Vec<IpAddr>> {
        let all = self.dump(&Message::GetRoute(RouteMessage::default()))?;
        Ok(all.iter().filter_map(parse_default_gateway).collect())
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
        let request = |to| (Message::GetRoute(route_request(to)), 0);
        let requests = to.into_iter().map(request).collect();

        let mut egresses = Vec::new();
        for response in self.batch(requests)? {
            egresses.push(match response {
                Ok(messages) => Ok(messages.iter().find_map(parse_egress)),
                Err(error) if NO_ROUTE.iter().any(|errno| error.is(*errno)) => Ok(None),
                Err(error) => Err(error),
            });
        }
        Ok(egresses)
    }
}

/// Returns the route to `to` in the calling thread's network namespace, if there is one.
///
/// # Errors
/// Fails if the kernel cannot be queried, for example for lack of file descriptors.
pub fn look_up(to: IpAddr) -> io::Result<Option<SelectedRoute>> {
    let socket = nfnetlink::connect(SockProtocol::NetlinkRoute)?;
    let mut source = None;
    let mut gateway = None;
    let mut interfaces = BTreeSet::new();

    // An ordinary lookup selects the source and one next hop. Only the FIB's entry has all of those.
    for flags in [RouteFlags::empty(), RouteFlags::FibMatch] {
        let mut request = route_request(to);
        request.header.flags = flags;
        let request = NetlinkMessage::from(Message::GetRoute(request));
        let bytes = nfnetlink::encode_request(request, NLM_F_ACK);

        let result = nfnetlink::query(&socket, &bytes, |_, body| {
            let attributes = body.get(ROUTE_HEADER_LEN..).unwrap_or_default();
            let find = |kind| nfnetlink::find_attribute(attributes, kind);
            if flags.is_empty() {
                source = find(libc::RTA_PREFSRC).and_then(nfnetlink::address);
                gateway = find(libc::RTA_GATEWAY).and_then(nfnetlink::address);
                let index = find(libc::RTA_OIF).and_then(|bytes| bytes.first_chunk());
                interfaces.extend(index.copied().map(u32::from_ne_bytes));
            }
            interfaces.extend(next_hops(find(libc::RTA_MULTIPATH).unwrap_or_default()));
        });
        if let Err(error) = result {
            let errno = error.raw_os_error().map(Errno::from_raw);
            let is_unreachable = errno.is_some_and(|errno| NO_ROUTE.contains(&errno));
            return if is_unreachable { Ok(None) } else { Err(error) };
        }
    }

    let source = source.filter(|_| !interfaces.is_empty());
    Ok(source.map(|source| SelectedRoute {
        source,
        gateway,
        interfaces,
    }))
}

/// Returns the interface of each `struct rtnexthop` (linux/rtnetlink.h) in `RTA_MULTIPATH`.
fn next_hops(mut bytes: &[u8]) -> Vec<u32> {
    let mut interfaces = Vec::new();
    while let Some(header @ &[l0, l1, _, _, i0, i1, i2, i3]) = bytes.first_chunk() {
        interfaces.push(u32::from_ne_bytes([i0, i1, i2, i3]));
        let length = usize::from(u16::from_ne_bytes([l0, l1])).max(header.len());
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    interfaces
}

/// Returns whether the calling thread's network namespace accepts packets for `address`, because an
/// interface has it or a `local` route covers it. Returns `false` if the lookup fails.
pub fn is_local(address: IpAddr) -> bool {
    // For IPv4, `bind` and nftables consult only the local table, whereas a route lookup also
    // follows policy rules, such as those of a transparent proxy.
    if address.is_ipv4()
        && let Err(error) = UdpSocket::bind((address, 0))
        && error.kind() == io::ErrorKind::AddrNotAvailable
    {
        return false;
    }

    // Binding is not enough, because the sysctl `ip_nonlocal_bind` allows any address.
    matches!(route_type(address), Ok(Some(RouteType::Local)))
}

/// Returns the destinations that the calling thread's network namespace delivers to its own sockets:
/// those of the `local`, `broadcast` and `anycast` routes in the local table.
///
/// # Errors
/// Fails if the kernel cannot be queried, for example for lack of file descriptors.
pub fn local_destinations() -> io::Result<Vec<IpNet>> {
    let mut message = RouteMessage::default();
    message.header.table = libc::RT_TABLE_LOCAL;
    let request = NetlinkMessage::from(Message::GetRoute(message));
    let bytes = nfnetlink::encode_request(request, NLM_F_DUMP);

    let socket = nfnetlink::connect(SockProtocol::NetlinkRoute)?;
    enable_dump_filters(&socket)?;
    let mut destinations = Vec::new();
    nfnetlink::query(&socket, &bytes, |_, body| {
        destinations.extend(parse_local_destination(body));
    })?;
    Ok(destinations)
}

/// Makes the kernel dump only the table in a request, instead of all.
#[allow(unsafe_code)]
fn enable_dump_filters(socket: &OwnedFd) -> io::Result<()> {
    let is_on: libc::c_int = 1;
    // SAFETY: The option is one `int`, which outlives the call.
    Errno::result(unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_NETLINK,
            libc::NETLINK_GET_STRICT_CHK,
            (&raw const is_on).cast(),
            size_of_val(&is_on) as libc::socklen_t,
        )
    })?;
    Ok(())
}

fn parse_local_destination(body: &[u8]) -> Option<IpNet> {
    let header = RouteHeader::parse(body).ok()?;
    if ![RouteType::Local, RouteType::Broadcast, RouteType::Anycast].contains(&header.kind) {
        return None;
    }

    let to = nfnetlink::find_attribute(body.get(ROUTE_HEADER_LEN..)?, libc::RTA_DST)?;
    IpNet::new(nfnetlink::address(to)?, header.destination_prefix_length).ok()
}

/// Looks up the type of the route to an address, without the thread that a [`Netlink`] needs.
fn route_type(to: IpAddr) -> io::Result<Option<RouteType>> {
    let request = NetlinkMessage::from(Message::GetRoute(route_request(to)));
    let bytes = nfnetlink::encode_request(request, NLM_F_ACK);

    let socket = nfnetlink::connect(SockProtocol::NetlinkRoute)?;
    let mut kind = None;
    nfnetlink::query(&socket, &bytes, |_, body| {
        kind = RouteHeader::parse(body).ok().map(|header| header.kind);
    })?;
    Ok(kind)
}

fn route_request(to: IpAddr) -> RouteMessage {
    let (family, prefix_length) = match to {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    };

    let mut message = RouteMessage::default();
    message.header.address_family = family;
    message.header.destination_prefix_length = prefix_length;
    message.attributes = vec![RouteAttribute::Destination(to.into())];
    message
}

fn parse_route(message: &Message) -> Option<IpRoute> {
    let Message::NewRoute(message) = message else {
        return None;
    };
    let header = &message.header;
    if header.kind != RouteType::Unicast {
        return None;
    }

    let mut interface = None;
    let mut to = None;
    let mut table = header.table.into();
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => interface = Some(*index),
            RouteAttribute::Table(id) => table = *id,
            RouteAttribute::Destination(RouteAddress::Inet(address)) => to = Some(*address),
            _ => {}
        }
    }

    // A default route has no destination attribute.
    let destination = IpNet::new(to?.into(), header.destination_prefix_length).ok()?;
    Some(IpRoute {
        destination,
        interface: interface?,
        table,
    })
}

fn parse_default_gateway(message: &Message) -> Option<IpAddr> {
    let Message::NewRoute(RouteMessage {
        header, attributes, ..
    }) = message
    else {
        return None;
    };
    if header.table != RouteHeader::RT_TABLE_MAIN || header.destination_prefix_length != 0 {
        return None;
    }

    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(address)) => Some((*address).into()),
        RouteAttribute::Gateway(RouteAddress::Inet6(address)) => Some((*address).into()),
        _ => None,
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{in_namespace, sh};

    #[test]
    #[ignore = "needs root"]
    fn a_lookup_finds_the_source_and_every_next_hop() {
        in_namespace(|| {
            sh(
                "ip link add one index 11 up type veth peer name two index 12
                ip link set two up
                ip address add 10.1.0.1/24 dev one
                ip address add 10.2.0.1/24 dev two
                ip address add fd00:1::1/64 dev one nodad
                ip route add 10.3.0.0/24 src 10.1.0.1 nexthop via 10.1.0.2 nexthop via 10.2.0.2
                ip route add 10.4.0.0/24 via 10.2.0.2 src 10.1.0.1
                ip route add blackhole 10.5.0.0/24
                ip route add fd00:3::/64 nexthop via fe80::1 dev one nexthop via fe80::1 dev two",
            );

            for (to, source, interfaces) in [
                ("10.2.0.7", "10.2.0.1", &[12][..]),
                ("10.3.0.7", "10.1.0.1", &[11, 12]),
                ("10.4.0.7", "10.1.0.1", &[12]),
                ("fd00:3::7", "fd00:1::1", &[11, 12]),
            ] {
                let route = look_up(to.parse().unwrap()).unwrap().unwrap();
                assert_eq!(route.source.to_string(), source, "{to}");
                assert_eq!(Vec::from_iter(route.interfaces), interfaces, "{to}");
            }
            for to in ["10.5.0.7", "10.6.0.7", "fd00:6::7"] {
                assert_eq!(look_up(to.parse().unwrap()).unwrap(), None, "{to}");
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn nonlocal_bind_does_not_make_addresses_local() {
        in_namespace(|| {
            sh("ip link set lo up");
            sh("ip link add lan up type veth peer name peer");
            sh("ip link set peer up");
            sh("ip address add 192.0.2.1/24 dev lan");
            sh("ip route add local 198.51.100.0/24 dev lo");
            sh("ip route add fd00:1::/64 dev lan");
            sh("ip route add local fd00:2::/64 dev lo");
            for version in ["ipv4", "ipv6"] {
                std::fs::write(format!("/proc/sys/net/{version}/ip_nonlocal_bind"), "1").unwrap();
            }

            for own in ["127.0.1.1", "192.0.2.1", "198.51.100.7", "fd00:2::7"] {
                assert!(is_local(own.parse().unwrap()), "{own}");
            }
            for foreign in ["192.0.2.2", "203.0.113.1", "fd00:1::2", "fd00:3::1"] {
                assert!(!is_local(foreign.parse().unwrap()), "{foreign}");
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn address_without_a_free_port_is_local() {
        in_namespace(|| {
            sh("ip link set lo up");
            std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40000").unwrap();
            let _last_port = UdpSocket::bind("0.0.0.0:0").unwrap();
            assert!(UdpSocket::bind("127.0.0.1:0").is_err());

            assert!(is_local("127.0.0.1".parse().unwrap()));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn transparent_proxy_does_not_make_addresses_local() {
        in_namespace(|| {
            sh("ip link set lo up");
            sh("ip route add local default dev lo table 100");
            sh("ip rule add iif lo lookup 100");

            assert!(!is_local("203.0.113.1".parse().unwrap()));
        });
    }
}
