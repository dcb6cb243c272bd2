//! An HTTP/1 server for TCP and Unix listeners.
//!
//! Used instead of warp's server, which would link in HTTP/2 support that no client needs.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::{Reply, Response};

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
    /// Accepts the next connection.
    fn accept(&self) -> impl Future<Output = io::Result<Connection>> + Send;
}

impl Listener for TcpListener {
    async fn accept(&self) -> io::Result<Connection> {
        self.accept().await.map(|(stream, _)| Box::new(stream) as _)
    }
}

impl Listener for UnixListener {
    async fn accept(&self) -> io::Result<Connection> {
        self.accept().await.map(|(stream, _)| Box::new(stream) as _)
    }
}

/// A type-erased connection, so that hyper's generic code is instantiated only once.
pub(crate) type Connection = Box<dyn Stream>;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// A request handler, type-erased for the same reason as [`Connection`].
pub(crate) type Service = Box<dyn Fn(Request<Incoming>) -> ResponseFuture + Send + Sync>;

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response, Infallible>> + Send>>;

/// Serves connections until the future is dropped. Use `graceful` to drain in-flight requests.
pub(crate) async fn serve<R: Reply + 'static>(
    listener: impl Listener,
    routes: BoxedFilter<(R,)>,
    limits: Option<Limits>,
    graceful: &GracefulShutdown,
) -> ! {
    // Erase the reply type too, so that all servers share one instantiation.
    let routes = routes.map(Reply::into_response).boxed();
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
        let routes = TowerToHyperService::new(warp::service(routes.clone()));
        let service: Service = Box::new(move |request| {
            let response = routes.call(request);
            Box::pin(response)
        });
        let connection = http.serve_connection(TokioIo::new(stream), service_fn(service));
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

    let service = TowerToHyperService::new(warp::service(routes.clone()));
    let Ok(response) = service.call(request).await;
    let status = response.status();
    let body = response.into_body().collect().await.unwrap();
    (status, body.to_bytes())
}
