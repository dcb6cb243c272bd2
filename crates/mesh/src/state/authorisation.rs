//! Applies a peer's [standing](crate::standing) to its sessions, its records and the subscribers.

use std::collections::BTreeSet;
use std::time::Instant;

use tracing::debug;
use weave_common::types::PeerId;

use super::{Action, CloseCause, MeshState};
use crate::gossip::message::Delta;
use crate::lapsed::Lapse;
use crate::members::Authorisation;
use crate::standing::Standing;
use crate::{Kind, MeshEvent, Records, Refusal};

impl MeshState {
    /// Handles a handshake that failed after `peer` had proved its identity.
    pub(super) fn handle_refusal(&mut self, peer: PeerId, refusal: &Refusal, now: Instant) {
        // A forgotten peer belongs to a mesh that this host has left, and still refuses its identity.
        let is_forgotten = self.replica.position(peer).is_forgotten();

        if *refusal == Refusal::RemovedFromMeshHere && !is_forgotten {
            // The refusal is not authenticated by a password, so it counts only from a member.
            self.lapse_if_unreachable(peer, Lapse::RemovedHere, now);
        } else if refusal.ends_membership() || self.members.has_left(peer, refusal) {
            self.lapse_if_unreachable(peer, Lapse::Refused, now);
        }
    }

    /// Returns the only peers that handshakes may admit, if a member has refused this host as removed.
    ///
    /// A newcomer with this host's password is then meant for the mesh that has replaced it. Known
    /// peers stay, because a thief may have removed them all. A new password lifts the limit.
    pub fn closed_membership(&self) -> Option<BTreeSet<PeerId>> {
        let mut removers = self.lapsed.removers();
        if !removers.any(|peer| self.members.roster.admits(peer)) {
            return None;
        }
        Some(self.known_peers())
    }

    /// Handles a change of the passwords or of the swarm that this host accepts, also since the
    /// previous instance. If any of them was `retired`, every peer has to be admitted again.
    pub fn handle_credentials_changed(&mut self, retired: Option<Lapse>, now: Instant) {
        if let Some(cause) = retired {
            self.lapse_all_peers(cause, now);
        }
        self.persist();
    }

    pub(super) fn standing(&self, peer: PeerId) -> Standing {
        Standing::of(peer, &self.members, &self.lapsed, &self.replica)
    }

    /// Ends the traffic of a peer that is shut out or removed. Call this whenever the evidence
    /// against a peer has grown.
    pub(super) fn apply_standing(&mut self, peer: PeerId, now: Instant) {
        let standing = self.standing(peer);
        if matches!(standing, Standing::Member | Standing::Joining) {
            return;
        }
        debug!(%peer, ?standing, "ending the traffic of a peer");

        // Any peer keeps its IP ranges until they are taken over.
        for kind in self.replica.records_of(peer).into_keys() {
            if kind != Kind::RING && (kind == Kind::PEER || !kind.is_internal()) {
                self.actions.event(MeshEvent::Records {
                    owner: peer,
                    kind,
                    records: Records::default(),
                    presence: self.peers.presence(peer, kind, false),
                });
            }
        }

        // The replica keeps the records of a peer that has merely lapsed, for the members that
        // still admit it.
        let is_authorised = self.members.admits(peer) || self.members.is_pending_join(peer);
        if !is_authorised && self.replica.contains(peer) {
            self.drop_records(peer, now);
        }

        self.report_unreachable(peer, now);
        self.peers.exclude(peer, &mut self.actions);
    }

    /// Drops a peer's records from the replica and the cache, except for those of its IP ranges.
    pub(crate) fn drop_records(&mut self, peer: PeerId, now: Instant) {
        self.cache.mark_dirty(peer, now);
        let changes = self.replica.drop_records(peer, Kind::RING);
        self.process_changes(peer, changes, now);
    }

    fn lapse_all_peers(&mut self, cause: Lapse, now: Instant) {
        debug!(?cause, "all peers must authenticate again");
        self.lapsed.set_against_cached(cause);
        self.lapsed.handle_new_password();

        let sessions: Vec<_> = self.sessions.iter().map(|(conn, _)| conn).collect();
        for conn in sessions {
            let reason = "this host's credentials have changed";
            self.disconnect(conn, reason, CloseCause::Deliberate, now);
        }
        for peer in self.known_peers() {
            self.lapse(peer, cause, now);
        }
    }

