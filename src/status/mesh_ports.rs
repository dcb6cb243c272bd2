//! Compares the hosts' `WEAVE_PORT`. A session can form between different ports, but each host
//! sends container traffic to its own port number.

use std::collections::BTreeMap;

use weave_common::types::PeerId;

use super::report::Report;

/// Returns the port of this host and of each reachable peer.
pub(crate) fn all(report: &Report) -> BTreeMap<PeerId, u16> {
    let mut ports = BTreeMap::new();
    let Some(mesh) = &report.mesh else {
        return ports;
    };

    for peer in mesh.peers.iter().filter(|peer| peer.reachable) {
        ports.extend(peer.port.map(|port| (peer.id, port)));
    }
    if let Some(Ok(own)) = report.setting("WEAVE_PORT").map(str::parse) {
        ports.insert(mesh.id, own);
    }
    ports
}

/// Returns the ports of this host and of `peer`, if they are known to differ.
pub(crate) fn mismatch(report: &Report, peer: PeerId) -> Option<(u16, u16)> {
    let ports = all(report);
    let own = *ports.get(&report.mesh.as_ref()?.id)?;
    let theirs = *ports.get(&peer)?;
    (own != theirs).then_some((own, theirs))
}
