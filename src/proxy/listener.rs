//! The proxy's Unix and TCP listeners, with their connection limits and timeouts.

use std::future::pending;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::join_all;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::forward::forward;
use super::rewrite::Rewriter;
use super::tls::Tls;
use super::{ApiError, ListenerStatus, ProxyStatus};
use crate::common::socket_file::SocketFile;
use crate::config::{DEDICATED_PROXY_SOCKET, Paths, ProxyAddress, Settings, TlsFiles, TlsSource};
use crate::dns::Dns;
use crate::docker::engine::{Engine, daemon_tls};

/// Maximum number of concurrent clients. Further clients wait to be accepted.
const MAX_CONNECTIONS: usize = 400;

/// Maximum number of concurrent TLS handshakes across all listeners.
const MAX_HANDSHAKES: usize = 100;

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

/// The error for a non-loopback TCP address without client certificate verification.
const INSECURE_ADDRESS_ERROR: &str = "any client could become root on this host: listen on 127.0.0.1, require \
                       client certificates with --tlsverify, or pass --proxy-insecure";

/// The Docker API proxy. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Proxy {
    pub(super) rewriter: Arc<Rewriter>,
    permits: Arc<Semaphore>,
    handshakes: Arc<Semaphore>,
    /// The status of each listener, or `None` while the proxy is disabled.
    states: Arc<Mutex<Option<Vec<ListenerStatus>>>>,
}

impl Proxy {
    /// Creates a proxy without starting it. If `dns` is given, new containers use weaveDNS.
    pub fn new(settings: Settings, paths: Paths, dns: Option<Dns>) -> Self {
        Self {
            rewriter: Arc::new(Rewriter::new(settings, paths, dns)),
            permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            handshakes: Arc::new(Semaphore::new(MAX_HANDSHAKES)),
            states: Arc::default(),
        }
    }

    /// Returns the proxy's status, or `None` while it is disabled.
    pub fn status(&self) -> Option<ProxyStatus> {
        let states = self.states.lock();
        Some(ProxyStatus {
            listeners: states.clone()?,
            connections: MAX_CONNECTIONS - self.permits.available_permits(),
            ..self.rewriter.counts().clone()
        })
    }

    /// Serves clients while `enabled` is true. Disabling the proxy closes its connections.
    pub async fn serve(self, mut enabled: watch::Receiver<bool>) {
        let addresses = self.rewriter.settings.proxy_addresses();
        loop {
            let is_enabled = *enabled.borrow_and_update();
            self.reset_status(is_enabled.then_some(&addresses));
            let listeners = async {
                if is_enabled {
                    let listen = addresses.iter().enumerate();
                    join_all(listen.map(|(index, address)| self.listen(index, address))).await;
                }
                pending::<()>().await;
            };
            tokio::select! {
                () = listeners => {}
                // This drops the listeners, which closes their connections as well.
                changed = enabled.changed() => if changed.is_err() { return },
            }
        }
    }

    fn reset_status(&self, addresses: Option<&Vec<ProxyAddress>>) {
        let state = |address: &ProxyAddress| ListenerStatus {
            address: address.clone(),
            error: Some(ListenerStatus::STARTING.to_owned()),
            tls: false,
            stale: None,
        };
        let states = addresses.map(|all| all.iter().map(state).collect());
        *self.states.lock() = states;
    }

