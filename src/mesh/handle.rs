//! The mesh as the layers above hold it: its state behind a lock, and the task that does what is due.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, sleep_until, timeout};

use super::core::{ConnId, PublishError, SendError};
use super::events::Subscriber;
use super::shell::Shell;
use super::{Key, Kind, MeshEvents, MeshStatus, cache};
use crate::config::{Paths, PeerAddress};
use crate::lock::Mutex;
use crate::mesh::dial::targets;
use crate::mesh::gossip::message::Message;
use crate::mesh::persistence;
use crate::mesh::session::credentials::TunnelKeys;
use crate::mesh::session::listener;
use crate::mesh::session::membership::Swarm;
use crate::resolver::Resolver;
use crate::store::Store;
use crate::task::{self, run_blocking};
use crate::types::{PeerId, Secret};

/// The TCP port of the mesh: that of Weave Net's control connections.
const DEFAULT_PORT: u16 = 6783;

/// Most connections for datagrams that wait until they are taken.
const DATAGRAM_STREAMS: usize = 16;

/// How often the clock and the host's addresses are looked at.
const HOST_CHECK: Duration = Duration::from_secs(30);

/// The longest time that saying goodbye may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long readers of events that are behind are given before they are looked at again.
const READERS_PAUSE: Duration = Duration::from_millis(10);

/// How long what others had said before the start is taken in without a pause, and the pause.
const RECALL_TURN: Duration = Duration::from_millis(5);
const RECALL_PAUSE: Duration = Duration::from_millis(1);

/// What the mesh is told at its start.
#[derive(Debug, Clone)]
pub struct MeshConfig {
    /// What this peer calls itself.
    pub nickname: String,
    /// The version of the daemon.
    pub version: String,
    /// The address to listen on; all when there is none.
    pub bind: Option<IpAddr>,
    /// The addresses at which others can reach this peer. When there are none: the one it
    /// listens on, else those of its sessions and of its default routes.
    pub advertise: Vec<IpAddr>,
    /// The address of this host that others send frames to; where they are connected with it when there is none.
    pub data_path: Option<IpAddr>,
    /// The TCP port to listen on, which targets have that name no other. With 0 the system
    /// chooses one.
    pub port: u16,
    /// What all peers of the mesh prove to each other.
    pub password: Option<Secret>,
    /// The password before it, which is accepted as well while it is changed on all hosts.
    pub old_password: Option<Secret>,
    /// What this host has of its swarm, whose nodes prove to each other that they are in it where there is
    /// no password.
    pub swarm: Swarm,
    /// Whether peers learned of from others are dialled.
    pub discovery: bool,
    /// Most sessions at a time.
    pub conn_limit: usize,
    /// Where to connect to, by source (`settings`, ...).
    pub targets: Vec<(String, Vec<PeerAddress>)>,
    /// What finds the addresses of the names among them.
    pub resolver: Resolver,
    /// The directory in which is kept what other peers said, until the host stops: nowhere when there is none.
    pub cache: Option<PathBuf>,
}

