//! The Docker API proxy: in front of the Engine, it puts containers on the network `weave` that
//! name no network.
//!
//! It looks at the first request of each connection. Most calls pass as they are: from then on the
//! connection is bytes in both directions, each with its own end. So it makes no difference what the
//! Engine does with it: answer, or take it over for a stream (attach, exec, build sessions). The next
//! request comes on a connection of its own.
//!
//! A few calls are taken apart and put together again by an HTTP library: `create` gets a
//! network, an address, DNS servers and a host name, what old clients say in `start` takes none of
//! them away, and `inspect` tells the address where old programs look for it, and a gateway, as the
//! list of containers does. So Docker itself attaches the container through our driver, when it starts
//! and whenever it starts again, with or without the proxy.
//!
//! `forward` passes connections on, `rewrite` says which calls are changed:
//! `selection` which containers are left alone, `create` and `start` how the others are changed, and `networks`
//! finds the networks of addresses. `listener` lets
//! clients in, `tls` those who come over TCP, `client_certificate` says which of them.

pub mod bind_mounts;
mod client_certificate;
mod create;
mod forward;
mod hostname;
mod inspect;
mod links;
mod listener;
mod networks;
mod rewrite;
mod selection;
mod start;
mod tls;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use thiserror::Error;
use warp::reply::{self, Reply, Response};

pub use self::listener::Proxy;
use crate::config::ProxyAddress;
use crate::docker::engine::EngineError;

/// The state of the Docker API proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyStatus {
    /// Where it listens, or why it does not.
    pub listeners: Vec<ListenerStatus>,
    /// Clients that are connected.
    pub connections: usize,
    /// Containers that were put on networks of ours, since the start.
    pub placed: u64,
    /// Containers that were left alone, since the start.
    pub left_alone: u64,
    /// Containers that were refused, since the start.
    pub refused: u64,
}

/// The state of one listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerStatus {
    /// The address of the listener.
    pub address: ProxyAddress,
    /// The reason why the listener does not work, if it does not.
    pub error: Option<String>,
    /// Whether clients have to use TLS.
    #[serde(default)]
    pub tls: bool,
    /// Why new certificates are not used, if so.
    #[serde(default)]
    pub stale: Option<String>,
}

impl ListenerStatus {
    /// Prefix of `error` until the listener is bound, which may have to wait for Docker.
    pub const STARTING: &str = "starting";
}

/// Why a client does not get what it asked for, as Docker tells such things.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
struct Refusal {
    status: u16,
    message: String,
}

impl From<EngineError> for Refusal {
    fn from(error: EngineError) -> Self {
        let status = match error {
            EngineError::Refused { status, .. } => status,
            _ => 502,
        };
        Self::new(status.max(400), error)
    }
}

impl Refusal {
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

    /// The answer to a request.
    fn response(&self) -> Response {
        reply::with_status(reply::json(&self.body()), self.status()).into_response()
    }

    /// The same as bytes, where no HTTP library has the connection.
    fn bytes(&self) -> Vec<u8> {
        let (status, body) = (self.status(), self.body().to_string());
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
