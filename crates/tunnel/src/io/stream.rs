//! Carries tunnel datagrams over TCP, for hosts between which UDP is blocked.
//!
//! Each end of the connection proxies to a local UDP socket, which the tunnel treats like any other
//! peer address. Keys, probes and fragmentation therefore work exactly as they do over UDP. On the
//! TCP stream, each datagram is prefixed with its length as a big-endian `u16`.
//!
//! If the connection is slower than the containers, datagrams collect in the local socket. The
//! tunnel watches that `StreamBacklog`, and holds further frames back in its own queues.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};
use weave_linux::udp;

/// Maximum number of unsent bytes in the kernel's TCP queue (`TCP_NOTSENT_LOWAT`).
const MAX_UNSENT: u32 = 32 * 1024;
/// Queued datagrams are combined into writes of about this many bytes.
const WRITE_BATCH_SIZE: usize = 32 * 1024;
/// Size of the buffer for reading from the connection, in bytes.
const READ_BUFFER_SIZE: usize = 64 * 1024 + MAX_DATAGRAM;
/// Maximum datagram size in bytes: enough for a jumbo frame and a relay header.
const MAX_DATAGRAM: usize = 10 * 1024;
/// Size of the length prefix in bytes.
const LENGTH_PREFIX: usize = 2;
/// Time allowed for the tunnel to send its first datagram on a new connection. The tunnel only
/// replies to peers that have valid keys, so this acts as an authentication timeout.
const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between datagrams until then. Two bytes from anyone would otherwise cost a system call.
const UNAUTHENTICATED_INTERVAL: Duration = Duration::from_millis(100);

/// The local UDP addresses that stand in for TCP connections. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub struct StreamAddresses(Arc<Mutex<BTreeMap<SocketAddr, Arc<StreamBacklog>>>>);

impl StreamAddresses {
    /// Returns `true` if `address` stands in for a TCP connection.
    pub(crate) fn contains(&self, address: &SocketAddr) -> bool {
        self.0.lock().contains_key(address)
    }

    /// Returns the backlog of the connection for which `address` stands in.
    pub(crate) fn backlog(&self, address: &SocketAddr) -> Option<Arc<StreamBacklog>> {
        self.0.lock().get(address).cloned()
    }
}

/// The datagrams that wait for a TCP connection. Its descriptor becomes readable when some have
/// left since the last call to [`queued`](Self::queued), or when the connection closes.
#[derive(Debug)]
pub(crate) struct StreamBacklog {
    /// The socket that holds the datagrams, until the connection closes.
    socket: Mutex<Option<Arc<UdpSocket>>>,
    progress: EventFd,
}

impl StreamBacklog {
    /// Returns the number of bytes in the buffer, or zero if the connection has closed.
    pub(crate) fn queued(&self) -> io::Result<usize> {
        // Reset the signal first, so that no progress is missed. This fails if it is not set.
        let _ = self.progress.read();
        self.socket.lock().as_ref().map_or(Ok(0), udp::unread)
    }

    fn signal_progress(&self) {
        // Fails only if the counter overflows.
        let _ = self.progress.write(1);
    }
}

impl AsFd for StreamBacklog {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.progress.as_fd()
    }
}

/// A TCP connection that carries the tunnel's datagrams.
#[derive(Debug)]
pub struct DatagramStream {
    stream: TcpStream,
    socket: Arc<UdpSocket>,
    registration: Registration,
}

/// Guard that removes an address from [`StreamAddresses`] on drop.
#[derive(Debug)]
struct Registration {
    address: SocketAddr,
    addresses: StreamAddresses,
    backlog: Arc<StreamBacklog>,
}

impl DatagramStream {
    /// Connects `stream` to the local tunnel, which listens on `host` and `port`. A `host` of
    /// `None` means that the tunnel listens on all addresses.
    ///
    /// # Errors
    /// Fails if a socket cannot be created or configured.
    pub async fn new(
        stream: TcpStream,
        host: Option<IpAddr>,
        port: u16,
        addresses: StreamAddresses,
    ) -> io::Result<Self> {
        let tcp = SockRef::from(&stream);
        tcp.set_tcp_nodelay(true)?;
        tcp.set_tcp_notsent_lowat(MAX_UNSENT)?;
        tcp.set_tcp_user_timeout(Some(AUTH_TIMEOUT))?;

        // The tunnel may be bound to a single address, so the stand-in uses the same one.
        let host = host
            .filter(|host| !host.is_unspecified())
            .unwrap_or(Ipv4Addr::LOCALHOST.into());
        let socket = Arc::new(UdpSocket::bind((host, 0)).await?);
        socket.connect((host, port)).await?;

        udp::enlarge_buffers(&SockRef::from(&socket));
        let backlog = Arc::new(StreamBacklog {
            socket: Mutex::new(Some(socket.clone())),
            progress: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
        });

        let address = socket.local_addr()?;
        addresses.0.lock().insert(address, backlog.clone());
        Ok(Self {
            stream,
            socket,
            registration: Registration {
                address,
                addresses,
                backlog,
            },
        })
    }

