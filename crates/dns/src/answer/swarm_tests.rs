//! Tests of the names on a swarm network, from the tasks of several hosts to the responses.

use std::net::Ipv4Addr;

use weave_common::stage::Stage;
use weave_common::types::PeerId;
use weave_mesh::{Kind, MeshEvent, Presence, Records};

use super::tests::{ask, sandbox};
use super::*;
use crate::local::{Local, LocalContainer};
use crate::record::Binding;
use crate::sandbox::OtherNames;
use crate::swarm::{LocalTask, SwarmNames, TaskEndpoint};
use crate::table::Table;

const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 100);

fn segment() -> SegmentId {
    SegmentId::of_swarm_network(&"n1".parse().unwrap())
}

/// Returns the task `number` of `web`, which has the alias `www` and the address `10.0.1.NUMBER`.
fn task(number: u8, vip: Option<Ipv4Addr>) -> LocalTask {
    LocalTask {
        container: format!("{number:012}"),
        name: format!("web.{number}.{number:025}"),
        service_id: "s1".to_owned(),
        service: "web".to_owned(),
        identity: None,
        stage: Stage::Ready,
        endpoints: vec![TaskEndpoint {
            segment: segment(),
            address: [10, 0, 1, number].into(),
            vip,
            aliases: vec!["www".to_owned()],
        }],
    }
}

struct Swarm {
    zone: Zone,
    client: Sandbox,
}

impl Swarm {
    /// Creates a host without tasks, whose client is on the network `app`.
    fn new() -> Self {
        let domain: DnsName = "weave.local".parse().unwrap();
        let table = Table::new(PeerId::from_bytes([0; 16]), &domain);
        let mut zone = Zone::new(domain.clone(), 1, table, std::time::Instant::now());
        zone.handle_container("client".to_owned(), Some(LocalContainer::default()));
        zone.table.handle_complete();
        zone.swarm.handle_tasks(Some(Vec::new()), &domain);
        let subnets = ["10.0.1.0/24".parse().unwrap()];
        zone.subnets.insert(segment(), subnets.into());

        let mut client = sandbox(&["app"]);
        client.networks[0].segment = segment();
        Self { zone, client }
    }

    /// Sets another host, whose one container runs `task` with the hostname `node`. `listed` are the
    /// tasks that it registers.
    fn set_host(&mut self, task: &LocalTask, listed: Option<Vec<LocalTask>>, presence: Presence) {
        let (domain, address) = (self.zone.domain.clone(), task.endpoints[0].address);
        let names = [&task.name, "node"].map(|name| registered_name(name, &domain).unwrap());
        let container = LocalContainer {
            name: task.name.clone(),
            bindings: vec![Binding {
                segment: Some(segment()),
                addresses: vec![address.into(), address.to_ipv6_mapped().into()],
                names: names.into(),
            }],
            ..LocalContainer::default()
        };

        let (mut local, mut swarm) = (Local::default(), SwarmNames::default());
        local.handle_container(task.container.clone(), Some(container.into()));
        swarm.handle_tasks(listed, &domain);
        let own = local.records();
        let names: Records = own.iter().chain(swarm.records()).collect();

        let owner = PeerId::from_bytes([address.octets()[3]; 16]);
        let peer = Records::from_iter([("", "peer")]);
        for (kind, records) in [(Kind::PEER, peer), (Kind::NAME, names)] {
            let event = MeshEvent::records(owner, kind, &records, presence);
            self.zone.swarm.handle_mesh_event(&event);
            self.zone.table.handle_mesh_event(event);
        }
    }

    fn run(&mut self, task: LocalTask) {
        self.set_host(&task, Some(vec![task.clone()]), Presence::Reachable);
    }

    fn ask(&self, question: &str) -> String {
        ask(&self.zone, &self.client, question, None)
    }

    fn ask_after_docker(&self, question: &str, addresses: &[[u8; 4]]) -> String {
        let addresses = Vec::from_iter(addresses.iter().copied().map(IpAddr::from));
        ask(&self.zone, &self.client, question, Some(&addresses))
    }
}

