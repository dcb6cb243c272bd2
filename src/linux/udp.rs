//! UDP sockets with batched I/O and segmentation offloads.
//!
//! `sendmmsg` and `recvmmsg` transfer several messages per system call. With GSO (`UDP_SEGMENT`)
//! and GRO (`UDP_GRO`), each message holds a run of equally sized datagrams; see linux/udp.h. If
//! the kernel or the device does not support these offloads, datagrams are handled individually.

#![allow(unsafe_code)]

use std::mem::{self, MaybeUninit};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, ptr};

use nix::libc;
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

/// Maximum number of datagrams in one GSO send (`UDP_MAX_SEGMENTS` in linux/udp.h, which Linux 6.9
/// raised to 128).
const MAX_SEGMENTS: usize = 64;
/// Maximum number of bytes in one send: the largest UDP payload over IPv4.
const MAX_SEND: usize = 65_507;
/// Maximum number of messages per `sendmmsg` call.
const SEND_BATCH: usize = 32;
/// Messages per `recvmmsg` call while GRO is coalescing. The total of 1 MiB fits in a core's L2
/// cache.
const RECEIVE_BATCH_GRO: usize = 16;
/// Messages per `recvmmsg` call otherwise.
const RECEIVE_BATCH: usize = 32;
/// Requested size of the socket's send and receive buffers: 10 ms of traffic at 12 Gb/s.
const SOCKET_BUFFER: usize = 16 << 20;
/// Buffer size for one control message that holds an `int`.
const CONTROL_LEN: usize = 32;

/// An outgoing message: one or more equally sized datagrams for a single destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The destination address.
    pub to: SocketAddr,
    /// The byte range to send from the caller's buffer.
    pub range: Range<usize>,
    /// Size of each datagram in bytes. The last one may be shorter.
    pub segment: usize,
    /// An opaque value that identifies this message in a [`SendFailure`].
    pub tag: usize,
}

impl Transmit {
    /// Returns the number of datagrams.
    pub fn datagrams(&self) -> usize {
        self.range.len().div_ceil(self.segment.max(1))
    }

    /// Appends `next` if both can be sent as one GSO message, and returns whether it did.
    ///
    /// The ranges must be adjacent, and only the final datagram may be shorter than the others.
    pub fn join(&mut self, next: &Self) -> bool {
        let bytes = self.range.len() + next.range.len();
        let joins = (self.to, self.tag, self.range.end) == (next.to, next.tag, next.range.start)
            && self.range.len().is_multiple_of(self.segment)
            && next.range.len() <= self.segment
            && bytes <= MAX_SEND.min(self.segment * MAX_SEGMENTS);
        if joins {
            self.range.end = next.range.end;
        }
        joins
    }

    fn needs_gso(&self) -> bool {
        self.range.len() > self.segment
    }
}

/// Datagrams that could not be sent.
#[derive(Debug)]
pub struct SendFailure {
    /// The tag of the [`Transmit`] that failed.
    pub tag: usize,
    /// The number of datagrams that were not sent.
    pub datagrams: usize,
    /// The kernel's error.
    pub error: io::Error,
}

/// An incoming message: one or more equally sized datagrams from a single source.
#[derive(Debug, Clone, Copy)]
pub struct Received {
    /// The source address.
    pub from: SocketAddr,
    /// Total length in bytes.
    pub len: usize,
    /// Size of each datagram in bytes. The last one may be shorter.
    pub segment: usize,
}

/// A UDP socket that sends and receives in batches.
#[derive(Debug)]
pub struct UdpSocket {
    socket: Socket,
    dual: bool,
    segmentation: AtomicBool,
    aggregation: bool,
}

