//! Enforces the session limit.
//!
//! At the limit, a peer that is already reachable is rejected. An unreachable peer is first
//! redirected to other peers, which are more likely to have capacity. If it tries again, it
//! replaces a random neighbour that has other links.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;

use crate::common::types::PeerId;
use crate::mesh::dial::dialer::AddressSource;
use crate::mesh::gossip::message::{Goodbye, Message};
use crate::mesh::state::{CloseCause, ConnId, MeshState, Session};

/// Maximum number of peers in a redirect.
const MAX_REDIRECTS: usize = 4;

/// Maximum number of rejected peers tracked.
const MAX_REJECTED: usize = 256;

/// How long a rejected peer is tracked.
const REJECTION_RETENTION: Duration = Duration::from_secs(30);

/// Peers recently rejected at the session limit, with the time and their listening address.
#[derive(Debug, Default)]
pub(crate) struct RejectedPeers(VecDeque<(Instant, PeerId, SocketAddr)>);

impl RejectedPeers {
    /// Records a rejection. Returns whether the peer had already been rejected recently.
    fn record(&mut self, peer: PeerId, address: SocketAddr, now: Instant) -> bool {
        let old = |at: Instant| now.duration_since(at) > REJECTION_RETENTION;
        while self.0.len() >= MAX_REJECTED || self.0.front().is_some_and(|(at, ..)| old(*at)) {
            self.0.pop_front();
        }
        let before = self.0.iter().position(|(_, rejected, _)| *rejected == peer);
        if let Some(before) = before {
            self.0.remove(before);
        }
        self.0.push_back((now, peer, address));
        before.is_some()
    }
}

impl MeshState {
    /// Returns whether a new session can be kept, evicting a neighbour if necessary.
    pub(crate) fn make_room(&mut self, session: &Session, dialled: bool, now: Instant) -> bool {
        if self.dialer.has_room(self.active.len()) {
            return true;
        }
        let peer = session.peer;
        if self.topology.reaches(peer) {
            return false;
        }
        let address = SocketAddr::new(session.remote.ip(), session.listen_port);
        if !dialled && !self.rejected_peers.record(peer, address, now) {
            return false;
        }
        self.evict_neighbour(1, now) || self.active.len() < self.config.conn_limit
    }

    /// Evicts neighbours while above the session limit. The limit can be exceeded to admit a peer
    /// that no other peer had capacity for.
    pub(crate) fn trim(&mut self, now: Instant) {
        while self.dialer.has_too_many(self.active.len()) && self.evict_neighbour(2, now) {}
    }

    /// Evicts a random neighbour with more than `min_links` links. Returns false if there is none.
    fn evict_neighbour(&mut self, min_links: usize, now: Instant) -> bool {
        let spare: Vec<_> = self
            .active
            .iter()
            .filter(|(other, _)| self.topology.degree(**other) > min_links)
            .map(|(_, conn)| *conn)
            .collect();
        if spare.is_empty() {
            return false;
        }
        let victim = spare[self.rng.random_range(0..spare.len())];
        self.send_limit_reached(victim);
        let reason = "evicted to stay within the connection limit";
        self.close(victim, reason);
        self.drop_link(victim, reason, CloseCause::SessionLimit, now);
        true
    }

    /// Closes a new session because the limit has been reached.
    pub(crate) fn refuse(
        &mut self,
        conn: ConnId,
        peer: PeerId,
        dialled: Option<SocketAddr>,
        now: Instant,
    ) {
        if let Some(address) = dialled {
            let reason = "this host reached its connection limit".to_owned();
            self.dialer.retry(address, reason, now);
        } else if !self.topology.reaches(peer) {
            let others = self.redirect_candidates(peer);
            self.send_on(conn, Message::Redirect(others));
        }
        self.send_limit_reached(conn);
        self.close(conn, "connection limit reached");
    }

    fn send_limit_reached(&mut self, conn: ConnId) {
        let limit = self.active.len() as u32;
        self.send_on(conn, Message::Goodbye(Goodbye::ConnectionLimit { limit }));
    }

    /// Returns a random sample of neighbours and recently rejected peers, excluding `peer`.
    fn redirect_candidates(&mut self, peer: PeerId) -> Vec<(PeerId, SocketAddr)> {
        let neighbours = self
            .active
            .values()
            .filter_map(|conn| self.links.get(conn))
            .map(|link| (link.session.peer, link.address()));
        let rejected_peers = self
            .rejected_peers
            .0
            .iter()
            .map(|(_, peer, address)| (*peer, *address));
        let mut all: Vec<_> = neighbours
            .chain(rejected_peers)
            .filter(|(other, _)| *other != peer)
            .collect();
        let mut others = Vec::new();
        while others.len() < MAX_REDIRECTS && !all.is_empty() {
            others.push(all.swap_remove(self.rng.random_range(0..all.len())));
        }
        others
    }

    /// Learns the addresses in a redirect. Redirects on inbound connections are ignored.
    pub(crate) fn handle_redirect(
        &mut self,
        conn: ConnId,
        others: &[(PeerId, SocketAddr)],
        now: Instant,
    ) {
        let is_outbound = self
            .links
            .get(&conn)
            .is_some_and(|link| link.dialled.is_some());
        for (peer, address) in others.iter().take(MAX_REDIRECTS).filter(|_| is_outbound) {
            self.dialer.learn(*peer, *address, AddressSource::Seen, now);
        }
    }
}
