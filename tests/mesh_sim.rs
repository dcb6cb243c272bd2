//! Deterministic simulations of whole meshes in virtual time. Each run is determined by a seed,
//! which is printed on failure.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use effort::scaled;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weave_common::types::PeerId;
use weave_mesh::gossip::message::{
    Delta, Digest, Entry, Goodbye, MAX_MESSAGE, Message, Position, Routed,
};
use weave_mesh::password::pairing::Pairing;
use weave_mesh::password::{PasswordKey, Passwords, RotationId};
use weave_mesh::signature::{Signer, x25519_key};
use weave_mesh::state::{Action, ConnId, KnownPeer, Lapse, MeshState, MeshStateConfig, Session};
use weave_mesh::{
    CacheWrite, ConnectionState, Key, Kind, Membership, MeshEvent, Presence, RING_STATE_ID,
    Records, Refusal, TargetStatus,
};
use x25519_dalek::{PublicKey, StaticSecret};

#[path = "mesh_sim/addresses.rs"]
mod addresses;
#[path = "mesh_sim/catalog.rs"]
mod catalog;
#[path = "support/effort.rs"]
mod effort;
#[path = "mesh_sim/owners.rs"]
mod owners;
#[path = "mesh_sim/pairing.rs"]
mod pairing;
#[path = "mesh_sim/presence.rs"]
mod presence;
#[path = "mesh_sim/removal.rs"]
mod removal;
#[path = "mesh_sim/scale.rs"]
mod scale;
#[path = "mesh_sim/swarm.rs"]
mod swarm;

const PORT: u16 = 6783;
/// Per-message overhead in bytes: frame length, authentication tag, and TCP and IP headers.
const FRAMING: usize = 2 + 16 + 52;

/// Time after which TCP keepalives detect a cut connection.
const DEAD_AFTER: Duration = Duration::from_secs(4);

/// Parses an environment variable as a number.
fn number(variable: &str) -> Option<usize> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Returns 200 peers at full effort, and never so few that they would form a full mesh.
fn large_mesh_size() -> usize {
    scaled(200).clamp(30, 200) as usize
}

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

struct Node {
    state: MeshState,
    /// The seed of the node's key.
    seed: [u8; 32],
    id: PeerId,
    instance: u64,
    epoch: u64,
    /// The persisted list of known peers.
    stored: Vec<KnownPeer>,
    /// The simulated peer cache.
    cached: BTreeMap<PeerId, Vec<CacheWrite>>,
    alive: bool,
    /// Incremented at each restart, so that events for an earlier instance are dropped.
    generation: u64,
    group: u32,
    wake: Option<Instant>,
    reachable: BTreeSet<PeerId>,
    view: BTreeMap<(PeerId, Key), Bytes>,
    truth: BTreeMap<Key, Bytes>,
    /// The records that were delivered since a test last took them.
    delivered: Vec<(PeerId, Kind, Records, Presence)>,
    /// A subscriber that receives the node's events, if a test has set one.
    catalog: Option<weave_catalog::Table>,
    /// The events that a test has not taken yet, if it has asked for them.
    events: Option<Vec<MeshEvent>>,
    pipes: BTreeMap<ConnId, (usize, usize)>,
    received: usize,
    /// The number of messages received from each other node.
    received_from: BTreeMap<usize, usize>,
    entries: BTreeMap<(PeerId, Key, u64, u64), u32>,
    messages: Vec<(PeerId, Bytes)>,
    forgotten: BTreeSet<PeerId>,
    cloned: bool,
    flaps: usize,
    /// Whether the node sends a forged message after each real one.
    is_malicious: bool,
    /// Whether the node withholds its own records.
    hides: bool,
    membership: Membership,
    /// The passwords for handshakes, which survive a restart.
    passwords: Passwords,
    /// The persisted pairing state, if the node has generated a key.
    pairing: Option<Pairing>,
    /// The persisted lapsed peers.
    lapsed: BTreeMap<PeerId, Lapse>,
    /// The current key of every keyring that the node has created or received, even if it did not
    /// apply that keyring.
    keys_seen: Vec<PasswordKey>,
    /// The peers whose removal the node has ever accepted.
    removed: BTreeSet<PeerId>,
    /// The peers that the node has ever reported as excluded.
    excluded: BTreeSet<PeerId>,
    /// Whether the node has made a rotation.
    has_rotated: bool,
    /// The number of connection attempts to the node.
    dialled: usize,
}

impl Node {
    fn publish_names(&mut self, now: Instant) {
        let names = self
            .truth
            .iter()
            .map(|(key, value)| (&key.id, value))
            .collect();
        self.state.set_records(Kind::NAME, &names, now).unwrap();
    }
}

/// What one side of a handshake learns about the other's password.
#[derive(Clone, Default)]
struct Confirmed {
    key: Option<PasswordKey>,
    rotation: Option<RotationId>,
}

/// A simulated TCP connection, with the packets that a partition holds back in each direction.
struct Pipe {
    ends: [(usize, u64, ConnId); 2],
    confirmed: [Confirmed; 2],
    open: [bool; 2],
    ready: [Instant; 2],
    /// When the connection was cut by a partition.
    cut: Option<Instant>,
    held: [VecDeque<Packet>; 2],
}

enum Packet {
    Message(Message),
    Close,
}

enum Event {
    Session(usize, usize),
    Failed(usize, u64, ConnId, SocketAddr),
    /// A handshake fails at this end, after the other node has proved its identity.
    Refused((usize, u64, ConnId), usize, Refusal),
    Packet(usize, usize, Packet),
    /// The keepalive timeout of a cut connection expires at both ends.
    Dead(usize, Instant),
}

struct Sim {
    seed: u64,
    rng: ChaCha8Rng,
    start: Instant,
    now: Instant,
    nodes: Vec<Node>,
    pipes: Vec<Pipe>,
    queue: BTreeMap<(Instant, u64), Event>,
    wakes: BTreeSet<(Instant, usize)>,
    sequence: u64,
    latency: (u64, u64),
    loss: f64,
    count_entries: bool,
    /// Whether to fill [`Node::delivered`].
    logs_records: bool,
    vpn: Option<addresses::Vpn>,
}

#[derive(Clone)]
struct Setup {
    discovery: bool,
    conn_limit: usize,
    forget_after: Duration,
    /// Whether to sign and verify records and messages. This dominates the run time, so it is
    /// mainly enabled in tests with forgeries.
    signed: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            discovery: true,
            conn_limit: 200,
            forget_after: Duration::from_secs(24 * 3600),
            signed: false,
        }
    }
}

impl Sim {
    fn new(seed: u64, count: usize, setup: &Setup) -> Self {
        let now = Instant::now();
        let mut sim = Self {
            seed,
            rng: ChaCha8Rng::seed_from_u64(seed),
            start: now,
            now,
            nodes: Vec::new(),
            pipes: Vec::new(),
            queue: BTreeMap::new(),
            wakes: BTreeSet::new(),
            sequence: 0,
            latency: (1, 20),
            loss: 0.0,
            count_entries: false,
            logs_records: false,
            vpn: None,
        };
        for _ in 0..count {
            sim.add(setup, None);
        }
        sim
    }

