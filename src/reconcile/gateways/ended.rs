//! Finds the published containers whose processes have ended, until Docker first lists its containers.
//!
//! A new daemon keeps the ports open with the readiness that the previous one has stored. If dockerd
//! hangs, nothing else would correct that.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use weave_common::task::blocking;
use weave_common::tick;
use weave_docker::mirror::Mirror;
use weave_gateway::Gateways;
use weave_linux::netns::{self, NetNs};
use weave_network::Networks;

/// Interval between two searches through all processes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Reports the containers to the gateways, and returns once Docker responds.
pub(super) async fn watch(
    docker: Mirror,
    networks: Networks,
    gateways: Gateways,
    run_dir: PathBuf,
) {
    loop {
        tick::sleep(INTERVAL).await;
        let mut ready = networks.joined().borrow().clone();
        let backends = gateways.ready_endpoints();
        ready.retain(|endpoint, _| backends.contains(endpoint));
        if ready.is_empty() || docker.containers.borrow().is_known() {
            return;
        }

        let run_dir = run_dir.clone();
        let ended = blocking(move || {
            let occupied = netns::with_processes();
            let mut ended = BTreeSet::new();
            for (endpoint, joined) in ready {
                if let Ok(namespace) = NetNs::open_sandbox(&run_dir, &joined.sandbox)
                    && namespace.id().is_ok_and(|id| !occupied.contains(&id))
                {
                    ended.insert(endpoint);
                }
            }
            ended
        });
        gateways.set_ended(&ended.await);
    }
}
