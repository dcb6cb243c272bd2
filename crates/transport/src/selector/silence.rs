//! Finds the silent peers: those to which no transport works.
//!
//! The mesh normally gives an unreachable peer time to restart its daemon. A silent peer's
//! containers are cut off as well, so its names and ports fail over without that delay.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::{Action, PathSelector, bring_forward};

/// How long all transports must be down before a peer counts as silent. It takes a while to find a
/// path to a new or restarted peer.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

impl PathSelector {
    /// Reports the set of silent peers if it has changed.
    pub(super) fn update_silent(&mut self, now: Instant) {
        let mut silent = BTreeSet::new();
        for (&id, peer) in &mut self.peers {
            // The choice for a peer without a common segment is not kept up to date.
            if peer.shared_since.is_none() || !peer.is_down() {
                peer.down_since = None;
                continue;
            }

            let deadline = *peer.down_since.get_or_insert(now) + SILENCE_TIMEOUT;
            if now >= deadline {
                silent.insert(id);
            } else {
                bring_forward(&mut self.decide_at, Some(deadline));
            }
        }

        if silent != self.silent {
            self.silent.clone_from(&silent);
            self.actions.push_back(Action::ReportSilent(silent));
        }
    }
}
