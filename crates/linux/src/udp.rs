//! UDP sockets with batched I/O and segmentation offloads.
//!
//! `sendmmsg` and `recvmmsg` transfer several messages per system call. With GSO (`UDP_SEGMENT`)
//! and GRO (`UDP_GRO`), each message holds a run of equally sized datagrams; see linux/udp.h. If
//! the kernel or the device does not support these offloads, datagrams are handled individually.

#![allow(unsafe_code)]

use std::mem::{self, MaybeUninit, offset_of};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, ptr};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

use super::arrival;
use super::fd_store::{self, Entry, Stored};

/// Maximum number of datagrams in one GSO send (`UDP_MAX_SEGMENTS` in linux/udp.h, which Linux 6.9
/// raised to 128).
const MAX_GSO_DATAGRAMS: usize = 64;
/// Maximum number of bytes in one send: the largest UDP payload over IPv4.
const MAX_SEND: usize = 65_507;
/// Maximum number of messages per `sendmmsg` call.
const SEND_BATCH: usize = 32;
/// Messages per `recvmmsg` call while GRO is coalescing. The total of 512 KiB fits in a core's L2
/// cache.
const RECEIVE_BATCH_GRO: usize = 8;
/// Messages per `recvmmsg` call otherwise.
const RECEIVE_BATCH: usize = 32;
/// Requested size of the socket's send and receive buffers: 10 ms of traffic at 12 Gb/s.
const SOCKET_BUFFER: usize = 16 << 20;
/// Buffer size for one control message, of which that with the arrival interface is the largest.
const CONTROL_LEN: usize = arrival::CONTROL_LEN;
/// Offsets in a control message.
const LEVEL_OFFSET: usize = offset_of!(libc::cmsghdr, cmsg_level);
const TYPE_OFFSET: usize = offset_of!(libc::cmsghdr, cmsg_type);

/// An outgoing message: one or more equally sized datagrams for a single destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The destination address.
    pub to: SocketAddr,
    /// The byte range to send from the caller's buffer.
    pub range: Range<usize>,
    /// Size of each datagram in bytes. The last one may be shorter.
    pub datagram_size: usize,
    /// An opaque value that identifies this message in a [`SendFailure`].
    pub tag: usize,
}

impl Transmit {
    /// Returns the number of datagrams.
    pub(crate) fn datagrams(&self) -> usize {
        self.range.len().div_ceil(self.datagram_size.max(1))
    }

    /// Appends `next` if both can be sent as one GSO message, and returns whether it did.
    ///
    /// The ranges must be adjacent, and only the final datagram may be shorter than the others.
    pub fn join(&mut self, next: &Self) -> bool {
        let is_continuation =
            self.to == next.to && self.tag == next.tag && self.range.end == next.range.start;
        if !is_continuation {
            return false;
        }

        // The kernel splits the message at every multiple of the datagram size.
        let ends_with_full_datagram = self.range.len().is_multiple_of(self.datagram_size);
        if !ends_with_full_datagram || next.range.len() > self.datagram_size {
            return false;
        }

        let max_len = MAX_SEND.min(self.datagram_size * MAX_GSO_DATAGRAMS);
        if self.range.len() + next.range.len() > max_len {
            return false;
        }

        self.range.end = next.range.end;
        true
    }

    fn needs_gso(&self) -> bool {
        self.range.len() > self.datagram_size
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
    /// The index of the arrival interface after [`arrival::enable`], and otherwise zero.
    pub interface: u32,
    /// Size of each datagram in bytes. The last one may be shorter.
    pub datagram_size: usize,
}

/// A UDP socket that sends and receives in batches.
#[derive(Debug)]
pub struct UdpSocket {
    socket: Socket,
    /// Whether this is an IPv6 socket, which reaches IPv4 hosts through mapped addresses.
    is_dual_stack: bool,
    /// Cleared when a device turns out not to support GSO. Shared with the socket's senders.
    gso: Arc<AtomicBool>,
    gro: bool,
    entry: Entry,
}

impl UdpSocket {
    /// Binds to `port` on one address, or on all IPv4 and IPv6 addresses if `address` is `None`.
    ///
    /// The socket never fragments, uses GSO and GRO where available, and outlives the daemon.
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
    pub fn of(Stored { socket, entry }: Stored<Socket>) -> Self {
        Self {
            socket,
            is_dual_stack: false,
            gso: Arc::default(),
            gro: false,
            entry,
        }
    }

