//! Identifies one membership of a peer in the ring.

use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;

/// A peer's participation in the ring. It ends when the peer loses its state or is evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation {
    /// The peer.
    pub peer: PeerId,
    /// Increases with each new incarnation of the peer. The first is its Unix time in milliseconds.
    pub generation: u64,
}

impl Incarnation {
    /// Returns whether this incarnation began before `other`, by the clocks of their hosts. The
    /// older one is more likely to stay.
    pub(crate) fn is_older_than(&self, other: &Self) -> bool {
        (self.generation, self.peer) < (other.generation, other.peer)
    }
}
