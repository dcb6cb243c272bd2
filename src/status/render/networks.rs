//! `weave status networks`, `weave status endpoints` and `weave status services`.

use weave_common::swarm::TaskState;
use weave_common::types::NetworkId;
use weave_services::{BackendStatus, Certainty};

use super::text::{State, Text, cell, list, optional, state_cell};
use crate::status::Report;

pub(super) fn networks(report: &Report, text: &mut Text) {
    text.start_table("NETWORK  SCOPE  ENCRYPTED  SUBNETS  VNI  MTU  OTHER HOSTS  SEGMENT");
    for segment in &report.segments {
        let segment_cells = || {
            [
                optional(segment.vni),
                optional(segment.mtu),
                cell(segment.peers.join(" ")),
                cell(&segment.id),
            ]
        };

        if segment.networks.is_empty() {
            let nothing = [cell("-"), cell("-"), cell("-"), cell("-")];
            text.add_row(nothing.into_iter().chain(segment_cells()));
        }
        for network in &segment.networks {
            let network_cells = [
                cell(name(&network.id, network.name.as_deref())),
                cell(network.scope),
                cell(if network.encrypted { "yes" } else { "no" }),
                cell(list(&network.subnets)),
            ];
            text.add_row(network_cells.into_iter().chain(segment_cells()));
        }
    }
}

/// Returns the network's name, or its short ID if the name is unknown.
fn name<'a>(id: &'a NetworkId, name: Option<&'a str>) -> &'a str {
    name.unwrap_or(id.short())
}

pub(super) fn endpoints(report: &Report, text: &mut Text) {
    text.start_table("CONTAINER  NETWORK  ADDRESSES  MAC  HOST");
    for endpoint in &report.endpoints {
        let segment = endpoint.segment.as_str();
        text.add_row([
            optional(endpoint.container.as_ref()),
            cell(endpoint.network.as_deref().unwrap_or(segment)),
            cell(list(&endpoint.addresses)),
            cell(endpoint.mac),
            cell(&endpoint.host),
        ]);
    }
}

pub(super) fn services(report: &Report, text: &mut Text) {
    text.start_table("SERVICE  NETWORK  ADDRESS  READY  TASK  HOST  STATE  CONNECTIONS");
    for service in &report.services {
        let ready = service
            .backends
            .iter()
            .filter(|task| task.is_ready())
            .count();
        let mut service_cells = [
            cell(&service.service),
            cell(name(&service.network, service.network_name.as_deref())),
            cell(service.vip),
            cell(format!("{ready}/{}", service.backends.len())),
        ];

        if service.backends.is_empty() {
            let nothing = [cell("-"), cell("-"), cell("-"), cell("-")];
            text.add_row(service_cells.iter().cloned().chain(nothing));
        }
        for task in &service.backends {
            let (word, state) = task_state(task);
            let task_cells = [
                cell(task.address),
                cell(&task.host),
                state_cell(word, state),
                cell(task.connections),
            ];
            text.add_row(service_cells.into_iter().chain(task_cells));

            // Only the row of the first task names the service.
            service_cells = [cell(""), cell(""), cell(""), cell("")];
        }
    }
}

fn task_state(task: &BackendStatus) -> (&'static str, State) {
    // The state of an unconfirmed task may be out of date.
    match task.certainty {
        Certainty::Unreachable => return ("host not reachable", State::Bad),
        Certainty::Abandoned => return ("given up by swarm", State::Bad),
        Certainty::Remembered => return ("not confirmed", State::Plain),
        Certainty::Confirmed => {}
    }

    match task.state {
        TaskState::Ready => ("ready", State::Good),
        TaskState::Starting => ("starting", State::Plain),
        TaskState::Unhealthy => ("unhealthy", State::Bad),
        TaskState::Stopping => ("stopping", State::Plain),
        TaskState::Paused => ("paused", State::Plain),
    }
}
