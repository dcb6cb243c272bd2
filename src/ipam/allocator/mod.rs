//! The allocator's sans-IO state machine.
//!
//! Feed events in through the `handle_*` methods and drain the resulting actions with
//! [`Allocator::poll_action`]. Actions must be performed in order: one that follows an
//! [`Action::Persist`] must wait until that entry is on disk.

pub mod bootstrap;
pub(crate) mod joining;
pub(crate) mod pending;
pub(crate) mod takeover;
pub(crate) mod transfer;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use ipnet::IpNet;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::clock::Reading;
use super::gc::Collector;
use super::ring::{Epoch, Incarnation, PeerRingState, RingId, View, count_slots};
use super::state::{Entry, State, StoredPeerState};
use super::wire::{self, Envelope, Message, RangeQuery};
use super::{Config, Init, Pool, Response};
use crate::common::types::PeerId;
use crate::config::TAKEOVER_AFTER;
use crate::ipam::allocator::bootstrap::{PaxosRecord, PaxosState};
use crate::ipam::allocator::joining::paxos_record;
use crate::ipam::allocator::pending::PendingRequest;
use crate::ipam::allocator::takeover::Attempt;
use crate::ipam::allocator::transfer::RangeSearch;

/// Interval of periodic maintenance.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum interval of periodic maintenance while the allocator is idle.
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(10);

/// An I/O operation that the shell must perform for the allocator.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Write the entry to the journal.
    Persist(Entry),
    /// Send a command to the mesh.
    Mesh(MeshCommand),
    /// Complete a request.
    Reply {
        /// The request ID.
        request: u64,
        /// The result of the request.
        result: Response,
    },
}

/// A command for the mesh. Valid only while this peer's ID is [`Config::me`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshCommand {
    /// Publish or withdraw one of this peer's ring records.
    Publish {
        /// The record's key.
        key: Bytes,
        /// The record's value; `None` removes the record.
        value: Option<Bytes>,
    },
    /// Send a message. Delivery is not guaranteed.
    Send {
        /// The recipient.
        to: PeerId,
        /// The message.
        payload: Bytes,
    },
}

/// The allocator's state machine. It performs no I/O.
#[derive(Debug)]
pub struct Allocator {
    pub(super) config: Config,
    pub(super) state: State,
    pub(super) view: View,
    pub(super) paxos: PaxosState,
    pub(super) reachable: BTreeSet<PeerId>,
    pub(super) unreachable_since: BTreeMap<PeerId, Instant>,
    pub(super) evicted: BTreeSet<PeerId>,
    pub(super) attempt: Option<Attempt>,
    pub(super) last_attempt: Option<Incarnation>,
    pub(super) pending: BTreeMap<u64, PendingRequest>,
    pub(super) searches: BTreeMap<RangeQuery, RangeSearch>,
    pub(super) next_search_id: u64,
    /// Pools of the local networks that Docker is creating, by subnet, with the time of the last
    /// request for each.
    pub(super) creating: BTreeMap<IpNet, (Pool, Instant)>,
    /// The pools requested so far for the most recent swarm network.
    pub(super) requested_pools: BTreeSet<Pool>,
    pub(super) gc: Collector,
    /// A notice for the operator if this peer's previous incarnation was evicted.
    pub(super) removal: Option<String>,
    pub(super) store_error: Option<String>,
    /// The state before `weave reset`, kept for rollback until the shell collects the reset's
    /// actions.
    pub(super) before_reset: Option<Box<State>>,
    /// When this host last reached a majority of the peers.
    majority_seen: Option<Reading>,
    /// Peers that have confirmed that this incarnation has not been evicted.
    alive_confirmations: BTreeSet<PeerId>,
    /// The latest clock reading, and when it was taken.
    clock: (Reading, Instant),
    pub(super) rng: ChaCha8Rng,
    pub(super) now: Instant,
    pub(super) started: Instant,
    actions: VecDeque<Action>,
    pub(super) changed: BTreeSet<PeerId>,
    /// Whether another peer's ring state has changed since the view was last persisted.
    pub(super) view_dirty: bool,
    /// Peers whose ring state was loaded from disk and has not been received since startup.
    silent: BTreeSet<PeerId>,
    pub(super) dirty: bool,
    published: Option<PeerRingState>,
    published_votes: Option<PaxosRecord>,
    pub(super) propose_at: Option<Instant>,
    tick_at: Instant,
    /// Whether periodic maintenance is due.
    pub(super) ticked: bool,
}

