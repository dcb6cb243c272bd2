//! Status types for services.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weave_common::swarm::TaskState;
use weave_common::types::{NetworkId, PeerId};
use weave_common::warnings::Warning;

/// The status of all services, and any problems that affect them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicesStatus {
    /// Every service on every network.
    pub services: Vec<ServiceStatus>,
    /// Why the kernel cannot translate VIPs, if it cannot.
    pub unsupported: Option<String>,
    /// Why conntrack entries cannot be listed, in which case UDP flows stick to removed tasks.
    pub no_flows: Option<String>,
    /// Failed rule changes that are being retried.
    pub problems: Vec<Warning>,
}

/// A service on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceStatus {
    /// The service's name.
    pub service: String,
    /// The network.
    pub network: NetworkId,
    /// The network's name, if Docker is available.
    ///
    /// Filled in by the caller.
    pub network_name: Option<String>,
    /// The service's virtual address on the network.
    pub vip: Ipv4Addr,
    /// The running tasks.
    #[serde(rename = "tasks")]
    pub backends: Vec<BackendStatus>,
}

/// A task of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackendStatus {
    /// The task's address.
    pub address: Ipv4Addr,
    /// The peer on whose host the task runs.
    pub peer: PeerId,
    /// The peer's nickname.
    ///
    /// Filled in by the caller.
    pub host: String,
    /// How certain this host is that the task is running.
    pub certainty: Certainty,
    /// Whether the task accepts connections.
    pub state: TaskState,
    /// Number of connections from local containers to the task through the VIP.
    pub connections: usize,
}

impl BackendStatus {
    /// Returns whether the task is confirmed and ready for new connections.
    pub fn is_ready(&self) -> bool {
        self.certainty == Certainty::Confirmed && self.state == TaskState::Ready
    }
}

/// How certain it is that a task is running, from most to least certain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Certainty {
    /// The task's host reports it as running.
    Confirmed,
    /// The task's host has not confirmed it since its daemon restarted, or the swarm node is down
    /// while its daemon is still reachable.
    Remembered,
    /// The task's host is unreachable.
    Unreachable,
    /// The task is unconfirmed and swarm has abandoned it: its node is down, or another task has
    /// taken its slot.
    Abandoned,
}