    /// Returns the local address through which the tunnel reaches the remote peer.
    pub fn address(&self) -> SocketAddr {
        self.registration.address
    }

    /// Forwards datagrams in both directions until either side closes the connection.
    ///
    /// `on_authenticated` is called when the tunnel sends its first datagram, which shows that the
    /// remote side has valid keys. It returns whether to keep the connection.
    ///
    /// # Errors
    /// Fails on an I/O error, if `on_authenticated` returns `false`, or if the tunnel sends nothing
    /// within the first 10 seconds.
    pub async fn run(mut self, on_authenticated: impl FnOnce() -> bool) -> io::Result<()> {
        let (read, write) = self.stream.split();
        let socket = &self.socket;
        let is_authenticated = AtomicBool::new(false);
        let on_authenticated = || {
            is_authenticated.store(true, Ordering::Relaxed);
            on_authenticated()
        };
        tokio::select! {
            ended = send(socket, &self.registration.backlog, write, on_authenticated) => ended,
            ended = receive(socket, read, &is_authenticated) => ended,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.addresses.0.lock().remove(&self.address);
        *self.backlog.socket.lock() = None;
        self.backlog.signal_progress();
    }
}

/// Forwards datagrams from the local tunnel to the remote host.
async fn send(
    socket: &UdpSocket,
    backlog: &StreamBacklog,
    mut write: WriteHalf<'_>,
    on_authenticated: impl FnOnce() -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; WRITE_BATCH_SIZE + MAX_DATAGRAM];

    // The tunnel sends nothing until the remote side has shown that it has valid keys.
    let mut len = 0;
    while len == 0 {
        timeout(AUTH_TIMEOUT, socket.readable()).await??;
        len = fill_batch(socket, &mut buffer)?;
    }
    if !on_authenticated() {
        return Err(io::Error::other("too many inbound tunnel connections"));
    }

    loop {
        backlog.signal_progress();
        write.write_all(&buffer[..len]).await?;
        socket.readable().await?;
        len = fill_batch(socket, &mut buffer)?;
    }
}

