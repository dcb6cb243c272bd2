//! Schedules liveness probes: active peers every second, idle peers round-robin.
//!
//! A slow or broken path that carries traffic is therefore noticed quickly, while the cost of idle
//! peers stays small and independent of the size of the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::{Duration, Instant};

use weave_common::types::PeerId;
use weave_tunnel::Usage;

use super::selector::{PathSelector, Peer};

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
    pub tunnel: Usage,
    /// Destinations of VXLAN traffic, or `None` if the kernel does not report them.
    pub vxlan: Option<BTreeSet<IpAddr>>,
}

impl ActivePeers {
    /// Returns whether the path to a peer may be carrying traffic, on behalf of any host.
    fn contains(&self, id: PeerId, peer: &Peer) -> bool {
        // Without the kernel's report, any peer may be in use.
        self.vxlan.is_none() || self.has_own_traffic(id, peer) || self.tunnel.relayed.contains(&id)
    }

    /// Returns whether this host's containers are known to have sent traffic to a peer.
    fn has_own_traffic(&self, id: PeerId, peer: &Peer) -> bool {
        if let (Some(vxlan), Some(address)) = (&self.vxlan, peer.address)
            && vxlan.contains(&address)
        {
            return true;
        }
        self.tunnel.own.contains(&id)
    }
}

impl PathSelector {
    /// Iterates over the peers that need heartbeats: those that get this host's own traffic, and
    /// those to which no transport works.
    pub(super) fn needing_heartbeats(&self, used: &ActivePeers) -> impl Iterator<Item = PeerId> {
        self.peers.iter().filter_map(move |(id, peer)| {
            (used.has_own_traffic(*id, peer) || peer.is_down()).then_some(*id)
        })
    }

    /// Returns the peers to probe in this round, on both transports. Call every [`PROBE_INTERVAL`].
    pub(super) fn next_probe_round(
        &mut self,
        used: &ActivePeers,
        now: Instant,
    ) -> BTreeSet<PeerId> {
        let idle_rounds = self.peers.len().div_ceil(IDLE_PROBES_PER_ROUND) as u32;
        self.expire_relay_targets(&used.tunnel.relayed, PROBE_INTERVAL * idle_rounds, now);

        let mut probed = BTreeSet::new();
        let mut newly_silent = 0;
        for (id, peer) in &self.peers {
            if peer.paths.is_none() {
                continue;
            }

            let is_watched = now.saturating_duration_since(peer.changed_at) < WATCH_PERIOD;
            if is_watched && self.is_silent(*id, peer) {
                newly_silent += 1;
            }
            if is_watched || used.contains(*id, peer) {
                probed.insert(*id);
            }
        }

        // One silent peer is probably that peer's fault. Several suggest a fault on our side.
        let idle_count = if newly_silent > 1 {
            IDLE_PROBES_AFTER_FAILURES
        } else {
            IDLE_PROBES_PER_ROUND
        };
        let is_idle = |id: &PeerId, peer: &Peer| peer.paths.is_some() && !probed.contains(id);
        let idle = round_robin(&self.peers, &mut self.probe_cursor, idle_count, is_idle);

        probed.extend(idle);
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
    // One lap: the entries after the cursor, and then those from the start up to the cursor.
    let after = last.map_or(Bound::Unbounded, Bound::Excluded);
    let lap = all
        .range((after, Bound::Unbounded))
        .chain(all)
        .take(all.len());

    let keys: Vec<_> = lap
        .filter(|(key, value)| filter(key, value))
        .take(count)
        .map(|(key, _)| *key)
        .collect();

    if let Some(key) = keys.last() {
        *last = Some(*key);
    }
    keys
}
