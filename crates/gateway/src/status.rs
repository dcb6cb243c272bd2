//! The status of the published ports.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_common::port_range::PortRange;
use weave_common::types::{PeerId, SegmentId};

use super::label::PublishedPort;

/// A port that a service publishes with the label `works.weave.publish`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PortStatus {
    /// The port, such as `80/tcp`, `8000-8099/tcp` or `10.0.0.0/8:53/udp`.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub port: PublishedPort,
    /// The service, or the container if it belongs to none.
    pub service: String,
    /// The segment of the service's network.
    pub segment: SegmentId,
    /// The service that has the port on this host instead.
    pub taken_by: Option<String>,
    /// The containers of the service.
    pub backends: Vec<BackendStatus>,
    /// The reachable hosts that accept connections to the port.
    pub open_on: Vec<PeerId>,
    /// The reachable hosts that have no container of the service, and do not list the port in
    /// `WEAVE_PUBLISH_PORTS`.
    pub declined_by: Vec<DeclinedStatus>,
    /// The packets of new connections that this host has dropped because the port had too many.
    pub over_limit: u64,
}

/// Hosts with the same setting that do not open a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeclinedStatus {
    /// The hosts.
    pub peers: Vec<PeerId>,
    /// Their value of `WEAVE_PUBLISH_PORTS`, such as `80` and `53/udp`.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub publish_ports: Vec<PortRange>,
}

/// A container behind a published port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackendStatus {
    /// The container's name.
    pub container: String,
    /// The container's host.
    pub peer: PeerId,
    /// The container's addresses on the network.
    pub addresses: Vec<IpAddr>,
    /// The port in the container, or the first of its range.
    pub target: u16,
    /// Whether the container is running, healthy and not being stopped.
    pub ready: bool,
    /// Whether the daemon on the container's host is reachable.
    pub reachable: bool,
}
