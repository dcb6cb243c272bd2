//! Installs the managed plugin in Docker, and waits until its daemon responds.

use std::fmt::Display;
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weave_common::paths::Paths;
use weave_common::store::{Store, StoreError};
use weave_common::warnings::Code;
use weave_config::RawSettings;
use weave_docker::engine::{Engine, EngineError, Network, Plugin};

use super::amendments::Amendments;
use super::bundle::{self, Variables};
use super::saved_settings::{self, SavedSettings};
use crate::VERSION;
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::{advice, terminal};
use crate::daemon::failed_start;
use crate::daemon::log_file::{LogReader, tail};
use crate::daemon::supervisor::CRASH_MESSAGE;
use crate::reconcile::networks::connectivity::is_own;

/// Name of the plugin and its drivers, unless it is from a registry or has an alias.
pub(in crate::cli) const NAME: &str = "weaveworks/net-plugin:latest";

/// Name of the disabled copy that `weave upgrade` downloads.
pub(super) const DOWNLOAD: &str = "weave-upgrade:latest";

/// Timeout for the first response of a daemon that is starting.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Polling interval while waiting for the plugin or the daemon.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of log lines to show when the plugin fails to start.
const LOG_LINES: usize = 20;

/// Number of crashes after which a start counts as failed. A cloned host restarts its daemon once.
const MAX_CRASHES: usize = 2;

/// How long to retry while Docker is busy with another operation on the plugin.
const BUSY_TIMEOUT: Duration = Duration::from_secs(120);

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time that Docker is expected to take to enable a plugin.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Callback that runs once the plugin has its new settings, before it is enabled.
type Configured<'a> = &'a dyn Fn(&Plugin) -> Result<(), StoreError>;

/// Acquires the launch lock, which is held until the returned file is dropped.
///
/// Launches are serialised because each one starts from the settings of the previous one.
pub(super) fn lock_launch(store: &Store) -> io::Result<File> {
    let directory = File::open(store.dir())?;
    // Proceed without the lock if the filesystem does not support locking.
    if let Err(TryLockError::WouldBlock) = directory.try_lock() {
        eprintln!("weave: waiting for another `weave launch` on this host to finish");
        directory.lock()?;
    }
    Ok(directory)
}

/// Finds the managed plugin, whatever its name. Its variables have all their markers.
///
/// # Errors
/// Fails if there are several, of which none is enabled or has been launched.
pub(in crate::cli) async fn find(
    engine: &Engine,
    paths: &Paths,
) -> Result<Option<Plugin>, CommandError> {
    let plugins = list(engine, paths).await?;
    // The launch reports an unreadable record.
    let store = Store::at(paths.state());
    let saved = SavedSettings::load(&store).unwrap_or_default();

    let mut plugin = choose(plugins, &saved)?;
    if let Some(plugin) = &mut plugin {
        Amendments::load(&store).mark(plugin);
    }
    Ok(plugin)
}

/// Finds the plugin that an operation has begun with. Another may be preferred meanwhile.
pub(super) async fn find_named(
    engine: &Engine,
    paths: &Paths,
    name: &str,
) -> Result<Option<Plugin>, EngineError> {
    let plugins = list(engine, paths).await?;
    Ok(plugins.into_iter().find(|plugin| plugin.name == name))
}

