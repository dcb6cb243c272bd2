//! Tests of the rule on single hosts, some of them generated. `tests/mesh_sim/addresses.rs` simulates
//! whole meshes.

use ipnet::IpNet;
use proptest::prelude::*;
use proptest::sample::{Index, select};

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
    masters: BTreeMap<&'static str, &'static str>,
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
        for (&port, &master) in &self.masters {
            host.interfaces.entry(port.to_owned()).or_default().master = Some(master.to_owned());
        }
        host
    }
}

struct Fixture {
    chooser: AddressChooser,
    kernel: Kernel,
    explicit: Option<IpAddr>,
    targets: Vec<TargetStatus>,
    now: Instant,
}

impl Fixture {
    fn new(kernel: Kernel, targets: &[IpAddr]) -> Self {
        let now = Instant::now();
        let mut fixture = Self {
            chooser: AddressChooser::new(now),
            kernel,
            explicit: None,
            targets: Vec::new(),
            now,
        };
        for &address in targets {
            fixture.list("settings", address);
        }
        fixture
    }

    /// Creates a host with a LAN that has the default route, a private network and a VPN.
    fn typical(targets: &[&str]) -> Self {
        let mut kernel = Kernel::default();
        kernel.add_address("eth0", net("192.168.1.1/24"));
        kernel.add_address("eth1", net("10.0.0.1/8"));
        kernel.add_address("wg0", net("10.9.0.1/24"));
        kernel.routes.push((net("0.0.0.0/0"), vec!["eth0"]));
        Self::new(kernel, &Vec::from_iter(targets.iter().copied().map(ip)))
    }

    fn list(&mut self, source: &str, address: IpAddr) {
        self.targets.push(TargetStatus {
            target: address.to_string(),
            source: source.to_owned(),
            addresses: vec![SocketAddr::new(address, 6783)],
            error: None,
        });
    }

    fn update(&mut self) {
        self.chooser.host = self.kernel.host();
        let lookup = |to| self.kernel.route(to);
        self.chooser
            .update(self.explicit, &self.targets, &lookup, self.now);
    }

    /// Lets a peer that has chosen `remote` answer there, by whatever route there is.
    fn answer(&mut self, remote: IpAddr) {
        self.update();
        if let Some(route) = self.kernel.route(remote) {
            let local = route.source;
            let lookup = |to| self.kernel.route(to);
            self.chooser
                .learn(Answer { local, remote }, &[remote], &lookup, self.now);
        }
    }

    fn restart(&mut self) {
        let stored = serde_json::to_string(&self.chooser.chosen).unwrap();
        self.chooser = AddressChooser::new(self.now);
        self.chooser.chosen = serde_json::from_str(&stored).unwrap();
    }

    fn path(&mut self, chosen: &[IpAddr], seen: &[IpAddr]) -> Option<Path> {
        self.update();
        let info = PeerInfo {
            nickname: String::new(),
            version: String::new(),
            addresses: chosen.iter().map(|ip| SocketAddr::new(*ip, 6783)).collect(),
            instance: 1,
            proof: None,
            chosen: chosen.to_vec(),
        };
        self.chooser
            .choose_path(&info, seen, &|to| self.kernel.route(to))
    }

    /// Describes the path to a peer that has chosen these addresses.
    fn describe(&mut self, chosen: &[&str]) -> String {
        let chosen: Vec<_> = chosen.iter().copied().map(ip).collect();
        let Some(path) = self.path(&chosen, &[]) else {
            return "none".to_owned();
        };
        let state = if path.is_down() { " (down)" } else { "" };
        let interfaces = Vec::from_iter(path.interfaces).join("+");
        format!("{} {interfaces}{state}", path.remote)
    }
}

#[test]
fn nothing_is_chosen_until_a_target_answers() {
    let mut host = Fixture::typical(&["10.9.0.2"]);
    host.kernel.delete("wg0");
    host.answer(ip("192.168.1.2"));
    assert_eq!(host.describe(&["10.9.0.2", "192.168.1.2"]), "none");

    host.kernel.add_address("wg0", net("10.9.0.1/24"));
    host.answer(ip("10.9.0.2"));
    assert_eq!(host.describe(&["10.0.0.3", "10.9.0.3"]), "10.9.0.3 wg0");
    assert_eq!(host.chooser.published(), [ip("10.9.0.1")]);
}

#[test]
fn a_session_that_has_outlived_its_route_chooses_nothing() {
    let mut host = Fixture::typical(&["10.9.0.2"]);
    host.kernel.delete("wg0");
    host.update();

    let (local, remote) = (ip("10.9.0.1"), ip("10.9.0.2"));
    let lookup = |to| host.kernel.route(to);
    let answer = Answer { local, remote };
    assert!(!host.chooser.learn(answer, &[remote], &lookup, host.now));
}

