//! Finds the name and labels of the container behind an endpoint, for network policy and the
//! gateways.
//!
//! Docker passes neither to a network driver, and inspecting a container blocks while it is
//! starting. Inspecting the network and listing containers do not. Even that is avoided on a host
//! on which [no container](super::container_files) has any of our labels.
//!
//! Endpoint options would reach the driver, but older clients reject or mangle them. The lookup
//! cannot wait for the `start` event, which arrives when the container is already running.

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
use weave_docker::engine::{ContainerImage, Engine, EngineError, dockerd};
use weave_docker::mirror::{Container, Containers};
use weave_docker::task_store::{self, TASK_DATABASE, Task, Tasks};
use weave_gateway::{LabelError, Request, has_gateway_label};
use weave_policy::{EGRESS, ExtraHost, Identity, Workload};

use super::container_files::{ContainerFiles, Mentions, StoredContainer};
use super::images::Images;
use super::keys::{check_container, unknown};
use super::service_labels::{self, Assigned, ServiceLabelError, ServicePolicies};
use super::unstarted_tasks::{UnstartedTask, UnstartedTasks};

/// Timeout for identifying a starting container. It leaves half of a plugin call's time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The lookup timeout while the Engine is not known to respond. A starting Engine answers no
/// request until it has restarted its containers, and those restarts wait for this lookup.
const RESTART_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// The number of `Join` calls that a subscriber may lag behind. Docker makes tens per second at most.
const JOIN_BACKLOG: usize = 256;

/// The address in `--add-host` that stands for the host.
const HOST_GATEWAY: &str = "host-gateway";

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

/// A joining container's identity and parsed labels.
#[derive(Debug)]
pub struct Joining {
    /// The container's ID, if Docker's API has been asked and has responded.
    pub id: Option<String>,
    /// The container's names and network policy.
    pub workload: Workload,
    /// The gateway features that the container requests.
    pub request: Result<Request, LabelError>,
    /// The labels from which `request` was made.
    pub labels: ContainerLabels,
}

/// The reason why a container that may have outbound policy or a mistyped label must not start.
#[derive(Debug, Error)]
#[error(
    "cannot read the container's labels: {api}, and it is not in Docker's files: {files}; try again"
)]
pub struct Unidentified {
    api: String,
    files: io::Error,
}

