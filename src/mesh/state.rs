//! The sans-IO state machine of the mesh.
//!
//! Input arrives through the `handle_*` methods and output is drained through the `poll_*` methods.
//! The caller supplies the time. This file manages sessions, heartbeats, unicast routing and
//! duplicate identities. Gossip, dialling, authorization and caching extend [`MeshState`] in their
//! own modules.
//!
//! Several sessions with one peer may exist briefly, but only one of them is active.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use thiserror::Error;

use super::{Key, Kind, MeshEvent, Refusal, TargetStatus};
use crate::common::types::PeerId;
use crate::mesh::cache::{Cache, CacheWrite};
use crate::mesh::dial::dialer::{AddressSource, Dialer, Neighbourhood};
use crate::mesh::dial::session_limit::RejectedPeers;
use crate::mesh::dial::view::is_same_network;
use crate::mesh::gossip::message::{
    Goodbye, MAX_KEY_ID, MAX_PAYLOAD, MAX_VALUE, Message, Position, Routed,
};
use crate::mesh::gossip::records::{LinkInfo, PeerInfo};
use crate::mesh::gossip::replica::Replica;
use crate::mesh::gossip::topology::Topology;
use crate::mesh::members::Members;
use crate::mesh::relay_auth::RelayAuth;
use crate::mesh::session::membership::{Member, Membership};
use crate::mesh::signature::Signer;

/// Interval between heartbeats. The initiator of a session pings and the responder replies.
///
/// Heartbeats detect a hung daemon. TCP keepalives detect a dead host sooner.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Idle time after which the responder also starts to ping.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(15);

/// Maximum timer lag at which timeouts are still trusted. A longer lag means that this host is
/// overloaded, so a neighbour's messages may have arrived without having been read.
const MAX_TIMER_LAG: Duration = Duration::from_millis(500);

/// Interval at which the responder pings to measure the round-trip time.
const RTT_INTERVAL: Duration = Duration::from_secs(60);

/// Idle time after which a session is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Time that a session has to reply to a ping after a second session with the same peer appears.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Base batching delay for advertising new links.
const LINK_DELAY: Duration = Duration::from_millis(50);

/// Additional batching delay per reachable peer, and the cap on the total. While a large mesh
/// forms, every peer opens several sessions at once.
const LINK_DELAY_PER_PEER: Duration = Duration::from_millis(2);
const MAX_LINK_DELAY: Duration = Duration::from_millis(300);

/// Once this many links are advertised, the host is well connected and further link updates are
/// batched for longer. Every update costs each peer a signature check, so the delay grows with the
/// number of reachable peers.
const WELL_CONNECTED_LINKS: usize = 4;
const EXTRA_LINK_DELAY: Duration = Duration::from_secs(1);
const EXTRA_LINK_DELAY_PER_PEER: Duration = Duration::from_millis(20);
const MAX_EXTRA_LINK_DELAY: Duration = Duration::from_secs(3);

/// Minimum lifetime of a stable session. If a stable session fails, the peer is redialled without
/// backoff.
const STABLE_SESSION_AGE: Duration = Duration::from_secs(5);

/// Interval between housekeeping rounds.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);

/// Number of housekeeping rounds between anti-entropy exchanges with a random neighbour.
const ANTI_ENTROPY_ROUNDS: u64 = 6;

/// How long the tombstone of a forgotten peer is kept.
const FORGOTTEN_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Debounce delay for writing peer addresses to disk.
const PERSIST_DELAY: Duration = Duration::from_secs(5);

/// Minimum interval between route computations, per advertised link. The cost of a computation is
/// proportional to the number of links.
const ROUTE_DELAY_PER_LINK: Duration = Duration::from_micros(40);

/// Hops added to the TTL of a routed message, in case the route changes while it is in flight.
const SPARE_HOPS: u32 = 8;

/// Maximum number of epoch bumps per [`RATE_LIMIT_WINDOW`]. Losing the stored state requires one
/// bump; more are needed if different parts of the mesh remember different epochs.
const MAX_EPOCH_BUMPS: usize = 4;

/// Maximum number of dials per [`RATE_LIMIT_WINDOW`] to verify reports of a duplicate identity.
const MAX_DUPLICATE_DIALS: usize = 8;

/// Sliding window for [`MAX_EPOCH_BUMPS`] and [`MAX_DUPLICATE_DIALS`].
const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(60);

/// Minimum time between two regenerations of the identity.
pub(super) const MIN_IDENTITY_LIFETIME: Duration = Duration::from_secs(3600);

/// How long a rejected host is listed in the status. A host that keeps retrying does so within half
/// this time.
const REFUSAL_RETENTION: Duration = Duration::from_secs(60);

/// Maximum number of warnings kept.
const MAX_WARNINGS: usize = 20;

