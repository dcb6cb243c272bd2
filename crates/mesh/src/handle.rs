//! The public handle to the mesh: a shared, locked [`Shell`] and the task that drives its timers.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until, timeout};
use weave_common::peer_address::PeerAddress;
use weave_common::store::Store;
use weave_common::task::{blocking, run_blocking};
use weave_common::tick;
use weave_common::types::{PeerId, Secret};
use weave_common::warnings::Warning;
use weave_linux::tcp::Listener;

use super::addresses::{Choices, Host};
use super::config::MeshConfig;
use super::events::Subscriber;
use super::password::{PasswordKey, PasswordKeys, SetPasswordError};
use super::peers::PathCondition;
use super::router::SendError;
use super::shell::Shell;
use super::state::RotateError;
use super::{CacheWrite, Candidate, Kind, MeshEvents, MeshStatus, Records, Removal, cache};
use crate::dial::targets::{self, TargetsBySource};
use crate::gossip::message::Message;
use crate::persistence;
use crate::session::connection::{ConnectionEvent, Handler};
use crate::session::credentials::TunnelKeys;
use crate::session::membership::Swarm;
use crate::session::{ConnId, listener};

/// Maximum number of accepted datagram streams waiting for the subscriber.
const DATAGRAM_BACKLOG: usize = 16;

/// Interval for polling the wall clock and the host's addresses and routes.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for closing all sessions gracefully.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval for polling slow subscribers while backpressure is applied.
const BACKPRESSURE_INTERVAL: Duration = Duration::from_millis(10);

/// How long to replay the cache before yielding the lock, and how long to yield it.
const CACHE_LOAD_SLICE: Duration = Duration::from_millis(5);
const CACHE_LOAD_PAUSE: Duration = Duration::from_millis(1);

/// A cloneable handle to a running mesh. The mesh runs until [`stop`](Self::stop) is called.
#[derive(Clone)]
pub struct Mesh(Arc<Shared>);

struct Shared {
    id: PeerId,
    shell: Mutex<Shell>,
    /// Serialises the connections that have received a message. They queue here asynchronously,
    /// because waiting for `shell` blocks a thread.
    receive_lock: tokio::sync::Mutex<()>,
    /// Wakes the driver task after a change, which may have produced work or an earlier deadline.
    changed: Notify,
    /// Notified once a regenerated identity has been written to disk.
    replaced: Notify,
}

impl fmt::Debug for Mesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mesh")
            .field("id", &self.0.id)
            .finish_non_exhaustive()
    }
}

impl Mesh {
    /// Returns a function that calls [`set_records`](Self::set_records).
    pub fn publisher(&self) -> impl Fn(Kind, Records) + Send + Sync + use<> {
        let mesh = self.clone();
        move |kind, records| mesh.set_records(kind, &records)
    }

    /// Starts the mesh.
    ///
    /// This never fails. Errors binding the port, writing to disk or resolving a target are
    /// reported in the status and retried.
    pub fn start(config: MeshConfig, store: Option<Store>) -> Self {
        // Bind first, because the port is part of this peer's advertised addresses.
        let bound = listener::bind(config.bind, config.port);
        let listening = listener::status(&bound);
        let shell = run_blocking(|| Shell::load(config.clone(), store.as_ref(), listening));

        let mesh = Self(Arc::new(Shared {
            id: shell.credentials.identity.id(),
            shell: Mutex::new(shell),
            receive_lock: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            replaced: Notify::new(),
        }));

        // The writer is not a background task, because it must outlive them to store the final
        // state.
        mesh.change(|shell| {
            if let Some(store) = store {
                shell.writer = Some(mesh.spawn_writer(shell, store));
            }
            let targets = shell.configured.subscribe();
            shell
                .background
                .spawn(mesh.clone().run(config, bound.ok(), targets));
        });
        mesh
    }

    /// Returns the identifier of this peer.
    pub fn id(&self) -> PeerId {
        self.0.id
    }

    /// Waits until this host has stored a new key to resolve a duplicate identity. The new key
    /// takes effect when the daemon restarts.
    pub async fn replaced(&self) {
        self.0.replaced.notified().await;
    }

    /// Replaces all of this peer's records of one kind. Only the differences are sent.
    ///
    /// The first call also replaces the records of the previous daemon on all other hosts, so wait
    /// until the set is complete. Peers that are unreachable receive it when they reconnect. A record
    /// that is too long is left out, which the status reports as an outage.
    pub fn set_records(&self, kind: Kind, records: &Records) {
        let result = self.lock().state.set_records(kind, records, Instant::now());
        if let Err(error) = &result {
            tracing::error!(%error, ?kind, "failed to publish a record to the mesh");
        }

        // Most calls change nothing, and need not wake the driver task.
        if result != Ok(false) {
            self.0.changed.notify_one();
        }
    }

