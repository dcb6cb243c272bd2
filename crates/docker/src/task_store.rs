//! Reads the tasks that swarm has assigned to this node (swarmkit, `agent/storage.go`).
//!
//! A worker's API describes neither tasks nor services, and no event announces that swarm has begun
//! to stop a task. However, every node stores each change to its tasks as it starts to act on it.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use weave_common::labels::LabelMap;

use crate::bolt::{Snapshot, unknown_format};
use crate::engine::parse_address;
use crate::protobuf::{Field, field, fields};

/// The database of the node's tasks, below the data root. It has the format of bbolt, and a task is
/// a Protocol Buffers message (swarmkit, `api/objects.proto`).
pub const TASK_DATABASE: &str = "swarm/worker/tasks.db";

/// The numbers of the fields of `Task`.
const SERVICE_ID: u64 = 4;
const SERVICE_ANNOTATIONS: u64 = 8;
const DESIRED_STATE: u64 = 10;
const NETWORKS: u64 = 11;
const ENDPOINT: u64 = 12;
const SPEC_VERSION: u64 = 14;

/// The first of the desired states in which a task is stopped (swarmkit, `api/types.proto`).
const SHUTDOWN: u64 = 640;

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

/// Reads the database at `path`. Without one, there are no tasks. This blocks.
///
/// # Errors
/// Fails if the database is unreadable, has an unknown format, or keeps changing.
pub fn read(path: &Path) -> io::Result<Tasks> {
    match Snapshot::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Tasks::new()),
        snapshot => decode(&snapshot?).ok_or_else(unknown_format),
    }
}

/// Each task is the key `data` in the bucket `v1/tasks/ID`.
fn decode(database: &Snapshot) -> Option<Tasks> {
    let mut tasks = Tasks::new();
    let root = database.root()?;
    if root.is_empty() {
        return Some(tasks);
    }

    let version = database.bucket(root.get(&b"v1"[..])?)?;
    for (id, bucket) in database.bucket(version.get(&b"tasks"[..])?)? {
        if let Some(message) = database.bucket(bucket)?.get(&b"data"[..]) {
            tasks.insert(String::from_utf8_lossy(id).into_owned(), parse(message));
        }
    }
    Some(tasks)
}

fn parse(task: &[u8]) -> Task {
    // A `NetworkAttachment` has the `Network` in field 1, which begins with its ID.
    let mut networks = BTreeMap::new();
    for attachment in fields(task, NETWORKS) {
        let id = field(field(attachment.bytes, 1).bytes, 1).text();
        let aliases = fields(attachment.bytes, 3).map(Field::text).collect();
        networks.insert(id, ServiceOnNetwork { aliases, vip: None });
    }

    // An `Endpoint` lists pairs of a network ID and an address in field 3.
    for vip in fields(field(task, ENDPOINT).bytes, 3) {
        if let Some(network) = networks.get_mut(&field(vip.bytes, 1).text())
            && let Some(IpAddr::V4(address)) = parse_address(&field(vip.bytes, 2).text())
        {
            network.vip = Some(address);
        }
    }

    // `Annotations` have the name in field 1, and pairs of a key and a value in field 2.
    let annotations = field(task, SERVICE_ANNOTATIONS).bytes;
    let pair = |label: Field<'_>| (field(label.bytes, 1).text(), field(label.bytes, 2).text());

    Task {
        service_id: field(task, SERVICE_ID).text(),
        service: field(annotations, 1).text(),
        service_labels: fields(annotations, 2).map(pair).collect(),
        spec_version: field(field(task, SPEC_VERSION).bytes, 1).integer,
        is_withdrawn: field(task, DESIRED_STATE).integer >= SHUTDOWN,
        networks,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Engine 28 has written this for three tasks of `db` in endpoint mode `dnsrr`, and two of `web`
    /// that an update has replaced.
    const DATABASE: &[u8] = include_bytes!("../../../tests/fixtures/swarm/tasks.db");

    const NETWORK: &str = "nm35hr8kip7h0w0ko1qjhtzai";

    #[test]
    fn a_real_database_has_the_names_and_the_withdrawn_tasks() {
        let tasks = decode(&Snapshot::new(DATABASE.to_vec()).unwrap()).unwrap();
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
        for offset in (0..DATABASE.len()).filter(|offset| offset % page < headers) {
            for value in [0, 3, 0xff] {
                let mut bytes = DATABASE.to_vec();
                bytes[offset] = value;
                let tasks = Snapshot::new(bytes).and_then(|snapshot| decode(&snapshot));
                assert!(tasks.is_none_or(|tasks| tasks.len() <= 7), "{offset}");
            }
        }
    }

    #[test]
    fn only_a_missing_file_counts_as_having_no_tasks() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks.db");
        assert_eq!(read(&path).unwrap(), Tasks::new());

        std::fs::write(&path, &DATABASE[..8192]).unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
