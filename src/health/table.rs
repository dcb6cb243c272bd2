//! The observations of all hosts, as a sans-IO state machine.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tracing::info;

use super::record::{self, Condition, Placement};
use super::status::{
    AddressUsage, FaultyPath, FullNetwork, HealthStatus, LostHost, ServiceHealth, ServiceHost,
};
use crate::common::types::{PeerId, SegmentId};
use crate::mesh::{Key, Kind, MeshEvent};
use crate::network::PathFault;

/// How long a host may be unreachable before it counts as lost. This covers a restart or an upgrade
/// of its daemon on a busy machine.
const LOST_AFTER: Duration = Duration::from_secs(30);

/// The most faults of each kind that a host reports. One that has more is itself the cause.
const MAX_FAULTS: usize = 32;

/// What this host runs and observes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Observations {
    /// The local services by name, or `None` until Docker has listed its containers.
    pub services: Option<BTreeMap<String, Placement>>,
    /// The faulty paths to other peers, each with its loss in percent if that is the fault.
    pub paths: Vec<(PeerId, PathFault, Option<u8>)>,
    pub addresses: Vec<AddressUsage>,
}

#[derive(Debug)]
pub(super) struct Table {
    own_id: PeerId,
    own: Host,
    others: BTreeMap<PeerId, Host>,
    addresses: Vec<AddressUsage>,
    /// Whether the other hosts have been told to drop the records of our previous run.
    is_complete: bool,
    outbox: VecDeque<(Key, Option<Bytes>)>,
}

#[derive(Debug, Default)]
struct Host {
    /// `None` while the host is reachable.
    absence: Option<Absence>,
    /// The encoded [`Placement`]s by name, which share their memory with the mesh's replica.
    services: BTreeMap<Bytes, Bytes>,
    condition: Condition,
}

#[derive(Debug, Clone, Copy)]
struct Absence {
    since: Instant,
    /// Whether the path to the host failed before its session did, which no restart causes.
    was_silent: bool,
}