    fn add(&mut self, setup: &Setup, seed: Option<[u8; 32]>) -> usize {
        let index = self.nodes.len();
        let seed = seed.unwrap_or_else(|| self.rng.random());
        let instance = self.rng.random();
        let id = PeerId::of_public_key(&public_key(&seed));
        let state = self.state(index, id, seed, 1, instance, setup);
        self.nodes.push(Node {
            state,
            seed,
            id,
            instance,
            epoch: 1,
            stored: Vec::new(),
            cached: BTreeMap::new(),
            alive: true,
            generation: 0,
            group: 0,
            wake: None,
            reachable: BTreeSet::new(),
            view: BTreeMap::new(),
            truth: BTreeMap::new(),
            delivered: Vec::new(),
            catalog: None,
            events: None,
            pipes: BTreeMap::new(),
            received: 0,
            received_from: BTreeMap::new(),
            entries: BTreeMap::new(),
            messages: Vec::new(),
            forgotten: BTreeSet::new(),
            cloned: false,
            flaps: 0,
            is_malicious: false,
            hides: false,
            membership: Membership::default(),
            passwords: Passwords::default(),
            pairing: None,
            lapsed: BTreeMap::new(),
            keys_seen: Vec::new(),
            removed: BTreeSet::new(),
            excluded: BTreeSet::new(),
            has_rotated: false,
            dialled: 0,
        });
        self.drain(index);
        index
    }

    fn state(
        &mut self,
        index: usize,
        id: PeerId,
        seed: [u8; 32],
        epoch: u64,
        instance: u64,
        setup: &Setup,
    ) -> MeshState {
        let node = self.nodes.get(index);
        let config = MeshStateConfig {
            id,
            epoch,
            instance,
            nickname: format!("host-{index}"),
            version: "3.0.0".to_owned(),
            addresses: vec![address(index)],
            discovery: setup.discovery,
            conn_limit: setup.conn_limit,
            forget_after: setup.forget_after,
            known: node.map_or_else(Vec::new, |node| node.stored.clone()),
            lapsed: node.map_or_else(BTreeMap::new, |node| node.lapsed.clone()),
            renewed: None,
            signer: setup.signed.then(|| Arc::new(Signer::from_seed(&seed))),
        };
        let rng = ChaCha8Rng::seed_from_u64(self.rng.random());
        MeshState::new(config, rng, self.now)
    }

    fn target(&mut self, index: usize, targets: &[usize]) {
        let targets = targets.iter().map(|target| TargetStatus {
            target: address(*target).to_string(),
            source: "settings".to_owned(),
            addresses: vec![address(*target)],
            error: None,
        });
        let targets = targets.collect();
        let now = self.now;
        self.nodes[index].state.handle_targets(targets, now);
        self.drain(index);
    }

    fn publish(&mut self, index: usize, name: u16, value: Option<u64>) {
        let key = Key::new(Kind::NAME, name.to_be_bytes().to_vec());
        let value = value.map(|value| Bytes::from(value.to_be_bytes().repeat(6)));
        let now = self.now;
        let node = &mut self.nodes[index];
        match &value {
            Some(value) => node.truth.insert(key.clone(), value.clone()),
            None => node.truth.remove(&key),
        };
        node.publish_names(now);
        self.drain(index);
    }

    fn kill(&mut self, index: usize) {
        self.nodes[index].alive = false;
        let pipes = std::mem::take(&mut self.nodes[index].pipes);
        for (pipe, side) in pipes.into_values() {
            self.close(pipe, side);
        }
    }

    fn restart(&mut self, index: usize, setup: &Setup, lose_database: bool) {
        if self.nodes[index].alive {
            self.kill(index);
        }
        if lose_database {
            self.nodes[index].stored.clear();
            self.nodes[index].cached.clear();
        }
        let instance = self.rng.random();
        let (id, seed) = (self.nodes[index].id, self.nodes[index].seed);
        let epoch = if lose_database {
            1
        } else {
            self.nodes[index].epoch + 1
        };
        let state = self.state(index, id, seed, epoch, instance, setup);
        let node = &mut self.nodes[index];
        node.state = state;
        node.epoch = epoch;
        node.instance = instance;
        node.alive = true;
        node.generation += 1;
        node.reachable.clear();
        node.view.clear();
        let now = self.now;
        node.state.handle_passwords(node.passwords.clone(), now);
        if let Some(pairing) = &node.pairing {
            node.state.handle_pairing(pairing.clone());
        }
        if !node.truth.is_empty() {
            node.publish_names(now);
        }
        for cached in node.cached.values().flatten() {
            // Skip the length prefix.
            if let Ok(Some(Message::Delta(delta))) = Message::decode(&cached.bytes[4..]) {
                node.state.handle_cached(delta, now);
            }
        }
        self.drain(index);
    }

    fn is_cut(&self, one: usize, two: usize) -> bool {
        self.nodes[one].group != self.nodes[two].group
    }