#[test]
fn each_peer_stays_on_its_own_of_two_chosen_networks() {
    let mut host = Fixture::typical(&["10.0.0.2", "10.9.0.2"]);
    host.answer(ip("10.0.0.2"));
    host.answer(ip("10.9.0.2"));
    host.kernel.delete("wg0");
    assert_eq!(host.describe(&["10.0.0.7"]), "10.0.0.7 eth1");
    assert_eq!(host.describe(&["10.9.0.7"]), "10.9.0.7 wg0 (down)");
}

#[test]
fn a_name_that_resolves_elsewhere_keeps_its_network_until_it_is_replaced() {
    let mut host = Fixture::typical(&["10.9.0.2"]);
    host.answer(ip("10.9.0.2"));
    host.targets[0].addresses[0].set_ip(ip("192.168.1.2"));
    host.answer(ip("192.168.1.2"));
    assert_eq!(host.describe(&["192.168.1.2"]), "none");

    host.targets[0].target = "192.168.1.2".to_owned();
    host.answer(ip("192.168.1.2"));
    assert_eq!(host.describe(&["192.168.1.2"]), "192.168.1.2 eth0");
    assert_eq!(host.describe(&["10.9.0.2"]), "none");
}

#[test]
fn a_cable_and_wifi_are_one_network_and_a_bridge_takes_over() {
    let mut host = Fixture::typical(&["192.168.1.2"]);
    host.kernel.add_address("wlan0", net("192.168.1.11/24"));
    host.answer(ip("192.168.1.2"));
    host.kernel.delete("eth0");
    assert_eq!(host.describe(&["192.168.1.2"]), "192.168.1.2 eth0+wlan0");
    assert_eq!(host.chooser.published(), [ip("192.168.1.11")]);

    host.kernel.delete("wlan0");
    host.kernel.add_address("br0", net("192.168.1.1/24"));
    assert!(host.describe(&["192.168.1.2"]).ends_with("(down)"));
    host.kernel.masters.insert("eth0", "br0");
    assert_eq!(
        host.describe(&["192.168.1.2"]),
        "192.168.1.2 br0+eth0+wlan0"
    );
}

#[test]
fn only_the_operator_moves_a_network_to_another_interface() {
    for (explicit, targets) in [
        (None, &["10.9.0.2"][..]),
        (Some("10.9.0.1"), &[]),
        (None, &[]),
    ] {
        let mut host = Fixture::typical(targets);
        host.explicit = explicit.map(ip);
        host.answer(ip("10.9.0.2"));

        // A launch while all is well does not cover a later change.
        host.chooser.choose_again(host.now);
        host.update();
        host.kernel.delete("wg0");
        host.kernel.add_address("wg1", net("10.9.0.1/24"));
        host.answer(ip("10.9.0.2"));
        assert_eq!(host.describe(&["10.9.0.2"]), "10.9.0.2 wg0 (down)");

        host.chooser.choose_again(host.now);
        host.answer(ip("10.9.0.2"));
        assert_eq!(host.describe(&["10.9.0.2"]), "10.9.0.2 wg1");
    }
}

#[test]
fn a_host_without_a_choice_inherits_until_it_gets_one() {
    let mut host = Fixture::typical(&[]);
    host.list(TargetStatus::COMMAND, ip("172.16.0.9"));
    host.answer(ip("192.168.1.2"));
    assert_eq!(host.describe(&["192.168.1.3"]), "192.168.1.3 eth0");

    host.list("settings", ip("10.9.0.2"));
    assert_eq!(host.describe(&["192.168.1.3"]), "none");
}

#[test]
fn a_peer_can_add_only_a_private_range_on_the_chosen_interface() {
    for targets in [&["192.168.1.2"][..], &[]] {
        let mut host = Fixture::typical(targets);
        for address in ["192.168.1.2", "172.16.0.2", "10.9.0.2", "203.0.113.2"] {
            host.answer(ip(address));
        }
        assert_eq!(host.describe(&["172.16.0.3"]), "172.16.0.3 eth0");
        assert_eq!(host.describe(&["10.9.0.2", "203.0.113.2"]), "none");
    }
}

#[test]
fn a_listed_address_beats_a_private_one_of_another_site() {
    let mut host = Fixture::typical(&["10.0.0.2", "203.0.113.3"]);
    host.answer(ip("10.0.0.2"));
    host.answer(ip("203.0.113.3"));
    let path = host.describe(&["10.0.0.3", "203.0.113.3"]);
    assert_eq!(path, "203.0.113.3 eth0");
}

