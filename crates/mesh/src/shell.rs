//! The IO shell around [`MeshState`]. It executes the state machine's actions on connections,
//! subscribers and persistent state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use rustls_pki_types::UnixTime;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tracing::{Instrument, Span, field};
use weave_common::store::Store;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning, WarningSource, Warnings};

use super::action::Action;
use super::addresses::{Choices, Host, Route};
use super::config::{MeshConfig, MeshStateConfig};
use super::dial::KnownPeer;
use super::events::Subscriber;
use super::lapsed::Lapse;
use super::password::pairing::Pairing;
use super::password::{
    Keyring, PasswordKey, PasswordKeys, Passwords, RotationId, SetPasswordError,
};
use super::persistence::{PersistentState, StoredMembership};
use super::session::membership::{Membership, Removed, Swarm};
use super::session::{ConnId, Session};
use super::state::MeshState;
use super::trust::{self, Credential, Trust};
use super::{CacheWrite, MeshCounters, MeshEvent, MeshStatus, RotationStatus, cache};
use crate::dial::targets::TargetsBySource;
use crate::gossip::message::Message;
use crate::session::admission::HandshakeLimiter;
use crate::session::connection::{
    self, CLOSE_TIMEOUT, ConnectionEvent, Failure, Handler, SendQueue, SendQueueReceiver,
};
use crate::session::credentials::Credentials;
use crate::session::handshake::Role;
use crate::session::identity::Identity;
use crate::session::listener;
use crate::session::refusal::Penalty;

/// How long a peer may be unreachable before its records are dropped from the mesh. Long enough for
/// a host that is switched off over a long weekend.
const FORGET_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);

struct Connection {
    queue: SendQueue,
    task: AbortHandle,
    /// Whether the handshake has completed.
    is_established: bool,
    /// Whether this is an established session with another peer.
    is_session: bool,
    /// Carries the remote address and, after the handshake, the peer's name. Events name it as
    /// their parent, because one connection's task often acts on other connections.
    span: Span,
}

/// The mesh state machine and the resources that it drives.
pub(super) struct Shell {
    config: MeshConfig,
    pub(super) credentials: Arc<Credentials>,
    pub(super) state: MeshState,
    /// The state to persist, watched by `writer`.
    pub(super) persistent: watch::Sender<PersistentState>,
    /// The latest rotation of the password that is on disk.
    pub(super) stored_rotation: watch::Sender<Option<RotationId>>,
    /// The credentials with which peers can join. They are stored together with the lapsed peers.
    accepted: BTreeSet<Credential>,
    /// The unresolved targets, watched by the resolver task.
    pub(super) configured: watch::Sender<TargetsBySource>,
    /// The paths to the peers, which are updated before the events that follow from them.
    pub(super) choices: watch::Sender<Choices>,
    warnings: Warnings,
    pub(super) unwritable_state: WarningSource,
    unproven_membership: WarningSource,
    /// The listener, resolver and timer tasks.
    pub(super) background: JoinSet<()>,
    /// The task that writes `persistent` to disk.
    pub(super) writer: Option<JoinHandle<()>>,
    /// Receives inbound connections that carry tunnel datagrams.
    pub(super) datagrams: Option<mpsc::Sender<TcpStream>>,
    connections: BTreeMap<ConnId, Connection>,
    tasks: JoinSet<()>,
    admission: HandshakeLimiter,
    subscribers: Vec<Subscriber>,
    listening: listener::Status,
    counters: Arc<Mutex<MeshCounters>>,
    /// Cache updates waiting to be written.
    cache_writes: Vec<CacheWrite>,
    /// Whether the cache of the previous instance has been loaded.
    is_current: bool,
}

