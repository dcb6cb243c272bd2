//! Counts the used IPv4 addresses of a network, whichever IPAM driver assigns them.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use weave_docker::engine::Network;
use weave_health::AddressUsage;

use crate::subsystems::Subsystems;

/// The addresses that the containers of a network can get.
#[derive(Debug, Default)]
struct Assignable {
    ranges: Vec<Ipv4Net>,
    reserved: BTreeSet<Ipv4Addr>,
}

/// Returns the usage of one of our networks, unless it has no IPv4 addresses or is not on this host.
pub(crate) fn usage(daemon: &Subsystems, network: &Network) -> Option<AddressUsage> {
    let spec = daemon.networks.spec(&network.id.parse().ok()?)?;

    // Older Engines do not list a gateway that the user has not chosen.
    let mut assignable = Assignable::of(network);
    for pool in &spec.pools {
        if let Some(IpNet::V4(gateway)) = pool.gateway {
            assignable.reserved.insert(gateway.addr());
        }
    }
    let usable_addresses = assignable.count();
    if usable_addresses == 0 {
        return None;
    }

    let mut used = daemon
        .networks
        .count_addresses(&spec.segment(), |address| assignable.contains(address));
    for service in daemon
        .docker
        .services
        .borrow()
        .iter()
        .flat_map(|all| all.values())
    {
        let vips = service.vips.iter();
        used += vips
            .filter(|(id, vip)| *id == spec.id && assignable.contains(*vip))
            .count();
    }

    Some(AddressUsage {
        network: network.name.clone(),
        usable_addresses,
        used_addresses: used as u64,
    })
}

impl Assignable {
    fn of(network: &Network) -> Self {
        let mut assignable = Self::default();
        for config in &network.ipam.config {
            let Ok(subnet) = config.subnet.parse::<Ipv4Net>() else {
                continue;
            };
            assignable
                .ranges
                .push(config.ip_range.parse().unwrap_or(subnet));

            // A /31 has neither a network nor a broadcast address (RFC 3021).
            if subnet.prefix_len() < 31 {
                assignable
                    .reserved
                    .extend([subnet.network(), subnet.broadcast()]);
            }
            for address in config.auxiliary_addresses.values().chain([&config.gateway]) {
                assignable.reserved.extend(address.parse::<Ipv4Addr>());
            }
        }
        assignable
    }

    fn contains(&self, address: Ipv4Addr) -> bool {
        self.is_in_range(address) && !self.reserved.contains(&address)
    }

    fn count(&self) -> u64 {
        let size: u64 = self
            .ranges
            .iter()
            .map(|range| 1 << (32 - range.prefix_len()))
            .sum();
        let reserved = self
            .reserved
            .iter()
            .filter(|address| self.is_in_range(**address));
        size - reserved.count() as u64
    }

    fn is_in_range(&self, address: Ipv4Addr) -> bool {
        self.ranges.iter().any(|range| range.contains(&address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(config: &str) -> u64 {
        let json = format!(r#"{{"IPAM":{{"Config":[{config}]}}}}"#);
        Assignable::of(&serde_json::from_str(&json).unwrap()).count()
    }

    #[test]
    fn reserved_addresses_and_those_outside_the_range_are_not_counted() {
        assert_eq!(count(r#"{"Subnet":"10.1.0.0/29","Gateway":"10.1.0.1"}"#), 5);
        assert_eq!(
            count(r#"{"Subnet":"10.1.0.0/29","AuxiliaryAddresses":{"a":"10.1.0.3"}}"#),
            5
        );
        assert_eq!(
            count(r#"{"Subnet":"10.1.0.0/16","IPRange":"10.1.2.0/24"}"#),
            256
        );
        assert_eq!(
            count(r#"{"Subnet":"10.1.0.0/24"},{"Subnet":"10.2.0.0/24"}"#),
            508
        );
        assert_eq!(count(r#"{"Subnet":"fd00::/64"}"#), 0);
    }
}
