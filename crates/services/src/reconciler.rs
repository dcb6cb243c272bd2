//! Decides which VIPs each local container needs, from the mesh's records and the local endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{fmt, io};

use futures_util::future::OptionFuture;
use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::sleep_until;
use tracing::{debug, warn};
use weave_common::swarm::{Service, ServiceId, TaskState};
use weave_common::types::{EndpointId, NetworkId, PeerId};
use weave_common::warnings::{Code, Warning};
use weave_linux::conntrack;
use weave_linux::netns::NetNs;
use weave_mesh::{Kind, MeshEvents, Records};
use weave_network::JoinedEndpoints;
use weave_sandbox::{Mounts, Outcomes};

use super::balancer::{AssignedVips, LoadBalancer, VipTable};
use super::counter::{Connections, Counter};
use super::host::{HostRules, HostVips};
use super::installation::{Shared, VipRules, WantedVips};
use super::record::Backend;
use super::status::{Certainty, ServicesStatus};
use super::support::{self, Support};

/// How long rules from a previous run are kept after startup, to give peers time to reconnect. The
/// longer period applies until the local engine has reported its tasks.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// A cloneable handle to this host's service load balancing.
#[derive(Debug, Clone)]
pub struct Services {
    inner: Arc<Inner>,
}

struct Inner {
    run_dir: PathBuf,
    state: Mutex<State>,
    /// Wakes the main loop when the next deadline may have moved earlier.
    changed: Notify,
    rules: Arc<Shared>,
    host_rules: Arc<HostRules>,
    outcomes: watch::Receiver<Outcomes>,
    counter: Counter,
    assigned: watch::Sender<AssignedVips>,
    publish: Box<dyn Fn(Kind, Records) + Send + Sync>,
}

struct State {
    balancer: LoadBalancer,
    started: Instant,
    joined: JoinedEndpoints,
    /// `None` until the engine has reported its tasks.
    tasks: Option<BTreeMap<EndpointId, Backend>>,
    /// `None` until the engine has reported whether it is a manager, and its services if it is.
    services: Option<Option<BTreeMap<ServiceId, Service>>>,
    /// The swarm nodes that the engine reports as down.
    down: BTreeSet<String>,
    /// The networks of each local container, by the path of its namespace.
    clients: BTreeMap<PathBuf, BTreeSet<NetworkId>>,
    /// The subnets of the networks that the host has exposed; `None` until they are known.
    exposed: Option<BTreeMap<NetworkId, Vec<IpNet>>>,
    /// The containers that predate this run of the daemon, for as long as they keep their rules.
    inherited: BTreeSet<PathBuf>,
    /// Copies of the balancer's tables, which the containers share.
    vip_tables: BTreeMap<NetworkId, Arc<VipTable>>,
    /// Whether a manager has ever advertised its services. Until then, no container gets rules.
    has_seen_services: bool,
    /// Whether [`wanted`](Self::wanted) may have changed.
    is_dirty: bool,
    support: Support,
    /// Whether rule changes are disabled for shutdown.
    stopped: bool,
}

impl Services {
    /// Starts the reconciler and adopts the containers that are already joined.
    pub fn start(
        id: PeerId,
        mounts: Mounts,
        mut joined: watch::Receiver<JoinedEndpoints>,
        mesh_events: MeshEvents,
        publish: impl Fn(Kind, Records) + Send + Sync + 'static,
    ) -> Self {
        let mut state = State {
            balancer: LoadBalancer::new(id),
            started: Instant::now(),
            joined: JoinedEndpoints::new(),
            tasks: None,
            services: None,
            down: BTreeSet::new(),
            clients: BTreeMap::new(),
            exposed: None,
            inherited: BTreeSet::new(),
            vip_tables: BTreeMap::new(),
            has_seen_services: false,
            is_dirty: false,
            support: Support::default(),
            stopped: false,
        };
        state.handle_joined(on_swarm_networks(&joined.borrow_and_update()));
        state.inherited = state.clients.keys().cloned().collect();

        let rules = Arc::new(Shared::default());
        let (sender, outcomes) = watch::channel(Outcomes::new());
        let (shared, inherited) = (Arc::clone(&rules), state.inherited.clone());
        let create =
            move |path: &Path| VipRules::new(Arc::clone(&shared), inherited.contains(path));
        let run_dir = mounts.run_dir().to_owned();
        tokio::spawn(weave_sandbox::run(
            mounts,
            rules.wanted.subscribe(),
            sender,
            create,
        ));

        let host_rules = Arc::new(HostRules::default());
        tokio::spawn(Arc::clone(&host_rules).run(Arc::clone(&rules)));

        let inner = Inner {
            run_dir,
            state: Mutex::new(state),
            changed: Notify::new(),
            rules,
            host_rules,
            outcomes,
            counter: Counter::default(),
            assigned: watch::Sender::default(),
            publish: Box::new(publish),
        };
        let services = Self {
            inner: Arc::new(inner),
        };

        // Nothing waits for the probe. Its result only affects the status and the retries.
        let probing = services.clone();
        tokio::task::spawn_blocking(move || match support::probe() {
            Ok(support) => probing.set_support(support),
            Err(error) => warn!(%error, "failed to probe kernel support for service VIPs"),
        });
        tokio::spawn(services.clone().run(joined, mesh_events));
        services
    }

