//! How updates travel between neighbours.
//!
//! An owner tells its updates to all its neighbours itself. Who is not among them gets them from the
//! neighbour through which they came first: whoever gets the same updates twice tells the later
//! sender to stop pushing them. Senders that do not push announce, a little later, how far they
//! know; so updates whose way was cut find another. That a connection began or is over is announced sooner: it
//! may be the way itself that was cut.
//!
//! How long others are waited for grows with the time that neighbours take to answer. On a busy machine all
//! updates are late; asking several neighbours for the same would make it busier.
//!
//! Owners sign their records, so it does not matter who passes them on. That a peer is gone for good is
//! said by others: nobody believes it of a peer that can be reached, and that peer is told of it.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::RngExt;

use super::message::{Delta, Digest, Message, Position};
use super::records::{LinkInfo, PeerInfo};
use super::replica::Applied;
use crate::mesh::core::{ConnId, Core};
use crate::mesh::dial::dialer::Hint;
use crate::mesh::{Key, Kind, MeshEvent};
use crate::types::PeerId;

/// How long announcements are collected. They cost more than the updates themselves, so one is to be about several. The
/// time is chosen anew each time: of two neighbours that have the same to announce, the later one then hears it first.
const ANNOUNCE_WAIT: Range<Duration> = Duration::from_millis(500)..Duration::from_secs(2);

/// How long announcements are collected once one of them says that a connection began or is over: long enough for what is
/// pushed to come first.
const URGENT_WAIT: Duration = Duration::from_millis(100);

/// The least time after a round of passing on what others said, for each owner whose updates it had, and the longest
/// that this can be. When a large mesh forms, each host says several things in a short time: together they cost
/// as much as one of them.
const PASS_ON_WAIT_PER_OWNER: Duration = Duration::from_millis(1);
const MAX_PASS_ON_WAIT: Duration = Duration::from_millis(250);

/// How long the answer to a question is waited for before somebody else is asked.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

impl Core {
    /// Begins the exchange of updates on a session that this side dialled.
    pub(crate) fn open(&mut self, conn: ConnId) {
        let Some(link) = self.links.get(&conn) else {
            return;
        };
        let digest = match link.was_reachable {
            true => self
                .replica
                .digest_of([self.config.id, link.session.peer], true),
            false => self.replica.digest(),
        };
        self.send_digest(conn, digest);
    }

    /// Sends a digest, unless it is about nobody.
    pub(crate) fn send_digest(&mut self, conn: ConnId, digest: Digest) {
        if digest.covers.is_some() || !digest.positions.is_empty() {
            self.send_on(conn, Message::Digest(digest));
        }
    }

    /// Tells a neighbour how far the updates go. It did not read as fast as there were updates, so
    /// that some were left out; now it has read what was sent, and can ask for the rest.
    pub fn handle_caught_up(&mut self, conn: ConnId) {
        self.send_digest(conn, self.replica.digest());
    }

