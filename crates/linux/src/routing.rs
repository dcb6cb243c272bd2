//! Installs routes, permanent neighbours and routing rules, and restores those that are lost.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
    RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use nix::errno::Errno;
use tracing::debug;
use weave_common::types::Mac;

use super::address::family;
use super::ip_version::IpVersion;
use super::netlink::{Message, Netlink, Request, Result};
use super::netns::NetNs;
use super::notifications::{
    Backlog, GROUP_IPV4_ADDRESSES, GROUP_IPV4_ROUTES, GROUP_IPV6_ROUTES, GROUP_LINKS,
    GROUP_NEIGHBOURS, GROUP_RULES, Notification,
};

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

/// The owner of some entries in one network namespace. It keeps that alive. All methods block.
///
/// The kernel's notifications tell it when entries may be lost, so the cost of an update depends on
/// what has changed, and not on the number of entries.
#[derive(Debug)]
pub struct Routing {
    entries: BTreeSet<Entry>,
    notifications: Backlog,
    /// Whether the kernel had all `entries` before the pending notifications.
    is_complete: bool,
}

impl Routing {
    /// Creates an owner without any entries in `namespace`.
    ///
    /// # Errors
    /// Fails if it cannot subscribe to the notifications.
    pub fn open(namespace: &NetNs) -> Result<Self> {
        let routes = GROUP_IPV4_ROUTES | GROUP_IPV6_ROUTES | GROUP_RULES;
        let groups = GROUP_LINKS | GROUP_IPV4_ADDRESSES | GROUP_NEIGHBOURS | routes;
        Ok(Self {
            entries: BTreeSet::new(),
            notifications: Backlog::open(namespace, groups)?,
            is_complete: true,
        })
    }

    /// Replaces the owner's entries, and restores those that the kernel has lost. Other entries are
    /// left alone. `netlink` must be a connection to the same namespace.
    ///
    /// # Errors
    /// Returns the first error. The other changes have still been applied, and the call can be
    /// repeated.
    pub fn ensure(&mut self, netlink: &mut Netlink, entries: BTreeSet<Entry>) -> Result<()> {
        let notifications = self.notifications.take();
        let is_intact =
            notifications.is_some_and(|all| !all.iter().any(|one| self.reports_loss(one)));
        let is_complete = std::mem::take(&mut self.is_complete) && is_intact;

        netlink.change_routing(&self.entries, &entries)?;
        self.entries = entries;

        if !is_complete {
            debug!(
                entries = self.entries.len(),
                "restoring routes that may have been lost"
            );
            netlink.change_routing(&BTreeSet::new(), &self.entries)?;
        }
        self.is_complete = true;
        Ok(())
    }

    /// Returns whether the change in a notification may have removed or replaced an entry.
    fn reports_loss(&self, notification: &Notification) -> bool {
        let is_on_own_device = || notification.device().is_none_or(|index| self.uses(index));
        match notification.kind() {
            // The kernel does not report the IPv4 routes that go with a device or its last address.
            libc::RTM_NEWLINK | libc::RTM_DELLINK | libc::RTM_DELADDR => is_on_own_device(),
            libc::RTM_DELRULE => true,
            libc::RTM_NEWROUTE | libc::RTM_DELROUTE => self.is_removed_by(notification),
            libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH => {
                is_on_own_device() && self.is_removed_by(notification)
            }
            _ => false,
        }
    }

    fn is_removed_by(&self, notification: &Notification) -> bool {
        match notification.parse() {
            Some(Message::DelRoute(route)) => self.find(route_key(&route)).is_some(),
            Some(Message::NewRoute(route)) => {
                let Some(&Entry::Route { device, via, .. }) = self.find(route_key(&route)) else {
                    return false;
                };
                let mut own = vec![RouteAttribute::Oif(device)];
                own.extend(via.map(|via| RouteAttribute::Gateway(via.into())));
                route.header.kind != RouteType::Unicast
                    || route.header.protocol != RouteProtocol::Static
                    || !own.iter().all(|one| route.attributes.contains(one))
            }
            Some(Message::DelNeighbour(neighbour)) => {
                self.find(neighbour_key(&neighbour)).is_some()
            }
            Some(Message::NewNeighbour(neighbour)) => {
                let Some(Entry::Neighbour { mac, .. }) = self.find(neighbour_key(&neighbour))
                else {
                    return false;
                };
                let own = NeighbourAttribute::LinkLayerAddress(mac.octets().into());
                neighbour.header.state != NeighbourState::Permanent
                    || !neighbour.attributes.contains(&own)
            }
            _ => true,
        }
    }

    fn uses(&self, index: u32) -> bool {
        self.entries.iter().any(|entry| match entry {
            Entry::Neighbour { device, .. } | Entry::Route { device, .. } => *device == index,
            Entry::Rule { .. } => false,
        })
    }

    /// Returns the entry with this [key](Entry::key), which sorts before all others that have it.
    fn find(&self, key: Option<Entry>) -> Option<&Entry> {
        let next = self.entries.range(key?..).next()?;
        (Some(next.key()) == key).then_some(next)
    }
}

impl Netlink {
    /// Turns the entries `before` into `after`. An entry that changes is replaced without a gap.
    fn change_routing(&mut self, before: &BTreeSet<Entry>, after: &BTreeSet<Entry>) -> Result<()> {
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

fn neighbour_key(neighbour: &NeighbourMessage) -> Option<Entry> {
    let mut attributes = neighbour.attributes.iter();
    let address = attributes.find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::from(*ip)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::from(*ip)),
        _ => None,
    })?;

    Some(Entry::Neighbour {
        device: neighbour.header.ifindex,
        address,
        mac: Mac::new([0; 6]),
    })
}

fn route_key(route: &RouteMessage) -> Option<Entry> {
    // A default route has no destination.
    let mut address = match route.header.address_family {
        AddressFamily::Inet6 => IpVersion::V6.unspecified(),
        _ => IpVersion::V4.unspecified(),
    };
    let mut table = route.header.table.into();
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => address = (*ip).into(),
            RouteAttribute::Destination(RouteAddress::Inet6(ip)) => address = (*ip).into(),
            RouteAttribute::Table(id) => table = *id,
            _ => {}
        }
    }

    Some(Entry::Route {
        table,
        destination: IpNet::new(address, route.header.destination_prefix_length).ok()?,
        device: 0,
        via: None,
        mtu: None,
    })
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
