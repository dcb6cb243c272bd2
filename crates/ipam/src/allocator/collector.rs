//! The garbage collector: applies snapshots of Docker's state, as described in
//! [`gc`](crate::gc).

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use tracing::debug;
use weave_common::types::SegmentId;

use super::context::Context;
use super::subnets::{adopt_subnets, forget_network, record_network};
use super::suspects::Resource;
use crate::holder::Holder;
use crate::range::address;
use crate::state::{AddressKey, Entry};
use crate::{AddressSpace, InUse, Reconciled, ScopedSubnet, SwarmUsage};

/// The number of hexadecimal digits in a container's ID.
const CONTAINER_ID_LEN: usize = 64;

/// Reconciles the allocator with snapshots that may predate the latest releases.
#[derive(Debug, Default)]
pub(super) struct Collector {
    /// Addresses released since the last snapshot was applied. The next one may still list them.
    released: BTreeSet<AddressKey>,
    /// Pools released since the last snapshot was applied.
    released_pools: BTreeSet<IpNet>,
}

impl Collector {
    /// Applies a snapshot of Docker's state.
    pub(super) fn reconcile(&mut self, cx: &mut Context, in_use: &InUse) -> Reconciled {
        self.adopt_addresses(cx, in_use);
        self.adopt_task_addresses(cx, in_use);

        // The next snapshot makes up for one that may predate the removal of a network.
        if self.released_pools.is_disjoint(&in_use.pools) {
            for pools in &in_use.networks {
                record_network(cx, pools.clone());
            }
            adopt_subnets(cx, in_use);
        }

        // The next snapshot starts after these releases.
        self.released.clear();
        self.released_pools.clear();

        let freed = collect_garbage(cx, in_use);
        Reconciled {
            freed,
            suspected: cx.ledger.suspects().count(),
        }
    }

    /// Keeps a snapshot that is being taken from bringing a released address back.
    pub(super) fn address_released(&mut self, key: AddressKey) {
        self.released.insert(key);
    }

    /// Keeps a snapshot that is being taken from bringing a released pool back.
    pub(super) fn pool_released(&mut self, subnet: IpNet) {
        self.released_pools.insert(subnet);
    }

    /// Records the addresses that Docker uses, as after a loss of state or a missed leader change.
    fn adopt_addresses(&self, cx: &mut Context, in_use: &InUse) {
        // Only the leader is responsible for the swarm's allocations.
        let swarm_addresses = match &in_use.swarm {
            SwarmUsage::Listed {
                addresses,
                is_leader: true,
            } if !cx.state().leaves => Some(addresses),
            _ => None,
        };
        if let Some(addresses) = swarm_addresses {
            for key in self.unreleased(cx, addresses) {
                adopt(cx, key, &Holder::Docker(AddressSpace::Global));
            }
        }

        for (subnet, address, space) in &in_use.reserved {
            let key = cx.state().address_key(*subnet, *address);
            let is_responsible = *space == AddressSpace::Local || swarm_addresses.is_some();
            if is_responsible && !self.released.contains(&key) {
                adopt(cx, key, &Holder::Gateway(*space));
            }
        }

        let mut local = address_keys(cx, None, &in_use.local);
        for (segment, usage) in &in_use.segments {
            local.extend(address_keys(cx, Some(segment), &usage.local));

            for key in &address_keys(cx, Some(segment), &usage.reserved) - &self.released {
                adopt(cx, key, &Holder::Gateway(AddressSpace::Local));
            }
        }

        for key in &local - &self.released {
            if cx.state().holders(&key).is_empty() {
                adopt(cx, key, &Holder::Docker(AddressSpace::Local));
            }
        }
    }

