//! The control thread: keys, probes, and the table that the datapath's threads look into.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use nix::libc;

use super::{Output, PathState, PeerRoute, TunnelPeerStatus, inner_mtu};
use crate::datapath::tunnel::crypto::key_rotation::{KeyEvent, PeerKeys};
use crate::datapath::tunnel::crypto::seal::{ReceiveKey, SendKey};
use crate::datapath::tunnel::io::receiver::seal_probe;
use crate::datapath::tunnel::io::stream::StreamAddresses;
use crate::datapath::tunnel::packet::wire::{BodyKind, MAX_HOPS, Probe, RelayHeader};
use crate::datapath::tunnel::path::probe::{BASE, MAX, Prober};
use crate::datapath::tunnel::path::table::{Path, PeerEntry, Segment, Shared};
use crate::linux::udp::UdpSocket;
use crate::types::{PeerId, SegmentId};

/// What the daemon wants done.
pub(super) type Command = Box<dyn FnOnce(&mut Control, Instant) + Send>;

/// An event that the datapath's threads saw.
pub(super) enum Event {
    /// The first packet under the key of this index.
    FirstUse(u32),
    /// The newest packet of a peer came from another address than before.
    Roamed(PeerId, SocketAddr),
    /// A probe was answered.
    ProbeAnswered(PeerId, Probe),
    /// A packet was to be passed on to a peer to which no way is known here.
    Unrouted(PeerId),
    /// A datagram was larger than this host's device takes, or a peer probes that has answered
    /// nothing yet: to be probed at once.
    Suspicion(PeerId),
}

/// The queue for events that the datapath's threads saw. They never wait for room: an event that does not fit occurs
/// again.
#[derive(Clone)]
pub(crate) struct Events {
    pub(super) inputs: Sender<Input>,
    pub(super) waiting: Arc<AtomicUsize>,
}

impl Events {
    pub(super) fn push(&self, event: Event) {
        if self.waiting.load(Ordering::Relaxed) < MAX_EVENTS {
            self.waiting.fetch_add(1, Ordering::Relaxed);
            // Whoever is told to stop needs no updates.
            let _ = self.inputs.send(Input::Event(event));
        }
    }
}

/// An input that wakes the control thread.
pub(super) enum Input {
    Command(Command),
    Event(Event),
    Stop,
}

/// How long no path works until new keys are tried: a peer that restarted cannot answer.
const RENEW_AFTER: Duration = Duration::from_secs(5);
/// Events that wait at most.
const MAX_EVENTS: usize = 1024;
/// The most inputs that are taken before the work that follows from them is done.
const BURST: usize = 256;

/// The state of the control thread.
pub(super) struct Control {
    pub(super) me: PeerId,
    pub(super) keys: PeerKeys,
    pub(super) socket: Arc<UdpSocket>,
    pub(super) shared: Arc<Shared>,
    pub(super) output: Box<dyn Fn(Output) + Send>,
    pub(super) peers: BTreeMap<PeerId, Peer>,
    pub(super) segments: BTreeMap<SegmentId, Segment>,
    pub(super) receive: BTreeMap<u32, Arc<ReceiveKey>>,
    pub(super) waiting: Arc<AtomicUsize>,
    pub(super) streams: StreamAddresses,
    /// How many probers there were. Their number is in those of their probes, which never repeat: an answer can only be
    /// for one of them.
    pub(super) probers: u64,
    /// The peers whose paths are to be looked at now, or whose probes are on their way.
    pub(super) busy: BTreeSet<PeerId>,
    /// When the keys are to be looked at.
    pub(super) keys_at: Option<Instant>,
    /// Whether the published table lacks a change of the peers or their keys.
    pub(super) dirty: bool,
}

pub(super) struct Peer {
    /// What the datapath's threads know of the peer.
    entry: PeerEntry,
    /// Set by the daemon; a peer that only speaks to us has none.
    route: Option<PeerRoute>,
    /// What probes each way, in the order of [`Control::ways`].
    probers: [Option<Prober>; WAYS],
    /// The address at which the peer sees this host.
    sees_us: Option<SocketAddr>,
    renew_at: Option<Instant>,
}

/// The ways that there may be to a peer.
const WAYS: usize = 3;
const DIRECT: usize = 0;
const RELAYED: usize = 1;
const OVER_TCP: usize = 2;

/// Where datagrams go, and what precedes them if another peer passes them on.
type Way = (SocketAddr, Option<RelayHeader>);

