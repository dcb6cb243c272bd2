//! The UDP and TCP listeners of weaveDNS.

mod datagrams;
mod floods;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;
use weave_common::quota::Quota;
use weave_common::throttle::Throttle;
use weave_linux::{arrival, tcp};
use weave_resolver::client::{Transport, read_message, write_message};

use self::datagrams::DatagramThread;
use super::Shared;
use super::acl::{Client, Origin, Source};
use super::answer::{
    Decision, MAX_QUERY_SIZE, Parsed, QueryKind, QueryOutcome, Scratch, error_reply,
};
use super::counters::IGNORED;
use super::hold::Held;

/// How long a query from an unknown client is held.
///
/// Docker reports a new container within milliseconds, or seconds on a busy host. Resolvers retry
/// after 5 s (resolv.conf(5)).
const UNKNOWN_CLIENT_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of concurrent TCP connections, in total and from one client. Further ones are
/// closed, because all clients would wait behind them in the listen backlog.
const MAX_CONNECTIONS: usize = 512;
pub(super) const MAX_CONNECTIONS_PER_CLIENT: usize = 32;

/// Timeout for reading a query or writing a response over TCP.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before accepting again after a failure.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of UDP sockets, each with its own thread, besides the one for floods.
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
        let listener = tcp::listen("dns", address)?;
        tcp::shrink_buffers(&SockRef::from(&listener.socket))?;
        let address = listener.socket.local_addr()?;

        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let datagrams = datagrams::start(address, cpus.min(MAX_SOCKETS) as u32, shared)?;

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

async fn serve_connections(listener: tcp::Listener, shared: Arc<Shared>) {
    let connections = Quota::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_CLIENT);
    let throttle = Throttle::new("weaveDNS over TCP");
    loop {
        let (stream, from) = match throttle.run(listener.socket.accept()).await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The process is out of file descriptors, or the client has already disconnected.
                tracing::debug!(%error, "cannot accept a DNS connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let Some(source) = admit(&stream, from, &shared) else {
            continue;
        };
        let account = shared.read(|zone| zone.acl.account(source));
        let Some(slot) = connections.try_acquire(account) else {
            tracing::debug!(%from, "closing a DNS connection, because there are too many");
            continue;
        };

        let (shared, throttle) = (Arc::clone(&shared), throttle.clone());
        tokio::spawn(async move {
            let connection = serve_connection(stream, source, &shared);
            if let Err(error) = throttle.run(connection).await {
                tracing::trace!(%error, "a DNS connection ended");
            }
            drop(slot);
        });
    }
}

/// Returns the source of a connection, unless it gets no responses and must not occupy a slot.
fn admit(stream: &TcpStream, from: SocketAddr, shared: &Shared) -> Option<Source> {
    let interface = arrival::of_connection(stream)
        .inspect_err(|error| tracing::debug!(%error, %from, "cannot identify a DNS connection"))
        .ok()?;
    let source = Source {
        address: from.ip(),
        interface,
    };

    shared.read(|zone| match zone.acl.origin(source) {
        Origin::Known(_) | Origin::Unknown => Some(source),
        Origin::Foreign | Origin::Internal => None,
    })
}

async fn serve_connection(mut stream: TcpStream, from: Source, shared: &Shared) -> io::Result<()> {
    loop {
        let query = timeout(IDLE_TIMEOUT, read_message(&mut stream, MAX_QUERY_SIZE)).await??;
        let Some(reply) = resolve(shared, &query, from, Transport::Tcp).await else {
            return Ok(());
        };
        timeout(IDLE_TIMEOUT, write_message(&mut stream, &reply)).await??;

        // Yield after every query, so that one connection cannot starve the others.
        yield_now().await;
    }
}

/// Resolves a query, forwarding it or waiting for the client to be identified if necessary.
///
/// Returns `None` if no response should be sent.
async fn resolve(
    shared: &Shared,
    query: &[u8],
    from: Source,
    transport: Transport,
) -> Option<Vec<u8>> {
    let mut scratch = Scratch::new(rand::random());
    let mut started = Instant::now();
    let parsed = Parsed::new(query);
    let mut changes = shared.changes.subscribe();
    let deadline = tokio::time::Instant::now() + UNKNOWN_CLIENT_TIMEOUT;

    loop {
        // Reset before reading the zone, so that no later change is missed.
        changes.mark_unchanged();

        match shared.read(|zone| zone.answer(&parsed, from, transport, &mut scratch)) {
            Decision::Reply(kind, outcome) => {
                let sample = (kind, outcome, Some(started.elapsed()));
                shared.counters.add(&[sample]);
                return Some(scratch.out);
            }
            Decision::Forward(kind) => {
                return Some(forward(shared, query, from, transport, kind).await);
            }
            Decision::Hold(address) => match hold(shared, address, from).await {
                Held::Named => started = Instant::now(),
                Held::Nameless => {
                    return Some(forward(shared, query, from, transport, QueryKind::Ptr).await);
                }
                Held::Late => {
                    shared
                        .counters
                        .add(&[(QueryKind::Ptr, QueryOutcome::Failed, None)]);
                    return Some(error_reply(query, ResponseCode::ServFail));
                }
            },
            Decision::Wait => {
                // Any change may be the one that identifies the client, so try again after each.
                let changed = tokio::time::timeout_at(deadline, changes.changed()).await;
                if !matches!(changed, Ok(Ok(()))) {
                    tracing::trace!(?from, "dropping a query from an unidentified client");
                    break;
                }
            }
            Decision::Ignore => break,
        }
    }

    shared.counters.add(&[IGNORED]);
    None
}

/// Waits until `address` has a name for the client at `from`.
async fn hold(shared: &Shared, address: IpAddr, from: Source) -> Held {
    let segments = shared.read(|zone| match zone.acl.origin(from) {
        Origin::Known(client) => zone.segments_with(address, client),
        _ => Vec::new(),
    });
    let names = || {
        shared.read(|zone| match zone.acl.origin(from) {
            Origin::Known(client) => zone.table.names_of(address, client).unwrap_or_default(),
            _ => Vec::new(),
        })
    };

    let mut changes = shared.changes.subscribe();
    let named = async { while names().is_empty() && changes.changed().await.is_ok() {} };
    shared.holds.wait(address, &segments, named).await
}

/// Returns the response of an upstream server, or SERVFAIL if there is none.
async fn forward(
    shared: &Shared,
    query: &[u8],
    from: Source,
    transport: Transport,
    kind: QueryKind,
) -> Vec<u8> {
    let from_host = shared.read(|zone| zone.acl.origin(from) == Origin::Known(Client::Host));

    match shared.upstreams.forward(query, transport, from_host).await {
        Ok(answer) => {
            shared
                .counters
                .add(&[(kind, QueryOutcome::Forwarded, None)]);
            answer
        }
        Err(error) => {
            shared.counters.add_failure(kind, error.to_string());
            error_reply(query, ResponseCode::ServFail)
        }
    }
}
