//! The tasks of swarm services among this host's containers.

use std::collections::BTreeMap;

use crate::docker::mirror::Containers;
use crate::gather::Gather;
use crate::network::services::{Backend, ServiceId, TaskState};
use crate::types::EndpointId;

/// The labels by which swarm marks a task's container with its service, its node and its own name.
pub(super) const SERVICE: &str = "com.docker.swarm.service.id";
const NODE: &str = "com.docker.swarm.node.id";
const TASK: &str = "com.docker.swarm.task.name";

/// All tasks that run, by each of their endpoints.
pub fn tasks(containers: &Containers) -> BTreeMap<EndpointId, Backend> {
    let tasks = containers.running().flat_map(|container| {
        let service = container.labels.get(SERVICE);
        let label = |name| container.labels.get(name).map_or("", String::as_str);
        let (node, slot) = (label(NODE), slot(label(TASK)));
        let state = match containers.is_stopping(container) {
            true => TaskState::Stopping,
            false => container.state,
        };
        container
            .endpoints()
            .filter_map(move |(endpoint, attachment)| {
                let backend = Backend {
                    service: ServiceId(service?.clone()),
                    network: attachment.network_id.parse().ok()?,
                    address: attachment.ip_address.parse().ok()?,
                    state,
                    node: node.to_owned(),
                    slot: slot.to_owned(),
                };
                Some((endpoint, backend))
            })
    });
    tasks.gather()
}

/// The slot in the name of a task, which is `SERVICE.SLOT.TASK`: the slot is a number, or for a global service the node.
fn slot(task: &str) -> &str {
    task.rsplit_once('.').map_or(task, |(slot, _)| slot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_are_told_with_their_state_on_each_network() {
        let container = |id: &str, label: &str, status: &str| {
            format!(
                r#"{{"Id":"{id}","State":"running","Status":"{status}","Labels":{{"{label}":"s1",
                "{NODE}":"n1","{TASK}":"web.site.3.{id}"}},
                "NetworkSettings":{{"Networks":{{
                "a":{{"NetworkID":"n1","EndpointID":"{id}1","IPAddress":"10.0.1.2"}},
                "b":{{"NetworkID":"n2","EndpointID":"{id}2","IPAddress":""}}}}}}}}"#
            )
        };
        let containers = [
            container("a", SERVICE, "Up 2 seconds"),
            container("b", SERVICE, "Up 2 seconds (healthy)"),
            container("c", SERVICE, "Up 2 seconds (health: starting)"),
            container("d", SERVICE, "Up 2 seconds (unhealthy)"),
            container("e", SERVICE, "Up 2 seconds"),
            container("f", "other", "Up 2 seconds"),
        ];
        let mut containers = Containers::of_list(&format!("[{}]", containers.join(",")));
        containers.kill("e", 15);
        let tasks = tasks(&containers);
        let placed = |task: &Backend| task.node == "n1" && task.slot == "web.site.3";
        assert!(tasks.values().all(placed), "{tasks:?}");
        let states: Vec<_> = tasks
            .into_iter()
            .map(|(endpoint, task)| (endpoint.to_string(), task.state))
            .collect();
        let expected = [
            ("a1", TaskState::Ready),
            ("b1", TaskState::Ready),
            ("c1", TaskState::Starting),
            ("d1", TaskState::Unhealthy),
            ("e1", TaskState::Stopping),
        ];
        assert_eq!(states, expected.map(|(id, state)| (id.to_owned(), state)));
    }
}
