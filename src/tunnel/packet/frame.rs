//! Parses the headers of Ethernet frames and computes Internet checksums.

use std::ops::Range;

/// Length of an Ethernet header without VLAN tags, in bytes.
pub const ETHERNET: usize = 14;
/// The protocol number of TCP (IANA).
pub const TCP: u8 = 6;
/// The protocol number of UDP (IANA).
pub const UDP: u8 = 17;
/// The protocol number of ICMP (IANA).
pub const ICMP: u8 = 1;
/// The protocol number of ICMPv6 (IANA).
pub const ICMP6: u8 = 58;

const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_IPV6: u16 = 0x86dd;
const ETHERTYPE_VLAN: [u16; 2] = [0x8100, 0x88a8];
/// Maximum number of VLAN tags skipped: a service tag and a customer tag (IEEE 802.1ad).
const MAX_VLAN_TAGS: usize = 2;
/// Maximum number of IPv6 extension headers skipped.
const MAX_EXTENSIONS: usize = 4;

/// IP version of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// Header offsets of an Ethernet frame that carries an IP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// The IP version.
    pub version: Version,
    /// The offset of the IP header in the frame.
    pub l3: usize,
    /// The offset of the transport header in the frame.
    pub l4: usize,
    /// The protocol number of the transport header.
    pub protocol: u8,
    /// Whether the packet is an IP fragment.
    pub fragment: bool,
}

impl Layout {
    /// Parses `frame`. Returns `None` if it does not carry IP or its headers are truncated.
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let mut l3 = ETHERNET;
        let mut ethertype = word(frame, 12)?;
        for _ in 0..MAX_VLAN_TAGS {
            if ETHERTYPE_VLAN.contains(&ethertype) {
                ethertype = word(frame, l3 + 2)?;
                l3 += 4;
            }
        }
        match ethertype {
            ETHERTYPE_IPV4 => Self::parse_v4(frame, l3),
            ETHERTYPE_IPV6 => Self::parse_v6(frame, l3),
            _ => None,
        }
    }

    fn parse_v4(frame: &[u8], l3: usize) -> Option<Self> {
        let header = frame.get(l3..l3 + 20)?;
        let len = usize::from(header[0] & 15) * 4;
        if header[0] >> 4 != 4 || len < 20 || frame.len() < l3 + len {
            return None;
        }
        Some(Self {
            version: Version::V4,
            l3,
            l4: l3 + len,
            protocol: header[9],
            // More Fragments is set or the fragment offset is non-zero (RFC 791, section 3.1).
            fragment: word(header, 6)? & 0x3fff != 0,
        })
    }

    fn parse_v6(frame: &[u8], l3: usize) -> Option<Self> {
        let header = frame.get(l3..l3 + 40)?;
        if header[0] >> 4 != 6 {
            return None;
        }
        let (mut protocol, mut l4, mut fragment) = (header[6], l3 + 40, false);
        for _ in 0..MAX_EXTENSIONS {
            match protocol {
                // Hop-by-hop, routing and destination options (RFC 8200, section 4).
                0 | 43 | 60 => {
                    let extension = frame.get(l4..l4 + 2)?;
                    protocol = extension[0];
                    l4 += (usize::from(extension[1]) + 1) * 8;
                }
                44 => {
                    protocol = *frame.get(l4)?;
                    l4 += 8;
                    fragment = true;
                }
                _ => break,
            }
        }
        (l4 <= frame.len()).then_some(Self {
            version: Version::V6,
            l3,
            l4,
            protocol,
            fragment,
        })
    }

    /// Returns the offset of the TCP or UDP payload.
    pub fn payload(&self, frame: &[u8]) -> Option<usize> {
        let len = match self.protocol {
            TCP => usize::from(frame.get(self.l4 + 12)? >> 4) * 4,
            UDP => 8,
            _ => return None,
        };
        if self.protocol == TCP && len < 20 {
            return None;
        }
        (self.l4 + len <= frame.len()).then_some(self.l4 + len)
    }

    /// Returns the offset at which the IP packet ends. The frame may have padding after it.
    pub fn end(&self, frame: &[u8]) -> Option<usize> {
        let end = match self.version {
            Version::V4 => self.l3 + usize::from(word(frame, self.l3 + 2)?),
            Version::V6 => self.l3 + 40 + usize::from(word(frame, self.l3 + 4)?),
        };
        (self.l4 <= end && end <= frame.len()).then_some(end)
    }

    /// Returns the offset of the TCP or UDP checksum field within the transport header.
    pub fn csum_offset(&self) -> Option<usize> {
        match self.protocol {
            TCP => Some(16),
            UDP => Some(6),
            _ => None,
        }
    }

    /// Sets the IP length field for a packet of `len` bytes, including the IP header, and updates
    /// the IPv4 header checksum.
    pub fn set_len(&self, headers: &mut [u8], len: usize) {
        #[expect(clippy::cast_possible_truncation, reason = "callers keep to 64 KiB")]
        match self.version {
            Version::V4 => {
                put(headers, self.l3 + 2, len as u16);
                self.update_ip_checksum(headers);
            }
            Version::V6 => put(headers, self.l3 + 4, len.saturating_sub(40) as u16),
        }
    }

    /// Recomputes the IPv4 header checksum. Does nothing for IPv6.
    pub fn update_ip_checksum(&self, headers: &mut [u8]) {
        if self.version == Version::V6 {
            return;
        }
        put(headers, self.l3 + 10, 0);
        let sum = !fold(sum(&headers[self.l3..self.l4]));
        put(headers, self.l3 + 10, sum);
    }

    /// Returns the unfolded sum of the pseudo-header for a transport segment of `len` bytes (RFC
    /// 9293, section 3.1; RFC 8200, section 8.1).
    pub fn pseudo_sum(&self, headers: &[u8], len: usize) -> u64 {
        sum(&headers[self.addresses()]) + u64::from(self.protocol) + len as u64
    }

    /// Returns the position of the source and destination addresses in the frame.
    pub fn addresses(&self) -> Range<usize> {
        match self.version {
            Version::V4 => self.l3 + 12..self.l3 + 20,
            Version::V6 => self.l3 + 8..self.l3 + 40,
        }
    }
}

/// Completes a partial checksum, which so far covers only the pseudo-header. Returns `false` if the
/// checksum field is out of bounds.
pub fn complete_checksum(frame: &mut [u8], start: usize, offset: usize) -> bool {
    if start + offset + 2 > frame.len() {
        return false;
    }
    let end = Layout::parse(frame)
        .and_then(|layout| layout.end(frame))
        .unwrap_or(frame.len());
    if end < start + offset + 2 {
        return false;
    }
    let complete = match !fold(sum(&frame[start..end])) {
        // In UDP, zero means "no checksum" (RFC 768).
        0 => 0xffff,
        complete => complete,
    };
    put(frame, start + offset, complete);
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
    #[expect(clippy::cast_possible_truncation, reason = "folded to 16 bits above")]
    {
        sum as u16
    }
}

/// Reads the big-endian `u16` at offset `at`, or returns `None` if it is out of bounds.
pub fn word(bytes: &[u8], at: usize) -> Option<u16> {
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
    pub(in crate::tunnel) fn packet(
        version: Version,
        protocol: u8,
        vlans: usize,
        payload: &[u8],
    ) -> Vec<u8> {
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
