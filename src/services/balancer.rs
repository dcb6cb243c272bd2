//! The sans-IO state machine that maps service VIPs to backend tasks.
//!
//! Its inputs are the local tasks, the services known to a local manager, and mesh events. Its
//! outputs are the records to publish and the backend set of each VIP. Updates are incremental:
//! changing one service does not recompute the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use bytes::Bytes;
use ipnet::IpNet;

use super::record::{
    Backend, BackendRecord, DOWN, MANAGER, Service, ServiceId, TaskState, down_key, manager_key,
};
use super::status::{BackendStatus, Certainty, ServiceStatus};
use crate::common::types::{EndpointId, NetworkId, PeerId};
use crate::mesh::gossip::records::PeerInfo;
use crate::mesh::{Key, Kind, MeshEvent};
use crate::network::record::Record;

/// The addresses of the tasks behind a VIP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BackendSet {
    /// Tasks that receive new connections.
    pub(super) ready: BTreeSet<Ipv4Addr>,
    /// Tasks that are shutting down. They keep their existing connections.
    pub(super) stopping: BTreeSet<Ipv4Addr>,
    /// Tasks that swarm has abandoned. Their connections are reset.
    pub(super) given_up: BTreeSet<Ipv4Addr>,
}

/// The backends of each VIP on one network.
pub(super) type VipTable = BTreeMap<Ipv4Addr, Arc<BackendSet>>;

#[derive(Debug, Default)]
struct Peer {
    reachable: bool,
    /// Number of services that the peer lists, or `None` if it is not a manager.
    listed: Option<usize>,
    services: BTreeMap<ServiceId, Service>,
    /// Services that the peer has withdrawn since its list was last complete. They stay in use
    /// while no complete list exists, because a restarting manager first withdraws them all.
    retired: BTreeMap<ServiceId, Service>,
    /// The swarm nodes that this manager reports as down.
    down: BTreeSet<String>,
    /// The instance number of the peer's running daemon, once advertised.
    instance: Option<u64>,
    backends: BTreeMap<Bytes, BackendRecord>,
}

/// The services whose backend sets must be recomputed.
#[derive(Debug, Default)]
struct Dirty {
    all: bool,
    services: BTreeSet<ServiceId>,
}

/// The services and tasks known to this host.
#[derive(Debug)]
pub(super) struct LoadBalancer {
    id: PeerId,
    instance: u64,
    peers: BTreeMap<PeerId, Peer>,
    /// The subnets of each network that has local containers.
    subnets: BTreeMap<NetworkId, Vec<IpNet>>,
    /// The peer and record ID of each service's tasks.
    task_index: BTreeMap<ServiceId, BTreeSet<(PeerId, Bytes)>>,
    balances: BTreeMap<NetworkId, VipTable>,
    /// The service that owns each VIP in `balances`.
    owners: BTreeMap<(NetworkId, Ipv4Addr), ServiceId>,
    /// The VIPs assigned to each service.
    assigned: BTreeMap<ServiceId, Vec<(NetworkId, Ipv4Addr)>>,
    dirty: Dirty,
    /// Whether a complete service list existed at the last recomputation.
    current: bool,
    outbox: VecDeque<(Key, Option<Bytes>)>,
}

impl LoadBalancer {
    /// Creates the state for peer `id`. `instance` identifies this run of its daemon.
    pub(super) fn new(id: PeerId, instance: u64) -> Self {
        let here = Peer {
            reachable: true,
            instance: Some(instance),
            ..Peer::default()
        };
        Self {
            id,
            instance,
            peers: [(id, here)].into_iter().collect(),
            subnets: BTreeMap::new(),
            task_index: BTreeMap::new(),
            balances: BTreeMap::new(),
            owners: BTreeMap::new(),
            assigned: BTreeMap::new(),
            dirty: Dirty::default(),
            current: false,
            outbox: VecDeque::new(),
        }
    }

    /// Sets the subnets of the networks that have local containers, as reported by the local
    /// engine.
    ///
    /// VIPs and backends outside these subnets are ignored, so that a peer cannot redirect traffic
    /// from or to arbitrary addresses.
    pub(super) fn handle_subnets(&mut self, subnets: BTreeMap<NetworkId, Vec<IpNet>>) {
        if self.subnets != subnets {
            self.subnets = subnets;
            self.dirty.all = true;
        }
    }

