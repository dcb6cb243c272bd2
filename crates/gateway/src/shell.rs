//! The I/O layer around the state machine for gateways.
//!
//! Callers change the state under a lock. One task then brings the sockets, the kernel and the
//! records in line with it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, mem};

use ipnet::IpNet;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{MissedTickBehavior, timeout};
use tracing::{debug, warn};
use weave_common::port_range::PortRange;
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::suspects::{Grace, Suspects};
use weave_common::task::blocking;
use weave_common::tick;
use weave_common::types::{EndpointId, NetworkId};
use weave_common::warnings::{Code, Warning, Warnings};
use weave_firewall::port_filter::MeshPorts;
use weave_firewall::source_filter::Protected;
use weave_firewall::tables;
use weave_linux::interfaces::{self, InterfaceAddress};
use weave_linux::netlink::{Netlink, NetlinkError};
use weave_linux::netns::NetNs;
use weave_linux::route;
use weave_mesh::{Kind, MeshEvent, MeshEvents, Records};
use weave_network::Networks;
use weave_policy::NonPublic;

use super::GatewayError;
use super::addresses::Station;
use super::applied::{Failures, LastApplied, remedy};
use super::egress::Egress;
use super::findings::{Findings, Sources, combine, forwarding_warning, overlap_warning};
use super::holders::{FindContainer, Holders};
use super::kernel::{self, Extent, Kernel, Results, forwarding, host_rules, limit, transit};
use super::label::{PublishedPort, Request};
use super::layout::Layout;
use super::restriction::RestrictedEndpoint;
use super::sockets::{HostBinder, Reservations, Unbound};
use super::state::ranks::{Claimant, Ranks};
use super::state::scope::{Config, OwnAddress};
use super::state::{
    Admission, GatewayCondition, LINGER, OutsideAddresses, Running, State, Stored, Unreported,
};
use super::status::PortStatus;
use super::uplink::{ForwardingStep, Uplink, UplinkNetwork};

/// The gateways and their containers. If this file is lost, the containers must be restarted.
const DOCUMENT: Document<Stored, Discard> = Document::new("gateways");

/// The services that claim ports. They are saved so that they keep their ranks after a reboot.
const CLAIMANTS: Document<BTreeSet<Claimant>, Discard> = Document::new("port-claimants").holding(
    "the order in which services have claimed its published ports",
    "check their owners with `weave status ports`",
);

/// Interval for repairs and retries, and for noticing new addresses of the host.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum time between two inspections of the kernel, which gives a probe time to arrive.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);

/// How long a starting container waits for Docker to create the uplink network. After that, its
/// first outbound packets may be lost.
const UPLINK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a starting container waits for its ports to be opened on this host.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a service may wait for another's port before that is an outage. In a blue-green
/// deployment, both run until the old one is taken down.
const HANDOVER_GRACE: Grace = Grace::Time(Duration::from_secs(30));

/// The reason why a container that needs a gateway must not start.
#[derive(Debug, Error)]
#[error(
    "cannot set up the gateway for works.weave.publish, works.weave.egress or \
     works.weave.gateway: {0}; see `weave status`"
)]
pub struct NoGateway(String);

/// The dependencies of [`Gateways::run`].
pub struct Dependencies<P> {
    /// The namespace of the segments' bridges, or `None` if there is no datapath.
    pub namespace: Option<NetNs>,
    /// The host's `/run`.
    pub run_dir: PathBuf,
    /// The ports that routed containers must not reach.
    pub mesh_ports: MeshPorts,
    /// The records of the kind `GATEWAY`.
    pub mesh_events: MeshEvents,
    /// Replaces this host's records.
    pub publish: P,
    /// Names the holder of a port that is taken.
    pub find_container: FindContainer,
    /// Receives the problems that the status reports.
    pub warnings: Warnings,
}

