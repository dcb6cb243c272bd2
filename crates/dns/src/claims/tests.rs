//! Tests of several hosts, whose records are passed on by hand.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use tempfile::TempDir;
use weave_mesh::{MeshEvent, Presence, Records};

use super::*;
use crate::answer::intercepted::{Intercepted, Interception};
use crate::answer::{Parsed, QueryKind, QueryOutcome, Scratch};
use crate::{Binding, DnsConfig, LocalContainer, NameRequest, Sandbox, SandboxNetwork};

/// A daemon whose containers have the alias `db`, and the address 10.0.0.HOST.
struct Host {
    number: u8,
    dir: Arc<TempDir>,
    dns: Dns,
    published: Arc<Mutex<BTreeMap<Kind, Records>>>,
}

fn segment() -> SegmentId {
    SegmentId::of_name("app")
}

fn data() -> DataHolder {
    DataHolder {
        data: "volume data".to_owned(),
        created: UNIX_EPOCH,
        is_replica: false,
        service: None,
    }
}

fn hosts<const N: usize>() -> [Host; N] {
    let new = |index: usize| {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        Host::boot(u8::try_from(index + 1).unwrap(), dir)
    };
    std::array::from_fn(new)
}

/// Lets these hosts exchange their records.
fn gossip(hosts: &[&Host]) {
    for _ in 0..3 {
        for from in hosts {
            for to in hosts.iter().filter(|to| to.number != from.number) {
                to.receive(from, Presence::Reachable);
            }
        }
    }
}

impl Host {
    fn boot(number: u8, dir: Arc<TempDir>) -> Self {
        let config = DnsConfig {
            id: PeerId::from_bytes([number; 16]),
            ..DnsConfig::for_test(dir.path())
        };
        let published = Arc::<Mutex<BTreeMap<_, _>>>::default();
        let sink = Arc::clone(&published);
        let publish = move |kind, records| drop(sink.lock().insert(kind, records));
        let dns = Dns::start(&config, Store::at(dir.path()), publish);
        dns.update_containers(BTreeMap::new());
        Self {
            number,
            dir,
            dns,
            published,
        }
    }

    fn reboot(&self) -> Self {
        assert!(self.dns.shared.claims.save());
        Self::boot(self.number, Arc::clone(&self.dir))
    }

    fn receive(&self, from: &Self, presence: Presence) {
        let peer = PeerId::from_bytes([from.number; 16]);
        let event = |kind| MeshEvent::records(peer, kind, &from.published.lock()[&kind], presence);
        let shared = &self.dns.shared;
        shared.write(|zone| zone.table.handle_mesh_event(event(Kind::NAME)));
        self.dns.change_claims(|state, _| {
            state.ledger.handle_mesh_event(match presence {
                Presence::Reachable => MeshEvent::Reachable {
                    peer,
                    address: None,
                },
                _ => MeshEvent::Unreachable { peer },
            });
            state.ledger.handle_mesh_event(event(Kind::CLAIM));
        });
    }

    /// Starts a new container, as the plugin does.
    fn run(&self, name: &str, holder: DataHolder) -> Result<(), NameTaken> {
        self.admit(name, holder.clone())?;
        self.start(name, Some(holder));
        Ok(())
    }

    fn admit(&self, name: &str, holder: DataHolder) -> Result<(), NameTaken> {
        self.dns.admit(NewContainer {
            id: name.to_owned(),
            name: name.to_owned(),
            aliases: vec!["db".to_owned()],
            endpoint: "e1".parse().unwrap(),
            segment: segment(),
            holder,
        })
    }

    /// Starts a container that has started before.
    fn start(&self, name: &str, holder: Option<DataHolder>) {
        let names = [name, "db"].map(|name| format!("{name}.weave.local").parse().unwrap());
        let container = LocalContainer {
            name: name.to_owned(),
            bindings: vec![Binding {
                segment: Some(segment()),
                addresses: vec![[10, 0, 0, self.number].into()],
                names: names.into(),
            }],
            ..LocalContainer::default()
        };
        let changes = [(name.to_owned(), Some(container))];
        self.dns.update_containers(changes.into());
        let holders = holder.map(|holder| (name.to_owned(), holder));
        self.dns
            .set_data_holders(holders, BTreeSet::new(), |_| true);
    }

