//! Which pools belong to one network.
//!
//! Docker asks one pool of a network after the other, swarm's leader in random order. It goes on to the next one where
//! its own allocator refuses because an address lies in another pool, or because none is free. It knows these two errors
//! by their identity, so no plugin can return them, and any other error ends the search (moby,
//! `daemon/libnetwork/cnmallocator/networkallocator.go` and `endpoint.go`). So a request to one pool is answered for
//! the whole network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{AddressSpace, Pool};

/// The networks that have several pools.
#[derive(Debug, Default)]
pub struct NetworkPools {
    networks: BTreeSet<BTreeSet<Pool>>,
    /// The pools of the swarm's network whose pools are being requested.
    last: BTreeSet<Pool>,
}

impl NetworkPools {
    /// Takes a pool that swarm has requested. With `continues` it belongs to the same network as the one before.
    pub fn add_pool(&mut self, pool: Pool, continues: bool) {
        if !continues {
            self.last.clear();
        }
        self.networks.remove(&self.last);
        self.last.insert(pool);
        self.add_network(self.last.clone());
    }

    /// Takes a network with all its pools.
    pub fn add_network(&mut self, pools: BTreeSet<Pool>) {
        if pools.len() > 1 {
            self.networks.insert(pools);
        }
    }

    /// Returns the pools of each network.
    pub fn iter(&self) -> impl Iterator<Item = &BTreeSet<Pool>> {
        self.networks.iter()
    }

    /// Forgets the network that has exactly these pools.
    pub fn remove_network(&mut self, pools: &BTreeSet<Pool>) {
        self.networks.remove(pools);
    }

    /// Forgets the networks that have a pool: Docker gives back all pools of a network together.
    pub fn remove_pool(&mut self, pool: &Pool) {
        self.networks.retain(|network| !network.contains(pool));
    }

    /// The pool of the same network that holds an address.
    pub fn pool_of(&self, pool: &Pool, address: IpAddr) -> Option<Pool> {
        let mut pools = self.pools_with(pool);
        pools.find(|pool| pool.subnet.contains(&address))
    }

    /// The pools that any address of the network may come from, this one first if it is among them.
    ///
    /// An Engine wants an address of this pool's family. Swarm wants one address of any family, and gets an IPv4 one if
    /// the network has any: Docker resolves names of services to IPv4 addresses only.
    pub fn pools_for_any(&self, pool: &Pool) -> Vec<Pool> {
        let is_v4 = |pool: &Pool| pool.subnet.addr().is_ipv4();
        let wants_v4 = match pool.space {
            AddressSpace::Local => is_v4(pool),
            AddressSpace::Global => self.pools_with(pool).any(|pool| is_v4(&pool)),
        };
        let pools = self.pools_with(pool);
        pools.filter(|pool| is_v4(pool) == wants_v4).collect()
    }

    fn pools_with(&self, pool: &Pool) -> impl Iterator<Item = Pool> {
        let networks = self.networks.iter().filter(|n| n.contains(pool));
        let others = networks.flatten().filter(move |other| *other != pool);
        [*pool].into_iter().chain(others.copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(text: &str) -> Pool {
        text.parse().unwrap()
    }

    #[test]
    fn a_request_to_one_pool_is_one_to_its_network() {
        let a = pool("weave-global-10.1.0.0/16");
        let b = pool("weave-global-10.2.0.0/16");
        let six = pool("weave-global-fd00::/64");
        let alone = pool("weave-global-10.3.0.0/16");
        let mut networks = NetworkPools::default();
        // A new leader asks for all pools again.
        for _ in 0..2 {
            for (pool, continues) in [(a, false), (six, true), (b, true), (alone, false)] {
                networks.add_pool(pool, continues);
            }
            assert_eq!(networks.networks.len(), 1);
        }
        assert_eq!(networks.pools_for_any(&b), [b, a]);
        assert_eq!(networks.pools_for_any(&six), [a, b]);
        assert_eq!(networks.pools_for_any(&alone), [alone]);
        let address = "10.2.0.7".parse().unwrap();
        assert_eq!(networks.pool_of(&six, address), Some(b));
        assert_eq!(networks.pool_of(&alone, address), None);
        networks.remove_pool(&a);
        assert_eq!(networks.pools_for_any(&six), [six]);
    }

    #[test]
    fn an_engine_gets_an_address_of_the_family_that_it_asks_for() {
        let a = pool("weave-local-10.1.0.0/16");
        let b = pool("weave-local-10.2.0.0/16");
        let six = pool("weave-local-fd00::/64");
        let mut networks = NetworkPools::default();
        networks.add_network([a, b, six].into());
        assert_eq!(networks.pools_for_any(&b), [b, a]);
        assert_eq!(networks.pools_for_any(&six), [six]);
    }
}
