//! A packet socket for the IGMP and MLD messages by which multicast listeners are discovered.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{MsgFlags, recv};
use socket2::{SockFilter, SockRef};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::netns::NetNs;
use super::packet::PacketSocket;
use super::udp;

/// `PACKET_STATISTICS` (linux/if_packet.h).
const PACKET_STATISTICS: libc::c_int = 6;

const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
const LOAD_HALF: u16 = (libc::BPF_LD | libc::BPF_H | libc::BPF_ABS) as u16;
const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

/// A classic BPF program (linux/filter.h) that passes IGMP, and IPv6 with a hop-by-hop header.
///
/// The two numbers of a jump are how many instructions to skip if it matches, and if it does not.
const FILTER: [SockFilter; 9] = [
    // The EtherType.
    SockFilter::new(LOAD_HALF, 0, 0, 12),
    SockFilter::new(JUMP_IF_EQUAL, 0, 2, libc::ETH_P_IP as u32),
    // The IPv4 protocol.
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 9),
    SockFilter::new(JUMP_IF_EQUAL, 3, 4, libc::IPPROTO_IGMP as u32),
    SockFilter::new(JUMP_IF_EQUAL, 0, 3, libc::ETH_P_IPV6 as u32),
    // The IPv6 next header. MLD always has a router alert option (RFC 3810, section 5).
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 6),
    SockFilter::new(JUMP_IF_EQUAL, 0, 1, libc::IPPROTO_HOPOPTS as u32),
    // Pass the whole frame, or nothing.
    SockFilter::new(RETURN, 0, 0, u32::MAX),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// Receives the IGMP and MLD messages that a bridge floods, and sends frames on its ports.
///
/// A bridge does not pass forwarded unicast frames to its own device, so the socket costs them
/// nothing.
#[derive(Debug)]
pub struct IgmpSocket(AsyncFd<PacketSocket>);

impl IgmpSocket {
    /// Opens a socket on the bridge with this name. Must be called within the async runtime.
    ///
    /// # Errors
    /// Returns `ENODEV` if the bridge does not exist.
    pub fn open(namespace: &NetNs, bridge: &str) -> io::Result<Self> {
        let socket = PacketSocket::open(namespace)?;
        let options = SockRef::from(&socket);
        options.attach_filter(&FILTER)?;
        options.set_nonblocking(true)?;
        // All containers respond to a query at about the same time.
        udp::enlarge_buffers(&options);

        // Bind last, so that no frame is queued before the filter is in place.
        socket.listen(index_of(&socket, bridge)?)?;
        // SAFETY: a `PacketSocket` keeps the same descriptor open until it is dropped.
        Ok(Self(unsafe { AsyncFd::register(socket) }?))
    }

    /// Waits until [`try_receive`](Self::try_receive) may have a frame or an error.
    pub async fn readable(&self) -> io::Result<()> {
        let peek =
            |socket: &PacketSocket| Ok(recv(socket.as_raw_fd(), &mut [], MsgFlags::MSG_PEEK)?);
        let interest = Interest::READABLE | Interest::ERROR;
        self.0.async_io(interest, peek).await.map(drop)
    }

    /// Reads a frame into `buffer`, or returns `None` if there is none.
    ///
    /// # Errors
    /// Returns `ENETDOWN` if the bridge went down or was deleted.
    pub fn try_receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<Option<&'a [u8]>> {
        match recv(self.0.as_raw_fd(), buffer, MsgFlags::empty()) {
            Ok(length) => Ok(Some(&buffer[..length])),
            Err(Errno::EAGAIN) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Returns whether the receive buffer has overflowed since the last call.
    pub fn take_loss(&self) -> io::Result<bool> {
        // `struct tpacket_stats`: reading it resets the counters.
        let mut statistics = [0_u32; 2];
        let mut length = size_of_val(&statistics) as libc::socklen_t;

        // SAFETY: the pointer and the length describe `statistics`, which outlives the call.
        let result = unsafe {
            libc::getsockopt(
                self.0.as_raw_fd(),
                libc::SOL_PACKET,
                PACKET_STATISTICS,
                statistics.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        Errno::result(result)?;

        let [_received, dropped] = statistics;
        Ok(dropped > 0)
    }

    /// Sends a frame, including its Ethernet header, on the device with this name.
    pub fn send(&self, device: &str, frame: &[u8]) -> io::Result<()> {
        let socket = self.0.get_ref();
        socket.send(index_of(socket, device)?, frame)
    }
}

/// Looks up a device in the socket's namespace. Unlike netlink, this takes no lock in the kernel.
fn index_of(socket: &PacketSocket, name: &str) -> io::Result<u32> {
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_ifindex: 0 },
    };
    for (slot, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *slot = byte as libc::c_char;
    }

    // SAFETY: `SIOCGIFINDEX` reads and writes one `ifreq`, which outlives the call.
    let result = unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCGIFINDEX as _,
            &raw mut request,
        )
    };
    Errno::result(result)?;

    // SAFETY: this field was initialised above, and is the one that the kernel sets.
    Ok(unsafe { request.ifr_ifru.ifru_ifindex } as u32)
}
