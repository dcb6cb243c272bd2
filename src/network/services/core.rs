//! Which virtual address stands for which tasks.
//!
//! Pure: what the engine, the managers and the mesh say goes in; records to publish and the
//! addresses to balance come out. An update of one service costs what that service has, however many
//! others there are.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use bytes::Bytes;
use ipnet::IpNet;

use super::record::{
    Backend, DOWN, MANAGER, Service, ServiceId, TaskState, Told, down_key, manager_key,
};
use super::status::{BackendStatus, Certainty, ServiceStatus};
use crate::gather::Gather;
use crate::mesh::gossip::records::PeerInfo;
use crate::mesh::{Key, Kind, MeshEvent};
use crate::network::record::Record;
use crate::types::{EndpointId, NetworkId, PeerId};

/// The addresses of the tasks behind a virtual address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Balance {
    /// The tasks that take connections.
    pub(super) ready: BTreeSet<Ipv4Addr>,
    /// Tasks that were told to stop, and finish what they have begun.
    pub(super) stopping: BTreeSet<Ipv4Addr>,
    /// Tasks that swarm has given up, whose connections end.
    pub(super) given_up: BTreeSet<Ipv4Addr>,
}

/// The addresses that stand for others on one network, each with those behind it.
pub(super) type Balances = BTreeMap<Ipv4Addr, Arc<Balance>>;

#[derive(Debug, Default)]
struct Peer {
    reachable: bool,
    /// How many services the peer lists; `None` where it is no manager.
    listed: Option<usize>,
    services: BTreeMap<ServiceId, Service>,
    /// The services that the peer has removed since its list was last complete. They count while there is no complete
    /// list, because a manager that restarts removes all of them at first.
    retired: BTreeMap<ServiceId, Service>,
    /// The nodes of the swarm that the peer, as a manager, says are down.
    down: BTreeSet<String>,
    /// The number of the current start of the node's daemon, as soon as the daemon has told it.
    instance: Option<u64>,
    backends: BTreeMap<Bytes, Told>,
}

/// What has to be worked out anew.
#[derive(Debug, Default)]
struct Dirty {
    all: bool,
    services: BTreeSet<ServiceId>,
}

/// The services and their tasks. It is a state machine without input and output of its own.
#[derive(Debug)]
pub(super) struct Core {
    id: PeerId,
    instance: u64,
    peers: BTreeMap<PeerId, Peer>,
    /// The subnets of the networks that containers of this host are on.
    subnets: BTreeMap<NetworkId, Vec<IpNet>>,
    /// Where each service's tasks are to be found.
    placed: BTreeMap<ServiceId, BTreeSet<(PeerId, Bytes)>>,
    balances: BTreeMap<NetworkId, Balances>,
    /// The service that has each address in `balances`.
    owners: BTreeMap<(NetworkId, Ipv4Addr), ServiceId>,
    /// The addresses in `balances` of each service.
    assigned: BTreeMap<ServiceId, Vec<(NetworkId, Ipv4Addr)>>,
    dirty: Dirty,
    /// Whether there was a complete list of services when the balances were worked out.
    current: bool,
    outbox: VecDeque<(Key, Option<Bytes>)>,
}

impl Core {
    /// Makes the state of the peer `id`. `instance` is the number of this start of its daemon.
    pub(super) fn new(id: PeerId, instance: u64) -> Self {
        let here = Peer {
            reachable: true,
            instance: Some(instance),
            ..Peer::default()
        };
        Self {
            id,
            instance,
            peers: [(id, here)].into_iter().gather(),
            subnets: BTreeMap::new(),
            placed: BTreeMap::new(),
            balances: BTreeMap::new(),
            owners: BTreeMap::new(),
            assigned: BTreeMap::new(),
            dirty: Dirty::default(),
            current: false,
            outbox: VecDeque::new(),
        }
    }