impl UdpSocket {
    /// Binds to `port` on one address, or on all IPv4 and IPv6 addresses if `address` is `None`.
    ///
    /// The socket never fragments, and uses GSO and GRO where available.
    ///
    /// # Errors
    /// Fails if the port is in use or the address is not local.
    pub fn bind(address: Option<IpAddr>, port: u16) -> io::Result<Self> {
        match address {
            Some(address) => Self::bind_to(SocketAddr::new(address, port)),
            // Fall back to IPv4 on hosts without IPv6.
            None => Self::bind_to(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port))
                .or_else(|_| Self::bind_to(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port))),
        }
    }

    /// Wraps a bound, single-family socket without changing its options. GSO and GRO are not used.
    pub const fn of(socket: Socket) -> Self {
        Self {
            socket,
            dual: false,
            segmentation: AtomicBool::new(false),
            aggregation: false,
        }
    }

    fn bind_to(address: SocketAddr) -> io::Result<Self> {
        let dual = address.is_ipv6();
        let socket = Socket::new(
            Domain::for_address(address),
            Type::DGRAM.cloexec(),
            Some(Protocol::UDP),
        )?;
        if dual {
            socket.set_only_v6(false)?;
            set_option(
                &socket,
                libc::IPPROTO_IPV6,
                libc::IPV6_MTU_DISCOVER,
                libc::IPV6_PMTUDISC_PROBE,
            )?;
        }
        // Set DF and ignore the kernel's ICMP-based path MTU. Our own probes determine the MTU.
        set_option(
            &socket,
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            libc::IP_PMTUDISC_PROBE,
        )?;
        enlarge_buffers(&socket);
        let aggregation = set_option(&socket, libc::SOL_UDP, libc::UDP_GRO, 1).is_ok();
        let segmentation = set_option(&socket, libc::SOL_UDP, libc::UDP_SEGMENT, 0).is_ok();
        socket.bind(&address.into())?;
        Ok(Self {
            socket,
            dual,
            segmentation: AtomicBool::new(segmentation),
            aggregation,
        })
    }

    /// Returns the address to which the socket is bound.
    ///
    /// # Errors
    /// Fails if `getsockname` fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket
            .local_addr()?
            .as_socket()
            .ok_or_else(|| io::Error::other("expected an IP address"))
    }

    /// Returns whether GSO is enabled.
    pub fn segmentation(&self) -> bool {
        self.segmentation.load(Ordering::Relaxed)
    }

    /// Returns whether GRO is enabled.
    pub fn aggregation(&self) -> bool {
        self.aggregation
    }

    /// Enables or disables GSO.
    pub fn set_segmentation(&self, on: bool) {
        self.segmentation.store(on, Ordering::Relaxed);
    }

    /// Sends `transmits`, calling `failed` for datagrams that cannot be sent.
    ///
    /// Never blocks. If the socket's send buffer is full, datagrams fail with `WouldBlock`.
    pub fn send(&self, buffer: &[u8], transmits: &[Transmit], mut failed: impl FnMut(SendFailure)) {
        let mut rest = transmits;
        while let Some(first) = rest.first() {
            if !self.segmentation() && first.needs_gso() {
                self.send_without_gso(buffer, first, &mut failed);
                rest = &rest[1..];
                continue;
            }
            let singles = if self.segmentation() {
                rest.len()
            } else {
                rest.iter().take_while(|one| !one.needs_gso()).count()
            };
            let batch = &rest[..singles.min(SEND_BATCH)];
            match self.send_batch(buffer, batch) {
                Ok(sent) => rest = &rest[sent.max(1)..],
                Err(error) => {
                    rest = &rest[1..];
                    self.recover(buffer, first, error, &mut failed);
                }
            }
        }
    }

    /// Sends one datagram without blocking.
    ///
    /// # Errors
    /// Returns the OS error, such as `EMSGSIZE` if the datagram exceeds the device's MTU.
    pub fn send_one(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.socket
            .send_to_with_flags(datagram, &self.mapped(to).into(), libc::MSG_DONTWAIT)
            .map(drop)
    }

    fn recover(
        &self,
        buffer: &[u8],
        transmit: &Transmit,
        error: io::Error,
        failed: &mut impl FnMut(SendFailure),
    ) {
        let needs_gso = transmit.needs_gso();
        match error.raw_os_error() {
            Some(libc::EINTR) => self.send_without_gso(buffer, transmit, failed),
            // GSO requires checksum offload, which this device lacks (see `udp_send_skb`).
            Some(libc::EIO) if needs_gso => {
                self.set_segmentation(false);
                self.send_without_gso(buffer, transmit, failed);
            }
            // Datagrams that are rejected as a GSO message may still be accepted individually.
            Some(libc::EINVAL | libc::EMSGSIZE) if needs_gso => {
                self.send_without_gso(buffer, transmit, failed);
            }
            _ => failed(SendFailure {
                tag: transmit.tag,
                datagrams: transmit.datagrams(),
                error,
            }),
        }
    }

    fn send_without_gso(
        &self,
        buffer: &[u8],
        transmit: &Transmit,
        failed: &mut impl FnMut(SendFailure),
    ) {
        for start in transmit.range.clone().step_by(transmit.segment.max(1)) {
            let end = transmit.range.end.min(start + transmit.segment);
            if let Err(error) = self.send_one(transmit.to, &buffer[start..end]) {
                failed(SendFailure {
                    tag: transmit.tag,
                    datagrams: 1,
                    error,
                });
            }
        }
    }

    fn send_batch(&self, buffer: &[u8], batch: &[Transmit]) -> io::Result<usize> {
        let mut addresses = [const { MaybeUninit::<SockAddr>::uninit() }; SEND_BATCH];
        let mut iovecs = [const { MaybeUninit::<libc::iovec>::uninit() }; SEND_BATCH];
        let mut controls = [const { MaybeUninit::<Control>::uninit() }; SEND_BATCH];
        let mut messages = [const { MaybeUninit::<libc::mmsghdr>::uninit() }; SEND_BATCH];
        let count = batch.len().min(SEND_BATCH);
        for (at, transmit) in batch.iter().take(count).enumerate() {
            let data = &buffer[transmit.range.clone()];
            let address = addresses[at].write(self.mapped(transmit.to).into());
            let iovec = iovecs[at].write(libc::iovec {
                iov_base: data.as_ptr().cast_mut().cast(),
                iov_len: data.len(),
            });
            // SAFETY: `msghdr` is plain data for which all zeroes is a valid value.
            let mut header: libc::msghdr = unsafe { mem::zeroed() };
            header.msg_name = address.as_ptr().cast_mut().cast();
            header.msg_namelen = address.len();
            header.msg_iov = iovec;
            header.msg_iovlen = 1;
            if transmit.needs_gso() {
                let control = controls[at].write(Control::new());
                header.msg_control = control.0.as_mut_ptr().cast();
                #[expect(clippy::cast_possible_truncation, reason = "below 64 KiB")]
                {
                    header.msg_controllen = control.put_segment(transmit.segment as u16);
                }
            }
            messages[at].write(libc::mmsghdr {
                msg_hdr: header,
                msg_len: 0,
            });
        }
        #[expect(clippy::cast_possible_truncation, reason = "at most SEND_BATCH")]
        // SAFETY: the first `count` messages are initialised, and all that they point to lives
        // in this frame or in `buffer` until the call returns; the kernel only reads it.
        let sent = unsafe {
            libc::sendmmsg(
                self.socket.as_raw_fd(),
                messages.as_mut_ptr().cast(),
                count as libc::c_uint,
                libc::MSG_DONTWAIT as _,
            )
        };
        usize::try_from(sent).map_err(|_| io::Error::last_os_error())
    }

    /// Receives pending messages without blocking, and returns how many entries of `buffers` were
    /// filled.
    ///
    /// # Errors
    /// Returns `WouldBlock` if there are none, or any other OS error.
    pub fn receive(&self, buffers: &mut ReceiveBuffers) -> io::Result<usize> {
        self.receive_with(buffers, libc::MSG_DONTWAIT)
    }

    /// Like [`receive`](Self::receive), but blocks until a message arrives or [`wake`](Self::wake)
    /// is called.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn wait(&self, buffers: &mut ReceiveBuffers) -> io::Result<usize> {
        self.receive_with(buffers, libc::MSG_WAITFORONE)
    }

    /// Shuts the socket down and wakes all blocked receivers. The socket is unusable afterwards.
    pub fn wake(&self) {
        // On an unconnected socket, `shutdown` fails but still wakes waiting threads (see
        // `inet_shutdown`).
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    fn receive_with(&self, buffers: &mut ReceiveBuffers, flags: libc::c_int) -> io::Result<usize> {
        let wanted = if buffers.aggregated {
            RECEIVE_BATCH_GRO
        } else {
            RECEIVE_BATCH
        };
        let mut messages = [const { MaybeUninit::<libc::mmsghdr>::uninit() }; RECEIVE_BATCH];
        let mut iovecs = [const { MaybeUninit::<libc::iovec>::uninit() }; RECEIVE_BATCH];
        for (at, data) in buffers.data.iter_mut().take(wanted).enumerate() {
            data.clear();
            data.reserve(buffers.each);
            let iovec = iovecs[at].write(libc::iovec {
                iov_base: data.as_mut_ptr().cast(),
                iov_len: buffers.each,
            });
            // SAFETY: `msghdr` is plain data for which all zeroes is a valid value.
            let mut header: libc::msghdr = unsafe { mem::zeroed() };
            header.msg_name = (&raw mut buffers.addresses[at]).cast();
            header.msg_namelen = SIZE_OF_STORAGE;
            header.msg_iov = iovec;
            header.msg_iovlen = 1;
            header.msg_control = buffers.controls[at].0.as_mut_ptr().cast();
            header.msg_controllen = CONTROL_LEN;
            messages[at].write(libc::mmsghdr {
                msg_hdr: header,
                msg_len: 0,
            });
        }
        #[expect(clippy::cast_possible_truncation, reason = "at most RECEIVE_BATCH")]
        // SAFETY: the first `wanted` messages are initialised; the buffers, addresses and control
        // areas they point to are borrowed mutably, and live until the call returns.
        let count = unsafe {
            libc::recvmmsg(
                self.socket.as_raw_fd(),
                messages.as_mut_ptr().cast(),
                wanted as libc::c_uint,
                flags as _,
                ptr::null_mut(),
            )
        };
        let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
        buffers.aggregated = false;
        for (at, message) in messages.iter().take(count).enumerate() {
            // SAFETY: the first `wanted` messages were initialised above, and `count <= wanted`.
            let message = unsafe { message.assume_init_ref() };
            let len = (message.msg_len as usize).min(buffers.each);
            // SAFETY: the capacity is at least `each`, and the kernel has initialised `len` bytes.
            unsafe { buffers.data[at].set_len(len) };
            let segment = buffers.controls[at].segment(message.msg_hdr.msg_controllen);
            let segment = segment.unwrap_or(len).clamp(1, len.max(1));
            buffers.aggregated |= segment < len;
            buffers.received[at] = Received {
                from: parse_address(&buffers.addresses[at]),
                len,
                segment,
            };
        }
        Ok(count)
    }

    fn mapped(&self, address: SocketAddr) -> SocketAddr {
        match address {
            SocketAddr::V4(v4) if self.dual => {
                SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port())
            }
            _ => address,
        }
    }
}

