//! The status of the published ports.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::label::Port;
use crate::common::types::{PeerId, SegmentId};

/// A port that a service publishes with the label `works.weave.publish`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PortStatus {
    /// The port, such as `80/tcp` or `10.0.0.0/8:53/udp`.
    #[cfg_attr(test, schemars(with = "String"))]
    pub port: Port,
    /// The service, or the container if it belongs to none.
    pub service: String,
    /// The segment of the service's network.
    pub segment: SegmentId,
    /// The service that has the port instead, because it claimed it first.
    pub taken_by: Option<String>,
    /// The containers of the service.
    pub backends: Vec<BackendStatus>,
    /// The reachable hosts that accept connections to the port.
    pub open_on: Vec<PeerId>,
}

/// A container behind a published port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct BackendStatus {
    /// The container's name.
    pub container: String,
    /// The container's host.
    pub peer: PeerId,
    /// The container's addresses on the network.
    pub addresses: Vec<IpAddr>,
    /// The port in the container.
    pub target: u16,
    /// Whether the container is running, healthy and not being stopped.
    pub ready: bool,
    /// Whether the daemon on the container's host is reachable.
    pub reachable: bool,
}
