//! An nftables allowlist of the hosts that may exchange VXLAN traffic with this one.
//!
//! A VXLAN device accepts frames from any host, so the filter is installed in the host namespace
//! before any device is created. It also drops outgoing VXLAN packets to other hosts, because after
//! a configuration change the devices may still have FDB entries for hosts that must no longer
//! receive plaintext.
//!
//! A peer cannot tell our VXLAN devices from a socket on the same host, which any user can open. So
//! each host keeps its own sockets away from the peers' VXLAN port. The payload is not a reliable
//! sign, because the rules see only the first datagram of a GSO super-packet.
//!
//! VXLAN packets are not exempt from connection tracking. That would gain 3%, but they would no
//! longer match the host's own rules for `ct state new`, or its NAT.
//!
//! The same table records which hosts were recently sent container traffic (see [`used`]).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::slice;
use std::time::Duration;

use weave_datapath::probe_io::PROBE_VNI;
use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::packet::UDP;
use weave_linux::nftables::{
    Batch, ChainKind, Element, Field, Hook, KeyType, NftError, PRIORITY_FILTER,
    PRIORITY_SOURCE_NAT, Rule, address, keys,
};

use super::ingress;
use super::tables::{self, Rules, VXLAN};

const PEERS_SET: &str = "peers";
const INPUT_CHAIN: &str = "input";
const USED_SET: &str = "used";
const OUTPUT_CHAIN: &str = "output";
const FORWARD_CHAIN: &str = "forward";
const FORWARDING_SET: &str = "forwarding";
const POSTROUTING_CHAIN: &str = "postrouting";
const TO_PEERS_CHAIN: &str = "to-peers";
const CONTAINERS_CHAIN: &str = "from-containers";
const DEVICES_CHAIN: &str = "from-devices";
const SOCKETS_CHAIN: &str = "from-sockets";

/// First word of a VXLAN header, with the "valid VNI" flag set (RFC 7348, section 5). Our devices
/// drop packets in which any other bit is set.
pub(super) const VXLAN_FLAGS: [u8; 4] = [8, 0, 0, 0];

/// The fields after the UDP header (8 bytes), if the datagram is VXLAN: the flags, the VNI, and the
/// first byte of the inner destination MAC address.
pub(super) const FIRST_WORD: Field = Field::transport(8, KeyType::Integer(4));
const VNI: Field = Field::transport(12, KeyType::Integer(3));
const INNER_DESTINATION: Field = Field::transport(16, KeyType::Integer(1));

/// How long a host stays in the set of recent destinations. Must exceed the interval between calls
/// to [`used`].
const USED_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long an interface stays in [`FORWARDING_SET`]. A packet may wait between two hooks, in the
/// queue of a user-space firewall.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(60);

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
    let mut addresses = match tables::owner(VXLAN).has_foreign_objects() {
        Ok(false) => addresses_in(PEERS_SET).unwrap_or(known),
        Ok(true) => {
            tracing::warn!(
                "discarding the peers in table {VXLAN}, which another program had changed"
            );
            known
        }
        Err(error) => {
            tracing::warn!(%error, "failed to check table {VXLAN}; discarding its peers");
            known
        }
    };

    addresses.retain(|address| is_allowed(*address));
    allow(port, &addresses)?;
    Ok(addresses)
}

/// Restricts VXLAN traffic to `addresses` in the calling thread's network namespace.
///
/// # Errors
/// Fails if the kernel rejects the rules. The previous rules then remain in effect until
/// `tables::restore` succeeds.
pub fn allow(port: u16, addresses: &BTreeSet<IpAddr>) -> Result<(), NftError> {
    let mut rules = Rules::new(VXLAN);
    for version in IpVersion::BOTH {
        filter(&mut rules, version, port, addresses);
    }
    tables::set(rules)
}

/// Returns the hosts that were sent unicast container traffic over VXLAN in roughly the last
/// second.
///
/// # Errors
/// Fails if the filter is not installed.
pub fn used() -> Result<BTreeSet<IpAddr>, NftError> {
    addresses_in(USED_SET)
}

/// Returns the IPv4 and IPv6 addresses in one of the filter's sets.
fn addresses_in(set: &str) -> Result<BTreeSet<IpAddr>, NftError> {
    let mut addresses = BTreeSet::new();
    for version in IpVersion::BOTH {
        let keys = keys(version.family(), VXLAN, set)?;
        addresses.extend(keys.iter().filter_map(|key| address(key)));
    }
    Ok(addresses)
}

