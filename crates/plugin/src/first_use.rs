//! Checks the labels and the IPAM options of a new local network.
//!
//! Docker passes few of them to a network driver, and its API lists a network only after the driver
//! has created it. The network's first endpoint is therefore the first thing that can be refused.

use weave_common::types::NetworkId;
use weave_docker::engine::{Engine, EngineError};
use weave_labels::keys::{self, Place};
use weave_network::Networks;
use weave_policy::Enforcer;

use super::error::CallError;
use super::shared_policy;

/// Checks a network that is about to get an endpoint, unless it has passed before.
///
/// # Errors
/// Fails if the network has a mistyped or misplaced key, or if Docker does not respond.
pub(super) async fn check(
    engine: &Engine,
    networks: &Networks,
    policy: &Enforcer,
    id: &NetworkId,
) -> Result<(), CallError> {
    let Some(spec) = networks.spec(id).filter(|spec| spec.options.is_unchecked) else {
        return Ok(());
    };
    let failed = |source| CallError::Unchecked {
        network: id.clone(),
        source,
    };

    let network = match engine.network(id.as_str()).await {
        Ok(network) => network,
        // Another program than Docker is calling the driver, so there is no name or label.
        Err(EngineError::Unreachable { .. } | EngineError::Refused { status: 404, .. }) => {
            return Ok(());
        }
        Err(error) => return Err(failed(error)),
    };
    keys::check(Place::NetworkLabel, network.labels.keys())?;
    keys::check(Place::IpamOption, keys::ipam_keys(&network))?;

    // The first container must not be open until the network is next compared with the others.
    if spec.options.access.allow.is_none()
        && let Some(access) = shared_policy::for_new_network(networks, policy, &spec.segment())
    {
        networks.set_access(id, access).await?;
    }
    Ok(networks.set_checked(id).await?)
}
