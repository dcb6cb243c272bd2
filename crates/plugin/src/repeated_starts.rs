//! Starts the containers again that the driver has refused only because facts were missing.
//!
//! Docker gives up a restart policy after one failed start. It stores the error with the container,
//! so that is the only record of which ones to start. A file tells the next daemon to look for them.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tracing::{debug, info};
use weave_common::paths::Paths;
use weave_docker::engine::{ContainerDetail, Engine, EngineError, found};

use super::failed_starts::FailedStarts;
use super::verdict::TRY_AGAIN;

/// The delay before the first repetition, and its limit. It doubles while facts stay missing.
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(30);

/// A cloneable handle for requesting repetitions.
#[derive(Debug, Clone)]
pub struct RepeatedStarts {
    marker: PathBuf,
    requested: Arc<Notify>,
}

impl RepeatedStarts {
    /// Creates a handle, which takes over the previous daemon's request.
    pub fn new(paths: &Paths) -> Self {
        let this = Self {
            marker: paths.refused_starts(),
            requested: Arc::default(),
        };
        if this.marker.exists() {
            this.requested.notify_one();
        }
        this
    }

    /// Notes that a start is being refused for lack of facts.
    pub(super) fn request(&self) {
        if let Err(error) = fs::write(&self.marker, "") {
            debug!(%error, "failed to tell the next daemon about a refused start");
        }
        self.requested.notify_one();
    }

    /// Repeats the refused starts whenever Docker's API is up, until shutdown.
    pub async fn run(
        self,
        engine: Engine,
        mut is_connected: watch::Receiver<bool>,
        failed_starts: FailedStarts,
    ) {
        loop {
            self.requested.notified().await;

            let mut delay = MIN_DELAY;
            loop {
                sleep(delay).await;
                if is_connected.wait_for(|is_up| *is_up).await.is_err() {
                    return;
                }
                match start_refused(&engine, &failed_starts).await {
                    Ok(0) => break,
                    Ok(_) => {}
                    Err(error) => debug!(%error, "failed to find the refused containers"),
                }
                delay = MAX_DELAY.min(delay * 2);
            }
            let _ = fs::remove_file(&self.marker);
        }
    }
}

/// Starts the refused containers, and returns how many of them may still be waiting.
async fn start_refused(engine: &Engine, failed: &FailedStarts) -> Result<usize, EngineError> {
    let mut waiting = 0;
    for listed in engine.stopped_containers().await? {
        let container = found(engine.container(&listed.id).await)?;
        let Some(container) = container.filter(is_refused) else {
            continue;
        };

        // Docker has not finished the failed start, or has dropped the network and its policy.
        if container.state.running || failed.is_restoring(&container.id) {
            waiting += 1;
            continue;
        }

        let name = listed.name();
        match engine.start_container(&container.id).await {
            Ok(()) => info!(
                name,
                "started a container that had been refused for lack of facts"
            ),
            Err(error) => {
                debug!(name, %error, "failed to repeat the start of a container");
                waiting += 1;
            }
        }
    }
    Ok(waiting)
}

/// Whoever has started any other container has seen the error, and swarm replaces its tasks.
fn is_refused(container: &ContainerDetail) -> bool {
    let policy = container.host_config.restart_policy.name.as_str();
    container.state.error.contains(TRY_AGAIN)
        && container.state.status != "created"
        && !matches!(policy, "" | "no")
}
