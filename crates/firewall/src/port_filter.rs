//! Blocks container access to the mesh, tunnel and VXLAN ports, and to the host's loopback
//! addresses.
//!
//! Anyone who can reach these ports can try to join the mesh or inject frames. Container traffic to
//! them is therefore dropped whether it is addressed to this host or to another. Outgoing traffic
//! is masqueraded, so a remote host could not distinguish it from this host's own.
//!
//! Containers are identified by their ingress bridge port rather than by the bridge, because the
//! host's NIC or a virtual machine may share the bridge. The rules live in dedicated nftables
//! tables in the host namespace, where a drop is final regardless of any other table's verdict.
//!
//! A hook on the frames that bridges forward costs all of their traffic several per cent. There is
//! one only if some bridge is *shared*, which means that it has a port that is not a container's, or
//! passes frames to another device, such as a VLAN.

use std::collections::BTreeSet;
use std::{io, slice};

use weave_linux::interfaces::{self, OWN_VETH, UPLINK_BRIDGE, is_docker_bridge};
use weave_linux::ip_version::IpVersion;
use weave_linux::link_cache::{CachedLink, Links};
use weave_linux::nftables::packet::{TCP, UDP};
use weave_linux::nftables::{
    ChainKind, Element, Family, Field, Hook, KeyType, NftError, PRIORITY_FILTER, PRIORITY_RAW, Rule,
};

use super::ingress::is_own;
use super::tables::{self, PORTS, Rules};

/// Set in the `inet` table: interfaces that receive only container traffic.
const CONTAINERS_SET: &str = "containers";

/// Set in the `bridge` table: ports that have the `veth` prefix but do not belong to a container.
const OTHERS_SET: &str = "others";

/// Chain in the `bridge` table for frames from a container to anything but another container.
const OUTWARDS_CHAIN: &str = "outwards";

/// Docker names a container's bridge port with this prefix and seven hexadecimal digits (moby,
/// `daemon/libnetwork/drivers/bridge/bridge.go`, `vethPrefix` and `vethLen`).
const VETH_PREFIX: &str = "veth";
const VETH_DIGITS: usize = 7;

/// The ports that are closed to containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MeshPorts {
    /// Port used by the mesh (TCP) and the tunnel (UDP).
    pub control: u16,
    /// VXLAN UDP port.
    pub vxlan: u16,
}

/// The facts about a host's interfaces on which the rules depend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Interfaces {
    /// The names of all interfaces, except for the bridge ports of Docker's containers.
    pub names: BTreeSet<String>,
    has_shared_bridge: bool,
}

impl Interfaces {
    /// Reads those of the calling thread's network namespace.
    pub(crate) fn list() -> io::Result<Self> {
        interfaces::with_links(Self::of)
    }

    fn of(links: &Links) -> Self {
        let mut interfaces = Self::default();
        for link in links.values().filter(|link| !is_container_port(&link.name)) {
            interfaces.names.insert(link.name.clone());

            let is_bridge =
                |link: &CachedLink| link.kind == "bridge" && !link.name.starts_with(UPLINK_BRIDGE);
            let mut related = link.master.iter().chain(&link.lower);
            interfaces.has_shared_bridge |= (is_bridge(link) && link.master.is_some())
                || related.any(|index| links.get(index).is_some_and(is_bridge));
        }
        interfaces
    }
}

/// Blocks container access to `ports`.
///
/// The rules are installed in the calling thread's network namespace, which has these `interfaces`.
/// Set `by_port` if the kernel can filter on bridge ports. Otherwise, bridges with Docker's default
/// names are blocked entirely, and other bridges are not filtered.
///
/// # Errors
/// Fails if the kernel rejects the rules. The previous rules then remain in effect.
pub(crate) fn close(
    ports: MeshPorts,
    interfaces: &Interfaces,
    by_port: bool,
) -> Result<(), NftError> {
    let mut rules = Rules::new(PORTS);
    ports.close_interfaces(&mut rules, &interfaces.names, by_port);
    if by_port {
        ports.close_bridge_ports(&mut rules, interfaces);
    }
    tables::set(rules)
}

