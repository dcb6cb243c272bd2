//! Finds the name and labels of the container behind an endpoint, for network policy and the
//! gateways.
//!
//! Docker passes neither to a network driver, and inspecting a container blocks while it is
//! starting. [Its files](super::container_files) describe it, also while the API is down. If they do
//! not, inspecting the network and listing the containers does.
//!
//! Endpoint options would reach the driver, but older clients reject or mangle them. The lookup
//! cannot wait for the `start` event, which arrives when the container is already running.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;
use weave_common::labels::keys::{KEYS, Place};
use weave_common::labels::{ContainerLabels, OVERSIZED};
use weave_common::store::Store;
use weave_common::swarm::{SWARM_SERVICE_ID, SWARM_TASK};
use weave_common::task::blocking;
use weave_common::types::{EndpointId, NetworkId};
use weave_docker::engine::{self, ContainerImage, Engine, EngineError};
use weave_docker::mirror::{Container, Containers};
use weave_docker::task_store::{self, TASK_DATABASE, Task};
use weave_gateway::has_gateway_label;
use weave_policy::{Identity, POLICY_LABELS, Workload};

use super::container_files::{ContainerFiles, StoredContainer};
use super::images::Images;
use super::keys::{check_container, unknown};
use super::service_labels::{Assigned, ServicePolicies};
use super::unstarted_tasks::{UnstartedTask, UnstartedTasks};

/// Timeout for identifying a starting container. It leaves half of a plugin call's time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The lookup timeout while the Engine is not known to respond. A starting Engine answers no
/// request until it has restarted its containers, and those restarts wait for this lookup.
const RESTART_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// The number of `Join` calls that a subscriber may lag behind. Docker makes tens per second at most.
const JOIN_BACKLOG: usize = 256;

/// A cloneable handle for looking up workloads.
#[derive(Debug, Clone)]
pub struct Workloads {
    engine: Engine,
    is_connected: watch::Receiver<bool>,
    files: ContainerFiles,
    images: Arc<Images>,
    joins: broadcast::Sender<PathBuf>,
    unstarted: Arc<UnstartedTasks>,
    services: ServicePolicies,
}

/// A joining container.
#[derive(Debug)]
pub struct Joining {
    /// The container's ID.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its labels, resolved against its image if any of them is ours.
    pub labels: ContainerLabels,
    /// The IDs of its networks by name. An ID is empty until it has been connected.
    pub networks: BTreeMap<String, String>,
    /// Whether it is running already.
    pub is_running: bool,
    /// Its description in Docker's files.
    pub stored: io::Result<StoredContainer>,
    /// Its swarm task, if it has one.
    pub task: Option<Task>,
    /// What it gets from its service.
    pub service: Assigned,
    /// Its names and network policy.
    pub workload: Workload,
}

/// The reason why the labels of a joining container are unknown.
#[derive(Debug, Error)]
pub enum Unidentified {
    /// Neither source describes it.
    #[error("cannot read the container's labels: {api}, and it is not in Docker's files: {files}")]
    Container {
        /// Why the API has not.
        api: String,
        /// Why the files have not.
        files: io::Error,
    },
    /// Its image is unknown.
    #[error("cannot tell which of the container's labels come from its image: {0}")]
    Image(String),
    /// Its service is unknown.
    #[error("cannot read the labels of the task's service in Docker's data root: {0}")]
    Service(io::Error),
}

/// Returns whether Weave Net has to know which of a container's labels come from its image.
pub fn depends_on_image(labels: &ContainerLabels) -> bool {
    has_our_keys(labels) || Workload::depends_on_image(labels)
}

fn has_our_keys(labels: &ContainerLabels) -> bool {
    let is_set = |(key, places): &(&str, &[Place])| {
        places.contains(&Place::ContainerLabel) && labels.has(key)
    };
    KEYS.iter().any(is_set) || !unknown(Place::ContainerLabel, labels.keys()).is_empty()
}