impl Default for MeshConfig {
    fn default() -> Self {
        Self {
            nickname: String::new(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bind: None,
            advertise: Vec::new(),
            data_path: None,
            port: DEFAULT_PORT,
            password: None,
            old_password: None,
            swarm: Swarm::None,
            discovery: true,
            conn_limit: 200,
            targets: Vec::new(),
            resolver: Resolver::new(Paths::of_host()),
            cache: None,
        }
    }
}

/// A running mesh. Clones are handles to the same one, which runs until it is stopped.
#[derive(Clone)]
pub struct Mesh(Arc<Shared>);

struct Shared {
    id: PeerId,
    shell: Mutex<Shell>,
    /// Whose turn it is among the connections that have heard something. Who waits for `shell` holds a thread.
    turn: tokio::sync::Mutex<()>,
    /// Something has changed: there may be something to do, or sooner than it seemed.
    changed: Notify,
    /// This host has another key on its disk.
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
    /// Starts the mesh. What does not work (the port, the disk, a name) is in the status, and
    /// tried again; there is always a mesh.
    pub fn start(config: MeshConfig, store: Option<Store>) -> Self {
        let (bind, port) = (config.bind, config.port);
        let (resolver, cache) = (config.resolver.clone(), config.cache.clone());
        let bound = listener::bind(bind, port);
        let listening = bound.as_ref().map_err(Clone::clone);
        let listening = listening.and_then(listener::local_address);
        let shell = run_blocking(|| Shell::load(config, store.as_ref(), listening));
        let identity = shell.credentials.identity.clone();
        let (told, durable, warnings) = (
            shell.told.subscribe(),
            shell.durable.subscribe(),
            shell.warnings.clone(),
        );
        let mesh = Self(Arc::new(Shared {
            id: identity.id(),
            shell: Mutex::new(shell),
            turn: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            replaced: Notify::new(),
        }));
        let cache = cache.map(|cache| cache::directory(&cache, mesh.id()));
        let (found, keeper) = (mesh.clone(), mesh.clone());
        let found = move |targets| {
            found.change(|shell| shell.core.handle_targets(targets, Instant::now()));
        };
        let keep = async move {
            let Some(store) = store else { return };
            if persistence::keep(store, identity, durable, warnings).await {
                keeper.0.replaced.notify_one();
            }
        };
        mesh.change(|shell| {
            shell.keeper = Some(task::spawn(keep));
            let mesh = mesh.clone();
            shell.helpers.spawn(async move {
                mesh.recall(cache.as_deref()).await;
                tokio::join!(
                    listener::run(mesh.clone(), bound.ok(), bind, port),
                    targets::run(resolver, told, port, found),
                    mesh.run(cache),
                );
            });
        });
        mesh
    }

    /// The identifier of this peer.
    pub fn id(&self) -> PeerId {
        self.0.id
    }

    /// The number of this start of the daemon. Others know it from the record of [`Kind::PEER`], which is among the first that
    /// they get.
    pub fn instance(&self) -> u64 {
        self.lock().credentials.identity.instance()
    }

    /// Waits until this host has made a new key, because another machine has the same. It is used after the daemon's next
    /// start.
    pub async fn replaced(&self) {
        self.0.replaced.notified().await;
    }

    /// Sets a record of this peer, or removes it with `None`. Every peer gets it, at once or when
    /// it can be reached again.
    ///
    /// # Errors
    ///
    /// A name or value that is too long; nothing is changed then.
    pub fn publish(&self, key: Key, value: Option<Bytes>) -> Result<(), PublishError> {
        self.change(|shell| shell.core.publish(key, value, Instant::now()))
    }

    /// Sends a message to one peer, through others if need be. It may get lost.
    ///
    /// # Errors
    ///
    /// A payload that is too long.
    pub fn send(&self, to: PeerId, kind: Kind, payload: Bytes) -> Result<(), SendError> {
        let sent = self.change(|shell| shell.core.send(to, kind, payload, Instant::now()));
        match sent {
            Err(error @ SendError::Unreachable(_)) => {
                tracing::debug!(%error, "a message was not sent");
                Ok(())
            }
            sent => sent,
        }
    }

    /// Replaces what this source (`settings`, `swarm`, `file`, `command`, ...) says where to
    /// connect to. The union over all sources is dialled.
    pub fn set_targets(&self, source: impl Into<String>, targets: Vec<PeerAddress>) {
        let source = source.into();
        let told = |told: &mut targets::Told| drop(told.insert(source, targets));
        self.lock().told.send_modify(told);
    }

    /// Forgets a peer that is gone for good, on all peers. If it comes back, it is welcome again.
    pub fn forget(&self, peer: PeerId) {
        self.change(|shell| shell.core.forget(peer, Instant::now()));
    }

    /// Tells the address of this host that others are to send frames to; without one it is where they are connected
    /// with it.
    pub fn set_data_path(&self, address: Option<IpAddr>) {
        self.change(|shell| shell.set_data_path(address));
    }

    /// Tells what this host has of its swarm from now on.
    pub fn set_swarm(&self, swarm: Swarm) {
        self.change(|shell| {
            // It begins with the removed nodes that are remembered, and some may have been removed just now.
            shell.act(self);
            shell.set_swarm(swarm);
        });
    }

    /// Tells the identifiers of the swarm's nodes, as a manager lists them: to be repeated, also where
    /// nothing has changed. Nodes that are missing there are let in nowhere any more.
    pub fn set_swarm_nodes(&self, nodes: BTreeSet<String>) {
        self.change(|shell| shell.core.handle_swarm_nodes(nodes, Instant::now()));
    }