    fn stop(&self, name: &str) {
        self.dns.update_containers([(name.to_owned(), None)].into());
        self.dns.set_data_holders(None, BTreeSet::new(), |_| false);
    }

    fn add(&self, container: &str, addresses: &[u8], name: &str) {
        let request = NameRequest {
            name: Some(name.parse().unwrap()),
            container: Some(container.to_owned()).filter(|name| !name.is_empty()),
            addresses: addresses.iter().map(|a| [192, 0, 2, *a].into()).collect(),
        };
        self.dns.add(request).unwrap();
    }

    /// Returns the last byte of each address of a name.
    fn resolve(&self, name: &str) -> Vec<u8> {
        let addresses = self.dns.lookup(&name.parse().unwrap(), |_, _| true);
        let last =
            |address: &std::net::IpAddr| address.to_string().rsplit('.').next()?.parse().ok();
        let mut bytes = Vec::from_iter(addresses.iter().filter_map(last));
        bytes.sort_unstable();
        bytes
    }

    fn outages(&self) -> String {
        let warnings = self.dns.lost_names(&Nicknames::default());
        warnings.into_iter().map(|one| one.message).collect()
    }
}

#[test]
fn a_new_container_is_refused_only_while_another_host_serves_its_name() {
    let [one, two] = hosts();
    one.admit("old", data()).unwrap();
    gossip(&[&one, &two]);
    let taken = two.run("new", data()).unwrap_err();
    assert_eq!(taken.name, "db");
    assert_eq!(taken.owner, "container old (volume data)");

    one.start("old", Some(data()));
    one.admit("neighbour", data()).unwrap();
    two.receive(&one, Presence::Missing);
    assert!(!two.run("new", data()).unwrap_err().is_reachable);

    one.stop("old");
    gossip(&[&one, &two]);
    two.run("new", data()).unwrap();
}

#[test]
fn the_newer_claim_wins_on_every_host_whatever_the_clocks_say() {
    let [one, two, three] = hosts();
    let created = SystemTime::now() + Duration::from_secs(86_400);
    one.start("old", Some(DataHolder { created, ..data() }));
    two.receive(&one, Presence::Failed);
    two.run("new", data()).unwrap();

    gossip(&[&one, &two, &three]);
    for host in [&one, &two, &three] {
        assert_eq!(host.resolve("db"), [2]);
        assert_eq!(host.resolve("old"), [1]);
    }
    assert!(
        one.outages()
            .contains("lost the name db to the newer container new")
    );
    assert_eq!(two.outages(), "");
    let entries = three.dns.entries();
    assert_eq!(entries.len(), 3, "{entries:?}");
}

#[test]
fn a_name_returns_to_its_old_owner_only_on_request() {
    let [one, two, three] = hosts();
    one.run("old", data()).unwrap();
    for host in [&two, &three] {
        host.receive(&one, Presence::Failed);
    }
    two.run("new", data()).unwrap();
    gossip(&[&two, &three]);

    // The old owner has never heard of the new one, which is down after all hosts have rebooted.
    let (one, three) = (one.reboot(), three.reboot());
    one.start("old", Some(data()));
    three.receive(&one, Presence::Reachable);
    assert_eq!(three.resolve("db"), [0; 0]);
    gossip(&[&one, &three]);
    assert_eq!(one.resolve("db"), [0; 0]);
    assert!(one.outages().contains("container new"));

    // It remembers that by itself, and removing or recreating the new container changes nothing.
    let one = one.reboot();
    one.start("old", Some(data()));
    assert_eq!(one.resolve("db"), [0; 0]);
    two.stop("new");
    two.dns.forget_container("new").unwrap();
    gossip(&[&one, &two, &three]);
    assert_eq!(two.resolve("db"), [0; 0]);
    two.run("newer", data()).unwrap();

    gossip(&[&one, &two, &three]);
    one.add("old", &[], "db");
    gossip(&[&one, &two, &three]);
    for host in [&one, &two, &three] {
        assert_eq!(host.resolve("db"), [1]);
    }
    assert_eq!(one.outages(), "");
    assert!(
        two.outages()
            .contains("container newer (volume data) has lost")
    );
}

