//! The two ways to start the daemon.

use std::ffi::OsString;
use std::io;
use std::pin::{Pin, pin};
use std::time::Duration;

use clap::Args;

use super::error::CommandError;
use super::{FAILED, OK, logging, terminal};
use crate::config::{ON_AFTER_LAUNCH, Paths, SettingArgs, Settings};
use crate::daemon;
use crate::linux::memory;

/// How long calls to the kernel and to the disk may delay the daemon's end. Docker kills a plugin after ten seconds, and does
/// not start one again that is still there.
const LAST_CALLS: Duration = Duration::from_secs(2);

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
                "weave: only root may make the devices and sockets that the daemon needs\ntry: sudo weave daemon"
            );
            return FAILED;
        }
        start(&self.settings.arguments(), paths, None)
    }
}

/// Runs the daemon with the settings of `docker plugin set`, as the plugin with this identifier.
pub(super) fn plugin(id: String, paths: Paths) -> u8 {
    start(&[], paths, Some(id))
}

/// The environment, with what is on by default in a daemon that an operator starts.
fn environment(is_plugin: bool) -> impl Iterator<Item = (OsString, OsString)> {
    let is_given = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let on = ON_AFTER_LAUNCH
        .into_iter()
        .filter(move |name| !is_plugin && !is_given(name));
    std::env::vars_os().chain(on.map(|name| (name.into(), "true".into())))
}

fn start(words: &[String], paths: Paths, plugin: Option<String>) -> u8 {
    memory::share_heap();
    let (settings, rejected) = Settings::load(environment(plugin.is_some()), words, &paths);
    logging::start(settings.log_level, plugin.is_some());
    for rejected in &rejected {
        tracing::warn!("setting {rejected}");
    }
    let paths = paths.with_docker_socket(settings.docker_socket.as_ref());
    match run(pin!(daemon::run(settings, rejected, paths, plugin))) {
        Ok(()) => OK,
        Err(error) => {
            tracing::error!("the daemon has ended: {error}");
            FAILED
        }
    }
}

/// Runs the daemon, which is behind a pointer, as the runtime has three ways to run it, each with a copy of its code.
fn run(daemon: Pin<&mut dyn Future<Output = io::Result<()>>>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(daemon);
    runtime.shutdown_timeout(LAST_CALLS);
    result
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;
    use crate::task;

    #[test]
    fn a_call_that_hangs_does_not_keep_the_daemon_from_ending() {
        let (_never, hangs) = mpsc::channel::<()>();
        let (ended, end) = mpsc::channel();
        thread::spawn(move || {
            let daemon = async {
                task::spawn_blocking(move || hangs.recv());
                Ok(())
            };
            ended.send(run(pin!(daemon))).unwrap();
        });
        end.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
    }
}
