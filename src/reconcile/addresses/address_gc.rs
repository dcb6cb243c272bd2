//! Reclaims the IP addresses and pools that Docker no longer uses.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weave_attach::Attachments;
use weave_config::LegacySocket;
use weave_docker::engine::{Engine, EngineError};
use weave_docker::mirror::{Containers, Mirror, Swarm};
use weave_ipam::gc::SNAPSHOT_INTERVAL;
use weave_ipam::{InUse, Ipam, SwarmUsage};
use weave_network::Networks;

use super::addresses_in_use;
use crate::reconcile::plugin_name::PluginName;

/// Delay before retrying a failed Docker request.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time between snapshots of Docker's addresses while nothing is waiting to be freed. Together with
/// the allocator's grace period, a leaked address is reclaimed within 70 s.
const IDLE_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(30);

/// Time between complete snapshots while the running containers account for all allocations. These
/// find only endpoints that have outlived their container, and whose address is considered free.
const COMPLETE_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(600);

/// The dependencies of [`reconcile`].
#[derive(Debug)]
pub(super) struct Dependencies {
    pub attachments: Attachments,
    pub docker: Mirror,
    pub engine: Engine,
    pub ipam: Ipam,
    pub legacy_sockets: Vec<LegacySocket>,
    pub networks: Networks,
    pub plugin_name: PluginName,
}

/// Periodically reconciles the allocator with the addresses that Docker uses.
pub(super) async fn reconcile(deps: Dependencies) {
    let ipam = &deps.ipam;
    if !ipam.is_available() {
        return;
    }

    let drivers = driver_names(&deps).await;
    let mut complete_due = Instant::now();
    loop {
        let must_be_complete = Instant::now() >= complete_due;
        let in_use = match snapshot(&deps, &drivers, must_be_complete).await {
            Ok(in_use) => in_use,
            Err(error) => {
                tracing::debug!(%error, "failed to list the addresses that Docker uses");
                sleep(RETRY_DELAY).await;
                continue;
            }
        };
        if must_be_complete {
            complete_due = Instant::now() + COMPLETE_SNAPSHOT_INTERVAL;
        }

        // This fails only once the allocator has stopped.
        let Ok(outcome) = ipam.reconcile(&in_use) else {
            return;
        };
        if outcome.freed > 0 {
            tracing::info!(
                count = outcome.freed,
                "reclaimed addresses and pools that Docker no longer uses"
            );
        }

        // The allocator counts its grace period in snapshots, so suspects need frequent ones.
        let interval = if outcome.suspected > 0 || in_use.swarm == SwarmUsage::Unknown {
            SNAPSHOT_INTERVAL
        } else {
            IDLE_SNAPSHOT_INTERVAL
        };

        // The snapshot can be large, so it is not kept while sleeping.
        drop(in_use);
        sleep(interval).await;
    }
}

/// Returns every name under which a network may refer to our IPAM driver.
async fn driver_names(deps: &Dependencies) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for socket in &deps.legacy_sockets {
        names.insert(socket.name().to_owned());
    }

    if let Some(managed) = deps.plugin_name.get().await {
        // Users may omit the default tag.
        if let Some(untagged) = managed.strip_suffix(":latest") {
            names.insert(untagged.to_owned());
        }
        names.insert(managed);
    }
    names
}

/// Takes a snapshot of the addresses that Docker, attachments and endpoints use.
async fn snapshot(
    deps: &Dependencies,
    drivers: &BTreeSet<String>,
    must_be_complete: bool,
) -> Result<InUse, EngineError> {
    // Before the mirror has its first responses, every address would look unused.
    let mut docker = deps.docker.clone();
    let swarm = match docker.swarm.wait_for(Option::is_some).await {
        Ok(swarm) => swarm.clone().unwrap_or_default(),
        Err(_) => Swarm::default(),
    };
    let known = docker.containers.wait_for(Containers::is_known).await;
    let Ok(containers) = known.map(|containers| containers.clone()) else {
        // The daemon is shutting down.
        return std::future::pending().await;
    };

    let is_enough = |in_use: &InUse| !must_be_complete && deps.ipam.is_covered_by(in_use);
    let mut in_use =
        addresses_in_use::snapshot(&deps.engine, &containers, &swarm, drivers, is_enough).await?;

    // Docker knows neither the attachments, nor the endpoints whose deletion we have missed.
    in_use.containers.extend(deps.attachments.holders());
    for endpoint in deps.networks.status().endpoints {
        in_use.driver_endpoints.extend(&endpoint.addresses);
        if endpoint.segment.is_named() {
            let usage = in_use.segments.entry(endpoint.segment).or_default();
            usage.driver_endpoints.extend(endpoint.addresses);
        }
    }
    Ok(in_use)
}
