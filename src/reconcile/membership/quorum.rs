//! Derives the quorum for IPAM ring bootstrap from the settings or the swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;
use weave_common::paths::Paths;
use weave_common::peer_address::{Host, PeerAddress};
use weave_config::{AllocationInit, LoadedSettings, Scope, Settings};
use weave_docker::mirror::{Mirror, Swarm};
use weave_ipam::{Init, Ipam};
use weave_linux::interfaces;
use weave_plugin::scope::ScopeSelector;
use weave_resolver::Resolver;

/// Delay before resolving the names of peers again. DNS may not work yet when the host boots.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The addresses of the configured peers whose names have been resolved.
type Resolved = BTreeMap<String, BTreeSet<IpAddr>>;

/// The dependencies of [`sync_quorum`].
#[derive(Debug)]
pub(super) struct Dependencies {
    pub docker: Mirror,
    pub ipam: Ipam,
    pub loaded: watch::Receiver<LoadedSettings>,
    pub paths: Paths,
    pub scope: ScopeSelector,
}

/// Configures the quorum for ring bootstrap, unless the operator has done so.
///
/// In a swarm the managers vote, because every node knows how many there are and because they
/// allocate addresses for the other nodes. A standalone host forms a quorum by itself.
pub(super) async fn sync_quorum(deps: Dependencies) {
    if deps.loaded.borrow().settings.ipalloc_init != AllocationInit::Consensus(None) {
        return;
    }

    // Start again whenever a reload changes the peers.
    let mut loaded = deps.loaded.clone();
    loop {
        let settings = loaded.borrow_and_update().settings.clone();
        let derive = async {
            derive_quorum(&deps, &settings).await;
            std::future::pending::<()>().await;
        };

        tokio::select! {
            () = derive => {}
            changed = loaded.wait_for(|loaded| loaded.settings.peers != settings.peers) => {
                if changed.is_err() {
                    return;
                }
            }
        }
    }
}

