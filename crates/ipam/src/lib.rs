//! IP address management (IPAM): subnets for networks and addresses for containers, unique across
//! all hosts.
//!
//! Start reading at [`Ipam`], the handle that the drivers call. The sans-IO state machine behind it
//! is in [`allocator`].
//!
//! # Why no address is allocated twice
//!
//! Addresses come from *ring subnets*: the main range, each user-supplied subnet outside it, and
//! each subnet of a named segment ([`ScopedSubnet`]). Every address of a ring subnet has at most
//! one owner at any time, and only the owner allocates it.
//!
//! - **Bootstrap.** The initial peers of the ring are chosen once, either by Paxos among the
//!   expected peers (`paxos.rs`) or from a seed list in the settings. Initial peer *i* of *n* owns
//!   slot *i* of every ring subnet, including future ones. A new subnet therefore needs no
//!   consensus, and every initial peer can allocate from it immediately.
//! - **Transfers.** Only the owner can transfer a range (`allocator/transfer.rs`). In one durable
//!   step, the donor gives up the range and records the recipient. In another, the recipient
//!   accepts it. Transfers are accepted in the order of the donor's sequence numbers, so none is
//!   applied twice. The donor advertises a transfer until the recipient acknowledges it.
//! - **Stakes.** Parts of the slots move to later peers by transfers (`stake.rs`). Each peer asks
//!   for those, and for addresses in its networks, before it needs them (`allocator/reserves.rs`).
//! - **Shares.** An `--ip-range` is divided among the stakes too, by transfers.
//!   See `allocator/division.rs`.
//! - **Incarnations.** A peer starts a new incarnation when it loses its state or its ranges are
//!   taken over. Transfers, slots and votes are bound to an incarnation, so a new one cannot
//!   inherit them by mistake. The ranges of an ended incarnation are taken over
//!   (`allocator/takeover.rs`).
//! - **Takeover** requires the consent of every peer that may have received some of the ranges
//!   (`allocator/absentees.rs`). Consenting peers suspend all transfers until the takeover ends, so
//!   ranges in flight are counted exactly once. An evicted peer that returns starts a new
//!   incarnation and claims the addresses that its containers still use.
//! - **Leases.** An automatic takeover also requires that a majority of the voters has listed the
//!   peer as absent for the takeover timeout (`allocator/voting.rs`). Such a peer cannot renew its
//!   lease, and has fenced itself (stopped allocating) by then (`allocator/fence.rs`).
//! - **Durability.** Each step is one journal entry, which is synced before any of its effects
//!   leave the host ([`state`], `journal.rs`). Before a peer drops its own record of a range, it
//!   persists the ring state of the new owner, in case that owner loses its disk.
//!
//! # Limitations
//!
//! - If an operator removes a live peer, possibly on both sides of a partition, two peers own the
//!   same addresses until they reconnect. They are then in different epochs ([`ring::Epoch`]) and
//!   the greater one wins. Peers from the other epoch start new incarnations, and the status lists
//!   the addresses that are in use on both sides.
//! - Rings or ring states can diverge if a partitioned network has more voters than expected, or
//!   if a peer loses its state while no peer that knew it is reachable. This is detected as soon as
//!   the peers connect. One side then starts new incarnations (`allocator/rejoin.rs`), and the
//!   status lists the addresses that are in use on both sides.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::time::{Instant, sleep};
use weave_common::types::TAKEOVER_AFTER;
use weave_common::types::{NetworkId, PeerId, SegmentId};
use weave_mesh::Mesh;

use self::allocator::Allocator;
use self::holder::Holder;
use self::shell::Shared;
use self::state::Entry;

pub mod allocator;
pub mod clock;
mod divisions;
pub mod electorate;
#[cfg(any(test, feature = "test-utils"))]
pub mod fuzz;
pub mod gc;
#[cfg(test)]
mod golden;
mod holder;
mod incarnation;
mod journal;
mod journal_v3;
mod network_pools;
mod paxos;
pub mod pools;
mod quorum;
pub mod range;
pub mod ring;
mod scoped_subnet;
mod segments;
mod shell;
mod stake;
pub mod state;
mod statics;
mod status;
pub mod storage;
mod table;
#[cfg(test)]
mod tests;
mod unused;
pub mod watermark;
mod wire;

