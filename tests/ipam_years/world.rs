//! Real allocators, with a mesh that connects all running hosts and loses nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ipnet::IpNet;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weave_common::types::PeerId;
use weave_common::types::TAKEOVER_AFTER;
use weave_ipam::allocator::{Action, Allocator};
use weave_ipam::clock::Reading;
use weave_ipam::gc::InUse;
use weave_ipam::state::State;
use weave_ipam::{Config, Init, IpamStatus, MeshCommand, Response};

use crate::{HOUR, MINUTE};

/// How far time jumps while no allocator has anything urgent to do. Their timers then fire late.
const IDLE_STEP: Duration = Duration::from_secs(600);

/// A timer that is due within this time is urgent.
const URGENT: Duration = Duration::from_secs(1);

pub(crate) struct World {
    pub rng: ChaCha8Rng,
    /// The host that starts with `IPALLOC_TAKEOVER_AFTER=never`, if any.
    pub never_fenced: Option<usize>,
    range: IpNet,
    initial_hosts: u16,
    base: Instant,
    time: Duration,
    hosts: Vec<Host>,
    allocators: BTreeMap<usize, Allocator>,
    records: BTreeMap<(usize, Bytes), Bytes>,
    responses: BTreeMap<u64, Response>,
    requests: u64,
    /// The addresses of all running containers.
    addresses: BTreeSet<IpAddr>,
}

struct Host {
    id: PeerId,
    /// The state on its disk, while its daemon is stopped.
    disk: Option<State>,
    /// When it was last switched on or off.
    switched_at: Duration,
    containers: VecDeque<(String, IpAddr)>,
}

impl World {
    /// Returns a mesh of `initial_hosts`, each of which runs a container.
    pub(crate) fn new(seed: u64, range: &str, initial_hosts: u16) -> Self {
        let mut world = Self {
            never_fenced: None,
            rng: ChaCha8Rng::seed_from_u64(seed),
            range: range.parse().unwrap(),
            initial_hosts,
            base: Instant::now(),
            time: HOUR,
            hosts: Vec::new(),
            allocators: BTreeMap::new(),
            records: BTreeMap::new(),
            responses: BTreeMap::new(),
            requests: 0,
            addresses: BTreeSet::new(),
        };
        for _ in 0..initial_hosts {
            world.install();
        }
        for host in world.running() {
            world.start_container(host);
        }
        world.run(HOUR);
        world
    }

    /// Returns the running hosts, oldest first.
    pub(crate) fn running(&self) -> Vec<usize> {
        self.allocators.keys().copied().collect()
    }

    pub(crate) fn status(&self, host: usize) -> IpamStatus {
        self.allocators[&host].status()
    }

    /// Adds a host, which starts a container and then runs for a minute.
    pub(crate) fn add_host(&mut self) -> usize {
        let host = self.install();
        self.start_container(host);
        self.run(MINUTE);
        host
    }

    pub(crate) fn switch_on(&mut self, host: usize) {
        self.hosts[host].switched_at = self.time;
        self.start_daemon(host);
    }

    pub(crate) fn switch_off(&mut self, host: usize) {
        self.lose_silently(host);
        self.notice_loss(host);
    }

    /// Switches a host off, but the others consider it reachable until [`Self::notice_loss`].
    pub(crate) fn lose_silently(&mut self, host: usize) {
        while !self.hosts[host].containers.is_empty() {
            self.stop_container(host);
        }
        self.hosts[host].switched_at = self.time;
        self.end_daemon(host);
    }

    pub(crate) fn notice_loss(&mut self, host: usize) {
        let now = self.now();
        for allocator in self.allocators.values_mut() {
            allocator.handle_unreachable(self.hosts[host].id, now);
        }
        self.deliver();
    }

    pub(crate) fn restart_daemon(&mut self, host: usize) {
        self.end_daemon(host);
        self.notice_loss(host);
        self.run(Duration::from_secs(2));
        self.start_daemon(host);
    }

