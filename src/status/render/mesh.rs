//! The mesh's lines in the overview, `weave status peers` and `weave status targets`.

use std::collections::BTreeMap;
use std::fmt::Display;

use super::text::{State, Text, cell, counts, list, optional, state_cell};
use crate::common::nicknames::Nicknames;
use crate::common::types::PeerId;
use crate::mesh::{MeshStatus, PeerStatus};
use crate::network::TransportStatus;
use crate::status::Report;

pub(super) fn overview(
    report: &Report,
    mesh: &MeshStatus,
    line: &mut impl FnMut(&str, String, State),
) {
    line("Peer", mesh.id.called(&mesh.nickname), State::Plain);
    match &mesh.listening {
        Ok(address) => line("Listening", address.to_string(), State::Plain),
        Err(reason) => line("Listening", format!("no: {reason}"), State::Bad),
    }
    let password = match (mesh.password, mesh.swarm) {
        (true, _) => "set: container traffic is encrypted",
        (false, true) => {
            "not set: only nodes of this swarm can join; only networks with `-o encrypted` are encrypted"
        }
        (false, false) => {
            "not set: any host that can reach this one can join; container traffic is not encrypted"
        }
    };
    line("Password", password.to_owned(), State::Plain);
    let reachable = mesh.peers.iter().filter(|p| p.reachable).count();
    let state = if reachable == mesh.peers.len() {
        State::Good
    } else {
        State::Bad
    };
    let known = mesh.peers.len();
    line("Peers", format!("{known} ({reachable} reachable)"), state);
    let states = tally(mesh.connections.iter().map(|c| c.state));
    line("Connections", states, State::Plain);
    let failing = mesh.targets.iter().filter(|t| t.error.is_some()).count();
    match failing {
        0 => line("Targets", mesh.targets.len().to_string(), State::Plain),
        _ => {
            let all = mesh.targets.len();
            line(
                "Targets",
                format!("{all} ({failing} unresolved)"),
                State::Bad,
            );
        }
    }
    let transports = tally(report.transports.iter().map(|t| t.selected.transport));
    line("Transports", transports, State::Plain);
}

pub(super) fn peers(report: &Report, text: &mut Text) {
    let Some(mesh) = &report.mesh else { return };
    text.headers("PEER  ID  REACHABLE  TRANSPORT  MTU  LINKS  VERSION  ADDRESSES");
    let names = mesh.nicknames();
    for peer in &mesh.peers {
        let transport = transport(report, peer.id);
        let (reached, state) = reached(mesh, &names, peer);
        text.add_row([
            cell(&peer.nickname),
            cell(peer.id.short()),
            state_cell(&reached, state),
            optional(transport.map(|t| t.selected.transport)),
            optional(transport.and_then(|t| t.mtu)),
            cell(peer.links.len()),
            cell(&peer.version),
            cell(list(&peer.addresses)),
        ]);
    }
}

pub(super) fn reached(mesh: &MeshStatus, names: &Nicknames, peer: &PeerStatus) -> (String, State) {
    match peer.via {
        _ if peer.id == mesh.id => ("this host".to_owned(), State::Good),
        Some(hop) if peer.reachable && hop == peer.id => ("directly".to_owned(), State::Good),
        Some(hop) if peer.reachable => (format!("via {}", names.unique(hop)), State::Good),
        _ => ("no".to_owned(), State::Bad),
    }
}

pub(super) fn targets(report: &Report, text: &mut Text) {
    let Some(mesh) = &report.mesh else { return };
    text.headers("TARGET  SOURCE  ADDRESSES");
    for target in &mesh.targets {
        let resolved = match &target.error {
            Some(error) => state_cell(error, State::Bad),
            None => cell(list(&target.addresses)),
        };
        text.add_row([cell(&target.target), cell(&target.source), resolved]);
    }
}

pub(super) fn transport(report: &Report, peer: PeerId) -> Option<&TransportStatus> {
    report.transports.iter().find(|t| t.peer == peer)
}

fn tally<T: Ord + Display>(values: impl Iterator<Item = T>) -> String {
    let mut tally = BTreeMap::<_, usize>::new();
    for value in values {
        *tally.entry(value).or_default() += 1;
    }
    counts(tally)
}