#[test]
fn a_name_with_a_public_address_too_chooses_the_private_network() {
    let mut host = Fixture::typical(&["203.0.113.2"]);
    let private = SocketAddr::new(ip("10.9.0.2"), 6783);
    host.targets[0].addresses.push(private);
    host.answer(ip("203.0.113.2"));
    host.answer(private.ip());
    assert_eq!(host.describe(&["203.0.113.2", "10.9.0.2"]), "10.9.0.2 wg0");
}

#[test]
fn an_explicit_address_wins_even_if_it_is_missing() {
    let mut host = Fixture::typical(&["192.168.1.2"]);
    host.explicit = Some(ip("10.9.0.1"));
    host.kernel.delete("wg0");
    for expected in ["none", "10.9.0.2 wg0"] {
        host.answer(ip("192.168.1.2"));
        assert_eq!(host.describe(&["192.168.1.2", "10.9.0.2"]), expected);
        host.kernel.add_address("wg0", net("10.9.0.1/24"));
    }
}

#[test]
fn a_public_address_can_be_translated() {
    let public = ip("203.0.113.2");
    let mut host = Fixture::typical(&["203.0.113.2"]);
    host.answer(public);
    let path = host.path(&[ip("172.31.0.2")], &[public]).unwrap();
    assert_eq!((path.remote, path.is_down()), (public, false));

    let mut node = Fixture::typical(&[]);
    node.explicit = Some(ip("203.0.113.1"));
    node.answer(public);
    assert_eq!(node.describe(&["203.0.113.3"]), "203.0.113.3 eth0");
}

/// The interfaces of generated hosts. The first leads to the chosen network.
const INTERFACES: [[&str; 3]; 2] = [["eth0", "eth1", "wg1"], ["wg0", "eth1", "eth2"]];

/// An interface that is plugged in later.
const NEW_INTERFACE: &str = "usb0";

const SUBNETS: [&str; 7] = [
    "10.0.0.0/24",
    "10.9.0.0/24",
    "100.64.0.0/24",
    "192.168.1.0/24",
    "203.0.113.0/24",
    "fd00:1::/64",
    "2001:db8:1::/64",
];

/// Returns the address with this number in a subnet.
fn address_in(subnet: IpNet, number: usize) -> IpAddr {
    subnet.hosts().nth(number).unwrap()
}

/// How the operator chose the network.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Method {
    Listed,
    Explicit,
    /// The explicit address is on the loopback interface, and the peer is listed.
    Loopback,
    Inherited,
}

#[derive(Debug, Clone)]
struct Layout {
    kernel: Kernel,
    method: Method,
    subnet: IpNet,
    own: IpNet,
    /// The interfaces that really lead to `subnet`, and the others.
    chosen: Vec<&'static str>,
    others: Vec<&'static str>,
}

#[derive(Debug, Clone)]
enum Change {
    /// An interface to the chosen network fails.
    Failure(Index),
    /// Another interface gets a lease with this host's address on the chosen network, or with one of
    /// its own, and a route with this share of the peer's prefix.
    Lease {
        interface: Index,
        is_stolen: bool,
        prefix: f32,
    },
    Removal(Index),
    Restart,
}

fn subnet() -> impl Strategy<Value = IpNet> {
    select(&SUBNETS[..]).prop_map(net)
}

prop_compose! {
    fn layout()(
        names in select(&INTERFACES[..]),
        subnet in subnet(),
        other_subnets in prop::collection::vec(prop::collection::vec(subnet(), 1..=2), 0..=2),
        defaults in prop::array::uniform2(prop::option::of(any::<Index>())),
        (is_single_address, is_multipath) in any::<(bool, bool)>(),
        method in select(&[Method::Listed, Method::Explicit, Method::Loopback, Method::Inherited][..]),
    ) -> Layout {
        let mut own = IpNet::new(address_in(subnet, 1), subnet.prefix_len()).unwrap();
        if is_single_address {
            own = own.addr().into();
        }
        let mut kernel = Kernel::default();
        kernel.add_address(names[0], own);
        let (mut chosen, mut others) = (vec![names[0]], vec![NEW_INTERFACE]);

        for (index, (&name, subnets)) in names[1..].iter().zip(&other_subnets).enumerate() {
            for other in subnets {
                let address = address_in(*other, 10 + index);
                kernel.add_address(name, IpNet::new(address, other.prefix_len()).unwrap());
            }

            // An explicit address chooses its own subnet, whatever else the routes use.
            let is_hop = is_multipath && index == 0 && method != Method::Explicit;
            let is_beside = subnets.contains(&subnet)
                && !is_single_address
                && ![name, names[0]].iter().any(|name| name.starts_with("wg"));
            if is_hop {
                kernel.routes.insert(0, (subnet, vec![names[0], name]));
            }
            if is_hop || is_beside { chosen.push(name) } else { others.push(name) }
        }
        if is_single_address && chosen.len() == 1 {
            kernel.routes.insert(0, (subnet, vec![names[0]]));
        }

        let present = &names[..=other_subnets.len()];
        for (default, interface) in ["0.0.0.0/0", "::/0"].into_iter().zip(defaults) {
            kernel.routes.extend(interface.map(|index| (net(default), vec![*index.get(present)])));
        }
        Layout { kernel, method, subnet, own, chosen, others }
    }
}