    /// Partitions the nodes into groups, and releases held packets on connections that are
    /// restored.
    fn partition(&mut self, groups: impl Fn(usize) -> u32) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.group = groups(index);
        }
        for pipe in 0..self.pipes.len() {
            let [one, two] = self.pipes[pipe].ends;
            if self.is_cut(one.0, two.0) {
                self.cut_off(pipe);
                continue;
            }
            self.pipes[pipe].cut = None;
            for side in 0..2 {
                for packet in std::mem::take(&mut self.pipes[pipe].held[side]) {
                    self.transmit(pipe, side, packet);
                }
            }
        }
    }

    fn cut_off(&mut self, pipe: usize) {
        let now = self.now;
        if self.pipes[pipe].cut.is_none() && self.pipes[pipe].open != [false; 2] {
            self.pipes[pipe].cut = Some(now);
            self.at(now + DEAD_AFTER, Event::Dead(pipe, now));
        }
    }

    fn delay(&mut self) -> Duration {
        let (least, most) = self.latency;
        let mut delay = Duration::from_micros(self.rng.random_range(least * 1000..most * 1000));
        while self.loss > 0.0 && self.rng.random_bool(self.loss) {
            delay += ms(200);
        }
        delay
    }

    fn at(&mut self, at: Instant, event: Event) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), event);
    }

    /// Transmits a packet from one side of a pipe to the other, preserving order.
    fn transmit(&mut self, pipe: usize, side: usize, packet: Packet) {
        let [one, two] = self.pipes[pipe].ends;
        if self.is_cut(one.0, two.0) || !self.pipes[pipe].held[side].is_empty() {
            self.pipes[pipe].held[side].push_back(packet);
            return;
        }
        let delay = self.delay();
        let ready = &mut self.pipes[pipe].ready[1 - side];
        *ready = (*ready).max(self.now + delay) + Duration::from_nanos(1);
        let at = *ready;
        self.at(at, Event::Packet(pipe, 1 - side, packet));
    }

    fn close(&mut self, pipe: usize, side: usize) {
        if std::mem::replace(&mut self.pipes[pipe].open[side], false) {
            self.transmit(pipe, side, Packet::Close);
        }
    }

    fn dial(&mut self, index: usize, conn: ConnId, to: SocketAddr) {
        let target = match &self.vpn {
            Some(vpn) => vpn.target(index, to),
            None => (0..self.nodes.len()).find(|other| address(*other) == to),
        };
        let generation = self.nodes[index].generation;
        let others = target.filter(|target| *target != index && !self.is_cut(index, *target));
        let Some(target) = others else {
            let at = self.now + ms(3000);
            self.at(at, Event::Failed(index, generation, conn, to));
            return;
        };
        self.nodes[target].dialled += 1;
        let round_trip = self.delay() * 2;
        if !self.nodes[target].alive {
            let at = self.now + round_trip;
            self.at(at, Event::Failed(index, generation, conn, to));
            return;
        }
        let accepted = self.nodes[target].state.accept();
        let ends = [
            (index, generation, conn),
            (target, self.nodes[target].generation, accepted),
        ];
        let ready = [self.now + round_trip * 3, self.now + round_trip * 7 / 2];
        let confirmed = match self.confirm_passwords(index, target) {
            Ok(confirmed) => confirmed,
            Err(refusals) => {
                for (side, refusal) in refusals.into_iter().enumerate() {
                    self.at(
                        ready[side],
                        Event::Refused(ends[side], ends[1 - side].0, refusal),
                    );
                }
                return;
            }
        };

        let pipe = self.pipes.len();
        if let Some(vpn) = &mut self.vpn
            && to != address(target)
        {
            vpn.pipes.insert(pipe);
        }
        self.pipes.push(Pipe {
            ends,
            confirmed,
            open: [true; 2],
            ready,
            cut: None,
            held: Default::default(),
        });
        self.nodes[index].pipes.insert(conn, (pipe, 0));
        self.nodes[target].pipes.insert(accepted, (pipe, 1));
        for (side, at) in ready.into_iter().enumerate() {
            self.at(at, Event::Session(pipe, side));
        }
    }

    /// Stands in for the password exchange of a handshake. Returns the result at each side.
    fn confirm_passwords(&self, one: usize, two: usize) -> Result<[Confirmed; 2], [Refusal; 2]> {
        let nodes = [&self.nodes[one], &self.nodes[two]];
        let rotations = nodes.map(|node| node.passwords.rotation());
        let offered = [0, 1].map(|side| {
            let passwords = &nodes[side].passwords;
            passwords.for_handshake(nodes[1 - side].id, rotations[1 - side])
        });
        let keys = match offered {
            [Ok(one), Ok(two)] => [one, two],
            offered => {
                return Err(offered.map(|keys| keys.err().unwrap_or(Refusal::RemovedFromMeshHere)));
            }
        };

        let confirmed = [0, 1].map(|side| Confirmed {
            key: keys[side]
                .iter()
                .find(|key| keys[1 - side].contains(key))
                .cloned(),
            rotation: rotations[1 - side],
        });
        if confirmed[0].key.is_none() && keys.iter().any(|keys| !keys.is_empty()) {
            return Err(self.pair(one, two));
        }
        for side in [0, 1] {
            let Some(key) = &confirmed[side].key else {
                continue;
            };
            let other = nodes[1 - side].id;
            let mut checked = nodes[side].passwords.check(other, key);
            if let Some(known) = nodes[side].state.closed_membership()
                && !known.contains(&other)
            {
                checked = Err(Refusal::PasswordReplacedThere);
            }

            if let Err(refusal) = checked {
                let mut refusals = [Refusal::PasswordReplacedHere, Refusal::PasswordReplacedHere];
                refusals[side] = refusal;
                return Err(refusals);
            }
        }
        Ok(confirmed)
    }

    fn drain(&mut self, index: usize) {
        let now = self.now;
        if let Some(vpn) = &self.vpn {
            vpn.choose(index, &mut self.nodes[index].state, now);
        }
        while let Some(action) = self.nodes[index].state.poll_action(now) {
            self.execute(index, action);
        }
        let wake = self.nodes[index].state.poll_timeout().map(|(at, _)| at);
        let before = std::mem::replace(&mut self.nodes[index].wake, wake);
        if let Some(before) = before {
            self.wakes.remove(&(before, index));
        }
        if let Some(wake) = wake {
            self.wakes.insert((wake, index));
        }
    }

    fn execute(&mut self, index: usize, action: Action) {
        match action {
            Action::Dial { conn, address } => self.dial(index, conn, address),
            Action::Send {
                message: Message::Delta(delta),
                ..
            } if self.nodes[index].hides && delta.owner == self.nodes[index].id => {}
            Action::Send { conn, message } => {
                if let Some((pipe, side)) = self.nodes[index].pipes.get(&conn).copied() {
                    self.transmit(pipe, side, Packet::Message(message));
                    if self.nodes[index].is_malicious {
                        let forge_message = self.forge_message(index);
                        self.transmit(pipe, side, Packet::Message(forge_message));
                    }
                }
            }
            Action::Close { conn, .. } => {
                if let Some((pipe, side)) = self.nodes[index].pipes.remove(&conn) {
                    self.close(pipe, side);
                }
            }
            Action::Event(event) => self.record_event(index, event),
            Action::Persist {
                peers,
                epoch,
                lapsed,
            } => {
                let node = &mut self.nodes[index];
                node.epoch = node.epoch.max(epoch);
                node.stored = peers;
                node.lapsed = lapsed;
            }
            Action::Keyring(keyring) => {
                let node = &mut self.nodes[index];
                node.removed.extend(keyring.removed().map(|host| host.id));
                node.has_rotated |= keyring.author() == node.id;
                node.keys_seen.push(keyring.key().clone());
                node.state.handle_keyring_stored(keyring.id(), self.now);
                node.passwords.keyring = Some(keyring);
            }
            Action::Pairing(pairing) => {
                let node = &mut self.nodes[index];
                node.passwords.stored = node.state.passwords().stored.clone();
                node.keys_seen.push(pairing.key().clone());
                node.pairing = Some(pairing);
            }
            Action::WriteCache(cached) => {
                let files = &mut self.nodes[index].cached;
                let file = files.entry(cached.owner).or_default();
                if cached.replace {
                    file.clear();
                }
                if !cached.bytes.is_empty() {
                    file.push(cached);
                }
            }
            Action::RegenerateIdentity { .. } => self.nodes[index].cloned = true,
            Action::Membership(membership) => self.nodes[index].membership = membership,
        }
    }

    fn record_event(&mut self, index: usize, event: MeshEvent) {
        let node = &mut self.nodes[index];
        if let Some(catalog) = &mut node.catalog {
            catalog.handle_mesh_event(event.clone(), self.now);
        }
        if let Some(events) = &mut node.events {
            events.push(event.clone());
        }

        match event {
            MeshEvent::Records {
                owner,
                kind,
                records,
                presence,
            } => {
                if kind == Kind::NAME {
                    let all = (owner, Key::new(kind, ""))..(owner, Key::new(Kind(kind.0 + 1), ""));
                    node.view.extract_if(all, |_, _| true).for_each(drop);
                    for (id, value) in records.iter() {
                        node.view
                            .insert((owner, Key::new(kind, id.to_vec())), value.to_vec().into());
                    }
                }
                if self.logs_records {
                    node.delivered.push((owner, kind, records, presence));
                }
            }
            MeshEvent::Reachable { peer, address } => {
                if let Some(vpn) = &mut self.vpn {
                    vpn.reported.insert((index, peer), address);
                }
                node.reachable.insert(peer);
            }
            MeshEvent::Unreachable { peer } => {
                assert!(node.reachable.remove(&peer));
                node.flaps += 1;
            }
            MeshEvent::Excluded { peer } => {
                assert!(node.view.keys().all(|(owner, _)| *owner != peer));
                node.excluded.insert(peer);
            }
            MeshEvent::Forgotten { peer } => {
                assert!(node.view.keys().all(|(owner, _)| *owner != peer));
                node.forgotten.insert(peer);
            }
            MeshEvent::Message { from, payload, .. } => node.messages.push((from, payload)),
            MeshEvent::Current => {}
        }
    }

    fn step(&mut self, until: Instant) -> bool {
        let event_at = self.queue.first_key_value().map(|((at, _), _)| *at);
        let wake_at = self.wakes.first().map(|(at, _)| *at);
        let Some(at) = event_at
            .into_iter()
            .chain(wake_at)
            .min()
            .filter(|at| *at <= until)
        else {
            self.now = until;
            return false;
        };
        self.now = self.now.max(at);
        if event_at == Some(at) {
            if let Some((_, event)) = self.queue.pop_first() {
                self.handle(event);
            }
        } else if let Some((_, index)) = self.wakes.pop_first() {
            self.nodes[index].wake = None;
            if self.nodes[index].alive {
                let now = self.now;
                self.nodes[index].state.handle_timeout(now);
                self.drain(index);
            }
        }
        true
    }

    fn handle(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Failed(index, generation, conn, to) => {
                let node = &mut self.nodes[index];
                if node.alive && node.generation == generation {
                    let refusal = if to == address(index) {
                        Refusal::SelfConnection
                    } else {
                        Refusal::Unreachable("timed out".to_owned())
                    };
                    node.state.handle_dial_failed(conn, to, &refusal, now);
                    self.drain(index);
                }
            }
            Event::Refused((index, generation, conn), other, refusal) => {
                let peer = self.nodes[other].id;
                let node = &mut self.nodes[index];
                if node.alive && node.generation == generation {
                    node.state
                        .handle_handshake_failed(conn, address(other), peer, &refusal, now);
                    self.drain(index);
                }
            }
            Event::Session(pipe, side) => {
                let (index, generation, conn) = self.pipes[pipe].ends[side];
                let (other, _, _) = self.pipes[pipe].ends[1 - side];
                if !self.pipes[pipe].open[side] || self.nodes[index].generation != generation {
                    return;
                }
                let address = match &self.vpn {
                    Some(vpn) if vpn.pipes.contains(&pipe) => addresses::vpn_address,
                    _ => address,
                };
                let peer = &self.nodes[other];
                let confirmed = self.pipes[pipe].confirmed[side].clone();
                let session = Session {
                    password: confirmed.key,
                    rotation: confirmed.rotation,
                    peer: peer.id,
                    nickname: String::new(),
                    member: peer.membership.own().cloned(),
                    instance: peer.instance,
                    remote: SocketAddr::new(
                        address(other).ip(),
                        if side == 0 { PORT } else { 40000 },
                    ),
                    local: address(index),
                    listen_port: PORT,
                };
                self.nodes[index].state.handle_session(conn, session, now);
                self.drain(index);
            }
            Event::Packet(pipe, side, packet) => self.receive(pipe, side, packet),
            Event::Dead(pipe, since) => {
                if self.pipes[pipe].cut == Some(since) {
                    (0..2).for_each(|side| self.receive(pipe, side, Packet::Close));
                }
            }
        }
    }

    fn receive(&mut self, pipe: usize, side: usize, packet: Packet) {
        let now = self.now;
        let (index, generation, conn) = self.pipes[pipe].ends[side];
        let (sender, ..) = self.pipes[pipe].ends[1 - side];
        let node = &mut self.nodes[index];
        if !self.pipes[pipe].open[side] || node.generation != generation || !node.alive {
            return;
        }
        match packet {
            Packet::Message(message) => {
                let bytes = message.encode();
                assert!(bytes.len() <= MAX_MESSAGE, "{} bytes", bytes.len());
                node.received += bytes.len() + FRAMING;
                *node.received_from.entry(sender).or_default() += 1;
                if self.count_entries
                    && let Message::Delta(delta) = &message
                {
                    for entry in &delta.entries {
                        let name = (delta.owner, entry.key.clone(), delta.epoch, entry.version);
                        *node.entries.entry(name).or_default() += 1;
                    }
                }
                if let Message::Keyring(keyring) = &message {
                    node.keys_seen.push(keyring.key().clone());
                }
                node.state.handle_message(conn, message, now);
            }
            Packet::Close => {
                self.pipes[pipe].open[side] = false;
                node.pipes.remove(&conn);
                node.state.handle_closed(conn, "connection reset", now);
            }
        }
        self.drain(index);
    }

    fn run(&mut self, time: Duration) {
        let until = self.now + time;
        while self.step(until) {}
    }

    /// Runs until `done` returns true, and returns the elapsed time. Panics after `limit`.
    fn run_until(&mut self, what: &str, limit: Duration, done: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        let pace = ms(20.max(self.nodes.len() as u64));
        while !done(self) {
            let late = self.now - start;
            assert!(
                late < limit,
                "seed {}: {what} took more than {limit:?}: {}",
                self.seed,
                self.divergence()
            );
            self.run(pace);
        }
        self.now - start
    }

    fn alive(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.alive)
    }

    /// Returns whether every live node reaches exactly its partition and has that partition's
    /// records.
    fn converged(&self) -> bool {
        self.divergence().is_empty()
    }

    fn divergence(&self) -> String {
        for (index, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.alive) {
            let group: BTreeSet<_> = self
                .alive()
                .filter(|other| other.group == node.group)
                .map(|other| other.id)
                .filter(|id| *id != node.id)
                .collect();
            if node.reachable != group {
                return format!(
                    "{index} reaches {} of {}",
                    node.reachable.len(),
                    group.len()
                );
            }
            for other in self
                .alive()
                .filter(|o| o.group == node.group && o.id != node.id)
            {
                let low = (other.id, Key::new(Kind(0), Bytes::new()));
                let known = node
                    .view
                    .range(low..)
                    .take_while(|((id, _), _)| *id == other.id)
                    .map(|((_, key), value)| (key, value));
                if !known.eq(other.truth.iter()) {
                    return format!("{index} has outdated records of {:?}", other.id);
                }
            }
        }
        String::new()
    }

    fn direct_links(&self) -> usize {
        let status = |node: &Node| node.state.status(self.now).connections;
        let all = self.alive().flat_map(status);
        all.filter(|connection| connection.state == ConnectionState::Established)
            .count()
    }

    fn received(&self) -> usize {
        self.nodes.iter().map(|node| node.received).sum::<usize>() / self.nodes.len()
    }
}