/// Identifies a connection from the time it is dialled or accepted until it closes. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// Initial configuration of a [`MeshState`].
#[derive(Debug, Clone)]
pub struct MeshStateConfig {
    /// The identifier of this peer.
    pub id: PeerId,
    /// The start counter of this identity. Must increase with every start and stay below 2^31.
    pub epoch: u64,
    /// The instance number, which increases with every start. Of two hosts with the same key, the
    /// one with the higher number must regenerate its identity.
    pub instance: u64,
    /// The nickname of this peer.
    pub nickname: String,
    /// The version of its daemon.
    pub version: String,
    /// The addresses to advertise, in order of preference.
    pub addresses: Vec<SocketAddr>,
    /// The address on which to receive frames, if it differs from the session address.
    pub data_path: Option<IpAddr>,
    /// Whether to dial peers that are discovered through gossip.
    pub discovery: bool,
    /// Maximum number of concurrent sessions.
    pub conn_limit: usize,
    /// How long a peer may be unreachable before it is removed permanently.
    pub forget_after: Duration,
    /// The peers persisted by the previous instance.
    pub known: Vec<KnownPeer>,
    /// When the identity was regenerated to resolve a duplicate, if it was.
    pub renewed: Option<Instant>,
    /// Signs this peer's records and messages. `None` disables both signing and verification, which
    /// speeds up simulations of large meshes.
    pub signer: Option<Arc<Signer>>,
}

/// A peer and its addresses, as persisted on disk.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KnownPeer {
    /// The peer.
    pub id: PeerId,
    /// The peer's addresses, in order of preference.
    pub addresses: Vec<SocketAddr>,
}

/// The authenticated remote peer of a connection, and the connection's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The peer.
    pub peer: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// The peer's swarm node, if the handshake verified swarm membership.
    pub member: Option<Member>,
    /// The peer's instance number.
    pub instance: u64,
    /// The remote address of the connection.
    pub remote: SocketAddr,
    /// The local address of the connection.
    pub local: SocketAddr,
    /// The TCP port on which the peer listens.
    pub listen_port: u16,
}

/// An operation that the shell must perform for the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Connect and run the handshake, then call `handle_session` or `handle_dial_failed`.
    Dial {
        /// Identifies the attempt and the resulting connection.
        conn: ConnId,
        /// The address to dial.
        address: SocketAddr,
    },
    /// Send a message on an established session.
    Send {
        /// The connection.
        conn: ConnId,
        /// The message.
        message: Message,
    },
    /// Flush the send queue and close the connection. No call to `handle_closed` is needed.
    Close {
        /// The connection.
        conn: ConnId,
        /// The reason, for the log.
        reason: String,
    },
    /// Use this membership for future handshakes, and persist its list of removed nodes.
    Membership(Membership),
    /// Deliver an event to the subscribers.
    Event(MeshEvent),
    /// Write the known peers and the start counter to disk.
    Persist {
        /// All peers that have not been forgotten, with their addresses.
        peers: Vec<KnownPeer>,
        /// The start counter. The next instance must use a higher value.
        epoch: u64,
    },
    /// Update the cache file that holds another peer's records.
    WriteCache(CacheWrite),
    /// Generate a new key and restart, because another host has the same key and keeps it.
    RegenerateIdentity {
        /// A human-readable description of where the duplicate was seen.
        evidence: String,
    },
}

/// An error sending a unicast message.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SendError {
    /// There is currently no route to the peer.
    #[error("no route to peer {0}")]
    Unreachable(PeerId),
    /// The payload exceeds [`MAX_PAYLOAD`].
    #[error("payload of {0} bytes exceeds the limit of {max} bytes", max = MAX_PAYLOAD)]
    TooLong(usize),
}

/// An error publishing a record.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PublishError {
    /// The key's identifier exceeds [`MAX_KEY_ID`].
    #[error("record name of {0} bytes exceeds the limit of {max} bytes", max = MAX_KEY_ID)]
    NameTooLong(usize),
    /// The value exceeds [`MAX_VALUE`].
    #[error("record value of {0} bytes exceeds the limit of {max} bytes", max = MAX_VALUE)]
    ValueTooLong(usize),
}

/// Why a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CloseCause {
    /// The remote host, its daemon or the network failed.
    Failure,
    /// One of the peers reached its session limit.
    SessionLimit,
    /// One of the peers closed the session on purpose.
    Deliberate,
}

/// An established session with its heartbeat and gossip state.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) session: Session,
    pub(super) dialled: Option<SocketAddr>,
    pub(super) since: Instant,
    pub(super) last_received: Instant,
    pub(super) rtt: Option<Duration>,
    pub(super) wake_at: Instant,
    pub(super) ping: Option<(u64, Instant)>,
    last_ping: Instant,
    pub(super) probe: Option<(u64, Instant)>,
    pub(super) was_reachable: bool,
    pub(super) synced: bool,
    pub(super) views: BTreeMap<PeerId, OwnerView>,
    pub(super) lazy: BTreeSet<PeerId>,
}

/// A neighbour's replication state for one owner.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OwnerView {
    pub(super) known: Position,
    /// Whether the neighbour is an eager-push peer for this owner.
    pub(super) eager: bool,
}

impl Link {
    /// Returns the best guess at the neighbour's listening address.
    pub(super) fn address(&self) -> SocketAddr {
        let seen = SocketAddr::new(self.session.remote.ip(), self.session.listen_port);
        self.dialled.unwrap_or(seen)
    }

