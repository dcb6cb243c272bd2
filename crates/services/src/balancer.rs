//! The sans-IO state machine that maps service VIPs to backend tasks.
//!
//! Its inputs are the local tasks, the services known to a local manager, and mesh events. Its
//! outputs are the records to publish and the backend set of each VIP. Updates are incremental:
//! changing one service does not recompute the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::IpNet;
use tracing::debug;
use weave_common::swarm::{Service, ServiceId, TaskState};
use weave_common::types::{EndpointId, NetworkId, PeerId};
use weave_mesh::{Availability, Index, Kind, MeshEvent, Presence, Records};
use weave_network::record::Record;

use super::record::{Backend, DOWN, MANAGER};
use super::status::{BackendStatus, Certainty, ServiceStatus};

/// The addresses of the tasks behind a VIP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BackendSet {
    /// Tasks that receive new connections.
    pub(super) ready: BTreeSet<Ipv4Addr>,
    /// Tasks that are shutting down. They keep their connections, and their flows while none is ready.
    pub(super) stopping: BTreeSet<Ipv4Addr>,
    /// All tasks that some host reports, whatever their state.
    pub(super) listed: BTreeSet<Ipv4Addr>,
    /// Tasks that swarm has abandoned. Their connections are reset.
    pub(super) abandoned: BTreeSet<Ipv4Addr>,
    /// Other tasks whose hosts have left the mesh and miss their heartbeats. Their connections are
    /// reset unless they respond.
    pub(super) lost: BTreeSet<Ipv4Addr>,
}

/// The backends of each VIP on one network.
pub(super) type VipTable = BTreeMap<Ipv4Addr, Arc<BackendSet>>;

/// A VIP on a network. The subnets of different networks may overlap.
type NetworkVip = (NetworkId, Ipv4Addr);

/// The virtual IPs that the managers list for each service, with their networks. A service that has
/// lost all of them has an empty list while it has tasks, whereas a new one may still be missing.
pub type AssignedVips = BTreeMap<ServiceId, Vec<NetworkVip>>;

/// A task of a service, as this host sees it.
struct Task {
    peer: PeerId,
    certainty: Certainty,
    presence: Presence,
    backend: Backend,
}

/// The services and tasks advertised by one peer, which may be this host.
#[derive(Debug, Default)]
struct Peer {
    /// Whether the peer is a manager, and the presence of its service records.
    is_manager: bool,
    list_presence: Presence,
    /// The services that the peer listed when it last was a manager. They stay in use while no
    /// manager is reachable, because one whose Engine is restarting lists none.
    services: BTreeMap<ServiceId, Service>,
    /// The swarm nodes that this manager reports as down.
    down: BTreeSet<String>,
    /// The peer's [`Backend`]s, and their presence.
    tasks: Records,
    task_presence: Presence,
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
    peers: BTreeMap<PeerId, Peer>,
    /// The subnets of each network that has local containers.
    subnets: BTreeMap<NetworkId, Vec<IpNet>>,
    /// The tasks by service.
    task_index: Index,
    vip_tables: BTreeMap<NetworkId, VipTable>,
    /// The service that owns each VIP in `vip_tables`.
    owners: BTreeMap<NetworkVip, ServiceId>,
    /// The VIPs assigned to each service.
    assigned: AssignedVips,
    dirty: Dirty,
    /// Whether a complete service list existed at the last recomputation.
    had_complete_list: bool,
}

