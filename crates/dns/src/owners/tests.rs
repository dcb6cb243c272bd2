//! Tests of the owners of names on a few hosts, whose records arrive at once.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::time::{Duration, Instant, UNIX_EPOCH};

use weave_common::golden::captures;
use weave_common::stage::Stage;
use weave_common::store::{Store, migration};
use weave_common::types::{PeerId, SegmentId};
use weave_mesh::{Kind, MeshEvent, Presence, Records};

use super::own::MAX_IDLE;
use super::register::MAX_FREE;
use super::stored;
use crate::simulation::{DOMAIN, Disk, Host};
use crate::{
    Binding, Dns, DnsConfig, Duty, LocalContainer, LocalTask, MoveError, NameRequest, NewContainer,
    Profile, Target, TaskEndpoint,
};

const HOUR: Duration = Duration::from_secs(3600);

/// A container, written as `NAME [PROJECT/SERVICE] [+ALIAS] [@NETWORK] [FLAG]`. It is on `shared`
/// unless it names networks. The flags are `data`, `replica`, `task` and `advertised`.
#[derive(Debug, Clone, Copy)]
struct Spec<'a>(&'a str);

struct Hosts {
    hosts: Vec<Host>,
    now: Instant,
    /// What each address leads to, as `CONTAINER@HOST`.
    containers: BTreeMap<IpAddr, String>,
    /// The ID and the networks of each running container, by the same name.
    running: BTreeMap<String, (String, Vec<SegmentId>)>,
}

fn peer(host: usize) -> PeerId {
    PeerId::from_bytes([host as u8 + 1; 16])
}

impl<'a> Spec<'a> {
    fn words(self) -> impl Iterator<Item = &'a str> {
        self.0.split(' ')
    }

    fn name(self) -> &'a str {
        self.words().next().unwrap()
    }

    fn has(self, flag: &str) -> bool {
        self.words().skip(1).any(|word| word == flag)
    }

    fn aliases(self) -> Vec<String> {
        let aliases = self.words().filter_map(|word| word.strip_prefix('+'));
        let service = self
            .words()
            .filter_map(|word| Some(word.split_once('/')?.1));
        aliases.chain(service).map(str::to_owned).collect()
    }

    fn segments(self) -> Vec<SegmentId> {
        let mut names = Vec::from_iter(self.words().filter_map(|word| word.strip_prefix('@')));
        names.extend(names.is_empty().then_some("shared"));
        let segment = |name: &str| match name.strip_prefix("swarm-") {
            Some(id) => SegmentId::of_swarm_network(&id.parse().unwrap()),
            None => SegmentId::of_name(name),
        };
        names.into_iter().map(segment).collect()
    }

    fn profile(self) -> Profile {
        let duties = [("replica", Duty::Replica), ("task", Duty::Task)];
        let duty = duties.iter().find(|(flag, _)| self.has(flag));
        Profile {
            service: self
                .words()
                .find(|word| word.contains('/'))
                .map(str::to_owned),
            data: BTreeSet::from_iter(self.has("data").then(|| "volume data".to_owned())),
            duty: duty.map(|(_, duty)| *duty).unwrap_or_default(),
            ..Profile::default()
        }
    }
}

impl Hosts {
    fn new() -> Self {
        let now = Instant::now();
        let mut hosts = Self {
            hosts: Vec::from_iter((0..3).map(|host| Host::start(peer(host), Disk::default(), now))),
            now,
            containers: BTreeMap::new(),
            running: BTreeMap::new(),
        };
        for (host, dns) in hosts.hosts.iter_mut().enumerate() {
            dns.handle_containers(BTreeMap::new());
            for peer in (0..3).filter(|other| *other != host).map(peer) {
                let address = None;
                dns.handle_mesh_event(MeshEvent::Reachable { peer, address }, now);
            }
        }
        hosts.pass(Duration::ZERO);
        hosts
    }

    /// Lets time pass, and delivers records until none changes.
    fn pass(&mut self, time: Duration) {
        self.now += time;
        let mut is_quiet = false;
        while !is_quiet {
            is_quiet = true;
            for host in 0..self.hosts.len() {
                for (kind, records) in self.hosts[host].settle(self.now) {
                    is_quiet = false;
                    self.deliver(host, kind, &records, Presence::Reachable);
                }
            }
        }
    }

