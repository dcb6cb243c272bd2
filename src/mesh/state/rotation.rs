//! Creates, receives and applies rotations of the password.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use rand::RngExt;
use thiserror::Error;
use tracing::debug;

use super::{Action, ConnId, MeshState};
use crate::common::types::PeerId;
use crate::mesh::gossip::message::Message;
use crate::mesh::lapsed::Lapse;
use crate::mesh::password::roster::RotationInfo;
use crate::mesh::password::{Diverged, Keyring, PasswordKey, Passwords, RemovedHost, RotationId};
use crate::mesh::session::Session;
use crate::mesh::{Candidate, Refusal};

/// Maximum number of characters of a removed host's nickname: Linux's `HOST_NAME_MAX`.
const MAX_NICKNAME_LEN: usize = 64;

/// An error rotating the password. Nothing was changed.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum RotateError {
    /// The swarm's certificates decide on membership.
    #[error(
        "this mesh has no password, and admits the nodes of its swarm; to shut a node out, run \
         `docker node rm` on a manager"
    )]
    Swarm,
    /// The mesh admits every host.
    #[error(
        "this mesh has no password, so any host can join; to set one, run \
         `WEAVE_PASSWORD=... weave launch` on each host that is to stay"
    )]
    NoPassword,
    /// The new password is the current one or an earlier one.
    #[error("the mesh has used this password before, so former members know it; choose another")]
    Reused,
    /// The hosts to remove include this one.
    #[error("a host cannot remove itself; run the command on another host, or run `weave reset`")]
    OwnHost,
}

impl MeshState {
    /// Sets the passwords from the settings or from disk. Call this before the first session.
    pub fn handle_passwords(&mut self, passwords: Passwords, now: Instant) {
        self.members.roster.set_passwords(passwords);
        self.publish_rotation(true, now);
        self.stop_dialling_removed();
    }

    /// Tells the other peers that the keyring with this latest rotation is on disk.
    pub fn handle_keyring_stored(&mut self, rotation: RotationId, now: Instant) {
        if self.members.roster.passwords().rotation() == Some(rotation) {
            self.publish_rotation(true, now);
        }
    }

    /// Returns the key with which a new host can join.
    ///
    /// # Errors
    ///
    /// Fails if the mesh has no password.
    pub fn current_key(&self) -> Result<&PasswordKey, RotateError> {
        match self.members.roster.passwords().accepted().first() {
            Some(key) => Ok(key),
            None if self.members.is_restricted() => Err(RotateError::Swarm),
            None => Err(RotateError::NoPassword),
        }
    }

    /// Returns the peers that a rotation can keep or remove, including this one.
    pub fn candidates(&self) -> Vec<Candidate> {
        let view = self.status_view();
        let mut candidates = Vec::new();
        for peer in self.known_peers() {
            candidates.push(Candidate {
                peer: view.peer(peer),
                is_member: self.may_keep(peer),
            });
        }
        candidates
    }

    /// Replaces the password with `key`, which only the members in `keep` receive, and refuses the
    /// peers in `remove` permanently.
    ///
    /// # Errors
    ///
    /// See [`RotateError`].
    pub fn rotate(
        &mut self,
        key: PasswordKey,
        keep: &BTreeSet<PeerId>,
        remove: &BTreeSet<PeerId>,
        now: Instant,
    ) -> Result<(), RotateError> {
        let current = self.current_key()?.clone();
        let passwords = self.members.roster.passwords();
        let was_rotated_out = passwords.keyring().is_some_and(|ring| ring.has_used(&key));
        if was_rotated_out || passwords.accepted().contains(&key) {
            return Err(RotateError::Reused);
        }
        if remove.contains(&self.config.id) {
            return Err(RotateError::OwnHost);
        }

        // A peer can have lost its membership since the operator saw the list.
        let mut members = &(keep & &self.known_peers()) - remove;
        members.retain(|peer| self.may_keep(*peer));
        members.insert(self.config.id);
        let removed = self.describe_removed(remove, &members);

        let signer = self.config.signer.as_deref();
        let signer = signer.expect("only simulations without a password omit the signer");
        let keyring = match passwords.keyring() {
            Some(keyring) => keyring.rotate(key, members, removed, signer),
            None => Keyring::new(current, key, members, removed, signer),
        };

        self.apply_keyring(keyring, None, now);
        Ok(())
    }

    /// Sends the keyring on a new session, unless its peer has the same rotation. It must precede
    /// all records, so that the peer disconnects the removed hosts before it forwards any.
    pub(super) fn offer_keyring(&mut self, conn: ConnId, session: &Session) {
        if let Some(keyring) = self.members.roster.keyring()
            && session.rotation != Some(keyring.id())
        {
            self.actions
                .send(conn, Message::Keyring(Arc::clone(keyring)));
        }
    }

