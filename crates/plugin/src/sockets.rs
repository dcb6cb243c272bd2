//! Opens and closes the plugin's sockets as they are enabled and disabled, and tracks their state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::calls::Calls;
use super::plugin_socket::PluginSocket;

/// Delay before retrying a failed bind.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A plugin socket that Docker connects to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SocketStatus {
    /// The path of the socket on the host.
    pub path: String,
    /// The error that prevents the daemon from listening, if any.
    pub error: Option<String>,
}

/// The bind result of each enabled plugin socket.
#[derive(Debug, Default)]
pub struct Sockets {
    states: watch::Sender<BTreeMap<PathBuf, Option<String>>>,
}

impl Sockets {
    /// Waits until at least `count` sockets are bound or have failed to bind.
    pub async fn wait_for_binds(&self, count: usize) {
        let mut states = self.states.subscribe();
        // Cannot fail, because `self` holds the sender.
        let _ = states.wait_for(|states| states.len() >= count).await;
    }

    /// Records the result of a bind, and logs it if it has changed.
    fn record_bind(&self, path: &Path, error: Option<String>) {
        if self.states.borrow().get(path) == Some(&error) {
            return;
        }

        match &error {
            Some(error) => {
                tracing::error!(error, path = %path.display(), "failed to bind plugin socket");
            }
            None => tracing::info!(path = %path.display(), "plugin socket listening"),
        }
        self.states.send_modify(|states| {
            states.insert(path.to_owned(), error);
        });
    }

    /// Removes a socket that has been disabled.
    fn forget(&self, path: &Path) {
        let was_open = self
            .states
            .send_if_modified(|states| states.remove(path).is_some());
        if was_open {
            tracing::info!(path = %path.display(), "plugin socket closed");
        }
    }

    /// Returns the state of each enabled socket.
    pub fn report(&self) -> Vec<SocketStatus> {
        let mut statuses = Vec::new();
        for (path, error) in self.states.borrow().iter() {
            statuses.push(SocketStatus {
                path: path.display().to_string(),
                error: error.clone(),
            });
        }
        statuses
    }
}

/// Serves a plugin socket whenever `wanted` is true, retrying failed binds.
///
/// Dropping the sender of `stopped` closes the socket for good.
pub async fn serve(
    path: PathBuf,
    calls: Calls,
    sockets: Arc<Sockets>,
    mut wanted: watch::Receiver<bool>,
    stopped: watch::Receiver<()>,
) {
    loop {
        if !*wanted.borrow_and_update() {
            sockets.forget(&path);
            if wanted.changed().await.is_err() {
                return;
            }
            continue;
        }

        let socket = match PluginSocket::bind(&path) {
            Ok(socket) => socket,
            Err(error) => {
                sockets.record_bind(&path, Some(error.to_string()));
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        sockets.record_bind(&path, None);

        let shutdown = wait_for_close(wanted.clone(), stopped.clone());
        socket.serve(calls.clone(), shutdown).await;

        let is_stopping = stopped.has_changed().is_err();
        if is_stopping {
            return;
        }
    }
}

/// Waits until a socket is disabled or the daemon stops.
async fn wait_for_close(mut wanted: watch::Receiver<bool>, mut stopped: watch::Receiver<()>) {
    // Both return an error at shutdown, which should also close the socket.
    tokio::select! {
        _ = wanted.wait_for(|wanted| !wanted) => {}
        _ = stopped.changed() => {}
    }
}
