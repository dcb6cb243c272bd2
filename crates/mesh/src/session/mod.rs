//! Sessions: authenticated, encrypted TCP connections between two peers.

pub(crate) mod admission;
pub(super) mod connection;
pub mod credentials;
pub mod framing;
pub mod handshake;
pub mod identity;
mod keepalive;
pub(super) mod listener;
pub(super) mod membership;
pub mod probe;
pub(super) mod refusal;
pub(super) mod table;

use std::net::SocketAddr;

use weave_common::types::PeerId;

use self::membership::Member;
use crate::password::{PasswordKey, RotationId};

/// Identifies a connection from the time it is dialled or accepted until it closes. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// The authenticated remote peer of a connection, and the connection's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The peer.
    pub peer: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// The peer's swarm node, if the handshake verified swarm membership.
    pub member: Option<Member>,
    /// The key that the peer has proved to know, if the mesh has a password.
    pub password: Option<PasswordKey>,
    /// The latest rotation of the password that the peer had during the handshake.
    pub rotation: Option<RotationId>,
    /// The peer's instance number.
    pub instance: u64,
    /// The remote address of the connection.
    pub remote: SocketAddr,
    /// The local address of the connection.
    pub local: SocketAddr,
    /// The TCP port on which the peer listens.
    pub listen_port: u16,
}

impl Session {
    /// Returns the address at which the peer listens, unless a NAT is in between.
    pub(crate) fn listen_address(&self) -> SocketAddr {
        SocketAddr::new(self.remote.ip(), self.listen_port)
    }
}
