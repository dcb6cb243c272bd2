//! Reconciles the VIP rules in every local container's network namespace.
//!
//! Rule changes run on blocking threads, with at most one job per namespace at a time. Failed
//! changes are retried, and those of other programs are undone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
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
use crate::common::warnings::Warning;
use crate::linux::conntrack;
use crate::linux::netns::NetNs;
use crate::linux::nftables::{Checkpoint, Connection, NftError};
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
pub(crate) struct Services {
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
    balancer: LoadBalancer,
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
    joined_at: Instant,
    /// Whether the container predates this run of the daemon, and so may already have rules.
    inherited: bool,
    /// The namespace's rule state, or `None` while a job holds it.
    sandbox: Option<Sandbox>,
    /// When to update the rules, or `None` if they are up to date.
    due: Option<Instant>,
    /// Why the last job failed, if it did.
    problem: Option<JobError>,
}

/// A namespace and the backend sets to install in it.
struct Job {
    path: PathBuf,
    sandbox: Sandbox,
    wanted: VipTable,
}

#[derive(Debug, Error)]
enum JobError {
    #[error("cannot enter the namespace: {0}")]
    Namespace(#[from] io::Error),
    #[error(transparent)]
    Rules(#[from] NftError),
}

impl Services {
    /// Starts the reconciler and adopts the containers that are already joined.
    ///
    /// `run_dir` is where the host's `/run` is mounted. `instance` is the mesh's instance number
    /// for this run of the daemon.
    pub(crate) fn start(
        id: PeerId,
        instance: u64,
        run_dir: PathBuf,
        mut joined: watch::Receiver<JoinedEndpoints>,
        mesh_events: MeshEvents,
        publish: impl Fn(Key, Option<Bytes>) + Send + Sync + 'static,
    ) -> Self {
        let mut state = State {
            balancer: LoadBalancer::new(id, instance),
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

        // Nothing waits for the probe. Its result only affects the status, retries and checks.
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
    pub(crate) fn set_tasks(&self, tasks: BTreeMap<EndpointId, Backend>) {
        self.update(|state| {
            state.tasks = Some(tasks);
            state.sync_tasks();
        });
    }

    /// Replaces the services known to the local engine. `None` means that it is not a manager.
    pub(crate) fn set_services(&self, services: Option<BTreeMap<ServiceId, Service>>) {
        self.update(|state| state.balancer.handle_services(services));
    }

    /// Replaces the set of swarm nodes that the local engine reports as down.
    pub(crate) fn set_down_nodes(&self, nodes: BTreeSet<String>) {
        self.update(|state| state.balancer.handle_down(nodes));
    }

    /// Returns the status of all services. Connection counts may come from a cache.
    pub(crate) async fn status(&self) -> ServicesStatus {
        let services = self.clone();
        let count = move || {
            let clients = services.state().clients_with_tables();
            count_connections(&services.inner.run_dir, &clients)
        };

        let connections = self.inner.counter.get(count).await;
        self.state().status(&connections)
    }

    /// Freezes all rules. Call this before stopping the mesh, so that the resulting disconnects are
    /// not mistaken for failed hosts.
    pub(crate) fn stop(&self) {
        self.state().stopped = true;
    }

    /// Processes endpoint changes, mesh events and timers.
    async fn run(self, mut joined: watch::Receiver<JoinedEndpoints>, mut mesh_events: MeshEvents) {
        // A closed channel is always ready, so it must not be polled again.
        let mut mesh_is_open = true;
        let mut joined_is_open = true;

        loop {
            let deadline = self.deadline();
            let sleep = async {
                match deadline {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };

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
                    let endpoints = joined.borrow_and_update().clone();
                    self.update(|state| {
                        state.handle_joined(endpoints, false);
                        state.sync_tasks();
                    });
                }
                // The next iteration picks up the new deadline.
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
        state.rebalance();

        // Publishing under the lock keeps the records in order.
        while let Some((key, value)) = state.balancer.poll_publish() {
            (self.inner.publish)(key, value);
        }

        let free = self.inner.jobs.available_permits();
        for job in state.next_jobs(free, &self.inner.run_dir, Instant::now()) {
            self.spawn_job(job);
        }

        drop(state);
        self.inner.changed.notify_one();
    }

    fn spawn_job(&self, mut job: Job) {
        let permit = Arc::clone(&self.inner.jobs).try_acquire_owned();
        debug_assert!(
            permit.is_ok(),
            "permits are counted and taken under the state lock"
        );

        let services = self.clone();
        tokio::task::spawn_blocking(move || {
            let result = job.run(&services.inner.run_dir);

            // Release the permit first, so that the update can start the next job.
            drop(permit);
            services.update(|state| state.handle_applied(&job.path, job.sandbox, result));
        });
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
    /// Replaces the joined endpoints, and schedules an update of each container whose networks have
    /// changed. `inherited` is true for the endpoints that exist at startup.
    fn handle_joined(&mut self, joined: JoinedEndpoints, inherited: bool) {
        let mut subnets = BTreeMap::new();
        let mut networks_by_path: BTreeMap<&Path, BTreeSet<NetworkId>> = BTreeMap::new();
        for endpoint in joined.values() {
            subnets.insert(endpoint.network.clone(), endpoint.subnets.clone());
            let networks = networks_by_path.entry(&endpoint.sandbox).or_default();
            networks.insert(endpoint.network.clone());
        }
        self.balancer.handle_subnets(subnets);

        // A container that has left its last network is tracked until its rules are gone.
        let now = Instant::now();
        for (path, client) in &mut self.clients {
            if !client.networks.is_empty() && !networks_by_path.contains_key(path.as_path()) {
                client.networks.clear();
                client.due = Some(now + CLEANUP_DELAY);
            }
        }

        for (path, networks) in networks_by_path {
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

    /// Passes the local tasks that are on our networks to the balancer.
    fn sync_tasks(&mut self) {
        let Some(tasks) = &self.tasks else {
            return;
        };
        let ours = tasks
            .iter()
            .filter(|(id, _)| self.joined.contains_key(*id))
            .map(|(id, task)| (id.clone(), task.clone()));
        self.balancer.handle_tasks(ours.collect());
    }

    /// Recomputes the backend sets and schedules an update for each affected container.
    fn rebalance(&mut self) {
        let changed = self.balancer.poll_changed();
        if changed.is_empty() {
            return;
        }
        debug!(networks = ?changed, "backends of service VIPs changed");

        let now = Instant::now();
        for client in self.clients.values_mut() {
            if !client.networks.is_disjoint(&changed) && !client.is_due(now) {
                client.due = Some(now);
            }
        }
    }

    /// Returns up to `limit` jobs for namespaces whose rules are due for an update.
    fn next_jobs(&mut self, limit: usize, run_dir: &Path, now: Instant) -> Vec<Job> {
        let mut jobs = Vec::new();
        if self.stopped {
            return jobs;
        }

        self.clients
            .retain(|path, client| !client.is_finished(run_dir, path, now));

        let keeps_inherited = self.held_until().is_none_or(|until| now < until);
        for (path, client) in &mut self.clients {
            if jobs.len() >= limit {
                break;
            }
            if !client.is_due(now) || (client.inherited && keeps_inherited) {
                continue;
            }

            let wanted = client.wanted(self.balancer.vip_tables());
            if client.is_up_to_date(&wanted) {
                client.due = None;
                continue;
            }

            // Docker announces the namespace's path before it mounts the namespace there.
            if !NetNs::is_sandbox(run_dir, path) {
                client.due = Some(now + client.poll_interval(now));
                continue;
            }

            // If a job is still running, the container stays due and gets the next one.
            let Some(sandbox) = client.sandbox.take() else {
                continue;
            };
            debug!(path = %path.display(), vips = wanted.len(), "updating service rules");
            client.due = None;
            jobs.push(Job {
                path: path.clone(),
                sandbox,
                wanted,
            });
        }
        jobs
    }

    /// Returns when the next job can start.
    fn deadline(&self) -> Option<Instant> {
        if self.stopped {
            return None;
        }

        let held_until = self.held_until();
        self.clients
            .values()
            .filter_map(|client| client.deadline(held_until))
            .min()
    }

    /// Returns the time until which inherited rules are kept.
    ///
    /// `None` means indefinitely: until a manager advertises its services, the inherited rules are
    /// the only information available.
    fn held_until(&self) -> Option<Instant> {
        if !self.balancer.knows_services() {
            return None;
        }
        let hold = match self.tasks {
            Some(_) => GRACE_PERIOD,
            None => MAX_GRACE_PERIOD,
        };
        self.started.checked_add(hold)
    }

    fn handle_support(&mut self, support: Support) {
        let missing = [&support.unsupported, &support.no_conntrack];
        for reason in missing.into_iter().flatten() {
            warn!(reason, "kernel support for service VIPs is incomplete");
        }
        self.support = support;
    }

    /// Records the result of a job and returns the rule state to its container.
    fn handle_applied(&mut self, path: &Path, sandbox: Sandbox, result: Result<(), JobError>) {
        let now = Instant::now();
        let client = self.clients.get_mut(path);
        debug_assert!(
            client.is_some(),
            "a container is tracked while its job runs"
        );
        let Some(client) = client else { return };
        client.sandbox = Some(sandbox);

        match result {
            Ok(()) => {
                client.inherited = false;
                client.problem = None;
                // A container that has left can be forgotten, or cleaned up, right away.
                if client.networks.is_empty() {
                    client.due = Some(now);
                }
            }
            Err(error) => {
                debug!(%error, path = %path.display(), "failed to update service rules");
                let delay = match self.support.unsupported {
                    Some(_) => UNSUPPORTED_RETRY_DELAY,
                    None => RETRY_DELAY,
                };
                client.problem = Some(error);
                client.due = Some(now + delay);
            }
        }
    }

    /// Returns the idle containers, and when each was last known to have the right rules. Outside a
    /// swarm there are none, because no container has rules.
    fn checkpoints(&self) -> Vec<(PathBuf, Option<Checkpoint>)> {
        let has_services = self.balancer.knows_services() && self.support.unsupported.is_none();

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
                debug!(path = %path.display(), "the ruleset of a container has changed");
                sandbox.mark_suspect();
                client.due.get_or_insert_with(Instant::now);
            }
        }
    }

    /// Returns the containers that may have rules, with their networks.
    fn clients_with_tables(&self) -> Vec<(PathBuf, BTreeSet<NetworkId>)> {
        self.clients
            .iter()
            .filter(|(_, client)| client.has_table())
            .map(|(path, client)| (path.clone(), client.networks.clone()))
            .collect()
    }

    fn status(&self, connections: &Connections) -> ServicesStatus {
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
            problems: self.problems(),
        }
    }

    fn problems(&self) -> Vec<Warning> {
        // Without kernel support, every namespace would report the same error.
        if self.support.unsupported.is_some() {
            return Vec::new();
        }

        let mut problems = Vec::new();
        for (path, client) in &self.clients {
            if let Some(problem) = &client.problem {
                let path = path.display();
                problems.push(Warning::new(
                    format!("failed to update service VIPs in namespace {path}: {problem}"),
                    "the daemon keeps retrying; if this persists, restart the container",
                ));
            }
        }
        problems
    }
}

impl Client {
    fn new(networks: BTreeSet<NetworkId>, inherited: bool, now: Instant) -> Self {
        let sandbox = if inherited {
            Sandbox::inherited()
        } else {
            Sandbox::default()
        };
        Self {
            networks,
            joined_at: now,
            inherited,
            sandbox: Some(sandbox),
            due: Some(now),
            problem: None,
        }
    }

    /// Returns the VIPs of all the container's networks.
    fn wanted(&self, vip_tables: &BTreeMap<NetworkId, VipTable>) -> VipTable {
        self.networks
            .iter()
            .filter_map(|network| vip_tables.get(network))
            .flatten()
            .map(|(vip, backends)| (*vip, Arc::clone(backends)))
            .collect()
    }

    fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Returns when the container's next job can start; see [`State::held_until`].
    fn deadline(&self, held_until: Option<Instant>) -> Option<Instant> {
        match (&self.sandbox, self.due) {
            // A running job wakes the main loop when it finishes.
            (None, _) | (_, None) => None,
            (Some(_), Some(due)) if self.inherited => Some(due.max(held_until?)),
            (Some(_), Some(due)) => Some(due),
        }
    }

    /// Returns how long to wait before looking for the container's namespace again.
    fn poll_interval(&self, now: Instant) -> Duration {
        if now.saturating_duration_since(self.joined_at) < STARTUP_WINDOW {
            STARTUP_POLL_INTERVAL
        } else {
            SLOW_POLL_INTERVAL
        }
    }

    /// Returns whether the container has left all our networks and needs no more cleaning up.
    fn is_finished(&self, run_dir: &Path, path: &Path, now: Instant) -> bool {
        if !self.networks.is_empty() || self.sandbox.is_none() {
            return false;
        }
        if !self.has_table() {
            return true;
        }

        // Either the VIPs have been removed, or they have disappeared with the namespace.
        self.is_due(now)
            && (self.is_up_to_date(&VipTable::new()) || !NetNs::is_sandbox(run_dir, path))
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

impl Job {
    /// Enters the namespace and installs the rules. This blocks.
    fn run(&mut self, run_dir: &Path) -> Result<(), JobError> {
        let span = warn_span!("container", namespace = %self.path.display());

        // The handle is not cached, since it would keep the namespace alive after its container.
        let namespace = NetNs::open_sandbox(run_dir, &self.path)?;
        namespace.run(|| span.in_scope(|| self.sandbox.apply(&self.wanted)))??;
        Ok(())
    }
}

/// Returns the containers in which another program has changed any table since their checkpoint.
fn changed_rulesets(run_dir: &Path, verified: &[(PathBuf, Option<Checkpoint>)]) -> Vec<PathBuf> {
    let mut changed = Vec::new();
    let visited = NetNs::visit_sandboxes(run_dir, verified, |path, verified| {
        let current = Connection::open().and_then(|connection| connection.checkpoint());
        if current.is_ok_and(|current| verified.as_ref() != Some(&current)) {
            changed.push(path.to_owned());
        }
    });

    if let Err(error) = visited {
        debug!(%error, "failed to verify the service rules of containers");
    }
    changed
}

/// Counts the containers' open connections by network, VIP and task address.
fn count_connections(run_dir: &Path, clients: &[(PathBuf, BTreeSet<NetworkId>)]) -> Connections {
    let mut connections = Connections::new();
    for (path, networks) in clients {
        // Skip containers that have exited in the meantime.
        let Ok(namespace) = NetNs::open_sandbox(run_dir, path) else {
            continue;
        };
        let Ok(Ok(entries)) = namespace.run(conntrack::entries) else {
            continue;
        };

        // An entry does not name its network, so count it on all of them. The status looks up only
        // the combinations that exist.
        for entry in entries.iter().filter(|entry| entry.open) {
            for network in networks {
                let key = (network.clone(), entry.destination, entry.reply_source);
                *connections.entry(key).or_default() += 1;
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
            segment: SegmentId::of_name(network),
            subnets: vec!["10.0.0.0/8".parse().unwrap()],
            sandbox: sandbox.to_owned(),
            resolves_names: true,
        };
        (id.parse().unwrap(), joined)
    }
}
