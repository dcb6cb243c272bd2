//! The mesh as a pure state machine: what comes in goes through `handle_*`, what goes out comes
//! from `poll_*`, time is handed in.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use thiserror::Error;

use super::{Key, Kind, MeshEvent, Refusal, TargetStatus};
use crate::mesh::cache::{Cache, Kept};
use crate::mesh::dial::dialer::{Around, Connector, Hint};
use crate::mesh::dial::session_limit::TurnedAway;
use crate::mesh::dial::view::is_same_network;
use crate::mesh::gossip::message::{
    Goodbye, MAX_KEY_ID, MAX_PAYLOAD, MAX_VALUE, Message, Position, Routed,
};
use crate::mesh::gossip::records::{LinkInfo, PeerInfo};
use crate::mesh::gossip::replica::Replica;
use crate::mesh::gossip::topology::Topology;
use crate::mesh::members::Members;
use crate::mesh::relayed::Relayed;
use crate::mesh::session::membership::{Member, Membership};
use crate::mesh::signature::Signer;
use crate::types::PeerId;

/// The time between two heartbeats, which the side that dialled sends and the other one answers. They are for
/// daemons that hang: of a host that is gone the kernel tells sooner.
const HEARTBEAT: Duration = Duration::from_secs(10);

/// How long nothing may come until the other side asks as well.
const DOUBT: Duration = Duration::from_secs(15);

/// How late this daemon may wake up and still judge others by their silence. If it is later, the machine is
/// too busy, and what others said meanwhile may not have been read yet.
const LATE: Duration = Duration::from_millis(500);

/// How often the other side measures the round trip.
const MEASURE: Duration = Duration::from_secs(60);

/// A session on which nothing has come for so long is dead.
const SILENCE: Duration = Duration::from_secs(30);

/// How long a session may take to prove that it is alive once another with the same peer exists.
const PROBE: Duration = Duration::from_secs(1);

/// How long new connections are collected before they are told to all.
const LINKS_WAIT: Duration = Duration::from_millis(50);

/// How much longer new connections are collected for each peer that is reached, and the longest time in all: when a
/// large mesh forms, all make several connections at once.
const LINKS_WAIT_PER_PEER: Duration = Duration::from_millis(2);
const MAX_LINKS_WAIT: Duration = Duration::from_millis(300);

/// How many connections of a host all know before further ones may wait longer: it is reached already. Each time
/// anything is told, all peers check a signature, so they wait the longer the more peers are reached.
const ENOUGH_LINKS: usize = 4;
const MORE_LINKS_WAIT: Duration = Duration::from_secs(1);
const MORE_LINKS_WAIT_PER_PEER: Duration = Duration::from_millis(20);
const MAX_MORE_LINKS_WAIT: Duration = Duration::from_secs(3);

/// How long a session must have lasted for its end to be an accident, not a habit.
const LASTED: Duration = Duration::from_secs(5);

/// The time between two rounds of housekeeping.
const TIDY: Duration = Duration::from_secs(5);

/// How many rounds of housekeeping lie between two comparisons with a random neighbour.
const COMPARE_ROUNDS: u64 = 6;

/// How long it is remembered that a peer is gone for good.
const FORGOTTEN_STAYS: Duration = Duration::from_secs(7 * 24 * 3600);

/// How long changes of the peers' addresses are collected before they are written to disk.
const PERSIST_WAIT: Duration = Duration::from_secs(5);

/// The time that finding all ways anew may be put off, for each end of a connection in the mesh: it costs
/// in proportion to them.
const REFRESH_WAIT: Duration = Duration::from_micros(40);

/// How many more times than the way is long a message may be handed on, in case the way changes.
const SPARE_HOPS: u32 = 8;

/// How often in a minute a peer begins a new epoch because others claim to know more of it than it has said: once for a
/// lost database, and more in case parts of the mesh remember different epochs.
const REBIRTHS: usize = 4;

/// How many places a peer dials in a minute because a machine with the same key is said to be there.
const TWIN_DIALS: usize = 8;

/// The time in which at most `REBIRTHS` new epochs may begin and `TWIN_DIALS` places may be dialled.
const MINUTE: Duration = Duration::from_secs(60);

/// How long a peer keeps an identity that it made because another machine had the one before.
pub(super) const IDENTITY_STAYS: Duration = Duration::from_secs(3600);

/// How long a host is listed whose connection was refused. A host that goes on trying does so within half the time.
const REFUSED_FOR: Duration = Duration::from_secs(60);

/// The largest number of warnings that are kept.
const MAX_WARNINGS: usize = 20;

/// One connection, from the decision to dial or accept it until it is closed. Never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// What a core is told once, at its start.
#[derive(Debug, Clone)]
pub struct CoreConfig {
    /// The identifier of this peer.
    pub id: PeerId,
    /// How often the daemon has started with this identity: must grow with each start. Less than
    /// 2^31.
    pub epoch: u64,
    /// A number that differs each time the daemon starts, and is greater for a later start: of two
    /// machines with the same key, the later one has to make a new one.
    pub instance: u64,
    /// The nickname of this peer.
    pub nickname: String,
    /// The version of its daemon.
    pub version: String,
    /// Where other peers can reach it, best first.
    pub addresses: Vec<SocketAddr>,
    /// Where others send it frames, if that is not where they are connected with it.
    pub data_path: Option<IpAddr>,
    /// Whether peers learned of from others are dialled.
    pub discovery: bool,
    /// Most sessions at a time.
    pub conn_limit: usize,
    /// How long a peer may be unreachable before it is taken to be gone for good.
    pub forget_after: Duration,
    /// The peers that an earlier start of the daemon stored.
    pub known: Vec<KnownPeer>,
    /// When this daemon made the identity, if that was because another machine had the one before.
    pub renewed: Option<Instant>,
    /// Signs what this peer says. Without one nothing is signed and nothing is checked: for simulations
    /// of large meshes.
    pub signer: Option<Arc<Signer>>,
}

