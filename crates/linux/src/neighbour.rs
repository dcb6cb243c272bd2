//! Reads and refreshes the entries that ARP and neighbour discovery have resolved.

use std::net::IpAddr;

use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};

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

impl Netlink {
    /// Returns the interface index and the state of the neighbour with `address`, or `None` unless
    /// the kernel has resolved it. A permanent entry does not count.
    ///
    /// # Errors
    /// Fails if the neighbours cannot be listed.
    pub fn neighbour(&mut self, address: IpAddr) -> Result<Option<(u32, Reachability)>> {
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
                return Ok(Some((entry.header.ifindex, reachability)));
            }
        }
        Ok(None)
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