    /// Replaces the set of local tasks, keyed by endpoint. Tasks on networks of other drivers are
    /// ignored.
    pub fn set_tasks(&self, tasks: BTreeMap<EndpointId, Backend>) {
        self.update(|state| {
            state.tasks = Some(tasks);
            self.publish_tasks(state);
        });
    }

    /// Replaces the services known to the local engine. `None` means that it is not a manager.
    pub fn set_services(&self, services: Option<BTreeMap<ServiceId, Service>>) {
        self.update(|state| {
            state.services = Some(services);
            self.publish_services(state);
        });
    }

    /// Replaces the swarm networks on which the host itself has an address, with their subnets.
    pub fn set_exposed(&self, networks: BTreeMap<NetworkId, Vec<IpNet>>) {
        self.update(|state| {
            state.exposed = Some(networks);
            state.update_subnets();
        });
    }

    /// Replaces the set of swarm nodes that the local engine reports as down.
    pub fn set_down_nodes(&self, nodes: BTreeSet<String>) {
        self.update(|state| {
            state.down = nodes;
            self.publish_services(state);
        });
    }

    /// Subscribes to the virtual IPs of all services.
    pub fn assigned_vips(&self) -> watch::Receiver<AssignedVips> {
        self.inner.assigned.subscribe()
    }

    /// Returns the state of the task on `host` that has `address`, and how certain it is to run.
    pub fn task_with_address(
        &self,
        host: PeerId,
        network: &NetworkId,
        address: Ipv4Addr,
    ) -> Option<(TaskState, Certainty)> {
        self.state()
            .balancer
            .task_with_address(host, network, address)
    }

    /// Returns the status of all services. Connection counts may come from a cache.
    pub async fn status(&self) -> ServicesStatus {
        let services = self.clone();
        let count = move || {
            let clients = services.state().clients_with_vips();
            count_connections(&services.inner.run_dir, &clients)
        };

        let connections = self.inner.counter.get(count).await;
        self.status_with(&connections)
    }

    /// Like [`status`](Self::status), but counts no connections, and so does not query the kernel.
    pub fn status_without_connections(&self) -> ServicesStatus {
        self.status_with(&Connections::default())
    }

    fn status_with(&self, connections: &Connections) -> ServicesStatus {
        let mut status = self
            .state()
            .status(connections, &self.inner.outcomes.borrow());

        if status.unsupported.is_none()
            && let Some(error) = self.inner.host_rules.error()
        {
            let message = format!("failed to update service VIPs on the host: {error}");
            let remedy = "the daemon keeps retrying; meanwhile, connect to `tasks.NAME`";
            let warning = Warning::new(Code::VIRTUAL_IP_FAILED, message, remedy);
            status.problems.push(warning.outage());
        }
        status
    }

    /// Freezes all rules. Call this before stopping the mesh, so that the resulting disconnects are
    /// not mistaken for failed hosts.
    pub fn stop(&self) {
        self.state().stopped = true;
    }

    /// Processes endpoint changes, mesh events and timers.
    async fn run(self, mut joined: watch::Receiver<JoinedEndpoints>, mut mesh_events: MeshEvents) {
        // A closed channel is always ready, so it must not be polled again.
        let mut mesh_is_open = true;
        let mut joined_is_open = true;

        loop {
            let deadline = self.state().deadline();
            let sleep = OptionFuture::from(deadline.map(|at| sleep_until(at.into())));

            tokio::select! {
                event = mesh_events.recv(), if mesh_is_open => {
                    mesh_is_open = event.is_some();
                    // Drain the queue, so that rules are recomputed once per batch.
                    self.update(|state| {
                        let mut next = event;
                        while let Some(event) = next {
                            state.balancer.handle_mesh_event(event);
                            next = mesh_events.try_recv().ok();
                        }
                    });
                }
                result = joined.changed(), if joined_is_open => {
                    joined_is_open = result.is_ok();
                    let endpoints = on_swarm_networks(&joined.borrow_and_update());
                    if endpoints != self.state().joined {
                        self.update(|state| {
                            state.handle_joined(endpoints);
                            self.publish_tasks(state);
                        });
                    }
                }
                // The next iteration picks up the new deadline.
                () = self.inner.changed.notified() => {}
                Some(()) = sleep => self.update(|_| ()),
            }
        }
    }

