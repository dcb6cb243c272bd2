//! Creates and maintains the default `weave` network and the per-subnet networks for `WEAVE_CIDR`.

use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Value, json};
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::common::backoff::Backoff;
use crate::common::warnings::{Warning, Warnings};
use crate::docker::engine::{Engine, EngineError, Network, found};
use crate::docker::keys::MULTICAST_OPTION;
use crate::ipam::pools::{DEFAULT_NETWORK, NAME_OPTION};

/// The driver of the `weave` network. It is a legacy plugin, because only those can provide local
/// networks while the managed plugin provides swarm networks.
pub(crate) const LEGACY_DRIVER: &str = "weavemesh";

/// The names of our legacy drivers, which always have local scope.
pub(crate) const LEGACY_DRIVERS: [&str; 2] = [LEGACY_DRIVER, "weave"];

/// How long a request waits for a removed network to be recreated, which normally takes a fraction
/// of a second.
const RECREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which a waiting request checks for the network.
const RECREATE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Delay before a failed creation is retried. The Engine API becomes available within seconds of
/// the plugin starting.
const BACKOFF: Backoff = Backoff::exponential(Duration::from_millis(250), Duration::from_secs(10));

/// Prefix of the warning that the network is missing or misconfigured. The cause follows it.
pub(crate) const WARNING_PREFIX: &str = "Docker network `weave` is missing or misconfigured: ";

/// The topic of the warning about the network.
const TOPIC: &str = "network weave";

/// The reason why the network `weave` is missing or misconfigured.
#[derive(Debug, Error)]
pub(crate) enum NetworkError {
    #[error("a network named {DEFAULT_NETWORK} already exists with driver {driver}")]
    OtherDriver { driver: String },
    #[error(
        "its subnet differs from the configured {wanted}: remove its containers and run `docker \
         network rm {DEFAULT_NETWORK}`; the daemon then recreates it"
    )]
    OtherSubnet { wanted: IpNet },
    /// The Engine has refused to create the network.
    #[error(transparent)]
    Rejected(EngineError),
    /// The Engine is not ready to create the network.
    #[error(transparent)]
    Transient(EngineError),
}

/// Ensures that the `weave` network exists while `wanted` is true, and warns if that fails.
///
/// The network is recreated after removal, for example by `docker system prune` while it has no
/// running containers. Transient Engine errors produce a warning only once the backoff has reached
/// its maximum. `networks` is the Engine's current network list.
pub(super) async fn reconcile(
    engine: Engine,
    subnet: IpNet,
    mut wanted: watch::Receiver<bool>,
    mut networks: watch::Receiver<Option<Vec<Network>>>,
    warnings: Warnings,
) {
    let mut retries = 0;
    loop {
        let existing = networks
            .borrow_and_update()
            .iter()
            .flatten()
            .find(|network| network.name == DEFAULT_NETWORK)
            .cloned();
        let is_wanted = *wanted.borrow_and_update();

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
                warnings.clear(TOPIC);
                retries = 0;
            }
            Err(NetworkError::Transient(error)) if !BACKOFF.is_at_max(retries) => {
                tracing::debug!(%error, "failed to create network {DEFAULT_NETWORK}; retrying");
            }
            Err(error) => warnings.set(TOPIC, warning(&error)),
        }

        tokio::select! {
            changed = wanted.changed() => if changed.is_err() {
                return;
            },
            Ok(()) = networks.changed() => {}
            () = sleep(BACKOFF.delay(retries)), if needs_poll => retries += 1,
        }
    }
}