#[test]
fn a_service_has_the_names_that_docker_gives_it() {
    let mut swarm = Swarm::new();
    swarm.run(task(1, Some(VIP)));
    swarm.run(task(2, Some(VIP)));

    let name = task(2, None).name;
    for (question, expected) in [
        ("web", "10.0.1.100"),
        ("WWW.app", "10.0.1.100"),
        ("web.app", "10.0.1.100"),
        ("web AAAA", ""),
        ("tasks.web", "10.0.1.1 10.0.1.2"),
        ("tasks.www.app", "10.0.1.1 10.0.1.2"),
        ("node", "10.0.1.1 10.0.1.2"),
        ("node AAAA", ""),
        (&name, "10.0.1.2"),
        ("000000000002", "10.0.1.2"),
        ("100.1.0.10.in-addr.arpa PTR", "web.app."),
        ("2.1.0.10.in-addr.arpa PTR", &format!("{name}.app.")),
        ("web.other", "pass"),
    ] {
        assert_eq!(swarm.ask(question), expected, "{question}");
    }
}

#[test]
fn a_task_has_only_its_reverse_name_until_it_is_healthy() {
    let mut swarm = Swarm::new();
    let task = task(1, Some(VIP));
    swarm.set_host(&task, Some(Vec::new()), Presence::Reachable);

    for name in ["web", "tasks.web", "node", &task.name, &task.container] {
        assert_eq!(swarm.ask(name), "pass", "{name}");
    }
    assert_eq!(swarm.ask(&format!("{}.app", task.name)), "10.0.1.1");
}

#[test]
fn a_withdrawn_task_only_stands_in_for_a_successor_that_is_not_ready() {
    let mut swarm = Swarm::new();
    for (number, stage, expected) in [
        (1, Stage::Withdrawn, "pass"),
        (2, Stage::WarmingUp, "10.0.1.1"),
        (2, Stage::Ready, "10.0.1.2"),
        (1, Stage::Stopping, "10.0.1.2"),
        (2, Stage::WarmingUp, "10.0.1.2"),
        (2, Stage::Stopping, "pass"),
    ] {
        swarm.run(LocalTask {
            stage,
            ..task(number, Some(VIP))
        });
        assert_eq!(swarm.ask("tasks.web"), expected, "{number} {stage:?}");
        assert_eq!(swarm.ask("web"), "10.0.1.100");
    }
}

#[test]
fn a_silent_node_is_avoided_although_docker_still_lists_it() {
    let mut swarm = Swarm::new();
    swarm.run(task(1, None));
    swarm.run(task(2, None));
    assert_eq!(swarm.ask("www"), "10.0.1.1 10.0.1.2");

    let silent = task(2, None);
    swarm.set_host(&silent, Some(vec![silent.clone()]), Presence::Suspected);
    assert_eq!(swarm.ask("www"), "10.0.1.1");

    // The client is also on an overlay, whose namesake Docker may prefer.
    swarm.client.other_names = OtherNames::Unknown;
    let both = [[10, 0, 1, 1], [10, 0, 1, 2]];
    assert_eq!(swarm.ask_after_docker("www", &both), "10.0.1.1");
    assert_eq!(swarm.ask_after_docker("www", &[[10, 0, 2, 1]]), "pass");
}

#[test]
fn docker_adds_the_tasks_of_a_node_that_registers_none() {
    let mut swarm = Swarm::new();
    swarm.run(task(1, None));
    swarm.set_host(&task(2, None), None, Presence::Reachable);

    let both = [[10, 0, 1, 1], [10, 0, 1, 2]];
    assert_eq!(swarm.ask("web"), "probe");
    assert_eq!(swarm.ask_after_docker("web", &both), "pass");
    assert_eq!(swarm.ask_after_docker("web", &[]), "10.0.1.1");

    swarm.set_host(&task(2, None), None, Presence::Failed);
    assert_eq!(swarm.ask("web"), "10.0.1.1");
}