impl Allocator {
    /// Creates an allocator from its persisted state.
    pub fn new(
        config: Config,
        mut state: State,
        clock: Reading,
        mut rng: ChaCha8Rng,
        now: Instant,
    ) -> Self {
        let is_clone = state.owner != config.me;
        if is_clone {
            // The machine was cloned. The original keeps its ranges, and the clone must claim its
            // containers' addresses.
            let other = State::new(config.me, state.range, state.generation + 1);
            state = other.with_uses_of(&state);
        }
        let is_unused = state.leaves || state.active() == 0;
        let has_other_range = state.range != config.range.trunc() && is_unused;
        if has_other_range {
            state = State::new(config.me, config.range, state.generation + 1);
        }
        let has_no_ring = state.ring_info.is_none();
        let majority_seen = state.contact.or(has_no_ring.then_some(clock));
        let votes = paxos_record(&config, &state);
        let mut view = View::default();
        for (incarnation, seen) in state.seen.iter() {
            if let Some(peer_state) = seen.peer_state() {
                view.merge(incarnation.peer, peer_state);
            }
        }
        let mut allocator = Self {
            paxos: PaxosState::new(config.me, votes),
            changed: view.latest().map(|(peer, _)| peer).collect(),
            silent: view.latest().map(|(peer, _)| peer).collect(),
            view,
            view_dirty: false,
            reachable: BTreeSet::new(),
            unreachable_since: BTreeMap::new(),
            evicted: BTreeSet::new(),
            attempt: None,
            last_attempt: None,
            pending: BTreeMap::new(),
            searches: BTreeMap::new(),
            // Start at a random ID, so that responses meant for the previous process are ignored.
            next_search_id: rng.random::<u32>().into(),
            creating: BTreeMap::new(),
            requested_pools: BTreeSet::new(),
            gc: Collector::new(&state),
            removal: None,
            store_error: None,
            before_reset: None,
            majority_seen,
            alive_confirmations: BTreeSet::new(),
            clock: (clock, now),
            rng,
            now,
            started: now,
            actions: VecDeque::new(),
            dirty: true,
            published: None,
            published_votes: None,
            propose_at: None,
            tick_at: now + TICK_INTERVAL,
            ticked: false,
            config,
            state,
        };
        if is_clone || has_other_range {
            let state = Box::new(allocator.state.clone());
            allocator.persist(Entry::Snapshot(state));
        }
        allocator.persist(Entry::Started);
        if allocator.state.removed.contains(&allocator.incarnation()) {
            allocator.start_incarnation(0);
        }
        allocator
    }

    /// Returns the durable state.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Updates the clock reading. Between calls, time is extrapolated from `now`, which does not
    /// advance while the host is suspended.
    pub fn handle_clock(&mut self, clock: Reading, now: Instant) {
        self.clock = (clock, now);
    }

    /// Sets the current time and returns the allocator, ready for a request.
    ///
    /// Requests that may have to wait are completed by an [`Action::Reply`] with the request's ID.
    pub fn at(&mut self, now: Instant) -> &mut Self {
        self.now = now;
        // Publish the effects of the request promptly.
        self.tick_at = self.tick_at.min(now + TICK_INTERVAL);
        self
    }

    /// Handles a new, changed or withdrawn record.
    ///
    /// A peer keeps its ranges until they are taken over, even if the mesh has dropped its records.
    pub fn handle_record(&mut self, owner: PeerId, key: &[u8], value: Option<&[u8]>, now: Instant) {
        self.now = now;
        if key == wire::PAXOS_KEY {
            if owner != self.config.me {
                self.paxos.observe(owner, value.and_then(wire::decode));
                self.dirty = true;
            }
            return;
        }
        let peer_state = value
            .filter(|_| key == wire::RING_STATE_KEY)
            .and_then(wire::decode::<PeerRingState>)
            .filter(PeerRingState::is_valid);
        let Some(peer_state) = peer_state else {
            return;
        };
        self.silent.remove(&owner);
        let incarnation = peer_state.incarnation(owner);
        if incarnation == self.incarnation() || !self.should_merge(&incarnation, &peer_state) {
            return;
        }
        if self.view.get(&incarnation).is_none()
            && let Some(since) = self.unreachable_since.get_mut(&owner)
        {
            // The peer may have only just joined, and the takeover timeout must not include the
            // time before that.
            *since = now;
        }
        if self.view.merge(owner, peer_state) {
            self.view_dirty = true;
            self.changed.insert(owner);
            self.dirty = true;
        }
    }

