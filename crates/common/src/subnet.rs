//! Operations on subnets that `ipnet` lacks.

use std::net::IpAddr;

use ipnet::IpNet;

/// Returns whether two subnets have an address in common.
pub fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

/// Returns whether any of `subnets` contains `address`.
pub fn is_within(subnets: &[IpNet], address: IpAddr) -> bool {
    subnets.iter().any(|subnet| subnet.contains(&address))
}
