//! Low-level encoding and transport of netlink(7) messages.
//!
//! Used for the netfilter subsystems (`linux/netfilter/nfnetlink.h`), which the rtnetlink client
//! does not cover, for bulk FDB and MDB updates, and for single route lookups.

use std::io;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, OwnedFd};

use netlink_packet_core::{NetlinkMessage, NetlinkSerializable};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, send,
    setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;

/// Receive timeout. The kernel normally responds before `send` returns.
const TIMEOUT_SECONDS: i64 = 5;

/// Size of the receive buffer. Error messages may include text, and each part of a dump is at most
/// 32 KiB.
const RECEIVE_BUFFER: usize = 64 * 1024;

/// Sizes of `struct nlmsghdr`, and of the `struct nfgenmsg` that follows it.
const HEADER_LEN: usize = 16;
const NETFILTER_HEADER_LEN: usize = 4;

pub(super) const FLAG_REQUEST: u16 = libc::NLM_F_REQUEST as u16;
pub(super) const FLAG_ACK: u16 = libc::NLM_F_ACK as u16;
pub(super) const FLAG_DUMP: u16 = libc::NLM_F_DUMP as u16;

/// Opens a netfilter socket in the calling thread's network namespace.
pub(super) fn open() -> nix::Result<OwnedFd> {
    connect(SockProtocol::NetlinkNetFilter)
}

/// Opens a netlink socket in the calling thread's network namespace.
pub(super) fn connect(protocol: SockProtocol) -> nix::Result<OwnedFd> {
    let socket = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        protocol,
    )?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;

    let timeout = TimeVal::new(TIMEOUT_SECONDS, 0);
    setsockopt(&socket, sockopt::ReceiveTimeout, &timeout)?;

    // Every message of a large batch may fail before the first error is read.
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &(4 * 1024 * 1024));
    Ok(socket)
}

/// Builds a message from `struct nlmsghdr`, `struct nfgenmsg` and the attributes in `body`.
pub(super) fn message(kind: u16, flags: u16, family: u8, resource: u16, body: &[u8]) -> Vec<u8> {
    let length = HEADER_LEN + NETFILTER_HEADER_LEN + body.len();
    let mut bytes = Vec::with_capacity(length);

    // The sequence number and the sender's port ID are zero.
    bytes.extend((length as u32).to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend([0; 8]);

    bytes.extend([family, libc::NFNETLINK_V0 as u8]);
    bytes.extend(resource.to_be_bytes());

    bytes.extend(body);
    bytes
}

/// Encodes a message of a `netlink-packet` crate as a request, with these additional `flags`.
pub(super) fn encode_request(
    mut message: NetlinkMessage<impl NetlinkSerializable>,
    flags: u16,
) -> Vec<u8> {
    message.header.flags = FLAG_REQUEST | flags;
    message.finalize();

    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

/// Returns the attributes in the body of a netfilter message, which follow its `struct nfgenmsg`.
pub(super) fn skip_netfilter_header(body: &[u8]) -> &[u8] {
    body.get(NETFILTER_HEADER_LEN..).unwrap_or_default()
}

/// Sets a message's sequence number, which the kernel echoes in its response.
pub(super) fn set_sequence(message: &mut [u8], sequence: u32) {
    message[8..12].copy_from_slice(&sequence.to_ne_bytes());
}

/// Sets `NLM_F_ACK`, so that the kernel also responds on success.
pub(super) fn request_ack(message: &mut [u8]) {
    let flags = u16::from_ne_bytes([message[6], message[7]]) | FLAG_ACK;
    message[6..8].copy_from_slice(&flags.to_ne_bytes());
}

/// Iterates over the type, sequence number and body of each message.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u16, u32, &[u8])> {
    std::iter::from_fn(move || {
        let header = bytes.first_chunk::<HEADER_LEN>()?;
        let [l0, l1, l2, l3, k0, k1, _, _, s0, s1, s2, s3, ..] = *header;
        let length = u32::from_ne_bytes([l0, l1, l2, l3]) as usize;
        let kind = u16::from_ne_bytes([k0, k1]);
        let sequence = u32::from_ne_bytes([s0, s1, s2, s3]);

        // The length includes the header, but not the padding before the next message.
        let body = bytes.get(HEADER_LEN..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some((kind, sequence, body))
    })
}

/// Sends a request and calls `handle` with the type and body of each response message.
pub(super) fn query(
    socket: &OwnedFd,
    request: &[u8],
    mut handle: impl FnMut(u16, &[u8]),
) -> io::Result<()> {
    send(socket.as_raw_fd(), request, MsgFlags::empty())?;

    let mut buffer = vec![0; RECEIVE_BUFFER];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, _, body) in messages(&buffer[..length]) {
            match i32::from(kind) {
                // A dump that fails halfway has the error number in its final message.
                libc::NLMSG_DONE | libc::NLMSG_ERROR => {
                    return match error_number(body) {
                        0 => Ok(()),
                        number => Err(io::Error::from_raw_os_error(number)),
                    };
                }
                _ => handle(kind, body),
            }
        }
    }
}

