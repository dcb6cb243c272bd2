//! Warns about paths that flap or that have left the preferred network.

use std::time::{Duration, Instant};

use weave_common::nicknames::Nicknames;
use weave_common::warnings::{Code, Warning};
use weave_tunnel::PathState;

use super::{PathSelector, Peer};
use crate::choice::{PlaintextPermission, Reason};

/// How long the tunnel may take to find a new peer at its preferred address.
const GRACE: Duration = Duration::from_secs(5);

const OFF_NETWORK_REMEDY: &str = "check that network and its routes on both hosts, and traffic \
                                  returns by itself";

impl PathSelector {
    /// Returns the warnings, each about one host.
    pub(crate) fn warnings(&self, now: Instant) -> Vec<Warning> {
        let mut warnings = Vec::new();

        let has_stopped = |peer: &Peer| self.has_left(peer, now) && peer.path == PathState::Down;
        for (host, place) in self.list(has_stopped) {
            let message = format!(
                "the preferred network does not reach {host} at {place}, so traffic has stopped"
            );
            let warning = Warning::new(Code::PATH_DOWN, message, OFF_NETWORK_REMEDY);
            warnings.push(warning.about(host).outage());
        }

        let takes_detour = |peer: &Peer| self.has_left(peer, now) && peer.path != PathState::Down;
        for (host, place) in self.list(takes_detour) {
            let message = format!(
                "the preferred network does not reach {host} at {place}, so traffic is encrypted and \
                 takes another path"
            );
            let warning = Warning::new(Code::PATH_OFF_NETWORK, message, OFF_NETWORK_REMEDY);
            warnings.push(warning.about(host));
        }

        for (host, place) in self.list(|peer| peer.failures.is_flapping(now)) {
            let message = format!(
                "the path to {host} at {place} is flapping: it keeps failing and recovering"
            );
            let remedy = "look for an unstable link or VPN, or an overloaded host; `weave logs` \
                          has the times";
            let warning = Warning::new(Code::PATH_LOSSY, message, remedy);
            warnings.push(warning.about(host).symptom());
        }
        warnings
    }

    /// Returns whether a peer's traffic can no longer use the preferred network.
    fn has_left(&self, peer: &Peer, now: Instant) -> bool {
        let is_settled = peer.shared_since.is_some_and(|since| now >= since + GRACE);
        if !is_settled {
            return false;
        }
        let Some(path) = peer.proven_path() else {
            return false;
        };

        // Another route to the same address makes no difference to traffic that is encrypted anyway.
        let has_lost_vxlan = self.plaintext(peer) == PlaintextPermission::OffNetwork;
        let reason = peer.reported.map(|choice| choice.reason);
        match peer.path {
            PathState::Direct(_) => has_lost_vxlan || matches!(reason, Some(Reason::Detour(_))),
            PathState::Relayed(_) | PathState::OverTcp => path.is_down() || path.detour.is_some(),
            PathState::Down => path.is_down(),
        }
    }

    /// Returns the name and the address of each matching peer that shares a segment with this host.
    fn list(&self, matches: impl Fn(&Peer) -> bool) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for (id, peer) in &self.peers {
            if let Some(address) = peer.preferred_address().or(peer.address)
                && peer.shared_since.is_some()
                && matches(peer)
            {
                found.push((*id, address.to_string()));
            }
        }
        if found.is_empty() {
            return Vec::new();
        }

        let peers = self.peers.iter();
        let names = Nicknames::new(peers.map(|(id, peer)| (*id, peer.nickname.as_str())));
        let found = found.into_iter();
        found.map(|(id, place)| (names.unique(id), place)).collect()
    }
}
