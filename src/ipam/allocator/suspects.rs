//! Tracks for how long Docker's snapshots have not listed a recorded resource.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::ipam::Pool;
use crate::ipam::holder::Holder;
use crate::ipam::range::address;
use crate::ipam::state::{AddressKey, Entry, State};

/// The candidates for garbage collection. Not persisted: a restart only delays collection.
#[derive(Debug)]
pub(super) struct Suspects {
    /// Addresses that have been allocated since before the daemon started.
    inherited: BTreeSet<AddressKey>,
    /// Number of consecutive snapshots from which each resource has been missing.
    misses: BTreeMap<Resource, u8>,
}

impl Suspects {
    /// Starts without suspects, from the state that the daemon has loaded.
    pub(super) fn new(state: &State) -> Self {
        Self {
            inherited: state.in_use().map(|(key, _)| key).collect(),
            misses: BTreeMap::new(),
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

    /// Counts a miss for each of `missing`, and clears all other suspects. Returns the new counts.
    pub(super) fn count_misses(&mut self, missing: Vec<Resource>) -> Vec<(Resource, u8)> {
        let mut counts = Vec::new();
        for resource in missing {
            let previous = self.misses.get(&resource).copied().unwrap_or(0);
            counts.push((resource, previous.saturating_add(1)));
        }

        self.misses = counts.iter().cloned().collect();
        counts
    }

    /// Stops tracking a resource. Returns whether it was a suspect.
    pub(super) fn remove(&mut self, resource: &Resource) -> bool {
        self.misses.remove(resource).is_some()
    }

    pub(super) fn count(&self) -> usize {
        self.misses.len()
    }

    /// Returns whether an address has been allocated since before the daemon started.
    pub(super) fn is_inherited(&self, key: &AddressKey) -> bool {
        self.inherited.contains(key)
    }
}

/// Something that the allocator records on Docker's behalf.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Address(AddressKey, Holder),
    Borrowed(AddressKey),
    Subnet(String, IpNet),
    SwarmPool(IpNet),
    Network(BTreeSet<Pool>),
}

impl Resource {
    pub(super) fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Address((ring_subnet, number), _) | Self::Borrowed((ring_subnet, number)) => {
                Some(address(ring_subnet, *number))
            }
            Self::Subnet(..) | Self::SwarmPool(_) | Self::Network(_) => None,
        }
    }
}
