//! The daemon's part of `weave reset`: it leaves the mesh, and stays if the command does not finish.
//!
//! The command removes the plugin after the daemon has responded, and can fail or be killed at any
//! point. It therefore holds a [`ResetLock`], which the kernel releases however the command ends.
//! A daemon that outlives the lock cancels its departure.

use std::fs::{File, TryLockError};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};
use weave_common::paths::Paths;

use super::command::ControlError;
use super::toggles::Toggles;
use crate::subsystems::Subsystems;

/// Interval for checking whether the command is still running.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A `flock` on the control socket's directory, which shows that `weave reset` is running.
#[derive(Debug)]
pub(crate) struct ResetLock(File);

impl ResetLock {
    /// Acquires the lock until the result is dropped. Several commands can hold it at once.
    pub(crate) fn acquire(paths: &Paths) -> io::Result<Self> {
        let lock = Self::open(paths)?;
        lock.0.lock_shared()?;
        Ok(lock)
    }

    fn open(paths: &Paths) -> io::Result<Self> {
        let mut directory = paths.control_socket();
        directory.pop();
        File::open(&directory).map(Self).map_err(|error| {
            io::Error::other(format!("cannot open {}: {error}", directory.display()))
        })
    }

    /// Waits until no command holds the lock, and then keeps new ones waiting until it is dropped.
    async fn wait_for_commands(&self) {
        loop {
            match self.0.try_lock() {
                Ok(()) => return,
                Err(TryLockError::WouldBlock) => sleep(POLL_INTERVAL).await,
                Err(TryLockError::Error(error)) => {
                    warn!(%error, "failed to check whether `weave reset` is still running");
                    return;
                }
            }
        }
    }
}

/// Runs this host's departure in a task of its own, which outlasts the request.
#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) daemon: Arc<Subsystems>,
    pub(crate) toggles: Arc<Toggles>,
    /// Whether the daemon is the plugin. The operator stops any other after the command has ended.
    pub(crate) is_plugin: bool,
    /// The task for the latest request.
    pub(crate) task: Mutex<JoinSet<()>>,
}

impl Departure {
    /// Announces the departure, and transfers this host's IP ranges.
    ///
    /// A failure does not cancel the departure while the command runs, because of `--force`.
    pub(super) async fn start(&self) -> Result<(), ControlError> {
        let lock = ResetLock::open(&self.daemon.paths).map_err(refused)?;
        let (respond, response) = oneshot::channel();
        let daemon = Arc::clone(&self.daemon);
        let toggles = Arc::clone(&self.toggles);
        let is_plugin = self.is_plugin;

        let mut task = JoinSet::new();
        task.spawn(async move {
            // Announce first, so that the news has spread when the transfer is acknowledged.
            set_leaving(&daemon, &toggles, true);

            tokio::select! {
                biased;
                () = lock.wait_for_commands() => {}
                result = daemon.ipam.reset() => {
                    if let (Ok(()), Some(dns)) = (&result, &daemon.dns) {
                        dns.set_leaving(true);
                    }
                    let is_final = result.is_ok() && !is_plugin;
                    if respond.send(result).is_ok() && is_final {
                        return;
                    }
                    lock.wait_for_commands().await;
                }
            }

            info!("`weave reset` did not finish, so this host stays in the mesh");
            daemon.ipam.cancel_reset();
            if let Some(dns) = &daemon.dns {
                dns.set_leaving(false);
            }
            set_leaving(&daemon, &toggles, false);
        });

        // This aborts the task of an earlier request, which must not cancel the new departure.
        *self.task.lock() = task;

        match response.await {
            Ok(result) => result.map_err(refused),
            Err(_) => Err(refused(
                "the reset was cancelled, or another one has replaced it",
            )),
        }
    }
}

fn set_leaving(daemon: &Subsystems, toggles: &Toggles, is_leaving: bool) {
    toggles.set_leaving(is_leaving);
    daemon.mesh.set_leaving(is_leaving);
    daemon.health.set_leaving(is_leaving);
}

fn refused(reason: impl ToString) -> ControlError {
    ControlError::Refused(reason.to_string())
}
