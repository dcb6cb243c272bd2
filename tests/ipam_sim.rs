//! Deterministic simulation of address allocation.
//!
//! Peers are subjected to message loss, duplication and reordering, partitions, crashes between any
//! two steps, full disks and clock skew. Two properties are checked: no address ever has two holders (safety),
//! and every peer can allocate once the faults stop (liveness).
//!
//! `IPAM_SIM_SEED=N` replays one schedule and prints each host's journal entries.
//! `EFFORT` scales the number of schedules.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use effort::scaled;
use ipnet::IpNet;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weave_common::types::PeerId;
use weave_ipam::allocator::{Action, Allocator};
use weave_ipam::clock::Reading;
use weave_ipam::ring::Incarnation;
use weave_ipam::state::{Entry, State};
use weave_ipam::{Config, Init, MeshCommand, Response};

#[path = "support/effort.rs"]
mod effort;
#[path = "support/ipam_ring.rs"]
mod ipam_ring;
#[path = "ipam_sim/partition.rs"]
mod partition;
#[path = "ipam_sim/ranges.rs"]
mod ranges;
#[path = "ipam_sim/survival.rs"]
mod survival;
#[path = "ipam_sim/tasks.rs"]
mod tasks;

const MILLISECOND: Duration = Duration::from_millis(1);
const TAKEOVER_AFTER: Duration = Duration::from_secs(60);

type Holders = BTreeMap<IpAddr, Vec<(usize, Incarnation, String)>>;
type Records = BTreeMap<(usize, Bytes), (u64, Option<Bytes>)>;

enum Delivery {
    Record(usize, Bytes, u64, Option<Bytes>),
    Message(usize, Bytes),
}

/// The networks on which the containers of a schedule start.
#[derive(Clone, Copy, PartialEq)]
enum Workload {
    Subnets,
    Ranges,
}

struct Peer {
    id: PeerId,
    allocator: Option<Allocator>,
    durable: State,
    unsynced: Vec<Entry>,
    known: Records,
    dead: bool,
    /// Whether its journal is unwritable.
    is_full: bool,
    group: u8,
    offset: Duration,
    percent: u32,
    /// The host's boot ID, and the time of that boot.
    boot: (u128, Duration),
    /// Whether the host has a battery-backed clock.
    has_battery: bool,
    /// How far the wall clock lags after power failures.
    behind: Duration,
    /// When the daemon last stopped.
    stopped: Duration,
    waiting: BTreeMap<u64, String>,
    containers: BTreeMap<String, IpAddr>,
}

impl Peer {
    const FIRST_GENERATION: u64 = 1000;

    fn new(n: u8, rng: &mut ChaCha8Rng) -> Self {
        let id = PeerId::from_bytes([n + 1; 16]);
        Self {
            id,
            allocator: None,
            durable: State::new(id, range(), Self::FIRST_GENERATION),
            unsynced: Vec::new(),
            known: Records::new(),
            dead: false,
            is_full: false,
            group: 0,
            offset: Duration::from_secs(rng.random_range(0..100_000)),
            percent: rng.random_range(95..=105),
            boot: (0, Duration::ZERO),
            has_battery: rng.random_range(0..2) == 0,
            behind: Duration::ZERO,
            stopped: Duration::ZERO,
            waiting: BTreeMap::new(),
            containers: BTreeMap::new(),
        }
    }
}

struct World {
    seed: u64,
    rng: ChaCha8Rng,
    base: Instant,
    time: Duration,
    peers: Vec<Peer>,
    versions: u64,
    queue: BTreeMap<(Duration, u64), (usize, Delivery)>,
    sequence: u64,
    holders: Holders,
    /// The incarnations whose eviction any host has written to its disk.
    evicted: BTreeSet<Incarnation>,
    /// The same, each with a host that has known of its eviction.
    witnesses: BTreeSet<(Incarnation, usize)>,
    workload: Workload,
    /// The main range.
    range: IpNet,
    /// How the hosts that start from now on bootstrap, if not by a consensus of all.
    init: Option<Init>,
    faults_enabled: bool,
    takeover_after: Option<Duration>,
    /// Whether operators may remove live hosts.
    removes_live_hosts: bool,
    /// Whether an operator has removed a live host. Duplicate allocations are then unavoidable
    /// until all hosts reconnect.
    removed_live_host: bool,
    /// Whether to print the hosts' journal entries.
    is_traced: bool,
    granted: u32,
    refused: u32,
    /// Number of addresses without an owner at the end.
    lost: u128,
    refusals: Vec<String>,
}

fn range() -> IpNet {
    "10.32.0.0/27".parse().unwrap()
}

