//! `weave status tunnel`: path, traffic and drops per peer.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_tunnel::{TunnelPeerStatus, TunnelStatus};

use super::text::{State, Text, cell, counts, optional, state_cell};
use super::{bytes, duration};
use crate::status::Report;

pub(super) fn tunnel(report: &Report, text: &mut Text) {
    let Some(tunnel) = &report.tunnel else {
        text.add_line("no tunnel: containers cannot be attached on this host");
        return;
    };

    summary(tunnel, text);
    peers(report, tunnel, text);
}

fn summary(tunnel: &TunnelStatus, text: &mut Text) {
    text.add_line(match &tunnel.listening {
        Some(address) => format!("listening on {address}"),
        None => "not listening".to_owned(),
    });
    if let Some(problem) = &tunnel.problem {
        text.add_line(format!("problem: {problem}"));
    }
    if !tunnel.offloads.is_empty() {
        text.add_line(format!("offloads: {}", tunnel.offloads.join(", ")));
    }

    if !tunnel.drops.is_empty() {
        text.add_line(format!("dropped (unknown peer): {}", drops(&tunnel.drops)));
    }
    if tunnel.congestion_drops > 0 {
        let count = tunnel.congestion_drops;
        text.add_line(format!("dropped (congestion control): {count}"));
    }
}

fn peers(report: &Report, tunnel: &TunnelStatus, text: &mut Text) {
    text.start_table("PEER  PATH  TO  RTT  MTU  CIPHER  KEY AGE  SENT  RECEIVED  RELAYED  DROPPED");
    let names = report.nicknames();
    for peer in &tunnel.peers {
        let state = match peer.path.as_str() {
            "down" => State::Bad,
            _ => State::Good,
        };
        let age = peer.key_age_seconds.map(Duration::from_secs);
        let name = if names.is_shared(&peer.nickname) {
            names.unique(peer.peer)
        } else {
            peer.nickname.clone()
        };

        text.add_row([
            cell(name),
            state_cell(&peer.path, state),
            cell(destination(peer)),
            optional(rtt(report, peer).map(duration)),
            optional(peer.mtu),
            optional(peer.cipher.as_ref()),
            optional(age.map(duration)),
            cell(bytes(peer.sent.bytes)),
            cell(bytes(peer.received.bytes)),
            cell(bytes(peer.relayed.bytes)),
            cell(drops(&peer.drops)),
        ]);
    }
}

/// Describes where the packets for a peer are sent.
fn destination(peer: &TunnelPeerStatus) -> String {
    match (&peer.via, peer.address) {
        (Some(via), _) => format!("via {via}"),
        (None, Some(address)) => address.to_string(),
        (None, None) => "-".to_owned(),
    }
}

/// Returns the round-trip time of the mesh connection to `peer`, if there is one.
fn rtt(report: &Report, peer: &TunnelPeerStatus) -> Option<Duration> {
    report
        .mesh
        .iter()
        .flat_map(|mesh| &mesh.connections)
        .filter(|connection| connection.peer == Some(peer.peer))
        .find_map(|connection| connection.rtt)
}

fn drops(drops: &BTreeMap<String, u64>) -> String {
    counts(drops.iter().filter(|(_, count)| **count > 0))
}