/// A cloneable handle to the gateways of this host.
#[derive(Debug, Clone)]
pub struct Gateways(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    station: Station,
    networks: Networks,
    egress: Egress,
    runtime_store: Store,
    durable_store: Store,
    state: Mutex<State>,
    /// The callers that wait for the next update of the kernel.
    waiting: Mutex<Vec<oneshot::Sender<Failures>>>,
    wake: Notify,
    outside_addresses: watch::Sender<OutsideAddresses>,
    uplink: watch::Sender<Uplink>,
}

/// The task that owns the sockets, the kernel's objects and the state files.
struct Worker<P> {
    shared: Arc<Shared>,
    dependencies: Dependencies<P>,
    /// `None` while there are no gateways, which saves its threads and sockets.
    kernel: Option<Kernel>,
    /// Whether the kernel may have gateways, including those that the state has dropped.
    kernel_has_gateways: bool,
    reservations: Reservations<HostBinder>,
    holders: Holders,
    sources: Sources,
    /// The ports that a service has lost to another on all hosts.
    displaced: Suspects<PublishedPort>,
    saved: Saved<Stored>,
    saved_claimants: Saved<BTreeSet<Claimant>>,
    /// The layouts of the last update that reached all gateways.
    last_applied: LastApplied,
    /// The host's addresses, as last listed. Empty while the state is idle.
    addresses: Vec<InterfaceAddress>,
    /// The configuration of the source filter, or `None` before the first update.
    protected: Option<Protected>,
    next_inspection: Instant,
    /// Which gateways the next update of the kernel looks at.
    extent: Extent,
}

impl Gateways {
    /// How long an unused gateway is kept.
    pub const LINGER: Duration = LINGER;

    /// Restores the state from the stores. `runtime_store` must be cleared on reboot. Nothing
    /// happens until [`run`](Self::run) is called.
    pub fn new(
        config: Config,
        networks: Networks,
        egress: Egress,
        runtime_store: Store,
        durable_store: Store,
    ) -> Self {
        let station = Station::of(config.me);
        let ranks = Ranks::new(CLAIMANTS.load(&durable_store), Instant::now());
        let mut state = State::new(config, DOCUMENT.load(&runtime_store), ranks);
        state.handle_ports(&networks.ports().borrow());

        // The previous daemon's rules are still in place, so the DNS lookups of restricted
        // containers need not wait for the first update.
        let restricted = state.restricted();
        if !restricted.is_empty() {
            match interfaces::addresses().and_then(|addresses| non_public(&addresses)) {
                Ok(non_public) => egress.set_non_public(non_public),
                Err(error) => warn!(
                    %error,
                    "failed to list the host's addresses; until a retry succeeds, the lookups of \
                     restricted containers open no addresses"
                ),
            }
            egress.restore(&restricted);
        }

        Self(Arc::new(Shared {
            station,
            networks,
            egress,
            runtime_store,
            durable_store,
            waiting: Mutex::default(),
            wake: Notify::new(),
            outside_addresses: watch::Sender::new(state.outside_addresses()),
            uplink: watch::Sender::new(Uplink::new(state.uplink_network())),
            state: Mutex::new(state),
        }))
    }

    /// Maintains the gateways until the mesh shuts down.
    pub async fn run<P: Fn(Kind, Records)>(self, dependencies: Dependencies<P>) {
        // If this listing fails, the first update repeats it and reports the error.
        let existing = kernel::existing(&dependencies.run_dir);
        let worker = Worker {
            kernel_has_gateways: !existing.is_ok_and(|slots| slots.is_empty()),
            saved: Saved::load(&DOCUMENT, &self.0.runtime_store),
            saved_claimants: Saved::load(&CLAIMANTS, &self.0.durable_store),
            addresses: Vec::new(),
            shared: self.0,
            sources: Sources::new(&dependencies.warnings),
            dependencies,
            kernel: None,
            reservations: Reservations::inherit(),
            holders: Holders::default(),
            displaced: Suspects::new(HANDOVER_GRACE),
            last_applied: LastApplied::default(),
            protected: None,
            next_inspection: Instant::now(),
            extent: Extent::All,
        };
        worker.run().await;
    }

