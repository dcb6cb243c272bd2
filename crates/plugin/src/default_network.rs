//! Defines the default `weave` network and the per-subnet networks for `WEAVE_CIDR`.

use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Value, json};
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use weave_docker::engine::{Engine, EngineError, Network, found};
use weave_ipam::pools::{DEFAULT_NETWORK, NAME_OPTION};
use weave_labels::keys::MULTICAST_OPTION;

/// The driver of the `weave` network. It is a legacy plugin, because only those can provide local
/// networks while the managed plugin provides swarm networks.
pub const LEGACY_DRIVER: &str = "weavemesh";

/// The names of our legacy drivers, which always have local scope.
pub const LEGACY_DRIVERS: [&str; 2] = [LEGACY_DRIVER, "weave"];

/// How long a request waits for a removed network to be recreated, which normally takes a fraction
/// of a second.
const RECREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which a waiting request checks for the network.
const RECREATE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether this node's swarm has a network named `weave`, which a local one would hide.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NameInSwarm {
    /// The swarm's networks are not known yet.
    #[default]
    Unknown,
    /// It has none, or there is no swarm.
    Free,
    /// It has none, but this node is a manager, on which one can be created.
    MayBeTaken,
    /// It has one.
    Taken,
}

/// The reason why the network `weave` is missing or misconfigured.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum NetworkError {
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

/// Checks that an existing `weave` network uses our driver and the configured subnet.
///
/// Docker keeps a network's original subnet when our settings change. A swarm's network of that
/// name is the user's own, and takes the place of ours.
pub fn check(existing: &Network, wanted: IpNet) -> Result<(), NetworkError> {
    if existing.scope == "swarm" {
        return Ok(());
    }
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
pub fn name_of_subnet(subnet: IpNet) -> String {
    format!(
        "{DEFAULT_NETWORK}-{}-{}",
        subnet.addr(),
        subnet.prefix_len()
    )
}

/// Returns the subnet that [`name_of_subnet`] derived this name from, if any.
pub fn subnet_of_name(name: &str) -> Option<IpNet> {
    let (address, prefix_len) = name
        .strip_prefix(DEFAULT_NETWORK)?
        .strip_prefix('-')?
        .split_once('-')?;
    IpNet::new(address.parse().ok()?, prefix_len.parse().ok()?).ok()
}

/// Returns whether the daemon creates the network of this name when it is needed.
pub fn is_automatic_name(name: &str) -> bool {
    name == DEFAULT_NETWORK || subnet_of_name(name).is_some()
}

/// Creates the network for a subnet, unless one of this name exists.
pub async fn ensure(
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
pub async fn list_once_present(engine: &Engine) -> Result<Vec<Network>, EngineError> {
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
pub async fn wait_until_startable(engine: &Engine, container: &str) {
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

/// Returns whether a network of our driver is local, and has the name of an automatically created one.
pub fn is_automatic(network: &Network) -> bool {
    if network.scope == "swarm" {
        return false;
    }

    let mut subnets = network.subnets();
    network.name == DEFAULT_NETWORK || subnets.any(|subnet| network.name == name_of_subnet(subnet))
}

/// Returns the creation request for a network on the segment of `subnet`, which it shares with
/// containers attached by `weave attach`.
pub fn definition(name: &str, driver: &str, subnet: IpNet) -> Value {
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

    fn check(existing: &str) -> Result<(), String> {
        let existing = serde_json::from_str(existing).unwrap();
        super::check(&existing, "10.32.0.0/12".parse().unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_foreign_driver_is_reported() {
        assert_eq!(check(r#"{"Driver":"weavemesh"}"#), Ok(()));
        let other = check(r#"{"Driver":"bridge"}"#).unwrap_err();
        assert!(other.contains("driver bridge"), "{other}");
    }

    #[test]
    fn a_swarm_network_of_the_same_name_is_left_alone() {
        let network = r#"{"Name":"weave","Scope":"swarm","Driver":"weave:latest"}"#;
        assert_eq!(check(network), Ok(()));
        assert!(!is_automatic(&serde_json::from_str(network).unwrap()));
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
}
