//! Tests of the pure core, with hosts that exchange their records by hand.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use super::addresses::Station;
use super::label::Request;
use super::layout::{Layout, Socket};
use super::ranks::{RETURN_TIMEOUT, Ranks};
use super::record::GatewayRecord;
use super::state::{Admission, Config, FAILURE_TIMEOUT, LINGER, Outcome, Running, State, Stored};
use super::uplink::UplinkNetwork;
use crate::common::types::{EndpointId, Mac, PeerId, SegmentId};
use crate::linux::interfaces::InterfaceAddress;
use crate::mesh::MeshEvent;
use crate::network::record::Record;
use crate::network::{Port, Ports};

/// A host with one network. It may publish ports at its address in 192.0.2.0/24, but not at its
/// other one.
struct Host {
    number: u8,
    state: State,
    now: Instant,
}

impl Host {
    fn new(number: u8) -> Self {
        Self {
            number,
            state: State::new(config(number), Stored::default(), Ranks::default()),
            now: Instant::now(),
        }
    }

    /// Replaces the daemon with one that has only the stored state.
    fn restart(&mut self, stored: Stored) {
        let ranks = Ranks::new(self.state.ranks().claimants(), self.now);
        self.state = State::new(config(self.number), stored, ranks);
    }

    /// Starts the host's only container, with the address of this `number`.
    fn start(&mut self, service: &str, number: u8, published: &[&str]) {
        let endpoint: EndpointId = format!("{service}{number}").parse().unwrap();
        let port = Port {
            segment: segment(),
            mac: Mac::new([2, 0, 0, 0, 0, number]),
            addresses: vec![address(number)],
            subnets: vec!["10.40.0.0/24".parse().unwrap()],
            sandbox: format!("/run/docker/netns/{number}").into(),
            access: Default::default(),
        };
        let ports = published.iter().map(|text| (text.parse().unwrap(), 8080));
        let request = Request {
            container: format!("{service}.{number}"),
            service: service.to_owned(),
            is_routed: Some(true),
            ports: ports.collect(),
        };

        let admission = Admission {
            endpoint: &endpoint,
            port: &port,
            mtu: 1376,
            is_encrypted: false,
            request: &request,
        };
        self.state.handle_admit(&admission).unwrap();
        self.state.handle_default_route(&endpoint, true);
        self.report(service, number, Some(true));
    }

    /// Reports the state of the only container, and returns whether it has changed.
    fn report(&mut self, service: &str, number: u8, is_ready: Option<bool>) -> bool {
        let endpoint = format!("{service}{number}").parse().unwrap();
        let name = format!("{service}.{number}");
        let running = [(endpoint, Running { name, is_ready })];
        self.state.handle_running(&running.into())
    }

    fn sockets(&self) -> BTreeSet<Socket> {
        let own = ["192.0.2", "198.51.100"].map(|prefix| InterfaceAddress {
            interface: "eth0".into(),
            net: format!("{prefix}.{}/24", self.number).parse().unwrap(),
        });
        self.state.wanted_sockets(&own).into_keys().collect()
    }

    fn layout(&mut self) -> Option<Layout> {
        self.state.handle_time(self.now);
        let reserved = self.sockets();
        let mut layouts = self.state.plan(&reserved, self.now);
        assert!(layouts.len() <= 1);
        layouts.pop()
    }

    fn record(&mut self) -> Option<GatewayRecord> {
        let layout = self.layout()?;
        let outcome = Outcome {
            transit_mtu: Some(1450),
            is_working: true,
        };
        self.state.records(&[(&layout, outcome)]).remove(&segment())
    }

    /// Receives the current record of another host, which is reachable.
    fn hear(&mut self, other: &mut Self) {
        self.state.handle_mesh_event(MeshEvent::Reachable {
            peer: peer(other.number),
            address: None,
        });
        self.state.handle_mesh_event(MeshEvent::Record {
            owner: peer(other.number),
            key: GatewayRecord::key(&segment()),
            value: other.record().as_ref().map(GatewayRecord::encode),
        });
    }

