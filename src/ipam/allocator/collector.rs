//! The garbage collector: applies snapshots of Docker's state, as described in
//! [`gc`](crate::ipam::gc).

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::context::Context;
use super::subnets::{adopt_subnets, forget_network, record_network};
use super::suspects::Resource;
use crate::ipam::gc::MISSES_TO_COLLECT;
use crate::ipam::holder::Holder;
use crate::ipam::range::address;
use crate::ipam::state::{AddressKey, Entry};
use crate::ipam::{AddressSpace, InUse, Reconciled, SwarmUsage};

/// Prefix of holder names that belong to the daemon itself rather than to a container.
const OWN_NAMES: &str = "weave:";

/// Reconciles the allocator with snapshots that may predate the latest releases.
#[derive(Debug, Default)]
pub(super) struct Collector {
    /// Addresses released since the last snapshot was applied. The next one may still list them.
    released: BTreeSet<AddressKey>,
    /// The same for pools.
    released_pools: BTreeSet<IpNet>,
}

impl Collector {
    /// Applies a snapshot of Docker's state.
    pub(super) fn reconcile(&mut self, cx: &mut Context, in_use: &InUse) -> Reconciled {
        self.adopt_addresses(cx, in_use);
        // The next snapshot makes up for one that may predate the removal of a network.
        if self.released_pools.is_disjoint(&in_use.pools) {
            for pools in &in_use.networks {
                record_network(cx, pools.clone());
            }
            adopt_subnets(cx, in_use);
        }
        self.released.clear();
        self.released_pools.clear();

        let missing = missing_from(cx, in_use);
        let mut freed = 0;
        for (resource, misses) in cx.ledger.suspects_mut().count_misses(missing) {
            let is_plugged = resource
                .address()
                .is_some_and(|address| in_use.plugged.contains(&address));
            let is_due = misses >= MISSES_TO_COLLECT || is_copied(cx, &resource);
            if is_due && !is_plugged {
                cx.ledger.suspects_mut().remove(&resource);
                free(cx, resource);
                freed += 1;
            }
        }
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
        let (local, global) = (
            Holder::Docker(AddressSpace::Local),
            Holder::Docker(AddressSpace::Global),
        );
        let leader_addresses = match &in_use.swarm {
            SwarmUsage::Listed {
                addresses,
                is_leader: true,
            } if !cx.state().leaves => Some(addresses),
            _ => None,
        };
        for key in self.unreleased(cx, leader_addresses.into_iter().flatten()) {
            cx.ledger.hold(key, &global);
        }
        for (subnet, address, space) in &in_use.reserved {
            let key = cx.state().address_key(subnet, *address);
            let is_responsible = *space == AddressSpace::Local || leader_addresses.is_some();
            if is_responsible && !self.released.contains(&key) {
                cx.ledger.hold(key, &Holder::Gateway(*space));
            }
        }
        for key in self.unreleased(cx, &in_use.local) {
            if cx.state().holders(&key).is_empty() {
                cx.ledger.hold(key, &local);
            }
        }

        // A task's address must be free to move to the current leader, which a local holder would
        // prevent.
        let claimed_by_swarm: BTreeSet<AddressKey> = cx
            .members()
            .flat_map(|(_, peer_state)| &peer_state.held)
            .filter(|held| held.global)
            .map(|held| (held.ring_subnet, held.address))
            .collect();
        for key in self.unreleased(cx, &in_use.global) {
            let holders = cx.state().holders(&key);
            if holders.is_empty() || holders.contains(&global) || claimed_by_swarm.contains(&key) {
                if !cx.state().borrowed.contains(&key) {
                    cx.ledger.persist(Entry::Borrow(key, true));
                }
                cx.ledger.release_holder(key, &local);
            }
        }
    }

    /// Like [`address_keys`], without the addresses that were released during the snapshot.
    fn unreleased<'a>(
        &self,
        cx: &Context,
        pairs: impl IntoIterator<Item = &'a (IpNet, IpAddr)>,
    ) -> Vec<AddressKey> {
        address_keys(cx, pairs)
            .difference(&self.released)
            .copied()
            .collect()
    }
}

