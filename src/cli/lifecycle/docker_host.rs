//! Locates the Docker Engine that runs the plugin.
//!
//! Commands that stop the daemon must bypass its API proxy, which would stop with it. The proxy may
//! listen anywhere, including on Docker's default socket, so it is identified by its process ID.

use std::path::Path;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::time::timeout;
use weave_common::docker_socket::DockerSocket;
use weave_common::paths::Paths;
use weave_common::store::{Store, StoreError};
use weave_config::{DEDICATED_PROXY_SOCKET, Settings};
use weave_docker::engine::{Engine, found};

use super::install;
use super::saved_settings::SavedSettings;
use crate::cli::client::Client;
use crate::cli::commands::docker_env;
use crate::cli::error::CommandError;
use crate::status::render::Section;

/// Timeout for Engine requests. A user is waiting, and a slow response is better than a failure.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for reading the daemon's settings. A hung daemon must not block `weave stop`.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(5);

/// A Docker Engine that supports managed plugins.
#[derive(Debug)]
pub(in crate::cli) struct DockerHost {
    pub(in crate::cli) engine: Engine,
    /// The Engine's own socket, never the proxy's.
    pub(in crate::cli) socket: DockerSocket,
    /// Whether the proxy listens on Docker's default socket.
    default_is_proxy: bool,
}

impl DockerHost {
    /// Connects to the Engine, using the first address that is set: `requested`, `DOCKER_HOST`, the
    /// daemon's configured socket, or the default socket.
    ///
    /// # Errors
    /// Fails if the Engine does not respond or cannot run the plugin.
    pub(in crate::cli) async fn connect(
        requested: Option<DockerSocket>,
        paths: &Paths,
        client: &Client,
    ) -> Result<Self, CommandError> {
        let socket = locate(requested.or_else(docker_env::docker_socket), paths, client).await;
        Self::at(socket, paths).await
    }

    /// Connects to the Engine on which this host's plugin was launched, whatever the environment
    /// says.
    ///
    /// # Errors
    /// Also fails if that Engine is down and the one at the default socket lacks the plugin, since
    /// they may be two different Engines, or if the record of the launch cannot be read.
    pub(in crate::cli) async fn local(
        paths: &Paths,
        client: &Client,
    ) -> Result<Self, CommandError> {
        let docker = Self::at(locate(None, paths, client).await, paths).await?;

        if !install::list(&docker.engine, paths).await?.is_empty() {
            return Ok(docker);
        }

        // The plugin may be missing only because this is not the Engine that it was launched on.
        let saved = saved_settings(paths)?;
        if let Some(configured) = daemon_socket(client).await.or(saved.docker_socket)
            && configured != docker.socket
        {
            return Err(CommandError::Failed(format!(
                "cannot connect to Docker at {configured}, where the plugin was launched"
            )));
        }
        Ok(docker)
    }

    /// Like [`Self::connect`], for commands that take the socket from the environment only.
    pub(in crate::cli) async fn from_env(
        paths: &Paths,
        client: &Client,
    ) -> Result<Self, CommandError> {
        let (settings, _) = Settings::load(std::env::vars_os(), &[]);
        Self::connect(settings.docker_socket, paths, client).await
    }

    /// Explains how to reach Docker if stopping the proxy has closed Docker's default socket.
    pub(super) fn warn_proxy_stopped(&self) {
        if self.default_is_proxy {
            eprintln!(
                "weave: warning: the API proxy no longer listens on {}; \
                 to reach Docker, set DOCKER_HOST={}",
                DockerSocket::default(),
                self.socket
            );
        }
    }

    async fn at(socket: DockerSocket, paths: &Paths) -> Result<Self, CommandError> {
        let path = paths
            .clone()
            .with_docker_socket(Some(&socket))
            .docker_socket();
        let engine = Engine::new(path).with_timeout(ENGINE_TIMEOUT);
        check_supported(&engine, &socket).await?;

        Ok(Self {
            engine,
            socket,
            default_is_proxy: probe(&DockerSocket::default(), paths).await == Listener::Proxy,
        })
    }
}

/// Returns whether the proxy, configured with `settings`, would listen on `socket`.
pub(super) fn is_proxy_address(socket: &DockerSocket, settings: &Settings) -> bool {
    settings.proxy_addresses().iter().any(|address| {
        let listener = address.to_string().parse::<DockerSocket>();
        listener.is_ok_and(|listener| is_same_socket(&listener, socket))
    })
}

