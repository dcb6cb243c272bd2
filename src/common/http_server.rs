//! An HTTP/1 server for TCP and Unix listeners.
//!
//! It serves warp's filters. warp's own server cannot limit the number or lifetime of connections,
//! or the time and size of request headers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use warp::filters::BoxedFilter;
use warp::reply::Reply;

/// Delay after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Limits on the resources that clients can consume.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Maximum number of concurrent connections. Further ones wait in the listen backlog.
    pub(crate) connections: usize,
    /// Maximum lifetime of a connection, so that idle clients cannot occupy all slots.
    pub(crate) connection_lifetime: Duration,
    /// Timeout for reading the request headers.
    pub(crate) header_timeout: Duration,
    /// Maximum size of the request headers in bytes. hyper requires at least 8192.
    pub(crate) max_header_size: usize,
}

/// A listening socket.
pub(crate) trait Listener: Send + 'static {
    /// An accepted connection.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Accepts the next connection.
    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept(&self) -> io::Result<TcpStream> {
        self.accept().await.map(|(stream, _)| stream)
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;

    async fn accept(&self) -> io::Result<UnixStream> {
        self.accept().await.map(|(stream, _)| stream)
    }
}

/// Serves connections until the future is dropped. Use `graceful` to drain in-flight requests.
pub(crate) async fn serve<R: Reply + 'static>(
    listener: impl Listener,
    routes: BoxedFilter<(R,)>,
    limits: Option<Limits>,
    graceful: &GracefulShutdown,
) -> ! {
    let max_connections = limits.map_or(Semaphore::MAX_PERMITS, |limits| limits.connections);
    let max_lifetime = limits.map_or(Duration::MAX, |limits| limits.connection_lifetime);

    let mut http = http1::Builder::new();
    if let Some(limits) = limits {
        http.timer(TokioTimer::new())
            .header_read_timeout(limits.header_timeout)
            .max_buf_size(limits.max_header_size);
    }

    let slots = Arc::new(Semaphore::new(max_connections));
    loop {
        // Take a slot before accepting, so that excess clients wait in the listen backlog.
        // Acquiring cannot fail, because the semaphore is never closed.
        let slot = slots.clone().acquire_owned().await.ok();
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!("cannot accept a connection: {error}");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let service = TowerToHyperService::new(warp::service(routes.clone()));
        let connection = http.serve_connection(TokioIo::new(stream), service);
        let connection = graceful.watch(connection);

        tokio::spawn(async move {
            if let Ok(Err(error)) = timeout(max_lifetime, connection).await {
                tracing::debug!("HTTP connection failed: {error}");
            }
            drop(slot);
        });
    }
}

/// Passes a request directly to `routes` and returns the response's status and body.
#[cfg(test)]
pub(crate) async fn respond<R: Reply + 'static>(
    routes: &BoxedFilter<(R,)>,
    request: warp::http::Request<String>,
) -> (warp::http::StatusCode, bytes::Bytes) {
    use http_body_util::BodyExt;
    use hyper::service::Service;

    let service = TowerToHyperService::new(warp::service(routes.clone()));
    let Ok(response) = service.call(request).await;
    let status = response.status();
    let body = response.into_body().collect().await.unwrap();
    (status, body.to_bytes())
}
