//! Decides which peers the tunnel needs, and which address and relay it should try for each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::PeerId;
use weave_tunnel::{PathState, PeerPaths};

use super::relay::{Relay, direct_path_timeout};
use super::{Action, PathSelector, Peer, bring_forward};
use crate::choice::Chooser;

/// Interval at which the mesh topology is polled for relays while a peer has no direct path.
const TOPOLOGY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Added to the poll interval for every 100 peers. Each query returns all peers, and in a mesh of a
/// thousand there is often one without a direct path.
const TOPOLOGY_POLL_INTERVAL_PER_HUNDRED: Duration = Duration::from_secs(3);

impl PathSelector {
    /// Updates the set of peers for which the tunnel needs keys, and the paths to each.
    pub(super) fn update_paths(&mut self, now: Instant) {
        let relays = self.choose_relays(now);
        let relays_in_use: BTreeSet<_> = relays.values().map(|relay| relay.via).collect();
        let query_delay = TOPOLOGY_POLL_INTERVAL_PER_HUNDRED * self.hundreds();

        for (&id, peer) in &mut self.peers {
            let shares_segment = self.shared.contains_key(&id);
            if shares_segment {
                peer.shared_since.get_or_insert(now);
            } else {
                peer.shared_since = None;
            }

            // Keys and probes cost something, so the tunnel has only the peers that it may send to.
            let is_needed =
                shares_segment || peer.relayed_at.is_some() || relays_in_use.contains(&id);
            if !is_needed {
                if let Some(action) = peer.leave_tunnel(id, now) {
                    self.actions.push_back(action);
                }
                continue;
            }

            // A peer cannot have been silent before it was first probed.
            if peer.paths.is_none() {
                peer.silent_since = now;
            }

            // While there is no direct path, keep looking for alternatives in a fresh topology.
            if let Some(retry_at) = peer.next_path_attempt(id, now) {
                bring_forward(&mut self.decide_at, Some(retry_at));
                bring_forward(&mut self.query_at, Some(retry_at + query_delay));
            }

            peer.relay = relays.get(&id).copied();
            if let Some(action) = peer.refresh_paths(id, self.config.port, now) {
                self.actions.push_back(action);
            }
        }
    }

    /// Returns the relay for each peer that needs one.
    fn choose_relays(&self, now: Instant) -> BTreeMap<PeerId, Relay> {
        let mut relays = BTreeMap::new();
        for (&id, peer) in &self.peers {
            // A peer that only serves as a relay does not get a relay of its own.
            let is_destination = self.shared.contains_key(&id) || peer.relayed_at.is_some();
            if is_destination && let Some(relay) = self.choose_relay(id, peer, now) {
                relays.insert(id, relay);
            }
        }
        relays
    }
}

impl Peer {
    /// Forgets the tunnel's probe results. Returns the action that removes the peer from the
    /// tunnel, if it is there.
    fn leave_tunnel(&mut self, id: PeerId, now: Instant) -> Option<Action> {
        let paths = self.paths.take()?;
        debug!(peer = %id.short(), ?paths, "the tunnel no longer needs this peer");

        self.path = PathState::Down;
        self.silent_since = now;
        self.chooser = Chooser::default();
        Some(Action::RemovePeer(id))
    }

    /// Returns when to reconsider the paths to a reachable peer that has no direct one.
    fn next_path_attempt(&self, id: PeerId, now: Instant) -> Option<Instant> {
        if matches!(self.path, PathState::Direct(_)) || self.reached_since.is_none() {
            return None;
        }

        // Be on time for the first relay. After that, polling is enough.
        let first_relay_at = self.silent_since + direct_path_timeout(id, self);
        let poll_at = now + TOPOLOGY_POLL_INTERVAL;
        if now < first_relay_at {
            Some(first_relay_at.min(poll_at))
        } else {
            Some(poll_at)
        }
    }

    /// Determines the paths to try now. Returns the action that tells the tunnel, if they are new.
    fn refresh_paths(&mut self, id: PeerId, port: u16, now: Instant) -> Option<Action> {
        let paths = PeerPaths {
            address: self.tunnel_address(port, now),
            preferred: self.preferred_address().map(|ip| SocketAddr::new(ip, port)),
            relay: self.relay.map(|relay| relay.via),
        };
        if self.paths == Some(paths) {
            return None;
        }

        debug!(
            peer = %id.short(),
            address = ?paths.address,
            relay = paths.relay.map(|via| via.short()),
            "trying new tunnel paths"
        );
        self.paths = Some(paths);
        self.changed_at = now;
        Some(Action::SetPeer(id, paths))
    }
}
