//! Keeps VXLAN packets on the interfaces that have a trusted address.
//!
//! When a VPN stops, the default route takes over at once, and would carry plaintext to the public
//! link. Only the kernel can prevent that in time, and while the daemon is not running.

use std::collections::BTreeSet;
use std::ffi::CStr;
use std::net::IpAddr;
use std::{io, slice};

use weave_linux::conntrack;
use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::packet::UDP;
use weave_linux::nftables::{
    ChainKind, Element, Field, Hook, KeyType, NAT_PRIORITY_STEP, NftError, PRIORITY_FILTER,
    PRIORITY_SOURCE_NAT, Rule, address, keys,
};

use super::tables::{self, Rules, UNDERLAY};
use super::vxlan_filter::{FIRST_WORD, VXLAN_FLAGS};

const EXITS_SET: &str = "exits";
const TRANSLATED_SET: &str = "translated";
const FILTER_CHAIN: &str = "postrouting";
const SOURCE_CHAIN: &str = "source";

/// Pairs of a destination and the name of an interface by which VXLAN may leave for it.
pub type Exits = BTreeSet<(IpAddr, String)>;

/// Where VXLAN packets may leave this host, and with which source address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Confinement {
    /// The only ways out that are allowed.
    pub exits: Exits,
    /// The address that the operator gave this host.
    pub source: Option<IpAddr>,
    /// The destinations for which the kernel would select another source address.
    pub translated: BTreeSet<IpAddr>,
}

/// Applies `confinement` to the VXLAN port in the calling thread's network namespace.
///
/// # Errors
/// Fails if the kernel rejects the rules. The previous rules then remain in effect until
/// `tables::restore` succeeds.
pub fn confine(port: u16, confinement: &Confinement) -> Result<(), NftError> {
    let mut rules = Rules::new(UNDERLAY);
    for version in IpVersion::BOTH {
        filter(&mut rules, version, port, confinement);
    }
    tables::set(rules)
}

/// Makes the flows to the VXLAN port that already exist use the source address of `confinement`.
///
/// # Errors
/// Fails if the kernel's table of connections cannot be read or changed.
pub fn delete_stale_flows(port: u16, confinement: &Confinement) -> io::Result<()> {
    conntrack::delete_if(|flow| {
        let source = flow.reply_destination.ip();
        let is_stale = match confinement.translated.contains(&flow.destination.ip()) {
            true => Some(source) != confinement.source,
            false => source != flow.source.ip(),
        };
        is_stale && flow.protocol == UDP && flow.destination.port() == port
    })
}

/// Returns the exits of a previous daemon, if its table is still in effect.
pub fn installed_exits() -> Option<Exits> {
    let mut exits = Exits::new();
    for version in IpVersion::BOTH {
        for key in keys(version.family(), UNDERLAY, EXITS_SET).ok()? {
            let (to, name) = key.split_at(key.len().checked_sub(libc::IFNAMSIZ)?);
            let name = CStr::from_bytes_until_nul(name).ok()?.to_string_lossy();
            exits.insert((address(to)?, name.into_owned()));
        }
    }
    Some(exits)
}

