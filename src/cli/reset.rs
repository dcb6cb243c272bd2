//! Leaving for good: addresses go to the others, and nothing of ours stays on the host.

use std::fs;
use std::io;
use std::time::Duration;

use clap::Args;

use super::client::Client;
use super::docker_host::DockerHost;
use super::error::CommandError;
use super::{containers, install, terminal};
use crate::config::Paths;
use crate::control::{AttachCommand, Command};
use crate::datapath::{NAMESPACE, firewall};
use crate::docker::engine::Engine;
use crate::docker::watch::weave_network;
use crate::docker::watch::weave_network::LEGACY_DRIVER;
use crate::linux::netns::NetNs;

/// How many times the removal of a network is tried.
const NETWORK_TRIES: u32 = 3;

#[derive(Debug, Args)]
pub(super) struct Reset {
    /// Reset also where the daemon does not run, or cannot hand its addresses over
    #[arg(long)]
    force: bool,
}

impl Reset {
    pub(super) async fn run(self, paths: &Paths, client: &Client) -> Result<(), CommandError> {
        // Handing over the addresses cannot be undone, so fail first if Docker is unreachable.
        let docker = DockerHost::from_env(paths, client).await?;
        let engine = &docker.engine;
        terminal::progress("handing this host's addresses over");
        let handed_over = client.command(&Command::Reset).await;
        match handed_over {
            Ok(_) => {}
            Err(error) if self.force => eprintln!("weave: no addresses handed over: {error}"),
            Err(CommandError::NotRunning { .. }) => {
                return Err(CommandError::Refused(
                    "the daemon is not running, so its addresses cannot be handed over to the \
                     other peers\n\
                     launch it first, or give them up with `weave reset --force` and free them \
                     with `weave rmpeer` on another host"
                        .to_owned(),
                ));
            }
            Err(error) => return Err(error),
        }
        let plugin = install::find(engine, paths).await?;
        let is_enabled = plugin.as_ref().is_some_and(|plugin| plugin.enabled);
        if !is_enabled && client.get("/healthz").await.is_ok() {
            return Ok(terminal::print(
                "the addresses were handed over; the daemon goes on, with its state\n\
                 to remove a service: systemctl disable --now weave, then weave reset --force\n",
            )?);
        }
        let attached = containers::attached(client).await;
        let addresses = Vec::new();
        let hide = Command::Attachments(AttachCommand::Hide { addresses });
        let _ = client.command(&hide).await;
        if let Some(plugin) = plugin {
            terminal::progress("removing the plugin");
            // Docker asks the daemon about its networks, so it goes last.
            remove_networks(engine, &plugin.name, is_enabled).await;
            engine.remove_plugin(&plugin.name).await?;
            docker.warn_proxy_stopped();
        }
        remove_state(paths)?;
        containers::warn_of_affected(engine, paths).await;
        if !attached.is_empty() {
            eprintln!(
                "weave: these containers have lost the interfaces from `weave attach`; attach them \
                 again after `weave launch`: {}",
                Vec::from_iter(attached).join(" ")
            );
        }
        Ok(())
    }
}

/// Removes the networks that the daemon made. Those with containers stay, and those that operators made: they are told,
/// as are all networks where the daemon does not run, without which Docker removes none.
async fn remove_networks(engine: &Engine, driver: &str, is_running: bool) {
    let mut left = Vec::new();
    for driver in [LEGACY_DRIVER, "weave", driver] {
        for network in engine.networks(driver).await.unwrap_or_default() {
            match is_running && weave_network::made_by_us(&network) {
                true => remove_network(engine, &network.name).await,
                false if network.scope == "local" => left.push(network.name),
                false => {}
            }
        }
    }
    if !left.is_empty() {
        eprintln!(
            "weave: these networks stay, without a driver: {}; to remove them: weave launch, then docker network rm",
            left.join(" ")
        );
    }
}

async fn remove_network(engine: &Engine, name: &str) {
    for left in (0..NETWORK_TRIES).rev() {
        match engine.remove_network(name).await {
            Ok(()) => return,
            Err(error) if error.is_not_found() => return,
            Err(error) if left == 0 => eprintln!("weave: the network `{name}` stays: {error}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(300)).await,
        }
    }
}

fn remove_state(paths: &Paths) -> io::Result<()> {
    NetNs::forget(&paths.run(), NAMESPACE)?;
    firewall::remove().map_err(io::Error::other)?;
    for directory in [paths.state(), paths.run().join("weave")] {
        match fs::remove_dir_all(&directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let directory = directory.display();
                return Err(io::Error::other(format!(
                    "cannot remove {directory}: {error}"
                )));
            }
            _ => {}
        }
    }
    Ok(())
}
