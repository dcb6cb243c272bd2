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
use super::answer::{Decision, Outcome, QueryKind, Scratch, error_reply};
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

/// Delay before accepting again after a failure.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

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
        // Bind TCP first, so that all UDP sockets get the port that the kernel has chosen for it.
        let listener = bind_tcp(address)?;
        let address = listener.local_addr()?;

        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let datagrams = (0..cpus.min(MAX_SOCKETS))
            .map(|_| DatagramThread::start(address, Arc::clone(shared)))
            .collect::<io::Result<_>>()?;

        // Dropping the set aborts the task, and so closes the listener.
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

fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        Some(Protocol::TCP),
    )?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(MAX_CONNECTIONS as i32)?;
    TcpListener::from_std(socket.into())
}

async fn serve_connections(listener: TcpListener, shared: Arc<Shared>) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        // At the limit, further clients wait in the listen backlog.
        let permit = Arc::clone(&permits)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");

        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The process is out of file descriptors, or the client has already disconnected.
                tracing::debug!(%error, "cannot accept a DNS connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            if let Err(error) = serve_connection(stream, from, &shared).await {
                tracing::trace!(%error, "a DNS connection ended");
            }
            drop(permit);
        });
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
    let started = Instant::now();
    let mut changes = shared.changes.subscribe();
    let deadline = tokio::time::Instant::now() + UNKNOWN_CLIENT_TIMEOUT;

    loop {
        // Reset before reading the zone, so that no later change is missed.
        changes.mark_unchanged();

        match shared.read(|zone| zone.answer(query, from.ip(), transport, &mut scratch)) {
            Decision::Reply(kind, outcome) => {
                let sample = (kind, outcome, Some(started.elapsed()));
                shared.counters.add(&[sample]);
                return Some(scratch.out);
            }
            Decision::Forward(kind) => {
                return Some(forward(shared, query, from, transport, kind).await);
            }
            Decision::Wait => {
                // Any change may be the one that identifies the client, so try again after each.
                let changed = tokio::time::timeout_at(deadline, changes.changed()).await;
                if !matches!(changed, Ok(Ok(()))) {
                    tracing::trace!(%from, "dropping a query from an unidentified client");
                    break;
                }
            }
            Decision::Ignore => break,
        }
    }

    shared.counters.add(&[IGNORED]);
    None
}

/// Returns the response of an upstream server, or SERVFAIL if there is none.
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
            shared.counters.add_failure(kind, error.to_string());
            error_reply(query, ResponseCode::ServFail)
        }
    }
}
