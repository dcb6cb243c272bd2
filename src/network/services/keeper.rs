//! Keeps the virtual addresses in all containers' namespaces up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore, watch};
use tracing::{debug, warn};

use super::core::{Balances, Core};
use super::counter::{Connections, Counter};
use super::record::{Backend, Service, ServiceId};
use super::sandbox::Sandbox;
use super::status::ServicesStatus;
use super::support::{self, Support};
use crate::gather::Gather;
use crate::linux::conntrack::{self, Flow};
use crate::linux::netns::NetNs;
use crate::lock::Mutex;
use crate::mesh::{Key, MeshEvents};
use crate::network::JoinedEndpoints;
use crate::task;
use crate::types::{EndpointId, NetworkId, PeerId};

/// How many namespaces are worked on at a time: the kernel takes one change of rules after the
/// other.
const JOBS: usize = 2;

/// How long a namespace in which rules could not be changed waits for the next try.
const RETRY: Duration = Duration::from_secs(1);

/// How long a namespace waits for its next try where the kernel lacks a feature that the rules need.
const RETRY_UNSUPPORTED: Duration = Duration::from_secs(60);

/// How long an engine takes at most from attaching a container to starting it, as a rule; and how
/// often its namespace is looked for in that time and later. Docker tells nobody when it is there,
/// and the container's first instruction follows some milliseconds after.
const STARTING: Duration = Duration::from_secs(3);
const SOON: Duration = Duration::from_millis(2);
const LATER: Duration = Duration::from_millis(100);

/// How long the rules of a container that has left all our networks stay: most leave because they
/// end, and their namespace goes with them.
const LEAVING: Duration = Duration::from_secs(1);

/// How long rules from an earlier start of the daemon are left alone: until the other peers are heard again, and this
/// host's engine has told of its tasks.
const HOLD: Duration = Duration::from_secs(3);
const HOLD_LONGEST: Duration = Duration::from_secs(15);

/// The services' virtual addresses on this host; cloning gives another handle.
#[derive(Debug, Clone)]
pub struct Services {
    inner: Arc<Inner>,
}

struct Inner {
    run_dir: PathBuf,
    state: Mutex<State>,
    /// Tells that something may be due earlier than before.
    changed: Notify,
    /// One permit for each namespace that may be worked on.
    jobs: Arc<Semaphore>,
    counter: Counter,
    publish: Box<dyn Fn(Key, Option<Bytes>) + Send + Sync>,
}

struct State {
    core: Core,
    started: Instant,
    joined: JoinedEndpoints,
    /// `None` until the engine has told.
    tasks: Option<BTreeMap<EndpointId, Backend>>,
    clients: BTreeMap<PathBuf, Client>,
    support: Support,
    /// Whether all rules stay as they are from now on.
    stopped: bool,
}

/// A container, by the file of its namespace.
#[derive(Debug)]
struct Client {
    networks: BTreeSet<NetworkId>,
    joined: Instant,
    /// Whether the container was known when the daemon started, so that its namespace may have rules already.
    inherited: bool,
    /// The container's namespace; `None` while somebody works on it.
    sandbox: Option<Sandbox>,
    /// When to bring its rules up to date; `None` when they are.
    due: Option<Instant>,
    problem: Option<String>,
}

/// A namespace, and what is to be balanced there.
struct Job {
    path: PathBuf,
    sandbox: Sandbox,
    wanted: Balances,
}

impl Services {
    /// Begins with the containers of an earlier start of the daemon, where the host's `/run` is seen at `run_dir`.
    /// `instance` is the mesh's number for this start.
    pub fn start(
        id: PeerId,
        instance: u64,
        run_dir: PathBuf,
        mut joined: watch::Receiver<JoinedEndpoints>,
        mesh_events: MeshEvents,
        publish: impl Fn(Key, Option<Bytes>) + Send + Sync + 'static,
    ) -> Self {
        let mut state = State {
            core: Core::new(id, instance),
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
            jobs: Arc::new(Semaphore::new(JOBS)),
            counter: Counter::default(),
            publish: Box::new(publish),
        };
        let services = Self {
            inner: Arc::new(inner),
        };
        let probing = services.clone();
        task::spawn_blocking(move || match support::probe() {
            Ok(support) => probing.update(|state| state.handle_support(support)),
            Err(error) => warn!(%error, "what the kernel can do for services is not known"),
        });
        task::spawn(services.clone().run(joined, mesh_events));
        services
    }

