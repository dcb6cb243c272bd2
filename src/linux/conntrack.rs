//! Lists and deletes connection tracking entries (`linux/netfilter/nfnetlink_conntrack.h`).
//!
//! An entry must be deleted when its NAT target disappears. Otherwise its packets keep going to
//! the old address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use netlink_packet_core::{
    DefaultNla, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, Nla, ParseableParametrized,
};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple, Status,
    Tuple,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};

use super::nfnetlink;

// Kernel constants that netlink-packet-netfilter does not define.
const IPCTNL_MSG_CT_GET_STATS: u8 = 5;
const CTA_STATS_GLOBAL_ENTRIES: u16 = 1;
const CTA_ID: u16 = 12;

const IPV4: NetfilterProtoFamily = NetfilterProtoFamily::IPv4;

/// `TCP_CONNTRACK_SYN_SENT` and `TCP_CONNTRACK_LAST_ACK`: the first and last states that count as
/// open.
const TCP_SYN_SENT: u8 = 1;
const TCP_LAST_ACK: u8 = 6;

/// Connection-oriented protocols, whose endpoints detect a dead peer themselves.
const CONNECTION_ORIENTED: [u8; 3] = [
    libc::IPPROTO_TCP as u8,
    libc::IPPROTO_DCCP as u8,
    libc::IPPROTO_SCTP as u8,
];

/// A connection tracking entry, as seen from the namespace that initiated the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The layer 4 protocol number.
    pub(crate) protocol: u8,
    /// The original destination address, before NAT.
    pub(crate) destination: Ipv4Addr,
    /// The source address of replies, which is the destination after NAT.
    pub(crate) reply_source: Ipv4Addr,
    /// Whether a reply has been seen.
    pub(crate) answered: bool,
    /// Whether the connection is open. Always true for protocols other than TCP.
    pub(crate) open: bool,
    /// The original tuple and the ID, which identify the entry to the kernel.
    key: Vec<ConntrackAttribute>,
}

impl Entry {
    /// Returns whether the protocol is connection-oriented.
    pub(crate) fn is_connection(&self) -> bool {
        CONNECTION_ORIENTED.contains(&self.protocol)
    }

    /// Returns `None` unless the entry has IPv4 tuples in both directions.
    fn from_attributes(attributes: Vec<ConntrackAttribute>) -> Option<Self> {
        let mut protocol = None;
        let mut destination = None;
        let mut reply_source = None;
        let mut answered = false;
        let mut open = true;
        let mut key = Vec::new();

        for attribute in attributes {
            match &attribute {
                ConntrackAttribute::CtaTupleOrig(tuple) => {
                    protocol = tuple_protocol(tuple);
                    destination = tuple_destination(tuple);
                    key.push(attribute);
                }
                ConntrackAttribute::CtaTupleReply(tuple) => reply_source = tuple_source(tuple),
                ConntrackAttribute::CtaStatus(status) => {
                    answered = status.contains(Status::SeenReply);
                }
                ConntrackAttribute::CtaProtoInfo(info) => {
                    if let Some(state) = tcp_state(info) {
                        open = (TCP_SYN_SENT..=TCP_LAST_ACK).contains(&state);
                    }
                }
                // The ID keeps a deletion from hitting a newer entry with the same tuple.
                ConntrackAttribute::Other(other) if other.kind() == CTA_ID => key.push(attribute),
                _ => {}
            }
        }

        Some(Self {
            protocol: protocol?,
            destination: destination?,
            reply_source: reply_source?,
            answered,
            open,
            key,
        })
    }
}

/// Returns all IPv4 entries in the calling thread's network namespace.
///
/// # Errors
/// Fails if the table cannot be dumped.
pub(crate) fn entries() -> io::Result<Vec<Entry>> {
    let socket = nfnetlink::open()?;

    // Avoid the dump if possible. It walks a table shared by all namespaces, which takes
    // milliseconds.
    if is_empty(&socket).is_ok_and(|empty| empty) {
        return Ok(Vec::new());
    }

    let mut entries = Vec::new();
    let get = ConntrackMessage::Get(Vec::new());
    request(&socket, IPV4, get, NLM_F_DUMP, |response| {
        if let ConntrackMessage::New(attributes) = response {
            entries.extend(Entry::from_attributes(attributes));
        }
    })?;
    Ok(entries)
}

/// Deletes entries in the calling thread's network namespace, so that the NAT rules apply to the
/// next packets. Entries that no longer exist are skipped.
///
/// # Errors
/// Stops at the first failure. Earlier deletions remain in effect.
pub(crate) fn delete<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> io::Result<()> {
    let socket = nfnetlink::open()?;
    for entry in entries {
        let message = ConntrackMessage::Delete(entry.key.clone());
        match request(&socket, IPV4, message, NLM_F_ACK, drop) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            other => other?,
        }
    }
    Ok(())
}