/// Byzantine behaviour: messages that a malicious peer might forge.
impl Sim {
    /// Injects a message into the connection from `from` to `to`.
    fn inject(&mut self, from: usize, to: usize, message: Message) {
        let (pipe, side) = self.nodes[from]
            .pipes
            .values()
            .copied()
            .find(|(pipe, side)| self.pipes[*pipe].ends[1 - side].0 == to)
            .unwrap();
        self.transmit(pipe, side, Packet::Message(message));
    }

    fn forge_message(&mut self, attacker: usize) -> Message {
        let all: Vec<_> = self.nodes.iter().map(|node| node.id).collect();
        let other = self.rng.random_range(0..all.len());
        let owner = all[other];
        let counter = *pick(
            &mut self.rng,
            &[0, 1, 2, 3, 40, 1 << 20, u64::from(u32::MAX)],
        );
        let instance = self.nodes[other].instance & u64::from(u32::MAX);
        let version = *pick(&mut self.rng, &[1, 5, 20, 1000, Position::FORGOTTEN]);
        let position = Position {
            epoch: counter << 32 | instance,
            version,
        };
        let addresses = [address(other), address(attacker), address(77)];
        match self.rng.random_range(0..40) {
            0..20 => Message::Delta(forged(&mut self.rng, owner, position, &all)),
            20..25 => Message::Digest(Digest {
                is_request: self.rng.random(),
                covers: None,
                positions: vec![(owner, position)],
            }),
            25..30 => Message::DuplicateAt(vec![*pick(&mut self.rng, &addresses)]),
            30..35 => Message::Prune(all),
            35..39 => Message::Routed(Routed {
                from: owner,
                to: *pick(&mut self.rng, &all),
                ttl: 5,
                kind: Kind::TUNNEL,
                payload: Bytes::from_static(b"forged"),
                sequence: u64::MAX,
                signature: Some(Signer::from_seed(&self.nodes[attacker].seed).sign(b"forged")),
            }),
            _ => Message::Goodbye(Goodbye::DuplicateIdentity),
        }
    }

