//! Keeps the Docker network on the uplink bridge in existence for as long as this host has
//! gateways in use. `docker network prune` removes it, since it has no containers.

use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Value, json};
use thiserror::Error;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::debug;
use weave_common::backoff::Backoff;
use weave_common::task::blocking;
use weave_common::tick;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_docker::engine::{Engine, EngineError, Network, found, parse_address, parse_version};
use weave_docker::mirror::Mirror;
use weave_gateway::{
    Gateways, MAX_MTU, UPLINK_NETWORK, UplinkNetwork, iptables, loopback_client, uplink_address,
};
use weave_linux::interfaces::UPLINK_BRIDGE;
use weave_linux::ip_version::IpVersion;

/// Delay before another attempt after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Delay before another attempt at IPv6. Each one interrupts IPv4 for a moment.
const IPV6_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_secs(10), Duration::from_secs(3600));

/// Interval between checks of the rule that older Engines need. They drop it when they start, and
/// when firewalld reloads.
const RULE_INTERVAL: Duration = Duration::from_secs(2);

/// The first version of the Engine that can make a network unprotected.
const UNPROTECTED_SINCE: (u16, u16) = (28, 0);

/// The option that makes Docker forward connections from anywhere to a network, and its value. The
/// option's name ends with the IP version.
const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv";
const UNPROTECTED: &str = "nat-unprotected";

#[derive(Debug, Error)]
enum UplinkError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Create(EngineError),
    #[error("another network has that name")]
    NameInUse,
}

/// The dependencies of [`maintain`].
#[derive(Debug)]
pub(super) struct Dependencies {
    pub docker: Mirror,
    pub engine: Engine,
    pub gateways: Gateways,
    pub warnings: Warnings,
}

