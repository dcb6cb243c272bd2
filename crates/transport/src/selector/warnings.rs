//! Warns about paths that flap, that have left the chosen network, or that others can read.

use std::time::{Duration, Instant};

use weave_common::nicknames::{Nicknames, short_list};
use weave_common::warnings::{Code, Warning};
use weave_mesh::addresses::{self, NetworkKind, Path};
use weave_network::Transport;
use weave_tunnel::PathState;

use super::{PathSelector, Peer};
use crate::choice::Reason;

/// How long a new peer may take to announce its address on the chosen network.
const GRACE: Duration = Duration::from_secs(5);

const OFF_NETWORK_REMEDY: &str = "check the VPN or the private network on both hosts, and that \
                                  both were given addresses on it; traffic returns by itself";

impl PathSelector {
    /// Returns each subject with its current warning, if any.
    pub(crate) fn warnings(&self, now: Instant) -> [(&'static str, Option<Warning>); 4] {
        let has_stopped = |peer: &Peer| peer.has_left(now) && peer.path == PathState::Down;
        let stopped = self.list(has_stopped).map(|hosts| {
            let message =
                format!("the chosen network does not reach {hosts}, so traffic has stopped");
            Warning::new(Code::PATH_DOWN, message, OFF_NETWORK_REMEDY).outage()
        });

        let takes_detour = |peer: &Peer| peer.has_left(now) && peer.path != PathState::Down;
        let detour = self.list(takes_detour).map(|hosts| {
            let message = format!(
                "the chosen network does not reach {hosts}, so traffic is encrypted and takes \
                 another path"
            );
            Warning::new(Code::PATH_OFF_NETWORK, message, OFF_NETWORK_REMEDY)
        });

        let flaps = |peer: &Peer| peer.failures.is_flapping(now);
        let flapping = self.list(flaps).map(|hosts| {
            let message =
                format!("the path to {hosts} is flapping: it keeps failing and recovering");
            let remedy = "look for an unstable link or VPN, or an overloaded host; `weave logs` \
                          has the times";
            Warning::new(Code::PATH_LOSSY, message, remedy).symptom()
        });

        let public = self.list(Peer::gets_public_plaintext).map(|hosts| {
            let message =
                format!("container traffic is sent in plaintext to the public address of {hosts}");
            let remedy = "set the same WEAVE_PASSWORD on all hosts, or launch them with their \
                          addresses on a VPN or a private network";
            Warning::new(Code::PATH_PUBLIC, message, remedy)
        });

        [
            ("chosen network down", stopped),
            ("chosen network left", detour),
            ("flapping paths", flapping),
            // With a password, the operator has declared the subnet as trusted.
            (
                "public plaintext",
                public.filter(|_| !self.config.encryption.encrypt),
            ),
        ]
    }

    /// Lists the matching peers that share a segment with this host, if there are any.
    fn list(&self, matches: impl Fn(&Peer) -> bool) -> Option<String> {
        let mut found = Vec::new();
        for (id, peer) in &self.peers {
            let chosen = peer.chosen.as_ref().map(|path| path.remote);
            if let Some(address) = chosen.or(peer.address)
                && peer.shared_since.is_some()
                && matches(peer)
            {
                found.push((*id, address));
            }
        }
        if found.is_empty() {
            return None;
        }

        let peers = self.peers.iter();
        let names = Nicknames::new(peers.map(|(id, peer)| (*id, peer.nickname.as_str())));
        let found = found.into_iter();
        Some(short_list(found.map(|(id, address)| {
            format!("{} at {address}", names.unique(id))
        })))
    }
}

impl Peer {
    /// Returns whether the peer's traffic cannot use the private network that was chosen for it.
    fn has_left(&self, now: Instant) -> bool {
        let reason = self.reported.map(|choice| choice.reason);
        let has_detour = |path: &Path| path.is_separate() && path.detour.is_some();
        let takes_detour = match self.path {
            PathState::Direct(_) => matches!(reason, Some(Reason::Detour(_))),
            PathState::Relayed(_) | PathState::OverTcp => {
                self.chosen.as_ref().is_some_and(has_detour)
            }
            PathState::Down => false,
        };

        let is_settled = self.shared_since.is_some_and(|since| now >= since + GRACE);
        is_settled && (takes_detour || self.is_off_network())
    }

    fn gets_public_plaintext(&self) -> bool {
        let network = self.chosen.as_ref().and_then(Path::network);
        self.reported
            .is_some_and(|choice| choice.transport == Transport::Vxlan)
            && self.address.is_some_and(addresses::is_public)
            && network.is_none_or(|network| network.kind != NetworkKind::Vpn)
    }
}