impl Shell {
    /// Creates the shell from the persistent state. Blocks the thread.
    pub(super) fn load(
        config: MeshConfig,
        store: Option<&Store>,
        listening: listener::Status,
    ) -> Self {
        let warnings = Warnings::default();
        let unwritable_state = warnings.source("mesh state");
        let identity = Identity::load(store, &unwritable_state);
        let mut persistent = PersistentState::load(store);
        persistent.epoch = identity.epoch();

        // The configured port may be 0, so prefer the one that was actually bound.
        let port = listening.as_ref().map_or(config.port, SocketAddr::port);
        let state_config = state_config(&config, &identity, &persistent, port);
        let rng = ChaCha8Rng::from_seed(rand::random());
        let trust = persistent.trust.as_mut();
        let pairing = trust.map(|trust| trust.ensure_pairing(&persistent.peers).clone());
        let trust = persistent.trust.as_mut();
        let passwords = select_passwords(config.password.clone(), &config.swarm, trust);
        let credentials = Credentials::new(identity, passwords.clone(), &config.nickname, port);
        let trust = persistent.trust.as_ref();
        let accepted = trust
            .map(|trust| trust.accepted.clone())
            .unwrap_or_default();

        let mut shell = Self {
            state: MeshState::new(state_config, rng, Instant::now()),
            credentials: Arc::new(credentials),
            persistent: watch::Sender::new(persistent),
            stored_rotation: watch::Sender::new(passwords.rotation()),
            accepted,
            configured: watch::Sender::new(config.targets.iter().cloned().collect()),
            choices: watch::Sender::default(),
            unwritable_state,
            unproven_membership: warnings.source("swarm"),
            warnings,
            background: JoinSet::new(),
            writer: None,
            datagrams: None,
            connections: BTreeMap::new(),
            tasks: JoinSet::new(),
            admission: HandshakeLimiter::default(),
            subscribers: Vec::new(),
            listening,
            counters: Arc::default(),
            cache_writes: Vec::new(),
            is_current: false,
            config,
        };

        // This must precede the first handshake, or the host would admit peers that it must not.
        shell.state.handle_passwords(passwords, Instant::now());
        if let Some(pairing) = pairing {
            shell.state.handle_pairing(pairing);
        }
        if shell.config.is_password_refused {
            shell.state.handle_password_refused();
        }
        shell.renew_membership();

        shell
            .state
            .handle_data_path(shell.config.explicit_address());
        shell.state.handle_trusted(shell.config.trusted.clone());
        shell.check_host(Host::read());

        if let Some(cache) = &shell.config.cache {
            cache::remove_other_caches(cache, shell.credentials.identity.id());
        }
        shell
    }

    pub(super) fn config(&self) -> &MeshConfig {
        &self.config
    }

    /// Processes timers and deferred work. Returns the next deadline and the pending cache updates.
    pub(super) fn advance(&mut self, handler: &impl Handler) -> (Instant, Vec<CacheWrite>) {
        self.state.handle_timeout(Instant::now());
        self.execute_all(handler);

        // Reap the tasks of closed connections.
        while self.tasks.try_join_next().is_some() {}

        let deadline = match self.state.poll_timeout() {
            Some((deadline, _)) => deadline,
            None => Instant::now(),
        };
        (deadline, std::mem::take(&mut self.cache_writes))
    }

    /// Executes all actions, including those produced by deferred work.
    pub(super) fn execute_all(&mut self, handler: &impl Handler) {
        self.choose_addresses();
        while let Some(action) = self.state.poll_action(Instant::now()) {
            self.execute(action, handler);
        }
    }

    /// Executes only the actions that are already queued.
    pub(super) fn execute_queued(&mut self, handler: &impl Handler) {
        while let Some(action) = self.state.poll_queued() {
            self.execute(action, handler);
        }
    }

    fn execute(&mut self, action: Action, handler: &impl Handler) {
        match action {
            Action::Dial { conn, address } => self.dial(conn, address, handler),
            Action::Send { conn, message } => self.send(conn, &message),
            Action::Close { conn, reason } => self.close(conn, &reason),
            Action::Membership(membership) => self.set_membership(membership),
            Action::Keyring(keyring) => self.set_keyring(keyring),
            Action::Pairing(pairing) => self.set_pairing(pairing),
            Action::Event(event) => self.deliver(&event),
            Action::Persist {
                peers,
                epoch,
                lapsed,
            } => self.persist(peers, epoch, lapsed),
            Action::WriteCache(write) => self.cache_writes.push(write),
            Action::RegenerateIdentity { evidence } => {
                tracing::warn!(
                    evidence,
                    "duplicate identity detected, probably a cloned host; generating a new one"
                );
                self.persistent
                    .send_modify(|persistent| persistent.is_cloned = true);
            }
        }
    }

    fn dial(&mut self, conn: ConnId, address: SocketAddr, handler: &impl Handler) {
        let source = self.source_for(address.ip());
        self.spawn_connection(conn, address, |credentials, outbox| {
            tracing::debug!("dialling");
            connection::dial(conn, source, address, credentials, outbox, handler.clone())
        });
    }

