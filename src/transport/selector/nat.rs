//! NAT traversal by UDP hole punching.
//!
//! Each host learns its NAT mapping from the source address that its peers observe, and advertises
//! it in the mesh. Until a peer responds, the tunnel alternates between the peer's local and
//! mapped addresses.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{Action, PathSelector, Peer};
use crate::tunnel::PathState;

/// How long to try a peer's own address and its NAT mapping, respectively. The second period is
/// longer because hole punching requires both peers to try the mapping at the same time.
const NAT_ATTEMPT_PERIODS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(12)];

impl PathSelector {
    /// Determines this host's NAT mapping and advertises it if it changed.
    ///
    /// Peers on the same side of the NAT observe this host's own address, and are ignored.
    pub(super) fn update_mapping(&mut self) {
        let own = |at: &SocketAddr| {
            at.port() == self.config.port && self.own_addresses.contains(&at.ip())
        };
        let mut seen = self.peers.values().filter_map(|peer| peer.observed_address);
        let mapping = seen.find(|at| !own(at));
        if mapping != self.mapping && !self.own_addresses.is_empty() {
            self.mapping = mapping;
            self.actions.push_back(Action::PublishMapping(mapping));
        }
    }
}

impl Peer {
    /// Returns the address that the tunnel should currently use for the peer.
    ///
    /// A working address is kept. Otherwise the result alternates according to
    /// [`NAT_ATTEMPT_PERIODS`].
    pub(super) fn tunnel_address(&self, port: u16, now: Instant) -> Option<SocketAddr> {
        let own = self.address.map(|address| SocketAddr::new(address, port));
        let current = self.route.and_then(|route| route.address);
        if matches!(self.path, PathState::Direct(_))
            && current.is_some_and(|to| self.may_be_at(to, own))
        {
            return current;
        }
        let Some(mapping) = self.mapping else {
            return own;
        };
        let [at_own, at_mapping] = NAT_ATTEMPT_PERIODS.map(|period| period.as_millis());
        let silent = now.saturating_duration_since(self.silent_since).as_millis();
        match own {
            Some(own) if silent % (at_own + at_mapping) < at_own => Some(own),
            _ => Some(mapping),
        }
    }

    fn may_be_at(&self, to: SocketAddr, own: Option<SocketAddr>) -> bool {
        Some(to) == own || Some(to) == self.mapping
    }
}
