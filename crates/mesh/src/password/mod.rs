//! The mesh's password, and its replacement at runtime (`docs/development/protocol.md`,
//! "Password rotation").
//!
//! A mesh starts with the password that its hosts were given, or with a key that its hosts agree on by
//! [`pairing`]. `weave remove` and `weave password --change`
//! create a *rotation*: a new key, with the list of members that may receive it. The rotations form
//! the [`Keyring`], which neighbours pass to each other within their sessions.
//!
//! Once a host has a keyring, it admits two kinds of peers: the listed members, which it recognises
//! by their identity even if they have missed the rotation, and peers that know the latest key. A
//! list of refused identities alone would miss those that a removed host generates next.

mod key;
mod keyring;
pub(crate) mod offer;
pub mod pairing;
pub(super) mod roster;

use std::sync::Arc;

use thiserror::Error;
use weave_common::types::PeerId;

pub use argon2::Error as DeriveError;

pub use self::key::{Fingerprint, PasswordKey, PasswordKeys};
pub use self::keyring::{Diverged, Keyring, RemovedHost, RotationId};
use crate::session::refusal::Refusal;

/// The passwords with which this host authenticates its sessions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Passwords {
    /// The password that this host was given, if any.
    pub configured: Option<PasswordKey>,
    /// The other one of its [`PasswordKeys`], which hosts that were given other bytes may use.
    pub alias: Option<PasswordKey>,
    /// The key from this host's state, if it was given none or pairing has replaced that.
    pub stored: Option<PasswordKey>,
    /// The keyring, if it has replaced those.
    pub keyring: Option<Arc<Keyring>>,
}

/// A running mesh cannot take a password with which other peers would be members, because its replica
/// holds the records of the old ones. Nothing was changed.
#[derive(Debug, Error)]
#[error("a running daemon cannot switch to this password")]
pub struct SetPasswordError;

impl Passwords {
    /// Returns the passwords of a host that has no keyring.
    pub fn new(configured: PasswordKey) -> Self {
        Self {
            configured: Some(configured),
            ..Self::default()
        }
    }

    /// Returns the key with which any host may join.
    pub fn current(&self) -> Option<&PasswordKey> {
        match &self.keyring {
            Some(keyring) => Some(keyring.key()),
            None => self.stored.as_ref().or(self.configured.as_ref()),
        }
    }

    /// Returns whether any host may join with `key`, provided that there is no keyring.
    pub(crate) fn accepts(&self, key: &PasswordKey) -> bool {
        self.current() == Some(key) || self.alias.as_ref() == Some(key)
    }

    /// Returns the latest rotation, which a handshake announces to the other side.
    pub fn rotation(&self) -> Option<RotationId> {
        self.keyring.as_ref().map(|keyring| keyring.id())
    }

    /// Returns the keys to try, at most two, in a handshake with `peer`, whose latest rotation is
    /// `theirs`. The current key comes first. Pass the one that matches to [`check`](Self::check).
    ///
    /// # Errors
    ///
    /// Fails if the peer was removed.
    pub fn for_handshake(
        &self,
        peer: PeerId,
        theirs: Option<RotationId>,
    ) -> Result<Vec<PasswordKey>, Refusal> {
        let mut keys = Vec::from_iter(self.current().cloned());
        let Some(keyring) = &self.keyring else {
            keys.extend(self.alias.clone());
            return Ok(keys);
        };
        if keyring.has_removed(peer) {
            return Err(Refusal::RemovedFromMeshThere);
        }
        if theirs == Some(keyring.id()) {
            return Ok(keys);
        }

        // A listed member is authenticated by its identity, and the older key lets it authenticate
        // this host in turn. For any other peer, that key only tells why it is refused.
        if keyring.lists(peer) || theirs.is_some() {
            keys.push(keyring.common_key(theirs).clone());
        } else {
            keys.push(self.likeliest_replaced(keyring).clone());
        }
        Ok(keys)
    }

    /// Checks that `peer`, which has proved that it knows `key`, may have a session.
    ///
    /// # Errors
    ///
    /// Fails if the key has been replaced, unless the peer is a member that has missed that.
    pub fn check(&self, peer: PeerId, key: &PasswordKey) -> Result<(), Refusal> {
        match &self.keyring {
            Some(keyring) if key != keyring.key() && !keyring.lists(peer) => {
                Err(Refusal::PasswordReplacedThere)
            }
            _ => Ok(()),
        }
    }

    /// Returns the replaced key with which a new host has most likely been provisioned. A handshake
    /// cannot try them all, because each would give an impostor another guess at that host's password.
    fn likeliest_replaced<'a>(&'a self, keyring: &'a Keyring) -> &'a PasswordKey {
        match &self.configured {
            Some(configured) if configured != keyring.key() => configured,
            _ => keyring.previous_key(),
        }
    }
}