    /// Delivers an event to all subscribers, and removes those whose receiver was dropped.
    fn deliver(&mut self, event: &MeshEvent) {
        self.subscribers
            .retain_mut(|subscriber| subscriber.deliver(event));
    }

    /// Passes the state machine's persistent state to the writer task, if it has changed.
    fn persist(&self, peers: Vec<KnownPeer>, epoch: u64, lapsed: BTreeMap<PeerId, Lapse>) {
        self.persistent.send_if_modified(|persistent| {
            let before = persistent.clone();
            persistent.peers = peers;
            persistent.epoch = epoch;
            if let Some(trust) = &mut persistent.trust {
                trust.lapsed = lapsed;
                trust.accepted = self.accepted.clone();
            }
            *persistent != before
        });
    }

    /// Returns whether the current password would stay the same if the host were given `key`.
    pub(super) fn knows_password(&self, key: PasswordKeys) -> bool {
        let mut trust = self.persistent.borrow().trust.clone();
        let after = select_passwords(Some(key), &self.config.swarm, trust.as_mut());
        let before = &self.credentials.passwords;
        after.rotation() == before.rotation() && after.current() == before.current()
    }

    /// Replaces the key that the host was given, provided that the current password stays the same.
    pub(super) fn set_password(&mut self, key: PasswordKeys) -> Result<(), SetPasswordError> {
        if !self.knows_password(key.clone()) {
            return Err(SetPasswordError);
        }

        self.config.password = Some(key);
        let passwords = self.reselect_passwords();
        self.state.handle_reconfigured(passwords);
        Ok(())
    }

    /// Selects the passwords for future handshakes after a change of the settings or the swarm.
    fn reselect_passwords(&mut self) -> Passwords {
        let mut trust = self.persistent.borrow().trust.clone();
        let configured = self.config.password.clone();
        let passwords = select_passwords(configured, &self.config.swarm, trust.as_mut());

        self.persistent
            .send_modify(|persistent| persistent.trust = trust);
        Arc::make_mut(&mut self.credentials).passwords = passwords.clone();
        passwords
    }

    /// Persists `pairing`, and uses the key that it may have brought for future handshakes.
    fn set_pairing(&mut self, pairing: Pairing) {
        let stored = self.state.passwords().stored.clone();
        Arc::make_mut(&mut self.credentials).passwords.stored = stored;
        self.accepted = self.accepted_credentials(&self.credentials.membership);

        self.persistent.send_modify(|persistent| {
            if let Some(trust) = &mut persistent.trust {
                trust.pairing = Some(pairing);
                trust.accepted = self.accepted.clone();
            }
        });
    }

    /// Uses `keyring` for future handshakes and persists it.
    fn set_keyring(&mut self, keyring: Arc<Keyring>) {
        let before = self.credentials.passwords.keyring.as_ref();
        for host in keyring.removed().rev().take(RotationStatus::MAX_REMOVED) {
            if !before.is_some_and(|before| before.has_removed(host.id)) {
                tracing::warn!(host = host.id.called(&host.nickname), "a host was removed");
            }
        }
        tracing::info!(
            generation = keyring.generation(),
            "the password was replaced"
        );

        // Handshakes in progress keep the credentials that they started with.
        let credentials = Arc::make_mut(&mut self.credentials);
        credentials.passwords.keyring = Some(Arc::clone(&keyring));
        self.accepted = self.accepted_credentials(&self.credentials.membership);

        self.persistent.send_modify(|persistent| {
            persistent
                .trust
                .get_or_insert_default()
                .set_keyring(keyring);
        });
    }

    /// Handles the news that `state` is on disk.
    pub(super) fn handle_saved(&mut self, state: &PersistentState) {
        if let Some(keyring) = state.trust.as_ref().and_then(Trust::keyring) {
            self.stored_rotation.send_replace(Some(keyring.id()));
            self.state
                .handle_keyring_stored(keyring.id(), Instant::now());
        }
    }

    /// Returns whether any subscriber's backlog exceeds the limit.
    pub(super) fn has_slow_subscribers(&mut self) -> bool {
        self.subscribers.iter_mut().any(Subscriber::is_behind)
    }

