//! Reads the files in which Docker keeps its containers.
//!
//! This is much cheaper than a request to its API, and also works while dockerd restarts its
//! containers, during which the API does not respond. Docker writes a container's configuration
//! before it reports the container as created (moby, `container/container.go`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use tokio::sync::watch;
use weave_common::labels::ContainerLabels;
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_common::task::blocking;
use weave_docker::abridge;
use weave_docker::container_config::{CONFIG, ContainerConfig, State};
use weave_docker::data_root::DataRoot;
use weave_docker::engine::{ContainerImage, HostConfig};
use weave_docker::mirror::Swarm;

use super::data::DataMounts;
use super::starting::{self, StartingContainer};

const HOST_CONFIG: &str = "hostconfig.json";

/// The database of libnetwork, below the data root.
const NETWORK_DATABASE: &str = "network/files/local-kv.db";

/// A cloneable handle to the containers in Docker's data root.
#[derive(Debug, Clone)]
pub struct ContainerFiles {
    pub(super) paths: Paths,
    /// Contains the last known [`DataRoot`].
    store: Store,
    /// The Engine's last reported state, which includes its data root.
    pub(super) reported: watch::Receiver<Option<Swarm>>,
}

/// A container as its configuration describes it.
#[derive(Debug)]
pub struct StoredContainer {
    /// The container's name.
    pub name: String,
    /// The container's labels, including those of its image.
    pub labels: ContainerLabels,
    /// The container's image.
    pub image: ContainerImage,
    /// The value of `--hostname`, which defaults to the short ID.
    pub hostname: String,
    /// The mounts that may hold its data.
    pub mounts: DataMounts,
    /// The state of its latest run.
    pub state: State,
    /// Whether `docker stop` or `docker kill` has ended its last run. The API does not report that.
    pub is_stopped_by_user: bool,
    /// The IDs of its networks by name. An ID is empty until it has been connected.
    pub networks: BTreeMap<String, String>,
    /// Its aliases on those of its `networks` on which it has any.
    pub aliases: BTreeMap<String, Vec<String>>,
    /// The values of `--dns`.
    pub name_servers: Vec<IpAddr>,
    /// The values of `--add-host`, as `NAME:ADDRESS` or `NAME:host-gateway`.
    pub extra_hosts: Vec<String>,
    /// Whether it has `--privileged`, `NET_ADMIN` or `SYS_ADMIN`.
    pub is_privileged: bool,
    /// The name of its OCI runtime, such as `runc`.
    pub runtime: String,
}

impl StoredContainer {
    /// Reads the container whose network namespace is at `sandbox` from the data root.
    pub(super) fn of_sandbox(root: &Path, sandbox: &Path) -> io::Result<Self> {
        let sandbox = sandbox.file_name().unwrap_or_default().to_string_lossy();
        let database = fs::read(root.join(NETWORK_DATABASE))?;
        let Some(id) = sandbox_owner(&database, &sandbox) else {
            let message = format!("{NETWORK_DATABASE} has no sandbox {sandbox}");
            return Err(io::Error::other(message));
        };
        Self::read(root, &id)
    }

    /// Reads the container with this ID from the data root.
    ///
    /// # Errors
    /// Fails if its files are missing or malformed.
    pub fn read(root: &Path, id: &str) -> io::Result<Self> {
        let directory = root.join("containers").join(id);
        let stored = ContainerConfig::read(&directory)?;
        let host_config = abridge::read_file(&directory.join(HOST_CONFIG))?;
        let host_config: HostConfig = serde_json::from_str(&host_config)?;

        let mut networks = BTreeMap::new();
        let mut aliases = BTreeMap::new();
        for (name, endpoint) in &stored.network_settings.networks {
            networks.insert(name.clone(), endpoint.network_id().to_owned());
            if let Some(list) = endpoint.aliases() {
                aliases.insert(name.clone(), list);
            }
        }

        let servers = host_config.dns.iter();
        Ok(Self {
            name: stored.name().to_owned(),
            image: stored.source_image(),
            mounts: DataMounts::of_config(&stored, root),
            labels: stored.config.labels,
            hostname: stored.config.hostname,
            state: stored.state,
            is_stopped_by_user: stored.has_been_manually_stopped,
            networks,
            aliases,
            name_servers: servers.filter_map(|server| server.parse().ok()).collect(),
            is_privileged: host_config.is_privileged(),
            extra_hosts: host_config.extra_hosts,
            runtime: host_config.runtime,
        })
    }
}

impl ContainerFiles {
    /// Creates a handle. `store` contains the [`DataRoot`], for as long as none is `reported`.
    pub fn new(paths: Paths, store: Store, reported: watch::Receiver<Option<Swarm>>) -> Self {
        Self {
            paths,
            store,
            reported,
        }
    }

