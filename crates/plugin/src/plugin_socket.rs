//! The HTTP server on the plugin's Unix socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use hyper::{StatusCode, header};
use hyper_util::server::graceful::GracefulShutdown;
use serde_json::json;
use thiserror::Error;
use tokio::net::UnixListener;
use tokio::time::timeout;
use warp::Filter;
use warp::path::FullPath;
use warp::reply::{self, Reply, Response};
use weave_common::http_server;

use super::calls::Calls;
use super::wire::CONTENT_TYPE;
use crate::socket_file::{SocketError, SocketFile};

/// Maximum size of a request body, in bytes. Docker's requests are a few kilobytes, or more with
/// many published ports.
const MAX_REQUEST_SIZE: usize = 4 << 20;
/// How long shutdown waits for requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A listening plugin socket. The socket file is removed on drop.
#[derive(Debug)]
pub struct PluginSocket {
    listener: UnixListener,
    file: SocketFile,
}

impl PluginSocket {
    /// Binds a socket that only root can access, replacing a stale socket file at `path`.
    ///
    /// Docker can connect immediately. Its requests are handled once [`serve`](Self::serve) runs.
    pub fn bind(path: impl Into<PathBuf>) -> Result<Self, SocketError> {
        let keep_root_only = |_: &Path| Ok(());
        let (listener, file) = SocketFile::bind(path.into(), keep_root_only)?;
        Ok(Self { listener, file })
    }

    /// Serves requests until `shutdown` completes, then waits briefly for those in flight.
    pub async fn serve(self, calls: Calls, shutdown: impl Future<Output = ()> + Send) {
        let Self { listener, file } = self;
        let routes = warp::post()
            .and(warp::path::full())
            .and(warp::body::stream())
            .then(move |path: FullPath, body| {
                let calls = calls.clone();
                async move { handle(&calls, path.as_str(), body).await }
            });

        // No connection limit: Docker is the only client, and its calls must not block each other.
        let in_flight = GracefulShutdown::new();
        tokio::select! {
            never = http_server::serve(listener, routes.boxed(), None, &in_flight) => never,
            () = shutdown => {}
        }

        // Free the path before waiting, so that a successor can bind it.
        drop(file);
        let _ = timeout(DRAIN_TIMEOUT, in_flight.shutdown()).await;
    }
}

/// An error from reading a request body.
#[derive(Debug, Error)]
enum BodyError {
    #[error("failed to read the request body: {0}")]
    Read(#[from] warp::Error),
    #[error("request body exceeds {} bytes", MAX_REQUEST_SIZE)]
    TooLarge,
}

async fn handle(
    calls: &Calls,
    path: &str,
    body: impl Stream<Item = Result<impl Buf, warp::Error>>,
) -> Response {
    let (status, body) = match read(body).await {
        Ok(body) => calls.handle(path, body).await,
        Err(error) => (
            StatusCode::PAYLOAD_TOO_LARGE,
            json!({ "Err": error.to_string() }),
        ),
    };

    let response = reply::with_status(reply::json(&body), status);
    reply::with_header(response, header::CONTENT_TYPE, CONTENT_TYPE).into_response()
}

async fn read(body: impl Stream<Item = Result<impl Buf, warp::Error>>) -> Result<Bytes, BodyError> {
    let mut body = std::pin::pin!(body);
    let mut buffer = BytesMut::new();

    while let Some(chunk) = body.next().await {
        let mut chunk = chunk?;
        let size = chunk.remaining();
        if buffer.len() + size > MAX_REQUEST_SIZE {
            return Err(BodyError::TooLarge);
        }
        buffer.extend_from_slice(&chunk.copy_to_bytes(size));
    }
    Ok(buffer.freeze())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;
    use tokio::sync::{oneshot, watch};
    use weave_config::Scope;

    use super::*;

    fn calls() -> Calls {
        let drivers = watch::channel(None).1;
        Calls::with_scope(Scope::Local, drivers)
    }

    async fn exchange(path: &Path, message: &[u8]) -> String {
        let mut stream = UnixStream::connect(path).await.unwrap();
        stream.write_all(message).await.unwrap();
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.unwrap();
        reply
    }

    fn post(call: &str, body: &str) -> Vec<u8> {
        let head = format!("POST /{call} HTTP/1.1\r\nHost:\r\nConnection: close\r\n");
        format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).into_bytes()
    }

    #[tokio::test]
    async fn stale_socket_is_replaced_but_live_socket_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("plugins/weave.sock");
        let first = PluginSocket::bind(&path).unwrap();
        let error = PluginSocket::bind(&path).unwrap_err();
        assert!(matches!(error, SocketError::InUse(_)), "{error}");
        drop(first);
        assert!(!path.exists());

        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        // A process forked by another test may briefly hold the socket open.
        let _second = loop {
            if let Ok(second) = PluginSocket::bind(&path) {
                break second;
            }
        };
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn regular_file_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave.sock");
        fs::write(&path, "precious").unwrap();
        let error = PluginSocket::bind(&path).unwrap_err();
        assert!(matches!(error, SocketError::NotASocket(_)), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }

    #[tokio::test]
    async fn drop_does_not_remove_a_successors_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave.sock");
        let ours = PluginSocket::bind(&path).unwrap();
        fs::rename(&path, dir.path().join("old.sock")).unwrap();
        let _successor = PluginSocket::bind(&path).unwrap();
        drop(ours);
        assert!(path.exists());
    }

    #[tokio::test]
    async fn serves_until_shutdown_and_removes_the_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave.sock");
        let socket = PluginSocket::bind(&path).unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tokio::spawn(socket.serve(calls(), async {
            let _ = stopped.await;
        }));
        let _idle = UnixStream::connect(&path).await.unwrap();

        let reply = exchange(&path, &post("IpamDriver.GetCapabilities", "")).await;
        assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
        assert!(reply.contains(CONTENT_TYPE), "{reply}");
        let reply = exchange(&path, &post("NetworkDriver.Nonsense", "")).await;
        assert!(reply.starts_with("HTTP/1.1 404"), "{reply}");
        let get = b"GET /Plugin.Activate HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        let reply = exchange(&path, get).await;
        assert!(reply.starts_with("HTTP/1.1 405"), "{reply}");

        stop.send(()).unwrap();
        tokio::time::timeout(DRAIN_TIMEOUT * 2, server)
            .await
            .unwrap()
            .unwrap();
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn oversized_request_is_rejected() {
        let body = futures_util::stream::iter((0..5).map(|_| Ok(Bytes::from(vec![b' '; 1 << 20]))));
        let response = handle(&calls(), "/Plugin.Activate", body).await;
        assert_eq!(response.status(), 413);
    }
}
