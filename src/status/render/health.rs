//! `weave status health`, and its abridged table of services in the overview.

use std::collections::{BTreeMap, BTreeSet};

use weave_health::ServiceHealth;

use super::text::{State, Text, cell, list, optional, state_cell};
use super::{OVERVIEW_ROWS, Section, abridged, omitted};
use crate::status::Report;

/// The most hosts that are named in the row of a service.
const MAX_HOSTS: usize = 4;

pub(super) fn overview(report: &Report, text: &mut Text) {
    services(report, OVERVIEW_ROWS, text);
}

pub(super) fn health(report: &Report, text: &mut Text) {
    services(report, usize::MAX, text);

    text.start_table("NETWORK  USED ADDRESSES");
    for usage in &report.health.addresses {
        let used = format!("{} of {}", usage.used_addresses, usage.usable_addresses);
        let state = if usage.is_full() {
            State::Bad
        } else {
            State::Plain
        };
        text.add_row([cell(&usage.network), state_cell(used, state)]);
    }
}

fn services(report: &Report, limit: usize, text: &mut Text) {
    let names = report.nicknames();
    let mut ports = BTreeMap::<&str, BTreeSet<_>>::new();
    for status in &report.ports {
        ports
            .entry(&status.service)
            .or_default()
            .insert(status.port);
    }

    let mut services = Vec::from_iter(&report.health.services);
    services.sort_by_key(|service| is_healthy(service));

    text.start_table("SERVICE  READY  HOSTS  PUBLISHED PORTS");
    for service in services.iter().take(limit) {
        let mut hosts = Vec::new();
        for host in &service.hosts {
            let note = match &host.fault {
                _ if !host.reachable => " (unreachable)".to_owned(),
                Some(fault) => format!(" ({})", fault.kind.label()),
                None => String::new(),
            };
            hosts.push((note.is_empty(), names.unique(host.peer) + &note));
        }
        hosts.sort();
        let hosts: Vec<_> = hosts.into_iter().map(|(_, name)| name).collect();

        let state = if is_healthy(service) {
            State::Good
        } else {
            State::Bad
        };
        text.add_row([
            cell(&service.name),
            state_cell(
                format!("{}/{}", service.ready(), service.containers()),
                state,
            ),
            optional((!hosts.is_empty()).then(|| abridged(&hosts, MAX_HOSTS))),
            optional(ports.get(service.name.as_str()).map(list)),
        ]);
    }
    omitted(services.len(), limit, Section::Health, text);
}

fn is_healthy(service: &ServiceHealth) -> bool {
    service.ready() == service.containers() && service.fault().is_none()
}
