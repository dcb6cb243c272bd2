//! The sockets and the nftables table that divert a container's queries to the daemon.
//!
//! Queries are diverted with `tproxy`, which stops matching when its socket closes and leaves no
//! conntrack entry behind. A table with the `owner` flag would also end with the daemon, but it
//! needs Linux 5.12, and the kernel would wait for an RCU grace period per container at exit.
//!
//! Docker's own rules translate port 53 of its server to the port that it listens on. Ours run
//! after them, and hand the packet to another socket without changing it.
//!
//! - The rules need a lease, which expires if the daemon hangs or stays away. Docker then answers.
//!   The conntrack entries are Docker's, so even a client with a fixed source port recovers at once,
//!   and a table that is left behind has no effect. A packet renews the lease, because a netlink
//!   transaction for each container would cost ten times as much.
//! - The sockets [outlive the daemon](fd_store), so queries wait in them for its successor. If they
//!   are gone while the lease lasts, the whole plugin is probably restarting. Docker would deny the
//!   names on other hosts and forward them upstream, so queries are dropped, and their clients
//!   repeat them.
//!
//! Docker has its own copy of the names on swarm networks. In a container that is only on those, it is
//! therefore the *fallback*, and answers as soon as the sockets are gone.
//!
//! The rules must let the daemon's own queries through to Docker. A container's firewall may well
//! change their mark or their TTL, so they are recognised otherwise: they come from Docker's own
//! address, or are datagrams without a checksum.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use thiserror::Error;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::Mutex;
use weave_common::task::blocking;
use weave_linux::fd_store::{self, Entry};
use weave_linux::netns::NetNs;
use weave_linux::nftables::packet::{ACK, SYN, TCP, UDP};
use weave_linux::nftables::table::Table;
use weave_linux::nftables::{
    Batch, ChainKind, Element, Family, Field, Hook, KeyType, NftError, PRIORITY_MANGLE,
    PRIORITY_RAW, Rule, Verdict,
};
use weave_linux::transparent::{self, Addresses, IP_HEADER_LEN, RawSender};
use weave_resolver::DNS_PORT;
use weave_resolver::client::{MAX_MESSAGE_LEN, read_message, write_message};

/// Interval at which [`Redirect::renew`] must be called.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// How long queries are diverted after a renewal, and so how long a hung or absent daemon can hold
/// them up. The resolvers of glibc and Go repeat a query once, after five seconds (resolv.conf(5)),
/// so a longer lease would make them fail.
const LEASE: Duration = Duration::from_secs(5);

/// How long a renewal keeps Docker as the fallback, which must outlast the lease.
const FALLBACK_PERIOD: Duration = LEASE.saturating_mul(2);

/// The address of Docker's embedded DNS server (moby, `libnetwork`, `resolverIPSandbox`).
const DOCKER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), DNS_PORT);

/// The UDP checksum (RFC 768).
const UDP_CHECKSUM: Field = Field::transport(6, KeyType::Integer(2));

/// The IP protocols of the packets that renew and release the lease. Both are reserved for
/// experiments (RFC 3692).
const RENEWAL_PROTOCOL: u8 = 253;
const RELEASE_PROTOCOL: u8 = 254;

/// The priorities of our chains, just ahead of the standard ones that a container's own rules use.
/// Chains of equal priority would run in the order of their last replacement. This way, the
/// container's firewall never sees a renewal, and its own `tproxy` rules override ours.
const PRIORITY_RENEW: i32 = PRIORITY_RAW - 5;
const PRIORITY_DIVERT: i32 = PRIORITY_MANGLE - 5;

const TABLE: &str = "weave-dns";
const LEASE_SET: &str = "lease";
const FALLBACK_SET: &str = "fallback";