    /// Routes an endpoint that has joined `network` through a gateway, if its container or its
    /// network asks for that. Returns the addresses for its default routes, if so.
    ///
    /// `mtu` is the MTU of the endpoint's interface, in bytes.
    ///
    /// # Errors
    /// Fails if the gateway does not work. The caller must then remove the endpoint's bridge port.
    pub async fn admit(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
        mtu: u16,
        request: &Request,
    ) -> Result<Vec<IpAddr>, NoGateway> {
        let shared = &self.0;
        let Some(options) = shared.networks.spec(network).map(|spec| spec.options) else {
            return Ok(Vec::new());
        };
        // Docker would install the default route even on an internal network.
        let is_closed = options.internal && request.egress.is_none();
        if is_closed || !request.is_routed.unwrap_or(options.gateway) {
            return Ok(Vec::new());
        }

        // Read the bridge ports under the lock. An older copy could lack an endpoint that was
        // admitted meanwhile, and the state would then forget that endpoint.
        let (segment, addresses) = shared.change(|state| {
            let ports = shared.networks.ports().borrow().clone();
            let Some(port) = ports.get(endpoint) else {
                return Err(NoGateway(format!("endpoint {endpoint} has left")));
            };
            let admission = Admission {
                endpoint,
                ports: &ports,
                port,
                mtu,
                is_encrypted: options.encrypted,
                request,
            };
            match state.handle_admit(&admission) {
                Ok(addresses) => Ok((port.segment.clone(), addresses)),
                Err(error) => Err(NoGateway(error.to_string())),
            }
        })?;

        if let Some(reason) = shared.update().await.remove(&segment) {
            return Err(NoGateway(reason));
        }
        Ok(addresses)
    }

    /// Checks what an endpoint has been granted against its labels, whose origin must be known. The
    /// grant may stem from the stored state of another daemon.
    pub fn verify_grants(&self, endpoint: &EndpointId, request: &Request) {
        if self
            .0
            .change(|state| state.handle_labels(endpoint, request))
        {
            tracing::info!(%endpoint, "revoking what a container has got from its image's labels");
            self.0.wake.notify_one();
        }
    }

    /// Waits briefly for Docker to have the uplink network that the admitted endpoints need.
    pub async fn wait_for_uplink(&self) {
        let mut uplink = self.0.uplink.subscribe();
        let created = uplink.wait_for(|uplink| !uplink.is_pending());
        if timeout(UPLINK_TIMEOUT, created).await.is_err() {
            debug!("starting the container without the uplink network");
        }
    }

    /// Records whether Docker has given an endpoint its container's default route, and waits
    /// briefly for its ports to be opened or closed.
    pub async fn set_default_route(&self, endpoint: &EndpointId, has_it: bool) {
        let handle = |state: &mut State| state.handle_default_route(endpoint, has_it);
        if self.0.change(handle) {
            let _ = timeout(PUBLISH_TIMEOUT, self.0.update()).await;
        } else {
            self.0.wake.notify_one();
        }
    }

    /// Records that Docker has reloaded the driver, and so may have forgotten its endpoints.
    pub fn handle_activation(&self) {
        self.0.state.lock().handle_activation();
    }

    /// Returns whether the container in `sandbox` has its default route through an endpoint that
    /// Docker may have forgotten.
    pub fn has_forgotten_route(&self, sandbox: &Path) -> bool {
        self.0.state.lock().has_forgotten_route(sandbox)
    }

    /// Returns whether an endpoint has its container's default route, or `None` if it has no
    /// gateway.
    pub fn has_default_route(&self, endpoint: &EndpointId) -> Option<bool> {
        self.0.state.lock().has_default_route(endpoint)
    }

    /// Returns the endpoints of the local containers that count as ready.
    pub fn ready_endpoints(&self) -> BTreeSet<EndpointId> {
        self.0.state.lock().ready_endpoints()
    }

