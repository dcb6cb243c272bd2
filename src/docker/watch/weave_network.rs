//! The network `weave`, made through the Engine for users who do not want to make one themselves.

use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::docker::engine::{Engine, EngineError, Network, found};
use crate::docker::plugin::network_spec::MULTICAST_OPTION;
use crate::ipam::pools::{DEFAULT_NETWORK, NAME_OPTION};
use crate::warnings::{Warning, Warnings};

/// The driver of the network: a legacy one, as only these have networks of this engine alone beside a swarm's.
pub const LEGACY_DRIVER: &str = "weavemesh";

/// The names of our legacy drivers, which always have local scope.
pub(crate) const LEGACY_DRIVERS: [&str; 2] = [LEGACY_DRIVER, "weave"];

/// How long a request waits for a removed network to be recreated, which normally takes a fraction
/// of a second.
const RECREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which a waiting request checks for the network.
const RECREATE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The first pause after the network could not be made; it doubles up to [`LONGEST_PAUSE`]. The
/// Engine's API comes up within seconds of the plugin.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// Prefix of the warning that the network is missing or misconfigured. The cause follows it.
pub const WARNING_PREFIX: &str = "docker's network `weave` is not as it should be: ";

/// The topic of the warning about the network.
const TOPIC: &str = "network weave";

/// Sees to it, while `wanted`, that the network is there, also after somebody has removed it, as
/// `docker system prune` does while no container runs on it; warns of what keeps it from being. An
/// Engine that does not answer is told of when it should have come up. `networks` are those that Docker has.
pub async fn keep(
    engine: Engine,
    subnet: IpNet,
    mut wanted: watch::Receiver<bool>,
    mut networks: watch::Receiver<Option<Vec<Network>>>,
    warnings: Warnings,
) {
    let warn = |reason: String| {
        let remedy = format!(
            "it is tried again; `docker network create -d {LEGACY_DRIVER}` makes others, under other names"
        );
        let what = format!("{WARNING_PREFIX}{reason}");
        warnings.set(TOPIC, Warning::new(what, remedy));
    };
    let mut pause = FIRST_PAUSE;
    loop {
        let there = {
            let networks = networks.borrow_and_update();
            let mut networks = networks.iter().flatten();
            networks.find(|n| n.name == DEFAULT_NETWORK).cloned()
        };
        let is_wanted = *wanted.borrow_and_update();
        // One that was just made may be gone again before Docker has listed it.
        let is_settled = !is_wanted || there.is_some();
        let made = match there {
            _ if !is_wanted => Ok(Ok(())),
            Some(there) => Ok(check(&there, subnet)),
            None => create(&engine, subnet).await,
        };
        let is_done = is_settled && matches!(made, Ok(Ok(())));
        match made {
            Ok(Ok(())) => {
                warnings.clear(TOPIC);
                pause = FIRST_PAUSE;
            }
            Ok(Err(reason)) => warn(reason),
            Err(error) if pause < LONGEST_PAUSE => {
                tracing::debug!(%error, "the network {DEFAULT_NETWORK} has to wait");
            }
            Err(error) => warn(error.to_string()),
        }
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() {
                return;
            },
            Ok(()) = networks.changed() => {}
            () = sleep(pause), if !is_done => pause = (pause * 2).min(LONGEST_PAUSE),
        }
    }
}

/// Makes the network. The outer error is one that passes by itself, the inner one what the Engine refuses.
async fn create(engine: &Engine, subnet: IpNet) -> Result<Result<(), String>, EngineError> {
    let network = definition(DEFAULT_NETWORK, LEGACY_DRIVER, subnet);
    match engine.create_network(&network).await {
        Ok(()) => {
            tracing::info!(%subnet, "made the network {DEFAULT_NETWORK}");
            Ok(Ok(()))
        }
        // The Engine has yet to list it.
        Err(error) if error.is_conflict() && error.to_string().contains("already exists") => {
            Ok(Ok(()))
        }
        // The Engine does not take calls for this driver yet: it has a plugin disabled until its socket answers.
        Err(error) if error.is_conflict() => Err(error),
        Err(error @ EngineError::Refused { .. }) => Ok(Err(error.to_string())),
        Err(error) => Err(error),
    }
}

