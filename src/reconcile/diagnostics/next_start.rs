//! Reports the containers and services that run now, but would stay down after a reboot.

use weave_common::warnings::{Code, Warning};
use weave_docker::task_store::Tasks;
use weave_plugin::next_start::Host;
use weave_plugin::verdict::Refusal;

use super::snapshot::Snapshot;

pub(super) fn check(snapshot: &Snapshot) -> Vec<Warning> {
    let Some(defaults) = &snapshot.defaults else {
        return Vec::new();
    };
    let engine = snapshot.engine.as_ref().map(|one| one.version.clone());
    let unknown = Tasks::new();
    let host = Host {
        networks: &snapshot.networks,
        own_networks: snapshot.own_networks().map(|one| one.id.as_str()).collect(),
        tasks: snapshot.containers.tasks().unwrap_or(&unknown),
        defaults,
        engine: engine.ok_or_else(String::new),
        has_dns: snapshot.has_dns,
    };

    let mut outages = Vec::new();
    let mut report = |kind: &str, name: &str, Refusal { cause, remedy }| {
        let message = format!("{kind} {name} cannot start again: {cause}");
        let warning = Warning::new(Code::START_REFUSED, message, remedy);
        outages.push(warning.about(name).outage());
    };
    for container in snapshot.containers.running() {
        if let Some(labels) = snapshot.labels.get(&container.name)
            && let Err(refusal) = host.check(container, labels)
        {
            report("container", &container.name, refusal);
        }
    }
    for service in &snapshot.services {
        if let Err(refusal) = host.check_service(service) {
            report("the tasks of service", &service.spec.name, refusal);
        }
    }
    outages
}
