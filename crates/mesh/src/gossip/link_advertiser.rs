//! Batches the publication of this peer's link records.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weave_common::types::PeerId;

use crate::session::table::Sessions;

/// Base batching delay for advertising new links.
const LINK_DELAY: Duration = Duration::from_millis(50);

/// Additional batching delay per reachable peer, and the cap on the total. While a large mesh
/// forms, every peer opens several sessions at once.
const LINK_DELAY_PER_PEER: Duration = Duration::from_millis(2);
const MAX_LINK_DELAY: Duration = Duration::from_millis(300);

/// Once this many links are advertised, the host is well connected and further link updates are
/// batched for longer. Every update costs each peer a signature check, so the delay grows with the
/// number of reachable peers.
const WELL_CONNECTED_LINKS: usize = 4;
const EXTRA_LINK_DELAY: Duration = Duration::from_secs(1);
const EXTRA_LINK_DELAY_PER_PEER: Duration = Duration::from_millis(20);
const MAX_EXTRA_LINK_DELAY: Duration = Duration::from_secs(3);

/// Decides when to advertise links that came up or went down.
///
/// The `reachable` argument of the methods is the number of reachable peers.
#[derive(Debug, Default)]
pub(crate) struct LinkAdvertiser {
    /// The peers whose link has changed and has not been advertised yet.
    pending: BTreeSet<PeerId>,
    due: Option<Instant>,
}

impl LinkAdvertiser {
    /// Schedules the advertisement of the link to a new neighbour.
    pub(crate) fn handle_link_up(
        &mut self,
        peer: PeerId,
        sessions: &Sessions,
        reachable: usize,
        now: Instant,
    ) {
        self.pending.insert(peer);

        let neighbours = sessions.active().keys();
        let advertised = neighbours.filter(|peer| !self.pending.contains(peer));
        let delay = if advertised.count() >= WELL_CONNECTED_LINKS {
            extra_delay(reachable)
        } else {
            MAX_LINK_DELAY.min(LINK_DELAY + LINK_DELAY_PER_PEER * reachable as u32)
        };
        self.due.get_or_insert(now + delay);
    }

    /// Schedules the withdrawal of a link whose loss does not affect reachability.
    pub(crate) fn handle_link_shed(&mut self, peer: PeerId, reachable: usize, now: Instant) {
        self.pending.insert(peer);
        self.due.get_or_insert(now + extra_delay(reachable));
    }

    /// Makes the withdrawal of a link due immediately, along with all other pending changes.
    pub(crate) fn handle_link_down(&mut self, peer: PeerId, now: Instant) {
        self.pending.insert(peer);
        self.due = Some(now);
    }

    /// Returns the peers whose link records must be published now.
    pub(crate) fn take_due(&mut self, now: Instant) -> BTreeSet<PeerId> {
        match self.due.take_if(|due| *due <= now) {
            Some(_) => std::mem::take(&mut self.pending),
            None => BTreeSet::new(),
        }
    }

    /// Returns the deadline for [`take_due`](Self::take_due).
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }
}

/// Returns the batching delay for a link change that does not affect this host's reachability.
fn extra_delay(reachable: usize) -> Duration {
    MAX_EXTRA_LINK_DELAY.min(EXTRA_LINK_DELAY + EXTRA_LINK_DELAY_PER_PEER * reachable as u32)
}
