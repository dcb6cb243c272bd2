//! The datapath of this host: one bridge per segment, a veth pair per container, and to other hosts the kernel's VXLAN
//! and the tunnel.

mod devices;
mod errors;
mod forwarding;
mod probe;
pub mod probe_frame;
mod remote_ports;
mod underlay;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard, OnceLock};
use std::time::Duration;

use netlink_packet_route::link::InfoKind;
use tokio::time::timeout;

use super::tunnel::{Output, Tunnel, TunnelConfig, TunnelError};
use super::{
    Datapath, DatapathError, Forwarding, Goal, Inventory, Learned, SegmentSpec, announcement,
};
use crate::linux::fdb::{self, FdbWriter, Learning};
use crate::linux::link::LinkTraffic;
use crate::linux::netlink::{self, Netlink, NetlinkError};
use crate::linux::netns::NetNs;
use crate::linux::packet::PacketSocket;
use crate::linux::{memory, sysctl};
use crate::lock::Mutex;
use crate::task::spawn_blocking;
use crate::types::{Mac, PeerId, SegmentId};
use devices::Devices;
use probe::Probed;

pub use probe::ProbeWire;

/// The name of the namespace of the segments' devices.
pub const NAMESPACE: &str = "weave";

/// How long a call may take; Docker waits 10 seconds before it tries again
/// (docker, pkg/plugins/client.go).
const CALL_DEADLINE: Duration = Duration::from_secs(8);

/// How long it may take to set the forwarding of a segment, for which no call of Docker's waits: that of 100,000 containers
/// costs two seconds of a processor, which a busy host may not get for long. And to make a port: whoever gave up before is
/// to know when it is there, because it has to be removed.
const LONG_DEADLINE: Duration = Duration::from_secs(120);

/// The settings of the datapath.
#[derive(Debug, Clone)]
pub struct DatapathConfig {
    /// The host's `/run`.
    pub run_dir: PathBuf,
    /// The UDP port of VXLAN, on all hosts.
    pub vxlan_port: u16,
}

/// The datapath of this host; cloning gives another handle. The daemon runs without one where there can be none, and
/// says why.
#[derive(Debug, Clone)]
pub struct HostDatapath {
    /// The reason where there is none.
    inner: Result<Arc<Inner>, String>,
}

#[derive(Debug)]
struct Inner {
    weave: NetNs,
    devices: Mutex<Devices>,
    /// The tunnel, once it runs.
    tunnel: Arc<OnceLock<Arc<Tunnel>>>,
    /// The connection to the kernel for reading what bridges have. 100,000 entries take half a second: no call of Docker's
    /// waits for that. Held while the forwarding of a segment is set, so that the last one given counts.
    reader: Mutex<Netlink>,
    /// The connection to the kernel for removing devices: that takes long, and sometimes for ever.
    teardown: Mutex<Netlink>,
    /// Held while a segment is made or removed: the one would undo the other.
    segments: Mutex<()>,
    announcer: PacketSocket,
    /// What tells of the bridges' learning; `None` until somebody has asked for it.
    learning: tokio::sync::Mutex<Option<Learning>>,
    probed: Arc<Mutex<Probed>>,
    /// Where the host's `/run` is seen.
    run_dir: PathBuf,
}

impl HostDatapath {
    /// Opens the datapath of the calling thread's namespace, and the namespace `weave` for the
    /// devices, which is made if need be. Devices found there are adopted untouched.
    ///
    /// What the kernel lacks is no error here; [`limits`](Self::limits) tells it.
    ///
    /// # Errors
    /// When there can be no namespace or no netlink: then no segment can have devices.
    pub fn open(config: &DatapathConfig) -> Result<Self, DatapathError> {
        let host = NetNs::current().map_err(unsupported("the host's network namespace"))?;
        let weave = NetNs::persistent(&config.run_dir, NAMESPACE);
        let weave = weave.map_err(unsupported("a network namespace"))?;
        // Both are tried again: `keep_namespace` and `limits` say why they fail.
        let _ = weave.keep(&config.run_dir, NAMESPACE);
        let _ = keep_firewall_out(&weave);
        let netlink = |namespace: &NetNs| Netlink::open(namespace).map_err(unsupported("netlink"));
        let tunnel = Arc::default();
        let devices = Devices {
            in_host: netlink(&host)?,
            in_weave: netlink(&weave)?,
            fdb: FdbWriter::open(&weave).map_err(unsupported("netlink"))?,
            host,
            weave: weave.clone(),
            vxlan_port: config.vxlan_port,
            port_user: None,
            segments: BTreeMap::new(),
            tunnel: Arc::clone(&tunnel),
        };
        let inner = Inner {
            devices: Mutex::new(devices),
            tunnel,
            reader: Mutex::new(netlink(&weave)?),
            teardown: Mutex::new(netlink(&weave)?),
            segments: Mutex::new(()),
            announcer: PacketSocket::open(&weave).map_err(unsupported("packet sockets"))?,
            learning: tokio::sync::Mutex::default(),
            probed: Arc::default(),
            weave,
            run_dir: config.run_dir.clone(),
        };
        let inner = Ok(Arc::new(inner));
        Ok(Self { inner })
    }

