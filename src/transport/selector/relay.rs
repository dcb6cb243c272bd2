//! Relay selection for peers that have no direct tunnel path.
//!
//! Candidates are tried round-robin, each for [`RELAY_TIMEOUT`], until one works.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::{PathSelector, Peer};
use crate::common::types::PeerId;
use crate::tunnel::PathState;

/// How long a neighbour may be unresponsive before a relay is used, and how long each relay is
/// tried.
pub(super) const RELAY_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a peer that is not a neighbour may be unresponsive before a relay is used.
///
/// In a small mesh, having no session means that connecting failed. In a large mesh it is normal,
/// but a reachable peer responds well within this time.
const NON_NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns how long a peer may be unresponsive before a relay is used.
pub(super) fn direct_path_timeout(id: PeerId, peer: &Peer) -> Duration {
    if peer.next_hop == Some(id) {
        RELAY_TIMEOUT
    } else {
        NON_NEIGHBOUR_TIMEOUT
    }
}

impl PathSelector {
    /// Returns the relay to use for a peer, if any, and the time at which it was selected.
    pub(super) fn relay(&self, id: PeerId, peer: &Peer, now: Instant) -> Option<(PeerId, Instant)> {
        let limit = direct_path_timeout(id, peer);
        let silent =
            peer.route.is_some() && now.saturating_duration_since(peer.silent_since) >= limit;
        match peer.path {
            PathState::Direct(_) => return None,
            PathState::Relayed(via) if peer.relay.is_some_and(|(relay, _)| relay == via) => {
                return peer.relay;
            }
            _ if !silent => return None,
            _ => {}
        }
        peer.reached_since?;
        let candidates = self.relay_candidates(id, peer);
        let tried = peer.relay.and_then(|(relay, since)| {
            let at = candidates.iter().position(|candidate| *candidate == relay);
            Some((at?, since))
        });
        let (at, since) = match tried {
            None => (0, now),
            Some((at, since)) if now.saturating_duration_since(since) < RELAY_TIMEOUT => {
                (at, since)
            }
            Some((at, _)) => ((at + 1) % candidates.len(), now),
        };
        candidates.get(at).map(|relay| (*relay, since))
    }

    /// Returns the possible relays for a peer, in order of preference.
    ///
    /// 1. The next hop on the mesh route to the peer.
    /// 2. Neighbours that this host and the peer have in common.
    /// 3. Any other neighbour with a direct tunnel path. It may have found a relay of its own,
    ///    which the topology does not show as long as the mesh sessions stay up.
    pub(super) fn relay_candidates(&self, id: PeerId, peer: &Peer) -> Vec<PeerId> {
        let hop = peer.next_hop.filter(|hop| *hop != id);
        let near = |link: &PeerId| {
            let known = self.peers.get(link);
            known.is_some_and(|known| known.next_hop == Some(*link))
        };
        let between = peer.links.iter().copied().filter(near);
        let responsive = self
            .peers
            .iter()
            .filter(|(_, known)| matches!(known.path, PathState::Direct(_)))
            .map(|(known, _)| *known)
            .filter(near);
        let all = hop.into_iter().chain(between).chain(responsive);
        let mut seen: BTreeSet<_> = [id].into_iter().collect();
        all.filter(|candidate| seen.insert(*candidate)).collect()
    }
}
