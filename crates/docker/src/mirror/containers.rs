//! The cache of running containers, as a sans-IO state machine.
//!
//! An event signals that a container has changed, and inspecting the container yields its new
//! state. A full list is needed at startup, and periodically to recover from lost events. A list
//! can be older than the events already processed, so a container on which they disagree is
//! inspected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use weave_common::changes::changed_keys;
use weave_common::labels::ContainerLabels;
use weave_common::stage::Stage;
use weave_common::swarm::{SWARM_TASK, TaskState};
use weave_common::types::EndpointId;

use super::signal;
use crate::engine::{self, ContainerDetail, ContainerImage, EndpointSettings, Event, Timestamp};
use crate::ports::PortMapping;
use crate::task_store::{Task, Tasks};

/// Default for `--health-retries` (moby, `daemon/health.go`, `defaultProbeRetries`).
const DEFAULT_HEALTH_RETRIES: u32 = 3;

/// How long a container that has received its stop signal may take to exit, beyond its
/// configured timeout. Without one, Docker waits 10 seconds, and events do not report the timeout of
/// `docker stop -t`.
pub(super) const STOP_MARGIN: Duration = Duration::from_secs(30);

/// The stop margin for a swarm task, whose grace period only the managers know.
const TASK_STOP_MARGIN: Duration = Duration::from_secs(600);

/// A running container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    /// The full ID.
    pub id: String,
    /// The name, without a leading slash.
    pub name: String,
    /// The container's image.
    pub image: ContainerImage,
    /// The labels, including those inherited from the image.
    pub labels: ContainerLabels,
    /// The container's readiness, derived from its health check and whether it is paused.
    pub state: TaskState,
    /// The container's endpoints on all of its networks.
    pub attachments: Vec<EndpointSettings>,
    /// The value of `--network`.
    pub network_mode: String,
    /// The ports that Docker publishes for the container.
    pub host_ports: BTreeSet<PortMapping>,
    /// Whether one of them is open at all IPv6 addresses, as when `-p` names no address.
    pub has_ipv6_wildcard: bool,
    /// Fields that lists omit; `None` until the container has been inspected.
    pub detail: Option<Detail>,
}

/// The fields that the Engine reports only when a container is inspected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Detail {
    /// The value of `--hostname`; defaults to the short container ID.
    pub hostname: String,
    /// The value of `--domainname`, or empty.
    pub domain: String,
    /// The values of `--dns`.
    pub nameservers: Vec<IpAddr>,
    /// The values of `--add-host`.
    pub extra_hosts: Vec<String>,
    /// The values of `--dns-option`.
    pub dns_options: Vec<String>,
    /// The name of the OCI runtime, such as `runc`.
    pub runtime: String,
    /// The host PID of the container's first process.
    pub pid: u32,
    /// When that process started.
    pub started_at: Timestamp,
    /// The path of the container's network namespace, which is new after every start.
    pub sandbox: PathBuf,
    /// The settings of each endpoint, by its ID.
    pub endpoints: BTreeMap<String, EndpointDetail>,
    /// The keys of the options of all endpoints.
    pub endpoint_options: BTreeSet<String>,
    /// The number of the container's custom stop signal, if any.
    pub stop_signal: Option<i32>,
    /// The value of `--stop-timeout` in seconds.
    pub stop_timeout: Option<u32>,
    /// Whether the container has `--privileged`, `NET_ADMIN` or `SYS_ADMIN`.
    pub is_privileged: bool,
    /// The exposed ports, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// The ports of `-p` and `-P`, before Docker has chosen any address or port.
    pub requested_ports: BTreeSet<PortMapping>,
    /// Whether the container has a health check.
    pub has_health_check: bool,
    /// Whether the container is paused, whatever its health.
    pub is_paused: bool,
}

/// The settings of an endpoint that the Engine reports only when its container is inspected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndpointDetail {
    /// The container's aliases on the network.
    pub aliases: Vec<String>,
    /// The targets of `--link`, by alias.
    pub links: BTreeMap<String, String>,
    /// The value of `--gw-priority`.
    pub gateway_priority: i64,
}

impl Container {
    /// Returns the container's endpoints with their IDs.
    pub fn endpoints(&self) -> impl Iterator<Item = (EndpointId, &EndpointSettings)> {
        self.attachments
            .iter()
            .filter_map(|a| Some((a.endpoint_id.parse().ok()?, a)))
    }

    /// Returns the ID or name of the container whose network namespace this one has joined.
    pub fn namespace_owner(&self) -> Option<&str> {
        self.network_mode.strip_prefix("container:")
    }

    /// Returns whether the container is a swarm task, and not just a copy of one.
    pub fn is_task(&self) -> bool {
        self.labels.is_task(&self.name)
    }

    /// Returns whether an inspection has found `--privileged`, `NET_ADMIN` or `SYS_ADMIN`.
    pub fn is_privileged(&self) -> bool {
        self.detail.as_ref().is_some_and(|d| d.is_privileged)
    }

    /// Returns when the latest run began, which is unknown until the container has been inspected.
    pub fn started_at(&self) -> Timestamp {
        self.detail
            .as_ref()
            .map(|d| d.started_at)
            .unwrap_or_default()
    }

