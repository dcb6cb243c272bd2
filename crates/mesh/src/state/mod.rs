//! The sans-IO state machine of the mesh.
//!
//! Input arrives through the `handle_*` methods and output is drained through the `poll_*` methods.
//! The caller supplies the time. [`MeshState`] is composed of parts that each own their state, and
//! this module only passes events between them.

mod authorisation;
mod departure;
mod pairing;
mod paths;
mod presence;
mod rotation;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustls_pki_types::UnixTime;
use thiserror::Error;
use tracing::{debug, trace};
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning};

pub use self::rotation::RotateError;
use super::absent::Absent;
pub use super::action::Action;
use super::action::Actions;
use super::addresses::{AddressChooser, Choices};
use super::cache::Cache;
pub use super::config::MeshStateConfig;
pub use super::dial::KnownPeer;
use super::dial::dialer::Dialer;
use super::dial::session_limit::{self, Admission, MAX_REDIRECTS, SessionLimit};
use super::dial::{AddressSource, Neighbourhood};
use super::duplicate_identity::{self, DuplicateDetector};
use super::gossip::broadcast::{self, Broadcast};
use super::gossip::epoch::Epoch;
use super::gossip::link_advertiser::LinkAdvertiser;
use super::gossip::message::{
    Delta, Digest, Goodbye, MAX_KEY_ID, MAX_PAYLOAD, MAX_VALUE, Message, Position, Routed,
};
use super::gossip::records::{LinkInfo, PeerInfo};
use super::gossip::replica::{Applied, Changes, Replica};
pub use super::lapsed::Lapse;
use super::lapsed::Lapsed;
use super::members::Members;
use super::password::pairing::{Pairing, PairingInfo};
use super::peers::Peers;
use super::problems::Problems;
use super::rate_limit::RateLimit;
use super::relay_auth::RelayAuth;
use super::router::{Router, SendError};
use super::session::membership::Membership;
use super::session::table::{Link, Sessions};
pub use super::session::{ConnId, Session};
use super::status::StatusView;
use super::waiting::Waiting;
use super::{Change, Key, Kind, MeshEvent, MeshStatus, Records, Refusal, Removal, TargetStatus};

/// Minimum lifetime of a stable session. If a stable session fails, the peer is redialled without
/// backoff.
const STABLE_SESSION_AGE: Duration = Duration::from_secs(5);

/// Interval between housekeeping rounds.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);

/// Number of housekeeping rounds between anti-entropy exchanges with a random neighbour.
const ANTI_ENTROPY_ROUNDS: u64 = 6;

/// Number of housekeeping rounds between attempts to return to a chosen address.
const RETURN_ROUNDS: u64 = 2;

/// Debounce delay for writing peer addresses to disk.
const PERSIST_DELAY: Duration = Duration::from_secs(5);

/// How often per minute callers can make this host dial its targets ahead of schedule.
const MAX_EARLY_DIALS: usize = 60;

/// Maximum number of characters of a stored nickname: Linux's `HOST_NAME_MAX`.
const MAX_NICKNAME_LEN: usize = 64;

/// An error publishing a record.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PublishError {
    /// The key's identifier exceeds `MAX_KEY_ID`.
    #[error("record name of {0} bytes exceeds the limit of {max} bytes", max = MAX_KEY_ID)]
    NameTooLong(usize),
    /// The value exceeds [`MAX_VALUE`].
    #[error("record value of {0} bytes exceeds the limit of {max} bytes", max = MAX_VALUE)]
    ValueTooLong(usize),
}

/// Why a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloseCause {
    /// The remote host, its daemon or the network failed.
    Failure,
    /// One of the peers reached its session limit.
    SessionLimit,
    /// One of the peers closed the session on purpose.
    Deliberate,
}

/// One peer's view of the mesh.
#[derive(Debug)]
pub struct MeshState {
    config: MeshStateConfig,
    rng: ChaCha8Rng,
    actions: Actions,
    next_conn: u64,

    dialer: Dialer,
    sessions: Sessions,
    session_limit: SessionLimit,
    members: Members,
    lapsed: Lapsed,
    /// The removals that this instance has made.
    own_removals: BTreeMap<PeerId, Removal>,
    duplicates: DuplicateDetector,

    /// `None` if the stored state is unreadable, so that this host cannot tell whom it has met.
    pairing: Option<Pairing>,
    pairing_records: BTreeMap<PeerId, PairingInfo>,
    waiting: Waiting,
    early_dials: RateLimit,

    replica: Replica,
    /// The kinds of which a record has been left out.
    unpublished: BTreeMap<Kind, PublishError>,
    epoch: Epoch,
    broadcast: Broadcast,
    cache: Cache,

    link_advertiser: LinkAdvertiser,
    router: Router,
    peers: Peers,
    absent: Absent,
    problems: Problems,

    /// Whether the settings have a password that this host could not take.
    lacks_password: bool,

    chooser: AddressChooser,
    choices: Choices,
    /// The peers with a session that the chooser has yet to see.
    newly_connected: BTreeSet<PeerId>,
    /// Whether all paths must be chosen again.
    is_choice_outdated: bool,

    started_at: Instant,
    persist_at: Option<Instant>,
    housekeeping_at: Instant,
    housekeeping_rounds: u64,
}

