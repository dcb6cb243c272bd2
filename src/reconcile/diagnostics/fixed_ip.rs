//! Warns about running containers on which the label `works.weave.fixed-ip` has no effect.

use weave_common::swarm::slot_number;
use weave_common::warnings::{Code, Warning};
use weave_docker::mirror::Container;
use weave_labels::fixed_ip::{FIXED_IP, FixedIps};

use super::snapshot::Snapshot;

pub(super) fn check(snapshot: &Snapshot) -> Vec<Warning> {
    let mut problems = Vec::new();
    for container in snapshot.containers.running() {
        let Some(label) = container.labels.any(FIXED_IP) else {
            continue;
        };

        let subject = format!(
            "the label {FIXED_IP} has no effect on container {}",
            container.name
        );
        if !container.is_task() {
            let message = format!("{subject}, which is not a swarm task");
            let remedy = "use `--ip`, or `ipv4_address` in a Compose file";
            problems.push(
                Warning::new(Code::LABEL_INEFFECTIVE, message, remedy).about(&container.name),
            );
        } else if !has_addresses(container, label) {
            problems.push(Warning::new(
                Code::LABEL_INEFFECTIVE,
                format!(
                    "{subject}: its image has the same value, it is on no Weave Net network, or it \
                     was restarted by hand"
                ),
                "end the service's value with a comma, add such a network with an IPv4 subnet, or \
                 remove the container",
            ).about(&container.name));
        }
    }
    problems
}

fn has_addresses(task: &Container, label: &str) -> bool {
    let slot = slot_number(&task.name);
    let Ok(wanted) = label.parse().and_then(|ips: FixedIps| ips.of_slot(slot)) else {
        return false;
    };

    let actual = Vec::from_iter(task.attachments.iter().flat_map(|one| one.addresses()));
    wanted.into_iter().all(|ip| actual.contains(&ip.into()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_common::swarm::SWARM_TASK;
    use weave_docker::mirror::Containers;

    use super::*;

    #[test]
    fn only_containers_without_the_effect_are_reported() {
        let task = "0".repeat(25);
        let container = |name: &str, address: &str| {
            json!({
                "Id": name, "Names": [name],
                "Labels": {FIXED_IP: "10.90.0.11-10.90.0.13", SWARM_TASK: task},
                "NetworkSettings": {"Networks": {"net": {"IPAddress": address}}},
            })
        };
        let list = json!([
            container(&format!("db.2.{task}"), "10.90.0.12"),
            container(&format!("db.3.{task}"), "10.90.0.130"),
            container("single", "10.90.0.131"),
        ]);

        let warnings = check(&Snapshot {
            containers: Containers::of_list(&list.to_string()),
            ..Snapshot::default()
        });
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(
            warnings[0]
                .message
                .contains(&format!("db.3.{task}: its image"))
        );
        assert!(warnings[1].remedy.contains("--ip"));
    }
}
