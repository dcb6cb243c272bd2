//! Tracks for how long Docker's snapshots have not listed a recorded resource.

use std::collections::BTreeSet;
use std::time::Instant;

use ipnet::IpNet;
use weave_common::suspects::{self, Grace};

use crate::gc::MISSES_TO_COLLECT;
use crate::holder::Holder;
use crate::state::{AddressKey, Entry, State};
use crate::{AddressSpace, Pool};

/// The candidates for garbage collection. Not persisted: a restart only delays collection.
#[derive(Debug)]
pub(super) struct Suspects {
    /// Addresses that have been allocated since before the daemon started.
    inherited: BTreeSet<AddressKey>,
    /// The addresses of endpoints that an earlier daemon has granted, and this one has not.
    granted_earlier: BTreeSet<Resource>,
    /// Addresses that Docker may have released without naming their segment.
    maybe_released: BTreeSet<AddressKey>,
    /// The resources that the latest snapshot does not list.
    missing: suspects::Suspects<Resource>,
}

impl Suspects {
    /// Starts without suspects, from the state that the daemon has loaded.
    pub(super) fn new(state: &State) -> Self {
        let mut granted_earlier = BTreeSet::new();
        let endpoint = Holder::Docker(AddressSpace::Local);
        for (key, holders) in state.in_use() {
            if holders.contains(&endpoint) {
                granted_earlier.insert(Resource::Address(key, endpoint.clone()));
            }
        }
        granted_earlier.extend(state.borrowed.iter().copied().map(Resource::Borrowed));

        Self {
            inherited: state.in_use().map(|(key, _)| key).collect(),
            granted_earlier,
            maybe_released: BTreeSet::new(),
            missing: suspects::Suspects::new(Grace::Checks(MISSES_TO_COLLECT)),
        }
    }

    /// Observes a journal entry, so that a new allocation does not inherit an old one's misses.
    pub(super) fn observe(&mut self, entry: &Entry) {
        match entry {
            Entry::Hold(key, holder) | Entry::Allocate(key, _, holder) => {
                self.address_requested(*key, holder);
                self.granted_earlier
                    .remove(&Resource::Address(*key, holder.clone()));
            }
            Entry::Release(key, _) => {
                self.inherited.remove(key);
                self.maybe_released.remove(key);
            }
            _ => {}
        }
    }

    /// Restarts the grace period of an address, which may have been recorded already.
    pub(super) fn address_requested(&mut self, key: AddressKey, holder: &Holder) {
        self.missing.remove(&Resource::Address(key, holder.clone()));
        self.missing.remove(&Resource::Borrowed(key));
        self.maybe_released.remove(&key);

        // A borrowed address is granted again without a journal entry.
        self.granted_earlier.remove(&Resource::Borrowed(key));
    }

    /// Records that a release may have been meant for this address.
    pub(super) fn suspect_release(&mut self, key: AddressKey) {
        self.maybe_released.insert(key);
    }

    /// Returns whether a release since an address was last requested may have been meant for it.
    pub(super) fn may_be_released(&self, key: &AddressKey) -> bool {
        self.maybe_released.contains(key)
    }

    /// Restarts the grace period of a pool, which may have been recorded already.
    pub(super) fn pool_requested(&mut self, subnet: IpNet) {
        self.missing.retain(|resource| match resource {
            Resource::Subnet(_, other) | Resource::SwarmPool(other) => *other != subnet,
            Resource::Network(pools) => pools.iter().all(|pool| pool.subnet != subnet),
            Resource::Address(..) | Resource::Borrowed(_) | Resource::Binding(_) => true,
        });
    }

    /// Counts a miss for each of `missing`, and clears all other suspects.
    pub(super) fn record_snapshot(&mut self, missing: &[Resource], now: Instant) {
        self.missing.record_check(missing.iter().cloned(), now);
    }

    /// Returns whether enough snapshots in a row have missed a resource to free it.
    pub(super) fn is_due(&self, resource: &Resource) -> bool {
        self.missing.is_due(resource)
    }

    /// Stops tracking a resource. Returns whether it was a suspect.
    pub(super) fn remove(&mut self, resource: &Resource) -> bool {
        self.missing.remove(resource)
    }

    pub(super) fn count(&self) -> usize {
        self.missing.count()
    }

    /// Returns whether this is an endpoint's address that was last granted before the daemon started.
    pub(super) fn was_granted_earlier(&self, resource: &Resource) -> bool {
        self.granted_earlier.contains(resource)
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
    Binding(u32),
}

impl Resource {
    pub(super) fn key(&self) -> Option<AddressKey> {
        match self {
            Self::Address(key, _) | Self::Borrowed(key) => Some(*key),
            Self::Binding(_) | Self::Subnet(..) | Self::SwarmPool(_) | Self::Network(_) => None,
        }
    }
}
