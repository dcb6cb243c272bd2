//! What the core wants done: connections, subscribers, and what is to be kept.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use rustls_pki_types::UnixTime;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle};

use super::core::{Action, ConnId, Core, CoreConfig, Session};
use super::events::Subscriber;
use super::handle::{Mesh, MeshConfig};
use super::persistence::Durable;
use super::{Kept, MeshCounters, MeshEvent, MeshStatus, cache};
use crate::gather::Gather;
use crate::lock::Mutex;
use crate::mesh::dial::targets::Told;
use crate::mesh::gossip::message::Message;
use crate::mesh::session::admission::Admission;
use crate::mesh::session::connection::{self, CLOSE_TIMEOUT, Outbox, Queue};
use crate::mesh::session::credentials::{Credentials, StretchedPassword};
use crate::mesh::session::handshake::Role;
use crate::mesh::session::identity::Identity;
use crate::mesh::session::listener;
use crate::mesh::session::refusal::{Fault, Refusal};
use crate::store::Store;
use crate::task::{self, Tasks};
use crate::types::Secret;
use crate::warnings::{Warning, Warnings};

/// How long a peer may be unreachable before its records are dropped everywhere. A host that is
/// switched off over a long weekend is still known.
const FORGET_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);

struct Connection {
    queue: Queue,
    task: AbortHandle,
    /// This host's address in it, once it is a session.
    near: Option<IpAddr>,
    /// Who is at the other end, for people, once it is a session.
    peer: Option<String>,
}

/// The state of the mesh on this host.
pub(super) struct Shell {
    pub(super) config: MeshConfig,
    pub(super) credentials: Arc<Credentials>,
    pub(super) core: Core,
    /// What is to be on the disk.
    pub(super) durable: watch::Sender<Durable>,
    /// Where to connect to, as it was said.
    pub(super) told: watch::Sender<Told>,
    pub(super) warnings: Warnings,
    /// What listens, looks names up and does what is due.
    pub(super) helpers: Tasks,
    /// What writes `durable`.
    pub(super) keeper: Option<JoinHandle<()>>,
    /// Where connections that carry the tunnel's datagrams are handed over.
    pub(super) datagrams: Option<mpsc::Sender<TcpStream>>,
    connections: BTreeMap<ConnId, Connection>,
    tasks: Tasks,
    admission: Admission,
    subscribers: Vec<Subscriber>,
    listening: Result<SocketAddr, String>,
    counters: Arc<Mutex<MeshCounters>>,
    /// What others said and is still to be written down.
    said: Vec<Kept>,
    /// Whether all is known again that others had said before the daemon started.
    is_current: bool,
}

impl Shell {
    /// Begins with what an earlier start stored. This blocks the thread.
    pub(super) fn load(
        config: MeshConfig,
        store: Option<&Store>,
        listening: Result<SocketAddr, String>,
    ) -> Self {
        let warnings = Warnings::default();
        let identity = Identity::load(store, &warnings);
        let mut durable = Durable::load(store, &warnings);
        durable.epoch = identity.epoch();
        let port = listening.as_ref().map_or(config.port, SocketAddr::port);
        let core = CoreConfig {
            id: identity.id(),
            epoch: identity.epoch(),
            instance: identity.instance(),
            nickname: config.nickname.clone(),
            version: config.version.clone(),
            addresses: own_addresses(&config, port, BTreeSet::new()),
            data_path: config.data_path,
            discovery: config.discovery,
            conn_limit: config.conn_limit,
            forget_after: FORGET_AFTER,
            known: durable.peers.clone(),
            renewed: identity.renewed(),
            signer: Some(identity.signer().clone()),
        };
        let rng = ChaCha8Rng::from_seed(rand::random());
        let passwords = passwords(&config, &warnings);
        let credentials = Credentials::new(identity, passwords, &config.nickname, port);
        let mut shell = Self {
            core: Core::new(core, rng, Instant::now()),
            credentials: Arc::new(credentials),
            durable: watch::Sender::new(durable),
            told: watch::Sender::new(config.targets.iter().cloned().gather()),
            warnings,
            helpers: Tasks::default(),
            keeper: None,
            datagrams: None,
            connections: BTreeMap::new(),
            tasks: Tasks::default(),
            admission: Admission::default(),
            subscribers: Vec::new(),
            listening,
            counters: Arc::default(),
            said: Vec::new(),
            is_current: false,
            config,
        };
        shell.renew_membership();
        if let Some(cache) = &shell.config.cache {
            cache::forget_others(cache, shell.credentials.identity.id());
        }
        shell
    }