impl MeshPorts {
    /// Builds the `inet` table, which guards the loopback addresses, and filters the interfaces that
    /// receive only container traffic.
    fn close_interfaces(self, rules: &mut Rules, interfaces: &BTreeSet<String>, by_port: bool) {
        // Run before NAT. When the host connects from 127.0.0.1 to a published port, the replies
        // are translated back to that address and must not be dropped.
        rules.begin(Family::Inet);
        add_filter_chain(rules, "prerouting", Hook::Prerouting, PRIORITY_RAW);
        let from_bridge = to_loopback().named(&Field::INPUT_KIND, "bridge");
        rules
            .batch
            .add_rule("prerouting", &from_bridge.count_and_drop());

        // Even with an empty set, the other hooks would slow down all of the host's traffic, short
        // requests by about 1%.
        let carries_containers = |name: &str| is_own(name) || (!by_port && is_docker_bridge(name));
        let containers = select(interfaces, carries_containers);
        if containers.is_empty() {
            return;
        }
        add_filter_chain(rules, "input", Hook::Input, PRIORITY_FILTER);
        add_filter_chain(rules, "forward", Hook::Forward, PRIORITY_FILTER);
        rules.add_set(CONTAINERS_SET, KeyType::Interface, containers);
        let batch = &mut rules.batch;

        let from_containers = Rule::new().in_set(&[Field::INPUT_INTERFACE], CONTAINERS_SET);
        let loopback = to_loopback().and(&from_containers);
        batch.add_rule("prerouting", &loopback.count_and_drop());

        for to_port in self.matches() {
            let closed = to_port.and(&from_containers);
            batch.add_rule("input", &closed.clone().count_and_drop());

            // Containers may still use these port numbers with each other.
            let outwards = closed.not_in_set(&[Field::OUTPUT_INTERFACE], CONTAINERS_SET);
            batch.add_rule("forward", &outwards.count_and_drop());
        }
    }

    /// Builds the `bridge` table, which filters container bridge ports. In this family, the `input`
    /// hook sees both packets for the host and packets that the host will route.
    fn close_bridge_ports(self, rules: &mut Rules, interfaces: &Interfaces) {
        let is_other = |name: &str| name.starts_with(VETH_PREFIX) && !name.starts_with(OWN_VETH);
        let others = select(&interfaces.names, is_other);
        let from_container = container_port(&Field::INPUT_INTERFACE, &others);
        let to_container = container_port(&Field::OUTPUT_INTERFACE, &others);
        rules.begin(Family::Bridge);
        rules.add_set(OTHERS_SET, KeyType::Interface, others);

        // A frame can refer to memory that its sender still writes to, so copy what the rules read.
        // The kernel locates the ports anew in each base chain, so an earlier one copies the IP
        // header. Most frames need no copy, and finding that out is faster than checking the sender.
        let (earlier, hook) = if interfaces.has_shared_bridge {
            ("prerouting", Hook::Prerouting)
        } else {
            ("headers", Hook::Input)
        };
        add_filter_chain(rules, earlier, hook, PRIORITY_RAW);
        for version in IpVersion::BOTH {
            let copy = version.packets().store_back(&version.destination());
            rules.batch.add_rule(earlier, &copy);
        }

        // A disguised frame may be for any port.
        let batch = &mut rules.batch;
        let copy_ports = Rule::new().store_back(&Field::DESTINATION_PORT);
        let disguises = [libc::ETH_P_8021Q, libc::ETH_P_8021AD].map(disguised);
        batch.add_chain(OUTWARDS_CHAIN);
        batch.add_rule(OUTWARDS_CHAIN, &copy_ports);
        for suspect in self.matches().into_iter().chain(disguises) {
            batch.add_rule(OUTWARDS_CHAIN, &suspect.count_and_drop());
        }

        let outwards = from_container.clone().goto(OUTWARDS_CHAIN);
        add_filter_chain(rules, "input", Hook::Input, PRIORITY_FILTER);
        rules.batch.add_rule("input", &outwards);

        if interfaces.has_shared_bridge {
            // The other machines on the bridge have loopback addresses too.
            let loopback = to_loopback().and(&from_container);
            rules.batch.add_rule(earlier, &loopback.count_and_drop());

            // Containers may still use these port numbers with each other.
            add_filter_chain(rules, "forward", Hook::Forward, PRIORITY_FILTER);
            rules
                .batch
                .add_rules("forward", [to_container.accept(), outwards]);
        }
    }

    /// Returns a match for each closed port.
    fn matches(self) -> [Rule; 3] {
        let ports = [(TCP, self.control), (UDP, self.control), (UDP, self.vxlan)];
        ports.map(|(protocol, port)| Rule::new().destination_port(protocol, port))
    }
}

/// Returns the interfaces that satisfy `include`, as the elements of a set.
fn select(interfaces: &BTreeSet<String>, include: impl Fn(&str) -> bool) -> BTreeSet<Element> {
    let selected = interfaces.iter().filter(|name| include(name));
    selected.map(|name| Element::interface(name)).collect()
}