    /// Says for ever that there is no datapath, for this reason.
    pub fn absent(reason: String) -> Self {
        Self { inner: Err(reason) }
    }

    /// Whether there is a datapath.
    pub fn is_there(&self) -> bool {
        self.inner.is_ok()
    }

    fn inner(&self) -> Result<&Arc<Inner>, DatapathError> {
        let absent = |reason: &String| DatapathError::Unsupported {
            what: "a datapath",
            reason: reason.clone(),
        };
        self.inner.as_ref().map_err(absent)
    }

    /// Starts the tunnel, which is told of all segments, and of no peer yet. To be called until it succeeds.
    ///
    /// # Errors
    /// When the port is taken, or the kernel gives no threads.
    pub fn start_tunnel(
        &self,
        config: TunnelConfig,
        output: impl Fn(Output) + Send + 'static,
    ) -> Result<(), TunnelError> {
        let Ok(inner) = &self.inner else {
            return Ok(());
        };
        let tunnel = Tunnel::start(config, output)?;
        // Another one would have the port.
        let _ = inner.tunnel.set(Arc::new(tunnel));
        inner.devices().tell_tunnel();
        Ok(())
    }

    /// The tunnel, once it runs.
    pub fn tunnel(&self) -> Option<Arc<Tunnel>> {
        self.inner.as_ref().ok()?.tunnel.get().cloned()
    }

    /// Tells the tunnel something, if it runs. If it is started later, it has to be told anew.
    pub fn tell_tunnel(&self, tell: impl FnOnce(&Tunnel)) {
        if let Some(tunnel) = self.tunnel() {
            tell(&tunnel);
        }
    }

    /// What cannot be had here, and why. The kernel is asked each time: a module may have been
    /// loaded since.
    ///
    /// # Errors
    /// When the kernel does not answer.
    pub async fn limits(&self) -> Result<Vec<DatapathError>, DatapathError> {
        self.run("ask what the kernel can do", |inner| Ok(inner.limits()))
            .await
    }

    /// The namespace of the devices.
    ///
    /// # Errors
    /// Where there is no datapath.
    pub fn namespace(&self) -> Result<&NetNs, DatapathError> {
        Ok(&self.inner()?.weave)
    }

    /// Sees to it that the devices' namespace outlives the daemon although another program has deleted it. Returns
    /// whether one had.
    ///
    /// # Errors
    /// When containers will lose their ports with the daemon's end.
    pub async fn keep_namespace(&self) -> Result<bool, DatapathError> {
        self.run("keep the devices' namespace", |inner| {
            // The module that lets the firewall in may have been loaded since. If it cannot be kept out, `limits` says so.
            let _ = keep_firewall_out(&inner.weave);
            let kept = inner.weave.keep(&inner.run_dir, NAMESPACE);
            kept.map_err(|error| DatapathError::Step {
                step: format!("keep the network namespace {NAMESPACE}"),
                reason: error.to_string(),
            })
        })
        .await
    }

    /// What VXLAN carried of each segment, by the segment's [`tag`](SegmentId::tag).
    pub async fn vxlan_traffic(&self) -> Result<BTreeMap<u32, LinkTraffic>, DatapathError> {
        self.ask("count what VXLAN carries", |devices| {
            let mut of_segments = BTreeMap::<u32, LinkTraffic>::new();
            for (name, traffic) in devices.in_weave.traffic()? {
                if let Some(tag) = devices::vxlan_tag(&name) {
                    of_segments.entry(tag).or_default().add(traffic);
                }
            }
            Ok(of_segments)
        })
        .await
    }

