//! Finds the containers that Docker is starting, and the networks that they are to join.
//!
//! `CreateEndpoint` does not name its container, and the API neither shows which containers are
//! starting nor describes them meanwhile. Docker rewrites a container's file `hostname` before it
//! connects any network, and its configuration only when the start has ended (moby,
//! `daemon/container_operations.go`, `initializeNetworking`).

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tracing::debug;
use weave_docker::abridge;

use super::container_files::CONFIG;
use super::endpoint_config;

/// A container as it was before its current start. It is not a swarm task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartingContainer {
    pub id: String,
    pub name: String,
    /// When its previous run began, as Docker has written it.
    pub started_at: String,
    /// Its networks, by the name or ID with which it was connected.
    pub networks: BTreeMap<String, Connection>,
}

/// A container's connection to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Connection {
    /// Empty until the container has run on the network.
    pub network_id: String,
    /// The `EndpointConfig` that connects the container in the same way again.
    pub config: Value,
}

/// Returns the containers in the data root that may be starting. The result can include a stopped
/// one, since a container can change the time of its `hostname`.
pub(super) fn scan(root: &Path) -> io::Result<Vec<StartingContainer>> {
    let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();

    let mut starting = Vec::new();
    for entry in fs::read_dir(root.join("containers"))? {
        let directory = entry?.path();
        let Some(began) = modified(&directory.join("hostname")) else {
            continue;
        };
        let config = directory.join(CONFIG);
        if modified(&config).is_none_or(|saved| began < saved) {
            continue;
        }

        match read(&config) {
            Ok(container) => starting.extend(container),
            Err(error) => {
                debug!(%error, ?config, "failed to read the configuration of a container")
            }
        }
    }
    Ok(starting)
}

/// Reads a container's configuration. Returns `None` if it is running, or if it is a swarm task,
/// which is replaced instead of being started again.
fn read(path: &Path) -> io::Result<Option<StartingContainer>> {
    let stored: Value = serde_json::from_str(&abridge::read_file(path)?)?;
    let state = &stored["State"];
    if stored["Managed"] == true || (state["Running"] == true && state["Restarting"] != true) {
        return Ok(None);
    }

    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut networks = BTreeMap::new();
    let endpoints = stored["NetworkSettings"]["Networks"].as_object();
    for (name, endpoint) in endpoints.into_iter().flatten() {
        let config = endpoint_config::of_stored(endpoint);
        let network_id = text(&endpoint["NetworkID"]);
        networks.insert(name.clone(), Connection { network_id, config });
    }

    Ok(Some(StartingContainer {
        id: text(&stored["ID"]),
        name: text(&stored["Name"]).trim_start_matches('/').to_owned(),
        started_at: text(&state["StartedAt"]),
        networks,
    }))
}
