//! The kernel-backed datapath.
//!
//! Each segment has one bridge, and each container is attached to it by a veth pair. VXLAN devices
//! and the tunnel's tap connect the bridge to other hosts. Netlink calls block, so they run
//! on the blocking thread pool with a timeout.

mod devices;
mod forwarding;
mod probe;
pub mod probe_frame;
mod resolution;
mod underlay;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use devices::{Devices, Errors};
use parking_lot::{Mutex, MutexGuard};
pub use probe::ProbeSockets;
use probe::ProbeTargets;
use resolution::Resolution;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::debug;
use weave_common::forwarding::Forwarding;
use weave_common::types::{EndpointId, Mac, PeerId, SegmentId};
use weave_linux::fdb::{self, Learning};
use weave_linux::link::LinkTraffic;
use weave_linux::netlink::{self, Netlink, NetlinkError};
use weave_linux::netns::NetNs;
use weave_linux::packet::PacketSocket;
use weave_linux::{memory, sysctl};
use weave_tunnel::{Output, Tunnel, TunnelConfig, TunnelError};

use super::{Datapath, DatapathError, DesiredState, Inventory, Learned, SegmentSpec, frames};

/// Name of the network namespace that holds the segments' devices.
pub const NAMESPACE: &str = "weave";

/// Default timeout for an operation. Docker retries a plugin call after 10 seconds (docker,
/// `pkg/plugins/client.go`).
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Timeout for updating a forwarding table and for creating a port.
///
/// No Docker call waits for a forwarding update. With 100,000 containers it needs two seconds of
/// CPU time, which can take much longer on a busy host. Port creation must report its result even
/// after the requester has given up, because the port then has to be removed.
const LONG_TIMEOUT: Duration = Duration::from_secs(120);

/// Datapath configuration.
#[derive(Debug, Clone)]
pub struct DatapathConfig {
    /// Path to the host's `/run` directory.
    pub run_dir: PathBuf,
    /// VXLAN UDP port. Must be the same on all hosts.
    pub vxlan_port: u16,
}

/// The kernel's errors that make this host flood traffic that it would otherwise prune.
#[derive(Debug, Clone, Default)]
pub struct PruningLimits {
    /// Why multicast over VXLAN is flooded.
    pub multicast: Option<String>,
    /// Why ARP requests and neighbour solicitations are flooded.
    pub resolution: Option<String>,
}

/// Handle to this host's datapath. Clones refer to the same datapath.
///
/// If the datapath cannot be opened, the daemon keeps running with an
/// [`unavailable`](Self::unavailable) handle, whose operations return the reason as an error.
#[derive(Debug, Clone)]
pub struct HostDatapath {
    /// The datapath, or the reason why it is unavailable.
    inner: Result<Arc<Inner>, Arc<DatapathError>>,
}

#[derive(Debug)]
struct Inner {
    weave: NetNs,
    devices: Mutex<Devices>,
    /// Set once the tunnel has started.
    tunnel: Arc<OnceLock<Arc<Tunnel>>>,
    /// Netlink socket for FDB dumps. Dumping 100,000 entries takes half a second, which must not
    /// delay Docker's calls. The lock also serialises forwarding updates, so that the latest one
    /// wins.
    reader: Mutex<Netlink>,
    /// Netlink socket for deleting devices, which is slow and can hang indefinitely.
    teardown: Mutex<Netlink>,
    /// Serialises segment creation and removal, which would otherwise undo each other.
    segments: Mutex<()>,
    /// Has its own lock, because loading 100,000 addresses must not delay Docker's calls.
    resolution: Mutex<Resolution>,
    /// The result of the latest forwarding update, so that status requests wait for no other lock.
    pruning_limits: Mutex<PruningLimits>,
    announcer: PacketSocket,
    /// Subscription to bridge learning events, opened on first use.
    learning: tokio::sync::Mutex<Option<Learning>>,
    probed: Arc<Mutex<ProbeTargets>>,
    /// Path to the host's `/run` directory.
    run_dir: PathBuf,
}

