//! `weave status ipam`: IP address ownership and usage per peer.

use super::text::{Text, cell, counts, yes_or_no};
use crate::status::Report;

pub(super) fn ipam(report: &Report, text: &mut Text) {
    let Some(ipam) = &report.ipam else { return };

    text.add_line(format!("{}: {}", ipam.state, ipam.reason));
    if !ipam.pending.is_empty() {
        text.add_line(format!("pending: {}", counts(&ipam.pending)));
    }
    for conflict in &ipam.conflicts {
        text.add_line(format!("conflict: {conflict}"));
    }

    // Nobody owns addresses until the ring has been bootstrapped.
    if ipam.ring.is_none() {
        return;
    }

    text.start_table("SUBNET  HOST  ADDRESSES  SHARE  IN USE  REACHABLE");
    let names = report.nicknames();
    let percent = |thousandths: u32| format!("{}.{} %", thousandths / 10, thousandths % 10);
    for status in &ipam.subnets {
        for share in &status.peers {
            text.add_row([
                cell(status),
                cell(names.unique(share.peer)),
                cell(share.addresses),
                cell(percent(share.share)),
                cell(share.active),
                yes_or_no(share.reachable),
            ]);
        }
    }

    for status in &ipam.subnets {
        for (number, owner) in [
            (status.unreachable, "owned by unreachable hosts"),
            (status.unaccounted, "without a known owner"),
        ] {
            if number > 0 {
                text.add_line(format!("{status}: {number} addresses {owner}"));
            }
        }
    }
}
