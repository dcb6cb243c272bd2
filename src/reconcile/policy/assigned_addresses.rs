//! The addresses that each running container has been given on any network, now or earlier.
//!
//! When a container joins or leaves a network, Linux moves its open sockets to the new routes but
//! keeps their source addresses. Policy drops those packets, but they are no reason to warn.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// How many addresses are remembered for a container: both IP versions on 16 networks.
const MAX_ADDRESSES: usize = 32;

/// The addresses by container ID, with the most recently seen last.
#[derive(Debug, Default)]
pub(super) struct AssignedAddresses(BTreeMap<String, Vec<IpAddr>>);

impl AssignedAddresses {
    /// Adds the `current` addresses of all running containers, and forgets the other containers.
    pub(super) fn update(&mut self, current: BTreeMap<&str, Vec<IpAddr>>) {
        self.0.retain(|id, _| current.contains_key(id.as_str()));

        for (id, addresses) in current {
            let known = self.0.entry(id.to_owned()).or_default();
            known.retain(|address| !addresses.contains(address));
            known.extend(addresses);

            let excess = known.len().saturating_sub(MAX_ADDRESSES);
            known.drain(..excess);
        }
    }

    /// Returns the addresses of a container.
    pub(super) fn of(&self, container: &str) -> &[IpAddr] {
        self.0.get(container).map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    #[test]
    fn former_addresses_last_until_the_container_stops() {
        let mut assigned = AssignedAddresses::default();
        assigned.update([("a", vec![address(1)])].into());
        assigned.update([("a", vec![address(2)])].into());
        assert_eq!(assigned.of("a"), [address(1), address(2)]);

        assigned.update([("b", vec![address(1)])].into());
        assert!(assigned.of("a").is_empty());
    }

    #[test]
    fn only_former_addresses_are_displaced() {
        let mut assigned = AssignedAddresses::default();
        for number in 1..=100 {
            assigned.update([("a", vec![address(0), address(number)])].into());
        }
        assert_eq!(assigned.of("a").len(), MAX_ADDRESSES);
        assert!(assigned.of("a").contains(&address(0)));
    }
}
