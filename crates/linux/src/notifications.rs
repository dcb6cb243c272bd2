//! Notifications about bridge FDB entries, interfaces, routes, nftables tables and mounts.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use futures_util::future::select_all;
use netlink_packet_core::{NetlinkBuffer, NetlinkMessage, NetlinkPayload};
use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, setsockopt,
    socket, sockopt,
};
use socket2::{SockFilter, SockRef};
use tokio::io::unix::AsyncFd;
use tokio::time::{sleep, timeout};

use super::netlink::Message;
use super::netns::NetNs;

/// Multicast group masks for links, neighbours (including FDB entries), routes and routing rules.
/// Group `n` of `enum rtnetlink_groups` is bit `n - 1` (linux/rtnetlink.h).
pub(super) const GROUP_LINKS: u32 = 1 << 0;
pub(super) const GROUP_NEIGHBOURS: u32 = 1 << 2;
pub(super) const GROUP_IPV4_ADDRESSES: u32 = 1 << 4;
pub(super) const GROUP_IPV4_ROUTES: u32 = 1 << 6;
pub(super) const GROUP_IPV6_ADDRESSES: u32 = 1 << 8;
pub(super) const GROUP_IPV6_ROUTES: u32 = 1 << 10;
pub(super) const GROUP_RULES: u32 = (1 << 7) | (1 << 18);

/// Multicast group mask for `NFNLGRP_NFTABLES` (linux/netfilter/nfnetlink.h).
const GROUP_NFTABLES: u32 = 1 << 6;

/// `NFNL_SUBSYS_NFTABLES` and `NFT_MSG_NEWGEN` (linux/netfilter/nf_tables.h), which ends every
/// transaction.
pub(super) const NEW_GENERATION: u16 = (10 << 8) | 15;

/// States and flags of FDB entries that a bridge did not learn itself: port addresses, static
/// entries, VXLAN entries and entries that we installed (linux/neighbour.h).
const NUD_NOARP_OR_PERMANENT: u32 = 0x40 | 0x80;
const NTF_SELF_OR_EXT_LEARNED: u32 = 0x02 | 0x10;

/// Offsets of `struct ndmsg` fields (linux/neighbour.h), including the 16-byte netlink header. Only
/// the low byte of the state is needed.
const FAMILY_OFFSET: u32 = 16;
const STATE_OFFSET: u32 = 24 + cfg!(target_endian = "big") as u32;
const FLAGS_OFFSET: u32 = 26;

