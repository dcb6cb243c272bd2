//! Reclaims the IP addresses and pools that Docker no longer uses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::addresses_in_use;
use super::context::Context;
use crate::docker::engine::EngineError;
use crate::docker::mirror::Containers;
use crate::ipam::gc::SNAPSHOT_INTERVAL;
use crate::ipam::{InUse, SwarmUsage};

/// Delay before retrying a failed Docker request.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time between snapshots of Docker's addresses while nothing is waiting to be freed. Together with
/// the allocator's grace period, a leaked address is reclaimed within 70 s.
const IDLE_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(30);

/// Periodically reconciles the allocator with the addresses that Docker uses.
pub(super) async fn reconcile(context: Arc<Context>) {
    let ipam = &context.ipam;
    if !ipam.is_available() {
        return;
    }
    let legacy = context.legacy_sockets.iter();
    let mut drivers: BTreeSet<_> = legacy.map(|legacy| legacy.name().to_owned()).collect();
    if let Some(managed) = context.plugin_name().await {
        drivers.extend(managed.strip_suffix(":latest").map(str::to_owned));
        drivers.insert(managed);
    }
    loop {
        let in_use = match snapshot(&context, &drivers).await {
            Ok(in_use) => in_use,
            Err(error) => {
                tracing::debug!(%error, "failed to list the addresses that Docker uses");
                sleep(RETRY_DELAY).await;
                continue;
            }
        };
        let Ok(outcome) = ipam.reconcile(&in_use) else {
            return;
        };
        if outcome.freed > 0 {
            tracing::info!(
                count = outcome.freed,
                "reclaimed addresses and pools that Docker no longer uses"
            );
        }
        let interval = if outcome.suspected > 0 || in_use.swarm == SwarmUsage::Unknown {
            SNAPSHOT_INTERVAL
        } else {
            IDLE_SNAPSHOT_INTERVAL
        };
        drop(in_use);
        sleep(interval).await;
    }
}

/// Takes a snapshot of the addresses that Docker, attachments and endpoints use.
async fn snapshot(context: &Context, drivers: &BTreeSet<String>) -> Result<InUse, EngineError> {
    let mut docker = context.docker.clone();
    let swarm = docker.swarm.wait_for(Option::is_some).await.ok();
    let swarm = swarm.and_then(|swarm| swarm.clone()).unwrap_or_default();
    let known = docker.containers.wait_for(Containers::is_known).await;
    let Ok(containers) = known.map(|now| now.clone()) else {
        // The daemon is shutting down.
        return std::future::pending().await;
    };
    let mut in_use =
        addresses_in_use::snapshot(&context.engine, &containers, &swarm, drivers).await?;
    in_use.containers.extend(context.attachments.holders());
    let endpoints = context.networks.status().endpoints.into_iter();
    in_use.driver_endpoints = endpoints.flat_map(|endpoint| endpoint.addresses).collect();
    Ok(in_use)
}
