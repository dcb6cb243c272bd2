//! Applies the mesh's [choice of addresses](weave_mesh::addresses) to the transports.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_firewall::vxlan_egress::{Confinement, Exits};
use weave_mesh::addresses::{Choices, Path};
use weave_tunnel::PathState;

use super::connect::TcpState;
use super::{Action, PathSelector, Peer, bring_forward};

/// How long the kernel drops VXLAN to a peer whose route has moved to another interface. Its frames
/// take the tunnel by then, and stay there until a probe is answered by that interface.
const NEW_EXIT_DELAY: Duration = Duration::from_secs(3);

impl PathSelector {
    /// Sets what follows from the settings and the current routes.
    pub(crate) fn handle_choices(&mut self, choices: Choices) {
        self.choices = choices;
        self.changed = true;
    }

    /// Gives each peer its preferred path.
    pub(super) fn update_preferred_paths(&mut self, now: Instant) {
        let mut moved = Vec::new();
        for (id, peer) in &mut self.peers {
            peer.note_success();
            let (before, had_exit) = (peer.working_address(), peer.has_exit());
            peer.closed_until.take_if(|until| *until <= now);

            let preferred = self.choices.paths.get(id);
            if peer.preferred.as_ref() != preferred {
                peer.preferred = preferred.cloned();
                peer.changed_at = now;

                let former = self.confinement.as_ref().map(|rules| &rules.exits);
                let former = former.unwrap_or(&self.config.former_exits);
                if preferred.is_some_and(|path| has_moved(path, former)) {
                    peer.closed_until = Some(now + NEW_EXIT_DELAY);
                    moved.push((*id, peer.chooser.leave_network()));
                }
            }

            bring_forward(&mut self.decide_at, peer.closed_until);
            if peer.has_exit() != had_exit {
                peer.trust_changed_at = Some(now);
            }

            // The tunnel's TCP connection follows the session into a detour, and back.
            if peer.working_address() != before && peer.tcp != TcpState::None {
                peer.tcp = TcpState::None;
                self.actions.push_back(Action::Disconnect(*id));
            }
        }
        self.report_choices(moved);
    }

    /// Updates the rules that keep VXLAN packets on their interfaces.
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
        for (id, path) in &self.choices.paths {
            let peer = self.peers.get(id);
            if path.exits.is_empty() || peer.is_some_and(|peer| peer.closed_until.is_some()) {
                continue;
            }

            let exits = path.exits.iter().map(|name| (path.remote, name.clone()));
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
        let detour = self.preferred.as_ref().and_then(|path| path.detour);
        detour.or(self.address)
    }

    /// Returns the address to which traffic must return, if there is one.
    pub(super) fn preferred_address(&self) -> Option<IpAddr> {
        Some(self.preferred.as_ref()?.remote)
    }

    /// Returns whether an interface may carry plaintext to the peer now.
    pub(super) fn has_exit(&self) -> bool {
        let path = self.preferred.as_ref();
        self.closed_until.is_none() && path.is_some_and(|path| !path.exits.is_empty())
    }

    /// Returns the peer's preferred path, if that is known to have worked.
    pub(super) fn proven_path(&self) -> Option<&Path> {
        let has_worked = |path: &&Path| path.is_listed || self.answered_at == Some(path.remote);
        self.preferred.as_ref().filter(has_worked)
    }

    /// Remembers that the preferred path works, if it does.
    fn note_success(&mut self) {
        if let PathState::Direct(to) = self.path
            && self.preferred_address() == Some(to.ip())
        {
            self.answered_at = Some(to.ip());
        }
    }
}

/// Returns whether `path` has exits, but none of those that its address had before.
fn has_moved(path: &Path, former: &Exits) -> bool {
    let from_address = former.range((path.remote, String::new())..);
    let mut former = from_address
        .take_while(|(to, _)| *to == path.remote)
        .peekable();
    former.peek().is_some()
        && !path.exits.is_empty()
        && former.all(|(_, name)| !path.exits.contains(name))
}
