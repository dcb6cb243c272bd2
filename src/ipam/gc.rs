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

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use super::allocator::Allocator;
use super::holder::Holder;
use super::range::address;
use super::state::{AddressKey, Entry, State};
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

/// Prefix of holder names that belong to the daemon itself rather than to a container.
const OWN_NAMES: &str = "weave:";

/// A snapshot of what Docker uses on networks that get their addresses from this allocator.
///
/// Each address is paired with the subnet of its network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InUse {
    /// Addresses of this host's endpoints on local networks.
    pub local: BTreeSet<(IpNet, IpAddr)>,
    /// Addresses of this host's endpoints on swarm networks.
    pub global: BTreeSet<(IpNet, IpAddr)>,
    /// Gateways and auxiliary addresses.
    pub reserved: BTreeSet<(IpNet, IpAddr, AddressSpace)>,
    /// What the swarm has allocated on all of its nodes.
    pub swarm: SwarmUsage,
    /// Subnets in which Docker's API does not list every address of the given address space.
    /// Nothing is freed there.
    pub unlisted: BTreeSet<(IpNet, AddressSpace)>,
    /// Addresses of the network driver's own endpoints. An address that Docker has forgotten stays
    /// allocated until its endpoint has been removed as well.
    pub plugged: BTreeSet<IpAddr>,
    /// The subnets of all networks.
    pub pools: BTreeSet<IpNet>,
    /// The subnets of local networks that have the same name on all hosts.
    pub names: BTreeSet<(String, IpNet)>,
    /// The pools of each network.
    pub networks: Vec<BTreeSet<Pool>>,
    /// The IDs, short IDs and names of the containers that may hold addresses.
    pub containers: BTreeSet<String>,
}

/// What this host's Engine knows about the swarm's allocations.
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
    /// Number of those that Docker does not list and that further snapshots may free.
    pub suspected: usize,
}

/// The garbage collector's state. It is not persisted: a restart only delays collection.
#[derive(Debug, Default)]
pub(super) struct Collector {
    /// Addresses that have been allocated since before the daemon started.
    inherited: BTreeSet<AddressKey>,
    /// Addresses released since the last snapshot was applied. The next one may still list them.
    released: BTreeSet<AddressKey>,
    /// The same for pools.
    released_pools: BTreeSet<IpNet>,
    /// Number of consecutive snapshots from which each resource has been missing.
    misses: BTreeMap<Resource, u8>,
}

/// Something that the allocator records on Docker's behalf.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Address(AddressKey, Holder),
    Borrowed(AddressKey),
    Subnet(String, IpNet),
    SwarmPool(IpNet),
    Network(BTreeSet<Pool>),
}

impl Allocator {
    /// Applies a snapshot of Docker's state.
    ///
    /// The snapshot must have been started at least [`SNAPSHOT_INTERVAL`] after the previous call.
    pub fn reconcile(&mut self, in_use: &InUse) -> Reconciled {
        self.adopt_addresses(in_use);
        self.adopt_pools(in_use);
        self.gc.released.clear();
        self.gc.released_pools.clear();

        let previous = std::mem::take(&mut self.gc.misses);
        let mut freed = 0;
        for resource in self.missing_from(in_use) {
            let misses = previous.get(&resource).map_or(1, |n| n.saturating_add(1));
            let is_plugged = resource
                .address()
                .is_some_and(|address| in_use.plugged.contains(&address));
            let is_due = misses >= MISSES_TO_COLLECT || self.is_copied(&resource);
            if !is_due || is_plugged {
                self.gc.misses.insert(resource, misses);
            } else {
                self.free(resource);
                freed += 1;
            }
        }
        Reconciled {
            freed,
            suspected: self.gc.misses.len(),
        }
    }

    /// Returns whether this is a container's address that was loaded from disk but lies in a range
    /// that this host does not own, as on a clone.
    ///
    /// It needs no grace period, and holding it would report a conflict with its real user.
    fn is_copied(&self, resource: &Resource) -> bool {
        match resource {
            Resource::Address(key, Holder::Docker(AddressSpace::Local) | Holder::Container(..)) => {
                self.gc.inherited.contains(key) && !self.state.owns(key)
            }
            _ => false,
        }
    }

