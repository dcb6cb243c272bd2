//! The desired state of one gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use weave_common::types::{Mac, SegmentId};
use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::{Element, address, octets};
use weave_linux::routing::{Entry, MAIN_TABLE};
use weave_policy::{NonPublic, Protocol};

use super::addresses::{Link, Slot, Station};
use super::label::PublishedPort;
use super::restriction::Restriction;

/// The priorities of routing rules. The kernel evaluates rules in order, so the few local rules,
/// which match most packets, precede the rules for other hosts.
const PRIORITY_LOCAL: u32 = 100;
const PRIORITY_REMOTE: u32 = 200;

/// An address with a TCP or UDP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Socket {
    pub address: IpAddr,
    pub protocol: Protocol,
    pub port: u16,
}

/// Everything that a gateway's devices, routes and rules are derived from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Layout {
    pub slot: Slot,
    pub segment: SegmentId,
    pub has_ipv6: bool,
    /// The routed containers on this host.
    pub containers: Vec<Container>,
    /// The subnets of the containers' network.
    pub subnets: BTreeSet<IpNet>,
    /// The addresses that `internet` does not open. Only set if a container is restricted.
    pub non_public: NonPublic,
    /// Set if the network has published ports.
    pub transit: Option<Transit>,
    pub frontends: Vec<Frontend>,
    /// The slots of a previous daemon's frontends whose backends are not known yet. Their
    /// TCP connections are kept, but stall.
    pub restoring: BTreeSet<Slot>,
    /// The transit sockets of the local backends.
    pub arrivals: BTreeMap<Socket, Arrival>,
    /// The sockets of all backends, including draining ones. Remote backends are listed with their
    /// transit ports.
    pub targets: BTreeSet<Socket>,
    /// The targets whose refused connections can be retried on another backend.
    pub replaceable: BTreeSet<Socket>,
    /// The TCP targets on hosts that have left the mesh and miss their heartbeats.
    pub lost: BTreeSet<Socket>,
    /// Whether this daemon is too new to know all backends that have connections. Those to other
    /// sockets than the `targets` then stall instead of being reset.
    pub may_lack_targets: bool,
}

/// A published port in one IP version. The host translates it to the slot's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frontend {
    pub slot: Slot,
    pub version: IpVersion,
    pub port: PublishedPort,
    /// The port to which the host translates the first published port. As with `-p`, this is the
    /// container's port, so that the same rules in `DOCKER-USER` match.
    pub target: u16,
    /// The host's addresses at which the port is open, where the unspecified address stands for all
    /// but the loopback addresses. If empty, the frontend is draining.
    pub addresses: BTreeSet<IpAddr>,
    /// Whether the frontend serves the loopback addresses, and is reachable only over the hairpin
    /// link.
    pub is_loopback: bool,
    /// The backends. For a range, each socket has the first target port, `target`.
    pub choices: Choices,
}

/// The local backend and the published port behind a transit socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Arrival {
    pub port: PublishedPort,
    pub backend: Socket,
}

/// The backends among which a frontend divides new connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Choices {
    pub nearest: Vec<Socket>,
    /// Fallback backends, for connections that a backend has refused.
    pub others: Vec<Socket>,
    /// Backends on hosts that this daemon has yet to reach since its start. They keep their UDP
    /// flows, but get no new connections.
    pub uncertain: Vec<Socket>,
}

/// A routed container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Container {
    /// The name of the container's port on the segment's bridge.
    pub port: String,
    pub mac: Mac,
    pub addresses: Vec<IpAddr>,
    pub mtu: u16,
    /// The slot of the container's outside address.
    pub outside: Slot,
    pub egress: Option<Arc<Restriction>>,
}

/// A gateway's view of the transit segment. All MTUs are in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Transit {
    pub is_encrypted: bool,
    /// The gateway and the MTU of each backend on another host.
    pub backends: BTreeMap<IpAddr, (Station, u16)>,
    /// The gateways that may pass connections to local backends, with their MTUs.
    pub entries: BTreeMap<Station, u16>,
}

