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

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use tracing::{debug, trace};
use weave_common::types::PeerId;

use super::message::{Delta, Digest, Message, Position};
use super::replica::{Applied, Replica};
use super::summary;
use crate::action::Actions;
use crate::router::Router;
use crate::session::ConnId;
use crate::session::table::{Link, Sessions};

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

/// The parts of the mesh that the protocol works with, borrowed for one step.
pub(crate) struct Context<'a> {
    pub(crate) replica: &'a mut Replica,
    pub(crate) router: &'a mut Router,
    pub(crate) sessions: &'a Sessions,
    pub(crate) rng: &'a mut ChaCha8Rng,
    pub(crate) actions: &'a mut Actions,
    pub(crate) now: Instant,
}

impl Context<'_> {
    /// Sends a digest of all owners, to which the neighbour replies with everything that is
    /// missing.
    pub(crate) fn send_full_digest(&mut self, conn: ConnId) {
        self.send_digest(conn, self.replica.digest());
    }

    /// Starts an anti-entropy round with a random neighbour.
    pub(crate) fn send_summary(&mut self) {
        if let Some(conn) = self.sessions.choose(self.rng) {
            self.actions.send(conn, summary::summarise(self.replica));
        }
    }

    /// Requests the updates of `owners` (Plumtree's `GRAFT`).
    fn request(&mut self, conn: ConnId, owners: impl IntoIterator<Item = PeerId>) {
        self.send_digest(conn, self.replica.digest_of(owners, true));
    }

    /// Sends a digest unless it is empty.
    fn send_digest(&mut self, conn: ConnId, digest: Digest) {
        if digest.covers.is_some() || !digest.positions.is_empty() {
            self.actions.send(conn, Message::Digest(digest));
        }
    }
}

/// This peer's place in the broadcast trees of all owners.
#[derive(Debug)]
pub(crate) struct Broadcast {
    own: PeerId,
    neighbours: BTreeMap<ConnId, Neighbour>,
    /// The owners with changes that have not been pushed yet, and their position before those
    /// changes.
    changed: BTreeMap<PeerId, Position>,
    /// The owners in `changed` whose links changed.
    urgent: BTreeSet<PeerId>,
    /// The session that last delivered new updates of each owner.
    parents: BTreeMap<PeerId, ConnId>,
    requests: BTreeMap<PeerId, Request>,
    /// The prunes that have not been sent yet.
    prunes: BTreeMap<ConnId, BTreeSet<PeerId>>,
    forward_at: Option<Instant>,
    /// The earliest time at which the next batch of updates may be forwarded.
    next_forward: Instant,
    announce_at: Option<Instant>,
}

/// The replication state of one session.
#[derive(Debug)]
struct Neighbour {
    peer: PeerId,
    is_outbound: bool,
    /// Whether the peer was reachable before the session, and so is probably up to date.
    was_reachable: bool,
    /// Whether the neighbour has sent its first digest.
    is_synced: bool,
    views: BTreeMap<PeerId, OwnerView>,
    /// The owners whose position is to be announced.
    lazy: BTreeSet<PeerId>,
}

/// A neighbour's replication state for one owner.
#[derive(Debug, Clone, Copy, Default)]
struct OwnerView {
    /// The position that the neighbour is believed to have.
    known: Position,
    /// Whether the neighbour is an eager-push peer for this owner.
    eager: bool,
}

/// An outstanding request for one owner's updates.
#[derive(Debug, Clone, Copy)]
struct Request {
    position: Position,
    conn: ConnId,
    sent: Instant,
}

/// The result of [`Broadcast::compare_digest`], to be passed to [`Broadcast::reply_to_digest`].
#[derive(Debug)]
pub(crate) struct Comparison {
    conn: ConnId,
    /// The owners whose positions the reply lists, or `None` for all.
    reply: Option<Vec<PeerId>>,
    own_position: Position,
}

impl Comparison {
    /// Returns the neighbour's position for this peer's own records.
    pub(crate) fn own_position(&self) -> Position {
        self.own_position
    }
}

impl Broadcast {
    pub(crate) fn new(own: PeerId, now: Instant) -> Self {
        Self {
            own,
            neighbours: BTreeMap::new(),
            changed: BTreeMap::new(),
            urgent: BTreeSet::new(),
            parents: BTreeMap::new(),
            requests: BTreeMap::new(),
            prunes: BTreeMap::new(),
            forward_at: None,
            next_forward: now,
            announce_at: None,
        }
    }

