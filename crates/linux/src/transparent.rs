//! IPv4 sockets for a transparent proxy (Linux, `Documentation/networking/tproxy.rst`).
//!
//! A `tproxy` rule delivers packets to such a socket without changing their addresses. All sockets
//! are non-blocking, and belong to the network namespace of the thread that has opened them.
//! Those that receive are bound to its loopback interface, so no neighbour can reach them.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

use super::tcp;

/// Length in bytes of an IPv4 header without options (RFC 791, section 3.1).
pub const IP_HEADER_LEN: usize = 20;

/// Length in bytes of a UDP header (RFC 768).
const UDP_HEADER_LEN: usize = 8;

/// The TTL of raw packets, which is Linux's default (`ip_default_ttl`).
const TTL: u8 = 64;

/// The first byte of an IPv4 header without options: the version, and the length in words.
const VERSION_AND_LENGTH: u8 = 0x45;

/// Maximum number of connections that wait to be accepted. Each occupies kernel memory.
const BACKLOG: i32 = 64;

/// Binds a UDP socket to an ephemeral port of `address`, for use with [`receive`].
pub fn bind_udp(address: Ipv4Addr) -> io::Result<Socket> {
    let socket = bind(Type::DGRAM, address)?;
    setsockopt(&socket, sockopt::Ipv4OrigDstAddr, &true)?;
    Ok(socket)
}

/// Listens on an ephemeral TCP port of `address`.
pub fn bind_tcp(address: Ipv4Addr) -> io::Result<Socket> {
    let socket = bind(Type::STREAM, address)?;
    tcp::shrink_buffers(&socket)?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

/// The addresses in the headers of a UDP datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// The source address and port.
    pub source: SocketAddrV4,
    /// The destination address and port.
    pub destination: SocketAddrV4,
}

/// Receives a datagram from a socket of [`bind_udp`], and returns its length and addresses. A
/// datagram that exceeds `buffer` is truncated.
pub fn receive(socket: &impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, Addresses)> {
    let fd = socket.as_fd().as_raw_fd();
    let mut buffers = [IoSliceMut::new(buffer)];
    let mut control = nix::cmsg_space!(libc::sockaddr_in);
    let message = recvmsg::<SockaddrIn>(fd, &mut buffers, Some(&mut control), MsgFlags::empty())?;

    if let Some(source) = message.address
        && let Some(ControlMessageOwned::Ipv4OrigDstAddr(destination)) = message.cmsgs()?.next()
    {
        let addresses = Addresses {
            source: source.into(),
            destination: SockaddrIn::from(destination).into(),
        };
        return Ok((message.bytes, addresses));
    }
    Err(io::Error::other("the datagram's addresses are missing"))
}

/// Sends packets with any source address and port, without binding them (raw(7)).
#[derive(Debug)]
pub struct RawSender(Socket);

impl RawSender {
    /// Opens the socket, which receives nothing.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW`.
    pub fn open() -> io::Result<Self> {
        let protocol = Protocol::from(libc::IPPROTO_RAW);
        Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(protocol)).map(Self)
    }

    /// Sends a UDP datagram without a checksum, which only suits the loopback interface.
    ///
    /// # Errors
    /// See [`send`](Self::send).
    pub fn send_udp(&self, addresses: Addresses, data: &[u8]) -> io::Result<()> {
        let Addresses {
            source,
            destination,
        } = addresses;
        let length = u16::try_from(UDP_HEADER_LEN + data.len()).map_err(io::Error::other)?;

        let header = [source.port(), destination.port(), length, 0].map(u16::to_be_bytes);
        let datagram = [header.as_flattened(), data].concat();
        let protocol = libc::IPPROTO_UDP as u8;
        self.send(*source.ip(), *destination.ip(), protocol, &datagram)
    }

    /// Sends an IP packet.
    ///
    /// # Errors
    /// Fails with `EPERM` if a rule drops the packet, and with `EMSGSIZE` if it exceeds the MTU.
    pub fn send(
        &self,
        source: Ipv4Addr,
        destination: Ipv4Addr,
        protocol: u8,
        payload: &[u8],
    ) -> io::Result<()> {
        // The kernel fills in the length, the ID and the checksum.
        let mut packet = Vec::with_capacity(IP_HEADER_LEN + payload.len());
        packet.extend([VERSION_AND_LENGTH, 0, 0, 0, 0, 0, 0, 0, TTL, protocol, 0, 0]);
        packet.extend(source.octets());
        packet.extend(destination.octets());
        packet.extend_from_slice(payload);

        let next_hop = SocketAddrV4::new(destination, 0);
        self.0.send_to(&packet, &next_hop.into())?;
        Ok(())
    }
}

fn bind(kind: Type, address: Ipv4Addr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind.nonblocking(), None)?;
    socket.set_ip_transparent_v4(true)?;
    socket.bind_device(Some(b"lo"))?;
    socket.bind(&SocketAddrV4::new(address, 0).into())?;
    Ok(socket)
}