    /// Reports containers whose processes have ended, before Docker has reported the running ones.
    pub fn set_ended(&self, endpoints: &BTreeSet<EndpointId>) {
        if self.0.state.lock().handle_ended(endpoints) {
            self.0.wake.notify_one();
        }
    }

    /// Reports the running containers that publish ports, by endpoint.
    pub fn set_running(&self, running: &BTreeMap<EndpointId, Running>) {
        if self.0.state.lock().handle_running(running) {
            self.0.wake.notify_one();
        }
    }

    /// Sets the addresses at which this host opens published ports, and the ports that it opens for
    /// other hosts. Waits briefly for ports to be opened or closed.
    pub async fn set_consent(&self, addresses: Vec<IpNet>, ports: Vec<PortRange>) {
        self.0.state.lock().handle_consent(addresses, ports);
        let _ = timeout(PUBLISH_TIMEOUT, self.0.update()).await;
    }

    /// Sets the address at which port 53 is left to the weaveDNS server.
    pub fn set_dns_server(&self, address: Option<IpAddr>) {
        self.0.state.lock().handle_dns_server(address);
        self.0.wake.notify_one();
    }

    /// Subscribes to the addresses from which the host sees the routed containers.
    pub fn outside_addresses(&self) -> watch::Receiver<OutsideAddresses> {
        self.0.outside_addresses.subscribe()
    }

    /// Subscribes to the state of the uplink, which includes the network that Docker should have.
    pub fn uplink(&self) -> watch::Receiver<Uplink> {
        self.0.uplink.subscribe()
    }

    /// Reports the uplink network that Docker has.
    pub fn set_uplink(&self, actual: UplinkNetwork) {
        if self.0.change_uplink(|uplink| uplink.handle_report(actual)) {
            self.0.wake.notify_one();
        }
    }

    /// Returns the endpoints with outbound policy.
    pub fn restricted(&self) -> Vec<RestrictedEndpoint> {
        self.0.state.lock().restricted()
    }

    /// Returns the published ports of all hosts.
    pub fn status(&self) -> Vec<PortStatus> {
        self.0.state.lock().status()
    }
}

impl Shared {
    /// Changes the state, and notifies the subscribers.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);

        let outside = state.outside_addresses();
        if *self.outside_addresses.borrow() != outside {
            self.outside_addresses.send_replace(outside);
        }
        result
    }

    /// Passes an event to the uplink's state machine. Returns whether its state has changed.
    fn change_uplink(&self, change: impl FnOnce(&mut Uplink)) -> bool {
        self.uplink.send_if_modified(|uplink| {
            let before = *uplink;
            change(uplink);
            *uplink != before
        })
    }

    /// Asks the kernel about the default routes that Docker does not report.
    async fn find_default_routes(&self, run_dir: &Path) {
        let unreported = self.state.lock().unreported_routes();
        for Unreported {
            endpoint,
            sandbox,
            gateway,
        } in unreported
        {
            let run_dir = run_dir.to_owned();
            let read = move || {
                let namespace =
                    NetNs::open_sandbox(&run_dir, &sandbox).map_err(NetlinkError::from)?;
                Netlink::open(&namespace)?.default_gateways()
            };

            match blocking(read).await {
                // The container is still starting.
                Ok(actual) if actual.is_empty() => {}
                Ok(actual) => {
                    let has_it = actual.iter().any(|address| gateway.contains(address));
                    self.state.lock().handle_default_route(&endpoint, has_it);
                }
                Err(error) => debug!(%endpoint, %error, "failed to read a container's routes"),
            }
        }
    }

    /// Waits until the kernel has the current state.
    async fn update(&self) -> Failures {
        let (done, failures) = oneshot::channel();
        self.waiting.lock().push(done);
        self.wake.notify_one();
        match failures.await {
            Ok(failures) => failures,
            // The daemon is shutting down. Never return, or Docker's call would appear to succeed.
            Err(_) => std::future::pending().await,
        }
    }
}