    /// Starts a container on the default network, and asserts that its address is unique.
    pub(crate) fn start_container(&mut self, host: usize) {
        let name = format!("{:064x}", self.requests);
        let address = self.request(host, |allocator, id| {
            allocator.allocate(id, name.clone(), None);
        });
        assert!(self.addresses.insert(address), "{address} is in use twice");
        self.hosts[host].containers.push_back((name, address));
    }

    /// Stops the oldest container of a host, if it has one.
    pub(crate) fn stop_container(&mut self, host: usize) {
        if let Some((name, address)) = self.hosts[host].containers.pop_front() {
            self.addresses.remove(&address);
            self.call(host, |allocator| allocator.release(&name, None));
        }
    }

    /// Shows a host's allocator that Docker has its containers, and no networks.
    pub(crate) fn reconcile(&mut self, host: usize) {
        let containers = self.hosts[host].containers.iter();
        let in_use = InUse {
            containers: containers.map(|(name, _)| name.clone()).collect(),
            ..InUse::default()
        };
        self.call(host, |allocator| _ = allocator.reconcile(&in_use));
    }

    pub(crate) fn call(&mut self, host: usize, call: impl FnOnce(&mut Allocator)) {
        let now = self.now();
        call(self.allocators.get_mut(&host).unwrap().at(now));
        self.deliver();
    }

    /// Requests an address, and asserts that it is granted.
    pub(crate) fn request(
        &mut self,
        host: usize,
        request: impl FnOnce(&mut Allocator, u64),
    ) -> IpAddr {
        self.requests += 1;
        let id = self.requests;
        self.call(host, |allocator| request(allocator, id));

        while !self.responses.contains_key(&id) {
            self.run(Duration::from_millis(100));
        }
        match self.responses.remove(&id) {
            Some(Ok(Some(granted))) => granted.net.addr(),
            other => panic!("hour {}: host{host}: {other:?}", self.hours()),
        }
    }

    /// Lets time pass.
    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.time + span;
        let mut jumped_at = self.time;

