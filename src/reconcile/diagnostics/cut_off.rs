//! Warns about running containers that have lost their interface or their sandbox.

use weave_common::warnings::{Code, Warning};

use super::probes::sandboxes::MissingSandboxes;
use super::snapshot::Snapshot;

pub(super) fn interfaces(snapshot: &Snapshot) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for name in &snapshot.without_interface {
        let message = format!(
            "container {name} is cut off: its network interface was deleted or is down, for example \
             after `weave reset` or `ip -all netns delete`"
        );
        let remedy = format!(
            "restart it with `docker restart {name}`; but after a failed `docker network connect`, \
             stop the container, disconnect it from that network, and start it"
        );
        let warning = Warning::new(Code::CONTAINER_CUT_OFF, message, remedy);
        warnings.push(warning.about(name).outage());
    }
    warnings
}

pub(super) fn sandboxes(snapshot: &Snapshot) -> Vec<Warning> {
    let Some(MissingSandboxes {
        containers,
        key,
        error,
    }) = &snapshot.without_sandbox
    else {
        return Vec::new();
    };

    let mut warnings = Vec::new();
    for name in containers {
        let message = format!(
            "virtual IPs of services and `weave attach` do not work in container {name}: cannot \
             open the network namespace {key}: {error}"
        );
        let remedy = format!(
            "run `docker restart {name}`; if the warning returns, run dockerd in the host's mount \
             namespace, or grant the weave daemon CAP_SYS_PTRACE"
        );
        let warning = Warning::new(Code::CONTAINER_NAMESPACE, message, remedy);
        warnings.push(warning.about(name).outage());
    }
    warnings
}
