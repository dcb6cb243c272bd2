//! `weave status multicast`.

use super::text::{Text, cell};
use crate::network::MulticastStatus;
use crate::status::Report;

pub(super) fn multicast(report: &Report, text: &mut Text) {
    let networks = |segment: &MulticastStatus| cell(segment.networks.join(" "));
    text.headers("NETWORK  GROUP  LISTENERS");
    for segment in &report.multicast {
        for group in &segment.groups {
            let hosts = cell(group.hosts.join(" "));
            text.add_row([networks(segment), cell(group.group), hosts]);
        }
    }
    text.headers("NETWORK  FLOODED  TO  REASON");
    for segment in &report.multicast {
        let to_all = [
            ("multicast", &segment.multicast_flooded),
            ("ARP, NDP", &segment.arp_flooded),
        ];
        for (what, reason) in to_all {
            if let Some(reason) = reason {
                text.add_row([
                    networks(segment),
                    cell(what),
                    cell("all hosts"),
                    cell(reason),
                ]);
            }
        }
        for host in &segment.flooded_hosts {
            let (to, reason) = (cell(&host.host), cell(&host.reason));
            text.add_row([networks(segment), cell("multicast"), to, reason]);
        }
    }
}