    /// Takes the subnets of the networks that containers of this host are on, as this host's own engine has them. What
    /// others say of services counts only within these subnets: no peer can redirect what containers send to other
    /// addresses.
    pub(super) fn handle_subnets(&mut self, subnets: BTreeMap<NetworkId, Vec<IpNet>>) {
        if self.subnets != subnets {
            self.subnets = subnets;
            self.dirty.all = true;
        }
    }

    /// Takes the tasks that run on this host: all of them, by endpoint.
    pub(super) fn handle_tasks(&mut self, tasks: BTreeMap<EndpointId, Backend>) {
        let instance = self.instance;
        let tasks: BTreeMap<Bytes, Told> = tasks
            .into_iter()
            .map(|(endpoint, backend)| {
                let told = Told { instance, backend };
                (Backend::key(&endpoint).id, told)
            })
            .gather();
        let here = self.peers.entry(self.id).or_default();
        let gone = here.backends.keys().filter(|id| !tasks.contains_key(*id));
        let gone: Vec<_> = gone.cloned().collect();
        let new = tasks.into_iter();
        let new: Vec<_> = new
            .filter(|(id, told)| here.backends.get(id) != Some(told))
            .collect();
        for id in gone {
            self.outbox
                .push_back((Key::new(Kind::BACKEND, id.clone()), None));
            self.set_backend(self.id, id, None);
        }
        for (id, told) in new {
            let key = Key::new(Kind::BACKEND, id.clone());
            self.outbox.push_back((key, Some(told.encode())));
            self.set_backend(self.id, id, Some(told));
        }
    }

    /// Takes the services that this host's engine knows as a manager: all of them. `None` when it is no manager.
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
        // Others take in one record after the other. In this order the list is complete for them all the time.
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

    /// Takes the nodes of the swarm that are down, as this host's engine knows them as a manager: all of them.
    pub(super) fn handle_down(&mut self, nodes: BTreeSet<String>) {
        let known = self.peers.get(&self.id).map(|here| &here.down);
        if known != Some(&nodes) {
            let value = (!nodes.is_empty()).then(|| nodes.encode());
            self.outbox.push_back((down_key(), value));
            self.set_down(self.id, nodes);
        }
    }

    /// Handles an event of the mesh.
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

    /// The next record to publish.
    #[must_use]
    pub(super) fn poll_publish(&mut self) -> Option<(Key, Option<Bytes>)> {
        self.outbox.pop_front()
    }