/// The addresses of a TCP or UDP connection over either version of IP, before and after NAT.
#[derive(Debug)]
pub(crate) struct Tuples {
    /// The layer 4 protocol number.
    pub(crate) protocol: u8,
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
    pub(crate) reply_source: SocketAddr,
    pub(crate) reply_destination: SocketAddr,
    /// Whether a reply has been seen.
    pub(crate) is_answered: bool,
}

/// Deletes the entries with ports for which `is_stale` holds, in the calling thread's network
/// namespace.
///
/// # Errors
/// Stops at the first failure. Earlier deletions remain in effect.
pub(crate) fn delete_if(is_stale: impl Fn(&Tuples) -> bool) -> io::Result<()> {
    let socket = nfnetlink::open()?;
    if is_empty(&socket).is_ok_and(|empty| empty) {
        return Ok(());
    }

    let mut stale = Vec::new();
    let (all, get) = (
        NetfilterProtoFamily::Unspec,
        ConntrackMessage::Get(Vec::new()),
    );
    let listed = request(&socket, all, get, NLM_F_DUMP, |response| {
        if let ConntrackMessage::New(mut attributes) = response
            && let Some(tuples) = Tuples::from_attributes(&attributes)
            && is_stale(&tuples)
        {
            attributes.retain(|attribute| matches!(attribute, ConntrackAttribute::CtaTupleOrig(_)));
            stale.push((tuples.source, attributes));
        }
    });

    for (source, key) in stale {
        let family = match source {
            SocketAddr::V4(_) => IPV4,
            SocketAddr::V6(_) => NetfilterProtoFamily::IPv6,
        };
        match request(
            &socket,
            family,
            ConntrackMessage::Delete(key),
            NLM_F_ACK,
            drop,
        ) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            other => other?,
        }
    }

    // An entry that cannot be decoded has not kept the others from being listed.
    listed
}

impl Tuples {
    fn from_attributes(attributes: &[ConntrackAttribute]) -> Option<Self> {
        let (mut original, mut reply, mut is_answered) = (None, None, false);
        for attribute in attributes {
            match attribute {
                ConntrackAttribute::CtaTupleOrig(tuple) => original = Some(tuple),
                ConntrackAttribute::CtaTupleReply(tuple) => reply = Some(tuple),
                ConntrackAttribute::CtaStatus(status) => {
                    is_answered = status.contains(Status::SeenReply);
                }
                _ => {}
            }
        }

        let (source, destination) = tuple_sockets(original?)?;
        let (reply_source, reply_destination) = tuple_sockets(reply?)?;
        Some(Self {
            protocol: tuple_protocol(original?)?,
            source,
            destination,
            reply_source,
            reply_destination,
            is_answered,
        })
    }
}

/// Returns the source and the destination of a tuple, unless its protocol has no ports.
fn tuple_sockets(tuple: &[Tuple]) -> Option<(SocketAddr, SocketAddr)> {
    let (mut source, mut destination) = (None, None);
    for address in tuple_addresses(tuple) {
        match address {
            IPTuple::SourceAddress(address) => source = Some(*address),
            IPTuple::DestinationAddress(address) => destination = Some(*address),
            _ => {}
        }
    }

    let (mut source_port, mut destination_port) = (None, None);
    for part in tuple {
        let Tuple::Proto(fields) = part else { continue };
        for field in fields {
            match field {
                ProtoTuple::SourcePort(port) => source_port = Some(*port),
                ProtoTuple::DestinationPort(port) => destination_port = Some(*port),
                _ => {}
            }
        }
    }
    Some((
        (source?, source_port?).into(),
        (destination?, destination_port?).into(),
    ))
}

/// Returns whether the namespace has no entries.
fn is_empty(socket: &OwnedFd) -> io::Result<bool> {
    let get_stats = ConntrackMessage::Other {
        message_type: IPCTNL_MSG_CT_GET_STATS,
        attributes: Vec::new(),
    };
    let no_entries = DefaultNla::new(CTA_STATS_GLOBAL_ENTRIES, 0_u32.to_be_bytes().to_vec());

    let mut empty = false;
    request(socket, IPV4, get_stats, NLM_F_ACK, |response| {
        if let ConntrackMessage::Other { attributes, .. } = response {
            empty |= attributes.contains(&no_entries);
        }
    })?;
    Ok(empty)
}

