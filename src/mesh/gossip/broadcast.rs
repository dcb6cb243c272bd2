//! Update dissemination, based on Plumtree (Leitão et al., "Epidemic Broadcast Trees", 2007).
//!
//! Each owner has its own broadcast tree. The owner pushes its updates to all of its neighbours.
//! Every other peer receives them by eager push from its parent, the neighbour that delivered them
//! first, and prunes any neighbour that delivers a duplicate.
//!
//! Pruned neighbours switch to lazy push: after a delay, they announce their position in a digest
//! (Plumtree's `IHAVE`). A peer that finds itself behind requests the missing updates (`GRAFT`),
//! which repairs the tree. Link changes are announced sooner, because the lost link may have been
//! part of the tree.
//!
//! Timeouts grow with the neighbours' round-trip times. On an overloaded host all updates are late,
//! and requesting them from several neighbours would only add load.
//!
//! Owners sign their records, so relays need not be trusted. The exception is the marker that a
//! peer was forgotten, which other peers create. It is ignored while that peer is reachable, and
//! the peer is notified so that it can refute it.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::RngExt;

use super::message::{Delta, Digest, Message, Position};
use super::records::{LinkInfo, PeerInfo};
use super::replica::Applied;
use crate::common::types::PeerId;
use crate::mesh::dial::dialer::AddressSource;
use crate::mesh::state::{ConnId, MeshState};
use crate::mesh::{Key, Kind, MeshEvent};

/// Batching delay for lazy-push announcements. An announcement costs more than the update itself,
/// so each should cover several.
///
/// Jittered, so that when two neighbours hold the same update, one announcement usually arrives in
/// time to suppress the other.
const LAZY_PUSH_DELAY: Range<Duration> = Duration::from_millis(500)..Duration::from_secs(2);

/// Batching delay once an announcement includes a link change. Just long enough for an eager push
/// to arrive first.
const URGENT_LAZY_PUSH_DELAY: Duration = Duration::from_millis(100);

/// Minimum delay after forwarding a batch of updates, per owner in the batch, and the cap on the
/// total. While a large mesh forms, each host publishes several changes in quick succession, and a
/// coalesced delta costs no more than a single change.
const FORWARD_DELAY_PER_OWNER: Duration = Duration::from_millis(1);
const MAX_FORWARD_DELAY: Duration = Duration::from_millis(250);

/// Time to wait for requested updates before requesting them from another neighbour.
const GRAFT_TIMEOUT: Duration = Duration::from_secs(1);

impl MeshState {
    /// Starts anti-entropy on a session that this peer initiated.
    pub(crate) fn start_sync(&mut self, conn: ConnId) {
        let Some(link) = self.links.get(&conn) else {
            return;
        };
        let digest = if link.was_reachable {
            self.replica
                .digest_of([self.config.id, link.session.peer], true)
        } else {
            self.replica.digest()
        };
        self.send_digest(conn, digest);
    }

    /// Sends a digest unless it is empty.
    pub(crate) fn send_digest(&mut self, conn: ConnId, digest: Digest) {
        if digest.covers.is_some() || !digest.positions.is_empty() {
            self.send_on(conn, Message::Digest(digest));
        }
    }

    /// Sends a full digest to a slow neighbour whose send queue has drained, so that it can request
    /// the deltas that were dropped in the meantime.
    pub fn handle_caught_up(&mut self, conn: ConnId) {
        self.send_digest(conn, self.replica.digest());
    }

