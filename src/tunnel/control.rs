//! The tunnel's control thread.
//!
//! It drives key negotiation, probes every candidate path to each peer, selects the best working
//! one, and publishes the result in the table that the workers read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use nix::libc;

use super::crypto::key_rotation::{KeyEvent, PeerKeys};
use super::crypto::seal::{ReceiveKey, SendKey};
use super::events::Event;
use super::io::shared::Shared;
use super::io::stream::StreamAddresses;
use super::packet::wire::{BodyKind, MAX_HOPS, Probe, RelayHeader};
use super::path::probe::{BASE_PLPMTU, MAX_PLPMTU, Prober};
use super::path::table::{Path, PeerEntry, Segment};
use super::{Output, PathState, PeerRoute, TunnelPeerStatus, inner_mtu};
use crate::common::types::{PeerId, SegmentId};
use crate::linux::udp::UdpSocket;

/// A request from the daemon, executed on the control thread.
pub(super) type Command = Box<dyn FnOnce(&mut Control, Instant) + Send>;

/// An input that wakes the control thread.
pub(super) enum Input {
    Command(Command),
    Event(Event),
    Stop,
}

/// How long all paths must be down before the keys are renegotiated. A peer that has restarted has
/// lost its keys and cannot reply to probes.
const RENEW_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of additional inputs handled before running timers and publishing the table.
const MAX_INPUT_BATCH: usize = 256;

/// The state of the control thread.
pub(super) struct Control {
    pub(super) me: PeerId,
    pub(super) keys: PeerKeys,
    pub(super) shared: Arc<Shared>,
    pub(super) output: Box<dyn Fn(Output) + Send>,
    pub(super) peers: BTreeMap<PeerId, Peer>,
    pub(super) segments: BTreeMap<SegmentId, Segment>,
    pub(super) receive: BTreeMap<u32, Arc<ReceiveKey>>,
    pub(super) streams: StreamAddresses,
    /// Number of probers created so far. It forms the upper half of each prober's sequence numbers,
    /// so a reply can match only one prober.
    pub(super) probers: u64,
    /// Peers whose paths need re-evaluating or that have probes in flight.
    pub(super) active: BTreeSet<PeerId>,
    /// When the key state machine next needs to run.
    pub(super) keys_deadline: Option<Instant>,
    /// Whether peers or keys have changed since the table was last published.
    pub(super) dirty: bool,
}

pub(super) struct Peer {
    /// The state published to the workers.
    entry: PeerEntry,
    /// Route set by the daemon, or `None` if only the remote side wants the connection.
    route: Option<PeerRoute>,
    /// One prober per candidate path, in the order of [`Control::candidates`].
    probers: [Option<Prober>; PATH_COUNT],
    /// This host's address as observed by the peer.
    observed_address: Option<SocketAddr>,
    renew_at: Option<Instant>,
}

/// Number of candidate paths per peer.
const PATH_COUNT: usize = 3;
const DIRECT: usize = 0;
const RELAYED: usize = 1;
const OVER_TCP: usize = 2;

/// A candidate path: the destination address and, for a relayed path, the relay header.
type Candidate = (SocketAddr, Option<RelayHeader>);

