//! Generates ICMP "fragmentation needed" and ICMPv6 "packet too big" errors.
//!
//! A layer 2 tunnel has no IP address of its own, so the error uses the original destination as its
//! source. The kernel's bridged tunnels do the same (`skb_tunnel_check_pmtu`).

use super::fields::{ipv4, ipv6};
use super::frame::{ETHERNET, ICMP, ICMP6, Layout, Version, fold, put, sum, word};

/// Maximum number of bytes quoted from the original packet, so that the error does not exceed 576
/// bytes (RFC 1812, section 4.3.2.3).
const QUOTE_V4: usize = 548;
/// Maximum number of bytes quoted from the original packet, so that the error does not exceed the
/// minimum IPv6 MTU (RFC 4443, section 3.2).
const QUOTE_V6: usize = MIN_MTU_V6 as usize - ipv6::HEADER - ICMP_HEADER;
/// Smallest MTU reported for IPv4: Linux's `min_pmtu`.
const MIN_MTU_V4: u16 = 552;
/// Smallest MTU reported for IPv6 (RFC 8200, section 5).
const MIN_MTU_V6: u16 = 1280;
/// TTL or hop limit of an error.
const TTL: u8 = 64;

/// Length of an ICMP or ICMPv6 header, in bytes.
const ICMP_HEADER: usize = 8;
/// Offset of the checksum in an ICMP or ICMPv6 header.
const ICMP_CHECKSUM: usize = 2;

// ICMP types and codes (RFC 792).
const ECHO_REPLY: u8 = 0;
const ECHO: u8 = 8;
const DESTINATION_UNREACHABLE: u8 = 3;
const FRAGMENTATION_NEEDED: u8 = 4;

// ICMPv6 types. Those below the informational ones are errors (RFC 4443, section 2.1).
const PACKET_TOO_BIG: u8 = 2;
const FIRST_INFORMATIONAL: u8 = 128;

/// Builds an ICMP error that reports `mtu` to the sender of `frame`.
///
/// Returns `None` if the packet may be fragmented, if it must not trigger an ICMP error, or if
/// `mtu` is below the minimum for its IP version.
pub(crate) fn packet_too_big(frame: &[u8], mtu: u16) -> Option<Vec<u8>> {
    let layout = Layout::parse(frame)?;
    let packet = &frame[layout.l3..layout.end(frame)?];
    let destination = &frame[..6];
    let source = &frame[6..12];

    // Never send errors for frames to or from a group address (RFC 1122, section 3.2.2).
    if destination[0] & 1 != 0 || source[0] & 1 != 0 {
        return None;
    }

    // Swap the MAC addresses, and keep the VLAN tags and the EtherType.
    let mut reply = Vec::with_capacity(layout.l3 + usize::from(MIN_MTU_V6));
    reply.extend(source);
    reply.extend(destination);
    reply.extend(&frame[12..layout.l3]);

    match layout.version {
        Version::V4 if may_reject_v4(packet, &layout, mtu) => append_v4(&mut reply, packet, mtu),
        Version::V6 if may_reject_v6(packet, &layout, mtu) => append_v6(&mut reply, packet, mtu),
        _ => return None,
    }
    Some(reply)
}

fn may_reject_v4(packet: &[u8], layout: &Layout, mtu: u16) -> bool {
    // Errors are never sent about other errors. To be safe, only echoes count as non-errors.
    let icmp_type = packet.get(layout.l4 - layout.l3).copied();
    if layout.protocol == ICMP && !matches!(icmp_type, Some(ECHO | ECHO_REPLY)) {
        return false;
    }

    let flags = word(packet, ipv4::FRAGMENT).unwrap_or(0);
    let is_later_fragment = flags & ipv4::OFFSET_MASK != 0;
    flags & ipv4::DONT_FRAGMENT != 0 && !is_later_fragment && mtu >= MIN_MTU_V4
}

fn may_reject_v6(packet: &[u8], layout: &Layout, mtu: u16) -> bool {
    let icmp_type = packet.get(layout.l4 - layout.l3).copied();
    let may_be_error =
        layout.protocol == ICMP6 && icmp_type.is_none_or(|kind| kind < FIRST_INFORMATIONAL);
    !may_be_error && mtu >= MIN_MTU_V6
}

/// Appends an IPv4 packet with a "fragmentation needed" error about `packet`.
fn append_v4(reply: &mut Vec<u8>, packet: &[u8], mtu: u16) {
    // The IP header, with the addresses swapped. Its length and checksum are set below.
    let l3 = reply.len();
    reply.extend([0x45, 0, 0, 0, 0, 0, 0, 0, TTL, ICMP, 0, 0]);
    reply.extend(&packet[ipv4::DESTINATION..ipv4::HEADER]);
    reply.extend(&packet[ipv4::SOURCE..ipv4::DESTINATION]);

    // The ICMP header, and the start of the packet, by which the sender finds its socket.
    let l4 = reply.len();
    reply.extend([DESTINATION_UNREACHABLE, FRAGMENTATION_NEEDED, 0, 0, 0, 0]);
    reply.extend(mtu.to_be_bytes());
    reply.extend(&packet[..packet.len().min(QUOTE_V4)]);

    let layout = Layout {
        version: Version::V4,
        l3,
        l4,
        protocol: ICMP,
        fragment: false,
    };
    let len = reply.len() - l3;
    layout.set_len(reply, len);

    let checksum = !fold(sum(&reply[l4..]));
    put(reply, l4 + ICMP_CHECKSUM, checksum);
}

/// Appends an IPv6 packet with a "packet too big" error about `packet`.
fn append_v6(reply: &mut Vec<u8>, packet: &[u8], mtu: u16) {
    // The IP header, with the addresses swapped. Its length is set below.
    let l3 = reply.len();
    reply.extend([0x60, 0, 0, 0, 0, 0, ICMP6, TTL]);
    reply.extend(&packet[ipv6::DESTINATION..ipv6::HEADER]);
    reply.extend(&packet[ipv6::SOURCE..ipv6::DESTINATION]);

    // The ICMP header, and the start of the packet, by which the sender finds its socket.
    let l4 = reply.len();
    reply.extend([PACKET_TOO_BIG, 0, 0, 0]);
    reply.extend(u32::from(mtu).to_be_bytes());
    reply.extend(&packet[..packet.len().min(QUOTE_V6)]);

    let layout = Layout {
        version: Version::V6,
        l3,
        l4,
        protocol: ICMP6,
        fragment: false,
    };
    let len = reply.len() - l3;
    layout.set_len(reply, len);

    // Unlike in IPv4, the checksum also covers a pseudo-header.
    let message = &reply[l4..];
    let checksum = !fold(layout.pseudo_sum(reply, message.len()) + sum(message));
    put(reply, l4 + ICMP_CHECKSUM, checksum);
}

/// Returns the IP MTU for frames of at most `capacity` bytes with the same link-layer header as
/// `frame`.
pub(crate) fn inner_mtu(capacity: usize, frame: &[u8]) -> u16 {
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