impl<P: Fn(Kind, Records)> Worker<P> {
    async fn run(mut self) {
        // Wait for the cached records, because a plan without them would close other hosts' ports.
        // The previous daemon's gateways keep forwarding meanwhile.
        loop {
            match self.dependencies.mesh_events.recv().await {
                Some(MeshEvent::Current) => break,
                Some(event) => drop(self.shared.state.lock().handle_mesh_event(event)),
                None => return,
            }
        }

        // A saved ruleset may have brought back the host's table.
        if !self.kernel_has_gateways
            && let Err(error) = blocking(|| tables::set(host_rules::none())).await
        {
            debug!(%error, "failed to remove the rules for published ports");
        }

        let shared = Arc::clone(&self.shared);
        let mut ports = shared.networks.ports();
        let mut repairs = tick::interval(REPAIR_INTERVAL);
        repairs.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut is_changed = true;
        loop {
            is_changed |= shared.change(|state| state.handle_ports(&ports.borrow_and_update()));
            while let Ok(event) = self.dependencies.mesh_events.try_recv() {
                is_changed |= shared.state.lock().handle_mesh_event(event);
            }

            if is_changed {
                let waiting = mem::take(&mut *shared.waiting.lock());
                let failures = self.update().await;
                for caller in waiting {
                    let _ = caller.send(failures.clone());
                }
            }

            let needs_repairs = self.kernel_has_gateways
                || shared.uplink.borrow().forwarding_step() != ForwardingStep::Skip
                || !self.saved_claimants.content().is_empty()
                || !shared.state.lock().is_idle();
            is_changed = tokio::select! {
                () = shared.wake.notified() => true,
                _ = repairs.tick(), if needs_repairs => {
                    shared.find_default_routes(&self.dependencies.run_dir).await;
                    self.extent = Extent::All;
                    true
                }
                Ok(()) = ports.changed() => false,
                event = self.dependencies.mesh_events.recv() => match event {
                    Some(event) => shared.state.lock().handle_mesh_event(event),
                    None => return,
                },
            };
        }
    }

    /// Brings the sockets, the kernel, the records and the warnings in line with the state.
    async fn update(&mut self) -> Failures {
        // 1. Read the host's addresses, which decide where ports open and which subnets are public.
        //    Rules built without them would allow too much, so the kernel then keeps its old rules.
        if let Err(error) = self.read_addresses().await {
            return self.report_unknown_addresses(&error);
        }

        // 2. Bind the ports before planning, because only ports that no process uses may be opened.
        self.shared.state.lock().handle_time(Instant::now());
        let wanted = self.shared.state.lock().wanted_ports();
        let (reserved, unbound) = self.reservations.reserve(&wanted);

        // 3. Plan, and list the restricted endpoints under the same lock, so that the two agree.
        let (layouts, restricted) = {
            let mut state = self.shared.state.lock();
            let layouts: Arc<[_]> = state.plan(&reserved, Instant::now()).into();
            (layouts, Arc::from(state.restricted()))
        };

        // 4. Save before changing the kernel, so that the next daemon knows every slot in use.
        self.save();

        // 5. Join the transit segments. This creates the interfaces that step 7 gives to gateways.
        let transit_failures = self.join_transit(&layouts).await;

        // 6. Read the final counters of departed restricted endpoints, before step 7 deletes them.
        self.update_egress(&restricted, Egress::retain).await;

        // 7. Update the devices, routes and rules.
        let table_size = limit::table_size();
        let results = self.apply(&layouts, table_size).await;
        let remedy = remedy(&results);
        let (applied, failures, mut problems) = self.last_applied.update(&layouts, results);

        // 8. Serve the lookups of new restricted endpoints, now that their address sets exist.
        self.update_egress(&restricted, Egress::add).await;

        // 9. Leave the unused transit segments, now that no route leads to them.
        self.release_transit(&layouts, &applied).await;

        // 10. Inspect the ports before publishing the records, which must omit blocked ports.
        self.inspect(&layouts).await;
        let records = self.shared.state.lock().records(&applied, route::is_local);
        (self.dependencies.publish)(Kind::GATEWAY, records);

        // 11. Update the source filter, which protects the addresses in those records.
        self.protect_sources().await;

        // 12. Report the problems of all steps.
        for (segment, reason) in transit_failures.iter().chain(&failures) {
            problems.push(format!(
                "the gateway of network {segment} does not work: {reason}"
            ));
        }
        self.report_ports(unbound).await;
        let state = self.shared.state.lock();
        self.sources
            .failures
            .replace(combine(Code::GATEWAY_FAILED, problems, remedy).map(Warning::outage));
        self.sources
            .unserved_ports
            .replace(unserved_warning(state.unserved_ports()));
        self.sources
            .overlap
            .replace(overlap_warning(&layouts, &self.addresses));
        self.sources
            .findings
            .replace(state.monitor.warnings(table_size));
        failures
    }