    fn deliver(&mut self, from: usize, kind: Kind, records: &Records, presence: Presence) {
        for to in (0..self.hosts.len()).filter(|to| *to != from) {
            let event = MeshEvent::records(peer(from), kind, records, presence);
            self.hosts[to].handle_mesh_event(event, self.now);
        }
    }

    /// Starts a new container as `docker run` does. Returns `false` if it is refused.
    fn run(&mut self, host: usize, spec: &str) -> bool {
        let spec = Spec(spec);
        for segment in spec.segments() {
            let new = NewContainer {
                name: spec.name().to_owned(),
                aliases: spec.aliases(),
                segment,
                profile: spec.profile(),
                is_advertised: spec.has("advertised"),
            };
            if self.hosts[host].admit(&new).is_err() {
                self.pass(Duration::ZERO);
                return false;
            }
        }
        self.start(host, spec.0);
        true
    }

    /// Starts a container that is not asked for its names.
    fn start(&mut self, host: usize, spec: &str) {
        let spec = Spec(spec);
        let place = format!("{}@{host}", spec.name());
        let id = format!("{:012x}", self.containers.len());
        let mut container = LocalContainer {
            name: spec.name().to_owned(),
            segments: spec.segments().into_iter().collect(),
            profile: Some(spec.profile()),
            ..LocalContainer::default()
        };

        let mut names = BTreeSet::from_iter(spec.aliases());
        names.insert(spec.name().to_owned());
        for segment in spec.segments() {
            let address = IpAddr::from((0x0a00_0000 + self.containers.len() as u32).to_be_bytes());
            self.containers.insert(address, place.clone());
            let names = names.iter().map(|name| format!("{name}.{DOMAIN}"));
            container.bindings.push(Binding {
                segment: Some(segment),
                addresses: vec![address],
                names: names.map(|name| name.parse().unwrap()).collect(),
            });
        }

        if spec.has("task") {
            self.hosts[host].handle_tasks(vec![task(&id, spec, &container)]);
        }
        self.hosts[host].handle_containers([(id.clone(), Some(container))].into());
        self.running.insert(place, (id, spec.segments()));
        self.pass(Duration::from_secs(1));
    }

    fn stop(&mut self, place: &str) -> String {
        let (id, _) = self.running.remove(place).unwrap();
        self.hosts[host_of(place)].handle_containers([(id.clone(), None)].into());
        self.pass(Duration::ZERO);
        id
    }

    fn remove(&mut self, place: &str) {
        let removed = self.stop(place);
        self.hosts[host_of(place)].handle_removals(|id| id != removed, self.now);
        self.pass(Duration::ZERO);
    }

    /// Returns the containers that `name` leads to in the container `client`, separated by spaces.
    fn resolve(&mut self, client: &str, name: &str) -> String {
        let (id, segments) = &self.running[client];
        let addresses = self.hosts[host_of(client)].resolve(id, segments, name, &[]);
        let found = BTreeSet::from_iter(addresses.iter().map(|one| self.containers[one].as_str()));
        Vec::from_iter(found).join(" ")
    }

    /// Runs `weave dns-add TARGET [-h NAME]` on a host, and returns how many names have moved.
    fn add(&mut self, host: usize, target: &str, name: Option<&str>) -> Result<usize, MoveError> {
        let moves = self.hosts[host].move_to(&parse(target), name, UNIX_EPOCH, self.now);
        self.pass(Duration::ZERO);
        Ok(moves?.len())
    }

    fn free(&mut self, host: usize, target: &str) -> Result<usize, MoveError> {
        let freed = self.hosts[host].free(&parse(target), self.now);
        self.pass(Duration::ZERO);
        Ok(freed?.len())
    }

    fn stands_by(&self, place: &str) -> bool {
        self.hosts[host_of(place)].verdicts()[&self.running[place].0]
    }
}

fn task(id: &str, spec: Spec<'_>, container: &LocalContainer) -> LocalTask {
    let identity = spec.profile().service;
    let endpoint = |binding: &Binding| TaskEndpoint {
        segment: binding.segment.clone().unwrap(),
        address: binding.addresses[0].to_string().parse().unwrap(),
        vip: None,
        aliases: spec.aliases(),
    };
    LocalTask {
        container: id.to_owned(),
        name: container.name.clone(),
        service_id: id.to_owned(),
        service: identity.clone().unwrap().replace('/', "_"),
        identity,
        stage: Stage::Ready,
        endpoints: container.bindings.iter().map(endpoint).collect(),
    }
}