    /// Sends the current state to a new subscriber and registers it for future events.
    pub(super) fn subscribe(&mut self, mut subscriber: Subscriber) {
        // The results are ignored, because a closed subscriber is removed at the next event.
        for event in self.state.initial_events() {
            subscriber.deliver(&event);
        }
        if self.is_current {
            subscriber.deliver(&MeshEvent::Current);
        }

        self.subscribers.push(subscriber);
    }

    /// Notifies the subscribers that the cache of the previous instance has been loaded.
    pub(super) fn set_current(&mut self) {
        // The subscribers rely on the paths to the cached peers.
        self.choose_addresses();
        self.is_current = true;
        self.deliver(&MeshEvent::Current);
    }

    pub(super) fn status(&self) -> MeshStatus {
        let mut status = self.state.status(Instant::now());
        status.listening = self.listening.clone().map_err(|error| error.message);
        status.counters = *self.counters.lock();

        if let Err(error) = &self.listening {
            let message = format!("other hosts cannot connect to this one: {}", error.message);
            status
                .warnings
                .push(Warning::new(Code::LISTEN_FAILED, message, &error.remedy).about("mesh"));
        }
        status.warnings.extend(self.warnings.all());
        status
    }

    /// Records the listening address or the bind error.
    pub(super) fn set_listening(&mut self, listening: listener::Status) {
        if listening != self.listening {
            let listening = listening.as_ref().map_err(|error| &error.message);
            tracing::info!(?listening, "mesh listener state changed");
        }
        self.listening = listening;
    }

    /// Starts the handshake on an inbound connection, unless its source is rate limited.
    pub(super) fn accept(&mut self, stream: TcpStream, remote: SocketAddr, handler: &impl Handler) {
        let conn = self.state.accept();
        let now = Instant::now();
        let is_peer = || self.state.has_peer_at(remote.ip());
        if !self.admission.begin(conn, remote.ip(), is_peer, now) {
            tracing::debug!(%remote, "rejecting connection: handshake rate limit exceeded");
            return;
        }

        // Abort the oldest handshake and not the new one, so that idle clients cannot lock peers
        // out.
        if let Some(oldest) = self.admission.excess() {
            self.admission.end(oldest, Penalty::AuthFailure, now);
            self.close(oldest, "too many pending handshakes");
        }

        self.spawn_connection(conn, remote, |credentials, outbox| {
            tracing::debug!("accepted connection");
            let handler = handler.clone();
            connection::run(
                conn,
                stream,
                remote,
                Role::Responder,
                credentials,
                outbox,
                handler,
            )
        });
    }

    /// Spawns the task that `run` creates for a connection, and registers the connection.
    fn spawn_connection<F>(
        &mut self,
        conn: ConnId,
        address: SocketAddr,
        run: impl FnOnce(Arc<Credentials>, SendQueueReceiver) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let (queue, outbox) = connection::queue(&self.counters);

        let mut credentials = Arc::clone(&self.credentials);
        if let Some(known) = self.state.closed_membership() {
            Arc::make_mut(&mut credentials).closed_membership = Some(known);
        }
        if let Some(invitations) = self.state.invitations() {
            Arc::make_mut(&mut credentials).invitations = Some(invitations);
        }

        // The connection outlives whatever caused it, so its span has no parent.
        let span = tracing::info_span!(parent: None, "peer", %address, name = field::Empty);
        let run = span.in_scope(|| run(credentials, outbox));

        let connection = Connection {
            queue,
            task: self.tasks.spawn(run.instrument(span.clone())),
            is_established: false,
            is_session: false,
            span,
        };
        self.connections.insert(conn, connection);
    }

