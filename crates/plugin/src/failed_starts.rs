//! Gives a container back the network that Docker has dropped because its start failed.
//!
//! If anything fails once `CreateEndpoint` has succeeded, Engine 29 removes that network from the
//! container's configuration (moby#51758). The next start would succeed without the network, and so
//! without its policy.
//!
//! `CreateEndpoint` therefore stores the networks of the containers that are starting. Whatever then
//! fails, Docker calls `DeleteEndpoint`, while it still holds the container's lock. That call
//! connects the container again, and responds once the request is waiting for the lock, so that it
//! gets ahead of another start. If the daemon misses the call, its successor does the same.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tracing::{Instrument, debug, info, warn};
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::types::{EndpointId, NetworkId};
use weave_common::warnings::{Code, Warning, WarningSource, Warnings};
use weave_docker::engine::{Engine, EngineError, found, parse_version};
use weave_docker::mirror::Containers;
use weave_labels::container_files::ContainerFiles;
use weave_labels::starting::{Connection, StartingContainer};

/// The starts that are not known to have succeeded. They are lost at a reboot.
static DOCUMENT: Document<BTreeMap<EndpointId, Attempt>, Discard> =
    Document::new("starting-containers");

/// The first series of the Engine that drops networks.
const DROPS_SINCE: (u16, u16) = (29, 0);

/// How long a plugin call waits for Docker. It does not respond while it restarts its containers.
const CALL_WAIT: Duration = Duration::from_secs(2);

/// How long Docker is given to take a request as far as the container's lock.
const QUEUE_DELAY: Duration = Duration::from_millis(100);

/// Delay before a network that could not be restored is examined again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A cloneable handle to the starts in progress.
#[derive(Debug, Clone)]
pub struct FailedStarts(Arc<Shared>);

/// The dependencies of [`FailedStarts`].
#[derive(Debug)]
pub struct Dependencies {
    /// The client for Docker.
    pub engine: Engine,
    /// Whether the Engine's API is up.
    pub is_connected: watch::Receiver<bool>,
    /// The running containers.
    pub containers: watch::Receiver<Containers>,
    /// Docker's files about each container.
    pub files: ContainerFiles,
    /// Receives the warnings.
    pub warnings: Warnings,
}

#[derive(Debug)]
struct Shared {
    deps: Dependencies,
    state: Mutex<State>,
    source: WarningSource,
}

#[derive(Debug)]
struct State {
    attempts: BTreeMap<EndpointId, Attempt>,
    saved: Saved<BTreeMap<EndpointId, Attempt>>,
    /// The endpoints whose attempts are being restored.
    restoring: BTreeSet<EndpointId>,
    /// What the containers still lack, by container ID and network.
    problems: BTreeMap<(String, NetworkId), Warning>,
}

/// The creation of an endpoint, probably for the start of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Attempt {
    network: NetworkId,
    /// The containers that were starting. The endpoint belongs to at most one of them, and
    /// connecting the others to a network that they have changes nothing.
    containers: Vec<StartingContainer>,
    /// Whether `Join` has succeeded. Docker can still fail afterwards.
    has_joined: bool,
}

/// Held by each part of a restoration until its request is waiting in Docker.
type Unqueued = mpsc::Sender<()>;

impl FailedStarts {
    /// Loads the starts that the previous daemon has left in `store`, which should be in memory.
    pub fn load(deps: Dependencies, store: &Store) -> Self {
        let saved = Saved::load(&DOCUMENT, store);
        let state = Mutex::new(State {
            attempts: saved.content().clone(),
            saved,
            restoring: BTreeSet::new(),
            problems: BTreeMap::new(),
        });
        let source = deps.warnings.source("");
        Self(Arc::new(Shared {
            deps,
            state,
            source,
        }))
    }

    /// Restores what the previous daemon may have missed, and then forgets each start that
    /// succeeds, until shutdown.
    pub fn run(self) -> impl Future<Output = ()> {
        let inherited = Vec::from_iter(self.0.state.lock().attempts.keys().cloned());
        let mut containers = self.0.deps.containers.clone();

        async move {
            for endpoint in inherited {
                self.begin_restoring(&endpoint, mpsc::channel(1).0);
            }

            while containers.changed().await.is_ok() {
                let current = containers.borrow_and_update().clone();
                self.change(|state| state.forget_succeeded(&current));
            }
        }
    }

