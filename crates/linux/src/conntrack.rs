//! Lists and deletes connection tracking entries (`linux/netfilter/nfnetlink_conntrack.h`).
//!
//! An entry must be deleted when its NAT target disappears. Otherwise its packets keep going to
//! the old address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use netlink_packet_core::{
    DefaultNla, NLM_F_ACK, NLM_F_DUMP, NetlinkMessage, Nla, ParseableParametrized,
};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple, Status,
    Tuple,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use tracing::debug;

use super::nfnetlink;

// Kernel constants that netlink-packet-netfilter does not define.
const IPCTNL_MSG_CT_GET_STATS: u8 = 5;
const CTA_STATS_GLOBAL_ENTRIES: u16 = 1;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;

const ANY_FAMILY: NetfilterProtoFamily = NetfilterProtoFamily::Unspec;

/// `TCP_CONNTRACK_SYN_SENT` and `TCP_CONNTRACK_LAST_ACK`: the first and last states that count as
/// open.
const TCP_SYN_SENT: u8 = 1;
const TCP_LAST_ACK: u8 = 6;

/// `TCP_CONNTRACK_CLOSE`: the state after a reset.
const TCP_CLOSE: u8 = 8;

/// Connection-oriented protocols, whose endpoints detect a dead peer themselves.
const CONNECTION_ORIENTED: [u8; 3] = [
    libc::IPPROTO_TCP as u8,
    libc::IPPROTO_DCCP as u8,
    libc::IPPROTO_SCTP as u8,
];

/// A connection tracking entry, with its addresses before and after NAT. The ports are 0 if the
/// protocol has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The layer 4 protocol number.
    pub protocol: u8,
    /// The source before NAT.
    pub source: SocketAddr,
    /// The destination before NAT.
    pub destination: SocketAddr,
    /// The destination after NAT.
    pub reply_source: SocketAddr,
    /// The source after NAT.
    pub reply_destination: SocketAddr,
    /// Whether a reply has been seen.
    pub(crate) is_answered: bool,
    /// Whether the connection is open. Always true for protocols other than TCP.
    pub is_open: bool,
    /// Whether a TCP connection has been reset.
    is_reset: bool,
    /// The original tuple, the zone and the ID, which identify the entry to the kernel.
    key: Vec<ConntrackAttribute>,
}

/// Calls `visit` with each entry in the calling thread's network namespace.
///
/// A busy namespace has hundreds of thousands of entries, so don't collect them all.
///
/// # Errors
/// Fails if the table cannot be dumped.
pub fn for_each(mut visit: impl FnMut(Entry)) -> io::Result<()> {
    let socket = nfnetlink::open()?;

    // Avoid the dump if possible. It walks a table shared by all namespaces, which takes
    // milliseconds.
    if is_empty(&socket).is_ok_and(|empty| empty) {
        return Ok(());
    }

    let get = ConntrackMessage::Get(Vec::new());
    request(&socket, ANY_FAMILY, get, NLM_F_DUMP, |response| {
        if let ConntrackMessage::New(attributes) = response
            && let Some(entry) = Entry::from_attributes(attributes)
        {
            visit(entry);
        }
    })
}

/// Deletes the entries for which `is_stale` holds in the calling thread's network namespace, so that
/// the NAT rules apply to their next packets.
///
/// # Errors
/// Fails if the table cannot be dumped. If an entry cannot be deleted, the others still are, and
/// the last error is returned.
pub fn delete_if(mut is_stale: impl FnMut(&Entry) -> bool) -> io::Result<()> {
    // The socket of the dump is busy until the dump ends, so the deletions need their own.
    let socket = nfnetlink::open()?;

    let mut result = Ok(());
    for_each(|entry| {
        if is_stale(&entry)
            && let Err(error) = delete(&socket, entry)
        {
            result = Err(error);
        }
    })?;
    result
}

impl Entry {
    /// Returns whether the protocol is connection-oriented.
    pub fn is_connection(&self) -> bool {
        CONNECTION_ORIENTED.contains(&self.protocol)
    }

