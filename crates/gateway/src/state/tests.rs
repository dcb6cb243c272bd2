//! Tests of the pure core, with hosts that exchange their records by hand.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_common::types::{EndpointId, Mac, PeerId, SegmentId};
use weave_mesh::{Kind, MeshEvent, Presence, Records};
use weave_network::record::Record;
use weave_network::{EndpointPort, EndpointPorts};
use weave_policy::{Allowlist, Identity, Protocol};

use super::ranks::{RETURN_TIMEOUT, Ranks};
use super::restoring::RESTORE_TIMEOUT;
use super::scope::{Config, OwnAddress};
use super::{Admission, GatewayCondition, LINGER, Running, State, Stored};
use crate::addresses::Station;
use crate::kernel::translations::Translations;
use crate::label::Request;
use crate::layout::{Frontend, Layout, Socket};
use crate::record::GatewayRecord;
use crate::restriction::Restriction;
use crate::sockets::Reservations;
use crate::uplink::UplinkNetwork;

/// A host with one network. It may publish ports at its address in 192.0.2.0/24, but not at its
/// other one, and opens the ports below 100 for other hosts.
struct Host {
    number: u8,
    state: State,
    ports: EndpointPorts,
    now: Instant,
}

impl Host {
    fn new(number: u8) -> Self {
        Self {
            number,
            state: State::new(config(number), Stored::default(), Ranks::default()),
            ports: EndpointPorts::new(),
            now: Instant::now(),
        }
    }

    /// Returns a host with the default settings, apart from the ports that it opens for others.
    fn accepting(number: u8, ports: &[&str]) -> Self {
        let config = Config {
            allowed: vec!["0.0.0.0/0".parse().unwrap()],
            accepted: ports.iter().map(|port| port.parse().unwrap()).collect(),
            ..config(number)
        };
        Self {
            state: State::new(config, Stored::default(), Ranks::default()),
            ..Self::new(number)
        }
    }

    /// Replaces the daemon with one that has only the stored state.
    fn restart(&mut self, stored: Stored) {
        let ranks = Ranks::new(self.state.ranks().claimants(), self.now);
        self.state = State::new(config(self.number), stored, ranks);
    }

    /// Starts a container with the address of this `number`. All containers are ready then.
    fn start(&mut self, service: &str, number: u8, published: &[&str]) {
        let endpoint: EndpointId = format!("{service}{number}").parse().unwrap();
        let port = EndpointPort {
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
            egress: None,
        };

        self.ports.insert(endpoint.clone(), port.clone());
        let admission = Admission {
            endpoint: &endpoint,
            ports: &self.ports,
            port: &port,
            mtu: 1376,
            is_encrypted: false,
            request: &request,
        };
        self.state.handle_admit(&admission).unwrap();
        self.state.handle_default_route(&endpoint, true);

        let mut running = BTreeMap::new();
        for endpoint in self.ports.keys() {
            let text = endpoint.to_string();
            let (service, number) = text.split_at(text.len() - 1);
            let name = format!("{service}.{number}");
            running.insert(
                endpoint.clone(),
                Running {
                    is_standby: false,
                    name,
                    is_ready: Some(true),
                },
            );
        }
        self.state.handle_running(&running);
    }

    /// Removes a container.
    fn stop(&mut self, service: &str, number: u8) {
        self.ports.remove(format!("{service}{number}").as_str());
        self.state.handle_ports(&self.ports);
    }

    /// Reports the state of the only container, and returns whether it has changed.
    fn report(&mut self, service: &str, number: u8, is_ready: Option<bool>) -> bool {
        let endpoint = format!("{service}{number}").parse().unwrap();
        let name = format!("{service}.{number}");
        let running = [(
            endpoint,
            Running {
                name,
                is_ready,
                is_standby: false,
            },
        )];
        self.state.handle_running(&running.into())
    }

    /// Returns the open sockets, such as `192.0.2.1:80`.
    fn sockets(&mut self) -> Vec<String> {
        let open = Translations::of(self.layout().as_slice());
        let sockets = open.sockets.into_keys();
        sockets
            .map(|s| format!("{}:{}", s.address, s.port))
            .collect()
    }

