//! `weave uninstall` and `weave purge`, for `make uninstall` and the Debian package's scripts.
//!
//! Both act on this host's own Engine, and delete nothing unless they know that it is unused.

use std::io::ErrorKind;
use std::path::Path;

use thiserror::Error;
use tokio::net::UnixStream;
use weave_common::paths::Paths;
use weave_datapath::NAMESPACE;
use weave_docker::engine::{Engine, Plugin, found};
use weave_gateway::is_gateway_port;
use weave_linux::netlink::Netlink;
use weave_linux::netns::NetNs;

use super::docker_host::DockerHost;
use super::{install, reset};
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::{containers, terminal};

/// The path of the systemd unit, according to docs/guides/install.md.
const SERVICE_UNIT: &str = "/etc/systemd/system/weave.service";

/// The reason to keep the state and the network devices.
#[derive(Debug, Error)]
enum InUse {
    #[error("the plugin {0} is installed")]
    Plugin(String),
    #[error("a Weave Net daemon is running")]
    Daemon,
    #[error("the service {SERVICE_UNIT} is installed")]
    Service,
}

/// Removes the plugin that `weave launch` created, and the network devices if nothing uses them.
/// Keeps `/var/lib/weave`.
pub(in crate::cli) async fn uninstall(paths: &Paths, client: &Client) -> Result<(), CommandError> {
    let name = install::NAME;
    let docker = remove_plugin(paths, client).await.map_err(|error| {
        CommandError::Failed(format!(
            "cannot remove the plugin {name}: {}\n\
             if it is installed, remove it once Docker responds: docker plugin rm -f {name}",
            cause(&error)
        ))
    })?;

    remove_unused_devices(&docker.engine, paths)
        .await
        .map_err(|error| {
            CommandError::Failed(format!(
                "cannot remove the network devices and firewall rules: {}\n\
                 they remain until this host reboots",
                cause(&error)
            ))
        })
}

/// Deletes `/var/lib/weave`, unless an installation of Weave Net uses it.
pub(in crate::cli) async fn purge(paths: &Paths, client: &Client) -> Result<(), CommandError> {
    let state = paths.state();
    if !state.try_exists()? {
        return Ok(());
    }

    let user = match DockerHost::local(paths, client).await {
        Ok(docker) => find_user(&docker.engine, paths).await,
        Err(error) => Err(error),
    };
    let reason = match user {
        Ok(None) => return Ok(reset::remove_directory(&state)?),
        Ok(Some(user)) => user.to_string(),
        Err(error) => format!("cannot tell whether it is in use: {}", cause(&error)),
    };

    let state = state.display();
    Err(CommandError::Failed(format!(
        "keeping {state}: {reason}\n\
         once this host no longer runs Weave Net, delete it with: rm -r {state}"
    )))
}

async fn remove_plugin(paths: &Paths, client: &Client) -> Result<DockerHost, CommandError> {
    let name = install::NAME;
    let docker = DockerHost::local(paths, client).await?;

    // A plugin from a registry has another name, and belongs to another installation.
    let plugins = docker.engine.plugins().await?;
    if !plugins.iter().any(|plugin| plugin.name == name) {
        terminal::print(&format!("{name} is not installed\n"))?;
        return Ok(docker);
    }

    found(docker.engine.remove_plugin(name).await)?;
    terminal::print(&format!("{name} removed\n"))?;
    docker.warn_proxy_stopped();
    Ok(docker)
}

async fn remove_unused_devices(engine: &Engine, paths: &Paths) -> Result<(), CommandError> {
    if let Some(user) = find_user(engine, paths).await? {
        eprintln!("weave: keeping the network devices and firewall rules: {user}");
        return Ok(());
    }

    if has_endpoints(paths)? {
        eprintln!(
            "weave: keeping the network devices and firewall rules: they have endpoints, of \
             running containers or of `weave expose`; a reboot removes them"
        );
        containers::warn_of_affected(engine, paths, None).await;
        return Ok(());
    }

    // Leftover filters would keep dropping traffic.
    reset::remove_uplink_network(engine).await;
    Ok(reset::remove_runtime_state(paths)?)
}

/// Looks for an installation of Weave Net on this host, whether it is running or not.
async fn find_user(engine: &Engine, paths: &Paths) -> Result<Option<InUse>, CommandError> {
    if let Some(plugin) = engine.plugins().await?.into_iter().find(is_weave_net) {
        return Ok(Some(InUse::Plugin(plugin.name)));
    }

    if is_daemon_listening(paths).await? {
        return Ok(Some(InUse::Daemon));
    }

    if paths.resolve(Path::new(SERVICE_UNIT)).try_exists()? {
        return Ok(Some(InUse::Service));
    }
    Ok(None)
}

/// Connects without sending a request, which also detects a daemon that hangs.
async fn is_daemon_listening(paths: &Paths) -> Result<bool, CommandError> {
    let socket = paths.control_socket();
    let Err(error) = UnixStream::connect(&socket).await else {
        return Ok(true);
    };

    match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => Ok(false),
        _ => Err(CommandError::Failed(format!(
            "cannot connect to {}: {error}",
            socket.display()
        ))),
    }
}

/// Recognises the plugin by its settings, because it can be installed under any alias.
fn is_weave_net(plugin: &Plugin) -> bool {
    let mut settings = plugin.settings.env.iter();
    plugin.name.contains("weaveworks/net-plugin") || settings.any(|s| s.starts_with("WEAVE_"))
}

/// Returns whether a container, or this host, is still attached to a bridge.
fn has_endpoints(paths: &Paths) -> Result<bool, CommandError> {
    let failed = |error: &dyn std::error::Error| {
        CommandError::Failed(format!(
            "cannot list the devices in the network namespace {NAMESPACE}: {error}"
        ))
    };

    let namespace = NetNs::open_persistent(&paths.run(), NAMESPACE);
    let Some(namespace) = namespace.map_err(|error| failed(&error))? else {
        return Ok(false);
    };

    let mut netlink = Netlink::open(&namespace).map_err(|error| failed(&error))?;
    let links = netlink.links(None).map_err(|error| failed(&error))?;

    // Both ends of the tunnel's veth pairs are in this namespace. The pair of a container that has
    // ended since the plugin was removed has no carrier.
    let mut attached = links.iter().filter(|link| link.peer_namespace.is_some());
    Ok(attached.any(|link| link.kind == "veth" && link.carrier && !is_gateway_port(&link.name)))
}

/// Describes an error without the advice to set `DOCKER_HOST`, which has no effect here.
fn cause(error: &CommandError) -> String {
    match error {
        CommandError::Engine(error) => error.to_string(),
        error => error.to_string(),
    }
}