        while self.time < end {
            let timers = self.allocators.values().map(|one| one.poll_timeout().0);
            let next = timers.min().map_or(end, |next| next - self.base);

            // An allocator that waits for an absent host has urgent timers for a whole day.
            if next > self.time + URGENT || self.time > jumped_at + 2 * MINUTE {
                self.time = end.min(self.time + IDLE_STEP);
                jumped_at = self.time;
            } else {
                self.time = next.clamp(self.time + Duration::from_millis(1), end);
            }

            let now = self.now();
            for allocator in self.allocators.values_mut() {
                if allocator.poll_timeout().0 <= now {
                    allocator.handle_timeout(now);
                }
            }
            self.deliver();
        }
    }

    /// Asserts that neither the mesh nor any status has a host that is overdue for its takeover.
    pub(crate) fn assert_departed_hosts_are_forgotten(&self) {
        let mut known = BTreeSet::from_iter(self.records.keys().map(|(owner, _)| *owner));
        for allocator in self.allocators.values() {
            let shares = allocator
                .status()
                .subnets
                .into_iter()
                .flat_map(|one| one.peers);
            known.extend(shares.map(|share| index_of(share.peer)));
        }

        // Time in which the whole mesh is off does not count.
        let hosts = self.allocators.keys();
        let running_since = hosts.map(|host| self.hosts[*host].switched_at).min();
        for host in known {
            let off_since = self.hosts[host].switched_at.max(running_since.unwrap());
            let is_overdue = self.time > off_since + TAKEOVER_AFTER + 2 * HOUR;
            assert!(
                self.allocators.contains_key(&host) || !is_overdue,
                "hour {}: host{host} has not been forgotten",
                self.hours()
            );
        }
    }

    /// Returns the size of the largest allocator, with all that it stores and has received.
    pub(crate) fn largest_allocator(&self) -> usize {
        let sizes = self.allocators.values().map(|one| format!("{one:?}").len());
        sizes.max().unwrap()
    }

    fn now(&self) -> Instant {
        self.base + self.time
    }

    fn hours(&self) -> u64 {
        self.time.as_secs() / HOUR.as_secs()
    }

    fn install(&mut self) -> usize {
        let host = self.hosts.len();

        // The IDs are in random order, and end with the host's number.
        let id = u128::from(self.rng.random::<u64>()) << 64 | host as u128;
        let id = PeerId::from_bytes(id.to_be_bytes());
        let generation = self.time.as_millis() as u64;
        self.hosts.push(Host {
            id,
            disk: Some(State::new(id, self.range, generation)),
            switched_at: self.time,
            containers: VecDeque::new(),
        });
        self.start_daemon(host);
        host
    }

    fn start_daemon(&mut self, host: usize) {
        let Host {
            id, switched_at, ..
        } = self.hosts[host];
        let mut config = Config::new(id, format!("host{host}"), self.range);
        config.init = Init::Observer;
        if self.never_fenced == Some(host) {
            config.takeover_after = None;
        }
        if host < self.initial_hosts.into() {
            let expected = self.initial_hosts;
            config.init = Init::Consensus { expected };
        }
        let clock = Reading {
            time: self.time,
            is_trusted: true,
            boot: switched_at.as_millis(),
            uptime: self.time - switched_at,
        };
        let (state, now) = (self.hosts[host].disk.take().unwrap(), self.now());
        let rng = ChaCha8Rng::from_rng(&mut self.rng);
        let mut allocator = Allocator::new(config, state, clock, rng, now);

        for (other, other_allocator) in &mut self.allocators {
            other_allocator.handle_reachable(id, now);
            allocator.handle_reachable(self.hosts[*other].id, now);
        }
        for ((owner, key), value) in &self.records {
            allocator.handle_record(self.hosts[*owner].id, key, Some(value), now);
        }
        self.allocators.insert(host, allocator);
        self.deliver();
    }

    fn end_daemon(&mut self, host: usize) {
        let stopped = self.allocators.remove(&host).unwrap();
        self.hosts[host].disk = Some(stopped.state().clone());
        if self.allocators.is_empty() {
            self.records.clear();
        }
    }

    /// Performs the allocators' actions until they have none left.
    fn deliver(&mut self) {
        loop {
            let mut actions = Vec::new();
            for (host, allocator) in &mut self.allocators {
                while let Some(action) = allocator.poll_action() {
                    actions.push((*host, action));
                }
            }
            if actions.is_empty() {
                return;
            }

            for (host, action) in actions {
                match action {
                    Action::Persist(_) => {}
                    Action::Mesh(command) => self.execute(host, command),
                    Action::Reply { request, result } => _ = self.responses.insert(request, result),
                }
            }
        }
    }

    fn execute(&mut self, host: usize, command: MeshCommand) {
        let now = self.now();
        match command {
            MeshCommand::Publish(records) => {
                for (key, value) in records.iter() {
                    let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                    let previous = self.records.insert((host, key.clone()), value.clone());
                    if previous.as_ref() != Some(&value) {
                        self.announce(host, &key, Some(&value));
                    }
                }
            }
            MeshCommand::Send { to, payload } => {
                if let Some(allocator) = self.allocators.get_mut(&index_of(to)) {
                    allocator.handle_message(self.hosts[host].id, &payload, now);
                }
            }
            MeshCommand::Forget(peer) => {
                let gone = index_of(peer);
                let records = self.records.extract_if(.., |(owner, _), _| *owner == gone);
                for ((_, key), _) in Vec::from_iter(records) {
                    self.announce(gone, &key, None);
                }
            }
        }
    }

    fn announce(&mut self, owner: usize, key: &[u8], value: Option<&[u8]>) {
        let now = self.now();
        for (host, allocator) in &mut self.allocators {
            if *host != owner {
                allocator.handle_record(self.hosts[owner].id, key, value, now);
            }
        }
    }
}

fn index_of(peer: PeerId) -> usize {
    u128::from_be_bytes(*peer.as_bytes()) as u64 as usize
}