    /// Returns the ID of its first process, which is unknown until the container has been inspected.
    pub(super) fn pid(&self) -> Option<u32> {
        self.detail.as_ref().map(|detail| detail.pid)
    }

    /// Converts an entry of a list.
    pub fn listed(container: engine::Container) -> Self {
        // Lists report health only in the human-readable status (moby,
        // `daemon/container/state.go`).
        let health = ["starting", "unhealthy"]
            .into_iter()
            .find(|health| container.status.ends_with(&format!("{health})")));
        let published = container.ports.iter().filter(|one| one.public_port != 0);
        let host_ports = published
            .map(|one| PortMapping::new(&one.protocol, &one.ip, one.public_port, one.private_port));

        Self {
            name: container.name().to_owned(),
            image: container.source_image(),
            state: state(&container.state, health.unwrap_or_default()),
            attachments: attachments(container.network_settings),
            network_mode: container.host_config.network_mode,
            host_ports: host_ports.collect(),
            has_ipv6_wildcard: container.ports.iter().any(|one| one.ip == "::"),
            labels: container.labels,
            id: container.id,
            detail: None,
        }
    }

    /// Converts the result of an inspection.
    pub fn inspected(container: ContainerDetail) -> Self {
        let mut host_ports = BTreeSet::new();
        let mut has_ipv6_wildcard = false;
        for (exposed, bindings) in &container.network_settings.ports {
            let (port, protocol) = exposed.split_once('/').unwrap_or((exposed, "tcp"));
            for one in bindings.iter().flatten() {
                has_ipv6_wildcard |= one.host_ip == "::";
                if let (Ok(host_port), Ok(port)) = (one.host_port.parse(), port.parse()) {
                    host_ports.insert(PortMapping::new(protocol, &one.host_ip, host_port, port));
                }
            }
        }

        Self {
            name: container.name.trim_start_matches('/').to_owned(),
            image: container.source_image(),
            state: inspected_state(&container),
            detail: Some(Detail::of(&container)),
            attachments: attachments(container.network_settings),
            network_mode: container.host_config.network_mode,
            host_ports,
            has_ipv6_wildcard,
            labels: container.config.labels,
            id: container.id,
        }
    }

    /// Returns whether the container has kept running since `old`, as far as its endpoints show.
    /// A restart replaces all of them.
    fn is_same_run_as(&self, old: &Self) -> bool {
        let is_kept = |endpoint: &EndpointSettings| {
            let mut current = self.attachments.iter();
            current.any(|other| other.endpoint_id == endpoint.endpoint_id)
        };
        old.attachments.is_empty() || old.attachments.iter().any(is_kept)
    }

    /// Returns whether `signal` is `SIGTERM`, `SIGKILL` or the container's custom stop signal.
    fn is_stopped_by(&self, signal: i32) -> bool {
        let custom = self.detail.as_ref().and_then(|d| d.stop_signal);
        signal == Signal::SIGTERM as i32
            || signal == Signal::SIGKILL as i32
            || custom == Some(signal)
    }

    /// Returns whether a list entry agrees with the cached state.
    fn is_as_listed(&self, listed: &Self) -> bool {
        self.name == listed.name
            && self.labels == listed.labels
            && self.state == listed.state
            && self.attachments == listed.attachments
    }
}

impl Detail {
    fn of(container: &ContainerDetail) -> Self {
        let config = &container.config;
        let nameservers = container.host_config.dns.iter();

        let mut endpoints = BTreeMap::new();
        let mut endpoint_options = BTreeSet::new();
        for endpoint in container.network_settings.networks.values() {
            endpoints.insert(endpoint.endpoint_id.clone(), EndpointDetail::of(endpoint));
            endpoint_options.extend(endpoint.driver_opts.keys().cloned());
        }

        Self {
            hostname: config.hostname.clone(),
            domain: config.domainname.clone(),
            nameservers: nameservers.filter_map(|text| text.parse().ok()).collect(),
            extra_hosts: container.host_config.extra_hosts.clone(),
            dns_options: container.host_config.dns_options.clone(),
            runtime: container.host_config.runtime.clone(),
            pid: container.state.pid,
            started_at: container.state.started_at,
            sandbox: PathBuf::from(&container.network_settings.sandbox_key),
            endpoints,
            endpoint_options,
            stop_signal: signal::number(&config.stop_signal),
            stop_timeout: config
                .stop_timeout
                .map(|seconds| seconds.try_into().unwrap_or(u32::MAX)),
            is_privileged: container.host_config.is_privileged(),
            exposed_ports: config.exposed_ports.keys().cloned().collect(),
            requested_ports: requested_ports(container),
            has_health_check: !container.state.health.status.is_empty(),
            is_paused: container.state.status == "paused",
        }
    }
}

