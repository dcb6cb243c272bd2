//! The values that rules read from a packet.

use super::expr::{Expr, Family};
use super::key_type::KeyType;

/// A value that a rule can compare, or use as a part of a set's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    pub(super) load: Expr,
    pub(super) kind: KeyType,
}

impl Field {
    /// The frame's destination MAC address.
    pub const DESTINATION_MAC: Self = Self::link(0, KeyType::Mac);
    /// The frame's source MAC address.
    pub const SOURCE_MAC: Self = Self::link(6, KeyType::Mac);

    /// The source address of an IPv4 packet (RFC 791, section 3.1).
    pub const IPV4_SOURCE: Self = Self::network(12, KeyType::Ipv4);
    /// The destination address of an IPv4 packet.
    pub const IPV4_DESTINATION: Self = Self::network(16, KeyType::Ipv4);
    /// The source address of an IPv6 packet (RFC 8200, section 3).
    pub const IPV6_SOURCE: Self = Self::network(8, KeyType::Ipv6);
    /// The destination address of an IPv6 packet.
    pub(crate) const IPV6_DESTINATION: Self = Self::network(24, KeyType::Ipv6);
    /// The type of the header after the fixed IPv6 header, which may be an extension header.
    pub const IPV6_NEXT_HEADER: Self = Self::network(6, KeyType::Protocol);
    /// The offset and flags in an IPv6 fragment header, which most packets do not have.
    pub(crate) const IPV6_FRAGMENT: Self = Self::new(Expr::FragmentHeader, KeyType::Integer(2));
    /// The sender's IPv4 address in an ARP packet (RFC 826).
    pub const ARP_SENDER_ADDRESS: Self = Self::network(14, KeyType::Ipv4);
    /// The target's IP address, which ends an ARP packet.
    pub const ARP_TARGET_ADDRESS: Self = Self::network(24, KeyType::Ipv4);

    /// The layer 4 protocol number.
    pub const PROTOCOL: Self = Self::new(Expr::Protocol, KeyType::Protocol);
    /// The address family of the hook, such as `NFPROTO_IPV4`.
    pub(super) const FAMILY: Self = Self::new(Expr::Family, KeyType::Integer(1));
    /// The TCP or UDP source port.
    pub const SOURCE_PORT: Self = Self::transport(0, KeyType::Port);
    /// The TCP or UDP destination port.
    pub const DESTINATION_PORT: Self = Self::transport(2, KeyType::Port);
    /// The TCP flags (RFC 9293, section 3.1).
    pub const TCP_FLAGS: Self = Self::transport(13, KeyType::Integer(1));
    /// The type of an ICMP or ICMPv6 message.
    pub const ICMP_TYPE: Self = Self::transport(0, KeyType::Integer(1));

