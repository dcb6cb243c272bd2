//! Reconciles the VIP rules in every local container's network namespace.
//!
//! Rule changes run on blocking threads, with at most one job per namespace at a time. Failed
//! changes are retried, and those of other programs are undone.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, watch};
use tracing::{debug, warn, warn_span};

use super::balancer::{LoadBalancer, VipTable};
use super::counter::{Connections, Counter};
use super::record::{Backend, Service, ServiceId};
use super::sandbox::Sandbox;
use super::status::ServicesStatus;
use super::support::{self, Support};
use crate::common::task::blocking;
use crate::common::tick;
use crate::common::types::{EndpointId, NetworkId, PeerId};
use crate::linux::conntrack::{self, Flow};
use crate::linux::netns::NetNs;
use crate::linux::nftables::{Checkpoint, Connection};
use crate::mesh::{Key, MeshEvents};
use crate::network::JoinedEndpoints;

/// Maximum number of namespaces updated concurrently. The kernel serialises rule changes anyway.
const MAX_CONCURRENT_JOBS: usize = 2;

/// Delay before retrying a failed rule change.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Retry delay if the kernel lacks a feature that the rules need.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Interval for checking whether another program has changed the rules of a container. A check
/// takes about ten system calls per container.
const VERIFY_INTERVAL: Duration = Duration::from_secs(5);

/// Usual upper bound on the time between a container's join and its start.
const STARTUP_WINDOW: Duration = Duration::from_secs(3);

/// Interval at which a container's namespace is polled for during [`STARTUP_WINDOW`]. Docker sends
/// no event when it mounts the namespace, and the container runs a few milliseconds later.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Interval at which a container's namespace is polled for after [`STARTUP_WINDOW`].
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Delay before removing the rules of a container that has left all our networks. Most such
/// containers are exiting, and their namespace disappears anyway.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);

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
    /// Limits the number of concurrent namespace updates.
    jobs: Arc<Semaphore>,
    counter: Counter,
    publish: Box<dyn Fn(Key, Option<Bytes>) + Send + Sync>,
}

struct State {
    core: LoadBalancer,
    started: Instant,
    joined: JoinedEndpoints,
    /// `None` until the engine has reported its tasks.
    tasks: Option<BTreeMap<EndpointId, Backend>>,
    clients: BTreeMap<PathBuf, Client>,
    support: Support,
    /// Whether rule changes are disabled for shutdown.
    stopped: bool,
}

/// A local container, identified by the path of its namespace.
#[derive(Debug)]
struct Client {
    networks: BTreeSet<NetworkId>,
    joined: Instant,
    /// Whether the container predates this run of the daemon, and so may already have rules.
    inherited: bool,
    /// The namespace's rule state, or `None` while a job holds it.
    sandbox: Option<Sandbox>,
    /// When to update the rules, or `None` if they are up to date.
    due: Option<Instant>,
    problem: Option<String>,
}

/// A namespace and the backend sets to install in it.
struct Job {
    path: PathBuf,
    sandbox: Sandbox,
    wanted: VipTable,
}

impl Services {
    /// Starts the reconciler and adopts the containers that are already joined.
    ///
    /// `run_dir` is where the host's `/run` is mounted. `instance` is the mesh's instance number
    /// for this run of the daemon.
    pub fn start(
        id: PeerId,
        instance: u64,
        run_dir: PathBuf,
        mut joined: watch::Receiver<JoinedEndpoints>,
        mesh_events: MeshEvents,
        publish: impl Fn(Key, Option<Bytes>) + Send + Sync + 'static,
    ) -> Self {
        let mut state = State {
            core: LoadBalancer::new(id, instance),
            started: Instant::now(),
            joined: JoinedEndpoints::new(),
            tasks: None,
            clients: BTreeMap::new(),
            support: Support::default(),
            stopped: false,
        };
        state.handle_joined(joined.borrow_and_update().clone(), true);
        let inner = Inner {
            run_dir,
            state: Mutex::new(state),
            changed: Notify::new(),
            jobs: Arc::new(Semaphore::new(MAX_CONCURRENT_JOBS)),
            counter: Counter::default(),
            publish: Box::new(publish),
        };
        let services = Self {
            inner: Arc::new(inner),
        };
        let probing = services.clone();
        tokio::task::spawn_blocking(move || match support::probe() {
            Ok(support) => probing.update(|state| state.handle_support(support)),
            Err(error) => warn!(%error, "failed to probe kernel support for service VIPs"),
        });
        tokio::spawn(services.clone().run(joined, mesh_events));
        tokio::spawn(services.clone().watch_rulesets());
        services
    }