    /// The way of probes through VXLAN itself.
    ///
    /// # Errors
    /// Where there is no datapath, or too many files are open.
    pub fn probe_wire(&self, me: PeerId) -> Result<ProbeWire, DatapathError> {
        let inner = self.inner()?;
        let (namespace, probed) = (inner.weave.clone(), Arc::clone(&inner.probed));
        ProbeWire::new(me, namespace, probed).map_err(unsupported("probes through VXLAN"))
    }

    /// Lets probes go to exactly these peers, at their underlay addresses.
    ///
    /// # Errors
    /// When a device cannot be made; nothing is probed over it then.
    pub async fn set_probed(&self, peers: BTreeMap<PeerId, IpAddr>) -> Result<(), DatapathError> {
        self.run("set up probes through VXLAN", move |inner| {
            inner.devices().set_probed(&inner.probed, peers)
        })
        .await
    }

    /// Asks the kernel something.
    async fn ask<T: Send + 'static>(
        &self,
        what: &'static str,
        question: impl FnOnce(&mut Devices) -> netlink::Result<T> + Send + 'static,
    ) -> Result<T, DatapathError> {
        let ask = move |inner: &Inner| {
            let answer = question(&mut inner.devices());
            answer.map_err(step(|| what.to_owned()))
        };
        self.run(what, ask).await
    }

    async fn run<T: Send + 'static>(
        &self,
        what: &'static str,
        call: impl FnOnce(&Inner) -> Result<T, DatapathError> + Send + 'static,
    ) -> Result<T, DatapathError> {
        self.run_within(CALL_DEADLINE, what, call).await
    }

    async fn run_within<T: Send + 'static>(
        &self,
        deadline: Duration,
        what: &'static str,
        call: impl FnOnce(&Inner) -> Result<T, DatapathError> + Send + 'static,
    ) -> Result<T, DatapathError> {
        let inner = Arc::clone(self.inner()?);
        let failed = |reason: String| DatapathError::Step {
            step: what.to_owned(),
            reason,
        };
        match timeout(deadline, spawn_blocking(move || call(&inner))).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => Err(failed(error.to_string())),
            Err(_) => Err(failed(format!(
                "the kernel took longer than {} s",
                deadline.as_secs()
            ))),
        }
    }
}

impl Inner {
    fn devices(&self) -> MutexGuard<'_, Devices> {
        self.devices.lock()
    }

    fn limits(&self) -> Vec<DatapathError> {
        let mut limits = probe(&mut self.devices());
        limits.extend(keep_firewall_out(&self.weave).err());
        limits
    }

    fn ensure_segment(&self, spec: SegmentSpec) -> Result<(), DatapathError> {
        let _alone = self.segments.lock();
        self.devices().ensure_segment(spec)
    }

    fn set_forwarding(
        &self,
        segment: &SegmentId,
        forwarding: Forwarding,
    ) -> Result<(), DatapathError> {
        let mut netlink = self.reader.lock();
        let unread = self.devices().want_forwarding(segment, forwarding)?;
        let found = unread.map(|bridge| netlink.fdb(bridge)).transpose();
        let found = found.map_err(step(|| format!("read the forwarding of {segment}")))?;
        let forwarded = self.devices().forward(segment, found);
        if unread.is_some() {
            // Reading and comparing the entries of 100,000 containers takes 40 MB.
            memory::release();
        }
        forwarded
    }

    /// What containers use beside the addresses of their endpoints, after these changes. Without them the kernel is
    /// asked for all.
    fn learned(
        &self,
        changes: Option<Vec<(fdb::Learned, bool)>>,
    ) -> Result<Learned, DatapathError> {
        if let Some(changes) = changes {
            return Ok(self.devices().learned(changes));
        }
        let all = self.reader.lock().learned();
        let all = all.map_err(step(|| "list what the bridges learned".to_owned()))?;
        let mut devices = self.devices();
        devices.forget_learned();
        Ok(devices.learned(all.into_iter().map(|entry| (entry, true)).collect()))
    }

    fn remove_segment(&self, tag: u32) -> Result<(), DatapathError> {
        // First, as it may never be free again: no new segment waits for that.
        let mut netlink = self.teardown.lock();
        let _alone = self.segments.lock();
        self.devices().forget_segment(tag);
        let errors: Vec<_> = devices::names(tag)
            .filter_map(|name| {
                let result = netlink.delete_link(&name);
                result.map_err(step(|| format!("remove {name}"))).err()
            })
            .collect();
        devices::all_done(errors)
    }

    fn unplug(&self, port: &str) -> Result<(), DatapathError> {
        let failed = || format!("remove port {port}");
        if !devices::is_port(port) {
            return Err(DatapathError::Step {
                step: failed(),
                reason: "expected the name of a container's port".to_owned(),
            });
        }
        let mut netlink = self.teardown.lock();
        let Some(link) = netlink.link(port).map_err(step(failed))? else {
            return Ok(());
        };
        netlink.delete_link(port).map_err(step(failed))?;
        drop(netlink);
        self.devices().unplugged(&link)
    }

    fn announce(
        &self,
        segment: &SegmentId,
        mac: Mac,
        addresses: &[IpAddr],
    ) -> Result<(), DatapathError> {
        let bridge = self.devices().segment(segment)?.bridge;
        for address in addresses {
            let frame = announcement::frame(mac, *address);
            self.announcer
                .send(bridge, &frame)
                .map_err(step(|| format!("announce {address} at {mac}")))?;
        }
        Ok(())
    }
}