/// The indexes of a gateway's interfaces.
#[derive(Debug, Clone, Copy)]
pub(super) struct Interfaces {
    pub uplink: u32,
    pub hairpin: u32,
    pub segment: Option<u32>,
    /// The transit interface's index, and its MTU in bytes.
    pub transit: Option<(u32, u16)>,
}

impl Socket {
    pub(super) fn at(address: SocketAddr, protocol: Protocol) -> Self {
        Self {
            address: address.ip(),
            protocol,
            port: address.port(),
        }
    }

    /// Returns consecutive sockets starting at `self`, one for each number in `port`.
    pub(super) fn range(self, port: PublishedPort) -> impl Iterator<Item = Self> {
        let numbers = port.numbers_from(self.port);
        numbers.map(move |port| Self { port, ..self })
    }

    /// The inverse of [`element`](Self::element).
    pub(super) fn from_key(key: &[u8]) -> Option<Self> {
        let (start, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk()?;
        Some(Self {
            address: address(start)?,
            protocol: transport_protocol(protocol)?,
            port: u16::from_be_bytes([high, low]),
        })
    }

    /// Returns the socket as an element of a set with the key [`IpVersion::destination_socket`].
    pub(super) fn element(&self) -> Element {
        let key = [octets(self.address), self.port_element().key].concat();
        Element { key, data: None }
    }

    /// Like [`element`](Self::element), without the address.
    pub(super) fn port_element(&self) -> Element {
        let [high, low] = self.port.to_be_bytes();
        let key = vec![self.protocol as u8, 0, 0, 0, high, low, 0, 0];
        Element { key, data: None }
    }
}

impl Frontend {
    /// Returns the links over which the host sends connections to this frontend.
    pub(super) fn links(&self) -> &'static [Link] {
        if self.is_loopback {
            &[Link::Hairpin]
        } else {
            &Link::ALL
        }
    }
}

impl Choices {
    /// Returns the backends that can get a new connection.
    pub(super) fn usable(&self) -> Vec<Socket> {
        [&self.nearest[..], &self.others].concat()
    }
}

impl Layout {
    /// Returns the layout of a gateway with nothing to do.
    pub(super) fn new(slot: Slot, segment: SegmentId) -> Self {
        Self {
            slot,
            segment,
            has_ipv6: false,
            containers: Vec::new(),
            subnets: BTreeSet::new(),
            non_public: NonPublic::default(),
            transit: None,
            frontends: Vec::new(),
            restoring: BTreeSet::new(),
            arrivals: BTreeMap::new(),
            targets: BTreeSet::new(),
            replaceable: BTreeSet::new(),
            lost: BTreeSet::new(),
            may_lack_targets: false,
        }
    }

