//! The decisions of the allocator, without clock, disk or network.
//!
//! Events go in by `handle_*`; [`Core::poll_action`] says what to do, in order. An action after a
//! [`Action::Persist`] must not be carried out before that entry is on the disk.

pub mod bootstrap;
pub(crate) mod joining;
pub(crate) mod takeover;
pub(crate) mod transfer;
pub(crate) mod waiting;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use ipnet::IpNet;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::clock::Reading;
use super::gc::Collector;
use super::network_pools::NetworkPools;
use super::ring::{Epoch, Life, Lineage, Part, View, count_slots};
use super::state::{Entry, Seen, State};
use super::wire::{self, Letter, Message, Need};
use super::{Answer, Config, Init, Pool};
use crate::config::TAKEOVER_AFTER;
use crate::gather::Gather;
use crate::ipam::allocator::bootstrap::{Ballots, Birth};
use crate::ipam::allocator::joining::ballots;
use crate::ipam::allocator::takeover::Attempt;
use crate::ipam::allocator::transfer::Ask;
use crate::ipam::allocator::waiting::Pending;
use crate::types::PeerId;

/// How often there is a look at what may have become due.
const TICK: Duration = Duration::from_secs(1);

/// The longest time between two such looks while nothing happens and nothing is under way.
const CALM_TICK: Duration = Duration::from_secs(10);

/// What the shell has to do for the allocator.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Write the entry to the journal.
    Persist(Entry),
    /// Command the mesh.
    Mesh(MeshCommand),
    /// A request is answered.
    Reply {
        /// The number of the request.
        request: u64,
        /// The answer.
        result: Answer,
    },
}

/// What the mesh has to do for the allocator, as long as this peer has the identity `me`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshCommand {
    /// Replace this peer's record of the ring with this name, or remove it.
    Publish {
        /// The record's key.
        key: Bytes,
        /// The record's value; `None` removes the record.
        value: Option<Bytes>,
    },
    /// Send a message; it may get lost.
    Send {
        /// The peer that gets the message.
        to: PeerId,
        /// The message.
        payload: Bytes,
    },
}

/// The allocator. It is a state machine without input and output of its own.
#[derive(Debug)]
pub struct Core {
    pub(super) config: Config,
    pub(super) state: State,
    pub(super) view: View,
    pub(super) birth: Birth,
    pub(super) reachable: BTreeSet<PeerId>,
    pub(super) unreachable_since: BTreeMap<PeerId, Instant>,
    pub(super) condemned: BTreeSet<PeerId>,
    pub(super) attempt: Option<Attempt>,
    pub(super) last_attempt: Option<Life>,
    pub(super) pending: BTreeMap<u64, Pending>,
    pub(super) asks: BTreeMap<Need, Ask>,
    pub(super) next_ask: u64,
    /// Pools of networks that Docker is about to make on this host, by their subnets, since when.
    pub(super) being_made: BTreeMap<IpNet, (Pool, Instant)>,
    pub(super) networks: NetworkPools,
    pub(super) gc: Collector,
    /// What became of the peer's former life, if the others took its space over.
    pub(super) removal: Option<String>,
    pub(super) store_error: Option<String>,
    /// The state before `weave reset`, until somebody takes what follows from that.
    pub(super) before_reset: Option<Box<State>>,
    /// When this host last reached a majority of the peers.
    majority_seen: Option<Reading>,
    vouchers: BTreeSet<PeerId>,
    /// What the host's clocks said last, and when.
    clock: (Reading, Instant),
    pub(super) rng: ChaCha8Rng,
    pub(super) now: Instant,
    pub(super) started: Instant,
    actions: VecDeque<Action>,
    pub(super) changed: BTreeSet<PeerId>,
    /// Whether a part has changed since they were written down.
    pub(super) unseen: bool,
    /// Peers whose parts are remembered, and that have not spoken since the start.
    silent: BTreeSet<PeerId>,
    pub(super) dirty: bool,
    published: Option<Part>,
    published_votes: Option<Ballots>,
    pub(super) propose_at: Option<Instant>,
    tick_at: Instant,
    /// Whether the periodic work is to be done now.
    pub(super) ticked: bool,
}

