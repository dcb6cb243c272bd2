//! The mesh: peers, the sessions between them, and the records they replicate.
//!
//! Each record has a single owner, which versions and signs its changes. Gossip replicates the
//! records, so that every peer eventually holds the records of all peers. Most values are opaque to
//! the mesh: higher layers define the format of each [`Kind`].
//!
//! A subsystem passes all its [`Records`] of a kind to [`Mesh::set_records`], whenever they may have
//! changed. Its counterparts on other hosts receive the whole set again, together with the
//! [`Presence`] that says how far they can rely on it. They keep that set, whose memory the replica
//! shares, and at most an [`Index`] of it.
//!
//! Start reading at [`Mesh`], the handle that other crates use. The protocol is the sans-IO state
//! machine in [`state`], which `shell.rs` connects to sockets and timers.

mod absent;
mod action;
pub mod addresses;
mod availability;
mod cache;
pub mod codec;
mod config;
pub mod datagrams;
mod dial;
mod duplicate_identity;
mod events;
#[cfg(any(test, feature = "test-utils"))]
pub mod fuzz;
#[cfg(test)]
mod golden;
pub mod gossip;
mod handle;
mod index;
mod lapsed;
mod members;
pub mod password;
mod peers;
mod persistence;
mod problems;
mod rate_limit;
mod records;
pub mod relay_auth;
mod router;
pub mod session;
mod shell;
pub mod signature;
mod standing;
pub mod state;
mod status;
mod trust;
mod waiting;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::nicknames::Nicknames;
use weave_common::types::PeerId;
use weave_common::warnings::Warning;

pub use self::availability::Availability;
pub use self::cache::{CacheWrite, cached_records};
pub use self::config::MeshConfig;
pub use self::events::MeshEvents;
pub use self::handle::Mesh;
pub use self::index::{Found, Index};
pub use self::password::RemovedHost;
pub use self::password::pairing::WaitingHost;
pub use self::peers::{FAILURE_TIMEOUT, PathCondition};
pub use self::persistence::{check_state, password_history, peers_before_pairing};
pub use self::records::{Change, Records};
pub use self::router::SendError;
pub use self::state::{PublishError, RotateError};
pub use self::trust::PasswordHistory;
pub use crate::session::credentials::TunnelKeys;
pub use crate::session::membership::{
    Member, Membership, Proof, Removed, Swarm, SwarmNode, swarm_id,
};
pub use crate::session::refusal::Refusal;

/// The ID of the [`Kind::RING`] record of a peer that may own addresses. The mesh keeps such a peer
/// until the allocator lets it go.
pub const RING_STATE_ID: &[u8] = b"part";

/// The type of a record or message, which determines the subsystem that handles it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Kind(pub u8);

impl Kind {
    /// A peer's own metadata: nickname, version, addresses and proof of membership.
    pub const PEER: Self = Self(0);
    /// A session between the owner and one of its neighbours.
    pub const LINK: Self = Self(1);
    /// A segment that the peer participates in.
    pub const SEGMENT: Self = Self(2);
    /// A container endpoint.
    pub const ENDPOINT: Self = Self(3);
    /// The peer's IPAM ring state.
    pub const RING: Self = Self(4);
    /// A DNS name and its address.
    pub const NAME: Self = Self(5);
    /// The virtual IP of a swarm service.
    pub const SERVICE: Self = Self(6);
    /// A task that backs a swarm service.
    pub const BACKEND: Self = Self(7);
    /// A tunnel key exchange. Used only for messages.
    pub const TUNNEL: Self = Self(8);
    /// The subnets that a peer trusts.
    pub const TRUST: Self = Self(9);
    /// The public address to which a NAT maps the peer's tunnel socket.
    pub const MAPPING: Self = Self(10);
    /// A local-scope network on a standalone host, keyed by name.
    pub const NETWORK: Self = Self(11);
    /// A node that was removed from the swarm. Published by managers.
    pub(crate) const REMOVED: Self = Self(12);
    /// Addresses that the peer's containers use on a segment in addition to their endpoint
    /// addresses.
    pub const LEARNED: Self = Self(13);
    /// Marks another kind as published since the daemon started, even if it has no records.
    pub(crate) const COMPLETE: Self = Self(14);
    /// The multicast groups that the peer's containers listen to on a segment.
    pub const LISTENERS: Self = Self(15);
    /// Whether the peer supports network policy, and the segments on which it uses it.
    pub const POLICY: Self = Self(16);
    /// The identity and access rules of an endpoint on a segment that uses network policy.
    pub const PARTY: Self = Self(17);
    /// The peer's gateway for a segment, with the containers that publish ports through it.
    pub const GATEWAY: Self = Self(18);
    /// The proof that the peer has the latest rotation of the password.
    pub(crate) const ROTATION: Self = Self(19);
    /// The unreachable peers that the peer believes to have lost their membership.
    pub(crate) const LAPSED: Self = Self(20);
    /// The containers of one service on the peer, for status output.
    pub const PLACEMENT: Self = Self(21);
    /// The faults that the peer observes, for status output.
    pub const CONDITION: Self = Self(22);
    /// Announces that the peer is leaving permanently, and can be forgotten once it is unreachable.
    pub(crate) const LEAVING: Self = Self(23);
    /// The peer's own warnings, for status output.
    pub const WARNINGS: Self = Self(24);
    /// The peer's networks that have a catalog, and the containers that it lists in them.
    pub const CATALOG: Self = Self(25);
    /// The hosts that the peer has invited, and those that are waiting at it to be admitted.
    pub(crate) const PAIRING: Self = Self(26);
    /// A network of the swarm, keyed by name. Published by managers.
    pub const SWARM_NETWORK: Self = Self(29);
    /// The claims of swarm services to fixed addresses. Published by managers.
    pub const FIXED: Self = Self(30);
    /// The owners of the names that lead to data, and the peer's containers that stand by.
    pub const CLAIM: Self = Self(32);
    /// The inbound policy in the labels of a swarm service. Published by managers.
    pub const SERVICE_POLICY: Self = Self(33);
    /// Announces that the peer's daemon is about to stop, which ends its traffic through the tunnel.
    pub(crate) const STOPPING: Self = Self(34);
    /// A request for a peer's metrics, or a part of the response. Used only for messages.
    pub const METRICS: Self = Self(35);