#[test]
fn a_container_that_is_recreated_at_boot_makes_no_newer_claim() {
    let [one, two] = hosts();
    one.run("old", data()).unwrap();
    two.receive(&one, Presence::Failed);
    two.run("new", data()).unwrap();

    // Let the clock pass the stamp of the new owner.
    std::thread::sleep(Duration::from_millis(5));
    let one = one.reboot();
    one.admit("recreated", data()).unwrap();
    gossip(&[&one, &two]);
    one.start("recreated", Some(data()));
    gossip(&[&one, &two]);
    assert_eq!(one.resolve("db"), [2]);
}

#[test]
fn old_data_wins_no_name_by_getting_a_new_container() {
    for (knows_defeat, is_removed_first) in [(true, false), (true, true), (false, true)] {
        let [one, two] = hosts();
        one.run("old", data()).unwrap();
        two.receive(&one, Presence::Failed);
        two.run("new", data()).unwrap();
        if knows_defeat {
            gossip(&[&one, &two]);
        }
        if is_removed_first {
            one.stop("old");
            one.dns.forget_container("old").unwrap();
        }

        // Let the clock pass the stamp of the new owner.
        std::thread::sleep(Duration::from_millis(5));
        let one = one.reboot();
        if knows_defeat {
            two.stop("new");
            gossip(&[&one, &two]);
        }
        one.run("recreated", data()).unwrap();
        two.start("new", Some(data()));
        gossip(&[&one, &two]);
        assert_eq!(one.resolve("db"), [2], "{knows_defeat} {is_removed_first}");
    }
}

#[test]
fn data_can_move_back_to_a_host_that_had_handed_it_over() {
    let [one, two] = hosts();
    one.run("first", data()).unwrap();
    one.stop("first");
    one.dns.forget_container("first").unwrap();
    gossip(&[&one, &two]);
    two.run("second", data()).unwrap();
    two.stop("second");
    gossip(&[&one, &two]);

    one.run("third", data()).unwrap();
    gossip(&[&one, &two]);
    assert_eq!(two.resolve("db"), [1]);
}

#[test]
fn only_the_loss_of_an_own_name_replaces_a_container() {
    let [one, two] = hosts();
    one.start("old", Some(data()));
    two.run("new", data()).unwrap();
    gossip(&[&one, &two]);
    assert_eq!(*one.dns.replaced().borrow(), ["old".to_owned()].into());
    assert!(two.dns.replaced().borrow().is_empty());

    one.add("old", &[], "db");
    for (host, container) in [(&one, "old"), (&two, "new")] {
        host.add(container, &[], "primary");
        gossip(&[&one, &two]);
    }
    assert_eq!(one.resolve("primary"), [2]);
    assert!(one.dns.replaced().borrow().is_empty());
    assert!(one.reboot().dns.replaced().borrow().is_empty());
}

#[test]
fn nothing_remains_of_a_dispute_once_the_loser_is_removed() {
    let [one, two] = hosts();
    one.start("old", Some(data()));
    two.run("new", data()).unwrap();
    gossip(&[&one, &two]);

    one.stop("old");
    assert_eq!(one.outages(), "");
    assert_eq!(one.dns.absent_containers(), ["old".to_owned()].into());
    one.dns.forget_container("old").unwrap();
    gossip(&[&one, &two]);
    for host in [&one, &two] {
        assert!(host.dns.shared.read(|zone| zone.table.losers().is_empty()));
    }
    assert_eq!(one.published.lock()[&Kind::CLAIM].len(), 1);
}

#[test]
fn after_an_upgrade_the_younger_container_wins_whichever_host_is_first() {
    let [one, two] = hosts();
    let created = UNIX_EPOCH + Duration::from_secs(1);
    one.start("young", Some(DataHolder { created, ..data() }));
    gossip(&[&one, &two]);
    two.start("old", Some(data()));
    gossip(&[&one, &two]);
    assert_eq!(two.resolve("db"), [1]);
}