fn subnets() -> [Option<IpNet>; 4] {
    [
        None,
        None,
        Some("10.9.0.0/28".parse().unwrap()),
        Some("fd00::/124".parse().unwrap()),
    ]
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self::empty(seed, range());
        let count = world.rng.random_range(3..=7u8);
        world.peers = (0..count).map(|n| Peer::new(n, &mut world.rng)).collect();
        for peer in 0..world.peers.len() {
            world.start(peer);
        }
        world
    }

    /// Returns a world without hosts.
    fn empty(seed: u64, range: IpNet) -> Self {
        Self {
            seed,
            rng: ChaCha8Rng::seed_from_u64(seed),
            range,
            init: None,
            base: Instant::now(),
            time: Duration::from_secs(1),
            peers: Vec::new(),
            versions: 0,
            queue: BTreeMap::new(),
            sequence: 0,
            holders: Holders::new(),
            evicted: BTreeSet::new(),
            witnesses: BTreeSet::new(),
            workload: Workload::Subnets,
            faults_enabled: true,
            takeover_after: Some(TAKEOVER_AFTER),
            removes_live_hosts: false,
            removed_live_host: false,
            is_traced: false,
            granted: 0,
            refused: 0,
            lost: 0,
            refusals: Vec::new(),
        }
    }

    fn chance(&mut self, per_mille: u32) -> bool {
        self.rng.random_range(0..1000) < per_mille
    }

    fn clock(&self, peer: usize) -> Duration {
        let peer = &self.peers[peer];
        peer.offset + self.time * peer.percent / 100
    }

    fn reading(&self, peer: usize) -> Reading {
        let clock = self.clock(peer);
        let peer = &self.peers[peer];
        let (boot, since) = peer.boot;
        Reading {
            time: clock.saturating_sub(peer.behind),
            is_trusted: peer.has_battery || peer.behind.is_zero(),
            boot,
            uptime: clock.saturating_sub(since),
        }
    }

    /// Boots a host after a power failure. Without a battery, its wall clock resumes at the last
    /// saved time or restarts in 1970.
    fn reboot(&mut self, at: usize) {
        let clock = self.clock(at);
        let forgets = self.chance(300);
        let peer = &mut self.peers[at];
        let off = clock.saturating_sub(peer.stopped);
        peer.boot = (peer.boot.0 + 1, clock);
        if !peer.has_battery {
            peer.behind = if forgets { clock } else { peer.behind + off };
        }
    }

    /// Synchronises a host's wall clock.
    fn set_clock(&mut self, at: usize) {
        self.peers[at].behind = Duration::ZERO;
        let (reading, now) = (self.reading(at), self.now(at));
        if let Some(allocator) = &mut self.peers[at].allocator {
            allocator.handle_clock(reading, now);
        }
    }

    fn now(&self, peer: usize) -> Instant {
        self.base + self.clock(peer)
    }

    fn live(&self) -> Vec<usize> {
        let up = |peer: &usize| self.peers[*peer].allocator.is_some();
        (0..self.peers.len()).filter(up).collect()
    }

    fn connected(&self, one: usize, two: usize) -> bool {
        let (one, two) = (&self.peers[one], &self.peers[two]);
        one.allocator.is_some() && two.allocator.is_some() && one.group == two.group
    }

    fn start(&mut self, at: usize) {
        let expected = self.peers.len() as u16;
        let config = Config {
            init: self.init.clone().unwrap_or(Init::Consensus { expected }),
            takeover_after: self.takeover_after,
            ..Config::new(self.peers[at].id, format!("host{at}"), self.range)
        };
        let rng = ChaCha8Rng::from_rng(&mut self.rng);
        let (clock, now) = (self.reading(at), self.now(at));
        let state = self.peers[at].durable.clone();
        self.peers[at].allocator = Some(Allocator::new(config, state, clock, rng, now));
        let known = self.peers[at].known.clone();
        for ((owner, key), (_, value)) in known {
            let owner = self.peers[owner].id;
            self.allocator(at)
                .handle_record(owner, &key, value.as_deref(), now);
        }
        self.reconnect();
        for (container, address) in self.peers[at].containers.clone() {
            // Docker does not repeat its requests.
            if ranges::pool_of(address).is_none() {
                self.claim(at, container, address, true);
            }
        }
        self.pump(at);
    }

    /// Starts a new host.
    fn add(&mut self) -> usize {
        let at = self.peers.len();
        self.peers.push(Peer::new(at as u8, &mut self.rng));
        self.start(at);
        at
    }

    fn allocator(&mut self, at: usize) -> &mut Allocator {
        self.peers[at].allocator.as_mut().unwrap()
    }

    /// Crashes the daemon. A random prefix of the unsynced entries survives.
    fn crash(&mut self, at: usize) {
        let stopped = self.clock(at);
        let survives = self.rng.random_range(0..=self.peers[at].unsynced.len());
        self.peers[at].unsynced.truncate(survives);
        self.sync(at);
        let peer = &mut self.peers[at];
        peer.allocator = None;
        peer.is_full = false;
        peer.stopped = stopped;
        peer.waiting.clear();
        // The mesh loses its records and must receive them from other peers again.
        peer.known.clear();
        self.reconnect();
    }

    /// Destroys a host and its containers permanently.
    fn kill(&mut self, at: usize) {
        self.crash(at);
        self.peers[at].dead = true;
        self.lose_containers(at);
    }

    fn lose_containers(&mut self, at: usize) {
        self.peers[at].containers.clear();
        for holders in self.holders.values_mut() {
            holders.retain(|(peer, ..)| *peer != at);
        }
    }

    /// Makes a host's journal unwritable, until [`Self::free_disk`] or a crash.
    fn fill_disk(&mut self, at: usize) {
        let published = self.peers[at].durable.revision;
        self.peers[at].is_full = true;
        self.peers[at].waiting.clear();
        self.allocator(at)
            .store_failed("full".to_owned(), published);
    }

    fn free_disk(&mut self, at: usize) {
        if std::mem::take(&mut self.peers[at].is_full) {
            self.peers[at].durable = self.allocator(at).state().clone();
            self.allocator(at).store_recovered();
            self.pump(at);
        }
    }

    /// Updates reachability on every host and synchronises records between connected hosts.
    fn reconnect(&mut self) {
        for one in self.live() {
            for two in 0..self.peers.len() {
                let (id, now) = (self.peers[two].id, self.now(one));
                if one == two {
                    continue;
                }
                if self.connected(one, two) {
                    self.allocator(one).handle_reachable(id, now);
                    self.exchange(one, two);
                } else {
                    self.allocator(one).handle_unreachable(id, now);
                }
            }
        }
    }

    fn exchange(&mut self, from: usize, to: usize) {
        for ((owner, key), (version, value)) in self.peers[from].known.clone() {
            let known = self.peers[to].known.get(&(owner, key.clone()));
            if owner != to && known.is_none_or(|(known, _)| *known < version) {
                let delivery = Delivery::Record(owner, key, version, value);
                self.post(to, delivery);
            }
        }
    }

    fn post(&mut self, to: usize, delivery: Delivery) {
        let most = if self.faults_enabled { 400 } else { 20 };
        let delay = MILLISECOND * self.rng.random_range(1..most);
        self.sequence += 1;
        self.queue
            .insert((self.time + delay, self.sequence), (to, delivery));
    }

    fn deliver(&mut self, to: usize, delivery: Delivery) {
        if self.peers[to].allocator.is_none() {
            return;
        }
        let now = self.now(to);
        match delivery {
            Delivery::Record(owner, key, version, value) => {
                let known = self.peers[to].known.get(&(owner, key.clone()));
                if known.is_some_and(|(known, _)| *known >= version) {
                    return;
                }
                let id = self.peers[owner].id;
                self.allocator(to)
                    .handle_record(id, &key, value.as_deref(), now);
                self.peers[to].known.insert((owner, key), (version, value));
            }
            Delivery::Message(from, payload) => {
                let id = self.peers[from].id;
                self.allocator(to).handle_message(id, &payload, now);
            }
        }
        self.pump(to);
    }

    /// Performs the allocator's actions. With faults enabled, the host may crash before any of
    /// them.
    fn pump(&mut self, at: usize) {
        if self.peers[at].is_full {
            for response in self.allocator(at).take_unwritten_responses() {
                self.perform(at, Action::Mesh(response));
            }
            return self.fill_disk(at);
        }

        while let Some(action) = self.peers[at]
            .allocator
            .as_mut()
            .and_then(Allocator::poll_action)
        {
            if self.faults_enabled && self.chance(2) {
                return self.crash(at);
            }
            if let Action::Persist(entry) = action {
                if self.is_traced {
                    println!("{:?} host{at}: {entry:?}", self.time);
                }
                self.peers[at].unsynced.push(entry);
                continue;
            }
            self.sync(at);
            self.perform(at, action);
        }
        self.sync(at);
        let peer = &self.peers[at];
        let allocator = peer.allocator.as_ref().unwrap();
        assert_eq!(allocator.state(), &peer.durable, "seed {}", self.seed);
    }

    /// Writes a host's journal entries to its disk.
    fn sync(&mut self, at: usize) {
        let peer = &mut self.peers[at];
        for entry in peer.unsynced.drain(..) {
            peer.durable.apply(&entry);
            self.evicted.extend(&peer.durable.removed);
            self.witnesses
                .extend(peer.durable.removed.iter().map(|evicted| (*evicted, at)));
        }
    }

    /// Sends a record that has changed to the connected peers, and loses some of the copies.
    fn publish(&mut self, at: usize, key: Bytes, value: Bytes) {
        let value = Some(value);
        let known = self.peers[at].known.get(&(at, key.clone()));
        if known.is_some_and(|(_, known)| *known == value) {
            return;
        }

        self.versions += 1;
        let version = self.versions;
        self.peers[at]
            .known
            .insert((at, key.clone()), (version, value.clone()));
        for to in 0..self.peers.len() {
            if to != at && self.connected(at, to) && !(self.faults_enabled && self.chance(100)) {
                self.post(
                    to,
                    Delivery::Record(at, key.clone(), version, value.clone()),
                );
            }
        }
    }

    fn perform(&mut self, at: usize, action: Action) {
        match action {
            Action::Persist(_) => {}
            Action::Mesh(MeshCommand::Publish(records)) => {
                for (id, value) in records.iter() {
                    self.publish(at, id.to_vec().into(), value.to_vec().into());
                }
            }
            Action::Mesh(MeshCommand::Send { to, payload }) => {
                let to = self.peers.iter().position(|peer| peer.id == to).unwrap();
                let copies = if self.faults_enabled {
                    [0, 1, 1, 1, 1, 2][self.rng.random_range(0..6)]
                } else {
                    1
                };
                for _ in 0..copies {
                    if self.connected(at, to) {
                        self.post(to, Delivery::Message(at, payload.clone()));
                    }
                }
            }
            Action::Mesh(MeshCommand::Forget(peer)) => {
                let other = self.peers.iter().position(|one| one.id == peer).unwrap();
                self.forget(at, other);
            }
            Action::Reply { request, result } => self.handle_response(at, request, result),
        }
    }

    fn handle_response(&mut self, at: usize, request: u64, result: Response) {
        let container = self.peers[at].waiting.remove(&request);
        let Some(container) = container.filter(|name| !name.is_empty()) else {
            return;
        };
        let Ok(Some(granted)) = result else {
            if !self.faults_enabled {
                self.refusals.push(format!("host{at}: {result:?}"));
            }
            self.refused += 1;
            return;
        };
        self.granted += 1;
        let incarnation = self.allocator(at).incarnation();
        let address = granted.net.addr();
        if self.peers[at].containers.get(&container) == Some(&address) {
            return;
        }
        let lost = &self.evicted;
        if self.removed_live_host {
            let holders = self.holders.entry(address).or_default();
            holders.push((at, incarnation, container.clone()));
            self.peers[at].containers.insert(container, address);
            return;
        }

        // A takeover is undone if every host that knew of it has died, along with its containers.
        let mut witnesses = self
            .witnesses
            .range((incarnation, 0)..=(incarnation, usize::MAX));
        assert!(
            witnesses.all(|(_, host)| self.peers[*host].dead),
            "seed {}: host{at} allocated {address} after it was evicted",
            self.seed
        );
        let holders = self.holders.entry(address).or_default();
        // A live peer that was evicted reports the conflict instead.
        holders.retain(|(_, incarnation, _)| !lost.contains(incarnation));
        assert!(
            holders.is_empty(),
            "seed {}: {address} went to {container} on host{at} and is held by {holders:?}",
            self.seed
        );
        holders.push((at, incarnation, container.clone()));
        self.peers[at].containers.insert(container, address);
    }

    fn request(&mut self, at: usize, container: String, request: impl FnOnce(&mut Allocator, u64)) {
        self.sequence += 1;
        let (id, now) = (self.sequence, self.now(at));
        self.peers[at].waiting.insert(id, container);
        request(self.allocator(at).at(now), id);
    }

    fn remove(&mut self, at: usize, other: usize) {
        let peer = self.peers[other].id;
        self.request(at, String::new(), |allocator, id| {
            allocator.remove_peer(id, peer)
        });
    }

    fn claim(&mut self, at: usize, container: String, address: IpAddr, running: bool) {
        let subnet = subnets()
            .into_iter()
            .flatten()
            .find(|subnet| subnet.contains(&address));
        let prefix = subnet.unwrap_or(self.range).prefix_len();
        let address = IpNet::new(address, prefix).unwrap();
        self.request(at, container.clone(), |allocator, id| {
            allocator.claim(id, container, address, running);
        });
    }

    fn allocate(&mut self, at: usize) {
        if self.workload == Workload::Ranges {
            return ranges::start_any(self, at);
        }

        self.sequence += 1;
        let container = format!("c{}", self.sequence);
        let subnet = subnets()[self.rng.random_range(0..4)];
        self.allocate_for(at, container, subnet);
    }

    fn allocate_for(&mut self, at: usize, container: String, subnet: Option<IpNet>) {
        self.request(at, container.clone(), |allocator, id| {
            allocator.allocate(id, container, subnet);
        });
    }

    fn release(&mut self, at: usize) {
        let containers = &self.peers[at].containers;
        let nth = self.rng.random_range(0..containers.len().max(1));
        let Some((container, address)) = containers.iter().nth(nth) else {
            return;
        };
        let (container, address) = (container.clone(), *address);
        self.peers[at].containers.remove(&container);
        if let Some(holders) = self.holders.get_mut(&address) {
            holders.retain(|(peer, _, other)| (*peer, other) != (at, &container));
        }
        let now = self.now(at);
        let allocator = self.allocator(at).at(now);
        match ranges::pool_of(address) {
            Some(pool) => allocator.release_address(pool, address),
            None => allocator.release(&container, None),
        }
    }

    fn random_step(&mut self) {
        let peer = self.rng.random_range(0..self.peers.len());
        let up = self.peers[peer].allocator.is_some();

        // The daemon refuses all requests while its disk is full.
        if self.peers[peer].is_full {
            match self.rng.random_range(0..10) {
                0 => self.crash(peer),
                1..4 => self.free_disk(peer),
                _ => {}
            }
            return;
        }
        if up && self.chance(10) {
            self.pump(peer);
            if self.peers[peer].allocator.is_some() {
                self.fill_disk(peer);
            }
            return;
        }

        match self.rng.random_range(0..100) {
            0..55 if up => self.allocate(peer),
            55..70 if up => self.release(peer),
            70..74 if up => {
                let address = [10, 32, 0, self.rng.random_range(1..31)];
                self.sequence += 1;
                let container = format!("x{}", self.sequence);
                self.claim(peer, container, IpAddr::from(address), false);
            }
            74..78 if up => self.crash(peer),
            78..79 if self.live().len() * 2 > self.peers.len() + 1 && up => self.kill(peer),
            79..82 if up => self.remove_dead(peer),
            82..90 if !up && !self.peers[peer].dead => {
                if self.chance(500) {
                    self.reboot(peer);
                }
                self.start(peer);
            }
            90..91 => self.set_clock(peer),
            91..96 => {
                let groups = self.rng.random_range(1..=3);
                for at in 0..self.peers.len() {
                    self.peers[at].group = self.rng.random_range(0..groups);
                }
                self.reconnect();
            }
            96..100 => {
                self.peers.iter_mut().for_each(|peer| peer.group = 0);
                self.reconnect();
            }
            _ => {}
        }
        if self.chance(10) {
            self.forget_absent();
        }
        if self.removes_live_hosts && self.peers[peer].allocator.is_some() && self.chance(30) {
            self.remove_absent(peer);
        }
        if self.peers[peer].allocator.is_some() {
            self.pump(peer);
        }
    }

    /// Simulates an operator removing every host that this one cannot reach.
    fn remove_absent(&mut self, at: usize) {
        for other in 0..self.peers.len() {
            if other != at && !self.connected(at, other) {
                self.removed_live_host |= !self.peers[other].dead;
                self.remove(at, other);
            }
        }
    }

    /// Makes each host's mesh expire the records of unreachable peers.
    fn forget_absent(&mut self) {
        for at in self.live() {
            for other in 0..self.peers.len() {
                self.forget(at, other);
            }
            self.pump(at);
        }
    }

    /// Makes a host's mesh drop the records of another, unless that is reachable.
    fn forget(&mut self, at: usize, other: usize) {
        if other == at || self.connected(at, other) {
            return;
        }

        let (id, now) = (self.peers[other].id, self.now(at));
        let known = &mut self.peers[at].known;
        let gone = Vec::from_iter(known.extract_if(.., |(owner, _), _| *owner == other));
        for ((_, key), _) in gone {
            self.allocator(at).handle_record(id, &key, None, now);
        }
    }

    /// Asserts that no address is owned by two hosts.
    fn assert_one_owner(&self) {
        let live = self.live();
        for (nth, one) in live.iter().enumerate() {
            for two in &live[nth + 1..] {
                self.assert_disjoint(*one, *two);
            }
        }
    }

    /// Like [`Self::assert_one_owner`], for the hosts that must agree even during the faults.
    fn assert_one_owner_per_epoch(&self) {
        let mut members = Vec::new();
        for (at, peer) in self.peers.iter().enumerate() {
            let incarnation = Incarnation {
                peer: peer.id,
                generation: peer.durable.generation,
            };
            if let Some(ring_info) = &peer.durable.ring_info
                && !peer.dead
                && !self.evicted.contains(&incarnation)
            {
                members.push((at, ring_info.epoch));
            }
        }

        for (nth, (one, epoch)) in members.iter().enumerate() {
            for (two, _) in members[nth + 1..]
                .iter()
                .filter(|(_, other)| other == epoch)
            {
                self.assert_disjoint(*one, *two);
            }
        }
    }

    fn assert_disjoint(&self, one: usize, two: usize) {
        let unused = "10.77.0.0/24".parse().unwrap();
        let others = ranges::pools().map(|pool| pool.subnet);
        let others = others.chain([self.range, unused]);

        for ring_subnet in subnets().into_iter().flatten().chain(others) {
            let [owned, other] =
                [one, two].map(|at| self.peers[at].durable.owned(&ring_subnet.into()));
            let both = other.iter().find_map(|range| owned.within(range).next());
            let seed = self.seed;
            assert_eq!(
                both, None,
                "seed {seed}: host{one} and host{two} own the same range of {ring_subnet}"
            );
        }
    }

    /// Returns the addresses that several containers use, with their hosts.
    fn duplicates(&self) -> BTreeMap<IpAddr, Vec<usize>> {
        let mut users: BTreeMap<IpAddr, Vec<usize>> = BTreeMap::new();
        for at in self.live() {
            for address in self.peers[at].containers.values() {
                users.entry(*address).or_default().push(at);
            }
        }
        users.retain(|_, users| users.len() > 1);
        users
    }

    /// Asserts that every host with a duplicate address reports it in its status.
    fn assert_duplicates_are_reported(&self) {
        for (address, users) in self.duplicates() {
            for at in users {
                let conflicts = self.peers[at]
                    .allocator
                    .as_ref()
                    .unwrap()
                    .status()
                    .conflicts;
                let seed = self.seed;
                assert!(
                    conflicts
                        .iter()
                        .any(|text| text.contains(&format!("{address} "))),
                    "seed {seed}: host{at} does not report duplicate {address}: {conflicts:?}"
                );
            }
        }
    }

    /// Asserts that new allocations do not return addresses that are in use.
    fn assert_new_addresses_are_free(&mut self) {
        for _ in 0..10 {
            let used: BTreeSet<IpAddr> = self
                .peers
                .iter()
                .filter(|peer| peer.allocator.is_some())
                .flat_map(|peer| peer.containers.values().copied())
                .collect();
            let live = self.live();
            let at = live[self.rng.random_range(0..live.len())];
            let before = self.peers[at].containers.clone();
            self.allocate(at);
            self.pump(at);
            self.run(Duration::from_secs(8));
            let seed = self.seed;
            for (name, address) in &self.peers[at].containers {
                assert!(
                    before.contains_key(name) || !used.contains(address),
                    "seed {seed}: host{at} allocated {address}, which is in use"
                );
            }
        }
    }

    fn remove_dead(&mut self, at: usize) {
        for dead in 0..self.peers.len() {
            if self.peers[dead].dead {
                self.remove(at, dead);
            }
        }
    }

    /// Advances time by `span`, processing all deliveries and timers that fall due.
    fn run(&mut self, span: Duration) {
        let end = self.time + span;
        loop {
            let delivery = self.queue.keys().next().copied();
            let mut due: Option<(Duration, usize)> = None;
            for at in self.live() {
                let allocator = self.peers[at].allocator.as_ref().unwrap();
                let (wake, _) = allocator.poll_timeout();
                let peer = &self.peers[at];
                let clock = wake.duration_since(self.base).saturating_sub(peer.offset);
                let time = clock * 100 / peer.percent + MILLISECOND;
                if due.is_none_or(|(other, _)| time < other) {
                    due = Some((time, at));
                }
            }
            let first = delivery.map_or(Duration::MAX, |(time, _)| time);
            match due {
                Some((time, at)) if time < first && time <= end => {
                    self.time = self.time.max(time);
                    let now = self.now(at);
                    self.allocator(at).handle_timeout(now);
                    self.pump(at);
                }
                _ if first <= end => {
                    self.time = self.time.max(first);
                    let (_, (to, delivery)) = self.queue.pop_first().unwrap();
                    self.deliver(to, delivery);
                }
                _ => break,
            }
        }
        self.time = end;
    }

    /// Stops all faults and checks that every live host can allocate, provided that addresses
    /// remain.
    fn heal_and_check(&mut self) {
        self.faults_enabled = false;
        for at in 0..self.peers.len() {
            self.peers[at].group = 0;
            self.free_disk(at);
            if !self.peers[at].dead && self.peers[at].allocator.is_none() {
                self.start(at);
            }
        }
        self.reconnect();
        self.run(Duration::from_secs(30));
        let live = self.live();
        for &at in &live {
            self.remove_dead(at);
            self.pump(at);
        }

        // Takeovers run one at a time.
        let dead = (self.peers.len() - live.len()) as u64;
        self.run(Duration::from_secs((10 * dead).max(60)));
        let ring_info = |at: &usize| self.peers[*at].durable.ring_info.is_some();
        if !live.iter().all(ring_info) {
            assert!(
                live.len() * 2 <= self.peers.len() || !live.iter().any(ring_info),
                "seed {}: only some hosts have joined the ring",
                self.seed
            );
            assert!(
                live.len() * 2 <= self.peers.len(),
                "seed {}: no ring",
                self.seed
            );
            return;
        }
        if self.removed_live_host {
            // Allow time for each losing side to join the winning epoch.
            self.run(Duration::from_secs(120));
            self.assert_one_owner();
            self.assert_duplicates_are_reported();
            self.assert_new_addresses_are_free();
        }
        for &at in &live {
            let state = &self.peers[at].durable;
            assert_eq!(state.agreed, None, "seed {}: host{at} is stuck", self.seed);
            assert_eq!(state.transfers, [], "seed {}: host{at}", self.seed);
        }
        self.assert_one_owner();
        // A host may have died before any other peer persisted its membership.
        let known = |dead: &Peer| {
            let (peer, generation) = (dead.id, dead.durable.generation);
            self.evicted.contains(&Incarnation { peer, generation })
        };
        if self.peers.iter().filter(|peer| peer.dead).all(known) {
            let owned: u128 = live
                .iter()
                .map(|at| self.peers[*at].durable.owned(&range().into()).len())
                .sum();
            self.lost = 32 - owned;
        }
        // If initial peers died before publishing their slots, the survivors may lack a majority
        // and must fence themselves.
        let ring_info = live
            .iter()
            .filter_map(|at| self.peers[*at].durable.ring_info.as_ref());
        let heard: BTreeSet<u16> = ring_info
            .clone()
            .flat_map(|ring_info| ring_info.slots.clone())
            .collect();
        let dead = self.peers.iter().any(|peer| peer.dead);
        let total = ring_info
            .map(|ring_info| usize::from(ring_info.total))
            .max();
        if dead && heard.len() * 2 <= total.unwrap_or_default() {
            return;
        }
        // Release some addresses on every host, so that the range is not exhausted.
        for &at in &live {
            self.release(at);
            self.release(at);
            self.pump(at);
        }
        let (held, size) = (self.holders.values().filter(|h| !h.is_empty()).count(), 30);
        if held + live.len() > size / 2 {
            return;
        }
        let before = self.granted;
        for &at in &live {
            self.sequence += 1;
            let container = format!("last{}", self.sequence);
            self.allocate_for(at, container, None);
            self.pump(at);
        }
        self.run(Duration::from_secs(5));
        assert_eq!(
            self.granted - before,
            live.len() as u32,
            "seed {}: allocation failed although the ring has free addresses: {:?}",
            self.seed,
            self.refusals
        );
    }
}