impl MeshState {
    /// Creates a state machine that knows only the peers in `config.known`.
    pub fn new(config: MeshStateConfig, mut rng: ChaCha8Rng, now: Instant) -> Self {
        let dialer = new_dialer(&config, &mut rng, now);
        let epoch = Epoch::new(config.epoch, config.instance);
        let relay_auth = RelayAuth::new(config.signer.clone(), epoch.get());
        let mut lapsed = Lapsed::default();
        for (peer, cause) in &config.lapsed {
            lapsed.insert(*peer, *cause, now);
        }

        let mut peers = Peers::new(&config.known, now);
        let absent = Absent::new(&config.known);
        for peer in absent.ids() {
            peers.start_expiry(peer, now);
        }

        let mut state = Self {
            rng,
            actions: Actions::default(),
            next_conn: 0,
            dialer,
            sessions: Sessions::new(config.id, now),
            session_limit: SessionLimit::new(config.conn_limit),
            members: Members::default(),
            lapsed,
            own_removals: BTreeMap::new(),
            duplicates: DuplicateDetector::new(config.instance, config.renewed),
            pairing: None,
            pairing_records: BTreeMap::new(),
            waiting: Waiting::default(),
            early_dials: RateLimit::per_minute(MAX_EARLY_DIALS),
            replica: Replica::new(config.id, epoch.get(), config.signer.clone()),
            unpublished: BTreeMap::new(),
            epoch,
            broadcast: Broadcast::new(config.id, now),
            cache: Cache::default(),
            link_advertiser: LinkAdvertiser::default(),
            router: Router::new(config.id, relay_auth, now),
            peers,
            absent,
            problems: Problems::default(),
            lacks_password: false,
            chooser: AddressChooser::default(),
            choices: Choices::default(),
            newly_connected: BTreeSet::new(),
            is_choice_outdated: true,
            started_at: now,
            persist_at: None,
            housekeeping_at: now + HOUSEKEEPING_INTERVAL,
            housekeeping_rounds: 0,
            config,
        };

        // This peer's metadata is its first record, so the first delta to any neighbour has it.
        state.publish_info(now);
        state
    }

    /// Allocates an identifier for an inbound connection, before its handshake starts.
    pub fn accept(&mut self) -> ConnId {
        self.next_conn += 1;
        ConnId(self.next_conn)
    }

    /// Handles a completed handshake, in which both sides have authenticated each other.
    pub fn handle_session(&mut self, conn: ConnId, session: Session, now: Instant) {
        let peer = session.peer;
        self.problems.clear_refusal(session.remote.ip());
        let dialled = self.dialer.handle_handshake(conn, peer, now);

        // The handshake refuses a connection to this very daemon, so this is another host with the
        // same key.
        if peer == self.config.id {
            let conflict = self.duplicates.handle_session(
                &session,
                &mut self.problems,
                &mut self.actions,
                now,
            );
            self.actions.close(conn, duplicate_identity::CLOSE_REASON);
            self.retry_dial(dialled, conflict, now);
            return;
        }

        // The password or the swarm membership may have changed since the handshake started.
        if let Err(refusal) = self.members.authorise_session(&session) {
            let reason = refusal.to_string();
            self.actions.close(conn, &reason);
            self.retry_dial(dialled, reason, now);
            return;
        }

        // The limit is on neighbours, so a second session with one of them needs no room.
        let link = Link::new(session, dialled, now);
        if !self.sessions.is_neighbour(peer) && !self.make_room(&link, now) {
            self.refuse(conn, &link);
            let reason = "this host reached its connection limit".to_owned();
            self.retry_dial(dialled, reason, now);
            return;
        }

        self.add_link(conn, link, now);
    }

    /// Handles a received message. Messages on sessions that were already closed are ignored.
    pub fn handle_message(&mut self, conn: ConnId, message: Message, now: Instant) {
        if !self.sessions.handle_received(conn, now) {
            return;
        }

        match message {
            Message::Ping(nonce) => self.actions.send(conn, Message::Pong(nonce)),
            Message::Pong(nonce) => self.handle_pong(conn, nonce, now),
            Message::Digest(digest) => self.handle_digest(conn, &digest, now),
            Message::Delta(delta) => self.handle_delta(conn, delta, now),
            Message::Prune(owners) => self.broadcast.handle_prune(conn, &owners),
            Message::Routed(routed) => self.handle_routed(conn, routed),
            Message::Goodbye(goodbye) => self.handle_goodbye(conn, &goodbye, now),
            Message::DuplicateAt(addresses) => self.verify_duplicate(&addresses, now),
            Message::Summary(summary) => self.handle_summary(conn, &summary, now),
            Message::Redirect(others) => self.handle_redirect(conn, &others, now),
            Message::Keyring(keyring) => self.handle_keyring(conn, &keyring, now),
            Message::Unreachable(theirs) => self.handle_unreachable(conn, &theirs, now),
        }
    }

    /// Sends a full digest to a slow neighbour whose send queue has drained, so that it can request
    /// the deltas that were dropped in the meantime.
    pub fn handle_caught_up(&mut self, conn: ConnId) {
        let digest = self.replica.digest();
        self.actions.send(conn, Message::Digest(digest));
    }

    /// Handles a session that was closed by the remote peer or by a transport failure.
    ///
    /// The caller must also call this when TCP keepalives have gone unacknowledged for a few
    /// seconds.
    pub fn handle_closed(&mut self, conn: ConnId, reason: &str, now: Instant) {
        self.drop_link(conn, reason, CloseCause::Failure, now);
    }

    /// Handles a failed connection attempt or handshake.
    ///
    /// A failed inbound connection from `remote` affects only the status.
    pub fn handle_dial_failed(
        &mut self,
        conn: ConnId,
        remote: SocketAddr,
        refusal: &Refusal,
        now: Instant,
    ) {
        let was_outbound = self.dialer.handle_failure(conn, refusal, now);

        // A removed or waiting host is expected to keep trying, and needs no attention.
        let is_expected = *refusal == Refusal::RemovedFromMeshThere || refusal.is_about_pairing();
        if !was_outbound && refusal.is_auth_failure() && !is_expected {
            self.problems.record_refusal(remote.ip(), refusal, now);
        }
    }

    /// Replaces the targets of all sources (`settings`, `swarm`, `file`, `command`, ...).
    pub fn handle_targets(&mut self, targets: Vec<TargetStatus>, now: Instant) {
        self.dialer.set_targets(targets, now);
        self.update_pairing(now);
        self.is_choice_outdated = true;
    }