impl Core {
    /// The allocator with what it had stored.
    pub fn new(
        config: Config,
        mut state: State,
        clock: Reading,
        mut rng: ChaCha8Rng,
        now: Instant,
    ) -> Self {
        let is_of_another = state.owner != config.me;
        if is_of_another {
            // A machine was cloned: what was owned stays the former peer's, and containers' addresses are asked for.
            let other = State::new(config.me, state.range, state.incarnation + 1);
            state = other.with_uses_of(&state);
        }
        let is_unused = state.leaves || state.active() == 0;
        let has_other_range = state.range != config.range.trunc() && is_unused;
        if has_other_range {
            state = State::new(config.me, config.range, state.incarnation + 1);
        }
        let unborn = state.born.is_none();
        let majority_seen = state.contact.or(unborn.then_some(clock));
        let votes = ballots(&config, &state);
        let mut view = View::default();
        for (life, seen) in state.seen.iter() {
            if let Some(part) = seen.part() {
                view.merge(life.peer, part);
            }
        }
        let mut core = Self {
            birth: Birth::new(config.me, votes),
            changed: view.latest().map(|(peer, _)| peer).gather(),
            silent: view.latest().map(|(peer, _)| peer).gather(),
            view,
            unseen: false,
            reachable: BTreeSet::new(),
            unreachable_since: BTreeMap::new(),
            condemned: BTreeSet::new(),
            attempt: None,
            last_attempt: None,
            pending: BTreeMap::new(),
            asks: BTreeMap::new(),
            // What was meant for the process before this one does not answer this one's questions.
            next_ask: rng.random::<u32>().into(),
            being_made: BTreeMap::new(),
            networks: NetworkPools::default(),
            gc: Collector::new(&state),
            removal: None,
            store_error: None,
            before_reset: None,
            majority_seen,
            vouchers: BTreeSet::new(),
            clock: (clock, now),
            rng,
            now,
            started: now,
            actions: VecDeque::new(),
            dirty: true,
            published: None,
            published_votes: None,
            propose_at: None,
            tick_at: now + TICK,
            ticked: false,
            config,
            state,
        };
        if is_of_another || has_other_range {
            let state = Box::new(core.state.clone());
            core.persist(Entry::Anew(state));
        }
        core.persist(Entry::Started);
        if core.state.removed.contains(&core.life()) {
            core.begin_anew(0);
        }
        core
    }

    /// The durable state.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Takes the time of the host's clocks. Without it, time passes as `now` does, which stands still while the host
    /// sleeps.
    pub fn handle_clock(&mut self, clock: Reading, now: Instant) {
        self.clock = (clock, now);
    }

    /// The allocator at this time, to ask something of it. Answers that may have to wait are an [`Action::Reply`] with the
    /// request's number.
    pub fn at(&mut self, now: Instant) -> &mut Self {
        self.now = now;
        // Others are told soon of what this changes.
        self.tick_at = self.tick_at.min(now + TICK);
        self
    }

    /// Handles a record of a peer that is new, has changed or is gone. What a peer owns stays its own until it is taken over,
    /// also when the mesh has dropped what it knew of the peer.
    pub fn handle_record(&mut self, owner: PeerId, key: &[u8], value: Option<&[u8]>, now: Instant) {
        self.now = now;
        if key == wire::BIRTH_KEY {
            if owner != self.config.me {
                self.birth.observe(owner, value.and_then(wire::decode));
                self.dirty = true;
            }
            return;
        }
        let part = value.filter(|_| key == wire::PART_KEY);
        let part = part.and_then(wire::decode::<Part>).filter(Part::is_sound);
        let Some(part) = part else {
            return;
        };
        self.silent.remove(&owner);
        let life = part.life(owner);
        if life == self.life() || !self.counts(&life, &part) {
            return;
        }
        if self.view.get(&life).is_none()
            && let Some(since) = self.unreachable_since.get_mut(&owner)
        {
            // Silence counts from when the peer was a member: it may have become one just now.
            *since = now;
        }
        if self.view.merge(owner, part) {
            self.unseen = true;
            self.changed.insert(owner);
            self.dirty = true;
        }
    }