    /// Replaces the set of local tasks, keyed by endpoint. Tasks on networks of other drivers are
    /// ignored.
    pub fn tasks(&self, tasks: BTreeMap<EndpointId, Backend>) {
        self.update(|state| {
            state.tasks = Some(tasks);
            state.sync_tasks();
        });
    }

    /// Replaces the services known to the local engine. `None` means that it is not a manager.
    pub fn services(&self, services: Option<BTreeMap<ServiceId, Service>>) {
        self.update(|state| state.core.handle_services(services));
    }

    /// Replaces the set of swarm nodes that the local engine reports as down.
    pub fn down(&self, nodes: BTreeSet<String>) {
        self.update(|state| state.core.handle_down(nodes));
    }

    /// Returns the status of all services. Connection counts may come from a cache.
    pub async fn status(&self) -> ServicesStatus {
        let services = self.clone();
        let count = move || {
            let clients = services.state().with_tables();
            count(&services.inner.run_dir, &clients)
        };
        let connections = self.inner.counter.get(count).await;
        self.state().status(&connections)
    }

    /// Freezes all rules. Call this before stopping the mesh, so that the resulting disconnects are
    /// not mistaken for failed hosts.
    pub fn stop(&self) {
        self.state().stopped = true;
    }

    /// Processes endpoint changes, mesh events and timers.
    async fn run(self, mut joined: watch::Receiver<JoinedEndpoints>, mut mesh_events: MeshEvents) {
        let (mut networks_live, mut mesh_lives) = (true, true);
        loop {
            let deadline = self.deadline();
            let sleep = async {
                match deadline {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                event = mesh_events.recv(), if mesh_lives => {
                    mesh_lives = event.is_some();
                    // Drain the queue, so that rules are recomputed once per batch.
                    self.update(|state| {
                        let mut next = event;
                        while let Some(event) = next {
                            state.core.handle_mesh_event(event);
                            next = mesh_events.try_recv().ok();
                        }
                    });
                }
                result = joined.changed(), if networks_live => {
                    networks_live = result.is_ok();
                    let joined = joined.borrow_and_update().clone();
                    self.update(|state| {
                        state.handle_joined(joined, false);
                        state.sync_tasks();
                    });
                }
                () = self.inner.changed.notified() => {}
                () = sleep => self.update(|_| ()),
            }
        }
    }

    /// Schedules an update of each container in which another program has changed the ruleset.
    async fn watch_rulesets(self) {
        loop {
            tick::sleep(VERIFY_INTERVAL).await;
            let verified = self.state().checkpoints();
            if verified.is_empty() {
                continue;
            }

            let run_dir = self.inner.run_dir.clone();
            let changed = blocking(move || changed_rulesets(&run_dir, &verified)).await;
            if !changed.is_empty() {
                self.update(|state| state.handle_changed_rulesets(&changed));
            }
        }
    }

    /// Applies `change`, publishes the resulting records and starts any rule updates that are due.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        self.run_actions(state);
        self.inner.changed.notify_one();
    }

    fn run_actions(&self, mut state: MutexGuard<'_, State>) {
        state.rebalance();
        while let Some((key, value)) = state.core.poll_publish() {
            (self.inner.publish)(key, value);
        }
        let free = self.inner.jobs.available_permits();
        for job in state.next_jobs(free, &self.inner.run_dir, Instant::now()) {
            let permit = Arc::clone(&self.inner.jobs).try_acquire_owned();
            let services = self.clone();
            tokio::task::spawn_blocking(move || {
                let (path, sandbox, result) = apply(&services.inner.run_dir, job);
                drop(permit);
                services.update(|state| state.handle_applied(&path, sandbox, result));
            });
        }
    }

