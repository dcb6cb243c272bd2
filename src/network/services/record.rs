//! What managers tell of services, and nodes of the tasks that back them.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::mesh::{Key, Kind};
use crate::types::{EndpointId, NetworkId};

/// Swarm's identifier of a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServiceId(pub String);

/// A service and its virtual addresses, as a manager knows them. Named after the service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service's name.
    pub name: String,
    /// The service's virtual address on each network.
    pub vips: Vec<(NetworkId, Ipv4Addr)>,
}

/// A task that runs, on one network. Named after its endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The service it belongs to.
    pub service: ServiceId,
    /// The network.
    pub network: NetworkId,
    /// The task's address on the network.
    pub address: Ipv4Addr,
    /// Whether the task takes connections.
    pub state: TaskState,
    /// Swarm's identifier of the node that the task runs on.
    pub node: String,
    /// The place that the task fills in its service, as swarm names it: another task that fills it replaces this one.
    pub slot: String,
}

/// Whether a running task takes connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// The task takes connections.
    Ready,
    /// The task's health check has not succeeded yet.
    Starting,
    /// The task's health check fails.
    Unhealthy,
    /// The task was told to stop.
    Stopping,
    /// The task was ready and is paused. Its kernel queues new connections until it resumes.
    Paused,
}

/// What a node tells of a task, and in which start of its daemon. Until it is said again after the next start,
/// nobody knows whether the task still runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Told {
    pub(super) instance: u64,
    pub(super) backend: Backend,
}

/// The name of the record by which a manager says that it is one, and how many services it lists. Once so many are
/// known, what it says of services, and what it leaves out, counts before what managers said that cannot be reached
/// any more.
pub(super) const MANAGER: &str = "manager";

/// The name of the record by which a manager says which of the swarm's nodes are down. There is none while all are up.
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
        fn records_survive_the_wire(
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
            let told = Told { instance, backend };
            prop_assert_eq!(Told::decode(&told.encode()), Ok(told));
        }

        #[test]
        fn no_value_makes_decoding_panic(value: Vec<u8>) {
            let _ = Service::decode(&value);
            let _ = Told::decode(&value);
            let _ = usize::decode(&value);
            let _ = BTreeSet::<String>::decode(&value);
        }
    }
}
