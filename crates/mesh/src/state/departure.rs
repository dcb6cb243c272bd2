//! Announces that this peer is leaving permanently, and forgets the peers that have left.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::seq::IteratorRandom;
use weave_common::types::PeerId;

use super::MeshState;
use crate::gossip::message::Message;
use crate::standing::Standing;
use crate::{Key, Kind};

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

    /// Forgets the peers that have been unreachable for long, unless they are still members, or
    /// are the evidence that this host was removed.
    pub(super) fn forget_expired(&mut self, now: Instant) {
        // All hosts keep the same members, because the list is ordered by ID.
        let mut kept = 0;
        let removers = Vec::from_iter(self.lapsed.removers());
        for peer in self.peers.expired(self.config.forget_after, now) {
            let is_needed = self.standing(peer) == Standing::Member || removers.contains(&peer);
            if kept < self.config.max_dead_members && is_needed {
                kept += 1;
            } else {
                self.forget(peer, now);
            }
        }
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