fn schedule(seed: u64, is_traced: bool, workload: Workload) -> World {
    let mut world = World::new(seed);
    world.workload = workload;
    world.is_traced = is_traced;
    world.removes_live_hosts = seed.is_multiple_of(4);
    let calm = world.rng.random_range(0..3) > 0;
    if calm {
        world.faults_enabled = false;
        world.run(Duration::from_secs(4));
        world.faults_enabled = true;
    }
    for _ in 0..world.rng.random_range(20..120) {
        world.random_step();
        let most = if world.chance(20) { 40_000 } else { 300 };
        let pause = MILLISECOND * world.rng.random_range(1..most);
        world.run(pause);
    }
    world.heal_and_check();
    world
}

/// In this schedule, host2 removes all others during a partition. The epoch of host5 and host6 wins,
/// and host2 is then taken over.
#[test]
fn evictions_of_a_losing_epoch_do_not_affect_the_winners() {
    let world = schedule(5480, false, Workload::Subnets);
    let generation = |at: usize| world.peers[at].durable.generation;
    assert_eq!([2, 5, 6].map(generation), [1001, 1000, 1000]);
}

#[test]
fn no_schedule_allocates_an_address_twice() {
    if let Ok(seed) = std::env::var("IPAM_SIM_SEED") {
        schedule(
            seed.parse().expect("IPAM_SIM_SEED must be a number"),
            true,
            Workload::Subnets,
        );
        return;
    }
    let schedules = scaled(10_000);
    let next = AtomicU64::new(0);
    let work = || {
        let mut sums = [0u64; 3];
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= schedules {
                return sums;
            }
            let result = std::panic::catch_unwind(|| schedule(seed, false, Workload::Subnets));
            let Ok(world) = result else {
                panic!("replay with IPAM_SIM_SEED={seed}");
            };
            sums[0] += u64::from(world.granted);
            sums[1] += u64::from(world.refused);
            sums[2] += u64::from(world.lost > 0);
        }
    };
    let [granted, refused, losses] = std::thread::scope(|scope| {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(work)).collect();
        let sums = threads.into_iter().map(|thread| thread.join().unwrap());
        sums.fold([0; 3], |all, one| [0, 1, 2].map(|n| all[n] + one[n]))
    });
    println!("{granted} addresses allocated, {refused} refused; ranges lost in {losses} schedules");
    assert!(granted > refused);
    // A dead peer's most recently acquired ranges are lost if every peer that knew of them crashes
    // before persisting that.
    assert!(
        losses <= schedules.div_ceil(500),
        "ranges were lost in {losses} schedules"
    );
}

