//! The gossip records of the hosts that take part in publishing ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_common::port_range::PortRange;

use super::label::PublishedPort;

/// A host's gateway for one network. Keyed by the network's segment.

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GatewayRecord {
    /// The MTU of the gateway's interface on the transit segment in bytes, or `None` while it has
    /// none.
    pub transit_mtu: Option<u16>,
    /// The ports that the host has opened for this network, each with its service.
    pub open: BTreeSet<(PublishedPort, String)>,
    /// The host's addresses at which any of these ports is open.
    pub addresses: BTreeSet<IpAddr>,
    pub backends: Vec<Backend>,
}

/// The ports that a host opens for other hosts' containers, if there are any. The record's ID is
/// empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AcceptedRecord {
    pub ports: Vec<PortRange>,
}

/// A container that publishes ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Backend {
    pub container: String,
    /// The name under which replicas on one network share their ports.
    pub service: String,
    pub addresses: Vec<IpAddr>,
    /// The MTU of the container's interface in bytes.
    pub mtu: u16,
    /// Whether the container's network has the option `encrypted`.
    pub is_encrypted: bool,
    /// Whether the container is running, healthy and not being stopped.
    pub is_ready: bool,
    pub claims: Vec<Claim>,
}

/// An entry of a backend's label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub port: PublishedPort,
    /// The port in the container, or the first of its range.
    pub target: u16,
    /// A logical clock that orders competing claims. A replica copies its service's rank, and a new
    /// service gets a higher rank than its rivals. The lowest rank wins, so a port stays with its
    /// current owner.
    pub rank: u64,
    /// The port to which other gateways send the connections. It is random, so that a host with an
    /// outdated record does not reach the next container that has the same address. A range keeps
    /// its target ports.
    pub transit_port: u16,
}

impl GatewayRecord {
    /// Drops the addresses for which the kernel must not get a route.
    pub(super) fn validated(mut self) -> Self {
        for backend in &mut self.backends {
            let is_special = |ip: &IpAddr| ip.is_unspecified() || ip.is_multicast();
            backend.addresses.retain(|address| !is_special(address));
        }
        self
    }
}
