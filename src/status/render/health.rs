//! `weave status health`, and its abridged tables in the overview: services and hosts.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::types::PeerId;
use weave_mesh::PeerStatus;
use weave_network::{PathFault, Transport};

use super::mesh::transport;
use super::text::{Cell, State, Text, cell, list, optional, state_cell};
use super::{abridged, duration};
use crate::health::{FaultyPath, ServiceHealth};
use crate::status::Report;

/// The most services and hosts that the overview lists. Those with a fault come first.
const OVERVIEW_ROWS: usize = 12;

/// The most hosts that are named in the row of a service.
const MAX_HOSTS: usize = 4;

pub(super) fn overview(report: &Report, text: &mut Text) {
    services(report, OVERVIEW_ROWS, text);
    hosts(report, OVERVIEW_ROWS, text);
    text.end_table();
}

pub(super) fn health(report: &Report, text: &mut Text) {
    services(report, usize::MAX, text);
    hosts(report, usize::MAX, text);

    let names = report.nicknames();
    text.start_table("FROM  TO  FAULT");
    for FaultyPath {
        from, to, fault, ..
    } in &report.health.faulty_paths
    {
        let ends = [from, to].map(|peer| cell(names.unique(*peer)));
        text.add_row(ends.into_iter().chain([state_cell(fault, State::Bad)]));
    }

    text.start_table("NETWORK  USED ADDRESSES");
    for usage in &report.health.addresses {
        let used = format!("{} of {}", usage.used_addresses, usage.usable_addresses);
        let state = if usage.is_full() {
            State::Bad
        } else {
            State::Plain
        };
        text.add_row([cell(&usage.network), state_cell(used, state)]);
    }
}

fn services(report: &Report, limit: usize, text: &mut Text) {
    let names = report.nicknames();
    let mut ports = BTreeMap::<&str, BTreeSet<_>>::new();
    for status in &report.ports {
        ports
            .entry(&status.service)
            .or_default()
            .insert(status.port);
    }

    let mut services = Vec::from_iter(&report.health.services);
    services.sort_by_key(|service| is_healthy(service));

    text.start_table("SERVICE  READY  HOSTS  PUBLISHED PORTS");
    for service in services.iter().take(limit) {
        let mut hosts = Vec::new();
        for host in &service.hosts {
            let note = match &host.fault {
                _ if !host.reachable => " (unreachable)".to_owned(),
                Some(fault) => format!(" ({})", fault.kind.label()),
                None => String::new(),
            };
            hosts.push((note.is_empty(), names.unique(host.peer) + &note));
        }
        hosts.sort();
        let hosts: Vec<_> = hosts.into_iter().map(|(_, name)| name).collect();

        let state = if is_healthy(service) {
            State::Good
        } else {
            State::Bad
        };
        text.add_row([
            cell(&service.name),
            state_cell(
                format!("{}/{}", service.ready(), service.containers()),
                state,
            ),
            optional((!hosts.is_empty()).then(|| abridged(&hosts, MAX_HOSTS))),
            optional(ports.get(service.name.as_str()).map(list)),
        ]);
    }
    omitted(services.len(), limit, text);
}

fn is_healthy(service: &ServiceHealth) -> bool {
    service.ready() == service.containers() && service.fault().is_none()
}

fn hosts(report: &Report, limit: usize, text: &mut Text) {
    let Some(mesh) = &report.mesh else { return };
    let names = report.nicknames();

    let own_paths = report
        .health
        .faulty_paths
        .iter()
        .filter(|path| path.from == mesh.id);
    let faulty: BTreeSet<_> = own_paths.map(|path| path.to).collect();
    let mut peers: Vec<_> = report
        .current_peers()
        .filter(|peer| peer.id != mesh.id)
        .collect();
    peers.sort_by_key(|peer| (peer.reachable, !faulty.contains(&peer.id), &peer.nickname));

    text.start_table("HOST  PATH  ADDRESS  RTT  LOSS");
    for peer in peers.iter().take(limit) {
        let mut connections = mesh.connections.iter().filter(|c| c.peer == Some(peer.id));
        text.add_row([
            cell(names.unique(peer.id)),
            path(report, peer),
            optional(address(report, peer)),
            optional(connections.find_map(|c| c.rtt).map(duration)),
            loss(report, peer.id, faulty.contains(&peer.id)),
        ]);
    }
    omitted(peers.len(), limit, text);
}

/// Describes how container traffic gets from this host to `peer`.
fn path(report: &Report, peer: &PeerStatus) -> Cell {
    let selected = transport(report, peer.id).map(|transport| &transport.selected);
    let Some(selected) = selected.filter(|_| peer.reachable) else {
        return if peer.reachable {
            cell("-")
        } else {
            state_cell("unreachable", State::Bad)
        };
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

fn omitted(rows: usize, limit: usize, text: &mut Text) {
    if rows > limit {
        text.add_line(format!(
            "and {} more; see `weave status health`",
            rows - limit
        ));
    }
}
