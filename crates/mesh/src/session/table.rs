//! The table of established sessions, and their heartbeats.
//!
//! Several sessions with one peer may exist briefly, but only one of them is active. A peer with an
//! active session is a *neighbour*.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use thiserror::Error;
use weave_common::types::PeerId;

use super::{ConnId, Session};
use crate::action::Actions;
use crate::gossip::message::{Goodbye, Message};

/// Interval between heartbeats. The initiator of a session pings and the responder replies.
///
/// Heartbeats detect a hung daemon. TCP keepalives detect a dead host sooner.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Idle time after which the responder also starts to ping.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(15);

/// Maximum timer lag at which timeouts are still trusted. A longer lag means that this host is
/// overloaded, so a neighbour's messages may have arrived without having been read.
const MAX_TIMER_LAG: Duration = Duration::from_millis(500);

/// Interval at which the responder pings to measure the round-trip time.
const RTT_INTERVAL: Duration = Duration::from_secs(60);

/// Idle time after which a session is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Time that a session has to reply to a ping after a second session with the same peer appears.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a session timed out.
#[derive(Debug, Error)]
pub(crate) enum Timeout {
    #[error("heartbeat timed out after {} s", IDLE_TIMEOUT.as_secs())]
    Idle,
    #[error("ping timed out; superseded by another session with the same host")]
    Superseded,
}

/// All established sessions.
#[derive(Debug)]
pub(crate) struct Sessions {
    own: PeerId,
    /// The origin of the heartbeat schedule.
    started: Instant,
    links: BTreeMap<ConnId, Link>,
    active: BTreeMap<PeerId, ConnId>,
}

/// The result of [`Sessions::select_active`].
#[derive(Debug)]
pub(crate) struct Selection {
    /// The session that was active before.
    pub(crate) previous: Option<ConnId>,
    pub(crate) active: ConnId,
    /// Redundant sessions, which have been closed and removed.
    pub(crate) closed: Vec<ConnId>,
}

impl Sessions {
    pub(crate) fn new(own: PeerId, now: Instant) -> Self {
        Self {
            own,
            started: now,
            links: BTreeMap::new(),
            active: BTreeMap::new(),
        }
    }

    pub(crate) fn get(&self, conn: ConnId) -> Option<&Link> {
        self.links.get(&conn)
    }