    /// Frees an address early if it predates this daemon and the last snapshot did not list it.
    ///
    /// This lets a container with a fixed address start again at once after it was stopped while
    /// the daemon was down. The caller must have checked that no endpoint has the address.
    pub(super) fn release_abandoned(&mut self, pool: Pool, address: IpAddr) {
        let key = self.address_key(pool, address);
        let resource = Resource::Address(key, Holder::Docker(AddressSpace::Local));
        if self.gc.inherited.contains(&key) && self.gc.misses.remove(&resource).is_some() {
            self.free(resource);
        }
    }

    /// Records the addresses that Docker uses, as after a loss of state or a missed leader change.
    fn adopt_addresses(&mut self, in_use: &InUse) {
        let (local, global) = (
            Holder::Docker(AddressSpace::Local),
            Holder::Docker(AddressSpace::Global),
        );
        let leader_addresses = match &in_use.swarm {
            SwarmUsage::Listed {
                addresses,
                is_leader: true,
            } if !self.state.leaves => Some(addresses),
            _ => None,
        };
        for key in self.unreleased(leader_addresses.into_iter().flatten()) {
            self.hold(key, &global);
        }
        for (subnet, address, space) in &in_use.reserved {
            let key = self.state.address_key(subnet, *address);
            let is_responsible = *space == AddressSpace::Local || leader_addresses.is_some();
            if is_responsible && !self.gc.released.contains(&key) {
                self.hold(key, &Holder::Gateway(*space));
            }
        }
        for key in self.unreleased(&in_use.local) {
            if self.state.holders(&key).is_empty() {
                self.hold(key, &local);
            }
        }

        // A task's address must be free to move to the current leader, which a local holder would
        // prevent.
        let claimed_by_swarm: BTreeSet<AddressKey> = self
            .members()
            .flat_map(|(_, peer_state)| &peer_state.held)
            .filter(|held| held.global)
            .map(|held| (held.ring_subnet, held.address))
            .collect();
        for key in self.unreleased(&in_use.global) {
            let holders = self.state.holders(&key);
            if holders.is_empty() || holders.contains(&global) || claimed_by_swarm.contains(&key) {
                if !self.state.borrowed.contains(&key) {
                    self.persist(Entry::Borrow(key, true));
                }
                self.release_holder(key, &local);
            }
        }
    }

    fn adopt_pools(&mut self, in_use: &InUse) {
        // The next snapshot makes up for one that may predate the removal of a network.
        if !self.gc.released_pools.is_disjoint(&in_use.pools) {
            return;
        }
        for network in &in_use.networks {
            self.record_network(network.clone());
        }
        self.adopt_subnets(in_use);
    }

    /// Returns everything that the allocator has recorded and the snapshot shows to be unused.
    fn missing_from(&self, in_use: &InUse) -> Vec<Resource> {
        let (swarm_addresses, is_swarm_known) = match &in_use.swarm {
            SwarmUsage::Unknown => (None, false),
            // A former leader. The current one claims every address that is still in use, and
            // these are transferred to it as soon as it is reachable.
            SwarmUsage::Worker => {
                let mut members = self.members();
                let all_reachable = members.all(|(peer, _)| self.reachable.contains(&peer));
                (None, all_reachable)
            }
            SwarmUsage::Listed { addresses, .. } => (Some(addresses), true),
        };
        let endpoints = self.address_keys(in_use.local.iter().chain(&in_use.global));
        let of_swarm = self.address_keys(swarm_addresses.into_iter().flatten());
        let reserved: BTreeSet<AddressKey> = in_use
            .reserved
            .iter()
            .map(|(subnet, address, _)| self.state.address_key(subnet, *address))
            .collect();
        let is_known = |space| space == AddressSpace::Local || is_swarm_known;
        let is_missing = |key: &AddressKey, space| {
            let is_unlisted = in_use.unlisted.iter().any(|(subnet, unlisted)| {
                *unlisted == space && subnet.contains(&address(&key.0, key.1))
            });
            is_known(space) && !is_unlisted && !endpoints.contains(key)
        };
        let is_pool_missing = |subnet: &IpNet, space| {
            is_known(space)
                && !in_use.pools.contains(subnet)
                && !in_use.unlisted.contains(&(*subnet, space))
        };

        let mut missing = Vec::new();
        for (key, holders) in self.state.in_use() {
            let unused = holders.iter().filter(|holder| match holder {
                Holder::Docker(AddressSpace::Global) if of_swarm.contains(&key) => false,
                Holder::Docker(space) => is_missing(&key, *space),
                Holder::Gateway(space) => is_missing(&key, *space) && !reserved.contains(&key),
                // Scripts may allocate under any name, and release the address themselves. Only a
                // release during the daemon's downtime can have been lost.
                Holder::Container(name, _) => {
                    self.gc.inherited.contains(&key)
                        && !in_use.containers.contains(name)
                        && !name.starts_with(OWN_NAMES)
                }
            });
            missing.extend(unused.map(|holder| Resource::Address(key, holder.clone())));
        }
        for key in &self.state.borrowed {
            if is_missing(key, AddressSpace::Local) {
                missing.push(Resource::Borrowed(*key));
            }
        }
        for subnet in &self.state.swarm_pools {
            if is_pool_missing(subnet, AddressSpace::Global) {
                missing.push(Resource::SwarmPool(*subnet));
            }
        }
        for (name, subnet) in &self.state.subnets {
            let space = if self.state.swarm_pools.contains(subnet) {
                AddressSpace::Global
            } else {
                AddressSpace::Local
            };
            if is_pool_missing(subnet, space) {
                missing.push(Resource::Subnet(name.clone(), *subnet));
            }
        }
        for pools in self.state.networks.iter() {
            if pools.iter().any(|p| is_pool_missing(&p.subnet, p.space)) {
                missing.push(Resource::Network(pools.clone()));
            }
        }
        missing
    }

