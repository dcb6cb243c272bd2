//! Tracks which pools belong to the same network.
//!
//! Docker tries a network's pools one after another (a swarm leader does so in random order). It
//! moves on to the next pool only if its built-in allocator reports that the address is out of
//! range or the pool is exhausted. It compares these two errors by identity, so a plugin cannot
//! return them, and any other error ends the search (moby,
//! `daemon/libnetwork/cnmallocator/networkallocator.go` and `endpoint.go`). A request to one pool
//! is therefore served from all pools of its network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{AddressSpace, Pool};

/// The networks that have several pools.
///
/// This is durable state: Docker does not repeat its pool requests when the daemon restarts, and
/// may request an address before the daemon has listed the networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPools {
    networks: BTreeSet<BTreeSet<Pool>>,
}

impl NetworkPools {
    /// Records a network with all of its pools.
    pub(super) fn add_network(&mut self, pools: BTreeSet<Pool>) {
        self.networks.insert(pools);
    }

    /// Removes the network that has exactly these pools.
    pub(super) fn remove_network(&mut self, pools: &BTreeSet<Pool>) {
        self.networks.remove(pools);
    }

    /// Returns whether a network has exactly these pools.
    pub(super) fn contains(&self, pools: &BTreeSet<Pool>) -> bool {
        self.networks.contains(pools)
    }

    /// Returns the pools of each network.
    pub(super) fn iter(&self) -> impl Iterator<Item = &BTreeSet<Pool>> {
        self.networks.iter()
    }

    /// Returns the pool that contains `address`, among those in the same network as `pool`.
    pub(super) fn pool_of(&self, pool: &Pool, address: IpAddr) -> Option<Pool> {
        self.pools_with(pool)
            .find(|pool| pool.subnet.contains(&address))
    }

    /// Returns the pools that can serve a request for any address, starting with `pool` if it is
    /// eligible.
    ///
    /// An Engine expects an address of the same family as `pool`. A swarm accepts either family and
    /// is given IPv4 if the network has it, because Docker resolves service names only to IPv4
    /// addresses.
    pub(super) fn pools_for_any(&self, pool: &Pool) -> Vec<Pool> {
        let is_v4 = |pool: &Pool| pool.subnet.addr().is_ipv4();
        let wants_v4 = match pool.space {
            AddressSpace::Local => is_v4(pool),
            AddressSpace::Global => self.pools_with(pool).any(|pool| is_v4(&pool)),
        };

        self.pools_with(pool)
            .filter(|pool| is_v4(pool) == wants_v4)
            .collect()
    }

    /// Iterates over `pool`, followed by the other pools of its network.
    pub(super) fn pools_with(&self, pool: &Pool) -> impl Iterator<Item = Pool> {
        let pool = pool.without_serial();
        let networks = self
            .networks
            .iter()
            .filter(move |pools| pools.contains(&pool));
        let others = networks.flatten().filter(move |other| **other != pool);
        std::iter::once(pool).chain(others.copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(text: &str) -> Pool {
        text.parse().unwrap()
    }

    #[test]
    fn request_is_served_from_all_pools_of_the_network() {
        let a = pool("weave-global-10.1.0.0/16");
        let b = pool("weave-global-10.2.0.0/16");
        let six = pool("weave-global-fd00::/64");
        let alone = pool("weave-global-10.3.0.0/16");
        let mut networks = NetworkPools::default();
        networks.add_network([a, six, b].into());
        assert_eq!(networks.pools_for_any(&b), [b, a]);
        assert_eq!(networks.pools_for_any(&six), [a, b]);
        assert_eq!(networks.pools_for_any(&alone), [alone]);
        let address = "10.2.0.7".parse().unwrap();
        assert_eq!(networks.pool_of(&six, address), Some(b));
        assert_eq!(networks.pool_of(&alone, address), None);
        networks.remove_network(&[a, six, b].into());
        assert_eq!(networks.pools_for_any(&six), [six]);
    }

    #[test]
    fn engine_gets_the_requested_address_family() {
        let a = pool("weave-local-10.1.0.0/16");
        let b = pool("weave-local-10.2.0.0/16");
        let six = pool("weave-local-fd00::/64");
        let mut networks = NetworkPools::default();
        networks.add_network([a, b, six].into());
        assert_eq!(networks.pools_for_any(&b), [b, a]);
        assert_eq!(networks.pools_for_any(&six), [six]);
    }
}