    /// Adds a session. `was_reachable` is whether its peer was already reachable without it.
    pub(crate) fn add_session(&mut self, conn: ConnId, link: &Link, was_reachable: bool) {
        let neighbour = Neighbour {
            peer: link.peer(),
            is_outbound: link.is_outbound(),
            was_reachable,
            is_synced: false,
            views: BTreeMap::new(),
            lazy: BTreeSet::new(),
        };
        self.neighbours.insert(conn, neighbour);
    }

    pub(crate) fn remove_session(&mut self, conn: ConnId) {
        self.neighbours.remove(&conn);
        self.prunes.remove(&conn);
    }

    /// Drops the tree of an owner that the replica no longer has.
    pub(crate) fn remove_owner(&mut self, owner: PeerId) {
        self.parents.remove(&owner);
        for neighbour in self.neighbours.values_mut() {
            neighbour.views.remove(&owner);
        }
    }

    /// Starts anti-entropy on a new session, if this peer initiated it.
    pub(crate) fn start_sync(&self, conn: ConnId, cx: &mut Context<'_>) {
        let Some(neighbour) = self.neighbours.get(&conn) else {
            return;
        };
        if !neighbour.is_outbound {
            return;
        }

        // A peer that was already in the mesh gets the updates of all other owners elsewhere.
        if neighbour.was_reachable {
            cx.request(conn, [self.own, neighbour.peer]);
        } else {
            cx.send_full_digest(conn);
        }
    }

    /// Schedules a push of the changes to an owner's records since `before`.
    pub(crate) fn mark_changed(&mut self, owner: PeerId, before: Position) {
        let changed = self.changed.entry(owner).or_insert(before);
        *changed = before.min(*changed);
    }

    /// Shortens the delay for announcing the changes of `owner`, because its links have changed.
    pub(crate) fn mark_urgent(&mut self, owner: PeerId) {
        self.urgent.insert(owner);
    }

    /// Compares a neighbour's digest with the replica, and pushes or announces the listed owners'
    /// updates that the neighbour is missing.
    ///
    /// The reply is a separate step, so that it can include an epoch bump in between.
    pub(crate) fn compare_digest(
        &mut self,
        conn: ConnId,
        digest: &Digest,
        cx: &mut Context<'_>,
    ) -> Option<Comparison> {
        let neighbour = self.neighbours.get_mut(&conn)?;
        let peer = neighbour.peer;

        // The responder of a session answers the first digest with its own. If only the initiator
        // took the other to be up to date, the answer lists all owners.
        let must_reply = !neighbour.is_synced && !neighbour.is_outbound;
        let must_list_all = must_reply && digest.covers.is_none() && !neighbour.was_reachable;
        neighbour.is_synced = true;

        // Announcements are held back until a neighbour's first digest.
        if !neighbour.lazy.is_empty() {
            self.schedule_announce(cx);
        }

        let mut wanted = Vec::new();
        let mut own_position = Position::default();
        for &(owner, theirs) in &digest.positions {
            if owner == self.own {
                own_position = own_position.max(theirs);
            }
            if self.compare(conn, owner, theirs, digest, cx) {
                wanted.push(owner);
            }
        }

        if must_reply {
            wanted.extend([peer, self.own]);
        }
        wanted.sort();
        wanted.dedup();

        let reply = if must_list_all { None } else { Some(wanted) };
        Some(Comparison {
            conn,
            reply,
            own_position,
        })
    }

    /// Pushes the owners that a digest omits, and requests the updates that the replica is missing.
    pub(crate) fn reply_to_digest(
        &mut self,
        digest: &Digest,
        Comparison { conn, reply, .. }: Comparison,
        cx: &mut Context<'_>,
    ) {
        // The neighbour has never heard of these owners, so this peer becomes its parent for them.
        for owner in cx.replica.missing_in(digest) {
            if let Some(neighbour) = self.neighbours.get_mut(&conn) {
                neighbour.views.entry(owner).or_default().eager = owner != self.own;
            }
            self.push(conn, owner, Position::default(), cx);
        }

        match reply {
            Some(owners) => cx.request(conn, owners),
            None => cx.send_full_digest(conn),
        }
    }

    /// Replies to an anti-entropy summary with a digest for each range that differs.
    pub(crate) fn handle_summary(&self, conn: ConnId, theirs: &[u32], cx: &mut Context<'_>) {
        if self.neighbours.get(&conn).is_some_and(|n| n.is_synced) {
            for digest in summary::differences(cx.replica, theirs) {
                cx.send_digest(conn, digest);
            }
        }
    }