/// Adds the filter for one version of IP to `rules`.
fn filter(rules: &mut Rules, version: IpVersion, port: u16, addresses: &BTreeSet<IpAddr>) {
    let (source, destination) = (version.source(), version.destination());
    let key = version.key_type();
    let peers = addresses
        .iter()
        .filter(|ip| version.has(**ip))
        .map(|ip| Element::address(*ip))
        .collect();

    rules.begin(version.family());
    rules.add_ingress_sets();
    rules.add_set(PEERS_SET, key, peers);
    let batch = &mut rules.batch;
    batch.add_dynamic_set(USED_SET, key, USED_TIMEOUT, None);

    let to_port = Rule::new().destination_port(UDP, port);
    filter_input(batch, &to_port, &source);
    filter_devices(batch, &destination);
    filter_sockets(batch, &destination);
    filter_output(batch, &to_port);
    filter_forward(batch, port, &source, &destination);
    filter_translated(batch, &to_port, &source, &destination);
}

/// Accepts only unicast datagrams from peers.
fn filter_input(batch: &mut Batch, to_port: &Rule, source: &Field) {
    let from_peer = to_port
        .clone()
        .in_set(slice::from_ref(source), PEERS_SET)
        // This host can share an address with a peer, and anyone can forge one on loopback.
        .not_named(&Field::INPUT_INTERFACE, "lo")
        // The peers guard only the addresses that they know.
        .equals(&Field::PACKET_TYPE, [libc::PACKET_HOST]);

    batch.add_base_chain(INPUT_CHAIN, ChainKind::Filter, Hook::Input, PRIORITY_FILTER);
    batch.add_rules(
        INPUT_CHAIN,
        [from_peer.accept(), to_port.clone().count_and_drop()],
    );
}

/// Passes outgoing datagrams to the chain for devices or to that for sockets.
fn filter_output(batch: &mut Batch, to_port: &Rule) {
    // Only a packet that encapsulates a frame has a link-layer header this early, namely the inner
    // one. The owner of the socket would not do: it is still set on the packets that the host's own
    // programs send into an exposed segment.
    let link_header = Field::link(0, KeyType::Integer(1));
    let encapsulated = to_port.clone().at_least(&link_header, [0_u8]);

    batch.add_base_chain(
        OUTPUT_CHAIN,
        ChainKind::Filter,
        Hook::Output,
        PRIORITY_FILTER,
    );
    batch.add_rule(OUTPUT_CHAIN, &encapsulated.goto(DEVICES_CHAIN));
    batch.add_rule(OUTPUT_CHAIN, &to_port.clone().goto(SOCKETS_CHAIN));
}

/// Keeps containers from sending VXLAN to a peer, to whatever port.
///
/// The host masquerades their packets, so the peer would accept them. The port filter is not enough,
/// because checksum offload can still overwrite one 16-bit field after the last rule. These rules
/// would have to be misled about two.
fn filter_forward(batch: &mut Batch, port: u16, source: &Field, destination: &Field) {
    // A virtual machine on the same bridge may be a peer itself.
    let to_port = Rule::new()
        .equals(&Field::DESTINATION_PORT, port.to_be_bytes())
        .not_in_set(slice::from_ref(source), PEERS_SET);
    let to_other_port = Rule::new()
        .differs(&Field::DESTINATION_PORT, port.to_be_bytes())
        .equals(&FIRST_WORD, VXLAN_FLAGS);

    batch.add_chain(CONTAINERS_CHAIN);
    batch.add_rules(
        CONTAINERS_CHAIN,
        [
            // The sender may still be able to write to the packet's memory.
            Rule::new().store_back(&FIRST_WORD),
            to_port.count_and_drop(),
            to_other_port.count_and_drop(),
        ],
    );

    batch.add_chain(TO_PEERS_CHAIN);
    for from_container in ingress::containers(&Field::INPUT_INTERFACE) {
        batch.add_rule(TO_PEERS_CHAIN, &from_container.goto(CONTAINERS_CHAIN));
    }

    let to_peer = Rule::new()
        .protocol(UDP)
        .in_set(slice::from_ref(destination), PEERS_SET);
    batch.add_base_chain(
        FORWARD_CHAIN,
        ChainKind::Filter,
        Hook::Forward,
        PRIORITY_FILTER,
    );
    batch.add_rule(FORWARD_CHAIN, &to_peer.jump(TO_PEERS_CHAIN));
}

