//! The persistent record of an attachment.

use std::collections::BTreeSet;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::Instant;
/// The IPAM holder name for the host's own addresses.
pub(super) use weave_common::types::HOST;
use weave_common::types::{DnsName, EndpointId, Mac, NetworkId, SegmentId};
use weave_common::warnings::Warning;
use weave_datapath::port_name;
use weave_network::{AddressSpec, NetworkSpec};
use weave_plugin::spans;

use super::AttachmentReport;
use super::endpoints::{Attached, AttachedEndpoints};

/// Prefix of the IDs of attachment networks. Docker's IDs never contain a hyphen.
const PREFIX: &str = "attach-";

/// An address and interface attached to a container or the host.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Attachment {
    /// The container's ID, or [`HOST`].
    pub(super) container: String,
    pub(super) name: String,
    /// The path of the container's network namespace, as reported by Docker.
    pub(super) sandbox: Option<PathBuf>,
    /// The IPAM holder name of the address.
    pub(super) holder: String,
    pub(super) address: IpNet,
    /// The segment that the interface has joined, or `None` if the address's subnet selects the
    /// segment.
    pub(super) segment: Option<SegmentId>,
    /// The network that the user has named, or `None` if the subnet selects the segment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) docker_network: Option<DockerNetwork>,
    pub(super) masquerade: bool,
    /// Whether nothing is forwarded from or to the host's interface.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_for_host_only: bool,
    /// Whether to add the multicast route, unless another interface of the container has it.
    pub(super) multicast: bool,
    pub(super) naming: Naming,
    /// Whether the interface should exist. It is `false` once the container has stopped and only
    /// the address remains allocated.
    pub(super) attached: bool,
    pub(super) interface: String,
    /// Additional destinations routed through the interface.
    pub(super) routes: Vec<IpNet>,
    /// When the reconciler next checks the interface.
    #[serde(skip)]
    pub(super) next_check: Option<Instant>,
    /// The warning from the last repair, if it failed.
    #[serde(skip)]
    pub(super) failure: Option<Warning>,
}

/// A copy of a Docker network's definition. The attachment outlives the original, which a swarm
/// removes from a node together with its last container there. `docker compose down` removes it
/// too.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct DockerNetwork {
    pub(super) name: String,
    pub(super) spec: NetworkSpec,
    /// Whether its IPv4 subnet is one of those that our IPAM driver selects.
    pub(super) has_selected_subnet: bool,
}

/// The weaveDNS settings of an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Naming {
    /// Whether to omit the address from the container's own DNS names.
    pub(super) without_dns: bool,
    /// Additional DNS names for the address.
    pub(super) names: BTreeSet<DnsName>,
}

impl Attachment {
    /// Returns whether the address belongs to the host.
    pub(super) fn is_host(&self) -> bool {
        self.container == HOST
    }

    /// Returns whether the interface should exist, as the host's always should.
    pub(super) fn needs_interface(&self) -> bool {
        self.attached || self.is_host()
    }

