//! Tests of single decisions. `tests/mesh_sim/addresses.rs` simulates whole meshes.

use super::*;

const PEER: PeerId = PeerId::from_bytes([2; 16]);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn network(interface: &str) -> Network {
    let (address, kind) = match interface {
        "eth0" => ("192.168.1.1/24", NetworkKind::Default),
        "eth1" => ("10.0.0.1/8", NetworkKind::Private),
        "eth2" => ("172.16.0.1/24", NetworkKind::Private),
        _ => ("10.9.0.1/24", NetworkKind::Vpn),
    };
    Network {
        interface: interface.to_owned(),
        address: address.parse().unwrap(),
        kind,
    }
}

struct Fixture {
    chooser: AddressChooser,
    explicit: Option<IpAddr>,
    targets: Vec<TargetStatus>,
    peer: PeerInfo,
}

impl Fixture {
    /// The peer has a session at the first address that it advertises.
    fn new(targets: &[&str], advertised: &[&str]) -> Self {
        let with_port = |text: &&str| SocketAddr::new(ip(text), 6783);
        let target = |text: &&str| TargetStatus {
            target: (*text).to_owned(),
            source: "settings".to_owned(),
            addresses: vec![with_port(text)],
            error: None,
        };
        Self {
            chooser: AddressChooser::new(Instant::now()),
            explicit: None,
            targets: targets.iter().map(target).collect(),
            peer: PeerInfo {
                nickname: String::new(),
                version: String::new(),
                addresses: advertised.iter().map(with_port).collect(),
                instance: 1,
                data_path: None,
                proof: None,
                chosen: Vec::new(),
            },
        }
    }

    /// Describes the path while these interfaces are up. The first one has the default route.
    fn choose(&mut self, interfaces: &[&str]) -> String {
        let networks: Vec<_> = interfaces.iter().copied().map(network).collect();
        self.chooser.host.networks.clone_from(&networks);
        self.chooser.host.default_sources = vec![networks[0].ip()];
        let lookup = |to: IpAddr| {
            let on_link = networks.iter().rfind(|own| own.address.contains(&to));
            on_link.or(networks.first()).map(Network::ip)
        };
        let underlay = Underlay {
            lookup: &lookup,
            sessions: Vec::new(),
        };

        let chooser = &mut self.chooser;
        chooser.choose_own(self.explicit, &self.targets, &underlay, Instant::now());
        let session = self.peer.addresses.first().map(SocketAddr::ip);
        let path = chooser.choose_path(PEER, Some(&self.peer), session, &underlay);
        chooser.choices.paths = path.iter().map(|path| (PEER, path.clone())).collect();

        let Some(path) = path else {
            return "discovered".to_owned();
        };
        let state = if path.is_down() { " (down)" } else { "" };
        match &path.egress {
            Egress::Through(own) => format!("{} {}{state}", path.remote, own.interface),
            other => format!("{} {other:?}", path.remote),
        }
    }
}

#[test]
fn a_host_with_one_network_chooses_nothing() {
    let mut host = Fixture::new(&["192.168.1.2"], &["192.168.1.2"]);
    assert_eq!(host.choose(&["eth0"]), "discovered");
}

#[test]
fn a_wider_route_does_not_replace_the_vpn() {
    let mut host = Fixture::new(&["10.9.0.3"], &["192.168.1.2", "10.9.0.2"]);
    assert_eq!(host.choose(&["eth0", "eth1", "wg0"]), "10.9.0.2 wg0");
    host.peer.addresses.pop();
    assert_eq!(host.choose(&["eth0", "eth1"]), "10.9.0.2 wg0 (down)");
    assert_eq!(host.choose(&["eth0", "renamed"]), "10.9.0.2 renamed");
}

#[test]
fn a_vpn_does_not_replace_the_private_network() {
    let mut host = Fixture::new(&["172.16.0.2"], &["172.16.0.2"]);
    assert_eq!(host.choose(&["wg0", "eth2"]), "172.16.0.2 eth2");
    assert_eq!(host.choose(&["wg0"]), "172.16.0.2 eth2 (down)");
    assert_eq!(host.choose(&["wg0", "eth2"]), "172.16.0.2 eth2");
}

#[test]
fn a_vpn_to_the_internet_is_no_choice() {
    let mut host = Fixture::new(&["203.0.113.2"], &["203.0.113.2"]);
    assert_eq!(host.choose(&["wg0", "eth0"]), "203.0.113.2 Anywhere");
    assert_eq!(host.choose(&["eth0"]), "discovered");
}

#[test]
fn a_name_that_resolves_elsewhere_keeps_its_network_until_it_is_replaced() {
    let mut host = Fixture::new(&["10.9.0.2"], &["192.168.1.2", "10.9.0.2"]);
    assert_eq!(host.choose(&["eth0", "wg0"]), "10.9.0.2 wg0");
    host.targets[0].addresses[0].set_ip(ip("192.168.1.2"));
    assert_eq!(host.choose(&["eth0"]), "10.9.0.2 wg0 (down)");
    host.targets[0].target = "192.168.1.2".to_owned();
    assert_eq!(host.choose(&["eth0", "wg0"]), "192.168.1.2 eth0");
}

#[test]
fn a_peer_on_the_lan_stays_there_beside_one_on_the_vpn() {
    let mut host = Fixture::new(&["192.168.1.2", "10.9.0.3"], &["10.9.0.2", "192.168.1.2"]);
    assert_eq!(host.choose(&["eth0", "wg0"]), "192.168.1.2 eth0");
}

#[test]
fn a_backup_default_route_gets_no_plaintext() {
    let mut host = Fixture::new(&["192.168.1.2"], &["192.168.1.2"]);
    assert_eq!(host.choose(&["eth0", "eth1"]), "192.168.1.2 eth0");
    host.peer.addresses[0].set_ip(ip("10.0.0.2"));
    assert_eq!(host.choose(&["eth1"]), "192.168.1.2 eth0 (down)");

    // A new lease on the same network is followed.
    host.peer.addresses[0].set_ip(ip("192.168.1.7"));
    assert_eq!(host.choose(&["eth0", "eth1"]), "discovered");
}

#[test]
fn the_peers_choice_binds_a_host_without_one() {
    let mut host = Fixture::new(&[], &["192.168.1.2"]);
    host.peer.chosen = vec![ip("10.9.0.2")];
    assert_eq!(host.choose(&["eth0"]), "10.9.0.2 Nowhere");
    assert_eq!(host.choose(&["eth0", "wg0"]), "10.9.0.2 wg0");
}

#[test]
fn an_explicit_address_wins_even_if_it_is_missing() {
    let mut host = Fixture::new(&["192.168.1.2"], &["192.168.1.2", "10.9.0.2"]);
    host.explicit = Some(ip("10.9.0.1"));
    assert_eq!(host.choose(&["eth0"]), "192.168.1.2 Nowhere");
    assert_eq!(host.choose(&["eth0", "wg0"]), "10.9.0.2 wg0");
}

#[test]
fn translated_public_addresses_confine_nothing() {
    let mut host = Fixture::new(&[], &["192.168.1.2"]);
    host.explicit = Some(ip("203.0.113.1"));
    host.peer.data_path = Some(ip("203.0.113.2"));
    assert_eq!(host.choose(&["eth0"]), "203.0.113.2 Anywhere");
}
