//! Groups the source addresses that one client can choose among, for rate limits and quotas.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Returns the rate-limiting key for an address. For IPv6 this is the /64 prefix, because one host
/// can use every address in it (RFC 4291, section 2.5.4). Any local user can use every loopback
/// address.
pub fn source_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        address if address.is_loopback() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn all_loopback_addresses_count_as_one() {
        let keys = ["127.0.0.1", "127.9.8.7", "::1", "::ffff:127.2.0.1"];
        let keys = BTreeSet::from(keys.map(|text| source_key(text.parse().unwrap())));
        assert_eq!(keys.len(), 1);
    }
}
