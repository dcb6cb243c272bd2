//! `weave status connections`, which scripts for Weave Net 2 call.

use weave_common::nicknames::Nicknames;
use weave_mesh::{ConnectionState, ConnectionStatus, MeshStatus, PeerStatus};
use weave_network::TransportStatus;

use super::duration;
use super::mesh::{reached, transport};
use super::text::{Cell, State, Text, cell, optional, state_cell};
use crate::status::Report;

pub(super) fn connections(report: &Report, text: &mut Text) {
    let Some(mesh) = &report.mesh else { return };

    text.start_table("DIR  ADDRESS  STATE  HOST  TRANSPORT  MTU  RTT  INFO");
    let names = mesh.nicknames();

    for connection in &mesh.connections {
        let transport = connection.peer.and_then(|peer| transport(report, peer));
        let direction = if connection.outbound { "->" } else { "<-" };
        text.add_row([
            cell(direction),
            cell(connection.address),
            state(connection.state),
            peer_name(connection, &names),
            optional(transport.map(|t| t.selected.transport)),
            optional(transport.and_then(|t| t.mtu)),
            optional(connection.rtt.map(duration)),
            cell(info(connection, transport)),
        ]);
    }

    for peer in without_session(mesh) {
        let transport = transport(report, peer.id);
        let (route, _) = reached(mesh, &names, peer);
        let mut info = format!("reachable {route}");
        if let Some(transport) = transport {
            info += &format!("; {}", transport.selected.reason);
        }

        text.add_row([
            cell(""),
            optional(peer.addresses.first()),
            state_cell("reached", State::Good),
            cell(names.unique(peer.id)),
            optional(transport.map(|t| t.selected.transport)),
            optional(transport.and_then(|t| t.mtu)),
            cell("-"),
            cell(info),
        ]);
    }
}

pub(super) fn peer_name(connection: &ConnectionStatus, names: &Nicknames) -> Cell {
    match (connection.peer, &connection.nickname) {
        (Some(peer), Some(nickname)) if names.is_shared(nickname) => cell(names.unique(peer)),
        (_, nickname) => optional(nickname.as_ref()),
    }
}

/// Returns the peers that are reachable only through other peers. In a large mesh, most are.
fn without_session(mesh: &MeshStatus) -> impl Iterator<Item = &PeerStatus> {
    mesh.peers
        .iter()
        .filter(|peer| peer.id != mesh.id && peer.reachable && peer.via != Some(peer.id))
}

pub(super) fn info(connection: &ConnectionStatus, transport: Option<&TransportStatus>) -> String {
    let mut info = vec![connection.reason.clone()];
    if let Some(transport) = transport {
        info.push(transport.selected.reason.clone());
    }
    if let Some(delay) = connection.retry_in {
        info.push(format!("retrying in {}", duration(delay)));
    }

    info.retain(|part| !part.is_empty());
    info.join("; ")
}

pub(super) fn state(state: ConnectionState) -> Cell {
    let colour = match state {
        ConnectionState::Established => State::Good,
        ConnectionState::Connecting => State::Plain,
        ConnectionState::Retrying | ConnectionState::Refused => State::Bad,
    };
    state_cell(state, colour)
}