/// Frees an address early if it predates this daemon and the last snapshot did not list it.
pub(super) fn release_abandoned(cx: &mut Context, key: AddressKey) {
    let holder = Holder::Docker(AddressSpace::Local);
    let suspects = cx.ledger.suspects_mut();
    if suspects.is_inherited(&key) && suspects.remove(&Resource::Address(key, holder.clone())) {
        cx.ledger.release_holder(key, &holder);
    }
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

/// Returns everything that the allocator has recorded and the snapshot shows to be unused.
fn missing_from(cx: &Context, in_use: &InUse) -> Vec<Resource> {
    let (swarm_addresses, is_swarm_known) = match &in_use.swarm {
        SwarmUsage::Unknown => (None, false),
        // A former leader. The current one claims every address that is still in use, and
        // these are transferred to it as soon as it is reachable.
        SwarmUsage::Worker => {
            let mut members = cx.members();
            let all_reachable = members.all(|(peer, _)| cx.peers.is_reachable(peer));
            (None, all_reachable)
        }
        SwarmUsage::Listed { addresses, .. } => (Some(addresses), true),
    };
    let endpoints = address_keys(cx, in_use.local.iter().chain(&in_use.global));
    let of_swarm = address_keys(cx, swarm_addresses.into_iter().flatten());
    let reserved: BTreeSet<AddressKey> = in_use
        .reserved
        .iter()
        .map(|(subnet, address, _)| cx.state().address_key(subnet, *address))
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
    for (key, holders) in cx.state().in_use() {
        let unused = holders.iter().filter(|holder| match holder {
            Holder::Docker(AddressSpace::Global) if of_swarm.contains(&key) => false,
            Holder::Docker(space) => is_missing(&key, *space),
            Holder::Gateway(space) => is_missing(&key, *space) && !reserved.contains(&key),
            // Scripts may allocate under any name, and release the address themselves. Only a
            // release during the daemon's downtime can have been lost.
            Holder::Container(name, _) => {
                cx.ledger.suspects().is_inherited(&key)
                    && !in_use.containers.contains(name)
                    && !name.starts_with(OWN_NAMES)
            }
        });
        missing.extend(unused.map(|holder| Resource::Address(key, holder.clone())));
    }
    for key in &cx.state().borrowed {
        if is_missing(key, AddressSpace::Local) {
            missing.push(Resource::Borrowed(*key));
        }
    }
    for subnet in &cx.state().swarm_pools {
        if is_pool_missing(subnet, AddressSpace::Global) {
            missing.push(Resource::SwarmPool(*subnet));
        }
    }
    for (name, subnet) in &cx.state().subnets {
        let space = if cx.state().swarm_pools.contains(subnet) {
            AddressSpace::Global
        } else {
            AddressSpace::Local
        };
        if is_pool_missing(subnet, space) {
            missing.push(Resource::Subnet(name.clone(), *subnet));
        }
    }
    for pools in cx.state().networks.iter() {
        if pools.iter().any(|p| is_pool_missing(&p.subnet, p.space)) {
            missing.push(Resource::Network(pools.clone()));
        }
    }
    missing
}

fn free(cx: &mut Context, resource: Resource) {
    match resource {
        Resource::Address(key, holder) => cx.ledger.release_holder(key, &holder),
        Resource::Borrowed(key) => cx.ledger.persist(Entry::Borrow(key, false)),
        Resource::Subnet(name, subnet) => cx.ledger.persist(Entry::Subnet((name, subnet), false)),
        Resource::SwarmPool(subnet) => cx.ledger.persist(Entry::SwarmPool(subnet, false)),
        Resource::Network(pools) => forget_network(cx, pools),
    }
}

fn address_keys<'a>(
    cx: &Context,
    pairs: impl IntoIterator<Item = &'a (IpNet, IpAddr)>,
) -> BTreeSet<AddressKey> {
    pairs
        .into_iter()
        .map(|(subnet, address)| cx.state().address_key(subnet, *address))
        .collect()
}
