//! Lifecycle of the session keys for all peers: negotiation, activation, rotation and retirement.
//!
//! [`PeerKeys`] is sans-IO. It takes handshake messages, events and the current time, and produces
//! output through [`PeerKeys::poll_message`], [`PeerKeys::poll_event`] and
//! [`PeerKeys::poll_timeout`].
//!
//! Rotation loses no packets. A receive key is installed before the peer can start using the
//! matching send key, and the previous key is accepted for a grace period. If new keys cannot be
//! negotiated, the old ones stay in use until they expire ([`Lifetime`]). Handshakes travel over the
//! mesh, so only its current members can renew their keys.
//!
//! ```text
//! initiator                                responder
//!                       -- Init ------>
//!                       <-- Response --
//! accepts the new key   -- Finish ---->    accepts the new key, and sends with it
//! sends with it         <-- Done ------
//! ```
//!
//! Only the initiator has a retransmission timer. The responder repeats its reply when it receives
//! a message again. The first packet under the new key stands in for a lost `Done`.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha20Rng;
use tracing::{debug, warn};
use weave_common::backoff::Backoff;
use weave_common::types::PeerId;

use super::handshake::{Handshake, HandshakeError, Identity, Keys, Message, Role, Step};
use super::lifetime::Lifetime;
use super::seal::{MAX_PACKETS, ReceiveKey, SendKey};

/// Number of packets that triggers an early rotation. Half the hard limit, which leaves time to
/// complete the handshake.
const REKEY_AFTER_PACKETS: u64 = MAX_PACKETS / 2;
/// Extra delay before the responder of the last handshake starts a rotation itself.
const REKEY_DELAY: Duration = Duration::from_secs(10);
/// How long a replaced receive key is still accepted. Extended while packets keep arriving for it,
/// until it expires.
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
pub(crate) enum KeyEvent {
    /// Start accepting packets sealed with this key, in addition to existing keys.
    Receive(Arc<ReceiveKey>),
    /// Use this key for all further packets to the peer.
    Send(PeerId, Arc<SendKey>),
    /// Stop accepting packets for the key with this index.
    Retire(u32),
    /// Stop sending to the peer, because its keys have expired without a replacement.
    Expire(PeerId),
}

/// Handshake counters for one peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeyCounts {
    /// Number of completed handshakes, including rotations.
    pub(crate) established: u64,
    /// Number of retransmitted handshake messages.
    pub(crate) retransmitted: u64,
    /// Number of rejected handshake messages.
    pub(crate) refused: u64,
}

/// State machine that negotiates and rotates the session keys for all peers.
pub(crate) struct PeerKeys {
    identity: Identity,
    rng: ChaCha20Rng,
    peers: BTreeMap<PeerId, Peer>,
    /// Peers that initiated a handshake before we requested keys with them, oldest first.
    unsolicited: VecDeque<PeerId>,
    /// The peer to which each of our receiver indices is assigned.
    owners: BTreeMap<u32, PeerId>,
    messages: VecDeque<(PeerId, Message)>,
    events: VecDeque<KeyEvent>,
}

#[derive(Default)]
struct Peer {
    /// Whether we need keys with this peer, as opposed to only answering its handshakes.
    wanted: bool,
    attempt: Option<Initiator>,
    responder: Option<Responder>,
    /// Number of the last handshake that we completed as the responder, in case `Done` is lost.
    completed: Option<u32>,
    current: Option<Session>,
    retiring: Vec<Retiring>,
    counts: KeyCounts,
}

/// A handshake in which we are the initiator.
struct Initiator {
    number: u32,
    local_index: u32,
    stage: Stage,
    /// The message to retransmit.
    message: Message,
    transmissions: u32,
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
    lifetime: Lifetime,
}

/// A handshake in which we are the responder.
struct Responder {
    number: u32,
    local_index: u32,
    /// The Noise message of the `Init`, by which a retransmission is recognised.
    first: Vec<u8>,
    response: Message,
    handshake: Box<Handshake>,
}

