//! Lifecycle of the session keys for all peers: negotiation, activation, rotation and retirement.
//!
//! [`PeerKeys`] is sans-IO. It takes handshake messages, events and the current time, and produces
//! output through [`PeerKeys::poll_message`], [`PeerKeys::poll_event`] and
//! [`PeerKeys::poll_timeout`].
//!
//! Rotation loses no packets. A receive key is installed before the peer can start using the
//! matching send key, and the previous key is accepted for a grace period. If new keys cannot be
//! negotiated, the old ones stay in use, so that a stalled mesh does not stop traffic.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha20Rng;

use super::handshake::{Handshake, HandshakeError, Identity, Keys, Message, Step};
use super::seal::{MAX_PACKETS, ReceiveKey, SendKey};
use crate::common::backoff::Backoff;
use crate::common::types::PeerId;

/// Key rotation interval, the same as WireGuard's `REKEY_AFTER_TIME`.
///
/// Keys that have carried no frames are not rotated. On idle hosts, handshakes would otherwise be
/// the dominant cost, both for the two peers and for those that forward their messages.
const REKEY_AFTER: Duration = Duration::from_secs(120);
/// Number of packets that triggers an early rotation. Half the hard limit, which leaves time to
/// complete the handshake.
const REKEY_AFTER_PACKETS: u64 = MAX_PACKETS / 2;
/// Extra delay before the responder of the last handshake starts a rotation itself.
const REKEY_DELAY: Duration = Duration::from_secs(10);
/// How long a replaced receive key is still accepted. Extended while packets keep arriving for it.
const GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Initial retransmission timeout. Doubles with each attempt (exponential backoff).
const INITIAL_RTO: Duration = Duration::from_millis(500);
/// Maximum retransmission timeout.
const MAX_RTO: Duration = Duration::from_secs(5);
/// Number of times a message is sent before the handshake restarts, in case the peer has lost its
/// state.
const MAX_TRANSMISSIONS: u32 = 4;
/// Maximum number of peers that are tracked only because they initiated a handshake, such as peers
/// that use this host as a relay. The oldest is evicted first, and reconnects if it is still alive.
const MAX_UNSOLICITED_PEERS: usize = 256;

/// A key change that the datapath must apply.
#[derive(Debug, Clone)]
pub enum KeyEvent {
    /// Start accepting packets sealed with this key, in addition to existing keys.
    Receive(Arc<ReceiveKey>),
    /// Use this key for all further packets to the peer.
    Send(PeerId, Arc<SendKey>),
    /// Stop accepting packets for the key with this index.
    Retire(u32),
}

/// Handshake counters for one peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyCounts {
    /// Number of completed handshakes, including rotations.
    pub established: u64,
    /// Number of retransmitted handshake messages.
    pub retransmitted: u64,
    /// Number of rejected handshake messages.
    pub refused: u64,
}

/// State machine that negotiates and rotates the session keys for all peers.
pub struct PeerKeys {
    identity: Identity,
    rng: ChaCha20Rng,
    peers: BTreeMap<PeerId, Peer>,
    /// Peers that initiated a handshake before we requested keys with them, oldest first.
    unsolicited: VecDeque<PeerId>,
    owners: BTreeMap<u32, PeerId>,
    messages: VecDeque<(PeerId, Message)>,
    events: VecDeque<KeyEvent>,
}

#[derive(Default)]
struct Peer {
    wanted: bool,
    attempt: Option<Initiator>,
    responder: Option<Responder>,
    completed: Option<u32>,
    current: Option<Session>,
    retiring: VecDeque<Retiring>,
    counts: KeyCounts,
}

/// A handshake in which we are the initiator.
struct Initiator {
    number: u32,
    local_index: u32,
    stage: Stage,
    message: Message,
    tries: u32,
    retry_at: Instant,
}

enum Stage {
    InitSent(Box<Handshake>),
    FinishSent(KeyPair),
}

/// The send and receive keys from one handshake.
struct KeyPair {
    send: Arc<SendKey>,
    receive: Arc<ReceiveKey>,
}

/// A handshake in which we are the responder.
struct Responder {
    number: u32,
    local_index: u32,
    first: Vec<u8>,
    response: Message,
    handshake: Box<Handshake>,
}

