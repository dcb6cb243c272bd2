//! Compares addresses by the range that they are in.

use std::net::IpAddr;

/// A range of addresses for private use, or all public ones of one version of IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Range {
    /// 10.0.0.0/8, 172.16.0.0/12 or 192.168.0.0/16 (RFC 1918), 100.64.0.0/10 (RFC 6598), loopback or
    /// link-local addresses, by their first byte.
    PrivateV4(u8),
    PublicV4,
    PrivateV6,
    /// 2000::/3, from which global unicast addresses are allocated.
    PublicV6,
}

/// Returns whether `address` is outside the ranges for private use.
pub fn is_public(address: IpAddr) -> bool {
    matches!(range(address), Range::PublicV4 | Range::PublicV6)
}

/// Returns the number of bits that follow the common prefix of two addresses, or `None` if they are
/// in different ranges.
pub(super) fn distance(one: IpAddr, other: IpAddr) -> Option<u32> {
    let bits = |address| match address {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let difference = bits(one) ^ bits(other);
    (range(one) == range(other)).then_some(u128::BITS - difference.leading_zeros())
}

fn range(address: IpAddr) -> Range {
    match address {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..128, ..]);
            if ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared {
                Range::PrivateV4(ip.octets()[0])
            } else {
                Range::PublicV4
            }
        }
        IpAddr::V6(ip) if matches!(ip.octets(), [0x20..0x40, ..]) => Range::PublicV6,
        IpAddr::V6(_) => Range::PrivateV6,
    }
}
