//! Relay selection for peers that have no direct tunnel path.
//!
//! Candidates are tried round-robin, each for [`RELAY_TIMEOUT`], until one works.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::PeerId;
use weave_tunnel::PathState;

use super::{PathSelector, Peer};

/// How long a neighbour may be unresponsive before a relay is used, and how long each relay is
/// tried.
pub(super) const RELAY_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a peer that is not a neighbour may be unresponsive before a relay is used.
///
/// In a small mesh, having no session means that connecting failed. In a large mesh it is normal,
/// but a reachable peer responds well within this time.
const NON_NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a relay keeps its path to a peer without use, beyond two of the sender's idle probes.
const RELAY_TARGET_TIMEOUT: Duration = Duration::from_secs(30);

/// The relay that is being used or tried for a peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Relay {
    pub(super) via: PeerId,
    /// When this relay was selected.
    since: Instant,
}

/// Returns how long a peer may be unresponsive before a relay is used.
pub(super) fn direct_path_timeout(id: PeerId, peer: &Peer) -> Duration {
    if peer.next_hop == Some(id) {
        RELAY_TIMEOUT
    } else {
        NON_NEIGHBOUR_TIMEOUT
    }
}

impl PathSelector {
    /// Gives up the paths that this host has set up as a relay, once no host uses them. Both ends would
    /// otherwise probe them forever.
    ///
    /// `relayed` are the destinations since the last call. A host that depends on this relay probes
    /// its path at least every `idle_probe_period`.
    pub(crate) fn expire_relay_targets(
        &mut self,
        relayed: &BTreeSet<PeerId>,
        idle_probe_period: Duration,
        now: Instant,
    ) {
        let timeout = RELAY_TARGET_TIMEOUT + idle_probe_period * 2;
        for (id, peer) in &mut self.peers {
            let Some(relayed_at) = peer.relayed_at else {
                continue;
            };

            if relayed.contains(id) {
                peer.relayed_at = Some(now);
            } else if now.saturating_duration_since(relayed_at) >= timeout {
                debug!(peer = %id.short(), "no host uses this one as a relay to the peer any more");
                peer.relayed_at = None;
                self.changed = true;
            }
        }
    }

    /// Returns the relay to use for a peer, if it needs one.
    pub(super) fn choose_relay(&self, id: PeerId, peer: &Peer, now: Instant) -> Option<Relay> {
        match (peer.path, peer.relay) {
            (PathState::Direct(_), _) => return None,
            // Keep a relay that works.
            (PathState::Relayed(via), Some(relay)) if relay.via == via => return Some(relay),
            _ => {}
        }

        // The direct path gets its chance first. A peer that has left the mesh is probably down.
        let silent_for = now.saturating_duration_since(peer.silent_since);
        let direct_has_failed = peer.paths.is_some() && silent_for >= direct_path_timeout(id, peer);
        if !direct_has_failed || peer.reached_since.is_none() {
            return None;
        }

        // Stay with the current candidate until its time is up, and then move on to the next.
        let candidates = self.relay_candidates(id, peer);
        let mut next = 0;
        if let Some(current) = peer.relay
            && let Some(position) = candidates.iter().position(|via| *via == current.via)
        {
            if now.saturating_duration_since(current.since) < RELAY_TIMEOUT {
                return Some(current);
            }
            next = (position + 1) % candidates.len();
        }

        let via = *candidates.get(next)?;
        Some(Relay { via, since: now })
    }

    /// Returns the possible relays for a peer, in order of preference.
    ///
    /// 1. The next hop on the mesh route to the peer.
    /// 2. Neighbours that this host and the peer have in common.
    /// 3. Any other neighbour with a direct tunnel path. It may have found a relay of its own,
    ///    which the topology does not show as long as the mesh sessions stay up.
    pub(super) fn relay_candidates(&self, id: PeerId, peer: &Peer) -> Vec<PeerId> {
        let is_neighbour = |id: &PeerId| {
            self.peers
                .get(id)
                .is_some_and(|peer| peer.next_hop == Some(*id))
        };
        let common = peer.links.iter().copied().filter(is_neighbour);
        let responsive = self
            .peers
            .iter()
            .filter(|(_, other)| matches!(other.path, PathState::Direct(_)))
            .map(|(other, _)| *other)
            .filter(is_neighbour);

        // Keep the first mention of each candidate. The peer cannot be its own relay.
        let mut seen = BTreeSet::from([id]);
        let all = peer.next_hop.into_iter().chain(common).chain(responsive);
        all.filter(|candidate| seen.insert(*candidate)).collect()
    }
}