struct Session {
    keys: KeyPair,
    since: Instant,
    initiator: bool,
}

/// A replaced receive key in its grace period.
struct Retiring {
    key: Arc<ReceiveKey>,
    /// The value of `key.opened()` when `until` was set.
    opened: u64,
    until: Instant,
}

impl PeerKeys {
    /// Creates a state machine with no peers. `rng` must be seeded from a secure entropy source.
    pub fn new(identity: Identity, rng: ChaCha20Rng) -> Self {
        Self {
            identity,
            rng,
            peers: BTreeMap::new(),
            unsolicited: VecDeque::new(),
            owners: BTreeMap::new(),
            messages: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// Establishes keys with `peer` if there are none, and keeps rotating them from now on.
    pub fn want(&mut self, peer: PeerId, now: Instant) {
        let state = self.peers.entry(peer).or_default();
        state.wanted = true;
        if state.current.is_none() && state.attempt.is_none() {
            self.initiate(peer, now, INITIAL_RTO);
        }
    }

    /// Starts a new handshake. Used when the peer appears to have lost the current keys.
    pub fn renew(&mut self, peer: PeerId, now: Instant) {
        if self
            .peers
            .get(&peer)
            .is_some_and(|p| p.wanted && p.attempt.is_none())
        {
            self.initiate(peer, now, INITIAL_RTO);
        }
    }

    /// Removes a peer and retires all of its keys.
    pub fn forget(&mut self, peer: PeerId) {
        self.peers.remove(&peer);
        let gone: Vec<u32> = self
            .owners
            .iter()
            .filter(|(_, owner)| **owner == peer)
            .map(|(index, _)| *index)
            .collect();
        gone.into_iter().for_each(|index| self.retire(index));
    }

    /// Returns the handshake counters for `peer`.
    pub fn counts(&self, peer: PeerId) -> KeyCounts {
        self.peers
            .get(&peer)
            .map_or_else(KeyCounts::default, |peer| peer.counts)
    }

    /// Returns the time at which the current keys for `peer` were activated.
    pub fn established_at(&self, peer: PeerId) -> Option<Instant> {
        Some(self.peers.get(&peer)?.current.as_ref()?.since)
    }

    /// Handles a handshake message received over the mesh.
    ///
    /// # Errors
    /// Fails if the message is malformed or does not authenticate the peer. The current keys are
    /// unaffected.
    pub fn handle_message(
        &mut self,
        from: PeerId,
        bytes: &[u8],
        now: Instant,
    ) -> Result<(), HandshakeError> {
        let handled = Message::decode(bytes).and_then(|message| {
            let (attempt, noise) = (message.attempt, message.noise);
            match message.step {
                Step::Init => self.handle_init(from, attempt, noise),
                Step::Response => self.handle_response(from, attempt, &noise, now),
                Step::Finish => self.handle_finish(from, attempt, &noise, now),
                Step::Done => {
                    self.handle_done(from, attempt, now);
                    Ok(())
                }
            }
        });
        if handled.is_err()
            && let Some(peer) = self.peers.get_mut(&from)
        {
            peer.counts.refused += 1;
        }
        handled
    }

    /// Handles the first packet received for the key `index`. This shows that the peer has
    /// completed the handshake, so it acts as an implicit [`Step::Done`].
    pub fn handle_first_use(&mut self, index: u32, now: Instant) {
        let Some(&peer) = self.owners.get(&index) else {
            return;
        };
        let attempt = self.peers.get(&peer).and_then(|peer| peer.attempt.as_ref());
        let Some(attempt) = attempt.filter(|attempt| attempt.local_index == index) else {
            return;
        };
        self.handle_done(peer, attempt.number, now);
    }

    /// Runs retransmissions, rotations and key expiry.
    ///
    /// Key usage is not reflected in [`poll_timeout`](Self::poll_timeout). While traffic flows,
    /// call this every few seconds so that keys are rotated before they are exhausted.
    pub fn handle_timeout(&mut self, now: Instant) {
        let is_due =
            |peer: &Peer| peer.needs_early_rekey() || peer.deadline().is_some_and(|at| at <= now);
        let due = self.peers.iter().filter(|(_, peer)| is_due(peer));
        for peer in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.retry(peer, now);
            self.replace(peer, now);
            self.expire(peer, now);
        }
    }

    /// Returns the next handshake message to send over the mesh. Delivery may be unreliable.
    #[must_use]
    pub fn poll_message(&mut self) -> Option<(PeerId, Vec<u8>)> {
        let (peer, message) = self.messages.pop_front()?;
        Some((peer, message.encode()))
    }

    /// Returns the next key change for the datapath to apply.
    #[must_use]
    pub fn poll_event(&mut self) -> Option<KeyEvent> {
        self.events.pop_front()
    }

    /// Returns the deadline for [`handle_timeout`](Self::handle_timeout).
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.peers.values().filter_map(Peer::deadline).min()
    }