/// The keys in use.
struct Session {
    keys: KeyPair,
    since: Instant,
    role: Role,
}

/// Replaced keys in their grace period.
struct Retiring {
    keys: KeyPair,
    /// The value of `keys.receive.opened()` when `until` was set.
    opened: u64,
    until: Instant,
}

impl PeerKeys {
    /// Creates a state machine with no peers. `rng` must be seeded from a secure entropy source.
    pub(crate) fn new(identity: Identity, rng: ChaCha20Rng) -> Self {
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
    pub(crate) fn want(&mut self, peer: PeerId, now: Instant) {
        let state = self.peers.entry(peer).or_default();
        state.wanted = true;

        if state.current.is_none() && state.attempt.is_none() {
            debug!(peer = %peer.short(), "negotiating the first tunnel keys");
            self.initiate(peer, now + INITIAL_RTO);
        }
    }

    /// Starts a new handshake. Used when the peer appears to have lost the current keys.
    pub(crate) fn renew(&mut self, peer: PeerId, now: Instant) {
        if self.peers.get(&peer).is_some_and(Peer::may_initiate) {
            debug!(peer = %peer.short(), "renegotiating tunnel keys that the peer may have lost");
            self.initiate(peer, now + INITIAL_RTO);
        }
    }

    /// Removes a peer and retires all of its keys.
    pub(crate) fn forget(&mut self, peer: PeerId) {
        self.peers.remove(&peer);

        let indices: Vec<u32> = self
            .owners
            .iter()
            .filter(|(_, owner)| **owner == peer)
            .map(|(index, _)| *index)
            .collect();
        for index in indices {
            self.retire(peer, index);
        }
    }

    pub(crate) fn counts(&self, peer: PeerId) -> KeyCounts {
        self.peers
            .get(&peer)
            .map_or_else(KeyCounts::default, |peer| peer.counts)
    }

    /// Returns the time at which the current keys for `peer` were activated.
    pub(crate) fn established_at(&self, peer: PeerId) -> Option<Instant> {
        Some(self.peers.get(&peer)?.current.as_ref()?.since)
    }

    /// Handles a handshake message received over the mesh.
    ///
    /// # Errors
    /// Fails if the message is malformed or does not authenticate the peer. The current keys are
    /// unaffected.
    pub(crate) fn handle_message(
        &mut self,
        from: PeerId,
        bytes: &[u8],
        now: Instant,
    ) -> Result<(), HandshakeError> {
        let result = self.dispatch(from, bytes, now);
        if result.is_err()
            && let Some(peer) = self.peers.get_mut(&from)
        {
            peer.counts.refused += 1;
        }
        result
    }

    /// Handles the first packet received for the key `index`. This shows that the peer has
    /// completed the handshake, so it acts as an implicit [`Step::Done`].
    pub(crate) fn handle_first_use(&mut self, index: u32, now: Instant) {
        let Some(&peer) = self.owners.get(&index) else {
            return;
        };

        if let Some(state) = self.peers.get(&peer)
            && let Some(attempt) = &state.attempt
            && attempt.local_index == index
        {
            debug!(peer = %peer.short(), index, "a packet with the new key confirms the handshake");
            self.handle_done(peer, attempt.number, now);
        }
    }

    /// Runs retransmissions, rotations and key expiry.
    ///
    /// Key usage is not reflected in [`poll_timeout`](Self::poll_timeout). While traffic flows,
    /// call this every few seconds so that keys are rotated before they are exhausted or expire.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        for current in self.peers.values_mut().flat_map(|peer| &mut peer.current) {
            current.keys.observe_use(now);
        }