    /// Replaces the set of local tasks, keyed by endpoint.
    pub(super) fn handle_tasks(&mut self, tasks: BTreeMap<EndpointId, Backend>) {
        let instance = self.instance;
        let tasks: BTreeMap<Bytes, BackendRecord> = tasks
            .into_iter()
            .map(|(endpoint, backend)| {
                let record = BackendRecord { instance, backend };
                (Backend::key(&endpoint).id, record)
            })
            .collect();
        let here = self.peers.entry(self.id).or_default();
        let gone: Vec<_> = here
            .backends
            .keys()
            .filter(|id| !tasks.contains_key(*id))
            .cloned()
            .collect();
        let new: Vec<_> = tasks
            .into_iter()
            .filter(|(id, record)| here.backends.get(id) != Some(record))
            .collect();
        for id in gone {
            self.outbox
                .push_back((Key::new(Kind::BACKEND, id.clone()), None));
            self.set_backend(self.id, id, None);
        }
        for (id, record) in new {
            let key = Key::new(Kind::BACKEND, id.clone());
            self.outbox.push_back((key, Some(record.encode())));
            self.set_backend(self.id, id, Some(record));
        }
    }

    /// Replaces the services known to the local engine. `None` means that it is not a manager.
    pub(super) fn handle_services(&mut self, services: Option<BTreeMap<ServiceId, Service>>) {
        let here = self.peers.entry(self.id).or_default();
        let listed = services.as_ref().map(BTreeMap::len);
        let listed_before = here.listed;
        let services = services.unwrap_or_default();
        let known = here.services.keys();
        let gone: Vec<_> = known
            .filter(|id| !services.contains_key(*id))
            .cloned()
            .collect();
        let new: Vec<_> = services
            .into_iter()
            .filter(|(id, service)| here.services.get(id) != Some(service))
            .collect();
        // Peers apply records one at a time. Publishing additions, then the count, then removals
        // keeps the list complete at every step.
        for (id, service) in new {
            self.outbox
                .push_back((Service::key(&id), Some(service.encode())));
            self.set_service(self.id, id, Some(service));
        }
        if listed != listed_before {
            self.outbox
                .push_back((manager_key(), listed.map(|listed| listed.encode())));
            self.set_listed(self.id, listed);
        }
        for id in gone {
            self.outbox.push_back((Service::key(&id), None));
            self.set_service(self.id, id, None);
        }
    }

    /// Replaces the set of swarm nodes that the local manager reports as down.
    pub(super) fn handle_down(&mut self, nodes: BTreeSet<String>) {
        let known = self.peers.get(&self.id).map(|here| &here.down);
        if known != Some(&nodes) {
            let value = (!nodes.is_empty()).then(|| nodes.encode());
            self.outbox.push_back((down_key(), value));
            self.set_down(self.id, nodes);
        }
    }

