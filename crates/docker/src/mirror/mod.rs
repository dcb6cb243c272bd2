//! A cache of the Engine's containers, networks, swarm state and services.
//!
//! A single task subscribes to Engine events and inspects the objects that they refer to. Events
//! can be lost, so it also resynchronises from full lists, often while there are events and rarely
//! otherwise. Other modules read the cache through watch channels, and ask the Engine themselves
//! for what it lacks or where it may be out of date. While the Engine is unavailable, the cache
//! keeps its last known state.

mod containers;
mod exits;
mod restarts;
mod services;
mod signal;
mod swarm;
mod tasks;
mod warm_up;
mod work_queue;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::SystemTime;

use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use weave_common::paths::Paths;
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::swarm::{Service, ServiceId};
use weave_common::task::run_blocking;
use weave_common::types::NetworkId;
use weave_linux::interfaces::GWBRIDGE;

pub use self::containers::{Container, ContainerChanges, Containers, Detail, EndpointDetail};
use self::containers::{STOP_MARGIN, Stops};
use self::restarts::Crashes;
pub use self::restarts::{Exit, Restarted, Restarts};
pub use self::services::{KnownServices, ServiceTemplate};
pub use self::swarm::Swarm;
use self::work_queue::{PollOutcome, WorkQueue};
use crate::engine::{
    self, ContainerDetail, Engine, EngineError, Event, Network, Timestamp, dockerd, found,
};

/// The object types whose events are subscribed to.
const EVENT_TYPES: [&str; 5] = ["container", "daemon", "network", "node", "service"];

/// The actions that can change a container's cached state. `health_status` is a prefix.
const CONTAINER_UPDATES: [&str; 9] = [
    "start",
    "kill",
    "die",
    "stop",
    "destroy",
    "rename",
    "pause",
    "unpause",
    "health_status",
];

/// The other actions that are subscribed to. Each event repeats all labels of its container, so the
/// three of every health check could hold up the rest.
const OTHER_ACTIONS: [&str; 6] = [
    "create",
    "update",
    "remove",
    "connect",
    "disconnect",
    "reload",
];

/// The number of created or removed containers that a subscriber may lag behind.
const BACKLOG: usize = 256;

/// The crashes so far, which Docker could not tell the next daemon.
static CRASHES: Document<Crashes, Discard> = Document::new("crashes");

/// The containers that are stopping, which Docker reports only in an event.
static STOPS: Document<Stops, Discard> = Document::new("stopping-containers");

/// A query that refreshes part of the cache.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Query {
    /// List the running containers.
    Containers,
    /// List the networks.
    Networks,
    /// Fetch the swarm state.
    Swarm,
    /// List the services. Only sent to managers.
    Services,
    /// Inspect `docker_gwbridge`. The response is bounded by a bridge's limit of about 1,000
    /// ports.
    Gwbridge,
    /// Inspect the container with this ID.
    Container(String),
}

/// The containers' addresses on `docker_gwbridge`, by container ID. Docker reports them only when
/// that network is inspected.
pub type Gwbridge = BTreeMap<String, Vec<IpAddr>>;

/// A cloneable handle to the cached state of the Engine.
#[derive(Debug, Clone)]
pub struct Mirror {
    /// The running containers on this host.
    pub containers: watch::Receiver<Containers>,
    /// Those that were running when the Engine began to shut down; `None` until it stops one.
    pub before_shutdown: watch::Receiver<Option<Containers>>,
    /// The containers that their restart policy has restarted, including those that are waiting.
    pub restarts: watch::Receiver<Restarts>,
    /// The networks; `None` until the first response.
    pub networks: watch::Receiver<Option<Vec<Network>>>,
    /// Notified when a network is removed, even one that was too short-lived to be in `networks`.
    pub network_removals: watch::Receiver<()>,
    /// The swarm state; `None` until the first response. Receivers are notified after every
    /// response, even if nothing has changed.
    pub swarm: watch::Receiver<Option<Swarm>>,
    /// The swarm's services.
    pub services: watch::Receiver<KnownServices>,
    /// All services as Docker lists them. Empty unless this is a manager; `None` until known.
    pub service_list: watch::Receiver<Option<Vec<engine::Service>>>,
    /// How each service creates its tasks; `None` unless the Engine is a manager.
    pub service_templates: watch::Receiver<Option<Vec<ServiceTemplate>>>,
    /// Whether the Engine is sending events. It does not while it restarts its containers.
    pub is_connected: watch::Receiver<bool>,
    /// The containers' addresses on `docker_gwbridge`. Only refreshed on [request](Self::request).
    pub gwbridge: watch::Receiver<Gwbridge>,
    low_priority: watch::Sender<BTreeSet<Query>>,
    creations: broadcast::Sender<String>,
    removals: broadcast::Sender<String>,
}