    pub(super) fn versions(&self) -> &'static [IpVersion] {
        IpVersion::all(self.has_ipv6)
    }

    /// Returns the containers with outbound policy.
    pub(super) fn restricted(&self) -> impl Iterator<Item = (&Container, &Arc<Restriction>)> {
        let containers = self.containers.iter();
        containers.filter_map(|container| Some((container, container.egress.as_ref()?)))
    }

    /// Returns the frontends that get new connections.
    pub(super) fn open_frontends(&self) -> impl Iterator<Item = &Frontend> {
        self.frontends.iter().filter(|f| !f.addresses.is_empty())
    }

    /// Returns the frontend that has this address on either link.
    pub(super) fn frontend(&self, address: IpAddr) -> Option<&Frontend> {
        let slot = Slot::of(address)?;
        let mut frontends = self.frontends.iter();
        frontends.find(|frontend| frontend.slot == slot && frontend.version.has(address))
    }

    /// Returns the published port that a frontend's socket or a transit socket belongs to.
    pub(super) fn port_at(&self, socket: &Socket) -> Option<PublishedPort> {
        match self.frontend(socket.address) {
            Some(frontend) => Some(frontend.port),
            None => self.arrivals.get(socket).map(|arrival| arrival.port),
        }
    }

    /// Returns the outside address for each address of the routed containers.
    pub(super) fn outside_addresses(&self) -> BTreeMap<IpAddr, IpAddr> {
        let mut outside = BTreeMap::new();
        for container in &self.containers {
            for address in &container.addresses {
                outside.insert(*address, container.outside.address(IpVersion::of(*address)));
            }
        }
        outside
    }

    /// Returns whether a connection to `destination` should get another backend. This concerns
    /// all but established TCP connections, which cannot move.
    pub(super) fn must_move(&self, destination: &Socket, backend: &Socket) -> bool {
        let Some(frontend) = self.frontend(destination.address) else {
            let arrival = self.arrivals.get(destination);
            return arrival.is_none_or(|arrival| arrival.backend != *backend);
        };

        let mut first = *backend;
        if frontend.port.is_range() {
            first.port = frontend.target;
        }
        let choices = &frontend.choices;
        let may_stay = backend.protocol == Protocol::Udp && choices.uncertain.contains(&first);
        !may_stay && !choices.nearest.contains(&first) && !choices.others.contains(&first)
    }

    /// Returns the gateway's routes, rules and neighbour entries. Only the host's MAC address is
    /// resolved dynamically, so no container can attract another container's packets.
    pub(super) fn routing(&self, interfaces: Interfaces) -> BTreeSet<Entry> {
        let mut entries = BTreeSet::new();
        for &version in self.versions() {
            // Replies have tables of their own, because a client can have a container's address.
            for (mark, link, device) in [
                (0, Link::Uplink, interfaces.uplink),
                (mark(Link::Uplink), Link::Uplink, interfaces.uplink),
                (mark(Link::Hairpin), Link::Hairpin, interfaces.hairpin),
            ] {
                let table = if mark == 0 { MAIN_TABLE } else { mark };
                let host = Slot::HOST.next_hop(link, version);
                entries.insert(default_route(table, device, host, None));
                entries.insert(rule(version, PRIORITY_LOCAL, mark, table));
            }
        }

        if let Some(device) = interfaces.segment {
            for container in &self.containers {
                for address in &container.addresses {
                    entries.extend(host_route(device, *address, container.mac, container.mtu));
                }
            }
        }

        if let (Some(transit), Some((device, own_mtu))) = (&self.transit, interfaces.transit) {
            for (address, (station, mtu)) in &transit.backends {
                entries.extend(host_route(
                    device,
                    *address,
                    station.mac(),
                    own_mtu.min(*mtu),
                ));
            }
            for (station, mtu) in &transit.entries {
                for &version in self.versions() {
                    entries.extend(way_back(device, *station, version, own_mtu.min(*mtu)));
                }
            }
        }
        entries
    }
}

/// Returns the mark of the connections that come from the host over a link, which is also the
/// routing table for their replies.
pub(super) fn mark(link: Link) -> u32 {
    match link {
        Link::Uplink => 1,
        Link::Hairpin => 2,
    }
}

/// Returns the protocol with this IANA number, if it is one that can be published.
pub(super) fn transport_protocol(number: u8) -> Option<Protocol> {
    let mut all = [Protocol::Tcp, Protocol::Udp].into_iter();
    all.find(|protocol| *protocol as u8 == number)
}

fn host_route(device: u32, address: IpAddr, mac: Mac, mtu: u16) -> [Entry; 2] {
    [
        Entry::Neighbour {
            device,
            address,
            mac,
        },
        Entry::Route {
            table: MAIN_TABLE,
            destination: address.into(),
            device,
            via: None,
            mtu: Some(mtu),
        },
    ]
}

/// Returns the entries that send the packets with a station's mark to that station.
fn way_back(device: u32, station: Station, version: IpVersion, mtu: u16) -> [Entry; 3] {
    let address = station.next_hop(version);
    [
        Entry::Neighbour {
            device,
            address,
            mac: station.mac(),
        },
        default_route(station.mark(), device, address, Some(mtu)),
        rule(version, PRIORITY_REMOTE, station.mark(), station.mark()),
    ]
}

fn default_route(table: u32, device: u32, via: IpAddr, mtu: Option<u16>) -> Entry {
    Entry::Route {
        table,
        destination: IpVersion::of(via).everything(),
        device,
        via: Some(via),
        mtu,
    }
}

fn rule(version: IpVersion, priority: u32, mark: u32, table: u32) -> Entry {
    Entry::Rule {
        is_ipv6: version == IpVersion::V6,
        priority,
        mark,
        table,
    }
}
