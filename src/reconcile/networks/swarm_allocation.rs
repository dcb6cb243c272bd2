//! Makes the swarm retry allocations that failed while the plugin was disabled, or had no address.
//!
//! No container can join an unallocated network, and the API does not report the failure. Swarm
//! retries only after five minutes, or after it has freed another allocated network (swarmkit,
//! `manager/allocator/network.go`). This module triggers the retry by creating and removing a
//! temporary network. An attempt counts only if swarm was seen to allocate that network; it is
//! repeated after an error or a timeout.

use std::time::Duration;

use serde_json::json;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use weave_docker::engine::{Engine, EngineError, Network};
use weave_docker::mirror::Swarm;
use weave_ipam::Ipam;

/// The name of the temporary network. It is fixed, so that the next attempt can clean up after a
/// failed removal.
const TEMPORARY_NETWORK: &str = "weave-allocation";

/// The duration of each attempt in seconds. The total is close to swarm's own retry interval.
///
/// Swarm allocates within milliseconds unless it is busy, but the Engine considers a plugin
/// disabled for its first half second.
const ATTEMPT_SECONDS: [u64; 9] = [1, 1, 2, 4, 8, 16, 32, 64, 128];

/// Interval at which the temporary network is checked for allocation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which the leader checks whether a task that is waiting can now get an address.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The reason why an attempt may have had no effect.
#[derive(Debug, Error)]
enum AttemptError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("swarm did not allocate the network {TEMPORARY_NETWORK} in time")]
    NotAllocated,
}

/// Makes the swarm retry failed allocations for `driver` now, and whenever the allocator has gained
/// addresses that it was refused.
pub(super) async fn trigger_retries(
    engine: Engine,
    driver: String,
    ipam: Ipam,
    mut swarm: watch::Receiver<Option<Swarm>>,
) {
    loop {
        let recoveries = ipam.swarm_recoveries();
        trigger_retry(&engine, &driver, &mut swarm).await;

        while ipam.swarm_recoveries() == recoveries {
            let is_leader =
                |swarm: &Option<Swarm>| swarm.as_ref().and_then(Swarm::leads) == Some(true);
            if swarm.wait_for(is_leader).await.is_err() {
                return;
            }
            sleep(RECOVERY_POLL_INTERVAL).await;
        }
    }
}

/// Makes the swarm retry failed allocations for `driver`, if this Engine is the leader.
async fn trigger_retry(engine: &Engine, driver: &str, swarm: &mut watch::Receiver<Option<Swarm>>) {
    for seconds in ATTEMPT_SECONDS {
        // A manager that becomes leader later allocates all networks at that point.
        if !leads(swarm).await {
            return;
        }

        let end = Instant::now() + Duration::from_secs(seconds);
        match attempt(engine, driver, end).await {
            Ok(()) => return,
            Err(error) => tracing::debug!(%error, "failed to trigger swarm network allocation"),
        }
        sleep_until(end).await;
    }

    tracing::warn!(
        "failed to trigger swarm network allocation; containers may be unable to join this \
         plugin's swarm networks for up to five minutes"
    );
}

/// Waits until the leader is known, and returns whether it is this Engine.
async fn leads(swarm: &mut watch::Receiver<Option<Swarm>>) -> bool {
    let leadership = |swarm: &Option<Swarm>| swarm.as_ref().and_then(Swarm::leads);
    let known = swarm.wait_for(|swarm| leadership(swarm).is_some()).await;
    known.is_ok_and(|swarm| leadership(&swarm) == Some(true))
}

/// Creates the temporary network, waits for its allocation until `end`, and removes it.
async fn attempt(engine: &Engine, driver: &str, end: Instant) -> Result<(), AttemptError> {
    let networks = engine.all_networks().await?;

    // A leftover network proves nothing, because a previous leader may have allocated it.
    let has_leftover = networks
        .iter()
        .any(|network| network.name == TEMPORARY_NETWORK);
    if has_leftover {
        engine.remove_network(TEMPORARY_NETWORK).await?;
    }

    let is_needed = networks
        .iter()
        .any(|network| may_need_driver(network, driver));
    if !is_needed {
        tracing::debug!(driver, "no swarm network can be waiting for this plugin");
        return Ok(());
    }

    let definition = json!({
        "Name": TEMPORARY_NETWORK,
        "CheckDuplicate": true,
        "Driver": driver,
        // Otherwise a local-scope driver would get a network that swarm never sees.
        "Scope": "swarm",
    });
    engine.create_network(&definition).await?;

    // The removal is what triggers the retry. After a timeout, it merely cleans up.
    let outcome = wait_for_allocation(engine, end).await;
    engine.remove_network(TEMPORARY_NETWORK).await?;
    outcome
}