impl AsRawFd for UdpSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

impl AsFd for UdpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Reusable buffers for one batch of incoming messages.
pub struct ReceiveBuffers {
    data: Vec<Vec<u8>>,
    each: usize,
    addresses: Vec<libc::sockaddr_storage>,
    controls: Vec<Control>,
    received: Vec<Received>,
    aggregated: bool,
}

impl ReceiveBuffers {
    /// Creates buffers of `each` bytes per message. Longer messages are truncated, and with GRO a
    /// message holds up to 65,535 bytes. Pages become resident only when they are used.
    pub fn of(each: usize) -> Self {
        let nowhere = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0);
        Self {
            data: vec![Vec::new(); RECEIVE_BATCH],
            each,
            // SAFETY: `sockaddr_storage` is plain data for which all zeroes is a valid value.
            addresses: vec![unsafe { mem::zeroed() }; RECEIVE_BATCH],
            controls: vec![Control::new(); RECEIVE_BATCH],
            received: vec![
                Received {
                    from: nowhere,
                    len: 0,
                    segment: 1
                };
                RECEIVE_BATCH
            ],
            aggregated: false,
        }
    }

    /// Returns the metadata and payload of the entry at index `at`.
    pub fn entry(&mut self, at: usize) -> (Received, &mut [u8]) {
        (self.received[at], &mut self.data[at])
    }

    /// Returns the vector that holds the payload of an entry. The caller may swap it for another.
    pub fn buffer(&mut self, at: usize) -> &mut Vec<u8> {
        &mut self.data[at]
    }
}

