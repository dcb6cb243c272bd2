//! Schedules liveness probes: active peers every second, idle peers round-robin.
//!
//! This keeps the cost of idle peers small and independent of the size of the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::{Duration, Instant};

use super::selector::{PathSelector, Peer};
use crate::common::types::PeerId;

/// Interval between probe rounds.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of idle peers probed per round.
const IDLE_PROBES_PER_ROUND: usize = 5;

/// Number of idle peers probed per round after several peers have stopped responding, since the
/// cause may affect others too.
const IDLE_PROBES_AFTER_FAILURES: usize = 100;

/// How long a peer is probed in every round after its state changes. Also limits how long
/// [`IDLE_PROBES_AFTER_FAILURES`] applies.
const WATCH_PERIOD: Duration = Duration::from_secs(10);

/// The hosts to which traffic was sent since the previous round.
#[derive(Debug, Default)]
pub(super) struct ActivePeers {
    /// Destinations of tunnel traffic.
    pub tunnel: BTreeSet<PeerId>,
    /// Destinations of VXLAN traffic, or `None` if the kernel does not report them.
    pub vxlan: Option<BTreeSet<IpAddr>>,
}

impl PathSelector {
    /// Returns the peers to probe in this round, on both transports. Call every [`PROBE_INTERVAL`].
    pub(super) fn next_probe_round(
        &mut self,
        used: &ActivePeers,
        now: Instant,
    ) -> BTreeSet<PeerId> {
        let recent = |at: Instant| now.saturating_duration_since(at) < WATCH_PERIOD;
        let by_vxlan = |peer: &Peer| match &used.vxlan {
            Some(addresses) => peer.address.is_some_and(|at| addresses.contains(&at)),
            None => true,
        };
        let routed = self.peers.iter().filter(|(_, peer)| peer.route.is_some());
        let (mut probed, mut lost) = (BTreeSet::new(), 0);
        for (id, peer) in routed {
            let changed = recent(peer.changed_at);
            lost += usize::from(changed && self.is_silent(*id, peer));
            if changed || used.tunnel.contains(id) || by_vxlan(peer) {
                probed.insert(*id);
            }
        }
        let count = match lost {
            0 | 1 => IDLE_PROBES_PER_ROUND,
            _ => IDLE_PROBES_AFTER_FAILURES,
        };
        let is_other = |id: &PeerId, peer: &Peer| peer.route.is_some() && !probed.contains(id);
        let others = round_robin(&self.peers, &mut self.probe_cursor, count, is_other);
        probed.extend(others);
        probed
    }
}

/// Returns up to `count` keys of entries that match `filter`, starting after `last` and wrapping
/// around.
///
/// `last` is the cursor, and is advanced to the last key returned.
pub(super) fn round_robin<K: Ord + Copy, V>(
    all: &BTreeMap<K, V>,
    last: &mut Option<K>,
    count: usize,
    filter: impl Fn(&K, &V) -> bool,
) -> Vec<K> {
    let after = last.map_or(Bound::Unbounded, Bound::Excluded);
    let keys: Vec<_> = all
        .range((after, Bound::Unbounded))
        .chain(all)
        .take(all.len())
        .filter(|(key, value)| filter(key, value))
        .take(count)
        .map(|(key, _)| *key)
        .collect();
    *last = keys.last().copied().or(*last);
    keys
}
