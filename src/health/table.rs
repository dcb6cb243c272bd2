//! The observations of all hosts, as a sans-IO state machine.

use std::collections::BTreeMap;
use std::time::Instant;

use tracing::info;
use weave_common::types::PeerId;
use weave_mesh::{Kind, MeshEvent, Presence, Records};
use weave_network::PathFault;

use super::record::{self, Condition, Placement};
use super::status::{
    AddressUsage, FaultyPath, FullNetwork, HealthStatus, LostHost, ServiceHealth, ServiceHost,
};

/// The most faults of each kind that a host reports. One that has more is itself the cause.
const MAX_FAULTS: usize = 32;

/// This host's services, path faults and address usage.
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
    /// All hosts, including this one.
    hosts: BTreeMap<PeerId, Host>,
    addresses: Vec<AddressUsage>,
    /// Whether Docker has listed the local services since the daemon started.
    knows_services: bool,
}

#[derive(Debug, Default)]
struct Host {
    presence: Presence,
    /// Since when the host is unreachable, at most since this daemon started.
    absent_since: Option<Instant>,
    /// The [`Placement`]s by name.
    services: (Records, Presence),
    condition: (Condition, Presence),
}

impl Table {
    pub(super) fn new(own_id: PeerId) -> Self {
        let own = Host {
            presence: Presence::Reachable,
            absent_since: None,
            services: (Records::default(), Presence::Reachable),
            condition: (Condition::default(), Presence::Reachable),
        };
        Self {
            own_id,
            hosts: BTreeMap::from([(own_id, own)]),
            addresses: Vec::new(),
            knows_services: false,
        }
    }

    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        match event {
            MeshEvent::Records {
                owner,
                kind,
                records,
                presence,
            } => {
                self.hosts
                    .entry(owner)
                    .or_default()
                    .set(kind, records, presence, now);
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                self.hosts.remove(&peer);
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
        let condition = Condition {
            is_leaving: self.own().condition.0.is_leaving,
            paths,
            full_networks: full.take(MAX_FAULTS).collect(),
        };
        log_changes(&self.own().condition.0, &condition);
        self.own().condition.0 = condition;
        self.addresses = addresses;

        if let Some(services) = services {
            let encoded = services
                .iter()
                .map(|(name, placement)| (name, record::encode(placement)));
            self.own().services.0 = encoded.collect();
            self.knows_services = true;
        }
    }

    pub(super) fn set_leaving(&mut self, is_leaving: bool) {
        self.own().condition.0.is_leaving = is_leaving;
    }

    /// Returns this host's records of each kind that it knows by now.
    pub(super) fn records(&self) -> Vec<(Kind, Records)> {
        let own = &self.hosts[&self.own_id];
        let (condition, _) = &own.condition;
        let record = (*condition != Condition::default()).then(|| ("", record::encode(condition)));

        let mut records = vec![(Kind::CONDITION, Records::from_iter(record))];
        if self.knows_services {
            records.push((Kind::PLACEMENT, own.services.0.clone()));
        }
        records
    }

    fn departed_hosts(&self) -> Vec<PeerId> {
        let mut departed = Vec::new();
        for (peer, host) in &self.hosts {
            if host.absent_since.is_some() && host.condition.0.is_leaving {
                departed.push(*peer);
            }
        }
        departed
    }

    pub(super) fn status(&self, now: Instant) -> HealthStatus {
        let mut status = HealthStatus {
            services: self.services(),
            addresses: self.addresses.clone(),
            departed_hosts: self.departed_hosts(),
            ..HealthStatus::default()
        };

        for (&peer, host) in &self.hosts {
            let (condition, presence) = &host.condition;
            let Some(since) = host.absent_since else {
                if *presence == Presence::Reachable {
                    self.add_faults(peer, condition, &mut status);
                }
                continue;
            };

            if !condition.is_leaving && host.presence == Presence::Failed {
                let unreachable_seconds = now.saturating_duration_since(since).as_secs();
                status.lost_hosts.push(LostHost {
                    peer,
                    unreachable_seconds,
                });
            }
        }
        status
    }

    fn own(&mut self) -> &mut Host {
        self.hosts.entry(self.own_id).or_default()
    }

    /// Adds the faults that a reachable host reports.
    fn add_faults(&self, peer: PeerId, condition: &Condition, status: &mut HealthStatus) {
        // The path to an unreachable host is not a fault of its own.
        for &(to, fault, loss_percent) in condition.paths.iter().take(MAX_FAULTS) {
            if self
                .hosts
                .get(&to)
                .is_some_and(|host| host.presence == Presence::Reachable)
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
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (&peer, host) in self
            .hosts
            .iter()
            .filter(|(_, host)| !host.condition.0.is_leaving)
        {
            let (services, presence) = &host.services;
            for (name, value) in services.iter() {
                if let Some(placement) = record::decode(value) {
                    let reachable = *presence == Presence::Reachable;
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

impl Host {
    fn set(&mut self, kind: Kind, records: Records, presence: Presence, now: Instant) {
        match kind {
            Kind::PEER if presence == Presence::Reachable => {
                self.presence = presence;
                self.absent_since = None;
            }
            Kind::PEER => {
                self.presence = presence;
                self.absent_since.get_or_insert(now);
            }
            Kind::PLACEMENT => self.services = (records, presence),
            Kind::CONDITION => {
                let condition = records.get("").and_then(record::decode);
                self.condition = (condition.unwrap_or_default(), presence);
            }
            _ => {}
        }
    }
}

fn log_changes(old: &Condition, new: &Condition) {
    if new.paths != old.paths {
        let paths = new
            .paths
            .iter()
            .map(|(peer, fault, _)| format!("{} {fault}", peer.short()));
        info!(faulty = ?Vec::from_iter(paths), "the paths to other hosts have changed");
    }
    if new.full_networks != old.full_networks {
        info!(full = ?new.full_networks, "the networks without a free address have changed");
    }
}

/// Combines the placements of a service, each given with its host and whether that is reachable.
fn service(name: &[u8], placements: Vec<(PeerId, bool, Placement)>) -> ServiceHealth {
    let mut hosts = Vec::new();
    for (peer, reachable, placement) in placements {
        let Placement {
            containers,
            ready,
            crashing,
        } = placement;
        hosts.push(ServiceHost {
            peer,
            reachable,
            containers,
            ready,
            crashing,
        });
    }

    ServiceHealth {
        name: printable(name),
        hosts,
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

    /// This host's table and that of another.
    struct Pair {
        own: Table,
        other: Table,
    }

    impl Pair {
        fn new() -> Self {
            Self {
                own: Table::new(OWN),
                other: Table::new(OTHER),
            }
        }

        /// Delivers the other host's records with `presence`, and returns our status.
        fn status(&mut self, presence: Presence) -> HealthStatus {
            let now = Instant::now();
            let of_host = match presence {
                Presence::Unconfirmed => Presence::Reachable,
                presence => presence,
            };
            self.own.handle_mesh_event(
                MeshEvent::records(OTHER, Kind::PEER, &Records::default(), of_host),
                now,
            );
            for (kind, records) in self.other.records() {
                self.own
                    .handle_mesh_event(MeshEvent::records(OTHER, kind, &records, presence), now);
            }
            self.own.status(now)
        }
    }

    fn database() -> Observations {
        let placement = Placement {
            containers: 1,
            ready: 1,
            crashing: 0,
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
    fn a_host_is_lost_with_its_services_once_it_has_failed() {
        let mut pair = Pair::new();
        pair.other.set_observations(database());

        for (presence, ready, lost) in [
            (Presence::Reachable, 1, 0),
            (Presence::Missing, 0, 0),
            (Presence::Unconfirmed, 0, 0),
            (Presence::Failed, 0, 1),
        ] {
            let status = pair.status(presence);
            assert_eq!(status.services[0].ready(), ready);
            assert_eq!(
                (status.lost_hosts.len(), status.lost_services().count()),
                (lost, lost)
            );
        }

        pair.own
            .handle_mesh_event(MeshEvent::Forgotten { peer: OTHER }, Instant::now());
        assert_eq!(pair.own.status(Instant::now()), HealthStatus::default());
    }

    #[test]
    fn the_path_to_an_unreachable_host_is_no_fault_of_its_own() {
        let mut pair = Pair::new();
        pair.own.set_observations(path_to(OTHER, PathFault::Down));

        assert_eq!(pair.status(Presence::Reachable).faulty_paths.len(), 1);
        assert_eq!(pair.status(Presence::Failed).faulty_paths.len(), 0);
    }

    #[test]
    fn a_host_that_has_left_is_not_missed() {
        let mut pair = Pair::new();
        pair.other.set_leaving(true);
        pair.other.set_observations(database());

        let expected = HealthStatus {
            departed_hosts: vec![OTHER],
            ..HealthStatus::default()
        };
        assert_eq!(pair.status(Presence::Failed), expected);
    }

    #[test]
    fn the_faults_of_other_hosts_are_shown_until_they_end() {
        let mut pair = Pair::new();
        pair.other.set_observations(path_to(OWN, PathFault::Tcp));
        assert_eq!(pair.status(Presence::Reachable).faulty_paths[0].from, OTHER);

        assert_eq!(pair.status(Presence::Unconfirmed).faulty_paths, []);

        pair.other.set_observations(Observations::default());
        assert_eq!(pair.status(Presence::Reachable), HealthStatus::default());
    }
}
