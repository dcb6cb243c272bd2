//! Applies the mesh's [choice of addresses](weave_mesh::addresses) to the transports.

use std::net::IpAddr;
use std::time::Instant;

use weave_firewall::vxlan_egress::Confinement;
use weave_mesh::addresses::{Choices, Path};
use weave_tunnel::PathState;

use super::connect::TcpState;
use super::{Action, PathSelector, Peer};
use crate::choice::{Choice, PlaintextPermission};

impl PathSelector {
    /// Sets what follows from the operator's choice of addresses.
    pub(crate) fn handle_choices(&mut self, choices: Choices) {
        self.choices = choices;
        self.changed = true;
    }

    /// Gives each peer its chosen path.
    pub(super) fn update_chosen_paths(&mut self, now: Instant) {
        for (id, peer) in &mut self.peers {
            peer.note_success();
            let chosen = self.choices.paths.get(id);
            if peer.chosen.as_ref() == chosen {
                continue;
            }

            let (before, was_on_network) = (peer.working_address(), peer.is_on_network());
            peer.chosen = chosen.cloned();
            peer.changed_at = now;
            if peer.is_on_network() != was_on_network {
                peer.trust_changed_at = Some(now);
            }

            // The tunnel's TCP connection follows the session into a detour, and back.
            if peer.working_address() != before && peer.tcp != TcpState::None {
                peer.tcp = TcpState::None;
                self.actions.push_back(Action::Disconnect(*id));
            }
        }
    }

    /// Overrides the initial transport of the peers that no probe has decided on. That is VXLAN
    /// without a password, which the kernel would drop outside the chosen networks.
    pub(super) fn update_unprobed(&mut self) {
        let mut changes = Vec::new();
        for (id, peer) in &self.peers {
            let is_probed = peer.shared_since.is_some() && peer.chooser.has_choice();
            if !is_probed && peer.reached_since.is_some() {
                // An address at which the peer has never answered may belong to another site.
                let mut plaintext = self.plaintext(peer);
                let has_detour = peer.chosen.as_ref().is_some_and(|to| to.detour.is_some());
                if plaintext.allows() && has_detour && peer.proven_path().is_none() {
                    plaintext = PlaintextPermission::NoSharedNetwork;
                }
                let choice = Choice::unprobed(plaintext, peer.reported);
                changes.extend(choice.map(|choice| (*id, choice)));
            }
        }
        self.report_choices(changes);
    }

    /// Updates the rules that keep VXLAN packets on the chosen networks.
    pub(super) fn update_confinement(&mut self) {
        // Until then, the previous daemon's rules keep the containers connected.
        if !self.has_cached_peers {
            return;
        }

        let source = self.choices.source;
        let mut confinement = Confinement {
            source,
            ..Confinement::default()
        };
        for path in self.choices.paths.values().filter(|path| !path.is_down()) {
            let exits = path
                .interfaces
                .iter()
                .map(|name| (path.remote, name.clone()));
            confinement.exits.extend(exits);
            if source.is_some() && source != path.route_source {
                confinement.translated.insert(path.remote);
            }
        }

        if self.confinement.as_ref() != Some(&confinement) {
            self.confinement = Some(confinement.clone());
            self.actions.push_back(Action::Confine(confinement));
        }
    }
}

impl Peer {
    /// Returns the address at which encrypted traffic is most likely to reach the peer now.
    pub(super) fn working_address(&self) -> Option<IpAddr> {
        let detour = self.chosen.as_ref().and_then(|path| path.detour);
        detour.or(self.address)
    }

    /// Returns the address to which traffic must return, if there is one.
    pub(super) fn chosen_address(&self) -> Option<IpAddr> {
        Some(self.chosen.as_ref()?.remote)
    }

    /// Returns whether a route leads to the peer on a chosen network.
    pub(super) fn is_on_network(&self) -> bool {
        self.chosen.as_ref().is_some_and(|path| !path.is_down())
    }

    /// Returns the peer's chosen path, if that is known to have worked.
    pub(super) fn proven_path(&self) -> Option<&Path> {
        let has_worked = |path: &&Path| path.has_worked || self.answered_at == Some(path.remote);
        self.chosen.as_ref().filter(has_worked)
    }

    /// Remembers that the chosen path works, if it does.
    fn note_success(&mut self) {
        if let PathState::Direct(to) = self.path
            && self.chosen_address() == Some(to.ip())
            && self.is_on_network()
        {
            self.answered_at = Some(to.ip());
        }
    }
}