    /// Notes that a peer can be reached.
    pub fn handle_reachable(&mut self, peer: PeerId, now: Instant) {
        self.now = now;
        self.reachable.insert(peer);
        self.unreachable_since.remove(&peer);
        self.condemned.remove(&peer);
        self.dirty = true;
    }

    /// Notes that a peer cannot be reached any more.
    pub fn handle_unreachable(&mut self, peer: PeerId, now: Instant) {
        self.now = now;
        self.reachable.remove(&peer);
        self.vouchers.remove(&peer);
        self.unreachable_since.entry(peer).or_insert(now);
        self.dirty = true;
    }

    /// Takes a message of another peer.
    pub fn handle_message(&mut self, from: PeerId, payload: &[u8], now: Instant) {
        self.now = now;
        let Some((incarnation, message)) = wire::decode::<Letter>(payload) else {
            return;
        };
        if self.store_error.is_some() {
            return;
        }
        self.dirty = true;
        let life = Life {
            peer: from,
            incarnation,
        };
        match message {
            Message::Ask(question) => self.handle_ask(life, &question),
            Message::Refusal { id, reason } => self.handle_refusal(from, id, reason),
            Message::AmIAlive => self.handle_am_i_alive(life),
            Message::Alive(asked) if asked == self.life() => {
                self.vouchers.insert(from);
            }
            Message::Alive(_) => {}
            Message::Agreed(consent) => self.handle_agreed(life, &consent),
        }
    }