/// Returns whether allocating `network` may depend on `driver`.
fn may_need_driver(network: &Network, driver: &str) -> bool {
    network.scope == "swarm"
        && (network.driver == driver || network.ipam.driver == driver || !was_allocated(network))
}

/// Waits until swarm has allocated the temporary network, or fails at `end`.
async fn wait_for_allocation(engine: &Engine, end: Instant) -> Result<(), AttemptError> {
    while !was_allocated(&engine.network(TEMPORARY_NETWORK).await?) {
        if Instant::now() >= end {
            return Err(AttemptError::NotAllocated);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether any leader has allocated a swarm network. The Engine reports its driver only
/// after that (moby, `daemon/cluster/convert/network.go`).
fn was_allocated(network: &Network) -> bool {
    !network.driver.is_empty()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use weave_docker::testing::FakeEngine;

    use super::*;

    const OURS: &str = r#"[{"Name":"web","Scope":"swarm","Driver":"ours"}]"#;
    const ALLOCATED: &str = r#"{"Driver":"ours"}"#;
    const CREATE: &str = "/networks/create";
    const TEMPORARY: &str = "/networks/weave-allocation";

    /// Runs one attempt. Returns its outcome and the requests that followed the network list.
    async fn attempt_with(
        networks: &str,
        created: &str,
    ) -> (Result<(), AttemptError>, Vec<String>) {
        let responses = [
            ("/networks", networks),
            (CREATE, "{}"),
            (TEMPORARY, created),
        ];
        let fake = FakeEngine::start(None, responses);
        let engine = fake.engine().with_timeout(Duration::from_secs(600));
        let outcome = attempt(&engine, "ours", Instant::now()).await;
        let mut requests = fake.requests();
        requests.retain(|path| path.starts_with("/networks/"));
        (outcome, requests)
    }

    #[tokio::test]
    async fn an_attempt_counts_only_if_swarm_has_allocated_its_network() {
        let (outcome, requests) = attempt_with(OURS, ALLOCATED).await;
        outcome.unwrap();
        assert_eq!(requests, [CREATE, TEMPORARY, TEMPORARY]);

        let (outcome, requests) = attempt_with(OURS, "{}").await;
        assert!(matches!(outcome, Err(AttemptError::NotAllocated)));
        assert_eq!(requests, [CREATE, TEMPORARY, TEMPORARY]);
    }

    #[tokio::test]
    async fn a_leftover_network_is_recreated() {
        let left = OURS.replace("web", TEMPORARY_NETWORK);
        let (outcome, requests) = attempt_with(&left, ALLOCATED).await;
        outcome.unwrap();
        assert_eq!(requests, [TEMPORARY, CREATE, TEMPORARY, TEMPORARY]);
    }

    #[tokio::test]
    async fn only_networks_that_may_wait_for_this_plugin_lead_to_an_attempt() {
        for (network, expected) in [
            (r#""Scope":"swarm","Driver":"""#, true),
            (
                r#""Scope":"swarm","Driver":"overlay","IPAM":{"Driver":"ours"}"#,
                true,
            ),
            (r#""Scope":"swarm","Driver":"overlay""#, false),
            (r#""Scope":"local","Driver":"ours""#, false),
        ] {
            let (outcome, requests) = attempt_with(&format!("[{{{network}}}]"), ALLOCATED).await;
            outcome.unwrap();
            assert_eq!(!requests.is_empty(), expected, "{network}");
        }
    }

    #[test]
    fn a_manager_that_does_not_know_the_leader_waits() {
        let mut manager = Swarm::default();
        manager.info.local_node_state = "active".to_owned();
        manager.info.control_available = true;
        let (sender, mut swarm) = watch::channel(Some(manager.clone()));
        let mut leads = pin!(leads(&mut swarm));
        let mut poll = || leads.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll().is_pending());
        manager.nodes = serde_json::from_str(r#"[{"ManagerStatus":{"Leader":true}}]"#).unwrap();
        sender.send_replace(Some(manager));
        assert_eq!(poll(), true.into());
    }
}
