//! Reads the files in which Docker keeps its containers.
//!
//! This is much cheaper than a request to its API, and also works while dockerd restarts its
//! containers, during which the API does not respond. Docker writes a container's configuration
//! before it reports the container as created (moby, `container/container.go`).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;
use serde_json::Value;
use tracing::warn;

use crate::common::labels::LabelMap;
use crate::common::types::EndpointId;
use crate::gateway::GATEWAY_LABELS;
use crate::policy::POLICY_LABELS;

const CONFIG: &str = "config.v2.json";

/// The database of libnetwork, below the data root.
const NETWORK_DATABASE: &str = "network/files/local-kv.db";

/// Which of our labels occur in one container's configuration, or in any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Mentions {
    pub policy: bool,
    pub gateway: bool,
}

/// A container as its configuration describes it.
#[derive(Debug)]
pub(super) struct StoredContainer {
    pub name: String,
    pub labels: LabelMap,
    /// The ID of its image.
    pub image: String,
}

/// A cache of what each container mentions. Labels never change, so each file is read only once.
#[derive(Debug, Default)]
pub(super) struct ContainerFiles(Mutex<BTreeMap<OsString, Mentions>>);

impl ContainerFiles {
    /// Returns what the containers in the data root mention, or `None` if there are none.
    pub(super) fn scan(&self, root: &Path) -> io::Result<Option<Mentions>> {
        let directory = root.join("containers");
        let ids = fs::read_dir(&directory)?
            .map(|entry| Ok(entry?.file_name()))
            .collect::<io::Result<BTreeSet<_>>>()?;

        let mut known = self.0.lock();
        known.retain(|id, _| ids.contains(id));
        for id in ids {
            if known.contains_key(&id) {
                continue;
            }
            let config = match fs::read_to_string(directory.join(&id).join(CONFIG)) {
                // The container is being created or removed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                config => config?,
            };
            let mentions = Mentions {
                policy: POLICY_LABELS.iter().any(|label| config.contains(label)),
                gateway: GATEWAY_LABELS.iter().any(|label| config.contains(label)),
            };
            known.insert(id, mentions);
        }

        Ok(known.values().copied().reduce(|all, one| Mentions {
            policy: all.policy || one.policy,
            gateway: all.gateway || one.gateway,
        }))
    }

    /// Returns the container behind an endpoint, if the last scan has found a label of the gateways
    /// in its configuration.
    pub(super) fn with_gateway_label(
        &self,
        root: &Path,
        endpoint: &EndpointId,
    ) -> Option<StoredContainer> {
        let path = root.join(NETWORK_DATABASE);
        let database = fs::read(&path);
        let name = database
            .as_ref()
            .ok()
            .and_then(|bytes| endpoint_name(bytes, endpoint));
        let Some(name) = name else {
            warn!(
                path = %path.display(),
                error = database.err().map(display),
                "failed to find the endpoint in Docker's database; if its container publishes ports, restart it"
            );
            return None;
        };

        let known = self.0.lock().clone();
        for (id, _) in known.iter().filter(|(_, mentions)| mentions.gateway) {
            let path = root.join("containers").join(id).join(CONFIG);
            if let Ok(text) = fs::read(path)
                && let Ok(mut config) = serde_json::from_slice::<Value>(&text)
                && config["Name"] == format!("/{name}")
            {
                return Some(StoredContainer {
                    name,
                    labels: serde_json::from_value(config["Config"]["Labels"].take()).ok()?,
                    image: config["Image"].as_str()?.to_owned(),
                });
            }
        }
        None
    }
}

/// Finds an endpoint's name, which is that of its container.
///
/// Nothing else links the two before the container has started. The database has the format of
/// bbolt, which stores each value in one piece. An endpoint is a JSON object with sorted keys, of
/// which no nested one is called `name` (moby, `libnetwork/endpoint.go`, `MarshalJSON`).
fn endpoint_name(database: &[u8], endpoint: &EndpointId) -> Option<String> {
    let text = String::from_utf8_lossy(database);
    let (_, rest) = text.split_once(&format!(r#""id":"{endpoint}","#))?;
    let (_, rest) = rest.split_once(r#""name":""#)?;
    Some(rest.split_once('"')?.0.to_owned())
}
