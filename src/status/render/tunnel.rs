//! The tunnel's part of `weave status hosts`: its traffic and drops.

use std::collections::BTreeMap;
use std::time::Duration;

use super::text::{Text, cell, counts, optional};
use super::{bytes, duration};
use crate::status::Report;

pub(super) fn traffic(report: &Report, text: &mut Text) {
    let Some(tunnel) = &report.tunnel else { return };
    let names = report.nicknames();

    text.start_table("TUNNEL TO  CIPHER  KEY AGE  SENT  RECEIVED  RELAYED  DROPPED");
    for peer in &tunnel.peers {
        let age = peer.key_age_seconds.map(Duration::from_secs);
        let name = if names.is_shared(&peer.nickname) {
            names.unique(peer.peer)
        } else {
            peer.nickname.clone()
        };

        text.add_row([
            cell(name),
            optional(peer.cipher.as_ref()),
            optional(age.map(duration)),
            cell(bytes(peer.sent.bytes)),
            cell(bytes(peer.received.bytes)),
            cell(bytes(peer.relayed.bytes)),
            cell(drops(&peer.drops)),
        ]);
    }

    if !tunnel.drops.is_empty() {
        text.add_line(format!("dropped (unknown host): {}", drops(&tunnel.drops)));
    }
    if tunnel.congestion_drops > 0 {
        let count = tunnel.congestion_drops;
        text.add_line(format!("dropped (congestion control): {count}"));
    }
    if let Some(problem) = &tunnel.problem {
        text.add_line(format!("the tunnel has a problem: {problem}"));
    }
}

fn drops(drops: &BTreeMap<String, u64>) -> String {
    counts(drops.iter().filter(|(_, count)| **count > 0))
}
