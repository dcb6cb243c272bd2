//! Whom this host asks whether frames still get through: the peers in use every second, all others in turn. So hosts
//! that share a network without talking to each other cost each other next to nothing, however many there are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::{Duration, Instant};

use super::core::{Core, Peer};
use crate::types::PeerId;

/// How often peers are asked.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// How many of the peers that nobody uses are asked each time. In a mesh of up to so many, all are.
const AT_A_TIME: usize = 5;

/// The same after several did not answer any more: the reason may concern others as well.
const AT_A_TIME_IN_DOUBT: usize = 100;

/// How long a peer is asked each time after something about it has changed, and how long `AT_A_TIME_IN_DOUBT` holds.
const WATCHED_FOR: Duration = Duration::from_secs(10);

/// The hosts that something was sent to since they were asked last.
#[derive(Debug, Default)]
pub(super) struct Used {
    /// By the tunnel.
    pub tunnel: BTreeSet<PeerId>,
    /// By VXLAN; `None` where the kernel does not tell.
    pub vxlan: Option<BTreeSet<IpAddr>>,
}

impl Core {
    /// Says whom to ask now whether they are still reached, by the tunnel and by VXLAN; to be called every
    /// [`INTERVAL`].
    pub(super) fn handle_use(&mut self, used: &Used, now: Instant) -> BTreeSet<PeerId> {
        let recent = |at: Instant| now.saturating_duration_since(at) < WATCHED_FOR;
        let by_vxlan = |peer: &Peer| match &used.vxlan {
            Some(addresses) => peer.address.is_some_and(|at| addresses.contains(&at)),
            None => true,
        };
        let routed = self.peers.iter().filter(|(_, peer)| peer.route.is_some());
        let (mut asked, mut lost) = (BTreeSet::new(), 0);
        for (id, peer) in routed {
            let changed = recent(peer.changed_at);
            lost += usize::from(changed && self.is_silent(*id, peer));
            if changed || used.tunnel.contains(id) || by_vxlan(peer) {
                asked.insert(*id);
            }
        }
        let count = match lost {
            0 | 1 => AT_A_TIME,
            _ => AT_A_TIME_IN_DOUBT,
        };
        let is_other = |id: &PeerId, peer: &Peer| peer.route.is_some() && !asked.contains(id);
        let others = in_turn(&self.peers, &mut self.asked_last, count, is_other);
        asked.extend(others);
        asked
    }
}

/// The next `count` keys of the entries that take part, or all where there are fewer; `last` is the last one of the time
/// before.
pub fn in_turn<K: Ord + Copy, V>(
    all: &BTreeMap<K, V>,
    last: &mut Option<K>,
    count: usize,
    takes_part: impl Fn(&K, &V) -> bool,
) -> Vec<K> {
    let after = last.map_or(Bound::Unbounded, Bound::Excluded);
    let round = all
        .range((after, Bound::Unbounded))
        .chain(all)
        .take(all.len());
    let turn = round.filter(|(key, value)| takes_part(key, value));
    let turn: Vec<_> = turn.take(count).map(|(key, _)| *key).collect();
    *last = turn.last().copied().or(*last);
    turn
}
