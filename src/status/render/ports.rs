//! `weave status ports`.

use super::text::{State, Text, cell, list, state_cell};
use crate::gateway::PortStatus;
use crate::status::Report;

pub(super) fn ports(report: &Report, text: &mut Text) {
    let nicknames = report.nicknames();

    text.start_table("PORT  SERVICE  READY  OPEN ON");
    for status in &report.ports {
        let mut hosts: Vec<_> = status
            .open_on
            .iter()
            .map(|p| nicknames.unique(*p))
            .collect();
        hosts.sort();
        let open_on = match &status.taken_by {
            Some(winner) => state_cell(format!("no host: {winner} has the port"), State::Bad),
            None if hosts.is_empty() => state_cell("no host", State::Bad),
            None => cell(list(hosts)),
        };
        text.add_row([
            cell(status.port),
            cell(&status.service),
            cell(ready(status)),
            open_on,
        ]);
    }

    text.start_table("PORT  CONTAINER  HOST  ADDRESSES  TARGET  STATE");
    for status in &report.ports {
        for backend in &status.backends {
            let state = match (backend.reachable, backend.ready) {
                (false, _) => state_cell("unreachable", State::Bad),
                (true, false) => state_cell("not ready", State::Faint),
                (true, true) => cell("ready"),
            };
            text.add_row([
                cell(status.port),
                cell(&backend.container),
                cell(nicknames.unique(backend.peer)),
                cell(list(&backend.addresses)),
                cell(backend.target),
                state,
            ]);
        }
    }
}

fn ready(status: &PortStatus) -> String {
    let ready = status.backends.iter().filter(|b| b.ready && b.reachable);
    format!("{}/{}", ready.count(), status.backends.len())
}