/// Adds the rules for one version of IP.
fn filter(rules: &mut Rules, version: IpVersion, port: u16, confinement: &Confinement) {
    let mut exits = BTreeSet::new();
    for (to, interface) in confinement.exits.iter().filter(|(to, _)| version.has(*to)) {
        let mut exit = Element::address(*to);
        exit.key.extend(Element::interface(interface).key);
        exits.insert(exit);
    }

    let destination = version.destination();
    let destination = slice::from_ref(&destination);
    let exit = [version.destination(), Field::OUTPUT_INTERFACE];
    rules.begin(version.family());
    let exit_key = KeyType::concat([version.key_type(), KeyType::Interface]);
    rules.add_set(EXITS_SET, exit_key, exits);

    // The interface is final only after routing, because a mark can reroute a packet. Forwarded
    // packets count too: a host that loses its address would route the peers' packets for it outside.
    let hook = Hook::Postrouting;
    let to_port = Rule::new().destination_port(UDP, port);
    let stray = to_port
        .clone()
        .not_in_set(&exit, EXITS_SET)
        .equals(&FIRST_WORD, VXLAN_FLAGS);
    let batch = &mut rules.batch;
    batch.add_base_chain(FILTER_CHAIN, ChainKind::Filter, hook, PRIORITY_FILTER);
    batch.add_rule(FILTER_CHAIN, &stray.count_and_drop());

    // A VXLAN device has one source address for all destinations, so it cannot do this itself.
    let translated = confinement.translated.iter().filter(|ip| version.has(**ip));
    let translated: BTreeSet<_> = translated.map(|ip| Element::address(*ip)).collect();
    if let Some(source) = confinement.source.filter(|ip| version.has(*ip))
        && !translated.is_empty()
    {
        rules.add_set(TRANSLATED_SET, version.key_type(), translated);
        let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
        let own = to_port
            .in_set(destination, TRANSLATED_SET)
            .equals(&Field::SOURCE_TYPE, local);

        let priority = PRIORITY_SOURCE_NAT - NAT_PRIORITY_STEP;
        let batch = &mut rules.batch;
        batch.add_base_chain(SOURCE_CHAIN, ChainKind::Nat, hook, priority);
        batch.add_rule(SOURCE_CHAIN, &own.snat_to(source));
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use weave_linux::netlink::Netlink;
    use weave_linux::netns::NetNs;
    use weave_linux::testing::{in_namespace, reload_ruleset, sh};

    use super::*;
    use crate::tables::testing::serialise_tests;

    #[test]
    #[ignore = "needs root"]
    fn the_default_route_does_not_take_over() {
        let _running = serialise_tests();
        in_namespace(|| {
            sh("ip link add eth0 type veth peer name vpn0
                ip link set eth0 up
                ip link set vpn0 up
                ip addr add 192.0.2.1/24 dev eth0
                ip addr add 2001:db8::1/64 dev eth0 nodad
                ip route add default via 192.0.2.254
                ip route add default via 2001:db8::254
                ip addr add 10.0.0.1/24 dev vpn0
                ip addr add fd00::1/64 dev vpn0 nodad");
            let peers: [IpAddr; 2] = ["10.0.0.2", "fd00::2"].map(|ip| ip.parse().unwrap());
            let confinement = Confinement {
                exits: peers.map(|peer| (peer, "vpn0".to_owned())).into(),
                source: Some([10, 0, 0, 1].into()),
                translated: peers.into(),
            };
            assert_eq!(installed_exits(), None);
            confine(6784, &confinement).unwrap();
            assert_eq!(installed_exits().as_ref(), Some(&confinement.exits));

            let socket = UdpSocket::bind("[::]:0").unwrap();
            let send = |payload: &[u8], port| {
                peers.map(|peer| socket.send_to(payload, (peer, port)).is_ok())
            };
            let sends = |port| send(&VXLAN_FLAGS, port);
            assert_eq!(sends(6784), [true; 2]);
            reload_ruleset();
            assert_eq!(sends(6784), [true; 2]);

            sh("ip route del 10.0.0.0/24; ip route del fd00::/64");
            assert_eq!(sends(6784), [false; 2]);
            assert_eq!(sends(6783), [true; 2]);
            assert_eq!(send(b"other", 6784), [true; 2]);

            // What is not listed is not allowed.
            sh("ip route add 10.0.0.0/24 dev vpn0; ip route add fd00::/64 dev vpn0");
            assert_eq!(sends(6784), [true; 2]);
            confine(6784, &Confinement::default()).unwrap();
            assert_eq!(sends(6784), [false; 2]);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn the_vxlan_of_a_peer_is_not_routed_outside() {
        let _running = serialise_tests();
        in_namespace(|| {
            let mut netlink = Netlink::open(&NetNs::current().unwrap()).unwrap();
            let mut neighbour = |link: &str, subnet: &str| {
                let namespace = NetNs::anonymous().unwrap();
                sh(&format!(
                    "ip link add {link} up type veth peer name inside
                    ip addr add {subnet}.1/24 dev {link}"
                ));
                netlink.move_link("inside", &namespace, "eth0").unwrap();
                let script = format!(
                    "ip addr add {subnet}.2/24 dev eth0
                    ip link set eth0 up
                    ip route add default via {subnet}.1"
                );
                namespace.run(|| sh(&script)).unwrap();
                namespace
            };
            let (peer, outside) = (neighbour("vpn0", "10.0.0"), neighbour("eth0", "192.0.2"));
            sh("echo 1 >/proc/sys/net/ipv4/ip_forward");
            let confinement = Confinement {
                exits: [([10, 0, 0, 2].into(), "vpn0".to_owned())].into(),
                ..Confinement::default()
            };
            confine(6784, &confinement).unwrap();

            let bind = || UdpSocket::bind("0.0.0.0:6784").unwrap();
            let (sender, receiver) = (peer.run(bind).unwrap(), outside.run(bind).unwrap());
            for payload in [VXLAN_FLAGS, *b"else"] {
                sender.send_to(&payload, "192.0.2.2:6784").unwrap();
            }

            let mut first = [0; 4];
            let timeout = Duration::from_secs(60);
            receiver.set_read_timeout(Some(timeout)).unwrap();
            receiver.recv(&mut first).unwrap();
            assert_eq!(first, *b"else");
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn an_existing_flow_follows_a_new_source() {
        let _running = serialise_tests();
        in_namespace(|| {
            sh("ip link set lo up");
            let receiver = UdpSocket::bind("127.0.0.9:6784").unwrap();
            let peer = receiver.local_addr().unwrap();
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();

            for source in [[127, 0, 0, 2], [127, 0, 0, 3]].map(IpAddr::from) {
                let confinement = Confinement {
                    exits: [(peer.ip(), "lo".to_owned())].into(),
                    source: Some(source),
                    translated: [peer.ip()].into(),
                };
                confine(6784, &confinement).unwrap();
                delete_stale_flows(6784, &confinement).unwrap();

                socket.send_to(&VXLAN_FLAGS, peer).unwrap();
                assert_eq!(receiver.recv_from(&mut [0; 8]).unwrap().1.ip(), source);
            }
        });
    }
}
