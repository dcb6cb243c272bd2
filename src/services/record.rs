//! The gossip records for services, published by managers, and for tasks, published by every node.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::common::types::{EndpointId, NetworkId};
use crate::mesh::{Key, Kind};

/// Swarm's identifier of a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ServiceId(pub String);

/// A service and its VIPs, as advertised by a manager. Keyed by service ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Service {
    /// The name that the user gave the service.
    pub name: String,
    /// The service's virtual address on each network.
    pub vips: Vec<(NetworkId, Ipv4Addr)>,
}

/// A running task on one network. Keyed by the short endpoint ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Backend {
    /// The service it belongs to.
    pub(crate) service: ServiceId,
    /// The network that the task is attached to.
    pub(crate) network: NetworkId,
    /// The task's address on the network.
    pub(crate) address: Ipv4Addr,
    /// Whether the task accepts connections.
    pub(crate) state: TaskState,
    /// Swarm's identifier of the node that the task runs on.
    pub(crate) node: String,
    /// The task's swarm slot. A new task in the same slot replaces this one.
    pub(crate) slot: String,
}

/// Whether a running task accepts connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum TaskState {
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

/// A task, tagged with the daemon instance that advertised it. After a restart, the task is
/// unconfirmed until the new instance advertises it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BackendRecord {
    pub(super) instance: u64,
    pub(super) backend: Backend,
}

/// ID of the record that identifies a manager and holds the number of services it lists.
///
/// Once that many service records have arrived, the list is complete. It then overrides the lists
/// of unreachable managers, including by omission.
pub(super) const MANAGER: &str = "manager";

/// ID of the record in which a manager lists the nodes that are down. Absent if all nodes are up.
pub(super) const DOWN: &str = "down";

pub(super) fn down_key() -> Key {
    Key::new(Kind::SERVICE, DOWN)
}

pub(super) fn manager_key() -> Key {
    Key::new(Kind::SERVICE, MANAGER)
}

impl Service {
    pub(super) fn key(id: &ServiceId) -> Key {
        Key::new(Kind::SERVICE, id.0.clone())
    }
}

impl Backend {
    pub(super) fn key(endpoint: &EndpointId) -> Key {
        Key::new(Kind::BACKEND, endpoint.short().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::network::record::Record;

    proptest! {
        #[test]
        fn records_round_trip(
            name: String,
            network in "[a-z0-9]{25}",
            address: Ipv4Addr,
            state in proptest::sample::select(vec![TaskState::Ready, TaskState::Stopping]),
            instance: u64,
        ) {
            let network: NetworkId = network.parse().unwrap();
            let service = Service { name: name.clone(), vips: vec![(network.clone(), address)] };
            prop_assert_eq!(Service::decode(&service.encode()), Ok(service));
            let (node, slot) = (name.clone(), name.clone());
            let backend = Backend { service: ServiceId(name), network, address, state, node, slot };
            let record = BackendRecord { instance, backend };
            prop_assert_eq!(BackendRecord::decode(&record.encode()), Ok(record));
        }

        #[test]
        fn no_value_makes_decoding_panic(value: Vec<u8>) {
            let _ = Service::decode(&value);
            let _ = BackendRecord::decode(&value);
            let _ = usize::decode(&value);
            let _ = BTreeSet::<String>::decode(&value);
        }
    }
}
