//! Where clients are let in.

use std::fs;
use std::future::pending;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::forward::forward;
use super::rewrite::Rewriter;
use super::tls::Tls;
use super::{ListenerStatus, ProxyStatus, Refusal};
use crate::config::{DEDICATED_PROXY_SOCKET, Paths, ProxyAddress, Settings, TlsFiles, TlsSource};
use crate::dns::Dns;
use crate::docker::engine::{Engine, daemon_tls};
use crate::docker::socket_file::SocketFile;
use crate::http_server::Connection;
use crate::lock::Mutex;
use crate::task::Tasks;

/// How many clients there may be at once; others wait until they are let in.
const MAX_CONNECTIONS: usize = 400;

/// How many clients of all listeners may have yet to agree on TLS.
const MAX_HANDSHAKES: usize = 100;

/// How long a connection may be idle, and how long where many are.
const TIMEOUT: Duration = Duration::from_secs(300);
const IMPATIENCE: Duration = Duration::from_secs(1);

/// How long a listener that could not be made, or failed, waits for its next try.
const RETRY: Duration = Duration::from_secs(1);

/// How long a client may take until TLS is agreed on, where few clients are.
const HANDSHAKE: Duration = Duration::from_secs(10);

/// After how long without a word the kernel asks whether a client's host is still there, and how often.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// What TLS begins with: a record of a handshake (RFC 8446, section 5.1).
const TLS_RECORD: u8 = 22;

/// The reason why a TCP address without verified TLS is refused.
const EXPOSED: &str = "whoever reaches it would be root on this host: listen on 127.0.0.1, let in \
                       only clients with certificates (--tlsverify), or say --proxy-insecure";

/// The proxy; cloning gives another handle.
#[derive(Debug, Clone)]
pub struct Proxy {
    pub(super) rewriter: Arc<Rewriter>,
    permits: Arc<Semaphore>,
    handshakes: Arc<Semaphore>,
    /// The state of each listener; `None` while the proxy is switched off.
    states: Arc<Mutex<Option<Vec<ListenerStatus>>>>,
}

impl Proxy {
    /// Makes a proxy that does not listen yet. Containers get the server of weaveDNS, if there is one.
    pub fn new(settings: Settings, paths: Paths, dns: Option<Dns>) -> Self {
        Self {
            rewriter: Arc::new(Rewriter::new(settings, paths, dns)),
            permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            handshakes: Arc::new(Semaphore::new(MAX_HANDSHAKES)),
            states: Arc::default(),
        }
    }

    /// The state of the proxy; `None` while it is switched off.
    pub fn status(&self) -> Option<ProxyStatus> {
        let states = self.states.lock();
        Some(ProxyStatus {
            listeners: states.clone()?,
            connections: MAX_CONNECTIONS - self.permits.available_permits(),
            ..self.rewriter.counts().clone()
        })
    }

    /// Listens while that is wanted. Connections end with it.
    pub async fn serve(self, mut wanted: watch::Receiver<bool>) {
        let addresses = self.rewriter.settings.proxy_addresses();
        loop {
            let is_wanted = *wanted.borrow_and_update();
            self.begin(is_wanted.then_some(&addresses));
            let everywhere = async {
                if is_wanted {
                    let listen = addresses.iter().enumerate();
                    join_all(listen.map(|(index, address)| self.listen(index, address))).await;
                }
                pending::<()>().await;
            };
            tokio::select! {
                () = everywhere => {}
                // This drops the listeners, which closes their connections as well.
                changed = wanted.changed() => if changed.is_err() { return },
            }
        }
    }

    fn begin(&self, addresses: Option<&Vec<ProxyAddress>>) {
        let state = |address: &ProxyAddress| ListenerStatus {
            address: address.clone(),
            error: Some(ListenerStatus::STARTING.to_owned()),
            tls: false,
            stale: None,
        };
        let states = addresses.map(|all| all.iter().map(state).collect());
        *self.states.lock() = states;
    }

