//! `weave reset`: transfers this host's IP ranges to another peer, and removes the plugin and all
//! of its state.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use weave_attach::AttachCommand;
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_common::text::{printable, shell_quote};
use weave_config::DEDICATED_PROXY_SOCKET;
use weave_datapath::NAMESPACE;
use weave_docker::engine::Engine;
use weave_firewall::tables;
use weave_gateway::UPLINK_NETWORK;
use weave_ipam::pools::DEFAULT_NETWORK;
use weave_linux::netns::NetNs;
use weave_plugin::default_network::{self, LEGACY_DRIVER};

use super::docker_host::DockerHost;
use super::install;
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::outcome::CommandOutcome;
use crate::cli::{advice, containers, terminal};
use crate::control::{Command, ResetLock};
use crate::reconcile::gateways::uplink_network;

/// Maximum number of attempts to remove a network.
const REMOVE_ATTEMPTS: u32 = 3;

const RETRY_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, Args)]
pub(in crate::cli) struct Reset {
    /// Reset even if the daemon is not running or cannot transfer its IP ranges
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

impl Reset {
    pub(in crate::cli) async fn run(
        self,
        paths: &Paths,
        client: &Client,
    ) -> Result<CommandOutcome, CommandError> {
        let question = "Leave the mesh, and delete this host's identity, settings and password?";
        terminal::confirm_destructive(question, self.yes)?;

        // The transfer cannot be undone, so fail first if Docker is unreachable.
        let docker = DockerHost::from_env(paths, client).await?;
        let engine = &docker.engine;
        if !is_installed(engine, paths, client).await? {
            remove_uplink_network(engine).await;
            remove_runtime_state(paths)?;
            return Ok(CommandOutcome::unchanged());
        }
        let plugin = install::find(engine, paths).await?;

        // If the plugin is still running when this is dropped, the host stays in the mesh.
        let lock = ResetLock::acquire(paths);
        let is_transferred = self.transfer_ranges(client, &lock).await?;

        // A daemon that is not the plugin cannot be stopped from here, and still uses its state.
        let is_enabled = plugin.as_ref().is_some_and(|plugin| plugin.enabled);
        if !is_enabled && client.get("/healthz").await.is_ok() {
            terminal::print(&format!(
                "the daemon is still running and keeps its state\n{}\n\
                 then run: weave reset --force\n",
                advice::stop_service("disable --now")
            ))?;
            if !is_transferred {
                return Ok(CommandOutcome::unchanged());
            }
            return Ok(CommandOutcome::changed("transferred this host's IP ranges"));
        }

        // These steps need the daemon, which may be down in a forced reset.
        let attached = containers::attached(client).await;
        let hide = Command::Attachments(AttachCommand::Hide {
            addresses: Vec::new(),
        });
        let _ = client.command(&hide).await;

        if let Some(plugin) = &plugin {
            terminal::progress("removing the plugin");
            // Docker needs the driver to remove its networks, so remove the plugin last.
            remove_networks(engine, &plugin.name, is_enabled).await;
            engine.remove_plugin(&plugin.name).await.map_err(|error| {
                CommandError::Failed(format!(
                    "cannot remove the plugin: {error}\n\
                     run `weave reset` again; to keep this host instead, run `weave launch` and \
                     repeat any `weave expose`"
                ))
            })?;
            docker.warn_proxy_stopped();
        }
        remove_uplink_network(engine).await;
        let unfinished = |error: io::Error| {
            CommandError::Failed(format!(
                "{error}\nthe plugin has been removed; to finish, run: weave reset --force"
            ))
        };
        remove_runtime_state(paths).map_err(unfinished)?;
        remove_directory(&paths.state()).map_err(unfinished)?;

        let removed = plugin.as_ref().map(|plugin| plugin.name.as_str());
        containers::warn_of_affected(engine, paths, removed).await;
        if !attached.is_empty() {
            eprintln!(
                "weave: these containers have lost the interfaces from `weave attach`; attach them \
                 again after `weave launch`: {}",
                Vec::from_iter(attached).join(" ")
            );
        }
        Ok(CommandOutcome::changed(
            "removed the plugin and this host's state",
        ))
    }

