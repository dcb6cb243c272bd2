//! The mesh: peers, the sessions between them, and the records they replicate.
//!
//! A peer owns records and numbers their changes; every peer ends up with all records of all
//! peers. What a record means is not known here: the layers above give each kind its form.

mod cache;
pub mod codec;
pub mod core;
pub mod datagrams;
mod dial;
mod events;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod gossip;
mod handle;
mod members;
mod persistence;
pub mod relayed;
pub mod session;
mod shell;
pub mod signature;
mod status;
mod swarm;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::PeerId;

pub use self::cache::Kept;
pub use self::core::{PublishError, SendError};
pub use self::events::MeshEvents;
pub use self::handle::{Mesh, MeshConfig};
pub use crate::mesh::session::credentials::TunnelKeys;
pub use crate::mesh::session::membership::{Member, Membership, Proof, Removed, Swarm, SwarmNode};
pub use crate::mesh::session::refusal::Refusal;

/// The part of the daemon that a record or message belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Kind(pub u8);

impl Kind {
    /// What a peer says of itself: nickname, addresses, version, features.
    pub const PEER: Self = Self(0);
    /// A session of a peer with another one.
    pub const LINK: Self = Self(1);
    /// A segment that a peer takes part in.
    pub const SEGMENT: Self = Self(2);
    /// An endpoint of a container.
    pub const ENDPOINT: Self = Self(3);
    /// A peer's part of the address ring.
    pub const RING: Self = Self(4);
    /// A name and its address.
    pub const NAME: Self = Self(5);
    /// A virtual address of a swarm service.
    pub const SERVICE: Self = Self(6);
    /// A task that backs a swarm service.
    pub const BACKEND: Self = Self(7);
    /// Handshakes for the keys of the tunnel (messages only).
    pub const TUNNEL: Self = Self(8);
    /// The subnets that a peer trusts.
    pub const TRUST: Self = Self(9);
    /// Where a NAT lets a peer's tunnel be seen.
    pub const MAPPING: Self = Self(10);
    /// A network of a single engine, by its name.
    pub const NETWORK: Self = Self(11);
    /// A node that was removed from the swarm, as its managers know.
    pub const REMOVED: Self = Self(12);
    /// The addresses that a peer's containers use on a segment beside those of their endpoints.
    pub const LEARNED: Self = Self(13);
    /// A kind of which all records have been told: see [`Key::complete`]. Its number is the greatest, so that these
    /// records follow the others when a peer tells all of them anew.
    pub const COMPLETE: Self = Self(14);
}

/// The name of a record among those of its owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// The part of the daemon that the record belongs to.
    pub kind: Kind,
    /// The record's name within that part: at most 255 bytes.
    pub id: Bytes,
}

impl Key {
    /// The record of this kind with this name.
    pub fn new(kind: Kind, id: impl Into<Bytes>) -> Self {
        Self {
            kind,
            id: id.into(),
        }
    }

    /// The record by which a peer says that it has told all its records of a kind since its daemon started; the value
    /// is empty. What the daemon told before its start, and not again, ends with it. Otherwise the mesh keeps that for
    /// a while.
    pub fn complete(kind: Kind) -> Self {
        Self::new(Kind::COMPLETE, vec![kind.0])
    }
}

/// An event that the mesh tells other parts of the daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshEvent {
    /// A record of another peer is new, changed (`Some`) or gone (`None`). Links are not told of
    /// here: `Reachable` and `Unreachable` say what follows from them.
    Record {
        /// The owner of the record.
        owner: PeerId,
        /// The record's key.
        key: Key,
        /// The record's value; `None` if it was removed.
        value: Option<Bytes>,
    },
    /// A peer can be reached, directly or through others; or the address by which it is reached
    /// changed.
    Reachable {
        /// The peer.
        peer: PeerId,
        /// The peer's underlay address: of the session with it, or else the first one that it advertises.
        address: Option<IpAddr>,
    },
    /// A peer cannot be reached any more. Its records stay until it is forgotten: its containers
    /// may well be running.
    Unreachable {
        /// The peer.
        peer: PeerId,
    },
    /// A peer is gone for good. Its records have been reported gone before this.
    Forgotten {
        /// The peer.
        peer: PeerId,
    },
    /// A peer may not take part any more, or never might. Its records have been reported gone before this, but for
    /// those that say which addresses it owns. It may come back.
    Excluded {
        /// The peer.
        peer: PeerId,
    },
    /// All that was known of the other peers when the subscription began has been told.
    Current,
    /// A message for this peer alone.
    Message {
        /// The sender.
        from: PeerId,
        /// The part of the daemon that the message is for.
        kind: Kind,
        /// The contents of the message.
        payload: Bytes,
    },
}

