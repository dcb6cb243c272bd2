use std::path::PathBuf;

use super::*;
use crate::counters::Subject;
use crate::party::Verdict;
use crate::party::tests::port;
use crate::workload::ALLOW;
use crate::workload::tests::workload;

/// A host whose endpoint `n` is `e{n}`, with the addresses of [`port`].
pub(crate) struct TestHost {
    pub state: PolicyState,
    ports: EndpointPorts,
    pub now: Instant,
}

impl TestHost {
    pub(crate) fn new(number: u8) -> Self {
        let me = PeerId::from_bytes([number; 16]);
        let now = Instant::now();
        let mut state = PolicyState::new(me, &EndpointPorts::new(), StoredWorkloads::new(), false);
        state.handle_mesh_event(MeshEvent::Current, now);
        Self {
            state,
            ports: EndpointPorts::new(),
            now,
        }
    }

    pub(crate) fn admit(&mut self, number: u8, option: Option<&str>, workload: Workload) {
        self.admit_port(number, port(number, option), workload);
    }

    pub(crate) fn admit_port(&mut self, number: u8, port: EndpointPort, workload: Workload) {
        self.state.handle_admit(&endpoint(number), &port, workload);
        self.ports.insert(endpoint(number), port);
    }

    pub(crate) fn remove(&mut self, number: u8) {
        self.ports.remove(&endpoint(number));
        self.state.handle_ports(&self.ports, self.now);
    }

    fn start(&mut self, number: u8, name: &str, allow: Option<&str>) {
        let labels: Vec<_> = allow.map(|allow| (ALLOW, allow)).into_iter().collect();
        self.admit(number, None, workload(name, &labels));
    }

    fn receive(&mut self, other: &Self, presence: Presence) {
        for (kind, records) in other.state.records() {
            self.state.handle_mesh_event(
                MeshEvent::records(other.state.me, kind, &records, presence),
                self.now,
            );
        }
    }

    /// Returns the endpoints of all hosts.
    fn parties(&self) -> Vec<Party> {
        let parties = self.state.parties_of(&SegmentId::of_name("web"));
        parties.all().map(|found| found.party).collect()
    }

    fn warnings(&self, other: &Self) -> String {
        let network = NetworkView {
            segment: SegmentId::of_name("web"),
            name: "web".to_owned(),
            hosts: [(other.state.me, "other".to_owned())].into(),
        };
        let warnings = self.state.status(&[network]).warnings;
        warnings
            .into_iter()
            .map(|warning| warning.message)
            .collect()
    }
}

pub(crate) fn endpoint(number: u8) -> EndpointId {
    format!("e{number}").parse().unwrap()
}

/// Exchanges records until neither host has anything to publish.
pub(crate) fn exchange(a: &mut TestHost, b: &mut TestHost) {
    let deliver = |from: &mut TestHost, to: &mut TestHost| {
        let has_changes = from.state.refresh(from.now);
        to.receive(from, Presence::Reachable);
        has_changes
    };
    while deliver(a, b) | deliver(b, a) {}
}

/// Returns a host with `shop/db`, which allows `api:80`, and one with `shop/api`.
fn server_and_client() -> (TestHost, TestHost) {
    let (mut server, mut client) = (TestHost::new(1), TestHost::new(2));
    server.start(1, "shop/db", Some("api:80, backup"));
    client.start(2, "shop/api", None);
    exchange(&mut server, &mut client);
    (server, client)
}

#[test]
fn without_policy_there_are_no_rules_and_no_records_of_endpoints() {
    let mut host = TestHost::new(1);
    host.start(1, "shop/db", None);
    host.state.refresh(host.now);
    let support = Records::from_iter([("", encode(&Support::default()))]);
    assert_eq!(
        host.state.records(),
        [(Kind::POLICY, support), (Kind::PARTY, Records::default())]
    );
    assert!(!host.state.has_update() && host.state.poll_timeout().is_none());
}

