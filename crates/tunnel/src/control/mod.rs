//! The tunnel's control thread.
//!
//! It drives key negotiation, probes every candidate path to each peer, selects the best working
//! one, and publishes the result in the table that the workers read.
//!
//! The handlers of commands and events mostly just note what needs attention. [`Control::drive`]
//! then does the work once for the whole batch, and only for the peers concerned.

mod outlets;
mod peer;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{iter, mem};

use tracing::{debug, info, warn};
use weave_common::types::{PeerId, SegmentId};

use self::outlets::Outlets;
use self::peer::{Candidate, Candidates, DIRECT, OVER_TCP, PREFERRED, Peer, RELAYED};
use super::crypto::key_rotation::{KeyEvent, PeerKeys};
use super::crypto::seal::ReceiveKey;
use super::events::Event;
use super::io::shared::Shared;
use super::io::stream::StreamAddresses;
use super::packet::wire::{BodyKind, Probe, RelayHeader};
use super::path::downtime::Downtime;
use super::path::probe::{MAX_PLPMTU, Prober};
use super::path::table::Segment;
use super::{Output, PathState, PeerPaths, TunnelPeerStatus};

/// How long all paths must be down before the keys are renegotiated. A peer that has restarted has
/// lost its keys and cannot reply to probes.
const RENEW_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of additional inputs handled before running timers and publishing the table.
const MAX_INPUT_BATCH: usize = 256;
/// How long the thread sleeps if no timer is running.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A request from the daemon, executed on the control thread.
pub(super) type Command = Box<dyn FnOnce(&mut Control, Instant) + Send>;

/// An input that wakes the control thread.
pub(super) enum Input {
    Command(Command),
    Event(Event),
    Stop,
}

/// The state of the control thread.
pub(super) struct Control {
    me: PeerId,
    keys: PeerKeys,
    shared: Arc<Shared>,
    output: Box<dyn Fn(Output) + Send>,
    peers: BTreeMap<PeerId, Peer>,
    segments: BTreeMap<SegmentId, Segment>,
    receive_keys: BTreeMap<u32, Arc<ReceiveKey>>,
    streams: StreamAddresses,
    outlets: Outlets,
    /// Number of probers created so far. It forms the upper half of each prober's sequence numbers,
    /// so a reply can match only one prober.
    probers_created: u64,
    /// Peers whose paths need re-evaluating.
    outdated: BTreeSet<PeerId>,
    /// The [`Peer::timer`] of each peer that has one. Idle peers cost nothing.
    timers: BTreeSet<(Instant, PeerId)>,
    /// When the key state machine next needs to run.
    keys_deadline: Option<Instant>,
    /// Whether peers or keys have changed since the table was last published.
    dirty: bool,
}

impl Control {
    pub(super) fn new(
        me: PeerId,
        keys: PeerKeys,
        shared: Arc<Shared>,
        streams: StreamAddresses,
        output: Box<dyn Fn(Output) + Send>,
    ) -> Self {
        Self {
            me,
            keys,
            shared,
            output,
            peers: BTreeMap::new(),
            segments: BTreeMap::new(),
            receive_keys: BTreeMap::new(),
            streams,
            outlets: Outlets::default(),
            probers_created: 0,
            outdated: BTreeSet::new(),
            timers: BTreeSet::new(),
            keys_deadline: None,
            dirty: false,
        }
    }

    /// Runs the control thread until it receives [`Input::Stop`].
    pub(super) fn run(mut self, inputs: &Receiver<Input>) {
        loop {
            let now = Instant::now();
            let deadline = self.drive(now);

            let first = match inputs.recv_timeout(deadline.saturating_duration_since(now)) {
                Ok(input) => input,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return,
            };

            // Publishing copies the state of all peers, so handle what is queued in one go.
            let queued = inputs.try_iter().take(MAX_INPUT_BATCH);
            for input in iter::once(first).chain(queued) {
                let now = Instant::now();
                match input {
                    Input::Command(command) => command(&mut self, now),
                    Input::Event(event) => {
                        self.shared.events.mark_received();
                        self.handle_event(event, now);
                    }
                    Input::Stop => return,
                }
            }
        }
    }

    pub(super) fn set_segment(&mut self, id: SegmentId, segment: Segment) {
        self.segments.insert(id, segment);
        self.publish_segments();
    }

    pub(super) fn remove_segment(&mut self, id: &SegmentId) {
        self.segments.remove(id);
        self.publish_segments();
    }