fn requested_ports(container: &ContainerDetail) -> BTreeSet<PortMapping> {
    let host_config = &container.host_config;
    let mapping = |exposed: &str, address: &str, host_port: &str| {
        let (port, protocol) = exposed.split_once('/').unwrap_or((exposed, "tcp"));
        let host_port = host_port.parse().unwrap_or(0);
        Some(PortMapping::new(
            protocol,
            address,
            host_port,
            port.parse().ok()?,
        ))
    };

    let mut ports = BTreeSet::new();
    for (exposed, bindings) in &host_config.port_bindings {
        for one in bindings.iter().flatten() {
            ports.extend(mapping(exposed, &one.host_ip, &one.host_port));
        }
    }
    for exposed in container.config.exposed_ports.keys() {
        if host_config.publish_all_ports && !host_config.port_bindings.contains_key(exposed) {
            ports.extend(mapping(exposed, "", ""));
        }
    }
    ports
}

impl EndpointDetail {
    fn of(endpoint: &EndpointSettings) -> Self {
        let mut links = BTreeMap::new();
        for link in &endpoint.links {
            // Older clients write `/TARGET:/CONTAINER/ALIAS` (moby, `opts.ParseLink`).
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            let alias = alias.rsplit_once('/').map_or(alias, |(_, alias)| alias);
            links.insert(alias.to_owned(), target.trim_start_matches('/').to_owned());
        }

        Self {
            aliases: endpoint.aliases.clone(),
            links,
            gateway_priority: endpoint.gw_priority,
        }
    }
}

/// Returns the endpoints without the fields that lists omit, so that the two can be compared.
fn attachments(settings: engine::NetworkSettings) -> Vec<EndpointSettings> {
    let plain = |attachment| EndpointSettings {
        aliases: Vec::new(),
        links: Vec::new(),
        gw_priority: 0,
        driver_opts: BTreeMap::new(),
        ..attachment
    };
    settings.networks.into_values().map(plain).collect()
}

fn state(state: &str, health: &str) -> TaskState {
    match (state, health) {
        ("running", "starting") => TaskState::Starting,
        ("running", "unhealthy") => TaskState::Unhealthy,
        ("running", _) => TaskState::Ready,
        _ => TaskState::Unhealthy,
    }
}

/// Derives the task state from the full health record.
///
/// Pausing a container sets its health to `unhealthy` until the next check completes, without any
/// check having failed (moby, `daemon/container/health.go`, `CloseMonitorChannel`). Swarm ignores
/// that status, so it only counts here if the failing streak accounts for it.
/// See `tests/findings/pause_marks_a_container_unhealthy.sh`.
fn inspected_state(container: &ContainerDetail) -> TaskState {
    let health = &container.state.health;
    let retries = match container.config.healthcheck.retries {
        0 => DEFAULT_HEALTH_RETRIES,
        retries => retries,
    };

    let mut status = health.status.as_str();
    if status == "unhealthy" && health.failing_streak < retries {
        let has_passed = health.log.iter().any(|check| check.exit_code == 0);
        status = if has_passed { "healthy" } else { "starting" };
    }

    match (container.state.status.as_str(), status) {
        ("paused", "" | "healthy") => TaskState::Paused,
        (running, health) => state(running, health),
    }
}

/// Changed containers by ID; `None` for a container that has exited.
pub type ContainerChanges = BTreeMap<String, Option<Arc<Container>>>;

/// The containers that are stopping, by ID.
pub(super) type Stops = BTreeMap<String, Stop>;

/// What the next daemon needs to know about a container that has received its stop signal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stop {
    /// The IDs of its endpoints, which tell this run from a later one.
    endpoints: BTreeSet<String>,
    signalled_at: SystemTime,
}

/// When a container has last received each signal since it started, by signal number.
type Signals = BTreeMap<i32, SystemTime>;

/// The running containers on this host. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Containers {
    /// Whether the first list has been received.
    is_known: bool,
    /// Shared with the copies of the cache until it changes.
    running: Arc<BTreeMap<String, Arc<Container>>>,
    signals: BTreeMap<String, Signals>,
    /// Swarm's tasks on this node; `None` until they have been read, and while that fails.
    tasks: Option<Arc<Tasks>>,
    /// The tasks that have just started, and may not listen yet.
    warming_up: BTreeSet<String>,
    /// The containers whose first process has ended, although Docker has not reported that yet.
    ended: BTreeSet<String>,
    /// Whether the Engine has gone, and so no longer tells swarm about its tasks.
    is_disconnected: bool,
    /// Containers that have started (`true`) or exited (`false`) since the last list. The next list
    /// may not reflect these events yet.
    since_list: BTreeMap<String, bool>,
    /// Whether receivers need to be notified.
    changed: bool,
}

impl Containers {
    /// Returns whether the first container list has been received.
    pub fn is_known(&self) -> bool {
        self.is_known
    }

    /// Returns the running containers.
    pub fn running(&self) -> impl Iterator<Item = &Arc<Container>> {
        self.running.values()
    }

    /// Returns the container with this full ID, if it is running.
    pub fn get(&self, id: &str) -> Option<&Arc<Container>> {
        self.running.get(id)
    }

    /// Returns the containers that differ from those in an older copy of the cache.
    pub fn changes_since(&self, old: &Self) -> ContainerChanges {
        let mut changes = ContainerChanges::new();
        if !Arc::ptr_eq(&self.running, &old.running) {
            for id in changed_keys(&old.running, &self.running) {
                changes.insert(id.clone(), self.running.get(id).cloned());
            }
        }
        changes
    }

