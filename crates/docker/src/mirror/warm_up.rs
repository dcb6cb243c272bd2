//! Waits for new tasks without a health check to open a port.
//!
//! Swarm counts such a task as running from its first instruction, and may stop its predecessor at
//! once. Clients that were sent to it would be refused until its server listens.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use weave_common::task::blocking;
use weave_linux::listeners::has_server;
use weave_linux::netns::NetNs;

use super::containers::{Containers, Detail};

/// Interval at which the sockets of such tasks are listed. No event announces a new listener.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a task may take if its image exposes a port.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for other tasks, many of which never listen.
const OTHER_TIMEOUT: Duration = Duration::from_secs(2);

/// Ends the warm-up of the tasks in `containers`, until shutdown.
pub(super) async fn follow(containers: watch::Sender<Containers>) {
    let mut changes = containers.subscribe();
    let mut first_seen = BTreeMap::new();

    loop {
        let has_any = |all: &Containers| all.warming_up().next().is_some();
        let current = match changes.wait_for(has_any).await {
            Ok(current) => current.clone(),
            Err(_) => return,
        };

        let mut waiting = BTreeMap::new();
        for (id, detail) in current.warming_up() {
            let since = first_seen.remove(id).unwrap_or_else(Instant::now);
            if since.elapsed() < timeout(detail) && is_closed(detail.pid).await {
                waiting.insert(id.to_owned(), since);
                continue;
            }
            containers.send_if_modified(|all| {
                all.end_warm_up(id);
                all.poll_changed()
            });
        }

        first_seen = waiting;
        sleep(POLL_INTERVAL).await;
    }
}

fn timeout(detail: &Detail) -> Duration {
    if detail.has_health_check {
        Duration::ZERO
    } else if detail.exposed_ports.is_empty() {
        OTHER_TIMEOUT
    } else {
        SERVER_TIMEOUT
    }
}

/// Returns whether the network namespace of a process is known to have no server.
async fn is_closed(pid: u32) -> bool {
    let check = move || has_server(&NetNs::open(format!("/proc/{pid}/ns/net"))?);
    matches!(blocking(check).await, Ok(false))
}