impl Workloads {
    /// Creates a handle. `is_connected` reports whether the Engine's API is up, and `store`
    /// contains the labels of images and services.
    pub fn new(
        engine: Engine,
        is_connected: watch::Receiver<bool>,
        files: ContainerFiles,
        store: &Store,
    ) -> Self {
        Self {
            images: Arc::new(Images::load(engine.clone(), files.clone(), store)),
            engine,
            is_connected,
            files,
            joins: broadcast::Sender::new(JOIN_BACKLOG),
            unstarted: Arc::default(),
            services: ServicePolicies::load(store),
        }
    }

    /// Returns whether the Engine's API is up, however slowly it responds.
    pub fn is_connected(&self) -> bool {
        *self.is_connected.borrow()
    }

    /// Subscribes to the sandboxes of the containers that try to join a network.
    pub fn joins(&self) -> broadcast::Receiver<PathBuf> {
        self.joins.subscribe()
    }

    /// Looks up the container of an endpoint, during Docker's `Join` call. `sandbox` is the path of
    /// its network namespace.
    ///
    /// Unless `needs_identity` is set, a container without our labels may be left unnamed. If its
    /// image cannot be inspected, its inbound policy is unknown, and it starts closed.
    ///
    /// # Errors
    /// Fails if the container is unknown, or a label that cannot be applied later.
    pub async fn of_endpoint(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
        sandbox: &Path,
        needs_identity: bool,
    ) -> Result<Joining, Unidentified> {
        // There is no subscriber while the daemon starts.
        let _ = self.joins.send(sandbox.to_owned());

        let (mut joining, image) = self.find(network, endpoint, sandbox).await?;
        (joining.task, joining.service) =
            (self.of_task(&joining.name, &joining.labels).await).map_err(Unidentified::Service)?;

        let labels = &joining.labels;
        let has_policy = joining.service != Assigned::default()
            || labels.has(OVERSIZED)
            || POLICY_LABELS.iter().any(|key| labels.has(key));
        if !needs_identity && !has_policy && !has_our_keys(labels) {
            return Ok(joining);
        }

        // A policy can be applied once Docker responds, but neither a default route nor a refusal can.
        let is_urgent = has_gateway_label(labels)
            || check_container(labels).is_err()
            || (has_policy && joining.networks.len() > 1);
        match self.ask(self.resolve(labels, &image)).await {
            Ok(labels) => {
                let workload = Workload::new(&joining.name, &labels);
                joining.workload = workload.with_service(&joining.service.policy);
                joining.labels = labels;
            }
            Err(reason) if is_urgent => return Err(Unidentified::Image(reason)),
            Err(reason) if has_policy => {
                tracing::info!(
                    reason,
                    "the container stays closed until its image is known"
                );
                joining.workload = Workload::UNKNOWN;
            }
            Err(_) => {}
        }
        Ok(joining)
    }

    /// Finds a joining container and its image in Docker's files, or else through its API.
    async fn find(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
        sandbox: &Path,
    ) -> Result<(Joining, ContainerImage), Unidentified> {
        let files = match self.files.read_sandbox(sandbox).await {
            Ok(stored) => {
                let image = stored.image.clone();
                return Ok((Joining::of_files(stored), image));
            }
            Err(error) => error,
        };

        let api = match self.ask(self.look_up(network, endpoint)).await {
            Ok(Some(listed)) => {
                let image = listed.source_image();
                return Ok((Joining::of_api(listed, files), image));
            }
            Ok(None) => "Docker does not list it".to_owned(),
            Err(reason) => reason,
        };

        let handle = self.files.clone();
        if blocking(move || handle.lacks_docker()).await {
            let nobody = Joining::of_api(engine::Container::default(), files);
            return Ok((nobody, ContainerImage::default()));
        }
        Err(Unidentified::Container { api, files })
    }

    /// Awaits a request to Docker for as long as a `Join` call can.
    async fn ask<T>(
        &self,
        request: impl Future<Output = Result<T, EngineError>>,
    ) -> Result<T, String> {
        let limit = if self.is_connected() {
            LOOKUP_TIMEOUT
        } else {
            RESTART_LOOKUP_TIMEOUT
        };
        match timeout(limit, request).await {
            Ok(response) => response.map_err(|error| error.to_string()),
            Err(_) => Err(format!("Docker did not respond within {limit:?}")),
        }
    }

