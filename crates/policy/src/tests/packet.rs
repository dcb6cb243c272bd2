//! Builds the frames that the tests send.

use std::net::IpAddr;

use weave_common::types::Mac;
use weave_datapath::frames::{checksum, ethernet};
use weave_linux::nftables::octets;

use crate::{Protocol, Traffic};

pub(super) const FIN: u8 = 0x01;
pub(super) const SYN: u8 = 0x02;
pub(super) const ACK: u8 = 0x10;

const TCP: u8 = Protocol::Tcp as u8;
const UDP: u8 = Protocol::Udp as u8;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
const IPV6_FRAGMENT: u8 = 44;
const IPV6_DESTINATION_OPTIONS: u8 = 60;

/// The MAC and IP address of a sender or receiver.
pub(super) type Addresses = (Mac, IpAddr);

/// An IP packet.
#[derive(Debug, Clone)]
pub(super) struct Packet {
    pub from: Addresses,
    pub to: Addresses,
    pub protocol: u8,
    /// The transport header and payload. The checksum is filled in when the packet is encoded.
    pub transport: Vec<u8>,
}

/// How a packet is put into frames.
#[derive(Debug, Clone, Default)]
pub(super) struct Shape {
    /// The lengths of all fragments but the last, in units of 8 bytes.
    pub fragments: Vec<usize>,
    pub is_reversed: bool,
    /// The length of IPv4 options, or of an IPv6 extension header, in units of 8 bytes.
    pub options: u8,
    /// Whether that extension header follows the fragment header.
    pub are_options_fragmented: bool,
    /// Bytes behind the end of each IP packet.
    pub padding: Vec<u8>,
    /// The number of priority tags (VLAN 0).
    pub tags: usize,
}

impl Packet {
    /// Returns the first packet of a flow.
    pub(super) fn new(from: Addresses, to: Addresses, traffic: Traffic, client_port: u16) -> Self {
        let client = client_port.to_be_bytes();
        let (protocol, transport) = match traffic {
            Traffic::Port(Protocol::Tcp, port) => {
                let rest = [0, 0, 0, 1, 0, 0, 0, 0, 0x50, SYN, 0xff, 0xff, 0, 0, 0, 0];
                (TCP, [&client[..], &port.to_be_bytes(), &rest].concat())
            }
            Traffic::Port(Protocol::Udp, port) => {
                (UDP, [&client[..], &port.to_be_bytes(), &[0; 4]].concat())
            }
            Traffic::Ping if to.1.is_ipv6() => {
                (ICMPV6, [&[128, 0, 0, 0][..], &client, &[0, 1]].concat())
            }
            Traffic::Ping => (ICMP, [&[8, 0, 0, 0][..], &client, &[0, 1]].concat()),
            Traffic::Other(protocol) => (protocol, [&client[..], &[0, 9, 0, 0, 0, 0]].concat()),
        };
        Self {
            from,
            to,
            protocol,
            transport,
        }
    }

    /// Returns an ICMP message of the packet's IP version.
    pub(super) fn icmp(from: Addresses, to: Addresses, transport: Vec<u8>) -> Self {
        let protocol = if to.1.is_ipv6() { ICMPV6 } else { ICMP };
        Self {
            from,
            to,
            protocol,
            transport,
        }
    }

    pub(super) fn reply(&self) -> Self {
        let mut reply = self.clone();
        std::mem::swap(&mut reply.from, &mut reply.to);
        match self.protocol {
            ICMP => reply.transport[0] = 0,
            ICMPV6 => reply.transport[0] = 129,
            _ => reply.transport[..4].rotate_left(2),
        }
        if self.protocol == TCP {
            reply.transport[13] = SYN | ACK;
        }
        reply
    }

    /// Returns the ICMP error with which `reporter` rejects this packet as too big.
    pub(super) fn too_big(&self, reporter: Addresses) -> Self {
        let header = match self.to.1 {
            IpAddr::V4(_) => [3, 4, 0, 0, 0, 0, 5, 0],
            IpAddr::V6(_) => [2, 0, 0, 0, 0, 0, 5, 0],
        };
        Self::icmp(reporter, self.from, [&header, &self.frame()[14..]].concat())
    }

    pub(super) fn with_flags(&self, flags: u8) -> Self {
        let mut packet = self.clone();
        packet.transport[13] = flags;
        packet
    }

    pub(super) fn with_payload(mut self, payload: &[u8]) -> Self {
        self.transport.extend(payload);
        self
    }

    pub(super) fn frame(&self) -> Vec<u8> {
        self.frames(&Shape::default(), 0).remove(0)
    }

    /// Encodes the packet. `id` is the identification of its fragments.
    pub(super) fn frames(&self, shape: &Shape, id: u16) -> Vec<Vec<u8>> {
        let mut protocol = self.protocol;
        let mut body = self.checksummed();
        if self.to.1.is_ipv6() && shape.options > 0 && shape.are_options_fragmented {
            body = [destination_options(protocol, shape.options), body].concat();
            protocol = IPV6_DESTINATION_OPTIONS;
        }

        let mut frames = Vec::new();
        let mut lengths = shape.fragments.iter().map(|units| units * 8);
        let mut start = 0;
        while start < body.len() {
            let end = body.len().min(start + lengths.next().unwrap_or(body.len()));
            let piece = Piece {
                protocol,
                id,
                offset: start as u16,
                has_more: end < body.len(),
                data: &body[start..end],
            };
            frames.push(self.encode(&piece, shape));
            start = end;
        }

        if shape.is_reversed {
            frames.reverse();
        }
        frames
    }

