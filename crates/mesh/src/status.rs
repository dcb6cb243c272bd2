//! Builds the [`MeshStatus`] snapshot from the state machine.

use std::net::SocketAddr;
use std::time::Instant;

use weave_common::nicknames::Nicknames;
use weave_common::nicknames::short_list;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning};

use super::absent::Absent;
use super::config::MeshStateConfig;
use super::dial::Neighbourhood;
use super::dial::dialer::Dialer;
use super::gossip::replica::Replica;
use super::gossip::topology::Topology;
use super::lapsed::Lapsed;
use super::members::Members;
use super::password::PasswordKey;
use super::peers::Peers;
use super::problems::Problems;
use super::session::ConnId;
use super::session::table::{Link, Sessions};
use super::standing::Standing;
use super::{
    ConnectionState, ConnectionStatus, Kind, MeshCounters, MeshStatus, PeerStatus, Refusal,
    RotationStatus, WaitingHost,
};

/// A read-only view of the parts of the state machine that the status covers.
pub(super) struct StatusView<'a> {
    pub(super) config: &'a MeshStateConfig,
    pub(super) sessions: &'a Sessions,
    pub(super) dialer: &'a Dialer,
    pub(super) replica: &'a Replica,
    pub(super) topology: &'a Topology,
    pub(super) peers: &'a Peers,
    pub(super) absent: &'a Absent,
    pub(super) members: &'a Members,
    pub(super) lapsed: &'a Lapsed,
    pub(super) problems: &'a Problems,
}