    /// Records the addresses of this host's swarm tasks as borrowed.
    ///
    /// A task's address must be free to move to the current leader, which a local holder would
    /// prevent.
    fn adopt_task_addresses(&self, cx: &mut Context, in_use: &InUse) {
        let claimed_by_swarm: BTreeSet<AddressKey> = cx
            .ring_peers()
            .flat_map(|(_, peer_state)| &peer_state.held)
            .filter(|held| held.global)
            .map(|held| (held.ring_subnet, held.address))
            .collect();

        for key in self.unreleased(cx, &in_use.global) {
            // An address that only this host has allocated keeps its holder.
            let holders = cx.state().holders(&key);
            let is_of_swarm =
                holders.iter().any(Holder::is_global) || claimed_by_swarm.contains(&key);
            if !holders.is_empty() && !is_of_swarm {
                continue;
            }

            if !cx.state().borrowed.contains(&key) {
                cx.ledger.persist(Entry::Borrow(key, true));
            }
            cx.ledger
                .release_holder(key, &Holder::Docker(AddressSpace::Local));
        }
    }

    /// Like [`address_keys`], without the addresses that were released during the snapshot.
    fn unreleased<'a>(
        &self,
        cx: &Context,
        pairs: impl IntoIterator<Item = &'a (IpNet, IpAddr)>,
    ) -> Vec<AddressKey> {
        address_keys(cx, None, pairs)
            .difference(&self.released)
            .copied()
            .collect()
    }
}

/// Records that Docker has released `address` through a pool that is bound to no segment.
///
/// A snapshot may have adopted the address on the segment of that pool's network. Any other segment
/// may have it as well, so it cannot be freed yet.
pub(super) fn unbound_address_released(cx: &mut Context, address: IpAddr) {
    let subnets: Vec<_> = cx.state().used.keys().copied().collect();
    for subnet in subnets {
        if subnet.segment.is_none() || !subnet.contains(&address) {
            continue;
        }
        let key = cx.state().address_key(subnet, address);
        if !cx.state().holders(&key).is_empty() {
            cx.ledger.suspects_mut().suspect_release(key);
        }
    }
}

/// Frees an address early if it predates this daemon and the last snapshot did not list it, or if
/// Docker may have released it.
pub(super) fn release_abandoned(cx: &mut Context, key: AddressKey) {
    let holder = Holder::Docker(AddressSpace::Local);
    let suspects = cx.ledger.suspects_mut();
    if suspects.may_be_released(&key) {
        cx.ledger.release_holder(key, &holder);
        return;
    }

    if suspects.is_inherited(&key) && suspects.remove(&Resource::Address(key, holder.clone())) {
        cx.ledger.release_holder(key, &holder);
    }
}

/// Frees what this host has recorded for a swarm task. The leader's allocation is not affected.
pub(super) fn release_task(cx: &mut Context, key: AddressKey) {
    if cx.state().borrowed.contains(&key) {
        cx.ledger.persist(Entry::Borrow(key, false));
    }
    cx.ledger
        .release_holder(key, &Holder::Docker(AddressSpace::Local));
}

