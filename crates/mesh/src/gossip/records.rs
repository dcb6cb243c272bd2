//! The records that describe the mesh itself: its peers and their links.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;

use crate::session::membership::Proof;
use crate::{Key, Kind, codec};

/// Format version of both record types.
const FORMAT: u8 = 1;

/// Maximum number of a peer's addresses that are considered. Each costs a route lookup.
pub(crate) const MAX_ADDRESSES: usize = 8;

/// A peer's metadata, published as its only [`Kind::PEER`] record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerInfo {
    /// The peer's nickname.
    pub nickname: String,
    /// The version of its daemon.
    pub version: String,
    /// The peer's addresses, in order of preference.
    pub addresses: Vec<SocketAddr>,
    /// The instance number, which changes with every start of the daemon.
    pub instance: u64,
    /// The proof of the host's swarm membership.
    pub proof: Option<Proof>,
    /// The addresses at which the peer [prefers](crate::addresses) to be reached, best first.
    pub preferred: Vec<IpAddr>,
}

impl PeerInfo {
    /// Returns the key of the record.
    pub fn key() -> Key {
        Key::new(Kind::PEER, Bytes::new())
    }

    /// Encodes the record value.
    pub fn encode(&self) -> Bytes {
        codec::encode(FORMAT, self)
    }

    /// Decodes a record value. Returns `None` if it is malformed or has an unknown format.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let mut info: Self = codec::decode(FORMAT, value).ok()?;
        info.preferred.truncate(MAX_ADDRESSES);
        Some(info)
    }

    /// Decodes the nickname and the version, with which the record of every version begins.
    pub(crate) fn decode_name_and_version(value: &[u8]) -> Option<(&str, &str)> {
        codec::decode(FORMAT, value).ok()
    }
}

/// One end of a session, published as a [`Kind::LINK`] record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkInfo {
    /// The address at which the neighbour is believed to listen.
    pub address: SocketAddr,
    /// Whether the owner dialled `address`. Otherwise it is inferred from an inbound connection.
    pub dialled: bool,
    /// The instance number of the daemon at the other end.
    pub instance: u64,
}

impl LinkInfo {
    /// Returns the key of the record for the link to `neighbour`.
    pub fn key(neighbour: PeerId) -> Key {
        Key::new(Kind::LINK, neighbour.as_bytes().to_vec())
    }

    /// Encodes the record value.
    pub fn encode(&self) -> Bytes {
        codec::encode(FORMAT, self)
    }

    /// Decodes a record value. Returns `None` if it is malformed or has an unknown format.
    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        codec::decode(FORMAT, value).ok()
    }

    /// Extracts the neighbour from the ID of a link record.
    pub(crate) fn neighbour(id: &[u8]) -> Option<PeerId> {
        Some(PeerId::from_bytes(id.try_into().ok()?))
    }
}
