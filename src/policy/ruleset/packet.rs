//! Where the rules find the fields of a packet.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::linux::nftables::{Field, KeyType, Rule};
use crate::policy::compiler::PortRules;
use crate::policy::rule::{PortRange, Protocol};

pub(super) const TCP: u8 = Protocol::Tcp as u8;
pub(super) const UDP: u8 = Protocol::Udp as u8;

/// The TCP flags (RFC 9293, section 3.1).
pub(super) const FIN: u8 = 0x01;
pub(super) const SYN: u8 = 0x02;
pub(super) const RST: u8 = 0x04;
pub(super) const ACK: u8 = 0x10;

/// The start of Linux's default `ip_local_port_range`.
pub(super) const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// The first byte of an IPv4 header without options.
pub(super) const IPV4_WITHOUT_OPTIONS: u8 = 0x45;

/// Length of the IPv6 fragment header (RFC 8200, section 4.5).
pub(super) const IPV6_FRAGMENT_HEADER_LEN: u16 = 8;

/// Length of the header that precedes the quoted packet in an ICMP error (RFC 792 and RFC 4443).
pub(super) const ICMP_HEADER_LEN: u32 = 8;

/// The parts of the rules that differ between IPv4 and IPv6.
#[derive(Debug)]
pub(super) struct Ip {
    pub version: u8,
    ether_type: i32,
    pub address_type: KeyType,
    /// Length of the header without options or extension headers.
    header_len: u32,
    /// Offsets in the header.
    protocol_offset: u32,
    source_offset: u32,
    destination_offset: u32,
    /// The protocol number of ICMP.
    pub icmp: u8,
    pub echo_request: u8,
    pub echo_reply: u8,
    pub redirect: u8,
    /// The ICMP types of errors, which quote the packet that caused them.
    pub errors: &'static [RangeInclusive<u8>],
}

/// RFC 791 and RFC 792.
pub(super) const IPV4: &Ip = &Ip {
    version: 4,
    ether_type: libc::ETH_P_IP,
    address_type: KeyType::Ipv4,
    header_len: 20,
    protocol_offset: 9,
    source_offset: 12,
    destination_offset: 16,
    icmp: libc::IPPROTO_ICMP as u8,
    echo_request: 8,
    echo_reply: 0,
    redirect: 5,
    errors: &[3..=4, 11..=12],
};

/// RFC 8200 and RFC 4443.
pub(super) const IPV6: &Ip = &Ip {
    version: 6,
    ether_type: libc::ETH_P_IPV6,
    address_type: KeyType::Ipv6,
    header_len: 40,
    protocol_offset: 6,
    source_offset: 8,
    destination_offset: 24,
    icmp: libc::IPPROTO_ICMPV6 as u8,
    echo_request: 128,
    echo_reply: 129,
    redirect: 137,
    errors: &[RangeInclusive::new(0, 127)],
};

pub(super) const VERSIONS: [&Ip; 2] = [IPV4, IPV6];

/// The direction of a frame, as seen from a local container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Sent,
    Received,
}

/// The fields of a packet, named by whether they belong to the local container or to its peer.
///
/// A request, its reply and an error about it then yield the same key.
#[derive(Debug, Clone)]
pub(super) struct View {
    pub peer_mac: Field,
    pub peer_address: Field,
    pub peer_port: Field,
    pub own_address: Field,
    pub own_port: Field,
    pub protocol: Field,
    /// The identifier of an ICMP echo message.
    pub echo_id: Field,
    /// Matches the ICMP message that belongs to a ping by the container.
    pub own_ping: Rule,
}

