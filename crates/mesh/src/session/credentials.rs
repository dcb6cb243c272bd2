//! The local inputs to a handshake: identity, passwords, swarm membership and peer details.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;
use zeroize::Zeroizing;

use super::identity::Identity;
use super::membership::Membership;
use crate::password::Passwords;
use crate::password::pairing::Invitations;

/// The part of the mesh identity that tunnel handshakes use.
#[derive(Clone)]
pub struct TunnelKeys {
    /// The identifier of this peer.
    pub peer: PeerId,
    /// The private X25519 key. The peer ID is derived from its public half.
    pub static_key: Zeroizing<[u8; 32]>,
}

impl fmt::Debug for TunnelKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TunnelKeys")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

/// Metadata that a peer sends only after it has authenticated the other side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Details {
    /// The peer's nickname.
    pub(crate) nickname: String,
    /// The instance number, which increases with every start.
    pub(crate) instance: u64,
    /// The TCP port on which the peer listens, or 0 if it does not.
    pub(crate) port: u16,
}

/// The credentials that this peer uses in every handshake.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The identity of this peer.
    pub(crate) identity: Identity,
    /// The passwords, one of which the other side must know.
    pub(crate) passwords: Passwords,
    /// The peers with which this host pairs if they know none of them.
    pub(crate) invitations: Option<Invitations>,
    /// The only peers that may join with a password, if this host has been removed.
    pub(crate) closed_membership: Option<BTreeSet<PeerId>>,
    /// The swarm membership, which authenticates both sides if no password is set.
    pub(crate) membership: Membership,
    /// The metadata to send at the end of the handshake.
    pub(crate) details: Details,
}

impl Credentials {
    /// Creates the credentials of a standalone host that listens on TCP port `port`.
    pub fn new(identity: Identity, passwords: Passwords, nickname: &str, port: u16) -> Self {
        let details = Details {
            nickname: nickname.to_owned(),
            instance: identity.instance(),
            port,
        };
        Self {
            identity,
            passwords,
            invitations: None,
            closed_membership: None,
            membership: Membership::default(),
            details,
        }
    }

    /// Returns the keys for tunnel handshakes.
    pub fn tunnel_keys(&self) -> TunnelKeys {
        TunnelKeys {
            peer: self.identity.id(),
            static_key: Zeroizing::new(*self.identity.secret_key()),
        }
    }
}