/// Moves queued datagrams to `buffer`, each behind its length prefix, without waiting. Returns the
/// number of bytes written.
fn fill_batch(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<usize> {
    let mut used = 0;
    while used < WRITE_BATCH_SIZE {
        let (prefix, room) = buffer[used..].split_at_mut(LENGTH_PREFIX);
        let len = match socket.try_recv(room) {
            Ok(len) => u16::try_from(len).map_err(io::Error::other)?,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            // The tunnel is restarting.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => continue,
            Err(error) => return Err(error),
        };

        prefix.copy_from_slice(&len.to_be_bytes());
        used += LENGTH_PREFIX + usize::from(len);
    }
    Ok(used)
}

/// Forwards datagrams from the remote host to the local tunnel.
async fn receive(
    socket: &UdpSocket,
    mut read: ReadHalf<'_>,
    is_authenticated: &AtomicBool,
) -> io::Result<()> {
    let mut buffer = vec![0; READ_BUFFER_SIZE];
    let mut filled = 0;
    loop {
        let count = read.read(&mut buffer[filled..]).await?;
        if count == 0 {
            return Ok(());
        }
        filled += count;

        let mut rest = &buffer[..filled];
        while let Some((datagram, after)) = split(rest)? {
            // Drop the datagram if the socket buffer is full, as any network would.
            let _ = socket.try_send(datagram);
            rest = after;

            if !is_authenticated.load(Ordering::Relaxed) {
                sleep(UNAUTHENTICATED_INTERVAL).await;
            }
        }

        // Keep the start of an incomplete datagram for the next read.
        let left = rest.len();
        buffer.copy_within(filled - left..filled, 0);
        filled = left;
    }
}

/// Splits the first datagram off `bytes`, or returns `None` if it is incomplete.
fn split(bytes: &[u8]) -> io::Result<Option<(&[u8], &[u8])>> {
    let Some((length, rest)) = bytes.split_first_chunk::<LENGTH_PREFIX>() else {
        return Ok(None);
    };

    // A longer datagram might never fit into the receive buffer.
    let length = usize::from(u16::from_be_bytes(*length));
    if length > MAX_DATAGRAM {
        let problem =
            format!("datagram of {length} bytes exceeds the limit of {MAX_DATAGRAM} bytes");
        return Err(io::Error::other(problem));
    }
    Ok(rest.split_at_checked(length))
}

#[cfg(test)]
mod tests {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use proptest::prelude::*;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns both ends of a connection, each with a UDP socket that stands in for its tunnel.
    async fn pair() -> [(DatagramStream, UdpSocket); 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let mut ends = Vec::new();
        for stream in [dialled, accepted] {
            let tunnel = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let port = tunnel.local_addr().unwrap().port();
            let addresses = StreamAddresses::default();
            let end = DatagramStream::new(stream, None, port, addresses)
                .await
                .unwrap();
            ends.push((end, tunnel));
        }
        ends.try_into().unwrap()
    }

    #[tokio::test]
    async fn datagrams_round_trip() {
        let [(one, at_one), (two, at_two)] = pair().await;
        let (to_two, to_one) = (one.address(), two.address());
        let addresses = one.registration.addresses.clone();
        assert!(addresses.contains(&to_two));
        let running = [
            tokio::spawn(one.run(|| true)),
            tokio::spawn(two.run(|| true)),
        ];
        let mut buffer = [0; MAX_DATAGRAM];
        for size in [1, 1200, 8972] {
            let sent = vec![7; size];
            at_one.send_to(&sent, to_two).await.unwrap();
            let (len, from) = at_two.recv_from(&mut buffer).await.unwrap();
            assert_eq!((&buffer[..len], from), (&sent[..], to_one));
            at_two.send_to(&sent, from).await.unwrap();
            let (len, from) = at_one.recv_from(&mut buffer).await.unwrap();
            assert_eq!((&buffer[..len], from), (&sent[..], to_two));
        }
        for end in running {
            end.abort();
            let _ = end.await;
        }
        assert!(!addresses.contains(&to_two));
    }

    #[tokio::test]
    async fn backlog_signals_progress_and_closing() {
        let [(one, at_one), _two] = pair().await;
        let backlog = one.registration.backlog.clone();
        let signal = async || {
            let mut fds = [PollFd::new(backlog.as_fd(), PollFlags::POLLIN)];
            while poll(&mut fds, PollTimeout::ZERO) != Ok(1) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };

        at_one.send_to(&[0; 1000], one.address()).await.unwrap();
        one.socket.readable().await.unwrap();
        assert!(backlog.queued().unwrap() >= 1000);

        let running = tokio::spawn(one.run(|| true));
        signal().await;
        assert_eq!(backlog.queued().unwrap(), 0);

        running.abort();
        signal().await;
        assert_eq!(backlog.queued().unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn unauthenticated_connection_times_out() {
        let [(one, _at_one), _two] = pair().await;
        assert_eq!(
            one.run(|| true).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
    }

    #[test]
    fn oversized_length_is_rejected_before_the_datagram_arrives() {
        let prefix = |len: usize| u16::try_from(len).unwrap().to_be_bytes();
        assert!(split(&prefix(MAX_DATAGRAM)).unwrap().is_none());
        assert!(split(&prefix(MAX_DATAGRAM + 1)).is_err());
    }

    proptest! {
        #[test]
        fn datagram_is_split_off_exactly_when_it_is_complete(datagram: Vec<u8>, next: Vec<u8>) {
            let prefix = u16::try_from(datagram.len()).unwrap().to_be_bytes();
            let stream = [&prefix[..], &datagram, &next].concat();
            let end = LENGTH_PREFIX + datagram.len();

            for received in 0..end {
                prop_assert_eq!(split(&stream[..received]).unwrap(), None);
            }
            for received in end..=stream.len() {
                let expected = (&datagram[..], &stream[end..received]);
                prop_assert_eq!(split(&stream[..received]).unwrap(), Some(expected));
            }
        }
    }
}