    fn initiator(&self, own: PeerId) -> PeerId {
        match self.dialled {
            Some(_) => own,
            None => self.session.peer,
        }
    }
}

/// One peer's view of the mesh.
#[derive(Debug)]
pub struct MeshState {
    pub(super) config: MeshStateConfig,
    pub(super) rng: ChaCha8Rng,
    started: Instant,
    next_conn: u64,
    actions: VecDeque<Action>,
    pub(super) replica: Replica,
    relay_auth: RelayAuth,
    pub(super) topology: Topology,
    pub(super) dialer: Dialer,
    pub(super) links: BTreeMap<ConnId, Link>,
    /// The active session of each neighbour.
    pub(super) active: BTreeMap<PeerId, ConnId>,
    pub(super) rejected_peers: RejectedPeers,
    pub(super) infos: BTreeMap<PeerId, PeerInfo>,
    pub(super) reported: BTreeMap<PeerId, Option<IpAddr>>,
    pub(super) touched: BTreeSet<PeerId>,
    pub(super) unreachable_since: BTreeMap<PeerId, Instant>,
    forgotten_at: BTreeMap<PeerId, Instant>,
    pub(super) changed: BTreeMap<PeerId, Position>,
    /// The owners in `changed` whose links changed.
    pub(super) urgent: BTreeSet<PeerId>,
    pub(super) parents: BTreeMap<PeerId, ConnId>,
    pub(super) requests: BTreeMap<PeerId, (Position, ConnId, Instant)>,
    pub(super) prunes: BTreeMap<ConnId, BTreeSet<PeerId>>,
    pub(super) forward_at: Option<Instant>,
    /// The earliest time at which the next batch of updates may be forwarded.
    pub(super) next_forward: Instant,
    pub(super) announce_at: Option<Instant>,
    /// Neighbours whose link came up or went down and has not been advertised yet.
    pending_links: BTreeSet<PeerId>,
    advertise_at: Option<Instant>,
    refresh_at: Option<Instant>,
    refreshed: Instant,
    persist_at: Option<Instant>,
    housekeeping_at: Instant,
    housekeeping_rounds: u64,
    epoch: u64,
    epoch_bumps: VecDeque<Instant>,
    /// The highest position of this peer that others reported while epoch bumps were rate limited.
    pending_bump: Position,
    duplicate_dials: VecDeque<Instant>,
    pub(super) members: Members,
    /// Peers known from before this host joined its swarm, each with its deadline for joining too.
    pub(super) pending_join: BTreeMap<PeerId, Instant>,
    pub(super) warnings: VecDeque<String>,
    pub(super) cache: Cache,
    /// Recently rejected hosts, with the time and the reason.
    refused: BTreeMap<IpAddr, (Instant, String)>,
}