impl HostDatapath {
    /// Opens the datapath, treating the calling thread's network namespace as the host's.
    ///
    /// Creates the `weave` namespace if necessary, and adopts any devices in it without modifying
    /// them. Missing kernel features are not an error here. They are reported by
    /// [`limitations`](Self::limitations).
    ///
    /// # Errors
    /// Fails if network namespaces, netlink or packet sockets are unavailable.
    pub fn open(config: &DatapathConfig) -> Result<Self, DatapathError> {
        let host = NetNs::current().map_err(unsupported("the host's network namespace"))?;
        let weave = NetNs::persistent(&config.run_dir, NAMESPACE)
            .map_err(unsupported("network namespaces"))?;

        // Both steps are retried later by `pin_namespace` and `limitations`, which report errors.
        let _ = weave.keep(&config.run_dir, NAMESPACE);
        let _ = disable_bridge_netfilter(&weave);

        let tunnel = Arc::default();
        let devices = Devices::open(host, weave.clone(), config.vxlan_port, Arc::clone(&tunnel))?;

        let inner = Inner {
            devices: Mutex::new(devices),
            tunnel,
            reader: Mutex::new(open_netlink(&weave)?),
            teardown: Mutex::new(open_netlink(&weave)?),
            segments: Mutex::new(()),
            resolution: Mutex::new(Resolution::new(weave.clone())),
            pruning_limits: Mutex::default(),
            announcer: PacketSocket::open(&weave).map_err(unsupported("packet sockets"))?,
            learning: tokio::sync::Mutex::default(),
            probed: Arc::default(),
            weave,
            run_dir: config.run_dir.clone(),
        };
        Ok(Self {
            inner: Ok(Arc::new(inner)),
        })
    }

    /// Creates a handle whose operations always fail with `reason`.
    pub fn unavailable(reason: DatapathError) -> Self {
        Self {
            inner: Err(Arc::new(reason)),
        }
    }

    /// Returns `true` if the datapath was opened successfully.
    pub fn is_available(&self) -> bool {
        self.inner.is_ok()
    }

    fn inner(&self) -> Result<&Arc<Inner>, DatapathError> {
        let inner = self.inner.as_ref();
        inner.map_err(|error| DatapathError::Unsupported {
            what: "the datapath",
            reason: error.to_string(),
        })
    }

    /// Starts the tunnel with all current segments and no peers.
    ///
    /// The caller should retry until this succeeds. Does nothing if the datapath is unavailable.
    ///
    /// # Errors
    /// Fails if the UDP port is in use or the threads cannot be spawned.
    pub fn start_tunnel(
        &self,
        config: TunnelConfig,
        output: impl Fn(Output) + Send + 'static,
    ) -> Result<(), TunnelError> {
        let Ok(inner) = &self.inner else {
            return Ok(());
        };

        let tunnel = Tunnel::start(config, output)?;
        // Cannot already be set: a second tunnel would have failed to bind the port.
        let _ = inner.tunnel.set(Arc::new(tunnel));

        inner.devices().sync_all_to_tunnel();
        Ok(())
    }

    /// Returns the tunnel if it has been started.
    pub fn tunnel(&self) -> Option<Arc<Tunnel>> {
        self.inner.as_ref().ok()?.tunnel.get().cloned()
    }

    /// Calls `f` if the tunnel is running. The call is not replayed if the tunnel starts later.
    pub fn with_tunnel(&self, f: impl FnOnce(&Tunnel)) {
        if let Some(tunnel) = self.tunnel() {
            f(&tunnel);
        }
    }

    /// Returns one error for each required kernel feature that is missing.
    ///
    /// The result is not cached, because a module may be loaded at any time.
    ///
    /// # Errors
    /// Fails if the datapath is unavailable or the kernel does not respond in time.
    pub async fn limitations(&self) -> Result<Vec<DatapathError>, DatapathError> {
        self.run("detect kernel features", |inner| Ok(inner.limitations()))
            .await
    }

    /// Returns the kernel limitations that have prevented pruning.
    pub fn pruning_limits(&self) -> PruningLimits {
        match &self.inner {
            Ok(inner) => inner.pruning_limits.lock().clone(),
            Err(_) => PruningLimits::default(),
        }
    }

    /// Makes the kernel flood multicast and ARP requests from now on.
    ///
    /// Call this before exiting. Otherwise, hosts whose containers join a group while the daemon is
    /// stopped do not receive it.
    ///
    /// # Errors
    /// Fails if the datapath is unavailable or the kernel's entries cannot be removed.
    pub async fn stop_pruning(&self) -> Result<(), DatapathError> {
        self.run("stop pruning multicast", |inner| {
            let stopped = inner.devices().stop_pruning();
            inner.resolution.lock().stop();
            stopped
        })
        .await
    }

    /// Undoes the changes of other programs to the table that prunes ARP requests.
    ///
    /// # Errors
    /// Fails if the datapath is unavailable or the kernel does not respond in time.
    pub(crate) async fn restore_resolution(&self) -> Result<(), DatapathError> {
        self.run("restore the pruning of ARP requests", |inner| {
            inner.resolution.lock().restore();
            Ok(())
        })
        .await
    }