/// Derives the quorum from the configured peers or, if there are none, from the swarm.
async fn derive_quorum(deps: &Dependencies, settings: &Settings) {
    if let Some(init) = init(settings) {
        // A quorum that was derived from the list of peers may count a host twice.
        if deps.ipam.set_init(init).is_ok() {
            recount_peers(deps, settings).await;
        }
        return;
    }

    let mut scope = deps.scope.subscribe();
    let mut swarm = deps.docker.swarm.clone();
    let Ok(Some(scope)) = scope.wait_for(Option::is_some).await.map(|scope| *scope) else {
        return;
    };

    loop {
        let init = init_of_swarm(scope, swarm.borrow_and_update().as_ref());
        if deps.ipam.set_init(init).is_err() || swarm.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the ring bootstrap mode that suits this host's role in its swarm, if any.
fn init_of_swarm(scope: Scope, swarm: Option<&Swarm>) -> Init {
    match (scope, swarm) {
        (Scope::Global, Some(swarm)) if swarm.info.control_available => {
            let managers = swarm.info.remote_managers.len();
            Init::Consensus {
                expected: u16::try_from(managers).unwrap_or(u16::MAX).max(1),
            }
        }
        (Scope::Global, _) => Init::Observer,
        _ => Init::Consensus { expected: 1 },
    }
}

/// Returns the ring bootstrap mode that the settings select, or `None` if they leave it open.
pub(crate) fn init(settings: &Settings) -> Option<Init> {
    Some(match &settings.ipalloc_init {
        AllocationInit::Consensus(Some(expected)) => Init::Consensus {
            expected: *expected,
        },
        AllocationInit::Consensus(None) if settings.peers.is_empty() => return None,
        AllocationInit::Consensus(None) => Init::Consensus {
            expected: expected(
                &settings.peers,
                &settings.nickname,
                &own_addresses(),
                &Resolved::new(),
            ),
        },
        AllocationInit::Seed(names) => Init::Seed(names.clone()),
        AllocationInit::Observer => Init::Observer,
    })
}

/// Lowers the expected cluster size as the names of peers turn out to refer to the same hosts.
async fn recount_peers(deps: &Dependencies, settings: &Settings) {
    let resolver = Resolver::new(deps.paths.clone());

    let mut resolved = Resolved::new();
    let mut pending = BTreeSet::new();
    for peer in &settings.peers {
        if let Host::Name(name) = peer.host() {
            pending.insert(name.as_str());
        }
    }

    // The quorum no longer matters once the ring exists.
    while !pending.is_empty() && deps.ipam.status().is_ok_and(|ipam| ipam.ring.is_none()) {
        let results = join_all(pending.iter().map(|name| resolver.look_up(name))).await;
        for (name, result) in pending.iter().zip(results) {
            if let Ok(addresses) = result {
                resolved.insert((*name).to_owned(), addresses);
            }
        }
        pending.retain(|name| !resolved.contains_key(*name));

        let expected = expected(
            &settings.peers,
            &settings.nickname,
            &own_addresses(),
            &resolved,
        );
        tracing::debug!(expected, "counted the configured peers");
        if deps.ipam.set_init(Init::Consensus { expected }).is_err() {
            return;
        }
        sleep(RESOLVE_RETRY_DELAY).await;
    }
}

/// Returns the expected cluster size: this host plus the distinct other hosts among `peers`.
///
/// In doubt, a peer counts as another host. Too small a quorum could bootstrap two rings.
fn expected(peers: &[PeerAddress], name: &str, own: &BTreeSet<IpAddr>, resolved: &Resolved) -> u16 {
    let mut unresolved = 0;
    let mut others = BTreeSet::new();
    for peer in peers {
        let addresses = match peer.host() {
            Host::Ip(address) if own.contains(address) => continue,
            Host::Ip(address) => BTreeSet::from([*address]),
            Host::Name(host) if host == name || host == "localhost" => continue,
            Host::Name(host) => {
                let Some(addresses) = resolved.get(host.as_str()) else {
                    unresolved += 1;
                    continue;
                };
                // Debian maps a host's own names to 127.0.1.1, which no interface has.
                if addresses.iter().all(|a| own.contains(a) || a.is_loopback()) {
                    continue;
                }
                addresses.clone()
            }
        };
        others.insert((addresses, peer.port()));
    }

    u16::try_from(1 + unresolved + others.len()).unwrap_or(u16::MAX)
}

/// Returns this host's addresses. Without them, it counts itself twice, which is safe.
fn own_addresses() -> BTreeSet<IpAddr> {
    match interfaces::addresses() {
        Ok(addresses) => addresses.iter().map(|address| address.net.addr()).collect(),
        Err(error) => {
            tracing::warn!(%error, "failed to list the addresses; the IPAM quorum may be too large");
            BTreeSet::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_host_is_counted_once() {
        let own = BTreeSet::from(["192.0.2.1".parse().unwrap()]);
        let resolved = Resolved::from(
            [
                ("node1.example.com", "192.0.2.1"),
                ("alias", "127.0.1.1"),
                ("node1.example.org", "192.0.2.2"),
            ]
            .map(|(name, address)| (name.to_owned(), [address.parse().unwrap()].into())),
        );
        let count = |text: &str| {
            let peers: Vec<_> = text.split(' ').map(|p| p.parse().unwrap()).collect();
            expected(&peers, "node1", &own, &resolved)
        };

        assert_eq!(count("192.0.2.1 192.0.2.2 node3"), 3);
        assert_eq!(count("node1 node2"), 2);
        assert_eq!(count("node1.example.com alias node2"), 2);
        assert_eq!(count("node1.example.org 192.0.2.2"), 2);
        assert_eq!(count("node1.example.org 192.0.2.2:7000"), 3);
        assert_eq!(expected(&[], "node1", &own, &resolved), 1);
    }
}