    fn encode(&self, piece: &Piece<'_>, shape: &Shape) -> Vec<u8> {
        let addresses = [octets(self.from.1), octets(self.to.1)].concat();
        let (ether_type, packet) = match self.to.1 {
            IpAddr::V4(_) => (0x0800, piece.ipv4(&addresses, shape)),
            IpAddr::V6(_) => (0x86dd, piece.ipv6(&addresses, shape)),
        };

        let mut frame = ethernet(self.to.0, self.from.0, ether_type);
        frame.splice(12..12, [0x81, 0, 0, 0].repeat(shape.tags));
        [frame, packet, shape.padding.clone()].concat()
    }

    fn checksummed(&self) -> Vec<u8> {
        let mut bytes = self.transport.clone();
        let length = (bytes.len() as u16).to_be_bytes();
        let offset = match self.protocol {
            TCP => 16,
            UDP => 6,
            ICMP | ICMPV6 => 2,
            _ => return bytes,
        };
        if self.protocol == UDP {
            bytes[4..6].copy_from_slice(&length);
        }

        // The pseudo-headers of both IP versions have the same sum.
        let mut covered = Vec::new();
        if self.protocol != ICMP {
            covered = [octets(self.from.1), octets(self.to.1)].concat();
            covered.extend([0, self.protocol, length[0], length[1]]);
        }
        covered.extend(&bytes);

        // In UDP, zero would mean that there is no checksum.
        let sum = match checksum(&covered) {
            0 => 0xffff,
            sum => sum,
        };
        bytes[offset..offset + 2].copy_from_slice(&sum.to_be_bytes());
        bytes
    }
}

/// A fragment, or a whole packet.
struct Piece<'a> {
    protocol: u8,
    id: u16,
    /// In bytes.
    offset: u16,
    has_more: bool,
    data: &'a [u8],
}

impl Piece<'_> {
    fn ipv4(&self, addresses: &[u8], shape: &Shape) -> Vec<u8> {
        let no_operations = vec![1; usize::from(shape.options) * 8];
        let total_length = 20 + no_operations.len() + self.data.len();

        let mut header = vec![0x45 + 2 * shape.options, 0];
        header.extend((total_length as u16).to_be_bytes());
        header.extend(self.id.to_be_bytes());
        header.extend(((u16::from(self.has_more) << 13) | (self.offset / 8)).to_be_bytes());
        header.extend([64, self.protocol, 0, 0]);
        header.extend(addresses);
        header.extend(no_operations);

        let sum = checksum(&header);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        [&header, self.data].concat()
    }

    fn ipv6(&self, addresses: &[u8], shape: &Shape) -> Vec<u8> {
        let mut next = self.protocol;
        let mut payload = self.data.to_vec();
        if self.has_more || self.offset > 0 {
            let mut header = vec![next, 0];
            header.extend((self.offset | u16::from(self.has_more)).to_be_bytes());
            header.extend(u32::from(self.id).to_be_bytes());
            payload = [header, payload].concat();
            next = IPV6_FRAGMENT;
        }
        if shape.options > 0 && !shape.are_options_fragmented {
            payload = [destination_options(next, shape.options), payload].concat();
            next = IPV6_DESTINATION_OPTIONS;
        }

        let length = (payload.len() as u16).to_be_bytes();
        [
            &[0x60, 0, 0, 0][..],
            &length,
            &[next, 255],
            addresses,
            &payload,
        ]
        .concat()
    }
}

/// Returns an extension header with one experimental option, which receivers skip (RFC 4727).
fn destination_options(next: u8, units: u8) -> Vec<u8> {
    let mut header = vec![next, units - 1, 0x1e, units * 8 - 4];
    header.resize(usize::from(units) * 8, 0);
    header
}

/// Returns an ARP request from the MAC address `source`, in which `sender` asks for itself.
pub(super) fn arp(source: Mac, (mac, address): Addresses) -> Vec<u8> {
    let header = ethernet(Mac::new([0xff; 6]), source, 0x0806);
    let fixed = [0, 1, 8, 0, 6, 4, 0, 1];
    let address = octets(address);
    [
        &header[..],
        &fixed,
        &mac.octets(),
        &address,
        &[0; 6],
        &address,
    ]
    .concat()
}

/// Returns a neighbour advertisement that maps an IP address to a MAC address.
pub(super) fn advertisement(from: Addresses, to: Addresses, (mac, target): Addresses) -> Packet {
    let header = [136, 0, 0, 0, 0x20, 0, 0, 0];
    let message = [&header[..], &octets(target), &[2, 1], &mac.octets()].concat();
    Packet::icmp(from, to, message)
}
