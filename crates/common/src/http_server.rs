//! An HTTP/1 server for TCP and Unix listeners.
//!
//! It serves warp's filters. warp's own server cannot limit the number or lifetime of connections,
//! or the time and size of request headers.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::{Request, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{sleep, timeout};
use warp::filters::BoxedFilter;
use warp::reply::Reply;

use crate::throttle::Throttle;

/// Delay after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Limits on the resources that clients can consume.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum number of concurrent connections. A further one replaces another. On a Unix socket,
    /// to which only root has access, it waits instead, if the others have a finite lifetime.
    pub connections: usize,
    /// Maximum lifetime of a connection, so that idle clients cannot occupy all slots.
    pub connection_lifetime: Duration,
    /// Timeout for reading the request headers.
    pub header_timeout: Duration,
    /// Maximum size of the request headers in bytes. hyper requires at least 8192.
    pub max_header_size: usize,
    /// Limits the CPU time of all connections together, if the clients are untrusted.
    pub throttle: Option<Throttle>,
}

/// The ID of the process that has connected to a Unix socket. It is an extension of each request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientProcess(pub i32);

/// A listening socket.
pub trait Listener: Send + 'static {
    /// An accepted connection.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Accepts the next connection, and returns it with the client's IP address if there is one.
    fn accept(&self) -> impl Future<Output = io::Result<(Self::Stream, Option<IpAddr>)>> + Send;

    /// Returns the client's process, if the kind of socket tells it.
    fn process(_stream: &Self::Stream) -> Option<ClientProcess> {
        None
    }
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept(&self) -> io::Result<(TcpStream, Option<IpAddr>)> {
        let (stream, from) = self.accept().await?;
        Ok((stream, Some(from.ip())))
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;

    async fn accept(&self) -> io::Result<(UnixStream, Option<IpAddr>)> {
        self.accept().await.map(|(stream, _)| (stream, None))
    }

    fn process(stream: &UnixStream) -> Option<ClientProcess> {
        stream.peer_cred().ok()?.pid().map(ClientProcess)
    }
}

/// Serves connections until the future is dropped. Use `graceful` to drain in-flight requests.
pub async fn serve<L: Listener, R: Reply + 'static>(
    listener: L,
    routes: BoxedFilter<(R,)>,
    limits: Option<Limits>,
    graceful: &GracefulShutdown,
) -> ! {
    let limits = limits.as_ref();
    let throttle = limits.and_then(|limits| limits.throttle.as_ref());
    let max_connections = limits.map_or(Semaphore::MAX_PERMITS, |limits| limits.connections);
    let max_lifetime = limits.map_or(Duration::MAX, |limits| limits.connection_lifetime);

    let mut http = http1::Builder::new();
    if let Some(limits) = limits {
        http.timer(TokioTimer::new())
            .header_read_timeout(limits.header_timeout)
            .max_buf_size(limits.max_header_size);
    }

    let slots = Arc::new(Semaphore::new(max_connections));
    let mut clients = Vec::new();
    loop {
        let (stream, from) = match throttled(throttle, listener.accept()).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!("cannot accept a connection: {error}");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        clients.retain(|(_, task): &(_, AbortHandle)| !task.is_finished());
        if slots.available_permits() == 0 {
            evict(&mut clients);
        }
        // Acquiring cannot fail, because the semaphore is never closed.
        let slot = slots.clone().acquire_owned().await.ok();

        let service = TowerToHyperService::new(warp::service(routes.clone()));
        let is_throttled = throttle.is_some();
        let process = L::process(&stream);
        let service = service_fn(move |mut request: Request<_>| {
            if let Some(process) = process {
                request.extensions_mut().insert(process);
            }
            let response = service.call(with_path(request));
            async move {
                // hyper would otherwise serve many pipelined requests in one turn.
                if is_throttled {
                    yield_now().await;
                }
                response.await
            }
        });
        let connection = http.serve_connection(TokioIo::new(stream), service);
        let connection = graceful.watch(connection);

        let throttle = throttle.cloned();
        let task = tokio::spawn(async move {
            let connection = throttled(throttle.as_ref(), connection);
            if let Ok(Err(error)) = timeout(max_lifetime, connection).await {
                tracing::debug!("HTTP connection failed: {error}");
            }
            drop(slot);
        });
        if from.is_some() || max_lifetime == Duration::MAX {
            clients.push((from, task.abort_handle()));
        }
    }
}

async fn throttled<F: Future>(throttle: Option<&Throttle>, work: F) -> F::Output {
    match throttle {
        Some(throttle) => throttle.run(work).await,
        None => work.await,
    }
}

/// Gives a path to a request whose target is only an authority (RFC 9112, section 3.2.3). Some of
/// warp's filters panic without one.
fn with_path<B>(mut request: Request<B>) -> Request<B> {
    if request.uri().path_and_query().is_none() {
        *request.uri_mut() = Uri::from_static("/");
    }
    request
}

/// Closes the oldest connection of the address that has the most.
///
/// A fixed limit per address would not do, because all local users have the same one. Their
/// requests take milliseconds, so the oldest connection is one that somebody holds open.
fn evict(clients: &mut Vec<(Option<IpAddr>, AbortHandle)>) {
    let mut counts = BTreeMap::<_, usize>::new();
    for (address, _) in clients.iter() {
        *counts.entry(*address).or_default() += 1;
    }

    let most = counts.values().max();
    if let Some(oldest) = clients
        .iter()
        .position(|(from, _)| counts.get(from) == most)
    {
        let (address, task) = clients.remove(oldest);
        tracing::debug!(
            ?address,
            "closing an HTTP connection to make room for another"
        );
        task.abort();
    }
}

/// Passes a request directly to `routes` and returns the response's status and body.
#[cfg(any(test, feature = "test-utils"))]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
pub async fn respond<R: Reply + 'static>(
    routes: &BoxedFilter<(R,)>,
    request: Request<String>,
) -> (warp::http::StatusCode, bytes::Bytes) {
    use http_body_util::BodyExt;

    let service = TowerToHyperService::new(warp::service(routes.clone()));
    let Ok(response) = service.call(with_path(request)).await;
    let status = response.status();
    let body = response.into_body().collect().await.unwrap();
    (status, body.to_bytes())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpSocket;
    use warp::Filter;

    use super::*;

    #[tokio::test]
    async fn idle_connections_make_room_at_the_cost_of_their_own_client() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap();
        let limits = Limits {
            throttle: None,
            connections: 4,
            connection_lifetime: Duration::from_secs(3600),
            header_timeout: Duration::from_secs(3600),
            max_header_size: 8192,
        };
        let routes = warp::any().map(|| "ok").boxed();
        tokio::spawn(async move {
            serve(listener, routes, Some(limits), &GracefulShutdown::new()).await
        });

        let mut streams = Vec::new();
        for client in [2, 3, 3, 3, 3, 3, 3] {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, client], 0).into()).unwrap();
            streams.push(socket.connect(server).await.unwrap());
        }

        // The newest connection is served, and so is the oldest, which is another client's.
        for index in [6, 0] {
            let (stream, mut response) = (&mut streams[index], String::new());
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
            let read = timeout(
                Duration::from_secs(60),
                stream.read_to_string(&mut response),
            );
            read.await.unwrap().unwrap();
            assert!(response.ends_with("ok"), "{response}");
        }
    }
}
