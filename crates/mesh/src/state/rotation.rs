//! Creates, receives and applies rotations of the password.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use rand::RngExt;
use thiserror::Error;
use tracing::debug;
use weave_common::types::PeerId;

use super::{Action, ConnId, MeshState};
use crate::gossip::message::Message;
use crate::lapsed::Lapse;
use crate::password::roster::RotationInfo;
use crate::password::{Diverged, Keyring, PasswordKey, Passwords, RemovedHost, RotationId};
use crate::session::Session;
use crate::{Candidate, Refusal, Removal};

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
    /// The new password is the current one or an earlier one.
    #[error("the mesh has used this password before, so removed hosts know it; choose another")]
    Reused,
    /// The hosts to remove include this one.
    #[error("a host cannot remove itself; run the command on another host, or run `weave reset`")]
    OwnHost,
}

impl MeshState {
    /// Sets the passwords from the settings or from disk. Call this before the first session, and
    /// when this host joins or leaves a swarm.
    pub fn handle_passwords(&mut self, passwords: Passwords, now: Instant) {
        self.members.roster.set_passwords(passwords);
        self.members.roster.mark_stored();
        self.publish_rotation(now);
        self.stop_dialling_removed();
    }

    /// Sets the passwords after this host was given another. The current one must stay the same.
    pub(crate) fn handle_reconfigured(&mut self, passwords: Passwords) {
        self.members.roster.set_passwords(passwords);
    }

    /// Tells the other peers that the keyring with this latest rotation is on disk.
    pub fn handle_keyring_stored(&mut self, rotation: RotationId, now: Instant) {
        if self.members.roster.passwords().rotation() == Some(rotation) {
            self.members.roster.mark_stored();
            self.publish_rotation(now);
        }
    }

    /// Returns the key with which a new host can join.
    ///
    /// # Errors
    ///
    /// Fails if the mesh has no password.
    pub(crate) fn current_key(&self) -> Result<&PasswordKey, RotateError> {
        self.passwords().current().ok_or(RotateError::Swarm)
    }

