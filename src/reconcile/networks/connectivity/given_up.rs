//! Warns about the containers that Docker has stopped restarting because of our networks.
//!
//! A restart policy applies to a container that exits, but not to one that fails to start, as it
//! does while the plugin is stopped (moby#20363). No event announces that failure.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_common::tick;
use weave_common::warnings::Warning;
use weave_docker::engine::{Container, EngineError, Network, found};

use super::{Dependencies, arguments, is_own};

/// The minimum interval between two checks.
const MIN_INTERVAL: Duration = Duration::from_secs(4);

/// How long to wait for a change before checking anyway.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// The result of a check.
#[derive(Debug, Default)]
struct Findings {
    /// The names of the containers that Docker has given up on.
    given_up: BTreeSet<String>,
    /// The IDs of the exited containers that have no restart policy. There may be thousands, so
    /// they are inspected only once.
    without_policy: BTreeSet<String>,
    /// Whether the findings can change although no container starts or exits.
    is_unsettled: bool,
}

/// Maintains the warning until shutdown.
pub(in crate::reconcile::networks) async fn watch(deps: Dependencies) {
    let mut containers = deps.docker.containers.clone();
    let mut networks = deps.docker.networks.clone();
    let mut findings = Findings::default();

    while networks.wait_for(Option::is_some).await.is_ok() {
        containers.mark_unchanged();
        let listed = networks.borrow_and_update().clone().unwrap_or_default();
        match check(&deps, &listed, &findings.without_policy).await {
            Ok(current) => findings = current,
            Err(error) => {
                tracing::debug!(%error, "failed to check the stopped containers");
                findings.is_unsettled = true;
            }
        }
        deps.warnings
            .note("failed restarts", warning(&findings.given_up));

        tick::sleep(MIN_INTERVAL).await;
        if !findings.is_unsettled {
            tokio::select! {
                Ok(()) = containers.changed() => {}
                Ok(()) = networks.changed() => {}
                () = tick::sleep(MAX_INTERVAL) => {}
            }
        }
    }
}

async fn check(
    deps: &Dependencies,
    networks: &[Network],
    without_policy: &BTreeSet<String>,
) -> Result<Findings, EngineError> {
    let mut findings = Findings::default();
    for container in deps.engine.stopped_containers().await? {
        if without_policy.contains(&container.id) {
            findings.without_policy.insert(container.id);
            continue;
        }

        let drivers = own_drivers(&container, networks, deps.plugin.as_deref());
        if drivers.is_empty() {
            continue;
        }
        if container.state == "restarting" {
            findings.is_unsettled = true;
            continue;
        }

        let Some(detail) = found(deps.engine.container(&container.id).await)? else {
            continue;
        };
        if matches!(detail.host_config.restart_policy.name.as_str(), "" | "no") {
            findings.without_policy.insert(container.id);
        } else if detail.state.status == "exited" && is_our_fault(&detail.state.error, &drivers) {
            findings.given_up.insert(container.name().to_owned());
            findings.is_unsettled = true;
        }
    }
    Ok(findings)
}

/// Returns the drivers of our networks among those of `container`. Returns none if one of its
/// networks is missing, because `docker start` cannot succeed until that has been resolved.
fn own_drivers<'a>(
    container: &Container,
    networks: &'a [Network],
    plugin: Option<&str>,
) -> Vec<&'a str> {
    let mut drivers = Vec::new();
    for name in container.network_settings.networks.keys() {
        let Some(network) = networks.iter().find(|network| network.name == *name) else {
            return Vec::new();
        };
        if is_own(network, plugin) {
            drivers.push(network.driver.as_str());
        }
    }
    drivers
}

/// Returns whether an error of Docker points to one of our `drivers` or to a removed network. This
/// is a guess, and so must decide no more than a warning.
fn is_our_fault(error: &str, drivers: &[&str]) -> bool {
    let is_failed_call = error.contains("NetworkDriver.") || error.contains("IpamDriver.");
    let is_missing_plugin =
        error.contains("plugin") && drivers.iter().any(|driver| error.contains(driver));
    let is_missing_network = error.contains("network ") && error.contains(" not found");
    is_failed_call || is_missing_plugin || is_missing_network
}

fn warning(containers: &BTreeSet<String>) -> Option<Warning> {
    if containers.is_empty() {
        return None;
    }

    let names = arguments(containers);
    let message = format!(
        "Docker has given up restarting these containers, because it could not connect them to \
         their network: {names}"
    );
    let remedy = format!(
        "run `docker start {names}`, which names the cause if that persists, or remove them"
    );
    Some(Warning::new(message, remedy).see("docker-has-given-up-restarting"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_of_our_networks_are_reported() {
        let ours = [
            "Post \"http://plugin/IpamDriver.RequestAddress\": no such file or directory",
            "failed to create endpoint api on network own: NetworkDriver.CreateEndpoint: EOF",
            "legacy plugin: plugin \"weavemesh\" not found",
            "failed to set up container networking: network 4f2a not found",
        ];
        for error in ours {
            assert!(is_our_fault(error, &["weavemesh"]), "{error}");
        }

        let others = [
            "",
            "exec: \"serve\": executable file not found in $PATH: unknown",
            "error looking up volume plugin nfs: plugin \"nfs\" not found",
            "failed to set up container networking: port is already allocated",
        ];
        for error in others {
            assert!(!is_our_fault(error, &["weavemesh"]), "{error}");
        }
    }
}
