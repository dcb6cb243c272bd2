//! Finds the containers that Docker is starting, and the networks that they are to join.
//!
//! `CreateEndpoint` does not name its container, and the API neither shows which containers are
//! starting nor describes them meanwhile. Docker rewrites a container's file `hostname` before it
//! connects any network, and its configuration only when the start has ended (moby,
//! `daemon/container_operations.go`, `initializeNetworking`).

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tracing::debug;
use weave_docker::container_config::{CONFIG, ContainerConfig};

use super::endpoint_config;

/// The file that Docker writes when it begins to start a container.
pub(super) const HOSTNAME: &str = "hostname";

/// A container as it was before its current start. It is not a swarm task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartingContainer {
    /// The container's ID.
    pub id: String,
    /// The container's name.
    pub name: String,
    /// When its previous run began, as Docker has written it.
    pub started_at: String,
    /// Its networks, by the name or ID with which it was connected.
    pub networks: BTreeMap<String, Connection>,
}

/// A container's connection to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// Empty until the container has run on the network.
    pub network_id: String,
    /// The `EndpointConfig` that connects the container in the same way again.
    pub config: Value,
}

/// Returns the containers in the data root that may be starting. The result can include a stopped
/// one, since another container can share its `hostname`.
pub(super) fn scan(root: &Path) -> io::Result<Vec<StartingContainer>> {
    let mut starting = Vec::new();
    for entry in fs::read_dir(root.join("containers"))? {
        let directory = entry?.path();
        let config = directory.join(CONFIG);
        let (Some(began), Some(saved)) =
            (changed_at(&directory.join(HOSTNAME)), changed_at(&config))
        else {
            continue;
        };

        // The order says nothing if the clock has been set back.
        if began < saved && saved <= SystemTime::now() {
            continue;
        }

        match read(&directory) {
            Ok(container) => starting.extend(container),
            Err(error) => {
                debug!(%error, ?config, "failed to read the configuration of a container")
            }
        }
    }
    Ok(starting)
}

/// Returns the time of a file's last status change. Unlike that of its last modification, a container
/// cannot set it back.
pub(super) fn changed_at(path: &Path) -> Option<SystemTime> {
    let file = fs::metadata(path).ok()?;
    let seconds = file.ctime().try_into().ok()?;
    Some(UNIX_EPOCH + Duration::new(seconds, file.ctime_nsec().try_into().ok()?))
}

/// Reads a container's configuration. Returns `None` if it is running, or if it is a swarm task,
/// which is replaced instead of being started again.
fn read(directory: &Path) -> io::Result<Option<StartingContainer>> {
    let stored = ContainerConfig::read_unless_running(directory)?;
    let Some(stored) = stored.filter(|stored| !stored.managed) else {
        return Ok(None);
    };

    let mut networks = BTreeMap::new();
    for (name, endpoint) in &stored.network_settings.networks {
        let config = endpoint_config::of_stored(&endpoint.0);
        let network_id = endpoint.network_id().to_owned();
        networks.insert(name.clone(), Connection { network_id, config });
    }

    Ok(Some(StartingContainer {
        name: stored.name().to_owned(),
        id: stored.id,
        started_at: stored.state.started_at,
        networks,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_modification_time_of_the_hostname_does_not_hide_a_start() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("containers/c1");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(CONFIG), r#"{"ID":"c1"}"#).unwrap();

        let hostname = fs::File::create(directory.join("hostname")).unwrap();
        hostname.set_modified(UNIX_EPOCH).unwrap();
        assert_eq!(scan(root.path()).unwrap().len(), 1);
    }
}
