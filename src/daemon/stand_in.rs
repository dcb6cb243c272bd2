//! Keeps Docker from giving up on a plugin whose supervisor is killed twice in quick succession.
//!
//! After it has restarted a plugin, Docker dials its socket for about ten seconds before it handles
//! any further exit. If that fails, it never starts the plugin again (moby,
//! `daemon/pkg/plugin/manager_linux.go`, `pluginPostStart`). A supervisor that dies takes all of its
//! cgroup with it, so one process waits outside. If Docker is left dialling, that process responds,
//! and Docker goes on to the exit and restarts the plugin.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::unistd::{Pid, getppid};
use tokio::time::sleep;
use weave_common::paths::Paths;
use weave_linux::cgroup;
use weave_plugin::calls::Calls;
use weave_plugin::plugin_socket::PluginSocket;

/// How long a stand-in outlives its supervisor, unless another has started.
const LIFETIME: Duration = Duration::from_secs(30);

/// How long Docker may take to start a supervisor, or to clean up after one.
const GRACE: Duration = Duration::from_secs(2);

/// The interval at which the next supervisor is looked for. Its daemon needs longer to start.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The supervisor's handle. Dropping it ends the stand-in.
#[derive(Debug)]
pub(super) struct StandIn {
    process: Child,
    /// Locked for as long as the supervisor lives.
    lock: File,
}

impl StandIn {
    /// Starts the stand-in in the cgroups of the container runtime, and relieves the previous one.
    pub(super) fn start(program: &Path, plugin: &str, paths: &Paths) -> io::Result<Self> {
        let lock = File::create(paths.supervisor_lock())?;
        let process = Command::new(program)
            .arg0("weave")
            .args(["stand-in", plugin])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;

        let this = Self { process, lock };
        let moved = cgroup::move_beside(Pid::from_raw(this.process.id().cast_signed()), getppid());
        this.lock.lock()?;
        moved.map_err(io::Error::other)?;
        Ok(this)
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Waits for the supervisor's death, and then stands in for the plugin with this ID.
pub(crate) fn run(plugin: &str, paths: &Paths) -> io::Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink())?;

    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(async {
        let socket = paths.managed_socket(plugin);
        let deadline = Instant::now() + LIFETIME;
        let is_needed = || Instant::now() < deadline && !has_supervisor(paths);

        // Docker creates the directory for each start, and deletes it when it handles the exit.
        let is_started = || socket.parent().is_some_and(|one| fs::metadata(one).is_ok());
        let mut unattended_since = Instant::now();
        sleep(POLL_INTERVAL).await;
        while is_needed() {
            if !is_started() {
                unattended_since = Instant::now();
            } else if unattended_since.elapsed() >= GRACE {
                let handled = async {
                    while is_needed() && socket.exists() {
                        sleep(POLL_INTERVAL).await;
                    }
                };
                let calls = Calls::failed("its supervisor was killed, and Docker is restarting it");
                let listener = PluginSocket::bind(&socket).map_err(io::Error::other)?;
                listener.serve(calls, handled).await;
                unattended_since = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    })
}

fn has_supervisor(paths: &Paths) -> bool {
    let file = File::open(paths.supervisor_lock());
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}
