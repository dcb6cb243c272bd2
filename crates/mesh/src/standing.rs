//! The standing of a peer, which decides whether it takes part in the mesh.
//!
//! ```text
//!                this host joins a swarm
//!        +------------------------------------> Joining
//!        |    +-----------------------------------+ |
//!        |    v     proves its node                 | does not within ten minutes
//!  --> Member                                       v
//!        | ^ +---------------------------------> Shut out
//!        | |    loses its credentials             |  |
//!        | +--------------------------------------+  |
//!        |      authenticates again                  |
//!        v                                           |
//!     Removed <--------------------------------------+
//!               `weave remove`, `weave reset`, or a week of being shut out
//! ```
//!
//! | Standing | Sessions | Records and traffic | Listed and dialled |
//! |---|---|---|---|
//! | Member | Yes | Yes, even while it is unreachable | Yes |
//! | Joining | No | Yes | Yes |
//! | Shut out | Once it authenticates | Only its IP ranges | Yes |
//! | Removed | No | No; its IP ranges are reclaimed | No |
//!
//! `weave remove` also replaces the password, so that the host cannot return. After `weave reset`
//! the host has deleted its identity and its password. One that was merely forgotten still has
//! both, and can become a member again.
//!
//! The standing is never stored. [`Standing::of`] derives it from the evidence, and
//! `MeshState::apply_standing` applies it whenever that turns against a peer.

use weave_common::types::PeerId;

use super::gossip::replica::Replica;
use super::lapsed::Lapsed;
use super::members::Members;

/// How far a peer takes part in the mesh. This is independent of whether it is reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The peer is authorised.
    Member,
    /// The peer was a member before this host joined its swarm, and may be about to join too.
    Joining,
    /// The peer is not authorised, or has lost the credentials with which it could reconnect.
    ShutOut,
    /// The peer has left the mesh.
    Removed,
}

impl Standing {
    /// Derives the standing of `peer` from its credentials, from the evidence that it has lost
    /// them, and from its records.
    pub(super) fn of(peer: PeerId, members: &Members, lapsed: &Lapsed, replica: &Replica) -> Self {
        if members.roster.has_removed(peer) || replica.position(peer).is_forgotten() {
            Self::Removed
        } else if lapsed.contains(peer) {
            Self::ShutOut
        } else if members.admits(peer) {
            Self::Member
        } else if members.is_pending_join(peer) {
            Self::Joining
        } else {
            Self::ShutOut
        }
    }
}