impl Mirror {
    /// Starts mirroring an Engine, which does not have to be running yet. `store` should be in
    /// memory, because events wait for its writes.
    pub fn start(engine: Engine, paths: Paths, store: &Store, tasks: &mut JoinSet<()>) -> Self {
        let crashes = Saved::load(&CRASHES, store);
        let synchroniser = Synchroniser {
            engine,
            paths,
            default_stop_timeout: None,
            creations: broadcast::Sender::new(BACKLOG),
            removals: broadcast::Sender::new(BACKLOG),
            queries: WorkQueue::default(),
            responses: JoinSet::new(),
            stops: Saved::load(&STOPS, store),
            low_priority: watch::Sender::default(),
            containers: watch::Sender::default(),
            before_shutdown: watch::Sender::default(),
            restarts: watch::Sender::new(Restarts::resume(crashes.content().clone())),
            crashes,
            networks: watch::Sender::default(),
            network_removals: watch::Sender::default(),
            swarm: watch::Sender::default(),
            services: watch::Sender::default(),
            service_list: watch::Sender::default(),
            service_templates: watch::Sender::default(),
            is_connected: watch::Sender::default(),
            gwbridge: watch::Sender::default(),
        };

        let mirror = Self {
            containers: synchroniser.containers.subscribe(),
            before_shutdown: synchroniser.before_shutdown.subscribe(),
            restarts: synchroniser.restarts.subscribe(),
            networks: synchroniser.networks.subscribe(),
            network_removals: synchroniser.network_removals.subscribe(),
            swarm: synchroniser.swarm.subscribe(),
            services: synchroniser.services.subscribe(),
            service_list: synchroniser.service_list.subscribe(),
            service_templates: synchroniser.service_templates.subscribe(),
            is_connected: synchroniser.is_connected.subscribe(),
            gwbridge: synchroniser.gwbridge.subscribe(),
            low_priority: synchroniser.low_priority.clone(),
            creations: synchroniser.creations.clone(),
            removals: synchroniser.removals.clone(),
        };

        tasks.spawn(self::tasks::follow(
            synchroniser.paths.clone(),
            mirror.swarm.clone(),
            synchroniser.containers.clone(),
        ));
        tasks.spawn(warm_up::follow(synchroniser.containers.clone()));
        tasks.spawn(exits::watch(synchroniser.containers.clone()));
        tasks.spawn(synchroniser.run());
        mirror
    }

    /// Returns the network names by ID.
    pub fn network_names(&self) -> BTreeMap<NetworkId, String> {
        let networks = self.networks.borrow();
        let named = |network: &Network| Some((network.id.parse().ok()?, network.name.clone()));
        networks.iter().flatten().filter_map(named).collect()
    }

    /// Subscribes to the IDs of the containers that Docker creates while it [is
    /// connected](Self::is_connected).
    pub fn creations(&self) -> broadcast::Receiver<String> {
        self.creations.subscribe()
    }

    /// Like [`creations`](Self::creations), for the containers that Docker removes.
    pub fn removals(&self) -> broadcast::Receiver<String> {
        self.removals.subscribe()
    }

    /// Queues low-priority queries, which are sent when no others are due.
    pub fn request(&self, queries: BTreeSet<Query>) {
        self.low_priority.send_if_modified(|low_priority| {
            let is_new = !queries.is_subset(low_priority);
            low_priority.extend(queries);
            is_new
        });
    }
}

#[derive(Debug)]
enum QueryResult {
    Containers(Vec<engine::Container>),
    Networks(Vec<Network>),
    Swarm(Swarm),
    Services((BTreeMap<ServiceId, Service>, Vec<engine::Service>)),
    /// `None` if the container does not exist.
    Container(Option<Box<ContainerDetail>>),
    Gwbridge(Network),
}

