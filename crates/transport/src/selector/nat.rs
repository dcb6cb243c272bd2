//! NAT traversal by UDP hole punching.
//!
//! Each host learns its NAT mapping from the source address that its peers observe, and advertises
//! it in the mesh. Until a peer responds, the tunnel alternates between the peer's local and
//! mapped addresses.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tracing::debug;
use weave_tunnel::PathState;

use super::{Action, PathSelector, Peer};

/// How long to try a peer's own address.
const OWN_ADDRESS_PERIOD: Duration = Duration::from_secs(3);

/// How long to try a peer's NAT mapping. It is longer, because hole punching requires both peers to
/// try the mapping at the same time.
const MAPPING_PERIOD: Duration = Duration::from_secs(12);

impl PathSelector {
    /// Determines this host's NAT mapping and advertises it if it changed.
    ///
    /// Peers on the same side of the NAT observe this host's own address, and are ignored.
    pub(super) fn update_mapping(&mut self) {
        // Until our own addresses are known, every observed address would look like a mapping.
        if self.own_addresses.is_empty() {
            return;
        }

        let is_own = |address: &SocketAddr| {
            address.port() == self.config.port && self.own_addresses.contains(&address.ip())
        };
        let mapping = self
            .peers
            .values()
            .filter_map(|peer| peer.observed_address)
            .find(|address| !is_own(address));

        if mapping != self.mapping {
            debug!(?mapping, "this host's NAT mapping has changed");
            self.mapping = mapping;
            self.actions.push_back(Action::PublishMapping(mapping));
        }
    }
}

impl Peer {
    /// Returns whether the tunnel reaches the peer at an address that the peer does not have.
    pub(super) fn is_behind_nat(&self) -> bool {
        let PathState::Direct(to) = self.path else {
            return false;
        };
        !self.advertised.contains(&to.ip()) && self.preferred_address() != Some(to.ip())
    }

    /// Returns the address that the tunnel should currently use for the peer.
    pub(super) fn tunnel_address(&self, port: u16, now: Instant) -> Option<SocketAddr> {
        let own = self
            .working_address()
            .map(|address| SocketAddr::new(address, port));

        if let PathState::Direct(current) = self.path
            && self.preferred_address().map(|ip| SocketAddr::new(ip, port)) == Some(current)
        {
            return Some(current);
        }

        // Keep an address that works, for as long as the peer advertises it.
        if matches!(self.path, PathState::Direct(_))
            && let Some(current) = self.paths.and_then(|paths| paths.address)
            && [own, self.mapping].contains(&Some(current))
        {
            return Some(current);
        }

        let (Some(own), Some(mapping)) = (own, self.mapping) else {
            return own.or(self.mapping);
        };

        // Alternate, starting with the own address, which works if we are behind the same NAT.
        let cycle = OWN_ADDRESS_PERIOD + MAPPING_PERIOD;
        let silent_for = now.saturating_duration_since(self.silent_since);
        if silent_for.as_millis() % cycle.as_millis() < OWN_ADDRESS_PERIOD.as_millis() {
            Some(own)
        } else {
            Some(mapping)
        }
    }
}