    fn free(&mut self, resource: Resource) {
        match resource {
            Resource::Address(key, holder) => self.release_holder(key, &holder),
            Resource::Borrowed(key) => self.persist(Entry::Borrow(key, false)),
            Resource::Subnet(name, subnet) => self.persist(Entry::Subnet((name, subnet), false)),
            Resource::SwarmPool(subnet) => self.persist(Entry::SwarmPool(subnet, false)),
            Resource::Network(pools) => self.forget_network(pools),
        }
    }

    fn address_keys<'a>(
        &self,
        pairs: impl IntoIterator<Item = &'a (IpNet, IpAddr)>,
    ) -> BTreeSet<AddressKey> {
        pairs
            .into_iter()
            .map(|(subnet, address)| self.state.address_key(subnet, *address))
            .collect()
    }

    /// Like [`Self::address_keys`], without the addresses that were released during the snapshot.
    fn unreleased<'a>(
        &self,
        pairs: impl IntoIterator<Item = &'a (IpNet, IpAddr)>,
    ) -> Vec<AddressKey> {
        let address_keys = self.address_keys(pairs);
        address_keys
            .difference(&self.gc.released)
            .copied()
            .collect()
    }
}

impl Collector {
    /// Creates the collector for the state that the daemon has loaded.
    pub(super) fn new(state: &State) -> Self {
        Self {
            inherited: state.in_use().map(|(key, _)| key).collect(),
            ..Self::default()
        }
    }

    /// Observes a journal entry, so that a new allocation does not inherit an old one's misses.
    pub(super) fn observe(&mut self, entry: &Entry) {
        match entry {
            Entry::Hold(key, holder) | Entry::Allocate(key, _, holder) => {
                self.address_requested(*key, holder);
            }
            Entry::Release(key, _) => {
                self.inherited.remove(key);
            }
            _ => {}
        }
    }

    /// Restarts the grace period of an address, which may have been recorded already.
    pub(super) fn address_requested(&mut self, key: AddressKey, holder: &Holder) {
        self.misses.remove(&Resource::Address(key, holder.clone()));
        self.misses.remove(&Resource::Borrowed(key));
    }

    /// Restarts the grace period of a pool, which may have been recorded already.
    pub(super) fn pool_requested(&mut self, subnet: IpNet) {
        self.misses.retain(|resource, _| match resource {
            Resource::Subnet(_, other) | Resource::SwarmPool(other) => *other != subnet,
            Resource::Network(pools) => pools.iter().all(|pool| pool.subnet != subnet),
            Resource::Address(..) | Resource::Borrowed(_) => true,
        });
    }

    /// Keeps a snapshot that is being taken from bringing a released address back.
    pub(super) fn address_released(&mut self, key: AddressKey) {
        self.released.insert(key);
    }

    /// Keeps a snapshot that is being taken from bringing a released pool back.
    pub(super) fn pool_released(&mut self, subnet: IpNet) {
        self.released_pools.insert(subnet);
    }
}

impl Resource {
    fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Address((ring_subnet, number), _) | Self::Borrowed((ring_subnet, number)) => {
                Some(address(ring_subnet, *number))
            }
            Self::Subnet(..) | Self::SwarmPool(_) | Self::Network(_) => None,
        }
    }
}