    /// Returns the next deadline, or `None` if all job slots are busy. A finishing job wakes the
    /// loop.
    fn deadline(&self) -> Option<Instant> {
        match self.inner.jobs.available_permits() {
            0 => None,
            _ => self.state().deadline(),
        }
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
    fn handle_joined(&mut self, joined: JoinedEndpoints, inherited: bool) {
        let subnets = joined
            .values()
            .map(|e| (e.network.clone(), e.subnets.clone()));
        self.core.handle_subnets(subnets.collect());
        let mut networks: BTreeMap<&Path, BTreeSet<NetworkId>> = BTreeMap::new();
        for endpoint in joined.values() {
            let of_container = networks.entry(&endpoint.sandbox).or_default();
            of_container.insert(endpoint.network.clone());
        }
        let now = Instant::now();
        for (path, client) in &mut self.clients {
            if !client.networks.is_empty() && !networks.contains_key(path.as_path()) {
                client.networks.clear();
                client.due = Some(now + CLEANUP_DELAY);
            }
        }
        for (path, networks) in networks {
            match self.clients.get_mut(path) {
                Some(client) if client.networks == networks => {}
                Some(client) => {
                    client.networks = networks;
                    client.due = Some(now);
                }
                None => {
                    let client = Client::new(networks, inherited, now);
                    self.clients.insert(path.to_owned(), client);
                }
            }
        }
        self.joined = joined;
    }

    fn sync_tasks(&mut self) {
        if let Some(tasks) = &self.tasks {
            let ours = tasks
                .iter()
                .filter(|(id, _)| self.joined.contains_key(*id))
                .map(|(id, task)| (id.clone(), task.clone()));
            self.core.handle_tasks(ours.collect());
        }
    }

    /// Recomputes the backend sets and schedules an update for each affected container.
    fn rebalance(&mut self) {
        let changed = self.core.poll_changed();
        if changed.is_empty() {
            return;
        }
        let now = Instant::now();
        for client in self.clients.values_mut() {
            if !client.networks.is_disjoint(&changed) {
                client.due = Some(client.due.unwrap_or(now).min(now));
            }
        }
    }

    /// Returns up to `limit` jobs for namespaces whose rules are due for an update.
    fn next_jobs(&mut self, limit: usize, run_dir: &Path, now: Instant) -> Vec<Job> {
        let mut jobs = Vec::new();
        if self.stopped {
            return jobs;
        }
        let held = self.held_until().is_none_or(|until| now < until);
        let is_sandbox = |path: &Path| NetNs::is_sandbox(run_dir, path);
        self.clients.retain(|path, client| {
            let due = client.due.is_some_and(|due| due <= now);
            let left = client.networks.is_empty() && client.sandbox.is_some();
            let cleared = client.is_up_to_date(&VipTable::new());
            !(left && (!client.has_table() || due && (cleared || !is_sandbox(path))))
        });
        for (path, client) in &mut self.clients {
            if jobs.len() >= limit {
                break;
            }
            let due = client.due.is_some_and(|due| due <= now);
            if !due || (client.inherited && held) {
                continue;
            }
            let wanted = client.wanted(self.core.balances());
            if client.is_up_to_date(&wanted) {
                client.due = None;
                continue;
            }
            if !is_sandbox(path) {
                let young = now.saturating_duration_since(client.joined) < STARTUP_WINDOW;
                client.due = Some(
                    now + if young {
                        STARTUP_POLL_INTERVAL
                    } else {
                        SLOW_POLL_INTERVAL
                    },
                );
                continue;
            }
            // Skip the namespace if a job for it is still running.
            let Some(sandbox) = client.sandbox.take() else {
                continue;
            };
            client.due = None;
            jobs.push(Job {
                path: path.clone(),
                sandbox,
                wanted,
            });
        }
        jobs
    }

    fn deadline(&self) -> Option<Instant> {
        let held = self.held_until();
        let waiting = self.clients.values().filter(|c| c.sandbox.is_some());
        let due = waiting.filter_map(|client| {
            if client.inherited {
                Some(client.due?.max(held?))
            } else {
                client.due
            }
        });
        due.min().filter(|_| !self.stopped)
    }

    /// Returns the time until which inherited rules are kept.
    ///
    /// `None` means indefinitely: until a manager advertises its services, the inherited rules are
    /// the only information available.
    fn held_until(&self) -> Option<Instant> {
        if !self.core.knows_services() {
            return None;
        }
        let hold = match self.tasks {
            Some(_) => GRACE_PERIOD,
            None => MAX_GRACE_PERIOD,
        };
        self.started.checked_add(hold)
    }

    fn handle_support(&mut self, support: Support) {
        let missing = [&support.unsupported, &support.no_flows];
        for reason in missing.into_iter().flatten() {
            warn!(reason, "kernel support for service VIPs is incomplete");
        }
        self.support = support;
    }

    /// Records the result of a job and returns the rule state to its container.
    fn handle_applied(&mut self, path: &Path, sandbox: Sandbox, result: Result<(), String>) {
        let now = Instant::now();
        let Some(client) = self.clients.get_mut(path) else {
            return;
        };
        client.sandbox = Some(sandbox);
        client.inherited &= result.is_err();
        client.problem = result.err();
        if client.networks.is_empty() {
            client.due = Some(now);
        }
        if let Some(problem) = &client.problem {
            debug!(problem, path = %path.display(), "failed to update service rules");
            let pause = match self.support.unsupported {
                Some(_) => UNSUPPORTED_RETRY_DELAY,
                None => RETRY_DELAY,
            };
            client.due = Some(now + pause);
        }
    }

    /// Returns the idle containers, and when each was last known to have the right rules. Outside a
    /// swarm there are none, because no container has rules.
    fn checkpoints(&self) -> Vec<(PathBuf, Option<Checkpoint>)> {
        let has_services = self.core.knows_services() && self.support.unsupported.is_none();
        let mut checkpoints = Vec::new();
        for (path, client) in &self.clients {
            if let Some(sandbox) = &client.sandbox
                && client.due.is_none()
                && (has_services || sandbox.has_table())
            {
                checkpoints.push((path.clone(), sandbox.verified().cloned()));
            }
        }
        checkpoints
    }

    fn handle_changed_rulesets(&mut self, paths: &[PathBuf]) {
        for path in paths {
            // If a job has started in the meantime, the next check finds whatever it has missed.
            if let Some(client) = self.clients.get_mut(path)
                && let Some(sandbox) = &mut client.sandbox
            {
                sandbox.suspect();
                client.due.get_or_insert_with(Instant::now);
            }
        }
    }

    /// Returns the containers that may have rules, with their networks.
    fn with_tables(&self) -> Vec<(PathBuf, BTreeSet<NetworkId>)> {
        self.clients
            .iter()
            .filter(|(_, client)| client.has_table())
            .map(|(path, client)| (path.clone(), client.networks.clone()))
            .collect()
    }

    fn status(&self, connections: &Connections) -> ServicesStatus {
        let problems = self.clients.iter().filter_map(|(path, client)| {
            let problem = client.problem.as_ref()?;
            let path = path.display();
            Some(format!(
                "failed to update service VIPs in namespace {path}: {problem}"
            ))
        });
        let mut services = self.core.status();
        for service in &mut services {
            for task in &mut service.backends {
                let of_task = (service.network.clone(), service.vip, task.address);
                task.connections = connections.get(&of_task).copied().unwrap_or(0);
            }
        }
        ServicesStatus {
            services,
            unsupported: self.support.unsupported.clone(),
            no_flows: self.support.no_flows.clone(),
            // Without kernel support, every namespace would report the same error.
            problems: match self.support.unsupported {
                Some(_) => Vec::new(),
                None => problems.collect(),
            },
        }
    }
}

impl Client {
    fn new(networks: BTreeSet<NetworkId>, inherited: bool, now: Instant) -> Self {
        Self {
            networks,
            joined: now,
            inherited,
            sandbox: Some(if inherited {
                Sandbox::inherited()
            } else {
                Sandbox::default()
            }),
            due: Some(now),
            problem: None,
        }
    }