fn host_of(place: &str) -> usize {
    place.split_once('@').unwrap().1.parse().unwrap()
}

fn parse(target: &str) -> Target {
    let (name, host) = target.split_once('@').unzip();
    Target {
        name: name.unwrap_or(target).to_owned(),
        host: host.map(|host| peer(host.parse().unwrap())),
    }
}

/// Returns hosts on which `shop/db` has an owner, a copy and a client, in this order.
fn shop() -> Hosts {
    let mut hosts = Hosts::new();
    for host in 0..2 {
        assert!(hosts.run(host, "shop-db-1 shop/db +postgres data"));
    }
    hosts.run(2, "api shop/api");
    hosts
}

#[test]
fn the_shapes_of_popular_compose_files() {
    // Each row has the containers on the first and the second host, whether the second one starts, and
    // a client on the second host with a name and what that leads to.
    let rows = [
        (
            "a chat server's search engine keeps its index in a folder beside the file",
            [
                "search chat/meilisearch data",
                "search chat/meilisearch data",
            ],
            true,
            ("api chat/api", "meilisearch", "search@0"),
        ),
        (
            "a document archive's database is started again by depends_on, without a volume",
            ["docs-db-1 docs/db data", "docs-db-1 docs/db"],
            true,
            ("web docs/web", "db", "docs-db-1@0"),
        ),
        (
            "a workflow tool's workers each have a volume, and nobody calls them",
            [
                "flow-worker-1 flow/worker data",
                "flow-worker-1 flow/worker data",
            ],
            true,
            ("main flow/main", "worker", "flow-worker-1@0"),
        ),
        (
            "a social server's job runners are on two networks",
            [
                "jobs social/jobs @in @out data",
                "jobs social/jobs @in @out data",
            ],
            true,
            ("web social/web @in @out", "jobs", "jobs@0"),
        ),
        (
            "a proxy manager and a file server both call their service app",
            [
                "gate-app-1 gate/app data",
                "files cloud/app @cloud @shared data",
            ],
            true,
            ("client", "files", "files@1"),
        ),
        (
            "a file server's own app wins over the proxy manager's",
            [
                "gate-app-1 gate/app data",
                "files cloud/app @shared @zone data",
            ],
            true,
            ("cron cloud/cron @shared @zone", "app", "files@1"),
        ),
        (
            "a photo library's model caches are declared as replicas",
            ["ml photos/ml data replica", "ml photos/ml data replica"],
            true,
            ("server photos/server", "ml", "ml@1"),
        ),
        (
            "an object store's members share an alias",
            [
                "one store/one +s3 data replica",
                "two store/two +s3 data replica",
            ],
            true,
            ("client", "s3", "one@0 two@1"),
        ),
        (
            "a stray container with data does not take the name of running replicas",
            ["one store/one +s3 data replica", "stray +s3 data"],
            true,
            ("client", "s3", "one@0"),
        ),
        (
            "an agent on each host has a name of its own",
            ["agent-a ops/agent data", "agent-b ops/agent data"],
            true,
            ("client", "agent-b", "agent-b@1"),
        ),
        (
            "a copy does not take an alias that the owner has yet to get",
            ["shop-db-1 shop/db data", "shop-db-1 shop/db +postgres data"],
            true,
            ("client", "postgres", ""),
        ),
        (
            "a deployment tool runs its proxy under a fixed name",
            ["edge-proxy data", "edge-proxy data"],
            false,
            ("client", "edge-proxy", "edge-proxy@0"),
        ),
        (
            "a wiki with uploads asks for visitors",
            [
                "wiki-web-1 wiki/web data advertised",
                "wiki-web-1 wiki/web data advertised",
            ],
            false,
            ("client", "web", "wiki-web-1@0"),
        ),
        (
            "stateless replicas share their name",
            [
                "shop-web-1 shop/web advertised",
                "shop-web-1 shop/web advertised",
            ],
            true,
            ("client", "web", "shop-web-1@0 shop-web-1@1"),
        ),
    ];

    for (story, [first, second], starts, (client, name, expected)) in rows {
        let mut hosts = Hosts::new();
        assert!(hosts.run(0, first), "{story}");
        assert_eq!(hosts.run(1, second), starts, "{story}");
        assert!(hosts.run(1, client), "{story}");

        let client = format!("{}@1", Spec(client).name());
        assert_eq!(hosts.resolve(&client, name), expected, "{story}");
        assert!(
            !hosts.stands_by(&format!("{}@0", Spec(first).name())),
            "{story}"
        );
    }
}

