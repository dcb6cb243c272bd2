//! Joins the running containers with their labels and with their endpoints on our networks.
//!
//! One task does this for all features. It never waits for Docker to describe an image, so a
//! container can appear before its labels do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use weave_attach::{AttachedEndpoints, Attachments};
use weave_common::labels::ContainerLabels;
use weave_common::stage::Stage;
use weave_common::swarm::SWARM_SERVICE_ID;
use weave_common::types::EndpointId;
use weave_docker::mirror::{Container, Containers, Mirror};
use weave_labels::service_labels::ServicePolicies;
use weave_labels::workloads::Workloads;
use weave_network::{EndpointPort, EndpointPorts, Networks};
use weave_policy::ServicePolicy;

use crate::stages::Stages;

/// Delay before an image is inspected again. No event announces that Docker is responding again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Interval for looking up the images whose labels are unknown. They may have been loaded again.
const UNKNOWN_IMAGE_INTERVAL: Duration = Duration::from_secs(30);

/// The running containers, or `None` until Docker has listed them.
pub(crate) type Locals = Option<Arc<ById>>;

/// Containers by ID. An entry is replaced whenever anything in it changes.
pub(crate) type ById = BTreeMap<String, Arc<Local>>;

/// A running container.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Local {
    pub container: Arc<Container>,
    pub stage: Stage,
    /// Its labels, as resolved against its image. `None` while Docker does not describe that.
    pub labels: Option<ContainerLabels>,
    /// The policy that it gets from its swarm service. `None` while that is unknown.
    pub service: Option<ServicePolicy>,
    /// Its endpoints on our networks, whether Docker or `weave attach` has created them.
    pub endpoints: BTreeMap<EndpointId, EndpointPort>,
}

/// Iterates over the containers that are new or have changed since `previous`.
pub(crate) fn changed<'a>(
    current: &'a ById,
    previous: &'a ById,
) -> impl Iterator<Item = &'a Local> {
    current.iter().filter_map(|(id, local)| {
        let is_known = previous.get(id).is_some_and(|old| Arc::ptr_eq(old, local));
        (!is_known).then_some(&**local)
    })
}

/// Keeps `output` up to date, until shutdown.
pub(crate) async fn join(
    docker: Mirror,
    networks: Networks,
    attachments: Attachments,
    workloads: Workloads,
    mut stages: Stages,
    output: watch::Sender<Locals>,
) {
    let mut containers = docker.containers;
    let mut attached = attachments.endpoints();
    let ports = networks.ports();
    if containers.wait_for(Containers::is_known).await.is_err() {
        return;
    }

    let mut services = workloads.services().changes();
    let mut labels = Labels::new(workloads);
    loop {
        // Copied one by one, so that no sender waits for another channel.
        let running = containers.borrow_and_update().clone();
        let attached_now = attached.borrow_and_update().clone();
        labels.update(&running, Instant::now());

        let previous = output.borrow().clone();
        stages.refresh();
        let facts = (&running, &stages, &labels);
        let current = derive(&previous, facts, &attached_now, &ports.borrow());
        if current != previous {
            output.send_replace(current);
        }

        let retry_at = labels.retry_at;
        tokio::select! {
            Ok(()) = containers.changed() => {}
            Ok(()) = attached.changed() => {}
            Some(()) = stages.changed() => {}
            Some(()) = services.next() => {}
            Some(()) = labels.finish_lookups() => {}
            () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
            else => return,
        }
    }
}

/// The resolved labels of the running containers.
struct Labels {
    workloads: Workloads,
    by_container: BTreeMap<String, ContainerLabels>,
    /// The IDs of the containers that have one of the `lookups`.
    pending: BTreeSet<String>,
    lookups: JoinSet<(String, Option<ContainerLabels>)>,
    /// When the unknown images are looked up again, if there are any.
    retry_at: Option<Instant>,
}

impl Labels {
    fn new(workloads: Workloads) -> Self {
        Self {
            workloads,
            by_container: BTreeMap::new(),
            pending: BTreeSet::new(),
            lookups: JoinSet::new(),
            retry_at: None,
        }
    }

    /// Resolves the missing labels, in the background if that needs I/O.
    fn update(&mut self, running: &Containers, now: Instant) {
        self.by_container.retain(|id, _| running.get(id).is_some());
        let is_retry = self.retry_at.take_if(|at| *at <= now).is_some();

        for container in running.running() {
            let id = &container.id;
            let known = self.by_container.get(id);
            let is_due = known.is_none_or(|labels| is_retry && !labels.is_image_known());
            if !is_due || self.pending.contains(id) {
                continue;
            }

            let mut lookup = Box::pin(look_up(self.workloads.clone(), Arc::clone(container)));
            if let Some((id, Some(labels))) = (&mut lookup).now_or_never() {
                self.by_container.insert(id, labels);
            } else {
                self.pending.insert(id.clone());
                self.lookups.spawn(lookup);
            }
        }

        if !self
            .by_container
            .values()
            .all(ContainerLabels::is_image_known)
        {
            self.retry_at.get_or_insert(now + UNKNOWN_IMAGE_INTERVAL);
        }
    }