impl LoadBalancer {
    /// Creates the state for peer `id`.
    pub(super) fn new(id: PeerId) -> Self {
        Self {
            id,
            peers: BTreeMap::new(),
            subnets: BTreeMap::new(),
            task_index: Index::default(),
            vip_tables: BTreeMap::new(),
            owners: BTreeMap::new(),
            assigned: BTreeMap::new(),
            dirty: Dirty::default(),
            had_complete_list: false,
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

    /// Replaces the set of local tasks, keyed by endpoint, and returns the [`Kind::BACKEND`] records.
    pub(super) fn handle_tasks(&mut self, tasks: &BTreeMap<EndpointId, Backend>) -> Records {
        let records: Records = tasks
            .iter()
            .map(|(endpoint, task)| (endpoint.short(), task.encode()))
            .collect();
        self.set_tasks(self.id, records.clone(), Presence::Reachable);
        records
    }

    /// Replaces the local Engine's view of the swarm, and returns the [`Kind::SERVICE`] records.
    ///
    /// `services` is `None` if it is not a manager. `down` are the nodes that it reports as down.
    pub(super) fn handle_services(
        &mut self,
        services: Option<&BTreeMap<ServiceId, Service>>,
        down: &BTreeSet<String>,
    ) -> Records {
        let mut records = Vec::new();
        if let Some(services) = services {
            records.extend(
                services
                    .iter()
                    .map(|(id, service)| (&*id.0, service.encode())),
            );
            records.push((MANAGER, ().encode()));
        }
        if !down.is_empty() {
            records.push((DOWN, down.encode()));
        }

        let records = Records::from_iter(records);
        self.set_services(self.id, &records, Presence::Reachable);
        records
    }

    /// Applies a mesh event.
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Records {
                owner,
                kind,
                records,
                presence,
            } => match kind {
                Kind::SERVICE => self.set_services(owner, &records, presence),
                Kind::BACKEND => self.set_tasks(owner, records, presence),
                _ => {}
            },
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                self.dirty.all |= self.peers.remove(&peer).is_some();
            }
            _ => {}
        }
    }

    /// Recomputes the affected backend sets and returns the networks on which any changed.
    #[must_use]
    pub(super) fn poll_changed(&mut self) -> BTreeSet<NetworkId> {
        let has_complete_list = self.has_complete_list();
        let dirty = self.take_dirty(has_complete_list);
        if has_complete_list {
            self.drop_outdated_lists();
        }

        let known = dirty.iter().filter(|id| self.assigned.contains_key(id));
        let known: BTreeSet<ServiceId> = known.cloned().collect();

        // Release all VIPs before assigning any, because one may have moved between two services.
        let mut released = self.release_vips(&dirty);

        let mut changed = BTreeSet::new();
        for id in dirty {
            let Some(service) = self.service(&id, has_complete_list) else {
                if known.contains(&id) && !self.tasks(&id).is_empty() {
                    self.assigned.insert(id, Vec::new());
                }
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

    /// Returns the VIPs of each service as of the last [`LoadBalancer::poll_changed`].
    pub(super) fn assigned(&self) -> &AssignedVips {
        &self.assigned
    }

    /// Returns whether any manager has advertised its services.
    pub(super) fn knows_services(&self) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| peer.is_manager || !peer.services.is_empty())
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

    /// Returns the state of the task on `host` that has `address`.
    pub(super) fn task_with_address(
        &self,
        host: PeerId,
        network: &NetworkId,
        address: Ipv4Addr,
    ) -> Option<(TaskState, Certainty)> {
        let records = self.peers.get(&host)?.tasks.iter();
        let mut backends = records.filter_map(|(_, value)| Backend::decode(value).ok());
        let backend = backends.find(|one| one.address == address && one.network == *network)?;

        let mut tasks = self.tasks(&backend.service).into_iter();
        let task = tasks.find(|task| task.peer == host && task.backend == backend)?;
        Some((backend.state, task.certainty))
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
            .flat_map(|peer| peer.services.keys())
            .chain(self.assigned.keys())
            .cloned()
            .collect()
    }

    /// Drops the lists that are not believed, so that they cannot become the fallback years later.
    fn drop_outdated_lists(&mut self) {
        for peer in self.peers.values_mut().filter(|peer| !peer.is_believed()) {
            peer.services.clear();
        }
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

    fn set_services(&mut self, id: PeerId, records: &Records, presence: Presence) {
        let peer = self.peers.entry(id).or_default();
        let is_manager = records.get(MANAGER).is_some();
        let down = records
            .get(DOWN)
            .and_then(|value| BTreeSet::decode(value).ok())
            .unwrap_or_default();

        // A manager's records take precedence while it is reachable, so a change can affect any
        // service.
        let was_believed = peer.is_believed();
        peer.is_manager = is_manager;
        peer.list_presence = presence;
        self.dirty.all |= peer.is_believed() != was_believed || down != peer.down;
        peer.down = down;
        if !is_manager {
            return;
        }

        // A value may come from a newer version and fail to decode.
        let mut services = BTreeMap::new();
        for (id, value) in records.iter() {
            if let Ok(id) = str::from_utf8(id)
                && ![MANAGER, DOWN].contains(&id)
                && let Ok(service) = Service::decode(value)
            {
                services.insert(ServiceId(id.to_owned()), service);
            }
        }

        let ids = services.keys().chain(peer.services.keys());
        self.dirty.services.extend(
            ids.filter(|id| services.get(id) != peer.services.get(id))
                .cloned(),
        );
        peer.services = services;
    }

    fn set_tasks(&mut self, id: PeerId, records: Records, presence: Presence) {
        let peer = self.peers.entry(id).or_default();
        for change in records.changes_since(&peer.tasks) {
            for (value, is_added) in change.values() {
                if let Ok(task) = Backend::decode(value) {
                    debug!(peer = %id.short(), ?task, is_added, "a task has changed");
                    self.task_index
                        .update(&task.service, id, change.id, is_added);
                    self.dirty.services.insert(task.service);
                }
            }
        }

        if presence != peer.task_presence {
            let tasks = records
                .iter()
                .filter_map(|(_, value)| Backend::decode(value).ok());
            self.dirty.services.extend(tasks.map(|task| task.service));
        }
        peer.tasks = records;
        peer.task_presence = presence;
    }

    /// Returns whether a reachable manager lists the services.
    fn has_complete_list(&self) -> bool {
        self.peers.values().any(Peer::is_believed)
    }

    /// Looks up a service. If managers disagree, the one with the highest peer ID wins.
    fn service(&self, id: &ServiceId, has_complete_list: bool) -> Option<&Service> {
        let peers = || self.peers.values().rev();
        let find = |is_source: fn(&Peer) -> bool| {
            peers()
                .filter(|peer| is_source(peer))
                .find_map(|peer| peer.services.get(id))
        };

        // An unreachable manager may still list a deleted service whose VIP has been reassigned.
        if has_complete_list {
            return find(Peer::is_believed);
        }

        // Without a complete list, outdated knowledge is better than none.
        let is_recent = |peer: &Peer| peer.list_presence != Presence::Failed;
        if peers().any(|peer| is_recent(peer) && !peer.services.is_empty()) {
            return find(|peer| peer.is_manager && peer.list_presence != Presence::Failed)
                .or_else(|| find(is_recent));
        }
        find(|peer| peer.is_manager).or_else(|| find(|_| true))
    }

    /// Computes a service's backend set on one network from the tasks with the best [`Availability`].
    fn backend_set(&self, network: &NetworkId, service: &ServiceId) -> BackendSet {
        let mut set = BackendSet::default();
        let mut ready_by_rank: BTreeMap<_, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        let mut paused = BTreeSet::new();

        for Task {
            certainty,
            presence,
            backend,
            ..
        } in self.tasks(service)
        {
            if backend.network != *network || !self.is_in_subnets(network, backend.address) {
                continue;
            }

            set.listed.insert(backend.address);
            let is_silent = matches!(presence, Presence::Overdue | Presence::Failed);
            if is_silent && certainty != Certainty::Abandoned {
                set.lost.insert(backend.address);
            }

            let group = match (backend.state, certainty) {
                (_, Certainty::Abandoned) => &mut set.abandoned,
                (TaskState::Ready, _) => ready_by_rank
                    .entry((Availability::new(presence, true), certainty))
                    .or_default(),
                (TaskState::Paused, _) => &mut paused,
                (TaskState::Stopping, Certainty::Confirmed) => &mut set.stopping,
                (TaskState::Stopping | TaskState::Starting | TaskState::Unhealthy, _) => continue,
            };
            group.insert(backend.address);
        }

        set.ready = match ready_by_rank.pop_first() {
            Some((_, best)) => best,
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
    fn tasks(&self, service: &ServiceId) -> Vec<Task> {
        let down_lists: Vec<_> = self
            .peers
            .values()
            .filter(|peer| peer.is_believed() && !peer.down.is_empty())
            .map(|manager| &manager.down)
            .collect();
        let is_down = |node: &String| down_lists.iter().any(|nodes| nodes.contains(node));

        let mut tasks = Vec::new();
        for found in self.task_index.find(service, &self.peers) {
            let Some(backend) = Backend::decode(found.value)
                .ok()
                .filter(|task| task.service == *service)
            else {
                continue;
            };

            let certainty = match (found.host.task_presence, is_down(&backend.node)) {
                // A suspicion must not end connections, as abandoning a task does.
                (Presence::Reachable | Presence::Suspected | Presence::Blocked, false) => {
                    Certainty::Confirmed
                }
                // The host's daemon outlives its engine and keeps advertising stale tasks.
                (Presence::Reachable | Presence::Suspected | Presence::Blocked, true)
                | (Presence::Unconfirmed, _) => Certainty::Remembered,
                (Presence::Missing | Presence::Overdue | Presence::Failed, false) => {
                    Certainty::Unreachable
                }
                // The mesh and swarm agree that the host is gone.
                (Presence::Missing | Presence::Overdue | Presence::Failed, true) => {
                    Certainty::Abandoned
                }
            };
            tasks.push(Task {
                peer: found.owner,
                certainty,
                presence: found.host.task_presence,
                backend,
            });
        }

        abandon_replaced(&mut tasks);
        tasks
    }
}

impl Task {
    fn is_confirmed(&self) -> bool {
        self.certainty == Certainty::Confirmed
    }

    fn status(&self) -> BackendStatus {
        BackendStatus {
            address: self.backend.address,
            peer: self.peer,
            host: String::new(),
            certainty: match self.presence {
                Presence::Suspected | Presence::Blocked => Certainty::Unreachable,
                _ => self.certainty,
            },
            state: self.backend.state,
            connections: 0,
        }
    }
}

impl Peer {
    /// Returns whether the peer is a reachable manager whose running daemon has listed the services.
    fn is_believed(&self) -> bool {
        self.is_manager && self.list_presence == Presence::Reachable
    }
}

impl AsRef<Records> for Peer {
    fn as_ref(&self) -> &Records {
        &self.tasks
    }
}

/// Marks each unconfirmed task as abandoned if a confirmed one has taken its slot.
///
/// Two confirmed tasks can share a slot, because a rolling update may start the new task first.
fn abandon_replaced(tasks: &mut [Task]) {
    if tasks.iter().all(Task::is_confirmed) {
        return;
    }

    let taken_slots: BTreeSet<String> = tasks
        .iter()
        .filter(|task| task.is_confirmed() && task.backend.state != TaskState::Stopping)
        .map(|task| task.backend.slot.clone())
        .collect();

    for task in tasks {
        if !task.is_confirmed() && taken_slots.contains(task.backend.slot.as_str()) {
            task.certainty = Certainty::Abandoned;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_balanced_over_the_tasks_of_all_hosts() {
        let (mut manager, mut worker) = (host(1), host(2));
        manager.set_services(Some(web()));
        manager.set_tasks(tasks(&[("e1", 3)]));
        worker.set_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut manager), [3, 4]);
        assert_eq!(addresses(&mut worker), [3, 4]);
    }

    #[test]
    fn losing_the_complete_list_right_after_a_full_pass_recomputes_all_services() {
        let mut manager = host(1);
        manager.set_services(Some(web()));
        manager.balancer.dirty.all = true;
        let all = manager.balancer.take_dirty(true);
        assert!(!all.is_empty());
        assert_eq!(manager.balancer.take_dirty(false), all);
    }

    #[test]
    fn addresses_outside_the_network_are_ignored() {
        let (mut rogue, mut other) = (host(1), host(2));
        let mut services = web();
        let service = services.values_mut().next().unwrap();
        for outside in [[8, 8, 8, 8], [127, 0, 0, 11], [10, 0, 2, 2]] {
            service.vips.push((network(), outside.into()));
        }
        rogue.set_services(Some(services));
        let mut tasks = tasks(&[("e1", 3), ("e2", 4)]);
        let redirected = tasks.values_mut().next_back().unwrap();
        redirected.address = [203, 0, 113, 66].into();
        rogue.set_tasks(tasks);
        exchange(&mut rogue, &mut other);
        assert_eq!(addresses(&mut other), [3]);
        let translated = |one: &Host| -> Vec<_> {
            let of_network = one
                .balancer
                .vip_tables()
                .get(&network())
                .into_iter()
                .flatten();
            of_network.map(|(vip, _)| *vip).collect()
        };
        assert_eq!(translated(&other), [ip(2)]);
        other.balancer.handle_subnets(subnets("127.0.0.0/8"));
        assert_eq!(other.balancer.poll_changed(), [network()].into());
        assert!(translated(&other).is_empty());
        other.balancer.handle_subnets(subnets("10.0.0.0/16"));
        assert_eq!(other.balancer.poll_changed(), [network()].into());
        assert_eq!(translated(&other), [ip(2), [10, 0, 2, 2].into()]);
    }

    #[test]
    fn stopped_tasks_and_dead_hosts_are_removed() {
        let (mut manager, mut worker) = (host(1), host(2));
        manager.set_services(Some(web()));
        manager.set_tasks(tasks(&[("e1", 3), ("e3", 5)]));
        worker.set_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        manager.set_tasks(tasks(&[("e3", 5)]));
        assert_eq!(addresses(&mut manager), [4, 5]);
        manager.hear(&worker, Presence::Missing);
        assert_eq!(addresses(&mut manager), [5]);
        manager.set_tasks(BTreeMap::new());
        // No other task is left, and the host may only be restarting its daemon.
        assert_eq!(addresses(&mut manager), [4]);
    }

    #[test]
    fn a_task_is_abandoned_when_its_node_is_down_or_another_one_has_its_slot() {
        let (mut manager, mut worker, mut client) = (host(1), host(2), host(3));
        manager.set_services(Some(web()));
        let mut record = tasks(&[("e1", 3), ("e2", 4)]);
        record
            .values_mut()
            .for_each(|task| task.node = "n2".to_owned());
        worker.set_tasks(record);
        exchange(&mut manager, &mut client);
        exchange(&mut worker, &mut client);
        let abandoned = |one: &mut Host| {
            let _ = one.balancer.poll_changed();
            let backends = &one.balancer.vip_tables()[&network()][&ip(2)];
            (backends.ready.len(), backends.abandoned.clone())
        };
        // A down node's tasks are only abandoned if its host is also unreachable.
        manager.set_down(["n2".to_owned()].into());
        exchange(&mut manager, &mut client);
        assert_eq!(abandoned(&mut client), (2, [].into()));
        client.hear(&worker, Presence::Missing);
        assert_eq!(abandoned(&mut client), (0, [ip(3), ip(4)].into()));
        manager.set_down(BTreeSet::new());
        exchange(&mut manager, &mut client);
        assert_eq!(abandoned(&mut client), (2, [].into()));
        // Swarm has rescheduled one of the tasks.
        let mut renewed = tasks(&[("e3", 5)]);
        renewed
            .values_mut()
            .for_each(|task| task.slot = "3".to_owned());
        manager.set_tasks(renewed);
        exchange(&mut manager, &mut client);
        assert_eq!(abandoned(&mut client), (1, [ip(3)].into()));
        // A rolling update starts a slot's new task before it stops the old one.
        exchange(&mut worker, &mut client);
        assert_eq!(abandoned(&mut client), (3, [].into()));
        // A restarted daemon has not confirmed its previous tasks.
        client.hear(&worker, Presence::Unconfirmed);
        assert_eq!(abandoned(&mut client), (1, [ip(3)].into()));
    }

    #[test]
    fn tasks_of_a_node_whose_engine_is_dead_are_not_relied_on() {
        let (mut manager, mut worker) = (host(1), host(2));
        manager.set_services(Some(web()));
        let mut record = tasks(&[("e1", 3), ("e2", 4)]);
        record
            .values_mut()
            .for_each(|task| task.node = "n2".to_owned());
        worker.set_tasks(record);
        exchange(&mut manager, &mut worker);
        let mut balanced = |down: &[&str], here: &[(&str, u8)]| {
            manager.set_down(down.iter().map(|node| (*node).to_owned()).collect());
            let mut here = tasks(here);
            here.values_mut()
                .for_each(|task| task.slot = "3".to_owned());
            manager.set_tasks(here);
            let ready = addresses(&mut manager);
            let backends = &manager.balancer.vip_tables()[&network()][&ip(2)];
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
        let (mut manager, mut worker) = (host(1), host(2));
        manager.set_services(Some(web()));
        manager.set_tasks(tasks(&[("e1", 3)]));
        worker.set_tasks(tasks(&[("e2", 4), ("e3", 5)]));
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut manager), [3, 4, 5]);
        // The mesh still holds the records from before the restart.
        manager.hear(&worker, Presence::Unconfirmed);
        assert_eq!(addresses(&mut manager), [3]);
        manager.set_tasks(BTreeMap::new());
        assert_eq!(addresses(&mut manager), [4, 5]);
        assert_eq!(addresses(&mut worker), [3, 4, 5]);
        worker.set_tasks(tasks(&[("e3", 5)]));
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut manager), [5]);
        // Unconfirmed tasks rank above those on unreachable hosts.
        let mut third = host(3);
        third.set_tasks(tasks(&[("e4", 6)]));
        exchange(&mut manager, &mut third);
        manager.hear(&third, Presence::Missing);
        manager.hear(&worker, Presence::Unconfirmed);
        assert_eq!(addresses(&mut manager), [5]);
    }

    #[test]
    fn tasks_that_are_not_ready_are_shown_and_left_alone() {
        let mut one = host(1);
        one.set_services(Some(web()));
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
        one.set_tasks(tasks);
        assert_eq!(addresses(&mut one), [3]);
        let backends = &one.balancer.vip_tables()[&network()][&ip(2)];
        assert_eq!(backends.stopping, [ip(6)].into());
        assert_eq!(one.balancer.status()[0].backends.len(), 4);
    }

    #[test]
    fn a_paused_task_gets_connections_only_if_no_task_is_ready() {
        let mut one = host(1);
        one.set_services(Some(web()));
        let mut tasks = tasks(&[("e1", 3), ("e2", 4)]);
        for (paused, expected) in [("e1", &[4][..]), ("e2", &[3, 4])] {
            tasks.get_mut(paused).unwrap().state = TaskState::Paused;
            one.set_tasks(tasks.clone());
            assert_eq!(addresses(&mut one), expected);
        }
    }

    #[test]
    fn services_keep_working_without_managers() {
        let (mut manager, mut worker) = (host(1), host(2));
        manager.set_services(Some(web()));
        worker.set_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        worker.hear(&manager, Presence::Missing);
        assert_eq!(addresses(&mut worker), [4]);
    }

    #[test]
    fn a_reachable_manager_overrides_an_unreachable_one() {
        let (mut old, mut new, mut worker) = (host(1), host(2), host(3));
        old.set_services(Some(web()));
        exchange(&mut old, &mut worker);
        new.set_services(Some(BTreeMap::new()));
        exchange(&mut new, &mut worker);
        worker.hear(&old, Presence::Missing);
        let _ = worker.balancer.poll_changed();
        assert!(worker.balancer.vip_tables().is_empty());
    }

    #[test]
    fn the_list_of_a_dead_manager_is_not_the_fallback() {
        let (mut worker, mut manager, mut dead) = (host(1), host(2), host(3));
        let deleted = web().into_values().map(|one| (ServiceId("z".into()), one));
        dead.set_services(Some(deleted.collect()));
        manager.set_services(Some(web()));
        worker.set_tasks(tasks(&[("a", 5)]));

        worker.hear(&dead, Presence::Failed);
        worker.hear(&manager, Presence::Missing);
        assert_eq!(addresses(&mut worker), [5]);
    }

    #[test]
    fn a_missing_host_is_preferred_to_a_failed_one() {
        let (mut manager, mut missing, mut failed) = (host(1), host(2), host(3));
        manager.set_services(Some(web()));
        missing.set_tasks(tasks(&[("e2", 4)]));
        failed.set_tasks(tasks(&[("e3", 5)]));

        manager.hear(&missing, Presence::Missing);
        manager.hear(&failed, Presence::Failed);
        assert_eq!(addresses(&mut manager), [4]);
    }

    #[test]
    fn a_manager_that_restarts_takes_nothing_away() {
        let (mut manager, mut worker) = (host(1), host(2));
        manager.set_services(Some(web()));
        worker.set_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        // The restarted manager has no services yet, and its old records expire.
        manager.set_services(None);
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut worker), [4]);
        // A complete list that omits the service removes it.
        manager.set_services(Some(BTreeMap::new()));
        exchange(&mut manager, &mut worker);
        let _ = worker.balancer.poll_changed();
        assert!(worker.balancer.vip_tables().is_empty());
        worker.hear(&manager, Presence::Missing);
        let _ = worker.balancer.poll_changed();
        assert!(worker.balancer.vip_tables().is_empty());
    }

    #[test]
    fn only_changed_services_are_recomputed() {
        let mut one = host(1);
        let service = |n: u8| Service {
            name: n.to_string(),
            vips: vec![(network(), ip(n))],
        };
        let id = |n: u8| ServiceId(format!("s{n}"));
        one.set_services(Some((1..200).map(|n| (id(n), service(n))).collect()));
        assert_eq!(one.balancer.poll_changed(), [network()].into());
        let before = one.balancer.vip_tables()[&network()].clone();
        one.set_tasks(tasks(&[("e1", 220)]));
        assert_eq!(one.balancer.dirty.services, [id(1)].into());
        assert_eq!(one.balancer.poll_changed(), [network()].into());
        let after = &one.balancer.vip_tables()[&network()];
        let same = |vip: &u8| Arc::ptr_eq(&before[&ip(*vip)], &after[&ip(*vip)]);
        assert_eq!((1..200).filter(|n| !same(n)).collect::<Vec<_>>(), [1]);
        assert!(one.balancer.poll_changed().is_empty());
    }

    #[test]
    fn a_reassigned_vip_belongs_to_its_new_service() {
        let mut one = host(1);
        let named = |id: &str| {
            let mut services = web();
            let service = services.pop_first().unwrap().1;
            BTreeMap::from([(ServiceId(id.to_owned()), service)])
        };
        one.set_services(Some(web()));
        let _ = one.balancer.poll_changed();
        one.set_tasks(tasks(&[("e1", 3)]));
        one.set_services(Some(named("s2")));
        assert_eq!(addresses(&mut one), [0; 0]);
        one.set_services(Some(web()));
        assert_eq!(addresses(&mut one), [3]);
    }

    #[test]
    fn a_service_is_known_to_have_lost_its_vips_until_its_tasks_end() {
        let vip_count = |one: &mut Host| {
            let _ = one.balancer.poll_changed();
            one.balancer.assigned().values().next().map(Vec::len)
        };
        let mut one = host(1);
        one.set_services(Some(BTreeMap::new()));
        one.set_tasks(tasks(&[("e1", 3)]));
        assert_eq!(vip_count(&mut one), None, "the list may only be late");

        one.set_services(Some(web()));
        assert_eq!(vip_count(&mut one), Some(1));
        one.set_services(Some(BTreeMap::new()));
        assert_eq!(vip_count(&mut one), Some(0));
        one.set_tasks(BTreeMap::new());
        assert_eq!(vip_count(&mut one), None);
    }

    /// A balancer with its inputs and its records.
    struct Host {
        balancer: LoadBalancer,
        services: Option<BTreeMap<ServiceId, Service>>,
        down: BTreeSet<String>,
        published: BTreeMap<Kind, Records>,
    }

    impl Host {
        fn set_tasks(&mut self, tasks: BTreeMap<EndpointId, Backend>) {
            self.published
                .insert(Kind::BACKEND, self.balancer.handle_tasks(&tasks));
        }

        fn set_services(&mut self, services: Option<BTreeMap<ServiceId, Service>>) {
            self.services = services;
            self.set_down(self.down.clone());
        }

        fn set_down(&mut self, down: BTreeSet<String>) {
            let records = self.balancer.handle_services(self.services.as_ref(), &down);
            self.published.insert(Kind::SERVICE, records);
            self.down = down;
        }

        /// Receives the records of another host, with their presence.
        fn hear(&mut self, other: &Self, presence: Presence) {
            for (kind, records) in &other.published {
                self.balancer.handle_mesh_event(MeshEvent::records(
                    other.balancer.id,
                    *kind,
                    records,
                    presence,
                ));
            }
        }
    }

    fn exchange(one: &mut Host, two: &mut Host) {
        one.hear(two, Presence::Reachable);
        two.hear(one, Presence::Reachable);
    }

    fn host(number: u8) -> Host {
        let mut balancer = LoadBalancer::new(PeerId::from_bytes([number; 16]));
        balancer.handle_subnets(subnets("10.0.1.0/24"));
        Host {
            balancer,
            services: None,
            down: BTreeSet::new(),
            published: BTreeMap::new(),
        }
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

    fn addresses(one: &mut Host) -> Vec<u8> {
        let _ = one.balancer.poll_changed();
        let backends = &one.balancer.vip_tables()[&network()][&ip(2)];
        let ready = backends.ready.iter();
        ready.map(|address| address.octets()[3]).collect()
    }
}