/// How far a connection with another host has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConnectionState {
    /// This host is dialling, or both are proving who they are.
    Connecting,
    /// There is a session.
    Established,
    /// The last attempt failed, and there will be another.
    Retrying,
    /// One of the two peers did not admit the other.
    Refused,
}

impl fmt::Display for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The connection with a peer, or with an address where one may be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionStatus {
    /// Where it goes, or where the peer was seen.
    pub address: SocketAddr,
    /// Whether this host dialled.
    pub outbound: bool,
    /// The state of the connection.
    pub state: ConnectionState,
    /// Why it is in this state, for people.
    pub reason: String,
    /// Who is at the other end, once known.
    pub peer: Option<PeerId>,
    /// The peer's nickname, once it is known.
    pub nickname: Option<String>,
    /// Round trip of the last heartbeat.
    pub rtt: Option<Duration>,
    /// The time until the peer is dialled again.
    pub retry_in: Option<Duration>,
}

/// The state of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer.
    pub id: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// The version of its daemon.
    pub version: String,
    /// Whether it can be reached, directly or through others.
    pub reachable: bool,
    /// The next peer on the way to it; itself when there is a direct connection.
    pub via: Option<PeerId>,
    /// The peer's underlay addresses, the best first.
    pub addresses: Vec<SocketAddr>,
    /// The peers with which this peer has sessions.
    pub links: Vec<PeerId>,
    /// The number of the peer's records that are known here.
    pub records: usize,
    /// How many of its changes are known: the same on all peers once updates have spread.
    #[serde(default)]
    pub changes: u64,
}

/// What the mesh's connections came to since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshCounters {
    /// Sessions that came about.
    pub sessions: u64,
    /// The number of ended sessions.
    pub terminations: u64,
    /// Bytes of messages sent, without TCP's own.
    pub sent_bytes: u64,
    /// Bytes of messages received, without TCP's own.
    pub received_bytes: u64,
}

/// The state of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshStatus {
    /// The identifier of this peer.
    pub id: PeerId,
    /// The nickname of this peer.
    pub nickname: String,
    /// Where it listens, or why it does not.
    pub listening: Result<SocketAddr, String>,
    /// Whether a password protects sessions.
    pub password: bool,
    /// Whether, without one, only nodes of this host's swarm can join.
    pub swarm: bool,
    /// Where it was told to connect to, and by whom (settings, swarm, a command, ...).
    pub targets: Vec<TargetStatus>,
    /// Connections, and attempts to connect.
    pub connections: Vec<ConnectionStatus>,
    /// All known peers, this one among them.
    pub peers: Vec<PeerStatus>,
    /// What the connections came to since the start.
    #[serde(default)]
    pub counters: MeshCounters,
    /// The number of removed records that others may still have to be told of, by kind.
    #[serde(default)]
    pub tombstones: BTreeMap<u8, usize>,
    /// What an operator should know: cloned keys, refused passwords, addresses that do not
    /// resolve.
    pub warnings: Vec<String>,
}

/// A place that the mesh was told to connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetStatus {
    /// The target as the user wrote it: `host[:port]`.
    pub target: String,
    /// The source that named the target.
    pub source: String,
    /// The addresses that the target resolves to.
    pub addresses: Vec<SocketAddr>,
    /// The reason why the target does not resolve, if it does not.
    pub error: Option<String>,
}
