//! What differs between IPv4 and IPv6.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::linux::nftables::{Family, Field, KeyType};

/// A version of IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    V4,
    V6,
}

impl Version {
    pub(super) fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns IPv4, and IPv6 if `has_ipv6` is set.
    pub(super) fn all(has_ipv6: bool) -> &'static [Self] {
        if has_ipv6 {
            &[Self::V4, Self::V6]
        } else {
            &[Self::V4]
        }
    }

    pub(super) fn has(self, address: IpAddr) -> bool {
        Self::of(address) == self
    }

    /// Returns the subnet that contains those of both [links](super::addresses::Link) to the host.
    ///
    /// The link-local range (RFC 3927) conflicts with nobody's networks, and this part of it avoids
    /// the clouds' services from 169.254.169.0 upwards. The unique local prefix (RFC 4193) spells
    /// `weave`.
    pub(super) fn gateway_range(self) -> IpNet {
        match self {
            Self::V4 => IpNet::new_assert(Ipv4Addr::new(169, 254, 64, 0).into(), 18),
            Self::V6 => {
                let prefix = Ipv6Addr::new(0xfd77, 0x6561, 0x7665, 0, 0, 0, 0, 0);
                IpNet::new_assert(prefix.into(), 63)
            }
        }
    }

    /// Returns the address that stands for all addresses of a host.
    pub(super) fn unspecified(self) -> IpAddr {
        self.everything().addr()
    }

    /// Returns the destination of a default route.
    pub(super) fn everything(self) -> IpNet {
        match self {
            Self::V4 => IpNet::new_assert(Ipv4Addr::UNSPECIFIED.into(), 0),
            Self::V6 => IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0),
        }
    }

    pub(super) fn loopback(self) -> IpNet {
        match self {
            Self::V4 => IpNet::new_assert(Ipv4Addr::new(127, 0, 0, 0).into(), 8),
            Self::V6 => IpAddr::V6(Ipv6Addr::LOCALHOST).into(),
        }
    }

    pub(super) fn family(self) -> Family {
        match self {
            Self::V4 => Family::Ipv4,
            Self::V6 => Family::Ipv6,
        }
    }

    pub(super) fn ether_type(self) -> i32 {
        match self {
            Self::V4 => libc::ETH_P_IP,
            Self::V6 => libc::ETH_P_IPV6,
        }
    }

    pub(super) fn key_type(self) -> KeyType {
        match self {
            Self::V4 => KeyType::Ipv4,
            Self::V6 => KeyType::Ipv6,
        }
    }

    pub(super) fn source(self) -> Field {
        match self {
            Self::V4 => Field::IPV4_SOURCE,
            Self::V6 => Field::IPV6_SOURCE,
        }
    }

    pub(super) fn destination(self) -> Field {
        match self {
            Self::V4 => Field::IPV4_DESTINATION,
            Self::V6 => Field::IPV6_DESTINATION,
        }
    }

    pub(super) fn original_destination(self) -> Field {
        match self {
            Self::V4 => Field::ORIGINAL_IPV4_DESTINATION,
            Self::V6 => Field::ORIGINAL_IPV6_DESTINATION,
        }
    }

    /// Returns the key of the [socket](super::layout::Socket) to which a packet is addressed.
    pub(super) fn destination_socket(self) -> [Field; 3] {
        [self.destination(), Field::PROTOCOL, Field::DESTINATION_PORT]
    }

    /// The same for the source.
    pub(super) fn source_socket(self) -> [Field; 3] {
        [self.source(), Field::PROTOCOL, Field::SOURCE_PORT]
    }
}