    /// Tells which tasks run on this host: all of them, by endpoint. Those on networks of other
    /// drivers are passed over.
    pub fn tasks(&self, tasks: BTreeMap<EndpointId, Backend>) {
        self.update(|state| {
            state.tasks = Some(tasks);
            state.tell_tasks();
        });
    }

    /// Tells the services that this host's engine knows: all of them, or `None` when it is no
    /// manager.
    pub fn services(&self, services: Option<BTreeMap<ServiceId, Service>>) {
        self.update(|state| state.core.handle_services(services));
    }

    /// Tells which nodes of the swarm are down, as this host's engine knows them: all of them.
    pub fn down(&self, nodes: BTreeSet<String>) {
        self.update(|state| state.core.handle_down(nodes));
    }

    /// The state of the services, with connections that were counted a moment ago at most.
    pub async fn status(&self) -> ServicesStatus {
        let services = self.clone();
        let count = move || {
            let clients = services.state().with_tables();
            count(&services.inner.run_dir, &clients)
        };
        let connections = self.inner.counter.get(count).await;
        self.state().status(&connections)
    }

    /// Leaves all rules as they are from now on. To be called before the mesh ends: that other hosts are no longer heard
    /// then does not mean that they are gone.
    pub fn stop(&self) {
        self.state().stopped = true;
    }