    /// Stores the networks of the starting containers. Call this before `CreateEndpoint` responds.
    pub(super) async fn handle_created(&self, network: &NetworkId, endpoint: &EndpointId) {
        let deps = &self.0.deps;
        let containers = match deps.files.starting().await {
            Ok(containers) if containers.is_empty() => return,
            Ok(containers) => containers,
            Err(error) => {
                warn!(%error, "failed to read Docker's containers; recreate one whose start fails");
                return;
            }
        };
        let is_connected = *deps.is_connected.borrow();
        if is_connected
            && let Ok(Ok(false)) = timeout(CALL_WAIT, drops_networks(&deps.engine)).await
        {
            return;
        }

        let attempt = Attempt {
            network: network.clone(),
            containers,
            has_joined: false,
        };
        self.change(|state| state.attempts.insert(endpoint.clone(), attempt));
    }

    /// Records that `Join` has succeeded.
    pub(super) fn handle_joined(&self, endpoint: &EndpointId) {
        self.change(|state| {
            if let Some(attempt) = state.attempts.get_mut(endpoint) {
                attempt.has_joined = true;
            }
        });
    }

    /// Restores the endpoint's network if its container has failed to start. Call this before
    /// `DeleteEndpoint` responds.
    pub(super) async fn handle_deleted(&self, endpoint: &EndpointId) {
        let (unqueued, mut all_queued) = mpsc::channel(1);
        self.begin_restoring(endpoint, unqueued);

        let is_connected = *self.0.deps.is_connected.borrow();
        if is_connected && timeout(CALL_WAIT, all_queued.recv()).await.is_err() {
            warn!("timed out reconnecting the container; a start right now would lack the network");
        }
    }

    /// Returns whether a container's request for a network is the repetition of a failed one.
    pub(super) fn is_restoring(&self, container: &str) -> bool {
        let state = self.0.state.lock();
        let attempts = state.restoring.iter().flat_map(|id| state.attempts.get(id));
        let mut containers = attempts.flat_map(|attempt| &attempt.containers);
        containers.any(|one| one.id == container)
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.state.lock();
        let result = change(&mut state);
        if state.attempts != *state.saved.content() {
            let attempts = state.attempts.clone();
            state.saved.update(attempts);
        }
        result
    }

    /// Spawns the task that restores the containers of an endpoint's attempt, if it has one.
    fn begin_restoring(&self, endpoint: &EndpointId, unqueued: Unqueued) {
        let attempt = {
            let mut state = self.0.state.lock();
            let Some(attempt) = state.attempts.get(endpoint).cloned() else {
                return;
            };
            state.restoring.insert(endpoint.clone());
            attempt
        };

        let (this, endpoint) = (self.clone(), endpoint.clone());
        let task = async move {
            let restore = |container| this.restore(&attempt, container, unqueued.clone());
            let all = Vec::from_iter(attempt.containers.iter().map(restore));
            drop(unqueued);
            join_all(all).await;

            this.change(|state| {
                state.restoring.remove(&endpoint);
                state.attempts.remove(&endpoint);
            });
        };
        tokio::spawn(task.in_current_span());
    }

    /// Returns once a container has the network of `attempt`, or does not need it.
    async fn restore(&self, attempt: &Attempt, container: &StartingContainer, unqueued: Unqueued) {
        let deps = &self.0.deps;
        if attempt.has_joined
            && let Ok(stored) = deps.files.read(&container.id).await
            && stored.state.started_at != container.started_at
        {
            return;
        }

        let (name, connection) = loop {
            match connection_to(&deps.engine, &attempt.network, container).await {
                Ok(Some(connection)) => break connection,
                Ok(None) => return,
                Err(error) => debug!(%error, "failed to inspect a network; retrying"),
            }
            sleep(RETRY_DELAY).await;
        };

        // The round trip makes the wait longer if Docker is slow.
        let connect = || {
            deps.engine
                .connect_container(name, &container.id, &connection.config)
        };
        let (mut result, ()) = tokio::join!(connect(), async {
            sleep(QUEUE_DELAY).await;
            let _ = deps.engine.release().await;
            drop(unqueued);
        });

        let key = (container.id.clone(), attempt.network.clone());
        while let Err(error) = &result {
            debug!(%error, container.name, "failed to reconnect a container");
            let loss = find_loss(&deps.engine, &container.id, name, &attempt.network).await;
            let problem = match loss {
                Ok(Loss::None) => break,
                Ok(Loss::Running) => Some(format!("{} runs without {name}", container.name)),
                Ok(Loss::Stopped) if matches!(error, EngineError::Refused { .. }) => {
                    Some(format!("{} would start without {name}", container.name))
                }
                Ok(Loss::Stopped) | Err(_) => None,
            };
            if let Some(problem) = problem {
                let message = format!(
                    "Docker has dropped a network, with its policy, from a container whose start \
                     failed: {problem}"
                );
                let warning =
                    Warning::new(Code::CONTAINER_CUT_OFF, message, "recreate the container");
                self.report(&key, Some(warning.about(&container.name).outage()));
            }

            // A running container would only be refused again.
            sleep(RETRY_DELAY).await;
            if deps.containers.borrow().get(&container.id).is_none() {
                result = connect().await;
            }
        }

        if result.is_ok() {
            info!(
                container.name,
                network = name,
                "reconnected after a failed start"
            );
        }
        self.report(&key, None);
    }

