//! IGMP (RFC 2236 and RFC 3376) and MLD (RFC 2710 and RFC 3810) messages in Ethernet frames.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use weave_common::forwarding::MLD_ROUTERS;
use weave_common::types::Mac;
use weave_datapath::frames::{
    ALL_NODES, ETHERTYPE_IPV4, ETHERTYPE_IPV6, ICMPV6, checksum, ethernet, icmpv6_checksum,
    multicast_mac,
};

/// The group to which hosts send IGMPv3 reports (RFC 3376, section 4.2.14).
pub(super) const IGMP_ROUTERS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 22);

/// Interval between general queries, which they also advertise (RFC 3376, section 8.2).
pub(super) const QUERY_INTERVAL: Duration = Duration::from_secs(125);

/// The number of queries that a listener may miss (RFC 3376, section 8.1).
pub(super) const ROBUSTNESS: u8 = 2;

/// IP protocol numbers.
const HOP_BY_HOP: u8 = 0;
const IGMP: u8 = 2;

/// IGMP message types (RFC 3376, section 4).
const IGMP_QUERY: u8 = 0x11;
const IGMP_V1_REPORT: u8 = 0x12;
const IGMP_V2_REPORT: u8 = 0x16;
const IGMP_V2_LEAVE: u8 = 0x17;
const IGMP_V3_REPORT: u8 = 0x22;

/// The ICMPv6 types of MLD messages (RFC 3810, section 5).
const MLD_QUERY: u8 = 130;
const MLD_V1_REPORT: u8 = 131;
const MLD_V1_DONE: u8 = 132;
const MLD_V2_REPORT: u8 = 143;

/// Group record types, which both protocols share (RFC 3376, section 4.2.12).
const MODE_IS_INCLUDE: u8 = 1;
const MODE_IS_EXCLUDE: u8 = 2;
const CHANGE_TO_INCLUDE: u8 = 3;
const CHANGE_TO_EXCLUDE: u8 = 4;
const ALLOW_NEW_SOURCES: u8 = 5;
const BLOCK_OLD_SOURCES: u8 = 6;

/// The end of every query: the robustness variable, the query interval and an empty source list.
const QUERY_PARAMETERS: [u8; 4] = [ROBUSTNESS, QUERY_INTERVAL.as_secs() as u8, 0, 0];

const ALL_SYSTEMS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 1);

/// Source addresses of queries. Routers elect the querier with the lowest address, so these never
/// displace a real one. The IPv4 address is exempt from the election (RFC 4541, section 2.1.1).
const QUERIER_MAC: Mac = Mac::new([0x02, 0x77, 0, 0, 0, 0]);
const QUERIER_IPV4: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
const QUERIER_IPV6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0xffff, 0xffff, 0xffff, 0xffff);

/// The membership changes in one IGMP or MLD message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) sender: Mac,
    pub(super) changes: Vec<Change>,
    /// Whether listeners that hear this message omit their own report, as they do before IGMPv3
    /// and MLDv2.
    pub(super) suppresses: bool,
}

/// A change in the sender's membership. The address is not validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The sender listens to the group, for at least one source.
    Join(IpAddr),
    /// The sender may have stopped listening to the group.
    Leave(IpAddr),
}

/// Parses a frame. Returns `None` unless it is a well-formed IGMP or MLD message.
///
/// Only routers send queries, so a query counts as a join of the routers' group.
pub(super) fn parse(frame: &[u8]) -> Option<Report> {
    let sender = Mac::new(array(frame, 6)?);
    let ether_type = u16::from_be_bytes(array(frame, 12)?);
    let packet = frame.get(14..)?;

    match ether_type {
        ETHERTYPE_IPV4 => parse_igmp(sender, packet),
        ETHERTYPE_IPV6 => parse_mld(sender, packet),
        _ => None,
    }
}

fn parse_igmp(sender: Mac, packet: &[u8]) -> Option<Report> {
    let protocol = *packet.get(9)?;
    if protocol != IGMP {
        return None;
    }

    let header_length = usize::from(packet[0] & 0x0f) * 4;
    let message = packet.get(header_length..)?;
    let kind = *message.first()?;
    let group = array::<4>(message, 4)?.into();

    let changes = match kind {
        IGMP_QUERY => vec![Change::Join(IGMP_ROUTERS.into())],
        IGMP_V1_REPORT | IGMP_V2_REPORT => vec![Change::Join(group)],
        IGMP_V2_LEAVE => vec![Change::Leave(group)],
        IGMP_V3_REPORT => records::<4>(message)?,
        _ => return None,
    };
    Some(Report {
        sender,
        changes,
        suppresses: matches!(kind, IGMP_V1_REPORT | IGMP_V2_REPORT),
    })
}

