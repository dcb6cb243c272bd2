//! Tracks which peers belong to the mesh under the latest rotation of its password.
//!
//! Every host publishes a [`Kind::ROTATION`] record with a proof that it has that rotation. The
//! proof admits the records of a host that joined later and is therefore not listed, and it shows
//! which members have yet to learn of a removal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;

use super::{Keyring, Passwords, RotationId};
use crate::gossip::message::Delta;
use crate::session::Session;
use crate::session::refusal::Refusal;
use crate::{Key, Kind, codec};

/// Format version of [`Kind::ROTATION`] records.
const FORMAT: u8 = 1;

/// The passwords, and each peer's progress in adopting the latest rotation.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    passwords: Passwords,
    /// The peers that have shown that they know the current key.
    proven: BTreeSet<PeerId>,
    /// The peers that have the latest rotation on disk.
    up_to_date: BTreeSet<PeerId>,
    /// Whether this host has the latest rotation on disk.
    is_stored: bool,
    /// The latest rotation of each member whose keyring cannot be merged with ours.
    diverged: BTreeMap<PeerId, RotationId>,
}

/// The value of a [`Kind::ROTATION`] record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RotationInfo {
    pub(crate) proof: [u8; 32],
    /// Whether the rotation would survive a reboot of the owner.
    pub(crate) is_stored: bool,
    /// Sent as `false`, and ignored.
    pub(crate) reserved: bool,
}

impl Roster {
    pub(crate) fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    pub(crate) fn keyring(&self) -> Option<&Arc<Keyring>> {
        self.passwords.keyring.as_ref()
    }

    /// Replaces the passwords. A new rotation voids everything that the peers have shown.
    pub(crate) fn set_passwords(&mut self, passwords: Passwords) {
        if passwords.rotation() != self.passwords.rotation() {
            *self = Self::default();
        }
        self.passwords = passwords;
    }

    /// Notes that this host has the latest rotation on disk.
    pub(crate) fn mark_stored(&mut self) {
        self.is_stored = true;
    }

    /// Returns whether `peer` is authorised. Until the first rotation, every peer is.
    pub(crate) fn admits(&self, peer: PeerId) -> bool {
        let Some(keyring) = self.keyring() else {
            return true;
        };
        keyring.lists(peer) || (self.proven.contains(&peer) && !keyring.has_removed(peer))
    }

    /// Returns whether a rotation has removed `peer`.
    pub(crate) fn has_removed(&self, peer: PeerId) -> bool {
        self.keyring()
            .is_some_and(|keyring| keyring.has_removed(peer))
    }

    /// Returns whether `delta` belongs to an authorised peer, or has the proof that authorises it.
    pub(crate) fn admits_delta(&self, delta: &Delta) -> bool {
        if self.admits(delta.owner) {
            return true;
        }

        let key = RotationInfo::key();
        let entry = delta.entries.iter().rfind(|entry| entry.key == key);
        let value = entry.and_then(|entry| entry.value.as_deref());
        self.verify(delta.owner, value).is_some()
    }

    /// Authorises the peer of a session, whose handshake may predate the current passwords.
    pub(crate) fn authorise_session(&mut self, session: &Session) -> Result<(), Refusal> {
        let peer = session.peer;
        let Some(keyring) = &self.passwords.keyring else {
            return match &session.password {
                Some(key) if !self.passwords.accepts(key) => Err(Refusal::PasswordMismatch),
                _ => Ok(()),
            };
        };
        if keyring.has_removed(peer) {
            return Err(Refusal::RemovedFromMeshThere);
        }

        if let Some(rotation) = self.diverged.get(&peer) {
            if session.rotation == Some(*rotation) {
                return Err(Refusal::Diverged);
            }
            self.diverged.remove(&peer);
        }

        if session.password.as_ref() == Some(keyring.key()) {
            self.proven.insert(peer);
        }
        if !self.admits(peer) {
            return Err(Refusal::PasswordMismatch);
        }
        Ok(())
    }

    /// Admits a neighbour that has sent a keyring with the current key.
    pub(crate) fn mark_proven(&mut self, peer: PeerId) {
        self.proven.insert(peer);
    }

    /// Refuses further sessions with `peer` until one of the two hosts has another rotation.
    pub(crate) fn mark_diverged(&mut self, peer: PeerId, theirs: RotationId) {
        self.diverged.insert(peer, theirs);
    }

    /// Returns the members whose keyring cannot be merged with ours.
    pub(crate) fn diverged(&self) -> impl Iterator<Item = PeerId> {
        self.diverged.keys().copied()
    }

    /// Applies a peer's [`Kind::ROTATION`] record, or its deletion.
    pub(crate) fn handle_record(&mut self, owner: PeerId, value: Option<&[u8]>) {
        self.up_to_date.remove(&owner);
        let Some(info) = self.verify(owner, value) else {
            return;
        };

        self.proven.insert(owner);
        self.diverged.remove(&owner);
        if info.is_stored {
            self.up_to_date.insert(owner);
        }
    }

    /// Returns whether `peer` has the latest rotation on disk.
    pub(crate) fn is_up_to_date(&self, peer: PeerId) -> bool {
        self.up_to_date.contains(&peer)
    }

    /// Returns the value of this host's own record, if it has a keyring.
    pub(crate) fn record(&self, own: PeerId) -> Option<Bytes> {
        let info = RotationInfo {
            proof: self.keyring()?.proof_for(own),
            is_stored: self.is_stored,
            reserved: false,
        };
        Some(info.encode())
    }

    /// Drops the rotation status of a forgotten peer.
    pub(crate) fn forget(&mut self, peer: PeerId) {
        self.up_to_date.remove(&peer);
        self.diverged.remove(&peer);
    }

    /// Drops the proof of a peer that has long been forgotten. Its next session or record has another.
    pub(crate) fn drop_proof(&mut self, peer: PeerId) {
        self.proven.remove(&peer);
    }

    /// Decodes a record, provided that it has a valid proof from a peer that was not removed.
    fn verify(&self, owner: PeerId, value: Option<&[u8]>) -> Option<RotationInfo> {
        let keyring = self.keyring()?;
        let info = RotationInfo::decode(value?)?;
        if info.proof != keyring.proof_for(owner) || keyring.has_removed(owner) {
            return None;
        }
        Some(info)
    }
}

impl RotationInfo {
    pub(crate) fn key() -> Key {
        Key::new(Kind::ROTATION, Bytes::new())
    }

    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(FORMAT, self)
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        codec::decode(FORMAT, value).ok()
    }
}
