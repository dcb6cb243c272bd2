//! `weave status ports`.

use std::collections::{BTreeMap, BTreeSet};

use weave_gateway::PortStatus;

use super::text::{State, Text, cell, list, state_cell};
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
            _ if !hosts.is_empty() => cell(list(hosts)),
            Some(winner) => state_cell(format!("no host: {winner} has the port"), State::Bad),
            None => state_cell("no host", State::Bad),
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

    declined(report, text);
}

/// Lists the hosts that have declined ports of this host's containers, and how to change that.
fn declined(report: &Report, text: &mut Text) {
    let me = report.mesh.as_ref().map(|mesh| mesh.id);
    let is_own = |status: &&PortStatus| status.backends.iter().any(|b| Some(b.peer) == me);

    // One command must list all ports, because it replaces the setting.
    let mut by_peer = BTreeMap::new();
    for status in report.ports.iter().filter(is_own) {
        for declined in &status.declined_by {
            for peer in &declined.peers {
                let empty = (&declined.publish_ports, BTreeSet::new());
                let (_, missing) = by_peer.entry(*peer).or_insert(empty);
                missing.insert(status.port.range());
            }
        }
    }

    let nicknames = report.nicknames();
    let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
    for (peer, key) in by_peer {
        groups
            .entry(key)
            .or_default()
            .insert(nicknames.unique(peer));
    }

    text.start_table("DECLINED  TO OPEN THEM, RUN  ON");
    for ((listed, missing), hosts) in groups {
        let all = list(listed.iter().chain(&missing)).replace(' ', ",");
        let command = format!("weave launch --publish-ports {all}");
        text.add_row([cell(list(missing)), cell(command), cell(list(hosts))]);
    }
}

fn ready(status: &PortStatus) -> String {
    let ready = status.backends.iter().filter(|b| b.ready && b.reachable);
    format!("{}/{}", ready.count(), status.backends.len())
}