    /// Returns the network namespace that holds the devices.
    ///
    /// # Errors
    /// Fails if the datapath is unavailable.
    pub fn namespace(&self) -> Result<&NetNs, DatapathError> {
        Ok(&self.inner()?.weave)
    }

    /// Ensures that the device namespace outlives the daemon. Returns `true` if another program had
    /// deleted the namespace's name and it had to be restored.
    ///
    /// # Errors
    /// Fails if the namespace cannot be pinned. Containers then lose their ports when the daemon
    /// exits.
    pub async fn pin_namespace(&self) -> Result<bool, DatapathError> {
        self.run("pin the device namespace", |inner| {
            // `br_netfilter` may have been loaded in the meantime. `limitations` reports failures.
            let _ = disable_bridge_netfilter(&inner.weave);

            inner
                .weave
                .keep(&inner.run_dir, NAMESPACE)
                .map_err(|error| DatapathError::Step {
                    step: format!("pin network namespace {NAMESPACE}"),
                    reason: error.to_string(),
                })
        })
        .await
    }

    /// Returns the VXLAN traffic counters of each segment, keyed by [`tag`](SegmentId::tag).
    pub async fn vxlan_traffic(&self) -> Result<BTreeMap<u32, LinkTraffic>, DatapathError> {
        self.query("read VXLAN traffic counters", |devices| {
            let mut by_segment = BTreeMap::<u32, LinkTraffic>::new();
            for (name, traffic) in devices.in_weave.traffic()? {
                if let Some(tag) = devices::vxlan_tag(&name) {
                    by_segment.entry(tag).or_default().add(traffic);
                }
            }
            Ok(by_segment)
        })
        .await
    }

    /// Returns the number of frames that the taps have dropped before the tunnel read them.
    pub async fn tap_drops(&self) -> Result<u64, DatapathError> {
        let what = "read the drop counters of the taps";
        self.run(what, move |inner| {
            let drops = inner.devices().count_tap_drops();
            drops.map_err(step(|| what.to_owned()))
        })
        .await
    }

    /// Disconnects the tunnel from all bridges. Call this before exiting, which would otherwise take
    /// longer with every segment.
    ///
    /// # Errors
    /// Fails if the datapath is unavailable.
    pub async fn close_taps(&self) -> Result<(), DatapathError> {
        self.run("close the taps", |inner| {
            let taps = inner.devices().taps();
            thread::scope(|scope| {
                for tap in &taps {
                    // The exit closes any tap that is left.
                    let _ = thread::Builder::new().spawn_scoped(scope, || tap.close());
                }
            });
            Ok(())
        })
        .await
    }

    /// Lets a joining container receive [large frames](weave_linux::large_frames). If it
    /// `may_send` them, it does so on a segment that has no VXLAN devices.
    ///
    /// # Errors
    /// Fails if the endpoint has no port, or Docker has already moved its interface.
    pub async fn allow_large_frames(
        &self,
        endpoint: &EndpointId,
        may_send: bool,
    ) -> Result<(), DatapathError> {
        let endpoint = endpoint.clone();
        self.query("allow large frames", move |devices| {
            devices.allow_large_frames(&endpoint, may_send)
        })
        .await
    }

    /// Creates the sockets that send and receive VXLAN probes.
    ///
    /// # Errors
    /// Fails if the datapath is unavailable or the file descriptor limit is reached.
    pub fn probe_sockets(&self, me: PeerId) -> Result<ProbeSockets, DatapathError> {
        let inner = self.inner()?;
        ProbeSockets::new(me, inner.weave.clone(), Arc::clone(&inner.probed))
            .map_err(io::Error::from)
            .map_err(unsupported("VXLAN probes"))
    }

    /// Replaces the set of peers that VXLAN probes can reach, given their underlay addresses.
    ///
    /// # Errors
    /// Fails if a probe device cannot be created. Peers that need it are then not probed.
    pub async fn set_probed(&self, peers: BTreeMap<PeerId, IpAddr>) -> Result<(), DatapathError> {
        self.run("set up VXLAN probes", move |inner| {
            inner.devices().set_probed(&inner.probed, peers)
        })
        .await
    }