    fn set_support(&self, support: Support) {
        let missing = [&support.unsupported, &support.no_conntrack];
        for reason in missing.into_iter().flatten() {
            warn!(reason, "kernel support for service VIPs is incomplete");
        }

        let is_unsupported = &self.inner.rules.is_unsupported;
        is_unsupported.store(support.unsupported.is_some(), Ordering::Relaxed);
        self.update(|state| state.support = support);
    }

    /// Passes the local tasks that are on our networks to the balancer and to the mesh.
    fn publish_tasks(&self, state: &mut State) {
        if let Some(mut tasks) = state.tasks.clone() {
            tasks.retain(|id, _| state.joined.contains_key(id));
            (self.inner.publish)(Kind::BACKEND, state.balancer.handle_tasks(&tasks));
        }
    }

    /// Passes the Engine's view of the swarm to the balancer and to the mesh.
    fn publish_services(&self, state: &mut State) {
        if let Some(services) = &state.services {
            let records = state
                .balancer
                .handle_services(services.as_ref(), &state.down);
            (self.inner.publish)(Kind::SERVICE, records);
        }
    }

    /// Applies `change` under the lock, and passes on the VIPs of the containers.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        state.rebalance(Instant::now());

        let assigned = state.balancer.assigned();
        if *assigned != *self.inner.assigned.borrow() {
            self.inner.assigned.send_replace(assigned.clone());
        }

        if std::mem::take(&mut state.is_dirty) && !state.stopped {
            self.inner.rules.wanted.send_replace(state.wanted());

            let on_host = state.wanted_on_host();
            let replace = |old: &mut HostVips| std::mem::replace(old, on_host) != *old;
            self.inner.host_rules.wanted.send_if_modified(replace);
        }

        drop(state);
        self.inner.changed.notify_one();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock()
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}

impl State {
    fn handle_joined(&mut self, joined: JoinedEndpoints) {
        self.clients.clear();
        for endpoint in joined.values() {
            let networks = self.clients.entry(endpoint.sandbox.clone()).or_default();
            networks.insert(endpoint.network.clone());
        }

        self.joined = joined;
        self.update_subnets();
    }

    /// Tells the balancer on which networks there are clients.
    fn update_subnets(&mut self) {
        let mut subnets = self.exposed.clone().unwrap_or_default();
        for endpoint in self.joined.values() {
            subnets.insert(endpoint.network.clone(), endpoint.subnets.clone());
        }

        self.balancer.handle_subnets(subnets);
        self.is_dirty = true;
    }

    /// Recomputes the backend sets, and ends the grace period of inherited rules when it is over.
    fn rebalance(&mut self, now: Instant) {
        for network in self.balancer.poll_changed() {
            debug!(%network, "backends of service VIPs changed");
            match self.balancer.vip_tables().get(&network) {
                Some(table) => self.vip_tables.insert(network, Arc::new(table.clone())),
                None => self.vip_tables.remove(&network),
            };
            self.is_dirty = true;
        }

        if !self.has_seen_services && self.balancer.knows_services() {
            self.has_seen_services = true;
            self.is_dirty = true;
        }
        if self.deadline().is_some_and(|at| at <= now) {
            debug!("replacing the service rules of the previous run");
            self.inherited.clear();
            self.is_dirty = true;
        }
    }

    /// Returns the time until which inherited rules are kept, if there are any.
    ///
    /// Until a manager advertises its services, they are the only information available, and are
    /// kept indefinitely.
    fn deadline(&self) -> Option<Instant> {
        if self.inherited.is_empty() || !self.balancer.knows_services() {
            return None;
        }
        let hold = match self.tasks {
            Some(_) => GRACE_PERIOD,
            None => MAX_GRACE_PERIOD,
        };
        self.started.checked_add(hold)
    }