fn warning(error: &NetworkError) -> Warning {
    let remedy = format!(
        "the daemon keeps retrying; meanwhile, create a network with a different name using \
         `docker network create -d {LEGACY_DRIVER} --ipam-driver {LEGACY_DRIVER} --subnet SUBNET`"
    );
    Warning::new(format!("{WARNING_PREFIX}{error}"), remedy)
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

/// Checks that an existing `weave` network uses our driver and the configured subnet.
///
/// Docker keeps a network's original subnet when our settings change.
pub(crate) fn check(existing: &Network, wanted: IpNet) -> Result<(), NetworkError> {
    if existing.driver != LEGACY_DRIVER {
        let driver = existing.driver.clone();
        return Err(NetworkError::OtherDriver { driver });
    }

    let subnets: Vec<_> = existing.subnets().collect();
    if !subnets.is_empty() && !subnets.contains(&wanted.trunc()) {
        return Err(NetworkError::OtherSubnet { wanted });
    }
    Ok(())
}

/// Returns the name of the automatically created network for `subnet`.
pub(crate) fn name_of_subnet(subnet: IpNet) -> String {
    format!(
        "{DEFAULT_NETWORK}-{}-{}",
        subnet.addr(),
        subnet.prefix_len()
    )
}

/// Returns the subnet that [`name_of_subnet`] derived this name from, if any.
pub(super) fn subnet_of_name(name: &str) -> Option<IpNet> {
    let (address, prefix_len) = name
        .strip_prefix(DEFAULT_NETWORK)?
        .strip_prefix('-')?
        .split_once('-')?;
    IpNet::new(address.parse().ok()?, prefix_len.parse().ok()?).ok()
}

/// Returns whether the daemon creates the network of this name when it is needed.
pub(super) fn is_automatic_name(name: &str) -> bool {
    name == DEFAULT_NETWORK || subnet_of_name(name).is_some()
}

/// Creates the network for a subnet, unless one of this name exists.
pub(crate) async fn ensure(
    engine: &Engine,
    name: &str,
    driver: &str,
    subnet: IpNet,
) -> Result<(), EngineError> {
    let network = definition(name, driver, subnet);
    match engine.create_network(&network).await {
        Err(error) if error.is_conflict() => Ok(()),
        result => result,
    }
}

/// Lists all networks, waiting briefly for the network `weave` in case it has just been pruned.
pub(crate) async fn list_once_present(engine: &Engine) -> Result<Vec<Network>, EngineError> {
    let deadline = Instant::now() + RECREATE_TIMEOUT;
    loop {
        let networks = engine.all_networks().await?;
        if networks.iter().any(|n| n.name == DEFAULT_NETWORK) || Instant::now() >= deadline {
            return Ok(networks);
        }
        sleep(RECREATE_POLL_INTERVAL).await;
    }
}

/// Waits briefly until the automatically created networks of a container exist, and the container
/// no longer refers to removed ones. The start request that follows reports any remaining problem.
pub(crate) async fn wait_until_startable(engine: &Engine, container: &str) {
    let poll = async {
        while matches!(is_startable(engine, container).await, Ok(false)) {
            sleep(RECREATE_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(RECREATE_TIMEOUT, poll).await;
}

async fn is_startable(engine: &Engine, container: &str) -> Result<bool, EngineError> {
    let networks = engine.container(container).await?.network_settings.networks;
    for (name, settings) in networks {
        if !is_automatic_name(&name) {
            continue;
        }

        // Docker looks a network up by name only if the container has no ID for it.
        let id = settings.network_id;
        let reference = if id.is_empty() { name } else { id };
        if found(engine.network(&reference).await)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether a network of our driver has the name of an automatically created network.
pub(crate) fn is_automatic(network: &Network) -> bool {
    let mut subnets = network.subnets();
    network.name == DEFAULT_NETWORK || subnets.any(|subnet| network.name == name_of_subnet(subnet))
}

/// Returns the creation request for a network on the segment of `subnet`, which it shares with
/// containers attached by `weave attach`.
fn definition(name: &str, driver: &str, subnet: IpNet) -> Value {
    let options = match driver {
        // The original Weave Net enabled multicast on its `weave` network.
        LEGACY_DRIVER => json!({ MULTICAST_OPTION: "true" }),
        _ => json!({}),
    };

    let mut network = json!({
        "Name": name,
        // Newer Engines always reject duplicate names.
        "CheckDuplicate": true,
        "Driver": driver,
        // `docker run` needs the flag on swarm networks only. On a local network it would make
        // `docker swarm leave` disconnect every container (moby#42877).
        "Attachable": !LEGACY_DRIVERS.contains(&driver),
        "Options": options,
        "IPAM": { "Driver": driver, "Config": [{ "Subnet": subnet }] },
    });
    if name == DEFAULT_NETWORK {
        network["IPAM"]["Options"] = json!({ NAME_OPTION: DEFAULT_NETWORK });
    }
    network
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::engine::tests::FakeEngine;

    fn check(existing: &str) -> Result<(), String> {
        let existing = serde_json::from_str(existing).unwrap();
        super::check(&existing, "10.32.0.0/12".parse().unwrap()).map_err(|error| error.to_string())
    }

    async fn create(response: (&str, &str)) -> Result<(), NetworkError> {
        let fake = FakeEngine::start(Some("1.41"), [response]);
        super::create(&fake.engine(), "10.32.0.0/12".parse().unwrap()).await
    }

    #[test]
    fn a_foreign_driver_is_reported() {
        assert_eq!(check(r#"{"Driver":"weavemesh"}"#), Ok(()));
        let other = check(r#"{"Driver":"bridge"}"#).unwrap_err();
        assert!(other.contains("driver bridge"), "{other}");
    }

    #[test]
    fn an_outdated_subnet_is_reported() {
        let with = |subnets: &[&str]| {
            let subnets = subnets.iter().map(|s| format!(r#"{{"Subnet":"{s}"}}"#));
            let config = subnets.collect::<Vec<_>>().join(",");
            check(&format!(
                r#"{{"Driver":"{LEGACY_DRIVER}","IPAM":{{"Config":[{config}]}}}}"#
            ))
        };
        let error = with(&["10.50.0.0/16"]).unwrap_err();
        assert!(error.contains("configured 10.32.0.0/12"), "{error}");
        assert_eq!(with(&["fd00::/64", "10.32.0.0/12"]), Ok(()));
    }

    #[test]
    fn a_subnet_is_recovered_from_its_network_name() {
        let subnet = "10.9.0.0/16".parse().unwrap();
        assert_eq!(subnet_of_name(&name_of_subnet(subnet)), Some(subnet));
        for other in ["weave", "weave-allocation", "weave-a-b", "web-10.9.0.0-16"] {
            assert_eq!(subnet_of_name(other), None, "{other}");
        }
    }

    #[test]
    fn user_networks_are_distinguished_from_automatic_ones() {
        let ours = |name: &str| {
            let ipam = r#"{"Config":[{"Subnet":"10.9.0.0/16"}]}"#;
            let network = format!(r#"{{"Name":"{name}","IPAM":{ipam}}}"#);
            is_automatic(&serde_json::from_str(&network).unwrap())
        };
        assert!(ours("weave") && ours("weave-10.9.0.0-16"));
        assert!(!ours("web") && !ours("weave-10.8.0.0-16"));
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
        let reconciler = reconcile(fake.engine(), subnet, wanted, networks, Warnings::default());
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
        let reconciler = reconcile(engine, subnet, wanted, networks, warnings.clone());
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