#[test]
fn a_copy_is_refused_while_nobody_serves_its_name_and_can_be_given_that() {
    let mut hosts = Hosts::new();
    hosts.run(0, "old +db data");
    hosts.run(0, "eager_hopper data");
    hosts.run(2, "client");
    hosts.stop("old@0");
    hosts.remove("eager_hopper@0");

    assert!(hosts.run(1, "eager_hopper data"));
    assert!(!hosts.run(1, "new +db data"));
    assert_eq!(hosts.add(2, "new@1", None), Ok(1));
    assert!(hosts.run(1, "new +db data"));
    assert_eq!(hosts.resolve("client@2", "db"), "new@1");
}

#[test]
fn one_command_moves_all_names_and_repeating_it_changes_nothing() {
    let mut hosts = shop();
    assert!(matches!(
        hosts.add(2, "shop/db", None),
        Err(MoveError::SeveralHosts { .. })
    ));
    assert_eq!(hosts.add(0, "shop/db", Some("db")), Ok(0));
    assert!(matches!(
        hosts.add(2, "shop/other", None),
        Err(MoveError::Unknown { .. })
    ));

    // A further name goes to the owner, even from the copy's host.
    assert_eq!(hosts.add(1, "shop/db", Some("primary")), Ok(1));
    assert_eq!(hosts.resolve("api@2", "primary"), "shop-db-1@0");

    assert_eq!(hosts.add(1, "shop/db", Some("db")), Ok(4));
    assert_eq!(hosts.add(1, "shop/db", Some("db")), Ok(0));
    assert_eq!(hosts.add(2, "shop/db@1", None), Ok(0));
    for name in ["db", "postgres", "shop-db-1", "primary"] {
        assert_eq!(hosts.resolve("api@2", name), "shop-db-1@1", "{name}");
    }
    assert!(hosts.stands_by("shop-db-1@0") && !hosts.stands_by("shop-db-1@1"));
}

#[test]
fn a_service_can_move_to_a_host_on_which_it_has_never_run() {
    let mut hosts = shop();
    assert_eq!(
        hosts.add(0, "shop/db@2", None),
        Err(MoveError::NotThere("shop/db".into()))
    );
    hosts.remove("shop-db-1@0");
    assert_eq!(hosts.add(0, "shop/db@2", None), Ok(3));
    assert!(hosts.run(2, "shop-db-1 shop/db +postgres data advertised"));
    assert_eq!(hosts.resolve("api@2", "db"), "shop-db-1@2");
}

#[test]
fn a_command_about_a_container_leaves_its_namesakes_on_other_networks_alone() {
    for other in ["pg shop/db @shop data", "pg +db @shop data"] {
        for (plain, moved) in [("pg", 0), ("pg data", 1)] {
            let mut hosts = Hosts::new();
            hosts.run(0, other);
            hosts.run(0, "api shop/api @shop");
            hosts.start(1, plain);
            hosts.start(2, plain);

            assert_eq!(hosts.add(0, "pg@2", None), Ok(moved), "{other}, {plain}");
            for name in ["db", "pg"] {
                assert_eq!(hosts.resolve("api@0", name), "pg@0", "{other}, {plain}");
            }
        }
    }
}

#[test]
fn a_move_that_nothing_has_followed_does_not_change_whose_data_was_used_last() {
    let mut hosts = shop();
    let last_used = |hosts: &Hosts| {
        let zone = &hosts.hosts[1].zone;
        let (_, standby) = zone.candidates().next().unwrap();
        zone.owner(&standby.key).unwrap().last_used
    };
    hosts.stop("shop-db-1@0");
    hosts.add(0, "shop/db@2", None).unwrap();
    assert_eq!(last_used(&hosts), Some(peer(0)));
    hosts.free(0, "shop/db").unwrap();
    assert_eq!(last_used(&hosts), Some(peer(0)));
}

