//! Checks the name, the labels, the policy and the IPAM options of a new local network.
//!
//! Docker passes few of them to a network driver, and its API lists a network only after the driver
//! has created it. The network's first endpoint is therefore the first thing that can be refused.

use weave_common::text::shell_quote;
use weave_common::types::NetworkId;
use weave_docker::engine::{Engine, EngineError, found};
use weave_labels::keys::{self, Place};
use weave_network::{NetworkSpec, Networks};
use weave_policy::{ALLOW, Enforcer};

use super::default_network::is_automatic;
use super::error::CallError;

/// Checks a network that is about to get an endpoint, unless it has passed before.
///
/// # Errors
/// Fails if the network has a mistyped or misplaced key, if its subnets would make it one with a
/// network of another name, if it lacks the policy of the other hosts, or if Docker does not respond.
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
    keys::check(Place::IpamOption, network.ipam.options.keys())?;

    // `WEAVE_CIDR` asks for a subnet's segment, whatever its networks are called.
    if spec.is_shared_by_subnets() && !is_automatic(&network) {
        let other = other_name(engine, networks, &spec, &network.name).await;
        if let Some(other) = other.map_err(failed)? {
            let network = network.name;
            return Err(CallError::MergedNetwork { network, other });
        }
    }

    if spec.options.access.allow.is_none()
        && let Some(rules) = policy.option_elsewhere(&spec.segment())
    {
        return Err(CallError::MissingPolicy {
            network: network.name,
            option: shell_quote(&format!("{ALLOW}={rules}")).to_string(),
        });
    }
    Ok(networks.set_checked(id).await?)
}

/// Describes a network on the segment of `spec` that is not called `name`, if any host has one.
async fn other_name(
    engine: &Engine,
    networks: &Networks,
    spec: &NetworkSpec,
    name: &str,
) -> Result<Option<String>, EngineError> {
    let segment = spec.segment();
    for local in networks.specs() {
        if local.id != spec.id
            && local.segment() == segment
            && !local.options.for_attachments
            && let Some(other) = found(engine.network(local.id.as_str()).await)?
            && other.name != name
        {
            return Ok(Some(format!("{} on this host", other.name)));
        }
    }

    let remote = networks
        .directory()
        .filter(|other| other.segment == segment);
    let other = remote.into_iter().find(|(other, _)| other != name);
    Ok(other.map(|(other, record)| format!("{other} on host {}", record.host)))
}