        let due: Vec<PeerId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_due(now))
            .map(|(id, _)| *id)
            .collect();

        for peer in due {
            self.retransmit_if_due(peer, now);
            self.rotate_if_due(peer, now);
            self.expire_current_keys(peer, now);
            self.retire_replaced_keys(peer, now);
        }
    }

    /// Returns the next handshake message to send over the mesh. Delivery may be unreliable.
    #[must_use]
    pub(crate) fn poll_message(&mut self) -> Option<(PeerId, Vec<u8>)> {
        let (peer, message) = self.messages.pop_front()?;
        Some((peer, message.encode()))
    }

    /// Returns the next key change for the datapath to apply.
    #[must_use]
    pub(crate) fn poll_event(&mut self) -> Option<KeyEvent> {
        self.events.pop_front()
    }

    /// Returns the deadline for [`handle_timeout`](Self::handle_timeout).
    #[must_use]
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.peers.values().filter_map(Peer::deadline).min()
    }

    /// Starts a handshake and sends its `Init`, which is first retransmitted at `retry_at`.
    fn initiate(&mut self, peer: PeerId, retry_at: Instant) {
        if let Some(init) = self.prepare_attempt(peer, retry_at) {
            self.messages.push_back((peer, init));
        }
    }

    /// Starts a handshake and returns its `Init`, which the timer sends at `retry_at`.
    fn prepare_attempt(&mut self, peer: PeerId, retry_at: Instant) -> Option<Message> {
        let number = self.rng.random();
        let local_index = self.assign_index(peer);

        let (handshake, first) = match Handshake::initiate(&self.identity, peer, local_index) {
            Ok(started) => started,
            Err(error) => {
                warn!(peer = %peer.short(), %error, "cannot start a tunnel handshake");
                self.owners.remove(&local_index);
                return None;
            }
        };
        debug!(peer = %peer.short(), attempt = number, "initiating a tunnel handshake");

        let init = Message::new(Step::Init, number, first);
        self.peers.entry(peer).or_default().attempt = Some(Initiator {
            number,
            local_index,
            stage: Stage::InitSent(Box::new(handshake)),
            message: init.clone(),
            transmissions: 1,
            retry_at,
        });
        Some(init)
    }

    fn dispatch(&mut self, from: PeerId, bytes: &[u8], now: Instant) -> Result<(), HandshakeError> {
        let Message {
            step,
            attempt,
            noise,
        } = Message::decode(bytes)?;
        debug!(peer = %from.short(), ?step, attempt, "received a tunnel handshake message");

        match step {
            Step::Init => self.handle_init(from, attempt, noise),
            Step::Response => self.handle_response(from, attempt, &noise, now),
            Step::Finish => self.handle_finish(from, attempt, &noise, now),
            Step::Done => {
                self.handle_done(from, attempt, now);
                Ok(())
            }
        }
    }

    /// Bounds the state that other peers can create by initiating handshakes.
    fn track_unsolicited(&mut self, peer: PeerId) {
        if self.peers.contains_key(&peer) {
            return;
        }
        self.unsolicited.push_back(peer);

        // A peer that has become wanted in the meantime leaves the queue, but keeps its keys.
        if self.unsolicited.len() > MAX_UNSOLICITED_PEERS
            && let Some(oldest) = self.unsolicited.pop_front()
            && self.peers.get(&oldest).is_some_and(|peer| !peer.wanted)
        {
            debug!(peer = %oldest.short(), "evicting the oldest unsolicited tunnel peer");
            self.forget(oldest);
        }
    }

    /// Handles the first message of a handshake that the peer has initiated.
    fn handle_init(
        &mut self,
        from: PeerId,
        number: u32,
        first: Vec<u8>,
    ) -> Result<(), HandshakeError> {
        self.track_unsolicited(from);
        let state = self.peers.entry(from).or_default();

        // A repeated `Init` must get the same response. The first one may only be delayed, and a
        // new handshake would not match the `Finish` that it causes.
        if let Some(responder) = &state.responder
            && responder.number == number
            && responder.first == first
        {
            debug!(peer = %from.short(), attempt = number, "repeating the handshake response");
            self.messages.push_back((from, responder.response.clone()));
            state.counts.retransmitted += 1;
            return Ok(());
        }

        // If both sides have sent `Init`, the handshake of the lower peer ID wins.
        if let Some(ours) = &state.attempt
            && matches!(ours.stage, Stage::InitSent(_))
        {
            if self.identity.peer < from {
                // Repeat our `Init`, because the peer may have been offline when it was sent.
                debug!(peer = %from.short(), "simultaneous tunnel handshakes; keeping ours");
                self.messages.push_back((from, ours.message.clone()));
                state.counts.retransmitted += 1;
                return Ok(());
            }

            debug!(peer = %from.short(), "simultaneous tunnel handshakes; abandoning ours");
            self.owners.remove(&ours.local_index);
            state.attempt = None;
        }

        self.respond(from, number, first)
    }

    /// Answers a new `Init`, which supersedes any earlier one from the same peer.
    fn respond(&mut self, peer: PeerId, number: u32, first: Vec<u8>) -> Result<(), HandshakeError> {
        let local_index = self.assign_index(peer);
        let started = Handshake::respond(&self.identity, peer, local_index, &first);
        let (handshake, second) = match started {
            Ok(started) => started,
            Err(error) => {
                self.owners.remove(&local_index);
                return Err(error);
            }
        };

        debug!(peer = %peer.short(), attempt = number, "responding to a tunnel handshake");
        let response = Message::new(Step::Response, number, second);
        self.messages.push_back((peer, response.clone()));

        let responder = Responder {
            number,
            local_index,
            first,
            response,
            handshake: Box::new(handshake),
        };
        let state = self.peers.entry(peer).or_default();
        if let Some(superseded) = state.responder.replace(responder) {
            self.owners.remove(&superseded.local_index);
        }
        Ok(())
    }

    /// Handles the response to our `Init`: derives the keys and sends `Finish`.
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
            debug!(peer = %from.short(), attempt = number, "ignoring a stale handshake response");
            return Ok(());
        };
        let Stage::InitSent(handshake) = attempt.stage else {
            debug!(peer = %from.short(), attempt = number, "ignoring a repeated response");
            state.attempt = Some(attempt);
            return Ok(());
        };

        let (third, keys) = match handshake.finish(second) {
            Ok(finished) => finished,
            Err(error) => {
                // The Noise state has been consumed, so a retry needs a new handshake. Leave its
                // `Init` to the timer, or a peer that always fails would cause a tight loop.
                self.owners.remove(&attempt.local_index);
                if state.current.is_none() {
                    self.prepare_attempt(from, now + MAX_RTO);
                }
                return Err(error);
            }
        };

        // The peer sends with the new key as soon as it has our `Finish`, so accept that key now.
        // We keep sending with the old one until we know that the `Finish` has arrived.
        let keys = self.accept_keys(from, attempt.local_index, &keys, now);
        let finish = Message::new(Step::Finish, number, third);
        self.messages.push_back((from, finish.clone()));

        self.peers.entry(from).or_default().attempt = Some(Initiator {
            number,
            local_index: attempt.local_index,
            stage: Stage::FinishSent(keys),
            message: finish,
            transmissions: 1,
            retry_at: now + INITIAL_RTO,
        });
        Ok(())
    }

    /// Completes a handshake as the responder, and acknowledges it with `Done`.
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
        let done = Message::new(Step::Done, number, Vec::new());

        if state.completed == Some(number) {
            debug!(peer = %from.short(), attempt = number, "repeating the handshake's Done");
            self.messages.push_back((from, done));
            return Ok(());
        }

        let Some(responder) = state.responder.take_if(|ours| ours.number == number) else {
            debug!(peer = %from.short(), attempt = number, "ignoring a stale handshake Finish");
            return Ok(());
        };
        let keys = match responder.handshake.complete(third) {
            Ok(keys) => keys,
            Err(error) => {
                self.owners.remove(&responder.local_index);
                return Err(error);
            }
        };
        state.completed = Some(number);

        // The initiator accepted the new key before it sent `Finish`, so we can use it at once.
        let keys = self.accept_keys(from, responder.local_index, &keys, now);
        self.messages.push_back((from, done));
        self.activate(from, keys, Role::Responder, now);
        Ok(())
    }

    /// Completes a handshake as the initiator, now that the peer is known to have the new keys.
    fn handle_done(&mut self, from: PeerId, number: u32, now: Instant) {
        let Some(state) = self.peers.get_mut(&from) else {
            return;
        };
        let Some(attempt) = state.attempt.take_if(|attempt| attempt.number == number) else {
            return;
        };

        match attempt.stage {
            Stage::FinishSent(keys) => self.activate(from, keys, Role::Initiator, now),
            // A peer cannot acknowledge a `Finish` that we have not sent.
            Stage::InitSent(_) => state.attempt = Some(attempt),
        }
    }

    /// Expands new keys, and makes the datapath accept packets for the receive key.
    fn accept_keys(
        &mut self,
        peer: PeerId,
        local_index: u32,
        keys: &Keys,
        now: Instant,
    ) -> KeyPair {
        debug_assert_eq!(self.owners.get(&local_index), Some(&peer));
        debug!(peer = %peer.short(), index = local_index, "accepting a new tunnel key");

        let receive = Arc::new(ReceiveKey::new(
            keys.cipher,
            &keys.receive,
            peer,
            local_index,
        ));
        self.events.push_back(KeyEvent::Receive(receive.clone()));

        let send = Arc::new(SendKey::new(keys.cipher, &keys.send, keys.remote_index));
        let lifetime = Lifetime::new(now, &mut self.rng);
        KeyPair {
            send,
            receive,
            lifetime,
        }
    }

    /// Makes the datapath send with new keys, and starts the grace period of the previous ones.
    fn activate(&mut self, peer: PeerId, keys: KeyPair, role: Role, now: Instant) {
        let cipher = keys.send.cipher();
        debug!(peer = %peer.short(), ?role, %cipher, "sending with a new tunnel key");
        self.events
            .push_back(KeyEvent::Send(peer, keys.send.clone()));

        let state = self.peers.entry(peer).or_default();
        state.counts.established += 1;

        let session = Session {
            keys,
            since: now,
            role,
        };
        if let Some(previous) = state.current.replace(session) {
            state.start_grace(previous.keys, now);
        }
    }

    /// Repeats an unanswered handshake message, or starts again after [`MAX_TRANSMISSIONS`].
    fn retransmit_if_due(&mut self, peer: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else {
            return;
        };
        let Some(mut attempt) = state.attempt.take_if(|attempt| attempt.retry_at <= now) else {
            return;
        };
        let step = attempt.message.step;
        state.counts.retransmitted += 1;

        if attempt.transmissions < MAX_TRANSMISSIONS {
            debug!(peer = %peer.short(), ?step, "retransmitting a tunnel handshake message");
            self.messages.push_back((peer, attempt.message.clone()));

            let backoff = Backoff::exponential(INITIAL_RTO, MAX_RTO);
            attempt.retry_at = now + backoff.delay(attempt.transmissions);
            attempt.transmissions += 1;
            state.attempt = Some(attempt);
            return;
        }

        debug!(peer = %peer.short(), ?step, "tunnel handshake timed out; starting again");
        match attempt.stage {
            Stage::InitSent(_) => {
                self.owners.remove(&attempt.local_index);
            }
            // The peer may have activated these keys even though its `Done` was lost.
            Stage::FinishSent(keys) => state.start_grace(keys, now),
        }
        self.initiate(peer, now + MAX_RTO);
    }

    /// Starts a handshake if the current keys are too old or have sealed too many packets.
    fn rotate_if_due(&mut self, peer: PeerId, now: Instant) {
        let Some(state) = self.peers.get(&peer) else {
            return;
        };

        let is_worn = state.needs_early_rekey();
        let is_old = state.rekey_at().is_some_and(|at| at <= now);
        if state.may_initiate() && (is_worn || is_old) {
            debug!(peer = %peer.short(), is_worn, is_old, "rotating tunnel keys");
            self.initiate(peer, now + INITIAL_RTO);
        }
    }

    /// Stops using the current keys once they have expired.
    fn expire_current_keys(&mut self, peer: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else {
            return;
        };
        let is_expired = |current: &mut Session| current.keys.lifetime.expires_at() <= now;
        let Some(expired) = state.current.take_if(is_expired) else {
            return;
        };

        debug!(peer = %peer.short(), "tunnel keys expired before they could be replaced");
        self.events.push_back(KeyEvent::Expire(peer));
        self.retire(peer, expired.keys.receive.index());
    }

    /// Retires the replaced keys that have expired, or were not used during their grace period.
    fn retire_replaced_keys(&mut self, peer: PeerId, now: Instant) {
        while let Some(state) = self.peers.get_mut(&peer)
            && let Some(due) = state.retiring.iter().position(|old| old.until <= now)
        {
            let mut old = state.retiring.swap_remove(due);
            let index = old.keys.receive.index();
            old.keys.observe_use(now);

            // If two handshakes overlapped and a message was lost, the peer may have settled on
            // this key. It then keeps using the key until the next rotation.
            let is_in_use = old.keys.receive.opened() > old.opened;
            if is_in_use && now < old.keys.lifetime.expires_at() {
                debug!(peer = %peer.short(), index, "keeping an old tunnel key that is in use");
                state.start_grace(old.keys, now);
            } else {
                self.retire(peer, index);
            }
        }
    }

    fn retire(&mut self, peer: PeerId, index: u32) {
        debug!(peer = %peer.short(), index, "retiring a tunnel key");
        self.owners.remove(&index);
        self.events.push_back(KeyEvent::Retire(index));
    }

    /// Assigns an unused receiver index to `peer`. It is random, because it is visible on the wire.
    fn assign_index(&mut self, peer: PeerId) -> u32 {
        loop {
            let index = self.rng.random();
            if let Entry::Vacant(free) = self.owners.entry(index) {
                free.insert(peer);
                return index;
            }
        }
    }
}

