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
use tracing::{debug, trace};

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
    pub(super) abandoned: BTreeSet<Ipv4Addr>,
}

/// The backends of each VIP on one network.
pub(super) type VipTable = BTreeMap<Ipv4Addr, Arc<BackendSet>>;

/// A VIP on a network. The subnets of different networks may overlap.
type NetworkVip = (NetworkId, Ipv4Addr);

/// A task of a service, as this host sees it.
struct Task<'a> {
    peer: PeerId,
    certainty: Certainty,
    backend: &'a Backend,
}

/// What one peer, possibly this one, has advertised.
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
    vip_tables: BTreeMap<NetworkId, VipTable>,
    /// The service that owns each VIP in `vip_tables`.
    owners: BTreeMap<NetworkVip, ServiceId>,
    /// The VIPs assigned to each service.
    assigned: BTreeMap<ServiceId, Vec<NetworkVip>>,
    dirty: Dirty,
    /// Whether a complete service list existed at the last recomputation.
    had_complete_list: bool,
    outbox: VecDeque<(Key, Option<Bytes>)>,
}

impl LoadBalancer {
    /// Creates the state for peer `id`. `instance` identifies this run of its daemon.
    pub(super) fn new(id: PeerId, instance: u64) -> Self {
        let own = Peer {
            reachable: true,
            instance: Some(instance),
            ..Peer::default()
        };
        Self {
            id,
            instance,
            peers: BTreeMap::from([(id, own)]),
            subnets: BTreeMap::new(),
            task_index: BTreeMap::new(),
            vip_tables: BTreeMap::new(),
            owners: BTreeMap::new(),
            assigned: BTreeMap::new(),
            dirty: Dirty::default(),
            had_complete_list: false,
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
        let mut records = BTreeMap::new();
        for (endpoint, backend) in tasks {
            let instance = self.instance;
            records.insert(
                Backend::key(&endpoint).id,
                BackendRecord { instance, backend },
            );
        }

        let own = self.peers.entry(self.id).or_default();
        let (changed, removed) = difference(&own.backends, records);

        for id in removed {
            self.publish(Key::new(Kind::BACKEND, id.clone()), None);
            self.set_backend(self.id, id, None);
        }
        for (id, record) in changed {
            debug!(task = ?record.backend, "advertising a local task");
            self.publish(Key::new(Kind::BACKEND, id.clone()), Some(record.encode()));
            self.set_backend(self.id, id, Some(record));
        }
    }

    /// Replaces the services known to the local engine. `None` means that it is not a manager.
    pub(super) fn handle_services(&mut self, services: Option<BTreeMap<ServiceId, Service>>) {
        let own = self.peers.entry(self.id).or_default();
        let listed = services.as_ref().map(BTreeMap::len);
        let count_changed = listed != own.listed;
        let (changed, removed) = difference(&own.services, services.unwrap_or_default());

        // Peers apply records one at a time. Publishing additions, then the count, then removals
        // keeps the list complete at every step.
        for (id, service) in changed {
            debug!(service = service.name, vips = ?service.vips, "advertising a service");
            self.publish(Service::key(&id), Some(service.encode()));
            self.set_service(self.id, id, Some(service));
        }

        if count_changed {
            self.publish(manager_key(), listed.map(|listed| listed.encode()));
            self.set_listed(self.id, listed);
        }

        for id in removed {
            debug!(service = id.0, "withdrawing a service");
            self.publish(Service::key(&id), None);
            self.set_service(self.id, id, None);
        }
    }

    /// Replaces the set of swarm nodes that the local manager reports as down.
    pub(super) fn handle_down(&mut self, nodes: BTreeSet<String>) {
        if self
            .peers
            .get(&self.id)
            .is_some_and(|own| own.down == nodes)
        {
            return;
        }

        debug!(?nodes, "advertising the swarm nodes that are down");
        let value = if nodes.is_empty() {
            None
        } else {
            Some(nodes.encode())
        };
        self.publish(down_key(), value);
        self.set_down(self.id, nodes);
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
        let has_complete_list = self.has_complete_list();
        let dirty = self.take_dirty(has_complete_list);

        // Release all VIPs before assigning any, because one may have moved between two services.
        let mut released = self.release_vips(&dirty);

        let mut changed = BTreeSet::new();
        for id in dirty {
            let Some(service) = self.service(&id, has_complete_list) else {
                continue;
            };
            let vips = service.vips.clone();

            for key @ (network, vip) in &vips {
                if !self.is_in_subnets(network, *vip) {
                    continue;
                }

                let computed = self.backend_set(network, &id);
                let backends = match released.remove(key) {
                    // Reuse the `Arc`, so that consumers can detect an unchanged set by pointer.
                    Some(previous) if *previous == computed => previous,
                    _ => {
                        changed.insert(network.clone());
                        Arc::new(computed)
                    }
                };

                let table = self.vip_tables.entry(network.clone()).or_default();
                table.insert(*vip, backends);
                self.owners.insert(key.clone(), id.clone());
            }
            self.assigned.insert(id, vips);
        }

        // The VIPs that no service has claimed again are gone.
        changed.extend(released.into_keys().map(|(network, _)| network));
        self.vip_tables.retain(|_, table| !table.is_empty());
        changed
    }

    /// Returns the backend sets of each network as of the last [`LoadBalancer::poll_changed`].
    pub(super) fn vip_tables(&self) -> &BTreeMap<NetworkId, VipTable> {
        &self.vip_tables
    }

    /// Returns whether any manager has advertised its services.
    pub(super) fn knows_services(&self) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| peer.listed.is_some() || !peer.services.is_empty())
    }

    /// Returns each service on each of its networks. The caller fills in names and connections.
    pub(super) fn status(&self) -> Vec<ServiceStatus> {
        let has_complete_list = self.has_complete_list();
        let mut statuses = Vec::new();

        for id in self.assigned.keys() {
            let Some(service) = self.service(id, has_complete_list) else {
                continue;
            };

            let tasks = self.tasks(id);
            for (network, vip) in &service.vips {
                let backends = tasks
                    .iter()
                    .filter(|task| task.backend.network == *network)
                    .map(Task::status)
                    .collect();
                statuses.push(ServiceStatus {
                    service: service.name.clone(),
                    network: network.clone(),
                    network_name: None,
                    vip: *vip,
                    backends,
                });
            }
        }
        statuses
    }

    fn publish(&mut self, key: Key, value: Option<Bytes>) {
        self.outbox.push_back((key, value));
    }

    /// Returns the services to recompute, and marks them as clean.
    fn take_dirty(&mut self, has_complete_list: bool) -> BTreeSet<ServiceId> {
        let dirty = std::mem::take(&mut self.dirty);
        let had_complete_list = std::mem::replace(&mut self.had_complete_list, has_complete_list);

        // This decides which managers are believed, so any service may be affected.
        if had_complete_list != has_complete_list {
            debug!(
                has_complete_list,
                "the source of service definitions changed"
            );
        } else if !dirty.all {
            return dirty.services;
        }

        self.peers
            .values()
            .flat_map(|peer| peer.services.keys().chain(peer.retired.keys()))
            .chain(self.assigned.keys())
            .cloned()
            .collect()
    }

    /// Removes the VIPs of `services` from the tables, and returns their backend sets.
    fn release_vips(
        &mut self,
        services: &BTreeSet<ServiceId>,
    ) -> BTreeMap<NetworkVip, Arc<BackendSet>> {
        let mut released = BTreeMap::new();
        for id in services {
            for key in self.assigned.remove(id).unwrap_or_default() {
                // The VIP may have been reassigned to another service.
                if self.owners.get(&key) != Some(id) {
                    continue;
                }
                self.owners.remove(&key);

                let (network, vip) = &key;
                if let Some(table) = self.vip_tables.get_mut(network)
                    && let Some(backends) = table.remove(vip)
                {
                    released.insert(key, backends);
                }
            }
        }
        released
    }

    fn handle_service_record(&mut self, owner: PeerId, id: &[u8], value: Option<&[u8]>) {
        let Ok(id) = str::from_utf8(id) else {
            return;
        };

        // Any of these values may come from a newer version and fail to decode.
        match id {
            MANAGER => {
                let listed = value.map(|value| usize::decode(value).unwrap_or(0));
                self.set_listed(owner, listed);
            }
            DOWN => {
                let nodes = value.and_then(|value| BTreeSet::decode(value).ok());
                self.set_down(owner, nodes.unwrap_or_default());
            }
            _ => match value.map(Service::decode).transpose() {
                Ok(service) => self.set_service(owner, ServiceId(id.to_owned()), service),
                Err(error) => trace!(%owner, %error, "ignoring an undecodable service record"),
            },
        }
    }

    fn handle_backend_record(&mut self, owner: PeerId, id: Bytes, value: Option<&[u8]>) {
        match value.map(BackendRecord::decode).transpose() {
            Ok(record) => self.set_backend(owner, id, record),
            // It may come from a newer version.
            Err(error) => trace!(%owner, %error, "ignoring an undecodable task record"),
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
        if let Some(service) = service {
            known.services.insert(id.clone(), service);
        } else if let Some(withdrawn) = known.services.remove(&id) {
            known.retired.insert(id.clone(), withdrawn);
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

    /// Stores a task's record, or removes it if `record` is `None`.
    fn set_backend(&mut self, peer: PeerId, id: Bytes, record: Option<BackendRecord>) {
        let known = self.peers.entry(peer).or_default();
        let index_key = (peer, id.clone());

        // The old record may belong to another service than the new one.
        if let Some(old) = known.backends.remove(&id) {
            let service = old.backend.service;
            if let Some(tasks) = self.task_index.get_mut(&service) {
                tasks.remove(&index_key);
                if tasks.is_empty() {
                    self.task_index.remove(&service);
                }
            }
            self.dirty.services.insert(service);
        }

        if let Some(new) = record {
            let service = &new.backend.service;
            self.task_index
                .entry(service.clone())
                .or_default()
                .insert(index_key);
            self.dirty.services.insert(service.clone());
            known.backends.insert(id, new);
        }
    }

    fn set_instance(&mut self, peer: PeerId, instance: Option<u64>) {
        let known = self.peers.entry(peer).or_default();
        known.instance = instance;
        self.dirty.services.extend(known.services_with_tasks());
    }

    fn set_reachable(&mut self, peer: PeerId, reachable: bool) {
        let known = self.peers.entry(peer).or_default();
        if known.reachable == reachable {
            return;
        }
        known.reachable = reachable;
        self.dirty.services.extend(known.services_with_tasks());

        // What a manager says counts for more while it is reachable, and that affects any service.
        if known.listed.is_some() || !known.services.is_empty() || !known.down.is_empty() {
            self.dirty.all = true;
        }
    }

    fn forget(&mut self, peer: PeerId) {
        let Some(known) = self.peers.get(&peer) else {
            return;
        };

        // Remove the tasks one by one, so that they leave the index too.
        let tasks: Vec<_> = known.backends.keys().cloned().collect();
        for id in tasks {
            self.set_backend(peer, id, None);
        }

        self.peers.remove(&peer);
        self.dirty.all = true;
    }

    /// Returns whether a reachable manager has a complete service list.
    fn has_complete_list(&self) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| peer.reachable && peer.is_complete())
    }

    /// Looks up a service. If managers disagree, the one with the highest peer ID wins.
    fn service(&self, id: &ServiceId, has_complete_list: bool) -> Option<&Service> {
        let peers = || self.peers.values().rev();

        // An unreachable manager may still list a deleted service whose VIP has been reassigned.
        if has_complete_list {
            return peers()
                .filter(|peer| peer.reachable)
                .find_map(|peer| peer.services.get(id));
        }

        // Without a complete list, outdated knowledge is better than none.
        let listed = peers().find_map(|peer| peer.services.get(id));
        listed.or_else(|| peers().find_map(|peer| peer.retired.get(id)))
    }

    /// Computes a service's backend set on one network from the tasks with the highest certainty.
    ///
    /// A host that is unreachable or has not confirmed its tasks may only be restarting its daemon,
    /// so its tasks are used as a last resort.
    fn backend_set(&self, network: &NetworkId, service: &ServiceId) -> BackendSet {
        let mut set = BackendSet::default();
        let mut ready_by_certainty: BTreeMap<Certainty, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        let mut paused = BTreeSet::new();

        for Task {
            certainty, backend, ..
        } in self.tasks(service)
        {
            if backend.network != *network || !self.is_in_subnets(network, backend.address) {
                continue;
            }

            let group = match (backend.state, certainty) {
                (_, Certainty::Abandoned) => &mut set.abandoned,
                (TaskState::Ready, _) => ready_by_certainty.entry(certainty).or_default(),
                (TaskState::Paused, _) => &mut paused,
                (TaskState::Stopping, Certainty::Confirmed) => &mut set.stopping,
                (TaskState::Stopping | TaskState::Starting | TaskState::Unhealthy, _) => continue,
            };
            group.insert(backend.address);
        }

        set.ready = match ready_by_certainty.pop_first() {
            Some((_, most_certain)) => most_certain,
            // Most pauses are short (`docker commit`, backups), so waiting beats being refused.
            None => paused,
        };
        set
    }

    fn is_in_subnets(&self, network: &NetworkId, address: Ipv4Addr) -> bool {
        let mut subnets = self.subnets.get(network).into_iter().flatten();
        !address.is_loopback() && subnets.any(|subnet| subnet.contains(&IpAddr::V4(address)))
    }

    /// Returns the tasks of a service on all networks, each with how certain it is to be running.
    fn tasks(&self, service: &ServiceId) -> Vec<Task<'_>> {
        let down_lists: Vec<_> = self
            .peers
            .values()
            .filter(|peer| peer.reachable && !peer.down.is_empty())
            .map(|manager| &manager.down)
            .collect();
        let is_down = |node: &String| down_lists.iter().any(|nodes| nodes.contains(node));

        let mut tasks = Vec::new();
        for (peer_id, record_id) in self.task_index.get(service).into_iter().flatten() {
            // `set_backend` keeps the index in step with the records.
            let peer = &self.peers[peer_id];
            let record = &peer.backends[record_id];

            let certainty = match peer.certainty(record) {
                // The host's daemon outlives its engine and keeps advertising stale tasks.
                Certainty::Confirmed if is_down(&record.backend.node) => Certainty::Remembered,
                // The mesh and swarm agree that the host is gone.
                Certainty::Unreachable if is_down(&record.backend.node) => Certainty::Abandoned,
                certainty => certainty,
            };
            tasks.push(Task {
                peer: *peer_id,
                certainty,
                backend: &record.backend,
            });
        }

        abandon_replaced(&mut tasks);
        tasks
    }
}

