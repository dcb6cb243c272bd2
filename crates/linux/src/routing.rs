//! Installs routes, permanent neighbours and routing rules.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use nix::errno::Errno;
use weave_common::types::Mac;

use super::address::family;
use super::netlink::{Message, Netlink, Request, Result};

/// The routing table that applies unless a rule selects another (`RT_TABLE_MAIN`).
pub const MAIN_TABLE: u32 = 254;

/// The bit of `RTAX_MTU` in a route's locked metrics. Older kernels ignore the MTU of an IPv6 route
/// for forwarded packets unless it is locked.
const LOCK_MTU: u32 = 1 << 2;

/// An entry of the kernel's routing state. The variants are in the order of their dependencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    /// A neighbour that no ARP packet or advertisement can change.
    Neighbour {
        /// The interface index.
        device: u32,
        /// The neighbour's IP address.
        address: IpAddr,
        /// The neighbour's MAC address.
        mac: Mac,
    },
    /// A route.
    Route {
        /// The ID of the routing table.
        table: u32,
        /// The subnet that the route leads to.
        destination: IpNet,
        /// The interface index.
        device: u32,
        /// The next hop, which need not be in a subnet of the device.
        via: Option<IpAddr>,
        /// The MTU in bytes, or `None` for the device's.
        mtu: Option<u16>,
    },
    /// A rule that selects a table for the packets with a mark.
    Rule {
        /// Whether the rule is for IPv6 rather than IPv4.
        is_ipv6: bool,
        /// The position among the rules. Lower priorities come first.
        priority: u32,
        /// The packet mark to match.
        mark: u32,
        /// The ID of the routing table.
        table: u32,
    },
}

impl Netlink {
    /// Turns the entries `before` into `after`, and leaves all others alone. An entry that changes
    /// is replaced without a gap.
    ///
    /// # Errors
    /// Returns the first error. The other changes have still been applied, and the call can be
    /// repeated.
    pub fn change_routing(
        &mut self,
        before: &BTreeSet<Entry>,
        after: &BTreeSet<Entry>,
    ) -> Result<()> {
        let additions: Vec<_> = after.difference(before).collect();
        let replaced: BTreeSet<_> = additions.iter().map(|entry| entry.key()).collect();
        let mut removals: Vec<_> = before.difference(after).collect();
        removals.retain(|entry| !replaced.contains(&entry.key()));

        let added = self.batch(additions.iter().map(|entry| entry.request(true)).collect())?;
        let removed = self.batch(removals.iter().map(|entry| entry.request(false)).collect())?;

        // Deleting a device also deletes its entries.
        let gone = [Errno::ENOENT, Errno::ESRCH, Errno::ENODEV];
        for (results, harmless) in [(added, &[Errno::EEXIST][..]), (removed, &gone[..])] {
            for error in results.into_iter().filter_map(Result::err) {
                if !harmless.iter().any(|errno| error.is(*errno)) {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Adds those of the `entries` that the kernel has lost, such as the routes of a device that
    /// has been down.
    ///
    /// # Errors
    /// Returns the first error. The other entries have still been added.
    pub fn restore_routing(&mut self, entries: &BTreeSet<Entry>) -> Result<()> {
        let mut requests = Vec::new();
        for entry in entries {
            let (message, mut flags) = entry.request(true);
            // Replacing an IPv6 route with itself would notify every subscriber.
            if matches!(entry, Entry::Route { .. }) {
                flags = NLM_F_CREATE | NLM_F_EXCL;
            }
            requests.push((message, flags));
        }

        let mut errors = self.batch(requests)?.into_iter().filter_map(Result::err);
        match errors.find(|error| !error.is(Errno::EEXIST)) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

impl Entry {
    /// Returns the entry without the fields that a replacement can change.
    fn key(self) -> Self {
        match self {
            Self::Neighbour {
                device, address, ..
            } => Self::Neighbour {
                device,
                address,
                mac: Mac::new([0; 6]),
            },
            Self::Route {
                table, destination, ..
            } => Self::Route {
                table,
                destination,
                device: 0,
                via: None,
                mtu: None,
            },
            Self::Rule { .. } => self,
        }
    }

    fn request(self, is_addition: bool) -> Request {
        let replace = NLM_F_CREATE | NLM_F_REPLACE;
        let (addition, removal, flags) = match self {
            Self::Neighbour {
                device,
                address,
                mac,
            } => {
                let message = neighbour(device, address, mac.octets());
                let addition = Message::NewNeighbour(message.clone());
                (addition, Message::DelNeighbour(message), replace)
            }
            Self::Route {
                table,
                destination,
                device,
                via,
                mtu,
            } => {
                let message = route(table, destination, device, via, mtu);
                let addition = Message::NewRoute(message.clone());
                (addition, Message::DelRoute(message), replace)
            }
            Self::Rule {
                is_ipv6,
                priority,
                mark,
                table,
            } => {
                let message = rule(is_ipv6, priority, mark, table);
                let addition = Message::NewRule(message.clone());
                // Without `NLM_F_EXCL`, the kernel adds a duplicate.
                (
                    addition,
                    Message::DelRule(message),
                    NLM_F_CREATE | NLM_F_EXCL,
                )
            }
        };

        if is_addition {
            (addition, flags)
        } else {
            (removal, 0)
        }
    }
}

fn neighbour(device: u32, address: IpAddr, mac: [u8; 6]) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(address);
    message.header.ifindex = device;
    message.header.state = NeighbourState::Permanent;
    message.attributes = vec![
        NeighbourAttribute::Destination(address.into()),
        NeighbourAttribute::LinkLayerAddress(mac.into()),
    ];
    message
}

fn route(
    table: u32,
    destination: IpNet,
    device: u32,
    via: Option<IpAddr>,
    mtu: Option<u16>,
) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(destination.addr());
    message.header.destination_prefix_length = destination.prefix_len();
    message.header.protocol = RouteProtocol::Static;
    message.header.kind = RouteType::Unicast;
    message.header.scope = RouteScope::Link;
    message.attributes = vec![
        RouteAttribute::Table(table),
        RouteAttribute::Destination(destination.addr().into()),
        RouteAttribute::Oif(device),
    ];

    if let Some(via) = via {
        message.header.scope = RouteScope::Universe;
        message.header.flags = RouteFlags::Onlink;
        message.attributes.push(RouteAttribute::Gateway(via.into()));
    }
    if let Some(mtu) = mtu {
        let metrics = vec![RouteMetric::Lock(LOCK_MTU), RouteMetric::Mtu(mtu.into())];
        message.attributes.push(RouteAttribute::Metrics(metrics));
    }
    message
}

fn rule(is_ipv6: bool, priority: u32, mark: u32, table: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = if is_ipv6 {
        AddressFamily::Inet6
    } else {
        AddressFamily::Inet
    };
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::FwMark(mark),
        // Without a mask, the mark 0 would match every packet.
        RuleAttribute::FwMask(u32::MAX),
        RuleAttribute::Table(table),
    ];
    message
}
