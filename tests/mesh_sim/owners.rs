//! weaveDNS on top of the mesh: whatever happens to containers and hosts, a name that has led to data
//! leads to no other until an operator says so.
//!
//! A model knows who owns each service, and which hosts have had the chance to hear of that. A host
//! that has not may serve its own clients with anything, but must agree once it meets the others.

use std::time::{SystemTime, UNIX_EPOCH};

use weave_common::stage::Stage;
use weave_common::types::SegmentId;
use weave_dns::simulation::{DOMAIN, Disk, Host};
use weave_dns::{Binding, LocalContainer, NewContainer, Profile, Target};

use super::*;

const HOSTS: usize = 4;
const STEPS: usize = 60;
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Two projects with a service of the same name on one network, and a plain container.
const SERVICES: [Service; 3] = [
    Service::new("shop/db", "shop-db-1", "db"),
    Service::new("blog/db", "blog-db-1", "db"),
    Service::new("redis", "redis", "redis"),
];

struct Service {
    target: &'static str,
    container: &'static str,
    name: &'static str,
}

/// A container of one of the [`SERVICES`].
#[derive(Debug, Clone)]
struct Instance {
    id: String,
    has_data: bool,
    is_running: bool,
    /// `false` while a plain container has another name, or that of a service is not on the network.
    has_name: bool,
    /// The [`Ownership::version`] under which it has served.
    has_served: Option<u32>,
}

/// What a copy of a host's disk contains.
#[derive(Debug, Clone, Default)]
struct Contents {
    disk: Disk,
    instances: [Option<Instance>; 3],
    /// The latest [`Ownership::version`] that the host has had the chance to hear of.
    knows: [u32; 3],
    has_stood_by: [bool; 3],
}

#[derive(Default)]
struct Machine {
    /// `None` while it is off.
    dns: Option<Host>,
    contents: Contents,
    backup: Option<Contents>,
}

/// The model of one service.
#[derive(Debug, Clone, Copy, Default)]
struct Ownership {
    owner: Option<usize>,
    /// Raised whenever the owner changes.
    version: u32,
    /// Whether a host that has not heard of the owner has claimed the name too.
    has_rival: bool,
}

struct World {
    sim: Sim,
    machines: Vec<Machine>,
    model: [Ownership; 3],
    /// Added to the daemons' clocks, so that days pass without simulating the mesh's heartbeats.
    warp: Duration,
    created: u64,
    history: Vec<String>,
}

impl Service {
    const fn new(target: &'static str, container: &'static str, name: &'static str) -> Self {
        Self {
            target,
            container,
            name,
        }
    }

    fn profile(&self, has_data: bool) -> Profile {
        Profile {
            service: self.target.contains('/').then(|| self.target.to_owned()),
            data: BTreeSet::from_iter(has_data.then(|| "volume data".to_owned())),
            ..Profile::default()
        }
    }
}

fn segment() -> SegmentId {
    SegmentId::of_name("shared")
}

fn address_of(host: usize, number: usize) -> IpAddr {
    [10, 0, host as u8, number as u8 + 1].into()
}

fn client_id(host: usize, service: usize) -> String {
    format!("c{host}{service}{:09}", 0)
}

fn container(name: &str, alias: &str, address: IpAddr, profile: Profile) -> LocalContainer {
    let names = BTreeSet::from([name, alias]).into_iter();
    LocalContainer {
        name: name.to_owned(),
        bindings: vec![Binding {
            segment: Some(segment()),
            addresses: vec![address],
            names: Vec::from_iter(names.map(|name| format!("{name}.{DOMAIN}").parse().unwrap())),
        }],
        segments: [segment()].into(),
        profile: Some(profile),
        ..LocalContainer::default()
    }
}