/// A peer and where it may be reached, to be remembered on disk.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KnownPeer {
    /// The peer.
    pub id: PeerId,
    /// The peer's addresses, the best first.
    pub addresses: Vec<SocketAddr>,
}

/// Who is at the other end of a connection, as the handshake proved it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The peer.
    pub peer: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// The node of this host's swarm that the peer belongs to, where it had to prove that.
    pub member: Option<Member>,
    /// The number it took at its start.
    pub instance: u64,
    /// The far end of the connection.
    pub remote: SocketAddr,
    /// The near end of the connection.
    pub local: SocketAddr,
    /// The TCP port on which the other side listens.
    pub listen_port: u16,
}

/// What the shell has to do for the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Connect, shake hands and report with `handle_session` or `handle_dial_failed`.
    Dial {
        /// The name of the attempt and of the connection that comes of it.
        conn: ConnId,
        /// The address to dial.
        address: SocketAddr,
    },
    /// Send on an established session.
    Send {
        /// The connection.
        conn: ConnId,
        /// The message.
        message: Message,
    },
    /// Send what is queued, then close. Nothing need be reported.
    Close {
        /// The connection.
        conn: ConnId,
        /// The reason, for the log.
        reason: String,
    },
    /// Let in whom this lets in, and remember which nodes were removed from the swarm.
    Membership(Membership),
    /// Tell the layers above.
    Event(MeshEvent),
    /// Writes a document to disk.
    Persist {
        /// All peers that may come back, with their addresses.
        peers: Vec<KnownPeer>,
        /// The next start must take a greater epoch than this one.
        epoch: u64,
    },
    /// Write down what another peer said, as long as the host runs.
    Keep(Kept),
    /// Another machine has the same key and keeps it: start again with another one.
    Cloned {
        /// Where the other machine was seen, for people.
        evidence: String,
    },
}

/// Why a message cannot be sent.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SendError {
    /// There is no way to the peer at present.
    #[error("expected a reachable peer, got {0}, to which there is no way")]
    Unreachable(PeerId),
    /// The payload is too long.
    #[error("expected a payload of at most {max} bytes, got {0}", max = MAX_PAYLOAD)]
    TooLong(usize),
}

/// Why a record cannot be published.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PublishError {
    /// The name is too long.
    #[error("expected a record name of at most 255 bytes, got {0}")]
    NameTooLong(usize),
    /// The value is too long.
    #[error("expected a record value of at most {max} bytes, got {0}", max = MAX_VALUE)]
    ValueTooLong(usize),
}

/// How a session came to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// The other host, its daemon or the network failed.
    Accident,
    /// One of the two peers had no room for it.
    NoRoom,
    /// One of the two peers did not want it any more.
    Deliberate,
}

/// One session and what is known of the updates at its other end.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) session: Session,
    pub(super) dialled: Option<SocketAddr>,
    pub(super) since: Instant,
    pub(super) heard: Instant,
    pub(super) rtt: Option<Duration>,
    pub(super) wake: Instant,
    pub(super) ping: Option<(u64, Instant)>,
    pinged: Instant,
    pub(super) probe: Option<(u64, Instant)>,
    pub(super) was_reachable: bool,
    pub(super) synced: bool,
    pub(super) views: BTreeMap<PeerId, View>,
    pub(super) lazy: BTreeSet<PeerId>,
}

/// What a neighbour knows of one owner's records.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct View {
    pub(super) known: Position,
    /// Whether it gets its updates of the owner from here.
    pub(super) eager: bool,
}

impl Link {
    /// Where the neighbour listens, as far as one can tell from here.
    pub(super) fn address(&self) -> SocketAddr {
        let seen = SocketAddr::new(self.session.remote.ip(), self.session.listen_port);
        self.dialled.unwrap_or(seen)
    }

    fn dialler(&self, own: PeerId) -> PeerId {
        match self.dialled {
            Some(_) => own,
            None => self.session.peer,
        }
    }
}

/// The mesh as one peer sees it.
#[derive(Debug)]
pub struct Core {
    pub(super) config: CoreConfig,
    pub(super) rng: ChaCha8Rng,
    started: Instant,
    next_conn: u64,
    actions: VecDeque<Action>,
    pub(super) replica: Replica,
    relayed: Relayed,
    pub(super) topology: Topology,
    pub(super) connector: Connector,
    pub(super) links: BTreeMap<ConnId, Link>,
    /// The session that is used, of each neighbour.
    pub(super) active: BTreeMap<PeerId, ConnId>,
    pub(super) turned_away: TurnedAway,
    pub(super) infos: BTreeMap<PeerId, PeerInfo>,
    pub(super) reported: BTreeMap<PeerId, Option<IpAddr>>,
    pub(super) touched: BTreeSet<PeerId>,
    pub(super) unreachable_since: BTreeMap<PeerId, Instant>,
    forgotten_at: BTreeMap<PeerId, Instant>,
    pub(super) changed: BTreeMap<PeerId, Position>,
    /// The owners among `changed` that have a new connection or have lost one.
    pub(super) urgent: BTreeSet<PeerId>,
    pub(super) parents: BTreeMap<PeerId, ConnId>,
    pub(super) asked: BTreeMap<PeerId, (Position, ConnId, Instant)>,
    pub(super) prunes: BTreeMap<ConnId, BTreeSet<PeerId>>,
    pub(super) pass_at: Option<Instant>,
    /// The earliest time of the next round of passing on.
    pub(super) pass_from: Instant,
    pub(super) lazy_at: Option<Instant>,
    /// The neighbours whose connection with this peer began or ended, which the others are yet to be told.
    untold: BTreeSet<PeerId>,
    links_at: Option<Instant>,
    refresh_at: Option<Instant>,
    refreshed: Instant,
    persist_at: Option<Instant>,
    tidy_at: Instant,
    tidied: u64,
    epoch: u64,
    rebirths: VecDeque<Instant>,
    /// What others claim to know of this peer and what it has not outdone yet.
    outbid: Position,
    twin_dials: VecDeque<Instant>,
    pub(super) members: Members,
    /// Peers from before this host was in a swarm, and until when they may join it.
    pub(super) outside: BTreeMap<PeerId, Instant>,
    pub(super) warnings: VecDeque<String>,
    pub(super) cache: Cache,
    /// The hosts whose connections were refused last, and why.
    refused: BTreeMap<IpAddr, (Instant, String)>,
}

