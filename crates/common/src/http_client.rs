//! An HTTP/1 client for Unix sockets.

use std::error::Error;
use std::io;
use std::path::Path;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{HOST, HeaderValue};
use hyper::http::uri::PathAndQuery;
use hyper::{Request, Response};
use hyper_util::client::legacy;
use hyper_util::rt::TokioExecutor;
use hyperlocal::{UnixConnector, Uri};
use thiserror::Error;

/// An error from sending a request.
#[derive(Debug, Error)]
pub enum RequestError {
    /// Connecting failed, for example because nothing is listening or permission was denied.
    #[error(transparent)]
    NotConnected(io::Error),
    /// The connection closed early, or the response was malformed.
    #[error(transparent)]
    Broken(legacy::Error),
}

/// Sends a request on a new connection and returns the response once its headers have arrived.
pub async fn request(
    socket: &Path,
    request: Request<Bytes>,
) -> Result<Response<Incoming>, RequestError> {
    let mut request = request.map(Full::new);
    let target = request
        .uri()
        .path_and_query()
        .map_or("/", PathAndQuery::as_str);
    *request.uri_mut() = Uri::new(socket, target).into();

    // Docker rejects HTTP/1.1 requests without a `Host` header, but ignores its value.
    let host = request.headers_mut().entry(HOST);
    host.or_insert(HeaderValue::from_static("localhost"));

    let client = legacy::Client::builder(TokioExecutor::new())
        .pool_max_idle_per_host(0)
        .build(UnixConnector);
    let response = client.request(request).await;
    response.map_err(|error| match connect_error(&error) {
        Some(reason) => RequestError::NotConnected(reason),
        None => RequestError::Broken(error),
    })
}

/// Extracts the underlying I/O error if `error` is a failure to connect.
fn connect_error(error: &legacy::Error) -> Option<io::Error> {
    if !error.is_connect() {
        return None;
    }

    // `io::Error` is not `Clone`, so the one in the chain of causes is rebuilt.
    let mut cause: &dyn Error = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
        if let Some(io) = cause.downcast_ref::<io::Error>() {
            return Some(match io.raw_os_error() {
                Some(code) => io::Error::from_raw_os_error(code),
                None => io::Error::new(io.kind(), io.to_string()),
            });
        }
    }
    None
}
