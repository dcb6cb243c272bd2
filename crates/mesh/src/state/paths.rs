//! Feeds the [rule for choosing addresses](crate::addresses), and moves sessions to its choices.

use std::collections::BTreeSet;
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use rand::seq::SliceRandom;
use tracing::debug;
use weave_common::types::PeerId;

use super::{CloseCause, MeshState};
use crate::DialOutcome;
use crate::addresses::{self, Answer, Choices, ChosenNetworks, Host, Path, RouteLookup};
use crate::gossip::message::{Goodbye, Message};
use crate::session::ConnId;
use crate::session::table::Link;

/// Maximum number of addresses that are dialled at once, only to find out by which route they answer.
const MAX_TRIAL_DIALS: usize = 4;

impl MeshState {
    /// Returns what follows from the chosen networks and the current routes.
    pub fn choices(&self) -> &Choices {
        &self.choices
    }

    /// Returns the networks that the next instance must [restore](Self::restore_networks).
    pub fn chosen_networks(&self) -> &ChosenNetworks {
        &self.chooser.chosen
    }

    /// Adopts the networks of the previous instance.
    pub fn restore_networks(&mut self, chosen: ChosenNetworks) {
        self.chooser.chosen = chosen;
    }

    /// Lets the current routes replace the networks that are down.
    pub(crate) fn choose_networks_again(&mut self, now: Instant) {
        self.chooser.choose_again(now);
        self.is_choice_outdated = true;
    }

    /// Sets this host's addresses. Call this every few seconds, even if they have not changed,
    /// because the routes may have.
    pub fn handle_host(&mut self, host: Host) {
        // A host with a single uplink has no alternative routes to look for.
        self.is_choice_outdated |= host != self.chooser.host
            || host.has_several_uplinks()
            || self.chooser.is_unsettled()
            || self.choices.paths.values().any(Path::is_down);
        self.chooser.host = host;
    }

    /// Sets the address that the operator gave this host, if any.
    pub fn handle_data_path(&mut self, address: Option<IpAddr>) {
        self.config.data_path = address;
        self.is_choice_outdated = true;
    }

    /// Brings the [choices](Self::choices) up to date, and returns whether they or the addresses to
    /// advertise may have changed. Call this before [`poll_action`](Self::poll_action).
    pub fn choose_addresses(&mut self, lookup: RouteLookup<'_>, now: Instant) -> bool {
        let mut peers = self.peers.dirty().clone();
        let mut is_outdated = mem::take(&mut self.is_choice_outdated);
        let mut answers = Vec::from_iter(mem::take(&mut self.answers));
        let mut has_changed = !answers.is_empty();

        let explicit = self.config.data_path;
        if is_outdated {
            self.chooser
                .update(explicit, self.dialer.targets(), lookup, now);
            peers.extend(self.sessions.active().keys());
        }

        // A peer's choice may arrive after its session, so look at that again.
        for &peer in &peers {
            answers.extend(self.sessions.link_to(peer).map(|link| (peer, answer(link))));
        }
        for (peer, answer) in answers {
            let theirs = self.peers.info(peer).map_or(&[][..], |info| &info.chosen);
            is_outdated |= self.chooser.learn(answer, theirs, lookup, now);
        }

        if is_outdated {
            self.choices.source = explicit.filter(|ip| self.has_address(*ip));
            self.publish_info(now);
            peers.extend(self.peers.ids());
        }
        for peer in peers {
            has_changed |= self.update_path(peer, lookup);
        }
        if mem::take(&mut self.are_trials_due) {
            self.dial_unanswered(lookup, now);
        }
        has_changed || is_outdated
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

    /// Dials the chosen addresses that have no session.
    pub(super) fn retry_chosen_addresses(&mut self, now: Instant) {
        self.are_trials_due = true;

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
            let reason = "the chosen address is reachable again";
            self.disconnect(other, reason, CloseCause::Deliberate, now);
        }
    }

    /// Dials the addresses that would name a network if they answered. The dialer does not, because
    /// their hosts are reachable in another way.
    fn dial_unanswered(&mut self, lookup: RouteLookup<'_>, now: Instant) {
        let mut addresses = Vec::new();
        for (address, outcome) in self.dialer.outcomes(|peer| self.peers.is_reachable(peer)) {
            if matches!(outcome, DialOutcome::Reachable(_)) {
                addresses.push(address);
            }
        }

        // The addresses of a neighbour behind a NAT are on another network.
        for (_, link) in self.sessions.iter() {
            let session = link.session();
            if let Some(info) = self.peers.info(link.peer())
                && info
                    .addresses
                    .iter()
                    .any(|at| at.ip() == session.remote.ip())
            {
                let with_port = |ip: &IpAddr| SocketAddr::new(*ip, session.listen_port);
                addresses.extend(info.chosen.iter().map(with_port));
            }
        }

        let is_served = |ip| {
            self.choices
                .paths
                .values()
                .any(|path| path.remote == ip && !path.is_down())
        };
        addresses.retain(|address| {
            !is_served(address.ip()) && self.chooser.awaits_answer(address.ip(), lookup, now)
        });
        addresses.shuffle(&mut self.rng);
        for address in addresses.into_iter().take(MAX_TRIAL_DIALS) {
            if self.dialer.may_try(address) {
                debug!(%address, "dialling an address to find its network");
                self.begin_dial(address, now);
            }
        }
    }

    /// Chooses the path to a peer. Returns whether it has changed.
    fn update_path(&mut self, peer: PeerId, lookup: RouteLookup<'_>) -> bool {
        let session = self.sessions.link_to(peer).map(|link| answer(link).remote);
        let seen = match session {
            Some(address) => vec![address],
            None => self
                .dialer
                .addresses(peer)
                .iter()
                .map(SocketAddr::ip)
                .collect(),
        };

        let info = self.peers.info(peer);
        let mut path = info.and_then(|info| self.chooser.choose_path(info, &seen, lookup));
        if let Some(path) = &mut path {
            path.detour = session.filter(|address| *address != path.remote);
        }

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

pub(super) fn answer(link: &Link) -> Answer {
    let session = link.session();
    Answer {
        local: session.local.ip(),
        remote: session.remote.ip(),
    }
}