impl Core {
    /// Makes the state of a peer that knows only those peers that were stored before its start.
    pub fn new(config: CoreConfig, mut rng: ChaCha8Rng, now: Instant) -> Self {
        let epoch = epoch_of(config.epoch, config.instance);
        let mut connector_rng = ChaCha8Rng::seed_from_u64(rng.random());
        let mut connector = Connector::new(
            config.id,
            config.discovery,
            config.conn_limit,
            ChaCha8Rng::from_rng(&mut connector_rng),
        );
        connector.set_own_addresses(&config.addresses, now);
        for known in &config.known {
            for address in &known.addresses {
                connector.learn(known.id, *address, Hint::Advertised, now);
            }
        }
        let mut core = Self {
            started: now,
            next_conn: 0,
            actions: VecDeque::new(),
            replica: Replica::new(config.id, epoch, config.signer.clone()),
            relayed: Relayed::new(config.signer.clone(), epoch),
            topology: Topology::new(config.id),
            connector,
            links: BTreeMap::new(),
            active: BTreeMap::new(),
            turned_away: TurnedAway::default(),
            infos: BTreeMap::new(),
            reported: BTreeMap::new(),
            touched: BTreeSet::new(),
            unreachable_since: BTreeMap::new(),
            forgotten_at: BTreeMap::new(),
            changed: BTreeMap::new(),
            urgent: BTreeSet::new(),
            parents: BTreeMap::new(),
            asked: BTreeMap::new(),
            prunes: BTreeMap::new(),
            pass_at: None,
            pass_from: now,
            lazy_at: None,
            untold: BTreeSet::new(),
            links_at: None,
            refresh_at: None,
            refreshed: now,
            persist_at: None,
            tidy_at: now + TIDY,
            tidied: 0,
            epoch,
            rebirths: VecDeque::new(),
            outbid: Position::default(),
            twin_dials: VecDeque::new(),
            members: Members::default(),
            outside: BTreeMap::new(),
            warnings: VecDeque::new(),
            cache: Cache::default(),
            refused: BTreeMap::new(),
            config,
            rng,
        };
        core.publish_info(now);
        core
    }

    /// Returns an identifier for a connection that another host dialled, before its handshake.
    pub fn accept(&mut self) -> ConnId {
        self.next_conn += 1;
        ConnId(self.next_conn)
    }

    /// Handles a connection that has become a session: both sides are authenticated and know it.
    pub fn handle_session(&mut self, conn: ConnId, session: Session, now: Instant) {
        self.refused.remove(&session.remote.ip());
        let dialled = self.connector.answered(conn, session.peer, now);
        if session.peer == self.config.id {
            self.meet_twin(conn, &session, dialled, now);
            return;
        }
        let peer = session.peer;
        if let Err(refusal) = self.meet(&session) {
            let reason = refusal.to_string();
            self.close(conn, &reason);
            if let Some(address) = dialled {
                self.connector.retry(address, reason, now);
            }
            return;
        }
        if !self.active.contains_key(&peer) && !self.make_room(&session, dialled.is_some(), now) {
            self.refuse(conn, peer, dialled, now);
            return;
        }
        let link = Link {
            dialled,
            since: now,
            heard: now,
            rtt: None,
            wake: now,
            ping: None,
            pinged: now,
            probe: None,
            was_reachable: self.topology.reaches(peer),
            synced: false,
            views: BTreeMap::new(),
            lazy: BTreeSet::new(),
            session,
        };
        self.links.insert(conn, link);
        for other in self.conns_of(peer) {
            if other != conn {
                self.probe(other, now);
            }
        }
        self.settle(peer, Some(conn), now);
        if self.links.contains_key(&conn) && dialled.is_some() {
            self.open(conn);
        }
    }

    /// Decides which of two machines with the same key makes another one.
    fn meet_twin(
        &mut self,
        conn: ConnId,
        session: &Session,
        dialled: Option<SocketAddr>,
        now: Instant,
    ) {
        let evidence = format!("{} has the key of this peer", session.remote);
        if let Some(address) = dialled {
            self.connector.retry(address, evidence.clone(), now);
        }
        // The other side has met this one as well, and decides by the same numbers.
        if self.config.instance > session.instance {
            self.give_in(evidence, now);
        } else {
            self.warn(format!("{evidence}; that machine has to make a new one"));
        }
        self.close(conn, "two machines have the same key");
    }

    pub(super) fn conns_of(&self, peer: PeerId) -> Vec<ConnId> {
        let all = self.links.iter();
        all.filter(|(_, link)| link.session.peer == peer)
            .map(|(conn, _)| *conn)
            .collect()
    }

