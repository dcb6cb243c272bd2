//! Follows the [tasks](crate::task_store) of this node.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use weave_common::paths::Paths;
use weave_common::task::blocking;
use weave_linux::file_writes::FileWrites;

use super::containers::Containers;
use super::swarm::Swarm;
use crate::data_root::DataRoot;
use crate::task_store::{self, TASK_DATABASE, Tasks};

/// Interval at which the database is read if its writes cannot be watched. It must be well below
/// the two seconds between a task's withdrawal and its stop signal.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest pause after a read. A transaction consists of many writes.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// The pause as a multiple of the time that the read took, which bounds the cost of a large database.
const PAUSE_FACTOR: u32 = 4;

/// The longest such pause.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Keeps the tasks in `containers` up to date, until shutdown.
pub(super) async fn follow(
    paths: Paths,
    mut swarm: watch::Receiver<Option<Swarm>>,
    containers: watch::Sender<Containers>,
) {
    let mut reader = Reader {
        containers,
        has_warned: false,
    };

    // The database is opened again after every response, because joining a swarm replaces it.
    loop {
        let reported = swarm.borrow_and_update().clone();
        let is_member = reported.as_ref().and_then(|swarm| swarm.info.is_member());

        if is_member == Some(false) {
            reader.publish(Some(Tasks::new()));
        } else if let Some(path) = locate(paths.clone(), reported).await {
            reader.follow(&path, &swarm).await;
        }
        if swarm.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the path of the database. A manager without a quorum is slow to report its data root.
async fn locate(paths: Paths, reported: Option<Swarm>) -> Option<PathBuf> {
    blocking(move || {
        let root = match reported {
            Some(Swarm { data_root, .. }) => DataRoot { data_root },
            None => DataRoot::in_use(&paths)?,
        };
        Some(root.resolve(&paths).join(TASK_DATABASE))
    })
    .await
}

struct Reader {
    containers: watch::Sender<Containers>,
    has_warned: bool,
}

impl Reader {
    /// Reads the database at `path` whenever it changes, until `swarm` does.
    async fn follow(&mut self, path: &Path, swarm: &watch::Receiver<Option<Swarm>>) {
        let mut swarm = swarm.clone();
        let mut writes = FileWrites::watch(path)
            .inspect_err(|error| debug!(%error, "failed to watch swarm's tasks; polling instead"))
            .ok();

        loop {
            let started = Instant::now();
            let is_read = self.read(path).await;
            sleep((started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;

            let written = async {
                match &writes {
                    Some(writes) if is_read => writes.changed().await.is_ok(),
                    _ => {
                        sleep(POLL_INTERVAL).await;
                        true
                    }
                }
            };
            let is_watched = tokio::select! {
                is_watched = written => is_watched,
                _ = swarm.changed() => break,
            };
            if !is_watched {
                writes = None;
            }
        }

        // Closing the subscription waits for the kernel for some milliseconds.
        blocking(move || drop(writes)).await;
    }

    /// Reads and publishes the tasks. Returns whether that has worked.
    async fn read(&mut self, path: &Path) -> bool {
        let file = path.to_owned();
        match blocking(move || task_store::read(&file)).await {
            Ok(tasks) => {
                self.has_warned = false;
                self.publish(Some(tasks));
                return true;
            }
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            Err(error) => {
                // A host that turns out not to be in a swarm has no such file.
                let is_missing = error.kind() == io::ErrorKind::NotFound;
                if !is_missing && !std::mem::replace(&mut self.has_warned, true) {
                    warn!(
                        %error,
                        path = %path.display(),
                        "failed to read swarm's tasks; Docker resolves their services, and they \
                         get new clients until their stop signal"
                    );
                }
                self.publish(None);
            }
        }
        false
    }

    fn publish(&self, tasks: Option<Tasks>) {
        self.containers.send_if_modified(|containers| {
            containers.handle_tasks(tasks);
            containers.poll_changed()
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_common::swarm::{SWARM_TASK, TaskState};

    use super::*;
    use crate::engine::Event;
    use crate::task_store::Task;

    fn running_task(id: &str) -> Containers {
        Containers::of_inspected(&[json!({
            "Id": "c1",
            "Name": format!("/web.1.{id}"),
            "State": {"Running": true, "Status": "running"},
            "Config": {"Labels": {SWARM_TASK: id}},
        })])
    }

    fn state(all: &Containers) -> TaskState {
        all.stage(all.get("c1").unwrap()).task_state()
    }

    #[test]
    fn a_task_is_ready_from_its_first_listener_until_swarm_withdraws_it() {
        let id = "a".repeat(25);
        let mut containers = running_task(&id);

        let start = json!({"Action": "start", "Actor": {"Attributes": {SWARM_TASK: id}}});
        containers.handle_event("c1", &serde_json::from_value::<Event>(start).unwrap());
        assert_eq!(state(&containers), TaskState::Starting);
        containers.end_warm_up("c1");

        for (is_withdrawn, expected) in [(false, TaskState::Ready), (true, TaskState::Stopping)] {
            let task = Task {
                is_withdrawn,
                ..Task::default()
            };
            containers.handle_tasks(Some([(id.clone(), task)].into()));
            assert!(containers.poll_changed());
            assert_eq!(state(&containers), expected);
        }
    }

    #[test]
    fn a_deleted_task_is_withdrawn_for_as_long_as_it_runs() {
        for is_withdrawn in [false, true] {
            let id = "a".repeat(25);
            let mut containers = running_task(&id);

            // A container can be known before its task is.
            containers.handle_tasks(Some(Tasks::new()));
            assert_eq!(state(&containers), TaskState::Ready);

            let task = Task {
                is_withdrawn,
                ..Task::default()
            };
            containers.handle_tasks(Some([(id, task)].into()));
            for _ in 0..2 {
                containers.handle_tasks(Some(Tasks::new()));
                assert_eq!(state(&containers), TaskState::Stopping);
            }

            let container = containers.get("c1").unwrap().clone();
            containers.handle_inspected("c1", None);
            containers.handle_tasks(Some(Tasks::new()));
            assert_eq!(containers.task(&container), None);
        }
    }
}