    fn wanted(&self) -> WantedVips {
        let mut wanted = WantedVips::new();
        for (path, networks) in &self.clients {
            let is_managed = self.has_seen_services && !self.inherited.contains(path);
            let tables = networks.iter().filter_map(|id| self.vip_tables.get(id));
            wanted.insert(path.clone(), is_managed.then(|| tables.cloned().collect()));
        }
        wanted
    }

    fn wanted_on_host(&self) -> HostVips {
        match &self.exposed {
            Some(exposed) if exposed.is_empty() => HostVips::Hidden,
            Some(exposed) if self.has_seen_services && self.inherited.is_empty() => {
                let tables = exposed.keys().filter_map(|id| self.vip_tables.get(id));
                HostVips::Exposed(tables.cloned().collect())
            }
            _ => HostVips::Unknown,
        }
    }

    /// Returns the containers that are on a network with VIPs, with all their networks.
    fn clients_with_vips(&self) -> Vec<(PathBuf, BTreeSet<NetworkId>)> {
        let has_vips = |id| {
            self.vip_tables
                .get(id)
                .is_some_and(|table| !table.is_empty())
        };
        self.clients
            .iter()
            .filter(|(_, networks)| networks.iter().any(has_vips))
            .map(|(path, networks)| (path.clone(), networks.clone()))
            .collect()
    }

    fn status(&self, connections: &Connections, outcomes: &Outcomes) -> ServicesStatus {
        let mut services = self.balancer.status();
        for service in &mut services {
            for task in &mut service.backends {
                let key = (service.network.clone(), service.vip, task.address);
                task.connections = connections.get(&key).copied().unwrap_or(0);
            }
        }

        ServicesStatus {
            services,
            unsupported: self.support.unsupported.clone(),
            no_flows: self.support.no_conntrack.clone(),
            problems: self.problems(outcomes),
        }
    }

    fn problems(&self, outcomes: &Outcomes) -> Vec<Warning> {
        // Without kernel support, every namespace would report the same error.
        if self.support.unsupported.is_some() {
            return Vec::new();
        }

        let mut problems = Vec::new();
        for (path, outcome) in outcomes {
            if let Err(problem) = outcome {
                let path = path.display();
                let message =
                    format!("failed to update service VIPs in namespace {path}: {problem}");
                let remedy = "the daemon keeps retrying; if this persists, restart the container";
                problems.push(
                    Warning::new(Code::VIRTUAL_IP_FAILED, message, remedy)
                        .about(&path)
                        .outage(),
                );
            }
        }
        problems
    }
}

/// Counts the containers' open connections by network, VIP and task address.
fn count_connections(run_dir: &Path, clients: &[(PathBuf, BTreeSet<NetworkId>)]) -> Connections {
    let mut connections = Connections::new();
    for (path, networks) in clients {
        // Skip containers that have exited in the meantime.
        let Ok(namespace) = NetNs::open_sandbox(run_dir, path) else {
            continue;
        };
        let Ok(Ok(counts)) = namespace.run(count_translated) else {
            continue;
        };

        // An entry does not name its network, so count it on all of them. The status looks up only
        // the combinations that exist.
        for ((vip, task), count) in counts {
            for network in networks {
                let key = (network.clone(), vip, task);
                *connections.entry(key).or_default() += count;
            }
        }
    }
    connections
}

/// Counts the current namespace's open connections by their destination before and after NAT.
/// Leaves out those without NAT, which can have any number of destinations.
fn count_translated() -> io::Result<BTreeMap<(Ipv4Addr, Ipv4Addr), usize>> {
    let mut counts = BTreeMap::new();
    conntrack::for_each(|entry| {
        if entry.is_open
            && let Some((before, after)) = entry.ipv4_destinations()
            && before != after
        {
            *counts.entry((before, after)).or_default() += 1;
        }
    })?;
    Ok(counts)
}

