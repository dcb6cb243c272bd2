//! Decides which service gets a port on this host, and which of its backends get new connections.
//!
//! A host opens a port for another host's containers only if its own settings list that port,
//! because the opening host bears the risk.
//!
//! A host's own containers go first. Among the other services, all hosts decide alike, because they
//! have the same records, unless the mesh is partitioned.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_common::port_range::PortRange;
use weave_common::types::{PeerId, SegmentId};
use weave_linux::ip_version::IpVersion;
use weave_mesh::{Availability, Presence};
use weave_policy::Protocol;

use crate::label::PublishedPort;
use crate::layout::{Choices, Socket};
use crate::record::{Backend, Claim};

/// A backend with its segment and host.
#[derive(Debug, Clone, Copy)]
pub(super) struct Located<'a> {
    pub segment: &'a SegmentId,
    pub peer: PeerId,
    pub distance: Distance,
    pub presence: Presence,
    /// Whether this daemon has yet to find out, since its start, if the host is alive.
    pub is_awaited: bool,
    pub backend: &'a Backend,
}

impl Located<'_> {
    fn has_failed(&self) -> bool {
        self.presence == Presence::Failed
    }

    /// Returns whether the backend's host has left the mesh, and misses its heartbeats too.
    pub(super) fn is_lost(&self) -> bool {
        matches!(self.presence, Presence::Overdue | Presence::Failed)
    }
}

/// The reachability of a backend's host, ordered from most to least preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Distance {
    Local,
    Reachable,
    /// The host has failed, is suspected of that, or is restarting its daemon and still forwards.
    Unreachable,
    /// The host's gateway is not on the transit segment.
    Disconnected,
}

/// Identifies a [`Publication`] by its port, service and segment.
pub(super) type ClaimKey<'a> = (PublishedPort, &'a str, &'a SegmentId);

/// A port as one service claims it.
#[derive(Debug, Clone)]
pub(super) struct Publication<'a> {
    pub port: PublishedPort,
    pub segment: &'a SegmentId,
    pub service: &'a str,
    pub rank: u64,
    /// Whether this host has agreed to pass the port on to other hosts.
    pub is_accepted: bool,
    /// Whether this claim yields to other claims regardless of rank, because its hosts have failed
    /// or an update has superseded it.
    must_yield: bool,
    pub backends: Vec<(Located<'a>, &'a Claim)>,
    /// The service that has the port instead, and one of its containers.
    pub winner: Option<(&'a str, &'a str)>,
}

/// Groups the claims of all backends by service, and resolves the conflicts between them. This host
/// opens the `accepted` ports for other hosts.
pub(super) fn resolve<'a>(
    backends: &[Located<'a>],
    accepted: &[PortRange],
) -> Vec<Publication<'a>> {
    let mut grouped = BTreeMap::new();
    for located in backends {
        let service = located.backend.service.as_str();
        for claim in &located.backend.claims {
            let publication = grouped
                .entry((claim.port, service, located.segment))
                .or_insert_with(|| Publication {
                    port: claim.port,
                    segment: located.segment,
                    service,
                    rank: claim.rank,
                    is_accepted: !claim.port.is_loopback()
                        && claim.port.range().is_within(accepted),
                    must_yield: false,
                    backends: Vec::new(),
                    winner: None,
                });
            publication.rank = publication.rank.min(claim.rank);
            publication.backends.push((*located, claim));
        }
    }

    // Only publications whose numbers overlap, directly or through others, can conflict.
    let mut all: Vec<_> = grouped.into_values().collect();
    all.sort_by_key(|p| (p.port.protocol, p.port.first));
    let mut start = 0;
    let mut last = 0;
    for index in 0..all.len() {
        let port = all[index].port;
        last = last.max(port.last);
        let next = all.get(index + 1).map(|next| next.port);
        if next.is_none_or(|next| next.protocol != port.protocol || next.first > last) {
            choose_winners(&mut all[start..=index]);
            (start, last) = (index + 1, 0);
        }
    }

    all.sort_by_key(|p| (p.port.first, p.port.protocol));
    all
}