    /// Warns about the ports that a process, Docker or another service has.
    async fn report_ports(&mut self, unbound: Vec<Unbound>) {
        let find_container = &self.dependencies.find_container;
        let taken = self.holders.describe(unbound, find_container).await;
        self.sources
            .taken_ports
            .replace(port_warning(Code::PORT_TAKEN, taken, true));

        let state = self.shared.state.lock();
        let conflicts = state.conflicts();
        let mut displaced = Vec::new();
        if !conflicts.is_empty() {
            displaced = state.status();
            displaced.retain(|port| port.taken_by.is_some() && port.open_on.is_empty());
        }
        let ports = displaced.iter().map(|status| status.port);
        self.displaced.record_check(ports, Instant::now());

        let is_outage = self.displaced.due().next().is_some();
        self.sources
            .conflicts
            .replace(port_warning(Code::PORT_CONFLICT, conflicts, is_outage));
    }

    async fn update_egress(
        &mut self,
        restricted: &Arc<[RestrictedEndpoint]>,
        update: fn(&Egress, &[RestrictedEndpoint]),
    ) {
        let egress = self.shared.egress.clone();
        if !restricted.is_empty() || !egress.is_empty() {
            let restricted = Arc::clone(restricted);
            blocking(move || update(&egress, &restricted)).await;
        }
    }

    /// Passes the host's addresses to the state and to outbound policy. Fails if there is no
    /// earlier listing to fall back on, or if outbound policy lacks the local routes.
    async fn read_addresses(&mut self) -> io::Result<()> {
        if self.shared.state.lock().is_idle() {
            self.addresses.clear();
            return Ok(());
        }

        match blocking(interfaces::addresses).await {
            Ok(addresses) => self.addresses = addresses,
            Err(error) if self.addresses.is_empty() => return Err(error),
            Err(error) => debug!(%error, "failed to list the addresses; keeping the last ones"),
        }
        let own = own_addresses(&self.addresses);
        self.shared.state.lock().handle_addresses(own);
        if !self.shared.state.lock().has_restricted() {
            return Ok(());
        }

        let addresses = self.addresses.clone();
        let non_public = blocking(move || non_public(&addresses)).await?;
        self.shared.egress.set_non_public(non_public.clone());
        self.shared.state.lock().handle_non_public(non_public);
        Ok(())
    }

    /// Warns that an update was skipped, and returns a failure for every gateway.
    fn report_unknown_addresses(&self, error: &io::Error) -> Failures {
        let reason = format!("cannot list the host's addresses: {error}");
        let message = format!("failed to update the gateways: {reason}");
        let remedy = "raise the daemon's limit on open files; the daemon keeps retrying";
        let warning = Warning::new(Code::GATEWAY_FAILED, message, remedy);
        self.sources.failures.set(warning);

        let state = self.shared.state.lock();
        state
            .segments()
            .map(|segment| (segment.clone(), reason.clone()))
            .collect()
    }

