//! The locations of the packet fields that the rules match.

use std::ops::RangeInclusive;

use weave_linux::ip_version::IpVersion::{self, V4, V6};
use weave_linux::nftables::{Field, KeyType, Rule};

use crate::compiler::PortRules;
use crate::rule::PortRange;

/// The start of Linux's default `ip_local_port_range`.
pub(super) const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// The first byte of an IPv4 header without options.
pub(super) const IPV4_WITHOUT_OPTIONS: u8 = 0x45;

/// Length of the IPv6 fragment header (RFC 8200, section 4.5).
pub(super) const IPV6_FRAGMENT_HEADER_LEN: u16 = 8;

/// Length of the header that precedes the quoted packet in an ICMP error (RFC 792 and RFC 4443).
pub(super) const ICMP_HEADER_LEN: u32 = 8;

/// The types of the ICMP messages that the rules tell apart.
#[derive(Debug)]
pub(super) struct IcmpTypes {
    pub echo_request: u8,
    pub echo_reply: u8,
    pub redirect: u8,
    /// The errors, which quote the packet that caused them.
    pub errors: &'static [RangeInclusive<u8>],
}

/// The offsets in an IP header, at which an ICMP error has the fields of the quoted packet.
struct Offsets {
    protocol: u32,
    source: u32,
    destination: u32,
    /// The end of a header without options or extension headers.
    transport: u32,
}

/// RFC 791, section 3.1.
const IPV4_OFFSETS: Offsets = Offsets {
    protocol: 9,
    source: 12,
    destination: 16,
    transport: 20,
};

/// RFC 8200, section 3.
const IPV6_OFFSETS: Offsets = Offsets {
    protocol: 6,
    source: 8,
    destination: 24,
    transport: 40,
};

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

impl IcmpTypes {
    /// Returns the types of RFC 792 or RFC 4443.
    pub(super) fn of(ip: IpVersion) -> Self {
        match ip {
            V4 => Self {
                echo_request: 8,
                echo_reply: 0,
                redirect: 5,
                errors: &[3..=4, 11..=12],
            },
            V6 => Self {
                echo_request: 128,
                echo_reply: 129,
                redirect: 137,
                errors: const { &[RangeInclusive::new(0, 127)] },
            },
        }
    }
}

impl View {
    /// Returns the fields of a packet that the container sends or receives.
    pub(super) fn of(ip: IpVersion, direction: Direction) -> Self {
        let echo_id = Field::transport(4, KeyType::Port);

        match direction {
            Direction::Sent => Self {
                peer_mac: Field::DESTINATION_MAC,
                peer_address: ip.destination(),
                peer_port: Field::DESTINATION_PORT,
                own_address: ip.source(),
                own_port: Field::SOURCE_PORT,
                protocol: Field::PROTOCOL,
                echo_id,
                own_ping: ip.icmp_type(IcmpTypes::of(ip).echo_request),
            },
            Direction::Received => Self {
                peer_mac: Field::SOURCE_MAC,
                peer_address: ip.source(),
                peer_port: Field::SOURCE_PORT,
                own_address: ip.destination(),
                own_port: Field::DESTINATION_PORT,
                protocol: Field::PROTOCOL,
                echo_id,
                own_ping: ip.icmp_type(IcmpTypes::of(ip).echo_reply),
            },
        }
    }

    /// Returns the fields of the container's own packet, as a received ICMP error quotes it.
    ///
    /// The peer's MAC address is that of the error's sender. The ports are in the right place only
    /// if the quoted packet has no options or extension headers.
    pub(super) fn quoted(ip: IpVersion) -> Self {
        match ip {
            V4 => Self::quoted_at(ip, IPV4_OFFSETS),
            V6 => Self::quoted_at(ip, IPV6_OFFSETS),
        }
    }

    /// Like [`quoted`](Self::quoted), for an IPv6 packet with a fragment header.
    pub(super) fn quoted_fragment() -> Self {
        let offsets = Offsets {
            protocol: IPV6_OFFSETS.transport,
            transport: IPV6_OFFSETS.transport + u32::from(IPV6_FRAGMENT_HEADER_LEN),
            ..IPV6_OFFSETS
        };
        Self::quoted_at(V6, offsets)
    }

    fn quoted_at(ip: IpVersion, offsets: Offsets) -> Self {
        let network = |offset, kind| Field::transport(ICMP_HEADER_LEN + offset, kind);
        let transport = |offset, kind| network(offsets.transport + offset, kind);

        let protocol = network(offsets.protocol, KeyType::Protocol);
        let own_ping = Rule::new().equals(&protocol, [ip.icmp_protocol()]).equals(
            &transport(0, KeyType::Integer(1)),
            [IcmpTypes::of(ip).echo_request],
        );
        Self {
            peer_mac: Field::SOURCE_MAC,
            peer_address: network(offsets.destination, ip.key_type()),
            peer_port: transport(2, KeyType::Port),
            own_address: network(offsets.source, ip.key_type()),
            own_port: transport(0, KeyType::Port),
            protocol,
            echo_id: transport(4, KeyType::Port),
            own_ping,
        }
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

/// Returns the versions of which a port's container may have an address.
pub(super) fn versions(port: &PortRules) -> Vec<IpVersion> {
    let mut versions = Vec::from(IpVersion::BOTH);
    versions.retain(|ip| {
        port.addresses.iter().any(|address| ip.has(*address))
            || port.ranges.iter().any(|range| ip.has(range.addr()))
    });
    versions
}

/// Returns the name of a port's set or chain for one version.
pub(super) fn port_name(ip: IpVersion, purpose: &str, port: &str) -> String {
    format!("{}-{port}", ip.name(purpose))
}

/// Matches if `port` is in `range`, and `protocol` is that of the range.
pub(super) fn in_range(protocol: &Field, port: &Field, range: PortRange) -> Rule {
    Rule::new()
        .equals(protocol, [range.protocol as u8])
        .within(port, range.first.to_be_bytes()..=range.last.to_be_bytes())
}

/// Matches multicast and broadcast frames.
pub(super) fn to_group() -> Rule {
    Rule::new().any_bit(&Field::link(0, KeyType::Integer(1)), &[1])
}