/// Sends a query to the Engine.
async fn execute(engine: &Engine, query: &Query) -> Result<QueryResult, EngineError> {
    match query {
        Query::Containers => engine.containers().await.map(QueryResult::Containers),
        Query::Networks => engine.all_networks().await.map(QueryResult::Networks),
        Query::Swarm => swarm::find(engine).await.map(QueryResult::Swarm),
        Query::Services => services::find(engine).await.map(QueryResult::Services),
        Query::Container(id) => {
            found(engine.container(id).await.map(Box::new)).map(QueryResult::Container)
        }
        // Treat a missing bridge as empty.
        Query::Gwbridge => found(engine.network(GWBRIDGE).await)
            .map(|bridge| QueryResult::Gwbridge(bridge.unwrap_or_default())),
    }
}

/// The task that keeps the cache up to date.
struct Synchroniser {
    engine: Engine,
    paths: Paths,
    /// The Engine's `default-stop-timeout` in seconds.
    default_stop_timeout: Option<u32>,
    creations: broadcast::Sender<String>,
    removals: broadcast::Sender<String>,
    queries: WorkQueue,
    responses: JoinSet<(Query, Result<QueryResult, EngineError>)>,
    stops: Saved<Stops>,
    low_priority: watch::Sender<BTreeSet<Query>>,
    containers: watch::Sender<Containers>,
    before_shutdown: watch::Sender<Option<Containers>>,
    restarts: watch::Sender<Restarts>,
    crashes: Saved<Crashes>,
    networks: watch::Sender<Option<Vec<Network>>>,
    network_removals: watch::Sender<()>,
    swarm: watch::Sender<Option<Swarm>>,
    services: watch::Sender<KnownServices>,
    service_list: watch::Sender<Option<Vec<engine::Service>>>,
    service_templates: watch::Sender<Option<Vec<ServiceTemplate>>>,
    is_connected: watch::Sender<bool>,
    gwbridge: watch::Sender<Gwbridge>,
}

impl Synchroniser {
    async fn run(mut self) {
        loop {
            match self.sync().await {
                Ok(()) => tracing::debug!("Docker closed the event stream"),
                Err(error) => tracing::debug!(%error, "failed to read Docker events"),
            }
            self.set_connected(false);
            self.engine.wait_until_reachable().await;
        }
    }

