//! Swarm's services and tasks, as Docker reports them and as the hosts gossip them.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::types::NetworkId;

/// The label that Docker gives the containers of swarm tasks.
pub const SWARM_TASK: &str = "com.docker.swarm.task.id";

/// The label with the ID of a task's service.
pub const SWARM_SERVICE_ID: &str = "com.docker.swarm.service.id";

/// Swarm's identifier of a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServiceId(pub String);

/// A service and its VIPs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The name that the user gave the service.
    pub name: String,
    /// The service's virtual address on each network.
    pub vips: Vec<(NetworkId, Ipv4Addr)>,
}

/// Whether a running task accepts connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// The task accepts connections.
    Ready,
    /// The task's health check has not succeeded yet.
    Starting,
    /// The task's health check is failing.
    Unhealthy,
    /// The task is shutting down.
    Stopping,
    /// The task was ready and is paused. Its kernel queues new connections until it resumes.
    Paused,
}

impl TaskState {
    /// Returns whether a container in this state should get new clients.
    pub fn is_ready(self) -> bool {
        self == Self::Ready
    }
}

/// Returns the slot in the name of a task, `SERVICE.SLOT.TASK`. The task of a global service has
/// the ID of its node there, and no slot.
pub fn slot_number(task: &str) -> Option<u32> {
    task.rsplit('.').nth(1)?.parse().ok()
}

/// Returns whether two containers are tasks in the same slot of a service, or of a global service on
/// the same node, judging by their names.
pub fn is_same_slot(one: &str, other: &str) -> bool {
    match (one.rsplit_once('.'), other.rsplit_once('.')) {
        (Some((slot, _)), Some((other_slot, _))) => slot.contains('.') && slot == other_slot,
        _ => false,
    }
}