    /// Runs a netlink query. `what` names the operation in error messages.
    async fn query<T: Send + 'static>(
        &self,
        what: &'static str,
        query: impl FnOnce(&mut Devices) -> netlink::Result<T> + Send + 'static,
    ) -> Result<T, DatapathError> {
        self.run(what, move |inner| {
            let result = query(&mut inner.devices());
            result.map_err(step(|| what.to_owned()))
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        what: &'static str,
        call: impl FnOnce(&Inner) -> Result<T, DatapathError> + Send + 'static,
    ) -> Result<T, DatapathError> {
        self.run_with_timeout(CALL_TIMEOUT, what, call).await
    }

    /// Runs `call` on the blocking thread pool. After a timeout, it continues in the background.
    async fn run_with_timeout<T: Send + 'static>(
        &self,
        limit: Duration,
        what: &'static str,
        call: impl FnOnce(&Inner) -> Result<T, DatapathError> + Send + 'static,
    ) -> Result<T, DatapathError> {
        let inner = Arc::clone(self.inner()?);
        let task = spawn_blocking(move || call(&inner));

        let reason = match timeout(limit, task).await {
            Ok(Ok(result)) => return result,
            Ok(Err(cancelled)) => cancelled.to_string(),
            Err(_) => format!(
                "timed out after {} s waiting for the kernel",
                limit.as_secs()
            ),
        };
        Err(DatapathError::Step {
            step: what.to_owned(),
            reason,
        })
    }
}

impl Inner {
    fn devices(&self) -> MutexGuard<'_, Devices> {
        self.devices.lock()
    }

    fn limitations(&self) -> Vec<DatapathError> {
        let mut limitations = self.devices().missing_device_types();
        if let Err(error) = disable_bridge_netfilter(&self.weave) {
            limitations.push(error);
        }
        limitations
    }

    fn ensure_segment(&self, spec: SegmentSpec) -> Result<(), DatapathError> {
        let _guard = self.segments.lock();
        self.devices().ensure_segment(spec)
    }

    fn set_forwarding(
        &self,
        segment: &SegmentId,
        forwarding: Forwarding,
    ) -> Result<(), DatapathError> {
        // Held throughout, so that a slow update cannot overwrite a later one.
        let mut reader = self.reader.lock();
        let neighbours = forwarding.neighbours.clone();
        let displaced = forwarding.displaced.clone();
        let bridge_to_dump = self.devices().set_desired_forwarding(segment, forwarding)?;

        // A dump is slow, so it runs without the lock on the devices, which Docker's calls need.
        let mut dump = None;
        if let Some(bridge) = bridge_to_dump {
            debug!(%segment, "reading the forwarding table back from the kernel");
            let failed = || format!("read the forwarding table of {segment}");
            dump = Some(reader.fdb(bridge).map_err(step(failed))?);
        }
        let result = self.devices().apply_forwarding(segment, dump);

        // The pruning of ARP requests does not depend on the FDB, so update it even after an error.
        let multicast = self.devices().mdb_unsupported.clone();
        let mut resolution = self.resolution.lock();
        resolution.displace(segment.tag(), displaced);
        resolution.set(segment.tag(), neighbours);
        *self.pruning_limits.lock() = PruningLimits {
            multicast,
            resolution: resolution.failure().map(str::to_owned),
        };

        // Dumping and diffing the entries of 100,000 containers allocates 40 MB.
        if bridge_to_dump.is_some() {
            memory::release();
        }
        result
    }

    /// Applies `changes` and returns all learned addresses. With `None`, reloads them from the
    /// kernel instead.
    fn learned(
        &self,
        changes: Option<Vec<(fdb::Learned, bool)>>,
    ) -> Result<Learned, DatapathError> {
        if let Some(changes) = changes {
            return Ok(self.devices().update_learned(changes));
        }

        let failed = || "list learned MAC addresses".to_owned();
        let entries = self.reader.lock().learned().map_err(step(failed))?;
        Ok(self.devices().replace_learned(entries))
    }

    fn remove_segment(&self, tag: u32) -> Result<(), DatapathError> {
        // Take this lock first. It may be held indefinitely, and waiting for it while holding
        // `segments` would block the creation of new segments.
        let mut netlink = self.teardown.lock();
        self.resolution.lock().displace(tag, BTreeSet::new());
        self.resolution.lock().set(tag, None);

        let _guard = self.segments.lock();
        self.devices().forget_segment(tag);

        let mut errors = Errors::default();
        for name in devices::names(tag) {
            let deleted = netlink.delete_link(&name);
            errors.record(deleted.map_err(step(|| format!("remove {name}"))));
        }
        errors.into_result()
    }

    fn remove_port(&self, port: &str) -> Result<(), DatapathError> {
        let failed = || format!("remove port {port}");
        if !devices::is_port(port) {
            return Err(DatapathError::Step {
                step: failed(),
                reason: "not a container port name".to_owned(),
            });
        }

        let mut netlink = self.teardown.lock();
        let Some(link) = netlink.link(port).map_err(step(failed))? else {
            return Ok(());
        };
        netlink.delete_link(port).map_err(step(failed))?;
        drop(netlink);

        self.devices().handle_port_removed(&link)
    }

    fn announce(
        &self,
        segment: &SegmentId,
        mac: Mac,
        addresses: &[IpAddr],
    ) -> Result<(), DatapathError> {
        let bridge = self.devices().segment(segment)?.bridge;

        for address in addresses {
            let frame = frames::announcement(mac, *address);
            if address.is_ipv4() {
                self.announcer
                    .send(bridge, &frame)
                    .map_err(step(|| format!("announce {address} at {mac}")))?;
                continue;
            }

            // The bridge would also flood the frame to its owner, whose kernel would log an address
            // conflict (`ndisc_recv_na`).
            let ports = self.devices().ports_except(bridge, mac)?;
            for port in ports {
                // Like the bridge, skip a port that is down or has just been removed.
                if let Err(error) = self.announcer.send(port, &frame) {
                    debug!(%error, port, %address, "skipped a port for an announcement");
                }
            }
        }
        Ok(())
    }
}

