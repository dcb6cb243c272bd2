//! With whom this host exchanges VXLAN: the peers that it may be used with, and nobody else.
//!
//! A VXLAN device takes frames from every host. So a filter stands before it, in tables of our own
//! in the host's namespace, and is there before the device. What would be sent to others in the clear is dropped as well:
//! after the settings have changed, devices may still have ways that are forbidden by now. The same tables remember to whom
//! containers' frames were sent lately.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::firewall::{self, Rules, VXLAN};
use crate::datapath::tunnel::packet::frame::UDP;
use crate::datapath::vxlan_probe::PROBE_VNI;
use crate::gather::Gather;
use crate::linux::nftables::{
    ChainKind, Element, Expr, Family, Hook, KeyType, NftError, PRIORITY_FILTER, Verdict, keys,
};

const SET: &str = "peers";
const CHAIN: &str = "input";
const USED: &str = "used";
const USED_CHAIN: &str = "output";

/// What begins the header of VXLAN (RFC 7348, section 5): it has a VNI.
const VXLAN_FLAGS: [u8; 4] = [8, 0, 0, 0];

/// How long it is known that frames were sent to a host: longer than from one call of [`used`] to the next.
const USED_FOR: Duration = Duration::from_millis(1500);

/// Allows VXLAN with those alone with whom it was allowed when the daemon ended, as far as that still `may_be`: their
/// containers keep talking until the mesh tells who the peers are. Returns who that is. `known` are the peers to begin
/// with where there is no filter: after the host's start, or when another program has removed it.
///
/// # Errors
/// When the kernel refuses.
pub fn resume(
    port: u16,
    known: BTreeSet<IpAddr>,
    may_be: impl Fn(IpAddr) -> bool,
) -> Result<BTreeSet<IpAddr>, NftError> {
    let mut addresses = members(SET).unwrap_or(known);
    addresses.retain(|address| may_be(*address));
    allow(port, &addresses)?;
    Ok(addresses)
}

/// Allows VXLAN with these addresses alone, in the namespace of the calling thread.
///
/// # Errors
/// When the kernel refuses; what was in force before still is, until [`firewall::restore`] succeeds.
pub fn allow(port: u16, addresses: &BTreeSet<IpAddr>) -> Result<(), NftError> {
    let mut rules = Rules::new(VXLAN);
    for family in [Family::Ipv4, Family::Ipv6] {
        filter(&mut rules, family, port, addresses);
    }
    firewall::set(rules)
}

/// The hosts to which frames of containers were sent by VXLAN within about the last second. What was sent to all
/// does not count.
///
/// # Errors
/// When the filter is not in force.
pub fn used() -> Result<BTreeSet<IpAddr>, NftError> {
    members(USED)
}

/// The addresses that are in a set of the filter, of both families.
fn members(set: &str) -> Result<BTreeSet<IpAddr>, NftError> {
    let mut members = BTreeSet::new();
    for key in keys(Family::Ipv4, VXLAN, set)? {
        members.extend(<[u8; 4]>::try_from(key).map(IpAddr::from));
    }
    for key in keys(Family::Ipv6, VXLAN, set)? {
        members.extend(<[u8; 16]>::try_from(key).map(IpAddr::from));
    }
    Ok(members)
}

