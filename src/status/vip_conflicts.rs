//! Finds the containers whose address swarm has also allocated as a service's virtual IP.
//!
//! The network driver cannot refuse such an address, because it is not asked about virtual IPs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_common::types::SegmentId;
use weave_common::warnings::{Code, Warning};
use weave_network::{EndpointStatus, RELOAD_SWARM_ALLOCATOR};
use weave_services::ServiceStatus;

/// Returns a warning for each of `endpoints` that has a virtual IP of its own network.
pub(super) fn find(endpoints: &[EndpointStatus], services: &[ServiceStatus]) -> Vec<Warning> {
    let mut owners = BTreeMap::new();
    for service in services {
        let segment = SegmentId::of_swarm_network(&service.network);
        owners.insert((segment, IpAddr::V4(service.vip)), &service.service);
    }

    let mut warnings = Vec::new();
    for endpoint in endpoints {
        // Docker reports the name moments after it has created the endpoint.
        let Some(container) = &endpoint.container else {
            continue;
        };
        for address in &endpoint.addresses {
            if let Some(service) = owners.get(&(endpoint.segment.clone(), *address)) {
                warnings.push(warning(*address, container, service));
            }
        }
    }
    warnings
}

fn warning(address: IpAddr, container: &str, service: &str) -> Warning {
    let message = format!(
        "address {address} of container {container} is also the virtual IP of service {service}, \
         which receives its traffic: swarm has allocated it twice"
    );
    let remedy = format!(
        "restart the container (for a task, use `docker service update --force`), and then \
         {RELOAD_SWARM_ALLOCATOR}"
    );
    Warning::new(Code::SWARM_ADDRESS_CONFLICT, message, remedy)
        .about(address)
        .outage()
}

#[cfg(test)]
mod tests {
    use weave_common::types::Mac;

    use super::*;

    fn endpoint(container: &str, network: &str, address: &str) -> EndpointStatus {
        let address = address.parse().unwrap();
        EndpointStatus {
            endpoint: "e1".parse().unwrap(),
            segment: SegmentId::of_swarm_network(&network.parse().unwrap()),
            network: None,
            container: Some(container.to_owned()),
            container_id: None,
            addresses: vec![address],
            mac: Mac::of_ip(address),
            host: "host1".to_owned(),
            peer: None,
            local: true,
        }
    }

    #[test]
    fn only_a_virtual_ip_of_the_same_network_conflicts() {
        let service = ServiceStatus {
            service: "shop".to_owned(),
            network: "web".parse().unwrap(),
            network_name: None,
            vip: [10, 9, 0, 2].into(),
            backends: Vec::new(),
        };
        let endpoints = [
            endpoint("db", "web", "10.9.0.2"),
            endpoint("neighbour", "web", "10.9.0.3"),
            endpoint("elsewhere", "other", "10.9.0.2"),
        ];
        let [warning] = find(&endpoints, &[service]).try_into().unwrap();
        let expected = "address 10.9.0.2 of container db is also the virtual IP of service shop";
        assert!(warning.message.starts_with(expected), "{warning}");
    }
}