    /// Opens a socket that sends from the same address and port, with a send buffer of its own.
    /// This socket continues to receive all datagrams.
    ///
    /// # Errors
    /// Fails if the socket cannot be created, for example because too many files are open.
    pub fn open_sender(&self) -> io::Result<Self> {
        let address = self.local_addr()?;
        let sender = Self {
            gso: self.gso.clone(),
            ..Self::configure(open(address)?, address)?
        };

        // Only broadcasts reach a sender, and nothing reads them.
        sender.socket.set_recv_buffer_size(0)?;
        sender.socket.set_reuse_port(true)?;
        sender.socket.bind(&address.into())?;
        Ok(sender)
    }

    /// Prepares the socket for [`open_sender`](Self::open_sender).
    ///
    /// # Errors
    /// Fails if the kernel does not support `SO_REUSEPORT` with a BPF program.
    pub fn allow_senders(&self) -> io::Result<()> {
        // Setting this only after binding means that a second daemon still finds the port in use.
        self.socket.set_reuse_port(true)?;

        // The first sender creates the group, which outlives it. The program selects the member
        // that receives a datagram: always the first, which is this socket.
        let sender = self.open_sender()?;
        let mut first_member = libc::sock_filter {
            code: (libc::BPF_RET | libc::BPF_K) as u16,
            jt: 0,
            jf: 0,
            k: 0,
        };
        let program = libc::sock_fprog {
            len: 1,
            filter: &raw mut first_member,
        };
        Ok(setsockopt(
            &sender.socket,
            sockopt::AttachReusePortCbpf,
            &program,
        )?)
    }

    fn bind_to(address: SocketAddr) -> io::Result<Self> {
        let Stored { socket, entry } = fd_store::bind("tunnel", address, || {
            let socket = open(address)?;
            socket.bind(&address.into())?;
            Ok(socket)
        })?;
        Ok(Self {
            entry,
            ..Self::configure(socket, address)?
        })
    }

    fn configure(socket: Socket, address: SocketAddr) -> io::Result<Self> {
        let is_dual_stack = address.is_ipv6();
        forbid_fragmentation(&socket, is_dual_stack)?;
        enlarge_buffers(&socket);

        // Senders need GRO too, because the kernel asks any member of the group whether to use it.
        let gro = set_option(&socket, libc::SOL_UDP, libc::UDP_GRO, 1).is_ok();
        // A GSO size of zero changes nothing, and only tests for support. Each message that needs
        // GSO carries its own size.
        let gso = set_option(&socket, libc::SOL_UDP, libc::UDP_SEGMENT, 0).is_ok();

        Ok(Self {
            socket,
            is_dual_stack,
            gso: Arc::new(AtomicBool::new(gso)),
            gro,
            entry: Entry::default(),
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

    /// Returns whether the next daemon is going to get the socket.
    pub fn is_passed_on(&self) -> bool {
        self.entry.is_passed_on()
    }

    /// Returns whether GSO is enabled.
    pub fn has_gso(&self) -> bool {
        self.gso.load(Ordering::Relaxed)
    }

    /// Returns whether GRO is enabled.
    pub fn has_gro(&self) -> bool {
        self.gro
    }

    /// Returns the sent bytes that have not left the host, including the kernel's overhead.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn unsent(&self) -> io::Result<usize> {
        Ok(memory_info(self, libc::SK_MEMINFO_WMEM_ALLOC)? as usize)
    }

    /// Returns the number of incoming messages that the kernel has dropped. It wraps around.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn receive_drops(&self) -> io::Result<u32> {
        memory_info(self, libc::SK_MEMINFO_DROPS)
    }

    /// Returns the limit for [`unsent`](Self::unsent), at which sending fails.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn send_buffer_size(&self) -> io::Result<usize> {
        self.socket.send_buffer_size()
    }

    /// Sets the limit for [`unsent`](Self::unsent), as far as the system allows.
    pub fn set_send_buffer_size(&self, size: usize) {
        // The kernel doubles the value.
        request_send_buffer(&self.socket, size / 2);
    }

