//! Installs the managed plugin in Docker, and waits until its daemon responds.

use std::fs::{self, File, TryLockError};
use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::client::Client;
use super::error::CommandError;
use super::launch::{NAME, VERSION};
use super::saved_settings::Variables;
use super::{bundle, plugin, terminal};
use crate::config::{Paths, Told};
use crate::docker::engine::{Engine, EngineError, Plugin};
use crate::store::{Store, StoreError};

/// Timeout for the first response of a daemon that is starting.
const READY: Duration = Duration::from_secs(60);

/// How often it is looked whether that is so.
const LOOK: Duration = Duration::from_millis(50);

/// How many lines of the log are shown where the plugin does not start.
const LOG_LINES: usize = 20;

/// How long Docker may be busy with what somebody else asked it to do to the plugin, and the pause between two tries.
const BUSY: Duration = Duration::from_secs(120);
const RETRY: Duration = Duration::from_millis(500);

/// How long Docker may take to enable a plugin.
const STARTING: Duration = Duration::from_secs(30);

/// Callback for the moment at which the plugin is disabled and has its new settings.
type Configured<'a> = &'a dyn Fn(&Plugin) -> Result<(), StoreError>;

/// Waits until no other `weave launch` runs, and keeps others waiting until the result is dropped: each begins with the
/// settings that the one before has left.
pub(super) fn take_turn(store: &Store) -> io::Result<File> {
    let directory = File::open(store.dir())?;
    // A file system without locks keeps nobody from launching.
    if let Err(TryLockError::WouldBlock) = directory.try_lock() {
        eprintln!("weave: waiting for another `weave launch` on this host to end");
        directory.lock()?;
    }
    Ok(directory)
}

/// The managed plugin, wherever it came from. One that Docker is enabling is waited for: it is listed as disabled for half a
/// second or more while its daemon runs. The directory of its socket is there from the beginning.
pub(super) async fn find(engine: &Engine, paths: &Paths) -> Result<Option<Plugin>, EngineError> {
    let from_registry = format!("/{NAME}");
    let is_ours = |plugin: &Plugin| plugin.name == NAME || plugin.name.ends_with(&from_registry);
    let is_starting = |plugin: &Plugin| {
        let socket = paths.managed_socket(&plugin.id);
        // A start that has failed may have left the directory.
        let age = || {
            socket
                .parent()?
                .metadata()
                .ok()?
                .modified()
                .ok()?
                .elapsed()
                .ok()
        };
        !plugin.enabled && age().is_some_and(|age| age < STARTING)
    };
    loop {
        match engine.plugins().await?.into_iter().find(is_ours) {
            Some(plugin) if is_starting(&plugin) => sleep(LOOK).await,
            found => return Ok(found),
        }
    }
}

/// Returns all of the plugin's variables, with the manifest's default for those that are not set.
pub(super) fn variables(settings: &Told) -> Variables {
    let mut variables = bundle::default_variables();
    variables.extend(settings.variables());
    variables
}

/// Repeats a change of the plugin while Docker is busy with another one: Docker goes on with a call whose command was
/// interrupted. Each try has to find out anew in which state the plugin is.
pub(super) async fn retry<T>(
    change: impl AsyncFn() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let deadline = Instant::now() + BUSY;
    loop {
        match change().await {
            Err(CommandError::Engine(error))
                if is_overtaken(&error) && Instant::now() < deadline =>
            {
                terminal::progress(&format!("trying again: {error}"));
                sleep(RETRY).await;
            }
            result => return result,
        }
    }
}

/// Whether Docker refused because of another call: the plugin has been removed (404); made, enabled or disabled (409); or is
/// being made (503). Two such refusals have no status of their own: of settings for an enabled plugin, and of a plugin whose
/// name was taken while its archive arrived (moby, `plugin/v2/plugin.go` and `plugin/manager_linux.go`).
fn is_overtaken(error: &EngineError) -> bool {
    let texts = ["on an active plugin", "already exists"];
    matches!(error, EngineError::Refused { status, message, .. }
        if matches!(status, 404 | 409 | 503) || texts.iter().any(|text| message.contains(text)))
}

/// Starts the plugin anew, with this program and these settings.
pub(super) async fn install(
    engine: &Engine,
    program: &[u8],
    told: &Told,
    paths: &Paths,
    configured: Configured<'_>,
) -> Result<(), CommandError> {
    let first = find(engine, paths).await?;
    // One from a registry keeps its name, by which networks know their driver.
    let name = first.as_ref().map_or(NAME, |plugin| &plugin.name);
    let installed = retry(async || {
        prepare(engine, name, program, told, paths).await?;
        if let Some(plugin) = find(engine, paths).await? {
            configured(&plugin)?;
        }
        enable(engine, name, first.is_none(), paths).await
    });
    installed.await.map_err(|error| match error {
        CommandError::Engine(_) | CommandError::Store(_) => CommandError::Refused(format!(
            "{error}\nthe settings are saved; run `weave launch` again to apply them"
        )),
        error => error,
    })
}

