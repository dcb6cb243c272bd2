//! The tunnel's wire format.
//!
//! ```text
//! sealed packet   version 4 bits = 1, type 4 bits = 1 | 3 B zero | receiver index 4 B
//!                 | counter 8 B | encrypted: body header 8 B, body | tag 16 B
//! relayed packet  version 4 bits = 1, type 4 bits = 2 | hops left 1 B | 2 B zero
//!                 | destination peer 16 B | source peer 16 B | sealed packet
//! ```
//!
//! Integers are big-endian. The 16-byte header of a sealed packet is authenticated as associated
//! data.
//!
//! An eavesdropper on the underlay sees the size and timing of each datagram, its counter, and its
//! receiver index, which is random and changes with every key. Relayed packets also reveal both
//! peer IDs. The VNI, the frame's addresses and contents, and whether the datagram is part of a
//! larger frame are all encrypted.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::Range;

use weave_common::types::PeerId;
use weave_linux::tap::Gso;

/// Length of the cleartext packet header, in bytes.
pub(crate) const HEADER: usize = 16;
/// Length of the authentication tag, in bytes.
pub(crate) const TAG: usize = 16;
/// Length of an encoded [`BodyHeader`], in bytes.
pub(crate) const BODY_HEADER: usize = 8;
/// Total number of bytes that a sealed packet adds to its body.
pub const OVERHEAD: usize = HEADER + BODY_HEADER + TAG;
/// Length of an encoded [`RelayHeader`], in bytes.
pub(crate) const RELAY_HEADER: usize = 36;
/// Length of the [`Record`] header that precedes each packed frame, in bytes.
pub(crate) const RECORD_HEADER: usize = 4;
/// Maximum number of relays per packet. Exceeds the diameter of any reasonable mesh.
const MAX_HOPS: u8 = 8;

const SEALED: u8 = 0x11;
const RELAYED: u8 = 0x12;
/// Bit of the body kind that carries [`BodyHeader::ecn`].
const ECN: u8 = 0x80;

/// Cleartext header of a sealed packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    /// Receiver index, which identifies the key at the receiver.
    pub(crate) receiver: u32,
    /// Per-key packet counter, also used as the nonce.
    pub(crate) counter: u64,
}

impl Header {
    pub(crate) fn encode(&self) -> [u8; HEADER] {
        let mut bytes = [0; HEADER];
        bytes[0] = SEALED;
        bytes[4..8].copy_from_slice(&self.receiver.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.counter.to_be_bytes());
        bytes
    }

    fn decode(datagram: &[u8]) -> Option<Self> {
        let is_valid = datagram.len() >= OVERHEAD && datagram[1..4] == [0; 3];
        if !is_valid {
            return None;
        }

        Some(Self {
            receiver: u32::from_be_bytes(array(datagram, 4)?),
            counter: u64::from_be_bytes(array(datagram, 8)?),
        })
    }
}

/// The outermost header of a datagram, which can be parsed without a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outer {
    /// A packet sent directly to this host.
    Sealed(Header),
    /// A relayed packet, addressed either to this host or to another peer.
    Relayed(RelayHeader),
}

/// Cleartext header of a relayed packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RelayHeader {
    /// Number of further relays allowed.
    pub(crate) hops_left: u8,
    /// The final destination.
    pub(crate) to: PeerId,
    /// The peer that sealed the packet.
    pub(crate) from: PeerId,
}

impl RelayHeader {
    /// Creates the header with which a packet leaves its sender.
    pub(crate) const fn new(from: PeerId, to: PeerId) -> Self {
        Self {
            hops_left: MAX_HOPS,
            to,
            from,
        }
    }

    pub(crate) fn encode(&self) -> [u8; RELAY_HEADER] {
        let mut bytes = [0; RELAY_HEADER];
        bytes[0] = RELAYED;
        bytes[1] = self.hops_left;
        bytes[4..20].copy_from_slice(self.to.as_bytes());
        bytes[20..36].copy_from_slice(self.from.as_bytes());
        bytes
    }

    /// Overwrites the hop limit of a relayed packet. The relay header is not authenticated.
    pub(crate) fn set_hops_left(datagram: &mut [u8], hops_left: u8) {
        debug_assert_eq!(datagram[0], RELAYED);
        datagram[1] = hops_left;
    }

    fn decode(datagram: &[u8]) -> Option<Self> {
        let is_valid = datagram.len() >= RELAY_HEADER + OVERHEAD && datagram[2..4] == [0; 2];
        if !is_valid {
            return None;
        }

        Some(Self {
            hops_left: datagram[1],
            to: PeerId::from_bytes(array(datagram, 4)?),
            from: PeerId::from_bytes(array(datagram, 20)?),
        })
    }
}