/// Sorts competing publications by precedence, and gives each port to the first that claims it.
fn choose_winners(all: &mut [Publication<'_>]) {
    for index in 0..all.len() {
        all[index].must_yield = all[index].has_failed() || all[index].is_superseded(all);
    }

    all.sort_by_key(|p| (p.must_yield, !p.is_local(), p.rank, p.claim()));
    for index in 0..all.len() {
        if all[index].is_candidate() {
            let port = all[index].port;
            let mut earlier = all[..index].iter();
            let winner = earlier.find(|other| other.port.overlaps(&port) && other.is_winner());
            all[index].winner = winner.map(|other| (other.service, other.container()));
        }
    }
}

impl<'a> Publication<'a> {
    pub(super) fn claim(&self) -> ClaimKey<'a> {
        (self.port, self.service, self.segment)
    }

    /// Returns the name of one of the containers, preferably a local one.
    pub(crate) fn container(&self) -> &'a str {
        let all = self.backends.iter().map(|(located, _)| located);
        let nearest = all.min_by_key(|located| located.distance);
        nearest.map_or(self.service, |located| located.backend.container.as_str())
    }

    /// Returns whether one of the containers is on this host.
    pub(crate) fn is_local(&self) -> bool {
        let mut backends = self.backends.iter();
        backends.any(|(located, _)| located.distance == Distance::Local)
    }

    /// Returns whether this host opens the port, unless another service or a process has it.
    pub(super) fn is_candidate(&self) -> bool {
        self.is_accepted || self.is_local()
    }

    /// Returns whether this host opens the port, unless a process has it.
    pub(super) fn is_winner(&self) -> bool {
        self.is_candidate() && self.winner.is_none()
    }

    /// Returns a copy with only the backends that this host may forward to. Loopback addresses and
    /// ports that the host has not accepted lead only to local backends.
    pub(super) fn permitted(&self, is_loopback: bool) -> Self {
        let mut permitted = self.clone();
        if is_loopback || !self.is_accepted {
            let backends = &mut permitted.backends;
            backends.retain(|(located, _)| located.distance == Distance::Local);
        }
        permitted
    }

    /// Returns the container's port of the backend that is most likely to get a connection.
    pub(crate) fn target(&self) -> u16 {
        let backends = self.backends.iter();
        let best =
            backends.min_by_key(|(located, _)| (!located.backend.is_ready, located.distance));
        best.map_or(self.port.first, |(_, claim)| claim.target)
    }

    /// Returns whether any backend has an address of this version.
    pub(super) fn has_version(&self, version: IpVersion) -> bool {
        self.sockets(version).next().is_some()
    }

    /// Returns the sockets to which this host sends the connections for each backend. For a range,
    /// each socket has the first port.
    pub(crate) fn sockets(
        &self,
        version: IpVersion,
    ) -> impl Iterator<Item = (Located<'a>, Socket)> {
        self.backends.iter().filter_map(move |(located, claim)| {
            let mut addresses = located.backend.addresses.iter().copied();
            let address: IpAddr = addresses.find(|address| version.has(*address))?;
            let port = match located.distance {
                Distance::Local => claim.target,
                _ => claim.transit_port,
            };
            let socket = Socket {
                address,
                protocol: self.port.protocol,
                port,
            };
            Some((*located, socket))
        })
    }

    /// Returns the ready backends for which `is_current` holds. New connections go to the nearest of
    /// those with the best [`Availability`].
    ///
    /// While no backend is ready, TCP clients retransmit their SYN. Datagrams would be lost, so
    /// they go to the unready backends, and UDP flows last as long as with `-p`.
    pub(crate) fn choices(
        &self,
        version: IpVersion,
        is_current: impl Fn(Distance, &Socket) -> bool,
    ) -> Choices {
        let mut ready = Vec::new();
        for (located, socket) in self.sockets(version) {
            if located.distance != Distance::Disconnected && is_current(located.distance, &socket) {
                ready.push((located, socket));
            }
        }
        let is_ready = |located: &Located<'_>| located.backend.is_ready;
        let has_ready = ready
            .iter()
            .any(|(located, _)| is_ready(located) && !located.has_failed());
        if has_ready || self.port.protocol == Protocol::Tcp {
            ready.retain(|(located, _)| is_ready(located));
        }
        ready.sort_unstable_by_key(|(_, socket)| *socket);
        let rank = |located: &Located<'_>| {
            (
                Availability::new(located.presence, is_ready(located)),
                located.distance,
            )
        };
        let best = ready.iter().map(|(located, _)| rank(located)).min();

        let mut choices = Choices::default();
        for (located, socket) in ready {
            if Some(rank(&located)) == best {
                choices.nearest.push(socket);
            } else if located.distance == Distance::Reachable {
                choices.others.push(socket);
            } else if located.is_awaited {
                choices.uncertain.push(socket);
            }
        }
        choices
    }

    /// Returns whether the hosts of all backends have failed.
    pub(super) fn has_failed(&self) -> bool {
        self.backends
            .iter()
            .all(|(located, _)| located.has_failed())
    }

    /// Returns whether an update has changed the service's entry, and only the new one is ready.
    fn is_superseded(&self, all: &[Self]) -> bool {
        let is_successor = |other: &Self| {
            (other.segment, other.service) == (self.segment, self.service)
                && other.port.overlaps(&self.port)
                && other.is_candidate()
                && other.is_ready()
        };
        !self.is_ready() && all.iter().any(is_successor)
    }

    fn is_ready(&self) -> bool {
        let mut backends = self.backends.iter();
        backends.any(|(located, _)| located.backend.is_ready && !located.has_failed())
    }
}