    /// Returns the passwords for handshakes.
    pub fn passwords(&self) -> &Passwords {
        self.members.roster.passwords()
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

    /// Returns the hosts that any rotation or this instance has removed.
    pub(crate) fn removals(&self) -> Vec<Removal> {
        let keyring = self.members.roster.keyring();
        let mut removals = Vec::new();
        for host in keyring.iter().flat_map(|keyring| keyring.removed()) {
            if !self.own_removals.contains_key(&host.id) {
                removals.push(Removal {
                    id: host.id,
                    nickname: host.nickname.clone(),
                    is_name_unused: false,
                });
            }
        }

        removals.extend(self.own_removals.values().cloned());
        removals
    }

    /// Removes a dead peer from the mesh of a swarm. Nothing keeps it from returning.
    pub(crate) fn remove_without_password(&mut self, peer: PeerId, now: Instant) {
        self.record_removal(peer);
        self.forget(peer, now);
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
        let previous = self.members.roster.keyring();
        if key == current || previous.is_some_and(|keyring| keyring.has_used(&key)) {
            return Err(RotateError::Reused);
        }
        if remove.contains(&self.config.id) {
            return Err(RotateError::OwnHost);
        }

        // A peer can have lost its membership since the operator saw the list.
        let mut members = &(keep & &self.known_peers()) - remove;
        members.retain(|peer| self.may_keep(*peer));
        members.insert(self.config.id);
        let removed = self.describe_removed(remove);

        let signer = self.config.signer.as_deref();
        let signer = signer.expect("only simulations without a password omit the signer");
        let keyring = match previous {
            Some(keyring) => keyring.rotate(key, members, removed, signer),
            None => Keyring::new(current, key, members, removed, signer),
        };

        for peer in remove {
            self.record_removal(*peer);
        }
        self.apply_keyring(keyring, None, now);
        Ok(())
    }

    /// Notes that `peer`, whose records are accepted, has this nickname.
    pub(super) fn handle_nickname(&mut self, peer: PeerId, nickname: &str) {
        self.own_removals.remove(&peer);
        for removal in self.own_removals.values_mut() {
            if removal.nickname == nickname {
                removal.is_name_unused = false;
            }
        }
    }

    /// Remembers that this instance is removing `peer`, so that the command can be repeated.
    fn record_removal(&mut self, peer: PeerId) {
        let nickname = self.status_view().nickname(peer).unwrap_or_default();
        let others = self.peers.ids().filter(|other| *other != peer);
        let mut others = others.filter_map(|other| self.peers.info(other));

        let removal = Removal {
            id: peer,
            nickname: nickname.clone(),
            is_name_unused: others.all(|other| other.nickname != nickname),
        };
        self.own_removals.insert(peer, removal);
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

        // In a swarm without a password, a keyring would lock the other nodes out.
        if self.current_key().is_err() {
            return;
        }
        let Some(ours) = self.members.roster.keyring() else {
            self.apply_keyring(theirs.clone(), Some(sender), now);
            return;
        };

        let fresh = ours.key().successor(self.rng.random());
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

        // Shutting out a peer that has just left would drop the record that says so.
        for peer in self.known_peers() {
            if self.is_leaving(peer) {
                self.forget(peer, now);
            }
        }

        self.lapsed.handle_new_password();
        self.schedule_persist(now);

        let known = self.known_peers();
        let keyring = Arc::new(keyring);
        let roster = &mut self.members.roster;
        roster.set_passwords(Passwords {
            keyring: Some(Arc::clone(&keyring)),
            ..roster.passwords().clone()
        });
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

        // Send the keyring before closing any session, because a close triggers messages on the
        // remaining sessions.
        for (conn, link) in self.sessions.iter() {
            if roster.admits(link.peer()) {
                self.actions
                    .send(conn, Message::Keyring(Arc::clone(&keyring)));
            }
        }
        for peer in known {
            if peer != self.config.id && !self.members.admits(peer) {
                self.disconnect_unlisted(peer, now);
                self.apply_standing(peer, now);
            }
        }

        self.handle_rotated(&keyring);
        self.stop_dialling_removed();
        self.publish_rotation(now);
        self.persist();
    }

    /// Closes the sessions of a peer that the keyring does not admit, and stops dialling it.
    fn disconnect_unlisted(&mut self, peer: PeerId, now: Instant) {
        let refusal = if self.members.roster.has_removed(peer) {
            Refusal::RemovedFromMeshThere
        } else {
            Refusal::PasswordReplacedThere
        };

        debug!(%peer, %refusal, "the keyring does not admit a peer");
        self.disconnect_peer(peer, &refusal, now);
        self.lapsed.forget(peer, now);
        self.dialer.forget(peer);
        self.absent.remove(peer);
    }

    fn stop_dialling_removed(&mut self) {
        let keyring = self.members.roster.keyring();
        for host in keyring.iter().flat_map(|keyring| keyring.removed()) {
            self.dialer.forget(host.id);
            self.absent.remove(host.id);
        }
    }

    fn publish_rotation(&mut self, now: Instant) {
        let record = self.members.roster.record(self.config.id);
        self.publish_own(RotationInfo::key(), record, now);
    }

    /// Returns whether `peer`, which is known, may receive a new key.
    ///
    /// A lapsed peer may, because the evidence against it can be a mistake. To get the key, it must
    /// still prove that it knows an earlier one of the keyring.
    fn may_keep(&self, peer: PeerId) -> bool {
        if self.is_leaving(peer) && !self.router.topology().reaches(peer) {
            return false;
        }

        // A peer that is known only from before a reboot has no record with which to prove itself.
        peer == self.config.id || self.members.admits(peer) || !self.replica.contains(peer)
    }

    /// Returns the nicknames and addresses of the peers in `remove`.
    fn describe_removed(&self, remove: &BTreeSet<PeerId>) -> Vec<RemovedHost> {
        let mut removed = Vec::new();
        for &id in remove {
            removed.push(RemovedHost {
                id,
                nickname: self.stored_nickname(id).unwrap_or_default(),
                addresses: self.dialer.candidates_of(id),
            });
        }
        removed
    }
}
