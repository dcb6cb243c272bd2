//! Finds the name and labels of the container behind an endpoint, for network policy.
//!
//! Docker passes neither to a network driver, and inspecting a container blocks while it is
//! starting. Inspecting the network and listing containers do not.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::data_root::DataRoot;
use super::engine::{Engine, EngineError};
use super::images::Images;
use crate::common::store::Store;
use crate::common::task::blocking;
use crate::common::types::{EndpointId, NetworkId};
use crate::config::Paths;
use crate::policy::{LabelMap, POLICY_LABELS, Workload};

/// Timeout for identifying a starting container. It leaves half of a plugin call's time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The same while the Engine is not known to respond. It answers no request until it has restarted
/// its containers, which waits for this lookup.
const RESTART_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// A cloneable handle for looking up workloads.
#[derive(Debug, Clone)]
pub(crate) struct Workloads {
    engine: Engine,
    is_connected: watch::Receiver<bool>,
    paths: Paths,
    store: Store,
    images: Arc<Images>,
    /// The directories of the containers that are known to have no policy label.
    unlabelled: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl Workloads {
    /// Creates a handle. `is_connected` reports whether the Engine's API is up, and `store`
    /// contains the [`DataRoot`] and the labels of images.
    pub(crate) fn new(
        engine: Engine,
        is_connected: watch::Receiver<bool>,
        paths: Paths,
        store: Store,
    ) -> Self {
        Self {
            images: Arc::new(Images::load(engine.clone(), store.clone())),
            engine,
            is_connected,
            paths,
            store,
            unlabelled: Arc::default(),
        }
    }

    /// Returns the workload of an endpoint, during Docker's `Join` call.
    ///
    /// Unless `needs_identity` is set, a container without policy labels may be left unnamed. If
    /// Docker does not respond, the labels are unknown, unless no container on this host has any.
    pub(crate) async fn of_endpoint(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
        needs_identity: bool,
    ) -> Workload {
        let limit = if *self.is_connected.borrow() {
            LOOKUP_TIMEOUT
        } else {
            RESTART_LOOKUP_TIMEOUT
        };
        let reason = match timeout(limit, self.look_up(network, endpoint, needs_identity)).await {
            Ok(Ok(Some(workload))) => return workload,
            Ok(Ok(None)) => "Docker does not list it".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("Docker did not respond within {limit:?}"),
        };

        // If no container on this host has a policy label, this one has none either.
        let this = self.clone();
        if let Ok(false) = blocking(move || this.has_labels_on_disk()).await {
            return Workload::default();
        }

        tracing::info!(
            reason,
            "failed to identify the container; it stays closed until Docker reports it"
        );
        Workload::UNKNOWN
    }

    /// Returns the workload of a container, given its name, its labels and the ID of its image.
    ///
    /// # Errors
    /// Fails if the image has to be inspected and Docker does not respond.
    pub(crate) async fn of_container(
        &self,
        name: &str,
        labels: &LabelMap,
        image: &str,
    ) -> Result<Workload, EngineError> {
        Ok(match self.image_labels(labels, image).await? {
            Some(inherited) => Workload::new(name, labels, &inherited),
            None => Workload::without_image(name, labels),
        })
    }

    /// Returns the labels of a container's image, as far as they matter to a container with these
    /// `labels`. Returns `None` if the image was removed before it was first looked up.
    ///
    /// # Errors
    /// Fails if the image has to be inspected and Docker does not respond.
    pub(crate) async fn image_labels(
        &self,
        labels: &LabelMap,
        image: &str,
    ) -> Result<Option<LabelMap>, EngineError> {
        if !Workload::depends_on_image(labels) {
            return Ok(Some(LabelMap::new()));
        }
        self.images.labels(image).await
    }

    /// Stores the labels of images for as long as containers use them. Never returns.
    pub(crate) async fn store_images(self) {
        self.images.maintain().await;
    }

    async fn look_up(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
        needs_identity: bool,
    ) -> Result<Option<Workload>, EngineError> {
        // Inspecting a network takes longer the more endpoints it has, so avoid it if possible.
        if !needs_identity {
            let lookups = POLICY_LABELS.map(|label| self.engine.find_containers("label", label));
            let labelled = try_join_all(lookups).await?;
            if labelled.iter().all(Vec::is_empty) {
                return Ok(Some(Workload::default()));
            }
        }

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

        let workload = self.of_container(name, &container.labels, &container.image_id);
        Ok(Some(workload.await?))
    }

    /// Returns whether any container mentions a policy label in the configuration that Docker wrote
    /// when it created the container (moby, `container/container.go`).
    fn has_labels_on_disk(&self) -> io::Result<bool> {
        let reported = DataRoot::load(&self.store);
        let root = reported.clone().unwrap_or_default().resolve(&self.paths);
        let directories = match fs::read_dir(root.join("containers")) {
            // There is no Docker on this host, and another program is calling the driver.
            Err(error) if error.kind() == io::ErrorKind::NotFound && reported.is_none() => {
                return Ok(false);
            }
            directories => directories?,
        };
        let directories: BTreeSet<_> = directories
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<_>>()?;

        // A container's labels never change, so one without ours is read only once.
        let mut unlabelled = self.unlabelled.lock();
        unlabelled.retain(|directory| directories.contains(directory));

        for directory in &directories - &unlabelled {
            let config = match fs::read_to_string(directory.join("config.v2.json")) {
                // The container is being created or removed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                config => config?,
            };
            if POLICY_LABELS.iter().any(|label| config.contains(label)) {
                return Ok(true);
            }
            unlabelled.insert(directory);
        }
        Ok(false)
    }
}

#[cfg(test)]
impl Workloads {
    /// Returns a handle for a host without containers, whose state is in `dir`.
    pub(crate) fn of_empty_host(engine: Engine, dir: &std::path::Path) -> Self {
        let (paths, store) = (Paths::below(dir), Store::at(dir));
        DataRoot::default().save(&store).unwrap();
        fs::create_dir_all(DataRoot::default().resolve(&paths).join("containers")).unwrap();
        Self::new(engine, watch::channel(true).1, paths, store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::engine::tests::FakeEngine;
    use crate::policy::ALLOW;
    use crate::policy::Labels;

    async fn look_up(workloads: &Workloads) -> Workload {
        workloads
            .of_endpoint(&"n1".parse().unwrap(), &"e1".parse().unwrap(), false)
            .await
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
                ("/images/i1/json", r#"{"Config":{"Labels":null}}"#),
            ],
        );
        let dir = tempfile::tempdir().unwrap();
        let workload = look_up(&Workloads::of_empty_host(fake.engine(), dir.path())).await;
        let labels = [(ALLOW.to_owned(), "api".to_owned())].into();
        assert_eq!(workload, Workload::new("db", &labels, &LabelMap::new()));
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
    async fn a_host_that_never_had_docker_has_no_labels() {
        let dir = tempfile::tempdir().unwrap();
        let (paths, store) = (Paths::below(dir.path()), Store::at(dir.path()));
        let workloads = Workloads::new(
            Engine::new("/nonexistent"),
            watch::channel(false).1,
            paths,
            store,
        );
        assert_eq!(look_up(&workloads).await, Workload::default());
    }
}
