//! `weave status catalog`.

use weave_catalog::CatalogStatus;

use super::text::{State, Text, cell, list, optional, state_cell};
use crate::status::Report;

pub(super) fn catalog(report: &Report, text: &mut Text) {
    text.start_table("NETWORK  CONTAINERS  SOCKET");
    for status in &report.catalog {
        text.add_row([
            cell(&status.network),
            cell(count(status)),
            cell(&status.socket),
        ]);
    }

    let nicknames = report.nicknames();
    text.start_table("NETWORK  CONTAINER  HOST  ADDRESS  PORTS  HEALTH");
    for status in &report.catalog {
        for listed in &status.containers {
            let health = if listed.paused {
                state_cell("paused", State::Faint)
            } else {
                optional(listed.health)
            };
            text.add_row([
                cell(&status.network),
                cell(&listed.container),
                cell(nicknames.unique(listed.peer)),
                cell(listed.address),
                optional(Some(list(&listed.ports)).filter(|ports| !ports.is_empty())),
                health,
            ]);
        }
    }
}

/// Returns each network's name with its number of containers, for the overview.
pub(super) fn summaries(catalogs: &[CatalogStatus]) -> Vec<String> {
    let summary = |status: &CatalogStatus| format!("{} ({})", status.network, count(status));
    catalogs.iter().map(summary).collect()
}

fn count(status: &CatalogStatus) -> String {
    match status.container_count {
        Some(count) => count.to_string(),
        None => "loading".to_owned(),
    }
}