    fn layout(&mut self) -> Option<Layout> {
        let own = ["192.0.2", "198.51.100", "127.0.0"].map(|prefix| OwnAddress {
            address: format!("{prefix}.{}", self.number).parse().unwrap(),
            interface: "eth0".into(),
            leads_to_containers: false,
        });
        self.state.handle_addresses(own.into());
        self.state.handle_time(self.now);

        let wanted = self.state.wanted_ports();
        let (reserved, _) = Reservations::new(|_| Ok(())).reserve(&wanted);
        let mut layouts = self.state.plan(&reserved, self.now);
        assert!(layouts.len() <= 1);
        layouts.pop()
    }

    /// Returns the first open frontend for the loopback addresses, or for the others.
    fn frontend(&mut self, is_loopback: bool) -> Frontend {
        let layout = self.layout().unwrap();
        let mut open = layout.open_frontends();
        open.find(|f| f.is_loopback == is_loopback).unwrap().clone()
    }

    fn records(&mut self) -> Records {
        let layout = self.layout();
        let condition = GatewayCondition {
            transit_mtu: Some(1450),
            is_working: true,
        };
        let applied = Vec::from_iter(layout.iter().map(|layout| (layout, condition)));
        self.state.records(&applied, |_| true)
    }

    fn record(&mut self) -> Option<GatewayRecord> {
        GatewayRecord::decode(self.records().get(format!("{}\0", segment()))?).ok()
    }

    /// Receives the current records of another host, which is reachable.
    fn hear(&mut self, other: &mut Self) {
        self.state.handle_mesh_event(MeshEvent::Reachable {
            peer: peer(other.number),
            address: None,
        });
        self.receive(other.number, &other.records(), Presence::Reachable);
    }

    fn receive(&mut self, owner: u8, records: &Records, presence: Presence) {
        self.state.handle_mesh_event(MeshEvent::records(
            peer(owner),
            Kind::GATEWAY,
            records,
            presence,
        ));
    }

    /// Returns the backends that get the new connections to the host's only frontend.
    fn choices(&mut self) -> Vec<IpAddr> {
        assert_eq!(self.layout().unwrap().open_frontends().count(), 1);
        backends(&self.frontend(false).choices.nearest)
    }
}

fn backends(sockets: &[Socket]) -> Vec<IpAddr> {
    sockets.iter().map(|socket| socket.address).collect()
}

/// Returns the socket to which the host translates a frontend's first port.
fn inner_socket(frontend: &Frontend) -> Socket {
    Socket {
        address: frontend.slot.address(frontend.version),
        protocol: frontend.port.protocol,
        port: frontend.target,
    }
}

