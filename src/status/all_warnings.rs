//! Combines the problems of all hosts into the one list that the status shows.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::nicknames::Nicknames;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning};

use super::report::Report;
use super::{merged_projects, missing_hosts, outages};

/// The most warnings of other hosts that are listed, which fill about two screens.
const MAX_REMOTE: usize = 32;

/// Returns the outages and then the other warnings, each with causes before their effects.
pub(super) fn list(report: &Report) -> Vec<Warning> {
    let Some(mesh) = &report.mesh else {
        return report.own_warnings.clone();
    };
    if let Some(removal) = &mesh.removal {
        return vec![removal.clone()];
    }

    let names = report.nicknames();
    let mut warnings = missing_hosts::warnings(report, mesh, &names);
    warnings.extend(merge(report, mesh.id, &names));
    warnings.extend(outages::warnings(report));
    warnings.extend(merged_projects::warnings(&report.health, &names));

    if warnings.iter().any(|w| w.is_outage && !w.is_symptom) {
        warnings.retain(|warning| !warning.is_symptom);
    }

    // The local ones are mostly standing advice, which must not bury what has just happened.
    // A refused password explains why other hosts are missing.
    warnings.sort_by_key(|warning| {
        let is_cause = warning.key().0 == Code::PASSWORD_REFUSED.name();
        (!warning.is_outage, !is_cause, warning.is_local)
    });
    warnings
}

/// Returns those of [`list`] that this host has found by itself.
pub(super) fn found_here(report: &Report) -> impl Iterator<Item = &Warning> {
    let reported = report.health.warnings.iter();
    let reported = BTreeSet::from_iter(reported.map(|(_, warning)| merge_key(warning)));
    let own = BTreeSet::from_iter(report.own_warnings.iter().map(merge_key));
    report.warnings.iter().filter(move |warning| {
        !reported.contains(&merge_key(warning)) || own.contains(&merge_key(warning))
    })
}

fn merge_key(warning: &Warning) -> ((&str, &str), bool) {
    (warning.key(), warning.is_outage)
}

/// Merges the warnings of several hosts by code and subject, and names the hosts unless it is only
/// this one. Each has the text of its first host.
fn merge(report: &Report, own: PeerId, names: &Nicknames) -> Vec<Warning> {
    let mut merged = Vec::new();
    let mut positions = BTreeMap::new();
    for (peer, warning) in report.warnings_by_host() {
        let position = *positions.entry(merge_key(warning)).or_insert(merged.len());
        if position == merged.len() {
            merged.push((warning, BTreeSet::new(), BTreeSet::new()));
        }

        // A text can name containers, which are not those of the other hosts.
        let (first, hosts, similar) = &mut merged[position];
        if first.message == warning.message {
            hosts.insert(peer);
        } else if !hosts.contains(&peer) {
            similar.insert(peer);
        }
    }
    merged.sort_by_key(|(warning, ..)| (!warning.is_outage, warning.is_symptom));

    let mut warnings = Vec::new();
    let mut remote = 0;
    let mut omitted = BTreeSet::new();
    for (warning, hosts, similar) in merged {
        let is_remote = !hosts.contains(&own);
        remote += usize::from(is_remote);
        if is_remote && remote > MAX_REMOTE {
            omitted.extend(hosts.into_iter().chain(similar));
            continue;
        }

        let mut warning = warning.clone();
        if is_remote || hosts.len() > 1 {
            warning.message = format!("on {}: {}", names.list(hosts), warning.message);
        }
        if !similar.is_empty() {
            warning.message += &format!("; `weave status` on {} has more", names.list(similar));
        }
        warnings.push(warning);
    }

    if !omitted.is_empty() {
        let message = format!("there are more warnings on {}", names.list(omitted));
        warnings.push(
            Warning::new(Code::MORE_WARNINGS, message, "run `weave status` there")
                .about("hosts")
                .local(),
        );
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::examples;

    fn warning(text: &str) -> Warning {
        Warning::new(Code::LABEL_UNKNOWN, text, "").about(text)
    }

    /// Returns the messages on the first host, if the hosts from the second on have a warning each.
    fn messages(own: &[Warning], others: impl IntoIterator<Item = Warning>) -> Vec<String> {
        let mut report = examples::report();
        let second = u128::from_be_bytes([2; 16]);
        let peers = (second..).map(|id| PeerId::from_bytes(id.to_be_bytes()));
        report.own_warnings = own.to_vec();
        report.health.warnings = peers.zip(others).collect();
        list(&report).into_iter().map(|w| w.message).collect()
    }

    #[test]
    fn identical_warnings_are_merged() {
        let own = [warning("typo"), warning("full")];
        assert_eq!(
            messages(&own, [own[0].clone()]),
            ["on node1, node2: typo", "full"]
        );
        assert!(messages(&own, vec![own[0].clone(); 999])[0].ends_with(" and 995 more: typo"));
    }

    #[test]
    fn another_hosts_text_is_not_attributed_to_this_one() {
        let other = warning("container b").about("container a");
        assert_eq!(
            messages(&[warning("container a")], [other]),
            ["container a; `weave status` on node2 has more"]
        );
    }

    #[test]
    fn an_outage_comes_first_and_replaces_its_symptoms() {
        let own = [warning("typo"), warning("closed").outage().symptom()];
        assert_eq!(messages(&own, []), ["closed", "typo"]);
        assert_eq!(
            messages(&own, [warning("taken").outage()]),
            ["on node2: taken", "typo"]
        );
    }

    #[test]
    fn a_thousand_warnings_hide_neither_an_outage_nor_those_of_this_host() {
        let others = (0..1000).map(|n| warning(&n.to_string()).outage_if(n == 999));
        let messages = messages(&[warning("own")], others);

        assert_eq!(messages.len(), MAX_REMOTE + 2);
        assert!(messages[0].ends_with(": 999") && messages[1] == "own");
    }
}