impl MeshState {
    /// Creates a state machine that knows only the peers in `config.known`.
    pub fn new(config: MeshStateConfig, mut rng: ChaCha8Rng, now: Instant) -> Self {
        let epoch = epoch_of(config.epoch, config.instance);
        let mut dialer_rng = ChaCha8Rng::seed_from_u64(rng.random());
        let mut dialer = Dialer::new(
            config.id,
            config.discovery,
            config.conn_limit,
            ChaCha8Rng::from_rng(&mut dialer_rng),
        );
        dialer.set_own_addresses(&config.addresses, now);
        for known in &config.known {
            for address in &known.addresses {
                dialer.learn(known.id, *address, AddressSource::Advertised, now);
            }
        }
        let mut state = Self {
            started: now,
            next_conn: 0,
            actions: VecDeque::new(),
            replica: Replica::new(config.id, epoch, config.signer.clone()),
            relay_auth: RelayAuth::new(config.signer.clone(), epoch),
            topology: Topology::new(config.id),
            dialer,
            links: BTreeMap::new(),
            active: BTreeMap::new(),
            rejected_peers: RejectedPeers::default(),
            infos: BTreeMap::new(),
            reported: BTreeMap::new(),
            touched: BTreeSet::new(),
            unreachable_since: BTreeMap::new(),
            forgotten_at: BTreeMap::new(),
            changed: BTreeMap::new(),
            urgent: BTreeSet::new(),
            parents: BTreeMap::new(),
            requests: BTreeMap::new(),
            prunes: BTreeMap::new(),
            forward_at: None,
            next_forward: now,
            announce_at: None,
            pending_links: BTreeSet::new(),
            advertise_at: None,
            refresh_at: None,
            refreshed: now,
            persist_at: None,
            housekeeping_at: now + HOUSEKEEPING_INTERVAL,
            housekeeping_rounds: 0,
            epoch,
            epoch_bumps: VecDeque::new(),
            pending_bump: Position::default(),
            duplicate_dials: VecDeque::new(),
            members: Members::default(),
            pending_join: BTreeMap::new(),
            warnings: VecDeque::new(),
            cache: Cache::default(),
            refused: BTreeMap::new(),
            config,
            rng,
        };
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
        self.refused.remove(&session.remote.ip());
        let dialled = self.dialer.handshake_succeeded(conn, session.peer, now);
        if session.peer == self.config.id {
            self.handle_own_identity(conn, &session, dialled, now);
            return;
        }
        let peer = session.peer;
        if let Err(refusal) = self.authorize_session(&session) {
            let reason = refusal.to_string();
            self.close(conn, &reason);
            if let Some(address) = dialled {
                self.dialer.retry(address, reason, now);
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
            last_received: now,
            rtt: None,
            wake_at: now,
            ping: None,
            last_ping: now,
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
        self.select_active(peer, Some(conn), now);
        if self.links.contains_key(&conn) && dialled.is_some() {
            self.start_sync(conn);
        }
    }

    /// Handles a session with a host that has this peer's key, and decides which of the two must
    /// regenerate its identity.
    fn handle_own_identity(
        &mut self,
        conn: ConnId,
        session: &Session,
        dialled: Option<SocketAddr>,
        now: Instant,
    ) {
        let evidence = format!("{} has the same identity as this host", session.remote);
        if let Some(address) = dialled {
            self.dialer.retry(address, evidence.clone(), now);
        }
        // The other host compares the same two numbers and reaches the same decision.
        if self.config.instance > session.instance {
            self.regenerate_identity(evidence, now);
        } else {
            self.warn(format!("{evidence}; that host must generate a new one"));
        }
        self.close(conn, "duplicate peer identity");
    }

    pub(super) fn conns_of(&self, peer: PeerId) -> Vec<ConnId> {
        self.links
            .iter()
            .filter(|(_, link)| link.session.peer == peer)
            .map(|(conn, _)| *conn)
            .collect()
    }

    /// Pings a session, which is closed unless it replies within [`PROBE_TIMEOUT`].
    fn probe(&mut self, conn: ConnId, now: Instant) {
        let nonce = self.rng.random();
        if let Some(link) = self.links.get_mut(&conn)
            && link.probe.is_none()
        {
            link.probe = Some((nonce, now + PROBE_TIMEOUT));
            link.wake_at = link.wake_at.min(now + PROBE_TIMEOUT);
            self.send_on(conn, Message::Ping(nonce));
        }
    }

    /// Selects the active session among all sessions with `peer`.
    ///
    /// Only sessions with the most recently connected instance are considered. Among those, the one
    /// initiated by the peer with the lower ID wins. Each side closes only the redundant sessions
    /// that it initiated, so none is closed before both sides know the winner.
    fn select_active(&mut self, peer: PeerId, new: Option<ConnId>, now: Instant) {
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
            .min_by_key(|conn| (self.links[*conn].initiator(own), **conn));
        let Some(best) = best.copied() else {
            return;
        };
        for conn in same {
            if conn != best && self.links[&conn].dialled.is_some() {
                self.send_on(conn, Message::Goodbye(Goodbye::DuplicateSession));
                self.close(conn, "duplicate session");
                self.remove_link(conn);
            }
        }
        self.dialer.connected(peer);
        let before = self.active.insert(peer, best);
        if before.is_none() {
            self.topology.advertise(self.config.id, peer);
            self.pending_links.insert(peer);
            let new = self
                .active
                .keys()
                .filter(|peer| self.pending_links.contains(peer));
            let advertised = self.active.len() - new.count();
            let wait = if advertised >= WELL_CONNECTED_LINKS {
                self.extra_link_delay()
            } else {
                MAX_LINK_DELAY.min(LINK_DELAY + LINK_DELAY_PER_PEER * self.reported.len() as u32)
            };
            self.advertise_at.get_or_insert(now + wait);
        }
        if before != Some(best) {
            self.touched.insert(peer);
            let address = self.links[&best].address();
            let source = match self.links[&best].dialled {
                Some(_) => AddressSource::Reached,
                None => AddressSource::Seen,
            };
            self.dialer.learn(peer, address, source, now);
            self.schedule_persist(now);
        }
    }

    /// Returns the batching delay for a link change that does not affect this host's reachability.
    fn extra_link_delay(&self) -> Duration {
        let wait = EXTRA_LINK_DELAY + EXTRA_LINK_DELAY_PER_PEER * self.reported.len() as u32;
        wait.min(MAX_EXTRA_LINK_DELAY)
    }

    /// Handles a received message. Messages on sessions that were already closed are ignored.
    pub fn handle_message(&mut self, conn: ConnId, message: Message, now: Instant) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        link.last_received = now;
        match message {
            Message::Ping(nonce) => self.send_on(conn, Message::Pong(nonce)),
            Message::Pong(nonce) => self.handle_pong(conn, nonce, now),
            Message::Digest(digest) => self.handle_digest(conn, digest, now),
            Message::Delta(delta) => self.handle_delta(conn, delta, now),
            Message::Prune(owners) => self.handle_prune(conn, &owners),
            Message::Routed(routed) => self.handle_routed(conn, routed),
            Message::Goodbye(goodbye) => self.handle_goodbye(conn, goodbye, now),
            Message::DuplicateAt(addresses) => self.verify_duplicate(&addresses, now),
            Message::Summary(summary) => self.handle_summary(conn, &summary),
            Message::Redirect(others) => self.handle_redirect(conn, &others, now),
        }
    }

    fn handle_pong(&mut self, conn: ConnId, nonce: u64, now: Instant) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        if let Some((_, sent)) = link.ping.take_if(|(sent, _)| *sent == nonce) {
            link.rtt = Some(now.duration_since(sent));
        }
        if link.probe.take_if(|(sent, _)| *sent == nonce).is_none() {
            return;
        }
        let (peer, instance) = (link.session.peer, link.session.instance);
        let duplicate = self.conns_of(peer).into_iter().find(|other| {
            let other = &self.links[other].session;
            other.instance != instance
        });
        if let Some(duplicate) = duplicate {
            self.resolve_duplicate(conn, duplicate, now);
        }
    }