/// Lets forwarded VXLAN leave only under a peer's address, so never under that of this host.
///
/// A host can route between peers, but it can also masquerade guests or a VPN's clients. The final
/// source is only known after NAT. There, the packets of our own devices have an input interface
/// too, so the forward chain records the interfaces from which packets are really forwarded.
fn filter_translated(batch: &mut Batch, to_port: &Rule, source: &Field, destination: &Field) {
    let interface = [Field::INPUT_INTERFACE];
    let record = to_port
        .clone()
        .update(&interface, FORWARDING_SET, FORWARDING_TIMEOUT);
    batch.add_dynamic_set(FORWARDING_SET, KeyType::Interface, FORWARDING_TIMEOUT, None);
    batch.add_rules(
        FORWARD_CHAIN,
        [record.accept(), to_port.clone().count_and_drop()],
    );

    let forwarded = to_port
        .clone()
        .in_set(&interface, FORWARDING_SET)
        .not_in_set(slice::from_ref(source), PEERS_SET);
    let vxlan = forwarded.clone().equals(&FIRST_WORD, VXLAN_FLAGS);
    let to_peer = forwarded.in_set(slice::from_ref(destination), PEERS_SET);

    // The kernel runs all NAT chains at the standard priority, whatever their own.
    let priority = PRIORITY_SOURCE_NAT + 1;
    batch.add_base_chain(
        POSTROUTING_CHAIN,
        ChainKind::Filter,
        Hook::Postrouting,
        priority,
    );
    batch.add_rules(
        POSTROUTING_CHAIN,
        [vxlan, to_peer].map(Rule::count_and_drop),
    );
}

/// Keeps sockets from sending VXLAN, or anything else to a peer.
///
/// Other datagrams must pass. Behind NAT, the port may belong to an unrelated client, or to a peer's
/// tunnel, which the daemon sends to as root.
fn filter_sockets(batch: &mut Batch, destination: &Field) {
    let tunnel = Rule::new()
        .differs(&FIRST_WORD, VXLAN_FLAGS)
        .equals(&Field::SOCKET_OWNER, 0_u32.to_ne_bytes());
    let vxlan = Rule::new().equals(&FIRST_WORD, VXLAN_FLAGS);
    let to_peer = Rule::new().in_set(slice::from_ref(destination), PEERS_SET);

    batch.add_chain(SOCKETS_CHAIN);
    batch.add_rules(
        SOCKETS_CHAIN,
        [
            tunnel.accept(),
            vxlan.count_and_drop(),
            to_peer.count_and_drop(),
        ],
    );
}

