//! Keeps the [`Snapshot`] up to date. All I/O of the diagnostics starts here.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::debug;
use weave_common::labels::ContainerLabels;
use weave_common::task::blocking;
use weave_docker::engine::dockerd;
use weave_gateway::has_gateway_label;

use super::probes::addresses;
use super::probes::docker_files::FileProbe;
use super::probes::interfaces::InterfaceProbe;
use super::probes::listeners::ListenerProbe;
use super::probes::paths::PathProbe;
use super::probes::sandboxes::SandboxProbe;
use super::snapshot::{Labelled, Snapshot};
use crate::reconcile::plugin_name::PluginName;
use crate::subsystems::Subsystems;

/// How long an Engine or a kernel that does not respond may hold up a round.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between queries for the Engine's version, which make it execute its components.
const VERSION_INTERVAL: Duration = Duration::from_secs(600);

/// Minimum interval between the probes whose cost grows with the mesh: every second round.
const MESH_INTERVAL: Duration = Duration::from_secs(3);

/// Interval between listings of the host's routes, and between failed queries for the version.
const SLOW_INTERVAL: Duration = Duration::from_secs(30);

/// The snapshot, and the state of the probes that fill it.
#[derive(Debug)]
pub(super) struct Observer {
    daemon: Arc<Subsystems>,
    snapshot: Snapshot,
    interfaces: InterfaceProbe,
    sandboxes: SandboxProbe,
    listeners: ListenerProbe,
    paths: PathProbe,
    files: FileProbe,
    mesh_due: Instant,
    version_due: Instant,
    routes_due: Instant,
}

impl Observer {
    pub(super) fn new(daemon: Arc<Subsystems>) -> Self {
        let snapshot = Snapshot {
            peer: Some(daemon.mesh.id()),
            range: daemon.settings.ipalloc_range,
            has_dns: daemon.interceptor.is_some(),
            ..Snapshot::default()
        };

        Self {
            daemon,
            snapshot,
            interfaces: InterfaceProbe::new(),
            sandboxes: SandboxProbe::new(),
            listeners: ListenerProbe::default(),
            paths: PathProbe::new(),
            files: FileProbe::default(),
            mesh_due: Instant::now(),
            version_due: Instant::now(),
            routes_due: Instant::now(),
        }
    }

    /// Returns the current state. A fact whose probe fails keeps its previous value.
    pub(super) async fn observe(&mut self) -> &Snapshot {
        self.read_settings();
        self.read_mirror();
        self.probe_host().await;
        self.probe_mesh().await;
        if *self.daemon.docker.is_connected.borrow() {
            self.probe_engine().await;
            self.snapshot.unreadable_files = self.files.probe(&self.daemon, &self.snapshot).await;
        } else {
            // The next dockerd may have another version and configuration.
            self.version_due = Instant::now();
        }
        self.probe_containers().await;
        &self.snapshot
    }

    fn read_settings(&mut self) {
        // Hosts that list their peers do not depend on the addresses that the swarm advertises.
        let settings = &self.daemon.loaded.borrow().settings;
        self.snapshot.listens_at = settings.host.filter(|_| settings.peers.is_empty());
    }

    fn read_mirror(&mut self) {
        let (docker, snapshot) = (&self.daemon.docker, &mut self.snapshot);

        snapshot.containers = docker.containers.borrow().clone();
        snapshot.networks = docker.networks.borrow().clone().unwrap_or_default();
        snapshot.swarm = docker.swarm.borrow().clone().unwrap_or_default().info;
        snapshot.services = docker.service_list.borrow().clone().unwrap_or_default();
    }

    async fn probe_host(&mut self) {
        let (daemon, snapshot) = (&*self.daemon, &mut self.snapshot);

        if daemon.datapath.is_available() && Instant::now() >= self.routes_due {
            self.routes_due = Instant::now() + SLOW_INTERVAL;
            let routes = daemon.datapath.routes_within(snapshot.range);
            if let Some(routes) = probe("the host's routes", routes).await {
                snapshot.routes = routes;
                snapshot.exposed = daemon.attachments.host_interfaces();
            }

            snapshot.diverted_subnets.clear();
            if !snapshot.exposed.is_empty() {
                let diverted = probe("the exposed subnets", daemon.datapath.diverted_subnets());
                snapshot.diverted_subnets = diverted.await.unwrap_or_default();
            }
        }
    }

    async fn probe_mesh(&mut self) {
        let (daemon, snapshot) = (&*self.daemon, &mut self.snapshot);
        if Instant::now() < self.mesh_due {
            return;
        }
        self.mesh_due = Instant::now() + MESH_INTERVAL;

        let networks = snapshot.networks.iter();
        snapshot.addresses = networks
            .filter_map(|n| addresses::usage(daemon, n))
            .collect();
        if let Some(paths) = probe("the paths to other hosts", self.paths.probe(daemon)).await {
            snapshot.faulty_paths = paths;
        }
    }