    /// Sets the addresses that this peer advertises, in order of preference.
    pub(crate) fn handle_addresses(&mut self, addresses: Vec<SocketAddr>, now: Instant) {
        if self.config.addresses == addresses {
            return;
        }
        self.dialer.set_own_addresses(&addresses, now);
        self.config.addresses = addresses;
        self.publish_info(now);
    }

    /// Sets this host's swarm membership, and whether only swarm nodes are admitted.
    ///
    /// [`Action::Membership`] returns the membership with an up-to-date list of removed nodes.
    pub fn handle_membership(
        &mut self,
        membership: Membership,
        is_restricted: bool,
        time: UnixTime,
        now: Instant,
    ) {
        self.handle_time(time, now);
        self.members.set_membership(membership, is_restricted);
        self.publish_info(now);

        // Peers that refused this host, or that it refused, may be admitted now.
        self.dialer.reset_backoff(now);

        // Reprocess removals that arrived before this host could verify the manager's certificate.
        for (owner, kind, records) in self.replica.records() {
            if kind == Kind::REMOVED {
                for (id, value) in records.iter() {
                    self.members.apply_removal(owner, id, value, now);
                }
            }
        }
    }

    /// Sets the wall-clock time for certificate validation. Call this periodically, because the
    /// clock can be stepped.
    pub(crate) fn handle_time(&mut self, time: UnixTime, now: Instant) {
        self.members.set_time(time, now);
    }

    /// Handles the swarm's node IDs, as listed by a manager. Nodes missing from the list are
    /// excluded from the whole mesh.
    ///
    /// Call this periodically, even if the list has not changed.
    pub fn handle_swarm_nodes(&mut self, nodes: BTreeSet<String>, now: Instant) {
        self.members.handle_swarm_nodes(nodes, now);
    }

    /// Applies a delta from the cache, with the same checks as a delta from the network.
    ///
    /// Records from before this host joined its swarm carry no proof, but are restored for the
    /// grace period. The plugin restarts right after a join, and would otherwise disconnect its
    /// containers from every peer that has not rejoined the mesh yet.
    pub fn handle_cached(&mut self, delta: Delta, now: Instant) {
        let owner = delta.owner;
        if owner == self.config.id {
            return;
        }

        if let Some(cause) = self.lapsed.against_cached() {
            self.lapse(owner, cause, now);
        }

        if self.authorise_delta(&delta, false, now) || self.members.is_pending_join(owner) {
            self.apply_delta(delta, owner, now);
        }
    }

    /// Processes expired timers. Call this at the deadline returned by
    /// [`poll_timeout`](Self::poll_timeout).
    pub fn handle_timeout(&mut self, now: Instant) {
        for conn in self.sessions.due(now) {
            let heartbeat =
                self.sessions
                    .handle_timeout(conn, &mut self.rng, &mut self.actions, now);
            if let Err(timeout) = heartbeat {
                self.disconnect(conn, &timeout.to_string(), CloseCause::Failure, now);
            }
        }

        self.report_failures(now);

        self.publish_due_links(now);
        if let Some((key, value)) = self.lapsed.poll_report(now) {
            self.publish_own(key, value, now);
        }
        let (broadcast, mut cx) = self.gossip(now);
        broadcast.announce_if_due(&mut cx);

        if self.persist_at.take_if(|at| *at <= now).is_some() {
            self.persist();
        }
        for write in self.cache.flush(&mut self.replica, now) {
            self.actions.push(Action::WriteCache(write));
        }

        if self.housekeeping_at <= now {
            self.housekeeping_at = now + HOUSEKEEPING_INTERVAL;
            self.run_housekeeping(now);
        }
    }

    /// Replaces all of this peer's records of one kind. Returns whether anything changed.
    ///
    /// # Errors
    ///
    /// Fails if an ID or a value is too long. The other records are published nevertheless.
    pub fn set_records(
        &mut self,
        kind: Kind,
        records: &Records,
        now: Instant,
    ) -> Result<bool, PublishError> {
        debug_assert!(!kind.is_internal(), "only the mesh publishes {kind:?}");
        if let Some(error) = records.iter().find_map(size_error) {
            let valid = records
                .iter()
                .filter(|record| size_error(*record).is_none());
            self.set_records(kind, &valid.collect(), now)?;
            self.unpublished.insert(kind, error.clone());
            return Err(error);
        }
        self.unpublished.remove(&kind);

        let own = self.config.id;
        let before = self.replica.position(own);
        let has_changed = self.replica.set_records(kind, records, now);
        if has_changed {
            self.broadcast.mark_changed(own, before);
        }
        Ok(has_changed)
    }

    /// Sends a best-effort unicast message, relayed by other peers if necessary.
    ///
    /// # Errors
    ///
    /// Fails if there is no route to the peer or the payload is too long.
    pub fn send(
        &mut self,
        to: PeerId,
        kind: Kind,
        payload: Bytes,
        now: Instant,
    ) -> Result<(), SendError> {
        if payload.len() > MAX_PAYLOAD {
            return Err(SendError::TooLong(payload.len()));
        }

        // A message to this peer itself goes straight to the subscribers.
        if to == self.config.id {
            self.actions.event(MeshEvent::Message {
                from: self.config.id,
                kind,
                payload,
            });
            return Ok(());
        }

        // The topology may still have a route to an excluded peer.
        if !self.members.admits(to) {
            return Err(SendError::Unreachable(to));
        }

        let (conn, routed) = self
            .router
            .originate(to, kind, payload, &self.sessions, now)?;
        self.actions.send(conn, Message::Routed(routed));
        Ok(())
    }

