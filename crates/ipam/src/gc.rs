//! Reconciles the allocator with Docker's state.
//!
//! Docker does not repeat a release that was lost, and a swarm sends releases only to its current
//! leader. The daemon therefore takes periodic snapshots of what Docker uses, and each one is
//! applied in both directions:
//!
//! * What Docker uses and the allocator considers free is recorded at once.
//! * What the allocator has recorded and Docker does not list is freed after [`MISSES_TO_COLLECT`]
//!   consecutive snapshots. One is not enough: Docker lists an address only some time after it was
//!   allocated, and a deposed swarm leader serves stale state until it notices.
//!   The addresses of swarm tasks from before the daemon started are freed at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use weave_common::types::SegmentId;

use super::{AddressSpace, Pool};

/// Minimum time between two snapshots.
pub const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(10);

/// Number of consecutive snapshots from which a resource must be missing before it is freed.
///
/// They span at least 40 s. Between allocating an address and listing its endpoint, Docker calls
/// the network driver and retries that call for up to 30 s (moby, `pkg/plugins/client.go`,
/// `defaultTimeOut`). Counting snapshots instead of seconds keeps the margin when the Engine or the
/// daemon is suspended.
pub const MISSES_TO_COLLECT: u8 = 5;

/// A snapshot of what Docker uses on networks that get their addresses from this allocator.
///
/// Each address is paired with the subnet of its network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InUse {
    /// Addresses of this host's endpoints on local networks, except those on named segments.
    pub local: BTreeSet<(IpNet, IpAddr)>,
    /// Addresses of this host's endpoints on swarm networks.
    pub global: BTreeSet<(IpNet, IpAddr)>,
    /// Gateways and auxiliary addresses.
    pub reserved: BTreeSet<(IpNet, IpAddr, AddressSpace)>,
    /// The addresses that the swarm has allocated on all of its nodes.
    pub swarm: SwarmUsage,
    /// Subnets in which Docker's API does not list every address of the given address space.
    /// Nothing is freed there.
    pub unlisted: BTreeSet<(IpNet, AddressSpace)>,
    /// Addresses of the network driver's own endpoints. An address that Docker has forgotten stays
    /// allocated until its endpoint has been removed as well.
    pub driver_endpoints: BTreeSet<IpAddr>,
    /// The subnets of all networks.
    pub pools: BTreeSet<IpNet>,
    /// The subnets of local networks that have the same name on all hosts.
    pub names: BTreeSet<(String, IpNet)>,
    /// The pools of each network.
    pub networks: Vec<BTreeSet<Pool>>,
    /// The IDs of the containers that may hold addresses.
    pub containers: BTreeSet<String>,
    /// The addresses in use on each named segment.
    pub segments: BTreeMap<SegmentId, SegmentUsage>,
    /// The IDs of all networks, whatever their drivers.
    pub network_ids: BTreeSet<String>,
}

/// The addresses that this host uses on a named segment. Each named segment allocates
/// independently.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SegmentUsage {
    /// The addresses of this host's endpoints.
    pub local: BTreeSet<(IpNet, IpAddr)>,
    /// Gateways and auxiliary addresses. They are in [`InUse::reserved`] too.
    pub reserved: BTreeSet<(IpNet, IpAddr)>,
    /// The subset of [`InUse::driver_endpoints`] on this segment.
    pub driver_endpoints: BTreeSet<IpAddr>,
}

/// The swarm's allocations, as far as this host's Engine can list them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SwarmUsage {
    /// The Engine is starting or locked, or is a manager without a quorum.
    #[default]
    Unknown,
    /// The Engine is a worker, which cannot list the allocations.
    Worker,
    /// The Engine has listed the allocations. A standalone host has none.
    Listed {
        /// The addresses of tasks and the virtual IPs of services.
        addresses: BTreeSet<(IpNet, IpAddr)>,
        /// Whether the Engine is the leader, and so allocates for the swarm.
        is_leader: bool,
    },
}

/// The outcome of applying a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reconciled {
    /// Number of addresses and pools that were freed.
    pub freed: usize,
    /// Number of addresses and pools that Docker does not list and that further snapshots may free.
    pub suspected: usize,
}