fn change() -> impl Strategy<Value = Change> {
    let prefix = select(&[0.0, 0.25, 1.0][..]);
    let lease = any::<(Index, bool)>();
    prop_oneof![
        any::<Index>().prop_map(Change::Failure),
        (lease, prefix).prop_map(|((interface, is_stolen), prefix)| Change::Lease {
            interface,
            is_stolen,
            prefix
        }),
        any::<Index>().prop_map(Change::Removal),
        Just(Change::Restart),
    ]
}

impl Layout {
    fn launch(&self, peer: IpAddr) -> Fixture {
        let mut host = Fixture::new(self.kernel.clone(), &[]);
        match self.method {
            Method::Listed => host.list("settings", peer),
            Method::Explicit => host.explicit = Some(self.own.addr()),
            Method::Loopback => {
                let address = address_in(self.subnet, 99);
                host.kernel.addresses.push(("lo", address.into()));
                host.explicit = Some(address);
                host.list("settings", peer);
            }
            Method::Inherited => {}
        }
        host.answer(peer);
        host
    }

    fn apply(&self, change: &Change, peer: IpAddr, host: &mut Fixture) {
        match *change {
            Change::Failure(index) => host
                .kernel
                .delete(self.chosen[index.index(self.chosen.len())]),
            Change::Removal(index) => host
                .kernel
                .delete(self.others[index.index(self.others.len())]),
            Change::Restart => host.restart(),
            Change::Lease {
                interface,
                is_stolen,
                prefix,
            } => {
                let interface = *interface.get(&self.others);
                let mut address = self.own;
                if !is_stolen {
                    let own = address_in(self.subnet, 50);
                    address = IpNet::new(own, self.subnet.prefix_len()).unwrap();
                }
                host.kernel.addresses.insert(0, (interface, address));
                if let Some(explicit) = host.explicit.filter(|_| is_stolen) {
                    host.kernel.addresses.push((interface, explicit.into()));
                }

                let length = f32::from(self.own.max_prefix_len()) * prefix;
                let to = IpNet::new(peer, length as u8).unwrap().trunc();
                host.kernel.routes.insert(0, (to, vec![interface]));
            }
        }
    }
}

proptest! {
    /// Both peers answer by any route, as if whoever controls the other links passed their packets on.
    #[test]
    fn plaintext_keeps_to_the_chosen_network(
        layout in layout(),
        changes in prop::collection::vec(change(), 1..8),
    ) {
        let peers = [2, 3].map(|number| address_in(layout.subnet, number));
        let mut host = layout.launch(peers[0]);
        let kernel = host.kernel.clone();
        let before = peers.map(|peer| host.path(&[peer], &[]));
        let (stored, published) = (host.chooser.chosen.clone(), host.chooser.published());
        let chosen: BTreeSet<_> = layout.chosen.iter().map(ToString::to_string).collect();

        for change in &changes {
            layout.apply(change, peers[0], &mut host);
            for peer in peers {
                host.answer(peer);
                let path = host.path(&[peer], &[]).unwrap();
                prop_assert_eq!(path.remote, peer);
                prop_assert_eq!(&path.interfaces, &chosen);

                // VXLAN is allowed exactly when the kernel's rule would pass it.
                let route = host.kernel.route(peer);
                let stays = route.is_some_and(|route| route.interfaces.is_subset(&chosen));
                prop_assert_eq!(path.is_down(), !stays);
            }

            // An address in another range gets nothing, and so has not stopped working either.
            for other in SUBNETS.map(|subnet| address_in(net(subnet), 4)) {
                if distance(other, peers[0]).is_none() {
                    prop_assert_eq!(host.path(&[other], &[other]), None);
                }
            }
        }

        host.kernel = kernel;
        prop_assert_eq!(peers.map(|peer| host.path(&[peer], &[])), before);
        prop_assert_eq!(&host.chooser.chosen, &stored);
        prop_assert_eq!(host.chooser.published(), published);
    }
}
