//! TCP listeners and connections, their statistics (`TCP_INFO`) and buffer sizes.

#![allow(unsafe_code)]

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;
use std::{io, mem};

use nix::errno::Errno;
use nix::libc;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::fd_store::{self, Stored};

/// Length of a listener's accept queue, which is also Tokio's.
const BACKLOG: i32 = 1024;

/// The buffer size in bytes of [`shrink_buffers`], which the kernel doubles for its overhead.
const SMALL_BUFFER: usize = 8 << 10;

/// The remedy if a socket cannot be bound because no interface has the configured address.
pub const MISSING_ADDRESS_REMEDY: &str = "start the VPN or the interface that has the address, or change WEAVE_HOST; the daemon keeps retrying";

/// A listener that outlives the daemon.
pub type Listener = Stored<TcpListener>;

/// Listens on `address`, or takes over the previous daemon's listener of this `kind`. The
/// unspecified IPv6 address includes IPv4.
///
/// # Errors
/// Fails if the port is in use or the address is not local.
pub fn listen(kind: &str, address: SocketAddr) -> io::Result<Listener> {
    let Stored { socket, entry } = fd_store::bind(kind, address, || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }

        // The connections of a previous daemon may still linger.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket)
    })?;

    socket.set_nonblocking(true)?;
    let socket = TcpListener::from_std(socket.into())?;
    Ok(Stored { socket, entry })
}

/// Connects to `to`, from `source` if that is set.
///
/// # Errors
/// Fails if `source` is not local, or the connection cannot be established.
pub async fn connect(source: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = match to {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(source) = source
        && let Err(error) = socket.bind(SocketAddr::new(source, 0))
    {
        let message = format!("cannot connect from {source}: {}", bind_failure(&error));
        return Err(io::Error::new(error.kind(), message));
    }
    socket.connect(to).await
}

/// Describes why a socket could not be bound.
pub fn bind_failure(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => "no interface has the configured address".to_owned(),
        _ => error.to_string(),
    }
}

/// Limits the kernel memory that a client can occupy with each connection to a listener, accepted
/// or not. The buffers would otherwise grow to megabytes, outside the client's memory limit.
///
/// # Errors
/// Returns the OS error.
pub fn shrink_buffers(listener: &Socket) -> io::Result<()> {
    listener.set_recv_buffer_size(SMALL_BUFFER)?;
    listener.set_send_buffer_size(SMALL_BUFFER)
}

/// Returns the time since the remote host last sent data or an ACK, including keepalive ACKs.
///
/// # Errors
/// Fails if `connection` is not a TCP socket.
pub fn silence(connection: BorrowedFd<'_>) -> io::Result<Duration> {
    // SAFETY: `tcp_info` is plain data for which all zeroes is a valid value.
    let mut info: libc::tcp_info = unsafe { mem::zeroed() };
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;

    // SAFETY: both pointers are valid during the call, and the kernel writes at most `len` bytes.
    let result = unsafe {
        libc::getsockopt(
            connection.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut len,
        )
    };
    Errno::result(result)?;

    Ok(Duration::from_millis(info.tcpi_last_ack_recv.into()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn ack_resets_the_silence() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let long = Duration::from_millis(100);
        while silence(stream.as_fd()).unwrap() < long {
            std::thread::sleep(long / 10);
        }
        while silence(stream.as_fd()).unwrap() >= long {
            stream.write_all(b"hello").unwrap();
        }
        let other = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(silence(other.as_fd()).is_err());
    }
}
