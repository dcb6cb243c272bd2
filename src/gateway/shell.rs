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
use tracing::debug;

use super::addresses::Station;
use super::applied::{Failures, LastApplied};
use super::egress::Egress;
use super::findings::{Findings, combine, forwarding_warning, overlap_warning};
use super::kernel::host_rules;
use super::kernel::{self, Kernel, Results};
use super::label::Request;
use super::layout::Layout;
use super::restriction::RestrictedEndpoint;
use super::state::ranks::{Claimant, Ranks};

use super::GatewayError;
use super::kernel::uplink::UplinkNetwork;
use super::kernel::{forwarding, limit, transit};
use super::sockets::{HostBinder, Reservations, Reserved};
use super::state::scope::{Config, OwnAddress};
use super::state::{
    Admission, GatewayCondition, LINGER, OutsideAddresses, Running, State, Stored, Unreported,
};
use super::status::PortStatus;
use crate::common::port_range::PortRange;
use crate::common::store::{Discard, Document, Saved, Store};
use crate::common::task::blocking;
use crate::common::tick;
use crate::common::types::{EndpointId, NetworkId};
use crate::common::warnings::{Warning, Warnings};
use crate::firewall::port_filter::MeshPorts;
use crate::firewall::source_filter::Protected;
use crate::firewall::tables;
use crate::linux::interfaces::{self, InterfaceAddress};
use crate::linux::netlink::{Netlink, NetlinkError};
use crate::linux::netns::NetNs;
use crate::linux::route;
use crate::mesh::{Kind, MeshEvent, MeshEvents, Records};
use crate::network::Networks;
use crate::policy::NonPublic;

/// The gateways and their containers. Without it, the containers must be restarted.
const DOCUMENT: Document<Stored, Discard> = Document::new("gateways");

/// The services that claim ports. Those of this host must keep their ranks after a reboot.
const CLAIMANTS: Document<BTreeSet<Claimant>, Discard> = Document::new("port-claimants");

/// Interval for repairs and retries, and for noticing new addresses of the host.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum time between two inspections of the kernel, which gives a probe time to arrive.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);

/// How long a starting container waits for Docker to create the uplink network. After that, its
/// first outbound packets may be lost.
const UPLINK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a starting container waits for its ports to be opened on this host.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a container that needs a gateway must not start.
#[derive(Debug, Error)]
#[error(
    "cannot set up the gateway for works.weave.publish, works.weave.egress or \
     works.weave.gateway: {0}; see `weave status`"
)]
pub(crate) struct NoGateway(String);

/// What the task needs besides the state.
pub(crate) struct Dependencies<P> {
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
    pub warnings: Warnings,
}

/// A cloneable handle to the gateways of this host.
#[derive(Debug, Clone)]
pub(crate) struct Gateways(Arc<Shared>);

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
    needed_uplink: watch::Sender<UplinkNetwork>,
    /// `None` until Docker has reported its networks.
    actual_uplink: watch::Sender<Option<UplinkNetwork>>,
}

/// The task that owns everything outside the process.
struct Worker<P> {
    shared: Arc<Shared>,
    dependencies: Dependencies<P>,
    /// `None` while there are no gateways, so that other hosts pay for no threads or sockets.
    kernel: Option<Kernel>,
    /// Whether the kernel may have gateways that the state does not.
    has_leftovers: bool,
    reservations: Reservations<HostBinder>,
    saved: Saved<Stored>,
    saved_claimants: Saved<BTreeSet<Claimant>>,
    /// What the kernel got in the last update that reached all gateways.
    last_applied: LastApplied,
    /// The host's addresses, as of the last update with gateways or ports on any host.
    addresses: Vec<InterfaceAddress>,
    /// What the sources of containers are checked with, once that has been set.
    protected: Option<Protected>,
    /// What the last update needed. Forwarding is turned on only when this changes, as Docker does.
    last_needed: UplinkNetwork,
    maintains_forwarding: bool,
    next_inspection: Instant,
}

impl Gateways {
    /// How long an unused gateway is kept.
    pub(crate) const LINGER: Duration = LINGER;

