//! The I/O layer around the policy state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use ipnet::IpNet;
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until, timeout};
use tracing::{debug, info, warn};
use weave_common::store::{Discard, Document, Store};
use weave_common::task::{blocking, run_blocking};
use weave_common::tick;
use weave_common::types::{EndpointId, NetworkId, PeerId, SegmentId};
use weave_common::warnings::Warning;
use weave_datapath::port_name;
use weave_firewall::gwbridge_guard::GwbridgeGuard;
use weave_linux::netns::NetNs;
use weave_linux::nftables::NftError;
use weave_mesh::{Kind, MeshEvent, MeshEvents, Records};
use weave_network::{AccessOptions, EndpointPorts, Networks};

use super::confinement::{Confinement, ConfinementError};
use super::counters::CounterSet;
use super::egress::Usage;
use super::flows::FlowLog;
use super::party::{Decision, Guard, Mode};
use super::record::{Body, MAX_FINDINGS_LEN, Message, decode};
use super::requests::Requests;
use super::rule::{Rules, Traffic};
use super::state::{NetworkView, PolicyState, StoredWorkloads};
use super::status::{Flow, Gap, PolicyStatus};
use super::survey::{BlindSpot, Cause, Findings, Observation, Survey};
use super::table::{CounterReader, Table};
use super::transition::{REVIEW_DELAYS, Sockets};
use super::workload::{Identity, Labels, Workload};

/// The local workloads. Without them, ports stay closed until Docker reports their labels.
const DOCUMENT: Document<StoredWorkloads, Discard> = Document::new("workload-labels");

/// How long a starting container waits for other hosts to update their rules. After that, its first
/// packets may be dropped, and TCP retransmits them.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a host checks whether a record that it must confirm has arrived.
const CONFIRM_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long other hosts may take to respond to the request of a command.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a starting container waits for the records that the previous daemon cached.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long all ports count their flows after a call to [`Enforcer::monitor`].
const MONITOR_LEASE: Duration = Duration::from_secs(10);

/// Interval for reading the counters and retrying a failed installation.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
/// The maintenance interval while a port's deletion is pending.
const DELETION_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for checking whether another program has changed the table.
const VERIFY_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of mesh events per transaction. Each can replace all endpoints of a host.
const MESH_BATCH_SIZE: usize = 32;

/// The reason why a container must not start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum AdmitError {
    /// A policy label is malformed.
    #[error("{0}")]
    Label(String),
    /// The container is protected, but its rules could not be installed.
    #[error(
        "cannot enforce network policy on this host: {0}; the kernel needs nftables for bridges \
         (CONFIG_NF_TABLES_BRIDGE)"
    )]
    Kernel(String),
    /// The container has outbound policy, but could get around it.
    #[error(transparent)]
    Confinement(#[from] ConfinementError),
    /// The daemon has not loaded the endpoints of other hosts yet.
    #[error("network policy is still being restored after a restart of the daemon; try again")]
    Restoring,
    /// The endpoint was removed in the meantime.
    #[error("endpoint {0} has left its network")]
    Left(EndpointId),
}

/// The reason why flows cannot be counted.
#[derive(Debug, Error)]
#[error("cannot count flows: {0}; the kernel needs CONFIG_NF_TABLES_BRIDGE")]
pub struct MonitorError(String);

/// The subsystems that policy depends on.
pub struct Dependencies<P, S> {
    /// This peer's ID.
    pub me: PeerId,
    /// The source of the local ports.
    pub networks: Networks,
    /// The namespace of the bridges, or `None` if there is no datapath.
    pub namespace: Option<NetNs>,
    /// The host's `/run`, which has the namespaces of containers.
    pub run_dir: PathBuf,
    /// A store that is cleared on reboot.
    pub store: Store,
    /// The records and messages of the kinds `POLICY` and `PARTY`.
    pub mesh_events: MeshEvents,
    /// Replaces this host's records of one kind.
    pub publish: P,
    /// Sends a message of the kind `POLICY`.
    pub send: S,
    /// Returns the destinations that the containers with outbound policy have used. It may block.
    pub usage: Box<dyn Fn() -> BTreeSet<Usage> + Send + Sync>,
    /// Returns the ID and the name of each running container's image, by the container's name.
    pub images: Box<dyn Fn() -> BTreeMap<String, [String; 2]> + Send + Sync>,
}

