//! The local inputs to a handshake: identity, passwords, swarm membership and peer details.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::identity::Identity;
use super::membership::Membership;
use crate::common::types::{PeerId, Secret};

/// A fixed salt, because peers share nothing but the password before they connect. It still defeats
/// tables precomputed for other applications.
const PASSWORD_SALT: &[u8] = b"weave mesh password v1";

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

/// A key derived from a password with a deliberately slow hash.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct StretchedPassword(pub(crate) [u8; 32]);

impl StretchedPassword {
    /// Stretches a password with Argon2id. Takes about 20 ms and temporarily allocates 19 MiB, so
    /// it must not run on an async worker thread.
    ///
    /// # Errors
    ///
    /// Fails if the password is longer than 4 GiB or memory cannot be allocated.
    pub(crate) fn stretch(password: &Secret) -> Result<Self, argon2::Error> {
        // OWASP Password Storage Cheat Sheet: 19 MiB, two passes, one lane.
        let params = Params::new(19 * 1024, 2, 1, Some(32))?;
        let mut key = [0; 32];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params).hash_password_into(
            password.reveal().as_bytes(),
            PASSWORD_SALT,
            &mut key,
        )?;
        Ok(Self(key))
    }

    /// Returns a random key that matches no peer. Used to fail closed if stretching fails.
    pub(crate) fn unknown() -> Self {
        Self(rand::random())
    }
}

impl fmt::Debug for StretchedPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The credentials that this peer uses in every handshake.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The identity of this peer.
    pub(crate) identity: Identity,
    /// The current password, followed by the old one during a rotation. The other side must know
    /// one of them. Empty if no password is set.
    pub(crate) passwords: Vec<StretchedPassword>,
    /// The swarm membership, which authenticates both sides if no password is set.
    pub(crate) membership: Membership,
    /// The metadata to send at the end of the handshake.
    pub(crate) details: Details,
}

impl Credentials {
    /// Creates the credentials of a standalone host that listens on TCP port `port`.
    pub fn new(
        identity: Identity,
        passwords: Vec<StretchedPassword>,
        nickname: &str,
        port: u16,
    ) -> Self {
        let details = Details {
            nickname: nickname.to_owned(),
            instance: identity.instance(),
            port,
        };
        Self {
            identity,
            passwords,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stretching_depends_on_the_password_alone() {
        let stretch = |text| StretchedPassword::stretch(&Secret::new(text)).unwrap();
        assert!(stretch("one") == stretch("one"));
        assert!(stretch("one") != stretch("two"));
    }
}