    /// Restores the state from the stores, of which the first must be cleared on reboot. Nothing
    /// happens until [`run`](Self::run) is called.
    pub(crate) fn new(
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

        // The rules are still in place, so lookups need not wait for the first update.
        let restricted = state.restricted();
        if !restricted.is_empty() {
            egress.set_non_public(non_public(&interfaces::addresses().unwrap_or_default()));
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
            needed_uplink: watch::Sender::new(state.uplink_network()),
            actual_uplink: watch::Sender::new(None),
            state: Mutex::new(state),
        }))
    }

    /// Maintains the gateways until the mesh shuts down.
    pub(crate) async fn run<P: Fn(Kind, Records)>(self, dependencies: Dependencies<P>) {
        let worker = Worker {
            has_leftovers: !kernel::existing(&dependencies.run_dir).is_empty(),
            saved: Saved::load(&DOCUMENT, &self.0.runtime_store),
            saved_claimants: Saved::load(&CLAIMANTS, &self.0.durable_store),
            // The first update also removes a table that a saved ruleset has brought back.
            maintains_forwarding: true,
            last_needed: UplinkNetwork::Absent,
            addresses: Vec::new(),
            shared: self.0,
            dependencies,
            kernel: None,
            reservations: Reservations::inherit(),
            last_applied: LastApplied::default(),
            protected: None,
            next_inspection: Instant::now(),
        };
        worker.run().await;
    }

    /// Routes an endpoint that has joined `network` through a gateway, if its container or its
    /// network asks for that. Returns the addresses for its default routes, if so.
    ///
    /// `mtu` is that of its interface, in bytes.
    ///
    /// # Errors
    /// Fails if the gateway does not work. The caller must then remove the port.
    pub(crate) async fn admit(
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

        // The ports are read under the lock, or they could lack an endpoint that was admitted meanwhile.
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

    /// Waits briefly for Docker to have the uplink network that the admitted endpoints need.
    pub(crate) async fn wait_for_uplink(&self) {
        // While Docker restarts, it reports nothing, and restores the network by itself.
        let needed = *self.0.needed_uplink.borrow();
        let mut actual = self.0.actual_uplink.subscribe();
        let is_enough = actual.wait_for(|actual| actual.is_none_or(|actual| actual >= needed));
        if timeout(UPLINK_TIMEOUT, is_enough).await.is_err() {
            debug!("starting the container without the uplink network");
        }
    }

    /// Records whether Docker has given an endpoint its container's default route, and waits
    /// briefly for its ports to be opened or closed.
    pub(crate) async fn set_default_route(&self, endpoint: &EndpointId, has_it: bool) {
        let handle = |state: &mut State| state.handle_default_route(endpoint, has_it);
        if self.0.change(handle) {
            let _ = timeout(PUBLISH_TIMEOUT, self.0.update()).await;
        } else {
            self.0.wake.notify_one();
        }
    }

    /// Records that Docker has loaded the driver anew, and so may have forgotten its endpoints.
    pub(crate) fn handle_activation(&self) {
        self.0.state.lock().handle_activation();
    }

    /// Returns whether the container in `sandbox` has its default route through an endpoint that
    /// Docker may have forgotten.
    pub(crate) fn has_forgotten_route(&self, sandbox: &Path) -> bool {
        self.0.state.lock().has_forgotten_route(sandbox)
    }

    /// Returns whether an endpoint has its container's default route, or `None` if it has no
    /// gateway.
    pub(crate) fn has_default_route(&self, endpoint: &EndpointId) -> Option<bool> {
        self.0.state.lock().has_default_route(endpoint)
    }

    /// Reports the running containers that publish ports, by endpoint.
    pub(crate) fn set_running(&self, running: &BTreeMap<EndpointId, Running>) {
        if self.0.state.lock().handle_running(running) {
            self.0.wake.notify_one();
        }
    }

    /// Sets the addresses at which this host opens published ports, and the ports that it opens for
    /// other hosts. Waits briefly for ports to be opened or closed.
    pub(crate) async fn set_consent(&self, addresses: Vec<IpNet>, ports: Vec<PortRange>) {
        self.0.state.lock().handle_consent(addresses, ports);
        let _ = timeout(PUBLISH_TIMEOUT, self.0.update()).await;
    }

    /// Subscribes to the addresses from which the host sees the routed containers.
    pub(crate) fn outside_addresses(&self) -> watch::Receiver<OutsideAddresses> {
        self.0.outside_addresses.subscribe()
    }

    /// Subscribes to what the uplink network must support.
    pub(crate) fn needed_uplink(&self) -> watch::Receiver<UplinkNetwork> {
        self.0.needed_uplink.subscribe()
    }

    /// Reports what Docker's uplink network supports.
    pub(crate) fn set_uplink(&self, actual: UplinkNetwork) {
        if self.0.actual_uplink.send_replace(Some(actual)) != Some(actual) {
            self.0.wake.notify_one();
        }
    }

    /// Returns the endpoints with outbound policy.
    pub(crate) fn restricted(&self) -> Vec<RestrictedEndpoint> {
        self.0.state.lock().restricted()
    }

    /// Returns the published ports of all hosts.
    pub(crate) fn status(&self) -> Vec<PortStatus> {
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
            // The daemon is shutting down, and Docker must not be told that all is well.
            Err(_) => std::future::pending().await,
        }
    }
}

