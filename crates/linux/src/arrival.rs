//! Finds out on which interface a socket's packets have arrived (`IP_PKTINFO` in ip(7), and RFC
//! 3542, section 6). Unlike a source address, the sender cannot choose that.
//!
//! A packet from this host counts as arriving on the interface that has its destination address.

#![allow(unsafe_code)]

use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::SockRef;

/// Size in bytes of the control message that names the interface: a header and an `in6_pktinfo`.
pub(super) const CONTROL_LEN: usize =
    (size_of::<libc::cmsghdr>() + size_of::<libc::in6_pktinfo>()).next_multiple_of(8);

/// Makes a UDP socket report the interface of each datagram.
///
/// # Errors
/// Returns the OS error.
pub fn enable(socket: &impl AsFd) -> io::Result<()> {
    if is_ipv6(socket)? {
        setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?;
    }
    Ok(())
}

/// Returns the index of the interface on which an accepted TCP connection was established.
///
/// # Errors
/// Fails if the kernel does not report it.
pub fn of_connection(stream: &impl AsFd) -> io::Result<u32> {
    enable(stream)?;
    let (level, option) = if is_ipv6(stream)? {
        (libc::IPPROTO_IPV6, libc::IPV6_2292PKTOPTIONS)
    } else {
        (libc::IPPROTO_IP, libc::IP_PKTOPTIONS)
    };

    let mut control = [0; CONTROL_LEN];
    let mut length = CONTROL_LEN as libc::socklen_t;
    // SAFETY: both pointers outlive the call, and the kernel writes at most `length` bytes.
    let result = unsafe {
        libc::getsockopt(
            stream.as_fd().as_raw_fd(),
            level,
            option,
            control.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    Errno::result(result)?;

    interface_in(&control).ok_or_else(|| io::Error::other("the kernel reports no interface"))
}

/// Returns the interface index, if the first control message in `control` has one.
pub(super) fn interface_in(control: &[u8]) -> Option<u32> {
    let word = |offset: usize| control.get(offset..)?.first_chunk().copied();
    let level = libc::c_int::from_ne_bytes(word(offset_of!(libc::cmsghdr, cmsg_level))?);
    let kind = libc::c_int::from_ne_bytes(word(offset_of!(libc::cmsghdr, cmsg_type))?);

    let offset = match (level, kind) {
        (libc::IPPROTO_IP, libc::IP_PKTINFO) => offset_of!(libc::in_pktinfo, ipi_ifindex),
        (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => offset_of!(libc::in6_pktinfo, ipi6_ifindex),
        _ => return None,
    };
    word(size_of::<libc::cmsghdr>() + offset).map(u32::from_ne_bytes)
}

fn is_ipv6(socket: &impl AsFd) -> io::Result<bool> {
    Ok(SockRef::from(socket).domain()? == socket2::Domain::IPV6)
}