    /// Does what is due; to be called at the time that [`Core::poll_timeout`] returns.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.dirty = true;
        if now >= self.tick_at {
            self.tick_at = now + TICK;
            self.ticked = true;
            // What may have waited for something else than updates of that peer.
            let receivers = self.state.gifts.iter().map(|gift| gift.to.peer);
            let open = self.view.latest().filter(|(peer, part)| {
                *peer == self.config.me || !part.held.is_empty() || !part.gifts.is_empty()
            });
            self.changed
                .extend(receivers.chain(open.map(|(peer, _)| peer)));
        }
    }

    /// When [`Core::handle_timeout`] is due, and the reason.
    pub fn poll_timeout(&self) -> (Instant, &'static str) {
        let ask = self
            .next_ask_timeout()
            .map(|at| (at, "ask again for space"));
        let pending = self.pending.values().map(|pending| pending.deadline).min();
        let pending = pending.map(|at| (at, "give up waiting for space"));
        let propose = self.propose_at.map(|at| (at, "propose the ring's birth"));
        let others = [ask, pending, propose].into_iter().flatten();
        others.fold((self.tick_at, "look around"), Ord::min)
    }

    /// The next thing to do.
    pub fn poll_action(&mut self) -> Option<Action> {
        if self.dirty && self.store_error.is_none() {
            self.settle();
        }
        self.actions.pop_front()
    }

    /// Why the disk takes no entries, if it takes none.
    pub fn store_error(&self) -> Option<&str> {
        self.store_error.as_deref()
    }

    /// Takes the state before `weave reset`, if the actions that were taken just now are those of one.
    pub fn take_before_reset(&mut self) -> Option<Box<State>> {
        self.before_reset.take()
    }

    /// Owns again what was owned before `weave reset`, because the disk did not take that: containers run on. Nobody was told
    /// of anything since; what other peers have said since is looked at again.
    pub fn undo_reset(&mut self, before: State) {
        self.state = before.with_uses_of(&self.state);
        self.follow_all();
        self.unseen = true;
        self.dirty = true;
    }

    /// Notes that the disk takes no entries. What has changed since is known to nobody else, nor is anything told or
    /// granted until [`Core::store_recovered`].
    pub fn store_failed(&mut self, error: String) {
        self.actions.clear();
        self.pending.clear();
        self.asks.clear();
        self.attempt = None;
        self.propose_at = None;
        self.published = None;
        self.published_votes = None;
        self.store_error = Some(error);
    }

    /// Notes that the whole state is on the disk. All is told again, as newer than what was told before.
    pub fn store_recovered(&mut self) {
        self.store_error = None;
        self.persist(Entry::Started);
    }

    /// The current life of this peer.
    pub fn life(&self) -> Life {
        Life {
            peer: self.config.me,
            incarnation: self.state.incarnation,
        }
    }

    pub(super) fn lineage(&self) -> Option<Lineage> {
        self.state.born.as_ref().map(|born| born.lineage)
    }

    /// The ring that this peer takes part in, and its epoch.
    pub(super) fn ring(&self) -> Option<(Lineage, Epoch)> {
        Some((self.lineage()?, self.state.epoch()))
    }

    /// Whether what a life says of its part is to be followed.
    fn counts(&self, life: &Life, part: &Part) -> bool {
        let is_removed = self.state.removed.contains(life);
        if self.lineage() != Some(part.lineage) {
            return !is_removed;
        }
        match part.epoch.cmp(&self.state.epoch()) {
            Ordering::Greater => true,
            Ordering::Equal => !is_removed,
            // It will enter this epoch. What it had when the epoch began is known, unless it is a founder that was never
            // heard; what it has got since then others may own.
            Ordering::Less => {
                let is_new = self.view.get(life).is_none() && !self.state.doubted.contains(life);
                is_new && !is_removed && part.epoch == Epoch::default()
            }
        }
    }

    pub(super) fn persist(&mut self, entry: Entry) {
        let revision = self.state.revision;
        self.state.apply(&entry);
        self.gc.observe(&entry);
        // The others are to be told, and something may be possible now that was not before.
        self.dirty |= self.state.revision != revision;
        self.actions.push_back(Action::Persist(entry));
    }

    pub(super) fn reply(&mut self, request: u64, result: Answer) {
        self.actions.push_back(Action::Reply { request, result });
    }

    pub(super) fn send(&mut self, to: PeerId, message: &Message) {
        let payload = wire::encode(&(self.state.incarnation, message));
        self.command(MeshCommand::Send { to, payload });
    }

    fn command(&mut self, command: MeshCommand) {
        self.actions.push_back(Action::Mesh(command));
    }

    /// The other members of the same ring, by their latest parts.
    pub(super) fn members(&self) -> impl Iterator<Item = (PeerId, &Part)> {
        let lineage = self.lineage();
        let me = self.config.me;
        self.view
            .latest()
            .filter(move |(peer, part)| *peer != me && Some(part.lineage) == lineage)
    }

    /// All spaces that somebody has opened.
    pub(super) fn universes(&self) -> BTreeSet<IpNet> {
        let theirs = self.view.iter().flat_map(|(_, part)| part.spaces.keys());
        theirs.chain(self.state.spaces.keys()).copied().gather()
    }

    /// Whether this peer has not reached a majority of the ring's members for so long that they may have taken its
    /// space over. Then it may hand out nothing new.
    pub(super) fn is_fenced(&self) -> bool {
        let Some(after) = self.config.takeover_after else {
            return false;
        };
        // Whoever has met nobody cannot have been taken for dead.
        if !self.state.has_met_others() || !self.can_be_outvoted() {
            return false;
        }
        self.since_majority()
            .is_none_or(|passed| passed >= fence(after))
    }

    /// The time since a majority was reached; `None` when nobody can know.
    pub(super) fn since_majority(&self) -> Option<Duration> {
        self.clock().since(&self.majority_seen?)
    }

    /// Whether the others together can be a majority. They cannot take the space of a peer over that has half
    /// of the slots, however long it is away.
    fn can_be_outvoted(&self) -> bool {
        let born = self.state.born.as_ref();
        born.is_none_or(|born| born.slots.len() * 2 < usize::from(born.total))
    }

    /// Whether this peer and those for which it holds have most of the slots: they are the votes,
    /// because all peers know how many there are, and each has one owner.
    pub(super) fn is_majority(&self, counts: impl Fn(PeerId) -> bool) -> bool {
        let Some(born) = &self.state.born else {
            return false;
        };
        // Who is there may have begun another life since it was heard last.
        let known = |peer| !(self.reachable.contains(&peer) && self.silent.contains(&peer));
        let members = self.members().filter(|(p, _)| counts(*p) && known(*p));
        let slots = members.map(|(_, part)| &part.slots);
        count_slots(born.total, slots.chain([&born.slots])) * 2 > usize::from(born.total)
    }

    fn clock(&self) -> Reading {
        let (read, at) = self.clock;
        read.later(self.now.saturating_duration_since(at))
    }

    /// Follows up on everything that came in, until nothing changes any more.
    fn settle(&mut self) {
        for _ in 0..4 {
            self.dirty = false;
            self.settle_birth();
            self.see_majority();
            let changed = std::mem::take(&mut self.changed);
            for peer in changed {
                self.follow_part(peer);
            }
            if self.ticked {
                self.note_members();
            }
            self.settle_removals();
            self.settle_pending();
            if !self.dirty {
                break;
            }
        }
        self.publish();
        self.tick_at = if std::mem::take(&mut self.ticked) && self.is_calm() {
            self.now + self.often().clamp(TICK, CALM_TICK)
        } else {
            // What has just happened may have to be followed up soon.
            self.tick_at.min(self.now + TICK)
        };
    }

    /// Whether nothing is under way that goes on by itself.
    fn is_calm(&self) -> bool {
        let born = self.state.born.as_ref().map(|born| born.settled);
        let is_born = born.unwrap_or(matches!(self.config.init, Init::Observer));
        let waits = !self.pending.is_empty() || !self.asks.is_empty() || self.unseen;
        let gives = !self.state.gifts.is_empty();
        let misses = !self.unreachable_since.is_empty() || !self.condemned.is_empty();
        let takes_over = self.attempt.is_some() || self.is_frozen() || self.is_fenced();
        let mut parts = self.view.latest().map(|(_, part)| part);
        is_born
            && !(waits || gives || misses || takes_over)
            && parts.all(|part| part.held.is_empty() && part.gifts.is_empty())
    }

    fn see_majority(&mut self) {
        if !self.state.has_met_others() {
            self.note_members();
        }
        // Counting looks at every member, and the time since the last majority is needed to a second only.
        let is_recent = self.since_majority().is_some_and(|passed| passed < TICK);
        if is_recent || !self.is_majority(|peer| self.reachable.contains(&peer)) {
            return;
        }
        if !self.is_fenced() {
            return self.note_contact();
        }
        // Reachable is not enough now: the update that the space was taken over may still be under way.
        if self.is_majority(|peer| self.vouchers.contains(&peer)) {
            self.vouchers.clear();
            return self.note_contact();
        }
        if self.ticked || self.vouchers.is_empty() {
            let members: Vec<PeerId> = self.members().map(|(peer, _)| peer).collect();
            for peer in members {
                self.send(peer, &Message::AmIAlive);
            }
        }
    }

    /// Writes down what the others' parts have become. It matters only when all who know it have
    /// stopped, so it may come a little late; but not later than this peer's own note of the same space is removed.
    pub(super) fn note_members(&mut self) {
        if self.lineage().is_none() || !std::mem::take(&mut self.unseen) {
            return;
        }
        let new = self.view.iter().filter(|(life, part)| {
            let ours = life.peer != self.config.me && Some(part.lineage) == self.lineage();
            let written = self.state.seen.get(life);
            ours && written.is_none_or(|written| written.revision < part.revision)
        });
        let updates: Vec<_> = new.map(|(life, part)| (*life, Seen::of(part))).collect();
        if !updates.is_empty() {
            self.persist(Entry::Seen(updates));
        }
    }

    /// Notes that a majority of the ring's members can be reached. Now and then this is written to disk, because the
    /// time while the daemon is stopped counts as well.
    pub(super) fn note_contact(&mut self) {
        let clock = self.clock();
        self.majority_seen = Some(clock);
        let (noted, often) = (self.state.contact, self.often());
        let is_recent = noted.is_some_and(|noted| {
            let passed = clock.since(&noted);
            // Once the time of day is right, the note is to tell it, or it says nothing after a power cut.
            passed.is_some_and(|passed| passed < often) && noted.is_right >= clock.is_right
        });
        if !is_recent {
            self.persist(Entry::Contact(clock));
        }
    }

    /// How old the last contact with the others may be that is remembered: little beside the time after which
    /// they take this peer for dead.
    fn often(&self) -> Duration {
        self.config.takeover_after.unwrap_or(TAKEOVER_AFTER) / 16
    }

    /// Has all parts looked at again, though they have not changed.
    pub(super) fn follow_all(&mut self) {
        self.changed
            .extend(self.view.latest().map(|(peer, _)| peer));
    }

    fn follow_part(&mut self, peer: PeerId) {
        if peer == self.config.me {
            return self.follow_own_past();
        }
        let Some(part) = self.view.of(peer).cloned() else {
            return;
        };
        if Some(part.lineage) != self.lineage() {
            return;
        }
        if part.epoch > self.state.epoch() {
            let is_removed = self.state.removed.contains(&part.life(peer));
            self.enter(part.epoch, is_removed.then_some(&*part.nickname));
        } else if part.epoch < self.state.epoch() {
            return;
        }
        let removed: Vec<Life> = part
            .removed
            .difference(&self.state.removed)
            .copied()
            .collect();
        if !removed.is_empty() {
            self.note_members();
        }
        for life in removed {
            self.learn_removed(life);
        }
        self.follow_gifts(peer, &part);
    }

    /// Begins a new life if the other peers know a later one of this peer: its state was lost, or replaced by an older
    /// one.
    fn follow_own_past(&mut self) {
        let last = self.view.lives(self.config.me).next_back();
        let Some((life, part)) = last else {
            return;
        };
        if life.incarnation > self.state.incarnation {
            let next_gift = part.next_gift.saturating_add(1 << 32);
            self.begin_anew(life.incarnation.max(next_gift));
        }
    }

    pub(super) fn begin_anew(&mut self, at_least: u64) {
        let incarnation = self.state.incarnation.max(at_least) + 1;
        self.attempt = None;
        self.persist(Entry::Reborn(incarnation));
    }

    fn publish(&mut self) {
        let votes = self.votes_to_publish();
        if self.published_votes.as_ref() != Some(&votes) {
            self.command(MeshCommand::Publish {
                key: Bytes::from_static(wire::BIRTH_KEY),
                value: Some(wire::encode(&votes)),
            });
            self.published_votes = Some(votes);
        }
        let due = self.ticked;
        let revision = self.published.as_ref().map(|p| (p.incarnation, p.revision));
        if !due && revision == Some((self.state.incarnation, self.state.revision)) {
            return;
        }
        let Some(mut part) = self.state.part(&self.config.nickname) else {
            return;
        };
        part.sequence = self.published.as_ref().map_or(0, |part| part.sequence);
        if self.published.as_ref() == Some(&part) {
            return;
        }
        part.sequence += 1;
        self.command(MeshCommand::Publish {
            key: Bytes::from_static(wire::PART_KEY),
            value: Some(wire::encode(&part)),
        });
        self.published = Some(part);
    }
}

/// A peer that was cut off hands out nothing after three quarters of the time after which the
/// others may take over: the rest is for clocks that run at different speeds and for the takeover.
fn fence(after: Duration) -> Duration {
    after / 4 * 3
}