#[test]
fn all_hosts_validate_sources_while_any_has_a_protected_endpoint() {
    let (mut server, mut client) = server_and_client();
    assert!(client.state.ports["vpe2"].as_ref().unwrap().checks_source);
    assert_eq!(
        client.state.hosts_allowing(&endpoint(2)),
        [server.state.me].into()
    );

    server.remove(1);
    exchange(&mut server, &mut client);
    assert!(client.state.has_ports(), "the server may be restarting");
    server.now = server.state.poll_timeout().unwrap();
    exchange(&mut server, &mut client);
    assert!(!client.state.has_ports());
    assert!(server.parties().is_empty());

    server.now += DEPARTED_LIFETIME;
    server.state.handle_deleted(&["vpe1".to_owned()]);
    server.state.refresh(server.now);
    assert!(server.state.segments.is_empty());
}

#[test]
fn a_removed_port_is_blocked_until_it_is_deleted() {
    let (mut server, mut client) = server_and_client();
    server.remove(1);
    exchange(&mut server, &mut client);
    assert_eq!(*server.state.ports, [("vpe1".to_owned(), None)].into());
    server.state.handle_deleted(&["vpe1".to_owned()]);
    exchange(&mut server, &mut client);
    assert!(!server.state.has_ports());
}

#[test]
fn a_container_may_send_from_the_addresses_of_all_its_endpoints() {
    let (mut server, mut client) = server_and_client();
    let second = EndpointPort {
        sandbox: port(2, None).sandbox,
        ..port(3, None)
    };
    client
        .state
        .handle_admit(&endpoint(3), &second, Workload::default());
    client.start(4, "other", None);
    exchange(&mut server, &mut client);
    let counts = client
        .state
        .ports
        .values()
        .flatten()
        .map(|rules| rules.addresses.len());
    assert_eq!(Vec::from_iter(counts), [6, 6, 3]);

    // The other hosts must not expect a particular MAC address with them.
    let is_pinned = |server: &TestHost, number| {
        let mut parties = server.parties().into_iter();
        parties.any(|party| party.mac == port(number, None).mac && party.is_pinned())
    };
    assert_eq!(
        [2, 3, 4].map(|number| is_pinned(&server, number)),
        [false, false, true]
    );

    let (_, elements) = server.state.take_snapshot();
    let is_granted = |element: &SetElement| {
        matches!(*element, SetElement::Client { mac, address, .. }
            if mac == port(2, None).mac && address == second.addresses[0])
    };
    assert!(elements.iter().any(is_granted));

    // `client.ports` lacks the second endpoint.
    client.remove(4);
    exchange(&mut server, &mut client);
    assert!(is_pinned(&server, 2));
}

#[test]
fn a_remote_container_changes_no_rules() {
    let (mut server, mut client) = server_and_client();
    let (before, _) = server.state.take_update();
    client.start(3, "backup", Some("none"));
    exchange(&mut server, &mut client);
    let (after, elements) = server.state.take_update();
    assert!(Arc::ptr_eq(&before, &after));
    assert_eq!(elements.into_listed().len(), 11);
}

#[test]
fn a_reused_address_inherits_nothing() {
    let (mut server, mut client) = server_and_client();
    let verdict = |host: &TestHost| {
        let [from, to] = [2, 1].map(|last| [10, 40, 0, last].into());
        host.state
            .decide(&SegmentId::of_name("web"), from, to, "80".parse().unwrap())
            .verdict
    };
    assert_eq!([verdict(&server), verdict(&client)], [Verdict::Allowed; 2]);
    client.remove(2);
    client.start(2, "intruder", None);
    exchange(&mut server, &mut client);
    assert_eq!([verdict(&server), verdict(&client)], [Verdict::Denied; 2]);
    let (_, elements) = server.state.take_snapshot();
    assert!(
        !elements
            .iter()
            .any(|element| matches!(element, SetElement::Client { .. }))
    );
}

#[test]
fn a_restarted_daemon_publishes_nothing_until_it_knows_who_needs_its_endpoints() {
    let (_, client) = server_and_client();
    let mut restarted =
        PolicyState::new(client.state.me, &client.ports, StoredWorkloads::new(), true);
    restarted.refresh(client.now);
    assert_eq!(restarted.records(), []);
}

#[test]
fn an_endpoint_from_before_a_restart_yields_its_address() {
    let (mut server, client) = server_and_client();
    let mut other = TestHost::new(0);
    other.start(2, "intruder", None);
    exchange(&mut server, &mut other);

    server.receive(&client, Presence::Unconfirmed);

    let [from, to] = [2, 1].map(|last| [10, 40, 0, last].into());
    let decision = server
        .state
        .decide(&SegmentId::of_name("web"), from, to, "80".parse().unwrap());
    assert_eq!(decision.verdict, Verdict::Denied);
    assert_eq!(server.state.responsive_hosts(), [other.state.me].into());
}