    /// Has the session prove that it is alive.
    fn probe(&mut self, conn: ConnId, now: Instant) {
        let number = self.rng.random();
        if let Some(link) = self.links.get_mut(&conn)
            && link.probe.is_none()
        {
            link.probe = Some((number, now + PROBE));
            link.wake = link.wake.min(now + PROBE);
            self.send_on(conn, Message::Ping(number));
        }
    }

    /// Chooses which of the sessions with a peer is used: of those with its latest start, the one
    /// that the smaller of the two peers dialled. Each side closes the others it dialled itself,
    /// so that none is closed before both know the one that stays.
    fn settle(&mut self, peer: PeerId, new: Option<ConnId>, now: Instant) {
        let conns = self.conns_of(peer);
        let newest = new
            .or(self.active.get(&peer).copied())
            .or(conns.first().copied());
        let Some(instance) = newest.and_then(|c| Some(self.links.get(&c)?.session.instance)) else {
            return;
        };
        let same: Vec<_> = conns
            .into_iter()
            .filter(|conn| self.links[conn].session.instance == instance)
            .collect();
        let own = self.config.id;
        let best = same
            .iter()
            .min_by_key(|conn| (self.links[*conn].dialler(own), **conn));
        let Some(best) = best.copied() else {
            return;
        };
        for conn in same {
            if conn != best && self.links[&conn].dialled.is_some() {
                self.send_on(conn, Message::Goodbye(Goodbye::Duplicate));
                self.close(conn, "another session with the same peer stays");
                self.remove_link(conn);
            }
        }
        self.connector.connected(peer);
        let before = self.active.insert(peer, best);
        if before.is_none() {
            self.topology.claim(self.config.id, peer);
            self.untold.insert(peer);
            let new = self.active.keys().filter(|peer| self.untold.contains(peer));
            let told = self.active.len() - new.count();
            let wait = match told >= ENOUGH_LINKS {
                true => self.more_links_wait(),
                false => MAX_LINKS_WAIT
                    .min(LINKS_WAIT + LINKS_WAIT_PER_PEER * self.reported.len() as u32),
            };
            self.links_at.get_or_insert(now + wait);
        }
        if before != Some(best) {
            self.touched.insert(peer);
            let address = self.links[&best].address();
            let hint = match self.links[&best].dialled {
                Some(_) => Hint::Reached,
                None => Hint::Seen,
            };
            self.connector.learn(peer, address, hint, now);
            self.persist_soon(now);
        }
    }

    /// How long a connection may wait to be told without which the host is reached as well.
    fn more_links_wait(&self) -> Duration {
        let wait = MORE_LINKS_WAIT + MORE_LINKS_WAIT_PER_PEER * self.reported.len() as u32;
        wait.min(MAX_MORE_LINKS_WAIT)
    }

