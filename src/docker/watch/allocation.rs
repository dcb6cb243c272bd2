//! Networks that a swarm's managers could not allocate because this plugin was disabled.
//!
//! No container gets onto such a network, and nothing in Docker's API shows it. Swarm tries again only after five
//! minutes, or once it has freed another network that it had allocated (swarmkit, `manager/allocator/network.go`). So a
//! network is made here and removed, as an operator would do by hand. That is repeated until swarm was seen to allocate
//! it: an answer that is missing or late decides nothing.

use std::time::Duration;

use serde_json::json;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::docker::engine::{Engine, EngineError, Network};
use crate::docker::mirror::Swarm;

/// The name of the network that is made and removed. It is always the same, so that one which could not be removed
/// goes with the next attempt.
const NAME: &str = "weave-allocation";

/// How long each attempt lasts, in seconds: together about as long as swarm waits by itself. Swarm allocates within
/// milliseconds unless it is busy, but an Engine takes a plugin for disabled during its first half second.
const ATTEMPTS: [u64; 9] = [1, 1, 2, 4, 8, 16, 32, 64, 128];

/// How often it is looked whether the network is allocated.
const LOOK: Duration = Duration::from_millis(100);

/// Why an attempt may have had no effect.
#[derive(Debug, Error)]
enum AttemptError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("swarm did not allocate the network {NAME} in time")]
    NotAllocated,
}

/// Lets swarm try again, where this engine is the manager that allocates, to allocate what it could not of this driver.
pub async fn repeat(engine: Engine, driver: String, mut swarm: watch::Receiver<Option<Swarm>>) {
    for seconds in ATTEMPTS {
        // A manager that comes to lead later allocates all networks then.
        if !leads(&mut swarm).await {
            return;
        }
        let end = Instant::now() + Duration::from_secs(seconds);
        match attempt(&engine, &driver, end).await {
            Ok(()) => return,
            Err(error) => tracing::debug!(%error, "swarm has yet to allocate again"),
        }
        sleep_until(end).await;
    }
    tracing::warn!(
        "swarm may need five minutes until containers can join its networks of this plugin"
    );
}

/// Waits until it is known whether this engine leads its swarm.
async fn leads(swarm: &mut watch::Receiver<Option<Swarm>>) -> bool {
    let told = |swarm: &Option<Swarm>| swarm.as_ref().and_then(Swarm::leads);
    let known = swarm.wait_for(|swarm| told(swarm).is_some()).await;
    known.is_ok_and(|swarm| told(&swarm) == Some(true))
}

/// Makes the network, waits until `end` at most for swarm to allocate it, and removes it.
async fn attempt(engine: &Engine, driver: &str, end: Instant) -> Result<(), AttemptError> {
    let networks = engine.all_networks().await?;
    if networks.iter().any(|network| network.name == NAME) {
        // It proves nothing: another leader may have allocated it.
        engine.remove_network(NAME).await?;
    }
    if !networks.iter().any(|network| may_wait(network, driver)) {
        return Ok(());
    }
    // Without the scope, a driver of local scope would get a network that swarm never sees.
    let definition =
        json!({ "Name": NAME, "CheckDuplicate": true, "Driver": driver, "Scope": "swarm" });
    engine.create_network(&definition).await?;
    let outcome = allocation(engine, end).await;
    engine.remove_network(NAME).await?;
    outcome
}

/// Whether swarm needs this driver to allocate the network, or may need it.
fn may_wait(network: &Network, driver: &str) -> bool {
    network.scope == "swarm"
        && (network.driver == driver || network.ipam.driver == driver || !was_allocated(network))
}

/// Waits until swarm has allocated the network, until `end` at most.
async fn allocation(engine: &Engine, end: Instant) -> Result<(), AttemptError> {
    while !was_allocated(&engine.network(NAME).await?) {
        if Instant::now() >= end {
            return Err(AttemptError::NotAllocated);
        }
        sleep(LOOK).await;
    }
    Ok(())
}

/// Whether any leader has allocated a swarm's network: only then does the Engine name its driver (moby,
/// `daemon/cluster/convert/network.go`).
fn was_allocated(network: &Network) -> bool {
    !network.driver.is_empty()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::docker::engine::tests::FakeEngine;

    const OURS: &str = r#"[{"Name":"web","Scope":"swarm","Driver":"ours"}]"#;
    const ALLOCATED: &str = r#"{"Driver":"ours"}"#;
    const CREATE: &str = "/networks/create";
    const ITSELF: &str = "/networks/weave-allocation";

    /// The outcome of an attempt on an Engine with these networks, and what it was asked after their list.
    async fn attempt_with(networks: &str, made: &str) -> (Result<(), AttemptError>, Vec<String>) {
        let answers = [("/networks", networks), (CREATE, "{}"), (ITSELF, made)];
        let fake = FakeEngine::start(None, answers);
        let engine = fake.engine().with_deadline(Duration::from_secs(600));
        let outcome = attempt(&engine, "ours", Instant::now()).await;
        let mut asked = fake.asked();
        asked.retain(|path| path.starts_with("/networks/"));
        (outcome, asked)
    }

    #[tokio::test]
    async fn an_attempt_counts_only_if_swarm_has_allocated_its_network() {
        let (outcome, asked) = attempt_with(OURS, ALLOCATED).await;
        outcome.unwrap();
        assert_eq!(asked, [CREATE, ITSELF, ITSELF]);

        let (outcome, asked) = attempt_with(OURS, "{}").await;
        assert!(matches!(outcome, Err(AttemptError::NotAllocated)));
        assert_eq!(asked, [CREATE, ITSELF, ITSELF]);
    }

    #[tokio::test]
    async fn a_network_that_an_earlier_attempt_left_is_made_anew() {
        let left = OURS.replace("web", NAME);
        let (outcome, asked) = attempt_with(&left, ALLOCATED).await;
        outcome.unwrap();
        assert_eq!(asked, [ITSELF, CREATE, ITSELF, ITSELF]);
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
            let (outcome, asked) = attempt_with(&format!("[{{{network}}}]"), ALLOCATED).await;
            outcome.unwrap();
            assert_eq!(!asked.is_empty(), expected, "{network}");
        }
    }

    #[test]
    fn a_manager_that_does_not_know_the_leader_waits() {
        let mut manager = Swarm::default();
        manager.info.local_node_state = "active".to_owned();
        manager.info.control_available = true;
        let (told, mut swarm) = watch::channel(Some(manager.clone()));
        let mut leads = pin!(leads(&mut swarm));
        let mut poll = || leads.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll().is_pending());
        manager.nodes = serde_json::from_str(r#"[{"ManagerStatus":{"Leader":true}}]"#).unwrap();
        told.send_replace(Some(manager));
        assert_eq!(poll(), true.into());
    }
}