/// A control message buffer with the alignment that cmsg(3) requires.
#[derive(Clone, Copy)]
#[repr(align(8))]
struct Control([u8; CONTROL_LEN]);

impl Control {
    const fn new() -> Self {
        Self([0; CONTROL_LEN])
    }

    /// Writes a `UDP_SEGMENT` control message and returns its length.
    fn put_segment(&mut self, size: u16) -> usize {
        // SAFETY: CMSG_LEN and CMSG_SPACE are pure arithmetic.
        let (len, space) = unsafe { (libc::CMSG_LEN(2) as usize, libc::CMSG_SPACE(2) as usize) };
        let header = mem::offset_of!(libc::cmsghdr, cmsg_len);
        self.0[header..header + size_of::<usize>()].copy_from_slice(&len.to_ne_bytes());
        let level = mem::offset_of!(libc::cmsghdr, cmsg_level);
        self.0[level..level + 4].copy_from_slice(&libc::SOL_UDP.to_ne_bytes());
        let kind = mem::offset_of!(libc::cmsghdr, cmsg_type);
        self.0[kind..kind + 4].copy_from_slice(&libc::UDP_SEGMENT.to_ne_bytes());
        let data = len - 2;
        self.0[data..data + 2].copy_from_slice(&size.to_ne_bytes());
        space
    }

