//! Feeds the [rule for choosing addresses](crate::addresses), and moves sessions to its choices.

use std::collections::BTreeSet;
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use ipnet::IpNet;
use tracing::debug;
use weave_common::types::PeerId;

use super::{CloseCause, MeshState};
use crate::addresses::{self, Choices, Host, Path, RouteLookup};
use crate::gossip::message::{Goodbye, Message};
use crate::session::ConnId;
use crate::session::table::Link;

impl MeshState {
    /// Returns what follows from the settings and the current routes.
    pub fn choices(&self) -> &Choices {
        &self.choices
    }

    /// Sets this host's addresses. Call this every few seconds, even if they have not changed,
    /// because the routes may have.
    pub fn handle_host(&mut self, host: Host) {
        // A host with a single uplink has no alternative routes to look for.
        self.is_choice_outdated |= host != self.chooser.host
            || host.has_several_uplinks()
            || self.choices.paths.values().any(Path::is_down);
        self.chooser.host = host;
    }

    /// Sets the address that the operator gave this host, if any.
    pub fn handle_data_path(&mut self, address: Option<IpAddr>) {
        self.chooser.explicit = address;
        self.is_choice_outdated = true;
    }

    /// Sets the subnets in which this host allows plaintext.
    pub fn handle_trusted(&mut self, subnets: Vec<IpNet>) {
        self.chooser.trusted = subnets;
        self.is_choice_outdated = true;
    }

    /// Brings the [choices](Self::choices) up to date, and returns whether they or the addresses to
    /// advertise may have changed. Call this before [`poll_action`](Self::poll_action).
    pub fn choose_addresses(&mut self, lookup: RouteLookup<'_>, now: Instant) -> bool {
        let mut peers = self.peers.dirty().clone();
        let mut has_changed = !self.newly_connected.is_empty();
        peers.append(&mut self.newly_connected);

        if mem::take(&mut self.is_choice_outdated) {
            self.chooser.update(self.dialer.targets(), lookup);
            self.choices.source = self.chooser.explicit.filter(|ip| self.has_address(*ip));
            self.publish_info(now);
            peers.extend(self.peers.ids());
            has_changed = true;
        }

        for peer in peers {
            has_changed |= self.update_path(peer, lookup);
        }
        has_changed
    }

    /// Advertises the addresses of a host that listens on `port` of all of them.
    pub fn advertise_all(&mut self, port: u16, now: Instant) {
        let sessions = self.sessions.iter().map(|(_, link)| link.session());
        let in_use: BTreeSet<_> = sessions.map(|session| session.local.ip()).collect();

        let ips = self.chooser.advertised(in_use);
        let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, port));
        self.handle_addresses(addresses.collect(), now);
    }

    /// Returns whether the latest [`Host`] has this address.
    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.chooser.host.has(address)
    }

    /// Returns the underlay address of a peer.
    pub(super) fn address_of(&self, peer: PeerId) -> Option<IpAddr> {
        match self.choices().paths.get(&peer) {
            Some(path) => Some(path.remote),
            None => self.discovered_address(peer),
        }
    }

    /// Dials the preferred addresses that have no session.
    pub(super) fn retry_preferred_addresses(&mut self, now: Instant) {
        let has_several_uplinks = self.chooser.host.has_several_uplinks();
        let mut wanted = Vec::new();
        for (&peer, path) in &self.choices.paths {
            match self.sessions.link_to(peer) {
                // If both hosts moved the session, two that disagree would do so forever.
                Some(link) if path.detour.is_some() && self.config.id < peer => {
                    let address = SocketAddr::new(path.remote, link.session().listen_port);
                    wanted.push((peer, address));
                }
                None if has_several_uplinks => self.dialer.skip_backoff(peer, path.remote, now),
                _ => {}
            }
        }

        // Two sites can use the same private addresses.
        for (peer, address) in wanted {
            let is_taken = self.dialer.found_at(address).is_some_and(|other| {
                other != peer && self.sessions.link_to(other).map(Link::address) == Some(address)
            });
            if !is_taken && self.dialer.may_try(address) {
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
            let reason = "the preferred address is reachable again";
            self.disconnect(other, reason, CloseCause::Deliberate, now);
        }
    }

    /// Chooses the path to a peer. Returns whether it has changed.
    fn update_path(&mut self, peer: PeerId, lookup: RouteLookup<'_>) -> bool {
        let link = self.sessions.link_to(peer);
        let session = link.map(|link| link.session().remote.ip());
        let mut known = self.dialer.addresses(peer);

        // A peer stops advertising its listed address while that network is down.
        if let Some(previous) = self.choices.paths.get(&peer).filter(|path| path.is_listed) {
            let listed = self.chooser.listed_with(previous.remote);
            known.extend(listed.filter(|at| self.dialer.found_at(*at).is_none_or(|id| id == peer)));
        }

        let info = self.peers.info(peer);
        let path = info.and_then(|info| self.chooser.choose_path(info, &known, session, lookup));

        let paths = &mut self.choices.paths;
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