impl Outer {
    /// Parses the outermost header, or returns `None` if the datagram is not a tunnel packet.
    pub(crate) fn decode(datagram: &[u8]) -> Option<Self> {
        match *datagram.first()? {
            SEALED => Header::decode(datagram).map(Self::Sealed),
            RELAYED => RelayHeader::decode(datagram).map(Self::Relayed),
            _ => None,
        }
    }
}

/// The kind of a packet's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// A complete frame, or one chunk of a super-frame that the receiver may coalesce.
    Frame(Gso),
    /// Several small frames, each preceded by a [`Record`] header.
    Packed,
    /// Fragment `index` of `count` of an oversized frame.
    Fragment,
    /// A liveness and path MTU probe.
    Probe,
    /// The reply to a probe.
    ProbeReply,
}

impl BodyKind {
    const fn code(self) -> u8 {
        match self {
            Self::Frame(Gso::None) => 1,
            Self::Frame(Gso::Tcp4) => 2,
            Self::Frame(Gso::Tcp6) => 3,
            Self::Frame(Gso::Udp) => 4,
            Self::Packed => 5,
            Self::Fragment => 6,
            Self::Probe => 7,
            Self::ProbeReply => 8,
        }
    }

    const fn from_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::Frame(Gso::None)),
            2 => Some(Self::Frame(Gso::Tcp4)),
            3 => Some(Self::Frame(Gso::Tcp6)),
            4 => Some(Self::Frame(Gso::Udp)),
            5 => Some(Self::Packed),
            6 => Some(Self::Fragment),
            7 => Some(Self::Probe),
            8 => Some(Self::ProbeReply),
            _ => None,
        }
    }
}

/// Header at the start of the encrypted part of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BodyHeader {
    pub(crate) kind: BodyKind,
    /// Whether the TCP super-frame has the CWR flag set.
    pub(crate) ecn: bool,
    /// VNI of the frame's segment, or zero for probes.
    pub(crate) vni: u32,
    /// Index of this chunk or fragment within its frame. The pieces of a frame have consecutive
    /// counters, so `counter - index` identifies the frame.
    pub(crate) index: u8,
    /// Number of chunks or fragments in the frame.
    pub(crate) count: u8,
    /// Offset of the transport header if its checksum is partial, otherwise zero.
    pub(crate) csum_start: u8,
    /// Offset of the checksum field, relative to `csum_start`.
    pub(crate) csum_offset: u8,
}

impl BodyHeader {
    /// Creates a header for a body in one piece, with no partial checksum.
    pub(crate) const fn new(kind: BodyKind, vni: u32) -> Self {
        Self {
            kind,
            ecn: false,
            vni,
            index: 0,
            count: 1,
            csum_start: 0,
            csum_offset: 0,
        }
    }

    pub(crate) fn encode(&self) -> [u8; BODY_HEADER] {
        let ecn = if self.ecn { ECN } else { 0 };
        let [_, vni @ ..] = self.vni.to_be_bytes();
        [
            self.kind.code() | ecn,
            vni[0],
            vni[1],
            vni[2],
            self.index,
            self.count,
            self.csum_start,
            self.csum_offset,
        ]
    }

    /// Decodes the header, or returns `None` if it is truncated or of an unknown kind.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let bytes: [u8; BODY_HEADER] = array(body, 0)?;
        Some(Self {
            kind: BodyKind::from_code(bytes[0] & !ECN)?,
            ecn: bytes[0] & ECN != 0,
            vni: u32::from_be_bytes([0, bytes[1], bytes[2], bytes[3]]),
            index: bytes[4],
            count: bytes[5],
            csum_start: bytes[6],
            csum_offset: bytes[7],
        })
    }
}

/// The header of a packed frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Record {
    /// Length of the frame, in bytes.
    pub(crate) len: u16,
    /// See [`BodyHeader::csum_start`].
    pub(crate) csum_start: u8,
    /// See [`BodyHeader::csum_offset`].
    pub(crate) csum_offset: u8,
}

impl Record {
    pub(crate) fn encode(&self) -> [u8; RECORD_HEADER] {
        let [high, low] = self.len.to_be_bytes();
        [high, low, self.csum_start, self.csum_offset]
    }