    /// Returns whether the entry should be deleted once new connections go elsewhere, because it
    /// would keep packets from following them. An established connection could not follow.
    ///
    /// After a reset from the server, the entry gives its translation to the client's next
    /// connection from the same port. After a regular close it does not.
    /// See `tests/findings/dnat_outlives_reset_connection.sh`.
    pub fn can_move(&self) -> bool {
        !self.is_connection() || !self.is_answered || self.is_reset
    }

    /// Returns the destination before and after NAT, if the entry is for IPv4.
    pub fn ipv4_destinations(&self) -> Option<(Ipv4Addr, Ipv4Addr)> {
        match (self.destination.ip(), self.reply_source.ip()) {
            (IpAddr::V4(before), IpAddr::V4(after)) => Some((before, after)),
            _ => None,
        }
    }

    fn from_attributes(mut attributes: Vec<ConntrackAttribute>) -> Option<Self> {
        let (mut original, mut reply) = (None, None);
        let mut is_answered = false;
        let mut state = None;
        for attribute in &attributes {
            match attribute {
                ConntrackAttribute::CtaTupleOrig(tuple) => original = FiveTuple::parse(tuple),
                ConntrackAttribute::CtaTupleReply(tuple) => reply = FiveTuple::parse(tuple),
                ConntrackAttribute::CtaStatus(status) => {
                    is_answered = status.contains(Status::SeenReply);
                }
                ConntrackAttribute::CtaProtoInfo(info) => state = tcp_state(info),
                _ => {}
            }
        }
        let (original, reply) = (original?, reply?);

        // The ID keeps a deletion from hitting a newer entry with the same tuple.
        attributes.retain(|attribute| {
            matches!(attribute, ConntrackAttribute::CtaTupleOrig(_))
                || matches!(attribute.kind(), CTA_ZONE | CTA_ID)
        });
        Some(Self {
            protocol: original.protocol,
            source: original.source,
            destination: original.destination,
            reply_source: reply.source,
            reply_destination: reply.destination,
            is_answered,
            is_open: state.is_none_or(|state| (TCP_SYN_SENT..=TCP_LAST_ACK).contains(&state)),
            is_reset: state == Some(TCP_CLOSE),
            key: attributes,
        })
    }
}

/// The contents of the tuple of one direction.
struct FiveTuple {
    protocol: u8,
    source: SocketAddr,
    destination: SocketAddr,
}

impl FiveTuple {
    fn parse(tuple: &[Tuple]) -> Option<Self> {
        let mut addresses: &[IPTuple] = &[];
        let mut fields: &[ProtoTuple] = &[];
        for part in tuple {
            match part {
                Tuple::Ip(nested) => addresses = nested,
                Tuple::Proto(nested) => fields = nested,
                _ => {}
            }
        }

        let mut source = None;
        let mut destination = None;
        for address in addresses {
            match address {
                IPTuple::SourceAddress(address) => source = Some(*address),
                IPTuple::DestinationAddress(address) => destination = Some(*address),
                _ => {}
            }
        }

        let mut protocol = None;
        let mut source_port = 0;
        let mut destination_port = 0;
        for field in fields {
            match field {
                ProtoTuple::Protocol(number) => protocol = Some(u8::from(*number)),
                ProtoTuple::SourcePort(port) => source_port = *port,
                ProtoTuple::DestinationPort(port) => destination_port = *port,
                _ => {}
            }
        }

        Some(Self {
            protocol: protocol?,
            source: (source?, source_port).into(),
            destination: (destination?, destination_port).into(),
        })
    }
}

/// Deletes an entry, unless it has already expired.
fn delete(socket: &OwnedFd, entry: Entry) -> io::Result<()> {
    let family = match entry.source {
        SocketAddr::V4(_) => NetfilterProtoFamily::IPv4,
        SocketAddr::V6(_) => NetfilterProtoFamily::IPv6,
    };

    let delete = ConntrackMessage::Delete(entry.key);
    match request(socket, family, delete, NLM_F_ACK, drop) {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
        other => other,
    }
}

