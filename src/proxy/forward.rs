//! Serves one client connection, relaying or intercepting it depending on its first request.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use httparse::{EMPTY_HEADER, Status};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, join};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout};

use super::ApiError;
use super::rewrite::{Call, Rewriter};

/// Size of each read, in bytes.
const READ_SIZE: usize = 64 << 10;

/// Maximum size of a request head, in bytes. Credentials for many registries can take tens of
/// kilobytes.
pub(super) const MAX_HEAD_SIZE: usize = 256 << 10;

/// Maximum number of request headers. Clients send about a dozen.
const MAX_HEADERS: usize = 200;

/// Timeout for receiving a request head, measured from its first byte.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// How often an idle connection is checked against the idle timeout.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to drain the client's input after the response, so that the client can read the
/// response before the connection closes.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves one client until either side closes the connection.
///
/// A client that sends nothing is disconnected after `idle_timeout`, which is re-evaluated while
/// waiting.
pub(super) async fn forward(
    client: impl AsyncRead + AsyncWrite + Send,
    rewriter: &Arc<Rewriter>,
    idle_timeout: impl Fn() -> Duration,
) {
    let (reader, mut to_client) = tokio::io::split(client);
    let mut client = BufferedReader::new(reader);
    let served = match first_request(&mut client, idle_timeout).await {
        Ok(None) => return,
        Ok(Some((_, Some(call)))) => {
            intercept(&mut client, &mut to_client, rewriter, call).await;
            Ok(())
        }
        Ok(Some((head, None))) => {
            let engine = rewriter.paths.docker_socket();
            relay(&mut client, &mut to_client, head, &engine).await
        }
        Err(error) => Err(error),
    };
    let linger = async {
        if let Err(error) = served {
            tracing::debug!(%error, "rejected a Docker API request");
            to_client.write_all(&error.bytes()).await?;
        }
        to_client.shutdown().await?;
        while client.fill().await? {
            client.buffer.clear();
        }
        Ok::<_, io::Error>(())
    };
    // Errors and timeouts only mean that the client has disconnected or is still sending.
    let _ = timeout(LINGER_TIMEOUT, linger).await;
}

/// A reader with a buffer of unconsumed bytes.
struct BufferedReader<R> {
    reader: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> BufferedReader<R> {
    fn new(reader: R) -> Self {
        let buffer = BytesMut::new();
        Self { reader, buffer }
    }

    /// Reads more bytes into the buffer. Returns `false` at EOF. This method is cancel safe.
    async fn fill(&mut self) -> io::Result<bool> {
        self.buffer.reserve(READ_SIZE);
        match self.reader.read_buf(&mut self.buffer).await {
            // Python clients close without a TLS `close_notify`. Treating that as EOF is safe,
            // because HTTP messages carry their own length.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            read => Ok(read? > 0),
        }
    }

    /// Copies the buffer and all further input to `to`, until EOF.
    async fn pump(&mut self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        loop {
            if !self.buffer.is_empty() {
                to.write_all_buf(&mut self.buffer).await?;
                to.flush().await?;
            }
            if !self.fill().await? {
                return Ok(());
            }
        }
    }
}

/// Reads the head of the first request. Returns its length and, if the request is intercepted, its
/// kind. Returns `None` if the client disconnects or stays idle for too long.
async fn first_request<R: AsyncRead + Unpin>(
    client: &mut BufferedReader<R>,
    idle_timeout: impl Fn() -> Duration,
) -> Result<Option<(usize, Option<Call>)>, ApiError> {
    let begin = Instant::now();
    while client.buffer.is_empty() {
        match timeout(IDLE_POLL_INTERVAL, client.fill()).await {
            Ok(Ok(true)) => {}
            Err(_) if begin.elapsed() < idle_timeout() => {}
            _ => return Ok(None),
        }
    }
    let whole = async {
        loop {
            let request = parse_head(&client.buffer)?;
            if request.is_some() || !matches!(client.fill().await, Ok(true)) {
                return Ok(request);
            }
        }
    };
    let timed_out = || {
        ApiError::new(
            408,
            format!("request headers timed out after {HEAD_TIMEOUT:?}"),
        )
    };
    timeout(HEAD_TIMEOUT, whole)
        .await
        .unwrap_or_else(|_| Err(timed_out()))
}

/// Parses a request head like [`first_request`]. Returns `None` if it is incomplete.
fn parse_head(bytes: &[u8]) -> Result<Option<(usize, Option<Call>)>, ApiError> {
    let mut headers = [EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(bytes) {
        Ok(Status::Complete(length)) => {
            let method = request.method.unwrap_or_default();
            let target = request.path.unwrap_or_default();
            Ok(Some((length, Call::of(method, target))))
        }
        Ok(Status::Partial) if bytes.len() < MAX_HEAD_SIZE => Ok(None),
        Ok(_) | Err(httparse::Error::TooManyHeaders) => {
            let text = format!(
                "request exceeds the limit of {MAX_HEADERS} headers or {MAX_HEAD_SIZE} header bytes"
            );
            Err(ApiError::new(431, text))
        }
        Err(error) => Err(ApiError::new(
            400,
            format!("invalid HTTP/1.1 request: {error}"),
        )),
    }
}

/// Serves an intercepted request.
async fn intercept<R: AsyncRead + Unpin + Send>(
    client: &mut BufferedReader<R>,
    to_client: &mut (impl AsyncWrite + Unpin + Send),
    rewriter: &Arc<Rewriter>,
    call: Call,
) {
    let buffered = std::mem::take(&mut client.buffer);
    let input = (&buffered[..]).chain(&mut client.reader);
    let stream = join(input, to_client);
    let (rewriter, call) = (Arc::clone(rewriter), Arc::new(call));
    let service = service_fn(move |request| {
        let (rewriter, call) = (Arc::clone(&rewriter), Arc::clone(&call));
        async move {
            let result = rewriter.handle(&call, request).await;
            Ok::<_, Infallible>(result.map_or_else(|error| error.response(), |r| r.map(Into::into)))
        }
    });
    let mut http = http1::Builder::new();
    http.keep_alive(false)
        .half_close(true)
        .title_case_headers(true)
        .max_headers(MAX_HEADERS);
    let connection = http.serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "connection to a Docker API client failed");
    }
}

/// Relays a connection to Docker, adding only a `Connection: close` header.
///
/// The header forces the next request onto a new connection, where it is inspected too. Docker can
/// still hijack the connection for a stream.
async fn relay<R: AsyncRead + Unpin>(
    client: &mut BufferedReader<R>,
    to_client: &mut (impl AsyncWrite + Unpin),
    head: usize,
    socket: &Path,
) -> Result<(), ApiError> {
    let engine = UnixStream::connect(socket).await.map_err(|error| {
        let text = format!("cannot connect to Docker at {}: {error}", socket.display());
        ApiError::new(502, text)
    })?;
    let (engine, mut to_engine) = engine.into_split();
    let mut engine = BufferedReader::new(engine);
    let rest = client.buffer.split_off(head);
    client.buffer.truncate(client.buffer.trim_ascii_end().len());
    client
        .buffer
        .extend_from_slice(b"\r\nConnection: close\r\n\r\n");
    client.buffer.unsplit(rest);
    let up = async {
        let _ = client.pump(&mut to_engine).await;
        // Half-close and keep relaying the response: the client may still be reading, and Docker
        // may still be writing after it stops reading. If the client is gone, Docker ends the call.
        let _ = to_engine.shutdown().await;
        pending::<()>().await;
    };
    tokio::select! {
        () = up => {}
        _ = engine.pump(to_client) => {}
    }
    Ok(())
}