impl KeyPair {
    /// Shortens the lifetime once the keys have carried frames, in either direction.
    fn observe_use(&mut self, now: Instant) {
        if self.send.carried_frames() || self.receive.carried_frames() {
            self.lifetime.mark_in_use(now);
        }
    }
}

impl Peer {
    fn may_initiate(&self) -> bool {
        self.wanted && self.attempt.is_none()
    }

    fn is_due(&self, now: Instant) -> bool {
        self.needs_early_rekey() || self.deadline().is_some_and(|at| at <= now)
    }

    /// Returns the time of the next retransmission, rotation or key expiry.
    fn deadline(&self) -> Option<Instant> {
        let handshake = match &self.attempt {
            Some(attempt) => Some(attempt.retry_at),
            None => self.rekey_at(),
        };
        let expiry = self
            .current
            .as_ref()
            .map(|current| current.keys.lifetime.expires_at());
        let retirement = self.retiring.iter().map(|old| old.until).min();
        [handshake, expiry, retirement].into_iter().flatten().min()
    }

    fn start_grace(&mut self, keys: KeyPair, now: Instant) {
        self.retiring.push(Retiring {
            opened: keys.receive.opened(),
            until: keys.lifetime.expires_at().min(now + GRACE_PERIOD),
            keys,
        });
    }