#[test]
fn replicas_share_their_names() {
    let replica = || DataHolder {
        is_replica: true,
        ..data()
    };
    let [one, two, three] = hosts();
    one.run("a", replica()).unwrap();
    gossip(&[&one, &two, &three]);
    two.run("b", replica()).unwrap();
    three.run("c", data()).unwrap_err();
    three.start("c", None);
    gossip(&[&one, &two, &three]);
    assert_eq!(one.resolve("db"), [1, 2, 3]);

    let [owner, newcomer] = hosts();
    owner.run("unlabelled", data()).unwrap();
    gossip(&[&owner, &newcomer]);
    newcomer.run("labelled", replica()).unwrap_err();

    // An added name still has one owner, so that one of them can be the primary.
    for (host, container) in [(&two, "b"), (&one, "a")] {
        host.add(container, &[], "primary");
        gossip(&[&one, &two, &three]);
        assert_eq!(three.resolve("primary"), [host.number]);
    }
}

#[test]
fn projects_on_a_shared_network_may_have_the_same_service() {
    let of = |project: &str| DataHolder {
        service: Some((project.to_owned(), "db".to_owned())),
        ..data()
    };
    let [one, two] = hosts();
    one.run("a", of("shop")).unwrap();
    gossip(&[&one, &two]);
    two.run("b", of("shop")).unwrap_err();
    two.run("b", data()).unwrap_err();
    two.run("b", of("blog")).unwrap();
    gossip(&[&one, &two]);
    assert_eq!(one.resolve("db"), [1, 2]);
}

#[test]
fn added_names_compete_unless_they_agree_or_lead_to_no_data() {
    let [one, two] = hosts();
    for (host, container) in [(&one, "a"), (&two, "b")] {
        host.start(container, None);
        host.add(container, &[], "www");
        host.add("", &[9], "printer");
        host.add("", &[3 - host.number], "primary");
        gossip(&[&one, &two]);
    }

    assert_eq!(one.resolve("www"), [1, 2]);
    assert_eq!(one.resolve("primary"), [1]);
    assert!(
        one.outages()
            .contains("lost the name primary to the newer address 192.0.2.1")
    );
    one.receive(&two, Presence::Failed);
    assert_eq!(one.resolve("printer"), [9]);
    assert_eq!(one.resolve("primary"), [0; 0]);
}

#[test]
fn docker_is_not_left_to_answer_with_the_local_loser() {
    use hickory_proto::op::{Message, MessageType, OpCode, Query};
    use hickory_proto::rr::{Name, RecordType};

    let [one, two] = hosts();
    one.start("old", Some(data()));
    two.run("new", data()).unwrap();
    gossip(&[&one, &two]);
    let subnets = [(segment(), ["10.0.0.0/24".parse().unwrap()].into())];
    one.dns.set_subnets(subnets.into());

    let sandbox = Sandbox {
        networks: vec![SandboxNetwork {
            endpoint: "e2".parse().unwrap(),
            segment: segment(),
            name: Some("app".to_owned()),
            links: [("sql".to_owned(), "db".to_owned())].into(),
        }],
        ..Sandbox::default()
    };
    let ask = |name: &str, from_docker: [u8; 4]| {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        let bytes = message.to_vec().unwrap();
        let intercepted = Intercepted {
            query: &Parsed::new(&bytes),
            transport: weave_resolver::client::Transport::Udp,
            from_docker: Some(&[from_docker.into()]),
        };
        let scratch = &mut Scratch::new([0; 32]);
        let shared = &one.dns.shared;
        shared.read(|zone| zone.intercept(intercepted, &sandbox, scratch))
    };

    for outcome in [QueryOutcome::Found, QueryOutcome::Empty] {
        for name in ["db.", "db.app.", "sql."] {
            let expected = Interception::Reply(QueryKind::A, outcome);
            assert_eq!(ask(name, [10, 0, 0, 1]), expected, "{name}");
        }
        one.receive(&two, Presence::Failed);
    }
    assert_eq!(
        ask("db.", [172, 18, 0, 2]),
        Interception::Pass(QueryKind::A)
    );
}

#[test]
fn captured_owners_load_whole() {
    weave_common::golden::assert_loads_whole::<super::Memory>("f0543944", super::CLAIMS_DOCUMENT);
}