pub use allocator::MeshCommand;
pub use gc::{InUse, Reconciled, SegmentUsage, SwarmUsage};
pub use pools::{CreatedPools, Pool, SubnetOrigin, SubnetPool};
pub use scoped_subnet::ScopedSubnet;
pub use segments::Segments;
pub use status::{IpamState, IpamStatus, PeerShare, SubnetStatus};
pub use wire::can_read_records;

/// How long a request for a pool waits for Docker to create another network with the same subnet,
/// which normally takes milliseconds. The network driver identifies a pool only by its subnet.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval for checking whether that network has been created.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How the ring is bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Init {
    /// By Paxos, as soon as a majority of the voters is reachable.
    Consensus {
        /// Number of voters, including this peer.
        expected: u16,
    },
    /// From a list of initial peers (nicknames or peer IDs), which must be identical on all hosts.
    Seed(Vec<String>),
    /// By other peers. This peer does not vote.
    Observer,
}

/// The allocator's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The identifier of this peer.
    pub me: PeerId,
    /// The nickname of this peer.
    pub nickname: String,
    /// The value of `IPALLOC_RANGE`.
    pub range: IpNet,
    /// The subnet of the network `weave` (`--ipalloc-default-subnet`). Must lie within `range`.
    pub default_subnet: IpNet,
    /// How the ring is bootstrapped.
    pub init: Init,
    /// How long a peer must be unreachable before a majority takes over its ranges. `None` disables
    /// automatic takeover.
    pub takeover_after: Option<Duration>,
    /// Whether this peer may bootstrap a ring by itself only because it knows of no other, as after
    /// it was rebuilt. It then avoids the lowest addresses, which the others are likely to use.
    pub may_be_stray: bool,
}

impl Config {
    /// Creates a configuration with default values for all other settings.
    pub fn new(me: PeerId, nickname: impl Into<String>, range: IpNet) -> Self {
        Self {
            me,
            nickname: nickname.into(),
            range: range.trunc(),
            default_subnet: range.trunc(),
            init: Init::Consensus { expected: 1 },
            takeover_after: Some(TAKEOVER_AFTER),
            may_be_stray: false,
        }
    }

    /// Returns the subnets for networks that are created without `--subnet`.
    pub(crate) fn subnet_pool(&self) -> SubnetPool {
        SubnetPool::new(self.range, self.default_subnet)
    }
}

/// Docker's address spaces, one for local networks and one for swarm networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AddressSpace {
    /// `weavelocal`: networks defined by this host's Engine.
    Local,
    /// `weaveglobal`: networks defined by the swarm managers.
    Global,
}

/// Docker's request for a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolRequest {
    /// The address space of the pool's network.
    pub space: AddressSpace,
    /// The subnet specified by the user (`--subnet`).
    pub subnet: Option<IpNet>,
    /// The requested prefix length, if the allocator is to choose the subnet.
    pub size: Option<u8>,
    /// The sub-range to allocate from (`--ip-range`).
    pub range: Option<IpNet>,
    /// The values of `--ipam-opt`.
    pub options: BTreeMap<String, String>,
    /// Whether an IPv6 pool is requested. Swarm managers never set this. Ignored if `subnet` is
    /// set.
    pub v6: bool,
    /// Whether the pool belongs to the same network as the previously requested one. Only set for
    /// requests from swarm managers.
    pub continues: bool,
}

/// Docker's request for an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressRequest {
    /// The pool to allocate from.
    pub pool: Pool,
    /// A specific address to claim: from `--ip`, a gateway, or one assigned by a swarm manager.
    pub address: Option<IpAddr>,
    /// Whether the address is for the network's gateway.
    pub gateway: bool,
}

