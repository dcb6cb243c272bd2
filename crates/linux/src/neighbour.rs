//! Reads and refreshes the entries that ARP and neighbour discovery have resolved.

use std::net::IpAddr;

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use weave_common::types::Mac;

use super::address::family;
use super::netlink::{Message, Netlink, Result};

/// Whether a neighbour is known to respond (RFC 4861, section 7.3.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    /// It has responded recently.
    Confirmed,
    /// Its MAC address is known and used, but may be out of date.
    Unconfirmed,
}

/// An entry that the kernel has resolved.
#[derive(Debug, Clone, Copy)]
pub struct Neighbour {
    /// The index of its interface.
    pub device: u32,
    /// Its MAC address, if that interface is Ethernet.
    pub mac: Option<Mac>,
    /// Whether it is known to respond.
    pub reachability: Reachability,
}

impl Netlink {
    /// Returns the neighbour with `address`, or `None` unless
    /// the kernel has resolved it. A permanent entry does not count.
    ///
    /// # Errors
    /// Fails if the neighbours cannot be listed.
    pub fn neighbour(&mut self, address: IpAddr) -> Result<Option<Neighbour>> {
        let mut request = NeighbourMessage::default();
        request.header.family = family(address);

        for response in self.dump(&Message::GetNeighbour(request))? {
            if let Message::NewNeighbour(entry) = response
                && entry.attributes.contains(&destination(address))
            {
                let reachability = match entry.header.state {
                    NeighbourState::Reachable => Reachability::Confirmed,
                    NeighbourState::Stale | NeighbourState::Delay | NeighbourState::Probe => {
                        Reachability::Unconfirmed
                    }
                    _ => continue,
                };
                let mac = entry.attributes.iter().find_map(|one| match one {
                    NeighbourAttribute::LinkLayerAddress(bytes) => bytes.as_slice().try_into().ok(),
                    _ => None,
                });
                return Ok(Some(Neighbour {
                    device: entry.header.ifindex,
                    mac: mac.map(Mac::new),
                    reachability,
                }));
            }
        }
        Ok(None)
    }

    /// Makes the kernel resolve `address`, as it would for a packet.
    ///
    /// # Errors
    /// Fails if there is no such device.
    pub fn resolve_neighbour(&mut self, device: u32, address: IpAddr) -> Result<()> {
        let mut entry = NeighbourMessage::default();
        entry.header.family = family(address);
        entry.header.ifindex = device;
        entry.header.flags = NeighbourFlags::Use;
        entry.attributes = vec![destination(address)];
        let request = (Message::NewNeighbour(entry), NLM_F_CREATE);
        self.request(request).map(drop)
    }

    /// Makes the kernel send a request to a resolved neighbour, which is unconfirmed until it
    /// responds. Traffic to it continues meanwhile.
    ///
    /// # Errors
    /// Fails if there is no such neighbour.
    pub fn solicit_neighbour(&mut self, device: u32, address: IpAddr) -> Result<()> {
        let mut entry = NeighbourMessage::default();
        entry.header.family = family(address);
        entry.header.ifindex = device;
        entry.header.state = NeighbourState::Probe;
        entry.attributes = vec![destination(address)];
        self.request((Message::NewNeighbour(entry), 0)).map(drop)
    }
}

fn destination(address: IpAddr) -> NeighbourAttribute {
    NeighbourAttribute::Destination(match address {
        IpAddr::V4(address) => NeighbourAddress::Inet(address),
        IpAddr::V6(address) => NeighbourAddress::Inet6(address),
    })
}