/// Whether the network of this name is ours, and has the subnet that the settings want: Docker keeps that of the settings
/// with which it was made.
pub fn check(there: &Network, wanted: IpNet) -> Result<(), String> {
    if there.driver != LEGACY_DRIVER {
        return Err(format!(
            "there is a network {DEFAULT_NETWORK} of driver {} already",
            there.driver
        ));
    }
    let mut subnets = there.subnets().peekable();
    if subnets.peek().is_none() || subnets.any(|subnet| subnet == wanted.trunc()) {
        return Ok(());
    }
    Err(format!(
        "it has another subnet than {wanted}, which the settings want: remove its containers, then `docker network rm \
         {DEFAULT_NETWORK}`; it comes back by itself"
    ))
}

/// What the network of a subnet is called that nobody has given a name.
pub(crate) fn name_of_subnet(subnet: IpNet) -> String {
    format!(
        "{DEFAULT_NETWORK}-{}-{}",
        subnet.addr(),
        subnet.prefix_len()
    )
}

/// Returns the subnet that [`name_of_subnet`] derived this name from, if any.
pub(crate) fn subnet_of_name(name: &str) -> Option<IpNet> {
    let (address, prefix_len) = name
        .strip_prefix(DEFAULT_NETWORK)?
        .strip_prefix('-')?
        .split_once('-')?;
    IpNet::new(address.parse().ok()?, prefix_len.parse().ok()?).ok()
}

/// Returns whether [`ensure`] would recreate this network without losing any setting.
pub(crate) fn has_our_definition(network: &Network) -> bool {
    // Some versions of Engine 28 add `enable_ipv4` and `enable_ipv6` to the options.
    let mut options = network
        .options
        .iter()
        .filter(|(name, _)| !name.starts_with("com.docker.network.enable_ip"));
    made_by_us(network)
        && network.driver == LEGACY_DRIVER
        && network.ipam.driver == LEGACY_DRIVER
        && !network.internal
        && matches!(&network.ipam.config[..], [config] if config.ip_range.is_empty())
        && options.all(|(name, value)| name == MULTICAST_OPTION && value == "true")
}