/// A cloneable handle to network policy on this host.
#[derive(Clone)]
pub struct Enforcer(Arc<Inner>);

/// The locking order is `flows`, `table`, `state`.
struct Inner {
    me: PeerId,
    state: Mutex<PolicyState>,
    /// Held during a transaction, so that updates reach the kernel in order.
    table: Mutex<Option<Table>>,
    gwbridge: GwbridgeGuard,
    /// `None` if there is no datapath.
    confinement: Option<Arc<Confinement>>,
    flows: Mutex<FlowLog>,
    /// `None` until Docker has reported its containers and networks.
    gaps: Mutex<Option<Vec<Gap>>>,
    /// Whether the table may be changed. The table of a previous daemon is left alone until the
    /// mesh has replayed the records that it was compiled from.
    is_ready: watch::Sender<bool>,
    /// Wakes the background task, whose deadline may have changed.
    wake: Notify,
    requests: Requests,
    networks: Networks,
    ports: watch::Receiver<EndpointPorts>,
    namespace: Option<NetNs>,
    run_dir: PathBuf,
    store: Store,
    publish: Box<dyn Fn(Kind, Records) + Send + Sync>,
    usage: Box<dyn Fn() -> BTreeSet<Usage> + Send + Sync>,
    images: Box<dyn Fn() -> BTreeMap<String, [String; 2]> + Send + Sync>,
}

