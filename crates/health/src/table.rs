//! The observations of all hosts, as a sans-IO state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use tracing::info;
use weave_common::types::PeerId;
use weave_mesh::{Availability, Kind, MeshEvent, Presence, Records};
use weave_network::PathFault;

use super::placement::{MAX_SERVICES, Placement};
use super::record::{self, Condition, Stop};
use super::service::SwarmFault;
use super::status::{
    AddressUsage, FaultyPath, FullNetwork, HealthStatus, LostHost, ServiceHealth, ServiceHost,
};
use super::warnings;

/// The most faults of each kind that a host reports. One that has more is itself the cause.
const MAX_FAULTS: usize = 32;

/// The most names of changed services that are kept until a swarm manager takes them.
const MAX_CHANGED: usize = 1024;

/// This host's path faults and address usage.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observations {
    /// The faulty paths to other peers, each with its loss in percent if that is the fault.
    pub paths: Vec<(PeerId, PathFault, Option<u8>)>,
    /// The use of each network's addresses.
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
    /// The former identities of rebuilt hosts.
    replaced: BTreeSet<PeerId>,
    /// The services whose records have changed; `None` unless a swarm manager follows them.
    changed_services: Option<BTreeSet<String>>,
}

#[derive(Debug, Default)]
struct Host {
    presence: Presence,
    /// Since when the host is unreachable, at most since this daemon started.
    absent_since: Option<Instant>,
    /// The [`Placement`]s by name.
    services: (Records, Presence),
    condition: (Condition, Presence),
    stop: Option<Stop>,
    warnings: (Records, Presence),
}

