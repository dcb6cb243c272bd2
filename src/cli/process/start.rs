//! Starts the daemon, either in the foreground (`weave daemon`) or inside the plugin.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use nix::sys::signal::SigSet;
use weave_common::paths::{COMMAND, Paths};
use weave_common::store::Store;
use weave_common::text::shell_quote;
use weave_config::{
    LAUNCH_DEFAULTS, LoadedSettings, LogFilter, RawSettings, Rejected, SettingArgs, Settings,
};
use weave_docker::engine::Engine;
use weave_linux::{fd_store, memory, open_files, privileges};

use super::{logging, offered_command};
use crate::cli::error::CommandError;
use crate::cli::lifecycle::amendments::{self, Amendments};
use crate::cli::lifecycle::saved_settings::{LOST, LOST_REMEDY, SavedSettings};
use crate::cli::{FAILED, OK, advice, terminal};
use crate::control::Process;
use crate::daemon::{self, Exit, supervisor};
use crate::status::LAUNCH_RECORD;

/// Maximum time that shutdown waits for blocking system calls and disk I/O.
///
/// Docker kills a plugin after 10 s, and does not restart one whose process still exists.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
#[command(version = crate::VERSION)]
pub(in crate::cli) struct Daemon {
    #[command(flatten)]
    settings: SettingArgs,
}