    /// Applies pending changes to the table of members: publishes removals and reauthorises peers.
    pub(super) fn apply_members(&mut self, now: Instant) {
        let Some(membership) = self.members.take_change() else {
            return;
        };

        self.actions.push(Action::Membership(membership));
        for (key, value) in self.members.removal_records() {
            self.publish_own(key, value, now);
        }

        if !self.members.is_restricted() {
            return;
        }

        // The change may affect any peer: those with records, with a verified node or with a
        // session.
        let mut peers: BTreeSet<_> = self.peers.ids().chain(self.members.verified()).collect();
        peers.extend(self.sessions.active().keys());
        for peer in peers {
            if let Err(refusal) = self.members.reauthorise(peer, self.peers.proof(peer), now) {
                self.reject(peer, &refusal, now);
            }
        }
    }

    /// Returns whether to accept a delta of another peer, and rejects that peer if necessary.
    pub(super) fn authorise_delta(
        &mut self,
        delta: &Delta,
        is_from_owner: bool,
        now: Instant,
    ) -> bool {
        let owner = delta.owner;
        let known_proof = self.peers.proof(owner);
        let may_be_outdated = !is_from_owner && self.sessions.is_neighbour(owner);
        let authorisation =
            self.members
                .authorise_delta(delta, known_proof, may_be_outdated, &self.replica, now);

        match authorisation {
            Authorisation::Accept => true,
            Authorisation::Ignore => false,
            Authorisation::Reject { refusal, has_proof } => {
                // The delta is not applied, so the old proof would remain and readmit the peer.
                if !has_proof {
                    self.peers.withdraw_proof(owner);
                    self.report_unreadable_metadata(delta, now);
                }
                self.reject(owner, &refusal, now);
                false
            }
        }
    }

    /// Closes a peer's sessions, and shuts it out unless it may be about to join the swarm.
    fn reject(&mut self, peer: PeerId, refusal: &Refusal, now: Instant) {
        debug!(%peer, %refusal, "peer is not authorised");
        let has_left = self.members.has_left(peer, refusal);
        self.disconnect_peer(peer, refusal, now);

        self.members.reject(peer, refusal, now);
        self.apply_standing(peer, now);

        // Hosts that are not its neighbours still have its earlier proof, and must be told.
        if has_left {
            self.lapse(peer, Lapse::Refused, now);
        }
    }

    /// Closes all sessions with a peer.
    pub(super) fn disconnect_peer(&mut self, peer: PeerId, refusal: &Refusal, now: Instant) {
        let reason = refusal.to_string();
        for conn in self.sessions.conns_of(peer) {
            self.disconnect(conn, &reason, CloseCause::Deliberate, now);
        }
    }

    /// Lets a known peer lapse, unless some member still admits it.
    pub(super) fn lapse_if_unreachable(&mut self, peer: PeerId, cause: Lapse, now: Instant) {
        // Anyone can generate an identity, so strangers must not be recorded.
        let is_known = self.replica.contains(peer) || self.was_known(peer);
        if is_known && !self.lapsed.contains(peer) && !self.router.reaches(peer, now) {
            self.lapse(peer, cause, now);
        }
    }

    /// Lets the unreachable peers lapse that other hosts have reported.
    pub(super) fn apply_lapse_reports(&mut self, now: Instant) {
        let topology = self.router.topology();
        for peer in self.lapsed.reported(|peer| topology.reaches(peer)) {
            self.lapse_if_unreachable(peer, Lapse::Reported, now);
        }
    }

    /// Records the evidence that a peer has lost its credentials, which shuts it out.
    pub(super) fn lapse(&mut self, peer: PeerId, cause: Lapse, now: Instant) {
        if peer == self.config.id || self.lapsed.contains(peer) {
            return;
        }
        debug!(%peer, ?cause, "peer has lapsed");

        self.lapsed.insert(peer, cause, now);
        self.apply_standing(peer, now);
        self.schedule_persist(now);
    }

    /// Stops withholding the records of a lapsed peer that is reachable again.
    pub(super) fn end_lapse(&mut self, peer: PeerId, now: Instant) {
        if self.lapsed.handle_reachable(peer, now) {
            debug!(%peer, "a lapsed peer is reachable again");
        }

        // A session is proof, unlike a route, so the peer needs no probation. The next instance
        // must know that too, or it would start without the peer's records.
        if self.sessions.is_neighbour(peer) && self.lapsed.cause(peer).is_some() {
            self.lapsed.forget(peer, now);
            self.persist();
        }
    }

    /// Returns this peer and all others that have records or a session, or that the previous
    /// instance knew. Omits forgotten and removed peers.
    pub(super) fn known_peers(&self) -> BTreeSet<PeerId> {
        let mut peers: BTreeSet<_> = self.replica.positions().map(|(peer, _)| peer).collect();
        peers.retain(|peer| self.replica.contains(*peer));
        peers.extend(self.sessions.iter().map(|(_, link)| link.peer()));
        peers.extend(self.persisted_peers().iter().map(|known| known.id));

        peers.retain(|peer| !self.members.roster.has_removed(*peer));
        peers
    }
}
