//! Taps, through which the tunnel exchanges frames with a bridge.
//!
//! A tap is a veth pair and a packet socket. One end of the pair is a port of the bridge. The socket
//! reads the frames that the port transmits, and sends frames on the other end, so that the port
//! receives them. Each frame has a virtio-net header, for checksum and segmentation offload.
//!
//! Unlike a TUN/TAP device, this passes [large frames](large_frames), and needs no device file,
//! which some container runtimes deny to a plugin. The pair outlives the daemon, and meanwhile
//! discards its frames.

#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::net::UnixDatagram;

use nix::errno::Errno;
use nix::libc;
use socket2::{SockFilter, SockRef};

use super::netlink::{Netlink, NetlinkError};
use super::netns::NetNs;
use super::packet::{self, PacketSocket};
use super::{kernel_version, large_frames, offload, sysctl, udp};

/// The offloads that a virtio-net header can describe. The last one needs [`supports_udp_gso`].
const OFFLOADS: [&str; 8] = [
    "tx-checksum-ip-generic",
    "tx-generic-segmentation",
    "tx-scatter-gather",
    "tx-scatter-gather-fraglist",
    "tx-tcp-ecn-segmentation",
    "tx-tcp-segmentation",
    "tx-tcp6-segmentation",
    "tx-udp-segmentation",
];

/// A filter that accepts the frames that a device transmits, and not those that it receives
/// (Linux, `Documentation/networking/filter.rst`).
const ONLY_OUTGOING: [SockFilter; 4] = {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
    let packet_type = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
    let outgoing = libc::PACKET_OUTGOING as u32;
    [
        SockFilter::new((BPF_LD | BPF_ABS) as u16, 0, 0, packet_type),
        SockFilter::new((BPF_JMP | BPF_JEQ) as u16, 0, 1, outgoing),
        SockFilter::new(BPF_RET as u16, 0, 0, u32::MAX),
        SockFilter::new(BPF_RET as u16, 0, 0, 0),
    ]
};

/// Length of the header that precedes every frame (`struct virtio_net_hdr`, linux/virtio_net.h).
pub const VNET_HEADER: usize = 10;

const FLAG_NEEDS_CSUM: u8 = 1;

/// `VIRTIO_NET_HDR_GSO_*`. `GSO_ECN` is a flag that combines with the TCP types.
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const GSO_UDP_L4: u8 = 5;
const GSO_ECN: u8 = 0x80;

/// The segmentation offload type of a frame (`VIRTIO_NET_HDR_GSO_*`, linux/virtio_net.h).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Gso {
    /// An ordinary frame that needs no segmentation.
    #[default]
    None,
    /// A TCP over IPv4 super-frame.
    Tcp4,
    /// A TCP over IPv6 super-frame.
    Tcp6,
    /// A run of equally sized UDP datagrams. The last one may be shorter.
    Udp,
}

/// A decoded virtio-net header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VnetHeader {
    /// Offset of the transport header if the checksum is partial (covers only the pseudo-header).
    /// Zero if the checksum is complete.
    pub csum_start: u16,
    /// Offset of the checksum field, relative to `csum_start`.
    pub csum_offset: u16,
    /// The segmentation type.
    pub gso: Gso,
    /// Whether the TCP CWR flag is set. Only the first TCP segment may keep it.
    pub ecn: bool,
    /// Payload bytes per TCP segment or UDP datagram.
    pub gso_size: u16,
    /// Total length of the headers before the payload, in bytes.
    pub header_len: u16,
}

impl VnetHeader {
    /// Decodes a header. Returns `None` for a GSO type that we never enable.
    pub fn decode(bytes: &[u8; VNET_HEADER]) -> Option<Self> {
        let [flags, gso_type, ..] = *bytes;
        let word = |at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);

        let gso = match gso_type & !GSO_ECN {
            GSO_NONE => Gso::None,
            GSO_TCPV4 => Gso::Tcp4,
            GSO_TCPV6 => Gso::Tcp6,
            GSO_UDP_L4 => Gso::Udp,
            _ => return None,
        };