    /// Applies a mesh event.
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Record { owner, key, value } if owner != self.id => match key.kind {
                Kind::PEER => {
                    let info = value.and_then(|value| PeerInfo::decode(&value));
                    self.set_instance(owner, info.map(|info| info.instance));
                }
                Kind::SERVICE => self.handle_service_record(owner, &key.id, value.as_deref()),
                Kind::BACKEND => self.handle_backend_record(owner, key.id, value.as_deref()),
                _ => {}
            },
            MeshEvent::Reachable { peer, .. } => self.set_reachable(peer, true),
            MeshEvent::Unreachable { peer } => self.set_reachable(peer, false),
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => self.forget(peer),
            MeshEvent::Record { .. } | MeshEvent::Current | MeshEvent::Message { .. } => {}
        }
    }

    /// Returns the next record to publish.
    #[must_use]
    pub(super) fn poll_publish(&mut self) -> Option<(Key, Option<Bytes>)> {
        self.outbox.pop_front()
    }

    /// Recomputes the affected backend sets and returns the networks on which any changed.
    #[must_use]
    pub(super) fn poll_changed(&mut self) -> BTreeSet<NetworkId> {
        let current = self.current();
        let dirty = std::mem::take(&mut self.dirty);
        let all = dirty.all || std::mem::replace(&mut self.current, current) != current;
        let dirty = if all {
            self.peers
                .values()
                .flat_map(|peer| peer.services.keys().chain(peer.retired.keys()))
                .chain(self.assigned.keys())
                .cloned()
                .collect()
        } else {
            dirty.services
        };
        let mut changed = BTreeSet::new();
        let mut before = BTreeMap::new();
        for id in &dirty {
            for place in self.assigned.remove(id).unwrap_or_default() {
                // The VIP may have been reassigned to another service.
                if self.owners.get(&place) != Some(id) {
                    continue;
                }
                self.owners.remove(&place);
                let on_network = self.balances.entry(place.0.clone()).or_default();
                if let Some(balance) = on_network.remove(&place.1) {
                    before.insert(place, balance);
                }
            }
        }
        for id in dirty {
            let Some(vips) = self.service(&id, current).map(|s| s.vips.clone()) else {
                continue;
            };
            for place in &vips {
                let (network, vip) = place;
                if !self.is_in_subnets(network, *vip) {
                    continue;
                }
                let balance = self.balance(network, &id);
                let balance = match before.remove(place) {
                    // Reuse the `Arc`, so that consumers can detect an unchanged set by pointer.
                    Some(before) if *before == balance => before,
                    _ => {
                        changed.insert(network.clone());
                        Arc::new(balance)
                    }
                };
                let on_network = self.balances.entry(network.clone()).or_default();
                on_network.insert(*vip, balance);
                self.owners.insert(place.clone(), id.clone());
            }
            self.assigned.insert(id, vips);
        }
        changed.extend(before.into_keys().map(|(network, _)| network));
        self.balances.retain(|_, of_network| !of_network.is_empty());
        changed
    }

    /// Returns the backend sets of each network as of the last [`LoadBalancer::poll_changed`].
    pub(super) fn balances(&self) -> &BTreeMap<NetworkId, VipTable> {
        &self.balances
    }

    /// Returns whether any manager has advertised its services.
    pub(super) fn knows_services(&self) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| peer.listed.is_some() || !peer.services.is_empty())
    }

    pub(super) fn status(&self) -> Vec<ServiceStatus> {
        let current = self.current();
        let mut statuses = Vec::new();
        for id in self.assigned.keys() {
            let Some(service) = self.service(id, current) else {
                continue;
            };
            for (network, vip) in &service.vips {
                let tasks = self.tasks(id).into_iter();
                let on_network = tasks.filter(|(_, _, b)| b.network == *network);
                let backends = on_network.map(|(peer, certainty, backend)| BackendStatus {
                    address: backend.address,
                    peer,
                    host: String::new(),
                    certainty,
                    state: backend.state,
                    connections: 0,
                });
                statuses.push(ServiceStatus {
                    service: service.name.clone(),
                    network: network.clone(),
                    network_name: None,
                    vip: *vip,
                    backends: backends.collect(),
                });
            }
        }
        statuses
    }

    fn handle_service_record(&mut self, owner: PeerId, id: &[u8], value: Option<&[u8]>) {
        let Ok(id) = std::str::from_utf8(id) else {
            return;
        };
        if id == MANAGER {
            // A count from a newer version may fail to decode.
            let listed = value.map(|value| usize::decode(value).unwrap_or(0));
            return self.set_listed(owner, listed);
        }
        if id == DOWN {
            // A list from a newer version may fail to decode.
            let down = value.and_then(|value| BTreeSet::decode(value).ok());
            return self.set_down(owner, down.unwrap_or_default());
        }
        // Ignore records from a newer version that fail to decode.
        if let Ok(service) = value.map(Service::decode).transpose() {
            self.set_service(owner, ServiceId(id.to_owned()), service);
        }
    }

    fn handle_backend_record(&mut self, owner: PeerId, id: Bytes, value: Option<&[u8]>) {
        // Ignore records from a newer version that fail to decode.
        if let Ok(record) = value.map(BackendRecord::decode).transpose() {
            self.set_backend(owner, id, record);
        }
    }

    fn set_listed(&mut self, peer: PeerId, listed: Option<usize>) {
        self.peers.entry(peer).or_default().listed = listed;
        self.forget_retired(peer);
    }

    fn set_down(&mut self, peer: PeerId, nodes: BTreeSet<String>) {
        self.peers.entry(peer).or_default().down = nodes;
        self.dirty.all = true;
    }

    fn set_service(&mut self, peer: PeerId, id: ServiceId, service: Option<Service>) {
        let known = self.peers.entry(peer).or_default();
        match service {
            Some(service) => {
                known.services.insert(id.clone(), service);
            }
            None => {
                if let Some(service) = known.services.remove(&id) {
                    known.retired.insert(id.clone(), service);
                }
            }
        }
        self.dirty.services.insert(id);
        self.forget_retired(peer);
    }

    /// Drops a peer's retired services once its list is complete again.
    fn forget_retired(&mut self, peer: PeerId) {
        let known = self.peers.entry(peer).or_default();
        if known.is_complete() {
            let gone = std::mem::take(&mut known.retired);
            self.dirty.services.extend(gone.into_keys());
        }
    }

    fn set_backend(&mut self, peer: PeerId, id: Bytes, record: Option<BackendRecord>) {
        let known = self.peers.entry(peer).or_default();
        let place = (peer, id.clone());
        let service = record.as_ref().map(|record| record.backend.service.clone());
        if let Some(service) = &service {
            let tasks = self.task_index.entry(service.clone()).or_default();
            tasks.insert(place.clone());
            self.dirty.services.insert(service.clone());
        }
        let before = match record {
            Some(record) => known.backends.insert(id, record),
            None => known.backends.remove(&id),
        };
        let Some(before) = before.map(|before| before.backend.service) else {
            return;
        };
        if Some(&before) != service.as_ref()
            && let Some(tasks) = self.task_index.get_mut(&before)
        {
            tasks.remove(&place);
            if tasks.is_empty() {
                self.task_index.remove(&before);
            }
        }
        self.dirty.services.insert(before);
    }

    fn set_instance(&mut self, peer: PeerId, instance: Option<u64>) {
        let known = self.peers.entry(peer).or_default();
        known.instance = instance;
        self.dirty.services.extend(known.backed());
    }

    fn set_reachable(&mut self, peer: PeerId, reachable: bool) {
        let known = self.peers.entry(peer).or_default();
        if known.reachable == reachable {
            return;
        }
        known.reachable = reachable;
        self.dirty.services.extend(known.backed());
        self.dirty.all |=
            known.listed.is_some() || !known.services.is_empty() || !known.down.is_empty();
    }

    fn forget(&mut self, peer: PeerId) {
        let Some(known) = self.peers.get(&peer) else {
            return;
        };
        let tasks: Vec<_> = known.backends.keys().cloned().collect();
        for id in tasks {
            self.set_backend(peer, id, None);
        }
        self.peers.remove(&peer);
        self.dirty.all = true;
    }

    /// Returns whether a reachable manager has a complete service list.
    fn current(&self) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| peer.reachable && peer.is_complete())
    }

    /// Looks up a service.
    ///
    /// If `current` is set, only reachable managers are consulted. An unreachable one may still
    /// list a deleted service whose VIP has since been reassigned.
    fn service(&self, id: &ServiceId, current: bool) -> Option<&Service> {
        let peers = || self.peers.values().rev();
        if current {
            let mut reachable = peers().filter(|peer| peer.reachable);
            return reachable.find_map(|peer| peer.services.get(id));
        }
        let known = peers().find_map(|peer| peer.services.get(id));
        known.or_else(|| peers().find_map(|peer| peer.retired.get(id)))
    }

    /// Computes a service's backend set on one network from the tasks with the highest certainty.
    ///
    /// A host that is unreachable or has not confirmed its tasks may only be restarting its daemon,
    /// so its tasks are used as a last resort.
    fn balance(&self, network: &NetworkId, service: &ServiceId) -> BackendSet {
        let mut ready: BTreeMap<Certainty, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        let mut paused = BTreeSet::new();
        let mut stopping = BTreeSet::new();
        let mut given_up = BTreeSet::new();
        for (_, certainty, backend) in self.tasks(service) {
            if backend.network != *network || !self.is_in_subnets(network, backend.address) {
                continue;
            }
            match (backend.state, certainty) {
                (_, Certainty::GivenUp) => given_up.insert(backend.address),
                (TaskState::Ready, _) => {
                    ready.entry(certainty).or_default().insert(backend.address)
                }
                (TaskState::Paused, _) => paused.insert(backend.address),
                (TaskState::Stopping, Certainty::Confirmed) => stopping.insert(backend.address),
                _ => false,
            };
        }
        BackendSet {
            // Most pauses are short (`docker commit`, backups), so waiting beats being refused.
            ready: ready.pop_first().map_or(paused, |(_, surest)| surest),
            stopping,
            given_up,
        }
    }

    fn is_in_subnets(&self, network: &NetworkId, address: Ipv4Addr) -> bool {
        let mut subnets = self.subnets.get(network).into_iter().flatten();
        !address.is_loopback() && subnets.any(|subnet| subnet.contains(&IpAddr::V4(address)))
    }

    fn tasks(&self, service: &ServiceId) -> Vec<(PeerId, Certainty, &Backend)> {
        let managers = self.peers.values().filter(|peer| peer.reachable);
        let down: Vec<_> = managers
            .map(|manager| &manager.down)
            .filter(|nodes| !nodes.is_empty())
            .collect();
        let is_down = |task: &Backend| down.iter().any(|nodes| nodes.contains(&task.node));
        let places = self.task_index.get(service).into_iter().flatten();
        let tasks = places.filter_map(|(id, task)| {
            let peer = self.peers.get(id)?;
            let record = peer.backends.get(task)?;
            let certainty = match peer.certainty(record) {
                // The host's daemon outlives its engine and keeps advertising stale tasks.
                Certainty::Confirmed if is_down(&record.backend) => Certainty::Remembered,
                certainty => certainty,
            };
            Some((*id, certainty, &record.backend))
        });
        let mut tasks: Vec<_> = tasks.collect();
        let confirmed = |certainty| certainty == Certainty::Confirmed;
        if tasks.iter().all(|(_, certainty, _)| confirmed(*certainty)) {
            return tasks;
        }
        let filled: BTreeSet<_> = tasks
            .iter()
            .filter(|(_, certainty, task)| {
                confirmed(*certainty) && task.state != TaskState::Stopping
            })
            .map(|(_, _, task)| task.slot.as_str())
            .collect();
        for (_, certainty, task) in &mut tasks {
            let is_dead = *certainty == Certainty::Unreachable && is_down(task);
            if is_dead || !confirmed(*certainty) && filled.contains(task.slot.as_str()) {
                *certainty = Certainty::GivenUp;
            }
        }
        tasks
    }
}

