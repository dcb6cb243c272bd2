//! `weave status hosts`, and its abridged table in the overview.

use std::collections::BTreeSet;

use weave_common::types::PeerId;
use weave_mesh::{ConnectionState, MeshStatus, PeerStatus};
use weave_network::{PathFault, Transport, TransportStatus};

use super::mesh::{targets, transport};
use super::text::{Cell, State, Text, cell, optional, state_cell};
use super::{OVERVIEW_ROWS, Section, connections, duration, omitted, tunnel};
use crate::status::Report;

pub(super) fn overview(report: &Report, text: &mut Text) {
    let Some(mesh) = &report.mesh else { return };
    let names = report.nicknames();
    let faulty = faulty(report, mesh);

    let mut peers = Vec::from_iter(report.current_peers().filter(|peer| peer.id != mesh.id));
    peers.sort_by_key(|peer| (peer.reachable, !faulty.contains(&peer.id), &peer.nickname));

    text.start_table("HOST  PATH  ADDRESS  RTT  LOSS");
    for peer in peers.iter().take(OVERVIEW_ROWS) {
        let mut row = vec![cell(names.unique(peer.id))];
        row.extend(path_columns(report, mesh, peer, &faulty));
        text.add_row(row);
    }
    omitted(peers.len(), OVERVIEW_ROWS, Section::Hosts, text);
}

pub(super) fn hosts(report: &Report, text: &mut Text) {
    let Some(mesh) = &report.mesh else { return };

    all_hosts(report, mesh, text);
    faulty_paths(report, text);
    targets(report, text);
    attempts(mesh, text);
    waiting(mesh, text);
    tunnel::traffic(report, text);
}

fn all_hosts(report: &Report, mesh: &MeshStatus, text: &mut Text) {
    let faulty = faulty(report, mesh);

    text.start_table("HOST  ID  PATH  ADDRESS  RTT  LOSS  MTU  VERSION  REASON");
    for peer in &mesh.peers {
        // An unreachable host's last transport says nothing about its path now.
        let transport = if peer.reachable {
            transport(report, peer.id)
        } else {
            None
        };

        let mut row = vec![cell(&peer.nickname), cell(peer.id.short())];
        row.extend(path_columns(report, mesh, peer, &faulty));
        row.push(optional(transport.and_then(|transport| transport.mtu)));
        row.push(cell(&peer.version));
        row.push(optional(transport.map(|one| &one.selected.reason)));
        text.add_row(row);
    }
}

fn faulty_paths(report: &Report, text: &mut Text) {
    let names = report.nicknames();

    text.start_table("FROM  TO  FAULT");
    for path in &report.health.faulty_paths {
        text.add_row([
            cell(names.unique(path.from)),
            cell(names.unique(path.to)),
            state_cell(path.fault, State::Bad),
        ]);
    }
}

/// Lists the connections that are not established, with the reason.
fn attempts(mesh: &MeshStatus, text: &mut Text) {
    let names = mesh.nicknames();

    text.start_table("CONNECTION  HOST  STATE  REASON");
    for connection in &mesh.connections {
        if connection.state == ConnectionState::Established {
            continue;
        }

        let direction = if connection.outbound { "to" } else { "from" };
        text.add_row([
            cell(format!("{direction} {}", connection.address)),
            connections::peer_name(connection, &names),
            connections::state(connection.state),
            cell(connections::info(connection, None)),
        ]);
    }
}

/// Lists the hosts that have asked to be admitted. Their IDs are in full, because a stranger could
/// generate an identity with the same prefix as one of them.
fn waiting(mesh: &MeshStatus, text: &mut Text) {
    text.start_table("WAITING HOST  FROM  TO ADMIT IT, IF ITS LAUNCH PRINTED THIS ID");
    for host in &mesh.waiting {
        let command = format!("weave connect {}", host.id);
        text.add_row([cell(&host.nickname), cell(host.address), cell(command)]);
    }
}

/// Returns the hosts to which this one's path has a fault.
fn faulty(report: &Report, mesh: &MeshStatus) -> BTreeSet<PeerId> {
    let paths = report.health.faulty_paths.iter();
    let own_paths = paths.filter(|path| path.from == mesh.id);
    own_paths.map(|path| path.to).collect()
}

/// Returns the columns `PATH`, `ADDRESS`, `RTT` and `LOSS`.
fn path_columns(
    report: &Report,
    mesh: &MeshStatus,
    peer: &PeerStatus,
    faulty: &BTreeSet<PeerId>,
) -> [Cell; 4] {
    let mut connections = mesh.connections.iter().filter(|c| c.peer == Some(peer.id));
    [
        path(report, mesh, peer),
        optional(address(report, peer)),
        optional(connections.find_map(|c| c.rtt).map(duration)),
        loss(report, peer.id, faulty.contains(&peer.id)),
    ]
}

/// Describes how container traffic gets from this host to `peer`.
fn path(report: &Report, mesh: &MeshStatus, peer: &PeerStatus) -> Cell {
    if peer.id == mesh.id {
        return cell("this host");
    }
    if report.health.departed_hosts.contains(&peer.id) {
        return state_cell("has left", State::Faint);
    }
    if !peer.reachable && mesh.shut_out.contains(&peer.id) {
        return state_cell("shut out", State::Bad);
    }
    if !peer.reachable {
        return state_cell("unreachable", State::Bad);
    }
    let Some(TransportStatus { selected, .. }) = transport(report, peer.id) else {
        return cell("-");
    };

    match (selected.fault, selected.transport) {
        (Some(PathFault::Down), _) | (_, Transport::None) => state_cell("down", State::Bad),
        (Some(PathFault::Tcp), _) => state_cell("over TCP, encrypted", State::Bad),
        (Some(PathFault::Relayed), _) => state_cell("relayed, encrypted", State::Bad),
        (_, Transport::Tunnel) => state_cell("direct, encrypted", State::Good),
        (_, Transport::Vxlan) => state_cell("direct, VXLAN", State::Good),
    }
}

/// Returns where this host sends container traffic for `peer`: an address, or a relay.
fn address(report: &Report, peer: &PeerStatus) -> Option<String> {
    if !peer.reachable {
        return None;
    }

    let transport = transport(report, peer.id)?;
    let mut tunnels = report.tunnel.iter().flat_map(|tunnel| &tunnel.peers);
    let tunnel = tunnels.find(|status| status.peer == peer.id);
    let (Transport::Tunnel, Some(tunnel)) = (transport.selected.transport, tunnel) else {
        return Some(transport.address?.to_string());
    };
    if let Some(relay) = &tunnel.via {
        return Some(format!("via {relay}"));
    }

    // Over TCP, the tunnel uses the address of the session.
    let mut connections = report.mesh.iter().flat_map(|mesh| &mesh.connections);
    let session = connections.find(|c| c.peer == Some(peer.id) && c.rtt.is_some());
    let to = tunnel.address.or(session.map(|session| session.address));
    Some(to.map(|to| to.ip()).or(transport.address)?.to_string())
}

fn loss(report: &Report, peer: PeerId, is_faulty: bool) -> Cell {
    let mut peers = report.tunnel.iter().flat_map(|tunnel| &tunnel.peers);
    match peers
        .find(|status| status.peer == peer)
        .and_then(|status| status.loss_percent)
    {
        Some(percent @ 1..) if is_faulty => state_cell(format!("{percent} %"), State::Bad),
        percent => optional(percent.map(|percent| format!("{percent} %"))),
    }
}
