//! Raw Ethernet frames (packet(7)).

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use socket2::SockRef;

use super::netns::NetNs;
use super::udp;

/// A socket that sends whole frames out of the devices of one namespace. Unless told to listen it
/// receives nothing, and so costs nothing.
#[derive(Debug)]
pub struct PacketSocket {
    fd: OwnedFd,
}

impl PacketSocket {
    /// Opens a socket in this namespace that only sends.
    pub fn open(namespace: &NetNs) -> io::Result<Self> {
        let (family, kind) = (AddressFamily::Packet, SockType::Raw);
        let opened = namespace.run(|| socket(family, kind, SockFlag::SOCK_CLOEXEC, None))?;
        Ok(Self { fd: opened? })
    }

    /// Opens a socket for the IPv4 packets of one device whose frames, both ways, begin with the offload
    /// header of virtio: [`VnetHeader`](super::tap::VnetHeader).
    ///
    /// # Errors
    /// When the kernel has no such sockets, or the device is gone.
    pub fn open_with_offloads(namespace: &NetNs, interface: u32) -> io::Result<Self> {
        let socket = Self::open(namespace)?;
        let options = SockRef::from(&socket);
        udp::set_option(&options, libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;
        // A thousand hosts may probe or answer at once. The usual buffers take about a hundred frames.
        udp::enlarge_buffers(&options);
        socket.bind(interface, libc::ETH_P_IP as u16)?;
        Ok(socket)
    }

    /// Receives from now on every frame that passes the device of this number.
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

    /// Sends one frame, beginning with its Ethernet header, out of the device of this number.
    pub fn send(&self, interface: u32, frame: &[u8]) -> io::Result<()> {
        let address = address(interface, 0);
        // SAFETY: both pointers come with the lengths of what they point to, which outlives the
        // call; the kernel only reads it.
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

fn address(interface: u32, protocol: u16) -> libc::sockaddr_ll {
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
