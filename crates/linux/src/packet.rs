//! Packet sockets for raw Ethernet frames (packet(7)).

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use socket2::SockRef;

use super::netns::NetNs;
use super::udp;

/// A socket that sends raw frames on the devices of one namespace.
///
/// It receives nothing until it is bound to a device, so a send-only socket adds no per-packet
/// cost.
#[derive(Debug)]
pub struct PacketSocket {
    fd: OwnedFd,
}

impl PacketSocket {
    /// Opens a send-only socket in `namespace`.
    pub fn open(namespace: &NetNs) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC;
        let fd = namespace.run(|| socket(AddressFamily::Packet, SockType::Raw, flags, None))??;
        Ok(Self { fd })
    }

    /// Opens a socket for IPv4 on one device. Frames in both directions are preceded by a
    /// virtio-net header.
    ///
    /// # Errors
    /// Fails if the kernel lacks packet sockets or the device does not exist.
    pub fn open_with_offloads(namespace: &NetNs, interface: u32) -> io::Result<Self> {
        let socket = Self::open(namespace)?;
        let options = SockRef::from(&socket);
        udp::set_option(&options, libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;

        // A thousand hosts may send probes or responses at once, and the default buffers hold only
        // about a hundred frames.
        udp::enlarge_buffers(&options);

        socket.bind(interface, libc::ETH_P_IP as u16)?;
        Ok(socket)
    }

    /// Starts receiving all frames on the device with this index.
    pub fn listen(&self, interface: u32) -> io::Result<()> {
        self.bind(interface, libc::ETH_P_ALL as u16)
    }

    fn bind(&self, interface: u32, protocol: u16) -> io::Result<()> {
        let address = address(interface, protocol);
        // SAFETY: the pointer and the length describe `address`, which outlives the call; the
        // kernel only reads it.
        let result = unsafe {
            libc::bind(
                self.fd.as_raw_fd(),
                (&raw const address).cast(),
                size_of_val(&address) as libc::socklen_t,
            )
        };
        Errno::result(result)?;
        Ok(())
    }

    /// Sends a frame, including its Ethernet header, on the device with this index.
    pub fn send(&self, interface: u32, frame: &[u8]) -> io::Result<()> {
        let address = address(interface, 0);
        // SAFETY: both buffers are passed with their correct lengths and outlive the call. The
        // kernel only reads them.
        let result = unsafe {
            libc::sendto(
                self.fd.as_raw_fd(),
                frame.as_ptr().cast(),
                frame.len(),
                0,
                (&raw const address).cast(),
                size_of_val(&address) as libc::socklen_t,
            )
        };
        Errno::result(result)?;
        Ok(())
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl AsRawFd for PacketSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

pub(crate) fn address(interface: u32, protocol: u16) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: protocol.to_be(),
        sll_ifindex: interface as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0; 8],
    }
}