    /// Does what is due. Returns when something is due next, and what others said that is to be written down.
    pub(super) fn advance(&mut self, mesh: &Mesh) -> (Instant, Vec<Kept>) {
        self.core.handle_timeout(Instant::now());
        self.act(mesh);
        while self.tasks.try_join_next().is_some() {}
        let next = self.core.poll_timeout().map(|(at, _)| at);
        (
            next.unwrap_or_else(Instant::now),
            std::mem::take(&mut self.said),
        )
    }

    /// Does what follows from all changes so far.
    pub(super) fn act(&mut self, mesh: &Mesh) {
        while let Some(action) = self.core.poll_action(Instant::now()) {
            self.carry_out(action, mesh);
        }
    }

    /// Does what the core wants done without looking further.
    pub(super) fn act_on_queued(&mut self, mesh: &Mesh) {
        while let Some(action) = self.core.poll_queued() {
            self.carry_out(action, mesh);
        }
    }

    fn carry_out(&mut self, action: Action, mesh: &Mesh) {
        match action {
            Action::Dial { conn, address } => self.begin(conn, |credentials, outbox| {
                connection::dial(conn, address, credentials, outbox, mesh.clone())
            }),
            Action::Send { conn, message } => self.send(conn, &message),
            Action::Close { conn, reason } => self.close(conn, &reason),
            Action::Membership(membership) => self.set_membership(membership),
            Action::Event(event) => self.subscribers.retain(|reader| reader.tell(&event)),
            Action::Persist { peers, epoch } => {
                self.durable.send_if_modified(|durable| {
                    let is_new = (&durable.peers, durable.epoch) != (&peers, epoch);
                    (durable.peers, durable.epoch) = (peers, epoch);
                    is_new
                });
            }
            Action::Keep(kept) => self.said.push(kept),
            Action::Cloned { evidence } => {
                tracing::warn!(
                    evidence,
                    "another machine has the same identity, as clones do"
                );
                self.durable.send_modify(|durable| durable.is_cloned = true);
            }
        }
    }

    /// Whether too many events wait to be read.
    pub(super) fn has_slow_subscribers(&self) -> bool {
        self.subscribers.iter().any(Subscriber::is_behind)
    }

    /// Tells a subscriber what is known, and from now on what changes.
    pub(super) fn subscribe(&mut self, subscriber: Subscriber) {
        let me = self.credentials.identity.id();
        let records = self.core.records().filter(|(owner, ..)| *owner != me);
        let records = records.map(|(owner, key, value)| MeshEvent::Record {
            owner,
            key,
            value: Some(Bytes::copy_from_slice(value)),
        });
        let reachable = self.core.reachable();
        let reachable = reachable.map(|(peer, address)| MeshEvent::Reachable { peer, address });
        let current = self.is_current.then_some(MeshEvent::Current);
        for event in records.chain(reachable).chain(current) {
            // A reader that has gone is noticed at the next event.
            let _ = subscriber.tell(&event);
        }
        self.subscribers.push(subscriber);
    }

    /// Notes that all has been taken in that others had said before the daemon started.
    pub(super) fn set_current(&mut self) {
        self.is_current = true;
        self.subscribers
            .retain(|reader| reader.tell(&MeshEvent::Current));
    }

    pub(super) fn status(&self) -> MeshStatus {
        let mut status = self.core.status(Instant::now());
        status.listening = self.listening.clone();
        status.password = self.config.password.is_some();
        status.counters = *self.counters.lock();
        let warnings = self.warnings.all();
        status
            .warnings
            .extend(warnings.iter().map(Warning::to_string));
        if let Err(reason) = &self.listening {
            status.warnings.push(format!("{reason}; trying again"));
        }
        status
    }

    /// Notes where this host listens now, or why it does not.
    pub(super) fn set_listening(&mut self, listening: Result<SocketAddr, String>) {
        if listening != self.listening {
            tracing::info!(?listening, "the listener has changed");
        }
        self.listening = listening;
    }

