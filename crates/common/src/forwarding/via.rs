//! Next hops.

use std::net::IpAddr;

use crate::types::PeerId;

/// Transport and next hop for frames to another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Via {
    /// Unencrypted kernel VXLAN to the given underlay address.
    Vxlan(IpAddr),
    /// The encrypted tunnel to the given peer.
    Tunnel(PeerId),
}
