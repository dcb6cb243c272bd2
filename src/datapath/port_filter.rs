//! Keeps containers away from the ports by which hosts talk to each other, and from the host's loopback addresses.
//!
//! Who reaches these ports may try to become a peer, or to put frames into networks. So nothing that comes from a
//! container gets to them, neither on this host nor on others: on its way there this host gives it an address of its
//! own, and the others could not tell it from what the host itself sends.
//!
//! Containers are told from others by the port of the bridge by which a packet comes in, not by the bridge: the host's
//! card or a virtual machine may be on the same one. The rules are in tables of our own in the host's namespace, where
//! a drop is final, whatever the tables of others say.

use std::collections::BTreeSet;

use super::firewall::{self, PORTS, Rules};
use crate::datapath::tunnel::packet::frame::{TCP, UDP};
use crate::gather::Gather;
use crate::linux::interfaces::is_docker_bridge;
use crate::linux::nftables::{
    ChainKind, Element, Expr, Family, Hook, KeyType, NftError, PRIORITY_FILTER, PRIORITY_RAW,
    Verdict,
};

/// What the first interface that `weave expose` made on this host is called, as was Weave Net's bridge; those after it have a
/// number. Containers are at their other end.
pub const EXPOSED_INTERFACE: &str = "weave";

/// In the table for interfaces: those by which containers come.
const CONTAINERS: &str = "containers";

/// In the table for bridges: ports that are named like those of containers, and are none.
const OTHERS: &str = "others";

/// In the table for bridges: the chain that drops what does not stay among containers.
const OUTWARDS: &str = "outwards";

/// How Docker names a container's port of a bridge: this, and seven hexadecimal digits (moby,
/// `daemon/libnetwork/drivers/bridge/bridge.go`, `vethPrefix` and `vethLen`).
const PORT: &str = "veth";
const PORT_DIGITS: usize = 7;

/// The ports that are closed to containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// The port of the mesh (TCP) and of the tunnel (UDP).
    pub control: u16,
    /// The UDP port of VXLAN.
    pub vxlan: u16,
}

/// Closes the ports to all containers, in the namespace of the calling thread, whose interfaces have these names.
/// `by_port` says whether the kernel tells the ports of bridges apart. If not, the bridges that Docker named are closed
/// as a whole, and others are not.
///
/// # Errors
/// When the kernel refuses; what was in force before still is.
pub fn close(ports: Ports, interfaces: &BTreeSet<String>, by_port: bool) -> Result<(), NftError> {
    let mut rules = Rules::new(PORTS);
    ports.close_interfaces(&mut rules, interfaces, by_port);
    if by_port {
        ports.close_bridge_ports(&mut rules, interfaces);
    }
    firewall::set(rules)
}

impl Ports {
    /// Makes the table about interfaces whose packets all come from containers.
    fn close_interfaces(self, rules: &mut Rules, interfaces: &BTreeSet<String>, by_port: bool) {
        let is_exposed = |name: &str| {
            let number = name.strip_prefix(EXPOSED_INTERFACE);
            number.is_some_and(|number| number.is_empty() || number.starts_with('-'))
        };
        let is_of_containers = |name: &str| is_exposed(name) || !by_port && is_docker_bridge(name);
        begin(
            rules,
            Family::Inet,
            CONTAINERS,
            interfaces,
            is_of_containers,
        );
        let from_containers = [Expr::InputInterface, is_in(CONTAINERS)];
        // Containers may use the same ports among themselves.
        let to_others = [Expr::OutputInterface, is_not_in(CONTAINERS)];
        let drop = [Expr::Counter, Expr::Verdict(Verdict::Drop)];
        let mut rule = |chain, steps: &[&[Expr]]| {
            rules.batch.add_rule(chain, &steps.concat());
        };
        rule("prerouting", &[&from_containers, &to_loopback(), &drop]);
        for port in self.steps() {
            rule("input", &[&port, &from_containers, &drop]);
            rule("forward", &[&port, &from_containers, &to_others, &drop]);
        }
    }