    /// Handles an event from a connection's task.
    pub(super) fn handle_event(&mut self, conn: ConnId, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Established(session) => self.handle_session(conn, session),
            ConnectionEvent::Failed(remote, failure) => self.handle_failure(conn, remote, &failure),
            ConnectionEvent::Datagrams(stream) => self.handle_datagrams(conn, stream),
            // The ping only has to trigger a TCP acknowledgement, so the pong is ignored.
            ConnectionEvent::Silent => self.send(conn, &Message::Ping(0)),
            ConnectionEvent::CaughtUp => {
                tracing::debug!("the send queue has drained; resynchronising");
                self.state.handle_caught_up(conn);
            }
            ConnectionEvent::Closed(error) => self.handle_closed(conn, &error.to_string()),
        }
    }

    fn handle_session(&mut self, conn: ConnId, session: Session) {
        let now = Instant::now();
        let Some(connection) = self.connections.get_mut(&conn) else {
            return;
        };
        self.admission.succeed(conn);
        connection.is_established = true;

        // A host with this peer's own key does not count as a session.
        if session.peer != self.credentials.identity.id() {
            let name = session.peer.called(&session.nickname);
            connection.span.record("name", name);
            tracing::info!(parent: &connection.span, "session established");
            connection.is_session = true;
            self.counters.lock().sessions += 1;
        }

        // A VPN that has just started must be known before this peer announces itself.
        if !self.state.has_address(session.local.ip()) {
            self.check_host(Host::read());
        }
        self.state.handle_session(conn, session, now);
        self.choose_addresses();
    }

    /// Handles a failed connection and charges its penalty to its source address.
    fn handle_failure(&mut self, conn: ConnId, remote: SocketAddr, failure: &Failure) {
        let refusal = &failure.refusal;
        let now = Instant::now();
        if self.connections.remove(&conn).is_none() {
            return;
        }
        let was_inbound = self.admission.end(conn, failure.penalty, now);

        // Report inbound authentication failures such as a wrong password, but not port scans.
        if !was_inbound || refusal.is_auth_failure() {
            tracing::debug!(%refusal, "failed to establish session");
        }
        match failure.peer {
            Some(peer) => self
                .state
                .handle_handshake_failed(conn, remote, peer, refusal, now),
            None => self.state.handle_dial_failed(conn, remote, refusal, now),
        }
    }

    /// Hands a connection that carries tunnel datagrams to its subscriber.
    fn handle_datagrams(&mut self, conn: ConnId, stream: TcpStream) {
        // The connection is still unauthenticated.
        self.admission.end(conn, Penalty::NonMember, Instant::now());
        if self.connections.remove(&conn).is_none() {
            return;
        }

        // The connection is closed if there is no subscriber or its queue is full.
        if let Some(datagrams) = &self.datagrams {
            let _ = datagrams.try_send(stream);
        }
    }

    /// Handles a session that was closed by the remote peer or by a transport failure.
    fn handle_closed(&mut self, conn: ConnId, reason: &str) {
        if let Some(connection) = self.connections.remove(&conn) {
            self.log_close(&connection, reason);
            self.state.handle_closed(conn, reason, Instant::now());
        }
    }

    /// Queues a message on a session. Does nothing if the session has been closed.
    fn send(&mut self, conn: ConnId, message: &Message) {
        if let Some(connection) = self.connections.get(&conn)
            && connection.queue.push(message).is_err()
        {
            connection.task.abort();
            self.handle_closed(conn, "send queue overflow: the remote host is not reading");
        }
    }

    fn close(&mut self, conn: ConnId, reason: &str) {
        let Some(connection) = self.connections.remove(&conn) else {
            return;
        };
        self.log_close(&connection, reason);
        self.admission.end(conn, Penalty::None, Instant::now());

        // A pending handshake has nothing to flush.
        if !connection.is_established {
            connection.task.abort();
            return;
        }

        // Closing the queue makes the task flush it and end, unless the peer has stopped reading.
        drop(connection.queue);
        tokio::spawn(async move {
            tokio::time::sleep(CLOSE_TIMEOUT * 2).await;
            connection.task.abort();
        });
    }

    fn log_close(&mut self, connection: &Connection, reason: &str) {
        if connection.is_session {
            tracing::info!(parent: &connection.span, reason, "session closed");
            self.counters.lock().terminations += 1;
        } else {
            tracing::debug!(parent: &connection.span, reason, "connection closed");
        }
    }

    /// Updates this host's swarm credentials.
    pub(super) fn set_swarm(&mut self, swarm: Swarm) {
        let was_standalone = self.config.swarm == Swarm::None;
        self.config.swarm = swarm;

        if was_standalone != (self.config.swarm == Swarm::None) {
            let passwords = self.reselect_passwords();
            if passwords != *self.state.passwords() {
                self.state.handle_passwords(passwords, Instant::now());
            }
        }
        self.renew_membership();
    }

    /// Recomputes this host's membership. If it is in a swarm but cannot prove it, all peers are
    /// rejected.
    fn renew_membership(&mut self) {
        let time = UnixTime::now();
        let membership = self.prove_membership(time);

        // A password replaces the swarm's certificates as the means of authentication.
        let has_password = self.credentials.passwords.current().is_some();
        match membership.unproven() {
            Some(reason) if !has_password => {
                let what = format!(
                    "cannot prove this host's swarm membership, so all other hosts are rejected: \
                     {reason}"
                );
                let remedy =
                    "check this node's state with `docker info`; the daemon keeps retrying";
                self.unproven_membership
                    .set(Warning::new(Code::MESH_UNAVAILABLE, what, remedy));
            }
            _ => self.unproven_membership.clear(),
        }

        // `Action::Membership` is deferred, and a peer may connect before it. Without a proof, that
        // peer would conclude that this host has left the swarm.
        self.present_membership(membership.clone());

        let accepted = self.accepted_credentials(&membership);
        let is_restricted = membership.is_in_swarm() && !has_password;
        self.state
            .handle_membership(membership, is_restricted, time, Instant::now());

        if accepted != self.accepted {
            let retired = trust::retirement(&self.accepted, &accepted);
            self.accepted = accepted;
            self.state
                .handle_credentials_changed(retired, Instant::now());
        }
    }

    /// Returns the credentials with which peers can join while this host has `membership`.
    fn accepted_credentials(&self, membership: &Membership) -> BTreeSet<Credential> {
        if let Some(key) = self.credentials.passwords.current() {
            return [Credential::Password(key.fingerprint())].into();
        }

        // A swarm does not retire a generated key, whose holders may be about to join it too.
        let mut accepted = BTreeSet::new();
        let persistent = self.persistent.borrow();
        let pairing = persistent.trust.iter().flat_map(|trust| &trust.pairing);
        for key in pairing.map(Pairing::key).filter(|key| key.is_generated()) {
            accepted.extend(
                self.accepted
                    .get(&Credential::Password(key.fingerprint()))
                    .cloned(),
            );
        }

        // A host that cannot prove its membership for the moment is still in its last swarm.
        let swarm = &membership.removed.swarm;
        if !swarm.is_empty() {
            accepted.insert(Credential::Swarm(swarm.clone()));
        }
        accepted
    }

    /// Builds the membership from the swarm credentials. If they are unusable, it is unproven.
    fn prove_membership(&self, time: UnixTime) -> Membership {
        let peer = self.credentials.identity.id();
        let StoredMembership { shown, removed } = self.persistent.borrow().membership.clone();
        let removed = Arc::new(removed);

        let swarm = self.config.swarm.clone();
        match Membership::new(swarm, peer, &removed, shown.as_ref(), time) {
            Ok(membership) => membership,
            Err(error) => Membership::without_proof(Swarm::Unproven(error.to_string()), removed),
        }
    }

    /// Uses `membership` for future handshakes and persists it.
    fn set_membership(&mut self, membership: Membership) {
        let before = self.persistent.borrow().membership.clone();
        let mut nodes: Vec<_> = membership.removed.until.keys().collect();
        nodes.retain(|node| !before.removed.until.contains_key(*node));
        if !nodes.is_empty() {
            tracing::warn!(?nodes, "excluding nodes that were removed from the swarm");
        }

        // Keep the last proof even if there is none now. A locked manager cannot sign a new one.
        let stored = StoredMembership {
            shown: membership.proof().or(before.shown.as_ref()).cloned(),
            removed: Removed::clone(&membership.removed),
        };

        self.present_membership(membership);

        if stored != before {
            self.persistent
                .send_modify(|persistent| persistent.membership = stored);
        }
    }

    /// Uses `membership` for future handshakes. Those in progress keep their credentials.
    fn present_membership(&mut self, membership: Membership) {
        self.credentials = Arc::new(Credentials {
            membership,
            ..Credentials::clone(&self.credentials)
        });
    }

    /// Sets the address that the swarm uses for this host's containers.
    pub(super) fn set_data_path(&mut self, address: Option<IpAddr>) {
        self.config.data_path = address;
        self.state.handle_data_path(self.config.explicit_address());
        self.check_host(Host::read());
    }

    /// Returns the address to which a connection to `to` must be bound, if any.
    pub(super) fn source_for(&self, to: IpAddr) -> Option<IpAddr> {
        match self.config.only_address() {
            Some(only) if only.is_ipv4() == to.is_ipv4() => Some(only),
            _ => self.state.choices().source_for(to),
        }
    }

    /// Reads the wall clock, and applies a new snapshot of the host's addresses.
    pub(super) fn check_host(&mut self, host: io::Result<Host>) {
        self.state.handle_time(UnixTime::now(), Instant::now());
        match host {
            Ok(host) => self.state.handle_host(host),
            Err(error) => tracing::warn!(%error, "failed to list this host's addresses; retrying"),
        }
        self.choose_addresses();
    }

    fn choose_addresses(&mut self) {
        let now = Instant::now();
        if !self.state.choose_addresses(&Route::look_up, now) {
            return;
        }

        self.choices
            .send_if_modified(|choices| update(choices, self.state.choices()));
        if self.config.bind.is_none_or(|ip| ip.is_unspecified()) {
            self.state.advertise_all(self.credentials.details.port, now);
        }
    }

    /// Closes all sessions. Returns the connection tasks, which are still flushing, and the task
    /// that writes the persistent state.
    pub(super) fn end(&mut self, handler: &impl Handler) -> (JoinSet<()>, Option<JoinHandle<()>>) {
        // Send records that were published just before the shutdown.
        self.advance(handler);
        self.state.shutdown(Instant::now());
        self.execute_queued(handler);

        // The state machine knows only established sessions, so pending handshakes remain.
        let pending: Vec<_> = self.connections.keys().copied().collect();
        for conn in pending {
            self.close(conn, "shutting down");
        }

        // Dropping the senders ends the subscriptions, and makes the writer store the last value
        // and exit.
        self.subscribers.clear();
        self.datagrams = None;
        self.persistent = watch::Sender::default();

        (std::mem::take(&mut self.tasks), self.writer.take())
    }
}