/// An error returned by the allocator.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum IpamError {
    /// The pool ID was not issued by this plugin.
    #[error("unknown pool {0:?}: the ID was not issued by this plugin")]
    UnknownPool(String),
    /// The request is inconsistent or conflicts with the configuration.
    #[error("{0}")]
    Invalid(String),
    /// The address is in use.
    #[error("address {address} is already used by {holder}")]
    InUse {
        /// The address.
        address: IpAddr,
        /// A description of the container and host that use the address.
        holder: String,
    },
    /// Neither this host nor any reachable peer can provide an address.
    #[error("no address available in {pool}: {reason}")]
    Exhausted {
        /// The pool that has no free address.
        pool: String,
        /// The peers that were queried, and their responses.
        reason: String,
    },
    /// The operation cannot complete yet. The message names what it is waiting for.
    #[error("{0}")]
    Waiting(String),
    /// Too few peers are connected to bootstrap the ring, or to allocate from it safely.
    #[error("IPAM has no quorum: {0}")]
    NoQuorum(String),
    /// The state could not be persisted, so nothing was allocated.
    #[error("IPAM storage error: {0}")]
    Store(String),
    /// The daemon is shutting down.
    #[error("the daemon is shutting down")]
    Stopped,
}

/// A successfully allocated address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Granted {
    /// The address, with the subnet's prefix length.
    pub net: IpNet,
    /// The entry that rolls the allocation back if the response is never delivered. `None` if there
    /// is nothing to roll back.
    pub undo: Option<Entry>,
}

impl Granted {
    /// Returns whether the address was newly allocated to a named container.
    fn is_for_container(&self) -> bool {
        matches!(&self.undo, Some(Entry::Release(_, Holder::Container(..))))
    }
}

/// The result of a request that may wait for other peers. Contains the address if one was
/// requested.
pub type Response = Result<Option<Granted>, IpamError>;

/// A cloneable handle to the allocator.
#[derive(Debug, Clone)]
pub struct Ipam {
    /// The allocator, or the error that prevented it from starting.
    shared: Result<Arc<Shared>, IpamError>,
    /// Used to look up the addresses of containers on other hosts.
    segments: Option<Arc<dyn Segments>>,
    /// Explains which peers are missing when there is no quorum.
    mesh: Option<Mesh>,
    /// The segment for which this handle allocates and claims the addresses of named containers.
    segment: Option<SegmentId>,
}

impl Ipam {
    /// Creates a handle whose operations all fail with `error`, so that the daemon can run without
    /// an allocator.
    pub fn unavailable(error: IpamError) -> Self {
        Self {
            shared: Err(error),
            segments: None,
            mesh: None,
            segment: None,
        }
    }

    /// Returns a handle on which [`Self::allocate`] and [`Self::claim`] apply to `segment`. By
    /// default, the subnet selects it as it does for `weave attach`.
    pub fn on_segment(&self, segment: Option<SegmentId>) -> Self {
        Self {
            segment,
            ..self.clone()
        }
    }

    /// Returns whether the allocator has started. Requests can still fail if the disk is full.
    pub fn is_available(&self) -> bool {
        self.shared.is_ok()
    }

    /// Allocates a pool, after a short wait for any other new network with the same subnet.
    pub async fn request_pool(&self, request: PoolRequest) -> Result<Pool, IpamError> {
        let deadline = Instant::now() + TURN_TIMEOUT;
        loop {
            let attempt = |allocator: &mut Allocator| {
                if allocator.is_ambiguous(&request) && Instant::now() < deadline {
                    return None;
                }
                Some(allocator.request_pool(&request))
            };

            if let Some(result) = self.change(attempt).await? {
                return result;
            }
            sleep(TURN_POLL_INTERVAL).await;
        }
    }

    /// Releases a pool. Releasing an unknown pool succeeds.
    pub async fn release_pool(&self, pool: Pool) -> Result<(), IpamError> {
        self.apply_release(|allocator| allocator.release_pool(pool))
            .await
    }

