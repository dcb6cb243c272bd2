//! Finds the lasting faults of the paths to the hosts that share a network with this one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_common::suspects::{Grace, Suspects};
use weave_common::task::blocking;
use weave_common::types::PeerId;
use weave_network::PathFault;
use weave_tunnel::TunnelError;

use crate::subsystems::Subsystems;

/// A new or restarted peer may be silent, relayed or on TCP until its direct path has been found.
const GRACE: Grace = Grace::Time(Duration::from_secs(15));

/// Loss is rounded to a multiple of this many percent, since every change is gossiped.
const LOSS_STEP: u8 = 5;

/// The peers that had no direct path at the previous check.
#[derive(Debug)]
pub(crate) struct PathProbe(Suspects<(PeerId, PathFault)>);

impl PathProbe {
    pub(crate) fn new() -> Self {
        Self(Suspects::new(GRACE))
    }

    /// Returns the faults, each with its peer and, if it is loss, the percentage.
    pub(crate) async fn probe(
        &mut self,
        daemon: &Subsystems,
    ) -> Result<Vec<(PeerId, PathFault, Option<u8>)>, TunnelError> {
        // The transport to a host without a common network is not kept up to date.
        let shared = daemon.networks.shared().borrow().clone();
        let mut current = BTreeMap::new();
        for transport in daemon.networks.transports() {
            if shared.contains_key(&transport.peer) {
                current.extend(
                    transport
                        .selected
                        .fault
                        .map(|fault| (transport.peer, fault)),
                );
            }
        }

        // The grace period starts when a host returns.
        if !current.is_empty() {
            for peer in daemon
                .mesh
                .status()
                .peers
                .iter()
                .filter(|peer| !peer.reachable)
            {
                current.remove(&peer.id);
            }
        }
        self.0.record_check(current, Instant::now());
        let mut faults: Vec<_> = self
            .0
            .due()
            .map(|&(peer, fault)| (peer, fault, None))
            .collect();

        // The tunnel probes every path, also while VXLAN carries the traffic.
        if let Some(tunnel) = daemon.datapath.tunnel() {
            for peer in blocking(move || tunnel.status()).await?.peers {
                if peer.has_heavy_loss && shared.contains_key(&peer.peer) {
                    let round = |percent| (percent + LOSS_STEP / 2) / LOSS_STEP * LOSS_STEP;
                    faults.push((peer.peer, PathFault::Lossy, peer.loss_percent.map(round)));
                }
            }
        }
        Ok(faults)
    }
}
