//! Applies the mesh's [choice of addresses](weave_mesh::addresses) to the transports.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weave_mesh::addresses::{Choices, Path};

use super::connect::TcpState;
use super::{Action, PathSelector, Peer};
use crate::vxlan_senders;

impl PathSelector {
    /// Sets what follows from the operator's choice of addresses.
    pub(crate) fn handle_choices(&mut self, choices: Choices) {
        self.choices = choices;
        self.changed = true;
    }

    /// Gives each peer its chosen path.
    pub(super) fn update_chosen_paths(&mut self, now: Instant) {
        for (id, peer) in &mut self.peers {
            let chosen = self.choices.paths.get(id);
            if peer.chosen.as_ref() == chosen {
                continue;
            }

            let (before, was_down) = (peer.working_address(), peer.is_off_network());
            peer.chosen = chosen.cloned();
            peer.changed_at = now;
            if peer.is_off_network() != was_down {
                peer.trust_changed_at = Some(now);
            }

            // The tunnel's TCP connection follows the session into a detour, and back.
            if peer.working_address() != before && peer.tcp != TcpState::None {
                peer.tcp = TcpState::None;
                self.actions.push_back(Action::Disconnect(*id));
            }
        }
    }

    /// Updates the rules that keep VXLAN packets on the chosen networks.
    pub(super) fn update_confinement(&mut self) {
        let mut confinement = vxlan_senders::confinement(&self.choices);

        // The choice of a host that is gone does not bind the one that has its address now.
        let mut free = BTreeSet::new();
        let mut bound = BTreeSet::new();
        for peer in self.peers.values() {
            match &peer.chosen {
                _ if peer.reached_since.is_none() => {}
                Some(path) if path.is_confined() => bound.extend([path.remote]),
                _ => free.extend(peer.address),
            }
        }
        for address in free.difference(&bound) {
            confinement.confined.remove(address);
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
        let path = self.chosen.as_ref()?;
        path.is_chosen.then_some(path.remote)
    }

    /// Returns whether no route leads to the peer on the network that was chosen for it.
    pub(super) fn is_off_network(&self) -> bool {
        self.chosen.as_ref().is_some_and(Path::is_down)
    }
}
