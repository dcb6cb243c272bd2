//! What hosts report about a service besides the number of its containers.
//!
//! These types are part of the `PLACEMENT` record, so the order of fields and variants is fixed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Why a container does not serve.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Fault {
    /// The kind of fault.
    pub kind: FaultKind,
    /// The container's name.
    pub container: String,
    /// The kind of Docker's error, the exit code or the port, for people. May be empty.
    pub cause: String,
}

/// The faults of a container. The earlier ones tend to cause the later ones in other services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// The Engine has stopped it while shutting down.
    DockerStopped,
    /// The last attempt to start it has failed.
    CannotStart,
    /// It has failed, and has no restart policy.
    Exited,
    /// It is paused.
    Paused,
    /// It has failed, and its restart policy no longer restarts it.
    GivenUp,
    /// It keeps failing and restarting.
    Crashing,
    /// The container whose network it shared has been restarted or removed.
    LostNetwork,
    /// It listens on none of its published ports.
    NotListening,
    /// Its health check fails.
    Unhealthy,
}

/// The fault of a swarm service, according to a manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SwarmFault {
    /// The kind of fault.
    pub kind: SwarmFaultKind,
    /// The name by which Docker knows the service.
    pub service: String,
    /// The number of tasks that run, and do not keep failing.
    pub running: u64,
    /// The number of tasks that should run.
    pub desired: u64,
    /// The kind of swarm's last error, or else the state of a task. May be empty.
    pub error: String,
}

/// The faults of a swarm service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SwarmFaultKind {
    /// It has had too few running tasks for longer than an update needs.
    MissingTasks,
    /// Its tasks keep failing.
    Crashing,
    /// An update has failed, but enough tasks run.
    UpdatePaused,
    /// It is global, and no node qualifies. Users also arrange that to stop such a service.
    NoNodes,
}

/// A network of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceNetwork {
    /// The tag of the network's segment.
    pub segment: u32,
    /// The network's name on one of the service's hosts.
    pub name: String,
    /// The names that lead to the service there, in lower case, without generated container names.
    pub aliases: BTreeSet<String>,
}

impl Fault {
    /// Creates a fault of the container with this name.
    pub fn new(kind: FaultKind, container: &str, cause: &str) -> Self {
        Self {
            kind,
            container: container.to_owned(),
            cause: cause.to_owned(),
        }
    }
}

impl FaultKind {
    /// Returns the word for the table of services.
    pub fn label(self) -> &'static str {
        match self {
            Self::DockerStopped => "docker stopped",
            Self::CannotStart => "cannot start",
            Self::Exited => "exited",
            Self::Paused => "paused",
            Self::GivenUp => "given up",
            Self::Crashing => "crashing",
            Self::LostNetwork => "lost network",
            Self::NotListening => "not listening",
            Self::Unhealthy => "unhealthy",
        }
    }
}

impl SwarmFault {
    /// Returns whether the service is down, or has too few tasks.
    pub fn is_outage(&self) -> bool {
        matches!(
            self.kind,
            SwarmFaultKind::MissingTasks | SwarmFaultKind::Crashing
        )
    }
}

impl ServiceNetwork {
    /// Adds this network to a list that has one entry for each segment.
    pub fn merge_into(self, networks: &mut Vec<Self>) {
        match networks.binary_search_by_key(&self.segment, |other| other.segment) {
            Ok(index) => networks[index].aliases.extend(self.aliases),
            Err(index) => networks.insert(index, self),
        }
    }
}