/// The daemons and their Engines.
impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            sim: full_mesh(seed, HOSTS),
            machines: Vec::from_iter((0..HOSTS).map(|_| Machine::default())),
            model: Default::default(),
            warp: Duration::ZERO,
            created: 0,
            history: Vec::new(),
        };
        for host in 0..HOSTS {
            world.boot(host);
        }
        world.converge();
        world
    }

    fn now(&self) -> Instant {
        self.sim.now + self.warp
    }

    /// Starts a host. Its containers run before it has heard from any other.
    fn boot(&mut self, host: usize) {
        self.sim.nodes[host].events = Some(Vec::new());
        reboot(&mut self.sim, &[host]);
        let others = Vec::from_iter((0..self.machines.len()).filter(|other| *other != host));
        self.sim.target(host, &others);

        let disk = self.machines[host].contents.disk.clone();
        let mut dns = Host::start(self.sim.nodes[host].id, disk, self.now());
        let mut clients = BTreeMap::new();
        for (number, service) in SERVICES.iter().enumerate() {
            let project = service.target.split_once('/');
            let profile = Profile {
                service: project.map(|(project, _)| format!("{project}/api")),
                ..Profile::default()
            };
            let id = client_id(host, number);
            let client = container(&id, &id, address_of(host, 10 + number), profile);
            clients.insert(id, Some(client));
        }
        dns.handle_containers(clients);
        self.machines[host].dns = Some(dns);
        self.report(host, None);
    }

    fn power_off(&mut self, host: usize) {
        self.machines[host].dns = None;
        self.sim.kill(host);
    }

    /// Tells a daemon about its containers, and about the one that has been `removed`.
    fn report(&mut self, host: usize, removed: Option<Instance>) {
        let now = self.now();
        let Machine { dns, contents, .. } = &mut self.machines[host];
        let dns = dns.as_mut().unwrap();

        let mut changes = BTreeMap::from_iter(removed.map(|instance| (instance.id, None)));
        for (number, instance) in contents.instances.iter().enumerate() {
            let (Some(instance), service) = (instance, &SERVICES[number]) else {
                continue;
            };
            let (name, alias) = if instance.has_name {
                (service.container, service.name)
            } else {
                (instance.id.as_str(), instance.id.as_str())
            };
            let profile = service.profile(instance.has_data);
            let mut running = container(name, alias, address_of(host, number), profile);
            if !instance.has_name && service.target.contains('/') {
                (running.bindings, running.segments) = Default::default();
            }
            changes.insert(instance.id.clone(), instance.is_running.then_some(running));
        }
        dns.handle_containers(changes);

        let instances = || contents.instances.iter().flatten();
        dns.handle_removals(|id| instances().any(|instance| instance.id == id), now);
        self.settle(host);
    }

    fn settle(&mut self, host: usize) {
        let now = self.now();
        let Machine { dns, contents, .. } = &mut self.machines[host];
        let dns = dns.as_mut().unwrap();
        for (kind, records) in dns.settle(now) {
            let state = &mut self.sim.nodes[host].state;
            state.set_records(kind, &records, self.sim.now).unwrap();
        }
        contents.disk = dns.disk.clone();
        self.sim.drain(host);
    }

    /// Runs the mesh and the daemons, and checks the answers of a host whenever it has heard anything.
    fn run(&mut self, time: Duration) {
        let end = self.sim.now + time;
        while self.sim.now < end {
            self.sim.step(end.min(self.sim.now + ms(100)));

            let now = self.now();
            for host in self.alive() {
                let events = self.sim.nodes[host].events.replace(Vec::new()).unwrap();
                let dns = self.machines[host].dns.as_mut().unwrap();
                if events.is_empty() && dns.poll_timeout() > now {
                    continue;
                }
                for event in events {
                    dns.handle_mesh_event(event, now);
                }
                self.settle(host);
                self.assert_safe(host);
            }
        }
    }

    /// Runs until every host has heard what the others in its partition know.
    fn converge(&mut self) {
        let deadline = self.sim.now + Duration::from_secs(600);
        let is_connected = |world: &Self, host: usize| {
            let others = world.group_of(host).into_iter().filter(|one| *one != host);
            world.sim.nodes[host].reachable == others.map(|one| world.sim.nodes[one].id).collect()
        };
        while !self
            .alive()
            .into_iter()
            .all(|host| is_connected(self, host))
        {
            assert!(self.sim.now < deadline, "{}", self.story("no mesh"));
            self.run(ms(500));
        }
        self.run(ms(3000));

        for host in self.alive() {
            for other in self.group_of(host) {
                for service in 0..SERVICES.len() {
                    let theirs = self.machines[other].contents.knows[service];
                    let own = &mut self.machines[host].contents.knows[service];
                    *own = theirs.max(*own);
                }
            }
        }
    }

    fn alive(&self) -> Vec<usize> {
        let hosts = 0..self.machines.len();
        hosts
            .filter(|host| self.machines[*host].dns.is_some())
            .collect()
    }

    fn group_of(&self, host: usize) -> Vec<usize> {
        let mut group = self.alive();
        group.retain(|other| !self.sim.is_cut(host, *other));
        group
    }

    fn is_whole(&self) -> bool {
        self.group_of(0).len() == self.machines.len()
    }

    /// Returns the instance of a service on a host, if it runs and asks for the name.
    fn running(&self, host: usize, service: usize) -> Option<&Instance> {
        let machine = &self.machines[host];
        let instance = machine.contents.instances[service].as_ref()?;
        (machine.dns.is_some() && instance.is_running && instance.has_name).then_some(instance)
    }

    /// Returns the hosts whose instances of a service a client of its project gets on `host`.
    fn answers(&mut self, host: usize, service: usize) -> BTreeSet<usize> {
        let name = SERVICES[service].name;
        let namesakes = (0..SERVICES.len()).filter(|other| SERVICES[*other].name == name);
        let local = namesakes.filter(|other| self.running(host, *other).is_some());
        let from_docker = Vec::from_iter(local.map(|other| address_of(host, other)));

        let dns = self.machines[host].dns.as_mut().unwrap();
        let found = dns.resolve(&client_id(host, service), &[segment()], name, &from_docker);
        if self.model[service].owner.is_some() && self.is_informed(host, service) {
            let own = (0..self.machines.len()).map(|other| address_of(other, service));
            let is_own = found
                .iter()
                .all(|found| own.clone().any(|own| own == *found));
            assert!(is_own, "{}", self.story("another project"));
        }
        let hosts = 0..self.machines.len();
        hosts
            .filter(|other| found.contains(&address_of(*other, service)))
            .collect()
    }

    fn story(&self, problem: &str) -> String {
        let (seed, history) = (self.sim.seed, self.history.join("\n"));
        format!(
            "seed {seed}: {problem}; the model is {:?}, after:\n{history}",
            self.model
        )
    }
}

