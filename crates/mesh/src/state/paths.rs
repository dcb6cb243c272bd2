//! Feeds the [rule for choosing addresses](crate::addresses), and moves sessions to its choices.

use std::collections::BTreeSet;
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use tracing::debug;
use weave_common::types::PeerId;

use super::{CloseCause, MeshState};
use crate::addresses::{self, Choices, Host, RouteLookup, Underlay};
use crate::gossip::message::{Goodbye, Message};
use crate::session::ConnId;
use crate::session::table::Link;

impl MeshState {
    /// Returns what follows from the operator's choice of addresses.
    pub fn choices(&self) -> &Choices {
        &self.chooser.choices
    }

    /// Adopts the choices of the previous instance.
    pub fn restore_choices(&mut self, mut choices: Choices) {
        choices.paths.retain(|peer, _| self.was_known(*peer));
        self.chooser.choices = choices;
    }

    /// Sets this host's networks. Call this every few seconds, even if they have not changed,
    /// because the routes may have.
    pub fn handle_host(&mut self, host: Host) {
        // A host with a single network has no alternative routes to look for.
        let mut paths = self.choices().paths.values();
        let is_in_doubt = host != self.chooser.host
            || host.has_separate_network()
            || paths.any(|path| path.route_source.is_none());

        self.are_paths_outdated |= is_in_doubt;
        self.is_choice_outdated = true;
        self.chooser.host = host;
    }

    /// Sets the address that the operator gave this host, if any.
    pub fn handle_data_path(&mut self, address: Option<IpAddr>) {
        self.config.data_path = address;
        self.is_choice_outdated = true;
    }

    /// Brings the [choices](Self::choices) up to date, and returns whether they may have changed.
    /// Call this before [`poll_action`](Self::poll_action).
    pub fn choose_addresses(&mut self, lookup: RouteLookup<'_>, now: Instant) -> bool {
        let mut peers = self.peers.dirty().clone();
        let mut has_changed = mem::take(&mut self.is_choice_outdated);
        if !has_changed && peers.is_empty() {
            return false;
        }

        let sessions = self.sessions.iter().map(|(_, link)| link.session());
        let underlay = Underlay {
            lookup,
            sessions: sessions.map(|s| (s.local.ip(), s.remote.ip())).collect(),
        };
        if has_changed {
            let (explicit, targets) = (self.config.data_path, self.dialer.targets());
            self.are_paths_outdated |= self.chooser.choose_own(explicit, targets, &underlay, now);
            self.publish_info(now);
        }

        if mem::take(&mut self.are_paths_outdated) {
            peers.extend(self.peers.ids());
        }
        let inherited = self.chooser.inherited().next();
        for peer in peers {
            has_changed |= self.update_path(peer, &underlay);
        }

        // A network that is inherited from one peer applies to the others too.
        if self.chooser.inherited().next() != inherited {
            for peer in Vec::from_iter(self.peers.ids()) {
                self.update_path(peer, &underlay);
            }
        }
        has_changed
    }

    /// Advertises the addresses of a host that listens on `port` of all of them.
    pub fn advertise_all(&mut self, port: u16, now: Instant) {
        let sessions = self.sessions.iter().map(|(_, link)| link.session());
        let in_use: BTreeSet<_> = sessions.map(|session| session.local.ip()).collect();

        let ips = self.chooser.advertised(self.config.data_path, in_use);
        let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, port));
        self.handle_addresses(addresses.collect(), now);
    }

    /// Returns whether the latest [`Host`] has this address.
    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.chooser.host.network_with(address).is_some()
    }

    /// Returns the underlay address of a peer.
    pub(super) fn address_of(&self, peer: PeerId) -> Option<IpAddr> {
        match self.choices().paths.get(&peer) {
            Some(path) => Some(path.remote),
            None => self.discovered_address(peer),
        }
    }

    /// Dials the chosen addresses that have no session.
    pub(super) fn retry_chosen_addresses(&mut self, now: Instant) {
        let mut wanted = Vec::new();
        for (&peer, path) in &self.chooser.choices.paths {
            if !path.is_chosen {
                continue;
            }

            match self.sessions.link_to(peer) {
                // If both hosts moved the session, two that disagree would do so forever.
                Some(link) if path.detour.is_some() && self.config.id < peer => {
                    wanted.push(SocketAddr::new(path.remote, link.session().listen_port));
                }
                None if path.is_separate() => self.dialer.skip_backoff(peer, path.remote, now),
                _ => {}
            }
        }

        for address in wanted {
            if self.dialer.may_try(address) {
                self.begin_dial(address, now);
            }
        }
    }

    /// Returns whether a new session is to replace one that takes a detour.
    pub(super) fn ends_detour(&self, link: &Link) -> bool {
        let Some(path) = self.choices().paths.get(&link.peer()) else {
            return false;
        };
        let is_ours = link.is_outbound() && self.config.id < link.peer();
        is_ours && path.detour.is_some() && link.address().ip() == path.remote
    }

    /// Closes the sessions that `conn` is to replace, if any. The peer has replied on `conn`, so it
    /// switches over without losing the link.
    pub(super) fn complete_replacement(&mut self, conn: ConnId, now: Instant) {
        for other in self.sessions.take_replaced(conn) {
            self.actions
                .send(other, Message::Goodbye(Goodbye::DuplicateSession));
            let reason = "the chosen address is reachable again";
            self.disconnect(other, reason, CloseCause::Deliberate, now);
        }
    }

    /// Chooses the path to a peer. Returns whether it has changed.
    fn update_path(&mut self, peer: PeerId, underlay: &Underlay<'_>) -> bool {
        let (info, discovered) = (self.peers.info(peer), self.discovered_address(peer));
        let mut path = self.chooser.choose_path(peer, info, discovered, underlay);
        if let Some(path) = &mut path {
            let has_session = self.sessions.is_neighbour(peer);
            path.detour = discovered.filter(|address| has_session && *address != path.remote);
        }

        let paths = &mut self.chooser.choices.paths;
        if paths.get(&peer) == path.as_ref() {
            return false;
        }

        debug!(%peer, ?path, "chose the path to a peer");
        match path {
            Some(path) => paths.insert(peer, path),
            None => paths.remove(&peer),
        };
        self.peers.mark_dirty(peer);
        true
    }

    fn discovered_address(&self, peer: PeerId) -> Option<IpAddr> {
        if let Some(link) = self.sessions.link_to(peer) {
            return Some(link.session().remote.ip());
        }

        addresses::guess(
            &self.peers.info(peer)?.addresses,
            self.peers.reachable().get(&peer).copied().flatten(),
            &self.config.addresses,
            &self.dialer.addresses(peer),
        )
    }
}