    /// Returns when the current keys are due for rotation because of their age.
    fn rekey_at(&self) -> Option<Instant> {
        let current = self.current.as_ref()?;
        if !self.wanted {
            return None;
        }

        // The responder waits longer, so that both sides do not start a handshake at once.
        let rekey_at = current.keys.lifetime.rekey_at();
        Some(match current.role {
            Role::Initiator => rekey_at,
            Role::Responder => rekey_at + REKEY_DELAY,
        })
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
    use crate::packet::wire::{BodyHeader, BodyKind};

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
                    KeyEvent::Receive(key) => {
                        self.receive.insert(key.index(), key);
                    }
                    KeyEvent::Send(_, key) => self.send = Some(key),
                    KeyEvent::Expire(_) => self.send = None,
                    KeyEvent::Retire(index) => {
                        self.receive.remove(&index);
                    }
                }
            }
        }

        fn seal(&self) -> Option<Vec<u8>> {
            let key = self.send.as_ref()?;
            let header = BodyHeader::new(BodyKind::Packed, 1);
            Some(key.seal_to_vec(key.reserve(1)?, &header, &[5; 12]))
        }

        fn open(&mut self, packet: &mut [u8], now: Instant) -> bool {
            let index = u32::from_be_bytes(packet[4..8].try_into().unwrap());
            let Some(key) = self.receive.get(&index) else {
                return false;
            };
            let opened = key.open(packet).is_ok();
            if opened {
                key.mark_carried_frames();
            }
            if opened && key.mark_used() {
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

        /// Returns a pair that has just negotiated keys, and has exchanged frames with them.
        fn established() -> Self {
            let mut pair = Self::new(0, 4);
            pair.want(0);
            pair.want(1);
            pair.step();
            pair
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
    fn idle_keys_are_rotated_rarely() {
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
        pair.now += Duration::from_secs(1500);
        let key = pair.nodes[0].send.clone().unwrap();
        key.reserve_probe();
        assert_eq!(exchange(&mut pair), 1);
        key.reserve(1);
        assert_eq!(exchange(&mut pair), 2);

        pair.now += Duration::from_secs(3550);
        assert_eq!(exchange(&mut pair), 3);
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
    fn keys_outlast_a_short_stall_of_the_mesh() {
        let mut pair = Pair::established();
        pair.loss = 100;
        (0..1700).for_each(|_| pair.step());

        pair.loss = 0;
        (0..600).for_each(|_| pair.step());
        assert_eq!(pair.lost_packets, 0);
        assert!(pair.connected());
    }

    #[test]
    fn keys_expire_without_the_mesh_and_return_with_it() {
        let mut pair = Pair::established();
        pair.loss = 100;
        (0..1801).for_each(|_| pair.step());
        for node in &pair.nodes {
            assert!(node.send.is_none() && node.receive.is_empty());
        }

        pair.loss = 0;
        (0..100).for_each(|_| pair.step());
        assert!(pair.connected());
    }

    /// Returns for how many seconds node 0 accepts frames that node 1 seals with `key`. Node 1
    /// ignores all deadlines, and node 0 sends nothing.
    fn seconds_accepted(pair: &mut Pair, key: &SendKey) -> u32 {
        for seconds in 0..10_000 {
            let header = BodyHeader::new(BodyKind::Packed, 1);
            let mut packet = key.seal_to_vec(key.reserve(1).unwrap(), &header, &[5; 12]);
            if !pair.nodes[0].open(&mut packet, pair.now) {
                return seconds;
            }

            pair.nodes[0].keys.handle_timeout(pair.now);
            pair.now += Duration::from_secs(1);
            pair.nodes[0].drain_events();
        }
        panic!("the key does not expire");
    }

    #[test]
    fn a_replaced_key_expires_although_it_is_in_use() {
        let mut pair = Pair::established();
        let old = pair.nodes[1].send.clone().unwrap();
        let other = pair.nodes[1].id;
        pair.nodes[0].keys.renew(other, pair.now);
        pair.step();
        assert_eq!(pair.nodes[0].keys.counts(other).established, 2);

        assert!((170..=181).contains(&seconds_accepted(&mut pair, &old)));
    }

    #[test]
    fn an_idle_key_expires_soon_after_it_receives_frames() {
        let mut pair = Pair::new(0, 1);
        pair.want(0);
        for at in [0, 1, 0, 1] {
            pair.deliver(at, |_, _| false);
        }
        pair.now += Duration::from_secs(1500);

        let key = pair.nodes[1].send.clone().unwrap();
        assert_eq!(seconds_accepted(&mut pair, &key), 61);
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