fn config(number: u8) -> Config {
    Config {
        me: peer(number),
        allowed: vec!["192.0.2.0/24".parse().unwrap()],
        accepted: vec!["1-99".parse().unwrap(), "1-99/udp".parse().unwrap()],
        dns_server: None,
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

/// Returns a host on which the service `web` has port 80, and `api` waits for it.
fn owner_and_rival() -> Host {
    let mut host = Host::new(1);
    host.start("web", 1, &["80"]);
    host.start("api", 2, &["80"]);
    host.layout();
    host
}

/// Returns a host whose service `web` has claimed port 80, one whose service `api` has done so
/// later, and a third without containers.
fn remote_owner_and_rival() -> [Host; 3] {
    let [mut a, mut b, mut c] = [1, 2, 3].map(Host::new);
    a.start("web", 1, &["80"]);
    b.hear(&mut a);
    b.start("api", 2, &["80"]);
    a.hear(&mut b);
    c.hear(&mut a);
    c.hear(&mut b);
    [a, b, c]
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

    assert_eq!(
        host.sockets(),
        ["192.0.2.1:80", "192.0.2.1:81", "192.0.2.9:82"]
    );
}

#[test]
fn a_host_opens_only_the_remote_ports_that_it_lists_and_never_on_loopback() {
    let mut a = Host::accepting(1, &[]);
    a.start("web", 1, &["22", "80", "80/udp", "127.0.0.1:81", "82-83"]);
    assert!(a.sockets().contains(&"127.0.0.1:81".to_owned()));

    let mut b = Host::accepting(2, &[]);
    b.hear(&mut a);
    assert_eq!(b.layout(), None);
    assert!(b.state.conflicts().is_empty() && b.state.unserved_ports().is_empty());
    assert!(b.state.open_addresses().contains(&[192, 0, 2, 1].into()));

    let mut c = Host::accepting(3, &["80-82"]);
    c.hear(&mut a);
    assert_eq!(c.sockets(), ["0.0.0.0:80"]);

    a.hear(&mut b);
    a.hear(&mut c);
    for status in a.state.status() {
        let declined = status.declined_by.iter().flat_map(|d| d.peers.clone());
        let expected = match &*status.port.to_string() {
            "80/tcp" => vec![peer(2)],
            "127.0.0.1:81/tcp" => Vec::new(),
            _ => vec![peer(2), peer(3)],
        };
        assert_eq!(Vec::from_iter(declined), expected, "{}", status.port);
    }
}

#[test]
fn a_remote_replica_needs_consent_and_gets_no_loopback_clients() {
    for (accepted, expected) in [(&[][..], Vec::new()), (&["80"], vec![address(2)])] {
        let [mut a, mut b] = [1, 2].map(|number| Host::accepting(number, accepted));
        a.start("web", 1, &["80"]);
        b.start("web", 2, &["80"]);
        a.hear(&mut b);

        assert_eq!(backends(&a.frontend(false).choices.others), expected);
        assert_eq!(backends(&a.frontend(true).choices.usable()), [address(1)]);
    }
}

#[test]
fn a_range_keeps_its_target_ports_between_hosts() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80-82"]);
    b.hear(&mut a);

    let layout = b.layout().unwrap();
    let open = Translations::of(std::slice::from_ref(&layout));
    let targets: Vec<_> = open.sockets.values().map(|to| to.target).collect();
    assert_eq!(targets, [8080, 8081, 8082]);
    assert!(a.layout().unwrap().arrivals.keys().eq(&layout.targets));
}

#[test]
fn replicas_share_a_port_and_a_local_one_is_preferred() {
    let [mut a, mut b, mut c] = three_hosts("web", "web");
    assert_eq!(a.choices(), [address(1)]);
    assert_eq!(b.choices(), [address(2)]);
    assert_eq!(c.choices(), [address(1), address(2)]);
    assert!(c.state.conflicts().is_empty() && c.state.unserved_ports().is_empty());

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
fn a_host_prefers_its_own_service_and_the_others_choose_alike() {
    let [mut a, mut b, mut c] = three_hosts("web", "api");
    assert_eq!(a.choices(), [address(1)]);
    assert_eq!(b.choices(), [address(2)]);
    assert_eq!(c.choices(), [address(2)]);

    let problems = c.state.conflicts();
    assert_eq!(problems.len(), 1);
    assert!(problems[0].starts_with("port 80/tcp of container web.1 is not published"));
}

#[test]
fn a_port_stays_with_its_service_until_that_leaves() {
    let [mut a, _, mut c] = remote_owner_and_rival();
    assert_eq!(c.choices(), [address(1)]);

    a.stop("web", 1);
    c.hear(&mut a);
    assert_eq!(a.choices(), [address(2)]);
    assert_eq!(c.choices(), [address(2)]);
}

#[test]
fn a_service_that_restarts_gets_its_port_back() {
    for (absence, winner) in [(RETURN_TIMEOUT / 2, 1), (RETURN_TIMEOUT, 2)] {
        let mut host = owner_and_rival();
        host.stop("web", 1);
        host.now += absence;
        host.layout();

        host.start("web", 1, &["80"]);
        assert_eq!(host.choices(), [address(winner)]);
    }
}

#[test]
fn a_service_gets_its_port_back_after_a_reboot_and_with_another_entry() {
    let [mut a, mut b, mut c] = remote_owner_and_rival();
    a.layout();
    a.restart(Stored::default());
    a.hear(&mut b);

    a.start("web", 1, &["0.0.0.0:80"]);
    c.hear(&mut a);
    assert_eq!(c.choices(), [address(1)]);
}

#[test]
fn a_service_keeps_its_port_if_its_rival_restarts_first() {
    let mut host = owner_and_rival();
    host.restart(Stored::default());

    host.start("api", 2, &["80"]);
    host.start("web", 1, &["80"]);
    assert_eq!(host.choices(), [address(1)]);
}

#[test]
fn a_service_that_has_inherited_a_port_gets_it_back() {
    let [mut a, mut b, _] = remote_owner_and_rival();
    b.start("app", 3, &["80"]);
    b.receive(1, &a.records(), Presence::Failed);
    assert_eq!(b.choices(), [address(2)]);

    b.stop("api", 2);
    b.start("api", 2, &["80"]);
    assert_eq!(b.choices(), [address(2)]);
}

#[test]
fn a_wider_entry_takes_no_port_from_another_service() {
    let mut host = Host::new(1);
    host.start("web", 1, &["192.0.2.0/24:80"]);
    host.start("api", 2, &["127.0.0.1:80"]);
    host.layout();

    host.start("api", 3, &["79-80"]);
    assert_eq!(host.choices(), [address(1)]);
}

#[test]
fn a_flow_moves_whenever_new_connections_avoid_its_host() {
    for (presence, is_lost) in [
        (Presence::Unconfirmed, false),
        (Presence::Missing, false),
        (Presence::Suspected, false),
        (Presence::Overdue, true),
        (Presence::Blocked, false),
        (Presence::Failed, true),
    ] {
        let [mut a, mut b, mut entry] = [1, 2, 3].map(Host::new);
        a.start("dns", 1, &["53/udp", "54"]);
        b.start("dns", 2, &["53/udp", "54"]);
        entry.hear(&mut a);
        let frontend = entry.frontend(false);
        let (socket, backend) = (inner_socket(&frontend), frontend.choices.nearest[0]);
        assert_eq!(backend.protocol, Protocol::Udp);
        let must_move = |host: &mut Host| host.layout().unwrap().must_move(&socket, &backend);

        // The last replica keeps its flows.
        entry.receive(1, &a.records(), presence);
        assert!(!must_move(&mut entry), "{presence:?}");
        entry.hear(&mut b);
        assert!(must_move(&mut entry), "{presence:?}");

        let lost = Vec::from_iter(entry.layout().unwrap().lost);
        let expected = Vec::from_iter(is_lost.then(|| address(1)));
        assert_eq!(backends(&lost), expected, "{presence:?}");
    }
}

#[test]
fn a_new_daemon_leaves_flows_alone_until_it_knows_better() {
    let [mut a, mut b, mut entry] = [1, 2, 3].map(Host::new);
    a.start("dns", 1, &["53/udp"]);
    b.start("dns", 2, &["53/udp"]);
    entry.hear(&mut a);
    let frontend = entry.frontend(false);
    let (socket, backend) = (inner_socket(&frontend), frontend.choices.nearest[0]);
    assert!(!entry.layout().unwrap().may_lack_targets);

    entry.restart(entry.state.stored());
    entry.receive(1, &a.records(), Presence::Missing);
    entry.hear(&mut b);
    let layout = entry.layout().unwrap();
    assert!(!layout.must_move(&socket, &backend) && layout.may_lack_targets);

    entry.receive(1, &a.records(), Presence::Overdue);
    entry.now += RESTORE_TIMEOUT;
    let layout = entry.layout().unwrap();
    assert!(layout.must_move(&socket, &backend) && !layout.may_lack_targets);
}

#[test]
fn a_flow_leaves_a_service_that_has_lost_one_of_its_ports() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["60/udp", "61/udp"]);
    b.hear(&mut a);
    let frontend = b.frontend(false);

    b.start("api", 2, &["60/udp"]);
    let layout = b.layout().unwrap();
    assert!(layout.must_move(&inner_socket(&frontend), &frontend.choices.nearest[0]));
}