    fn wanted(&self, balances: &BTreeMap<NetworkId, VipTable>) -> VipTable {
        let mine = self.networks.iter().filter_map(|id| balances.get(id));
        mine.flatten()
            .map(|(vip, backends)| (*vip, Arc::clone(backends)))
            .collect()
    }

    /// Returns whether the namespace may have rules. Always true while a job is running.
    fn has_table(&self) -> bool {
        self.sandbox.as_ref().is_none_or(Sandbox::has_table)
    }

    fn is_up_to_date(&self, wanted: &VipTable) -> bool {
        let sandbox = self.sandbox.as_ref();
        sandbox.is_some_and(|sandbox| sandbox.is_up_to_date(wanted))
    }
}

fn apply(run_dir: &Path, job: Job) -> (PathBuf, Sandbox, Result<(), String>) {
    let Job {
        path,
        mut sandbox,
        wanted,
    } = job;
    let span = warn_span!("container", namespace = %path.display());

    // Close the namespace promptly, since an open handle keeps it alive after the container exits.
    let result = NetNs::open_sandbox(run_dir, &path)
        .and_then(|namespace| namespace.run(|| span.in_scope(|| sandbox.apply(&wanted))))
        .map_err(|error| format!("cannot enter the namespace: {error}"))
        .and_then(|applied| applied.map_err(|error| error.to_string()));
    (path, sandbox, result)
}

/// Returns the containers in which another program has changed any table since their checkpoint.
fn changed_rulesets(run_dir: &Path, verified: &[(PathBuf, Option<Checkpoint>)]) -> Vec<PathBuf> {
    let mut changed = Vec::new();
    let visited = NetNs::visit_sandboxes(run_dir, verified, |path, verified| {
        let now = Connection::open().and_then(|connection| connection.checkpoint());
        if now.is_ok_and(|now| verified.as_ref() != Some(&now)) {
            changed.push(path.to_owned());
        }
    });

    if let Err(error) = visited {
        debug!(%error, "failed to verify the service rules of containers");
    }
    changed
}

/// Counts the containers' open connections by network, VIP and task address.
fn count(run_dir: &Path, clients: &[(PathBuf, BTreeSet<NetworkId>)]) -> Connections {
    let mut connections = Connections::new();
    for (path, networks) in clients {
        // Skip containers that have exited in the meantime.
        let flows = NetNs::open_sandbox(run_dir, path)
            .and_then(|namespace| namespace.run(conntrack::flows))
            .flatten();
        for flow in flows.unwrap_or_default().iter().filter(|flow| flow.open) {
            let Flow {
                destination,
                reply_source,
                ..
            } = flow;
            for network in networks {
                let of_task = (network.clone(), *destination, *reply_source);
                *connections.entry(of_task).or_default() += 1;
            }
        }
    }
    connections
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::mpsc as std_mpsc;

    use nix::sched::{CloneFlags, unshare};
    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::common::types::SegmentId;
    use crate::network::Joined;
    use crate::services::TaskState;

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
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    async fn each_container_translates_the_addresses_of_its_own_networks() {
        let (one, two) = (Container::start(), Container::start());
        let (joined_sender, joined) = watch::channel(JoinedEndpoints::new());
        let (_mesh, mesh_events) = mpsc::channel(1);
        let id = PeerId::from_bytes([1; 16]);
        let services = Services::start(id, 1, "/run".into(), joined, mesh_events, |_, _| ());
        services.services(Some(BTreeMap::from([
            service("s1", "n1", [10, 0, 1, 2]),
            service("s2", "n2", [10, 0, 2, 2]),
        ])));
        services.tasks(BTreeMap::from([task("e1", "s1", "n1", [10, 0, 1, 3])]));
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
        services.services(Some([service("s2", "n2", [10, 0, 2, 2])].into()));
        one.until(|rules| !rules.contains("10.0.1.2") && rules.contains("10.0.2.2"))
            .await;
        // The container that left the network loses its rules.
        two.until(|rules| !rules.contains("10.0.2.2")).await;
        assert_eq!(services.status().await.problems, [""; 0]);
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
            segment: SegmentId::of_name(network),
            subnets: vec!["10.0.0.0/8".parse().unwrap()],
            sandbox: sandbox.to_owned(),
        };
        (id.parse().unwrap(), joined)
    }
}