        // The checksum's position is undefined unless the checksum is partial.
        let is_partial = flags & FLAG_NEEDS_CSUM != 0;
        Some(Self {
            csum_start: if is_partial { word(6) } else { 0 },
            csum_offset: if is_partial { word(8) } else { 0 },
            gso,
            ecn: gso_type & GSO_ECN != 0,
            gso_size: word(4),
            header_len: word(2),
        })
    }

    /// Encodes the header in the kernel's format.
    pub fn encode(&self) -> [u8; VNET_HEADER] {
        let mut bytes = [0; VNET_HEADER];
        if self.csum_start != 0 {
            bytes[0] = FLAG_NEEDS_CSUM;
            bytes[6..8].copy_from_slice(&self.csum_start.to_ne_bytes());
            bytes[8..10].copy_from_slice(&self.csum_offset.to_ne_bytes());
        }

        // The remaining fields apply only to super-frames.
        bytes[1] = match self.gso {
            Gso::None => return bytes,
            Gso::Tcp4 => GSO_TCPV4,
            Gso::Tcp6 => GSO_TCPV6,
            Gso::Udp => GSO_UDP_L4,
        };
        if self.ecn {
            bytes[1] |= GSO_ECN;
        }
        bytes[2..4].copy_from_slice(&self.header_len.to_ne_bytes());
        bytes[4..6].copy_from_slice(&self.gso_size.to_ne_bytes());
        bytes
    }
}

/// Returns whether frames in both directions may be UDP super-frames.
pub fn supports_udp_gso() -> bool {
    kernel_version::is_at_least(6, 2)
}

/// An open tap. It can be used from any thread, regardless of its network namespace.
#[derive(Debug)]
pub struct Tap {
    socket: PacketSocket,
    name: String,
    /// The address of the pair's other end.
    other_end: libc::sockaddr_ll,
}

impl Tap {
    /// Opens a tap in non-blocking mode, creating its devices in `namespace` if necessary. The
    /// caller attaches the device `name` to a bridge, and brings it up.
    ///
    /// # Errors
    /// Fails if the kernel lacks veth devices or packet sockets, or permission is denied.
    pub fn open(name: &str, namespace: &NetNs) -> io::Result<Self> {
        let opened = Self::try_open(name, namespace);
        opened.map_err(|error| io::Error::other(format!("device {name}: {error}")))
    }