const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const JUMP_IF_ANY_BIT: u16 = (libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

/// A classic BPF program (linux/filter.h) that passes only entries that a bridge has learned. Every
/// jump that skips instructions leads to the last one, which drops the message.
const LEARNED_FILTER: [SockFilter; 8] = [
    SockFilter::new(LOAD_BYTE, 0, 0, FAMILY_OFFSET),
    SockFilter::new(JUMP_IF_EQUAL, 0, 5, libc::AF_BRIDGE as u32),
    SockFilter::new(LOAD_BYTE, 0, 0, STATE_OFFSET),
    SockFilter::new(JUMP_IF_ANY_BIT, 3, 0, NUD_NOARP_OR_PERMANENT),
    SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
    SockFilter::new(JUMP_IF_ANY_BIT, 1, 0, NTF_SELF_OR_EXT_LEARNED),
    SockFilter::new(RETURN, 0, 0, u32::MAX),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// Receive buffer size for FDB notifications, in bytes. Holds several thousand of them.
const FDB_RECEIVE_BUFFER: usize = 4 * 1024 * 1024;

/// Receive buffer size of a [`Backlog`], in bytes. An overflow only costs a full listing.
const BACKLOG_BUFFER: usize = 1024 * 1024;

/// Timeout of [`wait`] when all subscriptions work.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Polling interval of [`wait`] when a subscription has failed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A subscription to one kind of notification in one network namespace.
#[derive(Debug)]
pub struct KernelNotifications {
    socket: AsyncFd<OwnedFd>,
    /// Selects the message types of interest.
    is_wanted: fn(u16) -> bool,
}

impl KernelNotifications {
    /// Subscribes to learned and expired bridge FDB entries.
    ///
    /// Like the other constructors, this must be called within the async runtime.
    pub(crate) fn of_bridges(namespace: &NetNs) -> io::Result<Self> {
        let socket = namespace.run(|| open(SockProtocol::NetlinkRoute, GROUP_NEIGHBOURS))??;

        // Filter out our own FDB updates, which would overflow the queue.
        SockRef::from(&socket).attach_filter(&LEARNED_FILTER)?;

        // A container can use thousands of addresses at once, and every overflow forces a full
        // dump.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &FDB_RECEIVE_BUFFER);
        Self::new(socket, |_| true)
    }

    /// Subscribes to interface and route changes in the calling thread's namespace.
    pub fn of_interfaces() -> io::Result<Self> {
        let socket = open(SockProtocol::NetlinkRoute, GROUP_LINKS | GROUP_IPV4_ROUTES)?;
        Self::new(socket, |_| true)
    }

    /// Subscribes to changes to the nftables ruleset in the calling thread's namespace.
    pub fn of_firewall() -> io::Result<Self> {
        let socket = open(SockProtocol::NetlinkNetFilter, GROUP_NFTABLES)?;
        Self::new(socket, |kind| kind == NEW_GENERATION)
    }

    /// Subscribes to changes to the nftables ruleset in `namespace`, and keeps that alive.
    pub fn of_firewall_in(namespace: &NetNs) -> io::Result<Self> {
        let socket = namespace.run(|| open(SockProtocol::NetlinkNetFilter, GROUP_NFTABLES))??;
        Self::new(socket, |kind| kind == NEW_GENERATION)
    }

    fn new(socket: OwnedFd, is_wanted: fn(u16) -> bool) -> io::Result<Self> {
        // SAFETY: an `OwnedFd` keeps the same descriptor open until it is dropped.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Self { socket, is_wanted })
    }

    /// Waits for a notification, and discards any others that are queued.
    pub async fn changed(&self) -> io::Result<()> {
        self.messages().await.map(drop)
    }

    /// Waits for notifications and returns all that are queued, or `None` if the queue overflowed.
    pub(super) async fn messages(&self) -> io::Result<Option<Vec<Vec<u8>>>> {
        loop {
            let mut ready = self.socket.readable().await?;

            // `try_io` takes the `WouldBlock` that ends a drain, and clears the readiness.
            let mut messages = Some(Vec::new());
            let drained =
                ready.try_io(|socket| drain(socket.get_ref(), self.is_wanted, &mut messages));
            if let Ok(Err(error)) = drained {
                return Err(error);
            }

            // Keep waiting if all messages were of unwanted types.
            if !messages.as_ref().is_some_and(Vec::is_empty) {
                return Ok(messages);
            }
        }
    }
}

/// A subscription for callers that do not wait. Its notifications wake no
/// thread, and stay in the kernel until they are taken.
#[derive(Debug)]
pub(super) struct Backlog(OwnedFd);

impl Backlog {
    /// Subscribes to rtnetlink `groups` in `namespace`, and keeps that alive.
    pub(super) fn open(namespace: &NetNs, groups: u32) -> io::Result<Self> {
        namespace.run_in_place(|| Self::of(SockProtocol::NetlinkRoute, groups))?
    }

    /// Subscribes to the changes to the nftables ruleset in the calling thread's namespace.
    pub(super) fn of_firewall() -> io::Result<Self> {
        Self::of(SockProtocol::NetlinkNetFilter, GROUP_NFTABLES)
    }

    fn of(protocol: SockProtocol, groups: u32) -> io::Result<Self> {
        let socket = open(protocol, groups)?;
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &BACKLOG_BUFFER);
        Ok(Self(socket))
    }

    /// Returns the notifications since the last call, or `None` if any may have been lost.
    pub(super) fn take(&self) -> Option<Vec<Notification>> {
        let mut messages = Some(Vec::new());
        let drained = drain(&self.0, |_| true, &mut messages);
        if !drained.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return None;
        }
        Some(messages?.into_iter().map(Notification).collect())
    }
}

/// One netlink message. Parsing that of a device takes longer than receiving it, so its header can
/// be read without that.
#[derive(Debug)]
pub(super) struct Notification(Vec<u8>);

impl Notification {
    /// Returns the type, such as [`libc::RTM_NEWLINK`].
    pub(super) fn kind(&self) -> u16 {
        NetlinkBuffer::new(&self.0).message_type()
    }

    /// Returns the port ID of the socket whose request has caused the notification.
    pub(super) fn origin(&self) -> u32 {
        NetlinkBuffer::new(&self.0).port_number()
    }

    /// Returns what follows `struct nlmsghdr`.
    pub(super) fn body(&self) -> &[u8] {
        NetlinkBuffer::new(&self.0).payload()
    }

