//! The view of attachments from which DNS names are derived.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_common::types::{DnsName, EndpointId, SegmentId};

/// The DNS-related properties of an endpoint created by `weave attach` or `weave expose`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attached {
    /// The container ID; `None` for the host.
    pub container: Option<String>,
    /// The container's name.
    pub name: String,
    /// The endpoint's segment.
    pub segment: SegmentId,
    /// The name of its interface.
    pub interface: String,
    /// Whether it was requested for a network that is internal.
    pub is_internal: bool,
    /// The address of the endpoint.
    pub address: IpAddr,
    /// Whether to omit the container's own names for this address.
    pub without_dns: bool,
    /// Additional names for this address, all within the weaveDNS domain.
    pub names: BTreeSet<DnsName>,
}

impl Attached {
    /// Returns the container ID, or `name` for an endpoint of the host.
    pub fn owner(&self) -> &str {
        self.container.as_ref().unwrap_or(&self.name)
    }
}

/// The endpoints that are not managed by Docker, by ID.
pub type AttachedEndpoints = BTreeMap<EndpointId, Attached>;
