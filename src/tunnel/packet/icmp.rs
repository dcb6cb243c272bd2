//! Generates ICMP "fragmentation needed" and ICMPv6 "packet too big" errors.
//!
//! A layer 2 tunnel has no IP address of its own, so the error uses the original destination as its
//! source. The kernel's bridged tunnels do the same (`skb_tunnel_check_pmtu`).

use super::frame::{ETHERNET, ICMP, ICMP6, Layout, Version, fold, put, sum, word};

/// Maximum number of bytes quoted from the original packet, so that the error does not exceed 576
/// bytes (RFC 1812, section 4.3.2.3).
const QUOTE_V4: usize = 548;
/// Maximum number of bytes quoted from the original packet, so that the error does not exceed the
/// minimum IPv6 MTU (RFC 4443, section 3.2).
const QUOTE_V6: usize = 1280 - 48;
/// Smallest MTU reported for IPv4 (Linux's `min_pmtu`) and for IPv6 (RFC 8200, section 5).
const MIN_MTU: [u16; 2] = [552, 1280];

/// Builds an ICMP error that reports `mtu` to the sender of `frame`.
///
/// Returns `None` if the packet may be fragmented, if it must not trigger an ICMP error, or if
/// `mtu` is below the minimum for its IP version.
pub fn packet_too_big(frame: &[u8], mtu: u16) -> Option<Vec<u8>> {
    let layout = Layout::parse(frame)?;
    // Never send errors for frames to or from a group address (RFC 1122, section 3.2.2).
    if frame[0] & 1 != 0 || frame[6] & 1 != 0 {
        return None;
    }
    let packet = &frame[layout.l3..layout.end(frame)?];
    let mut reply = Vec::with_capacity(layout.l3 + QUOTE_V6 + 48);
    reply.extend(&frame[6..12]);
    reply.extend(&frame[..6]);
    reply.extend(&frame[12..layout.l3]);
    match layout.version {
        Version::V4 => append_v4(&mut reply, packet, &layout, mtu)?,
        Version::V6 => append_v6(&mut reply, packet, &layout, mtu)?,
    }
    Some(reply)
}

fn append_v4(reply: &mut Vec<u8>, packet: &[u8], layout: &Layout, mtu: u16) -> Option<()> {
    let dont_fragment = packet[6] & 0x40 != 0;
    let later_fragment = word(packet, 6)? & 0x1fff != 0;
    let header = layout.l4 - layout.l3;
    // The only ICMP types that may trigger an error are echo reply (0) and echo (8) (RFC 792).
    let error = layout.protocol == ICMP && !matches!(packet.get(header)?, 0 | 8);
    if !dont_fragment || later_fragment || error || mtu < MIN_MTU[0] {
        return None;
    }
    let quote = &packet[..packet.len().min(QUOTE_V4)];
    let l3 = reply.len();
    reply.extend([0x45, 0, 0, 0, 0, 0, 0, 0, 64, ICMP, 0, 0]);
    reply.extend(&packet[16..20]);
    reply.extend(&packet[12..16]);
    let l4 = reply.len();
    reply.extend([3, 4, 0, 0, 0, 0]);
    reply.extend(mtu.to_be_bytes());
    reply.extend(quote);
    let reply_layout = Layout {
        version: Version::V4,
        l3,
        l4,
        protocol: ICMP,
        fragment: false,
    };
    let len = reply.len() - l3;
    reply_layout.set_len(reply, len);
    let checksum = !fold(sum(&reply[l4..]));
    put(reply, l4 + 2, checksum);
    Some(())
}

fn append_v6(reply: &mut Vec<u8>, packet: &[u8], layout: &Layout, mtu: u16) -> Option<()> {
    // Errors have types below 128 (RFC 4443, section 2.1).
    let error = layout.protocol == ICMP6 && *packet.get(layout.l4 - layout.l3)? < 128;
    if error || mtu < MIN_MTU[1] {
        return None;
    }
    let quote = &packet[..packet.len().min(QUOTE_V6)];
    let l3 = reply.len();
    reply.extend([0x60, 0, 0, 0, 0, 0, ICMP6, 64]);
    reply.extend(&packet[24..40]);
    reply.extend(&packet[8..24]);
    let l4 = reply.len();
    reply.extend([2, 0, 0, 0, 0, 0]);
    reply.extend(mtu.to_be_bytes());
    reply.extend(quote);
    let reply_layout = Layout {
        version: Version::V6,
        l3,
        l4,
        protocol: ICMP6,
        fragment: false,
    };
    let len = reply.len() - l3;
    reply_layout.set_len(reply, len);
    let checksum = !fold(reply_layout.pseudo_sum(reply, reply.len() - l4) + sum(&reply[l4..]));
    put(reply, l4 + 2, checksum);
    Some(())
}

/// Returns the IP MTU for frames of at most `capacity` bytes with the same link-layer header as
/// `frame`.
pub fn inner_mtu(capacity: usize, frame: &[u8]) -> u16 {
    let l3 = Layout::parse(frame).map_or(ETHERNET, |layout| layout.l3);
    u16::try_from(capacity.saturating_sub(l3)).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::frame::tests::packet;
    use super::super::frame::{TCP, UDP, verify_checksum};
    use super::*;

    #[test]
    fn error_is_addressed_to_the_sender_and_has_a_valid_checksum() {
        for version in [Version::V4, Version::V6] {
            let frame = packet(version, UDP, 1, &[9; 1600]);
            let reply = packet_too_big(&frame, 1300).unwrap();
            assert_eq!((&reply[..6], &reply[6..12]), (&frame[6..12], &frame[..6]));
            let layout = Layout::parse(&reply).unwrap();
            assert_eq!(layout.end(&reply), Some(reply.len()));
            assert_eq!(word(&reply, layout.l4 + 6), Some(1300));
            match version {
                Version::V4 => assert_eq!(fold(sum(&reply[layout.l4..])), 0xffff),
                Version::V6 => assert!(verify_checksum(&reply, &layout)),
            }
        }
    }

    #[test]
    fn no_error_for_multicast_icmp_errors_or_fragmentable_packets() {
        let mut group = packet(Version::V4, UDP, 0, &[9; 1600]);
        group[0] |= 1;
        assert_eq!(packet_too_big(&group, 1300), None);
        let mut may_be_fragmented = packet(Version::V4, UDP, 0, &[9; 1600]);
        may_be_fragmented[20] = 0;
        assert_eq!(packet_too_big(&may_be_fragmented, 1300), None);
        let mut error = packet(Version::V4, ICMP, 0, &[9; 1600]);
        error[34] = 3;
        assert_eq!(packet_too_big(&error, 1300), None);
        let v6 = packet(Version::V6, TCP, 0, &[9; 1600]);
        assert_eq!(packet_too_big(&v6, 1279), None);
    }

    proptest! {
        #[test]
        fn no_frame_makes_it_panic(mut frame: Vec<u8>, v4: bool, mtu: u16) {
            put(&mut frame, 12, if v4 { 0x800 } else { 0x86dd });
            let _ = packet_too_big(&frame, mtu);
        }
    }
}