impl Datapath for HostDatapath {
    async fn inventory(&self) -> Result<Inventory, DatapathError> {
        self.run("list devices", |inner| inner.devices().inventory())
            .await
    }

    async fn apply(&self, desired: DesiredState) -> Result<(), DatapathError> {
        let (limit, what) = match desired {
            DesiredState::Forwarding(..) => (LONG_TIMEOUT, "set up forwarding"),
            DesiredState::Port(_) => (LONG_TIMEOUT, "attach a container"),
            _ => (CALL_TIMEOUT, "configure network devices"),
        };

        self.run_with_timeout(limit, what, move |inner| match desired {
            DesiredState::Segment(spec) => inner.ensure_segment(spec),
            DesiredState::NoSegment(tag) => inner.remove_segment(tag),
            DesiredState::Forwarding(segment, forwarding) => {
                inner.set_forwarding(&segment, forwarding)
            }
            DesiredState::Announced(segment, mac, addresses) => {
                inner.announce(&segment, mac, &addresses)
            }
            DesiredState::Port(port) => inner.devices().add_port(&port),
            DesiredState::NoPort(port) => inner.remove_port(&port),
        })
        .await
    }

    async fn learned(&self) -> Result<Learned, DatapathError> {
        let Ok(inner) = &self.inner else {
            // Without a datapath, nothing is ever learned.
            return std::future::pending().await;
        };

        // Subscribe before the first full load, so that no change in between is missed.
        let mut learning = inner.learning.lock().await;
        let changes = match &*learning {
            Some(learning) => {
                let changes = learning.changes().await;
                changes.map_err(step(|| "receive bridge FDB notifications".to_owned()))?
            }
            None => {
                let opened = Learning::listen(&inner.weave);
                *learning = Some(opened.map_err(unsupported("bridge FDB notifications"))?);
                None
            }
        };

        let learned = self
            .run("list learned MAC addresses", |inner| inner.learned(changes))
            .await;
        if learned.is_err() {
            // The kernel does not repeat notifications, so make the next call do a full reload.
            *learning = None;
        }
        learned
    }
}

/// Stops bridged packets from traversing netfilter in `namespace`. The namespace has no rules for
/// them, but with `br_netfilter` loaded the traversal still costs CPU time.
fn disable_bridge_netfilter(namespace: &NetNs) -> Result<(), DatapathError> {
    let names = ["iptables", "ip6tables", "arptables"]
        .map(|name| format!("net/bridge/bridge-nf-call-{name}"));
    sysctl::set(namespace, &names, "0").map_err(unsupported("bridges without netfilter"))
}

fn open_netlink(namespace: &NetNs) -> Result<Netlink, DatapathError> {
    Netlink::open(namespace).map_err(unsupported("netlink"))
}

/// Returns a function for `map_err` that reports `what` as unusable on this host.
fn unsupported<E: Into<NetlinkError>>(what: &'static str) -> impl FnOnce(E) -> DatapathError {
    move |error| {
        let error = error.into();
        let reason = error.to_string();
        if error.is_shortage() {
            return DatapathError::Shortage { what, reason };
        }
        DatapathError::Unsupported { what, reason }
    }
}

/// Returns a function for `map_err` that names the failed step.
fn step<E: Into<NetlinkError>>(step: impl FnOnce() -> String) -> impl FnOnce(E) -> DatapathError {
    move |error| DatapathError::Step {
        step: step(),
        reason: error.into().to_string(),
    }
}
