//! Outbound connections: target resolution, neighbour selection, retries and the session limit.

pub(super) mod dialer;
pub(super) mod session_limit;
pub(super) mod targets;
pub(super) mod view;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use weave_common::types::PeerId;

use crate::session::ConnId;

/// A peer and its addresses, as persisted on disk.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KnownPeer {
    /// The peer.
    pub id: PeerId,
    /// The peer's addresses, in order of preference.
    pub addresses: Vec<SocketAddr>,
    /// Whether the peer has failed. A restart of this daemon must not give it another chance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// Whether every transport to the peer has failed. A new daemon needs seconds to find that out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_blocked: bool,
    /// The nickname of a peer that the next instance should expect to return.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nickname: Option<String>,
}

/// How an address of a peer was learned, from most to least reliable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressSource {
    /// Some peer successfully dialled this address.
    Reached,
    /// The peer advertises this address.
    Advertised,
    /// An inbound connection from the peer came from this address.
    Seen,
}

impl AddressSource {
    /// Returns the source of an address that was learned from an outbound or inbound session.
    pub(crate) fn of_session(is_outbound: bool) -> Self {
        if is_outbound {
            Self::Reached
        } else {
            Self::Seen
        }
    }
}

/// The known addresses of one peer.
pub(crate) type Addresses = BTreeMap<SocketAddr, AddressSource>;

/// This peer's current neighbours and all reachable peers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Neighbourhood<'a> {
    pub(crate) neighbours: &'a BTreeMap<PeerId, ConnId>,
    pub(crate) reachable: &'a BTreeMap<PeerId, Option<IpAddr>>,
}

impl Neighbourhood<'_> {
    pub(crate) fn reaches(&self, peer: PeerId) -> bool {
        self.reachable.contains_key(&peer)
    }
}
