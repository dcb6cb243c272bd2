//! Parses the headers of Ethernet frames and computes Internet checksums.

use std::ops::Range;

use super::fields::{ipv4, ipv6, tcp, udp};

/// Length of an Ethernet header without VLAN tags, in bytes.
pub const ETHERNET: usize = 14;

/// The IP protocol number of TCP. IANA assigns it and the following ones.
pub const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const ICMP: u8 = 1;
pub(crate) const ICMP6: u8 = 58;

const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_IPV6: u16 = 0x86dd;
const ETHERTYPE_VLAN: [u16; 2] = [0x8100, 0x88a8];
/// Length of a VLAN tag, in bytes.
const VLAN_TAG: usize = 4;
/// Maximum number of VLAN tags skipped: a service tag and a customer tag (IEEE 802.1ad).
const MAX_VLAN_TAGS: usize = 2;
/// Maximum number of IPv6 extension headers skipped.
const MAX_EXTENSIONS: usize = 4;

/// IP version of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    V4,
    V6,
}

/// Header offsets of an Ethernet frame that carries an IP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    pub(crate) version: Version,
    /// The offset of the IP header in the frame.
    pub l3: usize,
    /// The offset of the transport header in the frame.
    pub l4: usize,
    /// The protocol number of the transport header.
    pub protocol: u8,
    /// Whether the packet is an IP fragment.
    pub(crate) fragment: bool,
}

impl Layout {
    /// Parses `frame`. Returns `None` if it does not carry IP or its headers are truncated.
    pub fn parse(frame: &[u8]) -> Option<Self> {
        // The EtherType is the last field before the IP header, with or without VLAN tags.
        let mut l3 = ETHERNET;
        let mut ethertype = word(frame, l3 - 2)?;
        for _ in 0..MAX_VLAN_TAGS {
            if ETHERTYPE_VLAN.contains(&ethertype) {
                l3 += VLAN_TAG;
                ethertype = word(frame, l3 - 2)?;
            }
        }

        match ethertype {
            ETHERTYPE_IPV4 => Self::parse_v4(frame, l3),
            ETHERTYPE_IPV6 => Self::parse_v6(frame, l3),
            _ => None,
        }
    }

    fn parse_v4(frame: &[u8], l3: usize) -> Option<Self> {
        let header = frame.get(l3..l3 + ipv4::HEADER)?;
        let version = header[0] >> 4;
        let header_len = usize::from(header[0] & 0x0f) * 4;
        if version != 4 || header_len < ipv4::HEADER || frame.len() < l3 + header_len {
            return None;
        }

        // The first fragment has only the flag, and the last has only an offset.
        let fragment_field = word(header, ipv4::FRAGMENT)?;
        let fragment = fragment_field & (ipv4::MORE_FRAGMENTS | ipv4::OFFSET_MASK) != 0;

        Some(Self {
            version: Version::V4,
            l3,
            l4: l3 + header_len,
            protocol: header[ipv4::PROTOCOL],
            fragment,
        })
    }

    fn parse_v6(frame: &[u8], l3: usize) -> Option<Self> {
        let header = frame.get(l3..l3 + ipv6::HEADER)?;
        if header[0] >> 4 != 6 {
            return None;
        }

        let mut layout = Self {
            version: Version::V6,
            l3,
            l4: l3 + ipv6::HEADER,
            protocol: header[ipv6::NEXT_HEADER],
            fragment: false,
        };

        // Skip the extension headers. Each starts with the type of the header that follows it.
        for _ in 0..MAX_EXTENSIONS {
            match layout.protocol {
                ipv6::HOP_BY_HOP_OPTIONS | ipv6::ROUTING | ipv6::DESTINATION_OPTIONS => {
                    let extension = frame.get(layout.l4..layout.l4 + 2)?;
                    layout.protocol = extension[0];
                    // The length is in units of eight bytes, and excludes the first unit.
                    layout.l4 += (usize::from(extension[1]) + 1) * 8;
                }
                ipv6::FRAGMENT => {
                    layout.protocol = *frame.get(layout.l4)?;
                    layout.l4 += ipv6::FRAGMENT_HEADER;
                    layout.fragment = true;
                }
                _ => break,
            }
        }

        if layout.l4 > frame.len() {
            return None;
        }
        Some(layout)
    }