    pub(crate) fn handle_digest(&mut self, conn: ConnId, digest: Digest, now: Instant) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        let peer = link.session.peer;
        let first = !std::mem::replace(&mut link.synced, true);
        let answers = first && link.dialled.is_none();
        let covers_all = digest.covers.is_some();
        let compares_all = !covers_all && !link.was_reachable;
        if !link.lazy.is_empty() {
            self.announce_soon(now);
        }
        let mut asks = Vec::new();
        for (owner, theirs) in &digest.positions {
            if self.compare(conn, *owner, *theirs, &digest, now) {
                asks.push(*owner);
            }
        }
        for owner in self.replica.missing_in(&digest) {
            if let Some(link) = self.links.get_mut(&conn) {
                link.views.entry(owner).or_default().eager = owner != self.config.id;
            }
            self.push(conn, owner, Position::default());
        }
        if answers && compares_all {
            self.send_digest(conn, self.replica.digest());
            return;
        }
        if answers {
            asks.push(peer);
            asks.push(self.config.id);
        }
        asks.sort();
        asks.dedup();
        self.send_digest(conn, self.replica.digest_of(asks, true));
    }

    /// Sends what the neighbour lacks. Returns whether it is to be asked.
    fn compare(
        &mut self,
        conn: ConnId,
        owner: PeerId,
        theirs: Position,
        digest: &Digest,
        now: Instant,
    ) -> bool {
        let own = self.config.id;
        let mine = self.replica.position(owner);
        let Some(link) = self.links.get_mut(&conn) else {
            return false;
        };
        let peer = link.session.peer;
        let view = link.views.entry(owner).or_default();
        // Nobody can know more of this peer than it has said: all is told again.
        let is_impossible = owner == own && theirs > mine;
        view.known = if is_impossible {
            Position::default()
        } else {
            theirs
        };
        // Who compares everything wants further updates only of those about whom it lacks some.
        let subscribes = digest.asks && (digest.covers.is_none() || theirs < mine);
        view.eager |= subscribes && owner != own;
        if owner == peer {
            self.parents.insert(owner, conn);
        }
        if theirs < mine {
            // An owner that knows less of itself has lost what it had stored, or another machine has the same key.
            if digest.asks || owner == own || owner == peer {
                self.push(conn, owner, theirs);
            } else if !view.eager {
                link.lazy.insert(owner);
                self.announce_soon(now);
            }
            return false;
        }
        if theirs == mine {
            return false;
        }
        if owner == own {
            self.outdo(theirs, now);
            // Another machine may have said it, which has the same key.
            return !theirs.is_forgotten();
        }
        if theirs.is_forgotten() && !self.replica.contains(owner) || theirs.is_far_ahead_of(mine) {
            return false;
        }
        if theirs.is_forgotten() && self.reaches(owner, now) {
            self.contradict(owner, theirs, conn, now);
            return false;
        }
        if let Some((position, asked, at)) = self.asked.get(&owner)
            && *position >= theirs
            && let Some(link) = self.links.get(asked)
            && now < *at + ANSWER_WAIT + 2 * link.rtt.unwrap_or_default()
        {
            return false;
        }
        self.asked.insert(owner, (theirs, conn, now));
        true
    }

    /// Tells a peer that somebody believes it to be gone for good, although it can be reached. The peer then begins a
    /// new epoch. It is told at most once a second.
    fn contradict(&mut self, owner: PeerId, theirs: Position, from: ConnId, now: Instant) {
        let told = self.asked.get(&owner).map(|(_, _, at)| *at);
        let next = self.way(owner).map(|(next, _)| next);
        if let Some(next) = next.filter(|next| *next != from)
            && told.is_none_or(|at| now >= at + ANSWER_WAIT)
        {
            self.asked.insert(owner, (theirs, next, now));
            let digest = Digest {
                asks: false,
                covers: None,
                positions: vec![(owner, theirs)],
            };
            self.send_on(next, Message::Digest(digest));
        }
    }

    fn push(&mut self, conn: ConnId, owner: PeerId, theirs: Position) {
        let delta = self.replica.delta(owner, theirs);
        let mine = self.replica.position(owner);
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        let view = link.views.entry(owner).or_default();
        view.known = mine;
        if let Some(delta) = delta {
            self.send_on(conn, Message::Delta(delta));
        }
    }

    pub(crate) fn handle_delta(&mut self, conn: ConnId, delta: Delta, now: Instant) {
        let link = self.links.get(&conn);
        let from_owner = link.is_some_and(|link| link.session.peer == delta.owner);
        if self.lets_in(&delta, from_owner, now) {
            self.take_delta(conn, delta, now);
        }
    }

    fn take_delta(&mut self, conn: ConnId, delta: Delta, now: Instant) {
        let owner = delta.owner;
        let theirs = Position {
            epoch: delta.epoch,
            version: delta.to,
        };
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        let teller = link.session.peer;
        let view = link.views.entry(owner).or_default();
        view.known = view.known.max(theirs);
        if owner == self.config.id {
            let twin = twin_in(&delta, self.config.instance);
            self.seek_twin(&twin, now);
        } else if theirs.is_forgotten() && self.reaches(owner, now) {
            self.contradict(owner, theirs, conn, now);
            return;
        } else if owner != teller && theirs.is_far_ahead_of(self.replica.position(owner)) {
            return;
        }
        match self.take_updates(delta, teller, now) {
            Applied::Updated { .. } => {
                self.parents.insert(owner, conn);
                self.asked.remove(&owner);
            }
            Applied::Known => self.prune(conn, owner, theirs),
            Applied::Gap => {
                let digest = self.replica.digest_of([owner], true);
                self.send_digest(conn, digest);
            }
            Applied::Own(theirs) => self.outdo(theirs, now),
            Applied::Refused(reason) => {
                let from = self.links.get(&conn).map(|link| link.session.remote);
                let from = from.map_or_else(String::new, |from| from.to_string());
                self.warn(format!("updates from {from} were refused: {reason}"));
            }
        }
    }

    /// Takes in updates, and does what follows from them.
    pub(crate) fn take_updates(&mut self, delta: Delta, teller: PeerId, now: Instant) -> Applied {
        let owner = delta.owner;
        let mut applied = self.replica.apply(delta, teller, now);
        if let Applied::Updated {
            before,
            changes,
            forgotten,
        } = &mut applied
        {
            let changed = self.changed.entry(owner).or_insert(*before);
            *changed = (*before).min(*changed);
            let changes = std::mem::take(changes);
            if *forgotten {
                self.note_forgotten(owner, changes, now);
                return applied;
            }
            for (key, value) in changes {
                self.interpret(owner, key, value, now);
            }
            if *before == Position::default() || before.is_forgotten() {
                self.touched.insert(owner);
            }
        }
        applied
    }

    fn prune(&mut self, conn: ConnId, owner: PeerId, theirs: Position) {
        let from_owner = self
            .links
            .get(&conn)
            .is_some_and(|link| link.session.peer == owner);
        let first = self.parents.get(&owner) == Some(&conn);
        if !from_owner && !first && theirs <= self.replica.position(owner) {
            self.prunes.entry(conn).or_default().insert(owner);
        }
    }

    pub(crate) fn handle_prune(&mut self, conn: ConnId, owners: &[PeerId]) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        for owner in owners {
            if let Some(view) = link.views.get_mut(owner) {
                view.eager = false;
            }
        }
    }

    /// What a changed record means to the mesh itself and to the layers above.
    pub(crate) fn interpret(
        &mut self,
        owner: PeerId,
        key: Key,
        value: Option<Bytes>,
        now: Instant,
    ) {
        match key.kind {
            Kind::LINK => self.interpret_link(owner, &key, value.as_ref(), now),
            Kind::PEER => {
                self.interpret_info(owner, value.as_ref(), now);
                self.event(MeshEvent::Record { owner, key, value });
            }
            Kind::REMOVED => {
                if let Some(value) = &value {
                    self.take_removal(owner, &key, value, now);
                }
                self.event(MeshEvent::Record { owner, key, value });
            }
            _ => self.event(MeshEvent::Record { owner, key, value }),
        }
    }

    fn interpret_info(&mut self, owner: PeerId, value: Option<&Bytes>, now: Instant) {
        match value.and_then(|value| PeerInfo::decode(value)) {
            Some(info) => {
                self.connector.advertise(owner, &info.addresses, now);
                self.persist_soon(now);
                self.infos.insert(owner, info);
            }
            None => {
                self.infos.remove(&owner);
            }
        }
        self.touched.insert(owner);
    }

    fn interpret_link(&mut self, owner: PeerId, key: &Key, value: Option<&Bytes>, now: Instant) {
        let Some(neighbour) = LinkInfo::neighbour(key) else {
            return;
        };
        self.urgent.insert(owner);
        if value.is_none() {
            self.topology.withdraw(owner, neighbour);
            self.announce_to(neighbour, owner, now);
            self.announce_to(owner, neighbour, now);
            return;
        }
        self.topology.claim(owner, neighbour);
        self.learn_address(owner, neighbour, now);
        self.learn_address(neighbour, owner, now);
    }

    /// Takes the address at which a peer says to have met another, if the other says as well that the
    /// two are connected: nobody can have places dialled in the name of peers that it never met.
    fn learn_address(&mut self, from: PeerId, of: PeerId, now: Instant) {
        let own = self.config.id;
        if from == own || of == own || self.replica.get(of, &LinkInfo::key(from)).is_none() {
            return;
        }
        let value = self.replica.get(from, &LinkInfo::key(of));
        if let Some(info) = value.and_then(LinkInfo::decode) {
            let hint = if info.dialled {
                Hint::Reached
            } else {
                Hint::Seen
            };
            self.connector.learn(of, info.address, hint, now);
            self.persist_soon(now);
        }
    }

    /// Has a neighbour told how far an owner is known here, because it may not hear it from the
    /// owner itself any more.
    fn announce_to(&mut self, neighbour: PeerId, owner: PeerId, now: Instant) {
        let Some(conn) = self.active.get(&neighbour) else {
            return;
        };
        if let Some(link) = self.links.get_mut(conn)
            && neighbour != owner
            && owner != self.config.id
        {
            link.lazy.insert(owner);
            self.announce_soon(now);
        }
    }

    fn announce_soon(&mut self, now: Instant) {
        if self.lazy_at.is_none() {
            let wait = self.rng.random_range(ANNOUNCE_WAIT);
            self.lazy_at = Some(now + wait + 2 * self.round_trip());
        }
    }

    /// How long neighbours take to answer, on average.
    fn round_trip(&self) -> Duration {
        let known = self.links.values().filter_map(|link| link.rtt);
        let (sum, count) = known.fold((Duration::ZERO, 0), |(sum, count), rtt| {
            (sum + rtt, count + 1)
        });
        sum / count.max(1)
    }

    /// Pushes all that has changed since the last time.
    pub(crate) fn push_changes(&mut self, now: Instant) {
        if self.changed.remove(&self.config.id).is_some() {
            self.push_own();
        }
        self.pass_at = None;
        if self.pass_from > now && !self.changed.is_empty() {
            self.pass_at = Some(self.pass_from);
        } else if !self.changed.is_empty() {
            let wait = PASS_ON_WAIT_PER_OWNER * self.changed.len() as u32;
            self.pass_from = now + wait.min(MAX_PASS_ON_WAIT);
            for (owner, before) in std::mem::take(&mut self.changed) {
                self.cache.note(owner, now);
                self.pass_on(owner, before, now);
            }
        }
        for (conn, owners) in std::mem::take(&mut self.prunes) {
            let owners = owners.into_iter().collect();
            self.send_on(conn, Message::Prune(owners));
        }
    }

    fn push_own(&mut self) {
        let own = self.config.id;
        let all: Vec<_> = self.active.values().copied().collect();
        for conn in all {
            let link = self.links.get(&conn).filter(|link| link.synced);
            if let Some(view) = link.and_then(|link| link.views.get(&own)) {
                self.push(conn, own, view.known);
            }
        }
    }

    fn pass_on(&mut self, owner: PeerId, before: Position, now: Instant) {
        let mine = self.replica.position(owner);
        let is_urgent = self.urgent.remove(&owner);
        let mut pushes = Vec::new();
        let mut announces = false;
        for (peer, conn) in &self.active {
            // It hears them from the owner.
            if self.topology.covered(owner, *peer) {
                continue;
            }
            let Some(link) = self.links.get_mut(conn) else {
                continue;
            };
            let view = link.views.get(&owner).copied().unwrap_or_default();
            if view.known >= mine {
                continue;
            }
            if view.eager && link.synced {
                pushes.push((*conn, view.known));
            } else {
                link.lazy.insert(owner);
                announces = true;
            }
        }
        if announces {
            self.announce_soon(now);
        }
        if announces && is_urgent {
            let soon = now + URGENT_WAIT + self.round_trip();
            self.lazy_at = self.lazy_at.map(|at| at.min(soon));
        }
        for (conn, known) in pushes {
            self.push(conn, owner, known.max(before));
        }
    }

    /// Tells neighbours how far updates are known here that they do not get pushed from here.
    pub(crate) fn announce(&mut self) {
        let all: Vec<_> = self.active.values().copied().collect();
        for conn in all {
            let Some(link) = self.links.get_mut(&conn).filter(|link| link.synced) else {
                continue;
            };
            let lazy = std::mem::take(&mut link.lazy);
            let peer = link.session.peer;
            let unknown: Vec<_> = lazy
                .into_iter()
                .filter(|owner| {
                    let known = link.views.get(owner).map(|view| view.known);
                    let has_more = known.unwrap_or_default() < self.replica.position(*owner);
                    has_more && !self.topology.covered(*owner, peer)
                })
                .collect();
            let digest = self.replica.digest_of(unknown, false);
            self.send_digest(conn, digest);
        }
    }

    /// Asks others for the updates that used to come over a session that is no more.
    pub(crate) fn find_parents(&mut self, lost: ConnId) {
        let lost_parents = self.parents.iter().filter(|(_, conn)| **conn == lost);
        let lost_answers = self.asked.iter().filter(|(_, (_, conn, _))| *conn == lost);
        let mut orphans: Vec<_> = lost_parents.map(|(owner, _)| *owner).collect();
        orphans.extend(lost_answers.map(|(owner, _)| *owner));
        orphans.retain(|owner| !self.active.contains_key(owner));
        orphans.sort();
        orphans.dedup();
        self.parents.retain(|_, conn| *conn != lost);
        self.asked.retain(|_, (_, conn, _)| *conn != lost);
        if orphans.is_empty() || self.active.is_empty() {
            return;
        }
        let chosen = self.rng.random_range(0..self.active.len());
        if let Some(conn) = self.active.values().nth(chosen).copied() {
            let digest = self.replica.digest_of(orphans, true);
            self.send_digest(conn, digest);
        }
    }
}

/// Where another machine listens that says these updates under the key of a peer, of which this is the
/// start that is known.
fn twin_in(delta: &Delta, instance: u64) -> Vec<SocketAddr> {
    let infos = delta.entries.iter().filter(|e| e.key == PeerInfo::key());
    let infos = infos.filter_map(|entry| PeerInfo::decode(entry.value.as_ref()?));
    let others = infos.filter(|info| info.instance != instance);
    others.flat_map(|info| info.addresses).collect()
}
