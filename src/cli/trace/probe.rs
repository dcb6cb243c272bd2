//! Sends real packets from a container's network namespace.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use std::{fmt, io};

use rand::seq::SliceRandom;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{sleep, timeout};
use weave_datapath::frames::checksum;
use weave_linux::ip_version::IpVersion;
use weave_linux::neighbour::Reachability;
use weave_linux::netlink::{Netlink, NetlinkError};
use weave_linux::netns::NetNs;
use weave_policy::{Protocol, Traffic};

use crate::status::render::duration;

/// How long to wait for a response. It covers one retransmission of an ARP request and of a SYN.
const TIMEOUT: Duration = Duration::from_secs(4);

/// How long to wait for a response to a datagram, and the interval between pings.
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(1);

/// How much later than a round trip the response to a probe may arrive, at least. The tunnel's
/// queues can reorder the packets of different flows.
const REORDERING_MARGIN: Duration = Duration::from_millis(100);

/// The interval at which the state of a neighbour is read.
const NEIGHBOUR_INTERVAL: Duration = Duration::from_millis(5);

/// The response to a probe.
#[derive(Debug)]
pub(super) enum Response {
    /// The server replied after this time.
    Reply(Duration),
    /// The server did not reply to a datagram, but to a ping.
    PingOnly,
    /// The destination's kernel reported a closed port.
    Refusal,
    /// The destination did not respond to the probe, but to a later ARP request or solicitation.
    Dropped,
    Timeout,
    Error(io::Error),
}

impl Response {
    /// Returns whether the connection works, as far as a probe can tell.
    pub(super) fn is_success(&self) -> bool {
        matches!(self, Self::Reply(_) | Self::PingOnly)
    }

    /// Returns whether the probe has certainly passed the destination's policy.
    pub(super) fn has_arrived(&self) -> bool {
        matches!(self, Self::Reply(_) | Self::Refusal)
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reply(time) => write!(f, "replied after {}", duration(*time)),
            Self::PingOnly => f.write_str("no reply, which is normal for UDP; a ping was answered"),
            Self::Refusal => f.write_str(
                "refused: the packet arrived, but nothing listens on that port and address",
            ),
            Self::Dropped => f.write_str("no response, as expected"),
            Self::Timeout => write!(f, "no response within {}", duration(TIMEOUT)),
            Self::Error(error) => write!(f, "{error}"),
        }
    }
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

/// Returns a random port that is unused in the calling thread's namespace. It is above Linux's default
/// `ip_local_port_range`, so that no connection of the container is mistaken for a probe.
pub(super) fn free_port() -> io::Result<u16> {
    let mut ports = Vec::from_iter(61000..=u16::MAX);
    ports.shuffle(&mut rand::rng());

    let free = ports.into_iter().find(|port| !is_in_use(*port));
    free.ok_or_else(|| io::Error::other("the source has no free port for a probe; try again"))
}

/// Opens a connection, or sends a datagram or a ping. A ping has `source_port` as its identifier.
pub(super) async fn probe(to: IpAddr, traffic: Traffic, source_port: Option<u16>) -> Response {
    match timeout(TIMEOUT, exchange(to, traffic, source_port)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Response::Refusal,
        Ok(Err(error)) => Response::Error(error),
        Err(_) => Response::Timeout,
    }
}

/// Awaits the `response` to a probe that policy should drop, but only until it would have arrived.
///
/// Policy lets ARP and neighbour discovery pass, and those take the same path as the probe. If the
/// destination answers a request that was sent after the probe, it has had its chance to answer
/// the probe too, however slow the path is. If not, the probe runs into its timeout.
///
/// `receivers` are the containers to which the probe may have gone: several behind a virtual IP.
pub(super) async fn expect_drop(
    namespace: &NetNs,
    receivers: &BTreeSet<IpAddr>,
    response: impl Future<Output = Response>,
) -> Response {
    let overdue = async {
        let start = Instant::now();
        confirm_neighbours(namespace, receivers).await?;
        sleep(start.elapsed().max(REORDERING_MARGIN)).await;
        Ok::<_, NetlinkError>(())
    };

    // The probe starts first, and a response that has arrived takes precedence.
    tokio::select! {
        biased;
        response = response => response,
        Ok(()) = overdue => Response::Dropped,
    }
}