    /// Removes a peer and its records from the whole mesh. Does nothing if the peer is reachable.
    ///
    /// The peer may rejoin later.
    pub fn forget(&mut self, peer: PeerId, now: Instant) {
        if self.router.reaches(peer, now) {
            debug!(%peer, "not forgetting a reachable peer");
            return;
        }

        if self.absent.remove(peer) {
            self.replica.add_owner(peer);
        }

        let before = self.replica.position(peer);
        let Some(changes) = self.replica.forget(peer) else {
            // The peer is unknown or already forgotten, so housekeeping need not try again.
            self.peers.cancel_expiry(peer);
            return;
        };

        // The replica now holds a marker in place of the records, which spreads like any change.
        self.broadcast.mark_changed(peer, before);
        self.handle_forgotten(peer, changes, now);
    }

    /// Closes all sessions gracefully before the daemon stops.
    pub(crate) fn shutdown(&mut self, now: Instant) {
        if self.persist_at.take().is_some() {
            self.persist();
        }

        let all: Vec<_> = self.sessions.iter().map(|(conn, _)| conn).collect();
        for conn in all {
            self.actions.send(conn, Message::Goodbye(Goodbye::Shutdown));
            self.disconnect(conn, "shutting down", CloseCause::Deliberate, now);
        }
    }

    /// Returns the next queued action, without running deferred work.
    #[must_use]
    pub(crate) fn poll_queued(&mut self) -> Option<Action> {
        self.actions.pop()
    }

    /// Returns the next action, running deferred work once the queue is empty.
    ///
    /// Call this until it returns `None` after every input. Within a batch of inputs,
    /// `poll_queued` is sufficient until the last one.
    #[must_use]
    pub fn poll_action(&mut self, now: Instant) -> Option<Action> {
        if self.actions.is_empty() {
            self.apply_members(now);
            self.router.refresh_if_due(now);
            self.report_reachability(now);
            self.apply_lapse_reports(now);
            self.push_changes(now);
            self.dial(now);
        }
        self.actions.pop()
    }