    /// Returns Docker's files about the containers.
    pub fn files(&self) -> &ContainerFiles {
        &self.files
    }

    /// Returns the policies of the swarm's services.
    pub fn services(&self) -> &ServicePolicies {
        &self.services
    }

    /// Returns a container's task and what it gets from its service, if it is a task.
    async fn of_task(
        &self,
        name: &str,
        labels: &ContainerLabels,
    ) -> io::Result<(Option<Task>, Assigned)> {
        let Some(id) = labels.any(SWARM_TASK).filter(|_| labels.is_task(name)) else {
            return Ok((None, Assigned::default()));
        };

        let files = self.files.clone();
        let tasks = blocking(move || task_store::read(&files.root().join(TASK_DATABASE))).await;
        let missing = || io::Error::other(format!("{TASK_DATABASE} has no task {id}"));
        let task = tasks.and_then(|mut tasks| tasks.remove(id).ok_or_else(missing));

        let service = labels.any(SWARM_SERVICE_ID).unwrap_or_default();
        match self.services.assigned(service, task.as_ref().ok()) {
            Some(assigned) => Ok((task.ok(), assigned)),
            None => Err(task.err().unwrap_or_else(missing)),
        }
    }

    /// Returns the workload of a container, given its name, its labels and its image.
    ///
    /// # Errors
    /// Fails if the image has to be inspected and Docker does not respond.
    pub async fn of_container(
        &self,
        name: &str,
        labels: &ContainerLabels,
        image: &ContainerImage,
    ) -> Result<Workload, EngineError> {
        let labels = self.resolve(labels, image).await?;
        let workload = Workload::new(name, &labels);
        Ok(match self.of_task(name, &labels).await {
            Ok((_, assigned)) => workload.with_service(&assigned.policy),
            Err(_) => Workload::UNKNOWN,
        })
    }

    /// Like [`resolve_all`](Self::resolve_all), for the labels that Weave Net defines, and those that
    /// name a service. Without any of them, the image is not looked up.
    ///
    /// # Errors
    /// Fails if the image has to be inspected and Docker does not respond.
    pub async fn resolve(
        &self,
        labels: &ContainerLabels,
        image: &ContainerImage,
    ) -> Result<ContainerLabels, EngineError> {
        if !depends_on_image(labels) {
            // No label could grant anything or cause a warning, so the image makes no difference.
            return Ok(labels.assume_own());
        }
        self.resolve_all(labels, image).await
    }

    /// Finds out which of a container's labels are its own. None is if those of its image are
    /// unknown.
    ///
    /// # Errors
    /// Fails if the image has to be inspected and Docker does not respond.
    pub async fn resolve_all(
        &self,
        labels: &ContainerLabels,
        image: &ContainerImage,
    ) -> Result<ContainerLabels, EngineError> {
        // Docker's description is more complete, but unavailable while dockerd restarts containers.
        let migrated = self.images.migrated_labels(image, labels).await;
        if migrated.is_some() && !self.is_connected() {
            return Ok(labels.with_image(migrated));
        }

        let described = self.images.labels(image).await?;
        Ok(labels.with_image(described.or(migrated)))
    }

    /// Returns the IDs and identities of the running containers of the services called `service`,
    /// ordered by name. Docker is asked only if none of the `cached` containers belongs to one.
    ///
    /// # Errors
    /// Fails if Docker does not respond.
    pub async fn of_service(
        &self,
        service: &str,
        cached: &Containers,
    ) -> Result<Vec<(String, Identity)>, EngineError> {
        let members = self
            .members(service, cached.running().cloned().collect())
            .await?;
        if !members.is_empty() {
            return Ok(members);
        }

        // The service may have just started, or its containers may be waiting for their restart.
        let listed = self.engine.containers().await?.into_iter();
        let listed = listed.map(|container| Arc::new(Container::listed(container)));
        self.members(service, listed.collect()).await
    }