/// Sees to it that there is a disabled plugin with this program and these settings. Another program means a new plugin:
/// Docker replaces nothing in one that was not pulled from a registry.
async fn prepare(
    engine: &Engine,
    name: &str,
    program: &[u8],
    told: &Told,
    paths: &Paths,
) -> Result<(), CommandError> {
    let mut is_same = false;
    if let Some(plugin) = find(engine, paths).await? {
        is_same = bundle::is_in(&plugin, program, engine, paths).await?;
        if plugin.enabled {
            terminal::progress("stopping the daemon that runs");
            engine.disable_plugin(name).await?;
        }
        if !is_same {
            engine.remove_plugin(name).await?;
        }
    }
    if !is_same {
        terminal::progress("making the plugin");
        let archive = bundle::archive(program);
        engine.create_plugin(name, archive.into()).await?;
    }
    let environment: Vec<String> = variables(told)
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    Ok(engine.set_plugin(name, &environment).await?)
}

/// Enables the plugin. The first one on a host is removed again if it does not start.
async fn enable(
    engine: &Engine,
    name: &str,
    is_first: bool,
    paths: &Paths,
) -> Result<(), CommandError> {
    terminal::progress("starting the daemon");
    // If the plugin does not start, the end of its log is shown: it must not be that of the daemon before.
    let _ = fs::remove_file(plugin::log_file(paths));
    let error = match engine.enable_plugin(name).await {
        Err(error) if !error.is_conflict() => error,
        enabled => return Ok(enabled?),
    };
    let mut text = format!("the plugin does not start: {error}\n{}", end_of_log(paths));
    match is_first {
        // The reason is told, whether or not Docker removes the plugin again.
        true => drop(engine.remove_plugin(name).await),
        false => {
            text += "\nthe plugin is disabled: containers cannot start on its networks until `weave launch` succeeds";
        }
    }
    Err(CommandError::Refused(text))
}

/// The last lines that the plugin wrote.
fn end_of_log(paths: &Paths) -> String {
    let path = plugin::log_file(paths);
    let Ok(log) = fs::read(&path) else {
        return "Docker's own log may say why: journalctl -u docker".to_owned();
    };
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = log.lines().collect();
    let end = &lines[lines.len().saturating_sub(LOG_LINES)..];
    format!("its log {} ends with:\n{}", path.display(), end.join("\n"))
}

/// Refuses to replace a later version that runs.
pub(super) async fn must_not_be_later(client: &Client) -> Result<(), CommandError> {
    let running = client.version().await.unwrap_or_default();
    match numbers(&running) > numbers(VERSION) {
        false => Ok(()),
        true => Err(CommandError::Refused(format!(
            "version {running} is running, and this is {VERSION}: to go back, run `weave stop` first"
        ))),
    }
}

/// `3.10.1` as numbers, so that it is later than `3.9.0`.
fn numbers(version: &str) -> Vec<u64> {
    let parts = version.split(['.', '-', '+']);
    parts.map_while(|part| part.parse().ok()).collect()
}

/// Fails if a daemon other than the plugin is running.
pub(super) async fn must_be_alone(client: &Client) -> Result<(), CommandError> {
    if client.get("/healthz").await.is_ok() {
        return Err(CommandError::Refused(
            "a daemon is running on this host that is not the plugin; there can be only one\n\
             all commands work with it, see: weave status\n\
             a service is ended with: systemctl disable --now weave\n\
             a container of an earlier version with: docker rm -f weave"
                .to_owned(),
        ));
    }
    Ok(())
}

pub(super) async fn wait_for_daemon(client: &Client, paths: &Paths) -> Result<(), CommandError> {
    let deadline = Instant::now() + READY;
    while let Err(error) = client.get("/healthz").await {
        if Instant::now() > deadline {
            let text = format!(
                "the daemon does not get ready: {error}\n{}",
                end_of_log(paths)
            );
            return Err(CommandError::Refused(text));
        }
        sleep(LOOK).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_versions_are_told_from_earlier_ones() {
        assert!(numbers("3.10.0") > numbers("3.9.1"));
        assert!(numbers("3.0.0-rc1") <= numbers("3.0.0"));
        assert!(numbers("") < numbers("1"));
    }
}