impl Datapath for HostDatapath {
    async fn inventory(&self) -> Result<Inventory, DatapathError> {
        self.run("list devices", |inner| inner.devices().inventory())
            .await
    }

    async fn apply(&self, goal: Goal) -> Result<(), DatapathError> {
        let (deadline, what) = match goal {
            Goal::Forwarding(..) => (LONG_DEADLINE, "set up forwarding"),
            Goal::Port(_) => (LONG_DEADLINE, "plug in a container"),
            _ => (CALL_DEADLINE, "change devices"),
        };
        self.run_within(deadline, what, move |inner| match goal {
            Goal::Segment(spec) => inner.ensure_segment(spec),
            Goal::NoSegment(tag) => inner.remove_segment(tag),
            Goal::Forwarding(segment, forwarding) => inner.set_forwarding(&segment, forwarding),
            Goal::Announced(segment, mac, addresses) => inner.announce(&segment, mac, &addresses),
            Goal::Port(port) => inner.devices().plug(&port),
            Goal::NoPort(port) => inner.unplug(&port),
        })
        .await
    }

    async fn learned(&self) -> Result<Learned, DatapathError> {
        let Ok(inner) = &self.inner else {
            // Without devices there are never any updates.
            return std::future::pending().await;
        };
        let mut learning = inner.learning.lock().await;
        let changes = match &*learning {
            Some(learning) => {
                let changes = learning.changes().await;
                changes.map_err(step(|| "hear what the bridges learn".to_owned()))?
            }
            None => {
                let opened = Learning::listen(&inner.weave);
                *learning =
                    Some(opened.map_err(unsupported("notifications of what the bridges learn"))?);
                None
            }
        };
        let learned = self.run("list what the bridges learned", |inner| {
            inner.learned(changes)
        });
        let learned = learned.await;
        if learned.is_err() {
            // Changes that nobody heard are not told again: the next call reads all.
            *learning = None;
        }
        learned
    }
}

/// Asks the kernel for every kind of device that will be needed.
fn probe(devices: &mut Devices) -> Vec<DatapathError> {
    let kinds = [
        (InfoKind::Bridge, "bridges"),
        (InfoKind::Veth, "veth pairs"),
        (InfoKind::Vxlan, "VXLAN"),
    ];
    let probed = kinds.map(|(kind, what)| {
        let module = kind.to_string();
        let error = devices.in_weave.probe(kind).err()?;
        let reason = errors::reason(&error, &module);
        Some(DatapathError::Unsupported { what, reason })
    });
    probed.into_iter().flatten().collect()
}

/// Keeps bridged packets out of the namespace's firewall, which is empty. Where `br_netfilter` is loaded, they would
/// pass it, and that takes time.
fn keep_firewall_out(namespace: &NetNs) -> Result<(), DatapathError> {
    let names = ["iptables", "ip6tables", "arptables"];
    let names = names.map(|name| format!("net/bridge/bridge-nf-call-{name}"));
    sysctl::set(namespace, &names, "0").map_err(unsupported("bridges without netfilter"))
}

fn unsupported<E: ToString>(what: &'static str) -> impl FnOnce(E) -> DatapathError {
    move |error| DatapathError::Unsupported {
        what,
        reason: error.to_string(),
    }
}

fn step<E: Into<NetlinkError>>(step: impl FnOnce() -> String) -> impl FnOnce(E) -> DatapathError {
    move |error| DatapathError::Step {
        step: step(),
        reason: error.into().to_string(),
    }
}
