//! Reconnects the containers that `docker swarm leave` disconnects.
//!
//! On leaving a swarm, Docker removes every attachable network from the configuration of its
//! running containers, exactly as `docker network disconnect` does (moby#42877). To undo that, the
//! settings of such endpoints are recorded beforehand, together with the swarm node ID. An endpoint
//! that disappears while the Engine still has that ID was disconnected deliberately.
//!
//! The records are stored on disk, because leaving a swarm also restarts the plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::sleep;

use super::{Context, arguments, endpoint};
use crate::common::store::{Discard, Document, Store};
use crate::common::warnings::Warning;
use crate::docker::engine::{Engine, EngineError, SwarmInfo, found};
use crate::docker::mirror::Containers;
use crate::reconcile::service_tasks::SERVICE_LABEL;

/// The [`Records`]. Those of existing endpoints are learned again from Docker.
const DOCUMENT: Document<Records, Discard> = Document::new("attachable-endpoints");

/// The delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// An endpoint on an attachable network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Record {
    container: String,
    network: String,
    /// The swarm node ID that the Engine had while the endpoint existed.
    node: String,
    address: Option<IpAddr>,
    /// The settings to reconnect with; `None` on a swarm network, which disappears with the swarm.
    config: Option<Value>,
    /// The IDs of the container's other endpoints at the time when this one was found missing.
    remaining: Option<BTreeSet<String>>,
}

/// Records by endpoint ID.
type Records = BTreeMap<String, Record>;

/// The state of a recorded endpoint that no running container has any more.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The container is connected, was removed, or was disconnected deliberately.
    Resolved,
    /// The endpoint still exists, or the Engine's swarm state is not known yet.
    Undecided,
    /// The endpoint was on a swarm network, so it cannot be restored.
    Stranded,
}

/// Tracks endpoints on attachable networks and restores them after a swarm leave, until shutdown.
pub(in crate::reconcile) async fn run(context: Context, store: Store) {
    let mut docker = context.docker.clone();
    let mut records: Records = DOCUMENT.load(&store);

    // Until the containers are known, every recorded endpoint would look missing.
    let _ = docker.containers.wait_for(Containers::is_known).await;

    loop {
        let before = records.clone();
        let mut needs_retry = restore(&context, &mut records).await;
        if let Err(error) = record(&context, &mut records).await {
            tracing::debug!(%error, "failed to record endpoints on attachable networks");
            needs_retry = true;
        }

        if records != before
            && let Err(error) = DOCUMENT.save(&store, &records)
        {
            tracing::warn!(%error, "failed to save the endpoints on attachable networks");
        }

        tokio::select! {
            Ok(()) = docker.networks.changed() => {}
            Ok(()) = docker.containers.changed() => {}
            Ok(()) = docker.swarm.changed() => {}
            () = sleep(RETRY_DELAY), if needs_retry => {}
            else => return,
        }
    }
}

/// Adds records for new endpoints on attachable networks, if the Engine is in a swarm.
async fn record(context: &Context, records: &mut Records) -> Result<(), EngineError> {
    if !context.is_in_swarm() {
        return Ok(());
    }

    let mut networks = context.own_networks();
    networks.retain(|network| network.attachable);

    // Collected first, because the mirror must not stay borrowed during a request.
    let mut new = Vec::new();
    for container in context.docker.containers.borrow().running() {
        // Docker removes the containers of services when it leaves.
        if container.labels.contains_key(SERVICE_LABEL) {
            continue;
        }
        for attachment in &container.attachments {
            if !records.contains_key(&attachment.endpoint_id)
                && let Some(network) = networks.iter().find(|n| n.id == attachment.network_id)
            {
                new.push((container.id.clone(), attachment.clone(), network));
            }
        }
    }
    if new.is_empty() {
        return Ok(());
    }

    // The cached state may be from before a leave, and these endpoints from after it.
    let node = context.engine.info().await?.swarm.node_id;
    if node.is_empty() {
        return Ok(());
    }

    for (container, attachment, network) in new {
        let Some(inspected) = found(context.engine.container_json(&container).await)? else {
            continue;
        };
        let config = match network.scope.as_str() {
            "swarm" => None,
            _ => Some(endpoint::config(&inspected, &network.name)),
        };

        let record = Record {
            container,
            network: network.name.clone(),
            node: node.clone(),
            address: attachment.addresses().first().copied(),
            config,
            remaining: None,
        };
        records.insert(attachment.endpoint_id, record);
    }
    Ok(())
}