    /// Describes the first live, honest peer with a wrong view of another. Empty if there is none.
    fn inconsistency(&self) -> String {
        let honest = || {
            self.nodes
                .iter()
                .filter(|node| node.alive && !node.is_malicious)
        };
        for node in honest() {
            for other in honest().filter(|other| other.id != node.id) {
                let of_other = |node: &Node| -> BTreeMap<Kind, Records> {
                    node.state
                        .records()
                        .filter(|(owner, ..)| *owner == other.id)
                        .map(|(_, kind, records)| (kind, records.clone()))
                        .collect()
                };
                if of_other(node) != of_other(other) || !node.reachable.contains(&other.id) {
                    return format!("{:?} is wrong about {:?}", node.id, other.id);
                }
            }
        }
        String::new()
    }
}

fn pick<'a, T>(rng: &mut ChaCha8Rng, choices: &'a [T]) -> &'a T {
    &choices[rng.random_range(0..choices.len())]
}

fn forged(rng: &mut ChaCha8Rng, owner: PeerId, position: Position, all: &[PeerId]) -> Delta {
    let mut entries = Vec::new();
    if !position.is_forgotten() {
        let neighbour = pick(rng, all).as_bytes().to_vec();
        let key = match rng.random_range(0..3) {
            0 => Key::new(Kind::LINK, neighbour),
            1 => Key::new(Kind::PEER, Bytes::new()),
            _ => Key::new(
                Kind::NAME,
                rng.random_range(0..20_u16).to_be_bytes().to_vec(),
            ),
        };
        let value = rng.random_bool(0.7).then(|| Bytes::from_static(b"forged"));
        entries.push(Entry {
            key,
            version: position.version,
            value,
        });
    }
    Delta {
        owner,
        epoch: position.epoch,
        from: 0,
        to: position.version,
        collected: 0,
        entries,
        signature: Some(Signer::from_seed(&[1; 32]).sign(b"forged")),
    }
}

fn public_key(seed: &[u8; 32]) -> [u8; 32] {
    PublicKey::from(&StaticSecret::from(*x25519_key(seed))).to_bytes()
}

fn address(index: usize) -> SocketAddr {
    let [.., a, b] = (index as u32 + 1).to_be_bytes();
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, a, b)), PORT)
}

/// Gives each node one random earlier node as its target.
fn seed_one_each(sim: &mut Sim) {
    for index in 1..sim.nodes.len() {
        let target = sim.rng.random_range(0..index);
        sim.target(index, &[target]);
    }
}

fn full_mesh(seed: u64, count: usize) -> Sim {
    connected(seed, count, &Setup::default())
}

/// Like [`full_mesh`], with signatures enabled.
fn signed_mesh(seed: u64, count: usize) -> Sim {
    connected(seed, count, &signed())
}

fn signed() -> Setup {
    Setup {
        signed: true,
        ..Setup::default()
    }
}

fn connected(seed: u64, count: usize, setup: &Setup) -> Sim {
    let mut sim = Sim::new(seed, count, setup);
    seed_one_each(&mut sim);
    sim.run_until("forming a full mesh", ms(3000), |sim| {
        sim.converged() && sim.direct_links() == count * (count - 1)
    });
    sim
}

#[test]
fn timer_lag_does_not_trigger_the_idle_timeout() {
    let mut sim = Sim::new(1, 2, &Setup::default());
    sim.target(0, &[1]);
    sim.run(ms(3000));
    let state = &mut sim.nodes[0].state;
    let has_session = |state: &MeshState, now| {
        let connections = state.status(now).connections;
        connections
            .iter()
            .any(|c| c.state == ConnectionState::Established)
    };
    let late = sim.now + ms(40_000);
    state.handle_timeout(late);
    assert!(has_session(state, late));
    // The session still times out if the silence continues.
    for step in 1..200 {
        state.handle_timeout(late + ms(step * 100));
    }
    assert!(!has_session(state, late + ms(20_000)));
}

#[test]
fn timer_lag_extends_the_probe_timeout() {
    let mut sim = Sim::new(1, 2, &Setup::default());
    // The session dialled by the peer with the lower ID is the active one.
    let (own, other) = if sim.nodes[0].id < sim.nodes[1].id {
        (0, 1)
    } else {
        (1, 0)
    };
    sim.target(own, &[other]);
    sim.run(ms(3000));
    let peer = &sim.nodes[other];
    let second = Session {
        peer: peer.id,
        nickname: String::new(),
        member: None,
        password: None,
        rotation: None,
        instance: peer.instance,
        remote: address(other),
        local: address(own),
        listen_port: PORT,
    };
    let now = sim.now;
    let state = &mut sim.nodes[own].state;
    let conn = state.accept();
    state.handle_session(conn, second, now);
    let mut closes = |after| {
        state.handle_timeout(now + after);
        let mut actions = std::iter::from_fn(|| state.poll_action(now + after));
        actions.any(|action| matches!(action, Action::Close { .. }))
    };
    assert!(!closes(ms(5000)));
    assert!(closes(ms(6000)));
}

#[test]
fn a_refused_host_is_reported_until_it_stops_retrying() {
    let mut sim = Sim::new(1, 2, &Setup::default());
    let stranger: SocketAddr = "192.0.2.9:40000".parse().unwrap();
    let state = &mut sim.nodes[0].state;
    let conn = state.accept();
    state.handle_dial_failed(conn, stranger, &Refusal::PasswordMismatch, sim.now);
    let named = |after| {
        let warnings = state.status(sim.now + after).warnings;
        warnings
            .iter()
            .any(|w| w.message.contains("192.0.2.9 was refused"))
    };
    assert!(named(ms(30_000)));
    assert!(!named(ms(61_000)));
}

#[test]
fn twelve_peers_with_one_target_each_connect_within_three_seconds() {
    for seed in 0..scaled(20) {
        let sim = full_mesh(seed, 12);
        let flaps: usize = sim.nodes.iter().map(|node| node.flaps).sum();
        assert_eq!(
            flaps, 0,
            "seed {seed}: peers became unreachable while connecting"
        );
    }
}