#[test]
fn a_service_that_returns_does_not_displace_its_successor() {
    let mut host = Host::new(1);
    host.start("api", 1, &["80"]);
    host.layout();
    host.stop("api", 1);
    host.start("web", 2, &["80"]);

    host.start("api", 1, &["80"]);
    assert_eq!(host.choices(), [address(2)]);
}

#[test]
fn the_same_name_on_another_network_is_another_service() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80"]);
    let records = a.records();
    let parts = records.iter().filter_map(|(id, value)| {
        let (_, part) = str::from_utf8(id).unwrap().split_once('\0')?;
        Some((format!("name:zone\0{part}"), value))
    });
    let elsewhere = Records::from_iter(parts);
    b.receive(1, &elsewhere, Presence::Missing);

    b.start("web", 2, &["80"]);
    assert!(b.state.conflicts()[0].starts_with("port 80/tcp of container web.1 is not"));
}

#[test]
fn a_failed_host_gives_up_its_ports_until_it_returns() {
    let [mut a, _, mut c] = remote_owner_and_rival();

    c.receive(1, &a.records(), Presence::Missing);
    assert_eq!(c.choices(), [address(1)]);
    c.receive(1, &a.records(), Presence::Failed);
    assert_eq!(c.choices(), [address(2)]);

    c.hear(&mut a);
    assert_eq!(c.choices(), [address(1)]);
}