    /// Returns the offset of the TCP or UDP payload.
    pub(crate) fn payload(&self, frame: &[u8]) -> Option<usize> {
        let header_len = match self.protocol {
            TCP => usize::from(frame.get(self.l4 + tcp::DATA_OFFSET)? >> 4) * 4,
            UDP => udp::HEADER,
            _ => return None,
        };
        if self.protocol == TCP && header_len < tcp::HEADER {
            return None;
        }

        let start = self.l4 + header_len;
        (start <= frame.len()).then_some(start)
    }

    /// Returns the offset at which the IP packet ends. The frame may have padding after it.
    pub fn end(&self, frame: &[u8]) -> Option<usize> {
        let len = match self.version {
            Version::V4 => usize::from(word(frame, self.l3 + ipv4::TOTAL_LENGTH)?),
            Version::V6 => ipv6::HEADER + usize::from(word(frame, self.l3 + ipv6::PAYLOAD_LENGTH)?),
        };

        let end = self.l3 + len;
        (self.l4..=frame.len()).contains(&end).then_some(end)
    }

    /// Returns the offset of the TCP or UDP checksum field within the transport header.
    pub(crate) fn csum_offset(&self) -> Option<usize> {
        match self.protocol {
            TCP => Some(tcp::CHECKSUM),
            UDP => Some(udp::CHECKSUM),
            _ => None,
        }
    }

    /// Sets the IP length field for a packet of `len` bytes, including the IP header, and updates
    /// the IPv4 header checksum.
    pub fn set_len(&self, headers: &mut [u8], len: usize) {
        match self.version {
            Version::V4 => {
                // A large frame has a length of zero.
                let len = u16::try_from(len).unwrap_or(0);
                put(headers, self.l3 + ipv4::TOTAL_LENGTH, len);
                self.update_ip_checksum(headers);
            }
            Version::V6 => {
                let payload_len = len.saturating_sub(ipv6::HEADER);
                put(headers, self.l3 + ipv6::PAYLOAD_LENGTH, payload_len as u16);
            }
        }
    }

    /// Recomputes the IPv4 header checksum. Does nothing for IPv6.
    pub(crate) fn update_ip_checksum(&self, headers: &mut [u8]) {
        if self.version == Version::V6 {
            return;
        }

        let field = self.l3 + ipv4::CHECKSUM;
        put(headers, field, 0);
        let checksum = !fold(sum(&headers[self.l3..self.l4]));
        put(headers, field, checksum);
    }

    /// Returns the unfolded sum of the pseudo-header, where `len` is the length of the transport
    /// header and payload (RFC 9293, section 3.1; RFC 8200, section 8.1).
    pub fn pseudo_sum(&self, headers: &[u8], len: usize) -> u64 {
        sum(&headers[self.addresses()]) + u64::from(self.protocol) + len as u64
    }

    /// Returns the position of the source and destination addresses in the frame.
    pub(crate) fn addresses(&self) -> Range<usize> {
        match self.version {
            Version::V4 => self.l3 + ipv4::SOURCE..self.l3 + ipv4::HEADER,
            Version::V6 => self.l3 + ipv6::SOURCE..self.l3 + ipv6::HEADER,
        }
    }
}

/// Completes a partial checksum, which so far covers only the pseudo-header. Returns `false` if the
/// checksum field is out of bounds.
pub fn complete_checksum(frame: &mut [u8], start: usize, offset: usize) -> bool {
    // Padding after the IP packet is not part of the sum.
    let end = Layout::parse(frame)
        .and_then(|layout| layout.end(frame))
        .unwrap_or(frame.len());
    let field = start + offset;
    if field + 2 > end {
        return false;
    }

    let checksum = match !fold(sum(&frame[start..end])) {
        // In UDP, zero means "no checksum" (RFC 768).
        0 => 0xffff,
        checksum => checksum,
    };
    put(frame, field, checksum);
    true
}

/// Returns `true` if the TCP or UDP checksum is valid.
pub fn verify_checksum(frame: &[u8], layout: &Layout) -> bool {
    let Some(end) = layout.end(frame) else {
        return false;
    };
    let sum = layout.pseudo_sum(frame, end - layout.l4) + sum(&frame[layout.l4..end]);
    fold(sum) == 0xffff
}

