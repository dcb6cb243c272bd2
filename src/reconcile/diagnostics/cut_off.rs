//! Warns about running containers that have lost their interface or their sandbox.

use weave_common::warnings::{Code, Warning};

use super::probes::sandboxes::MissingSandboxes;
use super::snapshot::Snapshot;
use crate::reconcile::networks::connectivity::arguments;

pub(super) fn interfaces(snapshot: &Snapshot) -> Vec<Warning> {
    if snapshot.without_interface.is_empty() {
        return Vec::new();
    }

    let names = arguments(&snapshot.without_interface);
    let message = "containers are cut off: their network interface was deleted or is down, for \
                   example after `weave reset` or `ip -all netns delete`";
    let remedy = format!(
        "restart them with `docker restart {names}`; but after a failed `docker network connect`, \
         stop the container, disconnect it from that network, and start it"
    );
    vec![Warning::new(Code::CONTAINER_CUT_OFF, message, remedy).outage()]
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

    let names = containers.join(" ");
    let message = format!(
        "virtual IPs of services and `weave attach` do not work in these containers: {names}; \
         cannot open the network namespace {key}: {error}"
    );
    let remedy = format!(
        "run `docker restart {names}`; if the warning returns, run dockerd in the host's mount \
         namespace, or grant the weave daemon CAP_SYS_PTRACE"
    );
    vec![Warning::new(Code::CONTAINER_NAMESPACE, message, remedy).outage()]
}