    fn update_status(&self, index: usize, error: Option<String>, tls: Option<&Tls>) {
        let mut states = self.states.lock();
        let Some(state) = states.as_mut().and_then(|states| states.get_mut(index)) else {
            return;
        };
        state.tls = tls.is_some();
        state.stale = tls.and_then(Tls::stale);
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
        let mut clients = JoinSet::new();
        loop {
            let listener = match self.bind(address).await {
                Ok(listener) => listener,
                Err(error) => {
                    self.update_status(index, Some(error), None);
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            self.update_status(index, None, listener.tls());
            loop {
                while clients.try_join_next().is_some() {}
                let client = match listener.accept().await {
                    Ok(client) => client,
                    Err(error) => {
                        self.update_status(index, Some(error.to_string()), listener.tls());
                        sleep(RETRY_DELAY).await;
                        continue;
                    }
                };
                self.update_status(index, None, listener.tls());
                // While this waits, further clients queue in the listen backlog. Handshakes have
                // their own limit so that they cannot starve established clients. The semaphores
                // are never closed.
                let semaphore = match client {
                    Client::Ready(_) => &self.permits,
                    Client::Tls(..) => &self.handshakes,
                };
                let Ok(permit) = Arc::clone(semaphore).acquire_owned().await else {
                    return;
                };
                let proxy = self.clone();
                clients.spawn(async move {
                    if let Err(error) = proxy.serve_client(client, permit).await {
                        tracing::debug!(%error, "connection to a Docker API client failed");
                    }
                });
            }
        }
    }

    /// Serves one client. `permit` is a handshake permit for TLS clients, and a connection permit
    /// for others.
    async fn serve_client(
        &self,
        client: Client,
        mut permit: OwnedSemaphorePermit,
    ) -> io::Result<()> {
        let client = match client {
            Client::Ready(client) => client,
            Client::Tls(stream, acceptor) => {
                let deadline =
                    timeout_under_load(&self.handshakes, MAX_HANDSHAKES, HANDSHAKE_TIMEOUT);
                let client = timeout(deadline, tls_handshake(stream, acceptor)).await??;
                let served = Arc::clone(&self.permits).acquire_owned().await;
                permit = served.map_err(io::Error::other)?;
                client
            }
        };
        let idle_timeout = || timeout_under_load(&self.permits, MAX_CONNECTIONS, IDLE_TIMEOUT);
        forward(client, &self.rewriter, idle_timeout).await;
        drop(permit);
        Ok(())
    }

    async fn bind(&self, address: &ProxyAddress) -> Result<Listener, String> {
        let Rewriter {
            settings, paths, ..
        } = &*self.rewriter;
        match address {
            ProxyAddress::Unix(path) => {
                let path = paths.resolve(path);
                let engine = paths.docker_socket();
                let bound = SocketFile::bind(path, |new| copy_permissions(new, &engine));
                let (listener, file) = bound.map_err(|error| error.to_string())?;
                Ok(Listener::Unix {
                    listener,
                    _link: self.link_dedicated(address, &file),
                    _file: file,
                })
            }
            ProxyAddress::Tcp(address) => {
                let tls = self
                    .tls_files()?
                    .map(|files| Tls::new(files, paths.clone()))
                    .transpose()?;
                let verifies = tls.as_ref().is_some_and(Tls::verifies);
                if !address.ip().is_loopback() && !settings.proxy_insecure && !verifies {
                    return Err(INSECURE_ADDRESS_ERROR.to_owned());
                }
                let bound = TcpListener::bind(address).await;
                let listener = bound.map_err(|error| error.to_string())?;
                self.refuse_authorization_plugins().await?;
                Ok(Listener::Tcp(listener, tls))
            }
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

    /// Fails if Docker uses authorization plugins.
    ///
    /// Those plugins restrict a client by the name in its certificate. Proxied requests reach
    /// Docker through its Unix socket without a name, and would bypass the restrictions.
    async fn refuse_authorization_plugins(&self) -> Result<(), String> {
        let engine = Engine::new(self.rewriter.paths.docker_socket());
        let info = engine.info().await;
        let info = info.map_err(|error| format!("{}: {error}", ListenerStatus::STARTING))?;
        let plugins = info.plugins.authorization;
        if plugins.is_empty() {
            return Ok(());
        }
        Err(format!(
            "TCP clients would bypass Docker's authorization plugins ({}): listen on a Unix \
             socket only",
            plugins.join(", ")
        ))
    }

    fn tls_files(&self) -> Result<Option<TlsFiles>, String> {
        match self.rewriter.settings.proxy_tls() {
            TlsSource::Off => Ok(None),
            TlsSource::Given(files) => files.map(Some),
            TlsSource::Docker => daemon_tls::detect(&self.rewriter.paths),
        }
    }
}

/// Copies the owner and permissions of Docker's socket to the proxy's socket.
fn copy_permissions(socket: &Path, engine: &Path) -> io::Result<()> {
    if let Ok(like) = fs::metadata(engine) {
        chown(socket, Some(like.uid()), Some(like.gid()))?;
        fs::set_permissions(socket, fs::Permissions::from_mode(like.mode() & 0o777))?;
    }
    Ok(())
}

/// Returns the `usual` timeout, or a short one if more than half of the permits are in use.
fn timeout_under_load(permits: &Semaphore, capacity: usize, usual: Duration) -> Duration {
    if permits.available_permits() < capacity / 2 {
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
    Tcp(TcpListener, Option<Tls>),
}

impl Listener {
    fn tls(&self) -> Option<&Tls> {
        match self {
            Self::Unix { .. } => None,
            Self::Tcp(_, tls) => tls.as_ref(),
        }
    }

    async fn accept(&self) -> io::Result<Client> {
        let (listener, tls) = match self {
            Self::Unix { listener, .. } => {
                let (stream, _) = listener.accept().await?;
                return Ok(Client::Ready(Box::new(stream)));
            }
            Self::Tcp(listener, tls) => (listener, tls),
        };
        let (stream, _) = listener.accept().await?;
        set_tcp_options(&stream)?;
        Ok(match tls {
            Some(tls) => Client::Tls(stream, tls.acceptor()),
            None => Client::Ready(Box::new(stream)),
        })
    }
}

/// A client's connection: Unix, TCP or TLS.
type Connection = Box<dyn Stream>;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// An accepted connection, which may still need a TLS handshake.
enum Client {
    Ready(Connection),
    Tls(TcpStream, TlsAcceptor),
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
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0] != TLS_HANDSHAKE_RECORD {
        let text = "this port requires TLS: use `weave env` or `docker --tlsverify`";
        let error = ApiError::new(400, text);
        stream.write_all(&error.bytes()).await?;
        stream.shutdown().await?;
        return Err(io::Error::other(text));
    }
    let client = stream.peer_addr()?;
    let accepted = acceptor.accept(stream).await.inspect_err(|error| {
        tracing::info!(%client, %error, "TLS handshake with a Docker API client failed");
    });
    Ok(Box::new(accepted?))
}