/// Sums `bytes` as big-endian 16-bit words, padding an odd length with a zero byte (RFC 1071).
pub fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<2>();
    let sum: u64 = words
        .iter()
        .map(|w| u64::from(u16::from_be_bytes(*w)))
        .sum();
    sum + rest.first().map_or(0, |&last| u64::from(last) << 8)
}

/// Folds a sum into 16 bits with end-around carry.
pub fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// Reads the big-endian `u16` at offset `at`, or returns `None` if it is out of bounds.
pub(crate) fn word(bytes: &[u8], at: usize) -> Option<u16> {
    bytes
        .get(at..)?
        .first_chunk()
        .copied()
        .map(u16::from_be_bytes)
}

/// Writes a big-endian `u16` at offset `at`. Does nothing if it is out of bounds.
pub fn put(bytes: &mut [u8], at: usize, word: u16) {
    if let Some(field) = bytes.get_mut(at..).and_then(|rest| rest.first_chunk_mut()) {
        *field = word.to_be_bytes();
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds an Ethernet frame that carries a TCP or UDP packet with a valid checksum.
    pub(crate) fn packet(version: Version, protocol: u8, vlans: usize, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2];
        for tag in 0..vlans {
            frame.extend([0x81, 0, 0, tag as u8]);
        }
        let mut transport = match protocol {
            // Ports, sequence and acknowledgement numbers, 32-byte header, flags ACK, PSH and CWR.
            TCP => {
                let mut tcp = vec![
                    0, 80, 1, 2, 0, 0, 1, 0, 0, 0, 0, 9, 0x80, 0x98, 1, 0, 0, 0, 0, 0,
                ];
                tcp.extend([1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2]);
                tcp
            }
            UDP => {
                let mut udp = vec![0, 80, 1, 2, 0, 0, 0, 0];
                put(&mut udp, 4, (8 + payload.len()) as u16);
                udp
            }
            _ => vec![0; 8],
        };
        transport.extend(payload);
        let l3 = frame.len() + 2;
        match version {
            Version::V4 => {
                frame.extend([8, 0, 0x45, 0, 0, 0, 0x12, 0x34, 0x40, 0, 64, protocol, 0, 0]);
                frame.extend([10, 0, 0, 1, 10, 0, 0, 2]);
            }
            Version::V6 => {
                frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, protocol, 64]);
                frame.extend([0xfd; 16]);
                frame.extend([0xfc; 16]);
            }
        }
        let l4 = frame.len();
        frame.extend(transport);
        let layout = Layout {
            version,
            l3,
            l4,
            protocol,
            fragment: false,
        };
        let len = frame.len() - l3;
        layout.set_len(&mut frame, len);
        if let Some(offset) = layout.csum_offset() {
            let pseudo = fold(layout.pseudo_sum(&frame, frame.len() - l4));
            put(&mut frame, l4 + offset, pseudo);
            assert!(complete_checksum(&mut frame, l4, offset));
        }
        frame
    }

    fn naive_sum(bytes: &[u8]) -> u16 {
        let mut sum = 0u32;
        for pair in bytes.chunks(2) {
            sum += u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum as u16
    }

    proptest! {
        #[test]
        fn checksum_matches_a_naive_implementation(bytes: Vec<u8>) {
            prop_assert_eq!(fold(sum(&bytes)), naive_sum(&bytes));
        }

        #[test]
        fn headers_are_found_behind_vlan_tags(
            v4: bool, tcp: bool, vlans in 0usize..3, payload: Vec<u8>,
        ) {
            let version = if v4 { Version::V4 } else { Version::V6 };
            let frame = packet(version, if tcp { TCP } else { UDP }, vlans, &payload);
            let layout = Layout::parse(&frame).unwrap();
            prop_assert_eq!(layout.payload(&frame), Some(frame.len() - payload.len()));
            prop_assert_eq!(layout.end(&frame), Some(frame.len()));
            prop_assert!(verify_checksum(&frame, &layout));
        }

        #[test]
        fn no_frame_makes_the_parser_panic(
            mut frame: Vec<u8>, kind in prop::sample::select(vec![0u16, 0x800, 0x86dd, 0x8100]),
            start in 0usize..300, offset in 0usize..300,
        ) {
            put(&mut frame, 12, kind);
            if let Some(layout) = Layout::parse(&frame) {
                let _ = (layout.payload(&frame), layout.end(&frame));
                let _ = verify_checksum(&frame, &layout);
            }
            complete_checksum(&mut frame, start, offset);
        }
    }
}
