//! Reclaims the IP ranges of nodes that were removed from the swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use weave_common::store::Store;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_docker::mirror::Mirror;
use weave_ipam::{Ipam, IpamError};
use weave_mesh::{Mesh, PeerStatus};

use super::swarm_nodes::SwarmNodes;

const SUBJECT: &str = "removed nodes";

/// Interval between checks while a removal is pending.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the mesh gets to reconnect after a restart. Until then every peer looks unreachable.
const RECONNECT_GRACE: Duration = Duration::from_secs(10);

/// How long the peer of a removed node must be unreachable if it is allowed to return. Leaving the
/// swarm restarts its plugin, which takes a few seconds.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// A peer that is reachable this long after its node's removal has stayed in the mesh. By then the
/// mesh has noticed a host that failed just before the removal.
const SURVIVAL_TIME: Duration = Duration::from_secs(30);

/// How long a removed node is remembered if no peer has its address, as when it never ran the
/// plugin. Gossip delivers the list of peers within seconds of connecting.
const UNKNOWN_NODE_TIMEOUT: Duration = Duration::from_secs(600);

/// Takes over the IP ranges of nodes that were removed from the swarm and are unreachable.
///
/// Only managers can list nodes, so this has no effect on a worker.
pub(super) async fn retire_nodes(
    docker: Mirror,
    mesh: Mesh,
    ipam: Ipam,
    store: Store,
    warnings: Warnings,
) {
    let mut swarm = docker.swarm;
    let mut nodes = SwarmNodes::load(store);
    let mut removals = Removals::default();

    // A node that was removed while the daemon was down will be missing from the next list.
    mesh.set_swarm_nodes(nodes.ids());
    let started = Instant::now();

    loop {
        tokio::select! {
            changed = swarm.changed() => if changed.is_err() { return },
            () = sleep(CHECK_INTERVAL), if !nodes.removed().is_empty() => {}
        }

        let has_list = match swarm.borrow_and_update().as_ref() {
            Some(swarm) => nodes.follow(swarm),
            None => false,
        };
        // Without a current list, a removed host may have rejoined unnoticed.
        if !has_list || nodes.removed().is_empty() || started.elapsed() < RECONNECT_GRACE {
            removals = Removals::default();
            warnings.clear(SUBJECT);
            continue;
        }

        let status = mesh.status();
        // A mesh that does not check swarm certificates would admit the host again.
        let may_return = !status.swarm;
        let mut failure = None;
        for action in removals.poll(nodes.removed(), &status.peers, may_return, Instant::now()) {
            match action {
                Action::Evict(peer, address) => match ipam.remove_peer(peer).await {
                    Ok(()) => {
                        tracing::debug!(%peer, %address, "evicted a removed node");
                        mesh.forget(peer);
                        nodes.forget_removed(address);
                    }
                    Err(error) => failure = Some(eviction_warning(address, &error)),
                },
                Action::Forget(address) => {
                    tracing::debug!(%address, "removed node is running or unknown; not evicting");
                    nodes.forget_removed(address);
                }
            }
        }
        warnings.note(SUBJECT, failure);
    }
}

fn eviction_warning(node: IpAddr, error: &IpamError) -> Warning {
    let message = format!("the addresses of the removed node {node} are not free yet: {error}");
    Warning::new(Code::NO_ADDRESSES, message, "the daemon keeps retrying")
}

/// The action to take for the removed node with this address.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    /// Take over the ranges of its peer.
    Evict(PeerId, IpAddr),
    /// Stop tracking the removal.
    Forget(IpAddr),
}

/// Decides which peers of removed nodes are gone for good.
#[derive(Debug, Default)]
struct Removals {
    removed_since: BTreeMap<IpAddr, Instant>,
    unreachable_since: BTreeMap<PeerId, Instant>,
}

impl Removals {
    /// Returns the actions that are due for the `removed` addresses.
    ///
    /// `may_return` is true if the mesh admits hosts that are not in the swarm.
    fn poll(
        &mut self,
        removed: &BTreeSet<IpAddr>,
        peers: &[PeerStatus],
        may_return: bool,
        now: Instant,
    ) -> Vec<Action> {
        self.removed_since
            .retain(|address, _| removed.contains(address));
        let was_unreachable = std::mem::take(&mut self.unreachable_since);

        let mut actions = Vec::new();
        for &address in removed {
            let age = now - *self.removed_since.entry(address).or_insert(now);
            let has_address = |peer: &&PeerStatus| peer.addresses.iter().any(|a| a.ip() == address);

            // Several peers have the address if the host has been reinstalled.
            let mut is_running = false;
            let mut is_lost = false;
            for peer in peers.iter().filter(has_address) {
                if peer.reachable {
                    is_running = true;
                    continue;
                }

                is_lost = true;
                let since = was_unreachable.get(&peer.id).copied().unwrap_or(now);
                self.unreachable_since.insert(peer.id, since);
                if !may_return || now - since >= RESTART_GRACE {
                    actions.push(Action::Evict(peer.id, address));
                }
            }

            // Stop waiting for a host that has stayed in the mesh, or has no peer to evict.
            let has_survived = may_return && is_running && age >= SURVIVAL_TIME;
            if has_survived || (!is_lost && age >= UNKNOWN_NODE_TIMEOUT) {
                actions.push(Action::Forget(address));
            }
        }
        actions
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use super::*;

    const PEER: PeerId = PeerId::from_bytes([2; 16]);
    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));

    /// Polls once a second after a removal, and returns the first action with its second.
    fn first_action(may_return: bool, is_reachable: fn(u64) -> bool) -> (u64, Action) {
        let mut removals = Removals::default();
        let start = Instant::now();

        for second in 0..=UNKNOWN_NODE_TIMEOUT.as_secs() {
            let peer = PeerStatus {
                id: PEER,
                nickname: String::new(),
                version: String::new(),
                reachable: is_reachable(second),
                via: None,
                addresses: vec![SocketAddr::new(ADDRESS, 6783)],
                port: None,
                links: Default::default(),
                records: 0,
                changes: 0,
            };
            let now = start + Duration::from_secs(second);
            let mut actions = removals.poll(&[ADDRESS].into(), &[peer], may_return, now);
            if let Some(action) = actions.pop() {
                return (second, action);
            }
        }
        panic!("the removal is never resolved");
    }

    #[test]
    fn a_host_that_stays_in_the_mesh_is_not_evicted() {
        assert_eq!(first_action(true, |_| true), (30, Action::Forget(ADDRESS)));

        let restarts_twice = |second| !matches!(second, 0..10 | 25..35);
        assert_eq!(
            first_action(true, restarts_twice),
            (35, Action::Forget(ADDRESS))
        );
    }

    #[test]
    fn a_host_that_stays_away_is_evicted() {
        let evict = Action::Evict(PEER, ADDRESS);
        assert_eq!(first_action(true, |second| second < 20), (35, evict));
    }

    #[test]
    fn a_host_that_cannot_return_is_evicted_once_it_is_excluded() {
        let evict = Action::Evict(PEER, ADDRESS);
        assert_eq!(first_action(false, |second| second < 50), (50, evict));
    }
}