fn parse_mld(sender: Mac, packet: &[u8]) -> Option<Report> {
    // MLD always has a Router Alert option, so a hop-by-hop header follows the IPv6 header.
    let first_header = *packet.get(6)?;
    let [next_header, options_length] = array(packet, 40)?;
    if first_header != HOP_BY_HOP || next_header != ICMPV6 {
        return None;
    }

    // The length is in units of 8 bytes, and does not count the first.
    let message = packet.get(48 + usize::from(options_length) * 8..)?;
    let kind = *message.first()?;
    let group = array::<16>(message, 8).map(IpAddr::from);

    let changes = match kind {
        MLD_QUERY => vec![Change::Join(MLD_ROUTERS.into())],
        MLD_V1_REPORT => vec![Change::Join(group?)],
        MLD_V1_DONE => vec![Change::Leave(group?)],
        MLD_V2_REPORT => records::<16>(message)?,
        _ => return None,
    };
    Some(Report {
        sender,
        changes,
        suppresses: kind == MLD_V1_REPORT,
    })
}

/// Parses the group records of an IGMPv3 or MLDv2 report. `N` is the length of an address.
fn records<const N: usize>(message: &[u8]) -> Option<Vec<Change>>
where
    IpAddr: From<[u8; N]>,
{
    let count = u16::from_be_bytes(array(message, 6)?);
    let mut rest = message.get(8..)?;

    let mut changes = Vec::new();
    for _ in 0..count {
        let [kind, auxiliary_words, high, low] = array(rest, 0)?;
        let sources = usize::from(u16::from_be_bytes([high, low]));
        let group = array::<N>(rest, 4)?.into();
        rest = rest.get(4 + N + sources * N + usize::from(auxiliary_words) * 4..)?;

        // Sources are not tracked, so blocking some may have been the last. A leave is always safe,
        // because the querier asks for remaining listeners before it drops the group.
        match kind {
            MODE_IS_INCLUDE | CHANGE_TO_INCLUDE if sources == 0 => {
                changes.push(Change::Leave(group))
            }
            BLOCK_OLD_SOURCES => changes.push(Change::Leave(group)),
            MODE_IS_INCLUDE | MODE_IS_EXCLUDE | CHANGE_TO_INCLUDE | CHANGE_TO_EXCLUDE
            | ALLOW_NEW_SOURCES => changes.push(Change::Join(group)),
            _ => {}
        }
    }
    Some(changes)
}

fn array<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Builds an IGMPv3 or MLDv2 query for `group`, or a general query if the address is unspecified.
///
/// `max_response` must be at most 12.7 s, above which IGMP uses another encoding.
pub(super) fn query(group: IpAddr, max_response: Duration) -> Vec<u8> {
    let millis = max_response.as_millis() as u16;
    debug_assert!(
        millis <= 12_700,
        "IGMP cannot encode {max_response:?} in tenths of a second"
    );

    match group {
        IpAddr::V4(group) => igmp_query(group, (millis / 100) as u8),
        IpAddr::V6(group) => mld_query(group, millis),
    }
}

/// Builds an IGMPv3 query (RFC 3376, section 4.1).
fn igmp_query(group: Ipv4Addr, max_response_tenths: u8) -> Vec<u8> {
    let to = if group.is_unspecified() {
        ALL_SYSTEMS
    } else {
        group
    };

    let mut message = vec![IGMP_QUERY, max_response_tenths, 0, 0];
    message.extend(group.octets());
    message.extend(QUERY_PARAMETERS);
    let message_checksum = checksum(&message);
    message[2..4].copy_from_slice(&message_checksum.to_be_bytes());

    // A 24-byte header, network control precedence, total length, DF and a TTL of 1.
    let mut header = vec![0x46, 0xc0, 0, 36, 0, 0, 0x40, 0, 1, IGMP, 0, 0];
    header.extend(QUERIER_IPV4.octets());
    header.extend(to.octets());
    // The Router Alert option (RFC 2113).
    header.extend([0x94, 4, 0, 0]);
    let header_checksum = checksum(&header);
    header[10..12].copy_from_slice(&header_checksum.to_be_bytes());

    let ethernet = ethernet(multicast_mac(to.into()), QUERIER_MAC, ETHERTYPE_IPV4);
    [ethernet, header, message].concat()
}

