//! The addresses that users have asked for by number, which no other container should get.
//!
//! Docker releases a static address whenever its container stops, and `docker compose down` also
//! removes the container and its network. Nothing says whether it will return, so each peer
//! remembers the latest ones and publishes them. They are allocated only when no other address is
//! free on any host.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::scoped_subnet::ScopedSubnet;

/// Maximum number of addresses that a peer remembers. They add about 20 kB to its ring state.
const CAPACITY: usize = 1024;

/// A set of addresses that evicts the least recently requested one when it is full.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaticAddresses {
    /// The number of the latest request for each address.
    requests: BTreeMap<(ScopedSubnet, u128), u64>,
    last_request: u64,
}

impl StaticAddresses {
    pub(super) fn insert(&mut self, key: (ScopedSubnet, u128)) {
        self.last_request += 1;
        self.requests.insert(key, self.last_request);

        if self.requests.len() > CAPACITY
            && let Some((&oldest, _)) = self.requests.iter().min_by_key(|(_, request)| **request)
        {
            self.requests.remove(&oldest);
        }
    }

    pub(super) fn remove(&mut self, key: &(ScopedSubnet, u128)) {
        self.requests.remove(key);
    }

    pub(super) fn contains(&self, key: &(ScopedSubnet, u128)) -> bool {
        self.requests.contains_key(key)
    }

    /// Iterates over the addresses in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &(ScopedSubnet, u128)> {
        self.requests.keys()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_requested_address_is_evicted() {
        let subnet = ScopedSubnet::from("::/64".parse::<ipnet::IpNet>().unwrap());
        let mut statics = StaticAddresses::default();
        for address in (0..CAPACITY as u128).chain([0, 5000]) {
            statics.insert((subnet, address));
        }

        assert_eq!(statics.iter().count(), CAPACITY);
        assert!(statics.contains(&(subnet, 0)) && !statics.contains(&(subnet, 1)));
    }
}