/// The later hosts have no vote, so that takeovers proceed without asking them.
#[test]
fn no_address_is_allocated_twice_while_hosts_are_replaced() {
    for seed in 0..scaled(200) {
        let mut world = settled(seed);
        world.faults_enabled = true;
        world.is_traced = std::env::var("IPAM_SIM_SEED") == Ok(seed.to_string());

        let mut later = VecDeque::new();
        for _ in 0..16 {
            later.push_back(world.add());
            if later.len() > 3 {
                world.kill(later.pop_front().unwrap());
            }

            for &host in &later {
                if world.peers[host].allocator.is_some() && !world.peers[host].is_full {
                    world.allocate(host);
                    world.pump(host);
                }
                world.random_step();
                let pause = MILLISECOND * world.rng.random_range(1..8000);
                world.run(pause);
            }
        }
        world.heal_and_check();
    }
}

/// Returns a healthy cluster with some addresses in use.
fn settled(seed: u64) -> World {
    let mut world = World::new(seed);
    world.faults_enabled = false;
    for at in 0..world.peers.len() {
        if world.peers[at].allocator.is_none() {
            world.start(at);
        }
    }
    world.run(Duration::from_secs(5));
    for _ in 0..12 {
        let at = world.rng.random_range(0..world.peers.len());
        world.allocate(at);
        world.pump(at);
        world.run(Duration::from_millis(200));
    }
    world
}

