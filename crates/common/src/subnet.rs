//! Operations on subnets that `ipnet` lacks.

use ipnet::IpNet;

/// Returns whether two subnets have an address in common.
pub fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}