/// The model, and the checks against it.
impl World {
    fn is_informed(&self, host: usize, service: usize) -> bool {
        self.machines[host].contents.knows[service] == self.model[service].version
    }

    /// Changes the owner of a service, which at first only `witness` knows.
    fn set_owner(&mut self, service: usize, owner: Option<usize>, witness: usize) {
        let model = &mut self.model[service];
        (model.owner, model.version) = (owner, model.version + 1);
        self.machines[witness].contents.knows[service] = model.version;
    }

    fn assert_safe(&mut self, host: usize) {
        for (service, Service { target, .. }) in SERVICES.iter().enumerate() {
            if let Some(owner) = self.model[service].owner
                && self.is_informed(host, service)
            {
                let answers = self.answers(host, service);
                let problem = format!("{target} leads to {answers:?} on host {host}");
                assert!(
                    answers.iter().all(|one| *one == owner),
                    "{}",
                    self.story(&problem)
                );
            }
        }
    }

    /// Makes the model follow what the hosts are right to do by themselves, and checks that they have.
    fn review(&mut self, service: usize) {
        if self.model[service].owner.is_none() {
            self.find_first(service);
        }
        if self.model[service].owner.is_none() && self.is_whole() {
            self.assert_free(service);
        }
        let Ownership { owner, version, .. } = self.model[service];
        let Some(owner) = owner else {
            return;
        };

        for host in self.alive() {
            let has_data = self.running(host, service).is_some_and(|one| one.has_data);
            if !self.is_informed(host, service) {
                self.model[service].has_rival |= has_data;
                continue;
            }

            let contents = &mut self.machines[host].contents;
            if has_data {
                contents.has_stood_by[service] = host != owner;
                contents.instances[service].as_mut().unwrap().has_served = Some(version);
            }
            if self.group_of(host).contains(&owner) {
                self.assert_features_agree(host, service, owner);
            }
        }
        if self.is_whole() {
            self.model[service].has_rival = false;
        }
    }

