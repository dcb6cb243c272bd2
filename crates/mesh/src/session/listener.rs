//! The TCP listener for inbound connections from other peers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use thiserror::Error;
use tokio::net::TcpStream;
use tokio::time::sleep;
use weave_common::throttle::Throttle;
use weave_common::warnings::{Code, Warning};
use weave_linux::tcp::{self, Listener};

use super::connection::canonical;

const REBIND_DELAY: Duration = Duration::from_secs(2);

/// Delay after a failed `accept`. The cause, such as running out of file descriptors, may persist.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// The listening address or the error with its remedy.
pub(crate) type Status = Result<SocketAddr, Warning>;

/// An error binding the listener.
#[derive(Debug, Error)]
#[error("cannot listen on TCP {address}: {}", tcp::bind_failure(.cause))]
pub(crate) struct BindError {
    address: SocketAddr,
    cause: io::Error,
}

/// Binds a listener to `host`, or to all IPv4 and IPv6 addresses if it is `None`.
pub(crate) fn bind(host: Option<IpAddr>, port: u16) -> Result<Listener, BindError> {
    let bind_ip = |ip: IpAddr| {
        let address = SocketAddr::new(ip, port);
        tcp::listen("mesh", address).map_err(|cause| BindError { address, cause })
    };

    match host {
        Some(host) => bind_ip(host),
        // A dual-stack socket serves both families, but the host may have IPv6 disabled.
        None => {
            bind_ip(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| bind_ip(Ipv4Addr::UNSPECIFIED.into()))
        }
    }
}

/// Accepts connections until the task is cancelled. If there is no listener, retries binding first,
/// and passes the outcome of each attempt to `on_bound`.
pub(crate) async fn run(
    bound: Option<Listener>,
    host: Option<IpAddr>,
    port: u16,
    on_bound: impl Fn(Status),
    on_accepted: impl Fn(TcpStream, SocketAddr),
) {
    let listener = match bound {
        Some(listener) => listener,
        None => rebind(host, port, on_bound).await,
    };

    // Even a connection that is refused at once takes the mesh's lock.
    let throttle = Throttle::new("the mesh's TCP port");
    loop {
        let accept = async {
            let (stream, remote) = listener.socket.accept().await?;
            on_accepted(stream, canonical(remote));
            io::Result::Ok(())
        };
        if let Err(error) = throttle.run(accept).await {
            tracing::debug!(%error, "failed to accept a connection");
            sleep(ACCEPT_DELAY).await;
        }
    }
}

/// Retries binding until it succeeds, and passes the outcome of each attempt to `on_bound`.
async fn rebind(host: Option<IpAddr>, port: u16, on_bound: impl Fn(Status)) -> Listener {
    loop {
        sleep(REBIND_DELAY).await;
        let bound = bind(host, port);
        on_bound(status(&bound));
        if let Ok(listener) = bound {
            return listener;
        }
    }
}

/// Describes the outcome of [`bind`] for the mesh's status.
pub(crate) fn status(bound: &Result<Listener, BindError>) -> Status {
    match bound {
        Ok(listener) => listener.socket.local_addr().map_err(|error| {
            Warning::new(Code::LISTEN_FAILED, error.to_string(), "restart the daemon")
        }),
        Err(error) => {
            let remedy = match error.cause.kind() {
                io::ErrorKind::AddrNotAvailable => tcp::MISSING_ADDRESS_REMEDY,
                _ => "free the port or set WEAVE_PORT; the daemon keeps retrying",
            };
            Err(Warning::new(Code::LISTEN_FAILED, error.to_string(), remedy))
        }
    }
}
