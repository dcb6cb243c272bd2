//! The transport-related parts of the status report: tunnel statistics and per-peer MTUs.

use std::collections::BTreeMap;

use weave_common::nicknames::Nicknames;
use weave_common::task::blocking;
use weave_datapath::{HostDatapath, mtu};
use weave_network::{Transport, TransportStatus};
use weave_transport::path_mtu::PathMtus;
use weave_tunnel::TunnelStatus;

/// Returns the tunnel's status with nicknames filled in, or `None` if there is no tunnel.
pub(super) async fn tunnel(datapath: &HostDatapath, names: &Nicknames) -> Option<TunnelStatus> {
    let tunnel = datapath.tunnel()?;

    // The call waits for the tunnel's control thread.
    let status = blocking(move || tunnel.status()).await;
    let mut status = status.unwrap_or_else(|error| TunnelStatus {
        problem: Some(error.to_string()),
        ..TunnelStatus::default()
    });

    // The tunnel never sees the frames that a full tap drops.
    match datapath.tap_drops().await {
        Ok(0) => {}
        Ok(count) => {
            status.drops.insert("device_overflow".to_owned(), count);
        }
        Err(error) => tracing::debug!(%error, "the tunnel's status lacks the taps' drops"),
    }

    for peer in &mut status.peers {
        peer.nickname = names.get(peer.peer);
        let via = peer.via.take().and_then(|id| id.parse().ok());
        peer.via = via.map(|id| names.unique(id));
    }
    Some(status)
}

/// Fills in the MTU of each peer's transport.
pub(super) async fn add_mtus(
    transports: &mut [TransportStatus],
    path_mtus: &tokio::sync::Mutex<PathMtus>,
    datapath: &HostDatapath,
    tunnel: Option<&TunnelStatus>,
) {
    // The MTU of VXLAN follows from that of the underlay.
    let vxlan_addresses = transports
        .iter()
        .filter(|transport| transport.selected.transport == Transport::Vxlan)
        .filter_map(|transport| transport.address)
        .collect();
    let mut path_mtus = path_mtus.lock().await;
    let ask_kernel = |to| datapath.underlay_mtus(to);
    let underlay = path_mtus.update(&vxlan_addresses, ask_kernel).await;

    // The tunnel measures its own.
    let peers = tunnel.iter().flat_map(|tunnel| &tunnel.peers);
    let tunnel_mtus: BTreeMap<_, _> = peers.map(|peer| (peer.peer, peer.mtu)).collect();

    for transport in transports {
        transport.mtu = match transport.selected.transport {
            Transport::Vxlan => transport.address.and_then(|to| {
                let underlay = underlay?.get(&to).copied().flatten()?;
                Some(mtu::through_vxlan(underlay, to))
            }),
            Transport::Tunnel => tunnel_mtus.get(&transport.peer).copied().flatten(),
            Transport::None => None,
        };
    }
}
