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
use tokio::time::{Instant, timeout, timeout_at};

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

    let result = match read_head(&mut client, idle_timeout).await {
        Ok(Some(Head {
            call: Some(call), ..
        })) => {
            intercept(&mut client, &mut to_client, rewriter, call).await;
            Ok(())
        }
        Ok(Some(Head { length, call: None })) => {
            let socket = rewriter.paths.docker_socket();
            relay(&mut client, &mut to_client, length, &socket).await
        }
        Ok(None) => return,
        Err(error) => Err(error),
    };

    // Errors and timeouts only mean that the client has disconnected or is still sending.
    let closed = close(&mut client, &mut to_client, result.err());
    let _ = timeout(LINGER_TIMEOUT, closed).await;
}

/// Sends the error response, if there is one, and closes the connection gracefully.
async fn close<R: AsyncRead + Unpin>(
    client: &mut BufferedReader<R>,
    to_client: &mut (impl AsyncWrite + Unpin),
    error: Option<ApiError>,
) -> io::Result<()> {
    if let Some(error) = error {
        tracing::debug!(%error, "rejected a Docker API request");
        to_client.write_all(&error.to_bytes()).await?;
    }
    to_client.shutdown().await?;

    // Closing a socket with unread input resets the connection, which can discard the response.
    while client.fill().await? {
        client.buffer.clear();
    }
    Ok(())
}

/// The request line and headers of a request.
struct Head {
    /// The size in bytes, including the empty line at the end.
    length: usize,
    /// The call to intercept, or `None` if the request passes through.
    call: Option<Call>,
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
            Ok(count) => Ok(count > 0),
            // Python clients close without a TLS `close_notify`. Treating that as EOF is safe,
            // because HTTP messages carry their own length.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Copies the buffer and all further input to `to`, until EOF.
    async fn copy_to(&mut self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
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

/// Buffers the head of the first request. Returns `None` if the client disconnects or stays idle
/// for too long.
async fn read_head<R: AsyncRead + Unpin>(
    client: &mut BufferedReader<R>,
    idle_timeout: impl Fn() -> Duration,
) -> Result<Option<Head>, ApiError> {
    // Wait in short steps, because the idle timeout shrinks when the proxy gets busy.
    let connected_at = Instant::now();
    while client.buffer.is_empty() {
        match timeout(IDLE_POLL_INTERVAL, client.fill()).await {
            Ok(Ok(true)) => {}
            Err(_) if connected_at.elapsed() < idle_timeout() => {}
            _ => return Ok(None),
        }
    }

    // One deadline covers the rest, so a client cannot hold its permit by trickling bytes.
    let deadline = Instant::now() + HEAD_TIMEOUT;
    loop {
        if let Some(head) = parse_head(&client.buffer)? {
            return Ok(Some(head));
        }

        match timeout_at(deadline, client.fill()).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false) | Err(_)) => return Ok(None),
            Err(_) => {
                let text = format!("request headers timed out after {HEAD_TIMEOUT:?}");
                return Err(ApiError::new(408, text));
            }
        }
    }
}

/// Parses the head at the start of `bytes`. Returns `None` if it is incomplete.
fn parse_head(bytes: &[u8]) -> Result<Option<Head>, ApiError> {
    let mut headers = [EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);

    match request.parse(bytes) {
        Ok(Status::Complete(length)) => {
            let method = request.method.unwrap_or_default();
            let target = request.path.unwrap_or_default();
            let call = Call::of(method, target);
            Ok(Some(Head { length, call }))
        }
        Ok(Status::Partial) if bytes.len() < MAX_HEAD_SIZE => Ok(None),
        Ok(Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
            let text = format!(
                "request exceeds the limit of {MAX_HEADERS} headers or {MAX_HEAD_SIZE} header bytes"
            );
            Err(ApiError::new(431, text))
        }
        Err(error) => {
            let text = format!("invalid HTTP/1.1 request: {error}");
            Err(ApiError::new(400, text))
        }
    }
}

/// Serves an intercepted request.
async fn intercept<R: AsyncRead + Unpin + Send>(
    client: &mut BufferedReader<R>,
    to_client: &mut (impl AsyncWrite + Unpin + Send),
    rewriter: &Arc<Rewriter>,
    call: Call,
) {
    // hyper parses the request again, so replay the bytes that have been read.
    let buffered = std::mem::take(&mut client.buffer);
    let input = (&buffered[..]).chain(&mut client.reader);
    let stream = join(input, to_client);

    let rewriter = Arc::clone(rewriter);
    let call = Arc::new(call);
    let service = service_fn(move |request| {
        let rewriter = Arc::clone(&rewriter);
        let call = Arc::clone(&call);
        async move {
            let response = match rewriter.handle(&call, request).await {
                Ok(response) => response.map(Into::into),
                Err(error) => error.to_response(),
            };
            Ok::<_, Infallible>(response)
        }
    });

    // `call` describes only the first request, so the connection must not carry a second one.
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
    head_length: usize,
    socket: &Path,
) -> Result<(), ApiError> {
    let engine = UnixStream::connect(socket).await.map_err(|error| {
        let text = format!("cannot connect to Docker at {}: {error}", socket.display());
        ApiError::new(502, text)
    })?;
    let (engine, mut to_engine) = engine.into_split();
    let mut engine = BufferedReader::new(engine);

    // Insert the header before the empty line that ends the head.
    let buffer = &mut client.buffer;
    let body = buffer.split_off(head_length);
    buffer.truncate(buffer.trim_ascii_end().len());
    buffer.extend_from_slice(b"\r\nConnection: close\r\n\r\n");
    buffer.unsplit(body);

    let send_request = async {
        let _ = client.copy_to(&mut to_engine).await;
        // Half-close and keep relaying the response: the client may still be reading, and Docker
        // may still be writing after it stops reading. If the client is gone, Docker ends the call.
        let _ = to_engine.shutdown().await;
        pending::<()>().await;
    };

    // Only the end of the response ends the exchange.
    tokio::select! {
        () = send_request => {}
        _ = engine.copy_to(to_client) => {}
    }
    Ok(())
}
