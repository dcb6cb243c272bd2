//! How large packets to the peers may be, as the kernel knows it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Daemon;
use crate::datapath::{DatapathError, HostDatapath, mtu};
use crate::gather::Gather;
use crate::mesh::MeshEvent;
use crate::network::transport::round_robin;
use crate::types::PeerId;

/// How often the kernel is asked for the MTU of the ways to the peers: links change, and nobody
/// tells.
const INTERVAL: Duration = Duration::from_secs(10);

/// How many of the known addresses the kernel is asked about each time, in turn: a thousand take 20 ms.
const SAMPLE: usize = 16;

/// How long updates of peers are collected before the kernel is asked about them.
const SETTLE: Duration = Duration::from_millis(200);

/// The largest packet to each address, in bytes; `None` where there is no route.
type Mtus = BTreeMap<IpAddr, Option<u32>>;

/// What the kernel said last about the ways to the peers.
#[derive(Debug, Default)]
pub(super) struct PathMtus {
    known: Mtus,
    /// The last address of the last sample.
    sampled: Option<IpAddr>,
}

impl PathMtus {
    /// Returns the MTUs of these addresses, among others; `None` where the `kernel` does not tell. It is asked about those
    /// that are new and about a sample of the others. Most share a link, so all are asked about if one has changed.
    pub(super) async fn update<F: Future<Output = Result<Vec<Option<u32>>, DatapathError>>>(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
        kernel: impl Fn(Vec<IpAddr>) -> F,
    ) -> Option<&Mtus> {
        let mut asked = round_robin(&self.known, &mut self.sampled, SAMPLE, |_, _| true);
        asked.extend(addresses.iter().filter(|to| !self.known.contains_key(to)));
        let mut mtus = kernel(asked.clone()).await.ok()?;
        let has_changed = |(to, mtu)| self.known.get(to).is_some_and(|known| known != mtu);
        if asked.iter().zip(&mtus).any(has_changed) {
            self.known.clear();
            asked = addresses.iter().copied().collect();
            mtus = kernel(asked.clone()).await.ok()?;
        }
        self.known.extend(asked.into_iter().zip(mtus));
        Some(&self.known)
    }
}

/// Tells the networks, for ever, how large packets to the peers may be.
pub(super) async fn watch(daemon: Arc<Daemon>) {
    let mut events = daemon.mesh.subscribe_to(&[]);
    let mut peers = BTreeMap::new();
    loop {
        let deadline = tokio::time::sleep(INTERVAL);
        tokio::pin!(deadline);
        loop {
            tokio::select! {
                () = &mut deadline => break,
                event = events.recv() => match event {
                    Some(event) => if note_address(&mut peers, event) {
                        let soon = tokio::time::Instant::now() + SETTLE;
                        deadline.as_mut().reset(soon);
                    },
                    None => return,
                }
            }
        }
        let addresses: BTreeSet<_> = peers.values().copied().gather();
        let mut paths = daemon.path_mtus.lock().await;
        paths.known.retain(|to, _| addresses.contains(to));
        let kernel = |to| daemon.datapath.underlay_mtus(to);
        let mtus = paths.update(&addresses, kernel).await;
        if let Some(mtus) = mtus.map(|mtus| mtus.values().flatten().copied().collect())
            && let Some(mtu) = largest_packet(&daemon.datapath, mtus).await
        {
            daemon.networks.underlay_mtu(mtu);
        }
    }
}

/// The largest packet, in bytes, for ways with these MTUs, as [`mtu::common`] has it; without any, that of the default
/// route. `None` where the kernel does not tell.
pub(super) async fn largest_packet(datapath: &HostDatapath, mut mtus: Vec<u32>) -> Option<u16> {
    if mtus.is_empty() {
        mtus.extend(datapath.default_mtu().await.ok().flatten());
    }
    let mtus = mtus.into_iter();
    let mtus: Vec<_> = mtus
        .map(|mtu| u16::try_from(mtu).unwrap_or(u16::MAX))
        .collect();
    Some(mtu::common(mtus.iter().copied().max()?, mtus))
}

/// Returns whether a peer is at an address where it was not before.
fn note_address(peers: &mut BTreeMap<PeerId, IpAddr>, event: MeshEvent) -> bool {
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
    async fn the_kernel_is_asked_about_all_addresses_only_when_one_has_changed() {
        let all: BTreeSet<IpAddr> = (0..100).map(|n| [10, 0, 0, n].into()).collect();
        let mut paths = PathMtus::default();
        for (mtu, questions) in [(1500, 100), (1500, SAMPLE), (9000, SAMPLE + 100)] {
            let asked = Cell::new(0);
            let kernel = |to: Vec<_>| {
                asked.set(asked.get() + to.len());
                ready(Ok(vec![Some(mtu); to.len()]))
            };
            let mtus = paths.update(&all, kernel).await.unwrap();
            assert!(all.iter().all(|to| mtus[to] == Some(mtu)));
            assert_eq!(asked.get(), questions);
        }
    }
}
