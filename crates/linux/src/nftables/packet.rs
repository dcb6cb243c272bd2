//! The matches and fields for ARP, IP, ICMP and TCP, which all tables have in common.

use std::ops::RangeInclusive;

use super::expr::Family;
use super::field::Field;
use super::key_type::KeyType;
use super::rule::Rule;
use crate::ip_version::IpVersion;

/// The IP protocol number of TCP.
pub const TCP: u8 = libc::IPPROTO_TCP as u8;
/// The IP protocol number of UDP.
pub const UDP: u8 = libc::IPPROTO_UDP as u8;

/// The TCP flag that ends a direction. The flags are in RFC 9293, section 3.1.
pub const FIN: u8 = 0x01;
/// The TCP flag that opens a connection.
pub const SYN: u8 = 0x02;
/// The TCP flag that aborts or refuses a connection.
pub const RST: u8 = 0x04;
/// The TCP flag of all segments after the first.
pub const ACK: u8 = 0x10;

impl Rule {
    /// Creates a rule that matches ARP frames.
    pub fn arp() -> Self {
        Self::new().ether_type(libc::ETH_P_ARP)
    }

    /// Matches the TCP segments in which, of the flags in `mask`, exactly `flags` are set.
    pub fn tcp_flags(self, mask: u8, flags: u8) -> Self {
        self.protocol(TCP)
            .bits_equal(&Field::TCP_FLAGS, &[mask], &[flags])
    }
}

impl IpVersion {
    /// Returns the family of the tables that see only this version.
    pub fn family(self) -> Family {
        match self {
            Self::V4 => Family::Ipv4,
            Self::V6 => Family::Ipv6,
        }
    }

    /// Returns the type of an address in a set.
    pub fn key_type(self) -> KeyType {
        match self {
            Self::V4 => KeyType::Ipv4,
            Self::V6 => KeyType::Ipv6,
        }
    }

    /// Returns the name of a set or chain that exists once for each version, such as `owners4`.
    pub fn name(self, purpose: &str) -> String {
        format!("{purpose}{}", self.number())
    }

    /// Returns the source address.
    pub fn source(self) -> Field {
        match self {
            Self::V4 => Field::IPV4_SOURCE,
            Self::V6 => Field::IPV6_SOURCE,
        }
    }

    /// Returns the destination address.
    pub fn destination(self) -> Field {
        match self {
            Self::V4 => Field::IPV4_DESTINATION,
            Self::V6 => Field::IPV6_DESTINATION,
        }
    }

    /// Returns the destination address that the connection had before any translation.
    pub fn original_destination(self) -> Field {
        match self {
            Self::V4 => Field::ORIGINAL_IPV4_DESTINATION,
            Self::V6 => Field::ORIGINAL_IPV6_DESTINATION,
        }
    }

    /// Returns the source address, the protocol and the source port.
    pub fn source_socket(self) -> [Field; 3] {
        [self.source(), Field::PROTOCOL, Field::SOURCE_PORT]
    }

    /// Returns the destination address, the protocol and the destination port.
    pub fn destination_socket(self) -> [Field; 3] {
        [self.destination(), Field::PROTOCOL, Field::DESTINATION_PORT]
    }

    /// Returns the protocol field of the header. In IPv6, it may name an extension header.
    pub fn next_header(self) -> Field {
        match self {
            Self::V4 => Field::network(9, KeyType::Protocol),
            Self::V6 => Field::IPV6_NEXT_HEADER,
        }
    }

    /// Returns a rule that matches the packets of this version, in a bridge's or a device's table.
    pub fn packets(self) -> Rule {
        Rule::new().ether_type(match self {
            Self::V4 => libc::ETH_P_IP,
            Self::V6 => libc::ETH_P_IPV6,
        })
    }

    /// The same in a table of the family `inet`, where `nft` could not list and load the other form.
    pub fn packets_in_inet(self) -> Rule {
        let family = match self {
            Self::V4 => libc::NFPROTO_IPV4,
            Self::V6 => libc::NFPROTO_IPV6,
        };
        Rule::new().equals(&Field::FAMILY, [family as u8])
    }

    /// Returns the protocol number of ICMP.
    pub fn icmp_protocol(self) -> u8 {
        match self {
            Self::V4 => libc::IPPROTO_ICMP as u8,
            Self::V6 => libc::IPPROTO_ICMPV6 as u8,
        }
    }

    /// Matches all ICMP messages.
    pub fn icmp(self) -> Rule {
        self.packets().protocol(self.icmp_protocol())
    }

    /// Matches ICMP messages of one type.
    pub fn icmp_type(self, icmp_type: u8) -> Rule {
        self.icmp_types(&(icmp_type..=icmp_type))
    }

    /// Matches ICMP messages of these types.
    pub fn icmp_types(self, types: &RangeInclusive<u8>) -> Rule {
        self.icmp()
            .within(&Field::ICMP_TYPE, [*types.start()]..=[*types.end()])
    }

    /// Returns the field with the fragment offset and flags. An IPv6 packet without a fragment
    /// header does not have it.
    pub fn fragment_field(self) -> Field {
        match self {
            Self::V4 => Field::network(6, KeyType::Integer(2)),
            Self::V6 => Field::IPV6_FRAGMENT,
        }
    }

    /// Returns the bits of the [fragment field](Self::fragment_field) that hold the offset.
    pub fn fragment_offset_mask(self) -> [u8; 2] {
        match self {
            Self::V4 => [0x1f, 0xff],
            Self::V6 => [0xff, 0xf8],
        }
    }

    /// Matches all fragments.
    pub fn fragment(self) -> Rule {
        match self {
            // The "more fragments" flag and the offset.
            Self::V4 => self
                .packets()
                .any_bit(&self.fragment_field(), &[0x3f, 0xff]),
            Self::V6 => self.packets().has(&self.fragment_field()),
        }
    }

    /// Matches all fragments but the first.
    pub fn later_fragment(self) -> Rule {
        self.packets()
            .any_bit(&self.fragment_field(), &self.fragment_offset_mask())
    }
}
