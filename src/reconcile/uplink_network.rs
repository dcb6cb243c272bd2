//! Keeps the Docker network on the uplink bridge in existence for as long as containers on this
//! host are routed through a gateway. `docker network prune` removes it, since it has no containers.

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::context::Context;
use crate::common::warnings::Warning;
use crate::docker::engine::{EngineError, Network, found};
use crate::gateway::{Gateways, UPLINK_NETWORK, UplinkNetwork};
use crate::linux::interfaces::UPLINK_BRIDGE;

/// Delay before another attempt after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

const TOPIC: &str = "uplink network";

#[derive(Debug, Error)]
enum UplinkError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("another network has that name")]
    NameInUse,
}

/// Runs until shutdown.
pub(super) async fn maintain(context: Arc<Context>) {
    let mut needed = context.gateways.needed_uplink();
    let mut networks = context.docker.networks.clone();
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
        if wanted == UplinkNetwork::Absent && !may_exist {
            context.gateways.set_uplink(UplinkNetwork::Absent);
        } else if let Err(error) = reconcile(&context, wanted).await {
            debug!(%error, "failed to update the network {UPLINK_NETWORK}");
            context.warnings.note(TOPIC, warning(wanted, &error));
            sleep(RETRY_DELAY).await;
            continue;
        }
        may_exist = wanted != UplinkNetwork::Absent;
        context.warnings.clear(TOPIC);

        let changed = tokio::select! {
            changed = needed.changed() => changed,
            changed = networks.changed() => changed,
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

async fn reconcile(context: &Context, wanted: UplinkNetwork) -> Result<(), UplinkError> {
    let Context {
        engine, gateways, ..
    } = context;

    if let Some(network) = found(engine.network(UPLINK_NETWORK).await)? {
        if !is_ours(&network) {
            return Err(UplinkError::NameInUse);
        }

        let actual = if network.subnets().any(|subnet| subnet.addr().is_ipv6()) {
            UplinkNetwork::DualStack
        } else {
            UplinkNetwork::Ipv4
        };
        if wanted != UplinkNetwork::Absent && actual >= wanted {
            gateways.set_uplink(actual);
            return Ok(());
        }

        // From here on, starting containers wait for the next network.
        gateways.set_uplink(UplinkNetwork::Absent);
        found(engine.remove_network(&network.id).await)?;
    }

    gateways.set_uplink(UplinkNetwork::Absent);
    if wanted != UplinkNetwork::Absent {
        debug!(?wanted, "creating the network {UPLINK_NETWORK}");
        engine.create_network(&wanted.definition()).await?;
        gateways.set_uplink(wanted);
    }
    Ok(())
}

fn warning(wanted: UplinkNetwork, error: &UplinkError) -> Option<Warning> {
    // An Engine that is restarting restores the network by itself.
    let is_unreachable = matches!(error, UplinkError::Engine(EngineError::Unreachable { .. }));
    if wanted == UplinkNetwork::Absent || is_unreachable {
        return None;
    }

    let message = format!(
        "containers with a gateway cannot connect to the outside, because the Docker network \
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