    /// Sets whether container traffic reaches a peer.
    pub fn set_path(&self, peer: PeerId, path: PathCondition) {
        self.change(|shell| shell.state.handle_path(peer, path));
    }

    /// Sends a best-effort unicast message, relayed by other peers if necessary. The message is
    /// dropped if the peer is unreachable.
    ///
    /// # Errors
    ///
    /// Fails if the payload is too long.
    pub fn send(&self, to: PeerId, kind: Kind, payload: Bytes) -> Result<(), SendError> {
        let sent = self.change(|shell| shell.state.send(to, kind, payload, Instant::now()));
        match sent {
            Err(error @ SendError::Unreachable(_)) => {
                tracing::debug!(%error, "dropping unicast message");
                Ok(())
            }
            sent => sent,
        }
    }

    /// Replaces the targets of one source (`settings`, `swarm`, `file`, `command`, ...). The mesh
    /// dials the union of all sources.
    pub fn set_targets(&self, source: impl Into<String>, targets: Vec<PeerAddress>) {
        let source = source.into();
        self.lock().configured.send_modify(|sources| {
            sources.insert(source, targets);
        });
    }

    /// Invites the next host that answers at each of `targets`, even if another did before.
    pub fn trust_again(&self, targets: &[PeerAddress]) {
        self.change(|shell| {
            for target in targets {
                shell.state.trust_again(&target.to_string(), Instant::now());
            }
        });
    }

    /// Announces that this daemon is about to stop, so that clients on all hosts prefer the replicas
    /// that they can reach without it.
    pub fn announce_stop(&self) {
        self.change(|shell| shell.state.announce_stop(Instant::now()));
    }

    /// Sets whether this peer is leaving permanently. If so, the others [forget](Self::forget) it
    /// within seconds of its becoming unreachable. A restart withdraws the announcement.
    pub fn set_leaving(&self, is_leaving: bool) {
        self.change(|shell| shell.state.set_leaving(is_leaving, Instant::now()));
    }

    /// Removes an unreachable peer and its records from the whole mesh. The peer may rejoin later.
    pub fn forget(&self, peer: PeerId) {
        self.change(|shell| shell.state.forget(peer, Instant::now()));
    }

    /// Like [`forget`](Self::forget), but adds the peer to the [`removals`](Self::removals).
    pub fn remove_without_password(&self, peer: PeerId) {
        self.change(|shell| shell.state.remove_without_password(peer, Instant::now()));
    }

    /// Replaces the password that this host was given.
    ///
    /// # Errors
    ///
    /// Fails unless the mesh's own password stays the same.
    pub fn set_password(&self, keys: PasswordKeys) -> Result<(), SetPasswordError> {
        self.change(|shell| shell.set_password(keys))
    }

    /// Returns whether [`set_password`](Self::set_password) would succeed, because `password` is the
    /// current one or has been replaced by it. Blocks the thread for tens of milliseconds.
    pub fn knows_password(&self, password: &Secret) -> bool {
        PasswordKeys::derive(password).is_ok_and(|key| self.lock().knows_password(key))
    }

    /// Returns a password with which a new host can join.
    ///
    /// # Errors
    ///
    /// Fails if the mesh has no password.
    pub fn password(&self) -> Result<Secret, RotateError> {
        Ok(self.lock().state.current_key()?.token())
    }

    /// Returns a random key for [`rotate`](Self::rotate), with which a paired mesh keeps pairing.
    ///
    /// # Errors
    ///
    /// Fails if the mesh has no password.
    pub fn random_key(&self) -> Result<PasswordKey, RotateError> {
        Ok(self.lock().state.current_key()?.successor(rand::random()))
    }

    /// Returns the peers that [`rotate`](Self::rotate) can keep or remove, including this one.
    pub fn candidates(&self) -> Vec<Candidate> {
        self.lock().state.candidates()
    }

    /// Returns the hosts that any rotation or this daemon has removed.
    pub fn removals(&self) -> Vec<Removal> {
        self.lock().state.removals()
    }

    /// Replaces the password with `key`, which only the members in `keep` receive, and refuses the
    /// peers in `remove` permanently. This takes effect at once, and is [stored](Self::stored) soon
    /// after.
    ///
    /// # Errors
    ///
    /// See [`RotateError`].
    pub fn rotate(
        &self,
        key: PasswordKey,
        keep: &BTreeSet<PeerId>,
        remove: &BTreeSet<PeerId>,
    ) -> Result<(), RotateError> {
        self.change(|shell| shell.state.rotate(key, keep, remove, Instant::now()))
    }

