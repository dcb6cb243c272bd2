//! Tests of the rule on single hosts, some of them generated. `tests/mesh_sim/addresses.rs` simulates
//! whole meshes.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

/// A model of a host's interfaces and routing table.
#[derive(Debug, Clone, Default, PartialEq)]
struct Kernel {
    addresses: Vec<(&'static str, IpNet)>,
    /// Among routes with the same prefix length, the first wins.
    routes: Vec<(IpNet, Vec<&'static str>)>,
}

impl Kernel {
    fn add_address(&mut self, interface: &'static str, address: IpNet) {
        self.addresses.push((interface, address));
        self.routes.push((address.trunc(), vec![interface]));
    }

    fn delete(&mut self, interface: &str) {
        self.addresses.retain(|(name, _)| *name != interface);
        for (_, hops) in &mut self.routes {
            hops.retain(|name| *name != interface);
        }
        self.routes.retain(|(_, hops)| !hops.is_empty());
    }

    fn route(&self, to: IpAddr) -> Option<Route> {
        let matching = self.routes.iter().filter(|(net, _)| net.contains(&to));
        let (_, hops) = matching.min_by_key(|(net, _)| 128 - net.prefix_len())?;

        // Like the kernel, this takes the source from another interface if it must.
        let own = self.addresses.iter();
        let own = own.filter(|(_, net)| net.addr().is_ipv4() == to.is_ipv4());
        let (_, source) = own.min_by_key(|(name, _)| *name != hops[0])?;
        Some(Route {
            source: source.addr(),
            interfaces: hops.iter().map(ToString::to_string).collect(),
        })
    }

    fn host(&self) -> Host {
        let mut host = Host::default();
        for &(name, address) in &self.addresses {
            if name == "lo" {
                host.internal.insert(address.addr());
                continue;
            }
            let interface = host.interfaces.entry(name.to_owned()).or_default();
            interface.addresses.push(address);
            interface.is_vpn = name.starts_with("wg");
        }
        host.default_sources
            .extend(self.route(ip("192.0.2.1")).map(|route| route.source));
        host
    }
}

struct Fixture {
    chooser: AddressChooser,
    kernel: Kernel,
    targets: Vec<TargetStatus>,
    /// The addresses at which the peer has been before.
    former: Vec<SocketAddr>,
}

impl Fixture {
    /// Creates a host with a LAN that has the default route, a private network and a VPN.
    fn typical(trusted: &[&str], targets: &[&str]) -> Self {
        let mut kernel = Kernel::default();
        kernel.add_address("eth0", net("192.168.1.1/24"));
        kernel.add_address("eth1", net("10.0.0.1/16"));
        kernel.add_address("wg0", net("100.64.0.1/24"));
        kernel.routes.push((net("0.0.0.0/0"), vec!["eth0"]));

        let target = |text: &&str| TargetStatus {
            target: (*text).to_owned(),
            source: "settings".to_owned(),
            addresses: vec![SocketAddr::new(ip(text), 6783)],
            error: None,
        };
        Self {
            chooser: AddressChooser {
                trusted: trusted.iter().copied().map(net).collect(),
                ..AddressChooser::default()
            },
            kernel,
            targets: targets.iter().map(target).collect(),
            former: Vec::new(),
        }
    }

    fn preferred(&mut self) -> Vec<String> {
        self.chooser.host = self.kernel.host();
        self.chooser
            .update(&self.targets, &|to| self.kernel.route(to));
        let preferred = self.chooser.preferred().iter();
        preferred.map(IpAddr::to_string).collect()
    }

    fn path(&mut self, preferred: &[IpAddr], session: Option<IpAddr>) -> Option<Path> {
        self.preferred();
        let with_port = |ip: &IpAddr| SocketAddr::new(*ip, 6783);
        let info = PeerInfo {
            nickname: String::new(),
            version: String::new(),
            addresses: preferred.iter().map(with_port).collect(),
            instance: 1,
            proof: None,
            preferred: preferred.to_vec(),
        };
        let mut known = Vec::from_iter(preferred.iter().chain(&session).map(with_port));
        known.extend(&self.former);
        let lookup = |to| self.kernel.route(to);
        self.chooser.choose_path(&info, &known, session, &lookup)
    }

    /// Returns the address of a peer, followed by the interfaces that may carry plaintext to it.
    fn describe(&mut self, preferred: &[&str]) -> String {
        let preferred = Vec::from_iter(preferred.iter().copied().map(ip));
        let path = self.path(&preferred, None).unwrap();
        let words = [path.remote.to_string()].into_iter().chain(path.exits);
        Vec::from_iter(words).join(" ")
    }
}

#[test]
fn no_kind_of_address_gets_plaintext_without_trust() {
    let mut host = Fixture::typical(&[], &["10.0.0.2"]);
    for peer in ["10.0.0.2", "192.168.1.2", "100.64.0.2", "203.0.113.2"] {
        assert_eq!(host.describe(&[peer]), peer);
    }
}

#[test]
fn a_host_prefers_its_explicit_then_its_listing_then_its_trusted_address() {
    let mut host = Fixture::typical(&["10.0.0.0/16"], &["100.64.0.1", "100.64.0.2"]);
    assert_eq!(host.preferred(), ["100.64.0.1"]);
    host.targets.clear();
    assert_eq!(host.preferred(), ["10.0.0.1"]);
    host.chooser.explicit = Some(ip("192.168.1.1"));
    assert_eq!(host.preferred(), ["192.168.1.1"]);
}

#[test]
fn a_host_keeps_its_listed_address_while_that_network_has_no_route() {
    let mut host = Fixture::typical(&[], &["10.0.0.1", "10.0.0.2"]);
    host.kernel.routes.retain(|(_, hops)| hops != &["eth1"]);
    assert_eq!(host.preferred(), ["192.168.1.1", "10.0.0.1"]);
}

#[test]
fn the_default_route_does_not_stand_in_for_a_trusted_vpn() {
    for explicit in [None, Some(ip("100.64.0.1"))] {
        let mut host = Fixture::typical(&["100.64.0.0/10"], &["100.64.0.2"]);
        host.chooser.explicit = explicit;
        assert_eq!(host.describe(&["100.64.0.2"]), "100.64.0.2 wg0");
        host.kernel.delete("wg0");
        assert_eq!(host.describe(&["100.64.0.2"]), "100.64.0.2");
    }
}

#[test]
fn an_explicit_address_keeps_plaintext_off_other_trusted_interfaces() {
    let mut host = Fixture::typical(&["0.0.0.0/0"], &[]);
    host.chooser.explicit = Some(ip("10.0.0.1"));
    assert_eq!(host.describe(&["10.0.0.2"]), "10.0.0.2 eth1");
    assert_eq!(host.describe(&["192.168.1.2"]), "192.168.1.2");

    // A lease repeats the address on another link, and attracts the route.
    host.kernel
        .addresses
        .insert(0, ("eth0", net("10.0.0.1/32")));
    host.kernel.routes.push((net("10.0.0.2/32"), vec!["eth0"]));
    assert_eq!(host.describe(&["10.0.0.2"]), "10.0.0.2");
}

#[test]
fn routed_subnets_get_plaintext_if_both_are_trusted() {
    let mut host = Fixture::typical(&["192.168.1.0/24", "192.168.2.0/24"], &[]);
    assert_eq!(host.describe(&["192.168.2.2"]), "192.168.2.2 eth0");
    assert_eq!(host.describe(&["192.168.3.2"]), "192.168.3.2");
}

#[test]
fn a_cable_and_wifi_are_one_network() {
    let mut host = Fixture::typical(&["192.168.1.0/24"], &["192.168.1.2"]);
    host.kernel.add_address("wlan0", net("192.168.1.11/24"));
    assert_eq!(host.describe(&["192.168.1.2"]), "192.168.1.2 eth0 wlan0");
    assert_eq!(host.preferred(), ["192.168.1.1", "192.168.1.11"]);
}

#[test]
fn a_listed_address_beats_a_trusted_one_which_beats_any_other() {
    let theirs = ["172.16.0.2", "100.64.0.2", "10.0.0.2", "203.0.113.2"];
    let mut host = Fixture::typical(&["10.0.0.0/16"], &["203.0.113.2"]);
    assert_eq!(host.describe(&theirs), "203.0.113.2");
    host.targets.clear();
    assert_eq!(host.describe(&theirs), "10.0.0.2 eth1");
    host.chooser.trusted.clear();
    assert_eq!(host.describe(&theirs), "100.64.0.2");
}

#[test]
fn a_listed_address_that_the_peer_has_lost_yields_only_to_a_trusted_one() {
    let mut host = Fixture::typical(&["10.0.0.0/16"], &["10.0.0.2"]);
    host.former.push(SocketAddr::new(ip("10.0.0.2"), 6783));
    for (now, expected) in [("10.0.0.12", "10.0.0.12"), ("192.168.1.2", "10.0.0.2")] {
        let path = host.path(&[ip(now)], Some(ip(now))).unwrap();
        assert_eq!(path.remote, ip(expected));
    }
}

#[test]
fn plaintext_goes_to_the_address_from_which_the_peer_sends() {
    let mut host = Fixture::typical(&["10.0.0.0/16"], &["10.0.9.2"]);
    host.former.push(SocketAddr::new(ip("10.0.9.2"), 6783));
    assert_eq!(host.describe(&["10.0.0.2"]), "10.0.0.2 eth1");
    assert_eq!(host.describe(&["10.0.0.2", "10.0.9.2"]), "10.0.9.2 eth1");
}

#[test]
fn a_peer_behind_a_nat_is_not_sought_at_its_own_address() {
    let (own, outside) = (ip("172.16.0.2"), ip("203.0.113.2"));
    let mut host = Fixture::typical(&[], &[]);
    assert_eq!(host.path(&[own], Some(outside)), None);

    let mut host = Fixture::typical(&[], &["203.0.113.2"]);
    let path = host.path(&[own], Some(outside)).unwrap();
    assert_eq!((path.remote, path.detour), (outside, None));
}

/// Returns addresses from a small space, so that they often share a subnet.
fn address() -> impl Strategy<Value = IpAddr> {
    (select(vec![10, 100, 203]), 0..2_u8, 1..4_u8).prop_map(|(a, b, c)| [a, 0, b, c].into())
}

fn subnet() -> impl Strategy<Value = IpNet> {
    let lengths = select(vec![0, 8, 24, 32]);
    (address(), lengths).prop_map(|(ip, length)| IpNet::new(ip, length).unwrap())
}

fn interface() -> impl Strategy<Value = &'static str> {
    select(vec!["lo", "eth0", "eth1", "wg0"])
}

proptest! {
    #[test]
    fn plaintext_keeps_to_trusted_addresses_and_their_interfaces(
        addresses in vec((interface(), subnet()), 1..5),
        routes in vec((subnet(), vec(interface(), 1..3)), 0..4),
        trusted in vec(subnet(), 0..3),
        explicit in option::of(address()),
        theirs in vec(address(), 1..3),
        session in option::of(address()),
    ) {
        let mut host = Fixture::typical(&[], &[]);
        host.kernel = Kernel { routes, ..Kernel::default() };
        for (name, address) in &addresses {
            host.kernel.add_address(name, *address);
        }
        host.chooser.trusted.clone_from(&trusted);
        host.chooser.explicit = explicit;

        let trusts = |ip: IpAddr| trusted.iter().any(|subnet| subnet.contains(&ip));
        if let Some(path) = host.path(&theirs, session).filter(|path| !path.exits.is_empty()) {
            let local = path.local.unwrap();
            prop_assert!(trusts(path.remote) && trusts(local));
            prop_assert!(addresses.iter().any(|(_, own)| own.addr() == local));
            for exit in &path.exits {
                let mut own = addresses.iter().filter(|(name, _)| name == exit);
                prop_assert!(own.any(|(_, own)| trusts(own.addr())));
            }
        }
    }
}