    /// Initiates a handshake, with the first retransmission after `wait`.
    fn initiate(&mut self, peer: PeerId, now: Instant, wait: Duration) {
        let (number, local_index) = (self.rng.random(), self.new_index(peer));
        let begun = Handshake::initiate(&self.identity, peer, local_index);
        // Only a key of the wrong length could fail here, and `RawKey` rules that out.
        let Ok((handshake, noise)) = begun else {
            self.owners.remove(&local_index);
            return;
        };
        let message = Message::new(Step::Init, number, noise);
        self.messages.push_back((peer, message.clone()));
        let state = self.peers.entry(peer).or_default();
        state.attempt = Some(Initiator {
            number,
            local_index,
            stage: Stage::InitSent(Box::new(handshake)),
            message,
            tries: 1,
            retry_at: now + wait,
        });
    }

    fn track_unsolicited(&mut self, peer: PeerId) {
        if self.peers.contains_key(&peer) {
            return;
        }
        self.unsolicited.push_back(peer);
        if self.unsolicited.len() > MAX_UNSOLICITED_PEERS
            && let Some(oldest) = self.unsolicited.pop_front()
            && self.peers.get(&oldest).is_some_and(|peer| !peer.wanted)
        {
            self.forget(oldest);
        }
    }

    fn handle_init(
        &mut self,
        from: PeerId,
        number: u32,
        noise: Vec<u8>,
    ) -> Result<(), HandshakeError> {
        self.track_unsolicited(from);
        let we_win = self.identity.peer < from;
        let state = self.peers.entry(from).or_default();
        if let Some(responder) = &state.responder
            && responder.number == number
            && responder.first == noise
        {
            let response = responder.response.clone();
            state.counts.retransmitted += 1;
            self.messages.push_back((from, response));
            return Ok(());
        }
        if let Some(Initiator {
            stage: Stage::InitSent(_),
            local_index,
            message,
            ..
        }) = &state.attempt
        {
            // Simultaneous open: the handshake of the lower peer ID wins. Retransmit our first
            // message, because the peer may have been offline when it was sent.
            if we_win {
                self.messages.push_back((from, message.clone()));
                state.counts.retransmitted += 1;
                return Ok(());
            }
            self.owners.remove(local_index);
            state.attempt = None;
        }
        let local_index = self.new_index(from);
        let responder = Handshake::respond(&self.identity, from, local_index, &noise);
        let (handshake, second) = responder.inspect_err(|_| {
            self.owners.remove(&local_index);
        })?;
        let response = Message::new(Step::Response, number, second);
        self.messages.push_back((from, response.clone()));
        let state = self.peers.entry(from).or_default();
        let before = state.responder.replace(Responder {
            number,
            local_index,
            first: noise,
            response,
            handshake: Box::new(handshake),
        });
        if let Some(before) = before {
            self.owners.remove(&before.local_index);
        }
        Ok(())
    }

    fn handle_response(
        &mut self,
        from: PeerId,
        number: u32,
        second: &[u8],
        now: Instant,
    ) -> Result<(), HandshakeError> {
        let Some(state) = self.peers.get_mut(&from) else {
            return Ok(());
        };
        let Some(attempt) = state.attempt.take_if(|attempt| attempt.number == number) else {
            return Ok(());
        };
        let handshake = match attempt.stage {
            Stage::InitSent(handshake) => handshake,
            Stage::FinishSent(_) => {
                state.attempt = Some(attempt);
                return Ok(());
            }
        };
        let (third, keys) = match handshake.finish(second) {
            Ok(finished) => finished,
            Err(error) => {
                // The Noise state has been consumed, so a retry needs a new handshake.
                self.owners.remove(&attempt.local_index);
                if state.current.is_none() {
                    self.initiate(from, now, MAX_RTO);
                    self.messages.pop_back();
                }
                return Err(error);
            }
        };
        let message = Message::new(Step::Finish, number, third);
        let keys = self.install(from, attempt.local_index, &keys);
        self.messages.push_back((from, message.clone()));
        self.peers.entry(from).or_default().attempt = Some(Initiator {
            number,
            local_index: attempt.local_index,
            stage: Stage::FinishSent(keys),
            message,
            tries: 1,
            retry_at: now + INITIAL_RTO,
        });
        Ok(())
    }

