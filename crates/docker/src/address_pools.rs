//! The subnets that Docker's built-in IPAM driver chooses for local networks without `--subnet`.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use sha2::{Digest, Sha256};

use super::engine::{Info, parse_version};

/// The name of Docker's built-in IPAM driver.
pub const BUILTIN_IPAM_DRIVER: &str = "default";

/// First Docker version that supports unspecified subnets such as `0.0.0.0/24` (moby#50114).
pub const UNSPECIFIED_SUBNET_SINCE: (u16, u16) = (29, 0);

/// The ranges and subnet sizes that apply without `default-address-pools` (moby,
/// `daemon/libnetwork/ipamutils`, `localScopeDefaultNetworks`).
const BUILTIN_POOLS: [(Ipv4Net, u8); 5] = [
    (Ipv4Net::new_assert(Ipv4Addr::new(172, 17, 0, 0), 16), 16),
    (Ipv4Net::new_assert(Ipv4Addr::new(172, 18, 0, 0), 15), 16),
    (Ipv4Net::new_assert(Ipv4Addr::new(172, 20, 0, 0), 14), 16),
    (Ipv4Net::new_assert(Ipv4Addr::new(172, 24, 0, 0), 13), 16),
    (Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16), 20),
];

/// Returns whether the Engine could have chosen `subnet` by itself.
pub fn could_choose(info: &Info, subnet: &IpNet) -> bool {
    let mut pools = pools(info);
    pools.push((unique_local_range(&info.id), 64));

    let version = parse_version(&info.server_version);
    let chooses_any_size = version.is_some_and(|version| version >= UNSPECIFIED_SUBNET_SINCE);

    pools.iter().any(|(range, size)| {
        range.contains(subnet) && (chooses_any_size || subnet.prefix_len() == *size)
    })
}

/// Iterates over the IPv4 subnets that the Engine chooses from, in its order.
pub fn ipv4_subnets(info: &Info) -> impl Iterator<Item = IpNet> {
    let pools = pools(info).into_iter();
    let ipv4 = pools.filter(|(range, _)| range.addr().is_ipv4());
    ipv4.filter_map(|(range, size)| range.subnets(size).ok())
        .flatten()
}

/// Returns each range with the prefix length of the subnets that it is divided into.
fn pools(info: &Info) -> Vec<(IpNet, u8)> {
    let mut pools = Vec::new();
    for pool in &info.default_address_pools {
        if let Ok(range) = pool.base.parse::<IpNet>() {
            pools.push((range.trunc(), pool.size.max(range.prefix_len())));
        }
    }
    if info.default_address_pools.is_empty() {
        pools.extend(BUILTIN_POOLS.map(|(range, size)| (IpNet::V4(range), size)));
    }
    pools
}

/// Returns the IPv6 range that an Engine derives from its ID, which a cloned host shares (moby,
/// `daemon/libnetwork/ipamutils`, `DeriveULABaseNetwork`).
fn unique_local_range(engine_id: &str) -> IpNet {
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..6].copy_from_slice(&Sha256::digest(engine_id)[3..8]);

    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::from(octets), 48))
}

#[cfg(test)]
mod tests {
    fn could_choose(info: &str, subnet: &str) -> bool {
        super::could_choose(
            &serde_json::from_str(info).unwrap(),
            &subnet.parse().unwrap(),
        )
    }

    #[test]
    fn builtin_pools_have_fixed_sizes_before_engine_29() {
        let old = r#"{"ServerVersion":"28.5.2"}"#;
        for subnet in ["172.17.0.0/16", "172.31.0.0/16", "192.168.48.0/20"] {
            assert!(could_choose(old, subnet), "{subnet}");
        }
        for subnet in ["172.16.0.0/16", "172.18.5.0/24", "10.5.0.0/16", "fd00::/64"] {
            assert!(!could_choose(old, subnet), "{subnet}");
        }

        assert!(could_choose(
            r#"{"ServerVersion":"29.7.2"}"#,
            "172.18.5.0/24"
        ));
    }

    #[test]
    fn configured_pools_replace_the_builtin_ones() {
        let info = r#"{"DefaultAddressPools":[{"Base":"10.200.0.0/16","Size":24},
            {"Base":"fd00:1::/48","Size":64}]}"#;

        assert!(could_choose(info, "10.200.7.0/24"));
        assert!(could_choose(info, "fd00:1:0:7::/64"));
        assert!(!could_choose(info, "172.18.0.0/16"));
    }
}
