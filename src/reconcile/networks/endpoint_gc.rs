//! Garbage collection of endpoints and networks whose deletion the plugin missed.
//!
//! This happens if the Engine deletes one while the daemon is down, if the daemon exits during the
//! call, or if the Engine loses track of one, as it can when a starting container is removed.
//!
//! Age alone proves nothing: on a busy host, minutes can pass between the creation of an endpoint
//! and the start of its container. An object is therefore removed only after the Engine has
//! confirmed that it no longer exists.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use weave_attach::is_attachment_network;
use weave_common::suspects::{Grace, Suspects};
use weave_common::tick;
use weave_common::types::{EndpointId, NetworkId};
use weave_docker::engine::Engine;
use weave_docker::mirror::{Containers, Mirror};
use weave_gateway::is_transit_network;
use weave_ipam::Ipam;
use weave_network::{EndpointsByNetwork, JoinedEndpoints, Networks};
use weave_sandbox::Mounts;

/// Interval between scans. A scan costs at most one Engine request for each network on which a
/// container is starting.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between scans while no sandbox is missing and Docker's networks stay the same. They visit
/// every endpoint, but find only what has to outlast a grace period anyway.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// How long an endpoint must be unused before it is checked, and between checks. The Engine records
/// an endpoint only after the driver has created it, and that requires a disk write.
const GRACE: Grace = Grace::Time(Duration::from_secs(60));

/// Removes the endpoints and networks that the Engine no longer knows, until shutdown.
pub(super) async fn run(
    engine: Engine,
    ipam: Ipam,
    networks: Networks,
    mut docker: Mirror,
    mounts: Mounts,
) {
    let joined = networks.joined();
    let mut unused_endpoints = Suspects::<(EndpointId, NetworkId)>::new(GRACE);
    let mut next_scan = Instant::now();

    loop {
        tick::sleep(SCAN_INTERVAL).await;
        let (missing, now) = (mounts.missing(), Instant::now());
        let has_changed = docker.networks.borrow_and_update().has_changed();
        if missing.is_empty() && !has_changed && now < next_scan {
            continue;
        }
        next_scan = now + IDLE_INTERVAL;

        // An endpoint without a sandbox needs no grace period: Docker recorded it before joining.
        let mut endpoints = without_sandbox(&joined.borrow(), &missing);
        let mut all = networks.endpoints_by_network();

        // Docker never knows the networks of `weave attach`, which has a collector of its own.
        // The same goes for those between our gateways.
        all.retain(|network, _| !is_attachment_network(network) && !is_transit_network(network));
        endpoints.retain(|_, network| !is_attachment_network(network));

        let unused = without_container(&all, &docker.containers.borrow());
        unused_endpoints.record_check(unused, now);
        endpoints.extend(unused_endpoints.take_due());

        let listed = docker.network_names();
        all.retain(|network, endpoints| endpoints.is_empty() && !listed.contains_key(network));
        let unlisted = all.into_keys().collect();

        let (gone_endpoints, gone_networks) = forgotten(&engine, endpoints, unlisted).await;
        remove(&ipam, &networks, gone_endpoints, gone_networks).await;
    }
}