    /// Takes a connection that another host opened.
    pub(super) fn accept(&mut self, stream: TcpStream, remote: SocketAddr, mesh: &Mesh) {
        let (conn, now) = (self.core.accept(), Instant::now());
        if !self.admission.begin(conn, remote.ip(), now) {
            tracing::debug!(%remote, "connection refused: too many handshakes or failures");
            return;
        }
        if let Some(surplus) = self.admission.surplus() {
            self.admission.end(surplus, Fault::Guess, now);
            self.close(surplus, "too many handshakes are under way");
        }
        let role = Role::Responder;
        self.begin(conn, |credentials, outbox| {
            connection::run(
                conn,
                stream,
                remote,
                role,
                credentials,
                outbox,
                mesh.clone(),
            )
        });
    }

    fn begin<F>(&mut self, conn: ConnId, run: impl FnOnce(Arc<Credentials>, Outbox) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (queue, outbox) = connection::queue(&self.counters);
        let run = run(Arc::clone(&self.credentials), outbox);
        let connection = Connection {
            queue,
            task: self.tasks.spawn(run),
            near: None,
            peer: None,
        };
        self.connections.insert(conn, connection);
    }

    /// Notes that both sides of a connection are authenticated.
    pub(super) fn handle_session(&mut self, conn: ConnId, session: Session) {
        let now = Instant::now();
        let Some(connection) = self.connections.get_mut(&conn) else {
            return;
        };
        self.admission.end(conn, Fault::None, now);
        connection.near = Some(session.local.ip());
        // A machine with the same key is no peer.
        if session.peer != self.credentials.identity.id() {
            let peer = session.peer.called(&session.nickname);
            tracing::info!(peer, remote = %session.remote, "session established");
            connection.peer = Some(peer);
            self.counters.lock().sessions += 1;
        }
        self.core.handle_session(conn, session, now);
        self.check_addresses();
    }

    /// Notes that a connection does not become a session, and what it counts for against the other host.
    pub(super) fn handle_failure(
        &mut self,
        conn: ConnId,
        remote: SocketAddr,
        refusal: &Refusal,
        fault: Fault,
    ) {
        let now = Instant::now();
        if self.connections.remove(&conn).is_none() {
            return;
        }
        let was_accepted = self.admission.end(conn, fault, now);
        // Whoever tries a port leaves no trace in the status; a peer with another
        // password does.
        if !was_accepted || refusal.is_of_membership() {
            tracing::debug!(%remote, %refusal, "no session was established");
            self.core.handle_dial_failed(conn, remote, refusal, now);
        }
    }

    /// Hands a connection on that is no session: it carries datagrams of the tunnel.
    pub(super) fn handle_datagrams(&mut self, conn: ConnId, stream: TcpStream) {
        // It has proved nothing yet.
        self.admission.end(conn, Fault::Stranger, Instant::now());
        // Without anybody who takes them, or too many at once, it is closed.
        if self.connections.remove(&conn).is_some()
            && let Some(datagrams) = &self.datagrams
        {
            let _ = datagrams.try_send(stream);
        }
    }

    /// Notes that a session is over which the core has not closed.
    pub(super) fn handle_closed(&mut self, conn: ConnId, reason: &str) {
        if let Some(connection) = self.connections.remove(&conn) {
            self.note_end(&connection, reason);
            self.core.handle_closed(conn, reason, Instant::now());
        }
    }

    /// Sends a message on a session, if it is still there.
    pub(super) fn send(&mut self, conn: ConnId, message: &Message) {
        if let Some(connection) = self.connections.get(&conn)
            && connection.queue.push(message).is_err()
        {
            connection.task.abort();
            self.handle_closed(conn, "the other side does not read what it is sent");
        }
    }

    fn close(&mut self, conn: ConnId, reason: &str) {
        let Some(connection) = self.connections.remove(&conn) else {
            return;
        };
        self.note_end(&connection, reason);
        self.admission.end(conn, Fault::None, Instant::now());
        // A session sends what is queued and ends; anything else just ends.
        if connection.near.is_none() {
            connection.task.abort();
            return;
        }
        drop(connection.queue);
        task::spawn(async move {
            tokio::time::sleep(CLOSE_TIMEOUT * 2).await;
            connection.task.abort();
        });
    }