#[test]
fn a_promoted_service_gets_the_aliases_of_the_former_owner_and_keeps_them() {
    for host in [0, 1] {
        let mut hosts = Hosts::new();
        hosts.run(0, "shop-db-1 shop/db +postgres data");
        hosts.run(host, "replica-1 shop/replica data");
        hosts.run(2, "api shop/api");
        hosts.run(2, "blog-db-1 blog/db data");
        hosts.run(2, "writer blog/writer");

        assert_eq!(hosts.add(2, "shop/replica", Some("db")), Ok(2));
        hosts.remove(&format!("replica-1@{host}"));
        assert_eq!(hosts.resolve("api@2", "db"), "");
        hosts.run(host, "replica-2 shop/replica data");

        for name in ["db", "postgres"] {
            assert_eq!(hosts.resolve("api@2", name), format!("replica-2@{host}"));
        }
        assert_eq!(hosts.resolve("api@2", "shop-db-1"), "shop-db-1@0");
        assert_eq!(hosts.resolve("writer@2", "db"), "blog-db-1@2");
        assert!(hosts.stands_by("shop-db-1@0"));
    }
}

#[test]
fn a_given_name_follows_a_swarm_service_to_new_tasks_and_networks() {
    let mut hosts = Hosts::new();
    hosts.start(0, "one shop/one @swarm-a data task");
    hosts.start(1, "two shop/two @swarm-a data task");
    hosts.start(2, "client @swarm-a @swarm-b");

    assert_eq!(hosts.add(2, "shop_one", Some("primary")), Ok(1));
    assert_eq!(hosts.resolve("client@2", "primary"), "one@0");
    assert_eq!(hosts.add(0, "shop/two", Some("primary")), Ok(1));
    assert_eq!(hosts.resolve("client@2", "primary"), "two@1");

    hosts.remove("two@1");
    hosts.pass(48 * HOUR);
    hosts.start(0, "next shop/two @swarm-b data task");
    assert_eq!(hosts.resolve("client@2", "primary"), "next@0");

    assert_eq!(hosts.free(1, "shop/two"), Ok(1));
    assert_eq!(hosts.resolve("client@2", "primary"), "");
}

#[test]
fn a_stacks_own_service_wins_on_any_network() {
    let mut hosts = Hosts::new();
    hosts.start(0, "theirs bakery/api @swarm-web task");
    hosts.start(1, "ours zulu/api @swarm-zulu task");
    hosts.start(2, "front zulu/front @swarm-web @swarm-zulu task");
    hosts.start(2, "visitor @swarm-web @swarm-zulu");

    for name in ["api", "api.weave.local"] {
        assert_eq!(hosts.resolve("front@2", name), "ours@1");
    }
    assert_eq!(hosts.resolve("visitor@2", "api"), "theirs@0");

    hosts.hosts[1].handle_tasks(Vec::new());
    hosts.remove("ours@1");
    assert_eq!(hosts.resolve("front@2", "api"), "");
}

#[test]
fn a_name_is_free_a_day_after_its_last_container_but_not_for_data_that_has_stood_by() {
    let mut hosts = shop();
    let stopped = hosts.stop("shop-db-1@0");
    hosts.pass(100 * HOUR);
    hosts.hosts[0].handle_removals(|id| id != stopped, hosts.now);
    hosts.pass(23 * HOUR);
    assert!(!hosts.run(2, "shop-db-1 shop/db data"));

    hosts.pass(HOUR);
    assert_eq!(hosts.resolve("api@2", "db"), "");
    hosts.remove("shop-db-1@1");
    assert!(!hosts.run(1, "shop-db-1 shop/db data"));
    assert!(hosts.run(2, "shop-db-1 shop/db data"));
    assert_eq!(hosts.resolve("api@2", "db"), "shop-db-1@2");
}

#[test]
fn replicas_share_their_name_once_the_owner_is_one_of_them() {
    for spec in ["shop-db-1 shop/db data replica", "shop-db-1 shop/db"] {
        let mut hosts = shop();
        hosts.remove("shop-db-1@1");
        hosts.run(1, spec);
        assert_eq!(hosts.resolve("api@2", "db"), "shop-db-1@0");

        hosts.remove("shop-db-1@0");
        hosts.run(0, spec);
        assert_eq!(hosts.resolve("api@2", "db"), "shop-db-1@0 shop-db-1@1");
    }
}

#[test]
fn only_a_name_that_is_not_served_can_be_freed() {
    let mut hosts = shop();
    assert_eq!(
        hosts.free(2, "shop/db"),
        Err(MoveError::StillServed("shop/db".into()))
    );
    assert!(matches!(
        hosts.free(2, "nobody"),
        Err(MoveError::Unknown { .. })
    ));

    hosts.stop("shop-db-1@0");
    assert_eq!(hosts.free(2, "postgres"), Ok(1));
    assert_eq!(hosts.free(2, "shop/db"), Ok(2));
    assert_eq!(hosts.free(2, "shop/db"), Ok(0));
    assert!(hosts.run(2, "shop-db-1 shop/db data"));
}