    /// Records the position of the sender of a delta. Returns whether to apply the delta, in which
    /// case the outcome must be passed to [`handle_applied`](Self::handle_applied).
    pub(crate) fn screen_delta(
        &mut self,
        conn: ConnId,
        delta: &Delta,
        cx: &mut Context<'_>,
    ) -> bool {
        let owner = delta.owner;
        let theirs = delta.position();
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return false;
        };
        let view = neighbour.views.entry(owner).or_default();
        view.known = view.known.max(theirs);

        // The replica never applies these, but reports whether they are ahead of this peer.
        if owner == self.own {
            return true;
        }

        // Anyone can create the marker of a forgotten peer, so it is ignored while that peer is
        // reachable.
        if theirs.is_forgotten() && cx.router.reaches(owner, cx.now) {
            self.notify_forgotten(owner, theirs, conn, cx);
            return false;
        }

        // Only the owner itself is believed if its epoch jumps implausibly far.
        owner == neighbour.peer || !theirs.is_far_ahead_of(cx.replica.position(owner))
    }

    /// Updates the tree of `owner` after a delta up to `theirs` was received on `conn`.
    pub(crate) fn handle_applied(
        &mut self,
        conn: ConnId,
        owner: PeerId,
        theirs: Position,
        applied: &Applied,
        cx: &mut Context<'_>,
    ) {
        match applied {
            // The first neighbour to deliver an update becomes the parent.
            Applied::Updated { .. } => {
                self.parents.insert(owner, conn);
                self.requests.remove(&owner);
            }
            // A duplicate reveals a redundant edge, unless it comes from the root or the parent.
            Applied::Known => {
                let neighbour = self.neighbours.get(&conn);
                let is_from_owner = neighbour.is_some_and(|neighbour| neighbour.peer == owner);
                let is_parent = self.parents.get(&owner) == Some(&conn);
                if !is_from_owner && !is_parent && theirs <= cx.replica.position(owner) {
                    trace!(%owner, ?conn, "pruning a neighbour that delivered a duplicate");
                    self.prunes.entry(conn).or_default().insert(owner);
                }
            }
            Applied::Gap => {
                trace!(%owner, ?conn, "requesting the updates that precede a delta");
                cx.request(conn, [owner]);
            }
            Applied::Own(_) | Applied::Refused(_) => {}
        }
    }

    /// Switches a neighbour to lazy push for `owners`.
    pub(crate) fn handle_prune(&mut self, conn: ConnId, owners: &[PeerId]) {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };
        for owner in owners {
            if let Some(view) = neighbour.views.get_mut(owner) {
                view.eager = false;
            }
        }
    }

    /// Handles the withdrawal of a link between two peers. If either is a neighbour, it no longer
    /// gets the other's updates directly, so their position is announced to it.
    pub(crate) fn handle_link_withdrawn(&mut self, from: PeerId, to: PeerId, cx: &mut Context<'_>) {
        for (peer, owner) in [(to, from), (from, to)] {
            if let Some(conn) = cx.sessions.active().get(&peer)
                && let Some(neighbour) = self.neighbours.get_mut(conn)
                && peer != owner
                && owner != self.own
            {
                neighbour.lazy.insert(owner);
                self.schedule_announce(cx);
            }
        }
    }

    /// Repairs the broadcast trees that used the lost session, by grafting onto a random neighbour.
    pub(crate) fn repair_trees(&mut self, lost: ConnId, cx: &mut Context<'_>) {
        let mut orphans = BTreeSet::new();
        for (owner, _) in self.parents.extract_if(.., |_, parent| *parent == lost) {
            orphans.insert(owner);
        }
        for (owner, _) in self
            .requests
            .extract_if(.., |_, request| request.conn == lost)
        {
            orphans.insert(owner);
        }

        // An owner pushes to all of its neighbours, so they need no other parent.
        orphans.retain(|owner| !cx.sessions.is_neighbour(*owner));

        if !orphans.is_empty()
            && let Some(conn) = cx.sessions.choose(cx.rng)
        {
            debug!(
                owners = orphans.len(),
                ?conn,
                "grafting broadcast trees onto another neighbour"
            );
            cx.request(conn, orphans);
        }
    }

    /// Pushes this peer's own changes, forwards those of other peers and sends pending prunes.
    ///
    /// Returns the owners whose changes were forwarded.
    pub(crate) fn push_changes(&mut self, cx: &mut Context<'_>) -> Vec<PeerId> {
        if self.changed.remove(&self.own).is_some() {
            self.push_own(cx);
        }
        let forwarded = self.forward_if_due(cx);

        for (conn, owners) in std::mem::take(&mut self.prunes) {
            let owners = owners.into_iter().collect();
            cx.actions.send(conn, Message::Prune(owners));
        }
        forwarded
    }

    /// Sends the pending lazy-push announcements, if they are due.
    pub(crate) fn announce_if_due(&mut self, cx: &mut Context<'_>) {
        if self.announce_at.take_if(|at| *at <= cx.now).is_none() {
            return;
        }

        for (peer, conn) in cx.sessions.active() {
            let Some(neighbour) = self.neighbours.get_mut(conn) else {
                continue;
            };
            if !neighbour.is_synced {
                continue;
            }

            // During the delay, the neighbour may have caught up or connected to the owner.
            let mut owners = std::mem::take(&mut neighbour.lazy);
            owners.retain(|owner| {
                let view = neighbour.views.get(owner).copied().unwrap_or_default();
                let is_behind = view.known < cx.replica.position(*owner);
                is_behind && !cx.router.topology().covered(*owner, *peer)
            });

            let digest = cx.replica.digest_of(owners, false);
            cx.send_digest(*conn, digest);
        }
    }

    /// Returns the deadline for [`push_changes`](Self::push_changes).
    pub(crate) fn forward_timeout(&self) -> Option<Instant> {
        self.forward_at
    }

    /// Returns the deadline for [`announce_if_due`](Self::announce_if_due).
    pub(crate) fn announce_timeout(&self) -> Option<Instant> {
        self.announce_at
    }

    /// Compares the local and the neighbour's version of one owner's records, and pushes or
    /// announces anything that the neighbour is missing. Returns whether to request updates.
    fn compare(
        &mut self,
        conn: ConnId,
        owner: PeerId,
        theirs: Position,
        digest: &Digest,
        cx: &mut Context<'_>,
    ) -> bool {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return false;
        };
        let mine = cx.replica.position(owner);
        let is_own = owner == self.own;
        let is_from_owner = owner == neighbour.peer;

        // A neighbour cannot be ahead on this peer's own records. If it is, resend all of them.
        let view = neighbour.views.entry(owner).or_default();
        view.known = if is_own && theirs > mine {
            Position::default()
        } else {
            theirs
        };

        // A range digest grafts only the owners for which its sender is behind.
        let is_graft = digest.is_request && (digest.covers.is_none() || theirs < mine);
        if is_graft && !is_own {
            view.eager = true;
        }
        if is_from_owner {
            self.parents.insert(owner, conn);
        }

        // A neighbour sends a full digest after it has dropped deltas, so no reply is under way.
        let pending = self.requests.get(&owner);
        if digest.covers.is_some() && pending.is_some_and(|request| request.conn == conn) {
            self.requests.remove(&owner);
        }

        match theirs.cmp(&mine) {
            Ordering::Less => {
                // An owner that is behind on its own records has lost its state or has a duplicate.
                if digest.is_request || is_own || is_from_owner {
                    self.push(conn, owner, theirs, cx);
                } else if !view.eager {
                    neighbour.lazy.insert(owner);
                    self.schedule_announce(cx);
                }
                false
            }
            Ordering::Equal => false,
            // Request the records, because they may come from another host with the same key.
            Ordering::Greater if is_own => !theirs.is_forgotten(),
            Ordering::Greater => self.begin_request(conn, owner, theirs, cx),
        }
    }

    /// Decides whether to request another owner's updates from a neighbour that is ahead, and
    /// records the request if so.
    fn begin_request(
        &mut self,
        conn: ConnId,
        owner: PeerId,
        theirs: Position,
        cx: &mut Context<'_>,
    ) -> bool {
        if theirs.is_far_ahead_of(cx.replica.position(owner)) {
            return false;
        }

        // The marker of a forgotten peer matters only if there are records to drop, and is not
        // believed while that peer is reachable.
        if theirs.is_forgotten() {
            if !cx.replica.contains(owner) {
                return false;
            }
            if cx.router.reaches(owner, cx.now) {
                self.notify_forgotten(owner, theirs, conn, cx);
                return false;
            }
        }

        // Several neighbours announce the same update. Give the one that was asked time to reply.
        if let Some(pending) = self.requests.get(&owner)
            && pending.position >= theirs
            && let Some(link) = cx.sessions.get(pending.conn)
            && cx.now < pending.sent + GRAFT_TIMEOUT + 2 * link.rtt().unwrap_or_default()
        {
            return false;
        }

        trace!(%owner, ?conn, ?theirs, "requesting updates");
        let request = Request {
            position: theirs,
            conn,
            sent: cx.now,
        };
        self.requests.insert(owner, request);
        true
    }

    /// Notifies a reachable peer that it has been marked as forgotten, so that it starts a new
    /// epoch. Rate limited to once per second.
    fn notify_forgotten(
        &mut self,
        owner: PeerId,
        position: Position,
        from: ConnId,
        cx: &mut Context<'_>,
    ) {
        // The notice travels hop by hop towards the owner, and must not bounce back.
        let Some((conn, _)) = cx.router.route(owner, cx.sessions) else {
            return;
        };
        if conn == from {
            return;
        }

        // The notice is recorded like a request, which provides the rate limit.
        let previous = self.requests.get(&owner);
        if previous.is_some_and(|previous| cx.now < previous.sent + GRAFT_TIMEOUT) {
            return;
        }
        let request = Request {
            position,
            conn,
            sent: cx.now,
        };
        self.requests.insert(owner, request);

        debug!(%owner, "notifying a reachable peer that it was marked as forgotten");
        let digest = Digest {
            is_request: false,
            covers: None,
            positions: vec![(owner, position)],
        };
        cx.send_digest(conn, digest);
    }

    /// Sends a neighbour the changes of `owner` after the position `theirs`.
    fn push(&mut self, conn: ConnId, owner: PeerId, theirs: Position, cx: &mut Context<'_>) {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };
        neighbour.views.entry(owner).or_default().known = cx.replica.position(owner);
        if let Some(delta) = cx.replica.delta(owner, theirs) {
            cx.actions.send(conn, Message::Delta(delta));
        }
    }

    /// Pushes this peer's own changes to every neighbour whose position is known.
    fn push_own(&mut self, cx: &mut Context<'_>) {
        for conn in cx.sessions.active().values() {
            if let Some(neighbour) = self.neighbours.get(conn)
                && neighbour.is_synced
                && let Some(view) = neighbour.views.get(&self.own)
            {
                self.push(*conn, self.own, view.known, cx);
            }
        }
    }

    /// Forwards the changes of other owners and returns those owners, unless the previous batch was
    /// too recent.
    fn forward_if_due(&mut self, cx: &mut Context<'_>) -> Vec<PeerId> {
        self.forward_at = None;
        if self.changed.is_empty() {
            return Vec::new();
        }
        if self.next_forward > cx.now {
            self.forward_at = Some(self.next_forward);
            return Vec::new();
        }

        let batch = std::mem::take(&mut self.changed);
        let delay = FORWARD_DELAY_PER_OWNER * batch.len() as u32;
        self.next_forward = cx.now + delay.min(MAX_FORWARD_DELAY);

        for (&owner, &before) in &batch {
            self.forward(owner, before, cx);
        }
        batch.into_keys().collect()
    }

    /// Passes on the changes of `owner` since `before`: by eager push to this peer's children in
    /// the owner's tree, and by lazy push to the other neighbours.
    fn forward(&mut self, owner: PeerId, before: Position, cx: &mut Context<'_>) {
        let mine = cx.replica.position(owner);
        let is_urgent = self.urgent.remove(&owner);

        let mut must_announce = false;
        for (peer, conn) in cx.sessions.active() {
            // This neighbour receives the updates directly from the owner.
            if cx.router.topology().covered(owner, *peer) {
                continue;
            }
            let Some(neighbour) = self.neighbours.get_mut(conn) else {
                continue;
            };
            let view = neighbour.views.get(&owner).copied().unwrap_or_default();
            if view.known >= mine {
                continue;
            }

            if view.eager && neighbour.is_synced {
                // Send only the new changes. A neighbour that lacks earlier ones requests them.
                self.push(*conn, owner, view.known.max(before), cx);
            } else {
                neighbour.lazy.insert(owner);
                must_announce = true;
            }
        }

        if must_announce {
            self.schedule_announce(cx);

            // A changed link may have broken the tree, so that no eager push will arrive.
            if is_urgent {
                let soon = cx.now + URGENT_LAZY_PUSH_DELAY + cx.sessions.mean_rtt();
                self.announce_at = self.announce_at.map(|at| at.min(soon));
            }
        }
    }

    fn schedule_announce(&mut self, cx: &mut Context<'_>) {
        if self.announce_at.is_none() {
            let wait = cx.rng.random_range(LAZY_PUSH_DELAY);
            self.announce_at = Some(cx.now + wait + 2 * cx.sessions.mean_rtt());
        }
    }
}