/// Wipes the state of a stopped host. Its containers survive, so it will claim their addresses.
fn lose_disk(world: &mut World, lost: usize, generation: u64) {
    world.peers[lost].durable = State::new(world.peers[lost].id, range(), generation);
    let none = Incarnation {
        peer: world.peers[lost].id,
        generation: 0,
    };
    for (peer, incarnation, _) in world.holders.values_mut().flatten() {
        if *peer == lost {
            *incarnation = none;
        }
    }
}

/// Stops all hosts at once, so that all mesh records are lost, and restarts all except `lost`.
fn restart_all_but(world: &mut World, lost: usize) {
    for at in world.live() {
        world.crash(at);
    }
    for at in (0..world.peers.len()).filter(|at| *at != lost) {
        world.start(at);
    }
}

fn run_workload(world: &mut World, seconds: usize) {
    for _ in 0..seconds {
        let at = world.rng.random_range(0..world.peers.len());
        world.allocate(at);
        world.pump(at);
        world.run(Duration::from_secs(1));
    }
}

fn run_workload_without(world: &mut World, off: usize, seconds: u64) {
    for second in 0..seconds {
        let at = world.rng.random_range(0..world.peers.len());
        if second % 10 == 0 && at != off {
            world.allocate(at);
            world.pump(at);
        }
        world.run(Duration::from_secs(1));
    }
}