    /// Returns whether `other` has the same container and address.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.container == other.container && self.address == other.address
    }

    /// Returns whether the address was requested for the Docker network with this name.
    pub(super) fn has_network_name(&self, name: &str) -> bool {
        let network = self.docker_network.as_ref();
        network.is_some_and(|network| network.name == name)
    }

    /// Returns the argument with which `weave hide` removes this attachment.
    pub(super) fn target(&self) -> String {
        match &self.docker_network {
            Some(network) => network.name.clone(),
            None => self.address.to_string(),
        }
    }

    /// Returns this attachment merged with a repeated request for the same address.
    pub(super) fn updated(&self, request: &Self) -> Self {
        let mut naming = request.naming.clone();
        naming.names.extend(self.naming.names.iter().cloned());
        Self {
            naming,
            segment: self.segment.clone(),
            docker_network: self.docker_network.clone(),
            attached: self.attached,
            interface: self.interface.clone(),
            routes: self.routes.clone(),
            ..request.clone()
        }
    }

    /// Returns the ID of the network shared by all attachments in this subnet, or on this Docker
    /// network. Docker does not know it.
    pub(super) fn network(&self) -> NetworkId {
        let name = match &self.docker_network {
            Some(network) => network.spec.id.short().to_owned(),
            None => self.address.trunc().to_string().replace(['/', ':'], "-"),
        };
        let id = format!("{PREFIX}{name}");
        // After the replacement, a subnet has only hex digits, dots and hyphens.
        id.parse().expect("valid network ID")
    }

    /// Returns the endpoint's ID, which is derived from the container and the address.
    pub(super) fn endpoint(&self) -> EndpointId {
        let digest = Sha256::digest(format!("{} {}", self.container, self.address).as_bytes());
        let digits: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        digits.parse().expect("hex digits are a valid endpoint ID")
    }

    /// Returns the log span for work on the endpoint.
    pub(super) fn span(&self) -> tracing::Span {
        spans::endpoint(self.network().as_str(), self.endpoint().short())
    }

    /// Returns the name of the endpoint's bridge port.
    pub(super) fn port(&self) -> String {
        port_name(&self.endpoint())
    }

    /// Returns whether `ports` contains this attachment's port, or `None` if the ports are unknown.
    pub(super) fn has_port(&self, ports: Option<&BTreeSet<String>>) -> Option<bool> {
        ports.map(|ports| ports.contains(&self.port()))
    }

    pub(super) fn report(&self, mac: Mac) -> AttachmentReport {
        AttachmentReport {
            container: self.container.clone(),
            name: self.name.clone(),
            endpoint: self.endpoint(),
            interface: self.interface.clone(),
            address: self.address,
            mac,
            masquerade: self.masquerade,
        }
    }

    fn to_attached(&self) -> Attached {
        let container = if self.is_host() {
            None
        } else {
            Some(self.container.clone())
        };
        let of_subnet = || SegmentId::of_subnets([self.address]);

        Attached {
            container,
            name: self.name.clone(),
            segment: self.segment.clone().unwrap_or_else(of_subnet),
            interface: self.interface.clone(),
            is_internal: self
                .docker_network
                .as_ref()
                .is_some_and(|network| network.spec.options.internal),
            address: self.address.addr(),
            without_dns: self.naming.without_dns,
            names: self.naming.names.clone(),
        }
    }
}

/// Returns the DNS-related details of the active attachments, by endpoint.
pub(super) fn attached_endpoints(all: &[Attachment]) -> AttachedEndpoints {
    let attached = all.iter().filter(|a| a.attached);
    attached.map(|a| (a.endpoint(), a.to_attached())).collect()
}

/// Returns the IPAM holder name for a new address.
///
/// IPAM allocates one address per holder in the default subnet, and a requested subnet may lie
/// inside it. Each requested subnet therefore gets its own holder name.
pub(super) fn holder(container: &str, spec: &AddressSpec) -> String {
    match spec {
        AddressSpec::Subnet(subnet) => format!("{container}@{subnet}"),
        AddressSpec::Exact(_) | AddressSpec::Default => container.to_owned(),
    }
}

/// Returns whether a network was created for attachments rather than by Docker.
pub fn is_attachment_network(network: &NetworkId) -> bool {
    network.as_str().starts_with(PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_and_network_ids_are_deterministic() {
        let attachment = |container: &str, address: &str| Attachment {
            container: container.to_owned(),
            address: address.parse().unwrap(),
            ..Attachment::default()
        };
        let one = attachment("c1", "10.2.1.5/24");
        let two = attachment("c1", "10.2.1.6/24");
        assert_eq!(one.network().as_str(), "attach-10.2.1.0-24");
        assert_eq!(one.network(), two.network());
        assert!(is_attachment_network(&one.network()));
        let v6 = attachment("c1", "fd00:1::5/64");
        assert_eq!(v6.network().as_str(), "attach-fd00-1---64");
        assert_ne!(one.endpoint(), two.endpoint());
        assert_ne!(one.endpoint(), attachment("c2", "10.2.1.5/24").endpoint());
        assert_eq!(one.endpoint(), attachment("c1", "10.2.1.5/24").endpoint());
    }

    #[test]
    fn a_repeated_request_keeps_the_segment() {
        let request = Attachment {
            container: "c1".to_owned(),
            address: "10.2.1.5/24".parse().unwrap(),
            ..Attachment::default()
        };
        let known = Attachment {
            segment: Some(SegmentId::of_name("web")),
            attached: true,
            ..request.clone()
        };

        let updated = known.updated(&request);
        assert_eq!(updated.to_attached().segment, SegmentId::of_name("web"));
    }

    #[test]
    fn an_endpoint_of_the_host_has_no_container() {
        let attachment = Attachment {
            container: HOST.to_owned(),
            name: HOST.to_owned(),
            attached: true,
            ..Attachment::default()
        };
        let endpoint = attachment.endpoint();
        let attached = attached_endpoints(&[attachment]);
        let host = &attached[&endpoint];
        assert_eq!(
            (host.container.as_deref(), host.name.as_str()),
            (None, HOST)
        );
    }
}