impl<P: Fn(Kind, Records)> Worker<P> {
    async fn run(mut self) {
        // The gateways of a previous daemon keep working until the cached records are replayed.
        loop {
            match self.dependencies.mesh_events.recv().await {
                Some(MeshEvent::Current) => break,
                Some(event) => drop(self.shared.state.lock().handle_mesh_event(event)),
                None => return,
            }
        }

        // A saved ruleset may have brought back the host's table.
        if !self.has_leftovers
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

            let needs_repairs = self.has_leftovers
                || self.maintains_forwarding
                || !self.saved_claimants.content().is_empty()
                || !shared.state.lock().is_idle();
            is_changed = tokio::select! {
                () = shared.wake.notified() => true,
                _ = repairs.tick(), if needs_repairs => {
                    shared.find_default_routes(&self.dependencies.run_dir).await;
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
        self.shared.state.lock().handle_time(Instant::now());
        let (reserved, mut port_problems) = self.reserve_ports().await;
        let (layouts, restricted) = {
            let mut state = self.shared.state.lock();
            (state.plan(&reserved, Instant::now()), state.restricted())
        };
        self.save();

        let transit_failures = self.join_transit(&layouts).await;
        let limit = limit::connections_per_port();
        self.update_egress(&restricted, Egress::retain).await;
        let results = self.apply(&layouts, limit).await;
        self.update_egress(&restricted, Egress::add).await;
        let (applied, failures, mut problems) = self.last_applied.update(&layouts, results);

        self.release_transit(&layouts, &applied).await;
        self.inspect(&layouts).await;
        let records = self.shared.state.lock().records(&applied, route::is_local);
        (self.dependencies.publish)(Kind::GATEWAY, records);

        self.protect_sources().await;

        for (segment, reason) in transit_failures.iter().chain(&failures) {
            problems.push(format!(
                "the gateway of segment {segment} does not work: {reason}"
            ));
        }
        let state = self.shared.state.lock();
        port_problems.extend(state.problems());
        let warnings = &self.dependencies.warnings;
        warnings.note("gateways", gateway_warning(problems));
        warnings.note("published ports", port_warning(port_problems));
        warnings.note("gateway range", overlap_warning(&layouts, &self.addresses));
        state.monitor.report(warnings, limit);
        failures
    }

    async fn update_egress(
        &mut self,
        restricted: &[RestrictedEndpoint],
        update: fn(&Egress, &[RestrictedEndpoint]),
    ) {
        let egress = self.shared.egress.clone();
        if !restricted.is_empty() || !egress.is_empty() {
            let restricted = restricted.to_vec();
            blocking(move || update(&egress, &restricted)).await;
        }
    }

    async fn reserve_ports(&mut self) -> (Reserved, Vec<String>) {
        if !self.shared.state.lock().is_idle() {
            match blocking(interfaces::addresses).await {
                Ok(addresses) => self.addresses = addresses,
                Err(error) => debug!(%error, "failed to list the addresses; keeping the last ones"),
            }
            let own = own_addresses(&self.addresses);
            let non_public = non_public(&self.addresses);
            self.shared.egress.set_non_public(non_public.clone());

            let mut state = self.shared.state.lock();
            state.handle_addresses(own);
            state.handle_non_public(non_public);
        }

        let wanted = self.shared.state.lock().wanted_ports();
        self.reservations.reserve(&wanted)
    }

    /// Reads what the rules have recorded, unless that has just been done.
    async fn inspect(&mut self, layouts: &[Layout]) {
        let now = Instant::now();
        if self.kernel.is_some() && now < self.next_inspection {
            return;
        }

        let findings = match self.kernel.take() {
            Some(mut kernel) => {
                // Without Docker's network, the probes would only repeat the warning about that.
                let needed = *self.shared.needed_uplink.borrow();
                let may_probe = *self.shared.actual_uplink.borrow() >= Some(needed);
                let layouts = layouts.to_vec();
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
    /// lost its interface, so that the next update creates a new one.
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

    async fn apply(&mut self, layouts: &[Layout], limit: u32) -> Result<Results, GatewayError> {
        let mut needed = self.shared.state.lock().uplink_network();
        // Docker restores its network while it starts, and must not lose the bridge meanwhile.
        let is_unused = layouts.is_empty()
            && *self.shared.actual_uplink.borrow() == Some(UplinkNetwork::Absent);

        self.update_forwarding(needed, !is_unused).await?;

        let mut results = Results::default();
        let needs_kernel = !layouts.is_empty();
        if needs_kernel || self.has_leftovers {
            self.has_leftovers = true;
            results = self.apply_to_kernel(layouts.to_vec(), limit).await?;
        }
        if results.host_rules.is_some() {
            return Ok(results);
        }

        // Docker may open the host's firewall only now that our rules are in place. With its nftables
        // backend, it refuses IPv6 while forwarding is off.
        if needed == UplinkNetwork::DualStack && !forwarding::is_on() {
            needed = UplinkNetwork::Ipv4;
        }
        let needed_uplink = &self.shared.needed_uplink;
        needed_uplink.send_if_modified(|sent| mem::replace(sent, needed) != needed);

        if !needs_kernel && results.leftovers.is_empty() {
            self.has_leftovers = false;
            let kernel = self.kernel.take();
            blocking(move || drop(kernel)).await;
        }
        if is_unused && results.leftovers.is_empty() {
            blocking(kernel::remove_bridges).await?;
        }
        Ok(results)
    }

    /// Turns IPv6 forwarding on if the gateways have begun to need it, and off unless `is_used`.
    async fn update_forwarding(
        &mut self,
        needed: UplinkNetwork,
        is_used: bool,
    ) -> Result<(), GatewayError> {
        let must_enable = needed == UplinkNetwork::DualStack && self.last_needed != needed;
        if must_enable || self.maintains_forwarding {
            let store = self.shared.durable_store.clone();
            let update = move || {
                if must_enable {
                    forwarding::enable(&store)?;
                }
                let dropped = forwarding::maintain(&store, is_used)?;
                Ok::<_, GatewayError>((dropped, forwarding::needs_maintenance(&store)))
            };

            self.maintains_forwarding = true;
            let (dropped, maintains_forwarding) = blocking(update).await?;
            self.maintains_forwarding = maintains_forwarding;
            self.dependencies
                .warnings
                .note("ipv6 forwarding", forwarding_warning(&dropped));
        }
        self.last_needed = needed;
        Ok(())
    }

    async fn apply_to_kernel(
        &mut self,
        layouts: Vec<Layout>,
        limit: u32,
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

        let (results, kernel) = blocking(move || (kernel.apply(&layouts, limit), kernel)).await;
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

fn non_public(addresses: &[InterfaceAddress]) -> NonPublic {
    NonPublic::new(addresses.iter().map(|own| own.net))
}

fn gateway_warning(problems: Vec<String>) -> Option<Warning> {
    let remedy = "check that the kernel has the features that docs/reference/limits.md lists; \
                  the daemon keeps retrying";
    combine(problems, remedy)
}

fn port_warning(problems: Vec<String>) -> Option<Warning> {
    let remedy = "free the port, or change the label works.weave.publish; the daemon keeps \
                  retrying, and `weave status ports` shows where each port is open";
    combine(problems, remedy).map(|warning| warning.see("cannot-publish-port"))
}

#[cfg(test)]
impl Gateways {
    /// Returns a handle without a task, for tests whose containers ask for no gateway.
    pub(crate) fn in_memory(networks: Networks) -> Self {
        let config = Config {
            me: crate::common::types::PeerId::from_bytes([1; 16]),
            allowed: Vec::new(),
            accepted: Vec::new(),
            has_dns: false,
            has_ipv6: false,
        };
        let store = Store::at("/nonexistent");
        let egress = Egress::for_test(Path::new("/nonexistent"));
        Self::new(config, networks, egress, store.clone(), store)
    }

    /// Stands in for the task on a host whose gateways work, but whose Docker cannot create the
    /// uplink network.
    pub(crate) async fn run_without_uplink(self) {
        self.0.needed_uplink.send_replace(UplinkNetwork::Ipv4);
        self.set_uplink(UplinkNetwork::Absent);
        loop {
            self.0.wake.notified().await;
            for caller in mem::take(&mut *self.0.waiting.lock()) {
                let _ = caller.send(Failures::new());
            }
        }
    }
}