impl Table {
    pub(super) fn new(own_id: PeerId) -> Self {
        Self {
            own_id,
            own: Host::default(),
            others: BTreeMap::new(),
            addresses: Vec::new(),
            is_complete: false,
            outbox: VecDeque::new(),
        }
    }

    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        match event {
            MeshEvent::Record { owner, key, value } if owner != self.own_id => {
                self.handle_record(owner, key, value, now);
            }
            MeshEvent::Reachable { peer, .. } if peer != self.own_id => {
                self.others.entry(peer).or_default().absence = None;
            }
            MeshEvent::Unreachable { peer } => {
                let was_silent = self
                    .own
                    .condition
                    .paths
                    .contains(&(peer, PathFault::Down, None));
                if let Some(host) = self.others.get_mut(&peer) {
                    host.absence.get_or_insert(Absence {
                        since: now,
                        was_silent,
                    });
                }
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                self.others.remove(&peer);
            }
            _ => {}
        }
    }

    pub(super) fn set_observations(&mut self, observations: Observations) {
        let Observations {
            services,
            mut paths,
            addresses,
        } = observations;

        paths.sort_by_key(|(peer, fault, _)| (*fault, *peer));
        paths.truncate(MAX_FAULTS);
        let full = addresses.iter().filter(|usage| usage.is_full());
        let full = full.map(|usage| (usage.network.clone(), usage.usable_addresses));
        self.set_condition(Condition {
            is_leaving: self.own.condition.is_leaving,
            paths,
            full_networks: full.take(MAX_FAULTS).collect(),
        });
        self.addresses = addresses;

        if let Some(services) = services {
            self.set_services(services);
        }
    }

    pub(super) fn set_leaving(&mut self, is_leaving: bool) {
        self.set_condition(Condition {
            is_leaving,
            ..self.own.condition.clone()
        });
    }

    /// Returns the next record to publish or delete.
    #[must_use]
    pub(super) fn poll_publish(&mut self) -> Option<(Key, Option<Bytes>)> {
        self.outbox.pop_front()
    }

    pub(super) fn status(&self, now: Instant) -> HealthStatus {
        let mut status = HealthStatus {
            services: self.services(),
            addresses: self.addresses.clone(),
            ..HealthStatus::default()
        };

        for (peer, host) in self.hosts() {
            let Some(Absence { since, was_silent }) = host.absence else {
                self.add_faults(peer, &host.condition, &mut status);
                continue;
            };

            let absent_for = now.saturating_duration_since(since);
            if host.condition.is_leaving {
                status.departed_hosts.push(peer);
            } else if was_silent || absent_for >= LOST_AFTER {
                let unreachable_seconds = absent_for.as_secs();
                status.lost_hosts.push(LostHost {
                    peer,
                    unreachable_seconds,
                });
            }
        }
        status
    }

    fn handle_record(&mut self, owner: PeerId, key: Key, value: Option<Bytes>, now: Instant) {
        if value.is_none() && !self.others.contains_key(&owner) {
            return;
        }

        // A host's records arrive before it is reachable, and after our restart even if it is dead.
        let host = self.others.entry(owner).or_insert_with(|| Host {
            absence: Some(Absence {
                since: now,
                was_silent: false,
            }),
            ..Host::default()
        });
        match (key.kind, value) {
            (Kind::PLACEMENT, Some(value)) => _ = host.services.insert(key.id, value),
            (Kind::PLACEMENT, None) => _ = host.services.remove(&key.id),
            (Kind::CONDITION, value) => {
                let condition = value.and_then(|value| record::decode(&value));
                host.condition = condition.unwrap_or_default();
            }
            _ => {}
        }
    }

    fn set_condition(&mut self, condition: Condition) {
        if condition == self.own.condition {
            return;
        }

        let Condition {
            paths,
            full_networks,
            ..
        } = &condition;
        if *paths != self.own.condition.paths {
            let paths = paths
                .iter()
                .map(|(peer, fault, _)| format!("{} {fault}", peer.short()));
            info!(faulty = ?Vec::from_iter(paths), "the paths to other hosts have changed");
        }
        if *full_networks != self.own.condition.full_networks {
            info!(full = ?full_networks, "the networks without a free address have changed");
        }

        let value = (condition != Condition::default()).then(|| record::encode(&condition));
        self.outbox
            .push_back((Key::new(Kind::CONDITION, Bytes::new()), value));
        self.own.condition = condition;
    }

    fn set_services(&mut self, services: BTreeMap<String, Placement>) {
        let key = |name: &Bytes| Key::new(Kind::PLACEMENT, name.clone());
        let mut previous = std::mem::take(&mut self.own.services);

        for (name, placement) in services {
            let (name, value) = (Bytes::from(name), record::encode(&placement));
            if previous.remove(&name).as_ref() != Some(&value) {
                self.outbox.push_back((key(&name), Some(value.clone())));
            }
            self.own.services.insert(name, value);
        }
        for name in previous.keys() {
            self.outbox.push_back((key(name), None));
        }

        if !self.is_complete {
            self.is_complete = true;
            self.outbox
                .push_back((Key::complete(Kind::PLACEMENT), Some(Bytes::new())));
        }
    }

    fn hosts(&self) -> impl Iterator<Item = (PeerId, &Host)> {
        let others = self.others.iter().map(|(peer, host)| (*peer, host));
        [(self.own_id, &self.own)].into_iter().chain(others)
    }

    /// Adds the faults that a reachable host reports.
    fn add_faults(&self, peer: PeerId, condition: &Condition, status: &mut HealthStatus) {
        // The path to an unreachable host is not a fault of its own.
        for &(to, fault, loss_percent) in condition.paths.iter().take(MAX_FAULTS) {
            if to == self.own_id
                || self
                    .others
                    .get(&to)
                    .is_some_and(|host| host.absence.is_none())
            {
                status.faulty_paths.push(FaultyPath {
                    from: peer,
                    to,
                    fault,
                    loss_percent,
                });
            }
        }

        for (network, usable_addresses) in condition.full_networks.iter().take(MAX_FAULTS) {
            status.full_networks.push(FullNetwork {
                network: printable(network.as_bytes()),
                peer,
                usable_addresses: *usable_addresses,
            });
        }
    }

    fn services(&self) -> Vec<ServiceHealth> {
        let mut by_name = BTreeMap::<&Bytes, Vec<_>>::new();
        for (peer, host) in self.hosts().filter(|(_, host)| !host.condition.is_leaving) {
            for (name, value) in &host.services {
                if let Some(placement) = record::decode(value) {
                    let reachable = host.absence.is_none();
                    by_name
                        .entry(name)
                        .or_default()
                        .push((peer, reachable, placement));
                }
            }
        }

        let services = by_name.into_iter();
        services
            .map(|(name, placements)| service(name, placements))
            .collect()
    }
}

/// Combines the placements of a service, each given with its host and whether that is reachable.
fn service(name: &[u8], placements: Vec<(PeerId, bool, Placement)>) -> ServiceHealth {
    let mut hosts = Vec::new();
    let mut claims = BTreeMap::<SegmentId, Vec<PeerId>>::new();
    for (peer, reachable, placement) in placements {
        let Placement {
            containers,
            ready,
            exclusive_on,
        } = placement;
        hosts.push(ServiceHost {
            peer,
            reachable,
            containers,
            ready,
        });

        // A second copy is the usual way to replace one on a dead host.
        if reachable {
            for segment in exclusive_on {
                claims.entry(segment).or_default().push(peer);
            }
        }
    }

    let contested = claims.into_values().filter(|peers| peers.len() > 1);
    let diverging: BTreeSet<_> = contested.flatten().collect();
    ServiceHealth {
        name: printable(name),
        hosts,
        diverging_hosts: diverging.into_iter().collect(),
    }
}

