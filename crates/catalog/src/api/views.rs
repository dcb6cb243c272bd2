//! Renders a listing in the formats of Docker's API. Every field that a client sees is written here.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::task::yield_now;

use super::request::{ApiError, Filters};
use crate::listing::{Listed, Listing};
use crate::publication::Network;
use crate::record::Health;

/// The number of containers that are filtered in one turn. The costliest filter needs 4 ms for them.
const FILTER_BATCH: usize = 16;

/// The version that the socket offers. Traefik ignores an offer below 1.40.
pub(super) const API_VERSION: &str = "1.44";

pub(super) fn version() -> Value {
    json!({
        "Platform": {"Name": "Weave Net catalog"},
        "Version": env!("CARGO_PKG_VERSION"),
        "ApiVersion": API_VERSION,
        "MinAPIVersion": "1.24",
        "Os": "linux",
    })
}

/// Returns the containers that a list includes, newest first.
pub(super) async fn select(listing: &Listing, filters: &Filters, limit: usize) -> Vec<Arc<Listed>> {
    let mut selected = Vec::new();
    for (index, listed) in listing.containers.values().enumerate() {
        if filters.selects(&listed.entry, &listing.network) {
            selected.push(Arc::clone(listed));
        }
        // The client decides how much its filters cost.
        if (index + 1).is_multiple_of(FILTER_BATCH) {
            yield_now().await;
        }
    }
    selected.sort_by_key(|listed| Reverse(listed.entry.started));
    selected.truncate(limit);
    selected
}

/// Returns a container as an element of a list.
pub(super) fn summary(listed: &Listed, network: &Network) -> Value {
    let entry = &listed.entry;
    let status = match entry.health {
        _ if entry.is_paused => "Up (Paused)".to_owned(),
        Some(Health::Starting) => "Up (health: starting)".to_owned(),
        Some(health) => format!("Up ({health})"),
        None => "Up".to_owned(),
    };
    let ports = entry.ports.iter();
    let ports = ports.map(|port| json!({"PrivatePort": port.number, "Type": port.protocol}));

    json!({
        "Id": entry.id,
        "Names": [format!("/{}", entry.name)],
        "Created": entry.started,
        "State": entry.status(),
        "Status": status,
        "Labels": entry.labels,
        "Ports": Vec::from_iter(ports),
        "HostConfig": {"NetworkMode": network.name},
        "NetworkSettings": {"Networks": endpoint(listed, network)},
    })
}

/// Inspects the container with this ID, or else with this name or prefix of an ID.
pub(super) fn inspect(listing: &Listing, wanted: &str) -> Result<Value, ApiError> {
    if let Some(listed) = listing.containers.get(wanted) {
        return Ok(detail(listed, &listing.network));
    }

    // The Python SDK raises an error if a container that it has just listed does not exist.
    if let Some(departed) = listing.departed.iter().find(|one| one.entry.id == wanted) {
        return Ok(json!({
            "Id": wanted,
            "Name": format!("/{}", departed.entry.name),
            "State": {"Status": "exited", "Running": false},
            "Config": {"Labels": {}},
            "HostConfig": {},
            "NetworkSettings": {"Ports": {}, "Networks": {}},
        }));
    }

    let all = || listing.containers.values();
    let mut found = Vec::from_iter(all().filter(|one| one.entry.name == wanted));
    if found.is_empty() {
        found.extend(all().filter(|one| one.entry.id.starts_with(wanted)));
    }
    match found[..] {
        [listed] => Ok(detail(listed, &listing.network)),
        [] => Err(ApiError::NotFound("container", wanted.to_owned())),
        _ => Err(ApiError::Ambiguous(wanted.to_owned())),
    }
}

pub(super) fn network(network: &Network) -> Value {
    json!({
        "Id": network.id,
        "Name": network.name,
        "Scope": network.scope,
        "Internal": network.is_internal,
    })
}

fn detail(listed: &Listed, network: &Network) -> Value {
    let entry = &listed.entry;
    let mut state = json!({"Status": entry.status(), "Running": true, "Paused": entry.is_paused});
    // Traefik drops a container whose health is anything but `healthy`, including `none`.
    if let Some(health) = entry.health {
        state["Health"] = json!({"Status": health});
    }
    let ports = entry.ports.iter();
    let ports = BTreeMap::from_iter(ports.map(|port| (port.to_string(), Value::Null)));

    json!({
        "Id": entry.id,
        "Name": format!("/{}", entry.name),
        "State": state,
        "Config": {"Labels": entry.labels},
        "HostConfig": {"NetworkMode": network.name},
        "NetworkSettings": {"Ports": ports, "Networks": endpoint(listed, network)},
    })
}

/// Returns the container's only network. Prometheus looks the ID up in the list of networks, so it
/// must be this host's.
fn endpoint(listed: &Listed, network: &Network) -> Value {
    json!({&network.name: {"NetworkID": network.id, "IPAddress": listed.address}})
}
