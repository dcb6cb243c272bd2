//! Detects addresses that would be isolated because their subnet does not match the intended
//! network's.

use ipnet::IpNet;
use weave_common::text::shell_quote;
use weave_common::types::{NetworkId, SegmentId};
use weave_network::{AddressSpec, NetworkRecord, NetworkStatus};

/// Returns an error message if `spec` lies inside a Docker network but would not be on its segment.
/// `wanted` is the segment that it would join.
///
/// As in Weave Net, subnets of the default subnet are valid as separate subnets.
pub(super) fn find(
    spec: &AddressSpec,
    wanted: &SegmentId,
    default_subnet: IpNet,
    status: &NetworkStatus,
    name: impl Fn(&NetworkId) -> Option<String>,
) -> Option<String> {
    let (AddressSpec::Exact(given) | AddressSpec::Subnet(given)) = *spec else {
        return None;
    };
    if exists(wanted, status) {
        return None;
    }

    let (target, network) = enclosing_network(given, default_subnet, status, name)?;
    let subnet = given.trunc();
    if target == subnet {
        let network = shell_quote(&network);
        return Some(format!(
            "subnet {subnet} belongs to network {network}, which its subnet does not select: use \
             `docker network connect {network} CONTAINER` or `weave expose {network}` instead"
        ));
    }

    let proposal = match spec {
        AddressSpec::Subnet(_) => AddressSpec::Subnet(target).to_string(),
        _ => format!("{}/{}", given.addr(), target.prefix_len()),
    };
    Some(format!(
        "no network has the subnet {subnet}, but it overlaps network {network}: did you mean \
         {proposal}?"
    ))
}

/// Returns an error message if `subnet` has selected `wanted`, but is another network's as well.
pub(super) fn find_ambiguous(
    subnet: IpNet,
    wanted: &SegmentId,
    status: &NetworkStatus,
    name: impl Fn(&NetworkId) -> Option<String>,
) -> Option<String> {
    let mut names = Vec::new();
    for segment in &status.segments {
        if segment.segment.is_of_network_with([subnet]) {
            names.extend(segment.networks.iter().find_map(&name));
        }
    }

    (wanted.is_of_network_with([subnet]) && names.len() > 1).then(|| {
        format!(
            "subnet {subnet} belongs to the networks {}: use `docker network connect NETWORK \
             CONTAINER` or `weave expose NETWORK` instead",
            names.join(" and ")
        )
    })
}

/// Returns the subnet and name of the first Docker network that contains the address `given`,
/// other than one on the default subnet.
fn enclosing_network(
    given: IpNet,
    default_subnet: IpNet,
    status: &NetworkStatus,
    name: impl Fn(&NetworkId) -> Option<String>,
) -> Option<(IpNet, String)> {
    for segment in &status.segments {
        let Some(subnet) = segment.subnets.iter().find(|s| s.contains(&given.addr())) else {
            continue;
        };

        // Only Docker's networks have names.
        if *subnet != default_subnet.trunc()
            && let Some(network) = segment.networks.iter().find_map(&name)
        {
            return Some((*subnet, network));
        }
    }
    None
}

/// Returns an error message if `subnet` is that of a network that spans other hosts, but would not
/// be on its segment. `remote` holds the networks of other hosts, with their names.
pub(super) fn find_remote(
    subnet: IpNet,
    wanted: &SegmentId,
    status: &NetworkStatus,
    remote: &[(String, NetworkRecord)],
) -> Option<String> {
    if exists(wanted, status) {
        return None;
    }

    let (name, record) = remote.iter().find(|(_, record)| {
        let is_other_segment = record.segment != *wanted && !record.segment.is_host_only();
        is_other_segment && record.subnets.contains(&subnet)
    })?;
    Some(format!(
        "subnet {subnet} belongs to network {name} on host {}: create that network on this host \
         first",
        record.host
    ))
}

fn exists(segment: &SegmentId, status: &NetworkStatus) -> bool {
    status.segments.iter().any(|s| s.segment == *segment)
        || status.remote_segments.contains(segment)
}

#[cfg(test)]
mod tests {
    use weave_network::SegmentStatus;

    use super::*;

    fn segment(segment: SegmentId, network: &str, subnet: &str) -> SegmentStatus {
        SegmentStatus {
            segment,
            vni: "1".parse().unwrap(),
            mtu: 1450,
            encrypted: false,
            networks: vec![network.parse().unwrap()],
            subnets: vec![subnet.parse().unwrap()],
            peers: Vec::new(),
        }
    }

    #[test]
    fn mismatched_prefix_length_is_detected() {
        let net = |text: &str| text.parse::<IpNet>().unwrap();
        let plain = |network: &str, subnet: &str| {
            segment(SegmentId::of_subnets([net(subnet)]), network, subnet)
        };
        let status = NetworkStatus {
            segments: vec![
                plain("web", "10.40.0.0/16"),
                plain("weave", "10.32.0.0/12"),
                plain("attach-10.50", "10.50.0.0/16"),
                segment(SegmentId::of_name("x"), "own", "10.60.0.0/16"),
            ],
            remote_segments: [SegmentId::of_subnets([net("10.40.8.0/24")])].into(),
            ..NetworkStatus::default()
        };
        let find = |given: &str| {
            let name = |id: &NetworkId| {
                let name = id.as_str();
                (!name.starts_with("attach")).then(|| name.to_owned())
            };
            let spec = given.parse().unwrap();
            let wanted = SegmentId::of_subnets([net(given)]);
            find(&spec, &wanted, net("10.32.0.0/12"), &status, name)
        };
        let message = find("10.40.9.1/24").unwrap();
        assert!(
            message.contains("overlaps network web: did you mean 10.40.9.1/16?"),
            "{message}"
        );
        assert!(
            find("10.60.0.1/16")
                .unwrap()
                .contains("network connect own")
        );
        for right in [
            "10.40.9.1/16",
            "10.40.8.1/24",
            "10.33.1.1/24",
            "10.50.1.1/24",
            "10.2.1.1/24",
        ] {
            assert_eq!(find(right), None, "{right}");
        }
    }
}