    fn note_end(&mut self, connection: &Connection, reason: &str) {
        if let Some(peer) = &connection.peer {
            tracing::info!(peer, reason, "session closed");
            self.counters.lock().terminations += 1;
        }
    }

    /// Takes the address of this host that others are to send frames to.
    pub(super) fn set_data_path(&mut self, address: Option<IpAddr>) {
        if self.config.data_path != address {
            self.config.data_path = address;
            self.core.handle_data_path(address, Instant::now());
            self.check_addresses();
        }
    }

    /// Looks at what nobody tells: the host's clock and its addresses.
    pub(super) fn check_host(&mut self) {
        self.core.handle_time(UnixTime::now(), Instant::now());
        self.check_addresses();
    }

    fn check_addresses(&mut self) {
        let port = self.credentials.details.port;
        let near = self.connections.values().filter_map(|c| c.near).gather();
        let addresses = own_addresses(&self.config, port, near);
        self.core.handle_addresses(addresses, Instant::now());
    }

    /// Says goodbye to all. Returns the connections that are still to say it, and what writes to the disk.
    pub(super) fn end(&mut self, mesh: &Mesh) -> (Tasks, Option<JoinHandle<()>>) {
        // What was published before is to be said.
        self.advance(mesh);
        self.core.shutdown(Instant::now());
        self.act_on_queued(mesh);
        for conn in self.connections.keys().copied().collect::<Vec<_>>() {
            self.close(conn, "stopping");
        }
        self.subscribers.clear();
        self.datagrams = None;
        // Once this is dropped, what was to be kept is written, and nothing more.
        self.durable = watch::Sender::default();
        (std::mem::take(&mut self.tasks), self.keeper.take())
    }
}

/// Makes the passwords slow to guess, which takes tens of milliseconds.
fn passwords(config: &MeshConfig, warnings: &Warnings) -> Vec<StretchedPassword> {
    let old = config.old_password.as_ref();
    let passwords = config.password.iter().flat_map(|new| [Some(new), old]);
    let stretch = |password: &Secret| {
        StretchedPassword::stretch(password).unwrap_or_else(|error| {
            let what = format!("the password cannot be used, so no peer is let in: {error}");
            warnings.set("password", Warning::new(what, ""));
            StretchedPassword::unknown()
        })
    };
    passwords.flatten().map(stretch).collect()
}