    /// Allocates an address and returns it with the subnet's prefix length.
    pub async fn request_address(&self, request: AddressRequest) -> Result<IpNet, IpamError> {
        let segment =
            self.with(|allocator| allocator.state().segment_of(&request.pool).cloned())?;

        // A container with a fixed address may have stopped while the daemon was down, so that its
        // release was lost.
        if let Some(address) = request.address
            && request.pool.space == AddressSpace::Local
            && let Ok(net) = IpNet::new(address, request.pool.subnet.prefix_len())
            && !self.is_used_by_endpoint(net, segment.as_ref())
        {
            self.with(|allocator| allocator.release_abandoned(request.pool, address))?;
        }

        let submit = |allocator: &mut Allocator, id| allocator.request_address(id, &request);
        let granted = if request.address.is_some() || request.gateway {
            self.request_allocation(submit).await?
        } else {
            self.allocate_unused(segment.as_ref(), submit).await?
        };

        self.with(|allocator| allocator.address_granted(request.pool, &granted))?;
        Ok(granted.net)
    }

    /// Releases an address. Releasing an unallocated address succeeds.
    pub async fn release_address(&self, pool: Pool, address: IpAddr) -> Result<(), IpamError> {
        self.apply_release(|allocator| allocator.release_address(pool, address))
            .await
    }

    /// Releases the address of a swarm task that has ended without Docker releasing it. The prefix
    /// length is that of the subnet.
    pub fn release_dead_task(&self, address: IpNet) {
        // Without an allocator there is nothing to release.
        let _ = self.with(|allocator| allocator.release_dead_task(address));
    }

    /// Allocates an address for a container in `subnet`, or in the default subnet.
    ///
    /// If the container already has an address in that subnet, returns that address.
    pub async fn allocate(
        &self,
        container: String,
        subnet: Option<IpNet>,
    ) -> Result<IpNet, IpamError> {
        let default_subnet = self.with(|allocator| allocator.config().default_subnet)?;
        let subnet = subnet.unwrap_or(default_subnet);
        let segment = self.named_segment(subnet);
        let subnet = ScopedSubnet::new(subnet, segment.as_ref());

        let submit =
            |allocator: &mut Allocator, id| allocator.allocate_in(id, container.clone(), subnet);
        let granted = self.allocate_unused(segment.as_ref(), submit).await?;
        Ok(granted.net)
    }

    /// Claims a specific address for a container. Claims outside all ring subnets always succeed.
    ///
    /// Set `running` if the container already uses the address. The claim then succeeds even if the
    /// owner does not respond, and this host keeps requesting the address until it is transferred.
    pub async fn claim(
        &self,
        container: String,
        address: IpNet,
        running: bool,
    ) -> Result<(), IpamError> {
        let address = ScopedSubnet::new(address, self.named_segment(address).as_ref());
        let claim =
            |allocator: &mut Allocator, id| allocator.claim(id, container, address, running);
        self.request(claim).await?;
        Ok(())
    }

    /// Returns the addresses of a container.
    pub fn lookup(&self, container: &str) -> Result<Vec<IpNet>, IpamError> {
        self.with(|allocator| allocator.lookup(container))
    }

    /// Releases one address of a container, or all of them if `address` is `None`.
    pub async fn release(&self, container: &str, address: Option<IpAddr>) -> Result<(), IpamError> {
        self.apply_release(|allocator| allocator.release(container, address))
            .await
    }

    /// Returns whether a snapshot lists everything that is allocated. It can then be
    /// [applied](Self::reconcile) even if it is incomplete, because it would free nothing.
    pub fn is_covered_by(&self, in_use: &InUse) -> bool {
        self.with(|allocator| allocator.is_covered_by(in_use))
            .unwrap_or_default()
    }

    /// Applies a snapshot of Docker's state; see [`gc`].
    ///
    /// The snapshot must have been started at least [`gc::SNAPSHOT_INTERVAL`] after the previous
    /// call. This also works while the disk is full: the changes are written once there is space.
    pub fn reconcile(&self, in_use: &InUse) -> Result<Reconciled, IpamError> {
        self.with(|allocator| allocator.reconcile(in_use))
    }

    /// Waits until all earlier changes are on disk.
    pub async fn flush(&self) -> Result<(), IpamError> {
        self.change(|_| ()).await
    }