/// Builds an MLDv2 query (RFC 3810, section 5.1).
fn mld_query(group: Ipv6Addr, max_response_millis: u16) -> Vec<u8> {
    let to = if group.is_unspecified() {
        ALL_NODES
    } else {
        group
    };

    // Type, code, checksum placeholder, maximum response delay and a reserved field.
    let [high, low] = max_response_millis.to_be_bytes();
    let mut message = vec![MLD_QUERY, 0, 0, 0, high, low, 0, 0];
    message.extend(group.octets());
    message.extend(QUERY_PARAMETERS);
    let message_checksum = icmpv6_checksum(QUERIER_IPV6, to, &message);
    message[2..4].copy_from_slice(&message_checksum.to_be_bytes());

    // Version 6, payload length, next header and a hop limit of 1.
    let mut header = vec![0x60, 0, 0, 0, 0, 36, HOP_BY_HOP, 1];
    header.extend(QUERIER_IPV6.octets());
    header.extend(to.octets());
    // The Router Alert option (RFC 2711) and padding.
    header.extend([ICMPV6, 0, 5, 2, 0, 0, 1, 0]);

    let ethernet = ethernet(multicast_mac(to.into()), QUERIER_MAC, ETHERTYPE_IPV6);
    [ethernet, header, message].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the Ethernet and IP headers of an IGMP or MLD message.
    fn headers(is_ipv4: bool) -> Vec<u8> {
        let (group, length) = if is_ipv4 { ("0.0.0.0", 38) } else { ("::", 62) };
        query(ip(group), Duration::ZERO)[..length].to_vec()
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn records_are_joins_unless_they_remove_sources() {
        let record = |kind: u8, sources: u8, auxiliary: u8| {
            let mut record = vec![kind, auxiliary, 0, sources, 239, 0, kind, sources];
            record.resize(8 + usize::from(sources + auxiliary) * 4, 0xaa);
            record
        };
        let records = [
            record(4, 0, 1),
            record(3, 0, 0),
            record(3, 2, 0),
            record(9, 0, 0),
            record(6, 1, 0),
        ];
        let frame = [
            headers(true),
            vec![0x22, 0, 0, 0, 0, 0, 0, 5],
            records.concat(),
        ]
        .concat();
        let expected = [
            Change::Join(ip("239.0.4.0")),
            Change::Leave(ip("239.0.3.0")),
            Change::Join(ip("239.0.3.2")),
            Change::Leave(ip("239.0.6.1")),
        ];
        assert_eq!(parse(&frame).unwrap().changes, expected);
        assert_eq!(parse(&frame[..frame.len() - 1]), None);
    }

    #[test]
    fn older_reports_suppress_other_listeners() {
        let group: Ipv6Addr = "ff05::1".parse().unwrap();
        let mld = [&[131, 0, 0, 0, 0, 0, 0, 0][..], &group.octets()].concat();
        let igmp = vec![0x16, 0, 0, 0, 239, 1, 1, 1];
        for (message, group) in [(igmp, ip("239.1.1.1")), (mld, group.into())] {
            let report = parse(&[headers(group.is_ipv4()), message].concat()).unwrap();
            assert_eq!(
                (report.changes, report.suppresses),
                (vec![Change::Join(group)], true)
            );
        }
    }

    #[test]
    fn a_query_reveals_a_router() {
        for (group, routers) in [("239.1.1.1", "224.0.0.22"), ("::", "ff02::16")] {
            let report = parse(&query(ip(group), Duration::from_secs(1))).unwrap();
            assert_eq!(report.changes, [Change::Join(ip(routers))]);
        }
    }

    proptest! {
        #[test]
        fn parsing_does_not_panic(is_ipv4: bool, keep in 0_usize..70, kind in prop::sample::select(vec![0x22, 143]), rest: Vec<u8>) {
            let mut frame = [headers(is_ipv4), vec![kind]].concat();
            frame.truncate(keep);
            let _ = parse(&[frame, rest].concat());
        }
    }
}