#[test]
fn a_host_without_endpoints_on_a_segment_decodes_it_on_demand() {
    let (mut server, mut client) = server_and_client();
    let mut bystander = TestHost::new(3);
    exchange(&mut server, &mut bystander);
    exchange(&mut client, &mut bystander);

    assert!(
        bystander
            .state
            .segments
            .values()
            .all(|segment| segment.compiler.is_none())
    );
    assert_eq!(bystander.parties().len(), 2);
}

#[test]
fn after_a_restart_a_port_without_a_stored_workload_is_closed_if_there_is_a_table() {
    let (mut server, _) = server_and_client();
    let stored = server.state.take_workloads().unwrap();
    let restart =
        |stored, has_table| PolicyState::new(server.state.me, &server.ports, stored, has_table);
    let restored = restart(stored, true);
    assert_eq!(
        restored.local["vpe1"].party,
        server.state.local["vpe1"].party
    );
    assert!(restart(StoredWorkloads::new(), true).is_protected(&endpoint(1)));
    assert!(!restart(StoredWorkloads::new(), false).is_protected(&endpoint(1)));
}

#[test]
fn monitoring_counts_flows_without_filtering_and_expires() {
    let (mut host, mut other) = (TestHost::new(1), TestHost::new(2));
    host.start(1, "a", None);
    other.start(2, "b", None);
    host.state.handle_monitor(host.now + Duration::from_secs(5));
    exchange(&mut host, &mut other);
    let rules = host.state.ports["vpe1"].as_ref().unwrap();
    assert!(rules.counts_flows && !rules.checks_source && rules.filter.is_none());
    assert!(host.parties().len() == 2 && !other.state.has_ports());
    host.now = host.state.poll_timeout().unwrap();
    exchange(&mut host, &mut other);
    assert!(!host.state.has_ports());
}

#[test]
fn status_names_missing_sources_and_hosts_that_do_not_enforce() {
    let (mut server, mut client) = server_and_client();
    assert_eq!(
        server.state.status(&[]).protected[0].missing_sources,
        ["backup"]
    );
    assert_eq!(server.warnings(&client), "");
    assert!(
        server
            .warnings(&TestHost::new(3))
            .contains("NOT enforced on other: it has not reported")
    );

    client
        .state
        .handle_installed(Some("no nf_tables".to_owned()));
    exchange(&mut server, &mut client);
    assert!(
        server
            .warnings(&client)
            .contains("NOT enforced on other: no nf_tables")
    );
    assert!(
        client
            .warnings(&server)
            .contains("NOT enforced on this host: no nf_tables")
    );

    client.remove(2);
    client.admit(3, Some("edge/*"), workload("c", &[]));
    exchange(&mut server, &mut client);
    assert!(
        server
            .warnings(&client)
            .contains("not set on this host, but `edge/*` on other")
    );
}

#[test]
fn only_a_removal_at_the_same_time_explains_the_hosts_spoofed_packets() {
    let mut host = TestHost::new(1);
    host.start(1, "db", Some("none"));
    host.start(2, "client", None);
    let exposed = EndpointPort {
        sandbox: PathBuf::new(),
        ..port(3, None)
    };
    host.admit_port(3, exposed, Workload::default());
    host.state.refresh(host.now);

    let is_explained = |host: &TestHost, sender: u8, owner: u8, seen: Instant| {
        let subject = Subject::Spoofed {
            port: port_name(&endpoint(sender)),
            address: [10, 40, 0, owner].into(),
        };
        host.state.is_from_leaving_container(&subject, seen)
    };
    let minute = Duration::from_secs(60);
    let earlier = host.now;
    assert!(!is_explained(&host, 3, 2, earlier), "still running");

    host.now += minute;
    host.remove(2);
    assert!(is_explained(&host, 3, 2, host.now));
    assert!(!is_explained(&host, 3, 2, earlier));
    assert!(!is_explained(&host, 3, 2, host.now + minute));
    assert!(!is_explained(&host, 3, 9, host.now), "an unused address");
    assert!(!is_explained(&host, 1, 2, host.now), "sent by a container");
}
