//! Tracks the kernel's path MTU to each peer, from which the containers' MTU is derived.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use weave_common::types::PeerId;
use weave_datapath::{DatapathError, HostDatapath};
use weave_mesh::{Mesh, MeshEvent};
use weave_network::Networks;

use super::probe_schedule::round_robin;

/// Polling interval. Path MTUs can change without a notification.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Number of cached addresses to recheck per poll, round-robin. A thousand lookups take 20 ms.
const SAMPLE_SIZE: usize = 16;

/// Debounce delay between a change of a peer's address and the next poll.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(200);

/// The path MTU to each address in bytes, or `None` if there is no route.
type Mtus = BTreeMap<IpAddr, Option<u32>>;

/// A cache of the kernel's path MTUs.
#[derive(Debug, Default)]
pub struct PathMtus {
    known: Mtus,
    /// Round-robin cursor: the last address of the previous sample.
    sampled: Option<IpAddr>,
}

impl PathMtus {
    /// Refreshes the cache and returns it, or `None` if the `kernel` query fails. The result covers
    /// at least `addresses`.
    ///
    /// Queries the new addresses and a sample of the cached ones. Most paths share a link, so a
    /// change in the sample triggers a query for all of `addresses`.
    pub async fn update<F: Future<Output = Result<Vec<Option<u32>>, DatapathError>>>(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
        kernel: impl Fn(Vec<IpAddr>) -> F,
    ) -> Option<&Mtus> {
        let mut queried = round_robin(&self.known, &mut self.sampled, SAMPLE_SIZE, |_, _| true);
        queried.extend(addresses.iter().filter(|to| !self.known.contains_key(to)));
        let mut mtus = kernel(queried.clone()).await.ok()?;

        let has_changed = |(to, mtu)| self.known.get(to).is_some_and(|known| known != mtu);
        if queried.iter().zip(&mtus).any(has_changed) {
            debug!("a path MTU has changed; checking the paths to all peers");
            self.known.clear();
            queried = addresses.iter().copied().collect();
            mtus = kernel(queried.clone()).await.ok()?;
        }

        self.known.extend(queried.into_iter().zip(mtus));
        Some(&self.known)
    }
}

/// Keeps the networks' path MTUs up to date until shutdown.
pub async fn watch(
    cache: Arc<Mutex<PathMtus>>,
    mesh: Mesh,
    datapath: Arc<HostDatapath>,
    networks: Networks,
) {
    let mut events = mesh.subscribe_to(&[]);
    let mut peers = BTreeMap::new();
    let mut poll_at = Instant::now() + POLL_INTERVAL;

    loop {
        tokio::select! {
            event = events.recv() => {
                let Some(event) = event else { return };
                // A new address may be on a narrower path, so do not wait for the regular poll.
                if update_address(&mut peers, event) {
                    poll_at = Instant::now() + DEBOUNCE_DELAY;
                }
            }
            () = sleep_until(poll_at) => {
                poll(&cache, &peers, &datapath, &networks).await;
                poll_at = Instant::now() + POLL_INTERVAL;
            }
        }
    }
}

/// Refreshes the path MTUs to `peers`, and passes them to the networks.
async fn poll(
    cache: &Mutex<PathMtus>,
    peers: &BTreeMap<PeerId, IpAddr>,
    datapath: &HostDatapath,
    networks: &Networks,
) {
    let addresses: BTreeSet<_> = peers.values().copied().collect();
    let mut cache = cache.lock().await;
    cache.known.retain(|to, _| addresses.contains(to));
    let Some(known) = cache
        .update(&addresses, |to| datapath.underlay_mtus(to))
        .await
    else {
        return;
    };

    let mut paths = BTreeMap::new();
    for (peer, address) in peers {
        if let Some(Some(mtu)) = known.get(address) {
            paths.insert(*peer, saturate(*mtu));
        }
    }

    let widest = match paths.values().max() {
        Some(widest) => Some(*widest),
        None => default_mtu(datapath).await,
    };
    if let Some(widest) = widest {
        networks.set_path_mtus(widest, paths);
    }
}

/// Returns the MTU of the default route in bytes, or `None` if that is unknown.
pub async fn default_mtu(datapath: &HostDatapath) -> Option<u16> {
    datapath.default_mtu().await.ok()?.map(saturate)
}

fn saturate(mtu: u32) -> u16 {
    u16::try_from(mtu).unwrap_or(u16::MAX)
}

/// Applies `event` to the peers' addresses. Returns whether they changed.
fn update_address(peers: &mut BTreeMap<PeerId, IpAddr>, event: MeshEvent) -> bool {
    match event {
        MeshEvent::Reachable {
            peer,
            address: Some(address),
        } => peers.insert(peer, address) != Some(address),
        MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
            peers.remove(&peer).is_some()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn all_addresses_are_queried_only_after_a_change() {
        let all: BTreeSet<IpAddr> = (0..100).map(|n| [10, 0, 0, n].into()).collect();
        let mut paths = PathMtus::default();
        for (mtu, queries) in [(1500, 100), (1500, SAMPLE_SIZE), (9000, SAMPLE_SIZE + 100)] {
            let queried = Cell::new(0);
            let kernel = |to: Vec<_>| {
                queried.set(queried.get() + to.len());
                ready(Ok(vec![Some(mtu); to.len()]))
            };
            let mtus = paths.update(&all, kernel).await.unwrap();
            assert!(all.iter().all(|to| mtus[to] == Some(mtu)));
            assert_eq!(queried.get(), queries);
        }
    }
}