#[test]
fn a_change_arrives_once_at_each_peer_of_a_full_mesh() {
    let mut sim = full_mesh(1, 12);
    sim.run(ms(2000));
    sim.count_entries = true;
    for index in 0..12 {
        sim.publish(index, 7, Some(7));
    }
    sim.run(ms(5000));
    assert!(sim.converged());
    for node in &sim.nodes {
        // Each of the other peers has sent a record and the marker of its kind.
        assert_eq!(node.entries.len(), 2 * 11);
        assert!(node.entries.values().all(|times| *times == 1));
    }
}

#[test]
fn dropped_deltas_are_requested_again_each_time_a_send_queue_drains() {
    let mut sim = full_mesh(1, 2);
    let drain_queue = |sim: &mut Sim| {
        for conn in Vec::from_iter(sim.nodes[0].pipes.keys().copied()) {
            sim.nodes[0].state.handle_caught_up(conn);
        }
        sim.drain(0);
    };

    // The queue drops the update, and then the reply to the request for it.
    sim.nodes[0].hides = true;
    sim.publish(0, 1, Some(1));
    drain_queue(&mut sim);
    sim.run(ms(100));
    assert!(!sim.converged());

    sim.nodes[0].hides = false;
    drain_queue(&mut sim);
    sim.run_until("the second request", ms(200), Sim::converged);
}

#[test]
fn a_killed_peer_is_gone_everywhere_within_a_second() {
    for seed in 0..scaled(10) {
        let mut sim = full_mesh(seed, 12);
        sim.run(ms(1000));
        sim.kill(3);
        sim.run_until("noticing a killed peer", ms(1000), Sim::converged);
    }
}

/// The simulator closes cut connections itself. `mesh_netns.rs` checks that real ones are closed.
#[test]
fn a_cut_off_peer_is_gone_within_a_second_of_its_sessions_and_later_rejoins() {
    for seed in 0..scaled(10) {
        let mut sim = full_mesh(seed, 12);
        sim.run(ms(1000 + 100 * seed));
        sim.partition(|index| u32::from(index == 3));
        sim.run(DEAD_AFTER);
        sim.run_until("dropping a cut-off peer", ms(1000), Sim::converged);

        sim.run(ms(60_000));
        sim.partition(|_| 0);
        sim.run_until("joining again", ms(10_000), Sim::converged);
    }
}

#[test]
fn a_small_mesh_heals_after_a_long_partition() {
    let mut longest = Duration::ZERO;
    for seed in 0..scaled(40) {
        let mut sim = full_mesh(seed, 4);
        sim.partition(|index| index as u32 % 2);
        sim.run(ms(600_000 + 1000 * seed));
        sim.partition(|_| 0);
        let took = sim.run_until("healing the partition", ms(16_000), Sim::converged);
        longest = longest.max(took);
    }
    println!("partitions of a small mesh healed within {longest:?}");
}

fn chain(count: usize, setup: &Setup) -> Sim {
    let mut sim = Sim::new(5, count, setup);
    for index in 1..count {
        sim.target(index, &[index - 1]);
    }
    sim.run_until("connecting a chain", ms(10_000), Sim::converged);
    sim
}

#[test]
fn records_and_messages_travel_along_a_chain() {
    let setup = Setup {
        discovery: false,
        ..Setup::default()
    };
    let mut sim = chain(12, &setup);
    assert_eq!(sim.direct_links(), 22);
    sim.publish(0, 1, Some(1));
    let took = sim.run_until("updates along a chain", ms(3000), Sim::converged);
    assert!(took <= ms(500), "{took:?}");

    let (now, last, first) = (sim.now, sim.nodes[11].id, sim.nodes[0].id);
    let payload = Bytes::from_static(b"hello");
    sim.nodes[0]
        .state
        .send(last, Kind::TUNNEL, payload.clone(), now)
        .unwrap();
    sim.drain(0);
    sim.run(ms(500));
    assert_eq!(sim.nodes[11].messages, [(first, payload)]);

    sim.kill(5);
    sim.nodes.iter_mut().skip(6).for_each(|node| node.group = 1);
    sim.run_until("noticing a broken chain", ms(2000), Sim::converged);
    let now = sim.now;
    assert!(
        sim.nodes[0]
            .state
            .send(last, Kind::TUNNEL, Bytes::new(), now)
            .is_err()
    );
}

#[test]
fn messages_of_a_peer_that_was_restored_from_a_backup_arrive() {
    let setup = Setup {
        discovery: false,
        ..signed()
    };
    let mut sim = chain(3, &setup);
    let last = sim.nodes[2].id;
    for (number, lose_database) in [(1, false), (2, false), (3, true)] {
        sim.restart(0, &setup, lose_database);
        sim.run_until("coming back", ms(10_000), Sim::converged);
        sim.run(ms(1000));
        let now = sim.now;
        let state = &mut sim.nodes[0].state;
        state.send(last, Kind::TUNNEL, Bytes::new(), now).unwrap();
        sim.drain(0);
        sim.run(ms(500));
        assert_eq!(sim.nodes[2].messages.len(), number);
    }
}

#[test]
fn a_restarted_peer_is_back_at_once_and_its_records_stay() {
    for lose_database in [false, true] {
        let setup = Setup::default();
        let mut sim = full_mesh(2, 8);
        for name in 0..50 {
            sim.publish(3, name, Some(1));
        }
        sim.run_until("spreading records", ms(1000), Sim::converged);
        sim.run(ms(10_000));
        sim.kill(3);
        sim.run(ms(2000));
        let id = sim.nodes[3].id;
        assert!(sim.nodes[0].view.keys().any(|(owner, _)| *owner == id));
        sim.restart(3, &setup, lose_database);
        sim.publish(3, 7, None);
        sim.target(3, &[0]);
        sim.run_until("a restart", ms(30_000), Sim::converged);
        assert!(sim.nodes.iter().all(|node| !node.cloned));
    }
}

#[test]
fn a_forgotten_peer_is_removed_everywhere_and_can_rejoin() {
    let setup = Setup::default();
    let mut sim = full_mesh(3, 10);
    sim.publish(4, 1, Some(1));
    sim.run(ms(2000));
    sim.kill(4);
    sim.run(ms(2000));
    let (now, id) = (sim.now, sim.nodes[4].id);
    sim.nodes[0].state.forget(id, now);
    sim.drain(0);
    sim.run(ms(2000));
    for node in sim.alive() {
        assert!(node.forgotten.contains(&id));
        assert!(node.state.records().all(|(owner, _, _)| owner != id));
    }
    sim.restart(4, &setup, true);
    sim.target(4, &[1]);
    sim.run_until("coming back", ms(5000), Sim::converged);
}

/// Restarts nodes at the same moment, and without their caches.
fn reboot(sim: &mut Sim, indices: &[usize]) {
    for &index in indices {
        sim.kill(index);
        sim.nodes[index].cached.clear();
    }
    for &index in indices {
        sim.restart(index, &Setup::default(), false);
    }
}

fn assert_missing(sim: &mut Sim, expected: &[PeerId]) {
    sim.run(ms(40_000));
    for node in sim.alive() {
        assert_eq!(node.state.status(sim.now).missing, expected);
    }
}