/// Compares two sockets, following symbolic links such as `/var/run`.
fn is_same_socket(a: &DockerSocket, b: &DockerSocket) -> bool {
    if a == b {
        return true;
    }

    match (a.path().canonicalize(), b.path().canonicalize()) {
        (Ok(a), Ok(b)) => a == b,
        _ => false,
    }
}

/// The kind of process that listens on a socket.
#[derive(Debug, PartialEq, Eq)]
enum Listener {
    None,
    Proxy,
    Other,
}

/// Returns the Engine's socket: `requested` unless that is the proxy's, or else the one that the
/// daemon is configured with.
async fn locate(requested: Option<DockerSocket>, paths: &Paths, client: &Client) -> DockerSocket {
    // An unreadable record must not block `weave reset`; launch reports it.
    let saved = saved_settings(paths).unwrap_or_default();

    if let Some(socket) = requested
        && !belongs_to_proxy(&socket, &saved, paths).await
    {
        return socket;
    }

    let configured = daemon_socket(client).await.or(saved.docker_socket);
    let Some(configured) = configured else {
        return DockerSocket::default();
    };

    // Docker may have moved back to its default socket since the last launch.
    let has_moved = probe(&configured, paths).await != Listener::Other
        && probe(&DockerSocket::default(), paths).await == Listener::Other;
    if has_moved {
        DockerSocket::default()
    } else {
        configured
    }
}

/// Returns whether the proxy listens on `socket`, or would if it were running.
async fn belongs_to_proxy(socket: &DockerSocket, saved: &Settings, paths: &Paths) -> bool {
    match probe(socket, paths).await {
        Listener::Proxy => true,
        Listener::Other => false,
        // After `weave stop`, DOCKER_HOST may still point to the proxy.
        Listener::None => {
            DEDICATED_PROXY_SOCKET.parse().as_ref() == Ok(socket)
                || is_proxy_address(socket, saved)
                || is_proxy_address(socket, &Settings::default())
        }
    }
}

/// Returns the settings of the last launch.
fn saved_settings(paths: &Paths) -> Result<Settings, StoreError> {
    let saved = SavedSettings::load(&Store::at(paths.state()))?;
    let (settings, _) = saved.merge(None).load();
    Ok(settings)
}

/// Returns the socket through which the running daemon reaches Docker.
async fn daemon_socket(client: &Client) -> Option<DockerSocket> {
    let request = client.report(Section::Settings);
    let Ok(Ok(report)) = timeout(DAEMON_TIMEOUT, request).await else {
        return None;
    };
    report.setting("WEAVE_DOCKER_SOCKET")?.parse().ok()
}

/// Finds out what listens on `socket`. The proxy is the process that also has the control socket.
async fn probe(socket: &DockerSocket, paths: &Paths) -> Listener {
    let Some(pid) = listener_pid(&paths.resolve(socket.path())).await else {
        return Listener::None;
    };

    // The kernel reports 0 for a process outside this PID namespace.
    if pid != 0 && listener_pid(&paths.control_socket()).await == Some(pid) {
        Listener::Proxy
    } else {
        Listener::Other
    }
}

/// Returns the ID of the process that listens on a Unix socket (`SO_PEERCRED`).
pub(in crate::cli) async fn listener_pid(path: &Path) -> Option<i32> {
    let stream = UnixStream::connect(path).await.ok()?;
    stream.peer_cred().ok()?.pid()
}

/// Checks that the engine can run the plugin.
async fn check_supported(engine: &Engine, socket: &DockerSocket) -> Result<(), CommandError> {
    let unsupported = |reason: &str| {
        CommandError::Failed(format!(
            "the container engine at {socket} {reason}\n\
             use a Docker Engine that runs as root, and select it with DOCKER_HOST=unix:///PATH"
        ))
    };

    if found(engine.plugins().await)?.is_none() {
        return Err(unsupported(
            "has no plugin API; Podman and other Docker-compatible engines are not supported",
        ));
    }

    let options = engine.info().await?.security_options;
    if options.iter().any(|option| option == "name=rootless") {
        return Err(unsupported(
            "runs in rootless mode; rootless Docker is not supported, because the plugin must \
             configure the host's network",
        ));
    }
    Ok(())
}