    async fn members(
        &self,
        service: &str,
        mut containers: Vec<Arc<Container>>,
    ) -> Result<Vec<(String, Identity)>, EngineError> {
        containers.sort_by(|one, other| one.name.cmp(&other.name));

        let mut members = Vec::new();
        for container in containers {
            let labels = self.resolve(&container.labels, &container.image).await?;
            let identity = Identity::new(&container.name, &labels);
            if identity.is_of_service(service) {
                members.push((container.id.clone(), identity));
            }
        }
        Ok(members)
    }

    /// Returns the tasks with a fixed address that have never run, newest first.
    ///
    /// # Errors
    /// Fails if Docker's files cannot be read.
    pub async fn unstarted_tasks(&self) -> io::Result<Vec<UnstartedTask>> {
        let this = self.clone();
        blocking(move || this.unstarted.scan(&this.files.root())).await
    }

    /// Stores the labels of images for as long as containers use them. Never returns.
    pub async fn store_images(self) {
        self.images.maintain().await;
    }

    async fn look_up(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
    ) -> Result<Option<engine::Container>, EngineError> {
        let network = self.engine.network(network.as_str()).await?;
        let mut endpoints = network.containers.values();
        let Some(joining) = endpoints.find(|other| other.endpoint_id == endpoint.as_str()) else {
            return Ok(None);
        };

        // The filter is a regular expression, in which the dots of a name match any character.
        let name = joining.name.as_str();
        let pattern = format!("^/?{name}$");
        let candidates = self.engine.find_containers("name", &pattern).await?;
        Ok(candidates.into_iter().find(|other| other.name() == name))
    }
}

impl Joining {
    fn of_files(stored: StoredContainer) -> Self {
        Self {
            id: stored.image.container.clone(),
            name: stored.name.clone(),
            labels: stored.labels.clone(),
            networks: stored.networks.clone(),
            is_running: stored.state.is_running(),
            stored: Ok(stored),
            task: None,
            service: Assigned::default(),
            workload: Workload::default(),
        }
    }

    fn of_api(listed: engine::Container, files: io::Error) -> Self {
        let name = listed.name().to_owned();
        let networks = listed.network_settings.networks.into_iter();
        Self {
            id: listed.id,
            name,
            labels: listed.labels,
            networks: networks.map(|(name, one)| (name, one.network_id)).collect(),
            is_running: matches!(listed.state.as_str(), "running" | "paused"),
            stored: Err(files),
            task: None,
            service: Assigned::default(),
            workload: Workload::default(),
        }
    }
}