    /// Handles live sessions with two different hosts that share a key.
    ///
    /// The sessions with the higher instance number are closed, and that host must regenerate its
    /// identity. Each host receives the other's address, and acts only after verifying the
    /// duplicate with a handshake of its own.
    fn resolve_duplicate(&mut self, one: ConnId, two: ConnId, now: Instant) {
        let instance_of = |conn: &ConnId| self.links[conn].session.instance;
        let (loser, winner) = if instance_of(&one) > instance_of(&two) {
            (one, two)
        } else {
            (two, one)
        };
        let (loser_address, winner_address) =
            (self.links[&loser].address(), self.links[&winner].address());
        self.send_on(winner, Message::DuplicateAt(vec![loser_address]));
        let loser_remote = self.links[&loser].session.remote;
        let peer = self.links[&loser].session.peer;
        let instance = self.links[&loser].session.instance;
        self.warn(format!(
            "two hosts share the identity of peer {}; the host at {loser_remote} \
             must generate a new one",
            peer.short()
        ));
        for conn in self.conns_of(peer) {
            if self.links[&conn].session.instance == instance {
                self.send_on(conn, Message::DuplicateAt(vec![winner_address]));
                self.send_on(conn, Message::Goodbye(Goodbye::DuplicateIdentity));
                self.close(conn, "duplicate peer identity");
                self.drop_link(conn, "duplicate peer identity", CloseCause::Deliberate, now);
            }
        }
    }