    async fn probe_engine(&mut self) {
        let (daemon, snapshot) = (&*self.daemon, &mut self.snapshot);

        if snapshot.plugin.is_none() {
            let name = async { Ok::<_, Infallible>(PluginName::of(daemon).get().await) };
            snapshot.plugin = probe("the plugin's name", name).await.flatten();
        }

        let is_due = Instant::now() >= self.version_due;
        if is_due || !matches!(snapshot.defaults, Some(Ok(_))) {
            let paths = daemon.paths.clone();
            let read = move || Ok::<_, Infallible>(dockerd::defaults(&paths));
            if let Some(defaults) = probe("Docker's configuration", blocking(read)).await {
                snapshot.defaults = Some(defaults.map_err(|error| error.to_string()));
            }
        }

        if is_due {
            self.version_due = Instant::now() + SLOW_INTERVAL;
            if let Some(version) = probe("the Engine's version", daemon.engine.version()).await {
                snapshot.engine = Some(version);
                self.version_due = Instant::now() + VERSION_INTERVAL;
            }
        }
    }

    async fn probe_containers(&mut self) {
        let (daemon, snapshot) = (&*self.daemon, &mut self.snapshot);
        let containers = &snapshot.containers;
        let networks = snapshot.own_networks().map(|n| n.id.as_str()).collect();

        let interfaces = self.interfaces.probe(daemon, containers, &networks);
        let sandboxes = self.sandboxes.probe(daemon, containers);
        let (interfaces, sandboxes) = tokio::join!(
            probe("the interfaces of containers", interfaces),
            probe("the sandboxes of containers", sandboxes),
        );

        if let Some(names) = interfaces {
            snapshot.without_interface = names;
        }
        snapshot.without_sandbox = sandboxes.flatten();

        let with_ports = snapshot.with_ports_on_gwbridge().cloned().collect();
        snapshot.listening_elsewhere = self.listeners.probe(with_ports).await;

        // A stale list would describe containers that are gone.
        snapshot.labels = resolved_labels(daemon);
        snapshot.labelled = labelled(daemon);
        snapshot.ports.clear();
        if !snapshot.labelled.is_empty() {
            snapshot.ports = daemon.gateways.status();
        }
    }
}

/// Awaits a probe of `subject`. Returns `None` if it fails or times out.
async fn probe<T, E: Display>(
    subject: &str,
    result: impl Future<Output = Result<T, E>>,
) -> Option<T> {
    match timeout(PROBE_TIMEOUT, result).await {
        Ok(Ok(value)) => return Some(value),
        Ok(Err(error)) => debug!(%error, "failed to check {subject}"),
        Err(_) => debug!("timed out checking {subject}"),
    }
    None
}

fn resolved_labels(daemon: &Subsystems) -> BTreeMap<String, ContainerLabels> {
    let locals = daemon.locals.borrow().clone().unwrap_or_default();
    let all = locals.values();
    all.filter_map(|local| Some((local.container.name.clone(), local.labels.clone()?)))
        .collect()
}

fn labelled(daemon: &Subsystems) -> Vec<Labelled> {
    let locals = daemon.locals.borrow().clone().unwrap_or_default();
    let restricted = daemon.gateways.restricted().into_iter();
    let mut allowlists: BTreeMap<_, _> = restricted
        .map(|one| (one.id, one.restriction.allowlist.clone()))
        .collect();
    let mut labelled = Vec::new();
    for local in locals.values().filter(|one| !one.stage.is_stopping()) {
        let container = &local.container;
        let Some(labels) = local.labels.as_ref().filter(|all| has_gateway_label(all)) else {
            continue;
        };

        let mut routed = BTreeMap::new();
        let mut has_external_network = false;
        let mut has_own_network = false;
        for (endpoint, attachment) in container.endpoints() {
            if let Some(is_default) = daemon.gateways.has_default_route(&endpoint) {
                routed.insert(endpoint, is_default);
            }
            let network = attachment.network_id.parse().ok();
            let is_internal = network.and_then(|network| daemon.networks.is_internal(&network));
            has_own_network |= is_internal.is_some();
            has_external_network |= is_internal == Some(false);
        }

        let mut guards = BTreeMap::new();
        for (endpoint, port) in &local.endpoints {
            if let Some(guard) = daemon.policy.guard(endpoint) {
                guards.insert(port.segment.clone(), guard);
            }
        }

        let allowlist = routed.keys().find_map(|id| allowlists.remove(id));
        labelled.push(Labelled {
            container: Arc::clone(container),
            labels: labels.clone(),
            allowlist,
            guards,
            routed,
            has_external_network,
            has_own_network,
        });
    }
    labelled
}