    /// Negotiates keys with a peer if there are none, and applies the paths that the daemon offers.
    pub(super) fn set_peer(&mut self, id: PeerId, paths: PeerPaths, now: Instant) {
        self.keys.want(id, now);
        self.keys_deadline = Some(now);
        self.outdated.insert(id);

        let peer = self.ensure_peer(id);
        if peer.paths == Some(paths) {
            return;
        }
        let previous = peer.paths.replace(paths).unwrap_or_default();

        // Apply the address only if the mesh reports a different one than before. An address
        // learned from the peer's packets is more recent than a repeated report.
        if paths.address.is_some() && paths.address != previous.address {
            peer.offer_address(paths.address);
        }
        if paths.preferred != previous.preferred {
            peer.probers[PREFERRED] = None;
        }
        if paths.relay != previous.relay {
            peer.probers[RELAYED] = None;
        }

        self.handle_address_change(id);
    }

    pub(super) fn set_stream(&mut self, id: PeerId, stream: SocketAddr) {
        let peer = self.ensure_peer(id);
        if peer.entry.stream == Some(stream) {
            return;
        }

        debug!(peer = %id.short(), %stream, "probing the tunnel over a new TCP connection");
        peer.entry.stream = Some(stream);
        peer.probers[OVER_TCP] = None;
        self.outdated.insert(id);
        self.dirty = true;
    }

    pub(super) fn remove_peer(&mut self, id: PeerId, now: Instant) {
        self.keys.forget(id);
        self.keys_deadline = Some(now);
        self.peers.remove(&id);
        self.dirty = true;
    }

    /// Probes the paths to `peers`, and to all unsolicited peers, which the daemon does not know
    /// about and so cannot list.
    pub(super) fn verify(&mut self, peers: &BTreeSet<PeerId>, now: Instant) {
        for (id, peer) in &mut self.peers {
            if peer.paths.is_none() || peers.contains(id) {
                peer.verify(now);
                self.outdated.insert(*id);
            }
        }

        // Sending packets does not notify the key state machine, so poll it for key usage here.
        self.keys_deadline = Some(now);
        self.shared.buffers.trim();
        self.shared.scheduler.trim();
    }

    pub(super) fn handle_message(&mut self, from: PeerId, payload: &[u8], now: Instant) {
        self.keys_deadline = Some(now);
        if let Err(error) = self.keys.handle_message(from, payload, now) {
            warn!(peer = %from.short(), %error, "rejected tunnel handshake message");
        }
    }

    pub(super) fn send_heartbeat(&self, id: PeerId, seq: u32) {
        // Probers have their own number in the upper half of theirs.
        let probe = Probe {
            seq: seq.into(),
            seen: None,
        };
        if let Some(peer) = self.peers.get(&id)
            && let (Some(key), Some(path)) = (&peer.entry.send, peer.entry.path)
            && let Some(packet) = key.seal_probe(path.relay, BodyKind::Probe, &probe, 0)
        {
            // An error is like a loss on the network.
            let _ = self.shared.socket.send_one(path.to, &packet);
        }
    }

