//! Follows the containers on this host's networks, and determines the fault of each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, watch};
use tracing::debug;
use weave_attach::AttachedEndpoints;
use weave_common::labels::ContainerLabels;
use weave_common::stage::Stage;
use weave_common::store::{Discard, Document, Saved};
use weave_common::suspects::{Grace, Suspects};
use weave_docker::engine::{EngineError, Timestamp};
use weave_docker::mirror::{Container, Containers, Mirror, Query, Restarted};
use weave_gateway::is_one_off;
use weave_health::{Fault, FaultKind, ServiceNetwork};
use weave_policy::Identity;

use super::listeners::Listeners;
use super::placement::{self, Replica};
use super::stopped::{self, Stopped};
use crate::reconcile::networks::connectivity::is_own;
use crate::stages::Stages;
use crate::subsystems::Subsystems;

/// The reported faults by container ID. The next daemon reports them without a grace period, and
/// even if the container's network is gone.
static DOCUMENT: Document<BTreeMap<String, FaultKind>, Discard> = Document::new("service-faults");

/// The grace period for the faults that ordinary operations cause briefly, such as the pause during
/// `docker commit`.
const GRACE: Grace = Grace::Time(Duration::from_secs(30));

/// For how long after a change the containers are examined in every round. A start that follows the
/// change may fail without an event.
const ACTIVE_TIME: Duration = Duration::from_secs(10);

/// The interval between two listings of the stopped containers during that time.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(4);

/// The same at other times.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// How many sidecars in a row may share the network of the next. Renaming can create a cycle.
const MAX_SIDECAR_DEPTH: usize = 8;

/// The containers that make up this host's services.
pub(super) struct LocalServices<'a> {
    daemon: &'a Subsystems,
    plugin: Option<&'a str>,
    docker: Mirror,
    attached: watch::Receiver<AttachedEndpoints>,
    removals: broadcast::Receiver<String>,
    changed_at: Instant,
    /// When the stopped containers were last listed. `None` makes that due.
    listed_at: Option<Instant>,

    running: Containers,
    stages: Stages,
    restarted: BTreeMap<String, Restarted>,
    stopped: Stopped,
    /// The IDs of the containers that own the `attached` endpoints.
    attached_ids: BTreeSet<String>,
    /// The IDs of the containers on our networks. A stopped one stays, because Docker knows nothing
    /// of `weave attach`, and removes a swarm network with its last endpoint.
    connected: BTreeSet<String>,

    listeners: Listeners,
    suspects: Suspects<(String, FaultKind)>,
    /// Whether a fault is within its grace period.
    has_unreported_fault: bool,
    reported: Saved<BTreeMap<String, FaultKind>>,
    replicas: Option<Vec<Replica>>,
}

impl<'a> LocalServices<'a> {
    pub(super) fn new(daemon: &'a Subsystems, plugin: Option<&'a str>) -> Self {
        let reported = Saved::load(&DOCUMENT, &daemon.store);
        Self {
            daemon,
            plugin,
            docker: daemon.docker.clone(),
            attached: daemon.attachments.endpoints(),
            removals: daemon.docker.removals(),
            changed_at: Instant::now(),
            listed_at: None,
            running: Containers::default(),
            stages: daemon.stages(),
            restarted: BTreeMap::new(),
            stopped: Stopped::default(),
            attached_ids: BTreeSet::new(),
            connected: reported.content().keys().cloned().collect(),
            listeners: Listeners::default(),
            suspects: Suspects::new(GRACE),
            has_unreported_fault: false,
            reported,
            replicas: None,
        }
    }

    /// Returns the containers that run or should, or `None` before the first update.
    pub(super) fn replicas(&self) -> Option<&[Replica]> {
        self.replicas.as_deref()
    }