    /// Returns the backends that get the new connections to the host's only frontend.
    fn choices(&mut self) -> Vec<IpAddr> {
        let frontends = self.layout().unwrap().frontends;
        assert_eq!(frontends.len(), 1);
        let nearest = frontends.values().flat_map(|choices| &choices.nearest);
        nearest.map(|socket| socket.address).collect()
    }
}

fn config(number: u8) -> Config {
    Config {
        me: peer(number),
        allowed: vec!["192.0.2.0/24".parse().unwrap()],
        has_dns: true,
        has_ipv6: true,
    }
}

fn peer(number: u8) -> PeerId {
    PeerId::from_bytes([number; 16])
}

fn address(number: u8) -> IpAddr {
    IpAddr::from([10, 40, 0, number])
}

fn segment() -> SegmentId {
    SegmentId::of_name("web")
}

/// Returns two hosts that have started these services on port 80 at the same time, and a third
/// without containers.
fn three_hosts(first: &str, second: &str) -> [Host; 3] {
    let [mut a, mut b, mut c] = [1, 2, 3].map(Host::new);
    a.start(first, 1, &["80"]);
    b.start(second, 2, &["80"]);

    a.hear(&mut b);
    b.hear(&mut a);
    c.hear(&mut a);
    c.hear(&mut b);
    [a, b, c]
}

/// Returns a host whose service `web` has port 80, and one whose service `api` waits for it.
fn owner_and_rival() -> [Host; 2] {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80"]);
    b.hear(&mut a);
    b.start("api", 2, &["80"]);
    a.hear(&mut b);
    [a, b]
}

#[test]
fn nothing_is_created_without_labels() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.hear(&mut b);

    assert!(a.sockets().is_empty());
    assert_eq!(a.layout(), None);
    assert_eq!(a.state.uplink_network(), UplinkNetwork::Absent);
    assert!(a.state.is_idle());
}

#[test]
fn a_gateway_without_published_ports_concerns_no_other_host() {
    let mut host = Host::new(1);
    host.start("app", 1, &[]);

    let layout = host.layout().unwrap();
    assert_eq!(layout.containers.len(), 1);
    assert_eq!(layout.transit, None);
    assert!(layout.frontends.is_empty());
    assert_eq!(host.record(), None);
}

#[test]
fn ports_are_opened_only_at_selected_and_allowed_addresses() {
    let mut host = Host::new(1);
    host.start(
        "web",
        1,
        &["80", "192.0.2.0/24:81", "192.0.2.9:82", "198.51.100.1:83"],
    );

    let open: Vec<_> = host.sockets().iter().map(|s| (s.address, s.port)).collect();
    let own = IpAddr::from([192, 0, 2, 1]);
    assert_eq!(open, [(own, 80), (own, 81)]);
}

#[test]
fn replicas_share_a_port_and_a_local_one_is_preferred() {
    let [mut a, mut b, mut c] = three_hosts("web", "web");
    assert_eq!(a.choices(), [address(1)]);
    assert_eq!(b.choices(), [address(2)]);
    assert_eq!(c.choices(), [address(1), address(2)]);
    assert!(c.state.conflicts().is_empty());

    let transit = c.layout().unwrap().transit.unwrap();
    assert_eq!(transit.backends[&address(2)], (Station::of(peer(2)), 1376));
}

#[test]
fn a_backend_that_is_not_ready_only_finishes_its_connections() {
    let [mut a, ..] = three_hosts("web", "web");
    assert!(a.state.handle_running(&BTreeMap::new()));

    assert_eq!(a.choices(), [address(2)]);
    assert_eq!(a.layout().unwrap().targets.len(), 2);
}

#[test]
fn all_hosts_choose_the_same_winner_of_a_tie() {
    for mut host in three_hosts("web", "api") {
        assert_eq!(host.choices(), [address(2)]);

        let conflicts = host.state.conflicts();
        assert_eq!(conflicts.len(), 1);
        assert!(conflicts[0].starts_with("port 80/tcp of container web.1 is not published"));
    }
}

