//! The Docker API proxy, which puts containers that specify no network on the `weave` network.
//!
//! The proxy inspects the first request on each connection. Most requests pass through: the
//! connection becomes a byte stream in each direction, with half-close preserved. This works
//! whether Docker sends a normal response or hijacks the connection (attach, exec, build sessions).
//! Each connection carries only one request, so no request escapes inspection.
//!
//! A few requests are parsed and rewritten:
//!
//! - `create` gets a network, an address and a hostname.
//! - `start` preserves those settings when a legacy client sends a `HostConfig`.
//! - `inspect` reports the address in the legacy top-level fields. Both `inspect` and the container
//!   list report a gateway.
//!
//! The proxy only edits the container's configuration. Docker itself attaches the container through
//! the network driver on every start, whether or not that start goes through the proxy.
//!
//! `listener` accepts connections, using `tls` and `client_certificate` on TCP. `forward` relays
//! each connection and `rewrite` handles intercepted requests. `selection` decides which containers
//! to attach, and `networks` maps their addresses to Docker networks.

pub mod bind_mounts;
mod client_certificate;
mod create;
mod fields;
mod forward;
mod hostname;
mod inspect;
mod links;
mod listener;
mod networks;
mod ports;
mod rewrite;
mod selection;
mod tls;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use thiserror::Error;
use warp::reply::{self, Reply, Response};
use weave_config::ProxyAddress;
use weave_docker::engine::EngineError;

pub use self::listener::Proxy;

/// The state of the Docker API proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ProxyStatus {
    /// The status of each listener.
    pub listeners: Vec<ListenerStatus>,
    /// Number of connected clients.
    pub connections: usize,
    /// Number of containers put on Weave networks since the daemon started.
    pub attached: u64,
    /// Number of containers passed through unchanged since the daemon started.
    pub skipped: u64,
    /// Number of containers rejected since the daemon started.
    pub refused: u64,
}

/// The state of one listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ListenerStatus {
    /// The address of the listener.
    pub address: ProxyAddress,
    /// Why the listener is not serving, or `None` if it is.
    pub error: Option<String>,
    /// Whether clients must use TLS.
    pub tls: bool,
    /// The error from reloading the certificates, while the previous ones remain in use.
    #[serde(rename = "reload_error")]
    pub stale: Option<String>,
}

impl ListenerStatus {
    /// Prefix of `error` until the listener is bound, which may have to wait for Docker.
    pub const STARTING: &str = "starting";

    fn starting(address: &ProxyAddress) -> Self {
        Self {
            address: address.clone(),
            error: Some(Self::STARTING.to_owned()),
            tls: false,
            stale: None,
        }
    }
}

/// An error response in the format of Docker's API.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
struct ApiError {
    status: u16,
    message: String,
}

impl From<EngineError> for ApiError {
    fn from(error: EngineError) -> Self {
        let status = match error {
            EngineError::Refused { status, .. } => status,
            _ => 502,
        };
        Self::new(status.max(400), error)
    }
}

impl ApiError {
    fn new(status: u16, message: impl std::fmt::Display) -> Self {
        let message = format!("weave proxy: {message}");
        Self { status, message }
    }

    fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.status).unwrap_or(StatusCode::BAD_GATEWAY)
    }

    fn body(&self) -> Value {
        json!({ "message": self.message })
    }

    fn to_response(&self) -> Response {
        reply::with_status(reply::json(&self.body()), self.status()).into_response()
    }

    /// Serialises the error as a raw HTTP response, for connections that hyper does not manage.
    fn to_bytes(&self) -> Vec<u8> {
        let status = self.status();
        let body = self.body().to_string();
        let length = body.len();
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nConnection: close\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        )
        .into_bytes()
    }
}

#[cfg(test)]
mod tests;