fn add_filter_chain(rules: &mut Rules, chain: &str, hook: Hook, priority: i32) {
    rules
        .batch
        .add_base_chain(chain, ChainKind::Filter, hook, priority);
}

/// Matches packets to 127.0.0.0/8. The kernel normally drops these, but Docker's
/// `--userland-proxy=false` disables that by setting `route_localnet`.
fn to_loopback() -> Rule {
    let first_destination_byte = Field::network(16, KeyType::Integer(1));
    Rule::new()
        .ether_type(libc::ETH_P_IP)
        .equals(&first_destination_byte, [127_u8])
}

/// Matches a second VLAN tag of this type with the ID 0. Rules see through only one tag, whereas a
/// host ignores any number of these.
fn disguised(tag: i32) -> Rule {
    let tag_control = Field::network(0, KeyType::Integer(2));

    // In the opposite order, `nft list` crashes.
    Rule::new()
        .bits_equal(&tag_control, &[0x0f, 0xff], &[0, 0])
        .ether_type(tag)
}

/// Matches if `interface` is a container's bridge port. The set lists the exceptions, `others`, so
/// that a new container is filtered from its first packet.
fn container_port(interface: &Field, others: &BTreeSet<Element>) -> Rule {
    let has_prefix = Rule::new()
        .name_starts_with(interface, VETH_PREFIX)
        .name_lacks_prefix(interface, OWN_VETH);

    // Most hosts have no exceptions, and the lookup would take longer than the rest of the rule.
    if others.is_empty() {
        return has_prefix;
    }
    has_prefix.not_in_set(slice::from_ref(interface), OTHERS_SET)
}

