//! Finds the swarm tasks with a [fixed address](super::fixed_ip) that have never run.
//!
//! This reads [Docker's files](super::container_files), so that containers without the label cost
//! no request to the Engine. The API would not do anyway: it lists a task that failed to start just
//! like one that is starting, although swarm may have given its address to another container.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;
use weave_common::labels::ContainerLabels;
use weave_docker::container_config::ContainerConfig;
use weave_docker::engine::{ContainerImage, Timestamp};

use super::fixed_ip::FIXED_IP;

/// A task whose container has been created, and has the label [`FIXED_IP`].
#[derive(Debug, Clone)]
pub struct UnstartedTask {
    /// `SERVICE.SLOT.TASK`.
    pub name: String,
    /// The container's labels, including those of its image.
    pub labels: ContainerLabels,
    /// The container's image.
    pub image: ContainerImage,
    /// The address that swarm has allocated, by network ID.
    pub allocated: BTreeMap<String, Ipv4Addr>,
    /// Whether its start has failed, so that swarm has given it up.
    pub has_failed: bool,
    /// When its container was created.
    created: Timestamp,
}

impl UnstartedTask {
    /// Returns the name of the task's service, which cannot contain a dot.
    pub fn service(&self) -> &str {
        self.name.split('.').next().unwrap_or_default()
    }
}

/// A cache of the containers that need not be read again, by ID.
#[derive(Debug, Default)]
pub(super) struct UnstartedTasks(Mutex<BTreeSet<OsString>>);

impl UnstartedTasks {
    /// Returns the tasks in the data root, newest first.
    pub(super) fn scan(&self, root: &Path) -> io::Result<Vec<UnstartedTask>> {
        let mut irrelevant = self.0.lock();
        let mut present = BTreeSet::new();
        let mut tasks = Vec::new();

        for entry in fs::read_dir(root.join("containers"))? {
            let entry = entry?;
            let id = entry.file_name();
            if !irrelevant.contains(&id) {
                match read_task(&entry.path()) {
                    Ok(Some(task)) => {
                        tasks.push(task);
                        continue;
                    }
                    Ok(None) => {}
                    // The container is being created or removed.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    // Docker cannot load a damaged configuration either.
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                    Err(error) => return Err(error),
                }
            }
            present.insert(id);
        }

        *irrelevant = present;
        tasks.sort_by_key(|task| Reverse(task.created));
        Ok(tasks)
    }
}

/// Reads a container's configuration. Returns `None` if it is no [`UnstartedTask`], which is final.
fn read_task(directory: &Path) -> io::Result<Option<UnstartedTask>> {
    let Some(stored) = ContainerConfig::read_unless_running(directory)? else {
        return Ok(None);
    };
    if !stored.managed || stored.state.has_started() || !stored.config.labels.has(FIXED_IP) {
        return Ok(None);
    }

    let mut allocated = BTreeMap::new();
    for endpoint in stored.network_settings.networks.values() {
        if let Some(address) = endpoint.requested_ipv4() {
            allocated.insert(endpoint.network_id().to_owned(), address);
        }
    }

    Ok(Some(UnstartedTask {
        name: stored.name().to_owned(),
        image: stored.source_image(),
        labels: stored.config.labels,
        allocated,
        has_failed: is_fatal(&stored.state.error),
        created: stored.created,
    }))
}

/// Returns whether swarm gives up a task whose start has ended with `error`.
///
/// A node deletes a network with its last task. If another task is just starting, the node creates
/// the network again and retries (moby, `daemon/cluster/executor/container/controller.go`).
fn is_fatal(error: &str) -> bool {
    let is_retried = error.contains("network ") && error.ends_with(" not found");
    !error.is_empty() && !is_retried
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_docker::container_config::CONFIG;

    use super::*;

    const NEVER: &str = "0001-01-01T00:00:00Z";

    #[test]
    fn only_labelled_tasks_that_have_never_run_are_found() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, managed: bool, label: &str, started: &str, error: &str| {
            let created = format!("2026-01-01T00:00:00.{:03}Z", name.as_bytes()[0]);
            let config = json!({
                "Name": format!("/{name}"), "Created": created, "Managed": managed,
                "Config": {"Labels": {label: "10.90.0.53"}},
                "State": {"StartedAt": started, "Error": error},
            });
            let directory = root.path().join("containers").join(name);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(CONFIG), config.to_string()).unwrap();
        };
        let cache = UnstartedTasks::default();
        let scan = || {
            let tasks = cache.scan(root.path()).unwrap().into_iter();
            Vec::from_iter(tasks.map(|task| format!("{} {}", task.name, task.has_failed)))
        };

        write("a", true, FIXED_IP, NEVER, "");
        write("b", true, FIXED_IP, NEVER, "weave: address is already used");
        write("c", true, FIXED_IP, NEVER, "network n1 not found");
        write("standalone", false, FIXED_IP, NEVER, "");
        write("unlabelled", true, "other", NEVER, "");
        write("damaged", true, FIXED_IP, NEVER, "");
        fs::write(root.path().join("containers/damaged").join(CONFIG), "").unwrap();
        assert_eq!(scan(), ["c false", "b true", "a false"]);

        write("a", true, FIXED_IP, "2026-01-01T00:00:00Z", "");
        assert_eq!(scan(), ["c false", "b true"]);
    }
}