    pub(super) fn reset_downtime(&mut self, id: PeerId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.downtime = Downtime::default();
            peer.downtime
                .record(peer.entry.state != PathState::Down, now);
        }
    }

    pub(super) fn peer_statuses(&self, now: Instant) -> Vec<TunnelPeerStatus> {
        let peers = self.peers.values();
        peers.map(|peer| peer.status(&self.keys, now)).collect()
    }

    /// Runs expired timers, publishes any changes and returns the next deadline.
    fn drive(&mut self, now: Instant) -> Instant {
        if self.keys_deadline.is_some_and(|at| at <= now) {
            self.keys.handle_timeout(now);
            self.drain_keys(now);
            self.keys_deadline = self.keys.poll_timeout();
        }

        while let Some(&(at, id)) = self.timers.first()
            && at <= now
        {
            self.timers.pop_first();
            self.outdated.insert(id);
        }

        for id in mem::take(&mut self.outdated) {
            self.forget_closed_stream(id);
            let candidates = self.candidates(id);
            self.send_probes(id, &candidates, now);
            self.update_path(id, &candidates, now);
            self.handle_silence(id, now);
            self.update_timer(id);
        }
        if self.dirty {
            self.publish_peers();
        }

        let next_timer = self.timers.first().map(|(at, _)| *at);
        let deadlines = next_timer.into_iter().chain(self.keys_deadline);
        deadlines.min().unwrap_or(now + IDLE_TIMEOUT)
    }

    fn update_timer(&mut self, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };

        if let Some(old) = peer.timer {
            self.timers.remove(&(old, id));
        }
        peer.timer = peer.poll_timeout();
        self.timers.extend(peer.timer.map(|at| (at, id)));
    }

    fn handle_event(&mut self, event: Event, now: Instant) {
        match event {
            Event::FirstUse(index) => {
                self.keys.handle_first_use(index, now);
                self.keys_deadline = Some(now);
            }
            // The peer has opened a TCP connection to us. This packet shows whose it is.
            Event::Roamed(id, from) if self.streams.contains(&from) => self.set_stream(id, from),
            Event::Roamed(id, from) => self.handle_roaming(id, from, now),
            Event::ProbeAcked(id, reply) => self.handle_probe_reply(id, reply, now),
            Event::RelayRequested(id) => {
                // If the daemon has already set the peer's paths, it only lacks keys or a reply.
                if self.peers.get(&id).is_none_or(|peer| peer.paths.is_none()) {
                    (self.output)(Output::RelayRequested(id));
                }
            }
            Event::ProbeNeeded(id) => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    peer.verify(now);
                    self.outdated.insert(id);
                }
            }
        }
    }

    /// Follows a peer whose packets arrive from a new UDP address.
    fn handle_roaming(&mut self, id: PeerId, address: SocketAddr, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        // The workers report each packet until they see the new table.
        if peer.entry.address == Some(address) {
            return;
        }

        // Only probes move a path to or from the preferred address. Packets that are still in
        // flight would otherwise undo each move.
        if peer.is_at_preferred() {
            self.dirty |= peer.entry.alias.replace(address) != Some(address);
            return;
        }
        if peer.unused_preferred() == Some(address) {
            return;
        }

        info!(peer = %id.short(), %address, "peer address changed");
        peer.entry.address = Some(address);

        // The packet shows that the new address is reachable, but not its path MTU.
        if let Some(prober) = &mut peer.probers[DIRECT] {
            prober.verify(now);
        }
        self.handle_address_change(id);
    }

    fn handle_probe_reply(&mut self, id: PeerId, reply: Probe, now: Instant) {
        if let Ok(seq) = u32::try_from(reply.seq) {
            (self.output)(Output::HeartbeatReply(id, seq));
            return;
        }
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };

        // Only the prober that used this sequence number reacts.
        for prober in peer.probers.iter_mut().flatten() {
            prober.handle_reply(reply.seq, now);
        }
        self.outdated.insert(id);

        // A loopback address is the peer's stand-in for a TCP connection, not our NAT mapping.
        if let Some(seen) = reply.seen
            && !seen.ip().is_loopback()
            && peer.observed_address != Some(seen)
        {
            debug!(peer = %id.short(), address = %seen, "peer reports our tunnel address");
            peer.observed_address = Some(seen);
            (self.output)(Output::ObservedAddress(id, seen));
        }

        if let Some(address) = peer.unused_preferred()
            && peer.is_alive(PREFERRED)
        {
            info!(peer = %id.short(), %address, "the tunnel has returned to the chosen address");
            peer.entry.address = Some(address);
            peer.probers[DIRECT] = peer.probers[PREFERRED].take();
            self.handle_address_change(id);
        }
    }

    /// Re-evaluates all paths that depend on this peer's address, after the address has changed.
    fn handle_address_change(&mut self, id: PeerId) {
        for (other, peer) in &self.peers {
            if peer.relay() == Some(id) {
                self.outdated.insert(*other);
            }
        }
        self.outdated.insert(id);
        self.dirty = true;
    }

    fn ensure_peer(&mut self, id: PeerId) -> &mut Peer {
        match self.peers.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.dirty = true;
                entry.insert(Peer::new(id))
            }
        }
    }

    /// Applies the key changes of the key state machine, and sends its messages.
    fn drain_keys(&mut self, now: Instant) {
        let mut has_new_keys = false;
        while let Some(event) = self.keys.poll_event() {
            self.dirty = true;
            match event {
                KeyEvent::Receive(key) => {
                    // The table omits the keys of unknown peers.
                    self.ensure_peer(key.peer());
                    self.receive_keys.insert(key.index(), key);
                    has_new_keys = true;
                }
                KeyEvent::Send(id, key) => {
                    let peer = self.ensure_peer(id);
                    peer.entry.send = Some(key);
                    peer.renew_at = None;
                    peer.verify(now);
                    self.outdated.insert(id);
                    has_new_keys = true;
                }
                KeyEvent::Retire(index) => {
                    self.receive_keys.remove(&index);
                }
                KeyEvent::Expire(id) => self.handle_expiry(id, now),
            }
        }

        // Publish keys before sending handshake messages or probes. The peer may use the new keys
        // as soon as it receives a message, and will expect replies.
        if has_new_keys {
            self.publish_peers();
        }
        while let Some((id, message)) = self.keys.poll_message() {
            (self.output)(Output::Message(id, message.into()));
        }
    }

    /// Stops sending to a peer whose keys have expired.
    fn handle_expiry(&mut self, id: PeerId, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.paths.is_none() {
            self.remove_peer(id, now);
            return;
        }

        info!(peer = %id.short(), "the tunnel's keys have expired; waiting for the mesh to renew them");
        peer.entry.send = None;
        self.outdated.insert(id);
    }

    fn forget_closed_stream(&mut self, id: PeerId) {
        if let Some(peer) = self.peers.get_mut(&id)
            && let Some(stream) = peer.entry.stream
            && !self.streams.contains(&stream)
        {
            debug!(peer = %id.short(), "the tunnel's TCP connection has closed");
            peer.entry.stream = None;
            self.dirty = true;
        }
    }

    /// Returns the paths to a peer for which an address is known.
    fn candidates(&self, id: PeerId) -> Candidates {
        let mut candidates = Candidates::default();
        let Some(peer) = self.peers.get(&id) else {
            return candidates;
        };

        let direct = |to| Candidate {
            to,
            relay: None,
            state: PathState::Direct(to),
        };
        candidates[DIRECT] = peer.entry.address.map(direct);
        candidates[PREFERRED] = peer.unused_preferred().map(direct);

        if let Some(via) = peer.relay()
            && let Some(relay) = self.peers.get(&via)
        {
            let first_hop = match relay.entry.state {
                PathState::OverTcp => relay.entry.stream,
                _ => relay.entry.address,
            };
            candidates[RELAYED] = first_hop.map(|to| Candidate {
                to,
                relay: Some(RelayHeader::new(self.me, id)),
                state: PathState::Relayed(via),
            });
        }

        candidates[OVER_TCP] = peer.entry.stream.map(|to| Candidate {
            to,
            relay: None,
            state: PathState::OverTcp,
        });
        candidates
    }

    /// Keeps one prober for each candidate path, and sends the probes that are due.
    fn send_probes(&mut self, id: PeerId, candidates: &Candidates, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };

        for (candidate, prober) in candidates.iter().zip(&mut peer.probers) {
            // Probes are sealed like any other packet, so they have to wait for the keys.
            let (Some(candidate), Some(key)) = (candidate, &peer.entry.send) else {
                *prober = None;
                continue;
            };

            let prober = prober.get_or_insert_with(|| {
                self.probers_created += 1;
                Prober::new(self.probers_created << 32, MAX_PLPMTU, now)
            });
            let was_answered = prober.is_answered();
            candidate.probe(prober, &self.shared.socket, key, now);
            if was_answered && !prober.is_answered() {
                (self.output)(Output::ProbeMissed(id));
            }
        }
    }

    /// Switches a peer to its best working path, and tells the daemon if that is a different one.
    fn update_path(&mut self, id: PeerId, candidates: &Candidates, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };

        // The preferred address has failed, so the workers must report other sources again.
        if !peer.is_at_preferred() && peer.entry.alias.take().is_some() {
            self.dirty = true;
        }

        let (state, path) = peer.select_path(candidates);
        if state == peer.entry.state && path == peer.entry.path {
            return;
        }

        debug!(
            peer = %id.short(),
            ?state,
            mtu = path.map(|path| path.mtu),
            settled = path.is_some_and(|path| path.settled),
            "tunnel path changed"
        );
        peer.entry.path = path;
        peer.entry.outlet =
            path.and_then(|path| self.outlets.open(path.to, &self.shared, &self.streams));
        self.dirty = true;

        if state != peer.entry.state {
            peer.entry.state = state;
            peer.downtime.record(state != PathState::Down, now);
            (self.output)(Output::Path(id, state));
        }
    }

    /// Gives up on the keys of a peer whose paths have all been down for [`RENEW_AFTER`].
    fn handle_silence(&mut self, id: PeerId, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        // An unsolicited peer that reaches this host only through a relay cannot be probed. It stays
        // until its keys expire.
        let is_out_of_reach = peer.paths.is_none() && peer.probers.iter().all(Option::is_none);
        if is_out_of_reach || !peer.is_silent() {
            peer.renew_at = None;
            return;
        }

        let renew_at = peer.renew_at.get_or_insert(now + RENEW_AFTER);
        if now < *renew_at {
            return;
        }
        *renew_at = now + RENEW_AFTER;

        if peer.paths.is_some() {
            self.keys.renew(id, now);
            self.keys_deadline = Some(now);
        } else {
            // The peer was only using this host as a relay, and no longer needs it.
            debug!(peer = %id.short(), "removing a silent, unsolicited tunnel peer");
            self.remove_peer(id, now);
        }
    }

    fn publish_peers(&mut self) {
        self.dirty = false;
        let peers = self.peers.values().map(|peer| peer.entry.clone()).collect();
        let table = self.shared.table().with_peers(peers, &self.receive_keys);
        self.shared.publish(table);
    }

    fn publish_segments(&self) {
        let segments = self.segments.values().cloned().collect();
        self.shared.publish_segments(segments);
    }
}
