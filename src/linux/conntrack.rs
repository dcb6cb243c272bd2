//! Lists and deletes connection tracking entries (`linux/netfilter/nfnetlink_conntrack.h`).
//!
//! An entry must be deleted when its NAT target disappears. Otherwise the flow keeps going to the
//! old address.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use super::nfnetlink::{
    Attributes, FLAG_ACK, FLAG_DUMP, FLAG_REQUEST, attributes, find_attribute, message, open, query,
};

const SUBSYSTEM: u16 = 1;
const NEW: u16 = SUBSYSTEM << 8;
const GET: u16 = (SUBSYSTEM << 8) | 1;
const DELETE: u16 = (SUBSYSTEM << 8) | 2;
const GET_STATISTICS: u16 = (SUBSYSTEM << 8) | 5;
/// The attribute with the number of entries (`CTA_STATS_GLOBAL_ENTRIES`).
const ENTRIES: u16 = 1;

/// `CTA_TUPLE_ORIG`, `CTA_TUPLE_REPLY`, `CTA_STATUS`, `CTA_PROTOINFO`, `CTA_ID`.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_STATE: u16 = 4;
const ID: u16 = 12;
/// The status bit that is set once a reply has been seen (`IPS_SEEN_REPLY`).
const SEEN_REPLY: u32 = 2;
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

/// A connection tracking entry, as seen from the namespace that initiated the flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flow {
    /// The layer 4 protocol number.
    pub protocol: u8,
    /// The original destination address, before NAT.
    pub destination: Ipv4Addr,
    /// The source address of replies, which is the destination after NAT.
    pub reply_source: Ipv4Addr,
    /// Whether a reply has been seen.
    pub answered: bool,
    /// Whether the connection is open. Always true for protocols other than TCP.
    pub open: bool,
    /// The encoded original tuple, which identifies the entry to the kernel.
    original: Vec<u8>,
    id: Vec<u8>,
}

impl Flow {
    /// Returns whether the protocol is connection-oriented.
    pub fn is_connection(&self) -> bool {
        CONNECTION_ORIENTED.contains(&self.protocol)
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let mut flow = Self {
            protocol: 0,
            destination: Ipv4Addr::UNSPECIFIED,
            reply_source: Ipv4Addr::UNSPECIFIED,
            answered: false,
            open: true,
            original: Vec::new(),
            id: Vec::new(),
        };
        // Skip `struct nfgenmsg`.
        for (kind, content) in attributes(body.get(4..)?) {
            match kind {
                ORIGINAL => {
                    flow.destination = address(content, 2)?;
                    flow.protocol = *find_attribute(find_attribute(content, 2)?, 1)?.first()?;
                    flow.original = content.to_vec();
                }
                REPLY => flow.reply_source = address(content, 1)?,
                STATUS => {
                    let status = u32::from_be_bytes(*content.first_chunk()?);
                    flow.answered = status & SEEN_REPLY != 0;
                }
                PROTOCOL_STATE => {
                    let state =
                        find_attribute(content, 1).and_then(|tcp| find_attribute(tcp, 1)?.first());
                    flow.open = state.is_none_or(|s| (TCP_SYN_SENT..=TCP_LAST_ACK).contains(s));
                }
                ID => flow.id = content.to_vec(),
                _ => {}
            }
        }
        (!flow.original.is_empty()).then_some(flow)
    }
}

/// Returns all IPv4 flows in the calling thread's network namespace.
///
/// # Errors
/// Fails if the table cannot be dumped.
pub fn flows() -> io::Result<Vec<Flow>> {
    let socket = open()?;
    let mut flows = Vec::new();
    // Avoid the dump if possible. It walks a table shared by all namespaces, which takes
    // milliseconds.
    if is_empty(&socket).is_ok_and(|empty| empty) {
        return Ok(flows);
    }
    let request = message(GET, FLAG_REQUEST | FLAG_DUMP, libc::AF_INET as u8, 0, &[]);
    query(&socket, &request, |kind, body| {
        if kind == NEW {
            flows.extend(Flow::decode(body));
        }
    })?;
    Ok(flows)
}

/// Deletes flows in the calling thread's network namespace, so that the NAT rules apply to their
/// next packets. Flows that no longer exist are skipped.
///
/// # Errors
/// Stops at the first failure. Earlier deletions remain in effect.
pub fn forget<'a>(flows: impl IntoIterator<Item = &'a Flow>) -> io::Result<()> {
    let socket = open()?;
    for flow in flows {
        let original = Attributes(flow.original.clone());
        let body = Attributes::new()
            .nested(ORIGINAL, &original)
            .bytes(ID, &flow.id);
        let family = libc::AF_INET as u8;
        let request = message(DELETE, FLAG_REQUEST | FLAG_ACK, family, 0, &body.0);
        match query(&socket, &request, |_, _| ()) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            other => other?,
        }
    }
    Ok(())
}

/// Returns whether the namespace has no flows.
fn is_empty(socket: &OwnedFd) -> io::Result<bool> {
    let request = message(GET_STATISTICS, FLAG_REQUEST | FLAG_ACK, 0, 0, &[]);
    let mut empty = false;
    query(socket, &request, |_, body| {
        let entries = body
            .get(4..)
            .and_then(|attributes| find_attribute(attributes, ENTRIES));
        empty |= entries == Some(&[0; 4]);
    })?;
    Ok(empty)
}

/// Returns a tuple's `CTA_IP_V4_SRC` (1) or `CTA_IP_V4_DST` (2) attribute.
fn address(tuple: &[u8], kind: u16) -> Option<Ipv4Addr> {
    let octets = find_attribute(find_attribute(tuple, 1)?, kind)?.first_chunk::<4>()?;
    Some(Ipv4Addr::from(*octets))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::process::Command;

    use proptest::prelude::*;

    use super::*;
    use crate::linux::netns::tests::in_namespace;

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn flows_are_listed_and_deleted() {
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

            let found = flows().unwrap();
            assert_eq!(found.len(), 1);
            let flow = &found[0];
            assert_eq!(flow.protocol, 17);
            assert_eq!(flow.destination, Ipv4Addr::new(127, 0, 0, 9));
            assert_eq!(flow.reply_source, Ipv4Addr::LOCALHOST);
            assert!(!flow.answered && !flow.is_connection() && flow.open);

            server
                .send_to(b"hello", client.local_addr().unwrap())
                .unwrap();
            assert!(flows().unwrap()[0].answered);
            forget(&found).unwrap();
            assert_eq!(flows().unwrap(), []);
            forget(&found).unwrap();
        });
    }

    proptest! {
        #[test]
        fn decoding_does_not_panic(body: Vec<u8>) {
            let _ = Flow::decode(&body);
        }
    }
}