    /// Processes events and queries until the event stream ends.
    async fn sync(&mut self) -> Result<(), EngineError> {
        // Subscribe before listing, so that no change falls between the two.
        let actions = [&CONTAINER_UPDATES[..], &OTHER_ACTIONS].concat();
        let mut events = self.engine.events(&EVENT_TYPES, &actions).await?;
        self.set_shutting_down(false);
        self.set_connected(true);
        self.read_stop_timeout();
        if !self.containers.borrow().is_known() {
            self.read_past_signals().await;
        }
        for list in [Query::Containers, Query::Networks, Query::Swarm] {
            self.queries.request(list, Instant::now());
        }
        self.queries.handle_activity(Instant::now());

        let mut low_priority_changes = self.low_priority.subscribe();
        loop {
            low_priority_changes.mark_unchanged();
            self.send_due_queries();
            let survival = self.forget_survived_signals();
            self.save_stops();

            let due = survival
                .into_iter()
                .chain(self.queries.poll_timeout())
                .min();
            tokio::select! {
                event = events.next() => match event? {
                    Some(event) => {
                        self.set_shutting_down(events.is_shutting_down());
                        self.handle_event(&event, Instant::now());
                    }
                    None => return Ok(()),
                },
                Some(completed) = self.responses.join_next() => if let Ok((query, response)) = completed {
                    self.handle_response(query, response, Instant::now());
                },
                _ = low_priority_changes.changed() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    fn set_connected(&self, is_connected: bool) {
        self.is_connected.send_replace(is_connected);
        self.update(|containers| containers.set_connected(is_connected));
    }

    /// Keeps a copy of the containers from the start of a shutdown until its end.
    fn set_shutting_down(&self, is_shutting_down: bool) {
        if is_shutting_down != self.before_shutdown.borrow().is_some() {
            let copy = is_shutting_down.then(|| self.containers.borrow().clone());
            self.before_shutdown.send_replace(copy);
        }
    }

    fn read_stop_timeout(&mut self) {
        match run_blocking(|| dockerd::default_stop_timeout(&self.paths)) {
            Ok(seconds) => self.default_stop_timeout = seconds,
            Err(error) => tracing::debug!(%error, "failed to read Docker's default stop timeout"),
        }
    }

    /// Catches up on the signals that containers have received while no daemon was running.
    async fn read_past_signals(&self) {
        let actions = ["kill", "die", "start"];
        match self.engine.past_events(&actions, STOP_MARGIN).await {
            Ok(events) => self.update(|containers| containers.handle_past_events(&events)),
            Err(error) => tracing::debug!(%error, "failed to read Docker's past events"),
        }
    }

    /// Sends each query that is due from a task of its own, so that none can hold up the events.
    fn send_due_queries(&mut self) {
        while let Some(query) = self.next_query(Instant::now()) {
            let engine = self.engine.clone();
            self.responses.spawn(async move {
                let response = execute(&engine, &query).await;
                (query, response)
            });
        }
    }

    /// Returns when to call this again.
    fn forget_survived_signals(&self) -> Option<Instant> {
        let (default, now) = (self.default_stop_timeout, SystemTime::now());
        let remaining = self.update(|all| all.forget_survived_signals(default, now))?;
        Some(Instant::now() + remaining)
    }

    /// Returns the next query that is due, or a low-priority one if the Engine is not busy.
    fn next_query(&mut self, now: Instant) -> Option<Query> {
        if self.queries.has_spare_capacity(now) {
            self.low_priority.send_if_modified(|low_priority| {
                if let Some(query) = low_priority.pop_first() {
                    self.queries.request(query, now);
                }
                false
            });
        }
        self.queries.poll(now)
    }

    fn handle_event(&mut self, event: &Event, now: Instant) {
        self.queries.handle_activity(now);
        if swarm::is_affected_by(event) {
            self.queries.request(Query::Swarm, now);
        }

        match (event.kind.as_str(), event.action.as_str()) {
            ("container", action) if is_update(action) => {
                self.handle_container_event(&event.actor.id, event, now);
            }
            // There is no subscriber while the daemon starts.
            ("container", "create") => _ = self.creations.send(event.actor.id.clone()),
            ("daemon", "reload") => self.read_stop_timeout(),
            ("network", "connect" | "disconnect") => {
                if let Some(id) = event.actor.attributes.get("container") {
                    self.handle_container_event(id, event, now);
                }
            }
            ("network", action) => {
                self.queries.request(Query::Networks, now);
                if action == "destroy" {
                    self.network_removals.send_replace(());
                }
            }
            ("service", _) => self.queries.request(Query::Services, now),
            _ => {}
        }
    }

    fn handle_container_event(&mut self, id: &str, event: &Event, now: Instant) {
        if event.action == "die" {
            self.restarts.send_modify(|restarts| {
                restarts.handle_exit(id, event, &self.containers.borrow(), Timestamp::now());
            });
            self.save_crashes(id);
        }
        if event.action == "destroy" {
            self.restarts
                .send_modify(|restarts| restarts.handle_inspected(id, None));
            self.save_crashes(id);
            _ = self.removals.send(id.to_owned());
        }

        let needs_inspection = self.update(|containers| containers.handle_event(id, event))
            || self.restarts.borrow().follows(id);

        let query = Query::Container(id.to_owned());
        if needs_inspection {
            self.queries.request(query, now);
        } else {
            // An inspection that is in flight may describe the container before this event.
            self.queries.invalidate(&query);
        }
    }

    fn handle_response(
        &mut self,
        query: Query,
        response: Result<QueryResult, EngineError>,
        now: Instant,
    ) {
        if !self.queries.handle_response(&query, now) {
            tracing::trace!(?query, "discarding an outdated response from Docker");
            return;
        }

        let outcome = match response {
            Ok(response) => self.apply(&query, response, now),
            Err(error) => {
                tracing::debug!(%error, ?query, "Docker query failed; retrying");
                match error {
                    // Back off: the Engine may be joining or leaving a swarm, or lack a quorum, and
                    // it logs every rejected request.
                    EngineError::Refused { .. } => PollOutcome::Unchanged,
                    _ => PollOutcome::Failed,
                }
            }
        };
        self.queries.handle_outcome(query, outcome, now);
    }

    /// Stores a response in the cache. The outcome determines when the query is repeated.
    fn apply(&mut self, query: &Query, response: QueryResult, now: Instant) -> PollOutcome {
        match response {
            QueryResult::Containers(list) => {
                self.apply_containers(list, now);
                PollOutcome::Settled
            }
            QueryResult::Container(container) => {
                if let Query::Container(id) = query {
                    self.restarts.send_modify(|restarts| {
                        restarts.handle_inspected(id, container.as_deref());
                    });
                    self.save_crashes(id);
                    let container = container.map(|container| *container);
                    self.update(|containers| containers.handle_inspected(id, container));
                }
                PollOutcome::Done
            }
            QueryResult::Gwbridge(bridge) => {
                let addresses = bridge
                    .containers
                    .into_iter()
                    .map(|(id, container)| (id, container.addresses()))
                    .collect();
                replace(&self.gwbridge, addresses);
                PollOutcome::Done
            }
            QueryResult::Networks(networks) => {
                replace_networks(&self.networks, networks);
                // A manager omits the swarm's networks while it has no quorum, without an event.
                if self.is_standalone() {
                    PollOutcome::Settled
                } else {
                    PollOutcome::Polled
                }
            }
            QueryResult::Swarm(swarm) => self.apply_swarm(swarm, now),
            QueryResult::Services((services, list)) => {
                let templates = list.iter().map(services::template).collect();
                replace(&self.service_templates, Some(templates));
                replace(&self.service_list, Some(list));
                if replace(&self.services, Some(services)) {
                    PollOutcome::Changed
                } else {
                    PollOutcome::Unchanged
                }
            }
        }
    }

    fn apply_containers(&mut self, list: Vec<engine::Container>, now: Instant) {
        let mut ids = self.restarts.borrow().to_inspect(&list);
        // In one update, so that no receiver sees a stopping container as ready.
        self.update(|containers| {
            let is_first = !containers.is_known();
            ids.extend(containers.handle_list(list));
            if is_first {
                containers.resume_stops(self.stops.content());
            }
            ids.extend(containers.signalled_without_detail().cloned());
        });

        for id in ids {
            self.queries.request(Query::Container(id), now);
        }
    }

    fn apply_swarm(&mut self, swarm: Swarm, now: Instant) -> PollOutcome {
        // Only managers can list services, so that query starts and stops with this node's role.
        if swarm.is_known_non_manager() {
            self.queries.cancel(&Query::Services);
            replace(&self.services, None);
            replace(&self.service_list, Some(Vec::new()));
            replace(&self.service_templates, None);
        } else if swarm.info.control_available && !self.queries.contains(&Query::Services) {
            self.queries.request(Query::Services, now);
        }

        let old = self.swarm.send_replace(Some(swarm));
        if self.is_standalone() {
            // Joining a swarm produces an event, unless the swarm has no ingress network.
            PollOutcome::Polled
        } else if *self.swarm.borrow() != old {
            self.queries.handle_activity(now);
            PollOutcome::Changed
        } else {
            PollOutcome::Unchanged
        }
    }

    /// Returns whether the Engine is known to be in no swarm.
    fn is_standalone(&self) -> bool {
        let swarm = self.swarm.borrow();
        swarm.as_ref().and_then(|swarm| swarm.info.is_member()) == Some(false)
    }

    /// Saves the crashes if those of this container have changed.
    fn save_crashes(&mut self, id: &str) {
        let restarts = self.restarts.borrow();
        if restarts.crashes().get(id) != self.crashes.content().get(id) {
            self.crashes.update(restarts.crashes().clone());
        }
    }

    /// Saves the containers that are stopping, once those of the previous daemon have been resumed.
    fn save_stops(&mut self) {
        let containers = self.containers.borrow();
        if containers.is_known() {
            self.stops.update(containers.stops());
        }
    }

    /// Updates the container cache, and notifies receivers if it has changed.
    fn update<T: Default>(&self, change: impl FnOnce(&mut Containers) -> T) -> T {
        let mut result = T::default();
        self.containers.send_if_modified(|containers| {
            result = change(containers);
            containers.poll_changed()
        });
        result
    }
}

/// Stores `new`, and notifies receivers if it differs from the old value. Returns whether it did.
fn replace<T: PartialEq>(sender: &watch::Sender<T>, new: T) -> bool {
    sender.send_if_modified(|old| {
        let changed = *old != new;
        *old = new;
        changed
    })
}

/// Like [`replace`], but ignores the order, which varies from one response to the next.
fn replace_networks(sender: &watch::Sender<Option<Vec<Network>>>, mut new: Vec<Network>) -> bool {
    new.sort_by(|one, other| one.id.cmp(&other.id));
    replace(sender, Some(new))
}

fn is_update(action: &str) -> bool {
    let mut updates = CONTAINER_UPDATES.iter();
    updates.any(|update| action.starts_with(update))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{UnixListener, UnixStream};
    use tokio::sync::mpsc;

    use super::*;

    /// A fake Engine that passes each request to the test, which writes the response.
    struct ScriptedEngine {
        dir: tempfile::TempDir,
        queries: mpsc::UnboundedReceiver<(String, UnixStream)>,
    }

    impl ScriptedEngine {
        fn start() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let listener = UnixListener::bind(dir.path().join("d.sock")).unwrap();
            let (requested, queries) = mpsc::unbounded_channel();
            tokio::spawn(async move {
                while let Ok((mut stream, _)) = listener.accept().await {
                    let requested = requested.clone();
                    tokio::spawn(async move {
                        // The mirror cancels its requests when it reconnects, so any step can fail.
                        let mut request = [0; 4096];
                        let length = stream.read(&mut request).await.ok()?;
                        let request = String::from_utf8_lossy(&request[..length]).into_owned();
                        let path = request.split(' ').nth(1)?.to_owned();
                        let body = match path.as_str() {
                            "/_ping" => "OK",
                            "/info" => "{}",
                            "/networks" => "[]",
                            past_events if past_events.contains("&until=") => "",
                            _ => return requested.send((path, stream)).ok(),
                        };
                        stream.write_all(response(body).as_bytes()).await.ok()
                    });
                }
            });
            Self { dir, queries }
        }

        fn start_mirror(&self, tasks: &mut JoinSet<()>) -> Mirror {
            // A long timeout prevents retries on a slow machine.
            let dir = self.dir.path();
            let engine = Engine::new(dir.join("d.sock")).with_timeout(Duration::from_secs(600));
            Mirror::start(engine, Paths::below(dir), &Store::at(dir), tasks)
        }

        /// Waits for the next request and asserts that its path starts with `path`.
        async fn requested(&mut self, path: &str) -> UnixStream {
            let (requested, stream) = self.queries.recv().await.unwrap();
            assert!(requested.starts_with(path), "{requested} and not {path}");
            stream
        }
    }

    async fn respond(mut stream: UnixStream, body: &str) {
        write(&mut stream, body).await;
    }

    /// Writes the start of a response and leaves the connection open.
    async fn write(stream: &mut UnixStream, body: &str) {
        stream.write_all(response(body).as_bytes()).await.unwrap();
    }

    fn response(body: &str) -> String {
        format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}")
    }

    async fn send_event(events: &mut UnixStream, action: &str, id: &str) {
        let event = format!(
            r#"{{"Type":"container","Action":"{action}","Actor":{{"ID":"{id}","Attributes":{{"signal":"15"}}}}}}"#
        );
        events.write_all(event.as_bytes()).await.unwrap();
        events.write_all(b"\n").await.unwrap();
    }

    async fn wait_for_running(mirror: &mut Mirror, id: &str) {
        let is_running = |containers: &Containers| containers.running().any(|c| c.id == id);
        mirror.containers.wait_for(is_running).await.unwrap();
    }

    /// Starts a mirror that has subscribed to events and is about to list the containers.
    async fn subscribed_mirror() -> (ScriptedEngine, Mirror, UnixStream, JoinSet<()>) {
        let mut engine = ScriptedEngine::start();
        let mut tasks = JoinSet::new();
        let mirror = engine.start_mirror(&mut tasks);
        let mut events = engine.requested("/events").await;
        write(&mut events, "").await;
        (engine, mirror, events, tasks)
    }

    const RUNNING: &str = r#"{"State":{"Running":true,"Status":"running"}}"#;

    #[tokio::test]
    async fn a_start_triggers_one_inspection_that_does_not_block_events() {
        let (mut engine, mut mirror, mut events, _tasks) = subscribed_mirror().await;
        let list = engine.requested("/containers/json").await;
        respond(list, r#"[{"Id":"a","State":"running"}]"#).await;
        wait_for_running(&mut mirror, "a").await;
        let first = mirror.containers.borrow().clone();
        send_event(&mut events, "start", "b").await;
        let inspect_b = engine.requested("/containers/b/json").await;
        send_event(&mut events, "kill", "a").await;
        let _inspect_a = engine.requested("/containers/a/json").await;
        let stops = |containers: &Containers| {
            let mut running = containers.running();
            running.any(|container| containers.is_stopping(container))
        };
        mirror.containers.wait_for(stops).await.unwrap();
        respond(inspect_b, &RUNNING.replacen('{', r#"{"Id":"b","#, 1)).await;
        wait_for_running(&mut mirror, "b").await;
        // A `die` event triggers no query, but invalidates the one in flight.
        send_event(&mut events, "start", "c").await;
        let inspect_c = engine.requested("/containers/c/json").await;
        send_event(&mut events, "die", "c").await;
        send_event(&mut events, "start", "d").await;
        let inspect_d = engine.requested("/containers/d/json").await;
        respond(inspect_c, &RUNNING.replacen('{', r#"{"Id":"c","#, 1)).await;
        let inspect_c = engine.requested("/containers/c/json").await;
        respond(inspect_c, r#"{"Id":"c"}"#).await;
        respond(inspect_d, &RUNNING.replacen('{', r#"{"Id":"d","#, 1)).await;
        wait_for_running(&mut mirror, "d").await;
        let changes = mirror.containers.borrow().changes_since(&first);
        assert!(changes.into_keys().eq(["b", "d"]));
    }

    #[test]
    fn the_order_of_the_networks_is_no_change() {
        let networks = watch::Sender::default();
        let list = |json| serde_json::from_str(json).unwrap();
        assert!(replace_networks(
            &networks,
            list(r#"[{"Id":"a"},{"Id":"b"}]"#)
        ));
        assert!(!replace_networks(
            &networks,
            list(r#"[{"Id":"b"},{"Id":"a"}]"#)
        ));
    }

    #[tokio::test]
    async fn a_start_during_subscription_is_not_missed() {
        let mut engine = ScriptedEngine::start();
        let mut tasks = JoinSet::new();
        let mut mirror = engine.start_mirror(&mut tasks);
        let (requested, mut events) = engine.queries.recv().await.unwrap();
        write(&mut events, "").await;
        respond(engine.requested("/containers/json").await, "[]").await;
        mirror.containers.changed().await.unwrap();
        // The Engine replays events from before its subscription only if `since` covers them.
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let since = requested
            .split(['?', '&'])
            .find_map(|s| s.strip_prefix("since="));
        if since.is_some_and(|since| since.parse::<f64>().unwrap() <= started.as_secs_f64()) {
            send_event(&mut events, "start", "a").await;
        }
        let inspect_a = engine.requested("/containers/a/json").await;
        respond(inspect_a, &RUNNING.replacen('{', r#"{"Id":"a","#, 1)).await;
        wait_for_running(&mut mirror, "a").await;
    }

    #[tokio::test]
    async fn cache_survives_a_reconnect_until_the_next_list() {
        let (mut engine, mut mirror, events, _tasks) = subscribed_mirror().await;
        let list = engine.requested("/containers/json").await;
        respond(list, r#"[{"Id":"a","State":"running"}]"#).await;
        wait_for_running(&mut mirror, "a").await;
        drop(events);
        let mut events = engine.requested("/events").await;
        write(&mut events, "").await;
        let list = engine.requested("/containers/json").await;
        assert_eq!(mirror.containers.borrow().running().count(), 1);
        respond(list, r#"[{"Id":"b","State":"running"}]"#).await;
        wait_for_running(&mut mirror, "b").await;
        assert_eq!(mirror.containers.borrow().running().count(), 1);
    }
}
