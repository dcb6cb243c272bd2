//! Announces that this peer is leaving permanently, and forgets the peers that have left.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::seq::IteratorRandom;
use tracing::debug;
use weave_common::types::PeerId;

use super::{HOUSEKEEPING_INTERVAL, MeshState};
use crate::gossip::message::{Message, Unreachable};
use crate::gossip::replica::{Changes, MAX_OWNERS};
use crate::peers::FAILURE_TIMEOUT;
use crate::session::ConnId;
use crate::standing::Standing;
use crate::{Key, Kind, RING_STATE_ID};

/// The age of a session by which all peers behind it have become reachable.
const SETTLING_TIME: Duration = FAILURE_TIMEOUT;

/// The uptime of a neighbour whose ignorance of a member counts. A host that has only just been
/// launched has never heard of one that did not return from a power cut.
const MIN_WITNESS_UPTIME: Duration = Duration::from_secs(3600);

/// How long a leaving peer must be unreachable to be forgotten. Routes may flap for a moment.
const DEPARTURE_DELAY: Duration = Duration::from_secs(1);

impl MeshState {
    /// Announces that this peer is leaving permanently, or withdraws the announcement.
    pub fn set_leaving(&mut self, is_leaving: bool, now: Instant) {
        self.publish_own(leaving_key(), is_leaving.then(Bytes::new), now);
    }

    /// Returns whether `peer` has announced its departure.
    pub(super) fn is_leaving(&self, peer: PeerId) -> bool {
        self.replica.get(peer, &leaving_key()).is_some()
    }

    /// Asks a random neighbour about the absent members, which may have left while this host was
    /// down. Anti-entropy does not offer the marker of a forgotten peer to a host without its records.
    pub(super) fn request_absent(&mut self) {
        let digest = self.replica.digest_of(self.absent.ids(), true);
        if !digest.positions.is_empty()
            && let Some(conn) = self.sessions.active().values().choose(&mut self.rng)
        {
            self.actions.send(*conn, Message::Digest(digest));
        }
    }

    /// Tells a neighbour for how long peers have been unreachable.
    pub(super) fn send_unreachable(&mut self, conn: ConnId, now: Instant) {
        if !self.is_settled(now) {
            return;
        }

        let seconds = |since| now.duration_since(since).as_secs();
        let peers = self.peers.unreachable();
        let unreachable = Unreachable {
            uptime: seconds(self.started_at),
            peers: peers.map(|(peer, since)| (peer, seconds(since))).collect(),
        };
        self.actions.send(conn, Message::Unreachable(unreachable));
    }

    /// Repeats [`Self::send_unreachable`] once on each session, when it has settled.
    pub(super) fn repeat_unreachable(&mut self, now: Instant) {
        let mut due = Vec::new();
        for conn in self.sessions.active().values() {
            let age = self.sessions.get(*conn).map(|link| link.age(now));
            let window = SETTLING_TIME..SETTLING_TIME + HOUSEKEEPING_INTERVAL;
            if age.is_some_and(|age| window.contains(&age)) {
                due.push(*conn);
            }
        }

        for conn in due {
            self.send_unreachable(conn, now);
        }
    }

    pub(super) fn handle_unreachable(&mut self, conn: ConnId, theirs: &Unreachable, now: Instant) {
        for &(peer, seconds) in theirs.peers.iter().take(MAX_OWNERS) {
            let is_gone = self.replica.position(peer).is_forgotten();
            let duration = Duration::from_secs(seconds).min(self.config.forget_after);
            if let Some(since) = now.checked_sub(duration)
                && peer != self.config.id
                && !is_gone
            {
                self.peers.backdate_expiry(peer, since, now);
            }
        }

        // The mesh may have forgotten an absent member while this host was down.
        let link = self.sessions.get(conn);
        let has_all_records = link.is_some_and(|link| link.age(now) >= SETTLING_TIME / 2);
        if !has_all_records || theirs.uptime < MIN_WITNESS_UPTIME.as_secs() {
            return;
        }
        let listed = BTreeSet::from_iter(theirs.peers.iter().map(|(peer, _)| *peer));
        for peer in Vec::from_iter(self.absent.ids().filter(|peer| !listed.contains(peer))) {
            debug!(%peer, "the mesh no longer knows an absent member");
            self.absent.remove(peer);
            self.handle_forgotten(peer, Changes::new(), now);
        }
    }

    /// Forgets the peers that have been unreachable for long, unless they may own addresses, or are
    /// the evidence that this host was removed.
    pub(super) fn forget_expired(&mut self, now: Instant) {
        let is_settled = self.is_settled(now);
        let removers = Vec::from_iter(self.lapsed.removers());
        let ring_state = Key::new(Kind::RING, RING_STATE_ID);

        for peer in self.peers.expired(self.config.forget_after, now) {
            // A host that is cut off needs the addresses of the members, to find them again.
            let is_needed = self.standing(peer) == Standing::Member
                && (!is_settled || self.replica.get(peer, &ring_state).is_some());
            if !is_needed && !removers.contains(&peer) {
                self.forget(peer, now);
            }
        }
    }

    /// Returns whether this host has been in a mesh for long enough to know who else is.
    fn is_settled(&self, now: Instant) -> bool {
        let mut links = self.sessions.iter();
        links.any(|(_, link)| link.age(now) >= SETTLING_TIME)
    }

    /// Forgets the unreachable peers that have announced their departure.
    pub(super) fn forget_departed(&mut self, now: Instant) {
        for peer in self.peers.expired(DEPARTURE_DELAY, now) {
            if self.is_leaving(peer) {
                self.forget(peer, now);
            }
        }
    }
}

fn leaving_key() -> Key {
    Key::new(Kind::LEAVING, Bytes::new())
}
