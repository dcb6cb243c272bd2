//! The devices that carry frames: bridges, veth pairs, VXLAN.
//!
//! Everything shared between containers lives in a network namespace of its own (`weave`), out of
//! reach of the host's firewall; the sockets that carry frames between hosts stay in the host's
//! namespace, where Docker also finds the container's end of each veth pair. The devices outlive
//! the daemon: restarting it interrupts no traffic.

mod announcement;
pub mod firewall;
mod host;
pub mod mtu;
pub mod offload_probe;
pub mod port_filter;
#[cfg(test)]
pub(crate) mod tests;
pub mod tunnel;
pub mod vxlan_filter;
pub mod vxlan_probe;
mod ways;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use thiserror::Error;

pub use host::{DatapathConfig, HostDatapath, NAMESPACE, ProbeWire, probe_frame};
pub use ways::Ways;

use crate::types::{EndpointId, Mac, PeerId, SegmentId, Vni};

/// The devices of one segment on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentSpec {
    /// The segment's identifier. Its [`tag`](SegmentId::tag) is in the names of the devices.
    pub id: SegmentId,
    /// The identifier of the segment on the wire.
    pub vni: Vni,
    /// The largest IP packet that containers may send, in bytes.
    pub mtu: u16,
    /// Whether frames may travel in the clear. Without this the segment has no VXLAN device at
    /// all: nothing is sent by it and nothing is accepted.
    pub vxlan: bool,
}

/// The way by which frames reach another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Via {
    /// In the clear, by the kernel's VXLAN, to this underlay address.
    Vxlan(IpAddr),
    /// Through the tunnel to this peer.
    Tunnel(PeerId),
}

/// Where a segment's frames go beyond this host. Copies share what they have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forwarding {
    /// Frames for these addresses go to one host.
    pub unicast: Ways,
    /// The ways to learned addresses, which belong to no endpoint: the peers there have learned them from
    /// frames. Once such an address speaks on this host, it is here.
    pub learned: Ways,
    /// Frames for everybody, and for nobody known, go to all of these. No address has a way that is not here.
    pub flood: Arc<BTreeSet<Via>>,
    /// The largest IP packets, in bytes, that the containers of these peers take: those whose frames go
    /// through the tunnel, and only where containers here may send larger ones. What is larger is
    /// fragmented or answered, as by a router.
    pub limits: Arc<BTreeMap<PeerId, u16>>,
}

impl Forwarding {
    /// Whether frames go through the tunnel to anybody.
    pub fn uses_tunnel(&self) -> bool {
        // The tunnel's ways are the last in order.
        matches!(self.flood.last(), Some(Via::Tunnel(_)))
    }
}

/// A container's port on a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortSpec {
    /// The endpoint that has the port. The names of the veth pair are made from its identifier.
    pub endpoint: EndpointId,
    /// The segment to plug it into, as its devices are to be.
    pub segment: SegmentSpec,
    /// The address of the container's end.
    pub mac: Mac,
    /// The largest IP packet of the container's end, in bytes.
    pub mtu: u16,
}

/// A state that devices are to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Goal {
    /// A segment's devices are as given.
    Segment(SegmentSpec),
    /// There are no devices of the segment with this tag.
    NoSegment(u32),
    /// A segment's frames go exactly where this says.
    Forwarding(SegmentId, Forwarding),
    /// A segment's containers, here and elsewhere, know that these addresses belong to this MAC (gratuitous ARP, RFC 5227
    /// section 3; unsolicited neighbour advertisement, RFC 4861 section 7.2.6).
    Announced(SegmentId, Mac, Vec<IpAddr>),
    /// An endpoint has a new veth pair, with one end in the segment's bridge and the other in the host's namespace, from
    /// where Docker moves it into the container. [`host_name`] says what it is called there. Where the segment still has a
    /// way in the clear, and is to have none, the endpoint gets no port.
    Port(PortSpec),
    /// There is no veth pair whose bridge port has this name, as [`port_name`] makes it.
    NoPort(String),
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment(spec) => write!(f, "setting up segment {}", spec.id),
            Self::NoSegment(tag) => write!(f, "removing the devices with tag {tag:08x}"),
            Self::Forwarding(segment, _) => {
                write!(f, "setting the forwarding of segment {segment}")
            }
            Self::Announced(segment, mac, _) => {
                write!(f, "announcing {mac} on segment {segment}")
            }
            Self::Port(port) => write!(f, "plugging in endpoint {}", port.endpoint),
            Self::NoPort(port) => write!(f, "removing port {port}"),
        }
    }
}

/// The devices that were found in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Tags of the segments that have devices.
    pub segments: BTreeSet<u32>,
    /// Names of the bridge ports of containers, as [`port_name`] makes them.
    pub ports: BTreeSet<String>,
}

/// The addresses that containers of this host use beside those of their endpoints, by the tag of
/// the segment: virtual machines, virtual routers, nested networks.
pub type Learned = BTreeMap<u32, BTreeMap<Mac, Arrival>>;

/// How an address came to this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// No other host was known to have the address.
    New,
    /// Frames for the address went to another host until the address spoke here.
    Moved,
}

/// Why the kernel's devices are not as they should be.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DatapathError {
    /// The kernel, or a permission, lacks something that every segment needs.
    #[error("{what} cannot be used here: {reason}")]
    Unsupported {
        /// The missing feature.
        what: &'static str,
        /// What the kernel said when it was tried.
        reason: String,
    },
    /// A step failed. The steps before it remain and are completed by the next try.
    #[error("cannot {step}: {reason}")]
    Step {
        /// The step that failed, with the names of its devices.
        step: String,
        /// The kernel's error.
        reason: String,
    },
    /// The segment has no devices on this host.
    #[error("segment {0} has no devices on this host")]
    UnknownSegment(SegmentId),
    /// Several steps of a teardown failed; everything that could be removed was.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<DatapathError>),
}

/// What the network layer asks of the devices.
///
/// Every call is idempotent and completes what an earlier one left undone. [`HostDatapath`]
/// implements it for real; tests of the layers above have a twin in memory.
pub trait Datapath: Send + Sync + 'static {
    /// Lists the devices that are there already, from an earlier start of the daemon.
    fn inventory(&self) -> impl Future<Output = Result<Inventory, DatapathError>> + Send;

    /// Brings devices into this state.
    fn apply(&self, goal: Goal) -> impl Future<Output = Result<(), DatapathError>> + Send;

    /// Waits until containers of this host have begun or ceased to use addresses that are no
    /// endpoint's, and returns all of these; the first call returns at once.
    fn learned(&self) -> impl Future<Output = Result<Learned, DatapathError>> + Send;
}

/// The name of the TAP of the segment with this tag.
pub fn tap_name(tag: u32) -> String {
    format!("vt-{tag:08x}")
}

/// The name of an endpoint's bridge port: at most 15 bytes, the kernel's limit (`IFNAMSIZ`).
pub fn port_name(endpoint: &EndpointId) -> String {
    format!("vp{}", endpoint.short())
}

/// The name of an endpoint's other end while it is in the host's namespace.
pub fn host_name(endpoint: &EndpointId) -> String {
    format!("vw{}", endpoint.short())
}