/// Lets VXLAN devices send only to peers, and records which ones they use.
fn filter_devices(batch: &mut Batch, destination: &Field) {
    let destination = slice::from_ref(destination);
    let to_others = Rule::new().not_in_set(destination, PEERS_SET);
    let is_recorded = Rule::new().in_set(destination, USED_SET);

    // Probes do not count as use. Neither do multicast frames, which have the group bit set.
    let [_, probe_vni @ ..] = PROBE_VNI.get().to_be_bytes();
    let record_use = Rule::new()
        .differs(&VNI, probe_vni)
        .bits_equal(&INNER_DESTINATION, &[1], &[0])
        .add(destination, USED_SET);

    batch.add_chain(DEVICES_CHAIN);
    batch.add_rules(
        DEVICES_CHAIN,
        [to_others.count_and_drop(), is_recorded.accept(), record_use],
    );
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use nix::unistd::{Uid, setfsuid};
    use weave_linux::netlink::Netlink;
    use weave_linux::netns::NetNs;
    use weave_linux::packet::PacketSocket;
    use weave_linux::testing::{in_namespace, nft, reload_ruleset, sh};

    use super::*;
    use crate::tables::testing::{restored, serialise_tests};

    /// Gives this host the address 1 on an underlay, and returns a namespace with the hosts 2 to 4.
    fn underlay() -> NetNs {
        let others = NetNs::anonymous().unwrap();
        sh("ip link set lo up
            ip link add eth0 type veth peer name inside
            ip addr add 192.0.2.1/24 dev eth0
            ip addr add 2001:db8::1/64 dev eth0 nodad
            ip link set eth0 up");
        let mut netlink = Netlink::open(&NetNs::current().unwrap()).unwrap();
        netlink.move_link("inside", &others, "eth0").unwrap();

        let script = "for host in 2 3 4; do
              ip addr add 192.0.2.$host/24 dev eth0
              ip addr add 2001:db8::$host/64 dev eth0 nodad
            done
            ip link set eth0 up";
        others.run(|| sh(script)).unwrap();
        others
    }

    fn addresses(host: u8) -> [IpAddr; 2] {
        [format!("192.0.2.{host}"), format!("2001:db8::{host}")].map(|text| text.parse().unwrap())
    }

    fn allow_hosts(hosts: &[u8]) {
        allow(6784, &hosts.iter().copied().flat_map(addresses).collect()).unwrap();
    }

    /// Creates a VXLAN device, and returns a function that sends a frame with this first byte
    /// through it, from a socket of the host.
    fn device(vni: u32, to: IpAddr) -> impl Fn(u8) {
        let name = format!("vx{vni}");
        sh(&format!(
            "ip link add {name} up type vxlan id {vni} remote {to} dstport 6784"
        ));
        let host = NetNs::current().unwrap();
        let link = Netlink::open(&host).unwrap().link(&name).unwrap().unwrap();
        let socket = PacketSocket::open(&host).unwrap();
        move |first| socket.send(link.index, &[first; 60]).unwrap()
    }

    /// Returns whether `receiver` gets a datagram from `send`. Tries for longer if that is
    /// `expected`.
    fn receives(receiver: &UdpSocket, expected: bool, send: impl Fn()) -> bool {
        let timeout = Duration::from_millis(100);
        receiver.set_read_timeout(Some(timeout)).unwrap();
        (0..if expected { 600 } else { 2 }).any(|_| {
            send();
            receiver.recv(&mut [0]).is_ok()
        })
    }

    #[test]
    #[ignore = "needs root"]
    fn used_reports_recent_destinations_but_not_probes_or_broadcasts() {
        let _running = serialise_tests();
        in_namespace(|| {
            let _others = underlay();
            assert!(used().is_err());
            allow_hosts(&[2, 3, 4]);
            let [unicast, probes, broadcast] = [(5, 2), (PROBE_VNI.get(), 3), (6, 4)]
                .map(|(vni, host)| device(vni, addresses(host)[0]));

            // Retry, because on a busy machine the entry may expire before it is read.
            let in_use = BTreeSet::from([addresses(2)[0]]);
            let known = (0..100).any(|_| {
                probes(2);
                broadcast(0xff);
                unicast(2);
                used().unwrap() == in_use
            });
            assert!(known);
            while !used().unwrap().is_empty() {}
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn devices_send_only_to_peers() {
        let _running = serialise_tests();
        in_namespace(|| {
            let others = underlay();
            allow_hosts(&[2]);

            let mut vnis = 1..;
            for (host, is_peer) in [(2, true), (3, false)] {
                for to in addresses(host) {
                    let receiver = others.run(|| UdpSocket::bind((to, 6784)).unwrap()).unwrap();
                    let send = device(vnis.next().unwrap(), to);
                    assert_eq!(receives(&receiver, is_peer, || send(2)), is_peer, "{to}");
                }
            }

            // Recent use does not make a host a peer.
            let to = addresses(3)[0];
            nft(&[&format!(
                "add element ip weave-vxlan used {{ {to} timeout 1h }}"
            )]);
            let receiver = others.run(|| UdpSocket::bind((to, 6784)).unwrap()).unwrap();
            let send = device(vnis.next().unwrap(), to);
            assert!(!receives(&receiver, false, || send(2)));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn sockets_send_no_vxlan_and_users_nothing_to_peers() {
        let _running = serialise_tests();
        in_namespace(|| {
            let _others = underlay();
            allow_hosts(&[2]);
            let root = UdpSocket::bind("[::]:0").unwrap();
            let as_user = || {
                setfsuid(Uid::from_raw(65534));
                UdpSocket::bind("[::]:0").unwrap()
            };
            let user = NetNs::current().unwrap().run(as_user).unwrap();
            let sends = |socket: &UdpSocket, payload: &[u8], to: IpAddr| {
                socket.send_to(payload, (to, 6784)).is_ok()
            };

            for (peer, other) in addresses(2).into_iter().zip(addresses(3)) {
                for socket in [&user, &root] {
                    assert!(!sends(socket, b"", peer));
                    assert!(!sends(socket, &VXLAN_FLAGS, peer));
                    assert!(!sends(socket, &VXLAN_FLAGS, other));
                    assert!(sends(socket, b"else", other));
                }
                assert!(!sends(&user, b"else", peer));
                assert!(sends(&root, b"else", peer));
                assert!(user.send_to(b"", (peer, 6785)).is_ok());
            }

            reload_ruleset();
            assert!(!sends(&user, b"", addresses(2)[0]));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn containers_send_no_vxlan_to_any_port_of_a_peer() {
        let _running = serialise_tests();
        in_namespace(|| {
            let others = underlay();
            allow_hosts(&[2]);

            let container = NetNs::anonymous().unwrap();
            sh("ip link add docker0 up type veth peer name inside
                ip addr add 172.17.0.1/16 dev docker0
                echo 1 >/proc/sys/net/ipv4/ip_forward");
            let mut netlink = Netlink::open(&NetNs::current().unwrap()).unwrap();
            netlink.move_link("inside", &container, "eth0").unwrap();
            let script = "ip addr add 172.17.0.2/16 dev eth0
                ip link set eth0 up
                ip route add default via 172.17.0.1";
            container.run(|| sh(script)).unwrap();
            others
                .run(|| sh("ip route add default via 192.0.2.1"))
                .unwrap();
            let sender = container
                .run(|| UdpSocket::bind("0.0.0.0:0").unwrap())
                .unwrap();

            for (host, port, payload, expected) in [
                (2, 4789, *b"else", true),
                (3, 4789, VXLAN_FLAGS, true),
                (2, 4790, VXLAN_FLAGS, false),
                (2, 6784, *b"else", false),
            ] {
                let to = (addresses(host)[0], port);
                let receiver = others.run(|| UdpSocket::bind(to).unwrap()).unwrap();
                let send = || {
                    sender.send_to(&payload, to).unwrap();
                };
                assert_eq!(receives(&receiver, expected, send), expected, "{to:?}");
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn vxlan_is_routed_between_peers_but_never_masqueraded() {
        let _running = serialise_tests();
        in_namespace(|| {
            let others = underlay();
            let clients = NetNs::anonymous().unwrap();
            sh("ip link add vpn0 up type veth peer name inside
                ip addr add 100.64.0.1/24 dev vpn0
                echo 1 >/proc/sys/net/ipv4/ip_forward");
            let mut netlink = Netlink::open(&NetNs::current().unwrap()).unwrap();
            netlink.move_link("inside", &clients, "eth0").unwrap();
            let script = "ip addr add 100.64.0.2/24 dev eth0
                ip addr add 100.64.0.3/24 dev eth0
                ip link set eth0 up
                ip route add default via 100.64.0.1";
            clients.run(|| sh(script)).unwrap();
            others
                .run(|| sh("ip route add default via 192.0.2.1"))
                .unwrap();

            let [peer, client] = [2, 3].map(|host| IpAddr::from([100, 64, 0, host]));
            let [target, unknown] = [2, 3].map(|host| addresses(host)[0]);
            allow(6784, &BTreeSet::from([peer, target])).unwrap();
            let listen = |at: IpAddr| others.run(|| UdpSocket::bind((at, 6784)).unwrap()).unwrap();
            let expect = |from: IpAddr, to: IpAddr, payload: [u8; 4], expected: bool| {
                let sender = clients.run(|| UdpSocket::bind((from, 0)).unwrap()).unwrap();
                let send = || {
                    sender.send_to(&payload, (to, 6784)).unwrap();
                };
                assert_eq!(
                    receives(&listen(to), expected, send),
                    expected,
                    "{from} to {to}"
                );
            };
            expect(peer, target, VXLAN_FLAGS, true);

            nft(&["add table ip vpn
                add chain ip vpn out { type nat hook postrouting priority 200; }
                add rule ip vpn out masquerade"]);
            expect(client, unknown, VXLAN_FLAGS, false);
            expect(client, target, VXLAN_FLAGS, false);
            expect(client, target, *b"else", false);
            expect(peer, target, VXLAN_FLAGS, false);
            expect(client, unknown, *b"else", true);

            let send = device(1, target);
            assert!(receives(&listen(target), true, || send(2)));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn datagrams_from_this_host_and_broadcasts_are_dropped() {
        let _running = serialise_tests();
        in_namespace(|| {
            let others = underlay();
            // A peer advertises an address that this host has too.
            allow_hosts(&[1, 2]);
            let receiver = UdpSocket::bind("0.0.0.0:6784").unwrap();
            let arrives = |sender: &UdpSocket, to: &str, expected| {
                receives(&receiver, expected, || {
                    sender.send_to(b"", (to, 6784)).unwrap();
                })
            };

            let local = UdpSocket::bind("192.0.2.1:0").unwrap();
            assert!(!arrives(&local, "127.0.0.1", false));

            let peer = others
                .run(|| UdpSocket::bind("192.0.2.2:0").unwrap())
                .unwrap();
            peer.set_broadcast(true).unwrap();
            assert!(!arrives(&peer, "192.0.2.255", false));
            assert!(arrives(&peer, "192.0.2.1", true));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn resume_keeps_the_previous_allowlist_minus_untrusted_peers() {
        let _running = serialise_tests();
        in_namespace(|| {
            let resume = |is_allowed: fn(IpAddr) -> bool| resume(6784, BTreeSet::new(), is_allowed);
            assert_eq!(resume(|_| true).unwrap(), BTreeSet::new());
            let peers = ["192.0.2.1", "198.51.100.1", "2001:db8::1"];
            let peers = BTreeSet::from(peers.map(|peer| peer.parse().unwrap()));
            allow(6784, &peers).unwrap();
            tables::testing::forget();
            assert_eq!(resume(|_| true).unwrap(), peers);
            let trusted = BTreeSet::from(["2001:db8::1".parse().unwrap()]);
            assert_eq!(resume(|address| address.is_ipv6()).unwrap(), trusted);
            assert!(resume(|_| false).unwrap().is_empty());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn resume_falls_back_to_known_peers_without_the_original_filter() {
        let _running = serialise_tests();
        in_namespace(|| {
            let known = BTreeSet::from([[192, 0, 2, 1].into(), [192, 0, 2, 2].into()]);
            let is_allowed = |address| address != IpAddr::from([192, 0, 2, 2]);
            let left = BTreeSet::from([[192, 0, 2, 1].into()]);
            assert_eq!(resume(6784, known, is_allowed).unwrap(), left);
            assert_eq!(addresses_in(PEERS_SET).unwrap(), left);

            reload_ruleset();
            tables::testing::forget();
            let known = BTreeSet::from([[192, 0, 2, 3].into()]);
            assert_eq!(resume(6784, known.clone(), is_allowed).unwrap(), known);

            nft(&["add element ip weave-vxlan peers { 192.0.2.4 }"]);
            tables::testing::forget();
            assert_eq!(resume(6784, known.clone(), is_allowed).unwrap(), known);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn only_allowed_hosts_get_through() {
        let _running = serialise_tests();
        in_namespace(|| {
            let others = underlay();
            let expect = |host: u8, expected: bool| {
                for (from, to) in addresses(host).into_iter().zip(addresses(1)) {
                    let sender = others.run(|| UdpSocket::bind((from, 0)).unwrap()).unwrap();
                    let receiver = UdpSocket::bind((to, 6784)).unwrap();
                    receiver.connect(sender.local_addr().unwrap()).unwrap();
                    let send = || {
                        sender.send_to(b"x", (to, 6784)).unwrap();
                    };
                    assert_eq!(receives(&receiver, expected, send), expected, "{from}");
                }
            };

            expect(2, true);
            for (peer, other) in [(2, 3), (3, 2), (2, 3)] {
                allow_hosts(&[peer]);
                expect(peer, true);
                expect(other, false);
            }
            assert!(restored().is_empty());

            nft(&["flush ruleset"]);
            expect(3, true);
            assert_eq!(restored(), [VXLAN]);
            expect(2, true);
            expect(3, false);

            nft(&["flush ruleset"]);
            allow_hosts(&[4]);
            expect(4, true);
            expect(2, false);

            tables::remove().unwrap();
            expect(3, true);
        });
    }
}
