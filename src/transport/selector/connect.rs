//! TCP fallback for the tunnel, used when a peer is reachable neither over UDP nor through a relay.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::relay::RELAY_TIMEOUT;
use super::{Action, PathSelector};
use crate::tunnel::PathState;

/// How long UDP must be unresponsive before falling back to TCP, if there is no relay to try.
const TCP_FALLBACK_DELAY: Duration = Duration::from_millis(1500);

/// Additional delay per known peer while no peer responds over UDP yet. The first responses take
/// longer in a large mesh, which would otherwise cause many needless connections.
const TCP_FALLBACK_DELAY_PER_PEER: Duration = Duration::from_millis(10);

/// Additional delay for the peer with the larger ID, so that both do not connect at once.
const TCP_TIE_BREAK_DELAY: Duration = Duration::from_secs(2);

/// Delay before retrying a failed TCP connection.
const TCP_RETRY_DELAY: Duration = Duration::from_secs(10);

/// State of the outbound TCP connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TcpState {
    None,
    Open,
    FailedAt(Instant),
}

impl PathSelector {
    /// Opens TCP connections to peers that do not respond over UDP, and closes them once there is a
    /// direct UDP path.
    pub(super) fn update_connections(&mut self, now: Instant) {
        let mut wanted = BTreeMap::new();
        // Relays still use UDP and are faster than TCP. If UDP works with any peer, allow time to
        // try two relays first.
        let mut paths = self.peers.values().map(|peer| peer.path);
        let for_relays = if paths.any(|path| matches!(path, PathState::Direct(_))) {
            RELAY_TIMEOUT * 2
        } else {
            (TCP_FALLBACK_DELAY_PER_PEER * self.peers.len() as u32).min(RELAY_TIMEOUT * 2)
        };
        for (id, peer) in &self.peers {
            let Some(reached_since) = peer.reached_since else {
                continue;
            };
            let silent = now.saturating_duration_since(peer.silent_since);
            // Give UDP another chance when a peer has just become reachable again.
            let awaited = now.saturating_duration_since(reached_since).min(silent);
            let shares_segment = peer.shared_since.is_some();
            if !shares_segment || peer.path != PathState::Down || awaited < TCP_FALLBACK_DELAY {
                continue;
            }
            let relays = if self.relay_candidates(*id, peer).is_empty() {
                Duration::ZERO
            } else {
                for_relays
            };
            let tie_break = if self.id < *id {
                Duration::ZERO
            } else {
                TCP_TIE_BREAK_DELAY
            };
            if silent >= TCP_FALLBACK_DELAY + relays + tie_break
                && awaited >= TCP_FALLBACK_DELAY + tie_break
            {
                wanted.extend(peer.address.map(|address| (*id, address)));
            }
        }
        for (id, peer) in &mut self.peers {
            let needed = peer.shared_since.is_some() && !matches!(peer.path, PathState::Direct(_));
            let ready = match peer.tcp {
                TcpState::None => true,
                TcpState::Open => false,
                TcpState::FailedAt(at) => now.saturating_duration_since(at) >= TCP_RETRY_DELAY,
            };
            if !needed && peer.tcp != TcpState::None {
                peer.tcp = TcpState::None;
                self.actions.push_back(Action::Disconnect(*id));
            } else if ready && let Some(address) = wanted.get(id) {
                peer.tcp = TcpState::Open;
                let to = SocketAddr::new(*address, self.config.port);
                self.actions.push_back(Action::Connect(*id, to));
            }
        }
    }
}