    /// Parses the first record of a packed body, returning `(record, frame, remaining bytes)`.
    /// Returns `None` if the body is truncated.
    pub(crate) fn split(body: &[u8]) -> Option<(Self, &[u8], &[u8])> {
        let [high, low, csum_start, csum_offset] = array(body, 0)?;
        let len = u16::from_be_bytes([high, low]);
        let (frame, rest) = body[RECORD_HEADER..].split_at_checked(usize::from(len))?;

        let record = Self {
            len,
            csum_start,
            csum_offset,
        };
        Some((record, frame, rest))
    }
}

/// Payload of a probe or probe reply. Any bytes after it are padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Probe {
    /// Sequence number, echoed in the reply.
    pub(crate) seq: u64,
    /// In a reply, the probe's source address as seen by the responder. Behind NAT, this differs
    /// from the sender's local address.
    pub(crate) seen: Option<SocketAddr>,
}

impl Probe {
    /// Encoded length in bytes, without padding.
    pub(crate) const LEN: usize = 26;

    pub(crate) fn encode(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..8].copy_from_slice(&self.seq.to_be_bytes());

        // Without an address, the port stays zero.
        if let Some(seen) = self.seen {
            let ip = match seen.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            bytes[8..24].copy_from_slice(&ip.octets());
            bytes[24..].copy_from_slice(&seen.port().to_be_bytes());
        }
        bytes
    }

    /// Decodes a probe, or returns `None` if it is truncated.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let ip = Ipv6Addr::from(array::<16>(body, 8)?).to_canonical();
        let port = u16::from_be_bytes(array(body, 24)?);
        Some(Self {
            seq: u64::from_be_bytes(array(body, 0)?),
            seen: (port != 0).then(|| SocketAddr::new(ip, port)),
        })
    }
}

/// Returns the position of the body within the position of a sealed packet, which must be at least
/// [`OVERHEAD`] bytes long.
pub(crate) const fn body_range(packet: &Range<usize>) -> Range<usize> {
    packet.start + HEADER + BODY_HEADER..packet.end - TAG
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn kinds() -> impl Strategy<Value = BodyKind> {
        prop::sample::select(vec![
            BodyKind::Frame(Gso::None),
            BodyKind::Frame(Gso::Tcp4),
            BodyKind::Frame(Gso::Tcp6),
            BodyKind::Frame(Gso::Udp),
            BodyKind::Packed,
            BodyKind::Fragment,
            BodyKind::Probe,
            BodyKind::ProbeReply,
        ])
    }

    proptest! {
        #[test]
        fn outer_headers_round_trip(
            receiver: u32, counter: u64, hops_left: u8, to: [u8; 16], from: [u8; 16],
        ) {
            let header = Header { receiver, counter };
            let mut datagram = header.encode().to_vec();
            datagram.resize(OVERHEAD, 0);
            prop_assert_eq!(Outer::decode(&datagram), Some(Outer::Sealed(header)));
            let relay = RelayHeader {
                hops_left,
                to: PeerId::from_bytes(to),
                from: PeerId::from_bytes(from),
            };
            let relayed = [&relay.encode()[..], &datagram].concat();
            prop_assert_eq!(Outer::decode(&relayed), Some(Outer::Relayed(relay)));
        }

        #[test]
        fn body_header_round_trips(
            kind in kinds(), ecn: bool, vni in 0..1u32 << 24, index: u8, count: u8,
            csum_start: u8, csum_offset: u8,
        ) {
            let header = BodyHeader { kind, ecn, vni, index, count, csum_start, csum_offset };
            prop_assert_eq!(BodyHeader::decode(&header.encode()), Some(header));
        }

        #[test]
        fn probe_round_trips(
            seq: u64, ip: [u8; 4], port in 1u16.., known: bool,
        ) {
            let seen = known.then(|| SocketAddr::new(ip.into(), port));
            let probe = Probe { seq, seen };
            prop_assert_eq!(Probe::decode(&probe.encode()), Some(probe));
        }

        #[test]
        fn packed_records_round_trip(frames: Vec<Vec<u8>>) {
            let mut body = Vec::new();
            for frame in &frames {
                let len = u16::try_from(frame.len()).unwrap();
                body.extend(Record { len, csum_start: 1, csum_offset: 2 }.encode());
                body.extend(frame);
            }
            let mut rest = &body[..];
            for frame in &frames {
                let (record, found, after) = Record::split(rest).unwrap();
                prop_assert_eq!((found, record.csum_offset), (&frame[..], 2));
                rest = after;
            }
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn no_bytes_make_a_parser_panic(bytes: Vec<u8>) {
            let _ = Outer::decode(&bytes);
            let _ = BodyHeader::decode(&bytes);
            let _ = Record::split(&bytes);
            let _ = Probe::decode(&bytes);
        }
    }
}