/// Sends a request about the entries of one family, and calls `handle` with each response.
fn request(
    socket: &OwnedFd,
    family: NetfilterProtoFamily,
    message: ConntrackMessage,
    flags: u16,
    mut handle: impl FnMut(ConntrackMessage),
) -> io::Result<()> {
    let header = NetfilterHeader::new(family, libc::NFNETLINK_V0 as u8, 0);
    let mut message = NetlinkMessage::from(NetfilterMessage::new(header, message));
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();

    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);

    // A response that cannot be decoded fails the request, but the rest are still read.
    let mut decoded = Ok(());
    nfnetlink::query(socket, &bytes, |kind, body| {
        let response = NetfilterMessage::parse_with_param(body, kind);
        match response.map(|response| response.inner) {
            Ok(NetfilterMessageInner::Conntrack(response)) => handle(response),
            Ok(_) => {}
            Err(error) => decoded = Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        }
    })?;
    decoded
}

fn tuple_source(tuple: &[Tuple]) -> Option<Ipv4Addr> {
    tuple_addresses(tuple).find_map(|address| match address {
        IPTuple::SourceAddress(IpAddr::V4(address)) => Some(*address),
        _ => None,
    })
}

fn tuple_destination(tuple: &[Tuple]) -> Option<Ipv4Addr> {
    tuple_addresses(tuple).find_map(|address| match address {
        IPTuple::DestinationAddress(IpAddr::V4(address)) => Some(*address),
        _ => None,
    })
}

fn tuple_addresses(tuple: &[Tuple]) -> impl Iterator<Item = &IPTuple> {
    tuple.iter().flat_map(|part| match part {
        Tuple::Ip(addresses) => addresses.as_slice(),
        _ => &[],
    })
}

fn tuple_protocol(tuple: &[Tuple]) -> Option<u8> {
    let mut fields = tuple.iter().flat_map(|part| match part {
        Tuple::Proto(fields) => fields.as_slice(),
        _ => &[],
    });
    fields.find_map(|field| match field {
        ProtoTuple::Protocol(protocol) => Some(u8::from(*protocol)),
        _ => None,
    })
}

fn tcp_state(info: &[ProtoInfo]) -> Option<u8> {
    let mut fields = info.iter().flat_map(|protocol| match protocol {
        ProtoInfo::TCP(fields) => fields.as_slice(),
        _ => &[],
    });
    fields.find_map(|field| match field {
        ProtoInfoTCP::State(state) => Some(*state),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::process::Command;

    use super::*;
    use crate::linux::netns::tests::in_namespace;

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn entries_are_listed_and_deleted() {
        in_namespace(|| {
            let rules = "table ip t {
                chain c {
                    type nat hook output priority -100
                    ip daddr 127.0.0.9 dnat to 127.0.0.1
                }
            }";
            for command in [vec!["ip", "link", "set", "lo", "up"], vec!["nft", rules]] {
                let status = Command::new(command[0]).args(&command[1..]).status();
                assert!(status.unwrap().success());
            }
            let server = UdpSocket::bind("127.0.0.1:0").unwrap();
            let client = UdpSocket::bind("127.0.0.1:0").unwrap();
            let port = server.local_addr().unwrap().port();
            client.send_to(b"hello", ("127.0.0.9", port)).unwrap();

            let found = entries().unwrap();
            assert_eq!(found.len(), 1);
            let entry = &found[0];
            assert_eq!(entry.protocol, 17);
            assert_eq!(entry.destination, Ipv4Addr::new(127, 0, 0, 9));
            assert_eq!(entry.reply_source, Ipv4Addr::LOCALHOST);
            assert!(!entry.answered && !entry.is_connection() && entry.open);

            server
                .send_to(b"hello", client.local_addr().unwrap())
                .unwrap();
            assert!(entries().unwrap()[0].answered);
            delete(&found).unwrap();
            assert_eq!(entries().unwrap(), []);
            delete(&found).unwrap();

            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = ("127.0.0.9", listener.local_addr().unwrap().port());
            let _established = TcpStream::connect(address).unwrap();
            let aborted = TcpStream::connect(address).unwrap();
            // Closing with a zero linger time sends a reset.
            let linger = Some(std::time::Duration::ZERO);
            socket2::SockRef::from(&aborted).set_linger(linger).unwrap();
            drop(aborted);
            // A process that another test is spawning may briefly hold a copy of the socket.
            let mut found = entries().unwrap();
            for _ in 0..600 {
                if found.iter().any(|entry| !entry.open) {
                    break;
                }
                std::thread::sleep(std::time::Duration::from_millis(100));
                found = entries().unwrap();
            }
            assert!(found.iter().all(Entry::is_connection));
            let (open, closed): (Vec<_>, Vec<_>) = found.into_iter().partition(|entry| entry.open);
            assert_eq!((open.len(), closed.len()), (1, 1));
            delete(&closed).unwrap();
            assert_eq!(entries().unwrap(), open);
        });
    }
}
