//! Finds the local tasks from which weaveDNS derives the names of swarm services.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use weave_common::stage::Stage;
use weave_common::swarm::{ServiceId, TaskState};
use weave_dns::{LocalTask, Profile, TaskEndpoint};
use weave_docker::mirror::{Container, Containers};
use weave_docker::task_store::Task;
use weave_network::JoinedEndpoints;
use weave_services::AssignedVips;

/// Returns the tasks on our networks that Docker has put into service, or `None` if they are unknown.
pub(super) fn tasks(
    containers: &Containers,
    joined: &JoinedEndpoints,
    assigned: &AssignedVips,
    profiles: &BTreeMap<String, Profile>,
) -> Option<Vec<LocalTask>> {
    if !containers.knows_tasks() {
        return None;
    }

    let mut tasks = Vec::new();
    for container in containers.running() {
        let (Some(task), Some(profile)) = (containers.task(container), profiles.get(&container.id))
        else {
            continue;
        };
        let endpoints = endpoints(container, task, joined, assigned);
        if container.state == TaskState::Starting || endpoints.is_empty() {
            continue;
        }

        // A task that outlives its Engine would keep the name of a removed service for ever.
        let stage = containers.stage(container);
        let had_vip = task.networks.values().any(|network| network.vip.is_some());
        let current = assigned.get(&ServiceId(task.service_id.clone()));
        if stage == Stage::Orphaned && had_vip && current.is_some_and(Vec::is_empty) {
            continue;
        }

        tasks.push(LocalTask {
            container: container.id.clone(),
            name: container.name.clone(),
            service_id: task.service_id.clone(),
            service: task.service.clone(),
            identity: profile.service.clone(),
            stage,
            endpoints,
        });
    }
    Some(tasks)
}

fn endpoints(
    container: &Container,
    task: &Task,
    joined: &JoinedEndpoints,
    assigned: &AssignedVips,
) -> Vec<TaskEndpoint> {
    // An update of the endpoint mode or the networks releases a virtual IP at once, but the old tasks
    // still name it. Their own addresses then stand in for it.
    let current = assigned.get(&ServiceId(task.service_id.clone()));
    let is_current = |vip: &Ipv4Addr| current.is_none_or(|all| all.iter().any(|one| one.1 == *vip));

    let mut endpoints = Vec::new();
    for attachment in &container.attachments {
        if let Some(joined) = joined.get(attachment.endpoint_id.as_str())
            && let Some(service) = task.networks.get(&attachment.network_id)
            && let Ok(address) = attachment.ip_address.parse()
        {
            endpoints.push(TaskEndpoint {
                segment: joined.segment.clone(),
                address,
                vip: service.vip.filter(is_current),
                aliases: service.aliases.clone(),
            });
        }
    }
    endpoints
}