    /// Subscribes to the events of the mesh. What is known already comes first: the records of all other peers, and which
    /// of them can be reached.
    pub fn subscribe(&self) -> MeshEvents {
        self.begin(None)
    }

    /// Subscribes to the same, but for records and messages of other kinds than these.
    pub fn subscribe_to(&self, kinds: &'static [Kind]) -> MeshEvents {
        self.begin(Some(kinds))
    }

    fn begin(&self, kinds: Option<&'static [Kind]>) -> MeshEvents {
        let (subscriber, events) = Subscriber::new(kinds);
        self.lock().subscribe(subscriber);
        events
    }

    /// The connections to the mesh's port that carry datagrams of the tunnel, from now on. There is one such
    /// subscriber at a time.
    pub fn datagram_streams(&self) -> mpsc::Receiver<TcpStream> {
        let (streams, subscription) = mpsc::channel(DATAGRAM_STREAMS);
        self.lock().datagrams = Some(streams);
        subscription
    }

    /// Returns the state of the mesh.
    pub fn status(&self) -> MeshStatus {
        self.lock().status()
    }

    /// What the tunnel's handshakes need.
    pub fn tunnel_keys(&self) -> TunnelKeys {
        self.lock().credentials.tunnel_keys()
    }

    /// Says goodbye to all peers, writes what is to be kept, and ends the mesh. Returns when that
    /// is done, within two seconds.
    pub async fn stop(&self) {
        let mut helpers = std::mem::take(&mut self.lock().helpers);
        helpers.shutdown().await;
        let (mut connections, keeper) = self.lock().end(self);
        let goodbyes = async { while connections.join_next().await.is_some() {} };
        // What takes longer is cut off: the peers notice that as well.
        let _ = timeout(STOP_TIMEOUT, goodbyes).await;
        connections.shutdown().await;
        if let Some(keeper) = keeper {
            // Fails only when the runtime ends.
            let _ = keeper.await;
        }
    }

    /// Takes in what others had said before the daemon started. Where many are busy, checking it takes seconds, in which
    /// Docker's calls are answered already.
    async fn recall(&self, cache: Option<&Path>) {
        let mut since = Instant::now();
        for delta in cache.map(cache::read).unwrap_or_default() {
            self.change(|shell| shell.core.handle_kept(delta, Instant::now()));
            // Who waits for the lock would hardly ever get it without a pause.
            if since.elapsed() >= RECALL_TURN {
                sleep(RECALL_PAUSE).await;
                since = Instant::now();
            }
        }
        self.change(Shell::set_current);
    }

    /// Does what is due, until the mesh is stopped. What others said is written down in `cache`.
    async fn run(self, cache: Option<PathBuf>) {
        let mut host_check = tokio::time::interval(HOST_CHECK);
        loop {
            let (next, said) = self.lock().advance(&self);
            for kept in said {
                let Some(dir) = &cache else { continue };
                if let Err(error) = cache::write(dir, &kept) {
                    tracing::warn!(%error, dir = %dir.display(), "what a peer says will have to be heard again after a restart");
                }
            }
            tokio::select! {
                () = self.0.changed.notified() => {}
                () = sleep_until(next.into()) => {}
                _ = host_check.tick() => self.change(Shell::check_host),
            }
        }
    }

    /// Changes something, and has done what follows from it. On a busy machine that is found out once for many changes.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Shell) -> T) -> T {
        let mut shell = self.lock();
        let changed = change(&mut shell);
        shell.act_on_queued(self);
        drop(shell);
        self.0.changed.notify_one();
        changed
    }

    /// Takes in a message. Who tells more than can be read waits.
    pub(super) async fn handle_message(&self, conn: ConnId, message: Message) {
        let turn = self.0.turn.lock().await;
        while self.lock().has_slow_subscribers() {
            sleep(READERS_PAUSE).await;
        }
        self.change(|shell| {
            shell.core.handle_message(conn, message, Instant::now());
        });
        drop(turn);
        tokio::task::consume_budget().await;
    }

    fn lock(&self) -> MutexGuard<'_, Shell> {
        self.0.shell.lock()
    }
}
