//! Reads `config.v2.json`, the file in which Docker keeps a container's configuration and state
//! (moby, `container/container.go`).
//!
//! The format is private to Docker. This is the only module that knows it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde_json::Value;
use weave_common::labels::ContainerLabels;

use crate::abridge;
use crate::engine::{ContainerImage, Descriptor, Timestamp};
use crate::json::read_from_docker;

/// The file's name, in the container's directory below `containers` in the data root.
pub const CONFIG: &str = "config.v2.json";

/// How the file of a running container describes it, within its first [`HEAD_BYTES`].
const RUNNING: &str = r#""State":{"Running":true,"Paused":false,"Restarting":false"#;
const HEAD_BYTES: u64 = 128;

read_from_docker! {
/// The contents of the file.
pub struct ContainerConfig {
    /// The container's full ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its name, with a leading slash.
    pub name: String,
    /// The ID of its image.
    pub image: String,
    /// The manifest that it runs, with the containerd image store.
    pub image_manifest: Option<Descriptor>,
    /// When it was created.
    pub created: Timestamp,
    /// Whether swarm has created it. Anyone can imitate a task's labels.
    pub managed: bool,
    /// Whether `docker stop` or `docker kill` has ended its last run.
    pub has_been_manually_stopped: bool,
    /// What its creator and its image have specified.
    pub config: Specification,
    /// The state of its latest run.
    pub state: State,
    /// Its networks.
    pub network_settings: NetworkSettings,
    /// Its mounts, by their path in the container.
    pub mount_points: BTreeMap<PathBuf, MountPoint>,
}

/// The settings of a container that do not depend on its host.
pub struct Specification {
    /// The image's name, as it was given.
    pub image: String,
    /// The value of `--hostname`, which defaults to the short ID.
    pub hostname: String,
    /// The labels, including those of the image.
    pub labels: ContainerLabels,
}

/// The state of a container's latest run.
pub struct State {
    /// Also set while the container waits for its restart.
    pub running: bool,
    /// Whether it waits for its restart.
    pub restarting: bool,
    /// When the run began, as Docker has written it.
    pub started_at: String,
    /// Why the last attempt to start the container failed.
    pub error: String,
}

/// A container's networks.
pub struct NetworkSettings {
    /// Its endpoints, by the name or ID with which it was connected.
    pub networks: BTreeMap<String, Endpoint>,
}

/// A volume or a bind mount.
pub struct MountPoint {
    /// `volume` or `bind`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The name of a volume.
    pub name: String,
    /// The driver of a volume.
    pub driver: String,
    /// The path of a bind mount on the host.
    pub source: String,
    /// Whether the container can write to it.
    #[serde(rename = "RW")]
    pub is_writable: bool,
}
}

/// A container's connection to a network. It stays JSON, so that it can be passed back to Docker.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Deserialize)]
pub struct Endpoint(pub Value);

impl ContainerConfig {
    /// Reads the file in a container's directory.
    ///
    /// # Errors
    /// Fails if the file is missing or malformed.
    pub fn read(directory: &Path) -> io::Result<Self> {
        let text = abridge::read_file(&directory.join(CONFIG))?;
        let malformed = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        serde_json::from_str(&text).map_err(malformed)
    }

    /// Like [`read`](Self::read), but returns `None` for a running container. That reads only the
    /// start of the file, so it is cheap however many labels there are.
    ///
    /// # Errors
    /// Fails if the file is missing or malformed.
    pub fn read_unless_running(directory: &Path) -> io::Result<Option<Self>> {
        let mut head = Vec::new();
        let file = File::open(directory.join(CONFIG))?;
        file.take(HEAD_BYTES).read_to_end(&mut head)?;
        if String::from_utf8_lossy(&head).contains(RUNNING) {
            return Ok(None);
        }

        let config = Self::read(directory)?;
        Ok((!config.state.is_running()).then_some(config))
    }

    /// Returns the container's name.
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// Returns the container's image.
    pub fn source_image(&self) -> ContainerImage {
        ContainerImage {
            container: self.id.clone(),
            id: self.image.clone(),
            name: self.config.image.clone(),
            manifest: self.image_manifest.clone(),
        }
    }
}

impl State {
    /// Returns whether the container's process is running.
    pub fn is_running(&self) -> bool {
        self.running && !self.restarting
    }

    /// Returns whether the container has ever run. Otherwise, its start time is Go's zero time.
    pub fn has_started(&self) -> bool {
        !self.started_at.is_empty() && !self.started_at.starts_with("0001-")
    }
}

impl Endpoint {
    /// Returns the network's ID, which is empty until the container has been connected.
    pub fn network_id(&self) -> &str {
        self.0["NetworkID"].as_str().unwrap_or_default()
    }

    /// Returns the container's aliases, if it has a list of them.
    pub fn aliases(&self) -> Option<Vec<String>> {
        serde_json::from_value(self.0["Aliases"].clone()).ok()
    }

    /// Returns the IPv4 address that the user has asked for, or that swarm has allocated.
    pub fn requested_ipv4(&self) -> Option<Ipv4Addr> {
        self.0["IPAMConfig"]["IPv4Address"].as_str()?.parse().ok()
    }
}