    fn report(&self, key: &(String, NetworkId), problem: Option<Warning>) {
        let mut state = self.0.state.lock();
        match problem {
            Some(problem) => state.problems.insert(key.clone(), problem),
            None => state.problems.remove(key),
        };

        self.0.source.replace(state.problems.values().cloned());
    }
}

impl State {
    fn forget_succeeded(&mut self, containers: &Containers) {
        if self.attempts.is_empty() {
            return;
        }
        for (endpoint, _) in containers.running().flat_map(|one| one.endpoints()) {
            if !self.restoring.contains(&endpoint) {
                self.attempts.remove(&endpoint);
            }
        }
    }
}

/// Whether a container lacks a network, and its state if so.
#[derive(Debug, Clone, Copy)]
enum Loss {
    None,
    Running,
    Stopped,
}

/// Returns whether the Engine drops the network of a failed start.
async fn drops_networks(engine: &Engine) -> Result<bool, EngineError> {
    let version = parse_version(&engine.release().await?);
    Ok(version.is_none_or(|version| version >= DROPS_SINCE))
}

/// Returns the connection of `container` to `network` with its name, if Docker may have dropped it.
async fn connection_to<'a>(
    engine: &Engine,
    network: &NetworkId,
    container: &'a StartingContainer,
) -> Result<Option<(&'a str, &'a Connection)>, EngineError> {
    if !drops_networks(engine).await? {
        return Ok(None);
    }

    let definition = found(engine.network(network.as_str()).await)?;
    let own_name = definition.map(|definition| definition.name);
    for (name, connection) in &container.networks {
        if connection.network_id == network.as_str() || own_name.as_ref() == Some(name) {
            return Ok(Some((name, connection)));
        }
    }

    // `--network` also accepts the start of an ID.
    let mut connections = container.networks.iter();
    let by_id = connections.find(|(name, _)| network.as_str().starts_with(*name));
    Ok(by_id.map(|(name, connection)| (name.as_str(), connection)))
}

/// Inspects a container, to see whether it lacks the network with this name and ID.
async fn find_loss(
    engine: &Engine,
    container: &str,
    name: &str,
    network: &NetworkId,
) -> Result<Loss, EngineError> {
    let Some(container) = found(engine.container(container).await)? else {
        return Ok(Loss::None);
    };

    let mut networks = container.network_settings.networks.iter();
    let has_it = networks.any(|(key, one)| key == name || one.network_id == network.as_str());
    Ok(match container.state.status.as_str() {
        _ if has_it => Loss::None,
        "removing" | "dead" => Loss::None,
        "running" | "paused" => Loss::Running,
        _ => Loss::Stopped,
    })
}