    /// Reads the container with this full ID.
    ///
    /// # Errors
    /// Fails if its files are missing or malformed.
    pub async fn read(&self, id: &str) -> io::Result<StoredContainer> {
        let (this, id) = (self.clone(), id.to_owned());
        blocking(move || StoredContainer::read(&this.root(), &id)).await
    }

    /// Reads the container whose network namespace is at `sandbox`.
    ///
    /// # Errors
    /// Fails if there is none, or if its files are missing or malformed.
    pub async fn read_sandbox(&self, sandbox: &Path) -> io::Result<StoredContainer> {
        let (this, sandbox) = (self.clone(), sandbox.to_owned());
        blocking(move || StoredContainer::of_sandbox(&this.root(), &sandbox)).await
    }

    /// Returns when Docker last saved each of these containers, as far as that can be determined.
    pub async fn saved_at(&self, ids: Vec<String>) -> BTreeMap<String, SystemTime> {
        let this = self.clone();
        blocking(move || {
            let containers = this.root().join("containers");
            let mut times = BTreeMap::new();
            for id in ids {
                if let Some(time) = starting::changed_at(&containers.join(&id).join(CONFIG)) {
                    times.insert(id, time);
                }
            }
            times
        })
        .await
    }

    /// Returns the containers that Docker may be starting.
    ///
    /// # Errors
    /// Fails if the data root cannot be read.
    pub async fn starting(&self) -> io::Result<Vec<StartingContainer>> {
        let this = self.clone();
        blocking(move || starting::scan(&this.root())).await
    }

    /// Returns a path to the data root.
    pub(super) fn root(&self) -> PathBuf {
        let data_root = self.reported_root().or_else(|| self.root_without_api());
        data_root.unwrap_or_default().resolve(&self.paths)
    }

    /// Returns the data root that the Engine has reported to this daemon.
    fn reported_root(&self) -> Option<DataRoot> {
        let data_root = self.reported.borrow().as_ref()?.data_root.clone();
        Some(DataRoot { data_root })
    }

    /// Returns the data root of the running dockerd, or else the stored one.
    fn root_without_api(&self) -> Option<DataRoot> {
        DataRoot::in_use(&self.paths).or_else(|| DataRoot::load(&self.store))
    }

    /// Returns whether this host has no Docker, so that another program must be calling the driver.
    pub(super) fn lacks_docker(&self) -> bool {
        let has_containers = match fs::read_dir(self.root().join("containers")) {
            Ok(mut entries) => entries.next().is_some(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        !has_containers && self.reported_root().is_none() && DataRoot::in_use(&self.paths).is_none()
    }
}

/// Finds the ID of the container that owns a sandbox, given the start of the sandbox's ID.
///
/// Nothing else links the two before the container has started. The endpoint would not do, because
/// Docker does not store those of swarm networks. The database has the format of bbolt, which stores
/// each value in one piece. A sandbox is a JSON object that starts with `ID` and `Cid` (moby,
/// `libnetwork/sandbox_store.go`, `sbState`).
/// See `tests/findings/docker_stores_no_endpoint_of_a_swarm_network.sh`.
fn sandbox_owner(database: &[u8], sandbox: &str) -> Option<String> {
    let text = String::from_utf8_lossy(database);
    let (_, rest) = text.split_once(&format!(r#"{{"ID":"{sandbox}"#))?;
    let (_, rest) = rest.split_once('"')?;
    let (owner, _) = rest.strip_prefix(r#","Cid":""#)?.split_once('"')?;
    Some(owner.to_owned())
}

#[cfg(any(test, feature = "test-utils"))]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
impl ContainerFiles {
    /// Returns a handle for a host without containers, whose state is in `dir`.
    pub fn of_empty_host(dir: &Path) -> Self {
        let (paths, store) = (Paths::below(dir), Store::at(dir));
        DataRoot::default().save(&store).unwrap();
        fs::create_dir_all(DataRoot::default().resolve(&paths).join("containers")).unwrap();
        Self::new(paths, store, watch::channel(None).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_is_found_among_the_entries_of_real_engines() {
        // The starts of an entry of Engine 20.10, and of one of Engine 28.
        let database = concat!(
            r#"{"ID":"ingress_sbox","Cid":"ingress-sbox","Eps":["#,
            r#"{"ID":"5a77d5de7b3a4be852a6700ad6ab425eeb17074c0c40d10929ecf14685e66aad","#,
            r#""Cid":"4d4276f3f24df4847270789c18434a6c03dbc91b7d781f406aa23cd2f85f9e65","Eps":["#,
        );
        let owner = |sandbox| sandbox_owner(database.as_bytes(), sandbox);

        assert_eq!(owner("ingress_sbox").unwrap(), "ingress-sbox");
        assert_eq!(
            owner("5a77d5de7b3a").unwrap(),
            "4d4276f3f24df4847270789c18434a6c03dbc91b7d781f406aa23cd2f85f9e65"
        );
        assert_eq!(owner("4d4276f3f24d"), None);
    }
}
