//! Endpoints and networks whose end the Engine never told: it gave them up while nobody listened here, or forgot them,
//! as may happen to a container that is removed while it starts; or the daemon ended while it was told.
//!
//! Between the making of an endpoint and the start of its container any time may pass, on a busy
//! host minutes. So the Engine is asked whether it still knows an endpoint, and one that it cannot
//! be asked about is kept.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;

use crate::docker::engine::Engine;
use crate::docker::mirror::Containers;
use crate::gather::Gather;
use crate::linux::netns::NetNs;
use crate::network::{EndpointsByNetwork, JoinedEndpoints, Networks};
use crate::types::{EndpointId, NetworkId};

/// How often it is looked for endpoints without a container. Each look costs the Engine at most one
/// question for each network on which a container is just being started.
const LOOK: Duration = Duration::from_secs(2);

/// After how long without use the Engine is asked about an endpoint or a network, and asked again. The Engine itself
/// notes them only after they were made here, which waits for its disk.
const UNUSED: Duration = Duration::from_secs(60);

/// Removes, for ever, the endpoints and networks that the Engine does not know any more; networks for
/// which `foreign` holds are none of the Engine's. The host's `/run` is seen at `run_dir`.
pub async fn remove(
    engine: Engine,
    networks: Networks,
    containers: watch::Receiver<Containers>,
    run_dir: PathBuf,
    foreign: impl Fn(&NetworkId) -> bool,
) {
    let joined = networks.joined();
    let (mut idle_endpoints, mut idle_networks) = (Idle(BTreeMap::new()), Idle(BTreeMap::new()));
    loop {
        sleep(LOOK).await;
        let mut endpoints = unclaimed(&joined.borrow(), &run_dir);
        let mut all = networks.endpoints_by_network();
        all.retain(|network, _| !foreign(network));
        endpoints.retain(|_, network| !foreign(network));
        let now = Instant::now();
        let unused = without_container(&all, &containers.borrow());
        endpoints.extend(idle_endpoints.due(unused, now));
        let empty = all.into_iter().filter(|(_, on_it)| on_it.is_empty());
        let empty = idle_networks.due(empty, now).into_keys().collect();
        let (endpoints, gone) = forgotten(&engine, endpoints, empty).await;
        if !endpoints.is_empty() {
            tracing::info!(?endpoints, "removing endpoints that docker does not know");
            networks.forgotten(endpoints).await;
        }
        // The engine may have taken its time: what has come into use meanwhile stays.
        let all = networks.endpoints_by_network();
        let is_empty = |id: &NetworkId| all.get(id).is_some_and(BTreeSet::is_empty);
        for network in gone.into_iter().filter(is_empty) {
            tracing::info!(%network, "removing a network that docker does not know");
            networks.delete(network).await;
        }
    }
}

/// Returns the endpoints that belong to no running container, with their networks.
///
/// Their sandbox may well exist: a container keeps running after `docker network disconnect`.
fn without_container(
    all: &EndpointsByNetwork,
    containers: &Containers,
) -> BTreeMap<EndpointId, NetworkId> {
    let used: BTreeSet<EndpointId> = containers
        .running()
        .flat_map(|container| container.endpoints())
        .map(|(id, _)| id)
        .collect();
    all.iter()
        .flat_map(|(network, endpoints)| {
            let unused = endpoints.difference(&used);
            unused.map(|id| (id.clone(), network.clone()))
        })
        .collect()
}

/// Since when something is not in use, or was last asked about.
#[derive(Debug)]
struct Idle<K>(BTreeMap<K, Instant>);

impl<K: Ord + Clone> Idle<K> {
    /// Takes all that is not in use now. Returns what of it is to be asked about.
    fn due<V>(&mut self, unused: impl IntoIterator<Item = (K, V)>, now: Instant) -> BTreeMap<K, V> {
        let mut unused: BTreeMap<K, V> = unused.into_iter().gather();
        self.0.retain(|key, _| unused.contains_key(key));
        unused.retain(|key, _| {
            let since = self.0.entry(key.clone()).or_insert(now);
            let is_due = now - *since >= UNUSED;
            if is_due {
                *since = now;
            }
            is_due
        });
        unused
    }
}

/// The endpoints whose container has no network namespace, with their networks: either the container is being
/// started, which may take any time, or it is gone.
fn unclaimed(joined: &JoinedEndpoints, run_dir: &Path) -> BTreeMap<EndpointId, NetworkId> {
    let of_nobody = joined
        .iter()
        .filter(|(_, joined)| !NetNs::is_sandbox(run_dir, &joined.sandbox));
    of_nobody
        .map(|(id, joined)| (id.clone(), joined.network.clone()))
        .gather()
}