/// Returns whether the namespace has no entries.
fn is_empty(socket: &OwnedFd) -> io::Result<bool> {
    let get_stats = ConntrackMessage::Other {
        message_type: IPCTNL_MSG_CT_GET_STATS,
        attributes: Vec::new(),
    };
    let no_entries = DefaultNla::new(CTA_STATS_GLOBAL_ENTRIES, 0_u32.to_be_bytes().to_vec());

    let mut empty = false;
    request(socket, ANY_FAMILY, get_stats, NLM_F_ACK, |response| {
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
    let message = NetlinkMessage::from(NetfilterMessage::new(header, message));
    let bytes = nfnetlink::encode_request(message, flags);

    nfnetlink::query(socket, &bytes, |kind, body| {
        let response = NetfilterMessage::parse_with_param(body, kind);
        match response.map(|response| response.inner) {
            Ok(NetfilterMessageInner::Conntrack(response)) => handle(response),
            Ok(_) => {}
            // One unusual entry must not keep the others from being listed.
            Err(error) => debug!(%error, "skipping a conntrack entry that cannot be decoded"),
        }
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
    use crate::testing::{in_namespace, nft, sh};

    fn entries() -> Vec<Entry> {
        let mut entries = Vec::new();
        for_each(|entry| entries.push(entry)).unwrap();
        entries
    }

    #[test]
    #[ignore = "needs root"]
    fn entries_of_every_zone_are_deleted_throughout_a_long_dump() {
        in_namespace(|| {
            sh("ip link set lo up");
            nft(&["table ip t {
                chain zones { type filter hook output priority -300; udp dport > 1000 ct zone set 7; }
                chain track { type filter hook output priority 0; ct state new; }
            }"]);
            std::fs::write("/proc/sys/net/netfilter/nf_conntrack_udp_timeout", "3600").unwrap();

            let client = UdpSocket::bind("127.0.0.1:0").unwrap();
            for port in 1..=2000 {
                client.send_to(b"hello", ("127.0.0.9", port)).unwrap();
            }
            assert_eq!(entries().len(), 2000);

            let is_stale = |entry: &Entry| !entry.destination.port().is_multiple_of(10);
            delete_if(is_stale).unwrap();

            let remaining = entries();
            assert_eq!(remaining.len(), 200);
            assert!(!remaining.iter().any(is_stale));
        });
    }

    #[test]
    #[ignore = "needs root"]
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

            let found = entries();
            assert_eq!(found.len(), 1);
            let entry = &found[0];
            assert_eq!(entry.protocol, 17);
            assert_eq!(entry.destination, ([127, 0, 0, 9], port).into());
            assert_eq!(entry.reply_source, server.local_addr().unwrap());
            assert!(!entry.is_answered && !entry.is_connection() && entry.is_open);

            server
                .send_to(b"hello", client.local_addr().unwrap())
                .unwrap();
            assert!(entries()[0].is_answered);
            // Protocols without ports have entries too, in both versions of IP.
            nft(&[
                "table ip6 t { chain c { type filter hook output priority 0; ct state new; }; }",
            ]);
            for address in ["127.0.0.9", "::1"] {
                let ping = Command::new("ping").args(["-c", "1", address]).output();
                assert!(ping.unwrap().status.success());
            }
            assert_eq!(entries().len(), 3);
            delete_if(|_| true).unwrap();
            assert_eq!(entries(), []);

            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = ("127.0.0.9", listener.local_addr().unwrap().port());
            let _established = TcpStream::connect(address).unwrap();
            let aborted = TcpStream::connect(address).unwrap();
            // Closing with a zero linger time sends a reset.
            let linger = Some(std::time::Duration::ZERO);
            socket2::SockRef::from(&aborted).set_linger(linger).unwrap();
            drop(aborted);
            // A process that another test is spawning may briefly hold a copy of the socket.
            let mut found = entries();
            for _ in 0..600 {
                if found.iter().any(|entry| !entry.is_open) {
                    break;
                }
                std::thread::sleep(std::time::Duration::from_millis(100));
                found = entries();
            }
            assert!(found.iter().all(Entry::is_connection));
            let (open, closed): (Vec<_>, Vec<_>) =
                found.into_iter().partition(|entry| entry.is_open);
            assert_eq!((open.len(), closed.len()), (1, 1));
            assert!(closed[0].can_move() && !open[0].can_move());
            delete_if(|entry| !entry.is_open).unwrap();
            assert_eq!(entries(), open);
        });
    }
}