    /// Returns the interface index in a message about a device, an address or a neighbour. It is at
    /// the same offset in `struct ifinfomsg`, `struct ifaddrmsg` and `struct ndmsg`.
    pub(super) fn device(&self) -> Option<u32> {
        let index = self.body().get(4..)?.first_chunk()?;
        Some(u32::from_ne_bytes(*index))
    }

    /// Parses an rtnetlink message.
    pub(super) fn parse(&self) -> Option<Message> {
        match NetlinkMessage::deserialize(&self.0).ok()?.payload {
            NetlinkPayload::InnerMessage(message) => Some(message),
            _ => None,
        }
    }
}

/// A subscription to changes to this process's mount table (proc_pid_mounts(5)).
#[derive(Debug)]
pub struct MountNotifications(AsyncFd<OwnedFd>);

impl MountNotifications {
    /// Subscribes. This must be called within the async runtime.
    pub fn open() -> io::Result<Self> {
        let table = OwnedFd::from(File::open("/proc/self/mountinfo")?);
        // SAFETY: an `OwnedFd` keeps the same descriptor open until it is dropped.
        Ok(Self(unsafe { AsyncFd::register(table) }?))
    }

    /// Waits for a mount or an unmount. The first call returns at once.
    pub async fn changed(&self) -> io::Result<()> {
        // The file is always readable, and each change triggers a new edge.
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}

/// Waits for a notification on any of the subscriptions, for at most 30 seconds.
///
/// If a subscription has failed, the limit is one second, so that the caller polls instead.
pub async fn wait(notifications: &[io::Result<KernelNotifications>]) {
    let changes: Vec<_> = notifications
        .iter()
        .flatten()
        .map(|notifications| Box::pin(notifications.changed()))
        .collect();
    let max_wait = if changes.len() == notifications.len() {
        MAX_WAIT
    } else {
        POLL_INTERVAL
    };

    // `select_all` panics if there is nothing to select from.
    if changes.is_empty() {
        sleep(max_wait).await;
        return;
    }

    if let Ok((Err(error), ..)) = timeout(max_wait, select_all(changes)).await {
        tracing::debug!(%error, "failed to receive netlink notifications");
        // The error may persist, and the caller must not spin.
        sleep(POLL_INTERVAL).await;
    }
}

fn open(protocol: SockProtocol, groups: u32) -> nix::Result<OwnedFd> {
    let socket = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
        protocol,
    )?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
    Ok(socket)
}

/// Reads until the socket returns `WouldBlock`. Sets `messages` to `None` if any were lost.
fn drain(
    socket: &OwnedFd,
    is_wanted: fn(u16) -> bool,
    messages: &mut Option<Vec<Vec<u8>>>,
) -> io::Result<()> {
    let mut buffer = [0; 8192];
    loop {
        match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_TRUNC) {
            Ok(length) if length > buffer.len() => *messages = None,
            Ok(length) => {
                if let Some(messages) = messages {
                    messages.extend(split(&buffer[..length], is_wanted));
                }
            }
            // The queue overflowed. Keep reading, so that the caller resumes with an empty one.
            Err(Errno::ENOBUFS) => *messages = None,
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Splits a datagram into messages, including their headers, and keeps the wanted types.
fn split(mut bytes: &[u8], is_wanted: fn(u16) -> bool) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    while let Ok(message) = NetlinkBuffer::new_checked(bytes) {
        let length = message.length() as usize;
        if is_wanted(message.message_type()) {
            messages.push(bytes[..length].to_vec());
        }
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    messages
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::testing::in_namespace;

    #[test]
    #[ignore = "needs root"]
    fn link_and_ruleset_changes_are_reported() {
        in_namespace(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let run = |program: &str, arguments: &str| {
                    let status = Command::new(program).args(arguments.split(' ')).status();
                    assert!(status.unwrap().success());
                };
                let (links, firewall) = (
                    KernelNotifications::of_interfaces(),
                    KernelNotifications::of_firewall(),
                );
                run("ip", "link add br0 type bridge");
                links.as_ref().unwrap().changed().await.unwrap();
                run("nft", "add table ip a");
                firewall.as_ref().unwrap().changed().await.unwrap();
                run("nft", "flush ruleset");
                let begin = std::time::Instant::now();
                wait(&[links, firewall]).await;
                assert!(begin.elapsed() < MAX_WAIT);
            });
        });
    }
}