fn is_container_id(name: &str) -> bool {
    name.len() == CONTAINER_ID_LEN && name.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn adopt(cx: &mut Context, key: AddressKey, holder: &Holder) {
    if cx.ledger.hold(key, holder).is_some() {
        let (ring_subnet, number) = key;
        debug!(address = %address(&ring_subnet, number), %holder, "adopted an address in use");
    }
}

/// Counts a miss for everything that the snapshot does not list, and frees what is due. Returns the
/// number of resources freed.
/// Returns whether a snapshot lists everything that the allocator has recorded.
pub(super) fn is_covered_by(cx: &Context, in_use: &InUse) -> bool {
    missing_from(cx, in_use).is_empty()
}

fn collect_garbage(cx: &mut Context, in_use: &InUse) -> usize {
    let missing = missing_from(cx, in_use);
    let now = cx.now();
    cx.ledger.suspects_mut().record_snapshot(&missing, now);

    let mut freed = 0;
    for resource in missing {
        let is_due = cx.ledger.suspects().is_due(&resource);
        if !is_due && !is_copied(cx, &resource) && !is_of_earlier_task(cx, &resource) {
            continue;
        }

        // An interface that Docker has forgotten may still be using the address.
        let key = resource.key();
        if key.is_some_and(|key| has_driver_endpoint(in_use, key)) {
            continue;
        }

        let address = key.map(|(ring_subnet, number)| address(&ring_subnet, number));
        debug!(?address, ?resource, "freeing what Docker no longer uses");
        cx.ledger.suspects_mut().remove(&resource);
        free(cx, resource);
        freed += 1;
    }
    freed
}

/// Returns whether one of the network driver's endpoints may have got its address from `key`.
fn has_driver_endpoint(in_use: &InUse, (ring_subnet, number): AddressKey) -> bool {
    let address = address(&ring_subnet, number);

    // An unbound pool allocates from the shared subnet, whatever its segment.
    let Some(tag) = ring_subnet.segment else {
        return in_use.driver_endpoints.contains(&address);
    };
    let mut segments = in_use.segments.iter();
    segments
        .any(|(segment, usage)| usage.driver_endpoints.contains(&address) && segment.tag() == tag)
}

/// Returns whether this is a container's address that was loaded from disk but lies in a range
/// that this host does not own, as on a clone.
///
/// It needs no grace period, and holding it would report a conflict with its real user.
fn is_copied(cx: &Context, resource: &Resource) -> bool {
    match resource {
        Resource::Address(key, Holder::Docker(AddressSpace::Local) | Holder::Container(..)) => {
            cx.ledger.suspects().is_inherited(key) && !cx.state().owns(key)
        }
        _ => false,
    }
}

/// Returns whether this is the address of a swarm task from before the daemon started.
///
/// It needs no grace period: swarm never restarts a task, and the replacement may be waiting for the
/// address. Should the task still be starting, the network driver refuses a second endpoint.
fn is_of_earlier_task(cx: &Context, resource: &Resource) -> bool {
    let Some((ring_subnet, number)) = resource.key() else {
        return false;
    };

    cx.ledger.suspects().was_granted_earlier(resource)
        && ring_subnet.segment.is_none()
        && cx.is_swarm_address(address(&ring_subnet, number))
}

/// Returns everything that the allocator has recorded and the snapshot shows to be unused.
fn missing_from(cx: &Context, in_use: &InUse) -> Vec<Resource> {
    let snapshot = Snapshot::new(cx, in_use);
    let state = cx.state();
    let mut missing = Vec::new();

    for (key, holders) in state.in_use() {
        for holder in holders {
            if snapshot.lacks_holder(cx, &key, holder) {
                missing.push(Resource::Address(key, holder.clone()));
            }
        }
    }
    // This host's Engine lists the containers that borrow addresses, whatever the swarm's state.
    for key in &state.borrowed {
        if snapshot.lacks_address(key, AddressSpace::Local) {
            missing.push(Resource::Borrowed(*key));
        }
    }

    for subnet in &state.swarm_pools {
        if snapshot.lacks_pool(subnet, AddressSpace::Global) {
            missing.push(Resource::SwarmPool(*subnet));
        }
    }
    for (name, subnet) in &state.subnets {
        let space = if state.swarm_pools.contains(subnet) {
            AddressSpace::Global
        } else {
            AddressSpace::Local
        };
        if snapshot.lacks_pool(subnet, space) {
            missing.push(Resource::Subnet(name.clone(), *subnet));
        }
    }

    // Docker releases all pools of a network together.
    for pools in state.networks.iter() {
        if pools
            .iter()
            .any(|pool| snapshot.lacks_pool(&pool.subnet, pool.space))
        {
            missing.push(Resource::Network(pools.clone()));
        }
    }

    for (serial, binding) in &state.bindings {
        if !in_use.network_ids.contains(binding.network.as_str()) {
            missing.push(Resource::Binding(*serial));
        }
    }

    missing
}

/// A snapshot of Docker's state, indexed by address key.
///
/// It "lacks" something only if it would list it were it in use.
struct Snapshot<'a> {
    in_use: &'a InUse,
    /// The addresses of this host's endpoints.
    endpoints: BTreeSet<AddressKey>,
    /// Gateways and auxiliary addresses.
    reserved: BTreeSet<AddressKey>,
    /// The addresses of the swarm's tasks and services.
    swarm: BTreeSet<AddressKey>,
    /// Whether anything can be concluded about the global address space.
    covers_swarm: bool,
}