    /// Works out what the updates amount to, and tells on which networks something has changed.
    #[must_use]
    pub(super) fn poll_changed(&mut self) -> BTreeSet<NetworkId> {
        let current = self.current();
        let dirty = std::mem::take(&mut self.dirty);
        let all = dirty.all || std::mem::replace(&mut self.current, current) != current;
        let dirty = match all {
            true => {
                let peers = self.peers.values();
                let known = peers.flat_map(|peer| peer.services.keys().chain(peer.retired.keys()));
                known.chain(self.assigned.keys()).cloned().gather()
            }
            false => dirty.services,
        };
        let mut changed = BTreeSet::new();
        let mut before = BTreeMap::new();
        for id in &dirty {
            for place in self.assigned.remove(id).unwrap_or_default() {
                // Another service may have it by now.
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
                if !self.is_of_network(network, *vip) {
                    continue;
                }
                let balance = self.balance(network, &id);
                let balance = match before.remove(place) {
                    // What has stayed the same is told by being the same.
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

    /// What is to be balanced on each network, as of the last [`Core::poll_changed`].
    pub(super) fn balances(&self) -> &BTreeMap<NetworkId, Balances> {
        &self.balances
    }

    /// Whether a manager has listed the services yet.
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
            // How many a later version lists may not be readable.
            let listed = value.map(|value| usize::decode(value).unwrap_or(0));
            return self.set_listed(owner, listed);
        }
        if id == DOWN {
            // What a later version says may not be readable.
            let down = value.and_then(|value| BTreeSet::decode(value).ok());
            return self.set_down(owner, down.unwrap_or_default());
        }
        // One that cannot be read is a later version's.
        if let Ok(service) = value.map(Service::decode).transpose() {
            self.set_service(owner, ServiceId(id.to_owned()), service);
        }
    }

    fn handle_backend_record(&mut self, owner: PeerId, id: Bytes, value: Option<&[u8]>) {
        // One that cannot be read is a later version's.
        if let Ok(told) = value.map(Told::decode).transpose() {
            self.set_backend(owner, id, told);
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

    /// What a complete list leaves out is gone.
    fn forget_retired(&mut self, peer: PeerId) {
        let known = self.peers.entry(peer).or_default();
        if known.is_complete() {
            let gone = std::mem::take(&mut known.retired);
            self.dirty.services.extend(gone.into_keys());
        }
    }

    fn set_backend(&mut self, peer: PeerId, id: Bytes, told: Option<Told>) {
        let known = self.peers.entry(peer).or_default();
        let place = (peer, id.clone());
        let service = told.as_ref().map(|told| told.backend.service.clone());
        if let Some(service) = &service {
            let tasks = self.placed.entry(service.clone()).or_default();
            tasks.insert(place.clone());
            self.dirty.services.insert(service.clone());
        }
        let before = match told {
            Some(told) => known.backends.insert(id, told),
            None => known.backends.remove(&id),
        };
        let Some(before) = before.map(|before| before.backend.service) else {
            return;
        };
        if Some(&before) != service.as_ref()
            && let Some(tasks) = self.placed.get_mut(&before)
        {
            tasks.remove(&place);
            if tasks.is_empty() {
                self.placed.remove(&before);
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

    /// Whether a manager can be reached whose list of services is complete.
    fn current(&self) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| peer.reachable && peer.is_complete())
    }

    /// What is known of a service. As long as there is a complete list of a manager that can be reached, only those
    /// that are count: the others may not have heard of the end of a service whose address is another's by now.
    fn service(&self, id: &ServiceId, current: bool) -> Option<&Service> {
        let peers = || self.peers.values().rev();
        if current {
            let mut reachable = peers().filter(|peer| peer.reachable);
            return reachable.find_map(|peer| peer.services.get(id));
        }
        let known = peers().find_map(|peer| peer.services.get(id));
        known.or_else(|| peers().find_map(|peer| peer.retired.get(id)))
    }

    /// The addresses of a service's tasks on one network: those that are surest to run. A host that
    /// cannot be reached, or has not told of its tasks again, may only be restarting its daemon; but
    /// as long as there are others, nothing is risked.
    fn balance(&self, network: &NetworkId, service: &ServiceId) -> Balance {
        let mut ready: BTreeMap<Certainty, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        let mut paused = BTreeSet::new();
        let mut stopping = BTreeSet::new();
        let mut given_up = BTreeSet::new();
        for (_, certainty, backend) in self.tasks(service) {
            if backend.network != *network || !self.is_of_network(network, backend.address) {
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
        Balance {
            // Most pauses are short (`docker commit`, backups), so waiting beats being refused.
            ready: ready.pop_first().map_or(paused, |(_, surest)| surest),
            stopping,
            given_up,
        }
    }

    fn is_of_network(&self, network: &NetworkId, address: Ipv4Addr) -> bool {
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
        let places = self.placed.get(service).into_iter().flatten();
        let tasks = places.filter_map(|(id, task)| {
            let peer = self.peers.get(id)?;
            let told = peer.backends.get(task)?;
            let certainty = match peer.certainty(told) {
                // The host's daemon goes on without its engine, and tells what that said last.
                Certainty::Confirmed if is_down(&told.backend) => Certainty::Remembered,
                certainty => certainty,
            };
            Some((*id, certainty, &told.backend))
        });
        let mut tasks: Vec<_> = tasks.collect();
        let confirmed = |certainty| certainty == Certainty::Confirmed;
        if tasks.iter().all(|(_, certainty, _)| confirmed(*certainty)) {
            return tasks;
        }
        let filled = tasks.iter().filter(|(_, certainty, task)| {
            confirmed(*certainty) && task.state != TaskState::Stopping
        });
        let filled: BTreeSet<_> = filled.map(|(_, _, task)| task.slot.as_str()).gather();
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
    /// Whether it is a manager all of whose services are known.
    fn is_complete(&self) -> bool {
        self.listed
            .is_some_and(|listed| self.services.len() >= listed)
    }

    fn certainty(&self, told: &Told) -> Certainty {
        match self.instance == Some(told.instance) {
            _ if !self.reachable => Certainty::Unreachable,
            true => Certainty::Confirmed,
            false => Certainty::Remembered,
        }
    }

    /// The services that its tasks back.
    fn backed(&self) -> impl Iterator<Item = ServiceId> {
        let tasks = self.backends.values();
        tasks.map(|told| told.backend.service.clone())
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
    fn only_addresses_of_the_network_stand_for_others_or_are_stood_for() {
        let (mut stranger, mut host) = (core(1), core(2));
        let mut services = web();
        let service = services.values_mut().next().unwrap();
        for outside in [[8, 8, 8, 8], [127, 0, 0, 11], [10, 0, 2, 2]] {
            service.vips.push((network(), outside.into()));
        }
        stranger.handle_services(Some(services));
        let mut tasks = tasks(&[("e1", 3), ("e2", 4)]);
        let redirected = tasks.values_mut().next_back().unwrap();
        redirected.address = [203, 0, 113, 66].into();
        stranger.handle_tasks(tasks);
        exchange(&mut stranger, &mut host);
        assert_eq!(addresses(&mut host), [3]);
        let translated = |core: &Core| -> Vec<_> {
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
    fn tasks_that_end_and_hosts_that_die_get_nothing_any_more() {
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
        // The host may only be restarting its daemon, and nobody else is there.
        assert_eq!(addresses(&mut manager), [4]);
    }

    #[test]
    fn a_task_is_given_up_when_its_node_is_down_or_another_one_has_its_slot() {
        let (mut manager, mut worker, mut client) = (core(1), core(2), core(3));
        manager.handle_services(Some(web()));
        let mut told = tasks(&[("e1", 3), ("e2", 4)]);
        told.values_mut()
            .for_each(|task| task.node = "n2".to_owned());
        worker.handle_tasks(told);
        exchange(&mut manager, &mut client);
        exchange(&mut worker, &mut client);
        let given_up = |core: &mut Core| {
            let _ = core.poll_changed();
            let balance = &core.balances()[&network()][&ip(2)];
            (balance.ready.len(), balance.given_up.clone())
        };
        // What a manager says counts where the host cannot be reached either.
        manager.handle_down(["n2".to_owned()].into());
        exchange(&mut manager, &mut client);
        assert_eq!(given_up(&mut client), (2, [].into()));
        let peer = worker.id;
        client.handle_mesh_event(MeshEvent::Unreachable { peer });
        assert_eq!(given_up(&mut client), (0, [ip(3), ip(4)].into()));
        manager.handle_down(BTreeSet::new());
        exchange(&mut manager, &mut client);
        assert_eq!(given_up(&mut client), (2, [].into()));
        // Swarm has started one of them again elsewhere.
        let mut renewed = tasks(&[("e3", 5)]);
        renewed
            .values_mut()
            .for_each(|task| task.slot = "3".to_owned());
        manager.handle_tasks(renewed);
        exchange(&mut manager, &mut client);
        assert_eq!(given_up(&mut client), (1, [ip(3)].into()));
        // An update starts the next task of a slot before it stops the last one.
        exchange(&mut worker, &mut client);
        assert_eq!(given_up(&mut client), (3, [].into()));
        // A host that has started again does not know the tasks of before.
        exchange(&mut Core::new(peer, 99), &mut client);
        assert_eq!(given_up(&mut client), (1, [ip(3)].into()));
    }

    #[test]
    fn tasks_of_a_node_whose_engine_is_dead_are_not_relied_on() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        let mut told = tasks(&[("e1", 3), ("e2", 4)]);
        told.values_mut()
            .for_each(|task| task.node = "n2".to_owned());
        worker.handle_tasks(told);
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
        // The engine may be away for a moment only, and there are no others.
        assert_eq!(balanced(&["n2"], &[]), (vec![3, 4], [].into()));
        // Swarm has started one of them again elsewhere.
        assert_eq!(balanced(&["n2"], &[("e3", 5)]), (vec![5], [ip(3)].into()));
        assert_eq!(balanced(&[], &[("e3", 5)]), (vec![3, 4, 5], [].into()));
    }

    #[test]
    fn tasks_that_a_host_has_not_told_of_since_its_start_are_the_last_resort() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        manager.handle_tasks(tasks(&[("e1", 3)]));
        worker.handle_tasks(tasks(&[("e2", 4), ("e3", 5)]));
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut manager), [3, 4, 5]);
        // The mesh still has what it said before its restart.
        let mut again = Core::new(worker.id, 99);
        exchange(&mut manager, &mut again);
        assert_eq!(addresses(&mut manager), [3]);
        manager.handle_tasks(BTreeMap::new());
        assert_eq!(addresses(&mut manager), [4, 5]);
        assert_eq!(addresses(&mut worker), [3, 4, 5]);
        again.handle_tasks(tasks(&[("e3", 5)]));
        exchange(&mut manager, &mut again);
        assert_eq!(addresses(&mut manager), [5]);
        // One that only remembers is surer than one that cannot be reached.
        let mut third = core(3);
        third.handle_tasks(tasks(&[("e4", 6)]));
        exchange(&mut manager, &mut third);
        manager.handle_mesh_event(MeshEvent::Unreachable { peer: third.id });
        exchange(&mut manager, &mut Core::new(worker.id, 100));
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
    fn what_is_known_goes_on_without_managers() {
        let (mut manager, mut worker) = (core(1), core(2));
        manager.handle_services(Some(web()));
        worker.handle_tasks(tasks(&[("e2", 4)]));
        exchange(&mut manager, &mut worker);
        worker.handle_mesh_event(MeshEvent::Unreachable { peer: manager.id });
        assert_eq!(addresses(&mut worker), [4]);
    }

    #[test]
    fn a_manager_that_is_there_counts_before_one_that_is_not() {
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
        // After its restart it knows nothing yet, and what it said before times out.
        manager.handle_services(None);
        exchange(&mut manager, &mut worker);
        assert_eq!(addresses(&mut worker), [4]);
        // One that speaks again and leaves the service out means it.
        manager.handle_services(Some(BTreeMap::new()));
        exchange(&mut manager, &mut worker);
        let _ = worker.poll_changed();
        assert!(worker.balances().is_empty());
        worker.handle_mesh_event(MeshEvent::Unreachable { peer: manager.id });
        let _ = worker.poll_changed();
        assert!(worker.balances().is_empty());
    }

    #[test]
    fn no_record_alone_takes_an_address_away() {
        // The names sort before and after the one by which a manager says that it is one.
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
        // Its daemon starts again. What it said before times out, in the order of the names.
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
    fn only_what_changed_is_worked_out_anew() {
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
    fn an_address_that_another_service_has_got_stays_its_own() {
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

    fn core(number: u8) -> Core {
        let id = PeerId::from_bytes([number; 16]);
        let mut core = Core::new(id, number.into());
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

    /// Each fills the slot that has its number.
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

    fn addresses(core: &mut Core) -> Vec<u8> {
        let _ = core.poll_changed();
        let balance = &core.balances()[&network()][&ip(2)];
        let ready = balance.ready.iter();
        ready.map(|address| address.octets()[3]).collect()
    }

    fn published(core: &mut Core) -> Vec<(Key, Option<Bytes>)> {
        std::iter::from_fn(|| core.poll_publish()).collect()
    }

    fn exchange(one: &mut Core, two: &mut Core) {
        for (from, to) in [(one.id, two.id), (two.id, one.id)] {
            let (sender, receiver) = match from == one.id {
                true => (&mut *one, &mut *two),
                false => (&mut *two, &mut *one),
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