#[test]
fn a_dead_member_is_missing_across_reboots_until_it_is_removed() {
    let mut sim = full_mesh(1, 4);
    let dead = sim.nodes[3].id;
    assert_missing(&mut sim, &[]);
    sim.kill(3);
    for _ in 0..2 {
        reboot(&mut sim, &[0, 1, 2]);
        assert_missing(&mut sim, &[dead]);
    }

    sim.nodes[0].state.forget(dead, sim.now);
    sim.drain(0);
    assert_missing(&mut sim, &[]);
    reboot(&mut sim, &[0, 1, 2]);
    assert_missing(&mut sim, &[]);
}

#[test]
fn a_member_that_has_left_is_not_missing_on_a_host_that_was_down() {
    let mut sim = full_mesh(1, 4);
    assert_missing(&mut sim, &[]);
    sim.kill(0);
    sim.nodes[3].state.set_leaving(true, sim.now);
    sim.drain(3);
    sim.run(ms(1000));
    sim.kill(3);
    sim.run(ms(10_000));

    reboot(&mut sim, &[0]);
    assert_missing(&mut sim, &[]);
}

#[test]
fn a_dead_member_is_forgotten_although_the_others_keep_restarting() {
    let setup = Setup {
        forget_after: Duration::from_secs(300),
        ..Setup::default()
    };
    let mut sim = connected(4, 5, &setup);
    let ring_state = Records::from_iter([(RING_STATE_ID, b"ranges")]);
    let owner = &mut sim.nodes[4].state;
    owner.set_records(Kind::RING, &ring_state, sim.now).unwrap();
    sim.drain(4);
    sim.run(ms(1000));

    sim.kill(3);
    sim.kill(4);
    for round in 0..9 {
        sim.restart(round % 3, &setup, false);
        sim.run(Duration::from_secs(45));
    }

    // The host that owns addresses is left to the allocator.
    for node in sim.alive() {
        let peers = node.state.status(sim.now).peers;
        let knows = |index: usize| peers.iter().any(|peer| peer.id == sim.nodes[index].id);
        assert!(!knows(3) && knows(4));
    }
}

#[test]
fn a_host_that_is_cut_off_forgets_nobody() {
    let setup = Setup {
        forget_after: Duration::from_secs(60),
        ..Setup::default()
    };
    let mut sim = connected(4, 3, &setup);
    sim.partition(|index| u32::from(index == 0));
    sim.run(Duration::from_secs(120));
    assert!(sim.nodes[0].forgotten.is_empty());

    sim.partition(|_| 0);
    sim.run_until("healing", ms(120_000), Sim::converged);
    assert!(sim.nodes[0].forgotten.is_empty());
}

#[test]
fn a_host_that_was_down_does_not_miss_a_member_whose_marker_is_gone() {
    let mut sim = full_mesh(4, 4);
    sim.run(ms(10_000));
    sim.kill(0);
    sim.kill(3);
    sim.run(ms(10_000));

    let id = sim.nodes[3].id;
    sim.nodes[1].state.forget(id, sim.now);
    sim.drain(1);
    sim.run(ms(10_000));
    reboot(&mut sim, &[1, 2]);
    sim.run(Duration::from_secs(3600));

    reboot(&mut sim, &[0]);
    sim.run(ms(40_000));
    assert_missing(&mut sim, &[]);
}

#[test]
fn exactly_one_of_two_clones_regenerates_its_identity() {
    for seed in 0..scaled(20) {
        let setup = Setup::default();
        let mut sim = Sim::new(seed, 5, &setup);
        seed_one_each(&mut sim);
        sim.run(ms(5000));
        let key = sim.nodes[1].seed;
        let clone = sim.add(&setup, Some(key));
        sim.target(clone, &[(seed % 5) as usize]);
        let has_noticed = |sim: &Sim| sim.nodes[1].cloned || sim.nodes[clone].cloned;
        sim.run_until("detecting the duplicate", ms(10_000), has_noticed);
        let loser = if sim.nodes[1].cloned { 1 } else { clone };
        let winner = if loser == 1 { clone } else { 1 };
        let new = sim.rng.random();
        sim.nodes[loser].seed = new;
        sim.nodes[loser].id = PeerId::of_public_key(&public_key(&new));
        sim.restart(loser, &setup, true);
        sim.nodes[loser].cloned = false;
        sim.target(loser, &[0]);
        sim.run_until("rejoining with a new key", ms(60_000), Sim::converged);
        assert!(!sim.nodes[loser].cloned, "seed {seed}");
        assert!(!sim.nodes[winner].cloned, "seed {seed}");

        let later = sim.now + Duration::from_secs(60);
        for node in &sim.nodes {
            assert_eq!(node.state.status(later).warnings, [], "seed {seed}");
        }
    }
}

fn later_epoch(counter: u64) -> Position {
    Position {
        epoch: counter << 32,
        version: 9,
    }
}

#[test]
fn forged_records_and_messages_are_rejected() {
    let mut sim = signed_mesh(1, 4);
    sim.publish(2, 1, Some(1));
    sim.run(ms(2000));
    let (owner, peers) = (sim.nodes[2].id, [sim.nodes[2].id]);
    for counter in 2..10 {
        let delta = forged(&mut sim.rng, owner, later_epoch(counter), &peers);
        sim.inject(3, 1, Message::Delta(delta));
        let message = Routed {
            from: owner,
            to: sim.nodes[1].id,
            ttl: 9,
            kind: Kind::TUNNEL,
            payload: Bytes::new(),
            sequence: u64::MAX,
            signature: None,
        };
        sim.inject(3, 1, Message::Routed(message));
        for _ in 0..50 {
            sim.run(ms(5));
            assert!(sim.converged(), "{}", sim.divergence());
        }
    }
    assert_eq!(sim.nodes[1].messages, []);
    sim.publish(2, 1, Some(2));
    sim.run_until("updates after forgeries", ms(100), |sim| {
        sim.inconsistency().is_empty()
    });
}

#[test]
fn records_of_an_unknown_peer_cannot_be_forged() {
    let setup = Setup {
        discovery: false,
        ..signed()
    };
    for counter in [0, 1, 5, 1 << 19] {
        let mut sim = Sim::new(counter, 3, &setup);
        sim.target(1, &[0]);
        sim.run(ms(1000));
        sim.publish(2, 1, Some(1));
        let owner = sim.nodes[2].id;
        let delta = forged(&mut sim.rng, owner, later_epoch(counter), &[owner]);
        sim.inject(0, 1, Message::Delta(delta));
        sim.run(ms(1000));
        assert!(sim.nodes[1].view.keys().all(|(peer, _)| *peer != owner));
        sim.target(2, &[1]);
        sim.run_until("replicating the real records", ms(30_000), Sim::converged);
    }
}

#[test]
fn forged_messages_cannot_force_a_new_identity() {
    let mut sim = signed_mesh(1, 4);
    sim.run(ms(2000));
    let victim = sim.nodes[2].id;
    for counter in 2..20 {
        let delta = forged(&mut sim.rng, victim, later_epoch(counter), &[victim]);
        sim.inject(3, 2, Message::Delta(delta));
        let digest = Digest {
            is_request: false,
            covers: None,
            positions: vec![(victim, later_epoch(100 + counter))],
        };
        sim.inject(3, 2, Message::Digest(digest));
        sim.inject(3, 2, Message::DuplicateAt(vec![address(1), address(77)]));
        sim.run(ms(200));
    }
    sim.inject(3, 2, Message::Goodbye(Goodbye::DuplicateIdentity));
    sim.run(ms(100_000));
    assert!(sim.nodes.iter().all(|node| !node.cloned));
    assert!(sim.converged(), "{}", sim.divergence());
}

