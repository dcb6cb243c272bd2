//! The network devices that carry container traffic: bridges, veth pairs, VXLAN and the tunnel.
//!
//! Devices shared between containers live in a dedicated network namespace (`weave`), where the
//! host's firewall does not apply. The sockets that carry frames between hosts stay in the host
//! namespace. The container end of each veth pair is also created there, so that Docker can find
//! it. The devices outlive the daemon, so VXLAN and host-local traffic continue across a restart.
//!
//! Start reading at the trait [`Datapath`], which [`HostDatapath`] implements with netlink.

pub mod frames;
#[cfg(any(test, feature = "test-utils"))]
pub mod fuzz;
#[cfg(test)]
mod golden;
mod host;
pub mod mtu;
pub mod namespace_pin;
pub mod probe_io;
#[cfg(any(test, feature = "test-utils"))]
pub mod testing;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

pub use host::{DatapathConfig, HostDatapath, NAMESPACE, ProbeSockets, PruningLimits, probe_frame};
use thiserror::Error;
use weave_common::forwarding::Forwarding;
use weave_common::types::{EndpointId, Mac, SegmentId, Vni};
use weave_linux::interfaces::OWN_VETH;

/// The MAC address of every gateway on its segment. It stays on its host, and the gateway installs
/// its FDB entry, so the forwarding state neither replaces nor removes that.
pub const GATEWAY_MAC: Mac = Mac::new([0x06, 0x75, 0, 0, 0, 1]);

/// Desired configuration of a segment's devices on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentSpec {
    /// Segment ID. Device names include its [`tag`](SegmentId::tag).
    pub id: SegmentId,
    /// VNI that identifies the segment on the wire.
    pub vni: Vni,
    /// Container MTU, in bytes.
    pub mtu: u16,
    /// Whether unencrypted traffic is allowed. If `false`, the segment has no VXLAN device, so it
    /// can neither send nor receive plaintext frames.
    pub vxlan: bool,
}

/// Desired configuration of a container's bridge port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortSpec {
    /// Endpoint that owns the port. The veth names are derived from this ID.
    pub endpoint: EndpointId,
    /// Desired configuration of the segment to attach to.
    pub segment: SegmentSpec,
    /// MAC address of the container end.
    pub mac: Mac,
    /// MTU of the container end, in bytes.
    pub mtu: u16,
}

/// Desired state of one datapath object, as passed to [`Datapath::apply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DesiredState {
    /// The segment's devices exist and match the spec.
    Segment(SegmentSpec),
    /// The segment with this tag has no devices.
    NoSegment(u32),
    /// The segment's forwarding entries match the given state exactly.
    Forwarding(SegmentId, Forwarding),
    /// The IP addresses have been announced for this MAC address to all containers on the segment,
    /// local and remote. The owner does not receive the announcement of an IPv6 address.
    ///
    /// Uses gratuitous ARP (RFC 5227, section 3) or an unsolicited neighbour advertisement (RFC
    /// 4861, section 7.2.6).
    Announced(SegmentId, Mac, Vec<IpAddr>),
    /// The endpoint has a newly created veth pair.
    ///
    /// One end is attached to the segment's bridge. The other, named by [`host_name`], is left in
    /// the host namespace for Docker to move into the container. Fails if the spec forbids
    /// plaintext but the segment still has a VXLAN device.
    Port(PortSpec),
    /// The veth pair with this bridge port name (see [`port_name`]) does not exist.
    NoPort(String),
}

impl fmt::Display for DesiredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment(spec) => write!(f, "setting up network {}", spec.id),
            Self::NoSegment(tag) => write!(f, "removing the devices with tag {tag:08x}"),
            Self::Forwarding(segment, _) => {
                write!(f, "updating the forwarding table of network {segment}")
            }
            Self::Announced(segment, mac, _) => {
                write!(f, "announcing {mac} on network {segment}")
            }
            Self::Port(port) => write!(f, "attaching endpoint {}", port.endpoint),
            Self::NoPort(port) => write!(f, "removing port {port}"),
        }
    }
}

/// Devices that currently exist in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Tags of the segments that have devices.
    pub segments: BTreeSet<u32>,
    /// Names of the container bridge ports (see [`port_name`]).
    pub ports: BTreeSet<String>,
}

/// MAC addresses learned from local containers that belong to no endpoint, keyed by segment tag.
///
/// Typical sources are virtual machines, virtual routers and nested networks.
pub type Learned = BTreeMap<u32, BTreeMap<Mac, Arrival>>;

/// How a learned MAC address appeared on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// The address was not known on any other host.
    New,
    /// The address was forwarded to another host until a local port sent from it.
    Moved,
}

/// Error returned by datapath operations.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DatapathError {
    /// A kernel feature or privilege that every segment needs is missing.
    #[error("cannot use {what} on this host: {reason}")]
    Unsupported {
        /// The missing feature.
        what: &'static str,
        /// The error that the kernel returned.
        reason: String,
    },
    /// The host lacks memory, process IDs or descriptors for now.
    #[error("cannot use {what} for now: {reason}; check the host's memory and its limits")]
    Shortage {
        /// The feature that was to be used.
        what: &'static str,
        /// The error that the kernel returned.
        reason: String,
    },
    /// One step of an operation failed. Earlier steps are not rolled back, and a retry completes
    /// the operation.
    #[error("cannot {step}: {reason}")]
    Step {
        /// The failed step, including the names of the devices involved.
        step: String,
        /// The kernel's error.
        reason: String,
    },
    /// The segment has no devices on this host.
    #[error("network {0} has no devices on this host")]
    UnknownSegment(SegmentId),
    /// Several independent steps failed. The remaining steps were still carried out.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Multiple(Vec<DatapathError>),
}

/// Interface through which the network layer manages devices.
///
/// Every call is idempotent and completes any work that an earlier call left unfinished.
/// [`HostDatapath`] is the real implementation. Tests of higher layers use an in-memory fake.
pub trait Datapath: Send + Sync + 'static {
    /// Lists existing devices, including those created by a previous daemon instance.
    fn inventory(&self) -> impl Future<Output = Result<Inventory, DatapathError>> + Send;

    /// Reconciles the devices with the desired state.
    fn apply(
        &self,
        desired: DesiredState,
    ) -> impl Future<Output = Result<(), DatapathError>> + Send;

    /// Waits for the set of learned MAC addresses to change, then returns the whole set.
    ///
    /// The first call returns immediately.
    fn learned(&self) -> impl Future<Output = Result<Learned, DatapathError>> + Send;
}

/// Returns the name of the bridge for the segment with this tag.
pub fn bridge_name(tag: u32) -> String {
    format!("br-{tag:08x}")
}

/// Returns the name of the tunnel's bridge port for the segment with this tag.
pub fn tap_name(tag: u32) -> String {
    format!("vu-{tag:08x}")
}

/// Returns the name of an endpoint's bridge port. It fits the kernel's limit of 15 bytes
/// (`IFNAMSIZ`).
pub fn port_name(endpoint: &EndpointId) -> String {
    format!("vp{}", endpoint.short())
}

/// Returns the name that the container end of the veth pair has in the host namespace.
pub fn host_name(endpoint: &EndpointId) -> String {
    format!("{OWN_VETH}{:.10}", endpoint.short())
}