/// Handles the recorded endpoints that have disappeared. Returns whether a retry is needed.
async fn restore(context: &Context, records: &mut Records) -> bool {
    let running: Vec<_> = context
        .docker
        .containers
        .borrow()
        .running()
        .cloned()
        .collect();
    let present: BTreeSet<_> = running
        .iter()
        .flat_map(|container| &container.attachments)
        .map(|attachment| &attachment.endpoint_id)
        .collect();

    // Docker's allocator assigns the lowest free address, so this order preserves most addresses.
    let mut missing = BTreeMap::new();
    for (endpoint, record) in records.iter_mut() {
        if !present.contains(endpoint) {
            missing.insert((record.address, endpoint), record);
        }
    }

    let mut resolved = Vec::new();
    let mut stranded = Vec::new();
    let mut failed = Vec::new();
    let mut needs_retry = false;
    for ((_, endpoint), record) in missing {
        // Warnings name only the containers that are still running.
        let container = running.iter().find(|other| other.id == record.container);

        match reconnect(&context.engine, endpoint, record).await {
            Ok(Outcome::Resolved) => resolved.push(endpoint.clone()),
            Ok(Outcome::Undecided) => needs_retry = true,
            Ok(Outcome::Stranded) => {
                if let Some(container) = container {
                    stranded.push((&container.name, record.network.clone()));
                }
            }
            Err(error) => {
                tracing::debug!(endpoint, %error, "failed to restore endpoint");
                needs_retry = true;

                let is_due_to_leave = record.remaining.is_some();
                if is_due_to_leave && let Some(container) = container {
                    failed.push((&container.name, record.network.clone(), error));
                }
            }
        }
    }
    records.retain(|endpoint, _| !resolved.contains(endpoint));

    let warnings = &context.warnings;
    warnings.note("lost swarm networks", stranded_warning(&stranded));
    warnings.note("reconnect after swarm leave", failure_warning(&failed));
    needs_retry
}

/// Finds out why an endpoint has disappeared, and restores it if the cause was a swarm leave.
async fn reconnect(
    engine: &Engine,
    endpoint: &str,
    record: &mut Record,
) -> Result<Outcome, EngineError> {
    let Some(container) = found(engine.container(&record.container).await)? else {
        return Ok(Outcome::Resolved);
    };

    // If the container still lists the network, nothing has disconnected it. Either the cache is
    // out of date, or the container has stopped or has a new endpoint.
    let networks = container.network_settings.networks;
    match networks.get(&record.network) {
        Some(settings) if settings.endpoint_id == endpoint => return Ok(Outcome::Undecided),
        Some(_) => return Ok(Outcome::Resolved),
        None => {}
    }

    let endpoints: BTreeSet<_> = networks
        .into_values()
        .map(|settings| settings.endpoint_id)
        .filter(|id| !id.is_empty())
        .collect();

    // The cause is determined only once, and `remaining` records that it was a leave.
    if record.remaining.is_none() {
        match has_left(&engine.info().await?.swarm, &record.node) {
            None => return Ok(Outcome::Undecided),
            Some(false) => return Ok(Outcome::Resolved),
            Some(true) => record.remaining = Some(endpoints.clone()),
        }
    }

    let Some(config) = &record.config else {
        // A new endpoint shows that the user has moved the container to another network.
        return match &record.remaining {
            Some(remaining) if endpoints.is_subset(remaining) => Ok(Outcome::Stranded),
            _ => Ok(Outcome::Resolved),
        };
    };

    let network = &record.network;
    engine
        .connect_container(network, &record.container, config)
        .await?;
    let container = container.name.trim_start_matches('/');
    tracing::info!(
        container,
        network,
        "reconnected container after swarm leave"
    );
    Ok(Outcome::Resolved)
}

