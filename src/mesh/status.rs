//! Builds the [`MeshStatus`] snapshot from the state machine.

use std::time::Instant;

use super::config::MeshStateConfig;
use super::dial::Neighbourhood;
use super::dial::dialer::Dialer;
use super::gossip::replica::Replica;
use super::gossip::topology::Topology;
use super::members::Members;
use super::peers::Peers;
use super::problems::Problems;
use super::session::ConnId;
use super::session::table::{Link, Sessions};
use super::{
    ConnectionState, ConnectionStatus, Kind, MeshCounters, MeshStatus, PeerStatus, TargetStatus,
};
use crate::common::types::PeerId;
use crate::common::warnings::Warning;

/// A read-only view of the parts of the state machine that the status covers.
pub(super) struct StatusView<'a> {
    pub(super) config: &'a MeshStateConfig,
    pub(super) sessions: &'a Sessions,
    pub(super) dialer: &'a Dialer,
    pub(super) replica: &'a Replica,
    pub(super) topology: &'a Topology,
    pub(super) peers: &'a Peers,
    pub(super) members: &'a Members,
    pub(super) problems: &'a Problems,
}

impl StatusView<'_> {
    pub(super) fn status(&self, now: Instant) -> MeshStatus {
        let tombstones = self.replica.tombstones();

        MeshStatus {
            id: self.config.id,
            nickname: self.config.nickname.clone(),
            swarm: self.members.is_restricted(),
            targets: self.dialer.targets().to_vec(),
            dial_outcomes: self.dialer.outcomes(|peer| self.topology.reaches(peer)),
            connections: self.connections(now),
            peers: self.peers(),
            tombstones: tombstones.values().sum(),
            name_tombstones: tombstones.get(&Kind::NAME.0).copied().unwrap_or(0),
            warnings: self.warnings(now),
            // Only the shell knows these, and overwrites them.
            listening: Err("the listener has not started".to_owned()),
            password: false,
            counters: MeshCounters::default(),
        }
    }

    /// Returns the established sessions, followed by the connection attempts.
    fn connections(&self, now: Instant) -> Vec<ConnectionStatus> {
        let sessions = self.sessions.iter();
        let established = sessions.map(|(conn, link)| self.established(conn, link));
        established.chain(self.attempts(now)).collect()
    }

    /// Returns all peers that have not been forgotten.
    fn peers(&self) -> Vec<PeerStatus> {
        self.replica
            .positions()
            .filter(|(_, position)| !position.is_forgotten())
            .map(|(peer, _)| self.peer(peer))
            .collect()
    }

    fn warnings(&self, now: Instant) -> Vec<Warning> {
        let mut warnings = self.problems.list(now);
        for TargetStatus {
            target,
            source,
            error,
            ..
        } in self.dialer.targets()
        {
            if let Some(error) = error {
                warnings.push(Warning::new(
                    format!("{target} (from {source}): {error}"),
                    "check the name, or remove the target with `weave forget`",
                ));
            }
        }
        warnings
    }

    fn established(&self, conn: ConnId, link: &Link) -> ConnectionStatus {
        let peer = link.peer();
        let reason = if self.sessions.active().get(&peer) == Some(&conn) {
            String::new()
        } else {
            "inactive: another session with this peer is in use".to_owned()
        };

        ConnectionStatus {
            address: link.session().remote,
            outbound: link.is_outbound(),
            state: ConnectionState::Established,
            reason,
            peer: Some(peer),
            nickname: self.nickname(peer),
            rtt: link.rtt(),
            retry_in: None,
        }
    }

    fn attempts(&self, now: Instant) -> impl Iterator<Item = ConnectionStatus> {
        let neighbourhood = Neighbourhood {
            neighbours: self.sessions.active(),
            reachable: self.peers.reachable(),
        };
        let attempts = self.dialer.statuses(neighbourhood, now).into_iter();
        attempts.map(|attempt| ConnectionStatus {
            nickname: attempt.peer.and_then(|peer| self.nickname(peer)),
            ..attempt
        })
    }

    fn peer(&self, id: PeerId) -> PeerStatus {
        let (addresses, version) = if id == self.config.id {
            (self.config.addresses.clone(), self.config.version.clone())
        } else {
            let info = self.peers.info(id);
            let version = info.map(|info| info.version.clone()).unwrap_or_default();
            (self.dialer.addresses(id), version)
        };

        PeerStatus {
            id,
            nickname: self.nickname(id).unwrap_or_default(),
            version,
            reachable: self.topology.reaches(id),
            via: self.topology.route(id).map(|route| route.next),
            addresses,
            links: self.topology.links(id),
            records: self.replica.count(id),
            changes: self.replica.position(id).version,
        }
    }

    fn nickname(&self, peer: PeerId) -> Option<String> {
        if peer == self.config.id {
            return Some(self.config.nickname.clone());
        }
        Some(self.peers.info(peer)?.nickname.clone())
    }
}