impl Ip {
    pub(super) fn of(address: IpAddr) -> &'static Self {
        if address.is_ipv4() { IPV4 } else { IPV6 }
    }

    /// Returns whether `address` is of this version.
    pub(super) fn has(&self, address: IpAddr) -> bool {
        Self::of(address).version == self.version
    }

    /// Returns whether a port's container may have an address of this version.
    pub(super) fn is_used_by(&self, port: &PortRules) -> bool {
        port.addresses.iter().any(|address| self.has(*address))
            || port.ranges.iter().any(|range| self.has(range.addr()))
    }

    /// Returns the name of a shared set or chain for this version.
    pub(super) fn name(&self, purpose: &str) -> String {
        format!("{purpose}{}", self.version)
    }

    /// Returns the name of a port's set or chain for this version.
    pub(super) fn port_name(&self, purpose: &str, port: &str) -> String {
        format!("{purpose}{}-{port}", self.version)
    }

    /// Matches the packets of this version.
    pub(super) fn rule(&self) -> Rule {
        Rule::new().ether_type(self.ether_type)
    }

    /// Matches ICMP messages of these types.
    pub(super) fn icmp(&self, types: &RangeInclusive<u8>) -> Rule {
        self.rule()
            .protocol(self.icmp)
            .within(&Field::ICMP_TYPE, [*types.start()]..=[*types.end()])
    }

    /// Matches ICMP messages of one type.
    pub(super) fn icmp_type(&self, icmp_type: u8) -> Rule {
        self.icmp(&(icmp_type..=icmp_type))
    }

    pub(super) fn source(&self) -> Field {
        Field::network(self.source_offset, self.address_type)
    }

    pub(super) fn destination(&self) -> Field {
        Field::network(self.destination_offset, self.address_type)
    }

    /// Returns the protocol field of the header. In IPv6, it may name an extension header.
    pub(super) fn next_header(&self) -> Field {
        Field::network(self.protocol_offset, KeyType::Protocol)
    }

    /// Returns the fields of a packet that the container sends or receives.
    pub(super) fn view(&self, direction: Direction) -> View {
        let echo_id = Field::transport(4, KeyType::Port);

        match direction {
            Direction::Sent => View {
                peer_mac: Field::DESTINATION_MAC,
                peer_address: self.destination(),
                peer_port: Field::DESTINATION_PORT,
                own_address: self.source(),
                own_port: Field::SOURCE_PORT,
                protocol: Field::PROTOCOL,
                echo_id,
                own_ping: self.icmp_type(self.echo_request),
            },
            Direction::Received => View {
                peer_mac: Field::SOURCE_MAC,
                peer_address: self.source(),
                peer_port: Field::SOURCE_PORT,
                own_address: self.destination(),
                own_port: Field::DESTINATION_PORT,
                protocol: Field::PROTOCOL,
                echo_id,
                own_ping: self.icmp_type(self.echo_reply),
            },
        }
    }

    /// Returns the fields of the container's own packet, as a received ICMP error quotes it.
    ///
    /// The peer's MAC address is that of the error's sender. The ports are in the right place only
    /// if the quoted packet has no options or extension headers.
    pub(super) fn quoted(&self) -> View {
        self.quoted_at(self.protocol_offset, self.header_len)
    }

    /// Like [`quoted`](Self::quoted), for an IPv6 packet with a fragment header.
    pub(super) fn quoted_fragment(&self) -> View {
        debug_assert_eq!(self.version, 6);
        self.quoted_at(
            self.header_len,
            self.header_len + u32::from(IPV6_FRAGMENT_HEADER_LEN),
        )
    }

    fn quoted_at(&self, protocol_offset: u32, transport_offset: u32) -> View {
        let network = |offset, kind| Field::transport(ICMP_HEADER_LEN + offset, kind);
        let transport = |offset, kind| network(transport_offset + offset, kind);

        let protocol = network(protocol_offset, KeyType::Protocol);
        let own_ping = Rule::new()
            .equals(&protocol, [self.icmp])
            .equals(&transport(0, KeyType::Integer(1)), [self.echo_request]);
        View {
            peer_mac: Field::SOURCE_MAC,
            peer_address: network(self.destination_offset, self.address_type),
            peer_port: transport(2, KeyType::Port),
            own_address: network(self.source_offset, self.address_type),
            own_port: transport(0, KeyType::Port),
            protocol,
            echo_id: transport(4, KeyType::Port),
            own_ping,
        }
    }

    /// Returns the field with the fragment offset and flags. An IPv6 packet without a fragment
    /// header does not have it.
    pub(super) fn fragment_field(&self) -> Field {
        match self.version {
            4 => Field::network(6, KeyType::Integer(2)),
            _ => Field::IPV6_FRAGMENT,
        }
    }

    /// Matches all fragments.
    pub(super) fn fragment(&self) -> Rule {
        match self.version {
            // The "more fragments" flag and the offset.
            4 => self.rule().any_bit(&self.fragment_field(), &[0x3f, 0xff]),
            _ => self.rule().has(&self.fragment_field()),
        }
    }

    /// Returns the bits of the [fragment field](Self::fragment_field) that hold the offset.
    pub(super) fn fragment_offset_mask(&self) -> [u8; 2] {
        match self.version {
            4 => [0x1f, 0xff],
            _ => [0xff, 0xf8],
        }
    }

    /// Matches all fragments but the first.
    pub(super) fn later_fragment(&self) -> Rule {
        self.rule()
            .any_bit(&self.fragment_field(), &self.fragment_offset_mask())
    }
}

impl Direction {
    pub(super) const BOTH: [Self; 2] = [Self::Sent, Self::Received];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Sent => "sent",
            Self::Received => "received",
        }
    }

    /// Returns the container's bridge port.
    pub(super) const fn port(self) -> Field {
        match self {
            Self::Sent => Field::INPUT_INTERFACE,
            Self::Received => Field::OUTPUT_INTERFACE,
        }
    }
}

/// Matches if `port` is in `range`, and `protocol` is that of the range.
pub(super) fn in_range(protocol: &Field, port: &Field, range: PortRange) -> Rule {
    Rule::new()
        .equals(protocol, [range.protocol as u8])
        .within(port, range.first.to_be_bytes()..=range.last.to_be_bytes())
}

/// Matches the TCP segments in which, of the flags in `mask`, exactly `flags` are set.
pub(super) fn tcp_flags(mask: u8, flags: u8) -> Rule {
    Rule::new()
        .protocol(TCP)
        .bits_equal(&Field::TCP_FLAGS, &[mask], &[flags])
}

/// Matches multicast and broadcast frames.
pub(super) fn to_group() -> Rule {
    Rule::new().any_bit(&Field::link(0, KeyType::Integer(1)), &[1])
}
