//! Keeps the Docker network on the uplink bridge in existence for as long as this host has
//! gateways in use. `docker network prune` removes it, since it has no containers.

use std::time::Duration;

use thiserror::Error;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::common::task::blocking;
use crate::common::tick;
use crate::common::warnings::{Warning, Warnings};
use crate::docker::engine::{Engine, EngineError, Network, found, parse_version};
use crate::docker::mirror::Mirror;
use crate::gateway::iptables;
use crate::gateway::{Gateways, UPLINK_NETWORK, UplinkNetwork};
use crate::linux::interfaces::UPLINK_BRIDGE;

/// Delay before another attempt after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Interval between checks of the rule that older Engines need. They drop it when they start, and
/// when firewalld reloads.
const RULE_INTERVAL: Duration = Duration::from_secs(2);

/// The first version of the Engine that can make a network unprotected.
const UNPROTECTED_SINCE: (u16, u16) = (28, 0);

const TOPIC: &str = "uplink network";

#[derive(Debug, Error)]
enum UplinkError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("another network has that name")]
    NameInUse,
}

/// What [`maintain`] needs.
#[derive(Debug)]
pub(super) struct Dependencies {
    pub docker: Mirror,
    pub engine: Engine,
    pub gateways: Gateways,
    pub warnings: Warnings,
}

/// Runs until shutdown.
pub(super) async fn maintain(deps: Dependencies) {
    let mut needed = deps.gateways.needed_uplink();
    let mut networks = deps.docker.networks.clone();
    // The Engine may have been upgraded when it returns.
    let mut is_connected = deps.docker.is_connected.clone();
    if networks.wait_for(Option::is_some).await.is_err() {
        return;
    }

    // The mirror may not have seen a network that has only just been created.
    let mut may_exist = false;
    loop {
        may_exist |= networks.borrow_and_update().iter().flatten().any(is_ours);
        if may_exist {
            // A container that restarts needs it again in a moment.
            let is_needed = needed.wait_for(|needed| *needed != UplinkNetwork::Absent);
            let _ = timeout(Gateways::LINGER, is_needed).await;
        }

        let wanted = *needed.borrow_and_update();
        is_connected.mark_unchanged();
        let mut needs_rule = false;
        if wanted == UplinkNetwork::Absent && !may_exist {
            deps.gateways.set_uplink(UplinkNetwork::Absent);
        } else {
            match reconcile(&deps, wanted).await {
                Ok(is_unprotected) => needs_rule = !is_unprotected,
                Err(error) => {
                    debug!(%error, "failed to update the network {UPLINK_NETWORK}");
                    deps.warnings.note(TOPIC, warning(wanted, &error));
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }
        }
        may_exist = wanted != UplinkNetwork::Absent;
        deps.warnings.clear(TOPIC);

        let changed = tokio::select! {
            changed = needed.changed() => changed,
            changed = networks.changed() => changed,
            changed = is_connected.changed() => changed,
            () = keep_rule(wanted), if needs_rule && may_exist => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Returns whether a Docker network is the one on the uplink bridge.
pub(crate) fn is_ours(network: &Network) -> bool {
    network.name == UPLINK_NETWORK && network.options.values().any(|name| name == UPLINK_BRIDGE)
}

/// Creates, replaces or removes the network. Returns whether the Engine can make it unprotected.
async fn reconcile(deps: &Dependencies, wanted: UplinkNetwork) -> Result<bool, UplinkError> {
    let Dependencies {
        engine, gateways, ..
    } = deps;

    // Engine 26 accepts the option for that and ignores it, also after an upgrade.
    let version = parse_version(&engine.version().await?.version);
    let is_unprotected = version.is_none_or(|version| version >= UNPROTECTED_SINCE);
    let report = async |actual| {
        if !is_unprotected {
            blocking(move || iptables::allow(actual)).await;
        }
        gateways.set_uplink(actual);
    };

    if let Some(network) = found(engine.network(UPLINK_NETWORK).await)? {
        if !is_ours(&network) {
            return Err(UplinkError::NameInUse);
        }

        let actual = if network.subnets().any(|subnet| subnet.addr().is_ipv6()) {
            UplinkNetwork::DualStack
        } else {
            UplinkNetwork::Ipv4
        };
        let was_unprotected = UplinkNetwork::is_unprotected(&network.options);
        if wanted != UplinkNetwork::Absent && actual >= wanted && was_unprotected == is_unprotected
        {
            report(actual).await;
            return Ok(is_unprotected);
        }

        // From here on, starting containers wait for the next network.
        gateways.set_uplink(UplinkNetwork::Absent);
        found(engine.remove_network(&network.id).await)?;
    }

    gateways.set_uplink(UplinkNetwork::Absent);
    if !is_unprotected {
        blocking(iptables::revoke).await;
    }
    if wanted != UplinkNetwork::Absent {
        debug!(?wanted, "creating the network {UPLINK_NETWORK}");
        engine
            .create_network(&wanted.definition(is_unprotected))
            .await?;
        report(wanted).await;
    }
    Ok(is_unprotected)
}

/// Restores the rule that older Engines need, until it is cancelled.
async fn keep_rule(network: UplinkNetwork) {
    loop {
        tick::sleep(RULE_INTERVAL).await;
        blocking(move || iptables::allow(network)).await;
    }
}

fn warning(wanted: UplinkNetwork, error: &UplinkError) -> Option<Warning> {
    // An Engine that is restarting restores the network by itself.
    let is_unreachable = matches!(error, UplinkError::Engine(EngineError::Unreachable { .. }));
    if wanted == UplinkNetwork::Absent || is_unreachable {
        return None;
    }

    let message = format!(
        "published ports and containers with a gateway are cut off, because the Docker network \
         {UPLINK_NETWORK} cannot be created: {error}"
    );
    let remedy = if message.contains("iptables") {
        "restart Docker, which may have lost its firewall rules"
    } else {
        "remove any network that has its name or its subnet 169.254.64.0/18; the daemon keeps \
         retrying"
    };
    Some(Warning::new(message, remedy))
}