/// Returns `true` if `name` follows Docker's naming scheme for container bridge ports. Other
/// programs use the same prefix for virtual machines and hosts, as in `veth100i0`.
fn is_container_port(name: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    name.strip_prefix(VETH_PREFIX)
        .is_some_and(|digits| digits.len() == VETH_DIGITS && digits.bytes().all(is_digit))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use weave_linux::interfaces::EXPOSED_INTERFACE;
    use weave_linux::netlink::Netlink;
    use weave_linux::netns::NetNs;
    use weave_linux::packet::PacketSocket;
    use weave_linux::sysctl;
    use weave_linux::testing::{eventually, in_namespace, reload_ruleset, sh};

    use super::*;
    use crate::tables::testing::{restored, serialise_tests};

    const MESH: MeshPorts = MeshPorts {
        control: 6783,
        vxlan: 6784,
    };

    /// The host, or a machine attached to its bridge, listening on the test ports.
    struct Machine {
        address: &'static str,
        namespace: NetNs,
        _tcp: [TcpListener; 2],
        udp: UdpSocket,
    }

    impl Machine {
        fn listen(address: &'static str, namespace: NetNs) -> Self {
            let sockets = || {
                let tcp = [6783, 6785].map(|port| TcpListener::bind(("0.0.0.0", port)).unwrap());
                (tcp, UdpSocket::bind("0.0.0.0:6784").unwrap())
            };
            let (tcp, udp) = namespace.run(sockets).unwrap();
            Self {
                address,
                namespace,
                _tcp: tcp,
                udp,
            }
        }

        /// Attaches a new machine to `docker0` through a bridge port named `port`.
        fn plug(port: &str, address: &'static str) -> Self {
            let namespace = NetNs::anonymous().unwrap();
            ip(&format!("link add {port} type veth peer name inside"));
            ip(&format!("link set {port} master docker0 up"));
            let mut here = Netlink::open(&NetNs::current().unwrap()).unwrap();
            here.move_link("inside", &namespace, "eth0").unwrap();
            let mut there = Netlink::open(&namespace).unwrap();
            let net = format!("{address}/24").parse().unwrap();
            there.bring_up("eth0", net, &[]).unwrap();

            // The bridge notices the port's carrier asynchronously, and then its own.
            eventually(|| sh(&format!("ip -d link show {port}")).contains("state forwarding"));
            eventually(|| !sh("ip link show docker0").contains("NO-CARRIER"));
            Self::listen(address, namespace)
        }

        fn connects(&self, address: &str, port: u16, timeout: Duration) -> bool {
            let to = format!("{address}:{port}").parse().unwrap();
            let connect = || TcpStream::connect_timeout(&to, timeout).is_ok();
            self.namespace.run(connect).unwrap()
        }

        /// Asserts whether this machine can reach the closed ports of `to`. An unrelated port must
        /// be reachable either way.
        fn expect(&self, to: &Self, reaches: bool) {
            let what = format!("{} to {}", self.address, to.address);
            let timeout = if reaches {
                Duration::from_secs(20)
            } else {
                Duration::from_millis(150)
            };
            let connects = self.connects(to.address, 6785, Duration::from_secs(20));
            assert!(connects, "{what}, another port");
            let connects = self.connects(to.address, 6783, timeout);
            assert_eq!(connects, reaches, "{what}, TCP");
            let send = || {
                let sender = UdpSocket::bind("0.0.0.0:0").unwrap();
                sender.send_to(b"x", (to.address, 6784)).unwrap();
            };
            self.namespace.run(send).unwrap();
            to.udp.set_read_timeout(Some(timeout)).unwrap();
            assert_eq!(to.udp.recv(&mut [0]).is_ok(), reaches, "{what}, UDP");
        }
    }

    fn run(program: &str, arguments: &[&str]) -> String {
        let output = Command::new(program).args(arguments).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{program} {arguments:?}: {error}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn ip(arguments: &str) {
        run("ip", &arguments.split(' ').collect::<Vec<_>>());
    }

    fn nft(rules: &str) {
        let mut nft = Command::new("nft")
            .args(["-f", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        nft.stdin
            .take()
            .unwrap()
            .write_all(rules.as_bytes())
            .unwrap();
        assert!(nft.wait().unwrap().success(), "{rules}");
    }

    /// Sets up the current namespace as a host with a `docker0` bridge.
    fn host() -> Machine {
        for arguments in [
            "link set lo up",
            // By default, the address would change as ports come and go.
            "link add docker0 address 02:00:00:00:00:01 type bridge",
            "addr add 10.9.0.1/24 dev docker0",
            "link set docker0 up",
        ] {
            ip(arguments);
        }
        Machine::listen("10.9.0.1", NetNs::current().unwrap())
    }

    #[test]
    #[ignore = "needs root"]
    fn containers_cannot_reach_host_loopback_addresses() {
        let _running = serialise_tests();
        in_namespace(|| {
            let host = host();
            let container = Machine::plug("veth0123abc", "10.9.0.4");
            // Mimic Docker with `--userland-proxy=false`.
            let both = [("docker0", &host), ("eth0", &container)];
            for (interface, Machine { namespace, .. }) in both {
                let setting = format!("net/ipv4/conf/{interface}/route_localnet");
                sysctl::set(namespace, &[setting], "1").unwrap();
            }
            let add_route = || ip("route add 127.0.0.0/8 via 10.9.0.1");
            container.namespace.run(add_route).unwrap();
            nft("table ip nat {
                    chain output {
                        type nat hook output priority -100
                        ip daddr 127.0.0.1 tcp dport 8080 dnat to 10.9.0.4:6785
                    }
                    chain postrouting {
                        type nat hook postrouting priority 100
                        ip saddr 127.0.0.0/8 oifname docker0 masquerade
                    }
                }");
            let long = Duration::from_secs(20);
            assert!(container.connects("127.0.0.1", 6785, long));
            close(MESH, &Interfaces::list().unwrap(), true).unwrap();
            assert!(!container.connects("127.0.0.1", 6785, Duration::from_millis(150)));
            assert!(host.connects("127.0.0.1", 8080, long));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn blocks_containers_but_not_other_machines_on_their_bridge() {
        let _running = serialise_tests();
        in_namespace(|| {
            let host = host();
            // The host's NIC and a virtual machine share the bridge with two containers.
            let peer = Machine::plug("eth0", "10.9.0.2");
            let guest = Machine::plug("veth100i0", "10.9.0.3");
            let container = Machine::plug("veth0123abc", "10.9.0.4");
            let second = Machine::plug("vethfedcba9", "10.9.0.5");
            let assert_allowed_traffic = || {
                for (from, to) in [(&peer, &host), (&host, &peer), (&guest, &host)] {
                    from.expect(to, true);
                }
                guest.expect(&peer, true);
                container.expect(&second, true);
            };
            container.expect(&host, true);

            let close_now = || close(MESH, &Interfaces::list().unwrap(), true).unwrap();
            close_now();
            for _ in 0..2 {
                assert_allowed_traffic();
                for to in [&host, &peer, &guest] {
                    container.expect(to, false);
                }
                close_now();
                assert!(restored().is_empty());
                reload_ruleset();
                assert_eq!(restored(), [PORTS]);
                nft("flush ruleset");
                container.expect(&host, true);
                assert_eq!(restored(), [PORTS]);
            }
            tables::remove().unwrap();
            assert_eq!(run("nft", &["list", "ruleset"]), "");

            // Without bridge port filtering, Docker's bridges are blocked entirely.
            close(MESH, &Interfaces::list().unwrap(), false).unwrap();
            container.expect(&host, false);
            tables::remove().unwrap();
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn rules_follow_the_first_and_last_interface_that_needs_them() {
        let _running = serialise_tests();
        in_namespace(|| {
            let host = host();
            let peer = Machine::plug("eth0", "10.9.0.2");
            let container = Machine::plug("veth0123abc", "10.9.0.4");
            let second = Machine::plug("vethfedcba9", "10.9.0.5");
            let close_now = || close(MESH, &Interfaces::list().unwrap(), true).unwrap();
            let assert_plain_host = || {
                close_now();
                let ruleset = run("nft", &["list ruleset"]);
                assert!(!ruleset.contains("@others") && !ruleset.contains("@containers"));
                container.expect(&second, true);
                container.expect(&peer, false);
                container.expect(&host, false);
                peer.expect(&host, true);
            };
            assert_plain_host();

            let guest = Machine::plug("veth100i0", "10.9.0.3");
            let exposed = Machine::plug(EXPOSED_INTERFACE, "10.8.0.2");
            ip("link set vethweave nomaster");
            ip("addr add 10.8.0.1/24 dev vethweave");
            let add_route = || ip("route add default via 10.8.0.1");
            exposed.namespace.run(add_route).unwrap();
            close_now();
            guest.expect(&host, true);
            container.expect(&guest, false);
            exposed.expect(&host, false);

            ip("link del vethweave");
            ip("link del veth100i0");
            assert_plain_host();
            assert!(restored().is_empty());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn forwarded_frames_pass_a_hook_only_while_a_bridge_is_shared() {
        let _running = serialise_tests();
        in_namespace(|| {
            let host = host();
            let container = Machine::plug("veth0123abc", "10.9.0.4");
            let second = Machine::plug("vethfedcba9", "10.9.0.5");
            let has_hooks = || {
                close(MESH, &Interfaces::list().unwrap(), true).unwrap();
                container.expect(&second, true);
                container.expect(&host, false);

                let table = run("nft", &["list table bridge weave-ports"]);
                table.contains("hook prerouting") || table.contains("hook forward")
            };
            assert!(!has_hooks());

            let peer = Machine::plug("eth0", "10.9.0.2");
            assert!(has_hooks());
            container.expect(&peer, false);

            ip("link set eth0 nomaster");
            assert!(!has_hooks());

            ip("link add upper link docker0 type macvlan");
            assert!(has_hooks());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn priority_tags_do_not_hide_the_port() {
        let _running = serialise_tests();
        in_namespace(|| {
            let host = host();
            let container = Machine::plug("veth0123abc", "10.9.0.4");
            let mut netlink = Netlink::open(&container.namespace).unwrap();
            let eth0 = netlink.link("eth0").unwrap().unwrap().index;
            let socket = PacketSocket::open(&container.namespace).unwrap();

            // An empty datagram from 10.9.0.4 to 10.9.0.1:6784.
            let ip = [
                0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0x66, 0xbb, 10, 9, 0, 4, 10, 9, 0, 1,
            ];
            let udp = [0x1a, 0x80, 0x1a, 0x80, 0, 8, 0, 0];
            let arrives = |tags: usize, attempts: usize| {
                let tags = [0x81, 0, 0, 0].repeat(tags);
                let frame = [&[0xff; 6][..], &[2; 6], &tags, &[8, 0], &ip, &udp].concat();
                let timeout = Duration::from_millis(150);
                host.udp.set_read_timeout(Some(timeout)).unwrap();
                (0..attempts).any(|_| {
                    socket.send(eth0, &frame).unwrap();
                    host.udp.recv(&mut [0]).is_ok()
                })
            };

            close(MESH, &Interfaces::list().unwrap(), true).unwrap();
            container.expect(&host, false);
            for tags in 0..4 {
                assert!(!arrives(tags, 1), "{tags} tags");
            }
            tables::remove().unwrap();
            assert!(arrives(2, 400));
        });
    }

    #[test]
    fn only_docker_style_names_are_container_ports() {
        for name in ["veth0123abc", "vethfedcba9"] {
            assert!(is_container_port(name), "{name}");
        }
        // Names used by Proxmox, LXC and Incus, and names chosen by hand.
        for name in [
            "veth100i0",
            "veth10000i0",
            "vethQx3ab1",
            "veth1a2b3c4d",
            "veth-router",
            "eth0",
        ] {
            assert!(!is_container_port(name), "{name}");
        }
    }
}