/// Runs until shutdown.
pub(super) async fn maintain(deps: Dependencies) {
    let mut uplink = deps.gateways.uplink();
    let mut networks = deps.docker.networks.clone();
    // The Engine may have been upgraded when it returns.
    let mut is_connected = deps.docker.is_connected.clone();
    if networks.wait_for(Option::is_some).await.is_err() {
        return;
    }

    let source = deps.warnings.source("uplink network");
    // The mirror may not have seen a network that has only just been created.
    let mut may_exist = false;
    // The warning about a dual-stack network that Docker has refused. IPv4 must not depend on that.
    let mut without_ipv6 = None;
    let (mut ipv6_failures, mut ipv6_retry) = (0, Instant::now());
    loop {
        may_exist |= networks.borrow_and_update().iter().flatten().any(is_ours);
        if may_exist {
            // A container that restarts needs it again in a moment.
            let is_needed = uplink.wait_for(|uplink| uplink.requested() != UplinkNetwork::Absent);
            let _ = timeout(Gateways::LINGER, is_needed).await;
        }

        let requested = uplink.borrow().requested();
        let mut wanted = requested;
        if wanted != UplinkNetwork::DualStack
            || !*is_connected.borrow()
            || ipv6_retry <= Instant::now()
        {
            without_ipv6 = None;
        } else if without_ipv6.is_some() {
            wanted = UplinkNetwork::Ipv4;
        }
        is_connected.mark_unchanged();
        let mut needs_rule = false;
        if wanted == UplinkNetwork::Absent && !may_exist {
            deps.gateways.set_uplink(UplinkNetwork::Absent);
        } else {
            match reconcile(&deps, wanted).await {
                Ok(is_unprotected) => needs_rule = !is_unprotected,
                Err(UplinkError::Create(error @ EngineError::Refused { .. }))
                    if wanted == UplinkNetwork::DualStack && !error.is_conflict() =>
                {
                    without_ipv6 = Some(ipv6_warning(&error));
                    ipv6_retry = Instant::now() + IPV6_BACKOFF.delay(ipv6_failures);
                    ipv6_failures = ipv6_failures.saturating_add(1);
                    continue;
                }
                Err(error) => {
                    // The earlier IPv6 failure may have had the same cause, so try IPv6 again.
                    without_ipv6 = None;
                    debug!(%error, "failed to update the network {UPLINK_NETWORK}");
                    source.replace(warning(wanted, &error));
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }
        }
        may_exist = wanted != UplinkNetwork::Absent;
        source.replace(without_ipv6.clone());

        let changed = tokio::select! {
            changed = uplink.wait_for(|uplink| uplink.requested() != requested) => changed.map(drop),
            changed = networks.changed() => changed,
            changed = is_connected.changed() => changed,
            () = sleep_until(ipv6_retry), if without_ipv6.is_some() => Ok(()),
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
        let is_current = is_current(&network, is_unprotected);
        if wanted != UplinkNetwork::Absent && actual >= wanted && is_current {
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
            .create_network(&definition(wanted, is_unprotected))
            .await
            .map_err(UplinkError::Create)?;
        report(wanted).await;
    }
    Ok(is_unprotected)
}

/// Returns whether an existing network has the [`definition`] that it would get now.
fn is_current(network: &Network, is_unprotected: bool) -> bool {
    let host = uplink_address(IpVersion::V4).addr();
    let mut pools = network.ipam.config.iter();
    network.options.contains_key(&format!("{GATEWAY_MODE}4")) == is_unprotected
        && pools.any(|pool| parse_address(&pool.gateway) == Some(host))
}

/// Returns the body of the request that creates the network. Engines before 28 cannot make a
/// network admit inbound connections (`is_unprotected`), and need an [`iptables`] rule instead.
fn definition(network: UplinkNetwork, is_unprotected: bool) -> Value {
    let has_ipv6 = network == UplinkNetwork::DualStack;
    let mut options = json!({
        "com.docker.network.bridge.name": UPLINK_BRIDGE,
        "com.docker.network.driver.mtu": MAX_MTU.to_string(),
    });

    let mut pools = Vec::new();
    for &version in IpVersion::all(has_ipv6) {
        let host = uplink_address(version);
        pools.push(json!({ "Subnet": host.trunc(), "Gateway": host.addr() }));
        if is_unprotected {
            let number = if version == IpVersion::V4 { 4 } else { 6 };
            options[format!("{GATEWAY_MODE}{number}")] = json!(UNPROTECTED);
        }
    }

    // This range has no free address, so Docker cannot connect a container to the uplink bridge.
    let first = uplink_address(IpVersion::V4).network();
    pools[0]["IPRange"] = json!(IpNet::new_assert(first, 31));
    pools[0]["AuxiliaryAddresses"] = json!({ "loopback-clients": loopback_client() });

    json!({
        "Name": UPLINK_NETWORK,
        "CheckDuplicate": true,
        "Driver": "bridge",
        "EnableIPv6": has_ipv6,
        "IPAM": { "Config": pools },
        "Options": options,
    })
}

/// Restores the rule that older Engines need, until it is cancelled.
async fn keep_rule(network: UplinkNetwork) {
    loop {
        tick::sleep(RULE_INTERVAL).await;
        blocking(move || iptables::allow(network)).await;
    }
}

fn warning(wanted: UplinkNetwork, error: &UplinkError) -> Option<Warning> {
    // An Engine that does not respond may well have the network, and restores it when it restarts.
    let is_missing = matches!(
        error,
        UplinkError::NameInUse
            | UplinkError::Create(EngineError::Refused { .. })
            | UplinkError::Engine(EngineError::Refused { .. })
    );
    if wanted == UplinkNetwork::Absent || !is_missing {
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
    Some(Warning::new(Code::GATEWAY_FAILED, message, remedy).outage())
}

fn ipv6_warning(error: &EngineError) -> Warning {
    let message = format!(
        "published ports and containers with a gateway may be cut off in IPv6, because the Docker \
         network {UPLINK_NETWORK} cannot have it: {error}"
    );
    let remedy = "remove the cause, and restart Docker or wait for the daemon's next attempt";
    Warning::new(Code::GATEWAY_FAILED, message, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_engine_that_does_not_respond_is_no_reason_to_warn() {
        let error = || async { Engine::new("/nonexistent").version().await.unwrap_err() };
        for error in [
            UplinkError::Engine(error().await),
            UplinkError::Create(error().await),
        ] {
            assert_eq!(warning(UplinkNetwork::Ipv4, &error), None);
        }
        assert!(warning(UplinkNetwork::Ipv4, &UplinkError::NameInUse).is_some());
    }
}