    /// Returns all sessions, including inactive ones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConnId, &Link)> {
        self.links.iter().map(|(conn, link)| (*conn, link))
    }

    /// Returns the active session of each neighbour.
    pub(crate) fn active(&self) -> &BTreeMap<PeerId, ConnId> {
        &self.active
    }

    pub(crate) fn is_neighbour(&self, peer: PeerId) -> bool {
        self.active.contains_key(&peer)
    }

    /// Returns the active session with `peer`.
    pub(crate) fn link_to(&self, peer: PeerId) -> Option<&Link> {
        self.get(*self.active.get(&peer)?)
    }

    /// Returns all sessions with `peer`.
    pub(crate) fn conns_of(&self, peer: PeerId) -> Vec<ConnId> {
        let links = self.iter().filter(|(_, link)| link.session.peer == peer);
        links.map(|(conn, _)| conn).collect()
    }

    /// Returns the active session of a random neighbour.
    pub(crate) fn choose(&self, rng: &mut ChaCha8Rng) -> Option<ConnId> {
        if self.active.is_empty() {
            return None;
        }
        let chosen = rng.random_range(0..self.active.len());
        self.active.values().nth(chosen).copied()
    }

    /// Returns the mean round-trip time of all sessions.
    pub(crate) fn mean_rtt(&self) -> Duration {
        let mut sum = Duration::ZERO;
        let mut count = 0;
        for rtt in self.links.values().filter_map(Link::rtt) {
            sum += rtt;
            count += 1;
        }
        sum / count.max(1)
    }

    /// Adds a session. Other sessions with the same peer are pinged, and time out unless they reply
    /// within [`PROBE_TIMEOUT`].
    ///
    /// Call [`select_active`](Self::select_active) afterwards.
    pub(crate) fn insert(
        &mut self,
        conn: ConnId,
        link: Link,
        rng: &mut ChaCha8Rng,
        actions: &mut Actions,
        now: Instant,
    ) {
        // An older session may be dead, for example because the peer has rebooted.
        for (other_conn, other) in &mut self.links {
            if other.peer() != link.peer() {
                continue;
            }

            let nonce = rng.random();
            if other.probe.is_none() {
                let deadline = now + PROBE_TIMEOUT;
                other.probe = Some((nonce, deadline));
                other.wake_at = other.wake_at.min(deadline);
                actions.send(*other_conn, Message::Ping(nonce));
            }
        }

        let replaced = self.links.insert(conn, link);
        debug_assert!(replaced.is_none(), "connection IDs are never reused");
    }

    /// Removes a session, and returns it if it was active.
    ///
    /// In that case, call [`select_active`](Self::select_active) afterwards.
    pub(crate) fn remove(&mut self, conn: ConnId) -> Option<Link> {
        let link = self.links.remove(&conn)?;
        if self.active.get(&link.session.peer) != Some(&conn) {
            return None;
        }
        self.active.remove(&link.session.peer);
        Some(link)
    }

    /// Selects the active session among all sessions with `peer`.
    ///
    /// Only sessions with the most recently connected instance are considered. Among those, the one
    /// initiated by the peer with the lower ID wins. Each side closes only the redundant sessions
    /// that it initiated, so none is closed before both sides know the winner.
    pub(crate) fn select_active(
        &mut self,
        peer: PeerId,
        new: Option<ConnId>,
        actions: &mut Actions,
    ) -> Option<Selection> {
        // Sessions with another instance are left alone. They time out if the peer has restarted,
        // and reveal a duplicate identity if they stay alive.
        let mut conns = self.conns_of(peer);
        let newest = new
            .or(self.active.get(&peer).copied())
            .or(conns.first().copied())?;
        let instance = self.get(newest)?.session.instance;
        conns.retain(|conn| self.links[conn].session.instance == instance);

        // Both sides see the same initiators, so they agree on the direction that wins.
        let active = conns.iter().copied().min_by_key(|conn| {
            let initiator = if self.links[conn].is_outbound {
                self.own
            } else {
                peer
            };
            (initiator, *conn)
        })?;

        let mut closed = Vec::new();
        for conn in conns {
            let link = &self.links[&conn];
            if conn != active && link.is_outbound && !link.is_replacement {
                actions.send(conn, Message::Goodbye(Goodbye::DuplicateSession));
                actions.close(conn, "duplicate session");
                self.links.remove(&conn);
                closed.push(conn);
            }
        }

        let previous = self.active.insert(peer, active);
        Some(Selection {
            previous,
            active,
            closed,
        })
    }

    /// Returns the sessions that `conn` is to replace, once.
    pub(crate) fn take_replaced(&mut self, conn: ConnId) -> Vec<ConnId> {
        let Some(link) = self.links.get_mut(&conn).filter(|link| link.is_replacement) else {
            return Vec::new();
        };
        link.is_replacement = false;

        let Session { peer, instance, .. } = link.session;
        let mut others = self.conns_of(peer);
        others.retain(|other| *other != conn && self.links[other].session.instance == instance);
        others
    }

    /// Records that a message was received. Returns false if the session has been closed.
    pub(crate) fn handle_received(&mut self, conn: ConnId, now: Instant) -> bool {
        let Some(link) = self.links.get_mut(&conn) else {
            return false;
        };
        link.last_received = now;
        true
    }

    /// Handles the reply to a ping.
    ///
    /// If it shows that two instances of the peer are alive, returns a session with the other one.
    pub(crate) fn handle_pong(&mut self, conn: ConnId, nonce: u64, now: Instant) -> Option<ConnId> {
        let link = self.links.get_mut(&conn)?;
        if let Some((_, sent_at)) = link.ping.take_if(|(expected, _)| *expected == nonce) {
            link.rtt = Some(now.duration_since(sent_at));
        }

        // Only the reply to a probe shows that this session outlived the start of a newer one.
        link.probe.take_if(|(expected, _)| *expected == nonce)?;

        let Session { peer, instance, .. } = link.session;
        self.iter()
            .find(|(_, other)| other.peer() == peer && other.session.instance != instance)
            .map(|(other_conn, _)| other_conn)
    }

    /// Returns the sessions for which [`handle_timeout`](Self::handle_timeout) is due.
    pub(crate) fn due(&self, now: Instant) -> Vec<ConnId> {
        let due = self.iter().filter(|(_, link)| link.wake_at <= now);
        due.map(|(conn, _)| conn).collect()
    }

    /// Sends a heartbeat on a session if one is needed.
    ///
    /// # Errors
    ///
    /// Returns the reason if the session has timed out and must be closed.
    pub(crate) fn handle_timeout(
        &mut self,
        conn: ConnId,
        rng: &mut ChaCha8Rng,
        actions: &mut Actions,
        now: Instant,
    ) -> Result<(), Timeout> {
        let Some(link) = self.links.get_mut(&conn) else {
            return Ok(());
        };

        // If this host is overloaded, the silence may be its own fault.
        if now > link.wake_at + MAX_TIMER_LAG {
            link.extend_deadlines(now);
        }

        let idle_deadline = link.last_received + IDLE_TIMEOUT;
        if idle_deadline <= now {
            return Err(Timeout::Idle);
        }
        if link.probe.is_some_and(|(_, deadline)| deadline <= now) {
            return Err(Timeout::Superseded);
        }

        link.wake_at = next_heartbeat(self.started, now).min(idle_deadline);
        if let Some((_, probe_deadline)) = link.probe {
            link.wake_at = link.wake_at.min(probe_deadline);
        }

        if link.needs_ping(now) {
            let nonce = rng.random();
            link.ping = Some((nonce, now));
            link.last_ping = now;
            actions.send(conn, Message::Ping(nonce));
        }
        Ok(())
    }

    /// Returns when the next session is [`due`](Self::due).
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.links.values().map(|link| link.wake_at).min()
    }
}

