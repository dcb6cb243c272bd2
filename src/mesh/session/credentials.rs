//! What a peer brings to a handshake: its identity, its password, its membership of a swarm, and what it
//! says of itself.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::identity::Identity;
use super::membership::Membership;
use crate::types::{PeerId, Secret};

/// The peers of a mesh share nothing but the password before they meet, so the salt is the same
/// everywhere: it keeps tables made for other applications from fitting.
const PASSWORD_SALT: &[u8] = b"weave mesh password v1";

/// What the tunnel's handshakes need of the mesh's.
#[derive(Clone)]
pub struct TunnelKeys {
    /// The identifier of this peer.
    pub peer: PeerId,
    /// The private half of the X25519 key that its name is made from.
    pub static_key: Zeroizing<[u8; 32]>,
}

impl fmt::Debug for TunnelKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TunnelKeys")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

/// What a peer says of itself once it knows that the other side may hear it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Details {
    /// What it calls itself.
    pub(crate) nickname: String,
    /// A number of this start of the peer: greater for a later one.
    pub(crate) instance: u64,
    /// The TCP port on which it accepts sessions, 0 for none.
    pub(crate) port: u16,
}

/// A password made slow to guess.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct StretchedPassword(pub(crate) [u8; 32]);

impl StretchedPassword {
    /// Stretches with argon2id. Takes some 20 ms and 19 MiB, which are given back: not for the
    /// threads that run tasks.
    ///
    /// # Errors
    ///
    /// When the password is longer than 4 GiB or there is no memory.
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

    /// A password that nobody knows, for when the right one cannot be stretched.
    pub(crate) fn unknown() -> Self {
        Self(rand::random())
    }
}

impl fmt::Debug for StretchedPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// What this peer uses in every handshake.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The identity of this peer.
    pub(crate) identity: Identity,
    /// What it proves and wants proved, one of them: the password, and while it is changed the one before
    /// it. None where there is no password.
    pub(crate) passwords: Vec<StretchedPassword>,
    /// What it proves and wants proved where there is no password.
    pub(crate) membership: Membership,
    /// What this peer tells of itself at the end of a handshake.
    pub(crate) details: Details,
}

impl Credentials {
    /// The credentials of a peer that is in no swarm, and listens on this TCP port.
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

    /// What the tunnel's handshakes need.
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
