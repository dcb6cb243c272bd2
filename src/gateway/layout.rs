//! The desired state of one gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::addresses::{Slot, Station};
use super::version::Version;
use crate::common::types::{Mac, SegmentId};
use crate::linux::nftables::{Element, octets};
use crate::linux::routing::{Entry, MAIN_TABLE};
use crate::policy::Protocol;

/// The mark of the connections that this host has accepted, and the routing table for their
/// replies.
pub(super) const FROM_UPLINK: u32 = 1;

/// The priorities of routing rules. The kernel tries one after the other, so the two that match
/// most packets precede those for other hosts.
const PRIORITY_LOCAL: u32 = 100;
const PRIORITY_REMOTE: u32 = 200;

/// An address with a TCP or UDP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
    /// The subnets of their network.
    pub subnets: BTreeSet<IpNet>,
    /// Set if the network has published ports.
    pub transit: Option<Transit>,
    /// The host's open sockets.
    pub frontends: BTreeMap<Socket, Choices>,
    /// The transit sockets of the local backends, each with the backend's own socket.
    pub arrivals: BTreeMap<Socket, Socket>,
    /// The sockets of all backends, including those that only finish their connections. Those on
    /// other hosts have their transit ports.
    pub targets: BTreeSet<Socket>,
    /// The targets for which another could stand in if they refuse a connection.
    pub replaceable: BTreeSet<Socket>,
}

/// The backends among which a frontend divides new connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Choices {
    pub nearest: Vec<Socket>,
    /// Further ones for the connections that a backend has refused.
    pub others: Vec<Socket>,
    /// Those on hosts that may only be restarting their daemons. They just keep their UDP flows.
    pub uncertain: Vec<Socket>,
}

/// A routed container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Container {
    /// The name of its port on the segment's bridge.
    pub port: String,
    pub mac: Mac,
    pub addresses: Vec<IpAddr>,
    pub mtu: u16,
    /// Its outside address.
    pub outside: Slot,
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
    pub segment: Option<u32>,
    /// With its MTU in bytes.
    pub transit: Option<(u32, u16)>,
}

impl Socket {
    /// Returns the socket as an element of a set with the key [`Version::destination_socket`].
    pub(super) fn element(&self) -> Element {
        let mut key = octets(self.address);
        key.extend([self.protocol as u8, 0, 0, 0]);
        key.extend(self.port.to_be_bytes());
        key.extend([0, 0]);
        Element { key, data: None }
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
            transit: None,
            frontends: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            targets: BTreeSet::new(),
            replaceable: BTreeSet::new(),
        }
    }

    pub(super) fn versions(&self) -> &'static [Version] {
        Version::all(self.has_ipv6)
    }

    /// Returns the outside address for each address of the routed containers.
    pub(super) fn outside_addresses(&self) -> BTreeMap<IpAddr, IpAddr> {
        let mut outside = BTreeMap::new();
        for container in &self.containers {
            for address in &container.addresses {
                outside.insert(*address, container.outside.address(Version::of(*address)));
            }
        }
        outside
    }

    /// Returns whether a connection to `destination` should get another backend. This concerns
    /// UDP flows and unanswered TCP connections, since established ones cannot move.
    pub(super) fn must_move(&self, destination: &Socket, backend: &Socket) -> bool {
        let Some(choices) = self.frontends.get(destination) else {
            return self.arrivals.get(destination) != Some(backend);
        };
        let may_stay = backend.protocol == Protocol::Udp && choices.uncertain.contains(backend);
        !may_stay && !choices.nearest.contains(backend) && !choices.others.contains(backend)
    }

    /// Returns the gateway's routes. All neighbours except the host are permanent, so no container
    /// can attract the packets for another.
    pub(super) fn routing(&self, interfaces: Interfaces) -> BTreeSet<Entry> {
        let mut entries = BTreeSet::new();
        for &version in self.versions() {
            // Replies have tables of their own, because a client can have a container's address.
            for (mark, table) in [(0, MAIN_TABLE), (FROM_UPLINK, FROM_UPLINK)] {
                let host = Slot::HOST.next_hop(version);
                entries.insert(default_route(table, interfaces.uplink, host, None));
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
fn way_back(device: u32, station: Station, version: Version, mtu: u16) -> [Entry; 3] {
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
        destination: Version::of(via).everything(),
        device,
        via: Some(via),
        mtu,
    }
}

fn rule(version: Version, priority: u32, mark: u32, table: u32) -> Entry {
    Entry::Rule {
        is_ipv6: version == Version::V6,
        priority,
        mark,
        table,
    }
}
