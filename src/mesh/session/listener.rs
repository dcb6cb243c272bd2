//! The TCP listener for inbound connections from other peers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::connection::canonical;

/// Length of the kernel's accept queue.
const BACKLOG: i32 = 256;

const REBIND_DELAY: Duration = Duration::from_secs(2);

/// Delay after a failed `accept`. The cause, such as running out of file descriptors, may persist.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// Binds a listener to `host`, or to all IPv4 and IPv6 addresses if it is `None`.
///
/// # Errors
///
/// Returns a message with the address and the OS error.
pub(crate) fn bind(host: Option<IpAddr>, port: u16) -> Result<TcpListener, String> {
    let everywhere = [
        IpAddr::from(Ipv6Addr::UNSPECIFIED),
        Ipv4Addr::UNSPECIFIED.into(),
    ];
    let candidates = host.map_or(everywhere.to_vec(), |host| vec![host]);
    let mut failure = String::new();
    for host in candidates {
        let address = SocketAddr::new(host, port);
        match bind_to(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => failure = format!("cannot listen on TCP {address}: {error}"),
        }
    }
    Err(failure)
}

fn bind_to(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    // Allow a restarted daemon to bind while connections of the previous instance still linger.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Accepts connections until the task is cancelled. If there is no listener, retries binding first,
/// and passes the outcome of each attempt to `on_bound`.
pub(crate) async fn run(
    mut listener: Option<TcpListener>,
    host: Option<IpAddr>,
    port: u16,
    on_bound: impl Fn(Result<SocketAddr, String>),
    on_accepted: impl Fn(TcpStream, SocketAddr),
) {
    loop {
        let Some(bound) = &listener else {
            sleep(REBIND_DELAY).await;
            let bound = bind(host, port);
            let address = bound.as_ref().map_err(Clone::clone).and_then(local_address);
            on_bound(address);
            listener = bound.ok();
            continue;
        };
        match bound.accept().await {
            Ok((stream, remote)) => on_accepted(stream, canonical(remote)),
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection");
                sleep(ACCEPT_DELAY).await;
            }
        }
    }
}

/// Returns the address that a listener is bound to.
pub(crate) fn local_address(listener: &TcpListener) -> Result<SocketAddr, String> {
    listener.local_addr().map_err(|error| error.to_string())
}

/// Returns the source addresses of this host's IPv4 and IPv6 default routes.
pub(crate) fn default_sources() -> Vec<IpAddr> {
    // Connecting a UDP socket performs a route lookup without sending anything. The destinations
    // are documentation addresses (RFC 5737, RFC 3849).
    let probes: [(IpAddr, IpAddr); 2] = [
        (
            Ipv4Addr::UNSPECIFIED.into(),
            Ipv4Addr::new(192, 0, 2, 1).into(),
        ),
        (
            Ipv6Addr::UNSPECIFIED.into(),
            Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
        ),
    ];
    let source = |(any, probe): (IpAddr, IpAddr)| {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((probe, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    probes.into_iter().filter_map(source).collect()
}