    fn try_open(name: &str, namespace: &NetNs) -> io::Result<Self> {
        let other = format!("{name}p");
        let indexes = ensure_pair(name, &other, namespace).map_err(io::Error::other)?;
        let [Some(port), Some(other_end)] = indexes else {
            return Err(Errno::ENODEV.into());
        };

        // The other end receives the containers' frames, and must not react to them.
        let switch = format!("net/ipv6/conf/{other}/disable_ipv6");
        sysctl::set(namespace, &[switch], "1")?;

        let kept = &OFFLOADS[..OFFLOADS.len() - usize::from(!supports_udp_gso())];
        namespace.run(|| offload::restrict_transmit_offloads(name, kept))??;

        let socket = PacketSocket::open(namespace)?;
        let options = SockRef::from(&socket);
        options.set_nonblocking(true)?;
        options.attach_filter(&ONLY_OUTGOING)?;
        udp::set_option(&options, libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;
        udp::enlarge_buffers(&options);
        // The frames that wait in one container's queue must not use up the room of all others.
        udp::request_send_buffer(&options, i32::MAX as usize / 2);
        socket.listen(port)?;
        // A new port is still down, which would make the first read or write fail.
        options.take_error()?;

        Ok(Self {
            socket,
            name: name.to_owned(),
            other_end: packet::address(other_end, 0),
        })
    }

    /// Returns the name of the bridge port.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the file descriptor, which identifies the tap for as long as it is open.
    pub fn descriptor(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Returns whether the devices still exist. A privileged process can delete them.
    pub fn is_attached(&self) -> bool {
        let mut address = packet::address(0, 0);
        let mut len = size_of_val(&address) as libc::socklen_t;

        // SAFETY: the kernel writes at most `len` bytes to `address`.
        let result = unsafe {
            libc::getsockname(self.descriptor(), (&raw mut address).cast(), &raw mut len)
        };

        // The kernel replaces the index of a deleted device with -1.
        result == 0 && address.sll_ifindex > 0
    }

    /// Replaces the contents of `buffer` with one frame, preceded by its virtio-net header.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no frame is queued, and `NetworkDown` once after the port has been
    /// down or was deleted. Any other error means that one frame was dropped, for example because
    /// it exceeds the buffer's capacity.
    pub fn read(&self, buffer: &mut Vec<u8>) -> io::Result<()> {
        buffer.clear();
        let (start, capacity) = (buffer.as_mut_ptr().cast(), buffer.capacity());

        // SAFETY: the kernel writes at most `capacity` bytes to the vector's allocation.
        let len = unsafe { libc::recv(self.descriptor(), start, capacity, libc::MSG_TRUNC) };
        let len = Errno::result(len)?.cast_unsigned();
        if len > capacity {
            return Err(Errno::EMSGSIZE.into());
        }

        // SAFETY: the kernel has initialised this many bytes.
        unsafe { buffer.set_len(len) };
        Ok(())
    }

    /// Writes one frame from several buffers. The first must start with the virtio-net header.
    ///
    /// # Errors
    /// Returns the OS error, such as `ENOBUFS` while the port is down. The frame is dropped.
    pub fn write(&self, pieces: &[IoSlice<'_>]) -> io::Result<()> {
        // SAFETY: `msghdr` is plain data for which all zeroes is a valid value.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        message.msg_name = (&raw const self.other_end).cast_mut().cast();
        message.msg_namelen = size_of_val(&self.other_end) as libc::socklen_t;
        message.msg_iov = pieces.as_ptr().cast_mut().cast();
        message.msg_iovlen = pieces.len();

        // SAFETY: an `IoSlice` is an `iovec`. The kernel only reads the address and the pieces,
        // which outlive the call.
        Errno::result(unsafe { libc::sendmsg(self.descriptor(), &raw const message, 0) })?;
        Ok(())
    }

    /// Returns the number of frames that were dropped since the last call, because too many were
    /// waiting to be read.
    ///
    /// # Errors
    /// Fails if the tap has been closed.
    pub fn take_drops(&self) -> io::Result<u32> {
        let mut counters = libc::tpacket_stats {
            tp_packets: 0,
            tp_drops: 0,
        };
        let mut len = size_of_val(&counters) as libc::socklen_t;

        // SAFETY: the kernel writes at most `len` bytes to `counters`.
        Errno::result(unsafe {
            libc::getsockopt(
                self.descriptor(),
                libc::SOL_PACKET,
                libc::PACKET_STATISTICS,
                (&raw mut counters).cast(),
                &raw mut len,
            )
        })?;
        Ok(counters.tp_drops)
    }

    /// Closes the socket, although other threads may still use the tap. They then get errors.
    ///
    /// The kernel waits some 20 ms for each packet socket that is closed. A process that exits does
    /// so one after another, whereas several threads can call this at the same time.
    ///
    /// # Errors
    /// Fails if the limit of file descriptors has been reached.
    pub fn close(&self) -> io::Result<()> {
        let placeholder = UnixDatagram::unbound()?;
        placeholder.set_nonblocking(true)?;

        let (from, to) = (placeholder.as_raw_fd(), self.descriptor());
        // SAFETY: the descriptor remains open, and is still owned by this tap.
        Errno::result(unsafe { libc::dup3(from, to, libc::O_CLOEXEC) })?;
        Ok(())
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Creates or adopts the veth pair, and returns the interface indexes of its ends.
fn ensure_pair(
    port: &str,
    other: &str,
    namespace: &NetNs,
) -> Result<[Option<u32>; 2], NetlinkError> {
    let mut netlink = Netlink::open(namespace)?;
    if netlink.link(port)?.is_none() {
        netlink.add_local_veth(port, other)?;
    }

    if large_frames::are_supported() {
        netlink.pass_large_frames(port)?;
        netlink.pass_large_frames(other)?;
    }
    netlink.set_link_up(other, "")?;

    let links = netlink.links_named([port, other])?;
    Ok(links.map(|link| Some(link?.index)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn headers_round_trip(
            csum_start in 1u16.., csum_offset: u16, kind in 1u8..4, ecn: bool,
            gso_size: u16, header_len: u16,
        ) {
            let gso = [Gso::None, Gso::Tcp4, Gso::Tcp6, Gso::Udp][usize::from(kind)];
            let header = VnetHeader { csum_start, csum_offset, gso, ecn, gso_size, header_len };
            prop_assert_eq!(VnetHeader::decode(&header.encode()), Some(header));
        }

        #[test]
        fn decoding_does_not_panic(bytes: [u8; VNET_HEADER]) {
            let _ = VnetHeader::decode(&bytes);
        }
    }
}
