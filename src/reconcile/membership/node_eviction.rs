//! Reclaims the IP ranges of nodes that were removed from the swarm.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use weave_common::store::Store;
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_dns::Dns;
use weave_docker::mirror::Mirror;
use weave_ipam::{Ipam, IpamError};
use weave_mesh::{Candidate, Mesh, MeshStatus, PeerStatus};

use super::swarm_nodes::{Former, SwarmNodes};

/// Interval between checks while a removal is pending.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between checks while the peer of a node is unknown. It may not have been launched yet.
const IDENTIFY_INTERVAL: Duration = Duration::from_secs(3);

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

/// Takes over the IP ranges of nodes that were removed from the swarm and are unreachable, and frees
/// their names.
///
/// Only managers can list nodes, so this has no effect on a worker.
pub(super) async fn retire_nodes(
    docker: Mirror,
    mesh: Mesh,
    ipam: Ipam,
    dns: Option<Dns>,
    store: Store,
    warnings: Warnings,
) {
    let source = warnings.source("removed nodes");
    let survivors = warnings.source("");
    let mut swarm = docker.swarm;
    let mut nodes = SwarmNodes::load(store);
    let mut removals = Removals::default();

    // A node that was removed while the daemon was down will be missing from the next list.
    mesh.set_swarm_nodes(nodes.ids());
    let started = Instant::now();

    let mut is_identifying = false;
    loop {
        tokio::select! {
            changed = swarm.changed() => if changed.is_err() { return },
            () = sleep(CHECK_INTERVAL), if !nodes.removed().is_empty() => {}
            () = sleep(IDENTIFY_INTERVAL), if is_identifying || !nodes.survivors().is_empty() => {}
        }

        let down = match swarm.borrow_and_update().as_ref() {
            Some(swarm) if nodes.follow(swarm) => Some(swarm.down()),
            _ => None,
        };
        if let Some(down) = &down {
            nodes.identify(down, &mesh.status().peers);
        }
        is_identifying = down
            .as_ref()
            .is_some_and(|down| nodes.has_unidentified(down));

        let is_current = down.is_some() && started.elapsed() >= RECONNECT_GRACE;
        let has_former = !nodes.removed().is_empty() || !nodes.survivors().is_empty();
        let status = (is_current && has_former).then(|| mesh.status());

        // Without a current list, a removed host may have rejoined unnoticed.
        let Some(status) = status else {
            removals = Removals::default();
            source.clear();
            survivors.clear();
            continue;
        };

        // A mesh that does not check swarm certificates would admit the host again.
        let may_return = !status.swarm;
        let mut failure = None;
        for action in removals.poll(&nodes, &status.peers, may_return, Instant::now()) {
            match action {
                Action::Evict(peer, node) => match ipam.remove_peer(peer).await {
                    Ok(()) => {
                        tracing::debug!(%peer, %node, "evicted a removed node");
                        mesh.forget(peer);
                        if let Some(dns) = &dns {
                            dns.free_host(peer);
                        }
                        nodes.forget_removed(node);
                    }
                    Err(error) => failure = Some(eviction_warning(node, &error)),
                },
                Action::Keep(peer, node) => nodes.add_survivor(peer, node),
                Action::Forget(node) => {
                    tracing::debug!(%node, "removed node is unknown; not evicting");
                    nodes.forget_removed(node);
                }
            }
        }
        source.replace(failure);

        for peer in nodes.survivors() {
            if !status.peers.iter().any(|known| known.id == peer) {
                nodes.forget_removed(Former::Peer(peer));
            }
        }
        survivors.replace(still_in_mesh(&nodes, &status));
    }
}

/// Warns about each removed node that a password still admits.
fn still_in_mesh(nodes: &SwarmNodes, status: &MeshStatus) -> Vec<Warning> {
    if status.swarm {
        return Vec::new();
    }

    let survivors = nodes.survivors().into_iter().map(Former::Peer);
    let names = status.nicknames();
    let mut warnings = Vec::new();
    for node in nodes.removed().into_iter().chain(survivors) {
        let peers = peers_of(node, nodes, &status.peers);
        for peer in peers.iter().filter(|peer| peer.reachable) {
            let host = names.unique(peer.id);
            let message = format!(
                "host {host} was removed from the swarm, but is still in the mesh, because it has \
                 the password"
            );
            let remedy = format!(
                "to shut it out, run `weave remove {}`; to keep it outside the swarm, run `weave \
                 reset` there and add it again",
                names.argument(peer.id)
            );
            warnings.push(Warning::new(Code::NODE_REMOVED, message, remedy).about(host));
        }
    }
    warnings
}

fn eviction_warning(node: Former, error: &IpamError) -> Warning {
    let message = format!("the addresses of the removed node {node} are not free yet: {error}");
    Warning::new(Code::NO_ADDRESSES, message, "the daemon keeps retrying")
}