    /// The name of the input interface.
    pub const INPUT_INTERFACE: Self = Self::new(Expr::InputInterface, KeyType::Interface);
    /// The name of the output interface.
    pub const OUTPUT_INTERFACE: Self = Self::new(Expr::OutputInterface, KeyType::Interface);
    /// The device type of the input interface, such as `bridge`. A physical device has none.
    pub const INPUT_KIND: Self = Self::new(Expr::InputKind, KeyType::Interface);
    /// The device type of the output interface.
    pub const OUTPUT_KIND: Self = Self::new(Expr::OutputKind, KeyType::Interface);
    /// Zero unless a route to the source address uses the input interface. Before Linux 5.19, this
    /// is available only before routing.
    pub const REVERSE_PATH: Self = Self::new(Expr::ReversePath, KeyType::Integer(4));
    /// The type of the source address, such as `RTN_UNICAST`, in host byte order.
    pub const SOURCE_TYPE: Self = Self::new(Expr::SourceType, KeyType::Integer(4));
    /// The type of the destination address, such as `RTN_LOCAL`, in host byte order.
    pub const DESTINATION_TYPE: Self = Self::new(Expr::DestinationType, KeyType::Integer(4));
    /// The packet's mark.
    pub const MARK: Self = Self::new(Expr::Mark, KeyType::Mark);
    /// How the packet was addressed on its link, such as `PACKET_HOST`.
    pub const PACKET_TYPE: Self = Self::new(Expr::PacketType, KeyType::Integer(1));
    /// The user ID of the sending socket, in host byte order, if that is in this namespace.
    pub const SOCKET_OWNER: Self = Self::new(Expr::SocketOwner, KeyType::Integer(4));
    /// The packet's direction in its conntrack entry, which is 1 for a reply.
    pub(super) const CONNTRACK_DIRECTION: Self =
        Self::new(Expr::ConntrackDirection, KeyType::Integer(1));
    /// The status bits of the packet's conntrack entry, in host byte order.
    pub(super) const CONNTRACK_STATUS: Self = Self::new(Expr::ConntrackStatus, KeyType::Integer(4));
    /// The source port that the packet's connection had before any translation.
    pub const ORIGINAL_SOURCE_PORT: Self = Self::new(Expr::OriginalSourcePort, KeyType::Port);
    /// The destination port that the packet's connection had before any translation.
    pub const ORIGINAL_DESTINATION_PORT: Self =
        Self::new(Expr::OriginalDestinationPort, KeyType::Port);
    /// The destination that the packet's IPv4 connection had before any translation.
    pub(crate) const ORIGINAL_IPV4_DESTINATION: Self =
        Self::new(Expr::OriginalDestination(Family::Ipv4), KeyType::Ipv4);
    /// The destination that the packet's IPv6 connection had before any translation.
    pub(crate) const ORIGINAL_IPV6_DESTINATION: Self =
        Self::new(Expr::OriginalDestination(Family::Ipv6), KeyType::Ipv6);
    /// The packet's conntrack state, in host byte order: one bit each for invalid, established,
    /// related and new.
    pub const CONNTRACK_STATE: Self = Self::new(Expr::ConntrackState, KeyType::Integer(4));
    /// The mark of the packet's conntrack entry.
    pub const CONNTRACK_MARK: Self = Self::new(Expr::ConntrackMark, KeyType::Mark);

    const fn new(load: Expr, kind: KeyType) -> Self {
        Self { load, kind }
    }

    /// Returns the field at a byte offset in the Ethernet header.
    pub const fn link(offset: u32, kind: KeyType) -> Self {
        let length = kind.encode().1;
        Self::new(Expr::LinkHeader { offset, length }, kind)
    }

    /// Returns the field at a byte offset in the network header.
    pub const fn network(offset: u32, kind: KeyType) -> Self {
        let length = kind.encode().1;
        Self::new(Expr::NetworkHeader { offset, length }, kind)
    }

    /// Returns the field at a byte offset in the transport header.
    ///
    /// In a bridge, older kernels read it even from a later fragment, which has no such header.
    /// All kernels read it from the padding behind a packet that is too short.
    pub const fn transport(offset: u32, kind: KeyType) -> Self {
        let length = kind.encode().1;
        Self::new(Expr::TransportHeader { offset, length }, kind)
    }

    /// Returns a constant of the type [`KeyType::Mark`].
    pub fn number(number: u32) -> Self {
        Self::new(Expr::Immediate(number.to_ne_bytes().into()), KeyType::Mark)
    }

    /// Returns a random integer below `modulus`, in host byte order.
    pub const fn random(modulus: u32) -> Self {
        Self::new(Expr::Numgen(modulus), KeyType::Integer(4))
    }

    /// Returns the integers below `modulus` in turn, in host byte order.
    pub const fn cycle(modulus: u32) -> Self {
        Self::new(Expr::Cycle(modulus), KeyType::Integer(4))
    }

    /// Returns a constant zero, for a part of a key that does not apply.
    pub fn zero(kind: KeyType) -> Self {
        let length = kind.padded_length() as usize;
        Self::new(Expr::Immediate(vec![0; length]), kind)
    }

    /// Returns the type of a set's key that consists of `fields`.
    pub fn key_type(fields: &[Self]) -> KeyType {
        KeyType::concat(fields.iter().map(|field| field.kind))
    }
}
