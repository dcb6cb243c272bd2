//! The two versions of IP, their special addresses, and the messages of neighbour discovery.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The link-local addresses of IPv6, which neighbour discovery uses (RFC 4291, section 2.5.6).
pub const LINK_LOCAL: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);

/// The ICMPv6 type of a router advertisement (RFC 4861, section 4.2).
pub const ROUTER_ADVERTISEMENT: u8 = 134;
/// The ICMPv6 type of a neighbour solicitation (RFC 4861, section 4.3).
pub const NEIGHBOUR_SOLICITATION: u8 = 135;
/// The ICMPv6 type of a neighbour advertisement (RFC 4861, section 4.4).
pub const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

/// A version of IP. [`nftables`](super::nftables) adds the fields of its packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpVersion {
    /// RFC 791.
    V4 = 4,
    /// RFC 8200.
    V6 = 6,
}

impl IpVersion {
    /// Both versions.
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the version of an address.
    pub fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns IPv4, and IPv6 if `has_ipv6` is set.
    pub fn all(has_ipv6: bool) -> &'static [Self] {
        if has_ipv6 { &Self::BOTH } else { &[Self::V4] }
    }

    /// Returns whether `address` is of this version.
    pub fn has(self, address: IpAddr) -> bool {
        Self::of(address) == self
    }

    /// Returns 4 or 6.
    pub fn number(self) -> u8 {
        self as u8
    }

    /// Returns the address that stands for all addresses of a host.
    pub fn unspecified(self) -> IpAddr {
        self.everything().addr()
    }

    /// Returns the destination of a default route.
    pub fn everything(self) -> IpNet {
        match self {
            Self::V4 => IpNet::new_assert(Ipv4Addr::UNSPECIFIED.into(), 0),
            Self::V6 => IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0),
        }
    }

    /// Returns the multicast addresses.
    pub fn multicast(self) -> IpNet {
        match self {
            Self::V4 => IpNet::new_assert(Ipv4Addr::new(224, 0, 0, 0).into(), 4),
            Self::V6 => IpNet::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8),
        }
    }

    /// Returns the loopback addresses.
    pub fn loopback(self) -> IpNet {
        match self {
            Self::V4 => IpNet::new_assert(Ipv4Addr::new(127, 0, 0, 0).into(), 8),
            Self::V6 => IpAddr::V6(Ipv6Addr::LOCALHOST).into(),
        }
    }
}