/// Returns the configuration of the state machine for a daemon that listens on `port`.
fn state_config(
    config: &MeshConfig,
    identity: &Identity,
    persistent: &PersistentState,
    port: u16,
) -> MeshStateConfig {
    let trust = persistent.trust.as_ref();
    MeshStateConfig {
        id: identity.id(),
        epoch: identity.epoch(),
        instance: identity.instance(),
        nickname: config.nickname.clone(),
        version: config.version.clone(),
        addresses: Vec::from_iter(config.bind.map(|ip| SocketAddr::new(ip, port))),
        discovery: config.discovery,
        conn_limit: config.conn_limit,
        forget_after: FORGET_AFTER,
        known: persistent.peers.clone(),
        lapsed: trust.map(|trust| trust.lapsed.clone()).unwrap_or_default(),
        renewed: identity.renewed(),
        signer: Some(identity.signer().clone()),
    }
}

/// Returns the passwords to use, given the key that the host was given and the stored `trust`, if that
/// is readable.
///
/// In a swarm, the certificates take the place of a generated key. That includes one that
/// was given, or the hosts that have joined with it would be cut off from those that have paired.
fn select_passwords(
    configured: Option<PasswordKeys>,
    swarm: &Swarm,
    trust: Option<&mut Trust>,
) -> Passwords {
    let is_chosen = |keys: &PasswordKeys| !keys.normalised.is_generated();
    let has_password = configured.as_ref().is_some_and(is_chosen)
        || trust.as_deref().is_some_and(Trust::has_chosen_password);
    if *swarm != Swarm::None && !has_password {
        return Passwords::default();
    }

    match trust {
        Some(trust) => trust.select_passwords(configured),
        None => Passwords::new(PasswordKey::random()),
    }
}