    /// Waits until the current password is on disk.
    pub async fn stored(&self) {
        let mut stored = self.lock().stored_rotation.subscribe();
        loop {
            let current = self.lock().credentials.passwords.rotation();
            if *stored.borrow_and_update() == current || stored.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until this host has stored a later rotation of the password than it has at the call.
    pub fn rotated(&self) -> impl Future<Output = ()> + use<> {
        let mesh = self.clone();
        let mut stored = self.lock().stored_rotation.subscribe();
        let before = self.lock().credentials.passwords.rotation();

        async move {
            while stored.changed().await.is_ok() {
                if mesh.lock().credentials.passwords.rotation() != before {
                    return;
                }
            }
        }
    }

    /// Returns the peers that were removed permanently.
    pub fn removed(&self) -> BTreeSet<PeerId> {
        match &self.lock().credentials.passwords.keyring {
            Some(keyring) => keyring.removed().map(|host| host.id).collect(),
            None => BTreeSet::new(),
        }
    }

    /// Subscribes to the paths to the peers. They change before the events that follow from them.
    pub fn choices(&self) -> watch::Receiver<Choices> {
        self.lock().choices.subscribe()
    }

    /// Sets the subnets in which this host allows plaintext.
    pub fn set_trusted(&self, subnets: Vec<IpNet>) {
        self.change(|shell| {
            shell.state.handle_trusted(subnets);
            shell.check_host(Host::read());
        });
    }

    /// Returns the address to which a connection to a peer at `to` must be bound, if any.
    pub fn source_for(&self, to: IpAddr) -> Option<IpAddr> {
        self.lock().source_for(to)
    }

    /// Sets the address that the swarm uses for this host's containers.
    pub fn set_data_path(&self, address: Option<IpAddr>) {
        // This is polled, so do not wake the driver task for nothing.
        if self.lock().config().data_path != address {
            self.change(|shell| shell.set_data_path(address));
        }
    }

    /// Updates this host's swarm credentials.
    pub fn set_swarm(&self, swarm: Swarm) {
        if self.lock().config().swarm == swarm {
            return;
        }
        self.change(|shell| {
            // The new membership starts from the stored list of removed nodes, so flush pending
            // removals to that list first.
            shell.execute_all(self);
            shell.set_swarm(swarm);
        });
    }

    /// Supplies the swarm's node IDs, as listed by a manager. Nodes missing from the list are
    /// excluded from the whole mesh.
    ///
    /// Call this periodically, even if the list has not changed.
    pub fn set_swarm_nodes(&self, nodes: BTreeSet<String>) {
        self.change(|shell| shell.state.handle_swarm_nodes(nodes, Instant::now()));
    }

    /// Subscribes to mesh events. The stream starts with the current state: the records of all
    /// other peers, followed by the peers that were excluded since the start, and the reachable ones.
    pub fn subscribe(&self) -> MeshEvents {
        self.add_subscriber(None)
    }

    /// Like [`subscribe`](Self::subscribe), but delivers only records and messages of these kinds.
    pub fn subscribe_to(&self, kinds: &'static [Kind]) -> MeshEvents {
        self.add_subscriber(Some(kinds))
    }

    fn add_subscriber(&self, kinds: Option<&'static [Kind]>) -> MeshEvents {
        let (subscriber, events) = Subscriber::new(kinds);
        self.lock().subscribe(subscriber);
        events
    }

    /// Subscribes to inbound connections that carry tunnel datagrams, replacing any previous
    /// subscriber.
    pub fn datagram_streams(&self) -> mpsc::Receiver<TcpStream> {
        let (streams, subscription) = mpsc::channel(DATAGRAM_BACKLOG);
        self.lock().datagrams = Some(streams);
        subscription
    }

    /// Returns a snapshot of the mesh status.
    pub fn status(&self) -> MeshStatus {
        self.lock().status()
    }

    /// Returns an outage for each host of another version that has records of some kind which fail
    /// `can_read`.
    pub fn incompatible_hosts(&self, can_read: fn(Kind, &Records) -> bool) -> Vec<Warning> {
        self.lock().state.incompatible_hosts(can_read)
    }

    /// Returns the keys for tunnel handshakes.
    pub fn tunnel_keys(&self) -> TunnelKeys {
        self.lock().credentials.tunnel_keys()
    }

    /// Closes all sessions gracefully, writes the persistent state and stops the mesh. Returns
    /// within two seconds.
    pub async fn stop(&self) {
        // Stop the listener and the timers first, so that no new connection appears.
        let mut background = std::mem::take(&mut self.lock().background);
        background.shutdown().await;

        // Abort connections whose goodbye takes too long. Their peers still see them close.
        let (mut connections, writer) = self.lock().end(self);
        let goodbyes = async { while connections.join_next().await.is_some() {} };
        let _ = timeout(STOP_TIMEOUT, goodbyes).await;
        connections.shutdown().await;

        if let Some(writer) = writer {
            // Fails only if the runtime is shutting down.
            let _ = writer.await;
        }
    }

    /// Spawns the task that writes the shell's persistent state to `store`.
    fn spawn_writer(&self, shell: &Shell, store: Store) -> JoinHandle<()> {
        let mesh = self.clone();
        let identity = shell.credentials.identity.clone();
        let persistent = shell.persistent.subscribe();
        let source = shell.unwritable_state.clone();

        tokio::spawn(async move {
            let on_saved = |state: &_| mesh.change(|shell| shell.handle_saved(state));
            let was_replaced =
                persistence::run(store, identity, persistent, source, on_saved).await;
            if was_replaced {
                mesh.0.replaced.notify_one();
            }
        })
    }

    /// Runs the listener, the resolver and the timers until the task is cancelled.
    async fn run(
        self,
        config: MeshConfig,
        bound: Option<Listener>,
        targets: watch::Receiver<TargetsBySource>,
    ) {
        // Load the cache before any session exists, so that gossip transfers only what changed.
        let cache = config.cache.map(|root| cache::directory(&root, self.id()));
        self.load_cache(cache.as_deref()).await;

        let on_bound = |address| self.change(|shell| shell.set_listening(address));
        let on_accepted = |stream, remote: SocketAddr| {
            self.change(|shell| shell.accept(stream, remote, &self));
        };
        let on_resolved = |resolved| {
            self.change(|shell| shell.state.handle_targets(resolved, Instant::now()));
        };
        tokio::join!(
            listener::run(bound, config.bind, config.port, on_bound, on_accepted),
            targets::run(config.resolver, targets, config.port, on_resolved),
            self.drive(cache.as_deref()),
            self.watch_host(),
        );
    }

    /// Polls the host's addresses until the task is cancelled.
    async fn watch_host(&self) {
        loop {
            tick::sleep(HOST_CHECK_INTERVAL).await;
            let host = blocking(Host::read).await;
            self.change(|shell| shell.check_host(host));
        }
    }

    /// Loads the records cached by the previous instance. Verifying them can take seconds in a
    /// large, busy mesh, so this runs in the background while the daemon already serves Docker.
    async fn load_cache(&self, cache: Option<&Path>) {
        let mut slice_start = Instant::now();
        for delta in cache.map(cache::read).unwrap_or_default() {
            self.change(|shell| shell.state.handle_cached(delta, Instant::now()));

            // Without a pause, other users of the lock would starve.
            if slice_start.elapsed() >= CACHE_LOAD_SLICE {
                sleep(CACHE_LOAD_PAUSE).await;
                slice_start = Instant::now();
            }
        }

        self.change(Shell::set_current);
    }

    /// Drives timers and deferred work until the mesh stops, and writes cache updates to `cache`.
    async fn drive(&self, cache: Option<&Path>) {
        loop {
            // The files are written after the lock is released.
            let (deadline, cache_writes) = self.lock().advance(self);
            if let Some(dir) = cache {
                write_cache(dir, cache_writes);
            }

            tokio::select! {
                // The scheduler runs a notified task next. Let the other connections deliver their
                // messages first, so that one round of deferred work covers all of them.
                () = self.0.changed.notified() => tokio::task::yield_now().await,
                () = sleep_until(deadline.into()) => {}
            }
        }
    }

    /// Modifies the shell and executes the resulting actions. Deferred work is left to the driver
    /// task, which batches it across many changes under load.
    fn change<T>(&self, change: impl FnOnce(&mut Shell) -> T) -> T {
        let mut shell = self.lock();
        let changed = change(&mut shell);
        shell.execute_queued(self);
        drop(shell);
        self.0.changed.notify_one();
        changed
    }

    fn lock(&self) -> MutexGuard<'_, Shell> {
        self.0.shell.lock()
    }
}

/// Applies updates to the cache in `dir`. Failures only make the next start slower.
fn write_cache(dir: &Path, updates: Vec<CacheWrite>) {
    for update in updates {
        if let Err(error) = cache::write(dir, &update) {
            tracing::warn!(%error, dir = %dir.display(), "failed to write the peer cache");
        }
    }
}

impl Handler for Mesh {
    fn handle_event(&self, conn: ConnId, event: ConnectionEvent) {
        self.change(|shell| shell.handle_event(conn, event));
    }

    /// Applies backpressure to the sender while a subscriber lags.
    async fn handle_message(&self, conn: ConnId, message: Message) {
        let receive_lock = self.0.receive_lock.lock().await;
        while self.lock().has_slow_subscribers() {
            sleep(BACKPRESSURE_INTERVAL).await;
        }

        self.change(|shell| {
            shell.state.handle_message(conn, message, Instant::now());
        });
        drop(receive_lock);

        // A buffer full of messages never has to wait, and would keep other tasks from running.
        tokio::task::consume_budget().await;
    }
}