impl Control {
    /// Runs the control thread until it is told to stop.
    pub(super) fn run(mut self, inputs: &Receiver<Input>) {
        loop {
            let now = Instant::now();
            let deadline = self.work(now);
            let time_limit = deadline.saturating_duration_since(now);
            match inputs.recv_timeout(time_limit) {
                Ok(input) => {
                    if !self.handle_input(input) {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return,
            }
            for input in inputs.try_iter().take(BURST) {
                if !self.handle_input(input) {
                    return;
                }
            }
        }
    }

    /// Does what is due; returns when the next thing is.
    fn work(&mut self, now: Instant) -> Instant {
        if self.keys_at.is_some_and(|at| at <= now) {
            self.keys.handle_timeout(now);
            self.drain_keys(now);
            self.keys_at = self.keys.poll_timeout();
        }
        let busy = std::mem::take(&mut self.busy);
        for peer in &busy {
            self.probe(*peer, now);
            self.renew(*peer, now);
        }
        if self.dirty {
            self.publish_peers();
        }
        let mut next = self.keys_at.unwrap_or(now + Duration::from_secs(60));
        for peer in busy {
            let timeout = self.peers.get(&peer).and_then(Peer::poll_timeout);
            if let Some(at) = timeout {
                next = next.min(at);
                self.busy.insert(peer);
            }
        }
        next
    }

    fn handle_input(&mut self, input: Input) -> bool {
        let now = Instant::now();
        match input {
            Input::Stop => return false,
            Input::Command(command) => command(self, now),
            Input::Event(event) => {
                self.waiting.fetch_sub(1, Ordering::Relaxed);
                self.handle_event(event, now);
            }
        }
        true
    }

    pub(super) fn set_segment(&mut self, id: SegmentId, segment: Segment) {
        self.segments.insert(id, segment);
        self.publish_segments();
    }

    pub(super) fn remove_segment(&mut self, id: &SegmentId) {
        self.segments.remove(id);
        self.publish_segments();
    }

    pub(super) fn handle_message(&mut self, from: PeerId, payload: &[u8], now: Instant) {
        self.keys_at = Some(now);
        if let Err(error) = self.keys.handle_message(from, payload, now) {
            tracing::warn!(peer = %from.short(), %error, "tunnel handshake refused");
        }
    }

    fn handle_event(&mut self, event: Event, now: Instant) {
        match event {
            Event::FirstUse(index) => {
                self.keys.handle_first_use(index, now);
                self.keys_at = Some(now);
            }
            Event::Roamed(peer, from) if self.streams.contains(&from) => {
                self.set_stream(peer, from);
            }
            Event::Roamed(peer, from) => {
                if let Some(state) = self.peers.get_mut(&peer)
                    && state.entry.address != Some(from)
                {
                    tracing::info!(peer = %peer.short(), address = %from, "a peer's address changed");
                    state.entry.address = Some(from);
                    // What came from there is proof that the path works, if not how well.
                    if let Some(prober) = &mut state.probers[DIRECT] {
                        prober.ask(now);
                    }
                    self.handle_moved(peer);
                }
            }
            Event::ProbeAnswered(peer, probe) => {
                let Some(state) = self.peers.get_mut(&peer) else {
                    return;
                };
                for prober in state.probers.iter_mut().flatten() {
                    prober.handle_answer(probe.seq, now);
                }
                self.busy.insert(peer);
                if let Some(seen) = probe.seen
                    && !seen.ip().is_loopback()
                    && state.sees_us != Some(seen)
                {
                    state.sees_us = Some(seen);
                    (self.output)(Output::Seen(peer, seen));
                }
            }
            Event::Unrouted(peer) => {
                if !self.peers.contains_key(&peer) {
                    (self.output)(Output::Unrouted(peer));
                }
            }
            Event::Suspicion(peer) => {
                if let Some(state) = self.peers.get_mut(&peer) {
                    state.ask(now);
                    self.busy.insert(peer);
                }
            }
        }
    }

    /// Finds out whether the paths to these peers still work. Those that only the other side wants are known here
    /// alone.
    pub(super) fn ask(&mut self, peers: &BTreeSet<PeerId>, now: Instant) {
        for (id, state) in &mut self.peers {
            if state.route.is_none() || peers.contains(id) {
                state.ask(now);
                self.busy.insert(*id);
            }
        }
        // Packets are no event for the keys.
        self.keys_at = Some(now);
    }

    /// Looks at the paths again that lead to the address of this peer, which is another now.
    fn handle_moved(&mut self, peer: PeerId) {
        let relays = |state: &Peer| state.route.is_some_and(|route| route.relay == Some(peer));
        let relayed = self.peers.iter().filter(|(_, state)| relays(state));
        self.busy.extend(relayed.map(|(id, _)| *id));
        self.busy.insert(peer);
        self.dirty = true;
    }

    pub(super) fn set_peer(&mut self, peer: PeerId, route: PeerRoute, now: Instant) {
        self.keys.want(peer, now);
        self.keys_at = Some(now);
        self.busy.insert(peer);
        let state = self.peer(peer);
        if state.route == Some(route) {
            return;
        }
        let before = state.route.replace(route);
        // An address that was learned from the peer's packets is newer than one that was told
        // before them.
        if route.address.is_some() && before.and_then(|route| route.address) != route.address {
            state.entry.address = route.address;
            state.probers[DIRECT] = None;
        }
        if before.and_then(|route| route.relay) != route.relay {
            state.probers[RELAYED] = None;
        }
        self.handle_moved(peer);
    }

    pub(super) fn set_stream(&mut self, peer: PeerId, stream: SocketAddr) {
        let state = self.peer(peer);
        if state.entry.stream != Some(stream) {
            state.entry.stream = Some(stream);
            state.probers[OVER_TCP] = None;
            self.busy.insert(peer);
            self.dirty = true;
        }
    }

    fn peer(&mut self, peer: PeerId) -> &mut Peer {
        let dirty = &mut self.dirty;
        self.peers.entry(peer).or_insert_with(|| {
            *dirty = true;
            Peer {
                entry: PeerEntry::new(peer),
                route: None,
                probers: [const { None }; WAYS],
                sees_us: None,
                renew_at: None,
            }
        })
    }

    fn drain_keys(&mut self, now: Instant) {
        let mut keys_changed = false;
        while let Some(event) = self.keys.poll_event() {
            self.dirty = true;
            match event {
                KeyEvent::Receive(key) => {
                    self.peer(key.peer());
                    self.receive.insert(key.index(), key);
                    keys_changed = true;
                }
                KeyEvent::Send(peer, key) => {
                    keys_changed = true;
                    let state = self.peer(peer);
                    state.entry.send = Some(key);
                    state.renew_at = None;
                    state.ask(now);
                    self.busy.insert(peer);
                }
                KeyEvent::Retire(index) => drop(self.receive.remove(&index)),
            }
        }
        // Keys before messages and probes: as soon as the peer has one, it may use what was agreed
        // on, and asks for answers.
        if keys_changed {
            self.publish_peers();
        }
        while let Some((peer, message)) = self.keys.poll_message() {
            (self.output)(Output::Message(peer, message.into()));
        }
    }

    /// Sends the probes that are due to a peer, and takes the best of the ways on which it answers.
    fn probe(&mut self, peer: PeerId, now: Instant) {
        if let Some(state) = self.peers.get_mut(&peer)
            && { state.entry.stream }.is_some_and(|stream| !self.streams.contains(&stream))
        {
            state.entry.stream = None;
            self.dirty = true;
        }
        let ways = self.ways(peer);
        let Some(state) = self.peers.get_mut(&peer) else {
            return;
        };
        for (way, prober) in ways.into_iter().zip(&mut state.probers) {
            let (Some((to, relay)), Some(key)) = (way, &state.entry.send) else {
                *prober = None;
                continue;
            };
            let prober = prober.get_or_insert_with(|| {
                self.probers += 1;
                Prober::new(self.probers << 32, MAX, now)
            });
            send_probes(prober, &self.socket, key, to, relay, now);
        }
        let (new, path) = state.choose(ways);
        let entry = &mut state.entry;
        self.dirty |= path != entry.path || new != entry.state;
        entry.path = path;
        if new != entry.state {
            entry.state = new;
            (self.output)(Output::Path(peer, new));
        }
    }

    /// The ways to a peer, the best first: to itself, by the peer that passes packets on, over TCP.
    fn ways(&self, peer: PeerId) -> [Option<Way>; WAYS] {
        let Some(state) = self.peers.get(&peer) else {
            return [None; WAYS];
        };
        let relay = state.route.and_then(|route| route.relay);
        let relay = relay.and_then(|relay| self.peers.get(&relay)?.entry.address);
        let header = RelayHeader {
            hops_left: MAX_HOPS,
            to: peer,
            from: self.me,
        };
        [
            state.entry.address.map(|to| (to, None)),
            relay.map(|to| (to, Some(header))),
            state.entry.stream.map(|to| (to, None)),
        ]
    }

    fn renew(&mut self, peer: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else {
            return;
        };
        let mut probers = state.probers.iter().flatten();
        let silent = state.entry.send.is_some() && !probers.any(Prober::alive);
        if !silent {
            state.renew_at = None;
            return;
        }
        let renew_at = *state.renew_at.get_or_insert(now + RENEW_AFTER);
        if renew_at > now {
            return;
        }
        state.renew_at = Some(now + RENEW_AFTER);
        // One that only it wanted has ended: it used this host as a relay, and has its way again.
        if state.route.is_none() {
            self.forget(peer, now);
        } else {
            self.keys.renew(peer, now);
            self.keys_at = Some(now);
        }
    }

    pub(super) fn forget(&mut self, peer: PeerId, now: Instant) {
        self.keys.forget(peer);
        self.keys_at = Some(now);
        self.peers.remove(&peer);
        self.dirty = true;
    }

    fn publish_peers(&mut self) {
        self.dirty = false;
        let peers = self.peers.values().map(|peer| peer.entry.clone()).collect();
        let table = self.shared.latest().with_peers(peers, &self.receive);
        self.shared.publish(table);
    }

    fn publish_segments(&self) {
        let segments = self.segments.values().cloned().collect();
        self.shared
            .publish(self.shared.latest().with_segments(segments));
    }

    pub(super) fn peer_statuses(&self, now: Instant) -> Vec<TunnelPeerStatus> {
        let status = |peer: &Peer| {
            let (entry, handshakes) = (&peer.entry, self.keys.counts(peer.entry.id));
            let (path, address, via) = match entry.state {
                PathState::Down => ("down", entry.address, None),
                PathState::Direct(to) => ("direct", Some(to), None),
                PathState::Relayed(via) => ("relayed", None, Some(via)),
                PathState::OverTcp => ("tcp", None, None),
            };
            let proven = { entry.path.as_ref() }.filter(|_| entry.state != PathState::Down);
            let established = self.keys.established_at(entry.id);
            TunnelPeerStatus {
                peer: entry.id,
                nickname: String::new(),
                path: path.to_owned(),
                address,
                via: via.map(|via| via.to_string()),
                mtu: proven.map(inner_mtu),
                settled: proven.is_some_and(|path| path.settled),
                cipher: entry.send.as_ref().map(|key| key.cipher().to_string()),
                key_age_seconds: established.map(|at| (now - at).as_secs()),
                handshakes: handshakes.established,
                handshakes_retransmitted: handshakes.retransmitted,
                handshakes_refused: handshakes.refused,
                sent: entry.counters.sent.snapshot(),
                received: entry.counters.received.snapshot(),
                relayed: entry.counters.relayed.snapshot(),
                drops: entry.counters.drops.snapshot(),
            }
        };
        self.peers.values().map(status).collect()
    }
}

impl Peer {
    fn ask(&mut self, now: Instant) {
        for prober in self.probers.iter_mut().flatten() {
            prober.ask(now);
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let probes = self.probers.iter().flatten();
        let probes = probes.filter_map(Prober::poll_timeout);
        probes.chain(self.renew_at).min()
    }

    /// The best of the ways on which the peer answers.
    fn choose(&self, ways: [Option<Way>; WAYS]) -> (PathState, Option<Path>) {
        if self.entry.send.is_none() {
            return (PathState::Down, None);
        }
        for (at, (way, prober)) in ways.into_iter().zip(&self.probers).enumerate() {
            let (Some((to, relay)), Some(prober)) = (way, prober) else {
                continue;
            };
            if !prober.alive() {
                continue;
            }
            let path = Path {
                to,
                relay,
                mtu: prober.mtu(),
                settled: prober.settled(),
            };
            let via = self.route.and_then(|route| route.relay);
            let state = match (at, via) {
                (DIRECT, _) => PathState::Direct(to),
                (RELAYED, Some(via)) => PathState::Relayed(via),
                _ => PathState::OverTcp,
            };
            return (state, Some(path));
        }
        // Nothing has answered: frames go to where the peer should be, if that is known.
        let unproven = self.entry.address.map(|to| Path {
            to,
            relay: None,
            mtu: BASE,
            settled: false,
        });
        (PathState::Down, unproven)
    }
}

fn send_probes(
    prober: &mut Prober,
    socket: &UdpSocket,
    key: &SendKey,
    to: SocketAddr,
    relay: Option<RelayHeader>,
    now: Instant,
) {
    prober.handle_timeout(now);
    while let Some(request) = prober.poll_transmit(now) {
        let probe = Probe {
            seq: request.seq,
            seen: None,
        };
        let Some(packet) = seal_probe(key, relay, BodyKind::Probe, &probe, request.size.into())
        else {
            return;
        };
        if let Err(error) = socket.send_one(to, &packet)
            && error.raw_os_error() == Some(libc::EMSGSIZE)
        {
            prober.handle_too_large(request.seq, now);
        }
    }
}
