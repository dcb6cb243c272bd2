//! The forwarding state that the kernel's FDB and the tunnel are both programmed from.

mod groups;
mod table;
mod via;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

pub use self::groups::{Groups, MLD_ROUTERS};
pub use self::table::{Address, MacTable, NeighbourTable, Table};
pub use self::via::Via;
use super::types::PeerId;

/// A segment's forwarding state for remote hosts. Clones share their data and are cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forwarding {
    /// Next hops for the MAC addresses of remote endpoints.
    pub unicast: MacTable,
    /// Next hops for MAC addresses that belong to no endpoint and that remote bridges learned from
    /// traffic. Such an address moves to this host as soon as a local port sends from it.
    pub learned: MacTable,
    /// Flood list for broadcast, multicast and unknown unicast frames. Contains every next hop that
    /// appears in `unicast` or `learned`.
    pub flood: Arc<BTreeSet<Via>>,
    /// Whether a peer may send VXLAN over IPv6. Each host compares only its own containers' MTU
    /// with the path, so a peer can do that although it is reached through the tunnel.
    pub receives_ipv6_vxlan: bool,
    /// The bridge ports that must not send, because their IP address belongs to another container.
    pub displaced: BTreeSet<String>,
    /// Container MTU of remote peers, in bytes.
    ///
    /// Lists only tunnel peers whose MTU is smaller than that of local containers. Like a router,
    /// the tunnel fragments larger packets or rejects them with an ICMP error.
    pub limits: Arc<BTreeMap<PeerId, u16>>,
    /// Next hops for multicast groups, or `None` to flood all multicast.
    pub groups: Option<Arc<Groups>>,
    /// The targets for ARP requests and neighbour solicitations, or `None` to flood them.
    pub neighbours: Option<Neighbours>,
}

/// The tables needed to send address resolution requests only to the owner of the address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Neighbours {
    /// The MAC address for each IP address that exactly one endpoint has, local or remote.
    pub owners: NeighbourTable,
    /// The bridge port names of the local endpoints, with their IPv4 addresses.
    pub ports: Arc<BTreeMap<String, Option<Ipv4Addr>>>,
}

impl Forwarding {
    /// Returns the next hops for an Ethernet frame whose destination is in neither `unicast` nor
    /// `learned`.
    pub fn flood_list(&self, frame: &[u8]) -> &BTreeSet<Via> {
        let groups = self.groups.as_ref();
        let pruned = groups.and_then(|groups| groups.next_hops(frame));
        pruned.unwrap_or(&self.flood)
    }

    /// Returns `true` if any peer is reached through the tunnel.
    pub fn uses_tunnel(&self) -> bool {
        // `Via::Tunnel` sorts last.
        matches!(self.flood.last(), Some(Via::Tunnel(_)))
    }
}