    /// Takes the host that serves a free name with data for its owner.
    fn find_first(&mut self, service: usize) {
        for host in self.alive() {
            let is_data = |world: &Self, host| world.running(host, service).map(|one| one.has_data);
            if is_data(self, host) != Some(true) {
                continue;
            }

            let has_stood_by = self.machines[host].contents.has_stood_by[service];
            if self.answers(host, service).contains(&host) {
                let problem = format!("host {host} has taken {} unasked", SERVICES[service].target);
                assert!(!has_stood_by, "{}", self.story(&problem));
                self.set_owner(service, Some(host), host);
                self.converge();
                return;
            }
            self.machines[host].contents.has_stood_by[service] = true;
        }
    }

    /// Checks that a free name leads to all instances without data.
    fn assert_free(&mut self, service: usize) {
        let mut expected = BTreeSet::from_iter(self.alive());
        expected.retain(|host| {
            self.running(*host, service)
                .is_some_and(|one| !one.has_data)
        });

        for host in self.alive() {
            let answers = self.answers(host, service);
            let is_right = match SERVICES[service].target.contains('/') {
                // The name of a container leads to the one on the client's host.
                false if expected.contains(&host) => answers == [host].into(),
                _ => answers == expected,
            };
            let problem = format!("the free {} leads to {answers:?}", SERVICES[service].target);
            assert!(is_right, "{}", self.story(&problem));
        }
    }

    /// Checks that the name, the ports, the virtual IPs, the catalog and the status agree about the
    /// instance on `host`.
    fn assert_features_agree(&mut self, host: usize, service: usize, owner: usize) {
        let Service { target, .. } = SERVICES[service];
        let expected = BTreeSet::from_iter(self.running(owner, service).map(|_| owner));
        let answers = self.answers(host, service);
        let problem = format!("{target} leads to {answers:?} on host {host}");
        assert!(answers == expected, "{}", self.story(&problem));

        let Some(instance) = self.running(host, service) else {
            return;
        };
        let verdicts = self.machines[host].dns.as_ref().unwrap().verdicts();
        let stage = Stage::Ready.with_verdict(verdicts.get(&instance.id).copied());
        let standbys = self.machines[owner].dns.as_ref().unwrap().standbys();
        let peer = self.sim.nodes[host].id;
        let features = [
            stage.serves_ports() == Some(true),
            stage.task_state().is_ready(),
            stage.is_listed(),
            !standbys
                .iter()
                .any(|one| one.peer == peer && one.service == target),
        ];
        let problem = format!("the features say {features:?} of {target} on host {host}");
        assert!(features == [host == owner; 4], "{}", self.story(&problem));
    }

    /// Returns whether a host that starts or stops could change which of two first claims is older.
    fn has_rivals(&self) -> bool {
        self.model.iter().any(|one| one.has_rival)
    }

    /// Frees a name in the model if its service now runs on its owner without data.
    fn free_if_stateless(&mut self, service: usize) {
        if let Some(owner) = self.model[service].owner
            && self
                .running(owner, service)
                .is_some_and(|one| !one.has_data)
        {
            self.set_owner(service, None, owner);
        }
    }
}

/// What users, operators and faults do. Each returns without effect if it does not apply.
impl World {
    fn step(&mut self) {
        let host = self.sim.rng.random_range(0..self.machines.len());
        let service = self.sim.rng.random_range(0..SERVICES.len());
        let choice = self.sim.rng.random_range(0..20);
        let is_on = self.machines[host].dns.is_some();

        let target = SERVICES[service].target;
        self.history.push(format!("host {host}, {target}:"));
        match choice {
            _ if !is_on && !self.has_rivals() => {
                self.tell("power on");
                self.boot(host);
            }
            _ if !is_on => {}
            0..=4 => self.create(host, service),
            5..=7 => self.change(host, service),
            8 => self.remove(host, service),
            9 | 10 => self.move_service(host, service),
            11 => self.free(host, service),
            12 => self.partition(),
            13 | 14 => {
                self.tell("heal");
                self.sim.partition(|_| 0);
            }
            15 | 16 => self.crash(host),
            17 => self.back_up_or_restore(host),
            18 => self.clone_or_remove_host(host),
            _ => self.wait_a_day(),
        }

        self.converge();
        for service in 0..SERVICES.len() {
            self.review(service);
        }
    }