/// Sends a batch and waits for the response to its last message, which has the sequence number
/// `last`.
///
/// Only the last message should request an ACK. `refused` is called with the sequence number and
/// errno of each rejected message, and returns whether to keep waiting.
pub(super) fn send_all(
    socket: &OwnedFd,
    batch: &[u8],
    last: u32,
    mut refused: impl FnMut(u32, i32) -> ControlFlow<()>,
) -> io::Result<()> {
    send(socket.as_raw_fd(), batch, MsgFlags::empty())?;

    let mut buffer = vec![0; RECEIVE_BUFFER];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, sequence, body) in messages(&buffer[..length]) {
            // ACKs have this type too.
            if i32::from(kind) != libc::NLMSG_ERROR {
                continue;
            }

            let errno = error_number(body);
            if errno != 0 && refused(sequence, errno).is_break() {
                return Ok(());
            }
            if sequence == last {
                return Ok(());
            }
        }
    }
}

/// Returns the errno in a `struct nlmsgerr` or at the end of a dump, or 0 for success.
fn error_number(body: &[u8]) -> i32 {
    let code = body.first_chunk::<4>();
    code.map_or(0, |bytes| i32::from_ne_bytes(*bytes).saturating_neg())
}

/// A builder for netlink attributes. Each has a 16-bit length, a 16-bit type and a payload padded
/// to 4 bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Attributes(pub(super) Vec<u8>);

impl Attributes {
    pub(super) fn new() -> Self {
        // Most lists are this short, and growing them takes longer than filling them.
        Self(Vec::with_capacity(64))
    }

    pub(super) fn bytes(mut self, kind: u16, content: &[u8]) -> Self {
        let length = u16::try_from(4 + content.len()).unwrap_or(u16::MAX);
        self.0.reserve(4 + content.len().next_multiple_of(4));
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(content);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(super) fn number(self, kind: u16, number: u32) -> Self {
        self.bytes(kind, &number.to_be_bytes())
    }

    pub(super) fn text(self, kind: u16, text: &str) -> Self {
        self.bytes(kind, &[text.as_bytes(), &[0]].concat())
    }

    pub(super) fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(libc::NLA_F_NESTED as u16 | kind, &inner.0)
    }
}

/// Iterates over the type and payload of each attribute.
pub(super) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let [l0, l1, k0, k1] = *bytes.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let content = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        let kind = u16::from_ne_bytes([k0, k1]) & libc::NLA_TYPE_MASK as u16;
        Some((kind, content))
    })
}

/// Returns the payload of the first attribute of type `kind`.
pub(super) fn find_attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    let (_, content) = attributes(bytes).find(|(other, _)| *other == kind)?;
    Some(content)
}

/// Returns the first attribute of type `kind` as a big-endian 32-bit number.
pub(super) fn find_number(bytes: &[u8], kind: u16) -> Option<u32> {
    let number = find_attribute(bytes, kind)?.try_into().ok()?;
    Some(u32::from_be_bytes(number))
}

/// Returns the first attribute of type `kind` as a string.
pub(super) fn find_text(bytes: &[u8], kind: u16) -> Option<&str> {
    str::from_utf8(find_attribute(bytes, kind)?.strip_suffix(b"\0")?).ok()
}

/// Encodes an IP address as an attribute's payload.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Decodes an IP address, whose length determines its family.
pub fn address(payload: &[u8]) -> Option<IpAddr> {
    if let Ok(ipv4) = <[u8; 4]>::try_from(payload) {
        return Some(ipv4.into());
    }
    <[u8; 16]>::try_from(payload).ok().map(IpAddr::from)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn attributes_are_padded_and_nested() {
        let inner = Attributes::new().text(1, "ab");
        assert_eq!(inner.0, [7, 0, 1, 0, b'a', b'b', 0, 0]);
        let outer = Attributes::new().nested(4, &inner);
        assert_eq!(outer.0[..4], [12, 0, 4, 0x80]);
        let read: Vec<_> = attributes(&outer.0).collect();
        assert_eq!(read, [(4, &inner.0[..])]);
        assert_eq!(
            attributes(read[0].1).collect::<Vec<_>>(),
            [(1, &b"ab\0"[..])]
        );
    }

    #[test]
    fn truncated_messages_are_skipped() {
        assert_eq!(messages(&[1, 2, 3]).count(), 0);
        let whole = message(2, 0, 0, 0, &[0; 8]);
        assert_eq!(messages(&whole).count(), 1);
        assert_eq!(messages(&whole[..20]).count(), 0);
    }

    #[test]
    fn dump_that_ends_with_an_error_fails() {
        let dump_ending_with = |code: i32| {
            let mut done = message(libc::NLMSG_DONE as u16, 0, 0, 0, &[]);
            done[HEADER_LEN..].copy_from_slice(&code.to_ne_bytes());

            let (client, kernel) = UnixDatagram::pair().unwrap();
            kernel.send(&done).unwrap();
            query(&client.into(), b"request", |_, _| {})
        };

        dump_ending_with(0).unwrap();
        let error = dump_ending_with(-libc::ENOMEM).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOMEM));
    }

    proptest! {
        #[test]
        fn parsing_does_not_panic(bytes: Vec<u8>) {
            messages(&bytes).count();
            attributes(&bytes).count();
            error_number(&bytes);
        }
    }
}
