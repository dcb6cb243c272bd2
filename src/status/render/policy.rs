//! `weave status policy` and `weave flows`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::text::{State, Text, cell, state_cell};
use super::{bytes, counted, duration};
use crate::policy::{Flow, Mode, PolicyStatus, Rules, Verdict};
use crate::status::Report;

/// Returns the line for the overview, unless no container has a policy.
pub(super) fn summary(status: &PolicyStatus) -> Option<String> {
    let protected = &status.protected;
    let audited = protected
        .iter()
        .filter(|one| one.guard.mode == Mode::Audit)
        .count();
    let mut line = format!(
        "enforced on {}",
        counted(protected.len() - audited, "endpoint")
    );
    if audited > 0 {
        line += &format!(", {audited} in audit mode");
    }
    let missing: BTreeSet<_> = protected
        .iter()
        .flat_map(|one| &one.missing_sources)
        .cloned()
        .collect();
    if !missing.is_empty() {
        line += &format!(
            "; no container matches {}",
            Vec::from_iter(missing).join(", ")
        );
    }
    (!protected.is_empty()).then_some(line)
}

pub(super) fn policy(report: &Report, text: &mut Text) {
    let rules = |rules: &Option<Rules>| {
        cell(
            rules
                .as_ref()
                .map_or_else(|| "-".to_owned(), Rules::to_string),
        )
    };
    text.headers("CONTAINER  NETWORK  MODE  LABEL  NETWORK OPTION  MISSING SOURCES");
    for protected in &report.policy.protected {
        text.add_row([
            cell(&protected.container),
            cell(report.network_name(&protected.segment)),
            cell(protected.guard.mode),
            rules(&protected.guard.label),
            rules(&protected.guard.option),
            cell(protected.missing_sources.join(", ")),
        ]);
    }
    text.headers("SERVICE  NETWORK  VIOLATION  PACKETS");
    for violations in &report.policy.violations {
        let service = Some(violations.service.as_str()).filter(|service| !service.is_empty());
        for (reason, packets) in violations
            .packets
            .iter()
            .filter(|(_, packets)| **packets > 0)
        {
            text.add_row([
                cell(service.unwrap_or("-")),
                cell(report.network_name(&violations.segment)),
                cell(reason),
                cell(packets),
            ]);
        }
    }
}

pub(super) fn flows(report: &Report, text: &mut Text) {
    text.headers("FROM  TO  PORT  VERDICT  PACKETS  BYTES  IDLE  NETWORK");
    // The replicas of a service share a row.
    let mut rows = BTreeMap::new();
    for Flow {
        key,
        network,
        packets,
        bytes,
        idle_seconds,
    } in &report.flows
    {
        let row = (
            key.client.to_string(),
            key.server.to_string(),
            key.port,
            key.verdict,
            network,
        );
        let totals = rows.entry(row).or_insert((0, 0, u64::MAX));
        *totals = (
            totals.0 + packets,
            totals.1 + bytes,
            totals.2.min(*idle_seconds),
        );
    }
    for ((client, server, port, verdict, network), (packets, size, idle)) in rows {
        let state = match verdict {
            Verdict::Allowed => State::Good,
            Verdict::Audited => State::Plain,
            Verdict::Denied => State::Bad,
        };
        text.add_row([
            cell(client),
            cell(server),
            cell(port),
            state_cell(verdict, state),
            cell(packets),
            cell(bytes(size)),
            cell(duration(Duration::from_secs(idle))),
            cell(network),
        ]);
    }
}
