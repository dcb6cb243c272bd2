//! The forwarding state that the kernel's FDB and the tunnel are both programmed from.

mod mac_table;
mod via;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use self::mac_table::MacTable;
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
    /// Container MTU of remote peers, in bytes.
    ///
    /// Lists only tunnel peers whose MTU is smaller than that of local containers. Like a router,
    /// the tunnel fragments larger packets or rejects them with an ICMP error.
    pub limits: Arc<BTreeMap<PeerId, u16>>,
}

impl Forwarding {
    /// Returns `true` if any peer is reached through the tunnel.
    pub fn uses_tunnel(&self) -> bool {
        // `Via::Tunnel` sorts last.
        matches!(self.flood.last(), Some(Via::Tunnel(_)))
    }
}
