//! The mesh's lines in the overview, and `weave status peers` and `weave status targets`, which
//! scripts for Weave Net 2 call.

use weave_common::nicknames::{Nicknames, abridged};
use weave_common::types::PeerId;
use weave_mesh::{DialOutcome, MeshStatus, PeerStatus, RotationStatus};
use weave_network::TransportStatus;

use super::text::{State, Text, cell, list, optional, state_cell};
use crate::status::Report;

/// The most removed hosts that the overview names. Their successors often have the same names.
const MAX_REMOVED: usize = 3;

pub(super) fn overview(report: &Report, mesh: &MeshStatus, text: &mut Text) {
    text.add_field("Host", mesh.id.called(&mesh.nickname), State::Plain);
    text.add_field("Password", password(mesh), State::Plain);
    if let Some(rotation) = &mesh.rotation {
        rotation_fields(mesh, rotation, text);
    }

    let known = report.current_peers().count();
    let reachable = mesh.peers.iter().filter(|peer| peer.reachable).count();
    let state = if reachable == known {
        State::Good
    } else {
        State::Bad
    };
    let peers = format!("{known} ({reachable} reachable), including this one");
    text.add_field("Hosts", peers, state);

    if !mesh.waiting.is_empty() {
        let count = mesh.waiting.len();
        let value = format!("{count} to be admitted; see `weave status hosts`");
        text.add_field("Waiting", value, State::Plain);
    }
}

/// Describes whether a password is set, and what follows from that.
fn password(mesh: &MeshStatus) -> &'static str {
    if mesh.generated {
        "generated: only paired hosts can join"
    } else if mesh.password {
        "set: hosts that know it can join"
    } else {
        "not set: only nodes of this swarm can join"
    }
}

/// Adds the lines about a password that has been replaced at runtime.
fn rotation_fields(mesh: &MeshStatus, rotation: &RotationStatus, text: &mut Text) {
    let author = mesh.nicknames().unique(rotation.author);
    let value = format!("last on {author}; `weave password` prints the current password");
    text.add_field("Replaced", value, State::Plain);

    if !rotation.removed.is_empty() {
        let removed = rotation.removed.iter();
        let names: Vec<_> = removed.map(|host| host.id.called(&host.nickname)).collect();
        text.add_field("Removed", abridged(&names, MAX_REMOVED), State::Plain);
    }
}

pub(super) fn peers(report: &Report, text: &mut Text) {
    let Some(mesh) = &report.mesh else { return };

    text.start_table("HOST  ID  REACHABLE  TRANSPORT  MTU  LINKS  VERSION  ADDRESSES");
    let names = mesh.nicknames();
    for peer in &mesh.peers {
        let transport = transport(report, peer.id);
        let (reached, state) = if report.health.departed_hosts.contains(&peer.id) {
            ("no: has left".to_owned(), State::Faint)
        } else {
            reached(mesh, &names, peer)
        };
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

/// Describes the route to a peer.
pub(super) fn reached(mesh: &MeshStatus, names: &Nicknames, peer: &PeerStatus) -> (String, State) {
    if peer.id == mesh.id {
        return ("this host".to_owned(), State::Good);
    }

    match peer.via {
        Some(hop) if peer.reachable && hop == peer.id => ("directly".to_owned(), State::Good),
        Some(hop) if peer.reachable => (format!("via {}", names.unique(hop)), State::Good),
        _ if mesh.shut_out.contains(&peer.id) => ("no: shut out".to_owned(), State::Bad),
        _ => ("no".to_owned(), State::Bad),
    }
}

pub(super) fn targets(report: &Report, text: &mut Text) {
    let Some(mesh) = &report.mesh else { return };

    text.start_table("CONFIGURED HOST  SOURCE  ADDRESSES");
    for target in &mesh.targets {
        let addresses = list(&target.addresses);
        let was_removed = |address| mesh.dial_outcomes.get(address) == Some(&DialOutcome::Removed);
        let resolved = match &target.error {
            Some(error) => state_cell(error, State::Bad),
            None if target.addresses.iter().any(was_removed) => {
                state_cell(format!("{addresses} (its host was removed)"), State::Faint)
            }
            None => cell(addresses),
        };
        text.add_row([cell(&target.target), cell(&target.source), resolved]);
    }
}

pub(super) fn transport(report: &Report, peer: PeerId) -> Option<&TransportStatus> {
    report.transports.iter().find(|t| t.peer == peer)
}