#[cfg(test)]
impl FailedStarts {
    /// Returns a handle for a host without running containers.
    pub(super) fn of_idle_host(engine: Engine, files: ContainerFiles, store: &Store) -> Self {
        let deps = Dependencies {
            engine,
            is_connected: watch::channel(true).1,
            containers: watch::channel(Containers::default()).1,
            files,
            warnings: Warnings::default(),
        };
        Self::load(deps, store)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;
    use weave_docker::testing::FakeEngine;

    use super::*;

    const CONNECT: &str = "/networks/web/connect";

    /// A host whose container `c1` is starting on the network `web`, with the endpoint `e1`.
    struct Host {
        fake: FakeEngine,
        dir: tempfile::TempDir,
        starts: FailedStarts,
        endpoint: EndpointId,
    }

    fn load(fake: &FakeEngine, dir: &std::path::Path) -> FailedStarts {
        let files = ContainerFiles::of_empty_host(dir);
        FailedStarts::of_idle_host(fake.engine(), files, &Store::at(dir))
    }

    impl Host {
        async fn start(release: &str, responses: &[(&str, &str)]) -> Self {
            let version = json!({"Version": release}).to_string();
            let common = [
                ("/version", &*version),
                ("/networks/n1", r#"{"Name":"web"}"#),
            ];
            let fake = FakeEngine::start(Some("1.51"), [&common, responses].concat());
            let dir = tempfile::tempdir().unwrap();
            let host = Self {
                starts: load(&fake, dir.path()),
                endpoint: "e1".parse().unwrap(),
                fake,
                dir,
            };

            host.save_config("yesterday");
            host.write("hostname", "");
            let network = "n1".parse().unwrap();
            host.starts.handle_created(&network, &host.endpoint).await;
            host
        }

        fn write(&self, name: &str, contents: &str) {
            let directory = self.dir.path().join("var/lib/docker/containers/c1");
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(name), contents).unwrap();
        }

        fn save_config(&self, started_at: &str) {
            let web = json!({
                "Aliases": ["db"], "MacAddress": "02:00:00:00:00:01", "DesiredMacAddress": "",
                "IPAMConfig": {"IPv4Address": "10.5.0.9"},
            });
            let config = json!({
                "ID": "c1", "Name": "/app", "Image": "i1", "State": {"StartedAt": started_at},
                "NetworkSettings": {"Networks": {"front": {}, "web": web}},
            });
            self.write("hostconfig.json", "{}");
            self.write("config.v2.json", &config.to_string());
        }

        /// Waits until no start is left, and returns the bodies of the requests to connect.
        async fn connections(&self) -> Vec<serde_json::Value> {
            while !self.starts.0.state.lock().attempts.is_empty() {
                sleep(Duration::from_millis(10)).await;
            }
            self.fake.bodies(CONNECT)
        }
    }

    #[tokio::test]
    async fn a_failed_start_is_followed_by_the_same_connection() {
        for has_joined in [false, true] {
            let host = Host::start("29.7.2", &[(CONNECT, "")]).await;
            if has_joined {
                host.starts.handle_joined(&host.endpoint);
            }
            host.starts.handle_deleted(&host.endpoint).await;

            let config = json!({"Aliases": ["db"], "IPAMConfig": {"IPv4Address": "10.5.0.9"}});
            let expected = json!({"Container": "c1", "EndpointConfig": config});
            assert_eq!(host.connections().await, [expected]);
        }
    }

    #[tokio::test]
    async fn nothing_is_connected_after_a_run_or_on_an_older_engine() {
        let host = Host::start("29.7.2", &[]).await;
        host.starts.handle_joined(&host.endpoint);
        host.save_config("today");
        host.starts.handle_deleted(&host.endpoint).await;
        assert!(host.connections().await.is_empty());

        let host = Host::start("28.5.2", &[]).await;
        host.starts.handle_deleted(&host.endpoint).await;
        assert!(host.connections().await.is_empty());
    }

    #[tokio::test]
    async fn the_next_daemon_restores_the_network() {
        let mut host = Host::start("29.7.2", &[(CONNECT, "")]).await;
        host.starts = load(&host.fake, host.dir.path());
        host.starts.clone().run().await;
        assert_eq!(host.connections().await.len(), 1);
    }

    #[tokio::test]
    async fn a_container_that_runs_without_its_network_is_an_outage() {
        let running = ("/containers/c1/json", r#"{"State":{"Status":"running"}}"#);
        let host = Host::start("29.7.2", &[running]).await;
        host.starts.handle_deleted(&host.endpoint).await;

        let warnings = &host.starts.0.deps.warnings;
        while warnings.all().is_empty() {
            sleep(Duration::from_millis(10)).await;
        }
        let warning = &warnings.all()[0];
        assert!(warning.is_outage && warning.message.ends_with("app runs without web"));
        assert!(host.starts.is_restoring("c1"));
    }
}