impl Enforcer {
    /// Adopts the existing ports and starts the background task.
    pub fn start<P, S>(dependencies: Dependencies<P, S>) -> Self
    where
        P: Fn(Kind, Records) + Send + Sync + 'static,
        S: Fn(PeerId, Bytes) + Send + Sync + 'static,
    {
        let Dependencies {
            me,
            networks,
            namespace,
            run_dir,
            store,
            mesh_events,
            publish,
            send,
            usage,
            images,
        } = dependencies;

        let mut table = namespace.clone().map(Table::new);
        let has_table = run_blocking(|| table.as_mut().is_some_and(Table::exists));
        let stored = DOCUMENT.load(&store);
        let ports = networks.ports();
        let state = PolicyState::new(me, &ports.borrow(), stored, has_table);

        // The flows that the previous daemon had seen are gone, except for the recent ones.
        let mut flows = FlowLog::default();
        if has_table {
            flows.inherit_counters();
        }
        flows.handle_loss(&state.servers(), Cause::Restarted, Instant::now());

        let confine = |namespace| run_blocking(|| Confinement::open(networks.clone(), namespace));
        let confinement = namespace.clone().map(confine).map(Arc::new);

        let enforcer = Self(Arc::new(Inner {
            me,
            state: Mutex::new(state),
            table: Mutex::new(table),
            flows: Mutex::new(flows),
            gwbridge: GwbridgeGuard::default(),
            confinement,
            gaps: Mutex::default(),
            is_ready: watch::Sender::new(!has_table),
            wake: Notify::new(),
            requests: Requests::new(Box::new(send)),
            networks,
            ports,
            namespace,
            run_dir,
            store,
            publish: Box::new(publish),
            usage,
            images,
        }));
        run_blocking(|| enforcer.0.guard_gwbridge());

        let running = enforcer.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = running.clone().run(mesh_events) => {}
                () = running.restore_table() => {}
            }
        });
        enforcer
    }

    /// Returns the guard of the protected containers' interfaces on `docker_gwbridge`.
    pub fn gwbridge(&self) -> GwbridgeGuard {
        self.0.gwbridge.clone()
    }

    /// Returns whether a new container on `network` must be identified before it starts, even if it
    /// has no policy labels.
    pub fn needs_identity(&self, network: &NetworkId) -> bool {
        let Some((segment, options)) = self.0.networks.access(network) else {
            return true;
        };
        options != AccessOptions::default() || self.0.state.lock().needs_identity(&segment)
    }

    /// Returns the option [`ALLOW`](super::ALLOW) that protects another host's containers on a
    /// segment, if any.
    pub fn option_elsewhere(&self, segment: &SegmentId) -> Option<Rules> {
        self.0.state.lock().option_elsewhere(segment)
    }

    /// Installs the rules of an endpoint that has joined its network. The container must not get
    /// its interface before this succeeds.
    ///
    /// Waits briefly for the hosts whose rules depend on the endpoint.
    ///
    /// # Errors
    /// Fails if the container's policy cannot be enforced. The caller must then remove the port.
    pub async fn admit(&self, endpoint: &EndpointId, workload: Workload) -> Result<(), AdmitError> {
        if let Labels::Invalid(error) = workload.labels {
            return Err(AdmitError::Label(error));
        }

        let mut is_ready = self.0.is_ready.subscribe();
        let replay = is_ready.wait_for(|is_ready| *is_ready);
        if timeout(REPLAY_TIMEOUT, replay).await.is_err() {
            return Err(AdmitError::Restoring);
        }

        if let Some(confinement) = self.0.confinement.clone() {
            let (endpoint, workload) = (endpoint.clone(), workload.clone());
            blocking(move || confinement.admit(&endpoint, &workload)).await?;
        }

        let (segment, had_policy) = self.0.change(|state, now| {
            let ports = self.0.ports.borrow();
            state.handle_ports(&ports, now);
            let port = ports
                .get(endpoint)
                .ok_or_else(|| AdmitError::Left(endpoint.clone()))?;
            state.handle_admit(endpoint, port, workload);
            Ok::<_, AdmitError>((port.segment.clone(), state.has_policy(&port.segment)))
        })?;
        self.0.wake.notify_one();
        if !self.0.state.lock().has_ports() {
            return Ok(());
        }

        let hosts = self.0.dependent_hosts(endpoint, &segment, had_policy);
        let confirm = Body::Confirm(endpoint.short().to_owned());
        let (confirmed, ()) = tokio::join!(
            self.0.requests.send(&hosts, confirm, CONFIRM_TIMEOUT),
            self.install()
        );
        if confirmed.len() < hosts.len() {
            debug!(
                missing = hosts.len() - confirmed.len(),
                "not all hosts confirmed the endpoint in time"
            );
        }

        let state = self.0.state.lock();
        match state.failure() {
            Some(failure) if state.is_protected(endpoint) => {
                Err(AdmitError::Kernel(failure.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Updates the workloads of admitted endpoints, once Docker has reported their containers.
    pub fn identify(&self, workloads: &BTreeMap<EndpointId, Workload>) {
        if let Some(confinement) = &self.0.confinement {
            run_blocking(|| confinement.identify(workloads));
        }

        let mut changed = Vec::new();
        self.0.change(|state, _| {
            for (endpoint, workload) in workloads {
                let before = state.guard(endpoint);
                state.handle_identified(endpoint, workload);

                // A closed port has had no connections.
                let after = state.guard(endpoint);
                let was_closed = before.as_ref().is_some_and(|one| one.mode == Mode::Closed);
                if after.is_some() && after != before && !was_closed {
                    changed.push((endpoint.clone(), before.is_none()));
                }
            }
        });
        self.0.wake.notify_one();

        for (endpoint, was_open) in changed {
            tokio::spawn(self.clone().review(endpoint, was_open));
        }
    }

    /// Adapts the connections of an endpoint whose rules have [changed](super::transition).
    async fn review(self, endpoint: EndpointId, was_open: bool) {
        for delay in REVIEW_DELAYS {
            sleep(delay).await;
            self.install().await;

            let (inner, id) = (Arc::clone(&self.0), endpoint.clone());
            match blocking(move || inner.review(&id, was_open)).await {
                Ok(()) => {}
                // The container has ended.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return,
                Err(error) => {
                    warn!(
                        %error,
                        endpoint = endpoint.short(),
                        "failed to adapt a container's open connections to its new policy; the \
                         denied ones carry no more data, but are not reset"
                    );
                    return;
                }
            }
        }
    }

    /// Records where the configuration of the local containers lets traffic bypass their policy.
    pub fn set_gaps(&self, gaps: Vec<Gap>) {
        *self.0.gaps.lock() = Some(gaps);
    }

    /// Records the addresses that the container of each local endpoint has been given on any
    /// network. Packets from these addresses are dropped like any spoofed packets, but raise no
    /// warning.
    pub fn set_assigned_addresses(&self, addresses: BTreeMap<EndpointId, Vec<IpNet>>) {
        self.0
            .change(|state, _| state.handle_assigned_addresses(addresses));
    }

    /// Makes all local ports count their flows for the next ten seconds. Returns whether any port
    /// was not counting yet.
    ///
    /// # Errors
    /// Fails if the kernel rejects the rules.
    pub async fn monitor(&self) -> Result<bool, MonitorError> {
        let is_new = self.0.change(|state, now| {
            state.handle_monitor(now + MONITOR_LEASE);
            state.has_uncounted_ports()
        });
        self.0.wake.notify_one();
        self.install().await;

        match self.0.state.lock().failure() {
            Some(failure) => Err(MonitorError(failure.clone())),
            None => Ok(is_new),
        }
    }

    /// Returns the flows that this host has seen in the last 24 hours, with their current verdicts.
    pub async fn flows(&self) -> Vec<Flow> {
        let inner = Arc::clone(&self.0);
        blocking(move || inner.current_flows().flows(Instant::now())).await
    }

    /// Returns the protected containers, the violations and the warnings.
    ///
    /// Unless `read_counters` is true, the violations are those of the last periodic reading.
    pub async fn status(&self, networks: Vec<NetworkView>, read_counters: bool) -> PolicyStatus {
        let inner = Arc::clone(&self.0);
        blocking(move || {
            let confinement_warnings = inner.confinement_warnings();
            let mut flows = inner.flows.lock();
            if read_counters {
                inner.update_flows(&mut flows);
            }

            let state = inner.state.lock();
            let mut status = state.status(&networks);
            status.warnings.extend(confinement_warnings);
            status.violations = flows.violations(state.violation_owners());

            let recent = flows.recent_violations(Instant::now());
            status.warnings.extend(state.violation_warnings(&recent));
            let lockouts = state.lockout_warnings(&status.protected, &mut flows, Instant::now());
            status.warnings.extend(lockouts);

            match inner.gaps.lock().clone() {
                Some(gaps) => status.add_gaps(gaps),
                None => status.add_common_gap("Docker has not reported its other interfaces yet"),
            }
            status
        })
        .await
    }

    /// Returns the warnings about packets that were dropped recently, and that no flow explains.
    pub async fn violation_warnings(&self) -> Vec<Warning> {
        let inner = Arc::clone(&self.0);
        blocking(move || {
            let recent = inner.current_flows().recent_violations(Instant::now());
            let mut warnings = inner.state.lock().violation_warnings(&recent);
            warnings.extend(inner.confinement_warnings());
            warnings
        })
        .await
    }

    /// Returns the rules of a local endpoint, or `None` if it accepts all connections.
    pub fn guard(&self, endpoint: &EndpointId) -> Option<Guard> {
        self.0.state.lock().guard(endpoint)
    }

    /// Decides on a connection between two addresses of a segment, which may be on any hosts.
    pub fn decide(
        &self,
        segment: &SegmentId,
        from: IpAddr,
        to: IpAddr,
        traffic: Traffic,
    ) -> Decision {
        self.0.state.lock().decide(segment, from, to, traffic)
    }

    /// Collects the findings of all hosts. `nickname` names a host.
    pub async fn survey(&self, nickname: impl Fn(PeerId) -> String) -> Survey {
        let responsive = self.0.state.lock().responsive_hosts();
        let requests = &self.0.requests;
        let mut responses = requests
            .send(&responsive, Body::Observe, SURVEY_TIMEOUT)
            .await;

        let mut survey = Survey::default();
        survey.add(&nickname(self.0.me), self.findings().await);

        // An unreachable host is reported as silent only if it has protected containers.
        let enforcing = self.0.state.lock().enforcing_hosts();
        for host in responsive.union(&enforcing) {
            match responses.remove(host) {
                Some(Body::Observed(findings)) => survey.add(&nickname(*host), findings),
                _ => survey.silent_hosts.push(nickname(*host)),
            }
        }
        survey
    }

    /// Returns the containers of a service on all hosts that respond, by the short ID of their
    /// endpoints. Hosts gossip these names only on networks with a policy, so they are asked.
    pub async fn locate(&self, service: &str) -> BTreeMap<String, Identity> {
        let hosts = self.0.state.lock().responsive_hosts();
        let request = Body::Locate(service.to_owned());
        let responses = self.0.requests.send(&hosts, request, SURVEY_TIMEOUT).await;

        let mut containers = self.0.state.lock().locate(service);
        for response in responses.into_values() {
            if let Body::Located(remote) = response {
                containers.extend(remote);
            }
        }
        containers
    }

    async fn findings(&self) -> Findings {
        let inner = Arc::clone(&self.0);
        blocking(move || inner.findings()).await
    }

    async fn run(self, mut mesh_events: MeshEvents) {
        let mut ports = self.0.ports.clone();
        let mut events = Vec::new();
        let mut maintained = Instant::now();

        loop {
            let has_failed = self.0.change(|state, now| {
                state.handle_ports(&ports.borrow_and_update(), now);
                state.failure().is_some()
            });
            // Maintenance retries after a failure.
            if !has_failed {
                self.install().await;
            }

            let deadline = self.0.next_deadline(maintained);
            tokio::select! {
                count = mesh_events.recv_many(&mut events, MESH_BATCH_SIZE) => {
                    if count == 0 {
                        return;
                    }
                    self.handle_mesh_events(std::mem::take(&mut events));
                }
                Ok(()) = ports.changed() => {}
                () = self.0.wake.notified() => {}
                () = sleep_until(deadline.unwrap_or(maintained).into()), if deadline.is_some() => {
                    let inner = Arc::clone(&self.0);
                    blocking(move || inner.maintain()).await;
                    maintained = Instant::now();
                }
            }
        }
    }

    /// Undoes the changes of other programs to the table, and removes unwanted copies of it.
    async fn restore_table(&self) {
        loop {
            tick::sleep(VERIFY_INTERVAL).await;
            let inner = Arc::clone(&self.0);
            blocking(move || inner.restore_table()).await;
        }
    }

    fn handle_mesh_events(&self, events: Vec<MeshEvent>) {
        let mut messages = Vec::new();
        let mut is_current = false;
        self.0.change(|state, now| {
            for event in events {
                match event {
                    MeshEvent::Message { from, payload, .. } => {
                        if let Some(message) = decode::<Message>(&payload) {
                            messages.push((from, message));
                        }
                    }
                    event => {
                        is_current |= event == MeshEvent::Current;
                        state.handle_mesh_event(event, now);
                    }
                }
            }
        });

        if is_current {
            self.0.is_ready.send_replace(true);
        }

        // Messages come last, so that a request sees the records that were sent before it.
        for (from, message) in messages {
            self.handle_message(from, message);
        }
    }

    fn handle_message(&self, from: PeerId, message: Message) {
        match message.body {
            Body::Confirm(endpoint) => {
                tokio::spawn(self.clone().confirm(from, message.id, endpoint));
            }
            Body::Observe => {
                tokio::spawn(self.clone().report(from, message.id));
            }
            Body::Locate(service) => {
                let containers = self.0.state.lock().locate(&service);
                self.0
                    .requests
                    .respond(from, message.id, Body::Located(containers));
            }
            Body::Confirmed | Body::Observed(_) | Body::Located(_) => {
                self.0.requests.handle_response(from, message);
            }
        }
    }

    /// Responds once the kernel's table includes another host's endpoint. The request may have
    /// overtaken the endpoint's record.
    async fn confirm(self, host: PeerId, id: u64, endpoint: String) {
        let arrival = async {
            while !self.0.state.lock().has_party(host, &endpoint) {
                sleep(CONFIRM_POLL_INTERVAL).await;
            }
        };

        if timeout(CONFIRM_TIMEOUT, arrival).await.is_ok() {
            self.install().await;
            self.0.requests.respond(host, id, Body::Confirmed);
        }
    }

    async fn report(self, host: PeerId, id: u64) {
        let mut findings = self.findings().await;
        findings.truncate(MAX_FINDINGS_LEN);
        self.0.requests.respond(host, id, Body::Observed(findings));
    }

    /// Waits until the kernel's table reflects all earlier changes, or the attempt has failed.
    async fn install(&self) {
        let is_idle = |state: &PolicyState| !state.has_ports() && !state.has_update();
        if !is_idle(&self.0.state.lock()) {
            let inner = Arc::clone(&self.0);
            blocking(move || inner.install()).await;
        }
    }
}

impl Inner {
    /// Changes the state and publishes the resulting records.
    fn change<T>(&self, change: impl FnOnce(&mut PolicyState, Instant) -> T) -> T {
        // Waiting for the lock must not stall the other tasks of this thread.
        let mut state = self
            .state
            .try_lock()
            .unwrap_or_else(|| run_blocking(|| self.state.lock()));

        let now = Instant::now();
        let result = change(&mut state, now);
        if state.refresh(now) {
            for (kind, records) in state.records() {
                (self.publish)(kind, records);
            }
        }
        result
    }

    /// Returns the reachable hosts whose rules change because of a new endpoint.
    fn dependent_hosts(
        &self,
        endpoint: &EndpointId,
        segment: &SegmentId,
        had_policy: bool,
    ) -> BTreeSet<PeerId> {
        let state = self.state.lock();
        let mut hosts = state.responsive_hosts();
        if had_policy {
            return &hosts & &state.hosts_allowing(endpoint);
        }
        if !state.has_policy(segment) {
            return BTreeSet::new();
        }

        // The first protected endpoint makes all hosts start to validate sources.
        let shared = self.networks.shared();
        hosts.retain(|host| shared.borrow().contains_key(host));
        hosts
    }

    /// Returns when maintenance is due next. A host without policy needs none.
    fn next_deadline(&self, maintained: Instant) -> Option<Instant> {
        let state = self.state.lock();
        let timer = state.poll_timeout();
        if !state.has_ports() && state.failure().is_none() {
            return timer;
        }

        let due = if state.blocked().is_empty() {
            maintained + MAINTENANCE_INTERVAL
        } else {
            maintained + DELETION_INTERVAL
        };
        Some(timer.map_or(due, |timer| timer.min(due)))
    }

    fn review(&self, endpoint: &EndpointId, was_open: bool) -> io::Result<()> {
        let port = self.ports.borrow().get(endpoint).cloned();
        let port = port.ok_or(io::ErrorKind::NotFound)?;
        let namespace = NetNs::open_sandbox(&self.run_dir, &port.sandbox)?;
        let mut sockets = Sockets::read(&namespace, &port)?;

        if was_open {
            for one in &mut sockets.outgoing {
                one.peer_mac = self.state.lock().mac_of(&port.segment, one.peer.ip());
            }
            if let Some(table) = &mut *self.table.lock()
                && !table.record_sockets(&port_name(endpoint), &sockets)
            {
                debug!("failed to record the connections of a container");
            }
        }

        let is_revoked = |from, to| self.state.lock().is_revoked(&port, from, to);
        let count = sockets.reset_denied(is_revoked)?;
        if count > 0 {
            info!(
                count,
                endpoint = endpoint.short(),
                "reset the connections that a container's new policy denies"
            );
        }
        Ok(())
    }

    fn maintain(&self) {
        drop(self.current_flows());

        let deleted = self.deleted_ports();
        self.change(|state, _| state.handle_deleted(&deleted));
        self.install();
    }

    /// Returns the blocked ports that the kernel no longer has.
    fn deleted_ports(&self) -> Vec<String> {
        let mut ports = self.state.lock().blocked();
        if let Some(namespace) = &self.namespace
            && !ports.is_empty()
        {
            let is_deleted = |port: &String| if_nametoindex(port.as_str()) == Err(Errno::ENODEV);
            if let Err(error) = namespace.run(|| ports.retain(is_deleted)) {
                debug!(%error, "failed to look for deleted ports");
                return Vec::new();
            }
        }
        ports
    }

    fn confinement_warnings(&self) -> Vec<Warning> {
        self.confinement
            .iter()
            .flat_map(|one| one.warnings())
            .collect()
    }

    fn restore_table(&self) {
        if let Some(confinement) = &self.confinement {
            confinement.maintain();
        }

        // Maintenance retries after a failure.
        if self.state.lock().failure().is_some() {
            return;
        }

        let was_counting = {
            let mut table = self.table.lock();
            let Some(table) = table.as_mut() else {
                return;
            };
            if table.verify() {
                return;
            }
            table.has_ports()
        };
        self.install();

        if was_counting {
            let servers = self.state.lock().servers();
            let mut flows = self.flows.lock();
            flows.handle_loss(&servers, Cause::Interrupted, Instant::now());
        }
    }

    fn install(&self) {
        if !*self.is_ready.borrow() {
            return;
        }

        let mut table = self.table.lock();
        self.guard_gwbridge();
        let (ports, elements) = self.state.lock().take_update();
        let failure = match &mut *table {
            Some(table) => {
                let snapshot = || self.state.lock().take_snapshot();
                let result = table.apply(&ports, elements, snapshot);
                result.err().map(|error| error.to_string())
            }
            None if ports.is_empty() => None,
            None => Some("the datapath is unavailable".to_owned()),
        };

        let workloads = self.change(|state, _| {
            // Only the first of a series of failures is logged.
            if let Some(error) = &failure
                && state.failure().is_none()
            {
                warn!(
                    error,
                    "failed to install the rules of network policy; retrying"
                );
            }
            state.handle_installed(failure);
            state.take_workloads()
        });

        if let Some(workloads) = workloads
            && let Err(error) = DOCUMENT.save(&self.store, &workloads)
        {
            warn!(%error, "failed to store the labels; a restart closes ports until Docker reports them");
        }
    }

    /// Passes the protected containers to the guard, whose own task retries and warns.
    fn guard_gwbridge(&self) {
        if self.namespace.is_none() {
            return;
        }

        let sandboxes = self.state.lock().protected_sandboxes();
        if let Err(error) = self.gwbridge.protect(sandboxes) {
            debug!(%error, "failed to update the rules of docker_gwbridge");
        }
    }

    /// Returns this host's observations and blind spots.
    fn findings(&self) -> Findings {
        let usage = (self.usage)().into_iter();
        let images = (self.images)();

        let mut flows = self.flows.lock();
        let is_current = self.update_flows(&mut flows);
        let mut findings = flows.findings();
        findings.usage = usage.collect();

        let state = self.state.lock();
        for server in state.servers().values().flatten() {
            // A server without flows gets a label too.
            findings.observations.insert(Observation::new(server, None));
            for image in images.get(&*server.name).into_iter().flatten() {
                let image = (server.without_replica(), image.clone());
                findings.images.insert(image);
            }
            if !is_current {
                findings
                    .blind_spots
                    .insert(BlindSpot::new(server, Cause::Interrupted));
            }
        }
        for service in state.open_services() {
            findings
                .blind_spots
                .insert(BlindSpot::new(&service, Cause::Uncounted));
        }
        findings
    }

    /// Returns the flow log, as up to date as possible.
    fn current_flows(&self) -> MutexGuard<'_, FlowLog> {
        let mut flows = self.flows.lock();
        self.update_flows(&mut flows);
        flows
    }

    /// Adds the kernel's counters to the flow log, and applies the current policy to it. Returns
    /// whether the counters could be read.
    fn update_flows(&self, flows: &mut FlowLog) -> bool {
        let now = Instant::now();
        let result = self.read_counters(flows, now);
        if let Err(error) = &result {
            debug!(%error, "failed to read the flow counters");
        }

        let state = self.state.lock();
        if flows.has_flows() {
            let mut replicas = state.replicas();
            for sighting in flows.sightings_mut() {
                replicas.review(sighting);
            }
        }

        let servers = state.servers();
        if state.failure().is_some() {
            flows.handle_loss(&servers, Cause::Interrupted, now);
        }
        flows.handle_servers(&servers, now);
        result.is_ok()
    }

    fn read_counters(&self, flows: &mut FlowLog, now: Instant) -> Result<(), NftError> {
        let is_installed = {
            let state = self.state.lock();
            state.has_ports() && state.failure().is_none()
        };
        let (Some(namespace), true) = (&self.namespace, is_installed) else {
            flows.handle_reset();
            return Ok(());
        };

        let reader = CounterReader::open(namespace)?;
        for set in CounterSet::all() {
            let counters = reader.read(set)?;
            let expired = {
                let state = self.state.lock();
                flows.handle_counters(set, counters, |subject| state.attribute(subject), now)
            };
            if matches!(set, CounterSet::Spoofed(..)) {
                let state = self.state.lock();
                flows.explain(set, now, |subject, seen| {
                    state.is_from_leaving_container(subject, seen)
                });
            }
            reader.delete(set, expired)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Enforcer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Enforcer").finish_non_exhaustive()
    }
}

#[cfg(any(test, feature = "test-utils"))]
impl Enforcer {
    /// Returns an enforcer without a kernel or peers.
    pub fn in_memory(networks: Networks) -> Self {
        Self::start(Dependencies {
            me: PeerId::from_bytes([1; 16]),
            networks,
            namespace: None,
            run_dir: PathBuf::new(),
            store: Store::at("/dev/null"),
            mesh_events: tokio::sync::mpsc::channel(1).1,
            publish: |_, _| {},
            send: |_, _| {},
            usage: Box::new(BTreeSet::new),
            images: Box::new(BTreeMap::new),
        })
    }
}

#[cfg(test)]
mod tests {
    use weave_mesh::Presence;
    use weave_network::{EndpointSpec, NetworkOptions, NetworkSpec, Pool};

    use super::*;
    use crate::ALLOW;
    use crate::party::Party;
    use crate::party::tests::party;
    use crate::record::{Interest, Support, encode};
    use crate::workload::tests::workload;

    async fn create_network(dir: &std::path::Path) -> Networks {
        let networks = Networks::in_memory(dir);
        let spec = NetworkSpec {
            id: "n1".parse().unwrap(),
            pools: vec![Pool {
                subnet: "10.5.0.0/16".parse().unwrap(),
                gateway: None,
            }],
            options: NetworkOptions::default(),
        };
        networks.create(spec).await.unwrap();
        networks
    }

    async fn join(networks: &Networks, number: u8) -> EndpointId {
        let network: NetworkId = "n1".parse().unwrap();
        let endpoint: EndpointId = format!("e{number}").parse().unwrap();
        let spec = EndpointSpec {
            network: network.clone(),
            endpoint: endpoint.clone(),
            ipv4: Some(format!("10.5.0.{number}/16").parse().unwrap()),
            ipv6: None,
            mac: None,
            wants_multicast: None,
        };
        networks.create_endpoint(spec).await.unwrap();

        let sandbox = Some(format!("/ns/{number}").into());
        networks
            .join(network, endpoint.clone(), sandbox)
            .await
            .unwrap();
        endpoint
    }

    #[tokio::test]
    async fn only_protected_containers_are_rejected_if_rules_cannot_be_installed() {
        let dir = tempfile::tempdir().unwrap();
        let networks = create_network(dir.path()).await;
        let enforcer = Enforcer::in_memory(networks.clone());

        let db = join(&networks, 2).await;
        let protected = enforcer.admit(&db, workload("db", &[(ALLOW, "api")])).await;
        assert!(
            matches!(protected, Err(AdmitError::Kernel(_))),
            "{protected:?}"
        );

        let api = join(&networks, 3).await;
        enforcer.admit(&api, workload("api", &[])).await.unwrap();
    }

    #[tokio::test]
    async fn a_client_waits_only_for_the_hosts_whose_rules_name_it() {
        let dir = tempfile::tempdir().unwrap();
        let networks = create_network(dir.path()).await;
        let [api, other] = [join(&networks, 2).await, join(&networks, 3).await];
        let enforcer = Enforcer::in_memory(networks.clone());

        // Another host, which never responds, has a server that allows `api`.
        let owner = PeerId::from_bytes([2; 16]);
        let (segment, _) = networks.access(&"n1".parse().unwrap()).unwrap();
        let server = Party {
            segment: segment.clone(),
            ..party(9, "db", Some("api"))
        };
        let policy = Records::from_iter([
            ("", encode(&Support::default())),
            (segment.as_str(), encode(&Interest { is_enforcing: true })),
        ]);
        let parties = Records::from_iter([("e9", encode(&server))]);
        let events = vec![
            MeshEvent::records(owner, Kind::POLICY, &policy, Presence::Reachable),
            MeshEvent::records(owner, Kind::PARTY, &parties, Presence::Reachable),
        ];
        enforcer.handle_mesh_events(events);

        // The clock now advances only to the deadline of a timer that is being awaited.
        tokio::time::pause();
        for (endpoint, name, must_wait) in [(other, "other", false), (api, "api", true)] {
            let start = tokio::time::Instant::now();
            enforcer
                .admit(&endpoint, workload(name, &[]))
                .await
                .unwrap();
            assert_eq!(start.elapsed() >= CONFIRM_TIMEOUT, must_wait, "{name}");
        }
    }
}