    /// Returns the GRO segment size, if the first `used` bytes hold a `UDP_GRO` control message.
    fn segment(&self, used: usize) -> Option<usize> {
        // SAFETY: CMSG_LEN is pure arithmetic.
        let data = unsafe { libc::CMSG_LEN(0) as usize };
        if used < data + 4 {
            return None;
        }
        let int = |at: usize| -> Option<i32> {
            Some(i32::from_ne_bytes(self.0.get(at..at + 4)?.try_into().ok()?))
        };
        let level = int(mem::offset_of!(libc::cmsghdr, cmsg_level))?;
        let kind = int(mem::offset_of!(libc::cmsghdr, cmsg_type))?;
        if (level, kind) != (libc::SOL_UDP, libc::UDP_GRO) {
            return None;
        }
        usize::try_from(int(data)?).ok().filter(|&size| size > 0)
    }
}

#[expect(clippy::cast_possible_truncation, reason = "128 bytes")]
const SIZE_OF_STORAGE: libc::socklen_t = size_of::<libc::sockaddr_storage>() as libc::socklen_t;

/// Converts a socket address, turning IPv4-mapped IPv6 addresses into IPv4.
fn parse_address(storage: &libc::sockaddr_storage) -> SocketAddr {
    let mut copy = SockAddrStorage::zeroed();
    // SAFETY: a `SockAddrStorage` is a `sockaddr_storage`.
    unsafe { *copy.view_as() = *storage };
    // SAFETY: the storage was zero-initialised and then written only by the kernel. The exact
    // length matters only for Unix socket paths.
    let address = unsafe { SockAddr::new(copy, SIZE_OF_STORAGE) }.as_socket();
    let mapped = |ip: IpAddr| ip.is_ipv6() && ip.to_canonical().is_ipv4();
    match address {
        Some(address) if mapped(address.ip()) => {
            SocketAddr::new(address.ip().to_canonical(), address.port())
        }
        Some(address) => address,
        None => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0),
    }
}