    /// Hands this host's IP ranges to another peer. With `--force`, a failure is only printed, and
    /// the result is `false`.
    async fn transfer_ranges(
        &self,
        client: &Client,
        lock: &io::Result<ResetLock>,
    ) -> Result<bool, CommandError> {
        terminal::progress("transferring this host's IP ranges");

        let (cause, remedy) = match request_transfer(client, lock).await {
            Ok(()) => return Ok(true),
            Err(error @ CommandError::NotRoot { .. }) => return Err(error),
            Err(CommandError::NotRunning { .. }) => (
                "the daemon is not running".to_owned(),
                "run `weave launch` first",
            ),
            Err(error) => (error.to_string(), "try again once that is resolved"),
        };

        let problem = format!("cannot transfer this host's IP ranges: {cause}");
        if !self.force {
            return Err(CommandError::Failed(format!(
                "{problem}\n{remedy}, or run `weave reset --force` and then reclaim the ranges \
                 with `weave remove` on another host"
            )));
        }
        eprintln!("weave: {problem}\nif other hosts still list this one, run `weave remove` there");
        Ok(false)
    }
}

/// Asks the daemon to transfer its IP ranges, provided that the lock was acquired.
async fn request_transfer(
    client: &Client,
    lock: &io::Result<ResetLock>,
) -> Result<(), CommandError> {
    if let Err(error) = lock {
        // The client explains the usual causes: the daemon has not run, or the user is not root.
        client.get("/healthz").await?;
        return Err(CommandError::Failed(error.to_string()));
    }

    client.command(&Command::Reset).await?;
    Ok(())
}

/// Returns whether this host has the plugin, a running daemon or any stored state.
async fn is_installed(
    engine: &Engine,
    paths: &Paths,
    client: &Client,
) -> Result<bool, CommandError> {
    let has_state = match fs::read_dir(paths.state()) {
        Ok(mut files) => files.next().is_some(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    };

    Ok(has_state
        || install::find(engine, paths).await?.is_some()
        || client.get("/healthz").await.is_ok())
}

/// Removes the networks that the daemon created, and warns about the local networks that remain.
///
/// A network remains if it has containers or if a user created it. All networks remain if the
/// daemon is not running, because Docker cannot remove a network without its driver.
async fn remove_networks(engine: &Engine, plugin: &str, is_running: bool) {
    let mut remaining = Vec::new();
    for driver in [LEGACY_DRIVER, "weave", plugin] {
        for network in engine.networks(driver).await.unwrap_or_default() {
            if is_running && default_network::is_automatic(&network) {
                remove_network(engine, &network.name).await;
            } else if network.scope == "local" {
                remaining.push(printable(shell_quote(&network.name)));
            }
        }
    }

    if !remaining.is_empty() {
        eprintln!(
            "weave: these networks were not removed and no longer have a driver: {}; remove \
             them with `docker network rm`, and launch Weave Net first only if Docker refuses",
            remaining.join(" ")
        );
    }
}

/// Removes the network `weave`, if it is ours. Prints any error.
pub(super) async fn remove_default_network(engine: &Engine) {
    let network = engine.network(DEFAULT_NETWORK).await;
    if network.is_ok_and(|network| network.driver == LEGACY_DRIVER) {
        remove_network(engine, DEFAULT_NETWORK).await;
    }
}

/// Removes the Docker network on the gateways' uplink, if it exists. Prints any error.
pub(super) async fn remove_uplink_network(engine: &Engine) {
    let network = engine.network(UPLINK_NETWORK).await;
    if network.is_ok_and(|network| uplink_network::is_ours(&network)) {
        remove_network(engine, UPLINK_NETWORK).await;
        weave_gateway::iptables::revoke();
    }
}

/// Removes a network if it exists. Prints the error if every attempt fails.
async fn remove_network(engine: &Engine, name: &str) {
    for attempt in 1..=REMOVE_ATTEMPTS {
        match engine.remove_network(name).await {
            Ok(()) => return,
            Err(error) if error.is_not_found() => return,
            Err(error) if attempt == REMOVE_ATTEMPTS => {
                eprintln!("weave: cannot remove network `{name}`: {error}");
            }
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Removes what a reboot would remove: the devices, the firewall rules and the files in `/run`.
pub(super) fn remove_runtime_state(paths: &Paths) -> io::Result<()> {
    NetNs::forget(&paths.run(), NAMESPACE)?;
    tables::remove().map_err(io::Error::other)?;
    weave_gateway::remove_all(&paths.run())
        .map_err(|error| io::Error::other(format!("cannot remove a gateway: {error}")))?;
    let stays_on = weave_gateway::restore_forwarding(&Store::at(paths.state()))
        .map_err(|error| io::Error::other(format!("cannot restore IPv6 forwarding: {error}")))?;
    if stays_on {
        eprintln!(
            "weave: warning: IPv6 forwarding stays on for the containers or guests on this host's bridges, and is no longer limited to them; restrict it in the firewall, or reboot"
        );
    }

    if let Some(directory) = Path::new(DEDICATED_PROXY_SOCKET).parent() {
        remove_directory(&paths.resolve(directory))?;
    }
    remove_directory(&paths.run().join("weave"))
}

/// Removes a directory with its contents. Succeeds if there is no such directory.
pub(super) fn remove_directory(directory: &Path) -> io::Result<()> {
    let Err(error) = fs::remove_dir_all(directory) else {
        return Ok(());
    };
    if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) {
        return Ok(());
    }

    let directory = directory.display();
    Err(io::Error::other(format!(
        "cannot remove {directory}: {error}"
    )))
}
