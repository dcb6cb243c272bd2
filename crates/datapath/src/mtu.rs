//! Derives the container MTU from the underlay MTU and the encapsulation overhead.
//!
//! A fixed value would drop large packets on some paths and waste capacity on others.

use std::net::IpAddr;

use weave_tunnel::packet::wire::OVERHEAD;

/// VXLAN overhead in bytes, excluding the outer IP header: inner Ethernet, VXLAN and UDP headers
/// (RFC 7348, section 5).
const VXLAN_OVERHEAD: u32 = 14 + 8 + 8;

/// Tunnel overhead in bytes, excluding the outer IP header: inner Ethernet header, [`OVERHEAD`] and
/// UDP header.
const TUNNEL_OVERHEAD: u32 = 14 + OVERHEAD as u32 + 8;

/// Size of the largest underlay packet that the tunnel sends (an Ethernet jumbo frame), in bytes.
const MAX_TUNNEL_PACKET: u32 = weave_tunnel::path::probe::MAX_PLPMTU as u32 + 8 + 20;

/// Minimum IPv4 MTU (RFC 791, section 3.2). The kernel rejects smaller device MTUs.
pub(crate) const MIN_IPV4: u16 = 68;

/// Minimum IPv6 MTU (RFC 8200, section 5).
pub const MIN_IPV6: u16 = 1280;

/// Returns the container MTU for VXLAN to the host `to`, given the underlay MTU in bytes.
pub fn through_vxlan(underlay: u32, to: IpAddr) -> u16 {
    inner_mtu(underlay, VXLAN_OVERHEAD, to)
}

/// Returns the container MTU for the tunnel to the host `to`, given the underlay MTU in bytes.
pub fn through_tunnel(underlay: u32, to: IpAddr) -> u16 {
    inner_mtu(underlay.min(MAX_TUNNEL_PACKET), TUNNEL_OVERHEAD, to)
}

fn inner_mtu(underlay: u32, overhead: u32, to: IpAddr) -> u16 {
    // RFC 791, section 3.1; RFC 8200, section 3.
    let header = if to.is_ipv4() { 20 } else { 40 };
    let inner = underlay.saturating_sub(overhead + header);
    u16::try_from(inner).unwrap_or(u16::MAX).max(MIN_IPV4)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    #[test]
    fn vxlan_overhead_is_50_bytes_over_ipv4_and_70_over_ipv6() {
        let v4 = Ipv4Addr::LOCALHOST.into();
        assert_eq!(through_vxlan(1500, v4), 1450);
        assert_eq!(through_vxlan(9000, Ipv6Addr::LOCALHOST.into()), 8930);
        assert_eq!(through_vxlan(0, v4), MIN_IPV4);
        assert_eq!(through_vxlan(u32::MAX, v4), u16::MAX);
    }

    #[test]
    fn tunnel_overhead_is_82_bytes_over_ipv4_and_102_over_ipv6() {
        let v4 = Ipv4Addr::LOCALHOST.into();
        assert_eq!(through_tunnel(1500, v4), 1418);
        assert_eq!(through_tunnel(1500, Ipv6Addr::LOCALHOST.into()), 1398);
        assert_eq!(through_tunnel(65_536, v4), 8918);
    }
}
