//! Keeps the routes to other peers up to date, and routes unicast messages along them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use thiserror::Error;
use weave_common::types::PeerId;

use super::action::Actions;
use super::gossip::message::{MAX_PAYLOAD, Message, Routed};
use super::gossip::topology::Topology;
use super::members::Members;
use super::relay_auth::RelayAuth;
use super::session::ConnId;
use super::session::table::Sessions;
use super::{Kind, MeshEvent};

/// Minimum interval between route computations, per advertised link. The cost of a computation is
/// proportional to the number of links.
const ROUTE_DELAY_PER_LINK: Duration = Duration::from_micros(40);

/// Hops added to the TTL of a routed message, in case the route changes while it is in flight.
const SPARE_HOPS: u32 = 8;

/// An error sending a unicast message.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SendError {
    /// There is currently no route to the peer.
    #[error("the mesh has no route to {0}")]
    Unreachable(PeerId),
    /// The payload exceeds [`MAX_PAYLOAD`].
    #[error("payload of {0} bytes exceeds the limit of {max} bytes", max = MAX_PAYLOAD)]
    TooLong(usize),
}

/// The topology, with rate-limited route computation.
#[derive(Debug)]
pub(crate) struct Router {
    own: PeerId,
    topology: Topology,
    relay_auth: RelayAuth,
    computed_at: Instant,
    refresh_at: Option<Instant>,
    /// The peers that became reachable or unreachable since [`Self::take_changed`].
    changed: BTreeSet<PeerId>,
}

impl Router {
    pub(super) fn new(own: PeerId, relay_auth: RelayAuth, now: Instant) -> Self {
        Self {
            own,
            topology: Topology::new(own),
            relay_auth,
            computed_at: now,
            refresh_at: None,
            changed: BTreeSet::new(),
        }
    }

    /// Returns the topology. Its routes may be stale.
    pub(super) fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Records that `from` advertises a link to `to`.
    pub(super) fn advertise(&mut self, from: PeerId, to: PeerId) {
        self.topology.advertise(from, to);
    }

    /// Records that `from` has withdrawn its link to `to`.
    pub(super) fn withdraw(&mut self, from: PeerId, to: PeerId) {
        self.topology.withdraw(from, to);
    }

    /// Drops the state of a forgotten peer.
    pub(super) fn forget(&mut self, peer: PeerId) {
        self.relay_auth.forget(peer);
        self.topology.remove(peer);
    }

    /// Advances the sequence numbers of relayed messages after an epoch bump.
    pub(super) fn begin_epoch(&mut self, epoch: u64) {
        self.relay_auth.begin_epoch(epoch);
    }

    /// Returns whether `peer` is reachable, after recomputing any stale routes.
    pub(super) fn reaches(&mut self, peer: PeerId, now: Instant) -> bool {
        self.refresh(now);
        self.topology.reaches(peer)
    }

    /// Returns the connection to the next hop towards `to`, and the hop count.
    pub(super) fn route(&self, to: PeerId, sessions: &Sessions) -> Option<(ConnId, u32)> {
        if let Some(conn) = sessions.active().get(&to) {
            return Some((*conn, 1));
        }
        let route = self.topology.route(to)?;
        Some((*sessions.active().get(&route.next)?, route.hops))
    }

    /// Builds a message for another peer, and returns it with the connection to send it on.
    pub(super) fn originate(
        &mut self,
        to: PeerId,
        kind: Kind,
        payload: Bytes,
        sessions: &Sessions,
        now: Instant,
    ) -> Result<(ConnId, Routed), SendError> {
        // Recomputing the routes is expensive, so try the possibly stale ones first.
        if self.route(to, sessions).is_none() {
            self.refresh(now);
        }
        let (conn, hops) = self.route(to, sessions).ok_or(SendError::Unreachable(to))?;

        let mut routed = Routed {
            from: self.own,
            to,
            ttl: u8::try_from(hops + SPARE_HOPS).unwrap_or(u8::MAX),
            kind,
            payload,
            sequence: 0,
            signature: None,
        };

        // The session authenticates a direct message, so only a relayed one needs a signature.
        if hops > 1 {
            self.relay_auth.sign(&mut routed);
        }
        Ok((conn, routed))
    }

    /// Delivers or forwards a message that was received on `conn`.
    pub(super) fn handle_routed(
        &mut self,
        conn: ConnId,
        routed: Routed,
        sessions: &Sessions,
        members: &Members,
        actions: &mut Actions,
    ) {
        // Never forward a message that claims to come from this peer: the next hop would treat it
        // as direct and skip the signature check.
        let from = routed.from;
        if routed.payload.len() > MAX_PAYLOAD || from == self.own {
            return;
        }

        if routed.to != self.own {
            self.forward(conn, routed, sessions, actions);
            return;
        }

        // The session vouches for a direct message. A relay could have forged or replayed any
        // other.
        let is_direct = sessions.get(conn).is_some_and(|link| link.peer() == from);
        let is_authentic = is_direct || (members.admits(from) && self.relay_auth.verify(&routed));
        if !is_authentic {
            tracing::debug!(%from, "dropping a relayed message that is stale or not authentic");
            return;
        }

        actions.event(MeshEvent::Message {
            from,
            kind: routed.kind,
            payload: routed.payload,
        });
    }

    /// Passes a message that was received on `conn` to the next hop.
    fn forward(
        &self,
        conn: ConnId,
        mut routed: Routed,
        sessions: &Sessions,
        actions: &mut Actions,
    ) {
        // While routes converge, the next hop may be the previous one, which would form a loop.
        match self.route(routed.to, sessions) {
            Some((next, _)) if routed.ttl > 0 && next != conn => {
                routed.ttl -= 1;
                actions.send(next, Message::Routed(routed));
            }
            _ => {
                let Routed { from, to, ttl, .. } = routed;
                tracing::debug!(%from, %to, ttl, "dropping a message that cannot be forwarded");
            }
        }
    }

    /// Recomputes stale routes, or schedules that if the last computation was too recent.
    pub(super) fn refresh_if_due(&mut self, now: Instant) {
        let due = self.computed_at + ROUTE_DELAY_PER_LINK * self.topology.size() as u32;
        if self.topology.is_stale() && due > now {
            self.refresh_at = Some(due);
        } else {
            self.refresh(now);
        }
    }

    /// Recomputes the routes if new links may have shortened some of them.
    pub(super) fn optimise(&mut self, now: Instant) {
        if self.topology.is_improvable() {
            self.compute(now);
        }
    }

    /// Returns the peers that became reachable or unreachable since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<PeerId> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the deadline for [`refresh_if_due`](Self::refresh_if_due).
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.refresh_at
    }

    fn refresh(&mut self, now: Instant) {
        if self.topology.is_stale() {
            self.compute(now);
        }
        self.refresh_at = None;
    }

    fn compute(&mut self, now: Instant) {
        self.changed.extend(self.topology.refresh());
        self.computed_at = now;
    }
}