    fn note(&self, index: usize, error: Option<String>, tls: Option<&Tls>) {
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
            Some(error) => tracing::error!(error, %address, "Docker's API is not served"),
            None => tracing::info!(%address, "Docker's API is served"),
        }
        state.error = error;
    }

    /// Lets clients in at one address, for ever.
    async fn listen(&self, index: usize, address: &ProxyAddress) {
        let mut clients = Tasks::default();
        loop {
            let door = match self.bind(address).await {
                Ok(door) => door,
                Err(error) => {
                    self.note(index, Some(error), None);
                    sleep(RETRY).await;
                    continue;
                }
            };
            self.note(index, None, door.tls());
            loop {
                while clients.try_join_next().is_some() {}
                let client = match door.accept().await {
                    Ok(client) => client,
                    Err(error) => {
                        self.note(index, Some(error.to_string()), door.tls());
                        sleep(RETRY).await;
                        continue;
                    }
                };
                self.note(index, None, door.tls());
                // The others wait with the kernel. The semaphores are never closed. Who has yet to
                // agree on TLS keeps nobody from being served.
                let guests = match client {
                    Client::Ready(_) => &self.permits,
                    Client::Tls(..) => &self.handshakes,
                };
                let Ok(permit) = Arc::clone(guests).acquire_owned().await else {
                    return;
                };
                let proxy = self.clone();
                clients.spawn(async move {
                    if let Err(error) = proxy.let_in(client, permit).await {
                        tracing::debug!(%error, "a client of Docker's API went away");
                    }
                });
            }
        }
    }

    /// Serves one client, whose permit is one to be served or to agree on TLS.
    async fn let_in(&self, client: Client, mut permit: OwnedSemaphorePermit) -> io::Result<()> {
        let client = match client {
            Client::Ready(client) => client,
            Client::Tls(stream, acceptor) => {
                let deadline = patience(&self.handshakes, MAX_HANDSHAKES, HANDSHAKE);
                let client = timeout(deadline, agree(stream, acceptor)).await??;
                let served = Arc::clone(&self.permits).acquire_owned().await;
                permit = served.map_err(io::Error::other)?;
                client
            }
        };
        let time_limit = || patience(&self.permits, MAX_CONNECTIONS, TIMEOUT);
        forward(client, &self.rewriter, time_limit).await;
        drop(permit);
        Ok(())
    }

    async fn bind(&self, address: &ProxyAddress) -> Result<Door, String> {
        let Rewriter {
            settings, paths, ..
        } = &*self.rewriter;
        match address {
            ProxyAddress::Unix(path) => {
                let path = paths.of_operator(path);
                let engine = paths.docker_socket();
                let bound = SocketFile::bind(path, |new| open_up(new, &engine));
                let (listener, file) = bound.map_err(|error| error.to_string())?;
                Ok(Door::Unix {
                    listener,
                    _link: self.link_dedicated(address, &file),
                    _file: file,
                })
            }
            ProxyAddress::Tcp(address) => {
                let tls = self.tls_files()?;
                let tls = tls
                    .map(|files| Tls::new(files, paths.clone()))
                    .transpose()?;
                let verifies = tls.as_ref().is_some_and(Tls::verifies);
                if !address.ip().is_loopback() && !settings.proxy_insecure && !verifies {
                    return Err(EXPOSED.to_owned());
                }
                let bound = TcpListener::bind(address).await;
                let listener = bound.map_err(|error| error.to_string())?;
                self.refuse_authorization_plugins().await?;
                Ok(Door::Tcp(listener, tls))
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
        file.link(self.rewriter.paths.of_operator(path))
            .inspect_err(|error| tracing::warn!(%error, "failed to link the proxy's socket"))
            .ok()
    }

    /// Docker tells such plugins the name in a client's certificate, and they limit what it may do. Calls
    /// through the proxy reach Docker by its socket, without a name, and would not be limited.
    async fn refuse_authorization_plugins(&self) -> Result<(), String> {
        let engine = Engine::new(self.rewriter.paths.docker_socket());
        let info = engine.info().await;
        let info = info.map_err(|error| format!("{}: {error}", ListenerStatus::STARTING))?;
        let plugins = info.plugins.authorization;
        match plugins.is_empty() {
            true => Ok(()),
            false => Err(format!(
                "Docker uses authorization plugins ({}), which clients would get past here: listen on a \
                 unix socket only",
                plugins.join(", ")
            )),
        }
    }

    fn tls_files(&self) -> Result<Option<TlsFiles>, String> {
        match self.rewriter.settings.proxy_tls() {
            TlsSource::Off => Ok(None),
            TlsSource::Given(files) => files.map(Some),
            TlsSource::Docker => daemon_tls::detect(&self.rewriter.paths),
        }
    }
}

/// Gives the proxy's socket the owner and the permissions of the Engine's socket.
fn open_up(socket: &Path, engine: &Path) -> io::Result<()> {
    if let Ok(like) = fs::metadata(engine) {
        chown(socket, Some(like.uid()), Some(like.gid()))?;
        fs::set_permissions(socket, fs::Permissions::from_mode(like.mode() & 0o777))?;
    }
    Ok(())
}

/// Returns how long a client may take: less where half of all places are taken.
fn patience(places: &Semaphore, all: usize, usual: Duration) -> Duration {
    match places.available_permits() < all / 2 {
        true => IMPATIENCE,
        false => usual,
    }
}

/// A listening socket of either kind.
enum Door {
    Unix {
        listener: UnixListener,
        _file: SocketFile,
        _link: Option<SocketFile>,
    },
    Tcp(TcpListener, Option<Tls>),
}

impl Door {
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
        tune(&stream)?;
        Ok(match tls {
            Some(tls) => Client::Tls(stream, tls.acceptor()),
            None => Client::Ready(Box::new(stream)),
        })
    }
}

/// A client that has connected, and may have yet to agree on TLS.
enum Client {
    Ready(Connection),
    Tls(TcpStream, TlsAcceptor),
}

/// Sets TCP options: small messages are sent at once, and the kernel notices when the other host is gone.
fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

async fn agree(mut stream: TcpStream, acceptor: TlsAcceptor) -> io::Result<Connection> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0] != TLS_RECORD {
        let text = "expected TLS here: see `weave env`, or `docker --tlsverify`";
        let refusal = Refusal::new(400, text);
        stream.write_all(&refusal.bytes()).await?;
        stream.shutdown().await?;
        return Err(io::Error::other(text));
    }
    let client = stream.peer_addr()?;
    let agreed = acceptor.accept(stream).await.inspect_err(|error| {
        tracing::info!(%client, %error, "no TLS with a client of Docker's API");
    });
    Ok(Box::new(agreed?))
}