    fn handle_finish(
        &mut self,
        from: PeerId,
        number: u32,
        third: &[u8],
        now: Instant,
    ) -> Result<(), HandshakeError> {
        let Some(state) = self.peers.get_mut(&from) else {
            return Ok(());
        };
        if state.completed == Some(number) {
            let done = Message::new(Step::Done, number, Vec::new());
            self.messages.push_back((from, done));
            return Ok(());
        }
        let Some(responder) = state
            .responder
            .take_if(|responder| responder.number == number)
        else {
            return Ok(());
        };
        let local_index = responder.local_index;
        let keys = responder.handshake.complete(third).inspect_err(|_| {
            self.owners.remove(&local_index);
        })?;
        state.completed = Some(number);
        let keys = self.install(from, local_index, &keys);
        let done = Message::new(Step::Done, number, Vec::new());
        self.messages.push_back((from, done));
        self.activate(from, keys, false, now);
        Ok(())
    }

    fn handle_done(&mut self, from: PeerId, number: u32, now: Instant) {
        let Some(state) = self.peers.get_mut(&from) else {
            return;
        };
        let finished = |attempt: &mut Initiator| {
            attempt.number == number && matches!(attempt.stage, Stage::FinishSent(_))
        };
        let Some(attempt) = state.attempt.take_if(finished) else {
            return;
        };
        if let Stage::FinishSent(keys) = attempt.stage {
            self.activate(from, keys, true, now);
        }
    }

    fn install(&mut self, peer: PeerId, local_index: u32, keys: &Keys) -> KeyPair {
        let receive = ReceiveKey::new(keys.cipher, &keys.receive, peer, local_index);
        let receive = Arc::new(receive);
        self.events.push_back(KeyEvent::Receive(receive.clone()));
        let send = Arc::new(SendKey::new(keys.cipher, &keys.send, keys.remote_index));
        KeyPair { send, receive }
    }

    fn activate(&mut self, peer: PeerId, keys: KeyPair, initiator: bool, now: Instant) {
        self.events
            .push_back(KeyEvent::Send(peer, keys.send.clone()));
        let state = self.peers.entry(peer).or_default();
        state.counts.established += 1;
        let before = state.current.replace(Session {
            keys,
            since: now,
            initiator,
        });
        if let Some(before) = before {
            state.start_grace(before.keys.receive, now);
        }
    }

    fn retry(&mut self, peer: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else {
            return;
        };
        let Some(attempt) = state.attempt.as_mut().filter(|a| a.retry_at <= now) else {
            return;
        };
        state.counts.retransmitted += 1;
        if attempt.tries < MAX_TRANSMISSIONS {
            attempt.retry_at =
                now + Backoff::exponential(INITIAL_RTO, MAX_RTO).delay(attempt.tries);
            attempt.tries += 1;
            let message = attempt.message.clone();
            self.messages.push_back((peer, message));
            return;
        }
        let Some(abandoned) = state.attempt.take() else {
            return;
        };
        match abandoned.stage {
            Stage::InitSent(_) => drop(self.owners.remove(&abandoned.local_index)),
            // The peer may have activated these keys even though its `Done` was lost.
            Stage::FinishSent(keys) => state.start_grace(keys.receive, now),
        }
        self.initiate(peer, now, MAX_RTO);
    }

    fn replace(&mut self, peer: PeerId, now: Instant) {
        let due = self.peers.get(&peer).is_some_and(|state| {
            let due = state.needs_early_rekey() || state.rekey_at().is_some_and(|at| at <= now);
            state.wanted && state.attempt.is_none() && due
        });
        if due {
            self.initiate(peer, now, INITIAL_RTO);
        }
    }