/// An established session and its heartbeat state.
#[derive(Debug)]
pub(crate) struct Link {
    session: Session,
    address: SocketAddr,
    is_outbound: bool,
    /// Whether the session is to replace the others with its peer, once that has replied on it.
    pub(crate) is_replacement: bool,
    since: Instant,
    last_received: Instant,
    rtt: Option<Duration>,
    wake_at: Instant,
    /// The nonce of the unanswered heartbeat, and when it was sent.
    ping: Option<(u64, Instant)>,
    last_ping: Instant,
    /// The nonce and the deadline of the ping that followed a second session with the same peer.
    probe: Option<(u64, Instant)>,
}

impl Link {
    /// Creates a link. `dialled` is the address that was dialled, or `None` for an inbound session.
    pub(crate) fn new(session: Session, dialled: Option<SocketAddr>, now: Instant) -> Self {
        Self {
            address: dialled.unwrap_or(session.listen_address()),
            is_outbound: dialled.is_some(),
            is_replacement: false,
            session,
            since: now,
            last_received: now,
            rtt: None,
            wake_at: now,
            ping: None,
            last_ping: now,
            probe: None,
        }
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    pub(crate) fn peer(&self) -> PeerId {
        self.session.peer
    }

    /// Returns the best guess at the neighbour's listening address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn is_outbound(&self) -> bool {
        self.is_outbound
    }

    pub(crate) fn age(&self, now: Instant) -> Duration {
        now.duration_since(self.since)
    }

    /// Returns the round-trip time of the last heartbeat.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// Gives the neighbour enough time to answer one more ping.
    fn extend_deadlines(&mut self, now: Instant) {
        self.last_received = self.last_received.max(now - KEEPALIVE_AFTER);
        if let Some((_, deadline)) = &mut self.probe {
            *deadline = (*deadline).max(now + PROBE_TIMEOUT);
        }
    }

    /// Returns whether to ping at this heartbeat. The initiator always does. The responder does so
    /// only if the session is silent, or to measure the round-trip time.
    fn needs_ping(&self, now: Instant) -> bool {
        let is_silent = now >= self.last_received + KEEPALIVE_AFTER;
        let needs_rtt = self.rtt.is_none() || now >= self.last_ping + RTT_INTERVAL;
        self.is_outbound || is_silent || needs_rtt
    }
}

/// Returns the time of the next heartbeat. All sessions share one schedule to minimise wakeups.
fn next_heartbeat(started: Instant, now: Instant) -> Instant {
    let beats = now.duration_since(started).as_millis() / HEARTBEAT_INTERVAL.as_millis();
    started + HEARTBEAT_INTERVAL * (beats as u32 + 1)
}