    /// Examines the containers if their state may have changed. Returns whether it did.
    pub(super) async fn update(&mut self) -> Result<bool, EngineError> {
        if !self.is_known() {
            return Ok(false);
        }

        // A new daemon must not withdraw the report of a crash loop.
        let now = Instant::now();
        if self.replicas.is_none()
            && now < self.changed_at + ACTIVE_TIME
            && self.docker.restarts.borrow().is_incomplete()
        {
            return Ok(false);
        }

        let is_active = self.poll_activity(now);
        let interval = if is_active {
            ACTIVE_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        let is_list_due = self.listed_at.is_none_or(|at| now >= at + interval);
        if !is_active && !is_list_due && !self.has_unreported_fault {
            return Ok(false);
        }

        let is_connected = *self.docker.is_connected.borrow();
        if !is_connected || self.daemon.engine.is_stopped().await {
            self.listed_at = None;
            return self.update_from_mirror().await;
        }

        self.running = self.docker.containers.borrow().clone();
        self.listeners.expire(now);
        let replicas = self.examine(is_list_due).await?;
        self.set_replicas(replicas, now);
        Ok(true)
    }

    /// Like [`update`](Self::update), for when the Engine or the daemon is stopping. It lists no
    /// containers, and does not wait for new ones to settle.
    pub(super) async fn update_from_mirror(&mut self) -> Result<bool, EngineError> {
        // Only a listing could confirm the faults of the previous daemon, which the other hosts keep.
        if !self.is_known() || (self.replicas.is_none() && !self.reported.content().is_empty()) {
            return Ok(false);
        }

        let now = Instant::now();
        self.poll_activity(now);

        // The containers that the Engine stops as it shuts down should still run.
        let current = self.docker.containers.borrow().clone();
        let before_shutdown = self.docker.before_shutdown.borrow().clone();
        self.running = before_shutdown.unwrap_or_else(|| current.clone());
        let connected = self.find_connected();
        self.connected.extend(connected.clone());

        let mut replicas = Vec::new();
        for id in connected {
            let Some(mut replica) = self.replica(&id).await? else {
                continue;
            };
            if replica.fault.is_none() && current.get(&id).is_none() {
                replica.is_ready = false;
                if !replica.container.is_task() {
                    let name = &replica.container.name;
                    replica.fault = Some(Fault::new(FaultKind::DockerStopped, name, ""));
                }
            }
            replicas.push(replica);
        }

        self.set_replicas(replicas, now);
        Ok(true)
    }

    fn is_known(&self) -> bool {
        self.docker.containers.borrow().is_known() && self.docker.networks.borrow().is_some()
    }

    /// Reads the restarts, removals and attachments. Returns whether anything has changed recently.
    fn poll_activity(&mut self, now: Instant) -> bool {
        loop {
            match self.removals.try_recv() {
                Ok(id) => _ = self.stopped.failed.remove(&id),
                // The next listing makes up for the missed ones.
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }

        // An attachment ends with its container, even if only a shutdown has stopped that.
        if self.docker.before_shutdown.borrow().is_none() {
            self.attached_ids.clear();
        }
        for endpoint in self.attached.borrow().values() {
            self.attached_ids.insert(endpoint.owner().to_owned());
        }

        // If Docker has given up, the report must not lapse until the next listing.
        let restarted = self.docker.restarts.borrow().all(Timestamp::now());
        if self.restarted.keys().any(|id| !restarted.contains_key(id)) {
            self.listed_at = None;
        }

        let has_changed = self.docker.containers.borrow_and_update().has_changed()
            | self.docker.networks.borrow_and_update().has_changed()
            | self.attached.borrow_and_update().has_changed()
            | self.stages.refresh();
        if has_changed || restarted != self.restarted {
            self.changed_at = now;
        }
        self.restarted = restarted;
        now < self.changed_at + ACTIVE_TIME
    }

    async fn examine(&mut self, is_list_due: bool) -> Result<Vec<Replica>, EngineError> {
        let settled = self.connected.clone();
        if is_list_due {
            let mut suspects = self.stopped.list(self.daemon).await?;
            self.connected = self.find_connected();
            suspects.retain(|container| self.connected.contains(&container.id));
            self.stopped.inspect(self.daemon, suspects).await?;
            self.listed_at = Some(Instant::now());
        } else {
            // Only a listing shows whether a container that has exited still exists.
            self.connected.extend(self.find_connected());
        }

        let mut replicas = Vec::new();
        for id in self.connected.clone() {
            // Neither a short-lived container nor the successor of one on another host is published.
            if settled.contains(&id) || self.replicas.is_none() {
                replicas.extend(self.replica(&id).await?);
            } else {
                self.changed_at = Instant::now();
            }
        }
        Ok(replicas)
    }

    /// Returns the IDs of the containers, in any state, that use one of our networks.
    fn find_connected(&self) -> BTreeSet<String> {
        let mut networks = BTreeSet::new();
        for network in self.docker.networks.borrow().iter().flatten() {
            if is_own(network, self.plugin) {
                networks.extend([network.id.clone(), network.name.clone()]);
            }
        }

        let mut connected = BTreeSet::new();
        for container in self.all() {
            let owner = self.network_owner(container).unwrap_or(container);
            let mut attachments = owner.attachments.iter();
            let mut is_connected = self.attached_ids.contains(&owner.id)
                || attachments.any(|one| networks.contains(&one.network_id));

            // A container that has never started refers to its network by name.
            if self.running.get(&owner.id).is_none() || owner.namespace_owner().is_some() {
                is_connected |= self.connected.contains(&container.id)
                    || networks.contains(&owner.network_mode);
            }
            if is_connected {
                connected.insert(container.id.clone());
            }
        }
        connected
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Container>> {
        let restarted = self.restarted.values().map(|one| &one.container);
        self.running
            .running()
            .chain(restarted)
            .chain(self.stopped.all.values())
    }

    /// Returns the container whose network `container` uses, or `None` if that has been removed.
    fn network_owner<'c>(&'c self, container: &'c Arc<Container>) -> Option<&'c Arc<Container>> {
        let mut owner = container;
        for _ in 0..MAX_SIDECAR_DEPTH {
            let Some(reference) = owner.namespace_owner() else {
                break;
            };

            // Older Engines keep the reference as the user wrote it.
            owner = self
                .running
                .get(reference)
                .or_else(|| self.all().find(|other| other.name == reference))
                .or_else(|| self.all().find(|other| other.id.starts_with(reference)))?;
        }
        Some(owner)
    }

    /// Describes a container, unless it is a job or has been stopped on purpose.
    async fn replica(&mut self, id: &str) -> Result<Option<Replica>, EngineError> {
        let (running, restarted) = (self.running.get(id).cloned(), self.restarted.get(id));
        let (container, mut fault) = match (&running, self.stopped.failed.get(id), restarted) {
            (Some(container), ..) if self.stage(container).is_stopping() => return Ok(None),
            (Some(container), ..) => (Arc::clone(container), None),
            (None, Some((container, fault)), _) => (Arc::clone(container), Some(fault.clone())),
            (None, None, Some(restarted)) => (Arc::clone(&restarted.container), None),
            (None, None, None) => return Ok(None),
        };
        if let Some(exit) = restarted.and_then(|restarted| restarted.crash) {
            let cause = stopped::describe(exit);
            fault.get_or_insert(Fault::new(FaultKind::Crashing, &container.name, &cause));
        }

        let labels = self
            .daemon
            .workloads
            .resolve(&container.labels, &container.image)
            .await?;
        let identity = Identity::new(&container.name, &labels);
        if is_one_off(&identity, &labels) {
            return Ok(None);
        }

        let mut is_ready = false;
        if running.is_some() && fault.is_none() {
            fault = self.fault_while_running(&container, &labels).await;
            is_ready = self.stage(&container).is_ready() && !self.has_lost_network(&container);
        }
        Ok(Some(Replica {
            networks: self.networks(&container, &identity),
            container,
            identity,
            is_ready,
            fault,
        }))
    }

    /// Returns the stage of a running container. The report does not wait for its examination.
    fn stage(&self, container: &Container) -> Stage {
        match self.stages.of(&self.running, container) {
            Stage::Unexamined => self.running.stage(container),
            stage => stage,
        }
    }

    async fn fault_while_running(
        &mut self,
        container: &Arc<Container>,
        labels: &ContainerLabels,
    ) -> Option<Fault> {
        let fault = |kind, cause: &str| Some(Fault::new(kind, &container.name, cause));

        if container.detail.is_none() {
            self.docker
                .request([Query::Container(container.id.clone())].into());
        }
        if self.has_lost_network(container) {
            return fault(FaultKind::LostNetwork, "");
        }

        match self.stage(container) {
            Stage::Paused => fault(FaultKind::Paused, ""),
            Stage::Unhealthy => fault(FaultKind::Unhealthy, ""),
            Stage::Ready | Stage::WarmingUp => {
                let port = self.listeners.closed_port(container, labels).await?;
                fault(FaultKind::NotListening, &format!("port {port}"))
            }
            _ => None,
        }
    }

    /// Returns whether the owner of a sidecar's network has been restarted or removed. Docker leaves
    /// the sidecar in the old namespace.
    fn has_lost_network(&self, container: &Arc<Container>) -> bool {
        let Some(owner) = self.network_owner(container) else {
            return true;
        };
        container.detail.is_some() && owner.started_at() > container.started_at()
    }

    fn networks(&self, container: &Arc<Container>, identity: &Identity) -> Vec<ServiceNetwork> {
        let owner = self.network_owner(container).unwrap_or(container);

        let mut networks = Vec::new();
        for attachment in &owner.attachments {
            let id = attachment.network_id.parse().ok();
            let Some(spec) = id.and_then(|id| self.daemon.networks.spec(&id)) else {
                continue;
            };

            let listed = self.docker.networks.borrow();
            let network = listed
                .iter()
                .flatten()
                .find(|n| n.id == attachment.network_id);
            networks.push(ServiceNetwork {
                segment: spec.segment().tag(),
                name: network.map(|n| n.name.clone()).unwrap_or_default(),
                aliases: placement::aliases(container, identity, &attachment.endpoint_id),
            });
        }
        networks
    }

    /// Sets the replicas, without the faults that are within their grace period, and stores the others.
    fn set_replicas(&mut self, mut replicas: Vec<Replica>, now: Instant) {
        let mut suspects = Vec::new();
        let mut reported = BTreeMap::new();
        self.has_unreported_fault = false;
        for Replica {
            container, fault, ..
        } in &mut replicas
        {
            let Some(kind) = fault.as_ref().map(|fault| fault.kind) else {
                continue;
            };

            let is_new = self.reported.content().get(&container.id) != Some(&kind);
            if may_pass(kind) {
                let suspect = (container.id.clone(), kind);
                let is_due = self.suspects.is_due(&suspect);
                suspects.push(suspect);
                if is_new && !is_due {
                    *fault = None;
                    self.has_unreported_fault = true;
                    continue;
                }
            }

            if is_new {
                debug!(?fault, "reporting the fault of a container");
            }
            reported.insert(container.id.clone(), kind);
        }

        self.suspects.record_check(suspects, now);
        self.reported.update(reported);
        self.replicas = Some(replicas);
    }
}

/// Returns whether a fault gets the [`GRACE`] period.
fn may_pass(kind: FaultKind) -> bool {
    use FaultKind::{CannotStart, Crashing, Exited, GivenUp};
    !matches!(kind, CannotStart | Crashing | Exited | GivenUp)
}
