//! The gossip records of the hosts that take part in publishing ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_common::port_range::PortRange;
use weave_mesh::Records;
use weave_network::record::Record;

use super::label::PublishedPort;

/// A host's gateway for one network.
///
/// It is published in [parts](Self::split), so that a container's start sends only what is new. Their
/// keys are the network's segment, a zero byte, and the name of the part.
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
    /// Returns a part for each open port, one for each backend, and one for the rest. `endpoints`
    /// names the backends.
    pub(super) fn split<'a>(
        &self,
        endpoints: impl Iterator<Item = &'a str>,
    ) -> BTreeMap<String, Self> {
        let rest = Self {
            transit_mtu: self.transit_mtu,
            addresses: self.addresses.clone(),
            ..Self::default()
        };

        let mut parts = BTreeMap::from([(String::new(), rest)]);
        for open @ (port, _) in &self.open {
            let part = parts.entry(port.to_string()).or_default();
            part.open.insert(open.clone());
        }
        for (endpoint, backend) in endpoints.zip(&self.backends) {
            let part = parts.entry(endpoint.to_owned()).or_default();
            part.backends.push(backend.clone());
        }
        parts
    }

    /// Adds another host's part, without the addresses for which the kernel must not get a route.
    pub(super) fn merge(&mut self, part: Self) {
        self.transit_mtu = self.transit_mtu.or(part.transit_mtu);
        self.open.extend(part.open);
        self.addresses.extend(part.addresses);

        for mut backend in part.backends {
            let is_special = |ip: &IpAddr| ip.is_unspecified() || ip.is_multicast();
            backend.addresses.retain(|address| !is_special(address));
            self.backends.push(backend);
        }
    }
}

/// Returns whether another host's gateways are in a format that this version knows.
pub fn can_read_records(records: &Records) -> bool {
    let mut parts = records.iter().filter(|(id, _)| !id.is_empty()).peekable();
    parts.peek().is_none()
        || parts.any(|(id, value)| id.contains(&0) && GatewayRecord::decode(value).is_ok())
}
