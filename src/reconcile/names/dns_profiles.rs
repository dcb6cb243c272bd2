//! Finds out the service and the data of the running containers, in the background.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;
use weave_dns::{Duty, Profile};
use weave_docker::mirror::{Container, Containers};
use weave_labels::workloads::Workloads;
use weave_plugin::name_owners::profile;

/// How long a container's names wait for Docker to describe its image.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before the files of a container are read again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The profiles of the running containers. Mounts and labels never change, so each container is
/// examined once for each of its runs.
pub(super) struct Profiles {
    workloads: Workloads,
    known: BTreeMap<String, Profile>,
    /// The IDs of the containers that have one of the `examinations`.
    pending: BTreeSet<String>,
    examinations: JoinSet<(String, Profile)>,
}

impl Profiles {
    pub(super) fn new(workloads: Workloads) -> Self {
        Self {
            workloads,
            known: BTreeMap::new(),
            pending: BTreeSet::new(),
            examinations: JoinSet::new(),
        }
    }

    /// Starts to examine the new containers that are wanted, and returns the known profiles by ID.
    pub(super) fn update(
        &mut self,
        running: &Containers,
        is_wanted: impl Fn(&Container) -> bool,
    ) -> &BTreeMap<String, Profile> {
        self.known.retain(|id, _| running.get(id).is_some());

        for container in running.running() {
            let delay = match self.known.get(&container.id) {
                None => Duration::ZERO,
                Some(known) if known.duty == Duty::Unknown => RETRY_DELAY,
                Some(_) => continue,
            };
            if is_wanted(container) && self.pending.insert(container.id.clone()) {
                let examination = examine(self.workloads.clone(), Arc::clone(container), delay);
                self.examinations.spawn(examination);
            }
        }
        &self.known
    }

    /// Returns whether a container is being examined for the first time. Its names wait for that.
    pub(super) fn is_new(&self, id: &str) -> bool {
        self.pending.contains(id) && !self.known.contains_key(id)
    }

    /// Waits until a container has been examined.
    pub(super) async fn changed(&mut self) {
        let Some(mut finished) = self.examinations.join_next().await else {
            return std::future::pending().await;
        };
        loop {
            if let Ok((id, profile)) = finished {
                self.pending.remove(&id);
                self.known.insert(id, profile);
            }
            match self.examinations.try_join_next() {
                Some(next) => finished = next,
                None => return,
            }
        }
    }
}

async fn examine(
    workloads: Workloads,
    container: Arc<Container>,
    delay: Duration,
) -> (String, Profile) {
    if !delay.is_zero() {
        sleep(delay).await;
    }

    let labels = workloads.resolve(&container.labels, &container.image);
    let labels = timeout(IMAGE_TIMEOUT, labels).await.ok();
    let labels = labels.and_then(Result::ok);
    let labels = labels.as_ref().unwrap_or(&container.labels);

    let mut stored = None;
    if !container.is_task() {
        let read = workloads.files().read(&container.id).await;
        let log = |error| debug!(%error, container.name, "failed to read the mounts; retrying");
        stored = read.map_err(log).ok();
    }
    let profile = profile(&container.name, labels, stored.as_ref()).await;
    (container.id.clone(), profile)
}