    /// Records that Docker has finished creating a network with these subnets.
    ///
    /// Docker's requests for auxiliary addresses look the same as those for container addresses.
    /// They differ only in arriving before the network is created.
    pub fn network_created(&self, subnets: &[IpNet]) -> CreatedPools {
        // Without an allocator there is nothing to record.
        self.with(|allocator| allocator.network_created(subnets))
            .unwrap_or_default()
    }

    /// Makes the pools of a new network allocate for its segment.
    pub async fn bind_pools(
        &self,
        pools: &[Pool],
        network: &NetworkId,
        segment: &SegmentId,
    ) -> Result<(), IpamError> {
        for pool in pools {
            self.change(|allocator| allocator.bind_pool(*pool, network, segment))
                .await?;
        }
        Ok(())
    }

    /// Records that Docker has created an endpoint with `address`, which reveals the segment of a
    /// pool that [`Self::bind_pools`] has missed.
    pub fn endpoint_created(&self, address: IpNet, network: &NetworkId, segment: &SegmentId) {
        // Without an allocator there is nothing to record.
        let _ = self.with(|allocator| allocator.endpoint_created(address, network, segment));
    }

    /// Returns the subnets for networks that are created without `--subnet`.
    pub fn subnet_pool(&self) -> Result<SubnetPool, IpamError> {
        self.with(|allocator| allocator.config().subnet_pool())
    }

    /// Changes the bootstrap mode. Has no effect once the ring exists.
    pub fn set_init(&self, init: Init) -> Result<(), IpamError> {
        self.with(|allocator| allocator.set_init(init))
    }

    /// Returns how many times a swarm network has gained a free address after swarm was refused one.
    pub fn swarm_recoveries(&self) -> u64 {
        let recoveries = self.with(|allocator| allocator.swarm_recoveries());
        recoveries.unwrap_or(0)
    }

    /// Evicts a permanently removed peer and takes over its ranges.
    pub async fn remove_peer(&self, peer: PeerId) -> Result<(), IpamError> {
        let remove = |allocator: &mut Allocator, id| allocator.remove_peer(id, peer);
        self.request(remove).await?;
        Ok(())
    }

    /// Like [`remove_peer`](Self::remove_peer) for several peers. One at a time, each takeover
    /// would wait for the consent of the others.
    pub async fn remove_peers(&self, peers: &BTreeSet<PeerId>) -> Result<(), IpamError> {
        let removals = peers.iter().map(|peer| self.remove_peer(*peer));
        join_all(removals).await.into_iter().collect()
    }

    /// Leaves the ring and transfers all of this host's ranges to another peer.
    ///
    /// Whatever the result, call [`Self::cancel_reset`] if the host stays after all.
    pub async fn reset(&self) -> Result<(), IpamError> {
        self.request(Allocator::reset).await?;
        Ok(())
    }

    /// Stays in the ring after [`Self::reset`], and claims the addresses that are still in use.
    pub fn cancel_reset(&self) {
        // Without an allocator there is nothing to cancel.
        let _ = self.with(Allocator::cancel_reset);
    }

    /// Waits up to eight seconds for the ring to be bootstrapped.
    ///
    /// # Errors
    ///
    /// Returns [`IpamError::NoQuorum`] on timeout, with a description of what is missing.
    pub async fn prime(&self) -> Result<(), IpamError> {
        self.request(Allocator::prime).await?;
        Ok(())
    }

    /// Returns whether this peer has ever known another peer of its ring.
    pub fn has_met_others(&self) -> bool {
        let has_met = self.with(|allocator| allocator.state().has_met_others());
        has_met.unwrap_or(false)
    }

    /// Returns the allocator's state.
    pub fn status(&self) -> Result<IpamStatus, IpamError> {
        self.with(|allocator| allocator.status())
    }

    /// Returns the segment for a named container's address in `subnet`, if it has a name.
    fn named_segment(&self, subnet: IpNet) -> Option<SegmentId> {
        let selected = || Some(self.segments.as_ref()?.segment_for_attachments(subnet));
        let segment = self.segment.clone().or_else(selected);
        segment.filter(SegmentId::is_named)
    }
}
