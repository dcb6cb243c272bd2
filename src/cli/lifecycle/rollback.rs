//! Undoes a failed launch, so that a mistake or a bad upgrade does not leave the host without its
//! networks.
//!
//! The host's identity and addresses are not rolled back. The daemon may already have told its
//! peers about them. The exception is a file that it has migrated, which the previous version could
//! not read.
//!
//! An undo stops the plugin only if the launch may have started a daemon, and removes it only if the
//! launch has created it.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_common::paths::Paths;
use weave_common::store::{self, Store, migration};
use weave_datapath::NAMESPACE;
use weave_docker::engine::{Engine, EngineError, Plugin};
use weave_ipam::pools::DEFAULT_NETWORK;
use weave_linux::netns::NetNs;
use weave_plugin::default_network::LEGACY_DRIVER;

use super::saved_settings::SavedSettings;
use super::{bundle, install, reset, stored_state};
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::terminal;
use crate::control::Command;

/// Everything that a launch can change, as it was before the launch.
pub(super) struct Snapshot<'a> {
    engine: &'a Engine,
    paths: &'a Paths,
    plugin: Option<Plugin>,
    /// The plugin's executable, or `None` if there is no plugin or it cannot be read.
    program: Option<Vec<u8>>,
    /// The contents of each file, or `None` if it did not exist.
    files: Vec<(PathBuf, Option<Vec<u8>>)>,
    has_default_network: bool,
    has_namespace: bool,
    /// The plugin's root filesystem, if there is a plugin.
    rootfs: Option<PathBuf>,
    may_have_started: Cell<bool>,
}

impl<'a> Snapshot<'a> {
    /// Records the plugin, and the `files` that hold its settings.
    pub(super) async fn take(
        engine: &'a Engine,
        paths: &'a Paths,
        plugin: Option<Plugin>,
        files: impl IntoIterator<Item = PathBuf>,
    ) -> Result<Self, CommandError> {
        let (mut program, mut rootfs) = (None, None);
        if let Some(plugin) = &plugin {
            program = bundle::program(plugin, engine, paths).await?;
            rootfs = Some(bundle::rootfs(plugin, engine, paths).await?);
        }

        let mut contents = Vec::new();
        for path in files {
            let content = match fs::read(&path) {
                Ok(content) => Some(content),
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => {
                    let cause = file_error("read", &path, &error);
                    let text = format!("nothing was changed: {cause}; repair it or move it away");
                    return Err(CommandError::Failed(text));
                }
            };
            contents.push((path, content));
        }

        let networks = engine.networks(LEGACY_DRIVER).await?;
        Ok(Self {
            engine,
            paths,
            plugin,
            program,
            files: contents,
            has_default_network: networks.iter().any(|one| one.name == DEFAULT_NETWORK),
            has_namespace: NetNs::open_persistent(&paths.run(), NAMESPACE)?.is_some(),
            rootfs,
            may_have_started: Cell::new(false),
        })
    }

    /// Notes that the launch is about to start a daemon, which an undo has to stop.
    pub(super) fn handle_starting(&self) {
        self.may_have_started.set(true);
    }

    /// Deletes the plugin's previous executable, which is needed only for an undo.
    pub(super) fn discard_program(&self) -> io::Result<()> {
        self.rootfs
            .as_deref()
            .map_or(Ok(()), migration::discard_originals)
    }

    /// Restores the snapshot, and returns `error` with a note on the outcome.
    pub(super) async fn roll_back(&self, error: CommandError, client: &Client) -> CommandError {
        terminal::progress("undoing the launch");
        let outcome = match (self.restore(client).await, &self.plugin) {
            (Ok(()), None) => "the launch was undone, and the plugin is not installed".to_owned(),
            (Ok(()), Some(_)) => {
                "the launch was undone, and the plugin is as it was before".to_owned()
            }
            (Err(error), _) => format!(
                "undoing the launch failed as well: {error}\n\
                 containers may be unable to start on Weave networks until `weave launch` succeeds"
            ),
        };

        CommandError::Failed(format!("{error}\n{outcome}"))
    }

