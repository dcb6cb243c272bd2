//! The stored state of an endpoint with [outbound policy](super::egress).

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::addresses::Slot;
use crate::common::types::{EndpointId, SegmentId};
use crate::policy::{Allowlist, Identity};

/// The outbound policy of one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Restriction {
    pub identity: Identity,
    pub allowlist: Allowlist,
    /// The DNS servers configured for the container or dockerd. If empty, the host's servers apply.
    pub name_servers: Vec<IpAddr>,
    /// All subnets of the endpoint's network.
    pub subnets: Vec<IpNet>,
    /// Whether the container has capabilities that no filter can confine.
    pub is_privileged: bool,
}

/// An endpoint of a restricted container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RestrictedEndpoint {
    pub id: EndpointId,
    pub segment: SegmentId,
    pub sandbox: PathBuf,
    pub restriction: Restriction,
    pub(super) gateway: Slot,
    pub(super) addresses: Vec<IpAddr>,
}