    /// Reads the rules' counters and sends probes, at most once per [`INSPECTION_INTERVAL`].
    async fn inspect(&mut self, layouts: &Arc<[Layout]>) {
        let now = Instant::now();
        if self.kernel.is_some() && now < self.next_inspection {
            return;
        }

        let findings = match self.kernel.take() {
            Some(mut kernel) => {
                // Probes fail without the uplink network, whose absence has its own warning.
                let may_probe = self.shared.uplink.borrow().is_ready();
                let layouts = Arc::clone(layouts);
                let (findings, kernel) =
                    blocking(move || (kernel.inspect(&layouts, may_probe), kernel)).await;
                self.kernel = Some(kernel);
                self.next_inspection = Instant::now() + INSPECTION_INTERVAL;
                findings
            }
            None => Ok(Findings::default()),
        };

        match findings {
            Ok(findings) => self.shared.state.lock().monitor.update(findings, now),
            Err(error) => debug!(%error, "failed to inspect the published ports"),
        }
    }

    async fn protect_sources(&mut self) {
        let hosts = self.shared.state.lock().open_addresses();
        let protected = Protected::new(hosts, &self.addresses);
        if self.protected.as_ref() == Some(&protected) {
            return;
        }

        // The firewall retries a table that the kernel rejects, and warns about it.
        self.protected = Some(protected.clone());
        if let Err(error) = blocking(move || protected.apply()).await {
            debug!(%error, "failed to update the check of containers' sources");
        }
    }

    fn save(&mut self) {
        let stored = self.shared.state.lock().stored();
        self.saved.update(stored);

        let claimants = self.shared.state.lock().ranks().claimants();
        self.saved_claimants.update(claimants);
    }

    async fn join_transit(&mut self, layouts: &[Layout]) -> Failures {
        let Shared {
            networks, station, ..
        } = &*self.shared;

        let mut failures = Failures::new();
        for Layout {
            segment, transit, ..
        } in layouts
        {
            if let Some(wanted) = transit
                && let Err(error) =
                    transit::join(networks, *station, segment, wanted.is_encrypted).await
            {
                failures.insert(segment.clone(), GatewayError::from(error).to_string());
            }
        }
        failures
    }

    /// Leaves the transit segments that are no longer needed, and those on which the gateway has
    /// lost its interface, so that the next update creates a new interface.
    async fn release_transit(
        &mut self,
        layouts: &[Layout],
        applied: &[(&Layout, GatewayCondition)],
    ) {
        let networks = &self.shared.networks;
        transit::leave_others(networks, layouts).await;

        for (layout, condition) in applied {
            if layout.transit.is_some() && condition.is_working && condition.transit_mtu.is_none() {
                networks.leave(transit::endpoint(&layout.segment)).await;
            }
        }
    }

    /// Applies the layouts to the kernel, in the order that the [uplink](super::uplink) requires.
    async fn apply(
        &mut self,
        layouts: &Arc<[Layout]>,
        table_size: u32,
    ) -> Result<Results, GatewayError> {
        let shared = Arc::clone(&self.shared);
        let needed = shared.state.lock().uplink_network();
        let has_gateways = !layouts.is_empty();
        shared.change_uplink(|uplink| uplink.handle_plan(needed, has_gateways));
        self.update_forwarding().await?;

        let mut results = Results::default();
        self.kernel_has_gateways |= has_gateways;
        if self.kernel_has_gateways {
            results = self
                .apply_to_kernel(Arc::clone(layouts), table_size)
                .await?;
        }
        if results.host_rules.is_some() {
            return Ok(results);
        }
        let forwards_ipv6 = forwarding::is_on()?;
        shared.change_uplink(|uplink| uplink.handle_rules_installed(forwards_ipv6));

        if !has_gateways && results.leftovers.is_empty() {
            self.kernel_has_gateways = false;
            let kernel = self.kernel.take();
            blocking(move || drop(kernel)).await;

            if !shared.uplink.borrow().is_in_use() {
                blocking(kernel::remove_bridges).await?;
            }
        }
        Ok(results)
    }