/// Returns the endpoints and networks that Docker no longer knows. The endpoints' networks are
/// checked along with `networks`.
async fn forgotten(
    engine: &Engine,
    mut endpoints: BTreeMap<EndpointId, NetworkId>,
    mut networks: BTreeSet<NetworkId>,
) -> (BTreeSet<EndpointId>, BTreeSet<NetworkId>) {
    networks.extend(endpoints.values().cloned());
    for network in networks.clone() {
        match engine.network(network.as_str()).await {
            Ok(answer) => {
                networks.remove(&network);
                // Endpoints of containers in any state are listed, also of those not yet started.
                let known = answer.containers.into_values();
                let known: BTreeSet<_> = known.map(|container| container.endpoint_id).gather();
                endpoints.retain(|id, _| !known.contains(id.as_str()));
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                tracing::debug!(%error, %network, "endpoints are kept, as docker does not tell");
                networks.remove(&network);
                endpoints.retain(|_, on| *on != network);
            }
        }
    }
    (endpoints.into_keys().gather(), networks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::engine::tests::FakeEngine;
    use crate::network::Joined;
    use crate::types::SegmentId;

    fn endpoints() -> BTreeMap<EndpointId, NetworkId> {
        let on = |id: &str, network: &str| (id.parse().unwrap(), network.parse().unwrap());
        [on("e1", "n1"), on("e2", "n1"), on("e3", "n2")].into()
    }

    #[tokio::test]
    async fn an_endpoint_goes_when_its_network_is_gone_or_does_not_list_it() {
        let network = r#"{"Id":"n1","Containers":{"c1":{"EndpointID":"e1"}}}"#;
        let fake = FakeEngine::start(Some("1.41"), [("/networks/n1", network)]);
        let (gone, without) = forgotten(&fake.engine(), endpoints(), BTreeSet::new()).await;
        assert_eq!(gone, ["e2", "e3"].map(|id| id.parse().unwrap()).into());
        assert_eq!(without, ["n2".parse().unwrap()].into());
    }

    #[test]
    fn an_endpoint_is_asked_about_when_its_container_has_no_namespace() {
        let endpoint = |id: &str, sandbox: &str| {
            let joined = Joined {
                network: "n1".parse().unwrap(),
                segment: SegmentId::of_name("n1"),
                subnets: Vec::new(),
                sandbox: sandbox.into(),
            };
            (id.parse().unwrap(), joined)
        };
        let running = endpoint("e1", "/proc/self/ns/net");
        let ended = endpoint("e2", "/run/docker/netns/nobody");
        let found = unclaimed(&[running, ended].into(), Path::new("/run"));
        let expected = ("e2".parse().unwrap(), "n1".parse().unwrap());
        assert_eq!(found, [expected].into());
    }

    #[test]
    fn an_endpoint_that_its_running_container_has_left_is_unused() {
        let list = r#"[{"Id":"c","NetworkSettings":{"Networks":{"a":{"EndpointID":"e1"}}}}]"#;
        let on_n1 = ["e1", "e2"].map(|id| id.parse().unwrap());
        let all = [("n1".parse().unwrap(), on_n1.into())].into();
        let unused = without_container(&all, &Containers::of_list(list));
        assert!(unused.keys().map(EndpointId::as_str).eq(["e2"]));
    }

    #[test]
    fn what_nobody_uses_is_asked_about_every_minute() {
        let (mut idle, begin) = (Idle(BTreeMap::new()), Instant::now());
        assert!(idle.due(endpoints(), begin).is_empty());
        let mut unused = endpoints();
        unused.pop_first();
        assert!(idle.due(unused.clone(), begin + UNUSED / 2).is_empty());
        // The first one was in use meanwhile.
        assert_eq!(idle.due(endpoints(), begin + UNUSED), unused);
        assert!(idle.due(unused.clone(), begin + UNUSED * 3 / 2).is_empty());
        assert_eq!(idle.due(unused.clone(), begin + UNUSED * 2), unused);
    }

    #[tokio::test]
    async fn all_stays_while_the_engine_does_not_answer() {
        let engine = Engine::new("/nonexistent/docker.sock");
        let networks = endpoints().into_values().gather();
        let gone = forgotten(&engine, endpoints(), networks).await;
        assert_eq!(gone, Default::default());
    }
}
