//! Reads the files in which Docker keeps its containers.
//!
//! This is much cheaper than a request to its API, and also works while dockerd restarts its
//! containers, during which the API does not respond. Docker writes a container's configuration
//! before it reports the container as created (moby, `container/container.go`).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::debug;
use weave_common::labels::{ContainerLabels, OVERSIZED};
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_common::swarm::SWARM_TASK;
use weave_common::task::blocking;
use weave_docker::abridge;
use weave_docker::container_config::{CONFIG, ContainerConfig, State};
use weave_docker::data_root::DataRoot;
use weave_docker::engine::{ContainerImage, HostConfig};
use weave_docker::mirror::Swarm;
use weave_gateway::GATEWAY_LABELS;
use weave_policy::{EGRESS, POLICY_LABELS};

use super::data::DataMounts;
use super::keys::{self, Place};
use super::starting::{self, HOSTNAME, StartingContainer};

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
    /// The mentions of each container. Labels never change, so each file is read only once.
    mentions: Arc<Mutex<BTreeMap<OsString, Mentions>>>,
}

/// The kinds of Weave Net labels that occur in the configuration of one or more containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Mentions {
    pub policy: bool,
    pub gateway: bool,
    pub egress: bool,
    /// A key that is meant for Weave Net, but has no effect on a container.
    pub mistake: bool,
    /// The label of a swarm task, whose service may have labels of ours.
    pub task: bool,
}

impl Mentions {
    /// What must be assumed of a configuration that cannot be read.
    const ALL: Self = Self {
        policy: true,
        gateway: true,
        egress: true,
        mistake: true,
        task: true,
    };

    /// Returns whether any label is meant for Weave Net.
    pub(super) fn has_ours(self) -> bool {
        self.policy || self.gateway || self.egress || self.mistake
    }

    fn of(labels: &ContainerLabels) -> Self {
        if labels.has(OVERSIZED) {
            return Self::ALL;
        }

        Self {
            policy: POLICY_LABELS.iter().any(|key| labels.has(key)),
            gateway: GATEWAY_LABELS.iter().any(|key| labels.has(key)),
            egress: labels.has(EGRESS),
            mistake: keys::check(Place::ContainerLabel, labels.keys()).is_err(),
            task: labels.has(SWARM_TASK),
        }
    }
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
            mentions: Arc::default(),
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
    pub(super) fn reported_root(&self) -> Option<DataRoot> {
        let data_root = self.reported.borrow().as_ref()?.data_root.clone();
        Some(DataRoot { data_root })
    }

    /// Returns the data root of the running dockerd, or else the stored one.
    pub(super) fn root_without_api(&self) -> Option<DataRoot> {
        DataRoot::in_use(&self.paths).or_else(|| DataRoot::load(&self.store))
    }

    /// Returns the kinds of labels that the containers in the data root use, or `None` if there are
    /// no containers. An unreadable container may use all kinds.
    pub(super) fn scan(&self, root: &Path) -> io::Result<Option<Mentions>> {
        let directory = root.join("containers");
        let ids = fs::read_dir(&directory)?
            .map(|entry| Ok(entry?.file_name()))
            .collect::<io::Result<BTreeSet<_>>>()?;

        let mut known = self.mentions.lock();
        known.retain(|id, _| ids.contains(id));
        let mut has_unreadable = false;
        for id in ids {
            if known.contains_key(&id) {
                continue;
            }
            let labels = match ContainerConfig::read(&directory.join(&id)) {
                // The container is being created or removed, unless Docker has begun to start it.
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        && !directory.join(&id).join(HOSTNAME).exists() =>
                {
                    continue;
                }
                Err(error) => {
                    debug!(%error, ?id, "failed to read the configuration of a container");
                    has_unreadable = true;
                    continue;
                }
                Ok(stored) => stored.config.labels,
            };
            known.insert(id, Mentions::of(&labels));
        }

        if has_unreadable {
            return Ok(Some(Mentions::ALL));
        }
        Ok(known.values().copied().reduce(|all, one| Mentions {
            policy: all.policy || one.policy,
            gateway: all.gateway || one.gateway,
            egress: all.egress || one.egress,
            mistake: all.mistake || one.mistake,
            task: all.task || one.task,
        }))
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