impl Daemon {
    pub(in crate::cli) fn run(self, paths: Paths) -> u8 {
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
pub(in crate::cli) struct Plugin {
    /// Plugin ID; the supervisor passes it to the daemon process
    id: Option<String>,
}

impl Plugin {
    /// Runs the supervisor or, with an ID, the daemon with the settings from `docker plugin set`.
    pub(in crate::cli) fn run(self, paths: Paths) -> u8 {
        if self.id.is_some() {
            // The signal mask is inherited from the supervisor, which blocks signals to wait for
            // them.
            let _ = SigSet::all().thread_unblock();
            return start(&[], paths, self.id);
        }

        drop_privileges();
        match supervisor::supervise(&paths) {
            Ok(()) => OK,
            Err(error) => {
                eprintln!("cannot run the plugin: {error}");
                FAILED
            }
        }
    }
}

#[derive(Debug, Args)]
pub(in crate::cli) struct StandIn {
    /// Plugin ID
    id: String,
}

impl StandIn {
    pub(in crate::cli) fn run(self, paths: &Paths) -> u8 {
        let _ = SigSet::all().thread_unblock();
        match daemon::stand_in::run(&self.id, paths) {
            Ok(()) => OK,
            Err(_) => FAILED,
        }
    }
}

/// The sources of the daemon's settings.
#[derive(Debug)]
struct Sources {
    args: Vec<String>,
    store: Store,
    /// The ID of the managed plugin, if the daemon is one.
    plugin: Option<String>,
    paths: Paths,
    has_loaded: AtomicBool,
}

impl Sources {
    fn load(&self) -> LoadedSettings {
        let mut variables: Vec<_> = std::env::vars_os().collect();
        let mut unreadable = None;
        if let Some(plugin) = &self.plugin {
            self.settle(plugin);
            unreadable = self.resolve_managed(plugin, &mut variables);
        } else {
            add_launch_defaults(&mut variables);
        }

        let (settings, mut rejected) = Settings::load(variables, &self.args);

        // Text that makes no sense here may be a misplaced secret, and any user can read the status.
        for setting in &mut rejected {
            setting.value = None;
        }
        rejected.extend(unreadable.map(|reason| Rejected {
            setting: LAUNCH_RECORD.to_owned(),
            value: None,
            reason,
            effective: None,
        }));
        if self.plugin.is_some() {
            rejected.extend(Amendments::load(&self.store).doubted().map(doubt));
        }
        LoadedSettings { settings, rejected }
    }

    /// Lets the latest `docker plugin set` take variables back from `weave launch`.
    fn settle(&self, plugin: &str) {
        let held = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let held = BTreeMap::from_iter(held);

        // Only the first load comes before Docker has finished enabling the plugin.
        let is_first = !self.has_loaded.swap(true, Ordering::Relaxed);
        let was_set = || is_first && self.was_set(plugin, &held) == Some(true);
        if let Err(error) = Amendments::settle(&self.store, plugin, &held, was_set) {
            eprintln!("weave: cannot record which settings Docker has changed: {error}");
        }
    }

    fn was_set(&self, plugin: &str, held: &BTreeMap<String, String>) -> Option<bool> {
        // The executable is `plugins/ID/rootfs/weave` in Docker's data root.
        let program = std::env::current_exe().ok()?;
        let directory = program.parent()?.parent()?;
        let (settings, _) = RawSettings::new(held.clone(), &[]).load();
        let paths = self.paths.clone();
        let paths = paths.with_docker_socket(settings.docker_socket.as_ref());

        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().ok()?;
        runtime.block_on(async {
            let engine = Engine::new(paths.docker_socket());
            amendments::is_saved_since_disabled(engine, plugin, directory).await
        })
    }

    /// Gives the variables that `weave launch` manages their current values. If its record is
    /// missing or unreadable, they get their fallbacks, and this returns the problem.
    fn resolve_managed(
        &self,
        plugin: &str,
        variables: &mut [(OsString, OsString)],
    ) -> Option<String> {
        let amendments = Amendments::load(&self.store);
        let saved = SavedSettings::load(&self.store).unwrap_or_default();

        let mut held = BTreeMap::new();
        for (name, value) in variables {
            if let Some(name) = name.to_str()
                && let Some(text) = value.to_str()
            {
                let text = amendments.marked(plugin, name, text);
                *value = saved.resolve(name, &text).into();
                held.insert(name.to_owned(), text);
            }
        }

        // The store reports an unreadable file, but not its effect.
        let is_lost = saved.is_lost_for(&held);
        is_lost.then(|| format!("{LOST}; {LOST_REMEDY}"))
    }
}

/// Reports a value that Docker holds, and that the last `docker plugin set` may have named.
fn doubt((name, value): (&String, &String)) -> Rejected {
    let mut command = format!("{name}={} weave launch", shell_quote(value));
    if value.is_empty() {
        command = format!("weave launch --unset {name}");
    }
    let reason = format!(
        "`weave launch` has changed it, and Docker does not tell whether `docker plugin set` has \
         repeated it since; to use this value, run `{command}`, and to keep the current one, run \
         `weave launch`"
    );
    Rejected {
        setting: name.clone(),
        value: Some(value.clone()),
        reason,
        effective: None,
    }
}

/// Gives the unset [`LAUNCH_DEFAULTS`] variables their defaults outside the plugin.
fn add_launch_defaults(variables: &mut Vec<(OsString, OsString)>) {
    for (name, default) in LAUNCH_DEFAULTS {
        if std::env::var_os(name).is_none_or(|value| value.is_empty()) {
            variables.push((name.into(), default.into()));
        }
    }
}

#[derive(Debug)]
struct DaemonProcess {
    sources: Sources,
    log_filter: logging::FilterHandle,
}

impl Process for DaemonProcess {
    fn load_settings(&self) -> LoadedSettings {
        self.sources.load()
    }

    fn set_log_filter(&self, filter: &LogFilter) {
        self.log_filter.set(filter);
    }
}

/// Runs the daemon until it stops, and returns the exit code. `plugin` is the ID of the plugin that
/// it runs in, if any.
fn start(args: &[String], paths: Paths, plugin: Option<String>) -> u8 {
    drop_privileges();
    memory::share_heap();
    open_files::raise_limit();
    let inherited = fd_store::open(plugin.is_some(), &paths.run().join("docker/netns"));

    let store = Store::at(paths.state());
    let sources = Sources {
        args: args.to_vec(),
        store: store.clone(),
        plugin: plugin.clone(),
        paths: paths.clone(),
        has_loaded: AtomicBool::new(false),
    };
    let loaded = sources.load();
    let log_filter = logging::start(&loaded.settings.log_level, plugin.is_some());
    if let Err(error) = inherited {
        tracing::warn!(%error, "failed to reach the service manager; sockets close with the daemon");
    }
    for rejected in &loaded.rejected {
        tracing::warn!("setting {rejected}");
    }
    if plugin.is_some()
        && let Err(error) = offered_command::offer(&paths)
    {
        tracing::warn!(%error, "failed to create {COMMAND}; install the `weave` command instead");
    }

    let paths = paths.with_docker_socket(loaded.settings.docker_socket.as_ref());
    let process = Box::new(DaemonProcess {
        sources,
        log_filter,
    });
    let code = match run(daemon::run(loaded, process, paths, store, plugin)) {
        Ok(Exit::Stop) => OK,
        Ok(Exit::Restart) => supervisor::RESTART_CODE,
        Err(error) => {
            tracing::error!("the daemon failed: {error}");
            FAILED
        }
    };
    logging::finish();
    code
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
fn run<T>(daemon: impl Future<Output = io::Result<T>>) -> io::Result<T> {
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
