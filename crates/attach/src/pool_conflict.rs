//! Detects addresses that Docker's built-in IPAM driver may later assign to a container.

use ipnet::IpNet;
use weave_common::types::SegmentId;
use weave_docker::address_pools::BUILTIN_IPAM_DRIVER;
use weave_docker::engine::{IpamConfig, Network, parse_address};
use weave_network::NetworkStatus;

/// Returns an error message if `address` is in a pool from which Docker allocates on this host.
/// `wanted` is the segment that it would join.
pub(super) fn find(
    address: IpNet,
    wanted: &SegmentId,
    status: &NetworkStatus,
    networks: &[Network],
) -> Option<String> {
    let segment = status.segments.iter().find(|s| s.segment == *wanted)?;

    for network in networks {
        let is_on_segment = segment.networks.iter().any(|id| id.as_str() == network.id);
        if !is_on_segment || network.ipam.driver != BUILTIN_IPAM_DRIVER {
            continue;
        }

        let mut configs = network.ipam.config.iter();
        if let Some(range) = configs.find_map(|config| allocation_range(address, config)) {
            let name = &network.name;
            let address = address.addr();
            return Some(format!(
                "cannot use {address}: Docker assigns {range} to containers on network {name}, and \
                 they would fail to start once it reaches this address; choose an address outside \
                 that range or, if it covers the whole subnet, recreate the network with \
                 `--ip-range` or `--aux-address host={address}`"
            ));
        }
    }
    None
}

/// Returns Docker's allocation range if it contains `address` and the address is not reserved.
fn allocation_range(address: IpNet, config: &IpamConfig) -> Option<IpNet> {
    let range: IpNet = match config.ip_range.as_str() {
        "" => config.subnet.parse().ok()?,
        range => range.parse().ok()?,
    };
    if !range.contains(&address.addr()) {
        return None;
    }

    let mut reserved = config.auxiliary_addresses.values().chain([&config.gateway]);
    if reserved.any(|text| parse_address(text) == Some(address.addr())) {
        return None;
    }
    Some(range)
}

#[cfg(test)]
mod tests {
    use weave_network::SegmentStatus;

    use super::*;

    #[test]
    fn only_addresses_in_dockers_pool_conflict() {
        let subnet: IpNet = "10.5.0.0/16".parse().unwrap();
        let status = NetworkStatus {
            segments: vec![SegmentStatus {
                segment: SegmentId::of_subnets([subnet]),
                vni: "1".parse().unwrap(),
                mtu: 1450,
                encrypted: false,
                networks: vec!["n1".parse().unwrap()],
                subnets: vec![subnet],
                peers: Vec::new(),
            }],
            ..NetworkStatus::default()
        };
        let network = |driver: &str, range: &str| Network {
            id: "n1".to_owned(),
            name: "web".to_owned(),
            ipam: serde_json::from_value(serde_json::json!({
                "Driver": driver,
                "Config": [{
                    "Subnet": "10.5.0.0/16", "IPRange": range, "Gateway": "10.5.1.254",
                    "AuxiliaryAddresses": {"host": "10.5.1.253"},
                }],
            }))
            .unwrap(),
            ..Network::default()
        };
        let find = |address: &str, network: Network| {
            let address: IpNet = address.parse().unwrap();
            super::find(
                address,
                &SegmentId::of_subnets([address]),
                &status,
                &[network],
            )
        };
        let part = || network("default", "10.5.1.0/24");
        let text = find("10.5.1.1/16", part()).unwrap();
        assert!(
            text.contains("10.5.1.0/24 to containers on network web"),
            "{text}"
        );
        assert!(find("10.5.3.1/16", network("default", "")).is_some());
        for address in [
            "10.5.3.1/16",
            "10.5.1.253/16",
            "10.5.1.254/16",
            "10.5.1.1/24",
        ] {
            assert_eq!(find(address, part()), None, "{address}");
        }
        assert_eq!(
            find("10.5.1.1/16", network("weaveworks/net-plugin:latest", "")),
            None
        );
    }
}
