//! The proxy's Unix and TCP listeners, with their connection limits and timeouts.

use std::convert::Infallible;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::join_all;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use weave_common::paths::Paths;
use weave_common::quota::{Quota, Slot};
use weave_common::source_key::source_key;
use weave_config::{DEDICATED_PROXY_SOCKET, MissingTlsFile, ProxyAddress, Settings, TlsSource};
use weave_docker::engine::{Engine, EngineError, daemon_tls};
use weave_linux::tcp;
use weave_plugin::socket_file::{SocketError, SocketFile};

use super::forward::forward;
use super::rewrite::Rewriter;
use super::tls::{Tls, TlsError};
use super::{ApiError, ListenerStatus, ProxyStatus};

/// Maximum number of concurrent clients. Further clients wait to be accepted.
const MAX_CONNECTIONS: usize = 400;

/// Maximum number of concurrent TLS handshakes across all listeners, in total and from one host.
/// Further clients are disconnected, because everybody would wait behind them in the backlog.
const MAX_HANDSHAKES: usize = 1024;
const MAX_HANDSHAKES_PER_HOST: usize = 128;

/// How long a new connection may stay idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Replaces the idle or handshake timeout while more than half of the permits are in use.
const BUSY_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before retrying a failed bind or accept.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The first byte of a TLS connection: the handshake record type (RFC 8446, section 5.1).
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// The reason why a listener is not serving.
#[derive(Debug, Error)]
enum ListenError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    MissingTlsFile(#[from] MissingTlsFile),
    /// dockerd's TLS settings could not be determined.
    #[error("{0}")]
    DetectTls(daemon_tls::DetectError),
    /// A non-loopback TCP address lacks client certificate verification.
    #[error(
        "any client could become root on this host: listen on 127.0.0.1, require client \
         certificates with --tlsverify, or pass --proxy-insecure"
    )]
    Insecure,
    #[error("{prefix}: {0}", prefix = ListenerStatus::STARTING)]
    WaitingForDocker(EngineError),
    #[error(
        "TCP clients would bypass Docker's authorization plugins ({}): listen on a Unix socket only",
        .0.join(", ")
    )]
    AuthorisationPlugins(Vec<String>),
}

/// The Docker API proxy. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Proxy {
    pub(super) rewriter: Arc<Rewriter>,
    /// Limits the clients being served.
    permits: Arc<Semaphore>,
    /// Limits the TLS handshakes separately, so that they cannot starve established clients.
    handshakes: Arc<Quota<IpAddr>>,
    /// The status of each listener, or `None` while the proxy is disabled.
    states: Arc<Mutex<Option<Vec<ListenerStatus>>>>,
}

impl Proxy {
    /// Creates a proxy without starting it.
    pub fn new(settings: Settings, paths: Paths) -> Self {
        Self {
            rewriter: Arc::new(Rewriter::new(settings, paths)),
            permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            handshakes: Arc::new(Quota::new(MAX_HANDSHAKES, MAX_HANDSHAKES_PER_HOST)),
            states: Arc::default(),
        }
    }

    /// Returns the proxy's status, or `None` while it is disabled.
    pub fn status(&self) -> Option<ProxyStatus> {
        let states = self.states.lock();
        let listeners = states.clone()?;
        let counts = self.rewriter.counts();
        Some(ProxyStatus {
            listeners,
            connections: self.connections(),
            attached: counts.attached,
            skipped: counts.skipped,
            refused: counts.refused,
        })
    }

    /// Serves clients while `enabled` is true. Disabling the proxy closes its connections.
    pub async fn serve(self, mut enabled: watch::Receiver<bool>) {
        let addresses = self.rewriter.settings.proxy_addresses();
        loop {
            let is_enabled = *enabled.borrow_and_update();
            tracing::debug!(is_enabled, "applying the state of the Docker API proxy");
            *self.states.lock() = if is_enabled {
                Some(addresses.iter().map(ListenerStatus::starting).collect())
            } else {
                None
            };

            // A change drops the listeners, which closes their connections as well.
            let changed = tokio::select! {
                changed = enabled.changed() => changed,
                never = self.listen_on_all(&addresses), if is_enabled => match never {},
            };
            if changed.is_err() {
                return;
            }
        }
    }

    async fn listen_on_all(&self, addresses: &[ProxyAddress]) -> Infallible {
        let listeners = addresses
            .iter()
            .enumerate()
            .map(|(index, address)| self.listen(index, address));
        join_all(listeners).await;
        pending().await
    }

