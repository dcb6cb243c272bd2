//! Builds the frames that the daemon itself sends to containers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_common::types::Mac;
use weave_tunnel::packet::frame::{fold, sum};

const BROADCAST: Mac = Mac::new([0xff; 6]);
/// The all-nodes multicast group (RFC 4291, section 2.7.1).
pub const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ETHERTYPE_ARP: u16 = 0x0806;
/// The EtherType of IPv4 (RFC 894).
pub const ETHERTYPE_IPV4: u16 = 0x0800;
/// The EtherType of IPv6 (RFC 2464).
pub const ETHERTYPE_IPV6: u16 = 0x86dd;
/// IPv6 next header value for ICMPv6 (RFC 4443, section 1).
pub const ICMPV6: u8 = 58;

/// Builds a frame that announces to the whole segment that `address` is at `mac`.
pub(super) fn announcement(mac: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => arp_announcement(mac, ip),
        IpAddr::V6(ip) => neighbour_advertisement(mac, ip),
    }
}

/// Builds an ARP announcement: an ARP request (RFC 826) for the sender's own address (RFC 5227,
/// section 3).
fn arp_announcement(mac: Mac, ip: Ipv4Addr) -> Vec<u8> {
    let mut frame = ethernet(BROADCAST, mac, ETHERTYPE_ARP);

    // Hardware type Ethernet, protocol type IPv4, address lengths, opcode request.
    frame.extend([0, 1, 8, 0, 6, 4, 0, 1]);

    // The sender's addresses, then the target's, whose MAC address is unknown in a request.
    frame.extend(mac.octets());
    frame.extend(ip.octets());
    frame.extend([0; 6]);
    frame.extend(ip.octets());
    frame
}

/// Builds an unsolicited neighbour advertisement with the Override flag set (RFC 4861, sections 4.4
/// and 7.2.6).
fn neighbour_advertisement(mac: Mac, ip: Ipv6Addr) -> Vec<u8> {
    // Type 136, code 0, checksum placeholder, Override flag.
    let mut body = vec![136, 0, 0, 0, 0x20, 0, 0, 0];
    body.extend(ip.octets());
    // Target link-layer address option: type 2, length 1 (in units of 8 bytes).
    body.extend([2, 1]);
    body.extend(mac.octets());

    let sum = icmpv6_checksum(ip, ALL_NODES, &body);
    body[2..4].copy_from_slice(&sum.to_be_bytes());

    let mut frame = ethernet(multicast_mac(ALL_NODES.into()), mac, ETHERTYPE_IPV6);
    // Version 6, payload length, next header, hop limit. Receivers require a hop limit of 255.
    frame.extend([0x60, 0, 0, 0, 0, body.len() as u8, ICMPV6, 255]);
    frame.extend(ip.octets());
    frame.extend(ALL_NODES.octets());
    frame.extend(body);
    frame
}

/// Returns the MAC address of a group (RFC 1112, section 6.4, and RFC 2464, section 7).
pub fn multicast_mac(group: IpAddr) -> Mac {
    match group {
        IpAddr::V4(ip) => {
            let [_, a, b, c] = ip.octets();
            Mac::new([0x01, 0x00, 0x5e, a & 0x7f, b, c])
        }
        IpAddr::V6(ip) => {
            let [.., a, b, c, d] = ip.octets();
            Mac::new([0x33, 0x33, a, b, c, d])
        }
    }
}

/// Builds an Ethernet header.
pub fn ethernet(to: Mac, from: Mac, ethertype: u16) -> Vec<u8> {
    [&to.octets()[..], &from.octets(), &ethertype.to_be_bytes()].concat()
}

/// Computes the ICMPv6 checksum, including the pseudo-header (RFC 4443, section 2.3).
pub fn icmpv6_checksum(from: Ipv6Addr, to: Ipv6Addr, body: &[u8]) -> u16 {
    let mut bytes = [from.octets(), to.octets()].concat();
    bytes.extend((body.len() as u32).to_be_bytes());
    bytes.extend([0, 0, 0, ICMPV6]);
    bytes.extend(body);
    checksum(&bytes)
}

/// Computes the Internet checksum (RFC 1071).
pub fn checksum(bytes: &[u8]) -> u16 {
    !fold(sum(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = Mac::new([2, 0x77, 10, 0, 0, 1]);

    #[test]
    fn arp_announcement_targets_the_senders_address() {
        let frame = announcement(MAC, "10.0.0.1".parse().unwrap());
        assert_eq!(frame.len(), 14 + 28);
        assert_eq!(&frame[..6], &[0xff; 6]);
        assert_eq!(&frame[6..12], &MAC.octets());
        assert_eq!(&frame[28..32], &[10, 0, 0, 1]);
        assert_eq!(&frame[38..42], &[10, 0, 0, 1]);
    }

    #[test]
    fn neighbour_advertisement_has_a_valid_checksum() {
        let ip: Ipv6Addr = "fd00::1".parse().unwrap();
        let frame = announcement(MAC, ip.into());
        assert_eq!(frame.len(), 14 + 40 + 32);
        assert_eq!(icmpv6_checksum(ip, ALL_NODES, &frame[54..]), 0);
    }
}
