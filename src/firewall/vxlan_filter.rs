//! An nftables allowlist of the hosts that may exchange VXLAN traffic with this one.
//!
//! A VXLAN device accepts frames from any host, so the filter is installed in the host namespace
//! before any device is created. It also drops outgoing VXLAN packets to other hosts, because after
//! a configuration change the devices may still have FDB entries for hosts that must no longer
//! receive plaintext.
//!
//! The same table records which hosts were recently sent container traffic (see [`used`]).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::tables::{self, Rules, VXLAN};
use crate::datapath::probe_io::PROBE_VNI;
use crate::linux::nftables::{
    ChainKind, Element, Expr, Family, Hook, KeyType, NftError, PRIORITY_FILTER, Verdict, keys,
};
use crate::tunnel::packet::frame::UDP;

const PEERS_SET: &str = "peers";
const INPUT_CHAIN: &str = "input";
const USED_SET: &str = "used";
const OUTPUT_CHAIN: &str = "output";

/// First word of a VXLAN header, with the "valid VNI" flag set (RFC 7348, section 5).
const VXLAN_FLAGS: [u8; 4] = [8, 0, 0, 0];

/// How long a host stays in the set of recent destinations. Must exceed the interval between calls
/// to [`used`].
const USED_TIMEOUT: Duration = Duration::from_millis(1500);

/// Restores the previous daemon instance's allowlist, keeping only addresses that pass
/// `is_allowed`. Returns the resulting list.
///
/// This keeps containers connected until the mesh has reported the current peers. If the filter is
/// missing, as after a reboot, or another program has written to it, `known` is used instead.
///
/// # Errors
/// Fails if the kernel rejects the rules.
pub fn resume(
    port: u16,
    known: BTreeSet<IpAddr>,
    is_allowed: impl Fn(IpAddr) -> bool,
) -> Result<BTreeSet<IpAddr>, NftError> {
    let is_changed = matches!(tables::owner(VXLAN).has_foreign_objects(), Ok(true));
    let mut addresses = if is_changed {
        tracing::warn!("discarding the peers in table {VXLAN}, which another program had changed");
        known
    } else {
        members(PEERS_SET).unwrap_or(known)
    };
    addresses.retain(|address| is_allowed(*address));
    allow(port, &addresses)?;
    Ok(addresses)
}

/// Restricts VXLAN traffic to `addresses` in the calling thread's network namespace.
///
/// # Errors
/// Fails if the kernel rejects the rules. The previous rules then remain in effect until
/// [`tables::restore`] succeeds.
pub fn allow(port: u16, addresses: &BTreeSet<IpAddr>) -> Result<(), NftError> {
    let mut rules = Rules::new(VXLAN);
    for family in [Family::Ipv4, Family::Ipv6] {
        filter(&mut rules, family, port, addresses);
    }
    tables::set(rules)
}

/// Returns the hosts that were sent unicast container traffic over VXLAN in roughly the last
/// second.
///
/// # Errors
/// Fails if the filter is not installed.
pub fn used() -> Result<BTreeSet<IpAddr>, NftError> {
    members(USED_SET)
}

/// Returns the IPv4 and IPv6 addresses in one of the filter's sets.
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

