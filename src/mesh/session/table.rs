//! The table of established sessions, and their heartbeats.
//!
//! Several sessions with one peer may exist briefly, but only one of them is active. A peer with an
//! active session is a *neighbour*.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::{ConnId, Session};
use crate::common::types::PeerId;
use crate::mesh::action::Actions;
use crate::mesh::gossip::message::{Goodbye, Message};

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
        let known = self.links.values().filter_map(|link| link.rtt);
        let (sum, count) = known.fold((Duration::ZERO, 0), |(sum, count), rtt| {
            (sum + rtt, count + 1)
        });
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
        let others = self.links.iter_mut();
        for (conn, other) in others.filter(|(_, other)| other.session.peer == link.session.peer) {
            let nonce = rng.random();
            if other.probe.is_none() {
                other.probe = Some((nonce, now + PROBE_TIMEOUT));
                other.wake_at = other.wake_at.min(now + PROBE_TIMEOUT);
                actions.send(*conn, Message::Ping(nonce));
            }
        }
        self.links.insert(conn, link);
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
        let mut conns = self.conns_of(peer);
        let newest = new
            .or(self.active.get(&peer).copied())
            .or(conns.first().copied())?;
        let instance = self.get(newest)?.session.instance;
        conns.retain(|conn| self.links[conn].session.instance == instance);
        let initiator = |link: &Link| if link.is_outbound { self.own } else { peer };
        let rank = |conn: &ConnId| (initiator(&self.links[conn]), *conn);
        let active = conns.iter().copied().min_by_key(rank)?;
        conns.retain(|conn| *conn != active && self.links[conn].is_outbound);
        for conn in &conns {
            actions.send(*conn, Message::Goodbye(Goodbye::DuplicateSession));
            actions.close(*conn, "duplicate session");
            self.links.remove(conn);
        }
        Some(Selection {
            previous: self.active.insert(peer, active),
            active,
            closed: conns,
        })
    }

    /// Records that a message was received. Returns false if the session has been closed.
    pub(crate) fn handle_received(&mut self, conn: ConnId, now: Instant) -> bool {
        let link = self.links.get_mut(&conn);
        link.map(|link| link.last_received = now).is_some()
    }

    /// Handles the reply to a ping.
    ///
    /// If it shows that two instances of the peer are alive, returns a session with the other one.
    pub(crate) fn handle_pong(&mut self, conn: ConnId, nonce: u64, now: Instant) -> Option<ConnId> {
        let link = self.links.get_mut(&conn)?;
        if let Some((_, sent)) = link.ping.take_if(|(sent, _)| *sent == nonce) {
            link.rtt = Some(now.duration_since(sent));
        }
        link.probe.take_if(|(sent, _)| *sent == nonce)?;
        let (peer, instance) = (link.session.peer, link.session.instance);
        self.iter()
            .find(|(_, other)| other.session.peer == peer && other.session.instance != instance)
            .map(|(other, _)| other)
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
    ) -> Result<(), &'static str> {
        let Some(link) = self.links.get_mut(&conn) else {
            return Ok(());
        };
        if now > link.wake_at + MAX_TIMER_LAG {
            link.last_received = link.last_received.max(now - KEEPALIVE_AFTER);
            if let Some((_, until)) = &mut link.probe {
                *until = (*until).max(now + PROBE_TIMEOUT);
            }
        }
        if link.last_received + IDLE_TIMEOUT <= now {
            return Err("heartbeat timed out after 30 s");
        }
        if link.probe.is_some_and(|(_, until)| until <= now) {
            return Err("ping timed out; superseded by another session with the same peer");
        }
        link.wake_at = next_heartbeat(self.started, now).min(link.last_received + IDLE_TIMEOUT);
        if let Some((_, until)) = link.probe {
            link.wake_at = link.wake_at.min(until);
        }
        let needs_ping = link.rtt.is_none() || now >= link.last_received + KEEPALIVE_AFTER;
        if link.is_outbound || needs_ping || now >= link.last_ping + RTT_INTERVAL {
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
}

/// Returns the time of the next heartbeat. All sessions share one schedule to minimize wakeups.
fn next_heartbeat(started: Instant, now: Instant) -> Instant {
    let beats = now.duration_since(started).as_millis() / HEARTBEAT_INTERVAL.as_millis();
    started + HEARTBEAT_INTERVAL * (beats as u32 + 1)
}