impl<'a> Snapshot<'a> {
    fn new(cx: &Context, in_use: &'a InUse) -> Self {
        let (swarm, covers_swarm) = match &in_use.swarm {
            SwarmUsage::Unknown => (BTreeSet::new(), false),
            // A former leader. The current one claims every address that is still in use, and
            // these are transferred to it as soon as it is reachable.
            SwarmUsage::Worker => {
                let all_reachable = cx.ring_peers().all(|(peer, _)| cx.peers.is_reachable(peer));
                (BTreeSet::new(), all_reachable)
            }
            SwarmUsage::Listed { addresses, .. } => (address_keys(cx, None, addresses), true),
        };

        let mut reserved: BTreeSet<_> = in_use
            .reserved
            .iter()
            .map(|(subnet, address, _)| cx.state().address_key(*subnet, *address))
            .collect();
        let mut endpoints = address_keys(cx, None, in_use.local.iter().chain(&in_use.global));
        for (segment, usage) in &in_use.segments {
            reserved.extend(address_keys(cx, Some(segment), &usage.reserved));
            endpoints.extend(address_keys(cx, Some(segment), &usage.local));
        }

        Self {
            in_use,
            endpoints,
            reserved,
            swarm,
            covers_swarm,
        }
    }

    fn lacks_holder(&self, cx: &Context, key: &AddressKey, holder: &Holder) -> bool {
        match holder {
            Holder::Docker(AddressSpace::Global) if self.swarm.contains(key) => false,
            Holder::Docker(space) => self.lacks_address(key, *space),
            Holder::Gateway(space) => {
                self.lacks_address(key, *space) && !self.reserved.contains(key)
            }
            // A container may have ended while the daemon was down. Any other name is a reservation,
            // which lasts until it is released.
            Holder::Container(name, _) => {
                cx.ledger.suspects().is_inherited(key)
                    && is_container_id(name)
                    && !self.in_use.containers.contains(name)
            }
        }
    }

    fn lacks_address(&self, key: &AddressKey, space: AddressSpace) -> bool {
        let (ring_subnet, number) = key;
        let address = address(ring_subnet, *number);
        let is_unlisted = self
            .in_use
            .unlisted
            .iter()
            .any(|(subnet, unlisted)| *unlisted == space && subnet.contains(&address));

        self.covers(space) && !is_unlisted && !self.endpoints.contains(key)
    }

    fn lacks_pool(&self, subnet: &IpNet, space: AddressSpace) -> bool {
        self.covers(space)
            && !self.in_use.unlisted.contains(&(*subnet, space))
            && !self.in_use.pools.contains(subnet)
    }

    fn covers(&self, space: AddressSpace) -> bool {
        space == AddressSpace::Local || self.covers_swarm
    }
}

fn free(cx: &mut Context, resource: Resource) {
    match resource {
        Resource::Address(key, holder) => cx.ledger.release_holder(key, &holder),
        Resource::Borrowed(key) => cx.ledger.persist(Entry::Borrow(key, false)),
        Resource::Subnet(name, subnet) => cx.ledger.persist(Entry::Subnet((name, subnet), false)),
        Resource::SwarmPool(subnet) => cx.ledger.persist(Entry::SwarmPool(subnet, false)),
        Resource::Network(pools) => forget_network(cx, pools),
        Resource::Binding(serial) => cx.ledger.persist(Entry::Unbind(serial)),
    }
}

fn address_keys<'a>(
    cx: &Context,
    segment: Option<&SegmentId>,
    pairs: impl IntoIterator<Item = &'a (IpNet, IpAddr)>,
) -> BTreeSet<AddressKey> {
    let mut keys = BTreeSet::new();
    for (subnet, address) in pairs {
        let subnet = ScopedSubnet::new(*subnet, segment);
        keys.insert(cx.state().address_key(subnet, *address));
    }
    keys
}