impl Control {
    /// Runs the control thread until it receives [`Input::Stop`].
    pub(super) fn run(mut self, inputs: &Receiver<Input>) {
        loop {
            let now = Instant::now();
            let deadline = self.drive(now);
            let timeout = deadline.saturating_duration_since(now);
            match inputs.recv_timeout(timeout) {
                Ok(input) => {
                    if !self.handle_input(input) {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return,
            }
            for input in inputs.try_iter().take(MAX_INPUT_BATCH) {
                if !self.handle_input(input) {
                    return;
                }
            }
        }
    }

    /// Runs expired timers, publishes any changes and returns the next deadline.
    fn drive(&mut self, now: Instant) -> Instant {
        if self.keys_deadline.is_some_and(|at| at <= now) {
            self.keys.handle_timeout(now);
            self.drain_keys(now);
            self.keys_deadline = self.keys.poll_timeout();
        }
        let active = std::mem::take(&mut self.active);
        for peer in &active {
            self.probe(*peer, now);
            self.renew(*peer, now);
        }
        if self.dirty {
            self.publish_peers();
        }
        let mut next = self.keys_deadline.unwrap_or(now + Duration::from_secs(60));
        for peer in active {
            let timeout = self.peers.get(&peer).and_then(Peer::poll_timeout);
            if let Some(at) = timeout {
                next = next.min(at);
                self.active.insert(peer);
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
                self.shared.events.mark_received();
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
        self.keys_deadline = Some(now);
        if let Err(error) = self.keys.handle_message(from, payload, now) {
            tracing::warn!(peer = %from.short(), %error, "rejected tunnel handshake message");
        }
    }

    fn handle_event(&mut self, event: Event, now: Instant) {
        match event {
            Event::FirstUse(index) => {
                self.keys.handle_first_use(index, now);
                self.keys_deadline = Some(now);
            }
            Event::Roamed(peer, from) if self.streams.contains(&from) => {
                self.set_stream(peer, from);
            }
            Event::Roamed(peer, from) => {
                if let Some(state) = self.peers.get_mut(&peer)
                    && state.entry.address != Some(from)
                {
                    tracing::info!(peer = %peer.short(), address = %from, "peer address changed");
                    state.entry.address = Some(from);
                    // The packet shows that the new address is reachable, but not its path MTU.
                    if let Some(prober) = &mut state.probers[DIRECT] {
                        prober.verify(now);
                    }
                    self.handle_address_change(peer);
                }
            }
            Event::ProbeAcked(peer, probe) => {
                let Some(state) = self.peers.get_mut(&peer) else {
                    return;
                };
                for prober in state.probers.iter_mut().flatten() {
                    prober.handle_reply(probe.seq, now);
                }
                self.active.insert(peer);
                if let Some(seen) = probe.seen
                    && !seen.ip().is_loopback()
                    && state.observed_address != Some(seen)
                {
                    state.observed_address = Some(seen);
                    (self.output)(Output::ObservedAddress(peer, seen));
                }
            }
            Event::Unrouted(peer) => {
                if !self.peers.contains_key(&peer) {
                    (self.output)(Output::Unrouted(peer));
                }
            }
            Event::ProbeNeeded(peer) => {
                if let Some(state) = self.peers.get_mut(&peer) {
                    state.verify(now);
                    self.active.insert(peer);
                }
            }
        }
    }

    /// Probes the paths to `peers`, and to all peers without a route, which the daemon does not
    /// know about and so cannot list.
    pub(super) fn verify(&mut self, peers: &BTreeSet<PeerId>, now: Instant) {
        for (id, state) in &mut self.peers {
            if state.route.is_none() || peers.contains(id) {
                state.verify(now);
                self.active.insert(*id);
            }
        }
        // Sending packets does not notify the key state machine, so poll it for key usage here.
        self.keys_deadline = Some(now);
        self.shared.buffers.trim();
    }

    /// Re-evaluates all paths that depend on this peer's address, after the address has changed.
    fn handle_address_change(&mut self, peer: PeerId) {
        let relays = |state: &Peer| state.route.is_some_and(|route| route.relay == Some(peer));
        let relayed = self.peers.iter().filter(|(_, state)| relays(state));
        self.active.extend(relayed.map(|(id, _)| *id));
        self.active.insert(peer);
        self.dirty = true;
    }

    pub(super) fn set_peer(&mut self, peer: PeerId, route: PeerRoute, now: Instant) {
        self.keys.want(peer, now);
        self.keys_deadline = Some(now);
        self.active.insert(peer);
        let state = self.peer(peer);
        if state.route == Some(route) {
            return;
        }
        let before = state.route.replace(route);
        // Apply the address only if the mesh reports a different one than before. An address
        // learned from the peer's packets is more recent than a repeated report.
        if route.address.is_some() && before.and_then(|route| route.address) != route.address {
            state.entry.address = route.address;
            state.probers[DIRECT] = None;
        }
        if before.and_then(|route| route.relay) != route.relay {
            state.probers[RELAYED] = None;
        }
        self.handle_address_change(peer);
    }

    pub(super) fn set_stream(&mut self, peer: PeerId, stream: SocketAddr) {
        let state = self.peer(peer);
        if state.entry.stream != Some(stream) {
            state.entry.stream = Some(stream);
            state.probers[OVER_TCP] = None;
            self.active.insert(peer);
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
                probers: [const { None }; PATH_COUNT],
                observed_address: None,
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
                    state.verify(now);
                    self.active.insert(peer);
                }
                KeyEvent::Retire(index) => drop(self.receive.remove(&index)),
            }
        }
        // Publish keys before sending handshake messages or probes. The peer may use the new keys
        // as soon as it receives a message, and will expect replies.
        if keys_changed {
            self.publish_peers();
        }
        while let Some((peer, message)) = self.keys.poll_message() {
            (self.output)(Output::Message(peer, message.into()));
        }
    }

    /// Sends any due probes to a peer and selects the best working path.
    fn probe(&mut self, peer: PeerId, now: Instant) {
        if let Some(state) = self.peers.get_mut(&peer)
            && state
                .entry
                .stream
                .is_some_and(|stream| !self.streams.contains(&stream))
        {
            state.entry.stream = None;
            self.dirty = true;
        }
        let candidates = self.candidates(peer);
        let Some(state) = self.peers.get_mut(&peer) else {
            return;
        };
        for (candidate, prober) in candidates.into_iter().zip(&mut state.probers) {
            let (Some((to, relay)), Some(key)) = (candidate, &state.entry.send) else {
                *prober = None;
                continue;
            };
            let prober = prober.get_or_insert_with(|| {
                self.probers += 1;
                Prober::new(self.probers << 32, MAX_PLPMTU, now)
            });
            send_probes(prober, &self.shared.socket, key, to, relay, now);
        }
        let (new, path) = state.select_path(candidates);
        let entry = &mut state.entry;
        self.dirty |= path != entry.path || new != entry.state;
        entry.path = path;
        if new != entry.state {
            entry.state = new;
            (self.output)(Output::Path(peer, new));
        }
    }

    /// Returns the candidate paths to a peer in order of preference: direct, relayed, TCP.
    fn candidates(&self, peer: PeerId) -> [Option<Candidate>; PATH_COUNT] {
        let Some(state) = self.peers.get(&peer) else {
            return [None; PATH_COUNT];
        };
        let relay = state
            .route
            .and_then(|route| self.peers.get(&route.relay?)?.entry.address);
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
        // A peer without a route was only using this host as a relay, and no longer needs it.
        if state.route.is_none() {
            self.forget(peer, now);
        } else {
            self.keys.renew(peer, now);
            self.keys_deadline = Some(now);
        }
    }

    pub(super) fn forget(&mut self, peer: PeerId, now: Instant) {
        self.keys.forget(peer);
        self.keys_deadline = Some(now);
        self.peers.remove(&peer);
        self.dirty = true;
    }

    fn publish_peers(&mut self) {
        self.dirty = false;
        let peers = self.peers.values().map(|peer| peer.entry.clone()).collect();
        let table = self.shared.table().with_peers(peers, &self.receive);
        self.shared.publish(table);
    }

    fn publish_segments(&self) {
        let segments = self.segments.values().cloned().collect();
        self.shared.publish_segments(segments);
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
            let confirmed = entry
                .path
                .as_ref()
                .filter(|_| entry.state != PathState::Down);
            let established = self.keys.established_at(entry.id);
            TunnelPeerStatus {
                peer: entry.id,
                nickname: String::new(),
                path: path.to_owned(),
                address,
                via: via.map(|via| via.to_string()),
                mtu: confirmed.map(inner_mtu),
                settled: confirmed.is_some_and(|path| path.settled),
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
    fn verify(&mut self, now: Instant) {
        for prober in self.probers.iter_mut().flatten() {
            prober.verify(now);
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.probers
            .iter()
            .flatten()
            .filter_map(Prober::poll_timeout)
            .chain(self.renew_at)
            .min()
    }

    /// Selects the most preferred candidate whose probes succeed.
    fn select_path(
        &self,
        candidates: [Option<Candidate>; PATH_COUNT],
    ) -> (PathState, Option<Path>) {
        if self.entry.send.is_none() {
            return (PathState::Down, None);
        }
        for (at, (candidate, prober)) in candidates.into_iter().zip(&self.probers).enumerate() {
            let (Some((to, relay)), Some(prober)) = (candidate, prober) else {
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
        // No path is confirmed. Fall back to the peer's direct address, if it is known.
        let unconfirmed = self.entry.address.map(|to| Path {
            to,
            relay: None,
            mtu: BASE_PLPMTU,
            settled: false,
        });
        (PathState::Down, unconfirmed)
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
        let Some(packet) = key.seal_probe(relay, BodyKind::Probe, &probe, request.size.into())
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