/// Adds the filter for one address family to `rules`.
fn filter(rules: &mut Rules, family: Family, port: u16, addresses: &BTreeSet<IpAddr>) {
    let (source, destination, length, key) = match family {
        Family::Ipv6 => (8, 24, 16, KeyType::Ipv6),
        _ => (12, 16, 4, KeyType::Ipv4),
    };
    let is_vxlan = Expr::to_port(UDP, port);
    let peers = addresses
        .iter()
        .filter(|ip| ip.is_ipv6() == (family == Family::Ipv6))
        .map(|ip| Element::address(*ip))
        .collect();
    rules.begin(family);
    rules.add_set(PEERS_SET, key, peers);
    let batch = &mut rules.batch;
    for (chain, hook) in [(INPUT_CHAIN, Hook::Input), (OUTPUT_CHAIN, Hook::Output)] {
        let kind = ChainKind::Filter;
        batch.add_base_chain(chain, kind, hook, PRIORITY_FILTER);
    }
    // Outgoing packets to this port are not necessarily VXLAN. Behind NAT, the port may belong to
    // another host's tunnel or to an unrelated client.
    let has_vxlan_header = [
        Expr::TransportHeader {
            offset: 8,
            length: 4,
        },
        Expr::Equals(VXLAN_FLAGS.to_vec()),
    ];
    let sent = [&is_vxlan[..], &has_vxlan_header].concat();
    for (chain, datagrams, offset) in [
        (INPUT_CHAIN, &is_vxlan[..], source),
        (OUTPUT_CHAIN, &sent, destination),
    ] {
        let drop_others = [
            Expr::NetworkHeader { offset, length },
            Expr::InSet {
                set: PEERS_SET.to_owned(),
                inverted: true,
            },
            Expr::Counter,
            Expr::Verdict(Verdict::Drop),
        ];
        batch.add_rule(chain, &[datagrams, &drop_others].concat());
    }
    batch.add_dynamic_set(USED_SET, key, USED_TIMEOUT, None);
    let record_use = [
        // The VNI follows the UDP header (8 bytes) and the VXLAN flags (4 bytes).
        Expr::TransportHeader {
            offset: 12,
            length: 3,
        },
        Expr::NotEquals(PROBE_VNI.get().to_be_bytes()[1..].to_vec()),
        // Match unicast frames only: the group bit of the inner destination MAC must be clear.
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
        Expr::Dynset(USED_SET.to_owned()),
    ];
    let record_use = [&sent[..], &record_use].concat();
    batch.add_rule(OUTPUT_CHAIN, &record_use);
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use super::*;
    use crate::firewall::tables::tests::{restored, serialize_tests};
    use crate::linux::netns::tests::in_namespace;
    use crate::linux::nftables::tests::{nft, reload_ruleset};

    fn bring_up_loopback() {
        let status = std::process::Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status();
        assert!(status.unwrap().success());
    }

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn used_reports_recent_destinations_but_not_probes_or_broadcasts() {
        let _running = serialize_tests();
        in_namespace(|| {
            bring_up_loopback();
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
            // Retry, because on a busy machine the entry may expire before it is read.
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
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn resume_keeps_the_previous_allowlist_minus_untrusted_peers() {
        let _running = serialize_tests();
        in_namespace(|| {
            let resume = |is_allowed: fn(IpAddr) -> bool| resume(6784, BTreeSet::new(), is_allowed);
            assert_eq!(resume(|_| true).unwrap(), BTreeSet::new());
            let peers = ["192.0.2.1", "198.51.100.1", "2001:db8::1"];
            let peers = BTreeSet::from(peers.map(|peer| peer.parse().unwrap()));
            allow(6784, &peers).unwrap();
            tables::tests::forget();
            assert_eq!(resume(|_| true).unwrap(), peers);
            let trusted = BTreeSet::from(["2001:db8::1".parse().unwrap()]);
            assert_eq!(resume(|address| address.is_ipv6()).unwrap(), trusted);
            assert!(resume(|_| false).unwrap().is_empty());
        });
    }

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn resume_falls_back_to_known_peers_without_the_original_filter() {
        let _running = serialize_tests();
        in_namespace(|| {
            let known = BTreeSet::from([[192, 0, 2, 1].into(), [192, 0, 2, 2].into()]);
            let is_allowed = |address| address != IpAddr::from([192, 0, 2, 2]);
            let left = BTreeSet::from([[192, 0, 2, 1].into()]);
            assert_eq!(resume(6784, known, is_allowed).unwrap(), left);
            assert_eq!(members(PEERS_SET).unwrap(), left);

            reload_ruleset();
            tables::tests::forget();
            let known = BTreeSet::from([[192, 0, 2, 3].into()]);
            assert_eq!(resume(6784, known.clone(), is_allowed).unwrap(), known);

            nft(&["add element ip weave-vxlan peers { 192.0.2.4 }"]);
            tables::tests::forget();
            assert_eq!(resume(6784, known.clone(), is_allowed).unwrap(), known);
        });
    }

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn only_allowed_hosts_get_through() {
        let _running = serialize_tests();
        in_namespace(|| {
            bring_up_loopback();
            let receiver = UdpSocket::bind("127.0.0.1:6784").unwrap();
            let timeout = Duration::from_millis(200);
            receiver.set_read_timeout(Some(timeout)).unwrap();
            let receives_from = |from: &str| {
                let sender = UdpSocket::bind((from, 0)).unwrap();
                sender.send_to(b"x", "127.0.0.1:6784").unwrap();
                receiver.recv(&mut [0]).is_ok()
            };
            // The receiver's own address is always allowed.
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
            assert!(receives_from("127.0.0.2"));
            allow_also(9);
            assert!(!receives_from("127.0.0.2"));
            let others = UdpSocket::bind("127.0.0.1:0").unwrap();
            assert!(others.send_to(&VXLAN_FLAGS, "127.0.0.9:6784").is_ok());
            assert!(others.send_to(&VXLAN_FLAGS, "127.0.0.8:6784").is_err());
            // Other hosts may use this port for something other than VXLAN.
            assert!(others.send_to(b"else", "127.0.0.8:6784").is_ok());
            allow_also(2);
            assert!(receives_from("127.0.0.2"));
            assert!(!receives_from("127.0.0.3"));
            allow_also(3);
            assert!(receives_from("127.0.0.3") && !receives_from("127.0.0.2"));
            allow_also(2);
            assert!(restored().is_empty());
            flush();
            assert!(receives_from("127.0.0.3"));
            assert_eq!(restored(), [VXLAN]);
            assert!(receives_from("127.0.0.2") && !receives_from("127.0.0.3"));
            flush();
            allow_also(4);
            assert!(receives_from("127.0.0.4") && !receives_from("127.0.0.2"));
            tables::remove().unwrap();
            assert!(receives_from("127.0.0.3"));
        });
    }
}