    /// Reconciles this host's keyring with that of a neighbour.
    pub(super) fn handle_keyring(&mut self, conn: ConnId, theirs: &Keyring, now: Instant) {
        let Some(link) = self.sessions.get(conn) else {
            return;
        };
        let sender = link.peer();
        let Some(signer) = self.config.signer.as_deref() else {
            return;
        };

        // Without a password, anyone could have opened the session and would lock the operator out.
        if self.current_key().is_err() {
            return;
        }
        let Some(ours) = self.members.roster.keyring() else {
            self.apply_keyring(theirs.clone(), Some(sender), now);
            return;
        };

        let fresh = PasswordKey(self.rng.random());
        match ours.merge(theirs, fresh, signer) {
            Ok(merged) if merged == **ours => {}
            Ok(merged) if merged.id() == theirs.id() => {
                self.apply_keyring(merged, Some(sender), now);
            }
            Ok(merged) => self.apply_keyring(merged, None, now),
            Err(Diverged) => {
                debug!(peer = %sender, "the neighbour's keyring has diverged from ours");
                self.members.roster.mark_diverged(sender, theirs.id());
                self.disconnect_peer(sender, &Refusal::Diverged, now);
                self.lapse_if_unreachable(sender, Lapse::Refused, now);
            }
        }
    }

    /// Switches to `keyring`, shuts out the peers that it does not admit, and passes it on to the
    /// others. `source` is a neighbour that has sent the current key.
    fn apply_keyring(&mut self, keyring: Keyring, source: Option<PeerId>, now: Instant) {
        debug!(
            generation = keyring.generation(),
            ?source,
            "applying a keyring"
        );
        let known = self.known_peers();
        let keyring = Arc::new(keyring);
        let roster = &mut self.members.roster;
        roster.set_passwords(Passwords::Rotated(Arc::clone(&keyring)));
        self.actions.push(Action::Keyring(Arc::clone(&keyring)));

        // A host that has just joined with the current key already knows other such hosts.
        if let Some(source) = source {
            roster.mark_proven(source);
        }
        for (_, link) in self.sessions.iter() {
            if link.session().password.as_ref() == Some(keyring.key()) {
                roster.mark_proven(link.peer());
            }
        }
        for peer in &known {
            roster.handle_record(*peer, self.replica.get(*peer, &RotationInfo::key()));
        }

        // Closing a session makes this host send on the others, where the keyring must come first.
        for (conn, link) in self.sessions.iter() {
            if roster.admits(link.peer()) {
                self.actions
                    .send(conn, Message::Keyring(Arc::clone(&keyring)));
            }
        }
        for peer in known {
            if peer != self.config.id && !self.members.admits(peer) {
                self.shut_out(peer, now);
            }
        }

        self.stop_dialling_removed();
        self.publish_rotation(false, now);
        self.persist();
    }

    /// Closes the sessions of a peer that the keyring does not admit, and drops its records.
    fn shut_out(&mut self, peer: PeerId, now: Instant) {
        let keyring = self.members.roster.keyring();
        let refusal = if keyring.is_some_and(|keyring| keyring.has_removed(peer)) {
            self.dialer.block(self.dialer.candidates_of(peer));
            Refusal::RemovedFromMeshThere
        } else {
            Refusal::PasswordMismatch
        };

        debug!(%peer, %refusal, "the keyring does not admit a peer");
        self.disconnect_peer(peer, &refusal, now);
        self.exclude(peer, now);
        self.lapsed.forget(peer, now);
        self.dialer.forget(peer);
    }

    fn stop_dialling_removed(&mut self) {
        let keyring = self.members.roster.keyring();
        for host in keyring.iter().flat_map(|keyring| keyring.removed()) {
            self.dialer.forget(host.id);
            self.dialer.block(host.addresses.iter().copied());
        }
    }

    fn publish_rotation(&mut self, is_stored: bool, now: Instant) {
        let record = self.members.roster.record(self.config.id, is_stored);
        self.publish_own(RotationInfo::key(), record, now);
    }

    /// Returns whether `peer`, which is known, may receive a new key.
    ///
    /// A lapsed peer may, because the evidence against it can be a mistake. To get the key, it must
    /// still prove that it knows an earlier one of the keyring.
    fn may_keep(&self, peer: PeerId) -> bool {
        // A peer that is known only from before a reboot has no record with which to prove itself.
        peer == self.config.id || self.members.admits(peer) || !self.replica.contains(peer)
    }

    /// Returns the nicknames and addresses of the peers in `remove`.
    fn describe_removed(
        &self,
        remove: &BTreeSet<PeerId>,
        members: &BTreeSet<PeerId>,
    ) -> Vec<RemovedHost> {
        // A peer can advertise the addresses of others, or share a NAT with them.
        let mut in_use: BTreeSet<_> = self.config.addresses.iter().copied().collect();
        for member in members {
            in_use.extend(self.dialer.addresses(*member));
        }

        let mut removed = Vec::new();
        for &id in remove {
            let mut addresses = self.dialer.candidates_of(id);
            addresses.retain(|address| !in_use.contains(address));

            // The peer chooses its nickname, and must not be able to fill the keyring with it.
            let nickname = self.peers.info(id).map_or("", |info| &info.nickname);
            let nickname = nickname.chars().take(MAX_NICKNAME_LEN).collect();
            removed.push(RemovedHost {
                id,
                nickname,
                addresses,
            });
        }
        removed
    }
}