    /// Makes the table about containers' ports of bridges. On the hook `input` is what a bridge hands to the host, for
    /// itself or to be routed.
    fn close_bridge_ports(self, rules: &mut Rules, interfaces: &BTreeSet<String>) {
        let is_other = |name: &str| name.starts_with(PORT) && !is_containers_port(name);
        begin(rules, Family::Bridge, OTHERS, interfaces, is_other);
        let is_of_container = |interface: Expr| {
            let begins = Expr::Equals(PORT.as_bytes().to_vec());
            [interface.clone(), begins, interface, is_not_in(OTHERS)]
        };
        let from_container = is_of_container(Expr::InputInterface);
        let to_container = is_of_container(Expr::OutputInterface);
        let drop = [Expr::Counter, Expr::Verdict(Verdict::Drop)];
        rules.batch.add_chain(OUTWARDS);
        let mut rule = |chain, steps: &[&[Expr]]| {
            rules.batch.add_rule(chain, &steps.concat());
        };
        rule("prerouting", &[&to_loopback(), &from_container, &drop]);
        // Containers may use the same ports among themselves.
        rule(
            OUTWARDS,
            &[&to_container, &[Expr::Verdict(Verdict::Return)]],
        );
        rule(OUTWARDS, &[&drop]);
        let judge = [Expr::Verdict(Verdict::Jump(OUTWARDS.to_owned()))];
        for port in self.steps() {
            for chain in ["input", "forward"] {
                rule(chain, &[&port, &from_container, &judge]);
            }
        }
    }

    /// For each closed port the steps that only packets to it pass.
    fn steps(self) -> [[Expr; 4]; 3] {
        let ports = [(TCP, self.control), (UDP, self.control), (UDP, self.vxlan)];
        ports.map(|(protocol, port)| Expr::to_port(protocol, port))
    }
}

/// Makes a table anew with a set of those interfaces that are meant, and the chains that packets come to.
fn begin(
    rules: &mut Rules,
    family: Family,
    set: &'static str,
    interfaces: &BTreeSet<String>,
    is_meant: impl Fn(&str) -> bool,
) {
    rules.begin(family);
    let meant = interfaces.iter().filter(|name| is_meant(name));
    let meant = meant.map(|name| Element::interface(name)).gather();
    rules.add_set(set, KeyType::Interface, meant);
    for (chain, hook, priority) in [
        // Before translation: answers to what the host sends from 127.0.0.1 to a published port are translated back to
        // this address.
        ("prerouting", Hook::Prerouting, PRIORITY_RAW),
        ("input", Hook::Input, PRIORITY_FILTER),
        ("forward", Hook::Forward, PRIORITY_FILTER),
    ] {
        let batch = &mut rules.batch;
        batch.add_base_chain(chain, ChainKind::Filter, hook, priority);
    }
}

/// The steps that only packets to 127.0.0.0/8 pass. The kernel drops them by itself, but not where Docker has
/// `--userland-proxy=false`, which sets `route_localnet`.
fn to_loopback() -> [Expr; 4] {
    [
        Expr::EtherType,
        Expr::Equals(vec![8, 0]),
        Expr::NetworkHeader {
            offset: 16,
            length: 1,
        },
        Expr::Equals(vec![127]),
    ]
}

fn is_in(set: &str) -> Expr {
    Expr::InSet {
        set: set.to_owned(),
        inverted: false,
    }
}

fn is_not_in(set: &str) -> Expr {
    Expr::InSet {
        set: set.to_owned(),
        inverted: true,
    }
}