pub(super) fn enlarge_buffers(socket: &Socket) {
    #[expect(clippy::cast_possible_wrap, reason = "16 MiB")]
    #[expect(clippy::cast_possible_truncation, reason = "16 MiB")]
    let size = SOCKET_BUFFER as libc::c_int;
    // The FORCE options bypass the system limit but need CAP_NET_ADMIN. Without it, the size is
    // capped at the limit.
    if set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, size).is_err() {
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER);
    }
    if set_option(socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, size).is_err() {
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER);
    }
}

pub(super) fn set_option(
    socket: &Socket,
    level: libc::c_int,
    name: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    #[expect(clippy::cast_possible_truncation, reason = "4 bytes")]
    // SAFETY: the option's value is an int that outlives the call.
    let set = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const value).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if set < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    use super::*;

    fn pair() -> (UdpSocket, UdpSocket, SocketAddr) {
        let one = UdpSocket::bind(None, 0).unwrap();
        let two = UdpSocket::bind(None, 0).unwrap();
        let to = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), two.local_addr().unwrap().port());
        (one, two, to)
    }

    fn receive_all(socket: &UdpSocket, total: usize) -> Vec<Vec<u8>> {
        let mut buffers = ReceiveBuffers::of(65_535);
        let (mut datagrams, mut bytes) = (Vec::new(), 0);
        while bytes < total {
            let mut fds = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
            assert_eq!(poll(&mut fds, PollTimeout::from(2000u16)), Ok(1));
            for at in 0..socket.receive(&mut buffers).unwrap() {
                let (received, data) = buffers.entry(at);
                assert!(received.from.is_ipv4());
                bytes += received.len;
                datagrams.extend(data.chunks(received.segment).map(<[u8]>::to_vec));
            }
        }
        datagrams
    }

    fn sends_arrive(segmentation: bool) {
        let (one, two, to) = pair();
        one.set_segmentation(segmentation);
        let buffer: Vec<u8> = (0..10_500u32).map(|i| (i / 1000) as u8).collect();
        let transmits = [0..4000, 4000..10_500].map(|range| Transmit {
            to,
            range,
            segment: 1000,
            tag: 7,
        });
        one.send(&buffer, &transmits, |failure| panic!("{failure:?}"));
        let datagrams = receive_all(&two, buffer.len());
        assert_eq!(datagrams.len(), 11);
        assert_eq!(datagrams.concat(), buffer);
    }

    #[test]
    fn gso_messages_arrive_as_separate_datagrams() {
        sends_arrive(true);
    }

    #[test]
    fn messages_are_split_when_gso_is_disabled() {
        sends_arrive(false);
    }

    #[test]
    fn send_failure_is_reported_and_does_not_stop_the_batch() {
        let (one, two, to) = pair();
        // Sending to the broadcast address fails without SO_BROADCAST.
        let nowhere = SocketAddr::new(Ipv4Addr::BROADCAST.into(), to.port());
        let transmits = [(nowhere, 1), (to, 2)].map(|(to, tag)| Transmit {
            to,
            range: 0..100,
            segment: 40 * tag,
            tag,
        });
        let mut failures = Vec::new();
        let failed = |failure: SendFailure| failures.push((failure.tag, failure.datagrams));
        one.send(&[0; 100], &transmits, failed);
        assert_eq!(failures, [(1, 3)]);
        assert_eq!(receive_all(&two, 100).len(), 2);
    }
}
