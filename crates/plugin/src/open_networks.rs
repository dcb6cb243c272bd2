//! Refuses a container with the label `works.weave.allow` that another driver's network leaves open.
//!
//! Policy filters at our bridge ports, so it never sees what arrives through another interface.

use std::io;
use std::time::Duration;

use thiserror::Error;
use weave_common::labels::ContainerLabels;
use weave_common::types::{NetworkId, parse_bool};
use weave_docker::engine::{Engine, EngineError, Network, found};
use weave_labels::container_files::ContainerFiles;
use weave_labels::keys::TRUSTED;
use weave_labels::service_labels::Assigned;
use weave_network::{Networks, VNI_OPTION};
use weave_policy::{ALLOW, AUDIT};

/// Timeout for each request to Docker. A plugin call has time for several.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a container with the label `works.weave.allow` must not start.
#[derive(Debug, Error)]
pub enum OpenNetworkError {
    /// The container is on another driver's network.
    #[error(
        "cannot enforce the label {ALLOW}: the container is also on the {driver} network \
         {network}, where everyone can connect to it; put it only on Weave Net networks, or accept \
         that with the label {TRUSTED}=true"
    )]
    Open {
        /// The network's name.
        network: String,
        /// The network's driver.
        driver: String,
    },
    /// The container's networks are unknown.
    #[error(
        "cannot enforce the label {ALLOW}: cannot read the container's configuration in Docker's \
         data root: {0}; see `weave status`"
    )]
    Files(#[from] io::Error),
    /// The driver of one of its networks is unknown.
    #[error(
        "cannot enforce the label {ALLOW}: cannot inspect the container's networks: {0}; try again"
    )]
    Engine(#[from] EngineError),
}

/// Returns whether a container with these labels expects that only the listed sources can connect.
pub(super) fn expects_protection(labels: &ContainerLabels, service: &Assigned) -> bool {
    let is_set = |key| labels.own(key).map(parse_bool) == Some(Ok(true));
    let has_label = labels.own(ALLOW).is_some() || service.is_strict;
    has_label && !is_set(AUDIT) && !is_set(TRUSTED)
}

/// Checks a network of another driver, to which a protected container is connected.
///
/// # Errors
/// Fails if anyone can connect to the container there.
pub(super) fn check_foreign(network: &Network) -> Result<(), OpenNetworkError> {
    // Docker admits only the published ports on the ingress network, and those are explicit.
    if network.ingress || network.driver == "null" {
        return Ok(());
    }
    Err(OpenNetworkError::Open {
        network: network.name.clone(),
        driver: network.driver.clone(),
    })
}

/// Checks all networks of the protected container with this ID.
pub(super) async fn check(
    engine: &Engine,
    networks: &Networks,
    files: &ContainerFiles,
    id: &str,
) -> Result<(), OpenNetworkError> {
    // Refusing to connect a running container would close nothing. The status lists its gap.
    let stored = files.read(id).await?;
    if stored.state.is_running() || stored.networks.len() == 1 {
        return Ok(());
    }

    let has_spec = |id: &str| {
        id.parse()
            .is_ok_and(|id: NetworkId| networks.spec(&id).is_some())
    };
    let engine = engine.clone().with_timeout(REQUEST_TIMEOUT);
    for (name, id) in &stored.networks {
        if has_spec(id) {
            continue;
        }

        // A worker learns of a swarm's network only when Docker gets to connecting it.
        let Some(network) = found(engine.network(name).await)? else {
            continue;
        };
        if !has_spec(&network.id) && !network.options.contains_key(VNI_OPTION) {
            check_foreign(&network)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_enforced_label_of_the_users_own_expects_protection() {
        let allow = (ALLOW, "api");
        let expects = |own: &[_], image: &[_]| {
            expects_protection(&ContainerLabels::merged(own, image), &Assigned::default())
        };

        assert!(expects(&[allow], &[]));
        assert!(expects(&[allow], &[(TRUSTED, "true"), (AUDIT, "true")]));
        assert!(!expects(&[], &[allow]));
        assert!(!expects(&[allow, (TRUSTED, "true")], &[]));
        assert!(!expects(&[allow, (AUDIT, "true")], &[]));
    }
}