    /// Returns whether a container is known to have stopped or restarted since it ran in `sandbox`.
    pub fn has_left_sandbox(&self, id: &str, sandbox: &Path) -> bool {
        let Some(container) = self.running.get(id) else {
            return self.is_known;
        };

        let detail = container.detail.as_ref();
        detail.is_some_and(|detail| detail.sandbox != sandbox)
    }

    /// Returns whether swarm's tasks are known. Outside a swarm, they are.
    pub fn knows_tasks(&self) -> bool {
        self.tasks.is_some()
    }

    /// Returns swarm's tasks on this node, if they are known.
    pub fn tasks(&self) -> Option<&Tasks> {
        self.tasks.as_deref()
    }

    /// Returns the task that a container runs, if any.
    pub fn task(&self, container: &Container) -> Option<&Task> {
        let task = self
            .tasks
            .as_ref()?
            .get(container.labels.any(SWARM_TASK)?)?;
        container.is_task().then_some(task)
    }

    /// Returns whether the container has received `SIGTERM`, `SIGKILL` or its custom stop signal.
    fn has_stop_signal(&self, container: &Container) -> bool {
        self.stop_signal_time(container).is_some()
    }

    /// Returns whether the container has received a stop signal, or swarm has withdrawn it.
    pub(super) fn is_stopping(&self, container: &Container) -> bool {
        self.has_stop_signal(container) || self.task(container).is_some_and(|t| t.is_withdrawn)
    }

    /// Returns the IDs and details of the new tasks that have been inspected.
    pub(super) fn warming_up(&self) -> impl Iterator<Item = (&str, &Detail)> {
        let ids = self.warming_up.iter();
        ids.filter_map(|id| Some((id.as_str(), self.get(id)?.detail.as_ref()?)))
    }

    /// Notes that a new task listens, or is no longer expected to.
    pub(super) fn end_warm_up(&mut self, id: &str) {
        self.changed |= self.warming_up.remove(id);
    }

    /// Replaces swarm's tasks. `None` means that they cannot be read.
    pub(super) fn handle_tasks(&mut self, mut tasks: Option<Tasks>) {
        // Swarm deletes the tasks of a scale-down at the next change to their service, even if they
        // still run (swarmkit, `replicated/services.go`). Their node then goes on to stop them.
        for container in self.running() {
            if let Some(tasks) = &mut tasks
                && let Some(id) = container.labels.any(SWARM_TASK)
                && let Some(known) = self.task(container)
            {
                tasks.entry(id.to_owned()).or_insert_with(|| Task {
                    is_withdrawn: true,
                    ..known.clone()
                });
            }
        }

        if self.tasks.as_deref() != tasks.as_ref() {
            self.tasks = tasks.map(Arc::new);
            self.changed = true;
        }
    }

    /// Notes whether the Engine's events are being received.
    pub(super) fn set_connected(&mut self, is_connected: bool) {
        self.changed |= self.is_disconnected == is_connected;
        self.is_disconnected = !is_connected;
    }

    /// Returns when the container has last received a stop signal.
    fn stop_signal_time(&self, container: &Container) -> Option<SystemTime> {
        let signals = self.signals.get(&container.id)?.iter();
        let stop_signals = signals.filter(|(signal, _)| container.is_stopped_by(**signal));
        stop_signals.map(|(_, at)| *at).max()
    }

    /// Returns the stage of a running container, as far as Docker and swarm determine it.
    pub fn stage(&self, container: &Container) -> Stage {
        let stage = match container.state {
            _ if self.ended.contains(&container.id) => Stage::Ended,
            TaskState::Ready if self.warming_up.contains(&container.id) => Stage::WarmingUp,
            TaskState::Ready => Stage::Ready,
            TaskState::Starting => Stage::Starting,
            TaskState::Paused => Stage::Paused,
            TaskState::Unhealthy => Stage::Unhealthy,
            TaskState::Stopping => Stage::Stopping,
        };

        match (stage, self.is_stopping(container)) {
            (Stage::Ready, true) if !self.has_stop_signal(container) => Stage::Withdrawn,
            (_, true) => Stage::Stopping,
            (Stage::Ready, false) if self.is_disconnected && container.is_task() => Stage::Orphaned,
            (stage, false) => stage,
        }
    }

    /// Returns the containers that are stopping.
    pub(super) fn stops(&self) -> Stops {
        let mut stops = Stops::new();
        for id in self.signals.keys() {
            if let Some(container) = self.get(id)
                && let Some(signalled_at) = self.stop_signal_time(container)
            {
                let attachments = container.attachments.iter();
                let stop = Stop {
                    endpoints: attachments.map(|a| a.endpoint_id.clone()).collect(),
                    signalled_at,
                };
                stops.insert(id.clone(), stop);
            }
        }
        stops
    }

    /// Continues with the stops that the previous daemon has seen, unless those runs have ended.
    pub(super) fn resume_stops(&mut self, stops: &Stops) {
        for (id, stop) in stops {
            let Some(container) = self.running.get(id) else {
                continue;
            };
            let mut attachments = container.attachments.iter();
            if attachments.any(|a| stop.endpoints.contains(&a.endpoint_id)) {
                // A custom stop signal would only count once the container has been inspected.
                self.record_signal(id, Signal::SIGTERM as i32, stop.signalled_at);
            }
        }
    }