    /// Sends `transmits`, calling `failed` for datagrams that cannot be sent.
    ///
    /// Never blocks. If the socket's send buffer is full, datagrams fail with `WouldBlock`.
    pub fn send(&self, buffer: &[u8], transmits: &[Transmit], mut failed: impl FnMut(SendFailure)) {
        let mut rest = transmits;
        while let Some(first) = rest.first() {
            let has_gso = self.has_gso();
            if first.needs_gso() && !has_gso {
                self.send_without_gso(buffer, first, &mut failed);
                rest = &rest[1..];
                continue;
            }

            // Without GSO, a batch ends before the next message that has to be split.
            let batch_len = rest
                .iter()
                .take(SEND_BATCH)
                .take_while(|transmit| has_gso || !transmit.needs_gso())
                .count();

            // `sendmmsg` reports an error only for the first message. If a later one fails, the
            // call stops short, and that message is the first of the next batch.
            match self.send_batch(buffer, &rest[..batch_len]) {
                Ok(sent) => rest = &rest[sent.max(1)..],
                Err(error) => {
                    self.recover(buffer, first, error, &mut failed);
                    rest = &rest[1..];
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

    /// Retries a rejected message datagram by datagram if that can help, or reports the failure.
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
                tracing::debug!(to = %transmit.to, "disabling UDP GSO, which the device rejected");
                self.gso.store(false, Ordering::Relaxed);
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
        for start in transmit
            .range
            .clone()
            .step_by(transmit.datagram_size.max(1))
        {
            let end = transmit.range.end.min(start + transmit.datagram_size);
            if let Err(error) = self.send_one(transmit.to, &buffer[start..end]) {
                failed(SendFailure {
                    tag: transmit.tag,
                    datagrams: 1,
                    error,
                });
            }
        }
    }

    /// Sends up to [`SEND_BATCH`] messages in one system call, and returns how many were sent.
    fn send_batch(&self, buffer: &[u8], batch: &[Transmit]) -> io::Result<usize> {
        debug_assert!(batch.len() <= SEND_BATCH);

        // Most batches are short, so only the entries in use are initialised.
        let mut addresses = [const { MaybeUninit::<SockAddr>::uninit() }; SEND_BATCH];
        let mut iovecs = [const { MaybeUninit::<libc::iovec>::uninit() }; SEND_BATCH];
        let mut controls = [const { MaybeUninit::<Control>::uninit() }; SEND_BATCH];
        let mut messages = [const { MaybeUninit::<libc::mmsghdr>::uninit() }; SEND_BATCH];

        for (at, transmit) in batch.iter().enumerate() {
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
                #[expect(clippy::cast_possible_truncation, reason = "below 64 KiB")]
                let gso_size = transmit.datagram_size as u16;
                let control = controls[at].write(Control::new());
                header.msg_controllen = control.put_gso_size(gso_size);
                header.msg_control = control.0.as_mut_ptr().cast();
            }

            messages[at].write(libc::mmsghdr {
                msg_hdr: header,
                msg_len: 0,
            });
        }

        #[expect(clippy::cast_possible_truncation, reason = "at most SEND_BATCH")]
        // SAFETY: one message per transmit is initialised, and all that they point to lives
        // in this frame or in `buffer` until the call returns; the kernel only reads it.
        let sent = unsafe {
            libc::sendmmsg(
                self.socket.as_raw_fd(),
                messages.as_mut_ptr().cast(),
                batch.len() as libc::c_uint,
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
        let wanted = buffers.batch_size();

        // Point each message at its own payload, address and control buffer.
        let mut messages = [const { MaybeUninit::<libc::mmsghdr>::uninit() }; RECEIVE_BATCH];
        let mut iovecs = [const { MaybeUninit::<libc::iovec>::uninit() }; RECEIVE_BATCH];
        for (at, data) in buffers.data.iter_mut().take(wanted).enumerate() {
            // The caller may have swapped in a vector of any size.
            data.clear();
            data.reserve(buffers.message_size);
            let iovec = iovecs[at].write(libc::iovec {
                iov_base: data.as_mut_ptr().cast(),
                iov_len: buffers.message_size,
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

        buffers.saw_gro = false;
        for (at, message) in messages.iter().take(count).enumerate() {
            // SAFETY: the first `wanted` messages were initialised above, and `count <= wanted`.
            let message = unsafe { message.assume_init_ref() };
            let len = (message.msg_len as usize).min(buffers.message_size);
            // SAFETY: `message_size` bytes were reserved, and the kernel has initialised `len`.
            unsafe { buffers.data[at].set_len(len) };
            buffers.record(at, message.msg_hdr.msg_controllen);
        }
        Ok(count)
    }

    /// Converts an address to the socket's family.
    fn mapped(&self, address: SocketAddr) -> SocketAddr {
        match address {
            SocketAddr::V4(v4) if self.is_dual_stack => {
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
    message_size: usize,
    addresses: Vec<libc::sockaddr_storage>,
    controls: Vec<Control>,
    received: Vec<Received>,
    /// Whether the last batch had a message with several datagrams.
    saw_gro: bool,
}

impl ReceiveBuffers {
    /// Creates buffers of `message_size` bytes each. Longer messages are truncated, and with GRO a
    /// message holds up to 65,535 bytes. Pages become resident only when they are used.
    pub fn of(message_size: usize) -> Self {
        let nothing = Received {
            from: SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0),
            interface: 0,
            datagram_size: 1,
        };

        Self {
            data: vec![Vec::new(); RECEIVE_BATCH],
            message_size,
            // SAFETY: `sockaddr_storage` is plain data for which all zeroes is a valid value.
            addresses: vec![unsafe { mem::zeroed() }; RECEIVE_BATCH],
            controls: vec![Control::new(); RECEIVE_BATCH],
            received: vec![nothing; RECEIVE_BATCH],
            saw_gro: false,
        }
    }

    /// Returns the most messages that the next call can receive.
    pub const fn batch_size(&self) -> usize {
        if self.saw_gro {
            RECEIVE_BATCH_GRO
        } else {
            RECEIVE_BATCH
        }
    }

    /// Returns the metadata and payload of the entry at index `at`.
    pub fn entry(&mut self, at: usize) -> (Received, &mut [u8]) {
        (self.received[at], &mut self.data[at])
    }

    /// Returns the metadata and payloads of the first `count` entries.
    pub fn entries(&self, count: usize) -> impl Iterator<Item = (Received, &[u8])> {
        let payloads = self.data.iter().map(Vec::as_slice);
        self.received.iter().copied().zip(payloads).take(count)
    }

    /// Returns the vector that holds the payload of an entry. The caller may swap it for another.
    pub fn buffer(&mut self, at: usize) -> &mut Vec<u8> {
        &mut self.data[at]
    }

    /// Fills in the metadata of the message that the kernel has written to the entry `at`.
    fn record(&mut self, at: usize, control_len: usize) {
        let len = self.data[at].len();

        // Without a GRO size, the message is a single datagram. Callers split the payload by the
        // size, so it must not be zero even if the datagram is empty.
        let gro_size = self.controls[at].gro_size(control_len);
        let datagram_size = gro_size.unwrap_or(len).clamp(1, len.max(1));

        self.saw_gro |= datagram_size < len;
        let control = self.controls[at].0.get(..control_len);
        self.received[at] = Received {
            from: parse_address(&self.addresses[at]),
            interface: control.and_then(arrival::interface_in).unwrap_or(0),
            datagram_size,
        };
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
    fn put_gso_size(&mut self, size: u16) -> usize {
        // SAFETY: CMSG_LEN is pure arithmetic.
        let len = unsafe { libc::CMSG_LEN(2) } as usize;

        self.put(offset_of!(libc::cmsghdr, cmsg_len), &len.to_ne_bytes());
        self.put(LEVEL_OFFSET, &libc::SOL_UDP.to_ne_bytes());
        self.put(TYPE_OFFSET, &libc::UDP_SEGMENT.to_ne_bytes());
        self.put(len - 2, &size.to_ne_bytes());

        // SAFETY: CMSG_SPACE is pure arithmetic.
        unsafe { libc::CMSG_SPACE(2) as usize }
    }

    /// Returns the datagram size, if the first `used` bytes hold a `UDP_GRO` control message.
    fn gro_size(&self, used: usize) -> Option<usize> {
        // SAFETY: CMSG_LEN is pure arithmetic.
        let data_offset = unsafe { libc::CMSG_LEN(0) as usize };
        if used < data_offset + size_of::<libc::c_int>() {
            return None;
        }
        if self.int(LEVEL_OFFSET)? != libc::SOL_UDP || self.int(TYPE_OFFSET)? != libc::UDP_GRO {
            return None;
        }

        let size = self.int(data_offset)?;
        usize::try_from(size).ok().filter(|&size| size > 0)
    }

    fn put(&mut self, offset: usize, bytes: &[u8]) {
        self.0[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    fn int(&self, offset: usize) -> Option<libc::c_int> {
        let bytes = self.0.get(offset..)?.first_chunk::<4>()?;
        Some(libc::c_int::from_ne_bytes(*bytes))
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

    match address {
        Some(SocketAddr::V6(address)) => match address.ip().to_ipv4_mapped() {
            Some(ipv4) => SocketAddr::new(ipv4.into(), address.port()),
            None => address.into(),
        },
        Some(address) => address,
        None => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0),
    }
}

/// Opens a socket for `address`, which is dual-stack if that is an IPv6 address.
fn open(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    Ok(socket)
}

/// Sets DF and ignores the kernel's ICMP-based path MTU. Our own probes determine the MTU.
fn forbid_fragmentation(socket: &Socket, is_dual_stack: bool) -> io::Result<()> {
    if is_dual_stack {
        let mode = libc::IPV6_PMTUDISC_PROBE;
        set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, mode)?;
    }

    // This also applies to the IPv4 traffic of a dual-stack socket.
    let mode = libc::IP_PMTUDISC_PROBE;
    set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, mode)
}

/// Returns the bytes in a socket's receive buffer, including the kernel's overhead.
///
/// # Errors
/// Returns the OS error.
pub fn unread(socket: impl AsFd) -> io::Result<usize> {
    Ok(memory_info(socket, libc::SK_MEMINFO_RMEM_ALLOC)? as usize)
}

/// Returns one of the `SK_MEMINFO_*` counters of a socket (sock_diag(7)).
fn memory_info(socket: impl AsFd, counter: libc::c_int) -> io::Result<u32> {
    let mut counters = [0u32; libc::SK_MEMINFO_DROPS as usize + 1];
    let mut len = size_of_val(&counters) as libc::socklen_t;

    // SAFETY: both pointers are valid during the call, and the kernel writes at most `len` bytes.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            counters.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    Errno::result(result)?;
    Ok(counters[counter as usize])
}

/// Sets a socket's buffers to `SOCKET_BUFFER`, as far as the system allows.
pub fn enlarge_buffers(socket: &Socket) {
    // The FORCE options bypass the system limit but need CAP_NET_ADMIN. Without it, the size is
    // capped at the limit.
    if setsockopt(socket, sockopt::RcvBufForce, &SOCKET_BUFFER).is_err() {
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER);
    }
    request_send_buffer(socket, SOCKET_BUFFER);
}

pub(super) fn request_send_buffer(socket: &Socket, size: usize) {
    if setsockopt(socket, sockopt::SndBufForce, &size).is_err() {
        let _ = socket.set_send_buffer_size(size);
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
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const value).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    Errno::result(result)?;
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
                bytes += data.len();
                datagrams.extend(data.chunks(received.datagram_size).map(<[u8]>::to_vec));
            }
        }
        datagrams
    }

    fn sends_arrive(gso: bool) {
        let (one, two, to) = pair();
        one.gso.store(gso, Ordering::Relaxed);
        let buffer: Vec<u8> = (0..10_500u32).map(|i| (i / 1000) as u8).collect();
        let transmits = [0..4000, 4000..10_500].map(|range| Transmit {
            to,
            range,
            datagram_size: 1000,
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
    fn senders_share_the_port_but_receive_nothing() {
        let (_, socket, to) = pair();
        socket.allow_senders().unwrap();
        let senders = [(); 8].map(|()| socket.open_sender().unwrap());
        assert!(UdpSocket::bind(None, to.port()).is_err());

        // Without the program, the source port would select the member.
        for sender in &senders {
            let other = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            sender
                .send_one(other.local_addr().unwrap(), b"ping")
                .unwrap();
            let (_, from) = other.recv_from(&mut [0; 4]).unwrap();
            assert_eq!(from, to);

            other.send_to(b"pong", from).unwrap();
            assert_eq!(receive_all(&socket, 4), [b"pong"]);
        }
    }

    #[test]
    fn send_failure_is_reported_and_does_not_stop_the_batch() {
        let (one, two, to) = pair();
        // Sending to the broadcast address fails without SO_BROADCAST.
        let nowhere = SocketAddr::new(Ipv4Addr::BROADCAST.into(), to.port());
        let transmits = [(nowhere, 1), (to, 2)].map(|(to, tag)| Transmit {
            to,
            range: 0..100,
            datagram_size: 40 * tag,
            tag,
        });
        let mut failures = Vec::new();
        let failed = |failure: SendFailure| failures.push((failure.tag, failure.datagrams));
        one.send(&[0; 100], &transmits, failed);
        assert_eq!(failures, [(1, 3)]);
        assert_eq!(receive_all(&two, 100).len(), 2);
    }
}
