//! `weave status policy` and `weave flows`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::text::{State, Text, cell, state_cell};
use super::{bytes, counted, duration};
use crate::policy::{Flow, Mode, PolicyStatus, Rules, Verdict};
use crate::status::Report;

/// Returns the line for the overview, unless no container has a policy.
pub(super) fn summary(status: &PolicyStatus) -> Option<String> {
    if status.protected.is_empty() && status.gaps.is_empty() {
        return None;
    }

    let mut enforced = 0;
    let mut partly = 0;
    let mut audited = 0;
    let mut missing = BTreeSet::new();
    for protected in &status.protected {
        if protected.guard.mode == Mode::Audit {
            audited += 1;
        } else if protected.has_gaps {
            partly += 1;
        } else {
            enforced += 1;
        }
        missing.extend(protected.missing_sources.iter().map(String::as_str));
    }

    let mut line = format!("enforced on {}", counted(enforced, "endpoint"));
    if partly > 0 {
        line += &format!(", partly on {partly}");
    }
    if audited > 0 {
        line += &format!(", {audited} in audit mode");
    }

    let exposed: BTreeSet<_> = status.gaps.iter().map(|gap| &*gap.container).collect();
    if !exposed.is_empty() {
        let names = Vec::from_iter(exposed).join(", ");
        line += &format!("; gaps at {names} (see `weave status policy`)");
    }
    if !missing.is_empty() {
        let names = Vec::from_iter(missing).join(", ");
        line += &format!("; no container matches {names}");
    }
    Some(line)
}

pub(super) fn policy(report: &Report, text: &mut Text) {
    let rules = |rules: &Option<Rules>| match rules {
        Some(rules) => cell(rules),
        None => cell("-"),
    };

    text.headers("CONTAINER  NETWORK  MODE  LABEL  NETWORK OPTION  MISSING SOURCES");
    for protected in &report.policy.protected {
        let mut mode = protected.guard.mode.to_string();
        if protected.has_gaps {
            mode += " (with gaps)";
        }
        text.add_row([
            cell(&protected.container),
            cell(report.network_name(&protected.segment)),
            cell(mode),
            rules(&protected.guard.label),
            rules(&protected.guard.option),
            cell(protected.missing_sources.join(", ")),
        ]);
    }

    text.headers("CONTAINER  NOT ENFORCED BECAUSE");
    for gap in &report.policy.gaps {
        text.add_row([cell(&gap.container), state_cell(&gap.reason, State::Bad)]);
    }

    text.headers("SERVICE  NETWORK  VIOLATION  PACKETS");
    for violations in &report.policy.violations {
        let service = match violations.service.as_str() {
            "" => "-",
            service => service,
        };
        for (reason, packets) in &violations.packets {
            if *packets > 0 {
                text.add_row([
                    cell(service),
                    cell(report.network_name(&violations.segment)),
                    cell(reason),
                    cell(packets),
                ]);
            }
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