fn assert_nothing_is_lost(world: &World, lost: usize) {
    let seed = world.seed;
    for at in world.live() {
        let held: Vec<_> = world.peers[at].durable.held().collect();
        assert!(
            held.is_empty(),
            "seed {seed}: host{at} still claims {held:?}"
        );
    }
    let owned = world
        .peers
        .iter()
        .map(|peer| peer.durable.owned(&range().into()).len());
    assert_eq!(owned.sum::<u128>(), 32, "seed {seed}: ranges were lost");
    for address in world.peers[lost].containers.values() {
        let holders = &world.holders[address];
        assert_eq!(holders.len(), 1, "seed {seed}: {address} {holders:?}");
    }
}

/// The host starts a new incarnation, and the ranges of the old one are recovered.
#[test]
fn a_host_that_lost_its_disk_keeps_its_containers_addresses() {
    for seed in 0..scaled(200) {
        let mut world = settled(seed);
        let lost = world.rng.random_range(0..world.peers.len());
        for _ in 0..5 {
            world.allocate(lost);
            world.pump(lost);
            world.run(Duration::from_millis(100));
        }
        world.crash(lost);
        // In some runs, the other hosts have no time to persist its ring state.
        if seed % 3 < 2 {
            world.run(Duration::from_secs(2));
        }
        lose_disk(&mut world, lost, 1_000_000);
        if seed % 3 > 0 {
            restart_all_but(&mut world, lost);
        }
        world.start(lost);
        run_workload(&mut world, 60);
        assert_nothing_is_lost(&world, lost);
    }
}