    /// Follows the networks and the mesh, and does what is due.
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
                    // Rules are worked out once for all the updates that have come.
                    self.update(|state| {
                        let mut next = event;
                        while let Some(event) = next {
                            state.core.handle_mesh_event(event);
                            next = mesh_events.try_recv().ok();
                        }
                    });
                }
                told = joined.changed(), if networks_live => {
                    networks_live = told.is_ok();
                    let joined = joined.borrow_and_update().clone();
                    self.update(|state| {
                        state.handle_joined(joined, false);
                        state.tell_tasks();
                    });
                }
                () = self.inner.changed.notified() => {}
                () = sleep => self.update(|_| ()),
            }
        }
    }

    /// Changes the state, tells the others what follows, and begins to change rules that have to be others.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        self.carry_out(state);
        self.inner.changed.notify_one();
    }

    fn carry_out(&self, mut state: MutexGuard<'_, State>) {
        state.rebalance();
        while let Some((key, value)) = state.core.poll_publish() {
            (self.inner.publish)(key, value);
        }
        let free = self.inner.jobs.available_permits();
        for job in state.next_jobs(free, &self.inner.run_dir, Instant::now()) {
            let permit = Arc::clone(&self.inner.jobs).try_acquire_owned();
            let services = self.clone();
            task::spawn_blocking(move || {
                let (path, sandbox, result) = apply(&services.inner.run_dir, job);
                drop(permit);
                services.update(|state| state.handle_applied(&path, sandbox, result));
            });
        }
    }

    /// When something is due. While all jobs are under way, the end of one is what comes next.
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
        self.core.handle_subnets(subnets.gather());
        let mut networks: BTreeMap<&Path, BTreeSet<NetworkId>> = BTreeMap::new();
        for endpoint in joined.values() {
            let of_container = networks.entry(&endpoint.sandbox).or_default();
            of_container.insert(endpoint.network.clone());
        }
        let now = Instant::now();
        for (path, client) in &mut self.clients {
            if !client.networks.is_empty() && !networks.contains_key(path.as_path()) {
                client.networks.clear();
                client.due = Some(now + LEAVING);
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

    fn tell_tasks(&mut self) {
        if let Some(tasks) = &self.tasks {
            let ours = |(id, _): &(&EndpointId, &Backend)| self.joined.contains_key(*id);
            let ours = tasks.iter().filter(ours);
            let ours = ours.map(|(id, task)| (id.clone(), task.clone()));
            self.core.handle_tasks(ours.gather());
        }
    }

    /// Works out what is to be balanced, and which containers it concerns.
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

    /// At most this many of the namespaces whose rules have to be others now.
    fn next_jobs(&mut self, most: usize, run_dir: &Path, now: Instant) -> Vec<Job> {
        let mut jobs = Vec::new();
        if self.stopped {
            return jobs;
        }
        let held = self.held_until().is_none_or(|until| now < until);
        let is_sandbox = |path: &Path| NetNs::is_sandbox(run_dir, path);
        self.clients.retain(|path, client| {
            let due = client.due.is_some_and(|due| due <= now);
            let left = client.networks.is_empty() && client.sandbox.is_some();
            let cleared = client.is_in_force(&Balances::new());
            !(left && (!client.has_table() || due && (cleared || !is_sandbox(path))))
        });
        for (path, client) in &mut self.clients {
            if jobs.len() >= most {
                break;
            }
            let due = client.due.is_some_and(|due| due <= now);
            if !due || (client.inherited && held) {
                continue;
            }
            let wanted = client.wanted(self.core.balances());
            if client.is_in_force(&wanted) {
                client.due = None;
                continue;
            }
            if !is_sandbox(path) {
                let young = now.saturating_duration_since(client.joined) < STARTING;
                client.due = Some(now + if young { SOON } else { LATER });
                continue;
            }
            // While somebody works on it, the end of that is waited for.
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
        let due = waiting.filter_map(|client| match client.inherited {
            true => client.due.and_then(|due| Some(due.max(held?))),
            false => client.due,
        });
        due.min().filter(|_| !self.stopped)
    }

    /// Until when rules from an earlier start of the daemon are left alone; `None` until somebody tells of services:
    /// while no manager can be reached, these rules are all that is known.
    fn held_until(&self) -> Option<Instant> {
        if !self.core.knows_services() {
            return None;
        }
        let hold = match self.tasks {
            Some(_) => HOLD,
            None => HOLD_LONGEST,
        };
        self.started.checked_add(hold)
    }

    fn handle_support(&mut self, support: Support) {
        let missing = [&support.unsupported, &support.no_flows];
        for reason in missing.into_iter().flatten() {
            warn!(reason, "virtual addresses of services will not work fully");
        }
        self.support = support;
    }

    /// Takes a namespace back after its rules were changed, or could not be.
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
            debug!(problem, path = %path.display(), "cannot change the rules for services");
            let pause = match self.support.unsupported {
                Some(_) => RETRY_UNSUPPORTED,
                None => RETRY,
            };
            client.due = Some(now + pause);
        }
    }

    /// The containers that may have rules, with their networks.
    fn with_tables(&self) -> Vec<(PathBuf, BTreeSet<NetworkId>)> {
        let clients = self.clients.iter().filter(|(_, client)| client.has_table());
        let clients = clients.map(|(path, client)| (path.clone(), client.networks.clone()));
        clients.collect()
    }

    fn status(&self, connections: &Connections) -> ServicesStatus {
        let problems = self.clients.iter().filter_map(|(path, client)| {
            let problem = client.problem.as_ref()?;
            let path = path.display();
            Some(format!(
                "services' virtual addresses in namespace {path}: {problem}"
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
            // Each of them says the same then.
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
            sandbox: Some(match inherited {
                true => Sandbox::inherited(),
                false => Sandbox::default(),
            }),
            due: Some(now),
            problem: None,
        }
    }

    fn wanted(&self, balances: &BTreeMap<NetworkId, Balances>) -> Balances {
        let mine = self.networks.iter().filter_map(|id| balances.get(id));
        mine.flatten()
            .map(|(vip, backends)| (*vip, Arc::clone(backends)))
            .gather()
    }

    /// Whether there may be rules in its namespace, as far as nobody is changing them.
    fn has_table(&self) -> bool {
        self.sandbox.as_ref().is_none_or(Sandbox::has_table)
    }

    fn is_in_force(&self, wanted: &Balances) -> bool {
        let sandbox = self.sandbox.as_ref();
        sandbox.is_some_and(|sandbox| sandbox.is_in_force(wanted))
    }
}

fn apply(run_dir: &Path, job: Job) -> (PathBuf, Sandbox, Result<(), String>) {
    let Job {
        path,
        mut sandbox,
        wanted,
    } = job;
    // Held open no longer than needed: an open namespace outlives its container.
    let result = NetNs::open_sandbox(run_dir, &path)
        .and_then(|namespace| namespace.run(|| sandbox.apply(&wanted)))
        .map_err(|error| format!("its namespace cannot be entered: {error}"))
        .and_then(|applied| applied.map_err(|error| error.to_string()));
    (path, sandbox, result)
}

/// How many connections these containers have open, by network, virtual address and task.
fn count(run_dir: &Path, clients: &[(PathBuf, BTreeSet<NetworkId>)]) -> Connections {
    let mut connections = Connections::new();
    for (path, networks) in clients {
        // One that has ended meanwhile has none.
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
    use crate::network::Joined;
    use crate::network::services::TaskState;
    use crate::types::SegmentId;

    /// A namespace of its own, kept by a thread that runs `nft` when it is asked to.
    struct Container {
        path: PathBuf,
        ask: std_mpsc::Sender<oneshot::Sender<String>>,
    }

    impl Container {
        fn start() -> Self {
            let (ask, asked) = std_mpsc::channel::<oneshot::Sender<String>>();
            let (told, path) = std_mpsc::channel();
            std::thread::spawn(move || {
                unshare(CloneFlags::CLONE_NEWNET).unwrap();
                let path = format!("/proc/self/task/{}/ns/net", nix::unistd::gettid());
                told.send(PathBuf::from(path)).unwrap();
                for reply in asked {
                    let listed = Command::new("nft").args(["list", "ruleset"]).output();
                    let _ = reply.send(String::from_utf8(listed.unwrap().stdout).unwrap());
                }
            });
            let path = path.recv().unwrap();
            Self { path, ask }
        }

        /// Waits until the rules are as they should be.
        async fn until(&self, is_so: impl Fn(&str) -> bool) {
            let asking = async {
                loop {
                    let (reply, rules) = oneshot::channel();
                    self.ask.send(reply).unwrap();
                    if is_so(&rules.await.unwrap()) {
                        return;
                    }
                }
            };
            let time_limit = Duration::from_secs(60);
            tokio::time::timeout(time_limit, asking).await.unwrap();
        }
    }

    #[tokio::test]
    async fn each_container_translates_the_addresses_of_its_own_networks() {
        if !nix::unistd::geteuid().is_root() {
            return;
        }
        let (one, two) = (Container::start(), Container::start());
        let (tell, joined) = watch::channel(JoinedEndpoints::new());
        let (_mesh, mesh_events) = mpsc::channel(1);
        let id = PeerId::from_bytes([1; 16]);
        let services = Services::start(id, 1, "/run".into(), joined, mesh_events, |_, _| ());
        services.services(Some(BTreeMap::from([
            service("s1", "n1", [10, 0, 1, 2]),
            service("s2", "n2", [10, 0, 2, 2]),
        ])));
        services.tasks(BTreeMap::from([task("e1", "s1", "n1", [10, 0, 1, 3])]));
        tell.send_replace(JoinedEndpoints::from([
            endpoint("e1", "n1", &one.path),
            endpoint("e2", "n2", &two.path),
        ]));
        one.until(|rules| rules.contains("10.0.1.3") && !rules.contains("10.0.2.2"))
            .await;
        two.until(|rules| rules.contains("10.0.2.2") && !rules.contains("10.0.1.2"))
            .await;

        // Another network, and a service that is gone.
        tell.send_replace(JoinedEndpoints::from([
            endpoint("e1", "n1", &one.path),
            endpoint("e3", "n2", &one.path),
        ]));
        one.until(|rules| rules.contains("10.0.1.2") && rules.contains("10.0.2.2"))
            .await;
        services.services(Some([service("s2", "n2", [10, 0, 2, 2])].into()));
        one.until(|rules| !rules.contains("10.0.1.2") && rules.contains("10.0.2.2"))
            .await;
        // The container that has left the network goes on without its addresses.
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
