//! `weave status policy` and `weave flows`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_policy::{Mode, PolicyStatus, Protected, Verdict};

use super::text::{State, Text, cell, optional, state_cell};
use super::{bytes, counted, duration};
use crate::status::Report;

/// Returns the line for the overview, unless no container has a policy.
pub(super) fn summary(status: &PolicyStatus) -> Option<String> {
    let parts = Vec::from_iter(
        inbound_summary(status)
            .into_iter()
            .chain(egress_summary(status)),
    );
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn egress_summary(status: &PolicyStatus) -> Option<String> {
    if status.egress.is_empty() {
        return None;
    }

    let mut line = format!("outbound for {}", counted(status.egress.len(), "container"));
    let with_gaps = status.egress.iter().filter(|one| !one.gaps.is_empty());
    let names = Vec::from_iter(with_gaps.map(|one| &*one.container)).join(", ");
    if !names.is_empty() {
        line += &format!(", with gaps at {names} (see `weave status policy`)");
    }
    Some(line)
}

fn inbound_summary(status: &PolicyStatus) -> Option<String> {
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

        // A label applies to all of a container's networks, and one match is enough.
        for source in &protected.missing_sources {
            let mut all = status.protected.iter();
            let matches = |other: &Protected| {
                other.container == protected.container && !other.missing_sources.contains(source)
            };
            if !all.any(matches) {
                missing.insert(source.as_str());
            }
        }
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
    protected(report, text);

    text.start_table("CONTAINER  NOT ENFORCED BECAUSE");
    for gap in &report.policy.gaps {
        text.add_row([cell(&gap.container), state_cell(&gap.reason, State::Bad)]);
    }

    text.start_table("CONTAINER  MAY CONNECT TO  GAPS");
    for one in &report.policy.egress {
        let gaps = if one.gaps.is_empty() {
            cell("-")
        } else {
            state_cell(one.gaps.join("; "), State::Bad)
        };
        text.add_row([cell(&one.container), cell(&one.label), gaps]);
    }

    violations(report, text);
}

fn protected(report: &Report, text: &mut Text) {
    text.start_table("CONTAINER  NETWORK  MODE  LABEL  NETWORK OPTION  MISSING SOURCES");
    for protected in &report.policy.protected {
        let mut mode = protected.guard.mode.to_string();
        if protected.has_gaps {
            mode += " (with gaps)";
        }
        text.add_row([
            cell(&protected.container),
            cell(report.network_name(&protected.segment)),
            cell(mode),
            optional(protected.guard.label.as_ref()),
            optional(protected.guard.option.as_ref()),
            cell(protected.missing_sources.join(", ")),
        ]);
    }
}

fn violations(report: &Report, text: &mut Text) {
    text.start_table("SERVICE  NETWORK  VIOLATION  PACKETS");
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

/// The sums over the flows that share a row.
struct FlowTotals {
    packets: u64,
    bytes: u64,
    /// The time since any of the flows was last active.
    idle_seconds: u64,
}

pub(super) fn flows(report: &Report, text: &mut Text) {
    // The replicas of a service are displayed alike, and so share a row.
    let mut rows = BTreeMap::new();
    for flow in &report.flows {
        let key = &flow.key;
        let client = key.client.to_string();
        let server = key.server.to_string();
        let row = (client, server, key.port, key.verdict, &flow.network);

        let totals = rows.entry(row).or_insert(FlowTotals {
            packets: 0,
            bytes: 0,
            idle_seconds: flow.idle_seconds,
        });
        totals.packets += flow.packets;
        totals.bytes += flow.bytes;
        totals.idle_seconds = totals.idle_seconds.min(flow.idle_seconds);
    }

    text.start_table("FROM  TO  PORT  VERDICT  PACKETS  BYTES  IDLE  NETWORK");
    for ((client, server, port, verdict, network), totals) in rows {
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
            cell(totals.packets),
            cell(bytes(totals.bytes)),
            cell(duration(Duration::from_secs(totals.idle_seconds))),
            cell(network),
        ]);
    }
}