/// Creates the network for a subnet, unless one of this name exists.
pub(crate) async fn ensure(
    engine: &Engine,
    name: &str,
    driver: &str,
    subnet: IpNet,
) -> Result<(), EngineError> {
    match engine
        .create_network(&definition(name, driver, subnet))
        .await
    {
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
        if name != DEFAULT_NETWORK && subnet_of_name(&name).is_none() {
            continue;
        }
        let id = settings.network_id;
        let reference = if id.is_empty() { name } else { id };
        if found(engine.network(&reference).await)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a network of our driver was made without a user's asking for it.
pub fn made_by_us(network: &Network) -> bool {
    let mut subnets = network.subnets();
    network.name == DEFAULT_NETWORK || subnets.any(|subnet| network.name == name_of_subnet(subnet))
}

/// The definition of a network on the segment of its subnet, where operators attach containers too.
fn definition(name: &str, driver: &str, subnet: IpNet) -> Value {
    let options = match driver {
        // Weave Net's network `weave` had multicast.
        LEGACY_DRIVER => json!({ MULTICAST_OPTION: "true" }),
        _ => json!({}),
    };
    let mut network = json!({
        "Name": name,
        // Newer Engines always refuse a second network of this name.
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
    use serde::Deserialize;

    use super::*;
    use crate::docker::engine::tests::FakeEngine;

    fn check(there: &str) -> Result<(), String> {
        let there = serde_json::from_str(there).unwrap();
        super::check(&there, "10.32.0.0/12".parse().unwrap())
    }

    async fn create(answer: (&str, &str)) -> Result<Result<(), String>, EngineError> {
        let fake = FakeEngine::start(Some("1.41"), [answer]);
        super::create(&fake.engine(), "10.32.0.0/12".parse().unwrap()).await
    }

    #[test]
    fn a_network_of_the_same_name_that_is_not_ours_is_told_of() {
        assert_eq!(check(r#"{"Driver":"weavemesh"}"#), Ok(()));
        let other = check(r#"{"Driver":"bridge"}"#).unwrap_err();
        assert!(other.contains("driver bridge"), "{other}");
    }

    #[test]
    fn a_network_with_the_subnet_of_former_settings_is_told_of() {
        let with = |subnets: &[&str]| {
            let subnets = subnets.iter().map(|s| format!(r#"{{"Subnet":"{s}"}}"#));
            let config = subnets.collect::<Vec<_>>().join(",");
            check(&format!(
                r#"{{"Driver":"{LEGACY_DRIVER}","IPAM":{{"Config":[{config}]}}}}"#
            ))
        };
        let told = with(&["10.50.0.0/16"]).unwrap_err();
        assert!(told.contains("another subnet than 10.32.0.0/12"), "{told}");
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
    fn a_customised_network_is_not_ours_to_recreate() {
        let mut network = definition("weave", LEGACY_DRIVER, "10.32.0.0/12".parse().unwrap());
        let is_ours = |json: &Value| has_our_definition(&Network::deserialize(json).unwrap());
        assert!(is_ours(&network));
        network["Options"]["encrypted"] = json!("");
        assert!(!is_ours(&network));
    }

    #[test]
    fn networks_that_users_made_are_told_apart() {
        let ours = |name: &str| {
            let ipam = r#"{"Config":[{"Subnet":"10.9.0.0/16"}]}"#;
            let network = format!(r#"{{"Name":"{name}","IPAM":{ipam}}}"#);
            made_by_us(&serde_json::from_str(&network).unwrap())
        };
        assert!(ours("weave") && ours("weave-10.9.0.0-16"));
        assert!(!ours("web") && !ours("weave-10.8.0.0-16"));
    }

    #[tokio::test]
    async fn a_plugin_that_is_not_enabled_yet_is_no_reason_to_give_up() {
        assert_eq!(create(("/networks/create", "{}")).await.unwrap(), Ok(()));
        let refused = create(("/none", "")).await.unwrap().unwrap_err();
        assert!(refused.contains("/networks/create"), "{refused}");
        let disabled = r#"{"message":"plugin x/net-plugin:latest found but disabled"}"#;
        let error = create(("409 /networks/create", disabled)).await;
        let error = error.unwrap_err().to_string();
        assert!(error.contains("found but disabled"), "{error}");
    }

    #[tokio::test]
    async fn a_network_that_somebody_removes_is_made_again() {
        let fake = FakeEngine::start(Some("1.41"), [("/networks/create", "{}")]);
        let (_always, wanted) = watch::channel(true);
        let (docker, networks) = watch::channel(None);
        let subnet = "10.32.0.0/12".parse().unwrap();
        let keeper = keep(fake.engine(), subnet, wanted, networks, Warnings::default());
        let keeper = tokio::spawn(keeper);
        let there = Network {
            name: DEFAULT_NETWORK.to_owned(),
            ..Network::default()
        };
        let made = || {
            let asked = fake.asked().into_iter();
            asked.filter(|path| path.ends_with("/create")).count()
        };
        for times in 1..4 {
            while made() < times {
                for networks in [vec![there.clone()], Vec::new()] {
                    docker.send_replace(Some(networks));
                    sleep(Duration::from_millis(1)).await;
                }
            }
        }
        keeper.abort();
    }

    #[tokio::test]
    async fn what_keeps_the_network_from_being_is_told_while_it_is_wanted() {
        let other = Network {
            name: DEFAULT_NETWORK.to_owned(),
            driver: "bridge".to_owned(),
            ..Network::default()
        };
        let (want, wanted) = watch::channel(false);
        let (warnings, networks) = (Warnings::default(), watch::channel(Some(vec![other])).1);
        let subnet = "10.32.0.0/12".parse().unwrap();
        let engine = Engine::new("/nonexistent/docker.sock");
        let keeper = keep(engine, subnet, wanted, networks, warnings.clone());
        let keeper = tokio::spawn(keeper);
        for is_wanted in [true, false] {
            want.send_replace(is_wanted);
            while warnings.all().is_empty() == is_wanted {
                sleep(Duration::from_millis(1)).await;
            }
            let of_driver = |warning: &Warning| warning.what.contains("driver bridge");
            assert!(warnings.all().iter().all(of_driver));
        }
        keeper.abort();
    }
}