#[test]
fn a_standby_is_a_warning_if_its_name_is_used_and_an_outage_if_nobody_serves_that() {
    let mut hosts = shop();
    let outages = |hosts: &Hosts| {
        let warnings = hosts.hosts.iter().flat_map(|host| host.warnings(hosts.now));
        Vec::from_iter(warnings.map(|warning| warning.is_outage))
    };
    assert_eq!(hosts.hosts[2].standbys().len(), 1);
    assert_eq!(outages(&hosts), [false; 0]);

    hosts.resolve("api@2", "db");
    assert_eq!(outages(&hosts), [false]);
    hosts.stop("shop-db-1@0");
    assert_eq!(outages(&hosts), [true]);
    hosts.stop("shop-db-1@1");
    assert_eq!(outages(&hosts), [false; 0]);
}

#[test]
fn a_host_that_makes_up_names_displaces_neither_its_own_database_nor_the_memory_of_others() {
    let mut hosts = Hosts::new();
    hosts.run(0, "db data");
    hosts.run(1, "gone data");
    hosts.remove("gone@1");
    hosts.pass(25 * HOUR);
    hosts.remove("db@0");

    // Each job has many names, so that few jobs exceed the limits.
    for job in 0..20 {
        let aliases = Vec::from_iter((0..100).map(|alias| format!("+job{job}-{alias}")));
        hosts.start(0, &format!("job{job} {} data", aliases.join(" ")));
        hosts.remove(&format!("job{job}@0"));
    }
    for host in &hosts.hosts {
        assert!(host.disk.claims() <= MAX_IDLE + MAX_FREE);
        assert!(
            host.disk
                .0
                .claims
                .iter()
                .any(|claim| claim.holder == "gone")
        );
    }
    assert!(!hosts.run(1, "db data"));
}

#[test]
fn a_new_host_learns_the_owner_from_whoever_remembers_it() {
    let mut hosts = shop();
    hosts.hosts[1] = Host::start(peer(1), Disk::default(), hosts.now);

    // The owner has not returned from a power cut, so the mesh has none of its records.
    hosts.hosts[0] = Host::start(peer(0), Disk::default(), hosts.now);
    hosts.deliver(0, Kind::NAME, &Records::default(), Presence::Failed);
    hosts.pass(Duration::ZERO);
    hosts.start(1, "shop-db-1 shop/db");
    hosts.pass(Duration::from_secs(1));
    assert!(hosts.stands_by("shop-db-1@1"));
}

#[test]
fn an_undone_upgrade_leaves_no_file_that_the_earlier_version_would_refuse() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::at(dir.path());
    let dns = Dns::start(&DnsConfig::for_test(dir.path()), store.clone(), |_, _| ());
    let request = NameRequest {
        name: "printer".parse().ok(),
        addresses: [IpAddr::from([192, 0, 2, 1])].into(),
        container: None,
    };
    dns.add(request).unwrap();
    dns.save_claims().unwrap();
    assert!(store.path("name-owners").exists());

    migration::restore_originals(dir.path()).unwrap();
    assert!(!store.path("name-owners").exists());
}

#[test]
fn the_owners_of_format_1_keep_their_names() {
    for capture in captures("f0543944") {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::at(dir.path());
        let file = capture.join("var/lib/weave/name-owners.json");
        fs::copy(&file, store.path("name-owners")).unwrap();
        let me = fs::read_to_string(capture.join("peer-id")).unwrap();
        let me: PeerId = me.trim().parse().unwrap();

        let memory = stored::load(&store, me);
        assert_eq!(stored::load(&store, me), memory);
        assert_eq!(store.warnings(), []);

        let mut host = Host::start(me, Disk(memory), Instant::now());
        host.settle(Instant::now() + 48 * HOUR);
        let mut owners = BTreeMap::new();
        for claim in host.disk.0.claims.iter().filter(|claim| !claim.is_free()) {
            owners.insert(claim.key.name.labels().next().unwrap(), claim.host == me);
        }
        let expected = [
            ("golden", true),
            ("lost", false),
            ("owned", true),
            ("primary", true),
        ];
        assert_eq!(owners, expected.into(), "{capture:?}");
        assert_eq!(host.disk.0.demotions.len(), 1, "{capture:?}");
    }
}
