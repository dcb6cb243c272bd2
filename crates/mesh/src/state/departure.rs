//! Announces that this peer is leaving permanently, and forgets the peers that have left.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::MeshState;
use crate::{Key, Kind};

/// How long a leaving peer must be unreachable to be forgotten. Routes may flap for a moment.
const DEPARTURE_DELAY: Duration = Duration::from_secs(1);

impl MeshState {
    /// Announces that this peer is leaving permanently, or withdraws the announcement.
    pub fn set_leaving(&mut self, is_leaving: bool, now: Instant) {
        self.publish_own(leaving_key(), is_leaving.then(Bytes::new), now);
    }

    /// Forgets the unreachable peers that have announced their departure.
    pub(super) fn forget_departed(&mut self, now: Instant) {
        for peer in self.peers.expired(DEPARTURE_DELAY, now) {
            if self.replica.get(peer, &leaving_key()).is_some() {
                self.forget(peer, now);
            }
        }
    }
}

fn leaving_key() -> Key {
    Key::new(Kind::LEAVING, Bytes::new())
}