    /// Performs the uplink's next [`ForwardingStep`]. After a failure, the next update repeats it.
    async fn update_forwarding(&mut self) -> Result<(), GatewayError> {
        let uplink = *self.shared.uplink.borrow();
        if uplink.forwarding_step() == ForwardingStep::Skip {
            return Ok(());
        }

        let store = self.shared.durable_store.clone();
        let update = move || {
            if uplink.forwarding_step() == ForwardingStep::Enable {
                forwarding::enable(&store)?;
            }
            let dropped = forwarding::maintain(&store, uplink.is_in_use())?;
            Ok::<_, GatewayError>((dropped, forwarding::was_off(&store)?))
        };
        let (dropped, needs_maintenance) = blocking(update).await?;

        self.shared
            .change_uplink(|uplink| uplink.handle_forwarding(needs_maintenance));
        self.sources
            .forwarding
            .replace(forwarding_warning(&dropped));
        Ok(())
    }

    async fn apply_to_kernel(
        &mut self,
        layouts: Arc<[Layout]>,
        table_size: u32,
    ) -> Result<Results, GatewayError> {
        let mut kernel = match self.kernel.take() {
            Some(kernel) => kernel,
            None => {
                let namespace = self.dependencies.namespace.clone();
                let namespace =
                    namespace.ok_or_else(|| io::Error::other("there is no datapath"))?;
                let run_dir = self.dependencies.run_dir.clone();
                let mesh_ports = self.dependencies.mesh_ports;
                blocking(move || Kernel::open(run_dir, &namespace, mesh_ports, tables::set)).await?
            }
        };

        let extent = mem::replace(&mut self.extent, Extent::Changed);
        let apply = move || (kernel.apply(&layouts, table_size, extent), kernel);
        let (results, kernel) = blocking(apply).await;
        self.kernel = Some(kernel);
        results
    }
}

fn own_addresses(addresses: &[InterfaceAddress]) -> Vec<OwnAddress> {
    let ingress = tables::ingress();
    let own = addresses.iter().map(|own| OwnAddress {
        address: own.net.addr(),
        leads_to_containers: ingress.leads_to_containers(&own.interface),
        interface: own.interface.clone(),
    });
    own.collect()
}

fn non_public(addresses: &[InterfaceAddress]) -> io::Result<NonPublic> {
    let of_interfaces = NonPublic::new(addresses.iter().map(|own| own.net));
    Ok(of_interfaces.with_local(route::local_destinations()?))
}

fn unserved_warning(problems: Vec<String>) -> Option<Warning> {
    let remedy = "check those hosts and the network to them, or start the service on another host";
    combine(Code::PORT_CLOSED, problems, remedy).map(|warning| warning.local().symptom())
}

fn port_warning(code: Code, problems: Vec<String>, is_outage: bool) -> Option<Warning> {
    let remedy = "free the port, or change the label works.weave.publish; the daemon keeps \
                  retrying, and `weave status ports` shows where each port is open";
    combine(code, problems, remedy).map(|warning| warning.outage_if(is_outage))
}

#[cfg(any(test, feature = "test-utils"))]
impl Gateways {
    /// Returns a handle without a task, for tests whose containers ask for no gateway.
    pub fn in_memory(networks: Networks) -> Self {
        let config = Config {
            me: weave_common::types::PeerId::from_bytes([1; 16]),
            allowed: Vec::new(),
            accepted: Vec::new(),
            dns_server: None,
            has_ipv6: false,
        };
        let store = Store::at("/nonexistent");
        let egress = Egress::for_test(Path::new("/nonexistent"));
        Self::new(config, networks, egress, store.clone(), store)
    }

    /// Stands in for the task on a host whose gateways work, but whose Docker cannot create the
    /// uplink network.
    pub async fn run_without_uplink(self) {
        self.0.uplink.send_replace(Uplink::new(UplinkNetwork::Ipv4));
        self.set_uplink(UplinkNetwork::Absent);
        loop {
            self.0.wake.notified().await;
            for caller in mem::take(&mut *self.0.waiting.lock()) {
                let _ = caller.send(Failures::new());
            }
        }
    }
}