    /// Records the state of a listener, and logs it if it has changed.
    fn update_status(&self, index: usize, error: Option<ListenError>, tls: Option<&Tls>) {
        let mut states = self.states.lock();
        let Some(state) = states.as_mut().and_then(|states| states.get_mut(index)) else {
            return;
        };
        state.tls = tls.is_some();
        state.stale = tls.and_then(Tls::stale);

        let error = error.map(|error| error.to_string());
        if state.error == error {
            return;
        }

        let address = &state.address;
        match &error {
            Some(error) => tracing::error!(error, %address, "Docker API proxy failed to listen"),
            None => tracing::info!(%address, "Docker API proxy listening"),
        }
        state.error = error;
    }

    /// Accepts clients on one address until the future is dropped.
    async fn listen(&self, index: usize, address: &ProxyAddress) {
        // The cause of a failure can go away: Docker starts, or a certificate is installed.
        let mut reserved = None;
        let listener = loop {
            match self.bind(address, &mut reserved).await {
                Ok(listener) => break listener,
                Err(error) => self.update_status(index, Some(error), None),
            }
            sleep(RETRY_DELAY).await;
        };
        self.update_status(index, None, listener.tls());

        let mut clients = JoinSet::new();
        loop {
            // Reap the tasks of clients that have disconnected.
            while clients.try_join_next().is_some() {}

            let client = match listener.accept().await {
                Ok(client) => client,
                Err(error) => {
                    self.update_status(index, Some(error.into()), listener.tls());
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            // Accepting may have reloaded the certificates, or ended a series of errors.
            self.update_status(index, None, listener.tls());

            let proxy = self.clone();
            match client {
                Client::Ready(connection) => {
                    // While this waits, further clients queue in the listen backlog.
                    let permit = acquire(&self.permits).await;
                    clients.spawn(proxy.serve_client(connection, permit));
                }
                Client::Tls(stream, from, acceptor) => {
                    let Some(slot) = self.handshakes.try_acquire(source_key(from)) else {
                        tracing::debug!(%from, "too many TLS handshakes; disconnecting a client");
                        continue;
                    };
                    clients.spawn(proxy.serve_tls_client(stream, acceptor, slot));
                }
            }
        }
    }

    async fn serve_tls_client(self, stream: TcpStream, acceptor: TlsAcceptor, slot: Slot<IpAddr>) {
        let limit = timeout_under_load(self.handshakes.used(), MAX_HANDSHAKES, HANDSHAKE_TIMEOUT);
        let handshake = timeout(limit, tls_handshake(stream, acceptor)).await;

        match handshake.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(connection) => {
                // The slot is held until here, which bounds the clients that wait.
                let permit = acquire(&self.permits).await;
                drop(slot);
                self.serve_client(connection, permit).await;
            }
            Err(error) => tracing::debug!(%error, "connection to a Docker API client failed"),
        }
    }

    async fn serve_client(self, connection: Connection, permit: OwnedSemaphorePermit) {
        let idle_timeout = || timeout_under_load(self.connections(), MAX_CONNECTIONS, IDLE_TIMEOUT);
        forward(connection, &self.rewriter, idle_timeout).await;
        drop(permit);
    }

    /// Returns the number of clients being served.
    fn connections(&self) -> usize {
        MAX_CONNECTIONS - self.permits.available_permits()
    }

    /// `reserved` keeps a TCP port between the attempts that wait for Docker.
    async fn bind(
        &self,
        address: &ProxyAddress,
        reserved: &mut Option<tcp::Listener>,
    ) -> Result<Listener, ListenError> {
        match address {
            ProxyAddress::Unix(path) => {
                let paths = &self.rewriter.paths;
                let docker_socket = paths.docker_socket();
                let (listener, file) = SocketFile::bind(paths.resolve(path), |socket| {
                    copy_permissions(socket, &docker_socket)
                })?;

                Ok(Listener::Unix {
                    listener,
                    _link: self.link_dedicated(address, &file),
                    _file: file,
                })
            }
            ProxyAddress::Tcp(address) => self.bind_tcp(*address, reserved).await,
        }
    }

    async fn bind_tcp(
        &self,
        address: SocketAddr,
        reserved: &mut Option<tcp::Listener>,
    ) -> Result<Listener, ListenError> {
        let tls = self.load_tls()?;

        // Access to Docker's API amounts to root access, so remote clients must be authenticated.
        let is_protected =
            address.ip().is_loopback() || tls.as_ref().is_some_and(Tls::verifies_clients);
        if !is_protected && !self.rewriter.settings.proxy_insecure {
            return Err(ListenError::Insecure);
        }

        let listener = reserved
            .take()
            .map_or_else(|| tcp::listen("proxy", address), Ok)?;
        match self.refuse_authorisation_plugins().await {
            Ok(()) => Ok(Listener::Tcp(listener, tls)),
            Err(error @ ListenError::WaitingForDocker(_)) => {
                *reserved = Some(listener);
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Links the default socket into its dedicated directory, unless `-H` names that path too.
    fn link_dedicated(&self, address: &ProxyAddress, file: &SocketFile) -> Option<SocketFile> {
        let dedicated = ProxyAddress::Unix(DEDICATED_PROXY_SOCKET.into());
        let addresses = self.rewriter.settings.proxy_addresses();
        if !address.is_same(&ProxyAddress::default())
            || addresses.iter().any(|other| other.is_same(&dedicated))
        {
            return None;
        }

        let path = Path::new(DEDICATED_PROXY_SOCKET);
        file.link(self.rewriter.paths.resolve(path))
            .inspect_err(|error| tracing::warn!(%error, "failed to link the proxy's socket"))
            .ok()
    }

    /// Fails if Docker uses authorisation plugins.
    ///
    /// Those plugins restrict a client by the name in its certificate. Proxied requests reach
    /// Docker through its Unix socket without a name, and would bypass the restrictions.
    async fn refuse_authorisation_plugins(&self) -> Result<(), ListenError> {
        let engine = Engine::new(self.rewriter.paths.docker_socket());
        let info = engine.info().await.map_err(ListenError::WaitingForDocker)?;

        let plugins = info.plugins.authorization;
        if !plugins.is_empty() {
            return Err(ListenError::AuthorisationPlugins(plugins));
        }
        Ok(())
    }

    /// Loads the TLS configuration for TCP listeners, or returns `None` if they do not use TLS.
    fn load_tls(&self) -> Result<Option<Tls>, ListenError> {
        let paths = &self.rewriter.paths;
        let files = match self.rewriter.settings.proxy_tls() {
            TlsSource::Off => None,
            TlsSource::Given(files) => Some(files?),
            TlsSource::Docker => daemon_tls::detect(paths).map_err(ListenError::DetectTls)?,
        };

        match files {
            Some(files) => Ok(Some(Tls::new(files, paths.clone())?)),
            None => Ok(None),
        }
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(semaphore)
        .acquire_owned()
        .await
        .expect("the semaphore is never closed")
}

/// Copies the owner and permissions of Docker's socket to the proxy's socket.
fn copy_permissions(socket: &Path, engine: &Path) -> io::Result<()> {
    if let Ok(metadata) = fs::metadata(engine) {
        chown(socket, Some(metadata.uid()), Some(metadata.gid()))?;
        fs::set_permissions(socket, fs::Permissions::from_mode(metadata.mode() & 0o777))?;
    }
    Ok(())
}

/// Returns the `usual` timeout, or a short one if more than half of the capacity is in use.
fn timeout_under_load(used: usize, capacity: usize, usual: Duration) -> Duration {
    if used > capacity / 2 {
        BUSY_TIMEOUT
    } else {
        usual
    }
}

/// A Unix or TCP listener.
enum Listener {
    Unix {
        listener: UnixListener,
        _file: SocketFile,
        _link: Option<SocketFile>,
    },
    Tcp(tcp::Listener, Option<Tls>),
}

impl Listener {
    fn tls(&self) -> Option<&Tls> {
        match self {
            Self::Unix { .. } => None,
            Self::Tcp(_, tls) => tls.as_ref(),
        }
    }

    async fn accept(&self) -> io::Result<Client> {
        match self {
            Self::Unix { listener, .. } => {
                let (stream, _) = listener.accept().await?;
                Ok(Client::Ready(Box::new(stream)))
            }
            Self::Tcp(listener, tls) => {
                let (stream, from) = listener.socket.accept().await?;
                set_tcp_options(&stream)?;
                Ok(match tls {
                    Some(tls) => Client::Tls(stream, from.ip(), tls.acceptor()),
                    None => Client::Ready(Box::new(stream)),
                })
            }
        }
    }
}

/// A client's connection: Unix, TCP or TLS.
type Connection = Box<dyn Stream>;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// An accepted connection, which may still need a TLS handshake.
enum Client {
    Ready(Connection),
    Tls(TcpStream, IpAddr, TlsAcceptor),
}

/// Disables Nagle's algorithm and enables TCP keepalive to detect dead clients.
fn set_tcp_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

async fn tls_handshake(mut stream: TcpStream, acceptor: TlsAcceptor) -> io::Result<Connection> {
    // Answer plain HTTP in kind. Its client could not make sense of a TLS alert.
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0] != TLS_HANDSHAKE_RECORD {
        let text = "this port requires TLS: use `weave env` or `docker --tlsverify`";
        let error = ApiError::new(400, text);
        stream.write_all(&error.to_bytes()).await?;
        stream.shutdown().await?;
        return Err(io::Error::other(text));
    }

    let client = stream.peer_addr()?;
    let accepted = acceptor.accept(stream).await.inspect_err(|error| {
        tracing::info!(%client, %error, "TLS handshake with a Docker API client failed");
    });
    Ok(Box::new(accepted?))
}