#[test]
fn a_backend_from_before_a_restart_is_only_a_fallback() {
    let [mut a, mut b, mut c] = [1, 2, 3].map(Host::new);
    a.start("web", 1, &["80"]);
    b.start("web", 2, &["80"]);

    c.receive(1, &a.records(), Presence::Unconfirmed);
    assert_eq!(c.choices(), [address(1)]);
    c.hear(&mut b);
    assert_eq!(c.choices(), [address(2)]);
}

#[test]
fn a_restart_keeps_the_connections_of_a_port_whose_record_is_late() {
    let [mut a, mut b, mut c] = three_hosts("web", "web");
    let before = c.frontend(false).slot;
    c.restart(Stored {
        uplink: UplinkNetwork::DualStack,
        ..c.state.stored()
    });

    // The cache has only a replica that has left since.
    c.hear(&mut a);
    c.layout();
    a.stop("web", 1);
    c.hear(&mut a);
    c.layout();

    c.now += RESTORE_TIMEOUT - Duration::from_secs(1);
    assert!(c.sockets().is_empty());
    assert_eq!(c.layout().unwrap().restoring, [before].into());
    assert_eq!(c.state.uplink_network(), UplinkNetwork::DualStack);

    c.hear(&mut b);
    assert_eq!(c.frontend(false).slot, before);
}

#[test]
fn a_restart_waits_only_briefly_and_only_for_the_ports_of_other_hosts() {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80"]);
    b.start("api", 2, &["81"]);
    b.hear(&mut a);
    assert_eq!(b.layout().unwrap().open_frontends().count(), 2);

    b.restart(b.state.stored());
    b.stop("api", 2);
    assert_eq!(b.layout().unwrap().restoring.len(), 1);

    b.now += RESTORE_TIMEOUT;
    assert!(b.layout().unwrap().restoring.is_empty());
    b.now += LINGER;
    assert_eq!(b.layout(), None);
}

/// Returns a host whose service `web` has port 80, and one that had the port open for it and has
/// restarted without its record.
fn backend_and_restarted_host() -> [Host; 2] {
    let [mut a, mut b] = [1, 2].map(Host::new);
    a.start("web", 1, &["80"]);
    b.hear(&mut a);
    b.layout();

    b.restart(b.state.stored());
    assert_eq!(b.layout().unwrap().restoring.len(), 1);
    [a, b]
}

#[test]
fn a_restart_keeps_a_port_that_the_local_replica_does_not_publish() {
    for (port, has_default_route) in [("82", true), ("81", false)] {
        let [mut a, mut b] = [1, 2].map(Host::new);
        a.start("web", 1, &["81"]);
        b.hear(&mut a);
        let slot = b.frontend(false).slot;
        b.start("web", 2, &[port]);
        b.state
            .handle_default_route(&"web2".parse().unwrap(), has_default_route);
        b.layout();

        // The second restart happens while the record is still missing.
        for _ in 0..2 {
            b.restart(b.state.stored());
            assert_eq!(b.layout().unwrap().restoring, [slot].into());
        }
    }
}

#[test]
fn a_restart_does_not_delay_the_reset_when_the_remote_backend_leaves() {
    let [mut a, mut b] = backend_and_restarted_host();
    b.hear(&mut a);
    a.stop("web", 1);
    b.hear(&mut a);
    assert!(b.layout().unwrap().restoring.is_empty());
}