    /// Returns whether the records describe the mesh itself. Those never outlive their epoch.
    fn is_internal(self) -> bool {
        matches!(
            self,
            Self::PEER
                | Self::LINK
                | Self::REMOVED
                | Self::COMPLETE
                | Self::ROTATION
                | Self::LAPSED
                | Self::LEAVING
                | Self::STOPPING
                | Self::PAIRING
        )
    }

    /// Returns whether the records describe replicas, among which clients choose by [`Availability`].
    fn describes_replicas(self) -> bool {
        matches!(
            self,
            Self::NAME | Self::GATEWAY | Self::BACKEND | Self::CATALOG | Self::PLACEMENT
        )
    }
}

/// Identifies a record among the records of its owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// The record type.
    pub kind: Kind,
    /// The identifier within that type, at most 255 bytes long.
    pub id: Bytes,
}

impl Key {
    /// Creates a key.
    pub fn new(kind: Kind, id: impl Into<Bytes>) -> Self {
        Self {
            kind,
            id: id.into(),
        }
    }
}

/// How far a host's records of one kind can be relied on, from the most to the least reliable.
///
/// A host's containers keep running while its daemon restarts, so its records are kept in any case.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// The host is reachable, and its running daemon has published the records.
    Reachable,
    /// The host is reachable, but the records are from before its daemon restarted. They are only a
    /// fallback.
    Unconfirmed,
    /// The host is unreachable, and may be restarting its daemon. The records are only a fallback.
    #[default]
    Missing,
    /// The records are current, but container traffic does not seem to reach the host from here, or is
    /// about to stop. That may be wrong, so it must only steer new connections. Only the records of
    /// replicas have this presence and the next two.
    Suspected,
    /// The records are not current, and container traffic does not seem to reach the host either.
    Overdue,
    /// The records are current, but every transport to the host has failed. Unlike the above, this is
    /// certain.
    Blocked,
    /// The host has been unreachable for [`FAILURE_TIMEOUT`], or its containers stopped responding
    /// before its daemon did. If it has returned with a new daemon, that has not published records
    /// of this kind yet.
    Failed,
}

impl Presence {
    /// Returns whether the host is reachable in the mesh, and its running daemon has published the
    /// records.
    pub fn is_current(self) -> bool {
        matches!(self, Self::Reachable | Self::Suspected | Self::Blocked)
    }
}

/// An event that the mesh delivers to its subscribers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshEvent {
    /// Another peer's records of one kind, or their presence, have changed.
    ///
    /// Of the records that describe the mesh itself, only [`Kind::PEER`] is reported. Every host has
    /// it, so its presence is that of the host.
    Records {
        /// The owner of the records.
        owner: PeerId,
        /// The kind of the records.
        kind: Kind,
        /// All of the owner's records of this kind, possibly none. They replace the previous
        /// event's records.
        records: Records,
        /// How far they can be relied on.
        presence: Presence,
    },
    /// A peer became reachable, directly or through other peers, or its address changed.
    Reachable {
        /// The peer.
        peer: PeerId,
        /// The peer's underlay address, according to the rule in [`addresses`].
        address: Option<IpAddr>,
    },
    /// A peer became unreachable. Its records are kept until it is forgotten, because its
    /// containers may still be running.
    Unreachable {
        /// The peer.
        peer: PeerId,
    },
    /// A peer was removed permanently. The deletion of its records has already been reported.
    Forgotten {
        /// The peer.
        peer: PeerId,
    },
    /// A peer is not authorised to participate in the mesh, although it may be readmitted later.
    ///
    /// The deletion of its records has already been reported, except for its IPAM ring records,
    /// which are kept.
    Excluded {
        /// The peer.
        peer: PeerId,
    },
    /// The subscriber has received the complete initial state, and later events are live updates.
    Current,
    /// A unicast message addressed to this peer.
    Message {
        /// The sender.
        from: PeerId,
        /// The message type.
        kind: Kind,
        /// The message body.
        payload: Bytes,
    },
}

