//! The UDP and TCP listeners of weaveDNS.

mod datagrams;

use std::io;
use std::net::SocketAddr;
use std::num::NonZero;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::datagrams::DatagramThread;
use super::Shared;
use super::acl::{Client, Origin};
use super::answer::{Outcome, QueryKind, Scratch, Verdict, error_reply};
use super::counters::IGNORED;
use crate::resolver::client::{Transport, read_message, write_message};

/// How long a query from an unknown client is held.
///
/// Docker reports a new container within milliseconds, or seconds on a busy host. Resolvers retry
/// after 5 s (resolv.conf(5)).
const UNKNOWN_CLIENT_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of concurrent TCP connections.
const MAX_CONNECTIONS: usize = 128;

/// Timeout for reading a query or writing a response over TCP.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of UDP sockets, each with its own thread.
const MAX_SOCKETS: usize = 4;

/// A DNS server that runs until dropped.
pub(super) struct Server {
    address: SocketAddr,
    datagrams: Vec<DatagramThread>,
    _connections: JoinSet<()>,
}

impl Server {
    /// Binds the sockets and starts serving. Port 0 selects an ephemeral port.
    pub(super) fn start(address: SocketAddr, shared: &Arc<Shared>) -> io::Result<Self> {
        let listener = Socket::new(
            Domain::for_address(address),
            Type::STREAM.nonblocking(),
            Some(Protocol::TCP),
        )?;
        listener.set_reuse_address(true)?;
        listener.bind(&address.into())?;
        listener.listen(MAX_CONNECTIONS as i32)?;
        let listener = TcpListener::from_std(listener.into())?;
        let address = listener.local_addr()?;
        let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
        let datagrams = (0..threads.min(MAX_SOCKETS))
            .map(|_| DatagramThread::start(address, Arc::clone(shared)))
            .collect::<io::Result<_>>()?;
        let mut connections = JoinSet::new();
        connections.spawn(serve_connections(listener, Arc::clone(shared)));
        Ok(Self {
            address,
            datagrams,
            _connections: connections,
        })
    }

    /// Returns the address that the server listens on.
    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns whether all UDP threads are running. The kernel keeps delivering a share of the
    /// queries to a socket whose thread has exited.
    pub(super) fn is_healthy(&self) -> bool {
        self.datagrams.iter().all(DatagramThread::is_running)
    }
}

async fn serve_connections(listener: TcpListener, shared: Arc<Shared>) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        // The semaphore is never closed, so this always yields a permit.
        let slot = Arc::clone(&slots).acquire_owned().await.ok();
        match listener.accept().await {
            Ok((stream, from)) => {
                let shared = Arc::clone(&shared);
                tokio::spawn(async move {
                    if let Err(error) = serve_connection(stream, from, &shared).await {
                        tracing::trace!(%error, "a DNS connection ended");
                    }
                    drop(slot);
                });
            }
            Err(error) => {
                // The process is out of file descriptors, or the client has already disconnected.
                tracing::debug!(%error, "cannot accept a DNS connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    from: SocketAddr,
    shared: &Arc<Shared>,
) -> io::Result<()> {
    // Do not let external clients occupy a connection slot.
    if shared.read(|zone| zone.acl.origin(from.ip()) == Origin::Foreign) {
        return Ok(());
    }
    loop {
        let query = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await??;
        let Some(reply) = resolve(shared, &query, from, Transport::Tcp).await else {
            return Ok(());
        };
        timeout(IDLE_TIMEOUT, write_message(&mut stream, &reply)).await??;
    }
}

/// Resolves a query, forwarding it or waiting for the client to be identified if necessary.
///
/// Returns `None` if no response should be sent.
async fn resolve(
    shared: &Shared,
    query: &[u8],
    from: SocketAddr,
    transport: Transport,
) -> Option<Vec<u8>> {
    let mut scratch = Scratch::new(rand::random());
    let begin = Instant::now();
    let mut changes = shared.changes.subscribe();
    let deadline = tokio::time::Instant::now() + UNKNOWN_CLIENT_TIMEOUT;
    loop {
        changes.mark_unchanged();
        let source = from.ip();
        match shared.read(|zone| zone.answer(query, source, transport, &mut scratch)) {
            Verdict::Reply(kind, outcome) => {
                let counted = (kind, outcome, Some(begin.elapsed()));
                shared.counters.add(&[counted]);
                return Some(scratch.out);
            }
            Verdict::Ignore => {
                shared.counters.add(&[IGNORED]);
                return None;
            }
            Verdict::Forward(kind) => {
                return Some(forward(shared, query, from, transport, kind).await);
            }
            Verdict::Wait => {
                let changed = tokio::time::timeout_at(deadline, changes.changed()).await;
                if !matches!(changed, Ok(Ok(()))) {
                    shared.counters.add(&[IGNORED]);
                    return None;
                }
            }
        }
    }
}

async fn forward(
    shared: &Shared,
    query: &[u8],
    from: SocketAddr,
    transport: Transport,
    kind: QueryKind,
) -> Vec<u8> {
    let from_host = shared.read(|zone| zone.acl.origin(from.ip()) == Origin::Known(Client::Host));
    match shared.upstreams.forward(query, transport, from_host).await {
        Ok(answer) => {
            shared.counters.add(&[(kind, Outcome::Forwarded, None)]);
            answer
        }
        Err(error) => {
            shared.counters.failed(kind, error.to_string());
            error_reply(query, ResponseCode::ServFail)
        }
    }
}