impl Peer {
    /// Returns whether the peer is a manager and all its service records have arrived.
    fn is_complete(&self) -> bool {
        self.listed
            .is_some_and(|listed| self.services.len() >= listed)
    }

    fn certainty(&self, record: &BackendRecord) -> Certainty {
        if !self.reachable {
            Certainty::Unreachable
        } else if self.instance == Some(record.instance) {
            Certainty::Confirmed
        } else {
            Certainty::Remembered
        }
    }

    /// Returns the services that have tasks on this peer.
    fn backed(&self) -> impl Iterator<Item = ServiceId> {
        let tasks = self.backends.values();
        tasks.map(|record| record.backend.service.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_balanced_over_the_tasks_of_all_hosts() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        manager.handle_tasks(tasks(&[("e1", 3)]));
        worker.handle_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut manager), [3, 4]);
        assert_eq!(addresses(&mut worker), [3, 4]);
    }

    #[test]
    fn addresses_outside_the_network_are_ignored() {
        let (mut rogue, mut host) = (core(1), core(2));
        let mut services = web();
        let service = services.values_mut().next().unwrap();
        for outside in [[8, 8, 8, 8], [127, 0, 0, 11], [10, 0, 2, 2]] {
            service.vips.push((network(), outside.into()));
        }
        rogue.handle_services(Some(services));
        let mut tasks = tasks(&[("e1", 3), ("e2", 4)]);
        let redirected = tasks.values_mut().next_back().unwrap();
        redirected.address = [203, 0, 113, 66].into();
        rogue.handle_tasks(tasks);
        exchange(&mut rogue, &mut host);
        assert_eq!(addresses(&mut host), [3]);
        let translated = |core: &LoadBalancer| -> Vec<_> {
            let of_network = core.balances().get(&network()).into_iter().flatten();
            of_network.map(|(vip, _)| *vip).collect()
        };
        assert_eq!(translated(&host), [ip(2)]);
        host.handle_subnets(subnets("127.0.0.0/8"));
        assert_eq!(host.poll_changed(), [network()].into());
        assert!(translated(&host).is_empty());
        host.handle_subnets(subnets("10.0.0.0/16"));
        assert_eq!(host.poll_changed(), [network()].into());
        assert_eq!(translated(&host), [ip(2), [10, 0, 2, 2].into()]);
    }

    #[test]
    fn stopped_tasks_and_dead_hosts_are_removed() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        manager.handle_tasks(tasks(&[("e1", 3), ("e3", 5)]));
        worker.handle_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        manager.handle_tasks(tasks(&[("e3", 5)]));
        assert_eq!(addresses(&mut manager), [4, 5]);
        manager.handle_mesh_event(MeshEvent::Unreachable { peer: worker.id });
        assert_eq!(addresses(&mut manager), [5]);
        manager.handle_tasks(BTreeMap::new());
        // No other task is left, and the host may only be restarting its daemon.
        assert_eq!(addresses(&mut manager), [4]);
    }

    #[test]
    fn a_task_is_given_up_when_its_node_is_down_or_another_one_has_its_slot() {
        let (mut manager, mut worker, mut client) = (core(1), core(2), core(3));
        manager.handle_services(Some(web()));
        let mut record = tasks(&[("e1", 3), ("e2", 4)]);
        record
            .values_mut()
            .for_each(|task| task.node = "n2".to_owned());
        worker.handle_tasks(record);
        exchange(&mut manager, &mut client);
        exchange(&mut worker, &mut client);
        let given_up = |core: &mut LoadBalancer| {
            let _ = core.poll_changed();
            let balance = &core.balances()[&network()][&ip(2)];
            (balance.ready.len(), balance.given_up.clone())
        };
        // A down node's tasks are only given up if its host is also unreachable.
        manager.handle_down(["n2".to_owned()].into());
        exchange(&mut manager, &mut client);
        assert_eq!(given_up(&mut client), (2, [].into()));
        let peer = worker.id;
        client.handle_mesh_event(MeshEvent::Unreachable { peer });
        assert_eq!(given_up(&mut client), (0, [ip(3), ip(4)].into()));
        manager.handle_down(BTreeSet::new());
        exchange(&mut manager, &mut client);
        assert_eq!(given_up(&mut client), (2, [].into()));
        // Swarm has rescheduled one of the tasks.
        let mut renewed = tasks(&[("e3", 5)]);
        renewed
            .values_mut()
            .for_each(|task| task.slot = "3".to_owned());
        manager.handle_tasks(renewed);
        exchange(&mut manager, &mut client);
        assert_eq!(given_up(&mut client), (1, [ip(3)].into()));
        // A rolling update starts a slot's new task before it stops the old one.
        exchange(&mut worker, &mut client);
        assert_eq!(given_up(&mut client), (3, [].into()));
        // A restarted daemon has not confirmed its previous tasks.
        exchange(&mut LoadBalancer::new(peer, 99), &mut client);
        assert_eq!(given_up(&mut client), (1, [ip(3)].into()));
    }

    #[test]
    fn tasks_of_a_node_whose_engine_is_dead_are_not_relied_on() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        let mut record = tasks(&[("e1", 3), ("e2", 4)]);
        record
            .values_mut()
            .for_each(|task| task.node = "n2".to_owned());
        worker.handle_tasks(record);
        exchange(&mut manager, &mut worker);
        let mut balanced = |down: &[&str], here: &[(&str, u8)]| {
            manager.handle_down(down.iter().map(|node| (*node).to_owned()).collect());
            let mut here = tasks(here);
            here.values_mut()
                .for_each(|task| task.slot = "3".to_owned());
            manager.handle_tasks(here);
            let ready = addresses(&mut manager);
            let balance = &manager.balances()[&network()][&ip(2)];
            (ready, balance.given_up.clone())
        };
        // The engine may only be down briefly, and there are no other tasks.
        assert_eq!(balanced(&["n2"], &[]), (vec![3, 4], [].into()));
        // Swarm has rescheduled one of the tasks.
        assert_eq!(balanced(&["n2"], &[("e3", 5)]), (vec![5], [ip(3)].into()));
        assert_eq!(balanced(&[], &[("e3", 5)]), (vec![3, 4, 5], [].into()));
    }

    #[test]
    fn unconfirmed_tasks_are_the_last_resort() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        manager.handle_tasks(tasks(&[("e1", 3)]));
        worker.handle_tasks(tasks(&[("e2", 4), ("e3", 5)]));
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut manager), [3, 4, 5]);
        // The mesh still holds the records from before the restart.
        let mut again = LoadBalancer::new(worker.id, 99);
        exchange(&mut manager, &mut again);
        assert_eq!(addresses(&mut manager), [3]);
        manager.handle_tasks(BTreeMap::new());
        assert_eq!(addresses(&mut manager), [4, 5]);
        assert_eq!(addresses(&mut worker), [3, 4, 5]);
        again.handle_tasks(tasks(&[("e3", 5)]));
        exchange(&mut manager, &mut again);
        assert_eq!(addresses(&mut manager), [5]);
        // Unconfirmed tasks rank above those on unreachable hosts.
        let mut third = core(3);
        third.handle_tasks(tasks(&[("e4", 6)]));
        exchange(&mut manager, &mut third);
        manager.handle_mesh_event(MeshEvent::Unreachable { peer: third.id });
        exchange(&mut manager, &mut LoadBalancer::new(worker.id, 100));
        assert_eq!(addresses(&mut manager), [4, 5]);
    }

    #[test]
    fn tasks_that_are_not_ready_are_shown_and_left_alone() {
        let mut core = core(1);
        core.handle_services(Some(web()));
        let mut tasks = tasks(&[("e1", 3), ("e2", 4), ("e3", 5), ("e4", 6)]);
        let states = [
            TaskState::Ready,
            TaskState::Starting,
            TaskState::Unhealthy,
            TaskState::Stopping,
        ];
        for (task, state) in tasks.values_mut().zip(states) {
            task.state = state;
        }
        core.handle_tasks(tasks);
        assert_eq!(addresses(&mut core), [3]);
        let balance = &core.balances()[&network()][&ip(2)];
        assert_eq!(balance.stopping, [ip(6)].into());
        assert_eq!(core.status()[0].backends.len(), 4);
    }

    #[test]
    fn a_paused_task_gets_connections_only_if_no_task_is_ready() {
        let mut core = core(1);
        core.handle_services(Some(web()));
        let mut tasks = tasks(&[("e1", 3), ("e2", 4)]);
        for (paused, expected) in [("e1", &[4][..]), ("e2", &[3, 4])] {
            tasks.get_mut(&paused.parse().unwrap()).unwrap().state = TaskState::Paused;
            core.handle_tasks(tasks.clone());
            assert_eq!(addresses(&mut core), expected);
        }
    }

    #[test]
    fn services_keep_working_without_managers() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        worker.handle_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        worker.handle_mesh_event(MeshEvent::Unreachable { peer: manager.id });
        assert_eq!(addresses(&mut worker), [4]);
    }

    #[test]
    fn a_reachable_manager_overrides_an_unreachable_one() {
        let (mut old, mut new, mut worker) = (core(1), core(2), core(3));
        old.handle_services(Some(web()));
        exchange(&mut old, &mut worker);
        new.handle_services(Some(BTreeMap::new()));
        exchange(&mut new, &mut worker);
        worker.handle_mesh_event(MeshEvent::Unreachable { peer: old.id });
        let _ = worker.poll_changed();
        assert!(worker.balances().is_empty());
    }

    #[test]
    fn a_manager_that_restarts_takes_nothing_away() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        worker.handle_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        // The restarted manager has no services yet, and its old records expire.
        manager.handle_services(None);
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut worker), [4]);
        // A complete list that omits the service removes it.
        manager.handle_services(Some(BTreeMap::new()));
        exchange(&mut manager, &mut worker);
        let _ = worker.poll_changed();
        assert!(worker.balances().is_empty());
        worker.handle_mesh_event(MeshEvent::Unreachable { peer: manager.id });
        let _ = worker.poll_changed();
        assert!(worker.balances().is_empty());
    }

    #[test]
    fn vips_survive_every_intermediate_record() {
        // These IDs sort before and after the key of the manager record.
        let named = |names: &[&str]| {
            let all = names.iter().zip(2..).map(|(name, last)| {
                let mut service = web().pop_first().unwrap().1;
                service.vips[0].1 = ip(last);
                (ServiceId((*name).to_owned()), service)
            });
            all.collect::<BTreeMap<_, _>>()
        };
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(named(&["a", "z"])));
        exchange(&mut manager, &mut worker);
        let owner = manager.id;
        let mut take = |records: Vec<(Key, Option<Bytes>)>| {
            for (key, value) in records {
                let record = format!("{key:?}");
                worker.handle_mesh_event(MeshEvent::Record { owner, key, value });
                let _ = worker.poll_changed();
                let vips: Vec<_> = worker.balances()[&network()].keys().copied().collect();
                assert!(vips.starts_with(&[ip(2), ip(3)]), "{vips:?} after {record}");
            }
        };
        // The manager's daemon restarts, and its old records expire in key order.
        let kept = named(&["a", "z"]);
        let names = kept.keys().map(Service::key).chain([manager_key()]);
        let names: BTreeSet<_> = names.collect();
        take(names.into_iter().map(|key| (key, None)).collect());
        let mut manager = core(1);
        manager.handle_services(Some(kept));
        take(published(&mut manager));
        manager.handle_services(Some(named(&["a", "z", "b", "c"])));
        take(published(&mut manager));
        manager.handle_services(Some(named(&["a", "z", "d"])));
        take(published(&mut manager));
        manager.handle_services(None);
        take(published(&mut manager));
    }

    #[test]
    fn only_changed_services_are_recomputed() {
        let mut core = core(1);
        let service = |n: u8| Service {
            name: n.to_string(),
            vips: vec![(network(), ip(n))],
        };
        let id = |n: u8| ServiceId(format!("s{n}"));
        core.handle_services(Some((1..200).map(|n| (id(n), service(n))).collect()));
        assert_eq!(core.poll_changed(), [network()].into());
        let before = core.balances()[&network()].clone();
        core.handle_tasks(tasks(&[("e1", 220)]));
        assert_eq!(core.dirty.services, [id(1)].into());
        assert_eq!(core.poll_changed(), [network()].into());
        let after = &core.balances()[&network()];
        let same = |vip: &u8| Arc::ptr_eq(&before[&ip(*vip)], &after[&ip(*vip)]);
        assert_eq!((1..200).filter(|n| !same(n)).collect::<Vec<_>>(), [1]);
        assert!(core.poll_changed().is_empty());
    }

    #[test]
    fn a_reassigned_vip_belongs_to_its_new_service() {
        let mut core = core(1);
        let named = |id: &str| {
            let mut services = web();
            let service = services.pop_first().unwrap().1;
            BTreeMap::from([(ServiceId(id.to_owned()), service)])
        };
        core.handle_services(Some(web()));
        let _ = core.poll_changed();
        core.handle_tasks(tasks(&[("e1", 3)]));
        core.handle_services(Some(named("s2")));
        assert_eq!(addresses(&mut core), [0; 0]);
        core.handle_services(Some(web()));
        assert_eq!(addresses(&mut core), [3]);
    }

    #[test]
    fn nothing_is_published_twice() {
        let mut manager = core(1);
        manager.handle_services(Some(web()));
        manager.handle_tasks(tasks(&[("e1", 3)]));
        assert_eq!(published(&mut manager).len(), 3);
        manager.handle_services(Some(web()));
        manager.handle_tasks(tasks(&[("e1", 3)]));
        assert_eq!(published(&mut manager), []);
        manager.handle_services(None);
        manager.handle_tasks(BTreeMap::new());
        let gone = published(&mut manager);
        assert!(gone.iter().all(|(_, value)| value.is_none()) && gone.len() == 3);
    }

    fn core(number: u8) -> LoadBalancer {
        let id = PeerId::from_bytes([number; 16]);
        let mut core = LoadBalancer::new(id, number.into());
        core.handle_subnets(subnets("10.0.1.0/24"));
        core
    }

    fn subnets(subnet: &str) -> BTreeMap<NetworkId, Vec<IpNet>> {
        BTreeMap::from([(network(), vec![subnet.parse().unwrap()])])
    }

    fn network() -> NetworkId {
        "net".parse().unwrap()
    }

    fn ip(last: u8) -> Ipv4Addr {
        [10, 0, 1, last].into()
    }

    fn web() -> BTreeMap<ServiceId, Service> {
        let service = Service {
            name: "web".to_owned(),
            vips: vec![(network(), ip(2))],
        };
        BTreeMap::from([(ServiceId("s1".to_owned()), service)])
    }

    /// Creates tasks that use the last octet of their address as their slot.
    fn tasks(of: &[(&str, u8)]) -> BTreeMap<EndpointId, Backend> {
        let backend = |last: u8| Backend {
            service: ServiceId("s1".to_owned()),
            network: network(),
            address: ip(last),
            state: TaskState::Ready,
            node: String::new(),
            slot: last.to_string(),
        };
        of.iter()
            .map(|(id, last)| (id.parse().unwrap(), backend(*last)))
            .collect()
    }

    fn addresses(core: &mut LoadBalancer) -> Vec<u8> {
        let _ = core.poll_changed();
        let balance = &core.balances()[&network()][&ip(2)];
        let ready = balance.ready.iter();
        ready.map(|address| address.octets()[3]).collect()
    }

    fn published(core: &mut LoadBalancer) -> Vec<(Key, Option<Bytes>)> {
        std::iter::from_fn(|| core.poll_publish()).collect()
    }

    fn exchange(one: &mut LoadBalancer, two: &mut LoadBalancer) {
        for (from, to) in [(one.id, two.id), (two.id, one.id)] {
            let (sender, receiver) = if from == one.id {
                (&mut *one, &mut *two)
            } else {
                (&mut *two, &mut *one)
            };
            assert_eq!(receiver.id, to);
            let address = None;
            receiver.handle_mesh_event(MeshEvent::Reachable {
                peer: from,
                address,
            });
            let info = PeerInfo {
                nickname: String::new(),
                version: String::new(),
                addresses: Vec::new(),
                instance: sender.instance,
                data_path: None,
                proof: None,
            };
            let (first, value) = (PeerInfo::key(), info.encode());
            let records = published(sender);
            for (key, value) in [(first, Some(value))].into_iter().chain(records) {
                let owner = from;
                receiver.handle_mesh_event(MeshEvent::Record { owner, key, value });
            }
        }
    }
}
