//! Finds the swarm tasks whose service has one of our keys among its own labels, which are
//! `deploy.labels` in a stack file.
//!
//! Such a label reaches no container, and changing it replaces no task, so its tasks are refused.
//! A worker's API does not describe services. However, every node stores each of its tasks with the
//! service's labels before it starts the task (swarmkit, `agent/storage.go`).

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use memchr::memmem;
use thiserror::Error;
use weave_common::labels::{ContainerLabels, LabelMap};
use weave_common::swarm::SWARM_TASK;
use weave_docker::protobuf::Field;
use weave_docker::task_store::TASK_DATABASE;

use super::keys::{self, Place, UnknownKey};

/// How every task begins: with field 1, an ID of 25 bytes. The database stores it in one piece.
const TASK_START: [u8; 2] = [0x0a, 25];

/// The number of the field `Task.service_annotations`.
const SERVICE_ANNOTATIONS: u64 = 8;

/// The reason why a task must not start.
#[derive(Debug, Error)]
pub enum ServiceLabelError {
    /// The service has a label that has no effect there.
    #[error("the label {} has no effect on service {service}; {}", .key.key, .key.hint)]
    Misplaced {
        /// The service's name.
        service: String,
        /// The label's key, with its correction.
        key: UnknownKey,
    },
    /// The labels are unknown.
    #[error("cannot read the labels of swarm services in Docker's data root: {0}; try again")]
    Files(#[from] io::Error),
}

/// The services that have a misplaced label, by the IDs of their tasks on this node.
#[derive(Debug, Default)]
pub struct MislabelledTasks(BTreeMap<String, Service>);

#[derive(Debug, Default)]
struct Service {
    name: String,
    labels: LabelMap,
}

impl MislabelledTasks {
    /// Reads the tasks in a data root. There are none outside a swarm.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub fn read(root: &Path) -> io::Result<Self> {
        match fs::read(root.join(TASK_DATABASE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            database => Ok(Self::find(&database?)),
        }
    }

    /// Returns whether no task has a misplaced label.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks the service of the container with these labels, if it is a task.
    ///
    /// # Errors
    /// Fails if the service has one of our labels, unless the container has the same.
    pub fn check(&self, container: &ContainerLabels) -> Result<(), ServiceLabelError> {
        let Some(service) = container.any(SWARM_TASK).and_then(|id| self.0.get(id)) else {
            return Ok(());
        };

        let lost = service
            .labels
            .iter()
            .filter(|(key, value)| container.any(key) != Some(value.as_str()))
            .map(|(key, _)| key);
        keys::check(Place::ServiceLabel, lost).map_err(|key| ServiceLabelError::Misplaced {
            service: service.name.clone(),
            key,
        })
    }

    fn find(database: &[u8]) -> Self {
        let mut tasks = BTreeMap::new();
        for start in memmem::find_iter(database, &TASK_START) {
            if let Some((id, service)) = parse_task(&database[start..])
                && keys::check(Place::ServiceLabel, service.labels.keys()).is_err()
            {
                tasks.insert(id, service);
            }
        }
        Self(tasks)
    }
}

/// Returns the ID and the service of the task at the start of `bytes`, if there is one.
fn parse_task(mut bytes: &[u8]) -> Option<(String, Service)> {
    let id = Field::take(&mut bytes)?;
    let mut previous = id.number;

    // The message's end is unknown, but its fields are in order.
    loop {
        let field = Field::take(&mut bytes)?;
        if field.number == SERVICE_ANNOTATIONS {
            return Some((id.text(), parse_annotations(field.bytes)?));
        }
        if field.number <= previous {
            return None;
        }
        previous = field.number;
    }
}

/// Parses the message `Annotations`, in which field 1 is the name, and field 2 a label.
fn parse_annotations(mut bytes: &[u8]) -> Option<Service> {
    let mut service = Service::default();
    while !bytes.is_empty() {
        let mut field = Field::take(&mut bytes)?;
        match field.number {
            1 => service.name = field.text(),
            2 => {
                let key = Field::take(&mut field.bytes)?;
                let value = Field::take(&mut field.bytes).unwrap_or_default();
                service.labels.insert(key.text(), value.text());
            }
            _ => {}
        }
    }
    Some(service)
}

#[cfg(test)]
mod tests {
    use weave_policy::ALLOW;

    use super::*;

    const IDS: [&str; 2] = ["qj3u7w0fm2k9x5c1v8b4n6z0a", "a0z6n4b8v1c5x9k2mf0w7u3jq"];

    fn field(number: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
        let value = value.as_ref();
        let length = [value.len() as u8 | 0x80, (value.len() >> 7) as u8];
        let length = if value.len() < 0x80 {
            &[value.len() as u8][..]
        } else {
            &length
        };
        [&[(number << 3) | 2], length, value].concat()
    }

    fn task(id: &str, key: &str) -> Vec<u8> {
        let label = [field(1, key), field(2, "api")].concat();
        let annotations = [field(1, "db"), field(2, label)].concat();
        let slot = vec![5 << 3, 1];
        [
            field(1, id),
            field(3, [7; 300]),
            slot,
            field(8, annotations),
        ]
        .concat()
    }

    #[test]
    fn only_a_label_that_the_container_lacks_is_refused() {
        let database = [task(IDS[0], ALLOW), task(IDS[1], "traefik.enable")].concat();
        let tasks = MislabelledTasks::find(&database);
        let check = |own: &[(&str, &str)]| tasks.check(&ContainerLabels::merged(own, &[]));

        let error = check(&[(SWARM_TASK, IDS[0])]).unwrap_err().to_string();
        assert!(
            error.contains("has no effect on service db; set"),
            "{error}"
        );
        assert!(check(&[(SWARM_TASK, IDS[0]), (ALLOW, "*")]).is_err());
        check(&[(SWARM_TASK, IDS[0]), (ALLOW, "api")]).unwrap();
        check(&[(SWARM_TASK, IDS[1])]).unwrap();
        check(&[]).unwrap();
    }

    #[test]
    fn a_partly_overwritten_task_is_skipped() {
        let task = task(IDS[0], ALLOW);
        for length in 0..task.len() {
            assert!(MislabelledTasks::find(&task[..length]).is_empty());
        }
    }
}