#[test]
fn a_port_stays_with_its_service_until_that_leaves() {
    let [mut a, mut b] = owner_and_rival();
    assert_eq!(a.choices(), [address(1)]);
    assert_eq!(b.choices(), [address(1)]);

    a.state.handle_ports(&Ports::new());
    b.hear(&mut a);
    assert_eq!(a.choices(), [address(2)]);
    assert_eq!(b.choices(), [address(2)]);
}

#[test]
fn a_service_that_restarts_gets_its_port_back() {
    for (absence, winner) in [(RETURN_TIMEOUT / 2, 1), (RETURN_TIMEOUT, 2)] {
        let [mut a, _] = owner_and_rival();
        a.layout();
        a.state.handle_ports(&Ports::new());
        a.now += absence;
        a.layout();

        a.start("web", 1, &["80"]);
        assert_eq!(a.choices(), [address(winner)]);
    }
}

#[test]
fn a_service_gets_its_port_back_after_a_reboot_and_with_another_entry() {
    let [mut a, mut b] = owner_and_rival();
    a.layout();
    a.restart(Stored::default());
    a.hear(&mut b);

    a.start("web", 1, &["0.0.0.0:80"]);
    assert_eq!(a.choices(), [address(1)]);
}

#[test]
fn a_service_keeps_its_port_if_its_rival_restarts_first() {
    let mut host = Host::new(1);
    host.start("web", 1, &["80"]);
    host.start("api", 2, &["80"]);
    host.layout();
    host.restart(Stored::default());

    host.start("api", 2, &["80"]);
    host.start("web", 1, &["80"]);
    assert_eq!(host.choices(), [address(1)]);
}

#[test]
fn a_service_that_has_inherited_a_port_gets_it_back() {
    let [_, mut b] = owner_and_rival();
    let mut c = Host::new(3);
    c.hear(&mut b);
    c.start("app", 3, &["80"]);
    b.hear(&mut c);

    let lost = MeshEvent::Unreachable { peer: peer(1) };
    b.state.handle_mesh_event(lost);
    b.layout();
    b.now += FAILURE_TIMEOUT;
    assert_eq!(b.choices(), [address(2)]);

    b.state.handle_ports(&Ports::new());
    b.start("api", 2, &["80"]);
    assert_eq!(b.choices(), [address(2)]);
}

#[test]
fn a_wider_entry_takes_no_port_from_another_service() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["192.0.2.0/24:80"]);
    b.hear(&mut a);
    b.start("api", 2, &["127.0.0.1:80"]);
    b.layout();

    b.start("api", 3, &["80"]);
    assert_eq!(b.choices(), [address(1)]);
}

#[test]
fn a_flow_stays_with_its_backend_until_that_host_has_failed() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("dns", 1, &["53/udp"]);
    b.start("dns", 2, &["53/udp"]);
    b.hear(&mut a);
    let (frontend, choices) = b.layout().unwrap().frontends.pop_first().unwrap();
    let must_move = |host: &mut Host| {
        host.layout()
            .unwrap()
            .must_move(&frontend, &choices.others[0])
    };

    let lost = MeshEvent::Unreachable { peer: peer(1) };
    b.state.handle_mesh_event(lost);
    assert!(!must_move(&mut b));

    b.now += FAILURE_TIMEOUT;
    assert!(must_move(&mut b));
}

#[test]
fn a_flow_leaves_a_service_that_has_lost_one_of_its_ports() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("api", 1, &["60/udp"]);
    b.start("web", 2, &["60/udp", "61/udp"]);
    let (frontend, choices) = b.layout().unwrap().frontends.pop_first().unwrap();

    b.hear(&mut a);
    assert!(
        b.layout()
            .unwrap()
            .must_move(&frontend, &choices.nearest[0])
    );
}

#[test]
fn a_service_that_returns_does_not_displace_its_successor() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("api", 1, &["80"]);
    a.layout();
    a.state.handle_ports(&Ports::new());
    b.start("web", 2, &["80"]);
    a.hear(&mut b);

    a.start("api", 1, &["80"]);
    assert_eq!(a.choices(), [address(2)]);
}