/// Lists all installations of the plugin.
///
/// Waits if Docker is currently enabling one, because it is then listed as disabled for at least
/// 0.5 s although its daemon is running.
/// See `tests/findings/running_plugin_is_listed_as_disabled.sh`.
pub(super) async fn list(engine: &Engine, paths: &Paths) -> Result<Vec<Plugin>, EngineError> {
    loop {
        let mut plugins = engine.plugins().await?;
        plugins.retain(is_ours);
        if !plugins.iter().any(|plugin| is_being_enabled(plugin, paths)) {
            return Ok(plugins);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Recognises the plugin under any alias, but not that of Weave Net 2, which has similar settings.
fn is_ours(plugin: &Plugin) -> bool {
    let has_name = plugin.name == NAME || plugin.name.ends_with(&format!("/{NAME}"));
    plugin.name != DOWNLOAD && (has_name || bundle::has_entrypoint(plugin))
}

/// Returns whether a network has one of our drivers. `plugin` is the name of the installed plugin.
pub(in crate::cli) fn has_our_driver(network: &Network, plugin: Option<&str>) -> bool {
    // The plugin may be gone, and its name may begin with a registry.
    is_own(network, plugin) || network.driver.ends_with(NAME)
}

/// Prefers the plugin that is enabled, and then the one that was launched last.
fn choose(mut plugins: Vec<Plugin>, saved: &SavedSettings) -> Result<Option<Plugin>, CommandError> {
    let rank = |plugin: &Plugin| (plugin.enabled, saved.describes(plugin));
    let best = plugins.iter().map(rank).max();
    plugins.retain(|plugin| Some(rank(plugin)) == best);

    if plugins.len() > 1 {
        let names = Vec::from_iter(plugins.iter().map(|plugin| plugin.name.as_str()));
        return Err(CommandError::Failed(format!(
            "the plugin is installed more than once: {}\n\
             keep the one that your networks have as their driver, and remove the others with \
             `docker plugin rm -f`",
            names.join(", ")
        )));
    }
    Ok(plugins.pop())
}

/// Returns the name for the plugin. An `existing` one keeps its own, by which networks refer to it.
pub(super) fn name(existing: Option<&Plugin>) -> &str {
    existing.map_or(NAME, |plugin| &plugin.name)
}

/// Detects that Docker is enabling the plugin by its socket directory, which Docker creates first.
fn is_being_enabled(plugin: &Plugin, paths: &Paths) -> bool {
    if plugin.enabled {
        return false;
    }

    // Check the age, because a failed start may have left the directory behind.
    let socket = paths.managed_socket(&plugin.id);
    let directory_age = socket.parent().and_then(time_since_modified);
    directory_age.is_some_and(|age| age < ENABLE_TIMEOUT)
}

fn time_since_modified(path: &Path) -> Option<Duration> {
    let modified = path.metadata().ok()?.modified().ok()?;
    modified.elapsed().ok()
}

/// Returns all of the plugin's variables, with the manifest's default for those that are not set.
pub(in crate::cli) fn variables(settings: &RawSettings) -> Variables {
    let mut variables = bundle::default_variables();
    variables.extend(settings.variables());
    variables
}

/// Retries `change` while it conflicts with another operation on the plugin.
///
/// Docker completes a request even if the command that sent it was interrupted. Each attempt must
/// therefore read the plugin's state again.
pub(super) async fn retry<T>(
    change: impl AsyncFn() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        match change().await {
            Err(CommandError::Engine(error))
                if is_concurrent_change(&error) && Instant::now() < deadline =>
            {
                terminal::progress(&format!("retrying: {error}"));
                sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Returns whether `error` was caused by a concurrent operation on the plugin.
///
/// Docker returns 404 if the plugin was removed, 409 if it was created, enabled or disabled, and
/// 503 while it is being created. Two conflicts can be recognised only by their message: changing
/// the settings of an enabled plugin, and creating a plugin whose name was taken during the upload
/// (moby, `plugin/v2/plugin.go` and `plugin/manager_linux.go`).
fn is_concurrent_change(error: &EngineError) -> bool {
    let EngineError::Refused {
        status, message, ..
    } = error
    else {
        return false;
    };

    matches!(status, 404 | 409 | 503)
        || message.contains("on an active plugin")
        || message.contains("already exists")
}

/// Installs `program` as the plugin `name`, applies `settings`, and starts or restarts it.
///
/// Returns a reader for what the new daemon logs.
pub(in crate::cli) async fn install(
    engine: &Engine,
    name: &str,
    program: &[u8],
    settings: &RawSettings,
    paths: &Paths,
    configured: Configured<'_>,
) -> Result<LogReader, CommandError> {
    retry(async || {
        prepare(engine, name, program, settings, paths).await?;
        if let Some(plugin) = find_named(engine, paths, name).await? {
            configured(&plugin)?;
        }
        enable(engine, name, paths).await
    })
    .await
}

/// Ensures that a disabled plugin with this executable and these settings exists.
///
/// A plugin that still has another executable is recreated, because Docker can upgrade only plugins
/// that were pulled from a registry.
async fn prepare(
    engine: &Engine,
    name: &str,
    program: &[u8],
    settings: &RawSettings,
    paths: &Paths,
) -> Result<(), CommandError> {
    let mut is_reusable = false;
    if let Some(plugin) = find_named(engine, paths, name).await? {
        is_reusable = bundle::has_program(&plugin, program, engine, paths).await?;

        // Docker changes the settings of a plugin only while it is disabled.
        if plugin.enabled {
            terminal::progress("stopping the running daemon");
            engine.disable_plugin(name).await?;
        }
        if !is_reusable {
            engine.remove_plugin(name).await?;
        }
    }

    if !is_reusable {
        terminal::progress("creating the plugin");
        let archive = bundle::archive(bundle::MANIFEST, program)?;
        engine.create_plugin(name, archive.into()).await?;
    }

    // Set every variable, because Docker keeps the old value of one that is omitted.
    let environment: Vec<String> = saved_settings::with_markers(variables(settings))
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    engine.set_plugin(name, &environment).await?;
    Ok(())
}

/// Enables the plugin, and returns a reader for what it logs.
async fn enable(engine: &Engine, name: &str, paths: &Paths) -> Result<LogReader, CommandError> {
    terminal::progress("starting the daemon");
    let mut log = log_from_now(paths);

    match engine.enable_plugin(name).await {
        Ok(()) => Ok(log),
        // Keep the type of this error, so that `retry` recognises it.
        Err(error) if error.is_conflict() => Err(error.into()),
        Err(error) => Err(start_error(&error, &log.read().unwrap_or_default())),
    }
}

/// Returns a reader that skips what earlier daemons have logged.
pub(super) fn log_from_now(paths: &Paths) -> LogReader {
    let mut log = LogReader::new(paths.plugin_log());
    // An unreadable log has nothing to skip.
    let _ = log.read();
    log
}

/// Builds the error for a failed start from its cause and the end of its `log`.
fn start_error(cause: &dyn Display, log: &str) -> CommandError {
    let details = match tail(log, LOG_LINES).trim_end() {
        "" => format!("for details, {}", advice::docker_log()),
        lines => format!("last lines of its log:\n{lines}"),
    };
    CommandError::Failed(format!("the plugin failed to start: {cause}\n{details}"))
}

/// Fails if the running daemon is newer than this executable.
pub(super) async fn check_not_downgrade(client: &Client) -> Result<(), CommandError> {
    let running = client.version().await.unwrap_or_default();
    if parse_version(&running) > parse_version(VERSION) {
        return Err(CommandError::Failed(format!(
            "cannot replace the running version {running} with the older version {VERSION}; \
             to downgrade, run `weave stop` first"
        )));
    }
    Ok(())
}

/// Splits a version into its numeric components, so that `3.10.1` sorts after `3.9.0`.
fn parse_version(version: &str) -> Vec<u64> {
    // Builds of one release have no order, although a commit's ID can consist of digits.
    let (release, _) = version.split_once('+').unwrap_or((version, ""));
    let parts = release.split(['.', '-']);
    parts.map_while(|part| part.parse().ok()).collect()
}

/// Fails if a daemon other than the plugin is running.
pub(super) async fn check_no_other_daemon(client: &Client) -> Result<(), CommandError> {
    if client.get("/healthz").await.is_ok() {
        return Err(CommandError::Failed(format!(
            "cannot launch the plugin: another Weave daemon is already running on this host\n\
             to inspect it, run: weave status\n{}",
            advice::stop_service("disable --now")
        )));
    }
    Ok(())
}

/// Checks that this command sees the runtime directory of a plugin that has just been enabled.
pub(super) fn check_log_is_shared(paths: &Paths) -> Result<(), CommandError> {
    // The plugin creates one or the other before it opens its socket.
    let log = paths.plugin_log();
    if log.exists() || failed_start::cause(paths).is_some() {
        return Ok(());
    }

    Err(CommandError::Failed(format!(
        "cannot reach the plugin: it has created {}, but this command does not see that file\n\
         run `weave launch` where dockerd runs, or let dockerd share the host's /run",
        log.display()
    )))
}

/// Waits until the daemon responds, or until it is clear from the plugin or its `log` that it
/// will not.
pub(super) async fn wait_for_daemon(
    client: &Client,
    mut log: LogReader,
) -> Result<(), CommandError> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut logged = String::new();

    loop {
        match client.get("/healthz").await {
            Ok(_) => return Ok(()),
            Err(CommandError::NotRunning {
                failed_start: Some(cause),
                ..
            }) => {
                let text = format!("the plugin failed to start: {cause}");
                return Err(CommandError::Failed(text));
            }
            // The daemon may still be starting.
            Err(_) => {}
        }

        logged += &log.read().unwrap_or_default();
        if let Some(cause) = failure_in_log(&logged) {
            return Err(start_error(&cause, &logged));
        }
        if Instant::now() > deadline {
            return Err(start_error(&"the daemon did not respond in time", &logged));
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Returns why the daemon will not respond, if its log shows that.
fn failure_in_log(log: &str) -> Option<&'static str> {
    if log.matches(CRASH_MESSAGE).count() >= MAX_CRASHES {
        Some("the daemon keeps crashing")
    } else if log.contains(Code::CONTROL_SOCKET.name()) {
        Some("the daemon has no control socket")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_restart_is_not_a_failed_start() {
        let crash = format!("{CRASH_MESSAGE} (signal: 6); restarting it\n");
        assert_eq!(failure_in_log(&crash), None);
        assert!(failure_in_log(&crash.repeat(2)).is_some());
    }

    fn plugin(name: &str, enabled: bool) -> Plugin {
        Plugin {
            id: format!("id of {name}"),
            name: name.to_owned(),
            enabled,
            ..Plugin::default()
        }
    }

    #[test]
    fn an_alias_is_recognised_but_not_the_plugin_of_weave_net_2() {
        let mut alias = plugin("weave:latest", true);
        alias.config = serde_json::json!({"Entrypoint": ["/weave", "plugin"]});
        assert!(is_ours(&alias));

        alias.config = serde_json::json!({"Entrypoint": ["/home/weave/launch.sh"]});
        alias.settings.env = vec!["WEAVE_PASSWORD=".to_owned()];
        assert!(!is_ours(&alias));
    }

    #[test]
    fn of_several_plugins_none_is_chosen_by_chance() {
        let chosen = |is_enabled, launched: Option<Plugin>| {
            let saved = SavedSettings::pending(&RawSettings::default(), launched.as_ref());
            match choose(vec![plugin("a", false), plugin("b", is_enabled)], &saved) {
                Ok(plugin) => plugin.unwrap().name,
                Err(error) => error.to_string(),
            }
        };

        assert_eq!(chosen(true, Some(plugin("a", false))), "b");
        assert_eq!(chosen(false, Some(plugin("a", false))), "a");
        assert!(chosen(false, None).contains("more than once: a, b"));
    }

    #[test]
    fn versions_are_compared_numerically() {
        assert!(parse_version("3.10.0") > parse_version("3.9.1"));
        assert!(parse_version("3.0.0-rc1") <= parse_version("3.0.0"));
        assert_eq!(parse_version("3.0.0+12345678"), parse_version("3.0.0"));
        assert!(parse_version("") < parse_version("1"));
    }
}
