//! Starts the daemon, either in the foreground (`weave daemon`) or inside the plugin.

use std::ffi::OsString;
use std::io;
use std::time::Duration;

use clap::Args;
use nix::sys::signal::SigSet;

use super::error::CommandError;
use super::{FAILED, OK, advice, logging, terminal};
use crate::config::{ENABLED_BY_LAUNCH, Paths, SettingArgs, Settings};
use crate::daemon::{self, supervisor};
use crate::linux::{memory, privileges};

/// Maximum time that shutdown waits for blocking system calls and disk I/O.
///
/// Docker kills a plugin after 10 s, and does not restart one whose process still exists.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct Daemon {
    #[command(flatten)]
    settings: SettingArgs,
}

impl Daemon {
    pub(super) fn run(self, paths: Paths) -> u8 {
        match self.settings.validate(std::env::vars_os()) {
            Ok(notices) => terminal::notices(notices),
            Err(error) => return CommandError::from(error).report(),
        }
        if !nix::unistd::geteuid().is_root() {
            eprintln!(
                "weave: the daemon requires root to create network devices and sockets\n{}",
                advice::as_root("weave daemon")
            );
            return FAILED;
        }

        start(&self.settings.arguments(), paths, None)
    }
}

#[derive(Debug, Args)]
pub(super) struct Plugin {
    /// Plugin ID; the supervisor passes it to the daemon process
    id: Option<String>,
}

impl Plugin {
    /// Runs the supervisor or, with an ID, the daemon with the settings from `docker plugin set`.
    pub(super) fn run(self, paths: Paths) -> u8 {
        if self.id.is_some() {
            // The signal mask is inherited from the supervisor, which blocks signals to wait for
            // them.
            let _ = SigSet::all().thread_unblock();
            return start(&[], paths, self.id);
        }

        drop_privileges();
        match supervisor::supervise(&paths.plugin_log()) {
            Ok(()) => OK,
            Err(error) => {
                eprintln!("cannot run the plugin: {error}");
                FAILED
            }
        }
    }
}

/// Returns the process environment. Outside the plugin, unset [`ENABLED_BY_LAUNCH`] variables
/// default to `true`.
fn environment(is_plugin: bool) -> impl Iterator<Item = (OsString, OsString)> {
    let mut variables: Vec<_> = std::env::vars_os().collect();
    if !is_plugin {
        for name in ENABLED_BY_LAUNCH {
            if std::env::var_os(name).is_none_or(|value| value.is_empty()) {
                variables.push((name.into(), "true".into()));
            }
        }
    }
    variables.into_iter()
}

/// Runs the daemon until it stops, and returns the exit code. `plugin` is the ID of the plugin that
/// it runs in, if any.
fn start(args: &[String], paths: Paths, plugin: Option<String>) -> u8 {
    drop_privileges();
    memory::share_heap();

    let (settings, rejected) = Settings::load(environment(plugin.is_some()), args, &paths);
    logging::start(&settings.log_level, plugin.is_some());
    for rejected in &rejected {
        tracing::warn!("setting {rejected}");
    }

    let paths = paths.with_docker_socket(settings.docker_socket.as_ref());
    match run(daemon::run(settings, rejected, paths, plugin)) {
        Ok(()) => OK,
        Err(error) => {
            tracing::error!("the daemon failed: {error}");
            FAILED
        }
    }
}

/// Gives up unused privileges. This must happen before any thread starts.
fn drop_privileges() {
    // Exiting would leave the containers without a network.
    if let Err(error) = privileges::restrict() {
        eprintln!(
            "weave: cannot drop unused privileges: {error}; check that no seccomp filter or \
             security module denies prctl and capset"
        );
    }
}

/// Runs the daemon on a multi-threaded runtime.
fn run(daemon: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;

    let result = runtime.block_on(daemon);
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[test]
    fn a_hung_blocking_call_does_not_prevent_shutdown() {
        let (_never, hangs) = mpsc::channel::<()>();
        let (ended, end) = mpsc::channel();
        thread::spawn(move || {
            let daemon = async {
                tokio::task::spawn_blocking(move || hangs.recv());
                Ok(())
            };
            ended.send(run(daemon)).unwrap();
        });
        end.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
    }
}