    fn expire(&mut self, peer: PeerId, now: Instant) {
        while let Some(state) = self.peers.get_mut(&peer)
            && let Some(old) = state.retiring.pop_front_if(|old| old.until <= now)
        {
            // If two handshakes overlapped and a message was lost, the peer may have settled on
            // this key. It then keeps using the key until the next rotation.
            if old.key.opened() > old.opened {
                state.start_grace(old.key, now);
            } else {
                self.retire(old.key.index());
            }
        }
    }

    fn retire(&mut self, index: u32) {
        self.owners.remove(&index);
        self.events.push_back(KeyEvent::Retire(index));
    }

    fn new_index(&mut self, peer: PeerId) -> u32 {
        loop {
            let index = self.rng.random();
            if let Entry::Vacant(free) = self.owners.entry(index) {
                free.insert(peer);
                return index;
            }
        }
    }
}

impl Peer {
    fn deadline(&self) -> Option<Instant> {
        let handshake = match &self.attempt {
            Some(attempt) => Some(attempt.retry_at),
            None => self.rekey_at(),
        };
        let expire = self.retiring.front().map(|old| old.until);
        handshake.into_iter().chain(expire).min()
    }

    fn start_grace(&mut self, key: Arc<ReceiveKey>, now: Instant) {
        self.retiring.push_back(Retiring {
            opened: key.opened(),
            key,
            until: now + GRACE_PERIOD,
        });
    }

    fn rekey_at(&self) -> Option<Instant> {
        let current = self.current.as_ref().filter(|_| self.wanted)?;
        if !current.keys.send.carried_frames() {
            return None;
        }
        let delay = if current.initiator {
            Duration::ZERO
        } else {
            REKEY_DELAY
        };
        Some(current.since + REKEY_AFTER + delay)
    }

