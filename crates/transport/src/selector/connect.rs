//! TCP fallback for the tunnel, used when a peer is reachable neither over UDP nor through a relay.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::PeerId;
use weave_tunnel::PathState;

use super::relay::RELAY_TIMEOUT;
use super::{Action, PathSelector, Peer};

/// How long UDP must be unresponsive before falling back to TCP, if there is no relay to try.
const TCP_FALLBACK_DELAY: Duration = Duration::from_millis(1500);

/// Additional delay per known peer while no peer responds over UDP yet. The first responses take
/// longer in a large mesh, which would otherwise cause many needless connections.
const TCP_FALLBACK_DELAY_PER_PEER: Duration = Duration::from_millis(10);

/// Additional delay for the peer that has accepted their session or, without one, has the larger ID,
/// so that both do not connect at once.
const TCP_TIE_BREAK_DELAY: Duration = Duration::from_secs(2);

/// Delay before retrying a failed TCP connection.
const TCP_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How the mesh's session with a neighbour was established.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Session {
    /// This host has connected to this address, which may be a forwarded port.
    DialledAt(SocketAddr),
    Accepted,
}

/// State of the outbound TCP connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TcpState {
    None,
    Open,
    FailedAt(Instant),
}

impl TcpState {
    fn may_connect(self, now: Instant) -> bool {
        match self {
            Self::None => true,
            Self::Open => false,
            Self::FailedAt(at) => now.saturating_duration_since(at) >= TCP_RETRY_DELAY,
        }
    }
}

impl PathSelector {
    /// Opens TCP connections to peers that do not respond over UDP, and closes them once there is a
    /// direct UDP path.
    pub(super) fn update_connections(&mut self, now: Instant) {
        let wanted = self.peers_needing_tcp(now);

        for (id, peer) in &mut self.peers {
            // A working relay does not close the connection, which is the fallback if it fails.
            let is_needless = peer.paths.is_none() || matches!(peer.path, PathState::Direct(_));
            if is_needless && peer.tcp != TcpState::None {
                debug!(peer = %id.short(), "the tunnel no longer needs its TCP connection");
                peer.tcp = TcpState::None;
                self.actions.push_back(Action::Disconnect(*id));
            } else if peer.tcp.may_connect(now)
                && let Some(&to) = wanted.get(id)
            {
                debug!(peer = %id.short(), %to, "no reply over UDP; trying the tunnel over TCP");
                peer.tcp = TcpState::Open;
                self.actions.push_back(Action::Connect(*id, to));
            }
        }
    }

    /// Returns the peers for which UDP has had its chance, and their addresses.
    fn peers_needing_tcp(&self, now: Instant) -> BTreeMap<PeerId, SocketAddr> {
        let time_for_relays = self.time_for_relays();

        let mut wanted = BTreeMap::new();
        for (id, peer) in &self.peers {
            if let Some(address) = self.tcp_address(peer)
                && self.needs_tcp(*id, peer, time_for_relays, now)
            {
                wanted.insert(*id, address);
            }
        }
        wanted
    }

    /// Returns the address of the session if there is one, because only that is known to work.
    fn tcp_address(&self, peer: &Peer) -> Option<SocketAddr> {
        match peer.session {
            Some(Session::DialledAt(address)) => Some(address),
            _ => Some(SocketAddr::new(peer.working_address()?, self.config.port)),
        }
    }

    fn needs_tcp(&self, id: PeerId, peer: &Peer, time_for_relays: Duration, now: Instant) -> bool {
        let Some(reached_since) = peer.reached_since else {
            return false;
        };
        if peer.paths.is_none() || peer.path != PathState::Down {
            return false;
        }

        let goes_first = match peer.session {
            Some(session) => session != Session::Accepted,
            None => self.id < id,
        };
        let delay = if goes_first {
            TCP_FALLBACK_DELAY
        } else {
            TCP_FALLBACK_DELAY + TCP_TIE_BREAK_DELAY
        };

        // Give UDP another chance when a peer has just become reachable again.
        let silent_for = now.saturating_duration_since(peer.silent_since);
        let reachable_for = now.saturating_duration_since(reached_since);
        if silent_for < delay || reachable_for < delay {
            return false;
        }

        // A peer that only serves as a relay gets no relay of its own.
        let is_relay = peer.shared_since.is_none() && peer.relayed_at.is_none();
        is_relay
            || silent_for >= delay + time_for_relays
            || self.relay_candidates(id, peer).is_empty()
    }

    /// Returns how long to put off TCP for the sake of relays, which use UDP and are faster.
    fn time_for_relays(&self) -> Duration {
        let two_relays = RELAY_TIMEOUT * 2;
        let udp_works = self
            .peers
            .values()
            .any(|peer| matches!(peer.path, PathState::Direct(_)));
        if udp_works {
            return two_relays;
        }

        // UDP is probably blocked altogether, unless the first replies are just slow.
        (TCP_FALLBACK_DELAY_PER_PEER * self.peers.len() as u32).min(two_relays)
    }
}