    /// Takes the signals from the `kill`, `die` and `start` events that preceded the subscription.
    pub(super) fn handle_past_events(&mut self, events: &[Event]) {
        for event in events {
            if event.action == "kill" {
                self.handle_kill(&event.actor.id, event);
            } else {
                self.signals.remove(&event.actor.id);
            }
        }
    }

    /// Returns the containers that have received a signal, and whose stop signal and timeout are
    /// unknown until they are inspected.
    pub(super) fn signalled_without_detail(&self) -> impl Iterator<Item = &String> {
        let ids = self.signals.keys();
        ids.filter(|id| self.get(id).is_some_and(|known| known.detail.is_none()))
    }

    /// Forgets the signals that containers have survived, because `docker kill` does not follow up on
    /// one. Returns the time until the next ones expire. `default_timeout` is the Engine's
    /// `default-stop-timeout` in seconds.
    pub(super) fn forget_survived_signals(
        &mut self,
        default_timeout: Option<u32>,
        now: SystemTime,
    ) -> Option<Duration> {
        let mut survivors = Vec::new();
        let mut remaining = Vec::new();
        for (id, signals) in &self.signals {
            let Some(timeout) = self.survival_timeout(id, default_timeout) else {
                continue;
            };

            // A periodic reload signal must not keep a survivor out of service.
            let stop = self.get(id).and_then(|known| self.stop_signal_time(known));
            let at = stop.or(signals.values().copied().max()).unwrap_or(now);
            let age = now.duration_since(at).unwrap_or_default();
            if age < timeout {
                remaining.push(timeout - age);
            } else {
                survivors.push(id.clone());
            }
        }

        for id in survivors {
            if let Some(container) = self.get(&id).filter(|c| self.has_stop_signal(c)) {
                tracing::info!(container.name, "a container has survived its stop signal");
            }
            self.signals.remove(&id);
            self.changed = true;
        }
        remaining.into_iter().min()
    }

    /// Returns how long after a signal a container that still runs counts as having survived it, or
    /// `None` until that is known.
    fn survival_timeout(&self, id: &str, default: Option<u32>) -> Option<Duration> {
        let Some(container) = self.running.get(id) else {
            return self.is_known.then_some(STOP_MARGIN);
        };

        let own = container.detail.as_ref()?.stop_timeout;
        let margin = if container.is_task() {
            TASK_STOP_MARGIN
        } else {
            STOP_MARGIN
        };
        Some(Duration::from_secs(own.or(default).unwrap_or(0).into()) + margin)
    }

    /// Handles a container event. Returns whether the container needs to be inspected.
    pub(super) fn handle_event(&mut self, id: &str, event: &Event) -> bool {
        match event.action.as_str() {
            "start" => {
                self.since_list.insert(id.to_owned(), true);
                self.changed |= self.signals.remove(id).is_some();
                // The attributes include the container's labels.
                if event.actor.attributes.contains_key(SWARM_TASK) {
                    self.warming_up.insert(id.to_owned());
                }
                true
            }
            "die" => {
                self.since_list.insert(id.to_owned(), false);
                self.signals.remove(id);
                self.warming_up.remove(id);
                self.set(id, None);
                false
            }
            "kill" => self.handle_kill(id, event),
            // State is retained for an exited container until it is removed, so notify receivers.
            "destroy" => {
                self.changed = true;
                false
            }
            // A container that is still starting is inspected after its `start` event.
            _ => self.running.contains_key(id) || !self.is_known,
        }
    }

    /// Records the signal of a `kill` event. Returns whether the container needs to be inspected.
    fn handle_kill(&mut self, id: &str, event: &Event) -> bool {
        if let Some(text) = event.actor.attributes.get("signal")
            && let Ok(signal) = text.parse::<i32>()
        {
            self.record_signal(id, signal, UNIX_EPOCH + Duration::from_nanos(event.time));
        }
        self.get(id).is_some_and(|known| known.detail.is_none())
    }

    fn record_signal(&mut self, id: &str, signal: i32, at: SystemTime) {
        let signals = self.signals.entry(id.to_owned()).or_default();
        let latest = signals.entry(signal).or_insert(at);
        *latest = at.max(*latest);
        self.changed = true;
    }

    /// Handles the end of a container's first process. Returns whether that is still its process.
    pub(super) fn handle_process_end(&mut self, id: &str, pid: u32) -> bool {
        self.get(id).is_some_and(|known| known.pid() == Some(pid))
            && self.ended.insert(id.to_owned())
    }

    /// Handles the result of an inspection; `None` if the container does not exist.
    pub(super) fn handle_inspected(&mut self, id: &str, container: Option<ContainerDetail>) {
        let running = container.filter(|c| c.state.running && !c.state.restarting);
        if running.is_none() {
            self.warming_up.remove(id);
        }
        self.set(id, running.map(Container::inspected));
    }

