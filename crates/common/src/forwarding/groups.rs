//! The hosts that receive each multicast group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use super::via::Via;

/// The group to which hosts send MLDv2 reports (RFC 3810, section 5.2.14).
pub const MLD_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16);

/// The next hops for a segment's multicast groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Groups {
    /// The next hops for each group that has a remote listener, including those in `default`.
    pub listed: BTreeMap<IpAddr, BTreeSet<Via>>,
    /// The next hops for all other groups, and for MLDv2 reports.
    ///
    /// The reports are link-local, but only routers need them (RFC 4541, section 2.1.1), and every
    /// container with IPv6 sends one in response to each query.
    pub default: BTreeSet<Via>,
}

impl Groups {
    /// Returns whether `address` is a multicast group that is sent only to its listeners.
    ///
    /// Groups in 224.0.0.0/24 and ff02::/16 are flooded instead. The kernel's VXLAN device exempts
    /// the same ranges (`vxlan_mdb_entry_skb_get`).
    pub fn is_prunable(address: IpAddr) -> bool {
        address.is_multicast()
            && match address {
                IpAddr::V4(ip) => !matches!(ip.octets(), [224, 0, 0, _]),
                IpAddr::V6(ip) => ip.segments()[0] != 0xff02,
            }
    }

    /// Returns the next hops for an Ethernet frame, or `None` if it must be flooded.
    pub(super) fn next_hops(&self, frame: &[u8]) -> Option<&BTreeSet<Via>> {
        let group = group_of(frame)?;
        if !Self::is_prunable(group) && group != MLD_ROUTERS {
            return None;
        }
        Some(self.listed.get(&group).unwrap_or(&self.default))
    }
}

/// Returns the destination IP address of a frame with an IP multicast MAC address (RFC 1112,
/// section 6.4, and RFC 2464, section 7).
fn group_of(frame: &[u8]) -> Option<IpAddr> {
    let (header, packet) = frame.split_first_chunk::<14>()?;

    // The header starts with the destination MAC address and ends with the EtherType.
    match header {
        [0x01, 0x00, 0x5e, .., 0x08, 0x00] => {
            let destination = packet.get(16..)?.first_chunk::<4>()?;
            Some(IpAddr::from(*destination))
        }
        [0x33, 0x33, .., 0x86, 0xdd] => {
            let destination = packet.get(24..)?.first_chunk::<16>()?;
            Some(IpAddr::from(*destination))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame_to(group: &str) -> Vec<u8> {
        match group.parse().unwrap() {
            IpAddr::V4(ip) => {
                [&[1, 0, 0x5e][..], &[0; 9], &[8, 0], &[0; 16], &ip.octets()].concat()
            }
            IpAddr::V6(ip) => [
                &[0x33; 2][..],
                &[0; 10],
                &[0x86, 0xdd],
                &[0; 24],
                &ip.octets(),
            ]
            .concat(),
        }
    }

    #[test]
    fn groups_that_share_a_mac_address_are_told_apart() {
        let [listener, router] = [1, 2].map(|host| Via::Vxlan([192, 0, 2, host].into()));
        let both = BTreeSet::from([listener, router]);
        let listed =
            ["239.0.0.251", "ff05::fb"].map(|group| (group.parse().unwrap(), both.clone()));
        let groups = Groups {
            listed: listed.into(),
            default: [router].into(),
        };
        for (group, expected) in [
            ("239.0.0.251", Some(&both)),
            ("ff05::fb", Some(&both)),
            ("238.0.0.251", Some(&groups.default)),
            ("ff0e::fb", Some(&groups.default)),
            ("ff02::16", Some(&groups.default)),
            ("224.0.0.251", None),
            ("ff02::fb", None),
        ] {
            assert_eq!(groups.next_hops(&frame_to(group)), expected, "{group}");
        }
        assert_eq!(groups.next_hops(&frame_to("239.0.0.251")[..33]), None);
    }
}