    /// Returns the next deadline for `handle_timeout`, and the name of the timer.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let timers = [
            (self.sessions.poll_timeout(), "heartbeat"),
            (self.dialer.poll_timeout(), "dial"),
            (self.link_advertiser.poll_timeout(), "advertise links"),
            (self.broadcast.forward_timeout(), "forward updates"),
            (self.broadcast.announce_timeout(), "announce updates"),
            (self.router.poll_timeout(), "compute routes"),
            (self.peers.poll_timeout(), "fail unreachable peers"),
            (self.lapsed.poll_timeout(), "report lapsed peers"),
            (self.persist_at, "persist peers"),
            (self.cache.poll_timeout(), "flush cache"),
            (Some(self.housekeeping_at), "housekeeping"),
        ];

        timers
            .into_iter()
            .filter_map(|(deadline, name)| Some((deadline?, name)))
            .min()
    }

    /// Returns whether a known peer advertises this address.
    pub(crate) fn has_peer_at(&self, address: IpAddr) -> bool {
        let infos = self.peers.ids().filter_map(|peer| self.peers.info(peer));
        infos
            .flat_map(|info| &info.addresses)
            .any(|own| own.ip() == address)
    }

    /// Returns the records of all peers by kind, including those of this one.
    pub fn records(&self) -> impl Iterator<Item = (PeerId, Kind, &Records)> {
        self.replica.records()
    }

    /// Returns the status of the mesh. The shell fills in `listening` and `counters`,
    /// and appends its own warnings.
    pub fn status(&self, now: Instant) -> MeshStatus {
        let mut status = self.status_view().status(self.waiting_hosts(now), now);
        status.warnings.extend(self.publication_warning());
        status
    }

    /// Reports that the other peers lack some of this one's records.
    fn publication_warning(&self) -> Option<Warning> {
        let cause = match self.unpublished.values().next() {
            Some(error) => error.to_string(),
            None => self.replica.check_own_quota().err()?.to_string(),
        };
        let message = format!("this host cannot tell the others all of its state: {cause}");
        let remedy = "remove some of its networks, containers or names";
        Some(Warning::new(Code::GOSSIP_FAILED, message, remedy).outage())
    }

    fn status_view(&self) -> StatusView<'_> {
        StatusView {
            config: &self.config,
            sessions: &self.sessions,
            dialer: &self.dialer,
            replica: &self.replica,
            topology: self.router.topology(),
            peers: &self.peers,
            absent: &self.absent,
            members: &self.members,
            lapsed: &self.lapsed,
            problems: &self.problems,
        }
    }

    // Sessions.

    /// Starts all connection attempts that are due.
    fn dial(&mut self, now: Instant) {
        loop {
            let neighbourhood = Neighbourhood {
                neighbours: self.sessions.active(),
                reachable: self.peers.reachable(),
            };
            let Some(address) = self.dialer.poll_dial(neighbourhood, now) else {
                return;
            };
            self.begin_dial(address, now);
        }
    }

    fn begin_dial(&mut self, address: SocketAddr, now: Instant) {
        let conn = self.accept();
        self.dialer.begin_attempt(conn, address, now);
        self.actions.push(Action::Dial { conn, address });
    }

    /// Schedules another attempt at the address of a rejected session, if it was dialled.
    fn retry_dial(&mut self, dialled: Option<SocketAddr>, reason: String, now: Instant) {
        if let Some(address) = dialled {
            self.dialer.retry(address, reason, now);
        }
    }

    /// Adds an admitted session, and starts to synchronise with its peer.
    fn add_link(&mut self, conn: ConnId, mut link: Link, now: Instant) {
        link.is_replacement = self.ends_detour(&link);

        let peer = link.peer();
        self.newly_connected.insert(peer);
        let was_reachable = self.router.topology().reaches(peer);
        self.offer_keyring(conn, link.session());
        self.broadcast.add_session(conn, &link, was_reachable);
        self.sessions
            .insert(conn, link, &mut self.rng, &mut self.actions, now);
        self.select_active(peer, Some(conn), now);

        let (broadcast, mut cx) = self.gossip(now);
        broadcast.start_sync(conn, &mut cx);
        self.send_unreachable(conn, now);
        self.handle_key_confirmed(now);
    }

    /// Returns whether a session with a new neighbour can be kept, evicting another if necessary.
    fn make_room(&mut self, link: &Link, now: Instant) -> bool {
        let admission = self.session_limit.admit(
            link,
            &self.sessions,
            self.router.topology(),
            &self.dialer,
            &mut self.rng,
            now,
        );
        debug!(peer = %link.peer(), ?admission, "checked the session limit");

        match admission {
            Admission::Accept => true,
            Admission::Evict(victim) => {
                self.evict(victim, now);
                true
            }
            Admission::Refuse => false,
        }
    }

    fn evict(&mut self, conn: ConnId, now: Instant) {
        self.send_limit_reached(conn);
        let reason = "evicted to stay within the connection limit";
        self.disconnect(conn, reason, CloseCause::SessionLimit, now);
    }

    /// Closes a new session because the limit has been reached.
    fn refuse(&mut self, conn: ConnId, link: &Link) {
        // A peer that is not in the mesh yet may know no address but this one.
        let peer = link.peer();
        if !link.is_outbound() && !self.router.topology().reaches(peer) {
            let others = self
                .session_limit
                .redirects(peer, &self.sessions, &mut self.rng);
            self.actions.send(conn, Message::Redirect(others));
        }

        self.send_limit_reached(conn);
        self.actions.close(conn, "connection limit reached");
    }

    fn send_limit_reached(&mut self, conn: ConnId) {
        let limit = self.sessions.active().len() as u32;
        self.actions
            .send(conn, Message::Goodbye(Goodbye::ConnectionLimit { limit }));
    }

    /// Learns the addresses in a redirect. Redirects on inbound connections are ignored.
    fn handle_redirect(&mut self, conn: ConnId, others: &[(PeerId, SocketAddr)], now: Instant) {
        if self.sessions.get(conn).is_some_and(Link::is_outbound) {
            for (peer, address) in others.iter().take(MAX_REDIRECTS) {
                self.dialer.learn(*peer, *address, AddressSource::Seen, now);
            }
        }
    }

    /// Selects the active session with `peer`, and returns it.
    fn select_active(&mut self, peer: PeerId, new: Option<ConnId>, now: Instant) -> Option<ConnId> {
        let selection = self.sessions.select_active(peer, new, &mut self.actions)?;
        for conn in selection.closed {
            self.broadcast.remove_session(conn);
        }
        self.dialer.handle_connected(peer);

        // This peer can route over a new link at once. The others learn of it after a delay.
        // A link also names the instance at its other end, which changes if that has restarted.
        if selection.previous.is_none() || self.is_link_outdated(peer) {
            self.router.advertise(self.config.id, peer);
            let reachable = self.peers.reachable().len();
            self.link_advertiser
                .handle_link_up(peer, &self.sessions, reachable, now);
        }

        // The peer's address is that of its active session, so it may have changed too.
        if selection.previous != Some(selection.active)
            && let Some(link) = self.sessions.get(selection.active)
        {
            debug!(%peer, address = %link.address(), "selected the active session");
            self.peers.mark_dirty(peer);
            let source = AddressSource::of_session(link.is_outbound());
            self.dialer.learn(peer, link.address(), source, now);
            self.schedule_persist(now);
        }

        Some(selection.active)
    }

    /// Returns whether the link record for a neighbour names another instance than its session.
    fn is_link_outdated(&self, peer: PeerId) -> bool {
        let published = self.replica.get(self.config.id, &LinkInfo::key(peer));
        match (
            published.and_then(LinkInfo::decode),
            self.sessions.link_to(peer),
        ) {
            (Some(published), Some(link)) => published.instance != link.session().instance,
            _ => false,
        }
    }

    fn handle_routed(&mut self, conn: ConnId, routed: Routed) {
        self.router.handle_routed(
            conn,
            routed,
            &self.sessions,
            &self.members,
            &mut self.actions,
        );
    }

    fn handle_pong(&mut self, conn: ConnId, nonce: u64, now: Instant) {
        self.complete_replacement(conn, now);
        let Some(duplicate) = self.sessions.handle_pong(conn, nonce, now) else {
            return;
        };

        // Two instances of the peer are alive at once, so this is a clone and not a restart.
        let losers = duplicate_identity::arbitrate(
            [conn, duplicate],
            &self.sessions,
            &mut self.problems,
            &mut self.actions,
            now,
        );
        let reason = duplicate_identity::CLOSE_REASON;
        for loser in losers {
            self.disconnect(loser, reason, CloseCause::Deliberate, now);
        }
    }

    /// Dials addresses at which a host with this peer's key was reported. The report is not
    /// trusted: only a handshake proves a duplicate identity.
    fn verify_duplicate(&mut self, addresses: &[SocketAddr], now: Instant) {
        for address in addresses {
            let is_own = self.config.addresses.contains(address);
            if is_own || !self.dialer.may_try(*address) {
                continue;
            }

            // Any peer can send reports, and must not be able to use this host as a port scanner.
            if !self.duplicates.may_dial(now) {
                return;
            }

            debug!(%address, "verifying a report of a duplicate identity");
            self.begin_dial(*address, now);
        }
    }

    fn handle_goodbye(&mut self, conn: ConnId, goodbye: &Goodbye, now: Instant) {
        let Some(peer) = self.sessions.get(conn).map(Link::peer) else {
            return;
        };

        let reason = match goodbye {
            Goodbye::ConnectionLimit { limit } => {
                format!("the remote host reached its limit of {limit} connections")
            }
            Goodbye::DuplicateSession => "duplicate session".to_owned(),
            Goodbye::DuplicateIdentity => duplicate_identity::CLOSE_REASON.to_owned(),
            Goodbye::Shutdown => "the remote host is shutting down".to_owned(),
        };
        let cause = match goodbye {
            Goodbye::ConnectionLimit { .. } => CloseCause::SessionLimit,
            _ => CloseCause::Deliberate,
        };
        self.disconnect(conn, &reason, cause, now);

        // In these cases the peer would close the next session too, so redialling must wait.
        let is_refusal = matches!(
            goodbye,
            Goodbye::ConnectionLimit { .. } | Goodbye::DuplicateIdentity
        );
        if is_refusal {
            let is_alone = self.sessions.active().is_empty();
            self.dialer.handle_refused(peer, is_alone, &reason, now);
        }
    }

    /// Closes a session.
    fn disconnect(&mut self, conn: ConnId, reason: &str, cause: CloseCause, now: Instant) {
        self.actions.close(conn, reason);
        self.drop_link(conn, reason, cause, now);
    }

    /// Handles the end of a session, by switching to another one or by withdrawing the link.
    fn drop_link(&mut self, conn: ConnId, reason: &str, cause: CloseCause, now: Instant) {
        self.broadcast.remove_session(conn);
        let Some(link) = self.sessions.remove(conn) else {
            // The session was inactive or already closed, so no link depended on it.
            return;
        };
        let peer = link.peer();

        // If another session takes over, the link stays up. Only the updates that were in flight
        // are lost, and a full digest recovers them.
        if let Some(successor) = self.select_active(peer, None, now) {
            let (_, mut cx) = self.gossip(now);
            cx.send_full_digest(successor);
            return;
        }

        debug!(%peer, ?cause, "lost the last session with a neighbour");
        self.withdraw_link(peer, cause, now);

        let was_stable = cause == CloseCause::Failure && link.age(now) >= STABLE_SESSION_AGE;
        self.dialer
            .handle_disconnected(peer, was_stable, reason, now);

        let (broadcast, mut cx) = self.gossip(now);
        broadcast.repair_trees(conn, &mut cx);
    }

    /// Removes the link to a former neighbour from the topology, and tells the other peers.
    fn withdraw_link(&mut self, peer: PeerId, cause: CloseCause, now: Instant) {
        self.router.withdraw(self.config.id, peer);
        self.peers.mark_dirty(peer);

        match cause {
            // Both peers are still alive and reachable over other links, so this is not urgent.
            CloseCause::SessionLimit => {
                let reachable = self.peers.reachable().len();
                self.link_advertiser.handle_link_shed(peer, reachable, now);
            }
            CloseCause::Failure | CloseCause::Deliberate => {
                self.link_advertiser.handle_link_down(peer, now);
                self.publish_due_links(now);
            }
        }
    }

    // This peer's own records.

    fn publish_own(&mut self, key: Key, value: Option<Bytes>, now: Instant) {
        let own = self.config.id;
        let before = self.replica.position(own);
        if self.replica.publish(&key, value.as_deref(), now) {
            self.broadcast.mark_changed(own, before);
        }
    }

    fn publish_info(&mut self, now: Instant) {
        let info = PeerInfo {
            nickname: self.config.nickname.clone(),
            version: self.config.version.clone(),
            addresses: self.config.addresses.clone(),
            instance: self.config.instance,
            proof: self.members.proof().cloned(),
            preferred: self.chooser.preferred().to_vec(),
        };
        self.publish_own(PeerInfo::key(), Some(info.encode()), now);
    }

    fn publish_due_links(&mut self, now: Instant) {
        for peer in self.link_advertiser.take_due(now) {
            let info = self.sessions.link_to(peer).map(|link| LinkInfo {
                address: link.address(),
                dialled: link.is_outbound(),
                instance: link.session().instance,
            });
            self.publish_own(LinkInfo::key(peer), info.map(|info| info.encode()), now);
        }
    }

    /// Starts a new record epoch if another peer's position `theirs` is ahead of this peer's own.
    fn bump_epoch(&mut self, theirs: Position, now: Instant) {
        let before = self.replica.position(self.config.id);
        if !self.epoch.bump(before, theirs, now) {
            return;
        }

        let epoch = self.epoch.get();
        debug!(
            epoch,
            ?theirs,
            "the mesh is ahead of this peer; starting a new epoch"
        );
        self.replica.begin_epoch(epoch);
        self.router.begin_epoch(epoch);
        self.broadcast.mark_changed(self.config.id, before);

        // Skip the usual delay: if the daemon restarted first, it would be behind again.
        self.persist();
    }

    // Gossip.

    /// Borrows the broadcast protocol together with the parts that it works with.
    fn gossip(&mut self, now: Instant) -> (&mut Broadcast, broadcast::Context<'_>) {
        let cx = broadcast::Context {
            replica: &mut self.replica,
            router: &mut self.router,
            sessions: &self.sessions,
            rng: &mut self.rng,
            actions: &mut self.actions,
            now,
        };
        (&mut self.broadcast, cx)
    }

    fn push_changes(&mut self, now: Instant) {
        let (broadcast, mut cx) = self.gossip(now);
        for owner in broadcast.push_changes(&mut cx) {
            self.cache.mark_dirty(owner, now);
        }
    }

    fn handle_digest(&mut self, conn: ConnId, digest: &Digest, now: Instant) {
        let (broadcast, mut cx) = self.gossip(now);
        let Some(comparison) = broadcast.compare_digest(conn, digest, &mut cx) else {
            return;
        };

        // Bump the epoch first, so that the reply already has this peer's new position.
        self.bump_epoch(comparison.own_position(), now);
        let (broadcast, mut cx) = self.gossip(now);
        broadcast.reply_to_digest(digest, comparison, &mut cx);
    }

    fn handle_summary(&mut self, conn: ConnId, summary: &[u32], now: Instant) {
        let (broadcast, mut cx) = self.gossip(now);
        broadcast.handle_summary(conn, summary, &mut cx);
    }

    fn handle_delta(&mut self, conn: ConnId, delta: Delta, now: Instant) {
        let Some(link) = self.sessions.get(conn) else {
            return;
        };
        let sender = link.peer();
        let remote = link.session().remote;
        let owner = delta.owner;
        let theirs = delta.position();

        if owner == self.config.id {
            // These records come from an earlier instance, or from another host with this key.
            let suspects = self.duplicates.suspects(&delta);
            self.verify_duplicate(&suspects, now);
        } else if !self.authorise_delta(&delta, sender == owner, now) {
            trace!(%owner, %sender, "dropping a delta that is not authorised");
            return;
        }

        let (broadcast, mut cx) = self.gossip(now);
        if !broadcast.screen_delta(conn, &delta, &mut cx) {
            return;
        }

        // The replica ignores the marker of an owner without records.
        if theirs.is_forgotten() && self.absent.contains(owner) {
            self.forget(owner, now);
        }

        // Whether the delta was news decides whether the sender stays in the owner's tree.
        let applied = self.apply_delta(delta, sender, now);
        let (broadcast, mut cx) = self.gossip(now);
        broadcast.handle_applied(conn, owner, theirs, &applied, &mut cx);

        match applied {
            Applied::Own(theirs) => self.bump_epoch(theirs, now),
            Applied::Refused(error) => {
                let message = format!("rejected gossip update from {remote}: {error}");
                let remedy = "if this repeats, check that host's version and `weave logs`";
                let warning = Warning::new(Code::GOSSIP_FAILED, message, remedy).about(remote.ip());
                self.problems.warn(warning, now);
            }
            Applied::Updated { .. } | Applied::Known | Applied::Gap => {}
        }
    }

    /// Applies a delta to the replica and processes the changed records.
    fn apply_delta(&mut self, delta: Delta, sender: PeerId, now: Instant) -> Applied {
        let owner = delta.owner;
        let mut applied = self.replica.apply(delta, sender, now);
        let Applied::Updated {
            before,
            changes,
            forgotten,
        } = &mut applied
        else {
            return applied;
        };
        self.broadcast.mark_changed(owner, *before);
        self.absent.remove(owner);

        // Callers need only the kind of outcome, so the changes can move into the events.
        let changes = std::mem::take(changes);
        if *forgotten {
            self.handle_forgotten(owner, changes, now);
            return applied;
        }
        self.process_changes(owner, changes, now);

        // A new or returning owner must be reported as reachable, or else start to expire.
        if *before == Position::default() || before.is_forgotten() {
            self.peers.mark_dirty(owner);
        }
        applied
    }

    /// Updates the mesh's own state for a peer's changed records, and delivers them.
    fn process_changes(&mut self, owner: PeerId, changes: Changes, now: Instant) {
        for (kind, old, new) in changes {
            if kind.is_internal() {
                for change in new.records.changes_since(&old) {
                    self.process_record(owner, kind, change, now);
                }
            }
            if !new.is_stale {
                self.peers.handle_confirmed(owner, kind);
            }
            if let Some(event) = self.record_event(owner, kind, new) {
                self.actions.event(event);
            }
        }
    }

    /// Applies a change to a record that describes the mesh itself.
    fn process_record(&mut self, owner: PeerId, kind: Kind, change: Change<'_>, now: Instant) {
        let Change { id, new: value, .. } = change;
        match (kind, value) {
            (Kind::LINK, _) => self.process_link_record(owner, id, value.is_some(), now),
            (Kind::PEER, _) => self.process_peer_record(owner, value, now),
            (Kind::REMOVED, Some(value)) => self.members.apply_removal(owner, id, value, now),
            (Kind::ROTATION, _) => {
                self.members.roster.handle_record(owner, value);
                self.peers.mark_dirty(owner);
            }
            // A reboot within the usual delay would leave this host waiting for the peer.
            (Kind::LEAVING, _) => self.persist_at = Some(now),
            (Kind::STOPPING, _) => self.deliver_replicas(owner),
            (Kind::PAIRING, _) => self.handle_pairing_record(owner, value),
            (Kind::LAPSED, _) => self.lapsed.handle_record(owner, value),
            _ => {}
        }
    }

    fn process_peer_record(&mut self, owner: PeerId, value: Option<&[u8]>, now: Instant) {
        let info = value.and_then(PeerInfo::decode);
        if let Some(info) = &info {
            self.handle_nickname(owner, &info.nickname);
            self.dialer.set_advertised(owner, &info.addresses, now);
            self.schedule_persist(now);
        }
        self.peers.set_info(owner, info);

        // The file must not begin with a certificate that has since been replaced.
        self.cache.compact(owner);
    }

    fn process_link_record(&mut self, owner: PeerId, id: &[u8], is_up: bool, now: Instant) {
        let Some(neighbour) = LinkInfo::neighbour(id) else {
            return;
        };
        self.broadcast.mark_urgent(owner);

        if is_up {
            self.router.advertise(owner, neighbour);

            // This may be the second half of the link, which confirms the addresses of both ends.
            self.learn_address(owner, neighbour, now);
            self.learn_address(neighbour, owner, now);
        } else {
            self.router.withdraw(owner, neighbour);
            let (broadcast, mut cx) = self.gossip(now);
            broadcast.handle_link_withdrawn(owner, neighbour, &mut cx);
        }
    }

    /// Learns the address of `peer` from the link record of `witness`, provided that both ends
    /// advertise the link. This stops a peer from directing dials in the name of peers it never
    /// connected to.
    fn learn_address(&mut self, witness: PeerId, peer: PeerId, now: Instant) {
        if witness == self.config.id || peer == self.config.id {
            return;
        }
        if self.replica.get(peer, &LinkInfo::key(witness)).is_none() {
            return;
        }

        let value = self.replica.get(witness, &LinkInfo::key(peer));
        if let Some(info) = value.and_then(LinkInfo::decode) {
            let source = AddressSource::of_session(info.dialled);
            self.dialer.learn(peer, info.address, source, now);
            self.schedule_persist(now);
        }
    }

    // Housekeeping.

    fn handle_forgotten(&mut self, peer: PeerId, gone: Changes, now: Instant) {
        self.process_changes(peer, gone, now);

        self.members.forget(peer);
        self.members.roster.forget(peer);
        self.edit_pairing(|pairing| pairing.retain_members(|member| *member != peer));
        self.lapsed.forget(peer, now);
        self.router.forget(peer);
        self.is_choice_outdated |= self.choices.paths.remove(&peer).is_some();
        if !self.sessions.is_neighbour(peer) {
            self.dialer.forget(peer);
        }
        self.peers.forget(peer, &mut self.actions, now);
        self.persist_at = Some(now);
    }

    fn run_housekeeping(&mut self, now: Instant) {
        self.housekeeping_rounds += 1;

        // Retry an epoch bump that the rate limit held back.
        let deferred = self.epoch.take_deferred();
        self.bump_epoch(deferred, now);

        self.expire(now);
        self.update_pairing(now);
        self.request_absent();
        self.repeat_unreachable(now);
        self.router.optimise(now);
        if self.housekeeping_rounds.is_multiple_of(RETURN_ROUNDS) {
            self.retry_preferred_addresses(now);
        }

        let has_neighbours = !self.sessions.active().is_empty();
        if self.housekeeping_rounds.is_multiple_of(ANTI_ENTROPY_ROUNDS) && has_neighbours {
            // The dialer may have discarded unreachable addresses since the last write.
            self.schedule_persist(now);
            let (_, mut cx) = self.gossip(now);
            cx.send_summary();
        }

        // Shed the sessions that were admitted beyond the limit for peers with no other link.
        while let Some(victim) = session_limit::excess(
            &self.sessions,
            self.router.topology(),
            &self.dialer,
            &mut self.rng,
        ) {
            self.evict(victim, now);
        }
    }

    /// Drops the peers and records whose grace period or retention has ended.
    fn expire(&mut self, now: Instant) {
        for peer in self.members.take_overdue(now) {
            debug!(%peer, "peer did not join the swarm in time");
            self.apply_standing(peer, now);
        }
        for key in self.members.expire_removal_records(now) {
            self.publish_own(key, None, now);
        }

        if self.lapsed.end_probations(now) {
            self.schedule_persist(now);
        }

        for (owner, changes) in self.replica.drop_stale(now) {
            self.process_changes(owner, changes, now);
        }

        self.forget_departed(now);
        self.forget_expired(now);
        for peer in self.peers.take_old_tombstones(now) {
            if !self.replica.contains(peer) {
                self.replica.drop_forgotten(peer);
                self.broadcast.remove_owner(peer);
                self.members.roster.drop_proof(peer);
            }
        }
    }

    /// Schedules a write of the peer addresses to disk.
    fn schedule_persist(&mut self, now: Instant) {
        self.persist_at.get_or_insert(now + PERSIST_DELAY);
    }

    fn persist(&mut self) {
        self.actions.push(Action::Persist {
            peers: self.persisted_peers(),
            epoch: self.epoch.counter(),
            lapsed: self.lapsed.causes(),
        });
    }

    /// Returns the peers through which the next instance can find the mesh, or that it should miss.
    fn persisted_peers(&self) -> Vec<KnownPeer> {
        // Keep the peers of the previous instance too, whose records may not have arrived yet.
        let mut ids: BTreeSet<_> = self.replica.positions().map(|(id, _)| id).collect();
        ids.extend(self.config.known.iter().map(|known| known.id));

        let mut peers = Vec::new();
        for id in ids {
            let known = KnownPeer {
                id,
                addresses: self.dialer.addresses(id),
                has_failed: self.peers.has_failed(id),
                is_blocked: self.peers.is_blocked(id),
                nickname: self.stored_nickname(id),
            };
            let is_gone = self.is_leaving(id) || self.replica.position(id).is_forgotten();
            if !is_gone && (known.nickname.is_some() || !known.addresses.is_empty()) {
                peers.push(known);
            }
        }
        peers
    }

    /// Returns a peer's nickname, shortened so that the peer cannot fill the disk with it.
    fn stored_nickname(&self, peer: PeerId) -> Option<String> {
        let nickname = match self.peers.info(peer) {
            Some(info) => info.nickname.as_str(),
            None => self.absent.nickname(peer)?,
        };
        Some(nickname.chars().take(MAX_NICKNAME_LEN).collect())
    }

    /// Returns whether the previous instance knew `peer`.
    fn was_known(&self, peer: PeerId) -> bool {
        self.config.known.iter().any(|known| known.id == peer)
    }
}

/// Returns why a record cannot be replicated, if it cannot.
fn size_error((id, value): (&[u8], &[u8])) -> Option<PublishError> {
    if id.len() > MAX_KEY_ID {
        return Some(PublishError::NameTooLong(id.len()));
    }
    (value.len() > MAX_VALUE).then_some(PublishError::ValueTooLong(value.len()))
}

/// Creates a dialer that knows the addresses persisted by the previous instance.
fn new_dialer(config: &MeshStateConfig, rng: &mut ChaCha8Rng, now: Instant) -> Dialer {
    let mut seeder = ChaCha8Rng::seed_from_u64(rng.random());
    let dialer_rng = ChaCha8Rng::from_rng(&mut seeder);
    let mut dialer = Dialer::new(config.id, config.discovery, config.conn_limit, dialer_rng);
    dialer.set_own_addresses(&config.addresses, now);

    for known in &config.known {
        for address in &known.addresses {
            dialer.learn(known.id, *address, AddressSource::Advertised, now);
        }
    }
    dialer
}
