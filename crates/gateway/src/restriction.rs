//! The stored state of an endpoint with [outbound policy](super::egress).

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::types::{EndpointId, SegmentId};
use weave_policy::{Allowlist, ExtraHost, Identity};

use super::addresses::Slot;

/// The outbound policy of one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restriction {
    /// The names under which flows list the container.
    pub identity: Identity,
    /// The destinations in the container's label.
    pub allowlist: Allowlist,
    /// The DNS servers configured for the container or dockerd. If empty, the host's servers apply.
    pub name_servers: Vec<IpAddr>,
    /// The names that Docker adds to the container's `/etc/hosts`.
    pub extra_hosts: Vec<ExtraHost>,
    /// All subnets of the endpoint's network.
    pub subnets: Vec<IpNet>,
    /// Whether the container has capabilities that no filter can confine, and the user has not
    /// accepted that.
    pub is_privileged: bool,
}

impl Restriction {
    /// Returns the destinations in the label, with the addresses of those that are extra hosts.
    pub(crate) fn destinations(&self) -> Allowlist {
        self.allowlist.with_hosts(&self.extra_hosts)
    }
}

/// An endpoint of a restricted container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestrictedEndpoint {
    /// Docker's ID of the endpoint.
    pub id: EndpointId,
    /// The segment whose gateway routes the endpoint.
    pub segment: SegmentId,
    /// The path of the container's network namespace.
    pub sandbox: PathBuf,
    /// The outbound policy to enforce.
    pub restriction: Arc<Restriction>,
    pub(super) gateway: Slot,
    pub(super) addresses: Vec<IpAddr>,
}