    pub(crate) fn handle_digest(&mut self, conn: ConnId, digest: Digest, now: Instant) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        let peer = link.session.peer;
        let first = !std::mem::replace(&mut link.synced, true);
        let must_reply = first && link.dialled.is_none();
        let covers_all = digest.covers.is_some();
        let compares_all = !covers_all && !link.was_reachable;
        if !link.lazy.is_empty() {
            self.schedule_announce(now);
        }
        let mut wanted = Vec::new();
        for (owner, theirs) in &digest.positions {
            if self.compare(conn, *owner, *theirs, &digest, now) {
                wanted.push(*owner);
            }
        }
        for owner in self.replica.missing_in(&digest) {
            if let Some(link) = self.links.get_mut(&conn) {
                link.views.entry(owner).or_default().eager = owner != self.config.id;
            }
            self.push(conn, owner, Position::default());
        }
        if must_reply && compares_all {
            self.send_digest(conn, self.replica.digest());
            return;
        }
        if must_reply {
            wanted.push(peer);
            wanted.push(self.config.id);
        }
        wanted.sort();
        wanted.dedup();
        self.send_digest(conn, self.replica.digest_of(wanted, true));
    }

    /// Compares the local and the neighbour's version of one owner's records, and pushes or
    /// announces anything that the neighbour is missing. Returns whether to request updates.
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
        // A neighbour cannot be ahead on this peer's own records. If it is, resend all of them.
        let is_impossible = owner == own && theirs > mine;
        view.known = if is_impossible {
            Position::default()
        } else {
            theirs
        };
        // A range digest grafts only the owners for which its sender is behind.
        let subscribes = digest.is_request && (digest.covers.is_none() || theirs < mine);
        view.eager |= subscribes && owner != own;
        if owner == peer {
            self.parents.insert(owner, conn);
        }
        if theirs < mine {
            // An owner that is behind on its own records has lost its state or has a duplicate.
            if digest.is_request || owner == own || owner == peer {
                self.push(conn, owner, theirs);
            } else if !view.eager {
                link.lazy.insert(owner);
                self.schedule_announce(now);
            }
            return false;
        }
        if theirs == mine {
            return false;
        }
        if owner == own {
            self.bump_epoch(theirs, now);
            // Request the records, because they may come from another host with the same key.
            return !theirs.is_forgotten();
        }
        if theirs.is_forgotten() && !self.replica.contains(owner) || theirs.is_far_ahead_of(mine) {
            return false;
        }
        if theirs.is_forgotten() && self.reaches(owner, now) {
            self.notify_forgotten(owner, theirs, conn, now);
            return false;
        }
        if let Some((position, requested_on, at)) = self.requests.get(&owner)
            && *position >= theirs
            && let Some(link) = self.links.get(requested_on)
            && now < *at + GRAFT_TIMEOUT + 2 * link.rtt.unwrap_or_default()
        {
            return false;
        }
        self.requests.insert(owner, (theirs, conn, now));
        true
    }

    /// Notifies a reachable peer that it has been marked as forgotten, so that it starts a new
    /// epoch. Rate limited to once per second.
    fn notify_forgotten(&mut self, owner: PeerId, theirs: Position, from: ConnId, now: Instant) {
        let last_sent = self.requests.get(&owner).map(|(_, _, at)| *at);
        let next = self.route(owner).map(|(next, _)| next);
        if let Some(next) = next.filter(|next| *next != from)
            && last_sent.is_none_or(|at| now >= at + GRAFT_TIMEOUT)
        {
            self.requests.insert(owner, (theirs, next, now));
            let digest = Digest {
                is_request: false,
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
        if self.authorize_delta(&delta, from_owner, now) {
            self.process_delta(conn, delta, now);
        }
    }

    fn process_delta(&mut self, conn: ConnId, delta: Delta, now: Instant) {
        let owner = delta.owner;
        let theirs = Position {
            epoch: delta.epoch,
            version: delta.to,
        };
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        let sender = link.session.peer;
        let view = link.views.entry(owner).or_default();
        view.known = view.known.max(theirs);
        if owner == self.config.id {
            let duplicate = duplicate_addresses(&delta, self.config.instance);
            self.verify_duplicate(&duplicate, now);
        } else if theirs.is_forgotten() && self.reaches(owner, now) {
            self.notify_forgotten(owner, theirs, conn, now);
            return;
        } else if owner != sender && theirs.is_far_ahead_of(self.replica.position(owner)) {
            return;
        }
        match self.apply_updates(delta, sender, now) {
            Applied::Updated { .. } => {
                self.parents.insert(owner, conn);
                self.requests.remove(&owner);
            }
            Applied::Known => self.prune(conn, owner, theirs),
            Applied::Gap => {
                let digest = self.replica.digest_of([owner], true);
                self.send_digest(conn, digest);
            }
            Applied::Own(theirs) => self.bump_epoch(theirs, now),
            Applied::Refused(reason) => {
                let from = self
                    .links
                    .get(&conn)
                    .map_or_else(String::new, |link| link.session.remote.to_string());
                self.warn(format!("rejected gossip update from {from}: {reason}"));
            }
        }
    }

    /// Applies a delta to the replica and processes the changed records.
    pub(crate) fn apply_updates(&mut self, delta: Delta, sender: PeerId, now: Instant) -> Applied {
        let owner = delta.owner;
        let mut applied = self.replica.apply(delta, sender, now);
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
                self.handle_forgotten(owner, changes, now);
                return applied;
            }
            for (key, value) in changes {
                self.process_record(owner, key, value, now);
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

    /// Updates the mesh's own state for a changed record, and emits the corresponding event.
    pub(crate) fn process_record(
        &mut self,
        owner: PeerId,
        key: Key,
        value: Option<Bytes>,
        now: Instant,
    ) {
        match key.kind {
            Kind::LINK => self.process_link_record(owner, &key, value.as_ref(), now),
            Kind::PEER => {
                self.process_peer_record(owner, value.as_ref(), now);
                self.event(MeshEvent::Record { owner, key, value });
            }
            Kind::REMOVED => {
                if let Some(value) = &value {
                    self.apply_removal(owner, &key, value, now);
                }
                self.event(MeshEvent::Record { owner, key, value });
            }
            _ => self.event(MeshEvent::Record { owner, key, value }),
        }
    }

    fn process_peer_record(&mut self, owner: PeerId, value: Option<&Bytes>, now: Instant) {
        match value.and_then(|value| PeerInfo::decode(value)) {
            Some(info) => {
                self.dialer.advertise(owner, &info.addresses, now);
                self.schedule_persist(now);
                self.infos.insert(owner, info);
            }
            None => {
                self.infos.remove(&owner);
            }
        }
        self.touched.insert(owner);
    }

    fn process_link_record(
        &mut self,
        owner: PeerId,
        key: &Key,
        value: Option<&Bytes>,
        now: Instant,
    ) {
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
        self.topology.advertise(owner, neighbour);
        self.learn_address(owner, neighbour, now);
        self.learn_address(neighbour, owner, now);
    }

    /// Learns the address of `of` from the link record of `from`, provided that both ends advertise
    /// the link. This stops a peer from directing dials in the name of peers it never connected to.
    fn learn_address(&mut self, from: PeerId, of: PeerId, now: Instant) {
        let own = self.config.id;
        if from == own || of == own || self.replica.get(of, &LinkInfo::key(from)).is_none() {
            return;
        }
        let value = self.replica.get(from, &LinkInfo::key(of));
        if let Some(info) = value.and_then(LinkInfo::decode) {
            let source = if info.dialled {
                AddressSource::Reached
            } else {
                AddressSource::Seen
            };
            self.dialer.learn(of, info.address, source, now);
            self.schedule_persist(now);
        }
    }

    /// Schedules an announcement of the position of `owner` to a neighbour that may have lost its
    /// direct link to that owner.
    fn announce_to(&mut self, neighbour: PeerId, owner: PeerId, now: Instant) {
        let Some(conn) = self.active.get(&neighbour) else {
            return;
        };
        if let Some(link) = self.links.get_mut(conn)
            && neighbour != owner
            && owner != self.config.id
        {
            link.lazy.insert(owner);
            self.schedule_announce(now);
        }
    }

    fn schedule_announce(&mut self, now: Instant) {
        if self.announce_at.is_none() {
            let wait = self.rng.random_range(LAZY_PUSH_DELAY);
            self.announce_at = Some(now + wait + 2 * self.round_trip());
        }
    }

    /// Returns the mean round-trip time of all sessions.
    fn round_trip(&self) -> Duration {
        let known = self.links.values().filter_map(|link| link.rtt);
        let (sum, count) = known.fold((Duration::ZERO, 0), |(sum, count), rtt| {
            (sum + rtt, count + 1)
        });
        sum / count.max(1)
    }

    /// Pushes this peer's own changes, forwards those of other peers and sends pending prunes.
    pub(crate) fn push_changes(&mut self, now: Instant) {
        if self.changed.remove(&self.config.id).is_some() {
            self.push_own();
        }
        self.forward_at = None;
        if self.next_forward > now && !self.changed.is_empty() {
            self.forward_at = Some(self.next_forward);
        } else if !self.changed.is_empty() {
            let wait = FORWARD_DELAY_PER_OWNER * self.changed.len() as u32;
            self.next_forward = now + wait.min(MAX_FORWARD_DELAY);
            for (owner, before) in std::mem::take(&mut self.changed) {
                self.cache.mark_dirty(owner, now);
                self.forward(owner, before, now);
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

    fn forward(&mut self, owner: PeerId, before: Position, now: Instant) {
        let mine = self.replica.position(owner);
        let is_urgent = self.urgent.remove(&owner);
        let mut pushes = Vec::new();
        let mut announces = false;
        for (peer, conn) in &self.active {
            // This neighbour receives the updates directly from the owner.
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
            self.schedule_announce(now);
        }
        if announces && is_urgent {
            let soon = now + URGENT_LAZY_PUSH_DELAY + self.round_trip();
            self.announce_at = self.announce_at.map(|at| at.min(soon));
        }
        for (conn, known) in pushes {
            self.push(conn, owner, known.max(before));
        }
    }

    /// Sends the pending lazy-push announcements.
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

    /// Repairs the broadcast trees that used the lost session, by grafting onto a random neighbour.
    pub(crate) fn repair_trees(&mut self, lost: ConnId) {
        let lost_parents = self.parents.iter().filter(|(_, conn)| **conn == lost);
        let lost_requests = self
            .requests
            .iter()
            .filter(|(_, (_, conn, _))| *conn == lost);
        let mut orphans: Vec<_> = lost_parents.map(|(owner, _)| *owner).collect();
        orphans.extend(lost_requests.map(|(owner, _)| *owner));
        orphans.retain(|owner| !self.active.contains_key(owner));
        orphans.sort();
        orphans.dedup();
        self.parents.retain(|_, conn| *conn != lost);
        self.requests.retain(|_, (_, conn, _)| *conn != lost);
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

/// Returns the addresses advertised in `delta` by any instance other than `instance`. For a delta
/// with this peer's own records, these may belong to a host with the same key.
fn duplicate_addresses(delta: &Delta, instance: u64) -> Vec<SocketAddr> {
    delta
        .entries
        .iter()
        .filter(|entry| entry.key == PeerInfo::key())
        .filter_map(|entry| PeerInfo::decode(entry.value.as_ref()?))
        .filter(|info| info.instance != instance)
        .flat_map(|info| info.addresses)
        .collect()
}