/// Makes `copy` equal to `current`, and returns whether it differed.
fn update<T: Clone + PartialEq>(copy: &mut T, current: &T) -> bool {
    let differs = copy != current;
    if differs {
        copy.clone_from(current);
    }
    differs
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;
    use weave_common::peer_address::PeerAddress;

    use super::*;
    use crate::gossip::message::Delta;
    use crate::session::handshake::Handshake;
    use crate::session::handshake::tests::credentials;
    use crate::{Key, Kind, Mesh, Presence, Records};

    fn peer(address: SocketAddr) -> PeerAddress {
        address.to_string().parse().unwrap()
    }

    fn config(target: Option<SocketAddr>) -> MeshConfig {
        MeshConfig {
            bind: Some(Ipv4Addr::LOCALHOST.into()),
            port: 0,
            password: Some(PasswordKey([1; 32]).into()),
            targets: vec![(
                "settings".to_owned(),
                target.map(peer).into_iter().collect(),
            )],
            ..MeshConfig::default()
        }
    }

    /// Establishes a session as a peer that never reads or writes afterwards.
    async fn idle_session(address: SocketAddr) -> (TcpStream, PeerId) {
        loop {
            let credentials = credentials(Some(1));
            let id = credentials.identity.id();
            // On a busy machine the handshake may time out, so retry.
            if let Some(stream) = run_handshake(address, credentials).await {
                return (stream, id);
            }
        }
    }

    /// Returns `None` if the mesh closes the connection.
    async fn run_handshake(address: SocketAddr, local: Arc<Credentials>) -> Option<TcpStream> {
        let mut handshake = Handshake::new(Role::Initiator, local, UnixTime::now());
        let mut stream = TcpStream::connect(address).await.unwrap();
        let mut buffer = [0; 1024];
        loop {
            if let Some(bytes) = handshake.poll_transmit() {
                stream.write_all(&bytes).await.ok()?;
            }
            if handshake.is_done() {
                return Some(stream);
            }
            let len = stream.read(&mut buffer).await.ok();
            let len = len.filter(|len| *len > 0)?;
            handshake.handle_bytes(&buffer[..len]).unwrap();
        }
    }

    #[tokio::test]
    async fn a_stalled_peer_is_disconnected_without_affecting_others() {
        let one = Mesh::start(config(None), None);
        let address = one.status().listening.unwrap();
        let two = Mesh::start(config(Some(address)), None);
        let mut at_one = one.subscribe();
        let (_stuck, stuck) = idle_session(address).await;
        let mut events = Vec::new();
        while !events.contains(&two.id()) || !events.contains(&stuck) {
            if let Some(MeshEvent::Reachable { peer, .. }) = at_one.recv().await {
                events.push(peer);
            }
        }
        let (records, changes) = (20_u32, 800_u32);
        let mut at_two = two.subscribe();
        let mut all = BTreeMap::new();
        for number in 0..changes {
            all.insert(
                (number % records).to_be_bytes(),
                vec![(number / records) as u8; 32 * 1024],
            );
            one.set_records(Kind::NAME, &all.iter().collect());
            // Yield so that the changes are not coalesced into a single delta.
            tokio::task::yield_now().await;
        }
        let arrive = async {
            let last = MeshEvent::records(
                one.id(),
                Kind::NAME,
                &all.iter().collect(),
                Presence::Reachable,
            );
            while at_two.recv().await != Some(last.clone()) {}
        };
        timeout(Duration::from_secs(60), arrive).await.unwrap();
        let end = async {
            let closed = MeshEvent::Unreachable { peer: stuck };
            while at_one.recv().await != Some(closed.clone()) {}
        };
        // The session times out after 30 s, and the test machine may be busy.
        timeout(Duration::from_secs(300), end).await.unwrap();
    }

    #[tokio::test]
    async fn cached_records_are_delivered_before_the_current_event() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path().join("state")).unwrap();
        let cache = dir.path().join("peers");
        let start = |target| {
            let cache = Some(cache.clone());
            let config = MeshConfig {
                cache,
                ..config(target)
            };
            Mesh::start(config, Some(store.clone()))
        };
        let two = Mesh::start(config(None), None);
        let key = Key::new(Kind::NAME, "a");
        let records = Records::from_iter([("a", "")]);
        two.set_records(Kind::NAME, &records);
        let one = start(two.status().listening.ok());
        let files = cache::directory(&cache, one.id());
        let is_cached = async {
            let has_key = |delta: &Delta| delta.entries.iter().any(|entry| entry.key == key);
            while !cache::read(&files).iter().any(has_key) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(60), is_cached).await.unwrap();
        two.stop().await;
        one.stop().await;

        let mut events = start(None).subscribe();
        let mut received = Vec::new();
        while received.last() != Some(&MeshEvent::Current) {
            received.push(events.recv().await.unwrap());
        }
        assert!(received.contains(&MeshEvent::records(
            two.id(),
            Kind::NAME,
            &records,
            Presence::Missing
        )));
    }

    #[test]
    fn handshakes_get_a_new_membership_without_waiting_for_deferred_work() {
        let in_swarm = MeshConfig {
            swarm: Swarm::Unproven("locked".to_owned()),
            ..config(None)
        };
        let mut shell = Shell::load(
            in_swarm,
            None,
            Err(Warning::new(Code::LISTEN_FAILED, "not listening", "")),
        );
        assert!(shell.credentials.membership.is_in_swarm());

        shell.set_swarm(Swarm::None);
        assert!(!shell.credentials.membership.is_in_swarm());
    }
}