/// Returns whether Weave Net has to know which of a container's labels come from its image.
pub fn depends_on_image(labels: &ContainerLabels) -> bool {
    let is_set = |(key, places): &(&str, &[Place])| {
        places.contains(&Place::ContainerLabel) && labels.has(key)
    };
    KEYS.iter().any(is_set)
        || Workload::depends_on_image(labels)
        || !unknown(Place::ContainerLabel, labels.keys()).is_empty()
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
    /// Unless `needs_identity` is set, a container without our labels may be left unnamed. If
    /// Docker does not respond, the policy is unknown, unless no container on this host has one.
    ///
    /// # Errors
    /// Fails if the container cannot be found at all, and some container has outbound policy or a
    /// mistyped label.
    pub async fn of_endpoint(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
        sandbox: Option<&Path>,
        needs_identity: bool,
    ) -> Result<Joining, Unidentified> {
        if let Some(sandbox) = sandbox {
            // There is no subscriber while the daemon starts.
            let _ = self.joins.send(sandbox.to_owned());
        }

        let is_connected = self.is_connected();
        if is_connected && !needs_identity && self.is_host_unlabelled().await {
            return Ok(Joining {
                id: None,
                workload: Workload::default(),
                request: Ok(Request::default()),
                labels: ContainerLabels::default(),
            });
        }

        let limit = if is_connected {
            LOOKUP_TIMEOUT
        } else {
            RESTART_LOOKUP_TIMEOUT
        };
        let reason = match timeout(limit, self.look_up(network, endpoint)).await {
            Ok(Ok(Some(joining))) => return Ok(joining),
            Ok(Ok(None)) => "Docker does not list it".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("Docker did not respond within {limit:?}"),
        };
        self.without_api(sandbox, &reason).await
    }

    /// Returns Docker's files about the containers.
    pub fn files(&self) -> &ContainerFiles {
        &self.files
    }

    /// Returns the policies of the swarm's services.
    pub fn services(&self) -> &ServicePolicies {
        &self.services
    }

    /// Returns what the container in `sandbox` gets from its service, if it is a task.
    ///
    /// # Errors
    /// Fails if the service has a key of ours that belongs on its containers, or if its labels are
    /// unknown.
    pub async fn of_service_in(&self, sandbox: &Path) -> Result<Assigned, ServiceLabelError> {
        let (this, sandbox) = (self.clone(), sandbox.to_owned());
        blocking(move || {
            let root = this.files.root();
            let tasks = task_store::read(&root.join(TASK_DATABASE));

            // Finding the container costs more than ruling out that it matters.
            let may_matter = match &tasks {
                Ok(tasks) if !tasks.is_empty() => tasks.values().any(|one| this.has_labels(one)),
                _ => matches!(this.files.scan(&root), Ok(Some(all)) if all.task),
            };
            if !may_matter {
                return Ok(Assigned::default());
            }

            let container = StoredContainer::of_sandbox(&root, &sandbox)?;
            this.assigned(&container.name, &container.labels, tasks)
        })
        .await
    }

    /// Returns whether a task's service has a key of ours, or has had one.
    fn has_labels(&self, task: &Task) -> bool {
        self.services.concerns(task)
            || !unknown(Place::ServiceLabel, task.service_labels.keys()).is_empty()
    }

    fn assigned(
        &self,
        name: &str,
        labels: &ContainerLabels,
        tasks: io::Result<Tasks>,
    ) -> Result<Assigned, ServiceLabelError> {
        let Some(id) = labels.any(SWARM_TASK).filter(|_| labels.is_task(name)) else {
            return Ok(Assigned::default());
        };

        let task = tasks.as_ref().ok().and_then(|tasks| tasks.get(id));
        if let Some(task) = task
            && let Err(key) = service_labels::check_keys(&task.service_labels, |k| labels.any(k))
        {
            let service = task.service.clone();
            return Err(ServiceLabelError::Misplaced { service, key });
        }

        let service = labels.any(SWARM_SERVICE_ID).unwrap_or_default();
        if let Some(assigned) = self.services.assigned(service, task) {
            return Ok(assigned);
        }
        let missing = || io::Error::other(format!("{TASK_DATABASE} has no task {id}"));
        Err(tasks.err().unwrap_or_else(missing).into())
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
        if !labels.is_task(name) {
            return Ok(workload);
        }

        let files = self.files.clone();
        let tasks = blocking(move || task_store::read(&files.root().join(TASK_DATABASE))).await;
        Ok(match self.assigned(name, &labels, tasks) {
            Ok(assigned) => workload.with_service(&assigned.policy),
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

    /// Reads a joining container from Docker's files, given its ID or else its `sandbox`. Without
    /// DNS servers of its own, it has those that dockerd is configured with.
    ///
    /// # Errors
    /// Fails if the files are missing or malformed.
    pub async fn stored(&self, id: Option<String>, sandbox: &Path) -> io::Result<StoredContainer> {
        let files = self.files.clone();
        let sandbox = sandbox.to_owned();
        blocking(move || {
            let root = files.root_without_api().unwrap_or_default();
            let root = root.resolve(&files.paths);
            let mut container = match id {
                Some(id) => StoredContainer::read(&root, &id)?,
                None => StoredContainer::of_sandbox(&root, &sandbox)?,
            };
            if container.name_servers.is_empty() {
                container.name_servers = dockerd::name_servers(&files.paths)?;
            }
            Ok(container)
        })
        .await
    }

    /// Returns the names that Docker adds to a container's `/etc/hosts`, if they lead out of it. The
    /// file itself cannot be trusted, because the container can write it.
    ///
    /// # Errors
    /// Fails if an entry needs the configuration of dockerd, and that cannot be read.
    pub async fn extra_hosts(&self, container: &StoredContainer) -> io::Result<Vec<ExtraHost>> {
        let mut hosts = Vec::new();
        for (name, address) in container
            .extra_hosts
            .iter()
            .filter_map(|entry| entry.split_once(':'))
        {
            let addresses = if address == HOST_GATEWAY {
                let paths = self.files.paths.clone();
                blocking(move || dockerd::host_gateway(&paths)).await?
            } else {
                Vec::from_iter(address.parse().ok())
            };

            // Docker copies the name into the file, where spaces separate several names.
            for name in name.split_whitespace() {
                for &address in &addresses {
                    hosts.extend(name.parse().ok().map(|name| (name, address)));
                }
            }
        }

        hosts.retain(|(_, address)| !address.is_loopback() && !address.is_unspecified());
        Ok(hosts)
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

    /// Returns whether it is certain that no container on this host has one of our labels.
    async fn is_host_unlabelled(&self) -> bool {
        // The stored data root may belong to an earlier Engine, and still exist.
        let Some(data_root) = self.files.reported_root() else {
            return false;
        };

        // A data root without any container is the wrong one.
        let files = self.files.clone();
        let scan = move || files.scan(&data_root.resolve(&files.paths));
        matches!(blocking(scan).await, Ok(Some(all)) if !all.has_ours())
    }

    async fn look_up(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
    ) -> Result<Option<Joining>, EngineError> {
        let network = self.engine.network(network.as_str()).await?;
        let mut endpoints = network.containers.values();
        let Some(joining) = endpoints.find(|other| other.endpoint_id == endpoint.as_str()) else {
            return Ok(None);
        };

        // The filter is a regular expression, in which the dots of a name match any character.
        let name = joining.name.as_str();
        let pattern = format!("^/?{name}$");
        let candidates = self.engine.find_containers("name", &pattern).await?;
        let Some(container) = candidates.iter().find(|other| other.name() == name) else {
            return Ok(None);
        };

        let image = container.source_image();
        let labels = self.resolve(&container.labels, &image).await?;
        Ok(Some(Joining {
            id: Some(container.id.clone()),
            workload: Workload::new(name, &labels),
            request: Request::new(name, &labels),
            labels,
        }))
    }

    /// Makes do with Docker's files, because its API has failed for this `reason`.
    ///
    /// The port starts closed only if the files cannot rule out a policy, so that hosts without any
    /// are not affected while dockerd restarts their containers.
    async fn without_api(
        &self,
        sandbox: Option<&Path>,
        reason: &str,
    ) -> Result<Joining, Unidentified> {
        let files = self.files.clone();
        let sandbox = sandbox.map(PathBuf::from);
        let read_files = move || {
            let reported = files.root_without_api();
            let root = reported.clone().unwrap_or_default().resolve(&files.paths);
            let mentions = match files.scan(&root) {
                // There is no Docker on this host, and another program is calling the driver.
                Err(error) if error.kind() == io::ErrorKind::NotFound && reported.is_none() => None,
                // A container with outbound policy starts only if its files can be read, so none
                // has ever started from this data root.
                Err(_) => Some(Mentions {
                    policy: true,
                    gateway: true,
                    egress: false,
                    mistake: false,
                    task: false,
                }),
                Ok(mentions) => mentions,
            };

            let mentions = mentions.unwrap_or_default();
            if !mentions.gateway && !mentions.mistake {
                return (mentions, None);
            }

            let container = sandbox.map(|sandbox| StoredContainer::of_sandbox(&root, &sandbox));
            (mentions, container)
        };
        let (mentions, container) = blocking(read_files).await;

        // A policy can be applied once Docker responds, but neither a default route nor a refusal can.
        let mut request = Ok(Request::default());
        let mut labels = ContainerLabels::default();
        match container {
            Some(Ok(container)) if container.labels.has(OVERSIZED) => {
                return Ok(Joining {
                    id: None,
                    workload: Workload::new(&container.name, &container.labels),
                    request,
                    labels,
                });
            }
            Some(Ok(container))
                if has_gateway_label(&container.labels)
                    || check_container(&container.labels).is_err() =>
            {
                let lookup = self.resolve(&container.labels, &container.image);
                labels = match timeout(RESTART_LOOKUP_TIMEOUT, lookup).await {
                    Ok(Ok(resolved)) => resolved,
                    _ => container.labels.clone(),
                };
                request = Request::new(&container.name, &labels);
            }
            Some(Err(files)) if mentions.egress || mentions.mistake => {
                let api = reason.to_owned();
                return Err(Unidentified { api, files });
            }
            Some(Err(error)) => tracing::warn!(
                %error,
                "failed to find the container in Docker's files; if it needs a gateway, restart it"
            ),
            Some(Ok(_)) | None => {}
        }

        let mut workload = Workload::default();
        if mentions.policy {
            tracing::info!(
                reason,
                "failed to identify the container; it stays closed until Docker reports it"
            );
            workload = Workload::UNKNOWN;
        }
        workload.has_egress = labels.has(EGRESS);
        Ok(Joining {
            id: None,
            workload,
            request,
            labels,
        })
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
    use weave_docker::data_root::DataRoot;
    use weave_docker::mirror::Swarm;
    use weave_docker::testing::{FakeEngine, classic_image};
    use weave_policy::{ALLOW, Labels};

    use super::*;

    async fn join(workloads: &Workloads) -> Result<Joining, Unidentified> {
        workloads
            .of_endpoint(
                &"n1".parse().unwrap(),
                &"e1".parse().unwrap(),
                Some(Path::new("/run/docker/netns/s1")),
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

    #[tokio::test]
    async fn docker_is_asked_only_if_some_container_may_have_a_label() {
        let network = r#"{"Containers":{"ep-e1":{"Name":"db","EndpointID":"e1"}}}"#;
        let containers = r#"[{"Id":"c1","Names":["/db"]}]"#;
        let responses = [("/networks/n1", network), ("/containers/json", containers)];
        let fake = FakeEngine::start(Some("1.41"), responses);
        let dir = tempfile::tempdir().unwrap();
        let mut workloads = Workloads::of_empty_host(fake.engine(), dir.path());
        let is_asked = async |workloads: &Workloads| look_up(workloads).await.identity.is_some();

        write(dir.path(), "containers/c1/config.v2.json", "{}");
        assert!(is_asked(&workloads).await, "the data root is not confirmed");

        let reported = Swarm {
            data_root: DataRoot::default().data_root,
            ..Swarm::default()
        };
        workloads.files.reported = watch::channel(Some(reported)).1;
        assert!(!is_asked(&workloads).await);

        write(dir.path(), "containers/c2/config.v2.json", ALLOW);
        assert!(is_asked(&workloads).await);

        for id in ["c1", "c2"] {
            fs::remove_dir_all(dir.path().join("var/lib/docker/containers").join(id)).unwrap();
        }
        assert!(is_asked(&workloads).await, "the data root is empty");
    }

    #[tokio::test]
    async fn without_the_api_published_ports_are_found_on_disk() {
        let image = [("/images/i1/json", classic_image(&[]))];
        let fake = FakeEngine::start(Some("1.41"), image);
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(fake.engine(), dir.path());

        for (name, port) in [("other", 81), ("web", 80)] {
            let config = serde_json::json!({
                "Name": format!("/{name}"),
                "Image": "i1",
                "Config": {"Labels": {"works.weave.publish": port.to_string()}},
            });
            let path = format!("containers/{name}/config.v2.json");
            write(dir.path(), &path, config.to_string());
            write(
                dir.path(),
                &format!("containers/{name}/hostconfig.json"),
                "{}",
            );
        }
        let database = br#"{"ID":"s0ff","Cid":"other"}{"ID":"s1ff","Cid":"web"}"#;
        write(
            dir.path(),
            "network/files/local-kv.db",
            [&b"\0\xff"[..], database].concat(),
        );

        let joining = join(&workloads).await.unwrap();
        assert_eq!(joining.workload, Workload::default());
        assert_eq!(
            joining.request.unwrap().ports,
            [("80".parse().unwrap(), 80)]
        );
    }

    #[tokio::test]
    async fn without_the_api_outbound_policy_is_never_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(Engine::new("/nonexistent"), dir.path());
        let config =
            r#"{"Name":"/app","Image":"i1","Config":{"Labels":{"works.weave.egress":"*"}}}"#;
        write(dir.path(), "containers/app/config.v2.json", config);
        write(dir.path(), "containers/app/hostconfig.json", "{}");
        assert!(join(&workloads).await.is_err(), "the sandbox has no owner");

        write(
            dir.path(),
            "network/files/local-kv.db",
            r#"{"ID":"s1ff","Cid":"app"}"#,
        );
        let joining = join(&workloads).await.unwrap();
        let restriction = joining.request.unwrap().egress.unwrap();
        assert!(joining.workload.has_egress);
        assert_eq!(restriction.allowlist.to_string(), "none");

        write(dir.path(), "containers/damaged/config.v2.json", b"\xff");
        let joining = join(&workloads).await.unwrap();
        assert!(joining.workload.has_egress && joining.request.unwrap().egress.is_some());

        write(dir.path(), "network/files/local-kv.db", "");
        assert!(join(&workloads).await.is_err(), "both lookups have failed");
    }

    #[tokio::test]
    async fn without_the_api_a_mistyped_label_is_found_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(Engine::new("/nonexistent"), dir.path());
        let config = r#"{"Name":"/db","Image":"i1","Config":{"Labels":{"Weave.Allow":"none"}}}"#;
        write(dir.path(), "containers/db/config.v2.json", config);
        write(dir.path(), "containers/db/hostconfig.json", "{}");
        assert!(join(&workloads).await.is_err(), "the sandbox has no owner");

        let database = r#"{"ID":"s1ff","Cid":"db"}"#;
        write(dir.path(), "network/files/local-kv.db", database);
        let joining = join(&workloads).await.unwrap();
        assert!(check_container(&joining.labels).is_err());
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
    async fn without_docker_a_container_is_closed_if_any_has_a_label() {
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(Engine::new("/nonexistent"), dir.path());
        let create = |id: &str, config: &str| {
            let directory = dir.path().join("var/lib/docker/containers").join(id);
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("config.v2.json"), config).unwrap();
        };
        create("c1", r#"{"Config":{"Labels":{}}}"#);
        assert_eq!(look_up(&workloads).await, Workload::default());
        create(
            "c2",
            r#"{"Config":{"Labels":{"works.weave.allow":"none"}}}"#,
        );
        assert_eq!(look_up(&workloads).await.labels, Labels::Unknown);
        fs::remove_dir_all(dir.path().join("var")).unwrap();
        assert_eq!(look_up(&workloads).await.labels, Labels::Unknown);
    }

    #[tokio::test]
    async fn without_docker_a_container_that_has_no_configuration_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let workloads = Workloads::of_empty_host(Engine::new("/nonexistent"), dir.path());
        write(dir.path(), "containers/c1/hostconfig.json", "{}");
        assert_eq!(look_up(&workloads).await, Workload::default());

        write(dir.path(), "containers/c1/hostname", "c1");
        assert!(join(&workloads).await.is_err());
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