#[test]
fn a_connected_peer_is_not_forgotten() {
    let mut sim = signed_mesh(1, 4);
    sim.publish(2, 1, Some(1));
    sim.run(ms(2000));
    let owner = sim.nodes[2].id;
    for epoch in [1 << 32, 5 << 32, u64::MAX] {
        let position = Position {
            epoch,
            version: Position::FORGOTTEN,
        };
        let delta = forged(&mut sim.rng, owner, position, &[owner]);
        sim.inject(3, 1, Message::Delta(delta));
        sim.run(ms(1000));
    }
    let now = sim.now;
    sim.nodes[0].state.forget(owner, now);
    sim.drain(0);
    sim.run(ms(1000));
    assert!(sim.nodes.iter().all(|node| node.forgotten.is_empty()));
    assert!(sim.converged(), "{}", sim.divergence());
}

#[test]
fn a_new_identity_is_kept_for_an_hour() {
    for (minutes, gives_it_up) in [(59, false), (61, true)] {
        let mut sim = Sim::new(1, 1, &Setup::default());
        let id = sim.nodes[0].id;
        let config = MeshStateConfig {
            id,
            epoch: 1,
            instance: 2,
            nickname: String::new(),
            version: String::new(),
            addresses: Vec::new(),
            discovery: true,
            conn_limit: 9,
            forget_after: Duration::from_secs(9),
            known: Vec::new(),
            lapsed: BTreeMap::new(),
            renewed: Some(sim.now),
            signer: None,
        };
        let mut state = MeshState::new(config, ChaCha8Rng::seed_from_u64(1), sim.now);
        let duplicate = Session {
            peer: id,
            nickname: String::new(),
            member: None,
            password: None,
            rotation: None,
            instance: 1,
            remote: address(1),
            local: address(0),
            listen_port: PORT,
        };
        let conn = state.accept();
        sim.now += Duration::from_secs(60 * minutes);
        state.handle_session(conn, duplicate, sim.now);
        let cloned = std::iter::from_fn(|| state.poll_action(sim.now))
            .any(|action| matches!(action, Action::RegenerateIdentity { .. }));
        assert_eq!(cloned, gives_it_up);
    }
}

#[test]
fn a_malicious_peer_cannot_corrupt_honest_replicas() {
    for seed in 0..scaled(40) {
        let mut sim = signed_mesh(seed, 6);
        sim.run(ms(2000));
        sim.nodes[0].is_malicious = true;
        for round in 0..5 {
            for index in 1..6 {
                sim.publish(index, round, Some(seed));
            }
            sim.run_until("updates amid forgeries", ms(1000), |sim| {
                sim.inconsistency().is_empty()
            });
            sim.run(ms(1500));
        }
        let attacker = sim.nodes[0].id;
        let mut messages = sim.nodes.iter().skip(1).flat_map(|node| &node.messages);
        assert!(messages.all(|(from, _)| *from == attacker), "seed {seed}");
        // A restarted peer first learns about the mesh from the malicious one.
        sim.restart(3, &signed(), seed % 2 == 0);
        sim.target(3, &[0]);
        sim.run_until("rejoining amid forgeries", ms(90_000), |sim| {
            sim.inconsistency().is_empty()
        });
        let mut honest = sim.nodes.iter().skip(1);
        assert!(honest.all(|node| !node.cloned), "seed {seed}");
    }
}

#[test]
fn the_connection_limit_holds_and_new_peers_can_join() {
    let setup = Setup {
        conn_limit: 6,
        ..Setup::default()
    };
    let mut sim = Sim::new(6, 40, &setup);
    seed_one_each(&mut sim);
    sim.run_until(
        "connecting with few connections",
        ms(20_000),
        Sim::converged,
    );
    let late = sim.add(&setup, None);
    sim.target(late, &[0]);
    sim.run_until("a newcomer", ms(20_000), Sim::converged);
    sim.run(ms(30_000));
    assert!(sim.converged(), "{}", sim.divergence());
    for node in &sim.nodes {
        let connections = node.state.status(sim.now).connections;
        let established = connections
            .iter()
            .filter(|c| c.state == ConnectionState::Established);
        assert!(established.count() <= 6);
    }
}

/// Applies random partitions, restarts, packet loss and updates, then waits for convergence.
fn churn(seed: u64, count: usize, setup: &Setup, rounds: usize) -> (Sim, Duration) {
    let mut sim = Sim::new(seed, count, setup);
    sim.loss = 0.01;
    seed_one_each(&mut sim);
    let targets: Vec<_> = (0..count)
        .map(|index| sim.rng.random_range(0..index.max(1)))
        .collect();
    sim.run(ms(5000));
    for round in 0..rounds {
        let index = sim.rng.random_range(0..count);
        match sim.rng.random_range(0..6) {
            0 => {
                let parts = sim.rng.random_range(2..4);
                let groups: Vec<u32> = (0..count).map(|_| sim.rng.random_range(0..parts)).collect();
                sim.partition(|index| groups[index]);
            }
            1 => sim.partition(|_| 0),
            2 => sim.kill(index),
            3 => {
                let lose_database = sim.rng.random_bool(0.3);
                sim.restart(index, setup, lose_database);
                sim.target(index, &[targets[index]]);
            }
            _ => {
                for name in 0..10 {
                    let index = sim.rng.random_range(0..count);
                    let value = sim.rng.random_bool(0.7).then_some(round as u64);
                    if sim.nodes[index].alive {
                        sim.publish(index, name, value);
                    }
                }
            }
        }
        let pause = sim.rng.random_range(0..8000);
        sim.run(ms(pause));
    }
    sim.partition(|_| 0);
    for (index, target) in targets.iter().enumerate() {
        if !sim.nodes[index].alive {
            sim.restart(index, setup, false);
            sim.target(index, &[*target]);
        }
    }
    let took = sim.run_until("agreeing after churn", ms(120_000), Sim::converged);
    assert!(
        sim.nodes.iter().all(|node| !node.cloned),
        "seed {seed}: a restart was mistaken for a duplicate identity"
    );
    (sim, took)
}

#[test]
fn the_mesh_converges_after_random_failures() {
    for seed in 0..scaled(60) {
        let signed = seed % 10 == 0;
        let setup = Setup {
            signed,
            ..Setup::default()
        };
        churn(seed, 8, &setup, 25);
    }
}

#[test]
fn the_mesh_converges_after_random_failures_with_few_connections() {
    let setup = Setup {
        conn_limit: 5,
        ..Setup::default()
    };
    for seed in 100..100 + scaled(20) {
        churn(seed, 16, &setup, 20);
    }
}

#[test]
fn a_large_mesh_agrees_after_failures() {
    let setup = Setup {
        conn_limit: 8,
        ..Setup::default()
    };
    let (sim, agreed) = churn(8, large_mesh_size(), &setup, 8);
    let bytes = sim.received();
    println!("agreed in {agreed:?} after failures, {bytes} bytes per peer in all");
    assert!(agreed < ms(60_000) && bytes < 20_000_000);
}
