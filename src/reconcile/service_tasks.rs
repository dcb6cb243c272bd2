//! Finds the swarm service tasks among this host's containers, and the swarm networks on which the
//! host itself is a client.

use std::collections::BTreeMap;

use tokio::sync::watch;
use weave_attach::AttachedEndpoints;
use weave_common::swarm::{SWARM_SERVICE_ID, ServiceId};
use weave_common::types::EndpointId;
use weave_network::Networks;
use weave_services::{Backend, Services};

use crate::locals::Local;

/// The label in which swarm records a task's node ID.
const NODE_LABEL: &str = "com.docker.swarm.node.id";

/// Returns the running tasks by endpoint ID, with one entry for each of a task's endpoints.
pub(super) fn tasks<'a>(locals: impl Iterator<Item = &'a Local>) -> BTreeMap<EndpointId, Backend> {
    let mut tasks = BTreeMap::new();
    for Local {
        container, stage, ..
    } in locals.filter(|one| one.container.is_task())
    {
        let Some(service) = container.labels.any(SWARM_SERVICE_ID) else {
            continue;
        };
        let node = container.labels.any(NODE_LABEL).unwrap_or_default();

        for (endpoint, attachment) in container.endpoints() {
            let Ok(network) = attachment.network_id.parse() else {
                continue;
            };
            // Virtual IPs are IPv4 only, and an endpoint need not have such an address.
            let Ok(address) = attachment.ip_address.parse() else {
                continue;
            };

            let backend = Backend {
                service: ServiceId(service.to_owned()),
                network,
                address,
                state: stage.task_state(),
                node: node.to_owned(),
                slot: slot(&container.name).to_owned(),
            };
            tasks.insert(endpoint, backend);
        }
    }
    tasks
}

/// Forwards the swarm networks of `weave expose` to the load balancer.
pub(super) async fn sync_exposed(
    mut attached: watch::Receiver<AttachedEndpoints>,
    networks: Networks,
    services: Services,
) {
    attached.mark_changed();
    while attached.changed().await.is_ok() {
        let endpoints = attached.borrow_and_update().clone();
        let specs = networks.specs();

        let mut exposed = BTreeMap::new();
        for host in endpoints.values().filter(|one| one.container.is_none()) {
            // The host's endpoint has a network of its own, which outlives Docker's on a worker.
            let on_segment = specs.iter().filter(|spec| spec.segment() == host.segment);
            if let Some(network) = host.segment.swarm_network() {
                let subnets = on_segment.flat_map(|spec| spec.subnets());
                exposed.insert(network, subnets.collect());
            }
        }
        services.set_exposed(exposed);
    }
}

/// Returns the `SERVICE.SLOT` prefix of a task name `SERVICE.SLOT.TASK`. The slot is the replica
/// number, or the node ID for a global service.
fn slot(task: &str) -> &str {
    task.rsplit_once('.').map_or(task, |(slot, _)| slot)
}

#[cfg(test)]
mod tests {
    use weave_common::swarm::SWARM_TASK;
    use weave_common::swarm::TaskState;
    use weave_docker::mirror::Containers;

    use super::*;

    #[test]
    fn tasks_are_listed_with_their_state_per_endpoint() {
        let container = |id: &str, label: &str, status: &str| {
            format!(
                r#"{{"Id":"{id}","State":"running","Status":"{status}","Labels":{{"{label}":"s1",
                "{NODE_LABEL}":"n1","{SWARM_TASK}":"{id:0>25}"}},"Names":["/web.site.3.{id:0>25}"],
                "NetworkSettings":{{"Networks":{{
                "a":{{"NetworkID":"n1","EndpointID":"{id}1","IPAddress":"10.0.1.2"}},
                "b":{{"NetworkID":"n2","EndpointID":"{id}2","IPAddress":""}}}}}}}}"#
            )
        };
        let containers = [
            container("a", SWARM_SERVICE_ID, "Up 2 seconds"),
            container("b", SWARM_SERVICE_ID, "Up 2 seconds (healthy)"),
            container("c", SWARM_SERVICE_ID, "Up 2 seconds (health: starting)"),
            container("d", SWARM_SERVICE_ID, "Up 2 seconds (unhealthy)"),
            container("e", SWARM_SERVICE_ID, "Up 2 seconds"),
            container("f", "other", "Up 2 seconds"),
            container("g", SWARM_SERVICE_ID, "Up 2 seconds").replace("web.site.3.", "copy"),
        ];
        let mut containers = Containers::of_list(&format!("[{}]", containers.join(",")));
        containers.kill("e", 15);
        let locals = Vec::from_iter(containers.running().map(|container| Local {
            container: container.clone(),
            stage: containers.stage(container),
            labels: None,
            service: None,
            endpoints: BTreeMap::new(),
        }));
        let tasks = tasks(locals.iter());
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
