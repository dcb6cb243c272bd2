//! Enforces the session limit.
//!
//! At the limit, a peer that is already reachable is rejected. An unreachable peer is first
//! redirected to other peers, which are more likely to have capacity. If it tries again, it
//! replaces a random neighbour that has other links.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use weave_common::types::PeerId;

use super::dialer::Dialer;
use crate::gossip::topology::Topology;
use crate::session::ConnId;
use crate::session::table::{Link, Sessions};

/// Maximum number of peers in a redirect.
pub(crate) const MAX_REDIRECTS: usize = 4;

/// Maximum number of rejected peers tracked.
const MAX_REJECTED: usize = 256;

/// How long a rejected peer is tracked.
const REJECTION_RETENTION: Duration = Duration::from_secs(30);

/// The decision on a session with a new neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Accept,
    /// Accept it after closing this other session.
    Evict(ConnId),
    Refuse,
}

/// Decides which sessions to refuse or evict.
#[derive(Debug)]
pub(crate) struct SessionLimit {
    /// The configured limit. The dialer's own limit may be lower, and is exceeded up to this one to
    /// admit a peer that no other peer had capacity for.
    hard_limit: usize,
    /// Recently rejected peers, with the time and their listening address.
    rejected: VecDeque<(Instant, PeerId, SocketAddr)>,
}

impl SessionLimit {
    pub(crate) fn new(hard_limit: usize) -> Self {
        Self {
            hard_limit,
            rejected: VecDeque::new(),
        }
    }

    /// Decides on a session with a peer that is not a neighbour yet.
    pub(crate) fn admit(
        &mut self,
        link: &Link,
        sessions: &Sessions,
        topology: &Topology,
        dialer: &Dialer,
        rng: &mut ChaCha8Rng,
        now: Instant,
    ) -> Admission {
        let neighbours = sessions.active().len();
        if dialer.has_room(neighbours) {
            return Admission::Accept;
        }

        // A reachable peer is in the mesh even without this session.
        if topology.reaches(link.peer()) {
            return Admission::Refuse;
        }

        // A peer that dials in is first redirected. Room is made only if it comes back.
        if !link.is_outbound() {
            let has_returned = self.record_rejection(link.peer(), link.address(), now);
            if !has_returned {
                return Admission::Refuse;
            }
        }

        // Never evict a neighbour whose only link this is.
        match choose_victim(1, sessions, topology, rng) {
            Some(victim) => Admission::Evict(victim),
            None if neighbours < self.hard_limit => Admission::Accept,
            None => Admission::Refuse,
        }
    }

    /// Returns a random sample of neighbours and recently rejected peers, excluding `peer`.
    pub(crate) fn redirects(
        &self,
        peer: PeerId,
        sessions: &Sessions,
        rng: &mut ChaCha8Rng,
    ) -> Vec<(PeerId, SocketAddr)> {
        let mut others = Vec::new();
        for conn in sessions.active().values() {
            if let Some(link) = sessions.get(*conn) {
                others.push((link.peer(), link.address()));
            }
        }

        // Rejected peers were looking for neighbours too, so they probably have room.
        for (_, rejected, address) in &self.rejected {
            others.push((*rejected, *address));
        }
        others.retain(|(other, _)| *other != peer);

        let mut sample = Vec::new();
        while sample.len() < MAX_REDIRECTS && !others.is_empty() {
            sample.push(others.swap_remove(rng.random_range(0..others.len())));
        }
        sample
    }

    /// Records a rejection. Returns whether the peer had already been rejected recently.
    fn record_rejection(&mut self, peer: PeerId, address: SocketAddr, now: Instant) -> bool {
        // The queue is ordered by time, so the oldest rejections are at the front.
        while let Some(&(at, ..)) = self.rejected.front() {
            let has_expired = now.duration_since(at) > REJECTION_RETENTION;
            if !has_expired && self.rejected.len() < MAX_REJECTED {
                break;
            }
            self.rejected.pop_front();
        }

        let previous = self
            .rejected
            .iter()
            .position(|(_, rejected, _)| *rejected == peer);
        if let Some(index) = previous {
            self.rejected.remove(index);
        }
        self.rejected.push_back((now, peer, address));
        previous.is_some()
    }
}

/// Returns a session to evict if there are more neighbours than the dialer allows.
pub(crate) fn excess(
    sessions: &Sessions,
    topology: &Topology,
    dialer: &Dialer,
    rng: &mut ChaCha8Rng,
) -> Option<ConnId> {
    if !dialer.has_too_many(sessions.active().len()) {
        return None;
    }
    choose_victim(2, sessions, topology, rng)
}

/// Returns the session of a random neighbour that has more than `min_links` links.
fn choose_victim(
    min_links: usize,
    sessions: &Sessions,
    topology: &Topology,
    rng: &mut ChaCha8Rng,
) -> Option<ConnId> {
    let spare: Vec<_> = sessions
        .active()
        .iter()
        .filter(|(peer, _)| topology.degree(**peer) > min_links)
        .map(|(_, conn)| *conn)
        .collect();
    if spare.is_empty() {
        return None;
    }

    Some(spare[rng.random_range(0..spare.len())])
}