    /// Handles a message from a session. Messages of sessions that the core has closed are ignored.
    pub fn handle_message(&mut self, conn: ConnId, message: Message, now: Instant) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        link.heard = now;
        match message {
            Message::Ping(number) => self.send_on(conn, Message::Pong(number)),
            Message::Pong(number) => self.handle_pong(conn, number, now),
            Message::Digest(digest) => self.handle_digest(conn, digest, now),
            Message::Delta(delta) => self.handle_delta(conn, delta, now),
            Message::Prune(owners) => self.handle_prune(conn, &owners),
            Message::Routed(routed) => self.handle_routed(conn, routed),
            Message::Goodbye(goodbye) => self.handle_goodbye(conn, goodbye, now),
            Message::Twin(addresses) => self.seek_twin(&addresses, now),
            Message::Summary(summary) => self.handle_summary(conn, &summary),
            Message::Others(others) => self.handle_others(conn, &others, now),
        }
    }

    fn handle_pong(&mut self, conn: ConnId, number: u64, now: Instant) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        if let Some((_, sent)) = link.ping.take_if(|(sent, _)| *sent == number) {
            link.rtt = Some(now.duration_since(sent));
        }
        if link.probe.take_if(|(sent, _)| *sent == number).is_none() {
            return;
        }
        let (peer, instance) = (link.session.peer, link.session.instance);
        let twin = self.conns_of(peer).into_iter().find(|other| {
            let other = &self.links[other].session;
            other.instance != instance
        });
        if let Some(twin) = twin {
            self.part_twins(conn, twin, now);
        }
    }

    /// Ends the sessions with one of two daemons that have the same key: the one with the greater number has to make a
    /// new key. Each is told where the other one is, and believes it only when the two have met.
    fn part_twins(&mut self, one: ConnId, two: ConnId, now: Instant) {
        let greater = |conn: &ConnId| self.links[conn].session.instance;
        let (loser, keeper) = if greater(&one) > greater(&two) {
            (one, two)
        } else {
            (two, one)
        };
        let (loser_listens, keeper_listens) =
            (self.links[&loser].address(), self.links[&keeper].address());
        self.send_on(keeper, Message::Twin(vec![loser_listens]));
        let loser_at = self.links[&loser].session.remote;
        let peer = self.links[&loser].session.peer;
        let instance = self.links[&loser].session.instance;
        self.warn(format!(
            "two machines have the key of peer {}; the one at {loser_at} has to make a new one",
            peer.short()
        ));
        for conn in self.conns_of(peer) {
            if self.links[&conn].session.instance == instance {
                self.send_on(conn, Message::Twin(vec![keeper_listens]));
                self.send_on(conn, Message::Goodbye(Goodbye::Cloned));
                self.close(conn, "two machines have the same key");
                self.drop_link(conn, "two machines have the same key", End::Deliberate, now);
            }
        }
    }

    fn handle_routed(&mut self, conn: ConnId, routed: Routed) {
        // If this peer passed on a message that claims to be its own, others would believe the claim.
        if routed.payload.len() > MAX_PAYLOAD || routed.from == self.config.id {
            return;
        }
        if routed.to == self.config.id {
            let direct = self.links.get(&conn).map(|link| link.session.peer) == Some(routed.from);
            let is_believed =
                direct || self.members.admits(routed.from) && self.relayed.is_genuine(&routed);
            if !is_believed {
                return;
            }
            self.actions.push_back(Action::Event(MeshEvent::Message {
                from: routed.from,
                kind: routed.kind,
                payload: routed.payload,
            }));
            return;
        }
        if let Some((next, _)) = self.way(routed.to)
            && routed.ttl > 0
            && next != conn
        {
            let ttl = routed.ttl - 1;
            self.send_on(next, Message::Routed(Routed { ttl, ..routed }));
        }
    }

    fn handle_goodbye(&mut self, conn: ConnId, goodbye: Goodbye, now: Instant) {
        let Some(link) = self.links.get(&conn) else {
            return;
        };
        let peer = link.session.peer;
        let reason = match goodbye {
            Goodbye::ConnectionLimit { limit } => {
                format!("the other peer has its limit of {limit} connections")
            }
            Goodbye::Duplicate => "another session with the same peer stays".to_owned(),
            Goodbye::Cloned => "two machines have the same key".to_owned(),
            Goodbye::Shutdown => "the other peer stops".to_owned(),
        };
        let unwanted = matches!(goodbye, Goodbye::ConnectionLimit { .. } | Goodbye::Cloned);
        let end = match goodbye {
            Goodbye::ConnectionLimit { .. } => End::NoRoom,
            _ => End::Deliberate,
        };
        self.close(conn, &reason);
        self.drop_link(conn, &reason, end, now);
        if unwanted {
            let is_alone = self.active.is_empty();
            self.connector.refused(peer, is_alone, &reason, now);
        }
    }

    /// Notes that a session ended without the core having closed it: the other side closed it, or the kernel has had no
    /// answer from the other host for a few seconds. Whoever runs the core has to report the latter.
    pub fn handle_closed(&mut self, conn: ConnId, reason: &str, now: Instant) {
        self.drop_link(conn, reason, End::Accident, now);
    }

    /// Notes that a connection did not become a session. This host dialled it, or accepted it from `remote`; the latter
    /// matters for the status only.
    pub fn handle_dial_failed(
        &mut self,
        conn: ConnId,
        remote: SocketAddr,
        refusal: &Refusal,
        now: Instant,
    ) {
        let attempt = self.connector.failed(conn, refusal, now);
        if !attempt && refusal.is_of_membership() {
            self.refused.retain(|_, (at, _)| *at + REFUSED_FOR > now);
            if self.refused.len() < MAX_WARNINGS || self.refused.contains_key(&remote.ip()) {
                let reason = refusal.to_string();
                self.refused.insert(remote.ip(), (now, reason));
            }
        }
    }

    /// The hosts whose connections are refused, each with the reason.
    pub(super) fn refusals(&self, now: Instant) -> impl Iterator<Item = String> {
        let refused = self.refused.iter();
        let current = refused.filter(move |(_, (at, _))| *at + REFUSED_FOR > now);
        current.map(|(host, (_, reason))| format!("{host} was refused: {reason}"))
    }

    /// Replaces what all sources (`settings`, `swarm`, `file`, `command`, ...) say where to connect to.
    pub fn handle_targets(&mut self, targets: Vec<TargetStatus>, now: Instant) {
        self.connector.set_targets(targets, now);
    }

    /// Sets the addresses at which others can reach this peer, the best first.
    pub fn handle_addresses(&mut self, addresses: Vec<SocketAddr>, now: Instant) {
        if self.config.addresses == addresses {
            return;
        }
        self.connector.set_own_addresses(&addresses, now);
        self.config.addresses = addresses;
        self.publish_info(now);
    }

    /// Sets where others send this peer frames, if that is not where they are connected with it.
    pub fn handle_data_path(&mut self, address: Option<IpAddr>, now: Instant) {
        self.config.data_path = address;
        self.publish_info(now);
    }

    pub(super) fn publish_info(&mut self, now: Instant) {
        let info = PeerInfo {
            nickname: self.config.nickname.clone(),
            version: self.config.version.clone(),
            addresses: self.config.addresses.clone(),
            instance: self.config.instance,
            data_path: self.config.data_path,
            proof: self.members.proof().cloned(),
        };
        self.publish_own(PeerInfo::key(), Some(info.encode()), now);
    }

    /// Does what is due; to be called at the time that [`poll_timeout`](Self::poll_timeout) returns.
    pub fn handle_timeout(&mut self, now: Instant) {
        let due = self.links.iter().filter(|(_, link)| link.wake <= now);
        for conn in due.map(|(conn, _)| *conn).collect::<Vec<_>>() {
            self.wake(conn, now);
        }
        if self.links_at.is_some_and(|at| at <= now) {
            self.publish_links(now);
        }
        if self.lazy_at.take_if(|at| *at <= now).is_some() {
            self.announce();
        }
        if self.persist_at.take_if(|at| *at <= now).is_some() {
            self.persist();
        }
        self.keep_changes(now);
        if self.tidy_at <= now {
            self.tidy_at = now + TIDY;
            self.tidy(now);
        }
    }

    fn wake(&mut self, conn: ConnId, now: Instant) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        if now > link.wake + LATE {
            link.heard = link.heard.max(now - DOUBT);
            if let Some((_, until)) = &mut link.probe {
                *until = (*until).max(now + PROBE);
            }
        }
        let silent = link.heard + SILENCE <= now;
        let failed = link.probe.is_some_and(|(_, until)| until <= now);
        if silent || failed {
            let reason = match silent {
                true => "nothing was heard for 30 s",
                false => "it did not answer, while another session with the same peer does",
            };
            self.close(conn, reason);
            self.drop_link(conn, reason, End::Accident, now);
            return;
        }
        link.wake = next_beat(self.started, now).min(link.heard + SILENCE);
        if let Some((_, until)) = link.probe {
            link.wake = link.wake.min(until);
        }
        let doubtful = link.rtt.is_none() || now >= link.heard + DOUBT;
        if link.dialled.is_some() || doubtful || now >= link.pinged + MEASURE {
            let number = self.rng.random();
            link.ping = Some((number, now));
            link.pinged = now;
            self.send_on(conn, Message::Ping(number));
        }
    }

    fn publish_links(&mut self, now: Instant) {
        self.links_at = None;
        for peer in std::mem::take(&mut self.untold) {
            let conn = self.active.get(&peer);
            let info = conn.and_then(|conn| self.links.get(conn)).map(|link| {
                let info = LinkInfo {
                    address: link.address(),
                    dialled: link.dialled.is_some(),
                };
                info.encode()
            });
            self.publish_own(LinkInfo::key(peer), info, now);
        }
    }

    /// Has the peers' addresses written to disk, because they may have changed.
    pub(super) fn persist_soon(&mut self, now: Instant) {
        self.persist_at.get_or_insert(now + PERSIST_WAIT);
    }

    fn persist(&mut self) {
        let mut peers = self.connector.known();
        peers.retain(|known| {
            self.replica.contains(known.id) || self.config.known.iter().any(|k| k.id == known.id)
        });
        let epoch = self.epoch >> 32;
        self.actions.push_back(Action::Persist { peers, epoch });
    }

    fn tidy(&mut self, now: Instant) {
        self.tidied += 1;
        let outbid = std::mem::take(&mut self.outbid);
        self.outdo(outbid, now);
        self.tidy_members(now);
        for (owner, key) in self.replica.drop_leftovers(now) {
            self.interpret(owner, key, None, now);
        }
        let stays = self.config.forget_after;
        let since = self.unreachable_since.iter();
        let gone: Vec<_> = since
            .filter(|(_, since)| now.duration_since(**since) >= stays)
            .map(|(peer, _)| *peer)
            .collect();
        for peer in gone {
            self.forget(peer, now);
        }
        let old = self.forgotten_at.iter();
        let old: Vec<_> = old
            .filter(|(_, at)| now.duration_since(**at) >= FORGOTTEN_STAYS)
            .map(|(peer, _)| *peer)
            .collect();
        for peer in old {
            self.forgotten_at.remove(&peer);
            self.replica.drop_forgotten(peer);
        }
        if self.topology.is_improvable() {
            self.find_ways(now);
        }
        if self.tidied.is_multiple_of(COMPARE_ROUNDS) && !self.active.is_empty() {
            // Addresses that could not be dialled may have been given up.
            self.persist_soon(now);
            let chosen = self.rng.random_range(0..self.active.len());
            if let Some(conn) = self.active.values().nth(chosen).copied() {
                self.send_summary(conn);
            }
        }
        self.trim(now);
    }

    /// Sets a record of this peer, or removes it with `None`.
    ///
    /// # Errors
    /// A name or value that is too long; nothing is changed then.
    pub fn publish(
        &mut self,
        key: Key,
        value: Option<Bytes>,
        now: Instant,
    ) -> Result<(), PublishError> {
        if key.id.len() > MAX_KEY_ID {
            return Err(PublishError::NameTooLong(key.id.len()));
        }
        let length = value.as_ref().map_or(0, Bytes::len);
        if length > MAX_VALUE {
            return Err(PublishError::ValueTooLong(length));
        }
        self.publish_own(key, value, now);
        Ok(())
    }

    pub(super) fn publish_own(&mut self, key: Key, value: Option<Bytes>, now: Instant) {
        let own = self.config.id;
        let before = self.replica.position(own);
        if self.replica.publish(&key, value.as_deref(), now) {
            self.changed.entry(own).or_insert(before);
        }
    }

    /// Sends a message to one peer, through others if need be. It may get lost.
    ///
    /// # Errors
    /// No way to the peer, or a payload that is too long.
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
        let from = self.config.id;
        if to == from {
            let event = MeshEvent::Message {
                from,
                kind,
                payload,
            };
            self.actions.push_back(Action::Event(event));
            return Ok(());
        }
        if !self.members.admits(to) {
            return Err(SendError::Unreachable(to));
        }
        if self.way(to).is_none() {
            self.refresh(now);
        }
        let (conn, hops) = self.way(to).ok_or(SendError::Unreachable(to))?;
        let mut routed = Routed {
            from,
            to,
            ttl: (hops + SPARE_HOPS).min(255) as u8,
            kind,
            payload,
            number: 0,
            signature: None,
        };
        if hops > 1 {
            self.relayed.sign(&mut routed);
        }
        self.send_on(conn, Message::Routed(routed));
        Ok(())
    }

    /// The connection by which messages for a peer go, and how many there are on the way.
    pub(super) fn way(&self, to: PeerId) -> Option<(ConnId, u32)> {
        if let Some(conn) = self.active.get(&to) {
            return Some((*conn, 1));
        }
        let way = self.topology.way(to)?;
        Some((*self.active.get(&way.next)?, way.length))
    }

    /// Whether there is a way to a peer now.
    pub(super) fn reaches(&mut self, peer: PeerId, now: Instant) -> bool {
        self.refresh(now);
        self.topology.reaches(peer)
    }

    /// Forgets a peer that is gone for good, on all peers. If it comes back, it is welcome again. A peer that the mesh
    /// reaches is not forgotten.
    pub fn forget(&mut self, peer: PeerId, now: Instant) {
        if self.reaches(peer, now) {
            return;
        }
        let before = self.replica.position(peer);
        let Some(keys) = self.replica.forget(peer) else {
            self.unreachable_since.remove(&peer);
            return;
        };
        let gone = keys.into_iter().map(|key| (key, None)).collect();
        self.changed.entry(peer).or_insert(before);
        self.note_forgotten(peer, gone, now);
    }

    pub(super) fn note_forgotten(
        &mut self,
        peer: PeerId,
        gone: Vec<(Key, Option<Bytes>)>,
        now: Instant,
    ) {
        for (key, value) in gone {
            self.interpret(peer, key, value, now);
        }
        self.relayed.forget(peer);
        self.members.forget(peer);
        self.topology.remove(peer);
        if !self.active.contains_key(&peer) {
            self.connector.forget(peer);
        }
        self.infos.remove(&peer);
        self.unreachable_since.remove(&peer);
        self.forgotten_at.insert(peer, now);
        if self.reported.remove(&peer).is_some() {
            self.event(MeshEvent::Unreachable { peer });
        }
        self.event(MeshEvent::Forgotten { peer });
        self.touched.insert(peer);
        self.persist_soon(now);
    }

    /// Says goodbye on all sessions, because the daemon stops.
    pub fn shutdown(&mut self, now: Instant) {
        if self.persist_at.take().is_some() {
            self.persist();
        }
        let all: Vec<_> = self.links.keys().copied().collect();
        for conn in all {
            self.send_on(conn, Message::Goodbye(Goodbye::Shutdown));
            self.close(conn, "the daemon stops");
            self.drop_link(conn, "the daemon stops", End::Deliberate, now);
        }
    }

    /// The next thing to do before anything else is handed in.
    #[must_use]
    pub fn poll_queued(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// The next thing to do. To be called until `None` after every other call; if something else is handed in at
    /// once, [`poll_queued`](Self::poll_queued) is enough until then.
    #[must_use]
    pub fn poll_action(&mut self, now: Instant) -> Option<Action> {
        if self.actions.is_empty() {
            self.apply_members(now);
            self.refresh_if_due(now);
            self.report(now);
            self.push_changes(now);
            self.dial(now);
        }
        self.actions.pop_front()
    }

    fn refresh_if_due(&mut self, now: Instant) {
        if !self.topology.is_stale() {
            self.refresh_at = None;
            return;
        }
        let due = self.refreshed + REFRESH_WAIT * self.topology.size() as u32;
        if due <= now {
            self.refresh(now);
        } else {
            self.refresh_at = Some(due);
        }
    }

    fn refresh(&mut self, now: Instant) {
        if self.topology.is_stale() {
            self.find_ways(now);
        }
        self.refresh_at = None;
    }

    fn find_ways(&mut self, now: Instant) {
        self.touched.extend(self.topology.refresh());
        self.refreshed = now;
    }

    /// Tells of peers that came into reach, left it, or are reached elsewhere.
    fn report(&mut self, now: Instant) {
        for peer in std::mem::take(&mut self.touched) {
            if peer == self.config.id {
                continue;
            }
            if self.topology.reaches(peer) && self.members.admits(peer) {
                self.unreachable_since.remove(&peer);
                let address = self.address_of(peer);
                if self.reported.insert(peer, address) != Some(address) {
                    self.event(MeshEvent::Reachable { peer, address });
                    self.connector.look_soon(now);
                }
                continue;
            }
            if self.replica.contains(peer) {
                self.unreachable_since.entry(peer).or_insert(now);
            }
            if self.reported.remove(&peer).is_some() {
                self.event(MeshEvent::Unreachable { peer });
                self.connector.look_soon(now);
            }
        }
    }

    /// The underlay address of a peer: the one that it wants frames to be sent to, else that of the session with it. Without one, the address that it was met
    /// at before, if it still has it, or else the one that it advertises in a network of this host, or the
    /// first; only if none is in such a network may the one before be that of a NAT.
    fn address_of(&self, peer: PeerId) -> Option<IpAddr> {
        let info = self.infos.get(&peer);
        if let Some(told) = info.and_then(|info| info.data_path) {
            return Some(told);
        }
        let direct = self.active.get(&peer).and_then(|conn| self.links.get(conn));
        if let Some(link) = direct {
            return Some(link.session.remote.ip());
        }
        let info = info?;
        let advertised = || info.addresses.iter().map(SocketAddr::ip);
        let before = self.reported.get(&peer).copied().flatten();
        let still = before.filter(|before| advertised().any(|address| address == *before));
        let own = &self.config.addresses;
        let is_near = |address: &IpAddr| own.iter().any(|own| is_same_network(own.ip(), *address));
        let known = self.connector.addresses(peer);
        let behind_nat = before.filter(|before| known.iter().any(|known| known.ip() == *before));
        still
            .or_else(|| advertised().find(is_near))
            .or(behind_nat)
            .or_else(|| advertised().next())
    }

    fn dial(&mut self, now: Instant) {
        loop {
            let around = Around {
                neighbours: &self.active,
                reachable: &self.reported,
            };
            let Some(address) = self.connector.poll_dial(around, now) else {
                return;
            };
            self.begin_dial(address, now);
        }
    }

    fn begin_dial(&mut self, address: SocketAddr, now: Instant) {
        let conn = self.accept();
        self.connector.dialled(conn, address, now);
        self.actions.push_back(Action::Dial { conn, address });
    }

    /// When `handle_timeout` is to be called next, and why.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        [
            (self.links.values().map(|link| link.wake).min(), "heartbeat"),
            (self.connector.poll_timeout(), "dial"),
            (self.links_at, "tell of new connections"),
            (self.pass_at, "pass updates on"),
            (self.lazy_at, "announce updates"),
            (self.refresh_at, "find ways"),
            (self.persist_at, "persist peers"),
            (self.cache.poll_timeout(), "write down what others said"),
            (Some(self.tidy_at), "housekeeping"),
        ]
        .into_iter()
        .filter_map(|(at, reason)| Some((at?, reason)))
        .min()
    }

    /// All records of other peers and of this one.
    pub fn records(&self) -> impl Iterator<Item = (PeerId, Key, &[u8])> {
        self.replica.records()
    }

    /// The other peers that can be reached, each with its underlay address.
    pub(super) fn reachable(&self) -> impl Iterator<Item = (PeerId, Option<IpAddr>)> {
        self.reported
            .iter()
            .map(|(peer, address)| (*peer, *address))
    }

    pub(super) fn drop_link(&mut self, conn: ConnId, reason: &str, end: End, now: Instant) {
        let Some(link) = self.remove_link(conn) else {
            return;
        };
        let peer = link.session.peer;
        if self.active.get(&peer) != Some(&conn) {
            return;
        }
        self.active.remove(&peer);
        self.settle(peer, None, now);
        if let Some(other) = self.active.get(&peer).copied() {
            self.send_digest(other, self.replica.digest());
            return;
        }
        self.topology.withdraw(self.config.id, peer);
        self.touched.insert(peer);
        self.untold.insert(peer);
        match end {
            // Both peers live on, and others reach them: nothing is urgent.
            End::NoRoom => {
                let wait = self.more_links_wait();
                self.links_at.get_or_insert(now + wait);
            }
            End::Accident | End::Deliberate => self.publish_links(now),
        }
        let lasted = end == End::Accident && now.duration_since(link.since) >= LASTED;
        self.connector.disconnected(peer, lasted, reason, now);
        self.find_parents(conn);
    }

    fn remove_link(&mut self, conn: ConnId) -> Option<Link> {
        let link = self.links.remove(&conn)?;
        self.prunes.remove(&conn);
        Some(link)
    }

    /// Begins a new epoch, because somebody knows more of this peer than it has said itself: the peer has lost what it
    /// had stored, or was forgotten. What it says from now on has to count for more.
    pub(super) fn outdo(&mut self, theirs: Position, now: Instant) {
        let before = self.replica.position(self.config.id);
        if theirs <= before || theirs.is_far_ahead_of(before) {
            return;
        }
        if !is_within(REBIRTHS, &mut self.rebirths, now) {
            self.outbid = self.outbid.max(theirs);
            return;
        }
        self.epoch = epoch_of((theirs.epoch >> 32) + 1, self.config.instance).max(self.epoch);
        self.replica.begin_epoch(self.epoch);
        self.relayed.begin_epoch(self.epoch);
        self.changed.insert(self.config.id, before);
        self.persist();
    }

    /// Dials these addresses, because a machine with the key of this peer is said to be there. Only meeting it proves
    /// that.
    pub(super) fn seek_twin(&mut self, addresses: &[SocketAddr], now: Instant) {
        for address in addresses {
            let known = self.config.addresses.contains(address);
            if known || !self.connector.may_try(*address) {
                continue;
            }
            if !is_within(TWIN_DIALS, &mut self.twin_dials, now) {
                return;
            }
            self.begin_dial(*address, now);
        }
    }

    fn give_in(&mut self, evidence: String, now: Instant) {
        let renewed = self.config.renewed;
        if renewed.is_some_and(|at| now.duration_since(at) < IDENTITY_STAYS) {
            self.warn(format!(
                "{evidence}; this one keeps it, because it made it less than an hour ago"
            ));
            return;
        }
        self.warn(format!("{evidence}; this one makes a new key"));
        self.actions.push_back(Action::Cloned { evidence });
    }

    pub(super) fn warn(&mut self, warning: String) {
        if self.warnings.contains(&warning) {
            return;
        }
        if self.warnings.len() >= MAX_WARNINGS {
            self.warnings.pop_front();
        }
        self.warnings.push_back(warning);
    }

    pub(super) fn event(&mut self, event: MeshEvent) {
        self.actions.push_back(Action::Event(event));
    }

    pub(super) fn send_on(&mut self, conn: ConnId, message: Message) {
        self.actions.push_back(Action::Send { conn, message });
    }

    pub(super) fn push_action(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    pub(super) fn close(&mut self, conn: ConnId, reason: &str) {
        let reason = reason.to_owned();
        self.actions.push_back(Action::Close { conn, reason });
    }
}

/// When the next heartbeats are due: those of all sessions together, so that the daemon wakes up once.
fn next_beat(started: Instant, now: Instant) -> Instant {
    let beats = now.duration_since(started).as_millis() / HEARTBEAT.as_millis();
    started + HEARTBEAT * (beats as u32 + 1)
}

/// Whether something may happen once more in this minute, in which it has happened at these times.
fn is_within(limit: usize, times: &mut VecDeque<Instant>, now: Instant) -> bool {
    times.retain(|at| now.duration_since(*at) < MINUTE);
    let within = times.len() < limit;
    if within {
        times.push_back(now);
    }
    within
}

/// Makes the number of an epoch. A later start has a greater one, and two starts to which a lost counter gives the same
/// number differ all the same.
fn epoch_of(counter: u64, instance: u64) -> u64 {
    counter.min(u64::from(u32::MAX)) << 32 | (instance & u64::from(u32::MAX))
}