/// Waits until the kernel has resolved one of `addresses`, and thus sent the packets that were
/// waiting for that, and then for one more round trip to each that it has resolved. Never returns
/// if none is resolved, or one stops responding.
async fn confirm_neighbours(
    namespace: &NetNs,
    addresses: &BTreeSet<IpAddr>,
) -> Result<(), NetlinkError> {
    let mut netlink = Netlink::open(namespace)?;
    let mut solicited = BTreeSet::new();
    loop {
        let mut confirmed = 0;
        for &address in addresses {
            let Some(neighbour) = netlink.neighbour(address)? else {
                continue;
            };

            if !solicited.contains(&address) {
                netlink.solicit_neighbour(neighbour.device, address)?;
                solicited.insert(address);
            } else if neighbour.reachability == Reachability::Confirmed {
                confirmed += 1;
            }
        }

        if confirmed > 0 && confirmed == solicited.len() {
            return Ok(());
        }
        sleep(NEIGHBOUR_INTERVAL).await;
    }
}

fn is_in_use(port: u16) -> bool {
    for version in IpVersion::BOTH {
        let address = SocketAddr::new(version.unspecified(), port);
        for kind in [Type::STREAM, Type::DGRAM] {
            if let Ok(socket) = Socket::new(Domain::for_address(address), kind, None)
                && let Err(error) = socket.bind(&address.into())
                && error.kind() == io::ErrorKind::AddrInUse
            {
                return true;
            }
        }
    }
    false
}

async fn exchange(to: IpAddr, traffic: Traffic, source_port: Option<u16>) -> io::Result<Response> {
    let start = Instant::now();

    match traffic {
        Traffic::Port(Protocol::Tcp, port) => {
            let to = (to, port).into();
            let socket = open(to, Type::STREAM, socket2::Protocol::TCP, source_port)?;
            TcpSocket::from_std_stream(socket.into())
                .connect(to)
                .await?;
        }
        Traffic::Port(Protocol::Udp, port) => {
            // Most servers ignore an unknown request, so a ping checks the path instead.
            if !is_datagram_answered((to, port).into(), source_port).await? {
                // Outbound policy can allow the port and deny the ping.
                return Ok(ping(to, source_port)
                    .await
                    .map_or(Response::Timeout, |()| Response::PingOnly));
            }
        }
        Traffic::Ping | Traffic::Other(_) => ping(to, source_port).await?,
    }

    Ok(Response::Reply(start.elapsed()))
}

async fn is_datagram_answered(to: SocketAddr, source_port: Option<u16>) -> io::Result<bool> {
    let socket = connect(to, Type::DGRAM, socket2::Protocol::UDP, source_port)?;
    socket.send(b"\n").await?;

    match timeout(DATAGRAM_TIMEOUT, socket.recv(&mut [0; 1])).await {
        Ok(received) => received.map(|_| true),
        Err(_) => Ok(false),
    }
}

/// Sends ICMP echo requests (RFC 792 and RFC 4443) until one is answered.
async fn ping(to: IpAddr, identifier: Option<u16>) -> io::Result<()> {
    let (protocol, request_type, reply_type) = match to {
        IpAddr::V4(_) => (socket2::Protocol::ICMPV4, 8, 0),
        IpAddr::V6(_) => (socket2::Protocol::ICMPV6, 128, 129),
    };
    let socket = connect((to, 0).into(), Type::RAW, protocol, None)?;

    // A random identifier and sequence number tell our reply from those to other programs.
    let [a, b] = identifier.unwrap_or_else(rand::random).to_be_bytes();
    let [c, d] = rand::random();
    let mut request = [request_type, 0, 0, 0, a, b, c, d];
    // The kernel overwrites this for ICMPv6.
    let sum = checksum(&request);
    request[2..4].copy_from_slice(&sum.to_be_bytes());

    let mut buffer = [0; 128];
    loop {
        socket.send(&request).await?;
        while let Ok(length) = timeout(DATAGRAM_TIMEOUT, socket.recv(&mut buffer)).await {
            // An IPv4 socket also returns the IP header.
            if let Some(message) = buffer[..length?].last_chunk::<8>()
                && message[0] == reply_type
                && message[4..] == request[4..]
            {
                return Ok(());
            }
        }
    }
}