    /// Handles a list of the running containers. Returns the IDs of those that need to be
    /// inspected.
    pub(super) fn handle_list(&mut self, list: Vec<engine::Container>) -> Vec<String> {
        let mut list: BTreeMap<_, _> = list
            .into_iter()
            .filter(|container| container.state != "restarting")
            .map(|container| (container.id.clone(), Container::listed(container)))
            .collect();
        let all: BTreeSet<String> = self.running.keys().chain(list.keys()).cloned().collect();

        let mut to_inspect = Vec::new();
        for id in all {
            let known = self.running.get(&id);
            let listed = list.remove(&id);
            let follows_recent_event = self.since_list.get(&id) == Some(&known.is_some());

            match (known, &listed) {
                (Some(known), Some(listed)) if known.is_as_listed(listed) => {}
                (Some(_), Some(_)) => to_inspect.push(id),
                // The list and the event disagree on whether the container runs, and the list may
                // be older.
                _ if follows_recent_event => to_inspect.push(id),
                // No event contradicts the list.
                _ => self.set(&id, listed),
            }
        }

        // A list cannot distinguish a failing health check from the effect of a pause.
        let unverified = self.running().filter(|container| {
            container.state == TaskState::Unhealthy && container.detail.is_none()
        });
        for container in unverified {
            if !to_inspect.contains(&container.id) {
                to_inspect.push(container.id.clone());
            }
        }

        self.since_list.clear();
        if !self.is_known {
            self.is_known = true;
            self.changed = true;
        }
        to_inspect
    }

    /// Returns whether receivers need to be notified, and clears that flag.
    pub(super) fn poll_changed(&mut self) -> bool {
        self.is_known && std::mem::take(&mut self.changed)
    }

    /// Replaces or removes a container, and records the change if there is one.
    fn set(&mut self, id: &str, container: Option<Container>) {
        if self.running.get(id).map(Arc::as_ref) == container.as_ref() {
            return;
        }

        let container = container.map(Arc::new);
        let running = Arc::make_mut(&mut self.running);
        let old = match container.clone() {
            Some(container) => running.insert(id.to_owned(), container),
            None => running.remove(id),
        };

        if old.as_ref().and_then(|old| old.pid()) != container.as_ref().and_then(|new| new.pid()) {
            self.ended.remove(id);
        }

        // The container may have restarted while the event stream was disconnected.
        if let (Some(old), Some(new)) = (&old, &container)
            && !new.is_same_run_as(old)
        {
            self.signals.remove(id);
        }
        self.changed = true;
    }
}

#[cfg(any(test, feature = "test-utils"))]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
impl Containers {
    /// Builds the cache from a response to `GET /containers/json`.
    pub fn of_list(json: &str) -> Self {
        let mut containers = Self::default();
        containers.handle_list(serde_json::from_str(json).unwrap());
        containers
    }

    /// Builds the cache from responses to `GET /containers/ID/json`.
    pub fn of_inspected(all: &[serde_json::Value]) -> Self {
        let mut containers = Self::of_list("[]");
        for json in all {
            let container: ContainerDetail = serde_json::from_value(json.clone()).unwrap();
            containers.handle_inspected(&container.id.clone(), Some(container));
        }
        containers
    }