impl Task<'_> {
    fn is_confirmed(&self) -> bool {
        self.certainty == Certainty::Confirmed
    }

    fn status(&self) -> BackendStatus {
        BackendStatus {
            address: self.backend.address,
            peer: self.peer,
            host: String::new(),
            certainty: self.certainty,
            state: self.backend.state,
            connections: 0,
        }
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
    fn services_with_tasks(&self) -> impl Iterator<Item = ServiceId> {
        let tasks = self.backends.values();
        tasks.map(|record| record.backend.service.clone())
    }
}

/// Marks each unconfirmed task as abandoned if a confirmed one has taken its slot.
///
/// Two confirmed tasks can share a slot, because a rolling update may start the new task first.
fn abandon_replaced(tasks: &mut [Task<'_>]) {
    if tasks.iter().all(Task::is_confirmed) {
        return;
    }

    let taken_slots: BTreeSet<&str> = tasks
        .iter()
        .filter(|task| task.is_confirmed() && task.backend.state != TaskState::Stopping)
        .map(|task| task.backend.slot.as_str())
        .collect();

    for task in tasks {
        if !task.is_confirmed() && taken_slots.contains(task.backend.slot.as_str()) {
            task.certainty = Certainty::Abandoned;
        }
    }
}

/// Returns the entries of `new` that are missing or different in `old`, and the keys that only
/// `old` has.
fn difference<K: Ord + Clone, V: PartialEq>(
    old: &BTreeMap<K, V>,
    mut new: BTreeMap<K, V>,
) -> (BTreeMap<K, V>, Vec<K>) {
    let removed = old
        .keys()
        .filter(|key| !new.contains_key(key))
        .cloned()
        .collect();
    new.retain(|key, value| old.get(key) != Some(value));
    (new, removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_balanced_over_the_tasks_of_all_hosts() {
        let (mut manager, mut worker) = (balancer(1), balancer(2));
        manager.handle_services(Some(web()));
        manager.handle_tasks(tasks(&[("e1", 3)]));
        worker.handle_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut manager), [3, 4]);
        assert_eq!(addresses(&mut worker), [3, 4]);
    }

    #[test]
    fn losing_the_complete_list_right_after_a_full_pass_recomputes_all_services() {
        let mut manager = balancer(1);
        manager.handle_services(Some(web()));
        manager.dirty.all = true;
        let all = manager.take_dirty(true);
        assert!(!all.is_empty());
        assert_eq!(manager.take_dirty(false), all);
    }

    #[test]
    fn addresses_outside_the_network_are_ignored() {
        let (mut rogue, mut host) = (balancer(1), balancer(2));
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
        let translated = |balancer: &LoadBalancer| -> Vec<_> {
            let of_network = balancer.vip_tables().get(&network()).into_iter().flatten();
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
        let (mut manager, mut worker) = (balancer(1), balancer(2));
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
    fn a_task_is_abandoned_when_its_node_is_down_or_another_one_has_its_slot() {
        let (mut manager, mut worker, mut client) = (balancer(1), balancer(2), balancer(3));
        manager.handle_services(Some(web()));
        let mut record = tasks(&[("e1", 3), ("e2", 4)]);
        record
            .values_mut()
            .for_each(|task| task.node = "n2".to_owned());
        worker.handle_tasks(record);
        exchange(&mut manager, &mut client);
        exchange(&mut worker, &mut client);
        let abandoned = |balancer: &mut LoadBalancer| {
            let _ = balancer.poll_changed();
            let backends = &balancer.vip_tables()[&network()][&ip(2)];
            (backends.ready.len(), backends.abandoned.clone())
        };
        // A down node's tasks are only abandoned if its host is also unreachable.
        manager.handle_down(["n2".to_owned()].into());
        exchange(&mut manager, &mut client);
        assert_eq!(abandoned(&mut client), (2, [].into()));
        let peer = worker.id;
        client.handle_mesh_event(MeshEvent::Unreachable { peer });
        assert_eq!(abandoned(&mut client), (0, [ip(3), ip(4)].into()));
        manager.handle_down(BTreeSet::new());
        exchange(&mut manager, &mut client);
        assert_eq!(abandoned(&mut client), (2, [].into()));
        // Swarm has rescheduled one of the tasks.
        let mut renewed = tasks(&[("e3", 5)]);
        renewed
            .values_mut()
            .for_each(|task| task.slot = "3".to_owned());
        manager.handle_tasks(renewed);
        exchange(&mut manager, &mut client);
        assert_eq!(abandoned(&mut client), (1, [ip(3)].into()));
        // A rolling update starts a slot's new task before it stops the old one.
        exchange(&mut worker, &mut client);
        assert_eq!(abandoned(&mut client), (3, [].into()));
        // A restarted daemon has not confirmed its previous tasks.
        exchange(&mut LoadBalancer::new(peer, 99), &mut client);
        assert_eq!(abandoned(&mut client), (1, [ip(3)].into()));
    }

    #[test]
    fn tasks_of_a_node_whose_engine_is_dead_are_not_relied_on() {
        let (mut manager, mut worker) = (balancer(1), balancer(2));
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
            let backends = &manager.vip_tables()[&network()][&ip(2)];
            (ready, backends.abandoned.clone())
        };
        // The engine may only be down briefly, and there are no other tasks.
        assert_eq!(balanced(&["n2"], &[]), (vec![3, 4], [].into()));
        // Swarm has rescheduled one of the tasks.
        assert_eq!(balanced(&["n2"], &[("e3", 5)]), (vec![5], [ip(3)].into()));
        assert_eq!(balanced(&[], &[("e3", 5)]), (vec![3, 4, 5], [].into()));
    }

    #[test]
    fn unconfirmed_tasks_are_the_last_resort() {
        let (mut manager, mut worker) = (balancer(1), balancer(2));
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
        let mut third = balancer(3);
        third.handle_tasks(tasks(&[("e4", 6)]));
        exchange(&mut manager, &mut third);
        manager.handle_mesh_event(MeshEvent::Unreachable { peer: third.id });
        exchange(&mut manager, &mut LoadBalancer::new(worker.id, 100));
        assert_eq!(addresses(&mut manager), [4, 5]);
    }

    #[test]
    fn tasks_that_are_not_ready_are_shown_and_left_alone() {
        let mut balancer = balancer(1);
        balancer.handle_services(Some(web()));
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
        balancer.handle_tasks(tasks);
        assert_eq!(addresses(&mut balancer), [3]);
        let backends = &balancer.vip_tables()[&network()][&ip(2)];
        assert_eq!(backends.stopping, [ip(6)].into());
        assert_eq!(balancer.status()[0].backends.len(), 4);
    }

    #[test]
    fn a_paused_task_gets_connections_only_if_no_task_is_ready() {
        let mut balancer = balancer(1);
        balancer.handle_services(Some(web()));
        let mut tasks = tasks(&[("e1", 3), ("e2", 4)]);
        for (paused, expected) in [("e1", &[4][..]), ("e2", &[3, 4])] {
            tasks.get_mut(&paused.parse().unwrap()).unwrap().state = TaskState::Paused;
            balancer.handle_tasks(tasks.clone());
            assert_eq!(addresses(&mut balancer), expected);
        }
    }

    #[test]
    fn services_keep_working_without_managers() {
        let (mut manager, mut worker) = (balancer(1), balancer(2));
        manager.handle_services(Some(web()));
        worker.handle_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        worker.handle_mesh_event(MeshEvent::Unreachable { peer: manager.id });
        assert_eq!(addresses(&mut worker), [4]);
    }

    #[test]
    fn a_reachable_manager_overrides_an_unreachable_one() {
        let (mut old, mut new, mut worker) = (balancer(1), balancer(2), balancer(3));
        old.handle_services(Some(web()));
        exchange(&mut old, &mut worker);
        new.handle_services(Some(BTreeMap::new()));
        exchange(&mut new, &mut worker);
        worker.handle_mesh_event(MeshEvent::Unreachable { peer: old.id });
        let _ = worker.poll_changed();
        assert!(worker.vip_tables().is_empty());
    }

    #[test]
    fn a_manager_that_restarts_takes_nothing_away() {
        let (mut manager, mut worker) = (balancer(1), balancer(2));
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
        assert!(worker.vip_tables().is_empty());
        worker.handle_mesh_event(MeshEvent::Unreachable { peer: manager.id });
        let _ = worker.poll_changed();
        assert!(worker.vip_tables().is_empty());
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
        let (mut manager, mut worker) = (balancer(1), balancer(2));
        manager.handle_services(Some(named(&["a", "z"])));
        exchange(&mut manager, &mut worker);
        let owner = manager.id;
        let mut take = |records: Vec<(Key, Option<Bytes>)>| {
            for (key, value) in records {
                let record = format!("{key:?}");
                worker.handle_mesh_event(MeshEvent::Record { owner, key, value });
                let _ = worker.poll_changed();
                let vips: Vec<_> = worker.vip_tables()[&network()].keys().copied().collect();
                assert!(vips.starts_with(&[ip(2), ip(3)]), "{vips:?} after {record}");
            }
        };
        // The manager's daemon restarts, and its old records expire in key order.
        let kept = named(&["a", "z"]);
        let names = kept.keys().map(Service::key).chain([manager_key()]);
        let names: BTreeSet<_> = names.collect();
        take(names.into_iter().map(|key| (key, None)).collect());
        let mut manager = balancer(1);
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
        let mut balancer = balancer(1);
        let service = |n: u8| Service {
            name: n.to_string(),
            vips: vec![(network(), ip(n))],
        };
        let id = |n: u8| ServiceId(format!("s{n}"));
        balancer.handle_services(Some((1..200).map(|n| (id(n), service(n))).collect()));
        assert_eq!(balancer.poll_changed(), [network()].into());
        let before = balancer.vip_tables()[&network()].clone();
        balancer.handle_tasks(tasks(&[("e1", 220)]));
        assert_eq!(balancer.dirty.services, [id(1)].into());
        assert_eq!(balancer.poll_changed(), [network()].into());
        let after = &balancer.vip_tables()[&network()];
        let same = |vip: &u8| Arc::ptr_eq(&before[&ip(*vip)], &after[&ip(*vip)]);
        assert_eq!((1..200).filter(|n| !same(n)).collect::<Vec<_>>(), [1]);
        assert!(balancer.poll_changed().is_empty());
    }

    #[test]
    fn a_reassigned_vip_belongs_to_its_new_service() {
        let mut balancer = balancer(1);
        let named = |id: &str| {
            let mut services = web();
            let service = services.pop_first().unwrap().1;
            BTreeMap::from([(ServiceId(id.to_owned()), service)])
        };
        balancer.handle_services(Some(web()));
        let _ = balancer.poll_changed();
        balancer.handle_tasks(tasks(&[("e1", 3)]));
        balancer.handle_services(Some(named("s2")));
        assert_eq!(addresses(&mut balancer), [0; 0]);
        balancer.handle_services(Some(web()));
        assert_eq!(addresses(&mut balancer), [3]);
    }

    #[test]
    fn nothing_is_published_twice() {
        let mut manager = balancer(1);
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

    fn balancer(number: u8) -> LoadBalancer {
        let id = PeerId::from_bytes([number; 16]);
        let mut balancer = LoadBalancer::new(id, number.into());
        balancer.handle_subnets(subnets("10.0.1.0/24"));
        balancer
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

    fn addresses(balancer: &mut LoadBalancer) -> Vec<u8> {
        let _ = balancer.poll_changed();
        let backends = &balancer.vip_tables()[&network()][&ip(2)];
        let ready = backends.ready.iter();
        ready.map(|address| address.octets()[3]).collect()
    }

    fn published(balancer: &mut LoadBalancer) -> Vec<(Key, Option<Bytes>)> {
        std::iter::from_fn(|| balancer.poll_publish()).collect()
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