    /// Handles a peer becoming reachable.
    pub fn handle_reachable(&mut self, peer: PeerId, now: Instant) {
        self.now = now;
        self.reachable.insert(peer);
        self.unreachable_since.remove(&peer);
        self.evicted.remove(&peer);
        self.dirty = true;
    }

    /// Handles a peer becoming unreachable.
    pub fn handle_unreachable(&mut self, peer: PeerId, now: Instant) {
        self.now = now;
        self.reachable.remove(&peer);
        self.alive_confirmations.remove(&peer);
        self.unreachable_since.entry(peer).or_insert(now);
        self.dirty = true;
    }

    /// Handles a message from another peer.
    pub fn handle_message(&mut self, from: PeerId, payload: &[u8], now: Instant) {
        self.now = now;
        let Some((generation, message)) = wire::decode::<Envelope>(payload) else {
            return;
        };
        if self.store_error.is_some() {
            return;
        }
        self.dirty = true;
        let incarnation = Incarnation {
            peer: from,
            generation,
        };
        match message {
            Message::RangeRequest(request) => self.handle_range_request(incarnation, &request),
            Message::Refusal { id, reason } => self.handle_refusal(from, id, reason),
            Message::AmIAlive => self.handle_am_i_alive(incarnation),
            Message::Alive(confirmed) if confirmed == self.incarnation() => {
                self.alive_confirmations.insert(from);
            }
            Message::Alive(_) => {}
            Message::Agreed(consent) => self.handle_agreed(incarnation, &consent),
        }
    }

