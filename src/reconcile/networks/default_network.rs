//! Creates the default `weave` network, and recreates it after its removal.

use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::sleep;
use weave_common::backoff::Backoff;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_docker::engine::{Engine, EngineError, Network};
use weave_ipam::pools::DEFAULT_NETWORK;
use weave_plugin::default_network::{LEGACY_DRIVER, NameInSwarm, NetworkError, check, definition};

/// Delay before a failed creation is retried. The Engine API becomes available within seconds of
/// the plugin starting.
const BACKOFF: Backoff = Backoff::exponential(Duration::from_millis(250), Duration::from_secs(10));

/// How long the name stays free on a manager after the network's removal, so that the next command
/// can give it to a swarm network. The API proxy waits for longer than this.
const MANAGER_DELAY: Duration = Duration::from_secs(3);

/// Ensures that the `weave` network exists while `wanted` is true, and warns if that fails.
///
/// The network is recreated after removal, for example by `docker system prune` while it has no
/// running containers. Transient Engine errors produce a warning only once the backoff has reached
/// its maximum. `networks` is the Engine's current network list. The network is not created while
/// the swarm may have one of that name, which it would hide.
pub(super) async fn reconcile(
    engine: Engine,
    subnet: IpNet,
    mut wanted: watch::Receiver<bool>,
    mut networks: watch::Receiver<Option<Vec<Network>>>,
    mut name: watch::Receiver<NameInSwarm>,
    warnings: Warnings,
) {
    let source = warnings.source("network weave");
    let mut retries = 0;
    let mut did_exist = false;
    loop {
        let existing = networks
            .borrow_and_update()
            .iter()
            .flatten()
            .find(|network| network.name == DEFAULT_NETWORK)
            .cloned();
        let in_swarm = *name.borrow_and_update();
        let is_free = matches!(in_swarm, NameInSwarm::Free | NameInSwarm::MayBeTaken);
        let is_wanted = *wanted.borrow_and_update() && is_free;

        let was_removed = did_exist && existing.is_none();
        did_exist = existing.is_some();
        if was_removed && in_swarm == NameInSwarm::MayBeTaken {
            sleep(MANAGER_DELAY).await;
            continue;
        }

        let result = if !is_wanted {
            Ok(())
        } else if let Some(existing) = &existing {
            check(existing, subnet)
        } else {
            create(&engine, subnet).await
        };

        // Keep polling after a creation: the network may be removed before Docker ever lists it.
        let needs_poll = result.is_err() || (is_wanted && existing.is_none());

        match result {
            Ok(()) => {
                source.clear();
                retries = 0;
            }
            Err(NetworkError::Transient(error)) if !BACKOFF.is_at_max(retries) => {
                tracing::debug!(%error, "failed to create network {DEFAULT_NETWORK}; retrying");
            }
            Err(error) => source.set(warning(&error)),
        }

        tokio::select! {
            changed = wanted.changed() => if changed.is_err() {
                return;
            },
            Ok(()) = networks.changed() => {}
            Ok(()) = name.changed() => {}
            () = sleep(BACKOFF.delay(retries)), if needs_poll => retries += 1,
        }
    }
}

fn warning(error: &NetworkError) -> Warning {
    let remedy = format!(
        "the daemon keeps retrying; meanwhile, create a network with a different name using \
         `docker network create -d {LEGACY_DRIVER} --ipam-driver {LEGACY_DRIVER} --subnet SUBNET`"
    );
    let message = format!("Docker network `weave` is missing or misconfigured: {error}");
    Warning::new(Code::DEFAULT_NETWORK, message, remedy)
}

/// Creates the `weave` network.
async fn create(engine: &Engine, subnet: IpNet) -> Result<(), NetworkError> {
    let network = definition(DEFAULT_NETWORK, LEGACY_DRIVER, subnet);
    match engine.create_network(&network).await {
        Ok(()) => {
            tracing::info!(%subnet, "created network {DEFAULT_NETWORK}");
            Ok(())
        }
        // The network exists, but the cached list does not include it yet.
        Err(error) if error.is_conflict() && error.to_string().contains("already exists") => Ok(()),
        // The Engine considers a plugin disabled until its socket responds.
        Err(error) if error.is_conflict() => Err(NetworkError::Transient(error)),
        Err(error @ EngineError::Refused { .. }) => Err(NetworkError::Rejected(error)),
        Err(error) => Err(NetworkError::Transient(error)),
    }
}

#[cfg(test)]
mod tests {
    use weave_docker::testing::FakeEngine;

    use super::*;

    fn free() -> watch::Receiver<NameInSwarm> {
        watch::channel(NameInSwarm::Free).1
    }

    async fn create(response: (&str, &str)) -> Result<(), NetworkError> {
        let fake = FakeEngine::start(Some("1.41"), [response]);
        super::create(&fake.engine(), "10.32.0.0/12".parse().unwrap()).await
    }

    #[tokio::test]
    async fn a_disabled_plugin_is_a_transient_error() {
        create(("/networks/create", "{}")).await.unwrap();

        let refused = create(("/none", "")).await.unwrap_err();
        assert!(matches!(refused, NetworkError::Rejected(_)), "{refused}");
        assert!(
            refused.to_string().contains("/networks/create"),
            "{refused}"
        );

        let disabled = r#"{"message":"plugin x/net-plugin:latest found but disabled"}"#;
        let error = create(("409 /networks/create", disabled))
            .await
            .unwrap_err();
        assert!(matches!(error, NetworkError::Transient(_)), "{error}");
        assert!(error.to_string().contains("found but disabled"), "{error}");
    }

    #[tokio::test]
    async fn a_removed_network_is_recreated() {
        let fake = FakeEngine::start(Some("1.41"), [("/networks/create", "{}")]);
        let (_always, wanted) = watch::channel(true);
        let (docker, networks) = watch::channel(None);
        let subnet = "10.32.0.0/12".parse().unwrap();
        let reconciler = reconcile(
            fake.engine(),
            subnet,
            wanted,
            networks,
            free(),
            Warnings::default(),
        );
        let reconciler = tokio::spawn(reconciler);
        let existing = Network {
            name: DEFAULT_NETWORK.to_owned(),
            ..Network::default()
        };
        let created = || {
            let requests = fake.requests().into_iter();
            requests.filter(|path| path.ends_with("/create")).count()
        };
        for times in 1..4 {
            while created() < times {
                for networks in [vec![existing.clone()], Vec::new()] {
                    docker.send_replace(Some(networks));
                    sleep(Duration::from_millis(1)).await;
                }
            }
        }
        reconciler.abort();
    }

    #[tokio::test]
    async fn warns_only_while_the_network_is_wanted() {
        let other = Network {
            name: DEFAULT_NETWORK.to_owned(),
            driver: "bridge".to_owned(),
            ..Network::default()
        };
        let (want, wanted) = watch::channel(false);
        let (warnings, networks) = (Warnings::default(), watch::channel(Some(vec![other])).1);
        let subnet = "10.32.0.0/12".parse().unwrap();
        let engine = Engine::new("/nonexistent/docker.sock");
        let reconciler = reconcile(engine, subnet, wanted, networks, free(), warnings.clone());
        let reconciler = tokio::spawn(reconciler);
        for is_wanted in [true, false] {
            want.send_replace(is_wanted);
            while warnings.all().is_empty() == is_wanted {
                sleep(Duration::from_millis(1)).await;
            }
            let of_driver = |warning: &Warning| warning.message.contains("driver bridge");
            assert!(warnings.all().iter().all(of_driver));
        }
        reconciler.abort();
    }
}
