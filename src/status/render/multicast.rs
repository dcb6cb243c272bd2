//! `weave status multicast`.

use weave_network::MulticastStatus;

use super::text::{Text, cell};
use crate::status::Report;

pub(super) fn multicast(report: &Report, text: &mut Text) {
    text.start_table("NETWORK  GROUP  LISTENERS");
    for segment in &report.multicast {
        for group in &segment.groups {
            text.add_row([
                cell(segment.networks.join(" ")),
                cell(group.group),
                cell(group.hosts.join(" ")),
            ]);
        }
    }

    text.start_table("NETWORK  FLOODED  TO  REASON");
    for segment in &report.multicast {
        flooding(segment, text);
    }
}

/// Adds a row for each kind of traffic that a segment floods.
fn flooding(segment: &MulticastStatus, text: &mut Text) {
    let networks = segment.networks.join(" ");
    let mut add_row = |what: &str, to: &str, reason: &str| {
        text.add_row([cell(&networks), cell(what), cell(to), cell(reason)]);
    };

    if let Some(reason) = &segment.multicast_flooded {
        add_row("multicast", "all hosts", reason);
    }
    if let Some(reason) = &segment.arp_flooded {
        add_row("ARP, NDP", "all hosts", reason);
    }
    for flooded in &segment.flooded_hosts {
        add_row("multicast", &flooded.host, &flooded.reason);
    }
}