    /// Restores the files and makes the running daemon reload them. This undoes a launch that has
    /// changed nothing else.
    pub(super) async fn restore_settings(&self, client: &Client) -> Result<(), CommandError> {
        self.restore_files()?;
        client.command(&Command::Reload).await?;
        Ok(())
    }

    async fn restore(&self, client: &Client) -> Result<(), CommandError> {
        // The daemon writes some of the files, so it must stop first.
        if self.may_have_started.get() {
            install::retry(async || self.stop_plugin().await).await?;
        }

        // A full disk may keep the files from being restored, but must not leave the plugin stopped.
        let originals = stored_state::restore_originals(self.paths);
        let files = self.restore_files();
        install::retry(async || self.restore_plugin().await).await?;
        originals?;
        files?;

        if self.plugin.as_ref().is_some_and(|plugin| plugin.enabled) {
            install::wait_for_daemon(client, install::log_from_now(self.paths)).await?;
        } else if !self.has_namespace {
            // The devices and firewall rules stem from the failed launch.
            reset::remove_runtime_state(self.paths)?;
        }
        Ok(())
    }

    async fn current_plugin(&self) -> Result<Option<Plugin>, EngineError> {
        let name = install::name(self.plugin.as_ref());
        install::find_named(self.engine, self.paths, name).await
    }

    async fn stop_plugin(&self) -> Result<(), CommandError> {
        let plugin = self.current_plugin().await?;
        let Some(plugin) = plugin.filter(|plugin| plugin.enabled) else {
            return Ok(());
        };

        // Docker cannot remove a network without its driver.
        if !self.has_default_network {
            reset::remove_default_network(self.engine).await;
        }
        Ok(self.engine.disable_plugin(&plugin.name).await?)
    }

    fn restore_files(&self) -> Result<(), CommandError> {
        for (path, content) in &self.files {
            if fs::read(path).ok() == *content {
                continue;
            }

            let restored = match content {
                Some(content) => store::replace(path, content).map(drop),
                None => fs::remove_file(path),
            };
            restored.map_err(|error| file_error("restore", path, &error))?;
        }
        Ok(())
    }

    async fn restore_plugin(&self) -> Result<(), CommandError> {
        let current = self.current_plugin().await?;
        let Some(previous) = &self.plugin else {
            if let Some(current) = current {
                self.engine.remove_plugin(&current.name).await?;
            }
            return Ok(());
        };

        let was_kept = current
            .as_ref()
            .is_some_and(|plugin| plugin.id == previous.id);
        if was_kept {
            self.restore_program()?;

            // The launch has not got as far as stopping it.
            if current.is_some_and(|plugin| plugin.enabled) {
                return Ok(());
            }
        } else {
            // The launch has replaced or removed the plugin, so build a copy from the snapshot.
            let Some(program) = &self.program else {
                let text = "the executable of the previous plugin could not be read";
                return Err(CommandError::Failed(text.to_owned()));
            };
            if let Some(current) = current {
                self.engine.remove_plugin(&current.name).await?;
            }

            let archive = bundle::archive(&previous.config.to_string(), program)?;
            self.engine
                .create_plugin(&previous.name, archive.into())
                .await?;
        }

        self.engine
            .set_plugin(&previous.name, &previous.settings.env)
            .await?;

        // A copy has a new ID, which the saved settings must refer to.
        if let Some(restored) = self.current_plugin().await? {
            SavedSettings::follow_copy(&Store::at(self.paths.state()), previous, &restored)?;
        }

        if previous.enabled {
            self.engine.enable_plugin(&previous.name).await?;
        }
        Ok(())
    }

    /// Gives the plugin its previous executable, if the launch has replaced that.
    fn restore_program(&self) -> io::Result<()> {
        self.rootfs
            .as_deref()
            .map_or(Ok(()), migration::restore_originals)?;

        // Renaming does nothing if the replacement has failed, because both names are one file.
        self.discard_program()
    }
}

fn file_error(operation: &str, path: &Path, error: &io::Error) -> CommandError {
    CommandError::Failed(format!("cannot {operation} {}: {error}", path.display()))
}