/// Why the queries in a sandbox cannot be diverted.
#[derive(Debug, Error)]
pub(super) enum RedirectError {
    #[error("cannot enter the network namespace: {0}")]
    Namespace(#[source] io::Error),
    #[error("cannot open the sockets: {0}")]
    Sockets(#[source] io::Error),
    #[error("the kernel needs CONFIG_NFT_TPROXY and CONFIG_NFT_CT: {0}")]
    Unsupported(#[source] NftError),
    #[error(transparent)]
    Rules(NftError),
    #[error("cannot start a thread for the container: {0}")]
    Thread(#[source] io::Error),
    #[error("the container's firewall drops the daemon's packets on the loopback interface")]
    Firewall,
}

/// Diverts the queries in one sandbox. It keeps the namespace alive.
///
/// Dropping it leaves the queries to Docker at once, whereas an exit of the process does not.
#[derive(Debug)]
pub(super) struct Redirect {
    namespace: NetNs,
    udp: UdpSocket,
    tcp: TcpListener,
    _entries: [Entry; 2],
    raw: RawSender,
    ports: ListenerPorts,
    is_inherited: bool,
    /// Held while a socket is opened, which takes one of the threads that all sandboxes share.
    opening: Mutex<()>,
}

/// The ports of the daemon's sockets in a sandbox.
#[derive(Debug, Clone, Copy)]
struct ListenerPorts {
    udp: u16,
    tcp: u16,
}

impl Redirect {
    /// Opens the sockets in `namespace` and installs the rules. This blocks, and must be called
    /// within the runtime that is to use the sockets.
    pub(super) fn install(namespace: NetNs, has_fallback: bool) -> Result<Self, RedirectError> {
        let runtime = tokio::runtime::Handle::current();
        let install = || {
            let _guard = runtime.enter();
            let mut redirect = Self::open(namespace.clone()).map_err(RedirectError::Sockets)?;
            redirect.is_inherited = table().exists().unwrap_or(false);

            match table().replace(&contents(redirect.ports, has_fallback)) {
                Ok(()) => Ok(redirect),
                Err(error) if error.is_unsupported() => Err(RedirectError::Unsupported(error)),
                Err(error) => Err(RedirectError::Rules(error)),
            }
        };
        namespace.run(install).map_err(RedirectError::Namespace)?
    }

    /// Removes the table from `namespace`, if it is there. This blocks.
    pub(super) fn remove(namespace: &NetNs) -> Result<(), RedirectError> {
        let removed = namespace.run(|| table().remove());
        removed
            .map_err(RedirectError::Namespace)?
            .map_err(RedirectError::Rules)
    }

    /// Renews the lease. Returns `false` if the packet has not met our rule, as when the container
    /// has removed or replaced the table.
    pub(super) fn renew(&self, has_fallback: bool) -> bool {
        self.signal(RENEWAL_PROTOCOL, has_fallback)
    }

    /// Returns whether the table existed before, as it does after a restart of the daemon.
    pub(super) fn is_inherited(&self) -> bool {
        self.is_inherited
    }

    /// Receives a datagram, and returns its length and addresses.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Addresses)> {
        let receive = || transparent::receive(&self.udp, buffer);
        self.udp.async_io(Interest::READABLE, receive).await
    }

    /// Sends the response to a datagram with these addresses.
    pub(super) fn respond(&self, query: Addresses, response: &[u8]) -> io::Result<()> {
        let addresses = Addresses {
            source: query.destination,
            destination: query.source,
        };
        self.raw.send_udp(addresses, response)
    }

    /// Sends a datagram to Docker in the name of its client. Docker responds to the client
    /// directly, so the daemon needs no state and no timeout.
    pub(super) fn pass(&self, addresses: Addresses, query: &[u8]) -> io::Result<()> {
        let addresses = Addresses {
            source: addresses.source,
            destination: DOCKER,
        };
        self.raw.send_udp(addresses, query)
    }

    /// Accepts a TCP connection.
    pub(super) async fn accept(&self) -> io::Result<TcpStream> {
        let (stream, _) = self.tcp.accept().await?;
        Ok(stream)
    }

    /// Sends a query to Docker over TCP, and returns its response. There is no timeout.
    pub(super) async fn query_over_tcp(&self, query: &[u8]) -> io::Result<Vec<u8>> {
        let socket = self.client_socket(Type::STREAM).await?;
        let socket = TcpSocket::from_std_stream(socket.into());

        let mut stream = socket.connect(SocketAddr::V4(DOCKER)).await?;
        write_message(&mut stream, query).await?;
        read_message(&mut stream, MAX_MESSAGE_LEN).await
    }

    /// Sends a query to Docker over UDP, and returns up to 512 bytes of its response. There is no
    /// timeout.
    pub(super) async fn query_over_udp(&self, query: &[u8]) -> io::Result<Vec<u8>> {
        let socket = UdpSocket::from_std(self.client_socket(Type::DGRAM).await?.into())?;
        socket.connect(DOCKER).await?;
        socket.send(query).await?;

        // The maximum size without EDNS (RFC 1035, section 4.2.1).
        let mut response = Vec::with_capacity(512);
        socket.recv_buf(&mut response).await?;
        Ok(response)
    }

    /// Sends a packet about the lease, and returns whether it has met our rule.
    fn signal(&self, protocol: u8, has_fallback: bool) -> bool {
        let mut payload = self.ports.to_bytes();
        payload.push(has_fallback.into());

        // The rule drops the packet, which the kernel reports as `EPERM`.
        let address = *DOCKER.ip();
        let sent = self.raw.send(address, address, protocol, &payload);
        sent.is_err_and(|error| error.raw_os_error() == Some(libc::EPERM))
    }

    /// Opens the sockets in the calling thread's namespace, unless the previous daemon has left them.
    fn open(namespace: NetNs) -> io::Result<Self> {
        let kind = fd_store::kind_in(&namespace)?;
        let address = *DOCKER.ip();
        let udp = fd_store::take_or_open(&kind, Type::DGRAM, || transparent::bind_udp(address))?;
        let tcp = fd_store::take_or_open(&kind, Type::STREAM, || transparent::bind_tcp(address))?;
        let entries = [udp.entry, tcp.entry];

        let udp = UdpSocket::from_std(udp.socket.into())?;
        let tcp = TcpListener::from_std(tcp.socket.into())?;
        let ports = ListenerPorts {
            udp: udp.local_addr()?.port(),
            tcp: tcp.local_addr()?.port(),
        };

        Ok(Self {
            namespace,
            _entries: entries,
            udp,
            tcp,
            raw: RawSender::open()?,
            ports,
            is_inherited: false,
            opening: Mutex::default(),
        })
    }

    /// Opens a socket in the sandbox, whose packets are not diverted.
    async fn client_socket(&self, kind: Type) -> io::Result<Socket> {
        let namespace = self.namespace.clone();
        let open = move || Socket::new(Domain::IPV4, kind.nonblocking(), None);

        let _opening = self.opening.lock().await;
        let socket = blocking(move || namespace.run(open)).await??;
        socket.bind(&SocketAddrV4::new(*DOCKER.ip(), 0).into())?;
        Ok(socket)
    }
}

impl Drop for Redirect {
    fn drop(&mut self) {
        self.signal(RELEASE_PROTOCOL, false);
    }
}

impl ListenerPorts {
    /// Returns the payload of a packet about the lease. A copy of an earlier table, which the container may have
    /// saved and loaded, does not match it.
    fn to_bytes(self) -> Vec<u8> {
        [self.udp.to_be_bytes(), self.tcp.to_be_bytes()].concat()
    }
}

fn table() -> Table {
    Table::new(TABLE, &[Family::Ipv4])
}

fn contents(ports: ListenerPorts, has_fallback: bool) -> Batch {
    let key = [Field::IPV4_DESTINATION];
    let to_docker = Rule::new().equals(&Field::IPV4_DESTINATION, DOCKER.ip().octets());

    let mut batch = table().batch();
    batch.add_table();
    batch.add_lease_set(LEASE_SET, KeyType::Ipv4, LEASE);
    batch.add_lease_set(FALLBACK_SET, KeyType::Ipv4, FALLBACK_PERIOD);

    // No query may get to Docker between the replacement of a table and the first renewal.
    let docker = [Element::address((*DOCKER.ip()).into())];
    batch.add_elements(LEASE_SET, &docker);
    if has_fallback {
        batch.add_elements(FALLBACK_SET, &docker);
    }

    let payload = Field::network(IP_HEADER_LEN as u32, KeyType::Integer(4));
    let signal = |protocol| {
        let rule = to_docker.clone().protocol(protocol);
        rule.equals(&payload, ports.to_bytes())
    };
    let flag = Field::network(IP_HEADER_LEN as u32 + 4, KeyType::Integer(1));
    let fallback = |is_on: bool| signal(RENEWAL_PROTOCOL).equals(&flag, [u8::from(is_on)]);
    let renewal = signal(RENEWAL_PROTOCOL).update(&key, LEASE_SET, LEASE);
    let release = signal(RELEASE_PROTOCOL).delete(&key, LEASE_SET);
    batch.add_base_chain("renew", ChainKind::Filter, Hook::Output, PRIORITY_RENEW);
    batch.add_rule(
        "renew",
        &fallback(true).update(&key, FALLBACK_SET, FALLBACK_PERIOD),
    );
    batch.add_rule("renew", &fallback(false).delete(&key, FALLBACK_SET));
    batch.add_rule("renew", &renewal.then(Verdict::Drop));
    batch.add_rule("renew", &release.then(Verdict::Drop));

    let query = |protocol: Rule| {
        to_docker
            .clone()
            .named(&Field::INPUT_INTERFACE, "lo")
            .differs(&Field::IPV4_SOURCE, DOCKER.ip().octets())
            .and(&protocol)
            .is_original()
            .equals(&Field::ORIGINAL_DESTINATION_PORT, DNS_PORT.to_be_bytes())
            .in_set(&key, LEASE_SET)
    };
    let udp = query(Rule::new().protocol(UDP).differs(&UDP_CHECKSUM, [0, 0]));
    let tcp = query(Rule::new().protocol(TCP));

    let (kind, hook) = (ChainKind::Filter, Hook::Prerouting);
    batch.add_base_chain("divert", kind, hook, PRIORITY_DIVERT);
    for (rule, port) in [(&udp, ports.udp), (&tcp, ports.tcp)] {
        let socket = SocketAddrV4::new(*DOCKER.ip(), port);
        batch.add_rule("divert", &rule.clone().tproxy(socket).accept());
    }

    // These rules are reached if the sockets are gone. A connection that Docker has accepted
    // reaches them too, and must go on.
    batch.add_rule("divert", &Rule::new().in_set(&key, FALLBACK_SET).accept());
    let syn = Rule::new().tcp_flags(SYN | ACK, SYN);
    for rule in [udp, query(syn)] {
        batch.add_rule("divert", &rule.then(Verdict::Drop));
    }
    batch
}
