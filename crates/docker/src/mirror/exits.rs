//! Learns from the kernel when a container's first process ends, because an Engine that hangs or is
//! restarting does not report it.

use std::collections::BTreeMap;

use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tracing::debug;
use weave_linux::process_exit::wait_for_exit;

use super::containers::Containers;

/// Watches the process of each inspected container, and marks those that end. Runs until shutdown.
pub(super) async fn watch(containers: watch::Sender<Containers>) {
    let mut updates = containers.subscribe();
    let mut known = Containers::default();
    let mut watched = BTreeMap::<String, (u32, AbortHandle)>::new();
    let mut exits = JoinSet::new();
    loop {
        let current = updates.borrow_and_update().clone();
        for (id, container) in current.changes_since(&known) {
            let pid = container.and_then(|container| container.pid());
            if pid == watched.get(&id).map(|(pid, _)| *pid) {
                continue;
            }

            if let Some((_, task)) = watched.remove(&id) {
                task.abort();
            }
            if let Some(pid) = pid {
                let key = id.clone();
                let task = exits.spawn(async move { (wait_for_exit(pid).await, id, pid) });
                watched.insert(key, (pid, task));
            }
        }
        known = current;

        tokio::select! {
            _ = updates.changed() => {}
            Some(joined) = exits.join_next() => match joined {
                Ok((Ok(()), id, pid)) => _ = containers.send_if_modified(|all| all.handle_process_end(&id, pid)),
                // Most often, the process was too short-lived, and Docker is about to report that.
                Ok((Err(error), id, pid)) => {
                    debug!(%error, id, pid, "failed to watch a container's process");
                }
                // The task has been aborted above.
                Err(_) => {}
            }
        }
    }
}