/// Returns the endpoints that can be clients or tasks of a service.
fn on_swarm_networks(joined: &JoinedEndpoints) -> JoinedEndpoints {
    let mut endpoints = JoinedEndpoints::new();
    for (id, endpoint) in joined {
        if endpoint.segment.is_swarm() {
            endpoints.insert(id.clone(), endpoint.clone());
        }
    }
    endpoints
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::mpsc as std_mpsc;

    use nix::sched::{CloneFlags, unshare};
    use tokio::sync::{mpsc, oneshot};
    use weave_common::swarm::TaskState;
    use weave_common::types::SegmentId;
    use weave_network::Joined;

    use super::*;

    /// A network namespace, held by a thread that runs `nft` commands on request.
    struct Container {
        path: PathBuf,
        requests: std_mpsc::Sender<(&'static str, oneshot::Sender<String>)>,
    }

    impl Container {
        fn start() -> Self {
            let (requests, receiver) = std_mpsc::channel::<(&str, oneshot::Sender<String>)>();
            let (path_sender, path) = std_mpsc::channel();
            std::thread::spawn(move || {
                unshare(CloneFlags::CLONE_NEWNET).unwrap();
                let path = format!("/proc/self/task/{}/ns/net", nix::unistd::gettid());
                path_sender.send(PathBuf::from(path)).unwrap();
                for (command, reply) in receiver {
                    let output = Command::new("nft").arg(command).output();
                    let _ = reply.send(String::from_utf8(output.unwrap().stdout).unwrap());
                }
            });
            let path = path.recv().unwrap();
            Self { path, requests }
        }

        async fn nft(&self, command: &'static str) -> String {
            let (reply, output) = oneshot::channel();
            self.requests.send((command, reply)).unwrap();
            output.await.unwrap()
        }

        /// Waits until the rule listing satisfies `condition`.
        async fn until(&self, condition: impl Fn(&str) -> bool) {
            let poll = async { while !condition(&self.nft("list ruleset").await) {} };
            let time_limit = Duration::from_secs(60);
            tokio::time::timeout(time_limit, poll).await.unwrap();
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn each_container_translates_the_addresses_of_its_own_networks() {
        let (one, two) = (Container::start(), Container::start());
        let (joined_sender, joined) = watch::channel(JoinedEndpoints::new());
        let (_mesh, mesh_events) = mpsc::channel(1);
        let id = PeerId::from_bytes([1; 16]);
        let mounts = Mounts::start("/run".into(), joined.clone());
        let services = Services::start(id, mounts, joined, mesh_events, |_, _| ());
        services.set_services(Some(BTreeMap::from([
            service("s1", "n1", [10, 0, 1, 2]),
            service("s2", "n2", [10, 0, 2, 2]),
        ])));
        services.set_tasks(BTreeMap::from([task("e1", "s1", "n1", [10, 0, 1, 3])]));
        joined_sender.send_replace(JoinedEndpoints::from([
            endpoint("e1", "n1", &one.path),
            endpoint("e2", "n2", &two.path),
        ]));
        one.until(|rules| rules.contains("10.0.1.3") && !rules.contains("10.0.2.2"))
            .await;
        two.until(|rules| rules.contains("10.0.2.2") && !rules.contains("10.0.1.2"))
            .await;

        // Another program changes the rules.
        one.nft("flush map ip weave tasks-10.0.1.2").await;
        two.nft("flush ruleset").await;
        one.until(|rules| rules.contains("10.0.1.3")).await;
        two.until(|rules| rules.contains("10.0.2.2")).await;

        // Join a second network, then remove a service.
        joined_sender.send_replace(JoinedEndpoints::from([
            endpoint("e1", "n1", &one.path),
            endpoint("e3", "n2", &one.path),
        ]));
        one.until(|rules| rules.contains("10.0.1.2") && rules.contains("10.0.2.2"))
            .await;
        services.set_services(Some([service("s2", "n2", [10, 0, 2, 2])].into()));
        one.until(|rules| !rules.contains("10.0.1.2") && rules.contains("10.0.2.2"))
            .await;
        // The container that left the network loses its rules.
        two.until(|rules| !rules.contains("10.0.2.2")).await;
        assert_eq!(services.status().await.problems, []);
        services.stop();
    }

    fn service(id: &str, network: &str, vip: [u8; 4]) -> (ServiceId, Service) {
        let service = Service {
            name: id.to_owned(),
            vips: vec![(network.parse().unwrap(), vip.into())],
        };
        (ServiceId(id.to_owned()), service)
    }

    fn task(id: &str, service: &str, network: &str, address: [u8; 4]) -> (EndpointId, Backend) {
        let backend = Backend {
            service: ServiceId(service.to_owned()),
            network: network.parse().unwrap(),
            address: address.into(),
            state: TaskState::Ready,
            node: String::new(),
            slot: String::new(),
        };
        (id.parse().unwrap(), backend)
    }

    fn endpoint(id: &str, network: &str, sandbox: &Path) -> (EndpointId, Joined) {
        let joined = Joined {
            network: network.parse().unwrap(),
            segment: SegmentId::of_swarm_network(&network.parse().unwrap()),
            subnets: vec!["10.0.0.0/8".parse().unwrap()],
            sandbox: sandbox.to_owned(),
            resolves_names: true,
        };
        (id.parse().unwrap(), joined)
    }
}
