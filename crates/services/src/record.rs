//! The gossip records for services, published by managers, and for tasks, published by every node.
//!
//! The record of a [service](weave_common::swarm::Service) is keyed by its ID.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weave_common::swarm::{ServiceId, TaskState};
use weave_common::types::NetworkId;

/// A running task on one network. Keyed by the short endpoint ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The service it belongs to.
    pub service: ServiceId,
    /// The network that the task is attached to.
    pub network: NetworkId,
    /// The task's address on the network.
    pub address: Ipv4Addr,
    /// Whether the task accepts connections.
    pub state: TaskState,
    /// Swarm's identifier of the node that the task runs on.
    pub node: String,
    /// The task's swarm slot. A new task in the same slot replaces this one.
    pub slot: String,
}

/// ID of the empty record that identifies a manager. Its list of services overrides those of
/// unreachable managers, including by omission.
pub(super) const MANAGER: &str = "manager";

/// ID of the record in which a manager lists the nodes that are down. Absent if all nodes are up.
pub(super) const DOWN: &str = "down";