    fn tell(&mut self, what: &str) {
        *self.history.last_mut().unwrap() += &format!(" {what}");
    }

    /// Returns whether a host may get a container with the name. Unless it has heard of the owner, some
    /// host that has must be running, or nobody would measure the age of that claim.
    fn may_compete(&self, host: usize, service: usize) -> bool {
        let mut alive = self.alive().into_iter();
        let is_owned = self.model[service].owner.is_some();
        self.is_informed(host, service)
            || (is_owned && alive.any(|other| self.is_informed(other, service)))
    }

    /// Runs a new container, in place of the one that the host may have.
    fn create(&mut self, host: usize, service: usize) {
        let is_owner = self.model[service].owner == Some(host);
        let has_data = self.sim.rng.random_bool(0.8) || (is_owner && !self.is_whole());
        let has_name = self.sim.rng.random_bool(0.8) || !has_data;
        if !self.may_compete(host, service) {
            return;
        }
        self.remove(host, service);
        self.converge();
        self.tell(&format!("run (data: {has_data}, name: {has_name})"));

        // Safety must not depend on the refusal, so half of the refused containers start anyway.
        let new = NewContainer {
            name: SERVICES[service].container.to_owned(),
            aliases: vec![SERVICES[service].name.to_owned()],
            segment: segment(),
            profile: SERVICES[service].profile(has_data),
            is_advertised: false,
        };
        let dns = self.machines[host].dns.as_mut().unwrap();
        if has_name && dns.admit(&new).is_err() {
            assert!(
                !is_owner || !self.is_informed(host, service),
                "{}",
                self.story("refused")
            );
            if self.sim.rng.random_bool(0.5) {
                self.tell("refused");
                return self.settle(host);
            }
        }

        self.created += 1;
        self.machines[host].contents.instances[service] = Some(Instance {
            id: format!("{:012x}", self.created),
            has_data,
            is_running: true,
            has_name,
            has_served: None,
        });
        self.free_if_stateless(service);
        self.report(host, None);
    }

    /// Stops or starts a container, or gives it the name as `docker rename` and `connect` do.
    fn change(&mut self, host: usize, service: usize) {
        let may_start = self.may_compete(host, service);
        let is_owner = self.model[service].owner == Some(host);
        let is_whole = self.is_whole();
        let Some(instance) = &mut self.machines[host].contents.instances[service] else {
            return;
        };

        let what = if instance.is_running && instance.has_name {
            instance.is_running = false;
            "stop"
        } else if may_start && (instance.has_data || !is_owner || is_whole) {
            (instance.is_running, instance.has_name) = (true, true);
            "start, rename or connect"
        } else {
            return;
        };
        self.tell(what);
        self.free_if_stateless(service);
        self.report(host, None);
    }

    fn remove(&mut self, host: usize, service: usize) {
        if let Some(removed) = self.machines[host].contents.instances[service].take() {
            self.tell("remove");
            self.report(host, Some(removed));
        }
    }

    /// Runs `weave dns-add SERVICE@HOST` on any host that can reach it, whose clock may be far off.
    fn move_service(&mut self, host: usize, service: usize) {
        let group = self.group_of(host);
        let issuer = *pick(&mut self.sim.rng, &group);
        if !self.running(host, service).is_some_and(|one| one.has_data)
            || !self.is_informed(issuer, service)
            || self.model[service].owner == Some(host)
        {
            return;
        }
        self.tell(&format!("move, on host {issuer}"));

        let target = Target {
            name: SERVICES[service].target.to_owned(),
            host: Some(self.sim.nodes[host].id),
        };
        let clock: SystemTime = UNIX_EPOCH + DAY * self.sim.rng.random_range(0..40_000);
        let now = self.now();
        let dns = self.machines[issuer].dns.as_mut().unwrap();
        let moved = dns.move_to(&target, None, clock, now);
        assert!(
            moved.is_ok_and(|moves| !moves.is_empty()),
            "{}",
            self.story("no move")
        );

        self.set_owner(service, Some(host), issuer);
        self.settle(issuer);
    }

