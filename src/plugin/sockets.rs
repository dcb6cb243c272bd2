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
#[cfg_attr(test, derive(schemars::JsonSchema))]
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
    pub async fn known(&self, count: usize) {
        let mut states = self.states.subscribe();
        // Cannot fail, because `self` holds the sender.
        let _ = states.wait_for(|states| states.len() >= count).await;
    }

    /// Records the result of a bind, and logs it if it has changed.
    fn note(&self, path: &Path, error: Option<String>) {
        if self.states.borrow().get(path) == Some(&error) {
            return;
        }
        match &error {
            Some(error) => {
                tracing::error!(error, path = %path.display(), "failed to bind plugin socket");
            }
            None => tracing::info!(path = %path.display(), "plugin socket listening"),
        }
        let note = |states: &mut BTreeMap<_, _>| drop(states.insert(path.to_owned(), error));
        self.states.send_modify(note);
    }

    /// Removes a socket that has been disabled.
    fn forget(&self, path: &Path) {
        let forget = |states: &mut BTreeMap<PathBuf, _>| states.remove(path).is_some();
        if self.states.send_if_modified(forget) {
            tracing::info!(path = %path.display(), "plugin socket closed");
        }
    }

    /// Returns the state of each enabled socket.
    pub fn report(&self) -> Vec<SocketStatus> {
        let states = self.states.borrow();
        let report = |(path, error): (&PathBuf, &Option<String>)| SocketStatus {
            path: path.display().to_string(),
            error: error.clone(),
        };
        states.iter().map(report).collect()
    }
}

/// Serves a plugin socket whenever `wanted` is true, retrying failed binds.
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
        let bound = PluginSocket::bind(&path);
        sockets.note(&path, bound.as_ref().err().map(ToString::to_string));
        match bound {
            Ok(socket) => {
                let (mut unwanted, mut end) = (wanted.clone(), stopped.clone());
                let shutdown = async move {
                    tokio::select! {
                        // Both return an error at shutdown, which should also close the socket.
                        _ = unwanted.wait_for(|wanted| !wanted) => {}
                        _ = end.changed() => {}
                    }
                };
                socket.serve(calls.clone(), shutdown).await;
                if stopped.has_changed().is_err() {
                    return;
                }
            }
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}