impl StatusView<'_> {
    pub(super) fn status(&self, waiting: Vec<WaitingHost>, now: Instant) -> MeshStatus {
        let key = self.members.roster.passwords().current();
        let tombstones = self.replica.tombstones();
        let rotation = self.rotation();

        let mut peers = self.peers();
        let mut shut_out = self.shut_out(&peers);
        let mut missing = Vec::new();
        for peer in self
            .absent
            .ids()
            .filter(|peer| self.peers.has_failed(*peer))
        {
            peers.push(self.peer(peer));
            if self.lapsed.contains(peer) {
                shut_out.push(peer);
            } else {
                missing.push(peer);
            }
        }

        let mut warnings = self.warnings(now);
        if let Some(rotation) = &rotation {
            warnings.extend(self.pending_warning(rotation));
        }
        warnings.extend(self.diverged_warning());

        MeshStatus {
            id: self.config.id,
            nickname: self.config.nickname.clone(),
            password: key.is_some(),
            generated: key.is_some_and(PasswordKey::is_generated),
            waiting,
            swarm: self.members.is_restricted(),
            targets: self.dialer.targets().to_vec(),
            dial_outcomes: self.dialer.outcomes(|peer| self.topology.reaches(peer)),
            connections: self.connections(now),
            rotation,
            removal: self.removal_warning(&shut_out),
            shut_out,
            missing,
            peers,
            tombstones: tombstones.values().sum(),
            name_tombstones: tombstones.get(&Kind::NAME.0).copied().unwrap_or(0),
            warnings,
            // Only the shell knows these, and overwrites them.
            listening: Err("the listener has not started".to_owned()),
            counters: MeshCounters::default(),
        }
    }

    /// Returns the established sessions, followed by the connection attempts.
    fn connections(&self, now: Instant) -> Vec<ConnectionStatus> {
        let sessions = self.sessions.iter();
        let established = sessions.map(|(conn, link)| self.established(conn, link));
        established.chain(self.attempts(now)).collect()
    }

    /// Returns all peers that have not been removed.
    fn peers(&self) -> Vec<PeerStatus> {
        let mut peers = Vec::new();
        for (peer, _) in self.replica.positions() {
            if self.standing(peer) != Standing::Removed {
                peers.push(self.peer(peer));
            }
        }
        peers
    }

    fn shut_out(&self, peers: &[PeerStatus]) -> Vec<PeerId> {
        let mut shut_out = Vec::new();
        for peer in peers {
            if !peer.reachable && self.standing(peer.id) == Standing::ShutOut {
                shut_out.push(peer.id);
            }
        }
        shut_out
    }

    fn standing(&self, peer: PeerId) -> Standing {
        Standing::of(peer, self.members, self.lapsed, self.replica)
    }

    fn rotation(&self) -> Option<RotationStatus> {
        let roster = &self.members.roster;
        let keyring = roster.keyring()?;

        // A member that was forgotten may still return, but nobody is waiting for it.
        let mut pending = Vec::new();
        for &peer in keyring.members() {
            let is_known = self.replica.contains(peer) || !self.dialer.addresses(peer).is_empty();
            let is_other = peer != self.config.id && !keyring.has_removed(peer);
            if is_other && is_known && !roster.is_up_to_date(peer) {
                pending.push(peer);
            }
        }

        Some(RotationStatus {
            generation: keyring.generation(),
            author: keyring.author(),
            removed: keyring
                .removed()
                .rev()
                .take(RotationStatus::MAX_REMOVED)
                .cloned()
                .collect(),
            pending,
            outdated_settings: Vec::new(),
            diverged: roster.diverged().collect(),
        })
    }

    fn pending_warning(&self, rotation: &RotationStatus) -> Option<Warning> {
        let hosts = self.names(rotation.pending.iter().copied())?;
        Some(Warning::new(
            Code::PASSWORD_OUTDATED,
            format!(
                "these hosts have not yet learned of the latest removal or password change, and \
                 may still admit removed hosts: {hosts}"
            ),
            "they learn of it when they reconnect; if one is gone for good, remove it with `weave \
             remove`",
        ).about("pending").local())
    }

    fn diverged_warning(&self) -> Option<Warning> {
        let hosts = self.names(self.members.roster.diverged())?;
        let message = format!(
            "the mesh has split, because its two sides have accepted conflicting removals; the \
             other side includes: {hosts}"
        );
        let remedy = "launch the hosts of one side with the WEAVE_PASSWORD that `weave password` \
                      prints on the other, and repeat the removals that `weave status` no longer \
                      lists";
        Some(Warning::new(Code::MESH_SPLIT, message, remedy).outage())
    }

    /// Returns a short list of the peers' names, or `None` if there are no peers.
    fn names(&self, peers: impl Iterator<Item = PeerId>) -> Option<String> {
        let mut peers = peers.peekable();
        peers.peek()?;

        let mut all = vec![(self.config.id, self.config.nickname.clone())];
        for peer in self.peers.ids().chain(self.absent.ids()) {
            all.push((peer, self.nickname(peer).unwrap_or_default()));
        }
        let names = Nicknames::new(all.iter().map(|(peer, name)| (*peer, name.as_str())));
        Some(names.list(peers))
    }

    fn removal_warning(&self, shut_out: &[PeerId]) -> Option<Warning> {
        // A host that is in touch with its mesh has merely dialled another one.
        if shut_out.is_empty() && !self.sessions.active().is_empty() {
            return None;
        }

        // Each of these includes its remedy.
        let mut refusals = [Refusal::RemovedFromMeshHere, Refusal::RemovedHere].into_iter();
        let refusal = refusals.find(|refusal| self.dialer.has_refusal(refusal))?;
        Some(
            Warning::new(Code::HOST_REMOVED, refusal.to_string(), "")
                .outage()
                .local(),
        )
    }

    fn warnings(&self, now: Instant) -> Vec<Warning> {
        let mut warnings = self.problems.list(now);

        // One name server that fails affects all names, so they share a warning.
        let mut failures = Vec::new();
        for target in self.dialer.targets() {
            if let Some(error) = &target.error {
                failures.push(format!(
                    "{} (from {}): {error}",
                    target.target, target.source
                ));
            }
        }
        if !failures.is_empty() {
            let remedy = "check this host's name server and the names, or replace the list of \
                          hosts with `weave launch HOST...`";
            let message = short_list(failures);
            warnings.push(Warning::new(Code::HOSTNAME_UNRESOLVED, message, remedy));
        }
        warnings
    }

    fn established(&self, conn: ConnId, link: &Link) -> ConnectionStatus {
        let peer = link.peer();
        let reason = if self.sessions.active().get(&peer) == Some(&conn) {
            String::new()
        } else {
            "inactive: another session with that host is in use".to_owned()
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

    pub(super) fn peer(&self, id: PeerId) -> PeerStatus {
        let mut advertised = self.config.addresses.first();
        let (addresses, version) = if id == self.config.id {
            (self.config.addresses.clone(), self.config.version.clone())
        } else {
            let info = self.peers.info(id);
            advertised = info.and_then(|info| info.addresses.first());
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
            port: advertised.map(SocketAddr::port),
            links: self.topology.links(id),
            records: self.replica.count(id),
            changes: self.replica.position(id).version,
        }
    }

    pub(super) fn nickname(&self, peer: PeerId) -> Option<String> {
        if peer == self.config.id {
            return Some(self.config.nickname.clone());
        }
        match self.peers.info(peer) {
            Some(info) => Some(info.nickname.clone()),
            None => self.absent.nickname(peer).map(str::to_owned),
        }
    }
}