/// Whether Docker gives a container's port of a bridge this name. Other programs make ports for virtual machines and
/// hosts, whose names begin in the same way: `veth100i0`.
fn is_containers_port(name: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    name.strip_prefix(PORT)
        .is_some_and(|digits| digits.len() == PORT_DIGITS && digits.bytes().all(is_digit))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use super::*;
    use crate::datapath::firewall::tests::{one_by_one, restored};
    use crate::linux::interfaces;
    use crate::linux::netlink::Netlink;
    use crate::linux::netns::NetNs;
    use crate::linux::netns::tests::in_namespace;
    use crate::linux::sysctl;

    const MESH: Ports = Ports {
        control: 6783,
        vxlan: 6784,
    };

    /// A machine on a bridge of this host, or the host itself, which listens on some ports.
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

        /// Plugs a new machine into the bridge `docker0`, by a port of this name.
        fn plug(port: &str, address: &'static str) -> Self {
            let namespace = NetNs::anonymous().unwrap();
            ip(&format!("link add {port} type veth peer name inside"));
            ip(&format!("link set {port} master docker0 up"));
            let mut here = Netlink::open(&NetNs::current().unwrap()).unwrap();
            here.move_link("inside", &namespace, "eth0").unwrap();
            let mut there = Netlink::open(&namespace).unwrap();
            let net = format!("{address}/24").parse().unwrap();
            there.bring_up("eth0", net, &[]).unwrap();
            Self::listen(address, namespace)
        }

        fn connects(&self, address: &str, port: u16, time_limit: Duration) -> bool {
            let to = format!("{address}:{port}").parse().unwrap();
            let connect = || TcpStream::connect_timeout(&to, time_limit).is_ok();
            self.namespace.run(connect).unwrap()
        }

        /// Expects that this machine reaches the closed ports of another one, or that it does not. It reaches others in
        /// any case.
        fn expect(&self, to: &Self, reaches: bool) {
            let what = format!("{} to {}", self.address, to.address);
            let time_limit = match reaches {
                true => Duration::from_secs(20),
                false => Duration::from_millis(150),
            };
            let connects = self.connects(to.address, 6785, Duration::from_secs(20));
            assert!(connects, "{what}, another port");
            let connects = self.connects(to.address, 6783, time_limit);
            assert_eq!(connects, reaches, "{what}, TCP");
            let send = || {
                let sender = UdpSocket::bind("0.0.0.0:0").unwrap();
                sender.send_to(b"x", (to.address, 6784)).unwrap();
            };
            self.namespace.run(send).unwrap();
            to.udp.set_read_timeout(Some(time_limit)).unwrap();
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
        let mut nft = Command::new("nft");
        let mut nft = nft.args(["-f", "-"]).stdin(Stdio::piped()).spawn().unwrap();
        nft.stdin
            .take()
            .unwrap()
            .write_all(rules.as_bytes())
            .unwrap();
        assert!(nft.wait().unwrap().success(), "{rules}");
    }

    /// Makes this namespace a host with a bridge.
    fn host() -> Machine {
        for arguments in [
            "link set lo up",
            "link add docker0 type bridge",
            "addr add 10.9.0.1/24 dev docker0",
            "link set docker0 up",
        ] {
            ip(arguments);
        }
        Machine::listen("10.9.0.1", NetNs::current().unwrap())
    }

    #[test]
    fn containers_do_not_reach_what_listens_on_the_hosts_loopback_addresses() {
        let _running = one_by_one();
        in_namespace(|| {
            let host = host();
            let container = Machine::plug("veth0123abc", "10.9.0.4");
            // As where Docker has no proxies for published ports.
            let both = [("docker0", &host), ("eth0", &container)];
            for (interface, Machine { namespace, .. }) in both {
                let setting = format!("net/ipv4/conf/{interface}/route_localnet");
                sysctl::set(namespace, &[setting], "1").unwrap();
            }
            let way = || ip("route add 127.0.0.0/8 via 10.9.0.1");
            container.namespace.run(way).unwrap();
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
            close(MESH, &interfaces::names(), true).unwrap();
            assert!(!container.connects("127.0.0.1", 6785, Duration::from_millis(150)));
            assert!(host.connects("127.0.0.1", 8080, long));
        });
    }

    #[test]
    fn containers_are_kept_out_and_others_on_their_bridge_are_not() {
        let _running = one_by_one();
        in_namespace(|| {
            let host = host();
            // The host's card and a virtual host are on the same bridge as two containers.
            let peer = Machine::plug("eth0", "10.9.0.2");
            let guest = Machine::plug("veth100i0", "10.9.0.3");
            let container = Machine::plug("veth0123abc", "10.9.0.4");
            let second = Machine::plug("vethfedcba9", "10.9.0.5");
            let all_may = || {
                for (from, to) in [(&peer, &host), (&host, &peer), (&guest, &host)] {
                    from.expect(to, true);
                }
                guest.expect(&peer, true);
                container.expect(&second, true);
            };
            container.expect(&host, true);

            let close_now = || close(MESH, &interfaces::names(), true).unwrap();
            close_now();
            for _ in 0..2 {
                all_may();
                for to in [&host, &peer, &guest] {
                    container.expect(to, false);
                }
                close_now();
                assert!(restored().is_empty());
                // What is listed can be saved and loaded.
                nft(&run("nft", &["list", "ruleset"]));
                nft("flush ruleset");
                container.expect(&host, true);
                assert_eq!(restored(), [PORTS]);
            }
            firewall::remove().unwrap();
            assert_eq!(run("nft", &["list", "ruleset"]), "");

            // Without rules for bridges those of Docker are closed as a whole.
            close(MESH, &interfaces::names(), false).unwrap();
            container.expect(&host, false);
            firewall::remove().unwrap();
        });
    }

    #[test]
    fn only_names_as_docker_makes_them_are_of_containers() {
        for name in ["veth0123abc", "vethfedcba9"] {
            assert!(is_containers_port(name), "{name}");
        }
        // Of Proxmox, LXC, Incus and people.
        for name in [
            "veth100i0",
            "veth10000i0",
            "vethQx3ab1",
            "veth1a2b3c4d",
            "veth-router",
            "eth0",
        ] {
            assert!(!is_containers_port(name), "{name}");
        }
    }
}