/// Returns whether the Engine is no longer the swarm node `node`; `None` while it is starting,
/// joining or locked.
fn has_left(swarm: &SwarmInfo, node: &str) -> Option<bool> {
    if !swarm.node_id.is_empty() {
        return Some(swarm.node_id != node);
    }
    match swarm.is_member() {
        Some(false) => Some(true),
        Some(true) | None => None,
    }
}

fn stranded_warning(stranded: &[(&String, String)]) -> Option<Warning> {
    if stranded.is_empty() {
        return None;
    }

    Some(Warning::new(
        format!(
            "`docker swarm leave` disconnected containers from swarm networks ({}): {}",
            arguments(stranded.iter().map(|(_, network)| network)),
            arguments(stranded.iter().map(|(name, _)| *name)),
        ),
        // Engine 28 connects a container to no other network while its primary one is missing.
        "create a network of the same name and run `docker network connect NETWORK CONTAINER` for \
         each, or recreate the containers",
    ))
}

fn failure_warning(failed: &[(&String, String, EngineError)]) -> Option<Warning> {
    let (name, network, error) = failed.first()?;
    Some(Warning::new(
        format!(
            "failed to reconnect containers that `docker swarm leave` disconnected ({}): {error}",
            arguments(failed.iter().map(|(name, ..)| *name)),
        ),
        format!(
            "the daemon keeps retrying; to connect one yourself: `docker network connect {network} \
             {name}`"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::docker::engine::tests::FakeEngine;

    const CONNECT: &str = "/networks/web/connect";

    fn record(config: Option<Value>) -> Record {
        Record {
            container: "c1".to_owned(),
            network: "web".to_owned(),
            node: "node1".to_owned(),
            address: None,
            config,
            remaining: None,
        }
    }

    /// Returns the outcome for endpoint `e1`, and whether the container was reconnected.
    async fn outcome(record: &mut Record, networks: Value, swarm: (&str, &str)) -> (Outcome, bool) {
        let container = json!({"NetworkSettings": {"Networks": networks}});
        let info = json!({"Swarm": {"LocalNodeState": swarm.0, "NodeID": swarm.1}});
        let responses = [
            ("/containers/c1/json", container.to_string()),
            ("/info", info.to_string()),
            (CONNECT, String::new()),
        ];
        let fake = FakeEngine::start(None, responses);
        let engine = fake.engine().with_timeout(Duration::from_secs(600));
        let outcome = reconnect(&engine, "e1", record).await.unwrap();
        (outcome, fake.requests().iter().any(|path| path == CONNECT))
    }

    #[tokio::test]
    async fn only_a_swarm_leave_is_undone() {
        let stopped = json!({"web": {"EndpointID": ""}});
        for (networks, swarm, expected) in [
            (json!({}), ("inactive", ""), (Outcome::Resolved, true)),
            (json!({}), ("active", "node2"), (Outcome::Resolved, true)),
            (json!({}), ("active", "node1"), (Outcome::Resolved, false)),
            (json!({}), ("locked", ""), (Outcome::Undecided, false)),
            (stopped, ("inactive", ""), (Outcome::Resolved, false)),
        ] {
            let actual = outcome(&mut record(Some(json!({}))), networks, swarm).await;
            assert_eq!(actual, expected, "{swarm:?}");
        }
    }

    #[tokio::test]
    async fn a_container_is_stranded_until_it_gets_a_new_endpoint() {
        let mut record = record(None);
        for (networks, expected) in [
            (json!({"bridge": {"EndpointID": "e2"}}), Outcome::Stranded),
            (json!({}), Outcome::Stranded),
            (json!({"other": {"EndpointID": "e3"}}), Outcome::Resolved),
        ] {
            let actual = outcome(&mut record, networks, ("inactive", "")).await;
            assert_eq!(actual, (expected, false));
        }
    }
}