/// Escapes a name from another host, which could otherwise add lines to the warnings.
fn printable(name: &[u8]) -> String {
    name.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: PeerId = PeerId::from_bytes([1; 16]);
    const OTHER: PeerId = PeerId::from_bytes([2; 16]);

    /// This host's table and that of another, which is reachable.
    struct Pair {
        own: Table,
        other: Table,
        now: Instant,
    }

    impl Pair {
        fn new() -> Self {
            let mut pair = Self {
                own: Table::new(OWN),
                other: Table::new(OTHER),
                now: Instant::now(),
            };
            pair.handle(MeshEvent::Reachable {
                peer: OTHER,
                address: None,
            });
            pair
        }

        fn handle(&mut self, event: MeshEvent) {
            self.own.handle_mesh_event(event, self.now);
        }

        /// Delivers the other host's records, and returns our status after `delay`.
        fn status_after(&mut self, delay: Duration) -> HealthStatus {
            while let Some((key, value)) = self.other.poll_publish() {
                self.handle(MeshEvent::Record {
                    owner: OTHER,
                    key,
                    value,
                });
            }
            self.now += delay;
            self.own.status(self.now)
        }

        fn status(&mut self) -> HealthStatus {
            self.status_after(Duration::ZERO)
        }
    }

    fn database_on(network: &str) -> Observations {
        let placement = Placement {
            containers: 1,
            ready: 1,
            exclusive_on: [SegmentId::of_name(network)].into(),
        };
        Observations {
            services: Some([("db".to_owned(), placement)].into()),
            ..Observations::default()
        }
    }

    fn path_to(peer: PeerId, fault: PathFault) -> Observations {
        Observations {
            paths: vec![(peer, fault, None)],
            ..Observations::default()
        }
    }

    #[test]
    fn a_host_is_lost_with_its_services_unless_it_returns_in_time() {
        let mut pair = Pair::new();
        pair.other.set_observations(database_on("web"));

        for _ in 0..3 {
            pair.handle(MeshEvent::Unreachable { peer: OTHER });
            let status = pair.status_after(LOST_AFTER / 2);
            assert_eq!(
                (status.lost_hosts.len(), status.lost_services().count()),
                (0, 0)
            );
            pair.handle(MeshEvent::Reachable {
                peer: OTHER,
                address: None,
            });
        }

        pair.handle(MeshEvent::Unreachable { peer: OTHER });
        let status = pair.status_after(LOST_AFTER);
        assert_eq!(
            (status.lost_hosts.len(), status.lost_services().count()),
            (1, 1)
        );

        pair.handle(MeshEvent::Forgotten { peer: OTHER });
        assert_eq!(pair.status(), HealthStatus::default());
    }

    #[test]
    fn a_host_whose_path_failed_first_is_lost_at_once() {
        let mut pair = Pair::new();
        pair.own.set_observations(path_to(OTHER, PathFault::Down));
        assert_eq!(pair.status().faulty_paths.len(), 1);

        pair.handle(MeshEvent::Unreachable { peer: OTHER });
        let status = pair.status();
        assert_eq!((status.faulty_paths.len(), status.lost_hosts.len()), (0, 1));
    }

    #[test]
    fn a_host_that_has_left_is_not_missed() {
        let mut pair = Pair::new();
        pair.other.set_leaving(true);
        pair.other.set_observations(database_on("web"));
        pair.handle(MeshEvent::Unreachable { peer: OTHER });

        let expected = HealthStatus {
            departed_hosts: vec![OTHER],
            ..HealthStatus::default()
        };
        assert_eq!(pair.status_after(LOST_AFTER), expected);
    }

    #[test]
    fn volumes_diverge_only_on_a_common_network_of_reachable_hosts() {
        let mut pair = Pair::new();
        pair.own.set_observations(database_on("web"));

        pair.other.set_observations(database_on("staging"));
        assert_eq!(pair.status().services[0].diverging_hosts, []);

        pair.other.set_observations(database_on("web"));
        assert_eq!(pair.status().services[0].diverging_hosts, [OWN, OTHER]);

        pair.handle(MeshEvent::Unreachable { peer: OTHER });
        assert_eq!(pair.status().services[0].diverging_hosts, []);
    }

    #[test]
    fn the_faults_of_other_hosts_are_shown_until_they_end() {
        let mut pair = Pair::new();
        pair.other.set_observations(path_to(OWN, PathFault::Tcp));
        assert_eq!(pair.status().faulty_paths[0].from, OTHER);

        pair.other.set_observations(path_to(OWN, PathFault::Tcp));
        assert_eq!(pair.other.poll_publish(), None);

        pair.other.set_observations(Observations::default());
        assert_eq!(pair.status(), HealthStatus::default());
    }
}