    fn needs_early_rekey(&self) -> bool {
        self.current
            .as_ref()
            .is_some_and(|current| current.keys.send.used() >= REKEY_AFTER_PACKETS)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::super::handshake::tests::identity;
    use super::*;
    use crate::tunnel::packet::wire::{HEADER, TAG};

    /// A peer's state machine and the keys that its datapath would hold.
    struct Node {
        id: PeerId,
        keys: PeerKeys,
        receive: BTreeMap<u32, Arc<ReceiveKey>>,
        send: Option<Arc<SendKey>>,
    }

    impl Node {
        fn new(seed: u8, instance: u64) -> Self {
            let identity = identity(seed);
            let rng = ChaCha20Rng::seed_from_u64(u64::from(seed) + 1000 * instance);
            Self {
                id: identity.peer,
                keys: PeerKeys::new(identity, rng),
                receive: BTreeMap::new(),
                send: None,
            }
        }

        fn drain_events(&mut self) {
            while let Some(event) = self.keys.poll_event() {
                match event {
                    KeyEvent::Receive(key) => drop(self.receive.insert(key.index(), key)),
                    KeyEvent::Send(_, key) => self.send = Some(key),
                    KeyEvent::Retire(index) => drop(self.receive.remove(&index)),
                }
            }
        }

        fn seal(&self) -> Option<Vec<u8>> {
            let key = self.send.as_ref()?;
            let mut packet = vec![5; HEADER + 20 + TAG];
            key.seal(key.reserve(1)?, &mut packet);
            Some(packet)
        }

        fn open(&mut self, packet: &mut [u8], now: Instant) -> bool {
            let index = u32::from_be_bytes(packet[4..8].try_into().unwrap());
            let Some(key) = self.receive.get(&index) else {
                return false;
            };
            let opened = key.open(packet).is_ok();
            if opened && key.first_use() {
                self.keys.handle_first_use(index, now);
                self.drain_events();
            }
            opened
        }
    }

    struct Pair {
        nodes: [Node; 2],
        now: Instant,
        rng: ChaCha20Rng,
        /// Percentage of mesh messages that are lost.
        loss: u32,
        lost_packets: usize,
        opened_packets: usize,
    }

    impl Pair {
        fn new(loss: u32, seed: u64) -> Self {
            Self {
                nodes: [Node::new(1, 0), Node::new(2, 0)],
                now: Instant::now(),
                rng: ChaCha20Rng::seed_from_u64(seed),
                loss,
                lost_packets: 0,
                opened_packets: 0,
            }
        }

        fn want(&mut self, at: usize) {
            let other = self.nodes[1 - at].id;
            self.nodes[at].keys.want(other, self.now);
        }

        /// Advances the clock by 100 ms, exchanging handshake messages and packets in both
        /// directions.
        fn step(&mut self) {
            self.now += Duration::from_millis(100);
            for _ in 0..4 {
                for at in 0..2 {
                    self.nodes[at].keys.handle_timeout(self.now);
                    self.deliver(at, |pair, _| pair.rng.random_range(0..100) < pair.loss);
                    if let Some(mut packet) = self.nodes[at].seal() {
                        if self.nodes[1 - at].open(&mut packet, self.now) {
                            self.opened_packets += 1;
                        } else {
                            self.lost_packets += 1;
                        }
                    }
                }
            }
        }

        /// Delivers one node's pending messages, dropping those for which `lost` returns `true`.
        fn deliver(&mut self, at: usize, lost: impl Fn(&mut Self, &[u8]) -> bool) {
            let from = self.nodes[at].id;
            while let Some((_, message)) = self.nodes[at].keys.poll_message() {
                if !lost(self, &message) {
                    let other = &mut self.nodes[1 - at].keys;
                    let _ = other.handle_message(from, &message, self.now);
                }
            }
            self.nodes.iter_mut().for_each(Node::drain_events);
        }

        fn connected(&self) -> bool {
            self.nodes.iter().all(|node| node.send.is_some())
        }
    }

    #[test]
    fn unsolicited_peers_are_bounded_and_do_not_evict_wanted_peers() {
        let mut pair = Pair::new(0, 1);
        pair.want(0);
        pair.step();
        let initiate = Message::new(Step::Init, 1, vec![7; 32]);
        for number in 0..2000_u64 {
            let from = [[9; 8], number.to_be_bytes()].concat();
            let from = PeerId::from_bytes(from.try_into().unwrap());
            let keys = &mut pair.nodes[0].keys;
            let _ = keys.handle_message(from, &initiate.encode(), pair.now);
            let _ = keys.handle_message(from, b"nonsense", pair.now);
        }
        assert!(pair.nodes[0].keys.peers.len() <= MAX_UNSOLICITED_PEERS + 1);
        assert!(pair.nodes[0].keys.owners.len() <= MAX_UNSOLICITED_PEERS + 2);
        pair.step();
        assert!(pair.connected());
    }

    #[test]
    fn simultaneous_open_establishes_one_session() {
        let mut pair = Pair::new(0, 1);
        pair.want(0);
        pair.want(1);
        pair.step();
        assert!(pair.connected());
        let other = pair.nodes[1].id;
        assert_eq!(pair.nodes[0].keys.counts(other).established, 1);
        assert_eq!(pair.nodes[0].receive.len(), 1);
    }

    #[test]
    fn rotation_under_traffic_loses_no_packets() {
        for seed in 0..10 {
            let mut pair = Pair::new(20, seed);
            pair.want(0);
            pair.want(1);
            for _ in 0..12_000 {
                pair.step();
            }
            let other = pair.nodes[1].id;
            let established = pair.nodes[0].keys.counts(other).established;
            assert!(established >= 9, "{established}");
            assert_eq!(pair.lost_packets, 0);
            assert!(pair.opened_packets > 90_000);
            assert!(pair.nodes.iter().all(|node| node.receive.len() <= 3));
            assert!(pair.nodes.iter().all(|node| node.keys.owners.len() <= 6));
        }
    }

    #[test]
    fn restarted_peer_reconnects_immediately() {
        for at in 0..2 {
            let mut pair = Pair::new(0, 3);
            pair.want(0);
            pair.want(1);
            pair.step();
            pair.nodes[at] = Node::new(at as u8 + 1, 1);
            pair.want(at);
            pair.step();
            let before = pair.lost_packets;
            pair.step();
            assert!(pair.connected());
            assert_eq!(pair.lost_packets, before);
        }
    }

    #[test]
    fn returning_peer_does_not_wait_for_the_retransmission_timer() {
        for waiting in 0..2 {
            let mut pair = Pair::new(100, 3);
            pair.want(waiting);
            // Let the waiting side back off until its next retry is seconds away.
            (0..40).for_each(|_| pair.step());
            pair.loss = 0;
            pair.want(1 - waiting);
            pair.step();
            assert!(pair.connected());
        }
    }

    #[test]
    fn overlapping_handshakes_lose_no_packets() {
        let mut pair = Pair::new(0, 8);
        pair.want(0);
        pair.want(1);
        pair.step();
        let done = |_: &mut Pair, message: &[u8]| {
            Message::decode(message).is_ok_and(|message| message.step == Step::Done)
        };
        for at in 0..2 {
            let other = pair.nodes[1 - at].id;
            pair.nodes[at].keys.renew(other, pair.now);
            for side in [0, 1, 0, 1] {
                pair.deliver(side, done);
            }
        }
        for at in 0..2 {
            let other = pair.nodes[1 - at].id;
            assert_eq!(pair.nodes[at].keys.counts(other).refused, 0);
        }
        (0..1000).for_each(|_| pair.step());
        assert_eq!(pair.lost_packets, 0);
        let left = |node: &Node| node.receive.len();
        assert!(pair.nodes.iter().map(left).sum::<usize>() <= 4);
    }

    #[test]
    fn keys_are_not_rotated_until_they_carry_frames() {
        let mut pair = Pair::new(0, 9);
        pair.want(0);
        let exchange = |pair: &mut Pair| {
            for at in [0, 1, 0, 1, 0, 1] {
                pair.nodes[at].keys.handle_timeout(pair.now);
                pair.deliver(at, |_, _| false);
            }
            pair.nodes[0].keys.counts(pair.nodes[1].id).established
        };
        assert_eq!(exchange(&mut pair), 1);
        pair.now += Duration::from_secs(3600);
        let key = pair.nodes[0].send.clone().unwrap();
        key.reserve_probe();
        assert_eq!(exchange(&mut pair), 1);
        key.reserve(1);
        assert_eq!(exchange(&mut pair), 2);
    }

    #[test]
    fn keys_are_rotated_before_exhaustion() {
        let mut pair = Pair::new(0, 7);
        pair.want(0);
        pair.want(1);
        pair.step();
        let key = pair.nodes[0].send.clone().unwrap();
        key.reserve(REKEY_AFTER_PACKETS - key.used() - 1);
        pair.step();
        pair.step();
        let other = pair.nodes[1].id;
        assert_eq!(pair.nodes[0].keys.counts(other).established, 2);
        assert_eq!(pair.lost_packets, 0);
    }

    #[test]
    fn keys_stay_valid_while_the_mesh_is_stalled() {
        let mut pair = Pair::new(0, 4);
        pair.want(0);
        pair.want(1);
        pair.step();
        pair.loss = 100;
        (0..6000).for_each(|_| pair.step());
        assert_eq!(pair.lost_packets, 0);
        pair.loss = 0;
        (0..100).for_each(|_| pair.step());
        let other = pair.nodes[1].id;
        assert_eq!(pair.lost_packets, 0);
        assert!(pair.nodes[0].keys.counts(other).established >= 2);
    }

    #[test]
    fn forgetting_a_peer_removes_its_keys_and_timers() {
        let mut pair = Pair::new(0, 5);
        pair.want(0);
        pair.step();
        let other = pair.nodes[1].id;
        pair.nodes[0].keys.forget(other);
        pair.nodes[0].drain_events();
        assert!(pair.nodes[0].receive.is_empty());
        assert_eq!(pair.nodes[0].keys.poll_timeout(), None);
    }

    #[test]
    fn invalid_messages_do_not_affect_the_session() {
        let mut pair = Pair::new(0, 6);
        pair.want(0);
        pair.step();
        let (now, other) = (pair.now, pair.nodes[1].id);
        for junk in [vec![], vec![9; 40], vec![0; 600]] {
            assert!(
                pair.nodes[0]
                    .keys
                    .handle_message(other, &junk, now)
                    .is_err()
            );
        }
        let done = Message::new(Step::Done, 1, Vec::new()).encode();
        assert!(pair.nodes[0].keys.handle_message(other, &done, now).is_ok());
        pair.step();
        assert_eq!(pair.lost_packets, 0);
    }
}
