//! `weave upgrade`: upgrades the plugin from a registry.
//!
//! Docker downloads the new version as a second, disabled plugin, while the first keeps running. That
//! version's own `weave launch` then checks what it would harm, installs itself and undoes a failure.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::{fs, io};

use clap::Args;
use thiserror::Error;
use weave_common::paths::{COMMAND, Paths};
use weave_common::store::Store;
use weave_docker::engine::found;

use super::amendments::Amendments;
use super::docker_host::DockerHost;
use super::install::DOWNLOAD;
use super::{bundle, install};
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::{FAILED, advice, terminal};

#[derive(Debug, Args)]
pub(in crate::cli) struct Upgrade {
    /// The plugin in a registry [default: the one that was last installed]
    #[arg(value_name = "REGISTRY/NAME[:TAG]")]
    reference: Option<String>,
    /// Only download the new version, and fail if it would do harm
    #[arg(long)]
    dry_run: bool,
    /// Proceed even if that harms running containers, cuts this host off, or fills the disk
    #[arg(long)]
    force: bool,
}

/// The reason why an upgrade has not begun. The plugin is then unchanged.
#[derive(Debug, Error)]
enum UpgradeError {
    #[error(
        "upgrading the plugin requires root\n{}",
        advice::as_root("weave upgrade")
    )]
    NotRoot,
    #[error(
        "there is no plugin to upgrade; install it with `docker plugin install` or `weave launch`"
    )]
    NotInstalled,
    #[error(
        "the plugin is not from a registry; name one, as in `weave upgrade \
         registry.example:5000/weaveworks/net-plugin`, or install the new binary and run `weave launch`"
    )]
    NoReference,
    #[error("{0} is not the whole name of a plugin; write it as REGISTRY/NAME:TAG")]
    Incomplete(String),
    #[error("cannot run `docker` to download the plugin: {0}; install it, or add it to PATH")]
    NoDocker(io::Error),
    #[error(
        "nothing was changed, because {0} could not be downloaded; check the name, and `docker login`"
    )]
    Download(String),
    #[error("nothing was changed, because {0} is not the plugin of Weave Net 3; check the name")]
    OtherPlugin(String),
    #[error(
        "nothing was changed, because the executable in {reference} cannot be run: {source}; check \
         that the tag is for this host's architecture, and push it again"
    )]
    Execute {
        reference: String,
        source: io::Error,
    },
}

impl From<UpgradeError> for CommandError {
    fn from(error: UpgradeError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl Upgrade {
    /// Upgrades the plugin, and returns the exit code of the new version's launch.
    pub(in crate::cli) async fn run(
        self,
        json: bool,
        paths: &Paths,
        client: &Client,
    ) -> Result<u8, CommandError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(UpgradeError::NotRoot.into());
        }
        let docker = DockerHost::from_env(paths, client).await?;
        let plugin = install::find(&docker.engine, paths).await?;
        let plugin = plugin.ok_or(UpgradeError::NotInstalled)?;

        let store = Store::open(paths.state())?;
        let amendments = Amendments::load(&store);
        let reference = self.reference.as_deref().or(amendments.source(&plugin));
        let reference = reference.ok_or(UpgradeError::NoReference)?.trim();
        if !reference.contains('/') {
            return Err(UpgradeError::Incomplete(reference.to_owned()).into());
        }
        let rootfs = bundle::rootfs(&plugin, &docker.engine, paths).await?;
        let is_own_command = bundle::is_running_from(&rootfs);

        // The launch takes the lock itself.
        let lock = install::lock_launch(&store)?;
        let program = download(reference, &docker, paths).await?;
        drop(lock);

        let status = self.launch(&program, json).map_err(|source| {
            let reference = reference.to_owned();
            UpgradeError::Execute { reference, source }
        })?;
        if status.success() && !self.dry_run {
            Amendments::set_source(&store, &plugin, reference)?;
            if !is_own_command && fs::read("/proc/self/exe")? != fs::read(path_of(&program))? {
                eprintln!(
                    "weave: warning: this command is still the previous version, to which its `weave \
                     launch` would return; replace it with a link to {COMMAND}"
                );
            }
        }

        let code = status.code().and_then(|code| u8::try_from(code).ok());
        Ok(code.unwrap_or(FAILED))
    }

    fn launch(&self, program: &File, json: bool) -> io::Result<ExitStatus> {
        // A damaged executable would fail without a word.
        let version = Command::new(path_of(program)).arg("--version").output()?;
        if !version.stdout.starts_with(b"weave ") {
            let text = format!("it prints no version ({})", version.status);
            return Err(io::Error::other(text));
        }

        let mut command = Command::new(path_of(program));
        command.arg0("weave").arg("launch");
        for (flag, is_set) in [
            ("--dry-run", self.dry_run),
            ("--force", self.force),
            ("--json", json),
        ] {
            if is_set {
                command.arg(flag);
            }
        }
        command.status()
    }
}

/// Downloads the plugin, and returns its executable. No copy remains in Docker.
async fn download(
    reference: &str,
    docker: &DockerHost,
    paths: &Paths,
) -> Result<File, CommandError> {
    // An interrupted upgrade leaves its copy behind.
    let engine = &docker.engine;
    install::retry(async || Ok(found(engine.remove_plugin(DOWNLOAD).await)?)).await?;

    // Docker's client knows the credentials for the registry.
    terminal::progress(&format!("downloading {reference}"));
    let status = Command::new("docker")
        .env_remove("DOCKER_CONTEXT")
        .env("DOCKER_HOST", docker.socket.to_string())
        .args(["plugin", "install", "--disable", "--grant-all-permissions"])
        .args(["--alias", DOWNLOAD, "--", reference])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .map_err(UpgradeError::NoDocker)?;

    let plugins = engine.plugins().await?;
    let Some(copy) = plugins.iter().find(|plugin| plugin.name == DOWNLOAD) else {
        return Err(UpgradeError::Download(reference.to_owned()).into());
    };
    let program = bundle::open_program(&bundle::rootfs(copy, engine, paths).await?);
    engine.remove_plugin(DOWNLOAD).await?;

    if !status.success() {
        return Err(UpgradeError::Download(reference.to_owned()).into());
    }
    if !bundle::has_entrypoint(copy) {
        return Err(UpgradeError::OtherPlugin(reference.to_owned()).into());
    }
    let reference = reference.to_owned();
    Ok(program.map_err(|source| UpgradeError::Execute { reference, source })?)
}

/// Returns a path to a file that has been deleted.
fn path_of(file: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())
}