/// The action to take for a removed node.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    /// Take over the ranges of its peer.
    Evict(PeerId, Former),
    /// Treat its peer as a host outside the swarm.
    Keep(PeerId, Former),
    /// Stop tracking the removal.
    Forget(Former),
}

/// Decides which peers of removed nodes are gone for good.
#[derive(Debug, Default)]
struct Removals {
    removed_since: BTreeMap<Former, Instant>,
    unreachable_since: BTreeMap<PeerId, Instant>,
}

impl Removals {
    /// Returns the actions that are due for the removed nodes.
    ///
    /// `may_return` is true if the mesh admits hosts that are not in the swarm.
    fn poll(
        &mut self,
        nodes: &SwarmNodes,
        peers: &[PeerStatus],
        may_return: bool,
        now: Instant,
    ) -> Vec<Action> {
        let removed = nodes.removed();
        self.removed_since.retain(|node, _| removed.contains(node));
        let was_unreachable = std::mem::take(&mut self.unreachable_since);

        let mut actions = Vec::new();
        for node in removed {
            let age = now - *self.removed_since.entry(node).or_insert(now);

            let mut running = None;
            let mut is_lost = false;
            for peer in peers_of(node, nodes, peers) {
                if peer.reachable {
                    running = Some(peer.id);
                    continue;
                }

                is_lost = true;
                let since = was_unreachable.get(&peer.id).copied().unwrap_or(now);
                self.unreachable_since.insert(peer.id, since);

                // The host may also have joined the swarm again, which restarts its plugin.
                let needs_grace = may_return || nodes.may_be_current(&peer);
                if !needs_grace || now - since >= RESTART_GRACE {
                    actions.push(Action::Evict(peer.id, node));
                }
            }

            // Stop waiting for a host that has stayed in the mesh, or has no peer to evict.
            if let Some(peer) = running.filter(|_| may_return && age >= SURVIVAL_TIME) {
                actions.push(Action::Keep(peer, node));
            } else if !is_lost && age >= UNKNOWN_NODE_TIMEOUT {
                actions.push(Action::Forget(node));
            }
        }
        actions
    }
}

/// Returns the peers that have run on a removed node.
fn peers_of(node: Former, nodes: &SwarmNodes, peers: &[PeerStatus]) -> Vec<PeerStatus> {
    match node {
        // The ring may still know a peer that the mesh has forgotten.
        Former::Peer(id) => {
            let known = peers.iter().find(|peer| peer.id == id).cloned();
            vec![known.unwrap_or_else(|| Candidate::without_records(id, String::new()).peer)]
        }
        Former::Address(address) => {
            let is_former = |peer: &&PeerStatus| {
                peer.addresses.iter().any(|own| own.ip() == address)
                    && !nodes.is_current(peer.id)
                    && !nodes.may_be_current(peer)
            };
            peers.iter().filter(is_former).cloned().collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, SocketAddr};

    use super::*;

    const PEER: PeerId = PeerId::from_bytes([2; 16]);
    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
    const NODE: Former = Former::Address(ADDRESS);

    /// Polls once a second after a removal, and returns the first action with its second.
    fn first_action(may_return: bool, is_reachable: fn(u64) -> bool) -> (u64, Action) {
        let mut removals = Removals::default();
        let start = Instant::now();

        let dir = tempfile::tempdir().unwrap();
        let mut nodes = SwarmNodes::load(Store::at(dir.path()));
        let own = ("own".to_owned(), [].into());
        nodes.update(
            [own.clone(), ("gone".to_owned(), [ADDRESS].into())].into(),
            "own",
        );
        nodes.update([own].into(), "own");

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
            let mut actions = removals.poll(&nodes, &[peer], may_return, now);
            if let Some(action) = actions.pop() {
                return (second, action);
            }
        }
        panic!("the removal is never resolved");
    }

    #[test]
    fn a_host_that_stays_in_the_mesh_is_not_evicted() {
        assert_eq!(first_action(true, |_| true), (30, Action::Keep(PEER, NODE)));

        let restarts_twice = |second| !matches!(second, 0..10 | 25..35);
        assert_eq!(
            first_action(true, restarts_twice),
            (35, Action::Keep(PEER, NODE))
        );
    }

    #[test]
    fn a_host_that_stays_away_is_evicted() {
        let evict = Action::Evict(PEER, NODE);
        assert_eq!(first_action(true, |second| second < 20), (35, evict));
    }

    #[test]
    fn a_host_that_cannot_return_is_evicted_once_it_is_excluded() {
        let evict = Action::Evict(PEER, NODE);
        assert_eq!(first_action(false, |second| second < 50), (50, evict));
    }
}
