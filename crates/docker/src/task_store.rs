//! Reads the tasks that swarm has assigned to this node (swarmkit, `agent/storage.go`).
//!
//! A worker's API describes neither tasks nor services, and no event announces that swarm has begun
//! to stop a task. However, every node stores each change to its tasks as it starts to act on it.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use prost::Message;
use weave_common::labels::LabelMap;

use crate::bolt::{self, Snapshot};
use crate::engine::parse_address;
use crate::task_message;

/// The database of the node's tasks, below the data root. It has the format of bbolt, and a task is
/// a Protocol Buffers message (swarmkit, `api/objects.proto`).
pub const TASK_DATABASE: &str = "swarm/worker/tasks.db";

/// The first of the desired states in which a task is stopped (swarmkit, `api/types.proto`).
const SHUTDOWN: i32 = 640;

/// The tasks of a node by ID, including those that have ended recently.
pub type Tasks = BTreeMap<String, Task>;

/// A task, as its node has stored it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Task {
    /// The ID of its service.
    pub service_id: String,
    /// The name of its service.
    pub service: String,
    /// The labels that its service had when the task was created.
    pub service_labels: LabelMap,
    /// The Raft index that its service had before it got the configuration of this task.
    pub spec_version: u64,
    /// Whether swarm wants it to stop. Docker then takes it out of its own names and load
    /// balancers, and sends the stop signal two seconds later (moby, `controller.Shutdown`).
    pub is_withdrawn: bool,
    /// Its service on each of its networks, by network ID.
    pub networks: BTreeMap<String, ServiceOnNetwork>,
}

/// How clients on one network find a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceOnNetwork {
    /// The service's further names.
    pub aliases: Vec<String>,
    /// The virtual IP; `None` in endpoint mode `dnsrr`.
    pub vip: Option<Ipv4Addr>,
}

/// Reads the database at `path`. This blocks.
///
/// # Errors
/// Fails if the database is missing or unreadable, has an unknown format, or keeps changing.
pub fn read(path: &Path) -> io::Result<Tasks> {
    bolt::read(path, decode)
}

/// Each task is the key `data` in the bucket `v1/tasks/ID`.
fn decode(database: &Snapshot<'_>) -> Option<Tasks> {
    let mut tasks = Tasks::new();
    let root = database.root()?;
    if root.is_empty() {
        return Some(tasks);
    }

    let version = database.bucket(root.get(&b"v1"[..])?)?;
    for (id, bucket) in database.bucket(version.get(&b"tasks"[..])?)? {
        if let Some(bytes) = database.bucket(&bucket)?.get(&b"data"[..]) {
            let message = task_message::Task::decode(bytes.as_slice()).ok()?;
            tasks.insert(String::from_utf8(id).ok()?, task(message));
        }
    }
    Some(tasks)
}

fn task(message: task_message::Task) -> Task {
    let mut networks = BTreeMap::new();
    for attachment in message.networks {
        let aliases = attachment.aliases;
        let service = ServiceOnNetwork { aliases, vip: None };
        networks.insert(attachment.network.id, service);
    }
    for vip in message.endpoint.virtual_ips {
        if let Some(network) = networks.get_mut(&vip.network_id)
            && let Some(IpAddr::V4(address)) = parse_address(&vip.address)
        {
            network.vip = Some(address);
        }
    }

    Task {
        service_id: message.service_id,
        service: message.service_annotations.name,
        service_labels: message.service_annotations.labels,
        spec_version: message.spec_version.index,
        is_withdrawn: message.desired_state >= SHUTDOWN,
        networks,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use tempfile::NamedTempFile;

    use super::*;

    /// Engine 28 has written this for three tasks of `db` in endpoint mode `dnsrr`, and two of `web`
    /// that an update has replaced.
    const DATABASE: &[u8] = include_bytes!("../../../tests/fixtures/swarm/tasks.db");

    const NETWORK: &str = "nm35hr8kip7h0w0ko1qjhtzai";

    fn database() -> NamedTempFile {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, DATABASE).unwrap();
        file
    }

    #[test]
    fn a_real_database_has_the_names_and_the_withdrawn_tasks() {
        let tasks = read(database().path()).unwrap();
        let count = |service: &str, is_withdrawn: bool| {
            let of_service = tasks.values().filter(|task| task.service == service);
            of_service
                .filter(|task| task.is_withdrawn == is_withdrawn)
                .count()
        };
        assert_eq!([count("db", false), count("db", true)], [3, 0]);
        assert_eq!([count("web", false), count("web", true)], [2, 2]);

        let of = |service| tasks.values().find(|task| task.service == service).unwrap();
        assert_eq!(of("db").networks[NETWORK], ServiceOnNetwork::default());
        assert_eq!(of("web").service_id, "zrredzxwypwcps64ber4w63b1");
        assert_eq!(of("web").networks[NETWORK].aliases, ["www"]);
        assert_eq!(of("web").networks[NETWORK].vip, Some([10, 5, 0, 2].into()));
    }

    #[test]
    fn damage_causes_neither_a_panic_nor_a_loop() {
        let (page, headers) = (4096, 64);
        let file = database();
        let write = |offset: usize, value| file.as_file().write_all_at(&[value], offset as u64);
        for offset in (0..DATABASE.len()).filter(|offset| offset % page < headers) {
            for value in [0, 3, 0xff] {
                write(offset, value).unwrap();
                assert!(read(file.path()).unwrap_or_default().len() <= 7, "{offset}");
            }
            write(offset, DATABASE[offset]).unwrap();
        }
    }

    #[test]
    fn unused_pages_are_not_read() {
        let file = database();
        file.as_file().set_len(1 << 40).unwrap();
        assert_eq!(read(file.path()).unwrap().len(), 7);
    }

    #[test]
    fn a_missing_or_truncated_file_is_an_error() {
        let file = database();
        file.as_file().set_len(8192).unwrap();
        let kind = |path: &Path| read(path).unwrap_err().kind();
        assert_eq!(kind(file.path()), io::ErrorKind::InvalidData);
        assert_eq!(kind(Path::new("/nonexistent")), io::ErrorKind::NotFound);
    }
}