/// Removes the endpoints and networks that the Engine has confirmed to be gone.
async fn remove(
    ipam: &Ipam,
    networks: &Networks,
    endpoints: BTreeSet<EndpointId>,
    gone: BTreeSet<NetworkId>,
) {
    // This comes first, because a new task can claim the address as soon as the endpoint is gone.
    for endpoint in &endpoints {
        if let Some(address) = networks.swarm_address(endpoint) {
            ipam.release_dead_task(address);
        }
    }

    if !endpoints.is_empty() {
        tracing::info!(?endpoints, "removing endpoints unknown to Docker");
        networks.remove_stale_endpoints(endpoints).await;
    }

    for network in gone {
        if networks.delete_if_abandoned(&network).await {
            tracing::info!(%network, "removed a network unknown to Docker");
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

    let mut unused = BTreeMap::new();
    for (network, endpoints) in all {
        for endpoint in endpoints.difference(&used) {
            unused.insert(endpoint.clone(), network.clone());
        }
    }
    unused
}

/// Returns the endpoints whose sandbox is `missing`, with their networks. Their container is
/// either gone or still starting, which can take arbitrarily long.
fn without_sandbox(
    joined: &JoinedEndpoints,
    missing: &BTreeSet<PathBuf>,
) -> BTreeMap<EndpointId, NetworkId> {
    joined
        .iter()
        .filter(|(_, joined)| missing.contains(&joined.sandbox))
        .map(|(id, joined)| (id.clone(), joined.network.clone()))
        .collect()
}

/// Returns the endpoints and networks that Docker no longer knows. The endpoints' networks are
/// checked along with `networks`.
async fn forgotten(
    engine: &Engine,
    mut endpoints: BTreeMap<EndpointId, NetworkId>,
    mut networks: BTreeSet<NetworkId>,
) -> (BTreeSet<EndpointId>, BTreeSet<NetworkId>) {
    networks.extend(endpoints.values().cloned());

    let mut gone = BTreeSet::new();
    for network in networks {
        match engine.network(network.as_str()).await {
            Ok(inspected) => {
                // This includes the endpoints of containers that have not started yet.
                let known: BTreeSet<_> = inspected
                    .containers
                    .into_values()
                    .map(|container| container.endpoint_id)
                    .collect();
                endpoints.retain(|id, _| !known.contains(id.as_str()));
            }
            // The network is gone, and so are its endpoints.
            Err(error) if error.is_not_found() => {
                gone.insert(network);
            }
            Err(error) => {
                tracing::debug!(%error, %network, "failed to inspect network; keeping its endpoints");
                endpoints.retain(|_, on| *on != network);
            }
        }
    }

    (endpoints.into_keys().collect(), gone)
}

#[cfg(test)]
mod tests {
    use weave_common::types::SegmentId;
    use weave_docker::testing::FakeEngine;
    use weave_network::Joined;

    use super::*;

    fn endpoints() -> BTreeMap<EndpointId, NetworkId> {
        let on = |id: &str, network: &str| (id.parse().unwrap(), network.parse().unwrap());
        [on("e1", "n1"), on("e2", "n1"), on("e3", "n2")].into()
    }

    #[tokio::test]
    async fn an_endpoint_is_collected_if_its_network_is_gone_or_omits_it() {
        let network = r#"{"Id":"n1","Containers":{"c1":{"EndpointID":"e1"}}}"#;
        let fake = FakeEngine::start(Some("1.41"), [("/networks/n1", network)]);
        let (gone, without) = forgotten(&fake.engine(), endpoints(), BTreeSet::new()).await;
        assert_eq!(gone, ["e2", "e3"].map(|id| id.parse().unwrap()).into());
        assert_eq!(without, ["n2".parse().unwrap()].into());
    }

    #[test]
    fn an_endpoint_without_a_sandbox_is_a_candidate() {
        let endpoint = |id: &str, sandbox: &str| {
            let joined = Joined {
                network: "n1".parse().unwrap(),
                segment: SegmentId::of_name("n1"),
                subnets: Vec::new(),
                sandbox: sandbox.into(),
                resolves_names: true,
            };
            (id.parse().unwrap(), joined)
        };
        let running = endpoint("e1", "/run/docker/netns/app");
        let ended = endpoint("e2", "/run/docker/netns/nobody");
        let missing = [ended.1.sandbox.clone()].into();
        let found = without_sandbox(&[running, ended].into(), &missing);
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

    #[tokio::test]
    async fn nothing_is_collected_while_the_engine_is_unreachable() {
        let engine = Engine::new("/nonexistent/docker.sock");
        let networks = endpoints().into_values().collect();
        let gone = forgotten(&engine, endpoints(), networks).await;
        assert_eq!(gone, Default::default());
    }
}