/// Makes the filter for one family.
fn filter(rules: &mut Rules, family: Family, port: u16, addresses: &BTreeSet<IpAddr>) {
    let (source, destination, length, key) = match family {
        Family::Ipv6 => (8, 24, 16, KeyType::Ipv6),
        _ => (12, 16, 4, KeyType::Ipv4),
    };
    let is_vxlan = Expr::to_port(UDP, port);
    let of_family = { addresses.iter() }.filter(|ip| ip.is_ipv6() == (family == Family::Ipv6));
    let peers = of_family.map(|ip| Element::address(*ip)).gather();
    rules.begin(family);
    rules.add_set(SET, key, peers);
    let batch = &mut rules.batch;
    for (chain, hook) in [(CHAIN, Hook::Input), (USED_CHAIN, Hook::Output)] {
        let kind = ChainKind::Filter;
        batch.add_base_chain(chain, kind, hook, PRIORITY_FILTER);
    }
    // What this host sends to that port need not be VXLAN: behind a router it may be another host's tunnel, or a client's port.
    let begins_as_vxlan = [
        Expr::TransportHeader {
            offset: 8,
            length: 4,
        },
        Expr::Equals(VXLAN_FLAGS.to_vec()),
    ];
    let sent = [&is_vxlan[..], &begins_as_vxlan].concat();
    for (chain, datagrams, offset) in [
        (CHAIN, &is_vxlan[..], source),
        (USED_CHAIN, &sent, destination),
    ] {
        let refuse = [
            Expr::NetworkHeader { offset, length },
            Expr::InSet {
                set: SET.to_owned(),
                inverted: true,
            },
            Expr::Counter,
            Expr::Verdict(Verdict::Drop),
        ];
        batch.add_rule(chain, &[datagrams, &refuse].concat());
    }
    batch.add_dynamic_set(USED, key, USED_FOR);
    let remember = [
        // The VNI, after the headers of UDP (8 bytes) and VXLAN's flags.
        Expr::TransportHeader {
            offset: 12,
            length: 3,
        },
        Expr::NotEquals(PROBE_VNI.get().to_be_bytes()[1..].to_vec()),
        // Whether the frame is for one address: the lowest bit of its first byte.
        Expr::TransportHeader {
            offset: 16,
            length: 1,
        },
        Expr::Mask(vec![1]),
        Expr::Equals(vec![0]),
        Expr::NetworkHeader {
            offset: destination,
            length,
        },
        Expr::Dynset(USED.to_owned()),
    ];
    let remember = [&sent[..], &remember].concat();
    batch.add_rule(USED_CHAIN, &remember);
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use super::*;
    use crate::datapath::firewall::tests::{one_by_one, restored};
    use crate::linux::netns::tests::in_namespace;

    fn switch_on_loopback() {
        let mut up = std::process::Command::new("ip");
        let up = up.args(["link", "set", "lo", "up"]).status();
        assert!(up.unwrap().success());
    }

    #[test]
    fn the_hosts_in_use_are_known_for_a_while_and_those_of_probes_and_broadcasts_are_not() {
        let _running = one_by_one();
        in_namespace(|| {
            switch_on_loopback();
            assert!(used().is_err());
            let peers = [2, 3, 4, 5].map(|last| [127, 0, 0, last].into());
            allow(6784, &BTreeSet::from(peers)).unwrap();
            let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
            let send = |to: &str, vni: u32, first: u8| {
                let header = [&[8, 0, 0, 0], &vni.to_be_bytes()[1..], &[0, first]].concat();
                let frame = [&header[..], &[0; 59]].concat();
                sender.send_to(&frame, to).unwrap();
            };
            let in_use = BTreeSet::from([[127, 0, 0, 2].into()]);
            // A busy machine may take longer than it is remembered.
            let known = (0..100).any(|_| {
                send("127.0.0.3:6784", PROBE_VNI.get(), 2);
                send("127.0.0.4:6784", 5, 0xff);
                send("127.0.0.5:6785", 5, 2);
                send("127.0.0.2:6784", 5, 2);
                used().unwrap() == in_use
            });
            assert!(known);
            while !used().unwrap().is_empty() {}
        });
    }

    #[test]
    fn who_was_allowed_still_is_after_a_restart_unless_not_trusted_any_more() {
        let _running = one_by_one();
        in_namespace(|| {
            let resume = |may_be: fn(IpAddr) -> bool| resume(6784, BTreeSet::new(), may_be);
            assert_eq!(resume(|_| true).unwrap(), BTreeSet::new());
            let peers = ["192.0.2.1", "198.51.100.1", "2001:db8::1"];
            let peers = BTreeSet::from(peers.map(|peer| peer.parse().unwrap()));
            allow(6784, &peers).unwrap();
            firewall::tests::forget();
            assert_eq!(resume(|_| true).unwrap(), peers);
            let trusted = BTreeSet::from(["2001:db8::1".parse().unwrap()]);
            assert_eq!(resume(|address| address.is_ipv6()).unwrap(), trusted);
            assert!(resume(|_| false).unwrap().is_empty());
        });
    }

    #[test]
    fn where_the_filter_was_removed_the_peers_are_those_that_are_known() {
        let _running = one_by_one();
        in_namespace(|| {
            let known = BTreeSet::from([[192, 0, 2, 1].into(), [192, 0, 2, 2].into()]);
            let may_be = |address| address != IpAddr::from([192, 0, 2, 2]);
            let left = BTreeSet::from([[192, 0, 2, 1].into()]);
            assert_eq!(resume(6784, known, may_be).unwrap(), left);
            assert_eq!(members(SET).unwrap(), left);
        });
    }

    #[test]
    fn only_the_allowed_get_through() {
        let _running = one_by_one();
        in_namespace(|| {
            switch_on_loopback();
            let receiver = UdpSocket::bind("127.0.0.1:6784").unwrap();
            let time_limit = Duration::from_millis(200);
            receiver.set_read_timeout(Some(time_limit)).unwrap();
            let hears = |from: &str| {
                let sender = UdpSocket::bind((from, 0)).unwrap();
                sender.send_to(b"x", "127.0.0.1:6784").unwrap();
                receiver.recv(&mut [0]).is_ok()
            };
            // Besides the receiver itself.
            let allow_also = |last: u8| {
                let both = [1, last].map(|last| [127, 0, 0, last].into());
                allow(6784, &BTreeSet::from(both)).unwrap();
            };
            let flush = || {
                let flushed = std::process::Command::new("nft")
                    .args(["flush", "ruleset"])
                    .status();
                assert!(flushed.unwrap().success());
            };
            assert!(hears("127.0.0.2"));
            allow_also(9);
            assert!(!hears("127.0.0.2"));
            let others = UdpSocket::bind("127.0.0.1:0").unwrap();
            assert!(others.send_to(&VXLAN_FLAGS, "127.0.0.9:6784").is_ok());
            assert!(others.send_to(&VXLAN_FLAGS, "127.0.0.8:6784").is_err());
            // It is not VXLAN's port on every host.
            assert!(others.send_to(b"else", "127.0.0.8:6784").is_ok());
            allow_also(2);
            assert!(hears("127.0.0.2"));
            assert!(!hears("127.0.0.3"));
            allow_also(3);
            assert!(hears("127.0.0.3") && !hears("127.0.0.2"));
            allow_also(2);
            assert!(restored().is_empty());
            flush();
            assert!(hears("127.0.0.3"));
            assert_eq!(restored(), [VXLAN]);
            assert!(hears("127.0.0.2") && !hears("127.0.0.3"));
            flush();
            allow_also(4);
            assert!(hears("127.0.0.4") && !hears("127.0.0.2"));
            firewall::remove().unwrap();
            assert!(hears("127.0.0.3"));
        });
    }
}