    fn handle_routed(&mut self, conn: ConnId, routed: Routed) {
        // Never forward a message that claims to come from this peer: the next hop would treat it
        // as direct and skip the signature check.
        if routed.payload.len() > MAX_PAYLOAD || routed.from == self.config.id {
            return;
        }
        if routed.to == self.config.id {
            let direct = self.links.get(&conn).map(|link| link.session.peer) == Some(routed.from);
            let is_authentic =
                direct || self.members.admits(routed.from) && self.relay_auth.verify(&routed);
            if !is_authentic {
                return;
            }
            self.actions.push_back(Action::Event(MeshEvent::Message {
                from: routed.from,
                kind: routed.kind,
                payload: routed.payload,
            }));
            return;
        }
        if let Some((next, _)) = self.route(routed.to)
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
                format!("the remote peer reached its limit of {limit} connections")
            }
            Goodbye::DuplicateSession => "duplicate session".to_owned(),
            Goodbye::DuplicateIdentity => "duplicate peer identity".to_owned(),
            Goodbye::Shutdown => "the remote peer is shutting down".to_owned(),
        };
        let unwanted = matches!(
            goodbye,
            Goodbye::ConnectionLimit { .. } | Goodbye::DuplicateIdentity
        );
        let cause = match goodbye {
            Goodbye::ConnectionLimit { .. } => CloseCause::SessionLimit,
            _ => CloseCause::Deliberate,
        };
        self.close(conn, &reason);
        self.drop_link(conn, &reason, cause, now);
        if unwanted {
            let is_alone = self.active.is_empty();
            self.dialer.refused(peer, is_alone, &reason, now);
        }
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
        let attempt = self.dialer.failed(conn, refusal, now);
        if !attempt && refusal.is_auth_failure() {
            self.refused
                .retain(|_, (at, _)| *at + REFUSAL_RETENTION > now);
            if self.refused.len() < MAX_WARNINGS || self.refused.contains_key(&remote.ip()) {
                let reason = refusal.to_string();
                self.refused.insert(remote.ip(), (now, reason));
            }
        }
    }

    /// Returns a warning for each recently rejected host.
    pub(super) fn refusals(&self, now: Instant) -> impl Iterator<Item = String> {
        self.refused
            .iter()
            .filter(move |(_, (at, _))| *at + REFUSAL_RETENTION > now)
            .map(|(host, (_, reason))| format!("connection from {host} was refused: {reason}"))
    }

    /// Replaces the targets of all sources (`settings`, `swarm`, `file`, `command`, ...).
    pub fn handle_targets(&mut self, targets: Vec<TargetStatus>, now: Instant) {
        self.dialer.set_targets(targets, now);
    }

    /// Sets the addresses that this peer advertises, in order of preference.
    pub fn handle_addresses(&mut self, addresses: Vec<SocketAddr>, now: Instant) {
        if self.config.addresses == addresses {
            return;
        }
        self.dialer.set_own_addresses(&addresses, now);
        self.config.addresses = addresses;
        self.publish_info(now);
    }

    /// Sets the address on which this peer receives frames, or `None` to use the session address.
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

    /// Processes expired timers. Call this at the deadline returned by
    /// [`poll_timeout`](Self::poll_timeout).
    pub fn handle_timeout(&mut self, now: Instant) {
        let due = self.links.iter().filter(|(_, link)| link.wake_at <= now);
        for conn in due.map(|(conn, _)| *conn).collect::<Vec<_>>() {
            self.check_session(conn, now);
        }
        if self.advertise_at.is_some_and(|at| at <= now) {
            self.publish_links(now);
        }
        if self.announce_at.take_if(|at| *at <= now).is_some() {
            self.announce();
        }
        if self.persist_at.take_if(|at| *at <= now).is_some() {
            self.persist();
        }
        self.flush_cache(now);
        if self.housekeeping_at <= now {
            self.housekeeping_at = now + HOUSEKEEPING_INTERVAL;
            self.run_housekeeping(now);
        }
    }

    fn check_session(&mut self, conn: ConnId, now: Instant) {
        let Some(link) = self.links.get_mut(&conn) else {
            return;
        };
        if now > link.wake_at + MAX_TIMER_LAG {
            link.last_received = link.last_received.max(now - KEEPALIVE_AFTER);
            if let Some((_, until)) = &mut link.probe {
                *until = (*until).max(now + PROBE_TIMEOUT);
            }
        }
        let silent = link.last_received + IDLE_TIMEOUT <= now;
        let failed = link.probe.is_some_and(|(_, until)| until <= now);
        if silent || failed {
            let reason = if silent {
                "heartbeat timed out after 30 s"
            } else {
                "ping timed out; superseded by another session with the same peer"
            };
            self.close(conn, reason);
            self.drop_link(conn, reason, CloseCause::Failure, now);
            return;
        }
        link.wake_at = next_heartbeat(self.started, now).min(link.last_received + IDLE_TIMEOUT);
        if let Some((_, until)) = link.probe {
            link.wake_at = link.wake_at.min(until);
        }
        let needs_ping = link.rtt.is_none() || now >= link.last_received + KEEPALIVE_AFTER;
        if link.dialled.is_some() || needs_ping || now >= link.last_ping + RTT_INTERVAL {
            let nonce = self.rng.random();
            link.ping = Some((nonce, now));
            link.last_ping = now;
            self.send_on(conn, Message::Ping(nonce));
        }
    }

    fn publish_links(&mut self, now: Instant) {
        self.advertise_at = None;
        for peer in std::mem::take(&mut self.pending_links) {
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

    /// Schedules a write of the peer addresses to disk.
    pub(super) fn schedule_persist(&mut self, now: Instant) {
        self.persist_at.get_or_insert(now + PERSIST_DELAY);
    }

    fn persist(&mut self) {
        let mut peers = self.dialer.known();
        peers.retain(|known| {
            self.replica.contains(known.id) || self.config.known.iter().any(|k| k.id == known.id)
        });
        let epoch = self.epoch >> 32;
        self.actions.push_back(Action::Persist { peers, epoch });
    }

    fn run_housekeeping(&mut self, now: Instant) {
        self.housekeeping_rounds += 1;
        let pending_bump = std::mem::take(&mut self.pending_bump);
        self.bump_epoch(pending_bump, now);
        self.expire_members(now);
        for (owner, key) in self.replica.drop_stale(now) {
            self.process_record(owner, key, None, now);
        }
        let retention = self.config.forget_after;
        let gone: Vec<_> = self
            .unreachable_since
            .iter()
            .filter(|(_, since)| now.duration_since(**since) >= retention)
            .map(|(peer, _)| *peer)
            .collect();
        for peer in gone {
            self.forget(peer, now);
        }
        let old: Vec<_> = self
            .forgotten_at
            .iter()
            .filter(|(_, at)| now.duration_since(**at) >= FORGOTTEN_RETENTION)
            .map(|(peer, _)| *peer)
            .collect();
        for peer in old {
            self.forgotten_at.remove(&peer);
            self.replica.drop_forgotten(peer);
        }
        if self.topology.is_improvable() {
            self.compute_routes(now);
        }
        if self.housekeeping_rounds.is_multiple_of(ANTI_ENTROPY_ROUNDS) && !self.active.is_empty() {
            // The dialer may have discarded unreachable addresses since the last write.
            self.schedule_persist(now);
            let chosen = self.rng.random_range(0..self.active.len());
            if let Some(conn) = self.active.values().nth(chosen).copied() {
                self.send_summary(conn);
            }
        }
        self.trim(now);
    }

    /// Publishes one of this peer's records, or deletes it if `value` is `None`.
    ///
    /// # Errors
    ///
    /// Fails without changing anything if the key or the value is too long.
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
        if self.route(to).is_none() {
            self.refresh(now);
        }
        let (conn, hops) = self.route(to).ok_or(SendError::Unreachable(to))?;
        let mut routed = Routed {
            from,
            to,
            ttl: (hops + SPARE_HOPS).min(255) as u8,
            kind,
            payload,
            sequence: 0,
            signature: None,
        };
        if hops > 1 {
            self.relay_auth.sign(&mut routed);
        }
        self.send_on(conn, Message::Routed(routed));
        Ok(())
    }

    /// Returns the connection to the next hop towards `to`, and the hop count.
    pub(super) fn route(&self, to: PeerId) -> Option<(ConnId, u32)> {
        if let Some(conn) = self.active.get(&to) {
            return Some((*conn, 1));
        }
        let route = self.topology.route(to)?;
        Some((*self.active.get(&route.next)?, route.hops))
    }

    /// Returns whether `peer` is reachable, after recomputing any stale routes.
    pub(super) fn reaches(&mut self, peer: PeerId, now: Instant) -> bool {
        self.refresh(now);
        self.topology.reaches(peer)
    }

    /// Removes a peer and its records from the whole mesh. Does nothing if the peer is reachable.
    ///
    /// The peer may rejoin later.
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
        self.handle_forgotten(peer, gone, now);
    }

    pub(super) fn handle_forgotten(
        &mut self,
        peer: PeerId,
        gone: Vec<(Key, Option<Bytes>)>,
        now: Instant,
    ) {
        for (key, value) in gone {
            self.process_record(peer, key, value, now);
        }
        self.relay_auth.forget(peer);
        self.members.forget(peer);
        self.topology.remove(peer);
        if !self.active.contains_key(&peer) {
            self.dialer.forget(peer);
        }
        self.infos.remove(&peer);
        self.unreachable_since.remove(&peer);
        self.forgotten_at.insert(peer, now);
        if self.reported.remove(&peer).is_some() {
            self.event(MeshEvent::Unreachable { peer });
        }
        self.event(MeshEvent::Forgotten { peer });
        self.touched.insert(peer);
        self.schedule_persist(now);
    }

    /// Closes all sessions gracefully before the daemon stops.
    pub fn shutdown(&mut self, now: Instant) {
        if self.persist_at.take().is_some() {
            self.persist();
        }
        let all: Vec<_> = self.links.keys().copied().collect();
        for conn in all {
            self.send_on(conn, Message::Goodbye(Goodbye::Shutdown));
            self.close(conn, "shutting down");
            self.drop_link(conn, "shutting down", CloseCause::Deliberate, now);
        }
    }

    /// Returns the next queued action, without running deferred work.
    #[must_use]
    pub fn poll_queued(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the next action, running deferred work once the queue is empty.
    ///
    /// Call this until it returns `None` after every input. Within a batch of inputs,
    /// [`poll_queued`](Self::poll_queued) is sufficient until the last one.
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
        let due = self.refreshed + ROUTE_DELAY_PER_LINK * self.topology.size() as u32;
        if due <= now {
            self.refresh(now);
        } else {
            self.refresh_at = Some(due);
        }
    }

    fn refresh(&mut self, now: Instant) {
        if self.topology.is_stale() {
            self.compute_routes(now);
        }
        self.refresh_at = None;
    }

    fn compute_routes(&mut self, now: Instant) {
        self.touched.extend(self.topology.refresh());
        self.refreshed = now;
    }

    /// Emits events for peers whose reachability or address changed.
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
                    self.dialer.schedule_scan(now);
                }
                continue;
            }
            if self.replica.contains(peer) {
                self.unreachable_since.entry(peer).or_insert(now);
            }
            if self.reported.remove(&peer).is_some() {
                self.event(MeshEvent::Unreachable { peer });
                self.dialer.schedule_scan(now);
            }
        }
    }

    /// Returns the underlay address of a peer. In order of preference, this is:
    ///
    /// 1. its advertised data path address;
    /// 2. the remote address of the active session;
    /// 3. the previously reported address, if the peer still advertises it;
    /// 4. an advertised address in one of this host's subnets;
    /// 5. the previously reported address, if the dialer still knows it (typically a NAT address);
    /// 6. the first advertised address.
    fn address_of(&self, peer: PeerId) -> Option<IpAddr> {
        let info = self.infos.get(&peer);
        if let Some(data_path) = info.and_then(|info| info.data_path) {
            return Some(data_path);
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
        let known = self.dialer.addresses(peer);
        let behind_nat = before.filter(|before| known.iter().any(|known| known.ip() == *before));
        still
            .or_else(|| advertised().find(is_near))
            .or(behind_nat)
            .or_else(|| advertised().next())
    }

    fn dial(&mut self, now: Instant) {
        loop {
            let neighbourhood = Neighbourhood {
                neighbours: &self.active,
                reachable: &self.reported,
            };
            let Some(address) = self.dialer.poll_dial(neighbourhood, now) else {
                return;
            };
            self.begin_dial(address, now);
        }
    }

    fn begin_dial(&mut self, address: SocketAddr, now: Instant) {
        let conn = self.accept();
        self.dialer.dialled(conn, address, now);
        self.actions.push_back(Action::Dial { conn, address });
    }

    /// Returns the next deadline for `handle_timeout`, and the name of the timer.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        [
            (
                self.links.values().map(|link| link.wake_at).min(),
                "heartbeat",
            ),
            (self.dialer.poll_timeout(), "dial"),
            (self.advertise_at, "advertise links"),
            (self.forward_at, "forward updates"),
            (self.announce_at, "announce updates"),
            (self.refresh_at, "compute routes"),
            (self.persist_at, "persist peers"),
            (self.cache.poll_timeout(), "flush cache"),
            (Some(self.housekeeping_at), "housekeeping"),
        ]
        .into_iter()
        .filter_map(|(at, reason)| Some((at?, reason)))
        .min()
    }

    /// Returns the records of all peers, including this one.
    pub fn records(&self) -> impl Iterator<Item = (PeerId, Key, &[u8])> {
        self.replica.records()
    }

    /// Returns all other reachable peers with their underlay addresses.
    pub(super) fn reachable(&self) -> impl Iterator<Item = (PeerId, Option<IpAddr>)> {
        self.reported
            .iter()
            .map(|(peer, address)| (*peer, *address))
    }

    pub(super) fn drop_link(
        &mut self,
        conn: ConnId,
        reason: &str,
        cause: CloseCause,
        now: Instant,
    ) {
        let Some(link) = self.remove_link(conn) else {
            return;
        };
        let peer = link.session.peer;
        if self.active.get(&peer) != Some(&conn) {
            return;
        }
        self.active.remove(&peer);
        self.select_active(peer, None, now);
        if let Some(other) = self.active.get(&peer).copied() {
            self.send_digest(other, self.replica.digest());
            return;
        }
        self.topology.withdraw(self.config.id, peer);
        self.touched.insert(peer);
        self.pending_links.insert(peer);
        match cause {
            // Both peers are still alive and reachable over other links, so this is not urgent.
            CloseCause::SessionLimit => {
                let wait = self.extra_link_delay();
                self.advertise_at.get_or_insert(now + wait);
            }
            CloseCause::Failure | CloseCause::Deliberate => self.publish_links(now),
        }
        let was_stable =
            cause == CloseCause::Failure && now.duration_since(link.since) >= STABLE_SESSION_AGE;
        self.dialer.disconnected(peer, was_stable, reason, now);
        self.repair_trees(conn);
    }

    fn remove_link(&mut self, conn: ConnId) -> Option<Link> {
        let link = self.links.remove(&conn)?;
        self.prunes.remove(&conn);
        Some(link)
    }

    /// Starts a new record epoch that supersedes `theirs`.
    ///
    /// Another peer can report a position ahead of this peer's own if this peer lost its stored
    /// state or was forgotten. Without a higher epoch, the mesh would ignore its updates.
    pub(super) fn bump_epoch(&mut self, theirs: Position, now: Instant) {
        let before = self.replica.position(self.config.id);
        if theirs <= before || theirs.is_far_ahead_of(before) {
            return;
        }
        if !rate_limit(MAX_EPOCH_BUMPS, &mut self.epoch_bumps, now) {
            self.pending_bump = self.pending_bump.max(theirs);
            return;
        }
        self.epoch = epoch_of((theirs.epoch >> 32) + 1, self.config.instance).max(self.epoch);
        self.replica.begin_epoch(self.epoch);
        self.relay_auth.begin_epoch(self.epoch);
        self.changed.insert(self.config.id, before);
        self.persist();
    }

    /// Dials addresses at which a host with this peer's key was reported. The report is not
    /// trusted: only a handshake proves a duplicate identity.
    pub(super) fn verify_duplicate(&mut self, addresses: &[SocketAddr], now: Instant) {
        for address in addresses {
            let known = self.config.addresses.contains(address);
            if known || !self.dialer.may_try(*address) {
                continue;
            }
            if !rate_limit(MAX_DUPLICATE_DIALS, &mut self.duplicate_dials, now) {
                return;
            }
            self.begin_dial(*address, now);
        }
    }

    fn regenerate_identity(&mut self, evidence: String, now: Instant) {
        let renewed = self.config.renewed;
        if renewed.is_some_and(|at| now.duration_since(at) < MIN_IDENTITY_LIFETIME) {
            self.warn(format!(
                "{evidence}; keeping it because this host generated it less than an hour ago"
            ));
            return;
        }
        self.warn(format!("{evidence}; generating a new one"));
        self.actions
            .push_back(Action::RegenerateIdentity { evidence });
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

/// Returns the time of the next heartbeat. All sessions share one schedule to minimize wakeups.
fn next_heartbeat(started: Instant, now: Instant) -> Instant {
    let beats = now.duration_since(started).as_millis() / HEARTBEAT_INTERVAL.as_millis();
    started + HEARTBEAT_INTERVAL * (beats as u32 + 1)
}

/// Sliding-window rate limiter: records an event in `times` and returns true, unless `limit` events
/// have already occurred within [`RATE_LIMIT_WINDOW`].
fn rate_limit(limit: usize, times: &mut VecDeque<Instant>, now: Instant) -> bool {
    times.retain(|at| now.duration_since(*at) < RATE_LIMIT_WINDOW);
    let within = times.len() < limit;
    if within {
        times.push_back(now);
    }
    within
}

/// Builds a record epoch from the start counter (high half) and the instance number (low half).
///
/// Later starts get higher epochs, and two starts still differ if the counter was lost and repeats.
fn epoch_of(counter: u64, instance: u64) -> u64 {
    counter.min(u64::from(u32::MAX)) << 32 | (instance & u64::from(u32::MAX))
}