impl Table {
    pub(super) fn new(own_id: PeerId) -> Self {
        let own = Host {
            presence: Presence::Reachable,
            absent_since: None,
            services: (Records::default(), Presence::Reachable),
            condition: (Condition::default(), Presence::Reachable),
            stop: None,
            warnings: Default::default(),
        };
        Self {
            own_id,
            hosts: BTreeMap::from([(own_id, own)]),
            addresses: Vec::new(),
            knows_services: false,
            replaced: BTreeSet::new(),
            changed_services: None,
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
                if kind == Kind::PLACEMENT {
                    self.note_changed_services(owner, &records);
                }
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
    }

    pub(super) fn set_services(&mut self, services: &BTreeMap<String, Placement>) {
        let mut encoded = Vec::new();
        for (name, placement) in services {
            encoded.push((name, record::encode(&placement.clone().sanitised())));
        }

        let records = Records::from_iter(encoded);
        self.note_changed_services(self.own_id, &records);
        self.own().services.0 = records;
        self.knows_services = true;
    }

    pub(super) fn take_changed_services(&mut self) -> BTreeSet<String> {
        self.changed_services
            .replace(BTreeSet::new())
            .unwrap_or_default()
    }

    pub(super) fn set_leaving(&mut self, is_leaving: bool) {
        self.own().condition.0.is_leaving = is_leaving;
    }

    pub(super) fn set_replaced(&mut self, replaced: BTreeSet<PeerId>) {
        self.replaced = replaced;
    }

    pub(super) fn set_stopping(&mut self, has_open_ports: bool) {
        let may_be_needed = has_open_ports || !self.knows_services;
        self.own().stop = Some(Stop { may_be_needed });
    }

    pub(super) fn services_of(&self, peer: PeerId, project: &str) -> BTreeSet<String> {
        let prefix = format!("{project}/");
        let mut names = BTreeSet::new();
        if let Some(host) = self.hosts.get(&peer) {
            for (name, _) in host.services.0.iter() {
                names.extend(name.strip_prefix(prefix.as_bytes()).map(printable));
            }
        }
        names
    }

    /// Returns this host's records of each kind that it knows by now.
    pub(super) fn records(&self) -> Vec<(Kind, Records)> {
        let own = &self.hosts[&self.own_id];
        let (condition, _) = &own.condition;
        let record = (*condition != Condition::default()).then(|| ("", record::encode(condition)));
        let stop = own.stop.map(|stop| (Stop::KEY, record::encode(&stop)));

        let mut records = vec![(
            Kind::CONDITION,
            Records::from_iter(record.into_iter().chain(stop)),
        )];
        if self.knows_services {
            records.push((Kind::PLACEMENT, own.services.0.clone()));
        }
        records
    }

    /// Returns whether a host is not missed, because it has left, or has been rebuilt and all of its
    /// services run again.
    fn has_left(&self, peer: PeerId, host: &Host) -> bool {
        let runs_again = |name: &[u8]| {
            let mut others = self.hosts.values();
            others.any(|other| other.absent_since.is_none() && other.runs(name))
        };
        let mut services = host.services.0.iter().take(MAX_SERVICES);
        host.condition.0.is_leaving
            || (self.replaced.contains(&peer)
                && host.absent_since.is_some()
                && services.all(|(name, _)| !host.runs(name) || runs_again(name)))
    }

    fn departed_hosts(&self) -> Vec<PeerId> {
        let mut departed = Vec::new();
        for (peer, host) in &self.hosts {
            if host.absent_since.is_some() && self.has_left(*peer, host) {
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

            // A restart of the host's daemon does not end its problems.
            if host.warnings.1 != Presence::Failed && !condition.is_leaving {
                for warning in warnings::decode(&host.warnings.0) {
                    status.warnings.push((peer, warning));
                }
            }

            let Some(since) = host.absent_since else {
                if *presence == Presence::Reachable {
                    self.add_faults(peer, condition, &mut status);
                }
                continue;
            };

            if host.presence == Presence::Failed && !self.has_left(peer, host) {
                let unreachable_seconds = now.saturating_duration_since(since).as_secs();
                status.lost_hosts.push(LostHost {
                    peer,
                    unreachable_seconds,
                    stopped: host.stop.is_some(),
                    drained: host.is_drained(),
                });
            }
        }
        status
    }

    fn note_changed_services(&mut self, owner: PeerId, records: &Records) {
        if let (Some(changed), Some(host)) = (&mut self.changed_services, self.hosts.get(&owner)) {
            for change in records.changes_since(&host.services.0) {
                if changed.len() < MAX_CHANGED {
                    changed.insert(printable(change.id));
                }
            }
        }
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
            .filter(|(peer, host)| !self.has_left(**peer, host))
        {
            let (services, presence) = &host.services;
            for (name, value) in services.iter().take(MAX_SERVICES) {
                if let Some(placement) = Placement::decode(value) {
                    by_name
                        .entry(name)
                        .or_default()
                        .push((peer, *presence, placement));
                }
            }
        }

        let services = by_name.into_iter();
        services
            .map(|(name, placements)| service(name, placements))
            .filter(|service| !service.hosts.is_empty() || service.swarm.is_some())
            .collect()
    }
}

impl Host {
    fn runs(&self, service: &[u8]) -> bool {
        let placement = self.services.0.get(service).and_then(Placement::decode);
        placement.is_some_and(|placement| placement.containers > 0)
    }

    fn is_drained(&self) -> bool {
        // A manager also has records for the services of other nodes.
        for (_, value) in self.services.0.iter().take(MAX_SERVICES) {
            if Placement::decode(value).is_none_or(|placement| placement.containers > 0) {
                return false;
            }
        }
        self.stop.is_some_and(|stop| !stop.may_be_needed)
    }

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
            Kind::WARNINGS => self.warnings = (records, presence),
            Kind::CONDITION => {
                self.stop = records.get(Stop::KEY).and_then(record::decode);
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

/// Combines the placements of a service, each given with its host and its presence.
fn service(name: &[u8], placements: Vec<(PeerId, Presence, Placement)>) -> ServiceHealth {
    let mut service = ServiceHealth {
        name: printable(name),
        ..ServiceHealth::default()
    };

    for (peer, presence, placement) in placements {
        // A fault outlasts a restart of the daemon that has reported it.
        let is_current = presence != Presence::Failed;

        // A manager that is behind the others must not hide an outage.
        let is_mild = |fault: &SwarmFault| !fault.is_outage();
        if is_current && placement.swarm.is_some() && service.swarm.as_ref().is_none_or(is_mild) {
            service.swarm = placement.swarm;
        }

        service.hostnames.extend(placement.hostnames);
        for network in placement.networks {
            network.merge_into(&mut service.networks);
        }

        if placement.containers > 0 {
            service.hosts.push(ServiceHost {
                peer,
                reachable: Availability::new(presence, true).can_serve(),
                containers: placement.containers,
                ready: placement.ready,
                crashing: placement.crashing,
                origin: placement.origin,
                fault: placement.fault.filter(|_| is_current),
            });
        }
    }
    service
}

/// Escapes a name from another host, which could otherwise add lines to the warnings.
fn printable(name: &[u8]) -> String {
    name.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SwarmFaultKind;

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

    fn database() -> BTreeMap<String, Placement> {
        let placement = Placement {
            containers: 1,
            ready: 1,
            ..Placement::default()
        };
        [("db".to_owned(), placement)].into()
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
        pair.other.set_services(&database());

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
    fn a_rebuilt_host_is_missed_until_its_services_run_again() {
        let mut pair = Pair::new();
        pair.other.set_services(&database());
        pair.own.set_replaced([OTHER].into());
        assert_eq!(pair.status(Presence::Failed).lost_hosts.len(), 1);

        pair.own.set_services(&database());
        let status = pair.status(Presence::Failed);
        assert_eq!(status.lost_hosts, []);
        assert_eq!(status.services[0].hosts.len(), 1);
    }

    #[test]
    fn the_path_to_an_unreachable_host_is_no_fault_of_its_own() {
        let mut pair = Pair::new();
        pair.own.set_observations(path_to(OTHER, PathFault::Down));

        assert_eq!(pair.status(Presence::Reachable).faulty_paths.len(), 1);
        assert_eq!(pair.status(Presence::Failed).faulty_paths.len(), 0);
    }

    #[test]
    fn a_stopped_host_is_drained_only_without_ports_and_services() {
        let mut pair = Pair::new();
        let is_drained = |pair: &mut Pair| pair.status(Presence::Failed).lost_hosts[0].drained;
        assert!(!is_drained(&mut pair));

        // The daemon has stopped before it has examined the containers.
        pair.other.set_stopping(false);
        assert!(!is_drained(&mut pair));

        pair.other.set_services(&BTreeMap::new());
        for has_open_ports in [true, false] {
            pair.other.set_stopping(has_open_ports);
            assert_eq!(is_drained(&mut pair), !has_open_ports);
        }

        let managed = [("db".to_owned(), Placement::default())].into();
        pair.other.set_services(&managed);
        assert!(is_drained(&mut pair));

        pair.other.set_services(&database());
        assert!(!is_drained(&mut pair));
    }

    #[test]
    fn a_host_that_has_left_is_not_missed() {
        let mut pair = Pair::new();
        pair.other.set_leaving(true);
        pair.other.set_services(&database());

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

    #[test]
    fn the_gravest_verdict_of_the_managers_counts() {
        let verdict = |kind| {
            let swarm = Some(SwarmFault {
                kind,
                service: "db".to_owned(),
                running: 0,
                desired: 1,
                error: String::new(),
            });
            (
                OTHER,
                Presence::Reachable,
                Placement {
                    swarm,
                    ..Placement::default()
                },
            )
        };

        let (mild, grave) = (SwarmFaultKind::UpdatePaused, SwarmFaultKind::Crashing);
        assert!(service(b"db", [mild, grave, mild].map(verdict).to_vec()).has_outage());
    }

    #[test]
    fn the_services_of_another_host_are_bounded() {
        let mut pair = Pair::new();
        let services = (0..999).map(|number| (number.to_string(), database()["db"].clone()));
        pair.other.set_services(&services.collect());
        assert_eq!(
            pair.status(Presence::Reachable).services.len(),
            MAX_SERVICES
        );
    }
}