fn connect(
    to: SocketAddr,
    kind: Type,
    protocol: socket2::Protocol,
    source_port: Option<u16>,
) -> io::Result<UdpSocket> {
    let socket = open(to, kind, protocol, source_port)?;
    socket.connect(&to.into())?;
    UdpSocket::from_std(socket.into())
}

fn open(
    to: SocketAddr,
    kind: Type,
    protocol: socket2::Protocol,
    source_port: Option<u16>,
) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), Some(protocol))?;
    if let Some(port) = source_port {
        // The probes for all addresses of a name share the port.
        socket.set_reuse_address(true)?;
        let source = SocketAddr::new(IpVersion::of(to.ip()).unspecified(), port);
        socket.bind(&source.into())?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsFd, AsRawFd};

    use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
    use nix::unistd::Pid;
    use weave_linux::testing::sh;

    use super::*;

    /// Returns what probes that should be dropped get over IPv4 and IPv6, from a destination in
    /// whose namespace `script` has run. Each is sent before and after the address is resolved.
    fn responses(script: &str) -> Vec<Response> {
        // On a busy machine, a packet on another CPU could overtake the probe.
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();

        let [source, destination] = [(); 2].map(|()| NetNs::anonymous().unwrap());
        let descriptor = destination.as_fd().as_raw_fd();
        let path = format!("/proc/{}/fd/{descriptor}", std::process::id());
        let pair = format!("ip link add eth0 type veth peer name eth0 netns {path}");
        source.run(|| sh(&pair)).unwrap();
        for (number, namespace) in [(1, &source), (2, &destination)] {
            let configure = format!(
                "ip link set eth0 addrgenmode none up
                 ip address add 10.9.0.{number}/24 dev eth0
                 ip address add fd09::{number}/64 dev eth0 nodad"
            );
            namespace.run(|| sh(&configure)).unwrap();
        }
        destination.run(|| sh(script)).unwrap();

        let probe = |to: &str| {
            // A late response to the previous probe's neighbour request would pass for this one's.
            let drain =
                "until tc -s qdisc show dev eth0 | grep -q 'backlog 0b'; do sleep 0.1; done";
            destination.run(|| sh(drain)).unwrap();

            let to = to.parse().unwrap();
            // Without a timeout, the result does not depend on the machine's speed.
            let response = async {
                let error = exchange(to, Traffic::Port(Protocol::Tcp, 80), None).await;
                assert_eq!(error.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
                Response::Refusal
            };
            in_namespace(&source, expect_drop(&source, &[to].into(), response)).unwrap()
        };
        ["10.9.0.2", "10.9.0.2", "fd09::2", "fd09::2"]
            .map(probe)
            .into()
    }

    #[test]
    #[ignore = "needs root"]
    fn a_dropped_probe_needs_no_timeout() {
        let filter = "nft 'table inet t { chain c { type filter hook input priority 0; \
                      tcp dport 80 drop; }; }'";
        for response in responses(filter) {
            assert!(matches!(response, Response::Dropped), "{response}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_probe_that_arrives_over_a_slow_path_is_noticed() {
        // Each response waits for about three times the margin.
        let limit = "tc qdisc add dev eth0 root tbf rate 2kbit burst 100 limit 10000";
        for response in responses(limit) {
            assert!(response.has_arrived(), "{response}");
        }
    }
}
