//! Sends real packets from a container's network namespace.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::datapath::frames::checksum;
use crate::linux::netns::NetNs;
use crate::policy::{Protocol, Traffic};
use crate::status::render::duration;

/// How long to wait for a response. It covers one retransmission of an ARP request and of a SYN.
const TIMEOUT: Duration = Duration::from_secs(4);

/// How long to wait for a response to a datagram, and the interval between pings.
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a probe, or of another step of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    Warning,
    Failed,
}

/// Runs `future` in a network namespace, on a runtime of its own.
pub(super) fn in_namespace<T: Send>(
    namespace: &NetNs,
    future: impl Future<Output = T> + Send,
) -> io::Result<T> {
    namespace.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(runtime.block_on(future))
    })?
}

/// Probes a destination, and describes the result.
pub(super) async fn probe(to: IpAddr, traffic: Traffic) -> (Outcome, String) {
    let start = Instant::now();
    let exchange = async {
        match traffic {
            Traffic::Port(Protocol::Tcp, port) => {
                TcpStream::connect((to, port)).await.map(|_| true)
            }
            Traffic::Port(Protocol::Udp, port) => udp((to, port).into()).await,
            Traffic::Ping | Traffic::Other(_) => ping(to).await.map(|()| true),
        }
    };
    let (outcome, text) = match timeout(TIMEOUT, exchange).await {
        Ok(Ok(true)) => (
            Outcome::Passed,
            format!("replied after {}", duration(start.elapsed())),
        ),
        Ok(Ok(false)) => (
            Outcome::Warning,
            "no reply, which is normal for UDP; a ping was answered".to_owned(),
        ),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => (
            Outcome::Failed,
            "refused: the packet arrived, but nothing listens on that port and address".to_owned(),
        ),
        Ok(Err(error)) => (Outcome::Failed, error.to_string()),
        Err(_) => (
            Outcome::Failed,
            format!("no response within {}", duration(TIMEOUT)),
        ),
    };
    (outcome, format!("{traffic} to {to}: {text}"))
}

/// Returns whether a datagram got a reply. Most servers ignore an unknown request, so without one,
/// a ping checks the path instead.
async fn udp(to: SocketAddr) -> io::Result<bool> {
    let socket = connect(to, Type::DGRAM, socket2::Protocol::UDP)?;
    socket.send(b"\n").await?;
    match timeout(DATAGRAM_TIMEOUT, socket.recv(&mut [0; 1])).await {
        Ok(received) => received.map(|_| true),
        Err(_) => ping(to.ip()).await.map(|()| false),
    }
}

/// Sends ICMP echo requests (RFC 792 and RFC 4443) until one is answered.
async fn ping(to: IpAddr) -> io::Result<()> {
    let (protocol, request_type, reply_type) = match to {
        IpAddr::V4(_) => (socket2::Protocol::ICMPV4, 8, 0),
        IpAddr::V6(_) => (socket2::Protocol::ICMPV6, 128, 129),
    };
    let socket = connect((to, 0).into(), Type::RAW, protocol)?;
    let [a, b, c, d] = rand::random();
    let mut request = [request_type, 0, 0, 0, a, b, c, d];
    // The kernel overwrites this for ICMPv6.
    let sum = checksum(&request);
    request[2..4].copy_from_slice(&sum.to_be_bytes());
    let mut buffer = [0; 128];
    loop {
        socket.send(&request).await?;
        while let Ok(length) = timeout(DATAGRAM_TIMEOUT, socket.recv(&mut buffer)).await {
            // An IPv4 socket also returns the IP header.
            let message = buffer[..length?].last_chunk::<8>();
            if message
                .is_some_and(|message| message[0] == reply_type && message[4..] == request[4..])
            {
                return Ok(());
            }
        }
    }
}

fn connect(to: SocketAddr, kind: Type, protocol: socket2::Protocol) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), Some(protocol))?;
    socket.connect(&to.into())?;
    UdpSocket::from_std(socket.into())
}