#[cfg(any(test, feature = "test-utils"))]
impl MeshEvent {
    /// Returns the event that delivers the records of a peer.
    pub fn records(owner: PeerId, kind: Kind, records: &Records, presence: Presence) -> Self {
        let records = records.clone();
        Self::Records {
            owner,
            kind,
            records,
            presence,
        }
    }
}

/// The state of a connection to another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ConnectionState {
    /// The TCP connect or the handshake is in progress.
    Connecting,
    /// The session is established.
    Established,
    /// The last attempt failed and will be retried.
    Retrying,
    /// One of the two peers rejected the other.
    Refused,
}

impl fmt::Display for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The status of a session or of a connection attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ConnectionStatus {
    /// The remote address.
    pub address: SocketAddr,
    /// Whether this host initiated the connection.
    pub outbound: bool,
    /// The state of the connection.
    pub state: ConnectionState,
    /// A human-readable explanation of the state. May be empty.
    pub reason: String,
    /// The remote peer, if known.
    pub peer: Option<PeerId>,
    /// The remote peer's nickname, if known.
    pub nickname: Option<String>,
    /// The round-trip time of the last heartbeat.
    #[serde(rename = "rtt_seconds", with = "weave_common::json::optional_seconds")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<f64>"))]
    pub rtt: Option<Duration>,
    /// The time until the next connection attempt.
    #[serde(
        rename = "retry_in_seconds",
        with = "weave_common::json::optional_seconds"
    )]
    #[cfg_attr(feature = "schema", schemars(with = "Option<f64>"))]
    pub retry_in: Option<Duration>,
}

/// The status of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PeerStatus {
    /// The peer.
    pub id: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// The version of its daemon.
    pub version: String,
    /// Whether the peer is reachable, directly or through other peers.
    pub reachable: bool,
    /// The next hop towards the peer, which is the peer itself if it is a neighbour.
    pub via: Option<PeerId>,
    /// The peer's underlay addresses, in order of preference.
    pub addresses: Vec<SocketAddr>,
    /// The port that the peer advertises. Its addresses can have others, from the past or a NAT.
    pub port: Option<u16>,
    /// The neighbours that the peer advertises.
    pub links: Vec<PeerId>,
    /// The number of the peer's records in the local replica.
    pub records: usize,
    /// The version of the peer's records in the local replica. All peers show the same value once
    /// gossip has converged.
    #[serde(rename = "records_version")]
    pub changes: u64,
}

/// A peer that a rotation of the password can keep or remove.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The peer. It has no version or links if it has been offline since this host booted.
    pub peer: PeerStatus,
    /// Whether the peer may receive a new password.
    pub is_member: bool,
}

impl Candidate {
    /// Returns a former member, of which the mesh knows nothing more.
    pub fn without_records(id: PeerId, nickname: String) -> Self {
        let peer = PeerStatus {
            id,
            nickname,
            version: String::new(),
            reachable: false,
            via: None,
            addresses: Vec::new(),
            port: None,
            links: Vec::new(),
            records: 0,
            changes: 0,
        };
        Self {
            peer,
            is_member: false,
        }
    }
}

/// A host that `weave remove` has removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The host's identity.
    pub id: PeerId,
    /// The host's nickname at the time, or an empty string if that was unknown.
    pub nickname: String,
    /// Whether this daemon has made the removal, and no other host has had the name since.
    pub is_name_unused: bool,
}

/// The state of a password that `weave remove` or `weave password --change` has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RotationStatus {
    /// The number of successive replacements, starting at 1.
    pub generation: u64,
    /// The host that made the latest replacement.
    pub author: PeerId,
    /// The last 100 hosts that were removed, most recent first.
    pub removed: Vec<RemovedHost>,
    /// The members that are not known to have stored the latest replacement.
    pub pending: Vec<PeerId>,
    /// Always empty: a replaced password in the settings has no effect.
    pub outdated_settings: Vec<PeerId>,
    /// The members that have refused the latest replacement, because they have accepted a conflicting one.
    pub diverged: Vec<PeerId>,
}