#[test]
fn the_same_name_on_another_network_is_another_service() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80"]);
    b.state.handle_mesh_event(MeshEvent::Record {
        owner: peer(1),
        key: GatewayRecord::key(&SegmentId::of_name("zone")),
        value: a.record().as_ref().map(GatewayRecord::encode),
    });

    b.start("web", 2, &["80"]);
    assert!(b.state.conflicts()[0].starts_with("port 80/tcp of container web.2 is not"));
}

#[test]
fn a_failed_host_gives_up_its_ports_until_it_returns() {
    let [mut a, mut b] = owner_and_rival();
    let lost = MeshEvent::Unreachable { peer: peer(1) };
    b.state.handle_mesh_event(lost);
    assert_eq!(b.choices(), [address(1)]);

    b.now += FAILURE_TIMEOUT;
    assert_eq!(b.choices(), [address(2)]);

    b.restart(b.state.stored().clone());
    b.state.handle_mesh_event(MeshEvent::Record {
        owner: peer(1),
        key: GatewayRecord::key(&segment()),
        value: a.record().as_ref().map(GatewayRecord::encode),
    });
    assert_eq!(b.choices(), [address(2)]);

    b.hear(&mut a);
    assert_eq!(b.choices(), [address(1)]);
}

#[test]
fn an_update_of_the_entry_leaves_no_gap() {
    for [old, new] in [["80", "0.0.0.0:80"], ["0.0.0.0:80", "80"]] {
        let [mut a, mut b] = [1, 2].map(Host::new);
        a.start("web", 1, &[old]);
        b.hear(&mut a);
        b.start("web", 2, &[new]);
        b.report("web", 2, Some(false));
        assert_eq!(b.choices(), [address(1)]);

        b.report("web", 2, Some(true));
        a.report("web", 1, Some(false));
        b.hear(&mut a);
        assert_eq!(b.choices(), [address(2)]);
        assert_eq!(b.layout().unwrap().targets.len(), 2);
    }
}

#[test]
fn a_pending_health_check_changes_nothing() {
    let mut host = Host::new(1);
    host.start("web", 1, &["80"]);
    assert!(!host.report("web", 1, None));

    assert!(host.report("web", 1, Some(false)));
    assert!(!host.report("web", 1, None));
}

#[test]
fn a_stale_record_does_not_lead_to_a_remote_container_with_the_same_address() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80"]);
    b.hear(&mut a);
    let sent_to = b.layout().unwrap().targets.pop_first().unwrap();
    assert_eq!(a.layout().unwrap().arrivals[&sent_to].port, 8080);

    a.state.handle_ports(&Ports::new());
    a.start("admin", 1, &["127.0.0.1:80"]);
    assert!(!a.layout().unwrap().arrivals.contains_key(&sent_to));
}

#[test]
fn the_backends_of_unreachable_hosts_are_the_last_resort() {
    let [.., mut c] = three_hosts("web", "web");
    let lost = |number| MeshEvent::Unreachable { peer: peer(number) };

    assert!(c.state.handle_mesh_event(lost(2)));
    assert_eq!(c.choices(), [address(1)]);

    assert!(c.state.handle_mesh_event(lost(1)));
    assert_eq!(c.choices(), [address(1), address(2)]);
}

#[test]
fn a_stale_record_does_not_lead_to_a_local_container_with_the_same_address() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80"]);
    b.hear(&mut a);
    b.start("database", 1, &[]);

    assert!(b.choices().is_empty());
    assert!(b.layout().unwrap().targets.is_empty());
}

#[test]
fn nothing_is_left_after_the_last_container() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80"]);
    b.hear(&mut a);
    a.hear(&mut b);
    assert_eq!(a.state.uplink_network(), UplinkNetwork::Ipv4);

    assert!(a.state.handle_ports(&Ports::new()));
    b.hear(&mut a);
    a.hear(&mut b);

    for mut host in [a, b] {
        assert!(host.sockets().is_empty());
        assert_eq!(host.record(), None);
        assert!(host.layout().is_some(), "the gateway lingers");

        host.now += LINGER;
        assert_eq!(host.layout(), None);
        assert_eq!(host.state.uplink_network(), UplinkNetwork::Absent);
        assert!(host.state.is_idle());
    }
}