    /// Handles expired timers. Call this at the time returned by [`Allocator::poll_timeout`].
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.dirty = true;
        if now >= self.tick_at {
            self.tick_at = now + TICK_INTERVAL;
            self.ticked = true;
            // Revisit peers with unfinished transfers or claims, which can become unblocked without
            // an update from that peer.
            let receivers = self.state.transfers.iter().map(|transfer| transfer.to.peer);
            let open = self.view.latest().filter(|(peer, peer_state)| {
                *peer == self.config.me
                    || !peer_state.held.is_empty()
                    || !peer_state.transfers.is_empty()
            });
            self.changed
                .extend(receivers.chain(open.map(|(peer, _)| peer)));
        }
    }

    /// Returns when [`Allocator::handle_timeout`] is next due, and the name of that timer.
    pub fn poll_timeout(&self) -> (Instant, &'static str) {
        let deadline = self.pending.values().map(|pending| pending.deadline).min();
        [
            (self.next_search_timeout(), "range request retry"),
            (deadline, "request deadline"),
            (self.propose_at, "Paxos proposal"),
        ]
        .into_iter()
        .filter_map(|(at, timer)| Some((at?, timer)))
        .fold((self.tick_at, "maintenance"), Ord::min)
    }

    /// Returns the next action to perform.
    pub fn poll_action(&mut self) -> Option<Action> {
        if self.dirty && self.store_error.is_none() {
            self.settle();
        }
        self.actions.pop_front()
    }

    /// Returns the last write error while the journal is unwritable.
    pub fn store_error(&self) -> Option<&str> {
        self.store_error.as_deref()
    }

    /// Takes the state before `weave reset`, if the actions just polled include a reset.
    pub fn take_before_reset(&mut self) -> Option<Box<State>> {
        self.before_reset.take()
    }

    /// Rolls back a `weave reset` that could not be persisted, since the containers keep running.
    ///
    /// This is safe because nothing has been published since the reset. Updates received in the
    /// meantime are processed again.
    pub fn undo_reset(&mut self, before: State) {
        self.state = before.with_uses_of(&self.state);
        self.reprocess_all();
        self.view_dirty = true;
        self.dirty = true;
    }

    /// Handles a failed journal write.
    ///
    /// No other peer has seen the unwritten changes. Nothing is published or allocated until
    /// [`Allocator::store_recovered`] is called.
    pub fn store_failed(&mut self, error: String) {
        self.actions.clear();
        self.pending.clear();
        self.searches.clear();
        self.attempt = None;
        self.propose_at = None;
        self.published = None;
        self.published_votes = None;
        self.store_error = Some(error);
    }

    /// Resumes after the complete state has been written to disk, and republishes it with a higher
    /// revision.
    pub fn store_recovered(&mut self) {
        self.store_error = None;
        self.persist(Entry::Started);
    }

    /// Returns this peer's current incarnation.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation {
            peer: self.config.me,
            generation: self.state.generation,
        }
    }

    pub(super) fn ring_id(&self) -> Option<RingId> {
        self.state
            .ring_info
            .as_ref()
            .map(|ring_info| ring_info.ring_id)
    }

    /// Returns the ID and epoch of this peer's ring.
    pub(super) fn ring(&self) -> Option<(RingId, Epoch)> {
        Some((self.ring_id()?, self.state.epoch()))
    }

    /// Returns whether a received ring state should be merged into the view.
    fn should_merge(&self, incarnation: &Incarnation, peer_state: &PeerRingState) -> bool {
        let is_removed = self.state.removed.contains(incarnation);
        if self.ring_id() != Some(peer_state.ring_id) {
            return !is_removed;
        }
        match peer_state.epoch.cmp(&self.state.epoch()) {
            Ordering::Greater => true,
            Ordering::Equal => !is_removed,
            // The peer has yet to enter this epoch, and others may own whatever it has acquired
            // since the epoch began. Its earlier ranges are already known, unless it is a founder
            // whose state was never received.
            Ordering::Less => {
                let is_new = self.view.get(incarnation).is_none()
                    && !self.state.unconfirmed_removals.contains(incarnation);
                is_new && !is_removed && peer_state.epoch == Epoch::default()
            }
        }
    }

    pub(super) fn persist(&mut self, entry: Entry) {
        let revision = self.state.revision;
        self.state.apply(&entry);
        self.gc.observe(&entry);
        // A new revision must be published, and may unblock pending work.
        self.dirty |= self.state.revision != revision;
        self.actions.push_back(Action::Persist(entry));
    }

    pub(super) fn reply(&mut self, request: u64, result: Response) {
        self.actions.push_back(Action::Reply { request, result });
    }

    pub(super) fn send(&mut self, to: PeerId, message: &Message) {
        let payload = wire::encode(&(self.state.generation, message));
        self.command(MeshCommand::Send { to, payload });
    }

    fn command(&mut self, command: MeshCommand) {
        self.actions.push_back(Action::Mesh(command));
    }

    /// Iterates over the other members of this ring and their latest ring states.
    pub(super) fn members(&self) -> impl Iterator<Item = (PeerId, &PeerRingState)> {
        let ring_id = self.ring_id();
        let me = self.config.me;
        self.view
            .latest()
            .filter(move |(peer, peer_state)| *peer != me && Some(peer_state.ring_id) == ring_id)
    }

    /// Returns the ring subnets that any peer has opened.
    pub(super) fn ring_subnets(&self) -> BTreeSet<IpNet> {
        let theirs = self
            .view
            .iter()
            .flat_map(|(_, peer_state)| peer_state.owned_ranges.keys());
        theirs
            .chain(self.state.owned_ranges.keys())
            .copied()
            .collect()
    }

    /// Returns whether this peer is fenced and must not allocate.
    ///
    /// A peer is fenced when it has been without a majority for so long that its ranges may have
    /// been taken over.
    pub(super) fn is_fenced(&self) -> bool {
        let Some(after) = self.config.takeover_after else {
            return false;
        };
        // A peer that has never met another cannot have been evicted.
        if !self.state.has_met_others() || !self.can_be_outvoted() {
            return false;
        }
        self.since_majority()
            .is_none_or(|passed| passed >= fence(after))
    }

    /// Returns the time since a majority was last reachable, or `None` if it cannot be determined.
    pub(super) fn since_majority(&self) -> Option<Duration> {
        self.clock().since(&self.majority_seen?)
    }

    /// Returns whether the other peers can form a majority. A peer with at least half of the slots
    /// is never evicted automatically.
    fn can_be_outvoted(&self) -> bool {
        let ring_info = self.state.ring_info.as_ref();
        ring_info.is_none_or(|ring_info| ring_info.slots.len() * 2 < usize::from(ring_info.total))
    }

    /// Returns whether this peer and the members that match `includes` own a majority of the slots.
    ///
    /// Slots serve as votes because all peers know their total, and each has exactly one owner.
    pub(super) fn is_majority(&self, includes: impl Fn(PeerId) -> bool) -> bool {
        let Some(ring_info) = &self.state.ring_info else {
            return false;
        };
        // A reachable peer may have started a new incarnation since its state was persisted.
        let known = |peer| !(self.reachable.contains(&peer) && self.silent.contains(&peer));
        let slots = self
            .members()
            .filter(|(peer, _)| includes(*peer) && known(*peer))
            .map(|(_, peer_state)| &peer_state.slots);
        count_slots(ring_info.total, slots.chain([&ring_info.slots])) * 2
            > usize::from(ring_info.total)
    }

    fn clock(&self) -> Reading {
        let (read, at) = self.clock;
        read.later(self.now.saturating_duration_since(at))
    }

    /// Processes all input, repeating for a bounded number of rounds until the state is stable.
    fn settle(&mut self) {
        for _ in 0..4 {
            self.dirty = false;
            self.advance_bootstrap();
            self.check_majority();
            let changed = std::mem::take(&mut self.changed);
            for peer in changed {
                self.process_peer_state(peer);
            }
            if self.ticked {
                self.persist_members();
            }
            self.advance_takeovers();
            self.process_pending();
            if !self.dirty {
                break;
            }
        }
        self.publish();
        self.tick_at = if std::mem::take(&mut self.ticked) && self.is_idle() {
            self.now
                + self
                    .contact_interval()
                    .clamp(TICK_INTERVAL, IDLE_TICK_INTERVAL)
        } else {
            // Recent activity may need a prompt follow-up.
            self.tick_at.min(self.now + TICK_INTERVAL)
        };
    }

    /// Returns whether no timer-driven work is in progress.
    fn is_idle(&self) -> bool {
        let ring_info = self
            .state
            .ring_info
            .as_ref()
            .map(|ring_info| ring_info.settled);
        let is_bootstrapped = ring_info.unwrap_or(matches!(self.config.init, Init::Observer));
        let waits = !self.pending.is_empty() || !self.searches.is_empty() || self.view_dirty;
        let gives = !self.state.transfers.is_empty();
        let misses = !self.unreachable_since.is_empty() || !self.evicted.is_empty();
        let takes_over = self.attempt.is_some() || self.is_frozen() || self.is_fenced();
        let mut peer_states = self.view.latest().map(|(_, peer_state)| peer_state);
        is_bootstrapped
            && !(waits || gives || misses || takes_over)
            && peer_states
                .all(|peer_state| peer_state.held.is_empty() && peer_state.transfers.is_empty())
    }

    fn check_majority(&mut self) {
        if !self.state.has_met_others() {
            self.persist_members();
        }
        // Counting visits every member, and a resolution of one second is sufficient.
        let is_recent = self
            .since_majority()
            .is_some_and(|passed| passed < TICK_INTERVAL);
        if is_recent || !self.is_majority(|peer| self.reachable.contains(&peer)) {
            return;
        }
        if !self.is_fenced() {
            return self.record_contact();
        }
        // Reachability is not enough to lift the fence: the update that announces this peer's
        // eviction may still be in flight.
        if self.is_majority(|peer| self.alive_confirmations.contains(&peer)) {
            self.alive_confirmations.clear();
            return self.record_contact();
        }
        if self.ticked || self.alive_confirmations.is_empty() {
            let members: Vec<PeerId> = self.members().map(|(peer, _)| peer).collect();
            for peer in members {
                self.send(peer, &Message::AmIAlive);
            }
        }
    }

    /// Persists the ring states of the other members.
    ///
    /// The copy is only needed if every peer that knows a state restarts, so it may lag slightly.
    /// It must be written before this peer drops its own record of the same ranges.
    pub(super) fn persist_members(&mut self) {
        if self.ring_id().is_none() || !std::mem::take(&mut self.view_dirty) {
            return;
        }
        let new = self.view.iter().filter(|(incarnation, peer_state)| {
            let ours =
                incarnation.peer != self.config.me && Some(peer_state.ring_id) == self.ring_id();
            let written = self.state.seen.get(incarnation);
            ours && written.is_none_or(|written| written.revision < peer_state.revision)
        });
        let updates: Vec<_> = new
            .map(|(incarnation, peer_state)| (*incarnation, StoredPeerState::of(peer_state)))
            .collect();
        if !updates.is_empty() {
            self.persist(Entry::StoredPeerState(updates));
        }
    }

    /// Records that a majority is reachable. The time is persisted periodically, because the
    /// daemon's downtime also counts towards fencing.
    pub(super) fn record_contact(&mut self) {
        let clock = self.clock();
        self.majority_seen = Some(clock);
        let (noted, contact_interval) = (self.state.contact, self.contact_interval());
        let is_recent = noted.is_some_and(|noted| {
            let passed = clock.since(&noted);
            // Replace an untrusted reading as soon as the clock is trusted, since it would be
            // useless after a power failure.
            passed.is_some_and(|passed| passed < contact_interval)
                && noted.is_trusted >= clock.is_trusted
        });
        if !is_recent {
            self.persist(Entry::Contact(clock));
        }
    }

    /// Returns the maximum age of the persisted contact time, a small fraction of the takeover
    /// timeout.
    fn contact_interval(&self) -> Duration {
        self.config.takeover_after.unwrap_or(TAKEOVER_AFTER) / 16
    }

    /// Marks the ring states of all peers for reprocessing.
    pub(super) fn reprocess_all(&mut self) {
        self.changed
            .extend(self.view.latest().map(|(peer, _)| peer));
    }

    fn process_peer_state(&mut self, peer: PeerId) {
        if peer == self.config.me {
            return self.check_own_history();
        }
        let Some(peer_state) = self.view.of(peer).cloned() else {
            return;
        };
        if Some(peer_state.ring_id) != self.ring_id() {
            return;
        }
        if peer_state.epoch > self.state.epoch() {
            let is_removed = self.state.removed.contains(&peer_state.incarnation(peer));
            self.enter(
                peer_state.epoch,
                is_removed.then_some(&*peer_state.nickname),
            );
        } else if peer_state.epoch < self.state.epoch() {
            return;
        }
        let removed: Vec<Incarnation> = peer_state
            .removed
            .difference(&self.state.removed)
            .copied()
            .collect();
        if !removed.is_empty() {
            self.persist_members();
        }
        for incarnation in removed {
            self.learn_removed(incarnation);
        }
        self.process_transfers(peer, &peer_state);
    }

    /// Starts a new incarnation if other peers know a later one of this peer, which means that its
    /// state was lost or restored from an older copy.
    fn check_own_history(&mut self) {
        let last = self.view.incarnations(self.config.me).next_back();
        let Some((incarnation, peer_state)) = last else {
            return;
        };
        if incarnation.generation > self.state.generation {
            let next_transfer = peer_state.next_transfer.saturating_add(1 << 32);
            self.start_incarnation(incarnation.generation.max(next_transfer));
        }
    }

    pub(super) fn start_incarnation(&mut self, at_least: u64) {
        let generation = self.state.generation.max(at_least) + 1;
        self.attempt = None;
        self.persist(Entry::NewIncarnation(generation));
    }

    fn publish(&mut self) {
        let votes = self.votes_to_publish();
        if self.published_votes.as_ref() != Some(&votes) {
            self.command(MeshCommand::Publish {
                key: Bytes::from_static(wire::PAXOS_KEY),
                value: Some(wire::encode(&votes)),
            });
            self.published_votes = Some(votes);
        }
        let due = self.ticked;
        let revision = self.published.as_ref().map(|p| (p.generation, p.revision));
        if !due && revision == Some((self.state.generation, self.state.revision)) {
            return;
        }
        let Some(mut peer_state) = self.state.to_peer_state(&self.config.nickname) else {
            return;
        };
        peer_state.sequence = self
            .published
            .as_ref()
            .map_or(0, |peer_state| peer_state.sequence);
        if self.published.as_ref() == Some(&peer_state) {
            return;
        }
        peer_state.sequence += 1;
        self.command(MeshCommand::Publish {
            key: Bytes::from_static(wire::RING_STATE_KEY),
            value: Some(wire::encode(&peer_state)),
        });
        self.published = Some(peer_state);
    }
}

/// Returns how long a peer may allocate without a majority: three quarters of the takeover timeout.
/// The remainder allows for clock drift and for the takeover itself.
fn fence(after: Duration) -> Duration {
    after / 4 * 3
}