    /// Waits for a lookup, and records all that have finished. Returns `None` if there is none.
    async fn finish_lookups(&mut self) -> Option<()> {
        let mut finished = Some(self.lookups.join_next().await?);
        while let Some(result) = finished {
            if let Ok((id, found)) = result {
                self.pending.remove(&id);
                self.by_container.extend(found.map(|found| (id, found)));
            }
            finished = self.lookups.try_join_next();
        }
        Some(())
    }
}

async fn look_up(
    workloads: Workloads,
    container: Arc<Container>,
) -> (String, Option<ContainerLabels>) {
    let labels = workloads.resolve(&container.labels, &container.image).await;
    if let Err(error) = &labels {
        debug!(%error, container.name, "failed to inspect the image; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    (container.id.clone(), labels.ok())
}

fn service_policy(
    services: &ServicePolicies,
    running: &Containers,
    container: &Container,
) -> Option<ServicePolicy> {
    if !container.is_task() {
        return Some(ServicePolicy::default());
    }

    // A task that has not been read yet may have later labels than the service's register.
    let task = running.task(container);
    if task.is_none() && running.tasks().is_some_and(|tasks| !tasks.is_empty()) {
        return None;
    }

    let service = container.labels.any(SWARM_SERVICE_ID)?;
    Some(services.assigned(service, task)?.policy)
}

fn derive(
    previous: &Locals,
    (running, stages, labels): (&Containers, &Stages, &Labels),
    attached: &AttachedEndpoints,
    ports: &EndpointPorts,
) -> Locals {
    let mut attached_to = BTreeMap::<_, Vec<_>>::new();
    for (endpoint, attachment) in attached {
        let endpoints = attached_to.entry(attachment.owner()).or_default();
        endpoints.push(endpoint.as_str());
    }

    let mut locals = BTreeMap::new();
    for container in running.running() {
        let id = &container.id;
        let mut endpoints = attached_to.remove(id.as_str()).unwrap_or_default();
        endpoints.extend(container.attachments.iter().map(|one| &*one.endpoint_id));
        let found = endpoints
            .into_iter()
            .filter_map(|id| ports.get_key_value(id));
        let endpoints = BTreeMap::from_iter(found);

        let stage = stages.of(running, container);
        let service = service_policy(labels.workloads.services(), running, container);
        let labels = labels.by_container.get(id);
        let is_current = |old: &&Arc<Local>| {
            Arc::ptr_eq(&old.container, container)
                && old.stage == stage
                && old.service == service
                && old.labels.as_ref().map(ContainerLabels::is_image_known)
                    == labels.map(ContainerLabels::is_image_known)
                && old.endpoints.keys().eq(endpoints.keys().copied())
        };
        let old = previous.as_ref().and_then(|previous| previous.get(id));
        let local = old.filter(is_current).cloned().unwrap_or_else(|| {
            let endpoints = endpoints.iter();
            Arc::new(Local {
                container: Arc::clone(container),
                stage,
                labels: labels.cloned(),
                service,
                endpoints: endpoints
                    .map(|(id, port)| ((*id).clone(), (*port).clone()))
                    .collect(),
            })
        });
        locals.insert(id.clone(), local);
    }
    Some(Arc::new(locals))
}

#[cfg(test)]
mod tests {
    use weave_docker::testing::FakeEngine;

    use super::*;

    #[tokio::test]
    async fn an_unknown_image_is_looked_up_on_a_timer_and_not_for_every_change() {
        let fake = FakeEngine::start(Some("1.51"), [("/info", "{}")]);
        let dir = tempfile::tempdir().unwrap();
        let engine = fake.engine().with_timeout(Duration::MAX);
        let mut labels = Labels::new(Workloads::of_empty_host(engine, dir.path()));
        let list = r#"[{"Id":"c1","ImageID":"i1","Labels":{"works.weave.allow":"web"}}]"#;
        let running = Containers::of_list(list);

        let start = Instant::now();
        let retry = start + UNKNOWN_IMAGE_INTERVAL;
        for (now, expected) in [(start, 1), (start, 1), (start, 1), (retry, 2), (retry, 2)] {
            labels.update(&running, now);
            labels.finish_lookups().await;
            let requests = fake.requests();
            let lookups = requests.iter().filter(|path| path.contains("/images/"));
            assert_eq!(lookups.count(), expected);
        }
    }
}