#[test]
fn a_restart_does_not_delay_the_reset_when_a_new_local_backend_leaves() {
    let [_, mut b] = backend_and_restarted_host();
    b.start("web", 2, &["80"]);
    b.layout();
    b.stop("web", 2);
    assert!(b.layout().unwrap().restoring.is_empty());
}

#[test]
fn a_restart_does_not_delay_the_reset_when_consent_is_withdrawn() {
    let Config {
        allowed, accepted, ..
    } = config(2);
    for (addresses, ports) in [(allowed, Vec::new()), (Vec::new(), accepted)] {
        let [_, mut b] = backend_and_restarted_host();
        b.state.handle_consent(addresses, ports);
        assert!(b.layout().unwrap().restoring.is_empty());
    }
}

#[test]
fn a_restart_does_not_keep_an_unused_gateway() {
    let [_, _, mut c] = three_hosts("web", "web");
    c.layout();
    c.state.handle_consent(Vec::new(), config(3).accepted);
    assert!(c.layout().is_some(), "the gateway lingers");

    c.restart(c.state.stored());
    c.layout();
    assert_eq!(c.state.uplink_network(), UplinkNetwork::Absent);
    c.now += LINGER;
    assert_eq!(c.layout(), None);
}

#[test]
fn a_restart_creates_no_gateway_for_a_closed_port() {
    let [_, _, mut c] = three_hosts("web", "web");
    c.layout();
    c.state.handle_consent(Vec::new(), config(3).accepted);
    c.layout();
    c.now += LINGER;
    assert_eq!(c.layout(), None);

    c.restart(c.state.stored());
    assert_eq!(c.layout(), None);
}

#[test]
fn a_container_that_reconnects_at_once_gets_its_gateway() {
    let mut host = Host::new(1);
    host.start("old", 1, &["80"]);

    // The worker has not seen the first endpoint leave.
    host.ports.clear();
    host.start("new", 1, &["80"]);

    assert_eq!(
        host.state.has_default_route(&"new1".parse().unwrap()),
        Some(true)
    );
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
    assert_eq!(a.layout().unwrap().arrivals[&sent_to].backend.port, 8080);

    a.stop("web", 1);
    a.start("admin", 1, &["10.0.0.0/8:80"]);
    assert!(!a.layout().unwrap().arrivals.contains_key(&sent_to));
}

#[test]
fn the_backends_of_unreachable_hosts_are_the_last_resort() {
    let [mut a, mut b, mut c] = three_hosts("web", "web");

    c.receive(2, &b.records(), Presence::Missing);
    assert_eq!(c.choices(), [address(1)]);

    c.receive(1, &a.records(), Presence::Missing);
    assert_eq!(c.choices(), [address(1), address(2)]);

    c.receive(2, &b.records(), Presence::Failed);
    assert_eq!(c.choices(), [address(1)]);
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

    assert!(a.state.handle_ports(&EndpointPorts::new()));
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

#[test]
fn a_container_stays_restricted_across_a_restart() {
    let mut host = Host::new(1);
    host.start("app", 1, &[]);
    let routed = host.state.stored.routed.values_mut().next().unwrap();
    routed.egress = Some(Arc::new(Restriction {
        identity: Identity::stand_in("app"),
        allowlist: Allowlist::default(),
        name_servers: Vec::new(),
        extra_hosts: Vec::new(),
        subnets: Vec::new(),
        is_privileged: false,
    }));

    let stored = serde_json::to_value(host.state.stored()).unwrap();
    host.restart(serde_json::from_value(stored).unwrap());
    assert_eq!(host.state.restricted().len(), 1);
}

#[test]
fn a_stored_port_is_closed_if_the_labels_do_not_ask_for_it() {
    let mut host = Host::new(1);
    host.start("web", 1, &["80"]);
    let endpoint = "web1".parse().unwrap();
    let asking = Request {
        ports: vec![("80".parse().unwrap(), 8080)],
        ..Request::default()
    };

    assert!(!host.state.handle_labels(&endpoint, &asking));
    assert_eq!(host.sockets(), ["192.0.2.1:80"]);
    assert!(host.state.handle_labels(&endpoint, &Request::default()));
    assert_eq!(host.sockets(), [""; 0]);
}