#[cfg(any(test, feature = "test-utils"))]
impl Workloads {
    /// Returns a handle for a host without containers, whose state is in `dir`.
    pub fn of_empty_host(engine: Engine, dir: &Path) -> Self {
        let files = ContainerFiles::of_empty_host(dir);
        Self::new(engine, watch::channel(true).1, files, &Store::at(dir))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weave_common::labels::{COMPOSE_PROJECT, COMPOSE_SERVICE};
    use weave_common::paths::Paths;
    use weave_docker::testing::{FakeEngine, classic_image};
    use weave_policy::{ALLOW, Labels};

    use super::*;

    async fn join(workloads: &Workloads) -> Result<Joining, Unidentified> {
        workloads
            .of_endpoint(
                &"n1".parse().unwrap(),
                &"e1".parse().unwrap(),
                Path::new("/run/docker/netns/s1"),
                false,
            )
            .await
    }

    async fn look_up(workloads: &Workloads) -> Workload {
        join(workloads).await.unwrap().workload
    }

    fn write(dir: &Path, name: &str, contents: impl AsRef<[u8]>) {
        let path = dir.join("var/lib/docker").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }

    #[tokio::test]
    async fn docker_is_asked_only_for_a_service_that_the_cache_lacks() {
        let list = |name: &str| {
            let labels = serde_json::json!({COMPOSE_PROJECT: "shop", COMPOSE_SERVICE: name});
            format!(r#"[{{"Id":"{name}","Names":["/{name}-1"],"ImageID":"i1","Labels":{labels}}}]"#)
        };
        let responses = [
            ("/containers/json", list("new")),
            ("/images/i1/json", classic_image(&[])),
        ];
        let fake = FakeEngine::start(Some("1.41"), responses);
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(fake.engine(), dir.path());
        let cached = Containers::of_list(&list("old"));

        for (service, is_asked) in [("old", false), ("new", true)] {
            let members = workloads.of_service(service, &cached).await.unwrap();
            assert_eq!(members[0].0, service);
            let is_list = |path: &String| path.ends_with("/containers/json");
            assert_eq!(fake.requests().iter().any(is_list), is_asked);
        }
    }

    /// Stores a container with one label, in the sandbox of [`join`].
    fn store(dir: &Path, key: &str) {
        let config =
            serde_json::json!({"Name": "/db", "Image": "i1", "Config": {"Labels": {key: "none"}}});
        write(dir, "containers/db/config.v2.json", config.to_string());
        write(dir, "containers/db/hostconfig.json", "{}");
        let database = b"\0\xff{\"ID\":\"s0ff\",\"Cid\":\"web\"}{\"ID\":\"s1ff\",\"Cid\":\"db\"}";
        write(dir, "network/files/local-kv.db", database);
    }

    #[tokio::test]
    async fn docker_is_not_asked_about_a_container_without_our_labels() {
        let fake = FakeEngine::start(Some("1.41"), [("/images/i1/json", classic_image(&[]))]);
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(fake.engine(), dir.path());

        store(dir.path(), "owner");
        assert_eq!(join(&workloads).await.unwrap().name, "db");
        assert!(fake.requests().is_empty());

        store(dir.path(), ALLOW);
        assert_eq!(
            join(&workloads).await.unwrap().labels.own(ALLOW),
            Some("none")
        );
    }

    #[tokio::test]
    async fn a_container_whose_image_is_unknown_starts_closed_or_waits() {
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(Engine::new("/nonexistent"), dir.path());

        store(dir.path(), ALLOW);
        assert_eq!(look_up(&workloads).await.labels, Labels::Unknown);
        for key in ["works.weave.egress", "works.weave.publish", "Weave.Allow"] {
            store(dir.path(), key);
            assert!(join(&workloads).await.is_err(), "{key}");
        }
    }

    #[tokio::test]
    async fn a_container_that_neither_source_describes_waits() {
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(Engine::new("/nonexistent"), dir.path());
        for file in ["containers/db/config.v2.json", "network/files/local-kv.db"] {
            store(dir.path(), "owner");
            write(dir.path(), file, b"\xff");
            assert!(join(&workloads).await.is_err(), "{file}");
        }
    }

    #[tokio::test]
    async fn a_joining_container_is_found_by_its_endpoint() {
        let containers = r#"[
            {"Id":"c2","Names":["/db.1"],"ImageID":"i2","Labels":{"works.weave.allow":"*"}},
            {"Id":"c1","Names":["/db"],"ImageID":"i1","Labels":{"works.weave.allow":"api"}}]"#;
        let fake = FakeEngine::start(
            Some("1.41"),
            [
                (
                    "/networks/n1",
                    r#"{"Containers":{"ep-e1":{"Name":"db","EndpointID":"e1"}}}"#,
                ),
                ("/containers/json", containers),
                ("/images/i1/json", &classic_image(&[])),
            ],
        );
        let dir = tempfile::tempdir().unwrap();
        let workload = look_up(&Workloads::of_empty_host(fake.engine(), dir.path())).await;
        assert_eq!(
            workload,
            Workload::new("db", &ContainerLabels::merged(&[(ALLOW, "api")], &[]))
        );
    }

    #[tokio::test]
    async fn a_host_that_never_had_docker_has_no_labels() {
        let dir = tempfile::tempdir().unwrap();
        let (paths, store) = (Paths::below(dir.path()), Store::at(dir.path()));
        let files = ContainerFiles::new(paths, store.clone(), watch::channel(None).1);
        let engine = Engine::new("/nonexistent");
        let workloads = Workloads::new(engine, watch::channel(false).1, files, &store);
        assert_eq!(look_up(&workloads).await, Workload::default());
    }
}
