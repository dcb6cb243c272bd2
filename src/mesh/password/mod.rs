//! The mesh's password, and its replacement at runtime (`docs/protocol.md`, "Password rotation").
//!
//! A mesh starts with the password from the settings. `weave remove` and `weave password --change`
//! create a *rotation*: a new key, with the list of members that may receive it. The rotations form
//! the [`Keyring`], which neighbours pass to each other within their sessions.
//!
//! Once a host has a keyring, it admits two kinds of peers: the listed members, which it recognises
//! by their identity even if they have missed the rotation, and peers that know the latest key. A
//! list of refused identities alone would miss those that a removed host generates next.

mod key;
mod keyring;
pub(super) mod roster;

use std::sync::Arc;

use thiserror::Error;

pub use self::key::{Fingerprint, PasswordKey};
pub use self::keyring::{Diverged, Keyring, RemovedHost, RotationId};
use crate::common::types::PeerId;
use crate::mesh::session::refusal::Refusal;

/// The passwords with which this host authenticates its sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Passwords {
    /// The password from the settings, followed by the old one if there is one. Empty if no
    /// password is set.
    Configured(Vec<PasswordKey>),
    /// The keyring, which has replaced the settings.
    Rotated(Arc<Keyring>),
}

/// The reason why a running mesh cannot take the passwords from new settings. Nothing was changed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SetPasswordsError {
    /// Other peers would be members afterwards, and the replica holds the records of the old ones.
    #[error("the password switches this host to or from the one that the mesh has rotated to")]
    OtherKeyring,
    /// Argon2 failed, probably for lack of memory.
    #[error("cannot derive a key from the password: {0}")]
    Derivation(argon2::Error),
}

impl Default for Passwords {
    fn default() -> Self {
        Self::Configured(Vec::new())
    }
}

impl Passwords {
    /// Returns the keys with which any host may join, starting with the current one.
    pub fn accepted(&self) -> &[PasswordKey] {
        match self {
            Self::Configured(keys) => keys,
            Self::Rotated(keyring) => std::slice::from_ref(keyring.key()),
        }
    }

    /// Returns the keyring, if the password has been rotated.
    pub fn keyring(&self) -> Option<&Arc<Keyring>> {
        match self {
            Self::Configured(_) => None,
            Self::Rotated(keyring) => Some(keyring),
        }
    }

    /// Returns the latest rotation, which a handshake announces to the other side.
    pub fn rotation(&self) -> Option<RotationId> {
        self.keyring().map(|keyring| keyring.id())
    }

    /// Returns the keys to try, at most two, in a handshake with `peer`, whose latest rotation is
    /// `theirs`. The current key comes first.
    ///
    /// # Errors
    ///
    /// Fails if the peer was removed.
    pub fn for_handshake(
        &self,
        peer: PeerId,
        theirs: Option<RotationId>,
    ) -> Result<Vec<PasswordKey>, Refusal> {
        let mut keys = self.accepted().to_vec();
        let Self::Rotated(keyring) = self else {
            return Ok(keys);
        };
        if keyring.has_removed(peer) {
            return Err(Refusal::RemovedFromMeshThere);
        }

        // A listed member is authenticated by its identity. The older key lets it authenticate
        // this host in turn.
        if keyring.lists(peer) && theirs != Some(keyring.id()) {
            keys.push(keyring.common_key(theirs).clone());
        }
        Ok(keys)
    }
}