    /// Runs `weave dns-remove SERVICE`, which works only if the owner does not run it.
    fn free(&mut self, host: usize, service: usize) {
        let Some(owner) = self.model[service].owner.filter(|_| self.is_whole()) else {
            return;
        };
        self.tell("dns-remove");

        let target = Target {
            name: SERVICES[service].target.to_owned(),
            host: None,
        };
        let now = self.now();
        let freed = self.machines[host].dns.as_mut().unwrap().free(&target, now);
        let is_served = self.running(owner, service).is_some();
        assert!(
            freed.is_err() == is_served,
            "{}",
            self.story(&format!("{freed:?}"))
        );

        if !is_served {
            self.set_owner(service, None, host);
        }
        self.settle(host);
    }

    fn partition(&mut self) {
        let groups = Vec::from_iter(
            self.machines
                .iter()
                .map(|_| self.sim.rng.random_range(0..2)),
        );
        self.tell(&format!("partition {groups:?}"));
        self.sim.partition(|host| groups[host]);
    }

    fn crash(&mut self, host: usize) {
        if self.has_rivals() {
            return;
        }
        self.tell("power off");
        self.power_off(host);

        if self.sim.rng.random_bool(0.5) {
            self.run(Duration::from_secs(40));
        } else {
            self.tell("and on");
            self.boot(host);
        }
    }

    fn back_up_or_restore(&mut self, host: usize) {
        let Some(backup) = self.machines[host].backup.take() else {
            self.tell("back up");
            self.machines[host].backup = Some(self.machines[host].contents.clone());
            return;
        };
        if !self.is_whole() {
            return;
        }

        self.tell("restore");
        self.power_off(host);
        self.machines[host].contents = backup;

        // Its link may come up late, if that cannot delay the news that a name is free.
        let instances = &self.machines[host].contents.instances;
        let has_only_data = instances.iter().flatten().all(|one| one.has_data);
        if has_only_data && self.model.iter().all(|one| one.owner.is_some()) {
            self.sim.partition(|other| u32::from(other == host));
        }
        self.boot(host);
        for service in 0..SERVICES.len() {
            self.free_if_stateless(service);
        }
    }

    /// Boots a copy of a host's disk, which gets an identity of its own. If there is one already,
    /// removes the host as `weave rmpeer` does, and lets it return.
    fn clone_or_remove_host(&mut self, host: usize) {
        if !self.is_whole() {
            return;
        }

        if self.machines.len() == HOSTS {
            self.tell("clone");
            self.machines.push(Machine {
                contents: self.machines[host].contents.clone(),
                ..Machine::default()
            });
            let clone = self.sim.add(&Setup::default(), None);
            self.sim.partition(|_| 0);
            return self.boot(clone);
        }

        self.tell("remove the host");
        self.power_off(host);
        self.run(Duration::from_secs(40));
        let (issuer, id, now) = (self.alive()[0], self.sim.nodes[host].id, self.now());
        self.machines[issuer]
            .dns
            .as_mut()
            .unwrap()
            .free_host(id, now);
        for service in 0..SERVICES.len() {
            if self.model[service].owner == Some(host) {
                self.set_owner(service, None, issuer);
            }
        }
        self.settle(issuer);
        self.converge();
        self.boot(host);
    }

    fn wait_a_day(&mut self) {
        if !self.is_whole() {
            return;
        }
        self.tell("a day passes");

        for service in 0..SERVICES.len() {
            let Ownership { owner, version, .. } = self.model[service];
            if let Some(owner) = owner {
                let instance = self.machines[owner].contents.instances[service].as_ref();
                if instance.is_none_or(|one| one.has_served != Some(version)) {
                    self.set_owner(service, None, owner);
                }
            }
        }
        self.warp += DAY;
    }
}

#[test]
fn a_name_never_leads_to_other_data_by_itself() {
    let seeds = match number("SEED") {
        Some(seed) => seed as u64..seed as u64 + 1,
        None => 0..scaled(3000),
    };
    for seed in seeds {
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            world.step();
        }
    }
}