impl RotationStatus {
    /// Maximum length of [`removed`](Self::removed).
    const MAX_REMOVED: usize = 100;
}

/// Session statistics since the daemon started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MeshCounters {
    /// The number of sessions established.
    pub sessions: u64,
    /// The number of sessions closed.
    pub terminations: u64,
    /// Bytes sent, excluding TCP and IP headers.
    pub sent_bytes: u64,
    /// Bytes received, excluding TCP and IP headers.
    pub received_bytes: u64,
}

/// A snapshot of the mesh as seen by this peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MeshStatus {
    /// The identifier of this peer.
    pub id: PeerId,
    /// The nickname of this peer.
    pub nickname: String,
    /// The listening address, or the reason why binding failed.
    #[serde(flatten, with = "weave_common::json::listening")]
    #[cfg_attr(
        feature = "schema",
        schemars(with = "weave_common::json::listening::Fields")
    )]
    pub listening: Result<SocketAddr, String>,
    /// Whether sessions are authenticated with a password or a generated key.
    pub password: bool,
    /// Whether the hosts have generated that key, and admit others by pairing.
    #[serde(default)]
    pub generated: bool,
    /// Up to 32 hosts that are waiting to be admitted with `weave connect`.
    #[serde(default)]
    pub waiting: Vec<WaitingHost>,
    /// Whether only nodes of this host's swarm may join. Never set together with `password`.
    pub swarm: bool,
    /// The state of the password, if it has been replaced at runtime.
    pub rotation: Option<RotationStatus>,
    /// The unreachable peers whose traffic is stopped, because they are no longer members.
    pub shut_out: Vec<PeerId>,
    /// The members that have failed without a sign of life since this host booted. They have no
    /// records, so subscribers do not know them. Reports have them among the lost hosts.
    #[serde(skip)]
    pub missing: Vec<PeerId>,
    /// The warning that the other hosts have removed this one, which explains all other problems.
    #[serde(skip)]
    pub removal: Option<Warning>,
    /// The configured targets.
    pub targets: Vec<TargetStatus>,
    /// Outcome of the latest attempt at each target address. Addresses without one yet are absent.
    pub dial_outcomes: BTreeMap<SocketAddr, DialOutcome>,
    /// Sessions and connection attempts.
    pub connections: Vec<ConnectionStatus>,
    /// All known peers, including this one.
    pub peers: Vec<PeerStatus>,
    /// Session statistics since the daemon started.
    pub counters: MeshCounters,
    /// The number of tombstones in the local replica.
    pub tombstones: usize,
    /// How many of the tombstones are of DNS names. Reports have this in the status of weaveDNS.
    #[serde(skip)]
    pub name_tombstones: usize,
    /// Problems that need an operator's attention, such as duplicate identities, rejected passwords
    /// and targets that do not resolve.
    pub warnings: Vec<Warning>,
}

impl MeshStatus {
    /// Returns the nicknames of all peers.
    pub fn nicknames(&self) -> Nicknames {
        Nicknames::new(self.peers.iter().map(|p| (p.id, p.nickname.as_str())))
    }
}

/// Outcome of dialling a target address, ordered from the most to the least conclusive.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "outcome", content = "detail", rename_all = "snake_case")]
pub enum DialOutcome {
    /// The peer at this address is reachable, directly or through other peers.
    Reachable(PeerId),
    /// The address belongs to this host.
    Local,
    /// The host at this address was removed.
    Removed,
    /// The mesh has replaced the password that this host presents.
    PasswordReplaced(String),
    /// The hosts have different passwords, only one of them has a password, or this host was removed.
    PasswordRejected(String),
    /// The mesh at this address has not admitted this host yet.
    Waiting,
    /// The host at this address is not a member, and cannot pair with this one.
    Stranger(String),
    /// The TCP connection succeeded, but the session failed for another reason.
    Rejected(String),
    /// The TCP connection failed.
    Unreachable(String),
}

/// A host name or address that the mesh is configured to connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TargetStatus {
    /// The target as the user wrote it: `host[:port]`.
    pub target: String,
    /// Where the target was configured, such as `settings`, `swarm` or `command`.
    pub source: String,
    /// The addresses that the target resolves to.
    pub addresses: Vec<SocketAddr>,
    /// The resolution error, if any.
    pub error: Option<String>,
}

impl TargetStatus {
    /// Value of `source` for the swarm's nodes, which the operator has not listed.
    pub const SWARM: &str = "swarm";

    /// Value of `source` for the hosts of `weave connect`, which add to what the host has already.
    pub const COMMAND: &str = "command";

    /// Value of `error` until the first lookup of the name completes.
    pub const RESOLVING: &str = "DNS lookup in progress";
}