    /// Simulates a `kill` event.
    pub fn kill(&mut self, id: &str, signal: i32) -> bool {
        let mut event = Event {
            action: "kill".to_owned(),
            ..Event::default()
        };
        let attributes = &mut event.actor.attributes;
        attributes.insert("signal".to_owned(), signal.to_string());
        self.handle_event(id, &event)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    impl Containers {
        /// Returns the changes that `change` makes, if receivers would be notified.
        fn published(&mut self, change: impl FnOnce(&mut Self)) -> Option<ContainerChanges> {
            self.poll_changed();
            let old = self.clone();
            change(self);
            self.poll_changed().then(|| self.changes_since(&old))
        }

        fn ids(&self) -> Vec<&str> {
            self.running.keys().map(String::as_str).collect()
        }

        fn stopping(&self) -> Vec<&str> {
            let stopping = self.running().filter(|c| self.is_stopping(c));
            stopping.map(|container| container.id.as_str()).collect()
        }
    }

    fn event(action: &str) -> Event {
        Event {
            kind: "container".to_owned(),
            action: action.to_owned(),
            ..Event::default()
        }
    }

    fn list(of: &[&str]) -> Vec<engine::Container> {
        let container = |id: &&str| engine::Container {
            id: (*id).to_owned(),
            names: vec![format!("/{id}")],
            state: "running".to_owned(),
            ..engine::Container::default()
        };
        of.iter().map(container).collect()
    }

    fn detail(id: &str, config: &str) -> Option<ContainerDetail> {
        let json = format!(
            r#"{{"Id":"{id}","Name":"/{id}","State":{{"Running":true,"Status":"running"}},"Config":{config}}}"#
        );
        serde_json::from_str(&json).unwrap()
    }

    fn started(of: &[&str]) -> Containers {
        let mut containers = Containers::default();
        assert!(containers.handle_list(list(of)).is_empty());
        assert!(containers.poll_changed());
        assert_eq!(
            containers.changes_since(&Containers::default()).len(),
            of.len()
        );
        containers
    }

    #[test]
    fn a_stale_list_does_not_undo_kill_and_die_events() {
        let mut containers = started(&["a", "b"]);
        containers.kill("a", 15);
        let changes = containers.published(|all| assert!(!all.handle_event("b", &event("die"))));
        assert_eq!(changes.unwrap()["b"], None);
        // Engine 20.10 sends the `die` event before it updates its list.
        assert_eq!(containers.handle_list(list(&["a", "b"])), ["b"]);
        assert_eq!(
            (containers.ids(), containers.stopping()),
            (vec!["a"], vec!["a"])
        );
        containers.handle_inspected("b", None);
        assert!(!containers.poll_changed());
        // The next list recovers from a lost event.
        assert!(containers.handle_list(list(&["a", "b", "c"])).is_empty());
        assert_eq!(containers.ids(), ["a", "b", "c"]);
    }

    #[test]
    fn both_exit_and_removal_notify_receivers() {
        let mut containers = started(&["a"]);
        for action in ["die", "destroy"] {
            assert!(!containers.handle_event("a", &event(action)));
            assert!(containers.poll_changed(), "{action}");
        }
    }

    #[test]
    fn a_restart_clears_the_stopping_state() {
        let mut containers = started(&["a"]);
        for action in ["die", "start"] {
            containers.kill("a", 15);
            let needs_inspection = containers.handle_event("a", &event(action));
            assert_eq!(needs_inspection, action == "start");
        }
        containers.handle_inspected("a", detail("a", "{}"));
        assert_eq!(
            (containers.ids(), containers.stopping()),
            (vec!["a"], vec![])
        );
    }

    /// Returns the container `a` with one endpoint.
    fn on(endpoint: &str) -> Option<ContainerDetail> {
        let networks = format!(r#"{{"Networks":{{"web":{{"EndpointID":"{endpoint}"}}}}}}"#);
        let mut detail = detail("a", "{}")?;
        detail.network_settings = serde_json::from_str(&networks).unwrap();
        Some(detail)
    }

    #[test]
    fn the_next_daemon_resumes_a_stop_of_the_same_run() {
        for (signal, endpoint, is_stopping) in
            [(15, "e1", true), (15, "e2", false), (1, "e1", false)]
        {
            let mut previous = started(&[]);
            previous.handle_inspected("a", on("e1"));
            previous.kill("a", signal);

            let mut next = started(&[]);
            next.handle_inspected("a", on(endpoint));
            next.resume_stops(&previous.stops());
            assert_eq!(next.stopping() == ["a"], is_stopping, "{signal} {endpoint}");
        }
    }

    /// Returns an event of `id` with a signal, some seconds after the epoch.
    fn past(action: &str, id: &str, signal: i32, seconds: u64) -> Event {
        let mut event = event(action);
        event.time = seconds * 1_000_000_000;
        event.actor.id = id.to_owned();
        event.actor.attributes = [("signal".to_owned(), signal.to_string())].into();
        event
    }

    #[test]
    fn a_signal_from_before_the_subscription_counts_unless_its_run_has_ended() {
        let mut containers = Containers::default();
        containers.handle_past_events(&[
            past("kill", "a", 15, 1),
            past("kill", "b", 15, 2),
            past("die", "b", 0, 3),
        ]);
        containers.handle_list(list(&["a", "b"]));
        assert_eq!(containers.stopping(), ["a"]);
        assert!(containers.signalled_without_detail().eq(["a"]));
    }

    #[test]
    fn neither_a_reload_signal_nor_a_new_daemon_delays_a_survivor() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let mut previous = started(&[]);
        previous.handle_inspected("a", on("e1"));
        let events = [past("kill", "a", 15, 100), past("kill", "a", 1, 120)];
        for event in &events {
            previous.handle_event("a", event);
        }

        // Docker may no longer have the first event.
        for past_events in [&events[..], &events[1..]] {
            let mut next = started(&[]);
            next.handle_past_events(past_events);
            next.handle_inspected("a", on("e1"));
            next.resume_stops(&previous.stops());
            let remaining = next.forget_survived_signals(Some(10), at(139));
            assert_eq!(remaining, Some(Duration::from_secs(1)));
            assert_eq!(next.forget_survived_signals(Some(10), at(140)), None);
            assert!(next.stopping().is_empty());
        }
    }

    #[test]
    fn a_missed_restart_clears_the_stopping_state() {
        let mut containers = started(&[]);
        containers.handle_inspected("a", on("e1"));
        containers.kill("a", 15);
        containers.handle_inspected("a", on("e1"));
        assert_eq!(containers.stopping(), ["a"]);
        containers.handle_inspected("a", on("e2"));
        assert!(containers.stopping().is_empty());
    }

    #[test]
    fn a_custom_stop_signal_counts_as_stopping() {
        let mut containers = started(&["a", "b"]);
        // Lists do not include the stop signal.
        assert!(containers.kill("a", 3) && containers.kill("b", 3));
        assert!(containers.stopping().is_empty());
        containers.handle_inspected("a", detail("a", r#"{"StopSignal":"SIGQUIT"}"#));
        containers.handle_inspected("b", detail("b", "{}"));
        assert_eq!(containers.stopping(), ["a"]);
        assert!(!containers.kill("b", 1));
        assert_eq!(containers.stopping(), ["a"]);
    }

    #[test]
    fn nothing_is_published_before_the_first_list() {
        let mut containers = Containers::default();
        containers.handle_event("a", &event("start"));
        containers.handle_inspected("a", detail("a", "{}"));
        assert!(!containers.poll_changed());
        containers.handle_event("b", &event("pause"));
        // The list predates the start of `a`.
        assert_eq!(containers.handle_list(list(&["b"])), ["a"]);
        assert!(containers.poll_changed());
        assert_eq!(containers.ids(), ["a", "b"]);
    }

    #[test]
    fn a_container_is_inspected_when_the_list_disagrees() {
        let mut containers = started(&["a", "b"]);
        containers.handle_inspected("a", detail("a", r#"{"Hostname":"shop"}"#));
        let changes =
            containers.published(|all| assert!(all.handle_list(list(&["a", "b"])).is_empty()));
        assert_eq!(changes, None);
        let mut renamed = list(&["a"]);
        renamed[0].names = vec!["/zoo/a".to_owned(), "/new".to_owned()];
        let changes = containers.published(|all| assert_eq!(all.handle_list(renamed), ["a"]));
        // The inspected details are kept, because the list does not include them.
        assert!(containers.running["a"].detail.is_some());
        assert_eq!(changes.unwrap()["b"], None);
    }

    #[test]
    fn list_and_inspect_yield_the_same_state() {
        for (state, status, health, expected) in [
            ("running", "Up 2 seconds", "", TaskState::Ready),
            (
                "running",
                "Up 2 seconds (healthy)",
                "healthy",
                TaskState::Ready,
            ),
            (
                "running",
                "Up 2 seconds (health: starting)",
                "starting",
                TaskState::Starting,
            ),
            (
                "running",
                "Up 2 seconds (unhealthy)",
                "unhealthy",
                TaskState::Unhealthy,
            ),
            (
                "paused",
                "Up 2 seconds (Paused)",
                "starting",
                TaskState::Unhealthy,
            ),
        ] {
            let networks = r#""NetworkSettings":{"Networks":{"web":{"NetworkID":"n","EndpointID":"e","IPAddress":"10.1.0.2"#;
            let listed = format!(
                r#"{{"Id":"c","Names":["/other/shop","/shop"],"State":"{state}","Status":"{status}",
                "Labels":{{"a":"b"}},{networks}"}}}}}}}}"#
            );
            let inspected = format!(
                r#"{{"Id":"c","Name":"/shop","State":{{"Running":true,"Status":"{state}",
                "Health":{{"Status":"{health}","FailingStreak":3}}}},"Config":{{"Labels":{{"a":"b"}}}},
                {networks}","Aliases":["x"]}}}}}}}}"#
            );
            let listed = Container::listed(serde_json::from_str(&listed).unwrap());
            let inspected = Container::inspected(serde_json::from_str(&inspected).unwrap());
            assert!(inspected.is_as_listed(&listed), "{inspected:?} {listed:?}");
            assert_eq!(listed.state, expected, "{status}");
        }
    }

    #[test]
    fn a_pause_is_not_a_failed_health_check() {
        for (status, streak, exit_codes, retries, expected) in [
            ("running", 0, &[0][..], 0, TaskState::Ready),
            ("running", 2, &[0, 1, 1], 0, TaskState::Ready),
            ("running", 3, &[0, 1, 1, 1], 0, TaskState::Unhealthy),
            ("running", 1, &[0, 1], 1, TaskState::Unhealthy),
            ("running", 0, &[], 0, TaskState::Starting),
            ("running", 0, &[1, 1], 0, TaskState::Starting),
            ("paused", 0, &[0], 0, TaskState::Paused),
            ("paused", 0, &[], 0, TaskState::Unhealthy),
        ] {
            let log: Vec<_> = exit_codes
                .iter()
                .map(|code| json!({"ExitCode": code}))
                .collect();
            let health = json!({"Status": "unhealthy", "FailingStreak": streak, "Log": log});
            let detail = json!({
                "State": {"Status": status, "Health": health},
                "Config": {"Healthcheck": {"Retries": retries}},
            });
            let container = Container::inspected(serde_json::from_value(detail.clone()).unwrap());
            assert_eq!(container.state, expected, "{detail}");
        }
    }

    #[test]
    fn a_container_listed_as_unhealthy_is_inspected() {
        let mut listed = list(&["a", "b"]);
        listed[1].status = "Up 2 seconds (unhealthy)".to_owned();
        assert_eq!(Containers::default().handle_list(listed), ["b"]);
    }

    #[test]
    fn the_engines_stop_timeout_applies_unless_the_container_has_one() {
        let timeout = |own: Option<u32>, default| {
            let config = serde_json::json!({"StopTimeout": own});
            let json = serde_json::json!({"Id": "a", "State": {"Running": true}, "Config": config});
            Containers::of_inspected(&[json])
                .survival_timeout("a", default)
                .unwrap()
                - STOP_MARGIN
        };
        assert_eq!(timeout(None, None), Duration::ZERO);
        assert_eq!(timeout(None, Some(90)), Duration::from_secs(90));
        assert_eq!(timeout(Some(5), Some(90)), Duration::from_secs(5));
    }
}
