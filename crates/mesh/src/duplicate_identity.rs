//! Detects and resolves duplicate identities, which result from cloning a host with its state.
//!
//! Of two hosts with the same key, the one with the higher instance number regenerates its
//! identity. Other peers can report a duplicate, but only a handshake with it counts as proof.
//!
//! The daemon restarts to use the new identity, so no component has to handle a change at runtime.

use std::net::SocketAddr;
use std::time::Instant;

use weave_common::warnings::{Code, Warning};

use super::action::{Action, Actions};
use super::gossip::message::{Delta, Goodbye, Message};
use super::gossip::records::PeerInfo;
use super::problems::Problems;
use super::rate_limit::RateLimit;
use super::session::identity::MIN_IDENTITY_LIFETIME;
use super::session::table::Sessions;
use super::session::{ConnId, Session};

/// The reason for closing a session because of a duplicate identity.
pub(super) const CLOSE_REASON: &str = "duplicate host identity";

/// The remedy of the warnings about a duplicate identity, which the mesh resolves by itself.
const CLONE_REMEDY: &str = "to prevent this, run `weave reset` on a host before copying its disk";

/// Maximum number of dials per minute to verify reports of a duplicate.
const MAX_DIALS: usize = 8;

/// Handles other hosts that have this peer's key.
#[derive(Debug)]
pub(super) struct DuplicateDetector {
    instance: u64,
    /// When the identity was last regenerated.
    renewed: Option<Instant>,
    dials: RateLimit,
}

impl DuplicateDetector {
    pub(super) fn new(instance: u64, renewed: Option<Instant>) -> Self {
        Self {
            instance,
            renewed,
            dials: RateLimit::per_minute(MAX_DIALS),
        }
    }

    /// Returns the addresses that another instance advertises in a delta of this peer's own
    /// records. They may belong to a duplicate.
    pub(super) fn suspects(&self, delta: &Delta) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        for entry in &delta.entries {
            if entry.key == PeerInfo::key()
                && let Some(info) = entry.value.as_deref().and_then(PeerInfo::decode)
                && info.instance != self.instance
            {
                addresses.extend(info.addresses);
            }
        }
        addresses
    }

    /// Returns whether the rate limit allows another dial to verify a report.
    pub(super) fn may_dial(&mut self, now: Instant) -> bool {
        self.dials.try_acquire(now)
    }

    /// Handles a session with a host that has this peer's key, and regenerates the identity if it
    /// is this host that must. Returns a description of the conflict.
    pub(super) fn handle_session(
        &self,
        session: &Session,
        problems: &mut Problems,
        actions: &mut Actions,
        now: Instant,
    ) -> String {
        // Without the port, which differs in each attempt, a repetition renews the same warning.
        let evidence = format!("{} has the same identity as this host", session.remote.ip());
        let is_recent = |at| now.duration_since(at) < MIN_IDENTITY_LIFETIME;

        // The other host compares the same two numbers and reaches the same decision.
        let outcome = if self.instance <= session.instance {
            "that host must generate a new one"
        } else if self.renewed.is_some_and(is_recent) {
            "keeping it because this host generated it less than an hour ago"
        } else {
            let evidence = evidence.clone();
            actions.push(Action::RegenerateIdentity { evidence });
            "generating a new one"
        };

        problems.warn(
            Warning::new(
                Code::HOST_CLONED,
                format!("{evidence}; {outcome}"),
                CLONE_REMEDY,
            ),
            now,
        );
        evidence
    }
}

/// Handles live sessions with two different hosts that share a key, by sending each the other's
/// address.
///
/// Returns the sessions with the higher instance number, which the caller must close.
pub(super) fn arbitrate(
    conns: [ConnId; 2],
    sessions: &Sessions,
    problems: &mut Problems,
    actions: &mut Actions,
    now: Instant,
) -> Vec<ConnId> {
    let [Some(first), Some(second)] = conns.map(|conn| sessions.get(conn)) else {
        return Vec::new();
    };

    // The host that started later has the higher instance number, and is presumably the clone.
    let (loser, winner, winner_conn) = if first.session().instance > second.session().instance {
        (first, second, conns[1])
    } else {
        (second, first, conns[0])
    };

    // Tell both hosts, because a NAT or a firewall may let only one of them dial the other.
    actions.send(winner_conn, Message::DuplicateAt(vec![loser.address()]));
    let message = format!(
        "two hosts share the identity {}; the host at {} must generate a new one",
        loser.peer().short(),
        loser.session().remote.ip()
    );
    problems.warn(
        Warning::new(Code::HOST_CLONED, message, CLONE_REMEDY).about(loser.peer().short()),
        now,
    );

    let mut losing_conns = Vec::new();
    for (conn, link) in sessions.iter() {
        if link.peer() == loser.peer() && link.session().instance == loser.session().instance {
            actions.send(conn, Message::DuplicateAt(vec![winner.address()]));
            actions.send(conn, Message::Goodbye(Goodbye::DuplicateIdentity));
            losing_conns.push(conn);
        }
    }
    losing_conns
}