/// Where others can reach this peer: as it was told, else where it listens, else this host's
/// addresses in its sessions and towards the world; and where it gets frames. The loopback addresses only count as told.
fn own_addresses(config: &MeshConfig, port: u16, near: BTreeSet<IpAddr>) -> Vec<SocketAddr> {
    let found = || {
        let mut found = listener::default_sources();
        found.extend(near);
        found.retain(|ip| !ip.is_loopback() && !ip.is_unspecified());
        found
    };
    let ips = match config.bind {
        _ if !config.advertise.is_empty() => config.advertise.clone(),
        Some(bind) if !bind.is_unspecified() => vec![bind],
        _ => found(),
    };
    let mut addresses = Vec::new();
    for ip in ips.into_iter().chain(config.data_path) {
        let address = SocketAddr::new(ip, port);
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;
    use crate::config::PeerAddress;
    use crate::mesh::gossip::message::Delta;
    use crate::mesh::session::handshake::Handshake;
    use crate::mesh::session::handshake::tests::credentials;
    use crate::mesh::{Key, Kind};
    use crate::types::PeerId;

    fn peer(address: SocketAddr) -> PeerAddress {
        address.to_string().parse().unwrap()
    }

    fn config(target: Option<SocketAddr>) -> MeshConfig {
        MeshConfig {
            bind: Some(Ipv4Addr::LOCALHOST.into()),
            port: 0,
            targets: vec![(
                "settings".to_owned(),
                target.map(peer).into_iter().collect(),
            )],
            ..MeshConfig::default()
        }
    }

    /// A session of a peer that then does nothing more.
    async fn mute_session(address: SocketAddr) -> (TcpStream, PeerId) {
        loop {
            let credentials = credentials(None);
            let id = credentials.identity.id();
            // A mesh hangs up on who takes long, as this test may on a busy machine.
            if let Some(stream) = shake_hands(address, credentials).await {
                return (stream, id);
            }
        }
    }

    /// Returns `None` when the other side hangs up.
    async fn shake_hands(address: SocketAddr, local: Arc<Credentials>) -> Option<TcpStream> {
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
    async fn a_peer_that_does_not_read_is_closed_and_harms_nobody() {
        let one = Mesh::start(config(None), None);
        let address = one.status().listening.unwrap();
        let two = Mesh::start(config(Some(address)), None);
        let mut at_one = one.subscribe();
        let (_stuck, stuck) = mute_session(address).await;
        let mut events = Vec::new();
        while !events.contains(&two.id()) || !events.contains(&stuck) {
            if let Some(MeshEvent::Reachable { peer, .. }) = at_one.recv().await {
                events.push(peer);
            }
        }
        let (records, changes) = (20_u32, 800_u32);
        let mut at_two = two.subscribe();
        for number in 0..changes {
            let key = Key::new(Kind::NAME, (number % records).to_be_bytes().to_vec());
            let value = Bytes::from(vec![(number / records) as u8; 32 * 1024]);
            one.publish(key, Some(value)).unwrap();
            // Changes that come together are told together.
            tokio::task::yield_now().await;
        }
        let arrive = async {
            let mut arrived = BTreeSet::new();
            while arrived.len() < records as usize {
                if let Some(MeshEvent::Record { key, .. }) = at_two.recv().await
                    && key.kind == Kind::NAME
                {
                    arrived.insert(key);
                }
            }
        };
        timeout(Duration::from_secs(60), arrive).await.unwrap();
        let end = async {
            let closed = MeshEvent::Unreachable { peer: stuck };
            while at_one.recv().await != Some(closed.clone()) {}
        };
        // A peer is given 30 s to read, and this machine may be busy.
        timeout(Duration::from_secs(300), end).await.unwrap();
    }

    #[tokio::test]
    async fn what_others_said_before_the_start_is_told_before_all_is_current() {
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
        two.publish(key.clone(), Some(Bytes::new())).unwrap();
        let one = start(two.status().listening.ok());
        let files = cache::directory(&cache, one.id());
        let is_kept = async {
            let has_key = |delta: &Delta| delta.entries.iter().any(|entry| entry.key == key);
            while !cache::read(&files).iter().any(has_key) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(60), is_kept).await.unwrap();
        two.stop().await;
        one.stop().await;

        let mut events = start(None).subscribe();
        let mut told = Vec::new();
        while told.last() != Some(&MeshEvent::Current) {
            told.push(events.recv().await.unwrap());
        }
        assert!(told.contains(&MeshEvent::Record {
            owner: two.id(),
            key,
            value: Some(Bytes::new()),
        }));
    }

    #[tokio::test]
    async fn frames_go_where_a_peer_wants_them() {
        let one = Mesh::start(config(None), None);
        let address = one.status().listening.unwrap();
        let two = Mesh::start(config(Some(address)), None);
        let mut events = two.subscribe();
        let data: IpAddr = [192, 0, 2, 7].into();
        for (told, seen) in [
            (None, address.ip()),
            (Some(data), data),
            (None, address.ip()),
        ] {
            one.set_data_path(told);
            let reachable = MeshEvent::Reachable {
                peer: one.id(),
                address: Some(seen),
            };
            let is_there = async { while events.recv().await != Some(reachable.clone()) {} };
            timeout(Duration::from_secs(60), is_there).await.unwrap();
        }
    }

    #[test]
    fn addresses_are_as_told_or_as_found() {
        let near = || BTreeSet::from([IpAddr::from([10, 1, 2, 3]), IpAddr::from([127, 0, 0, 1])]);
        let told = MeshConfig {
            advertise: vec![[192, 0, 2, 9].into()],
            ..config(None)
        };
        assert_eq!(
            own_addresses(&told, 1, near()),
            [([192, 0, 2, 9], 1).into()]
        );
        assert_eq!(
            own_addresses(&config(None), 1, near()),
            [([127, 0, 0, 1], 1).into()]
        );
        let found = own_addresses(&MeshConfig::default(), 1, near());
        assert!(found.contains(&([10, 1, 2, 3], 1).into()));
        assert!(found.iter().all(|address| !address.ip().is_loopback()));
    }
}