/// The host's clock suggests a short downtime, but its ranges were taken over in the meantime.
#[test]
fn host_without_rtc_allocates_no_duplicates_after_an_outage() {
    for seed in 0..scaled(30) {
        let mut world = settled(seed);
        let off = world.rng.random_range(0..world.peers.len());
        world.crash(off);
        run_workload_without(&mut world, off, 2 * TAKEOVER_AFTER.as_secs());
        // The host boots before its network is up.
        world.peers[off].group = 1;
        world.peers[off].has_battery = false;
        world.reboot(off);
        world.start(off);
        run_workload(&mut world, 20);
        world.peers[off].group = 0;
        world.reconnect();
        world.run(Duration::from_secs(20));
        let container = "back".to_owned();
        world.allocate_for(off, container.clone(), None);
        world.pump(off);
        world.run(Duration::from_secs(5));
        let granted = world.peers[off].containers.contains_key(&container);
        assert!(granted, "seed {seed}: {:?}", world.refusals);
    }
}

/// The other hosts must be able to restart as soon as they have learned of the takeover.
#[test]
fn takeover_survives_loss_of_the_takers_disk() {
    for seed in 0..scaled(100) {
        let mut world = settled(seed);
        let dead = world.rng.random_range(0..world.peers.len());
        world.crash(dead);
        lose_disk(&mut world, dead, 1_000_000);
        world.start(dead);
        let taker = |world: &World| {
            let takes = |at: &usize| !world.peers[*at].durable.announced.is_empty();
            let taker = world.live().into_iter().find(takes)?;
            let incarnation = world.peers[taker].durable.announced.first()?;
            let known = |peer: &Peer| peer.durable.removed.contains(incarnation);
            world.peers.iter().all(known).then_some(taker)
        };
        let mut waits = 0..10_000;
        let lost = loop {
            if let Some(taker) = taker(&world) {
                break taker;
            }
            assert!(waits.next().is_some(), "seed {seed}: no takeover");
            world.run(MILLISECOND);
        };
        world.crash(lost);
        lose_disk(&mut world, lost, 2_000_000);
        restart_all_but(&mut world, lost);
        world.start(lost);
        run_workload(&mut world, 60);
        assert_nothing_is_lost(&world, lost);
    }
}

#[test]
fn a_large_ring_converges_within_bounds() {
    let ring = ipam_ring::converge(scaled(1000).min(1000) as usize, 100);
    println!("{ring}");
    assert!(ring.within_bounds(), "{ring}");
}
