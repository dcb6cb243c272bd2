//! Records the requests of a protected container, and recognises their replies.
//!
//! A request admits packets from its destination to the address, protocol and port that it came
//! from. TCP replies must also come from the port that was called, and cannot open a connection.
//! Datagrams may come from any port of the peer, as they do in TFTP. A peer can choose its source
//! port anyway, so this admits no one else.
//!
//! The container's own replies must not be recorded. Their entries would keep the server's port
//! open after a grant has ended, or open it to the next holder of the client's address. The sets
//! `listening` and `served` therefore remember where the container is the server.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::packet::{ACK, FIN, RST, SYN, TCP, UDP};
use weave_linux::nftables::{Batch, Element, Field, KeyType, Rule, octets};

use super::chains::Chains;
use super::count;
use super::packet::{Direction, FIRST_EPHEMERAL_PORT, View, in_range, port_name, versions};
use super::peers::Peers;
use crate::compiler::{Filter, PortRules};
use crate::counters::Reason;
use crate::rule::Protocol;
use crate::transition::Outgoing;

/// How long an established TCP connection may be idle. This is conntrack's default.
pub(crate) const TCP_TIMEOUT: Duration = Duration::from_secs(5 * 24 * 3600);
/// The idle timeout after the container has closed its side, and may still wait for a response.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(3600);
/// The idle timeout before the handshake, and once the peer has closed or reset the connection.
/// This is conntrack's default for `SYN_SENT` and `TIME_WAIT`.
const TRANSIENT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long replies to a datagram pass after the last packet in either direction. RFC 4787 (REQ-5)
/// recommends at least five minutes for a NAT.
pub(crate) const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a packet from a peer can count as a late reply. It must exceed the other timeouts.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum number of elements in each set of a port. It is a multiple of 65,536 so that the kernel
/// preallocates nothing (see [`Batch::add_dynamic_set`]).
pub(crate) const MAX_REQUESTS: u32 = 4 << 16;

/// The shared set of the protocols other than TCP whose header starts with two ports.
const WITH_PORTS: &str = "with-ports";
const PROTOCOLS_WITH_PORTS: [i32; 4] = [
    libc::IPPROTO_UDP,
    libc::IPPROTO_UDPLITE,
    libc::IPPROTO_SCTP,
    libc::IPPROTO_DCCP,
];

/// The rules for the requests of one port and IP version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Replies<'a> {
    port: &'a str,
    ip: IpVersion,
    peers: Peers,
}

/// A set that a port's rules add to.
#[derive(Debug)]
pub(super) struct DynamicSet {
    pub name: String,
    key: KeyType,
}

/// The dynamic sets of a port. There is one of each per IP version.
#[derive(Debug, Clone, Copy)]
enum Set {
    /// The container's TCP connections.
    Connections,
    /// The TCP connections that the peer has closed.
    Closing,
    /// The container's other requests.
    Datagrams,
    /// The peers whose replies may be fragmented.
    Reassembling,
    /// The TCP ports on which the container has accepted a connection.
    Listening,
    /// The clients of the container's other services.
    Served,
    /// The ports that those clients have sent from.
    Callers,
    /// The peers that the container has sent requests to. It never influences a verdict.
    Contacted,
}

/// The fields that identify the peer in a key. See [`super::peers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Binding {
    /// The peer's IP and MAC address.
    Pinned,
    /// The peer's IP address alone, because a virtual router replies from another MAC address.
    Unpinned,
}

/// One kind of packet other than TCP.
#[derive(Debug)]
struct Datagram {
    matches: Rule,
    /// The field that serves as the container's port in a key.
    port: Field,
}

pub(super) fn add_shared_sets(batch: &mut Batch) {
    let protocols = PROTOCOLS_WITH_PORTS.map(|protocol| Element {
        key: vec![protocol as u8],
        data: None,
    });
    batch.add_set(WITH_PORTS, KeyType::Protocol);
    batch.add_elements(WITH_PORTS, &protocols);
}

/// Records what the rules of a port would have, if it had had them since its container started.
pub(crate) fn record_sockets(
    batch: &mut Batch,
    name: &str,
    port: &PortRules,
    listening: &BTreeSet<SocketAddr>,
    outgoing: &[Outgoing],
) {
    // Each part of a key is padded to four bytes.
    let encode = |socket: &SocketAddr| {
        [
            &octets(socket.ip())[..],
            &socket.port().to_be_bytes(),
            &[0; 2],
        ]
        .concat()
    };

    for ip in versions(port) {
        let replies = Replies::new(name, port, ip);
        let listeners = listening.iter().filter(|socket| ip.has(socket.ip()));
        let keys = Vec::from_iter(listeners.map(encode));
        batch.add_expiring(&replies.set(Set::Listening), &keys, TCP_TIMEOUT);

        // The rules decide which of the two bindings applies to the peer.
        let mut keys = Vec::new();
        for one in outgoing.iter().filter(|one| ip.has(one.own.ip())) {
            for mac in one
                .peer_mac
                .map(|mac| mac.octets())
                .into_iter()
                .chain([[0; 6]])
            {
                keys.push([&mac[..], &[0; 2], &encode(&one.peer), &encode(&one.own)].concat());
            }
        }
        batch.add_expiring(&replies.set(Set::Connections), &keys, TCP_TIMEOUT);
    }
}

/// Returns the dynamic sets that a port needs.
pub(super) fn sets(name: &str, port: &PortRules) -> Vec<DynamicSet> {
    let mut sets = Vec::new();
    if port.filter.is_none() {
        return sets;
    }

    for ip in versions(port) {
        let replies = Replies::new(name, port, ip);
        let view = View::of(ip, Direction::Sent);
        let keys = [
            (Set::Connections, connection_key(&view, Binding::Pinned)),
            (Set::Closing, connection_key(&view, Binding::Pinned)),
            (
                Set::Datagrams,
                datagram_key(&view, Binding::Pinned, &view.own_port),
            ),
            (Set::Reassembling, peer_key(&view, Binding::Pinned)),
            (Set::Listening, listening_key(&view)),
            (Set::Served, served_key(&view, &view.own_port)),
            (Set::Callers, caller_key(&view)),
            (Set::Contacted, contact_key(&view)),
        ];
        for (set, key) in keys {
            sets.push(DynamicSet {
                name: replies.set(set),
                key: Field::key_type(&key),
            });
        }
    }
    sets
}

impl DynamicSet {
    /// Creates the set unless it exists. Elements expire only if their rule gives them a timeout.
    pub(super) fn create(&self, batch: &mut Batch) {
        batch.add_dynamic_set(&self.name, self.key, Duration::ZERO, Some(MAX_REQUESTS));
    }
}

impl<'a> Replies<'a> {
    pub(super) fn new(name: &'a str, port: &PortRules, ip: IpVersion) -> Self {
        Self {
            port: name,
            ip,
            peers: Peers { tag: port.tag, ip },
        }
    }

    /// Adds the chains that record sent packets, and returns the first. They drop nothing.
    pub(super) fn add_recording(&self, chains: &mut Chains, filter: &Filter) -> String {
        let sent = View::of(self.ip, Direction::Sent);
        let resume = chains.add(self.chain("resume"), self.resume_connection(filter));
        let pinned = chains.add(
            self.chain("tcp-pinned"),
            self.record_segment(Binding::Pinned, &resume),
        );
        let unpinned = chains.add(
            self.chain("tcp-unpinned"),
            self.record_segment(Binding::Unpinned, &resume),
        );
        let datagram = chains.add(self.chain("datagram"), self.record_datagram());

        let tcp = Rule::new().protocol(TCP);
        let is_pinned = self.peers.has_pinned_address(&sent, true);
        let mut rules = vec![
            self.ip.later_fragment().accept(),
            tcp.clone().and(&is_pinned).goto(&pinned),
            tcp.goto(&unpinned),
            sent.own_ping.clone().goto(&datagram),
        ];

        // Skip the container's replies. The grants cover clients that did not fit into `served`.
        for kind in self.services(&sent) {
            let key = served_key(&sent, &kind.port);
            let served = kind.matches.in_set(&key, &self.set(Set::Served));
            rules.push(
                served
                    .update(&key, &self.set(Set::Served), DATAGRAM_TIMEOUT)
                    .accept(),
            );
        }
        for grant in &filter.grants {
            if grant
                .ports
                .is_some_and(|range| range.protocol == Protocol::Udp)
                && let Some(granted) = self.peers.is_granted(&sent, *grant)
            {
                rules.push(granted.accept());
            }
        }

        // A datagram that its destination will drop is not recorded. Otherwise two protected
        // containers could connect without a grant, by sending to each other. A client accepts
        // datagrams on the port that it has called from, which is how TFTP continues.
        let udp = Rule::new().protocol(UDP);
        rules.push(
            udp.in_set(&caller_key(&sent), &self.set(Set::Callers))
                .goto(&datagram),
        );
        for accepted in self.peers.accepts_datagram(&sent, &filter.callees) {
            rules.push(accepted.goto(&datagram));
        }
        chains.add(self.chain("record"), rules)
    }

    /// Returns the rules that shorten the timeout of a connection that the peer closes or resets.
    pub(super) fn record_close(&self) -> Vec<Rule> {
        let received = View::of(self.ip, Direction::Received);
        let closes = Rule::new()
            .protocol(TCP)
            .any_bit(&Field::TCP_FLAGS, &[FIN | RST]);

        let mut rules = Vec::new();
        for binding in Binding::BOTH {
            let key = connection_key(&received, binding);
            let recorded = self.is_recorded(&received, binding, &key, Set::Connections);
            rules.push(
                closes
                    .clone()
                    .and(&recorded)
                    .update(&key, &self.set(Set::Connections), TRANSIENT_TIMEOUT)
                    .update(&key, &self.set(Set::Closing), TRANSIENT_TIMEOUT),
            );
        }
        rules
    }

    /// Returns the rules that record the sender of a received datagram as a client.
    pub(super) fn record_client(&self) -> Vec<Rule> {
        let received = View::of(self.ip, Direction::Received);
        let mut rules = Vec::new();
        for kind in self.services(&received) {
            let key = served_key(&received, &kind.port);
            rules.push(
                kind.matches
                    .update(&key, &self.set(Set::Served), DATAGRAM_TIMEOUT),
            );
        }

        let udp = Rule::new().protocol(UDP);
        rules.push(udp.update(
            &caller_key(&received),
            &self.set(Set::Callers),
            DATAGRAM_TIMEOUT,
        ));
        rules
    }

    /// Returns the rule that admits the later fragments of a reply, given its first one.
    pub(super) fn record_first_fragment(&self) -> Rule {
        let key = peer_key(&View::of(self.ip, Direction::Received), Binding::Pinned);
        self.ip
            .fragment()
            .update(&key, &self.set(Set::Reassembling), DATAGRAM_TIMEOUT)
    }

    /// Matches the TCP segments of the container's own connections, except for one that opens a
    /// connection in the other direction.
    pub(super) fn tcp_replies(&self) -> Vec<Rule> {
        let received = View::of(self.ip, Direction::Received);
        let continues =
            Rule::new()
                .protocol(TCP)
                .bits_differ(&Field::TCP_FLAGS, &[SYN | ACK], &[SYN]);

        let mut rules = Vec::new();
        for binding in Binding::BOTH {
            let key = connection_key(&received, binding);
            let recorded = self.is_recorded(&received, binding, &key, Set::Connections);
            rules.push(continues.clone().and(&recorded));
        }
        rules
    }

    /// Matches the replies to the container's other requests, and renews their timeout.
    pub(super) fn datagram_replies(&self) -> Vec<Rule> {
        let received = View::of(self.ip, Direction::Received);
        let mut rules = Vec::new();
        for kind in self.datagrams(&received) {
            for binding in Binding::BOTH {
                let key = datagram_key(&received, binding, &kind.port);
                let recorded = self.is_recorded(&received, binding, &key, Set::Datagrams);
                let reply = kind.matches.clone().and(&recorded);
                rules.push(reply.update(&key, &self.set(Set::Datagrams), DATAGRAM_TIMEOUT));
            }
        }
        rules
    }

    /// Matches the ICMP errors that quote a recorded request.
    pub(super) fn errors(&self, quoted: &View) -> Vec<Rule> {
        let mut rules = Vec::new();
        for binding in Binding::BOTH {
            let key = connection_key(quoted, binding);
            let recorded = self.is_recorded(quoted, binding, &key, Set::Connections);
            rules.push(Rule::new().equals(&quoted.protocol, [TCP]).and(&recorded));

            for kind in self.datagrams(quoted) {
                let key = datagram_key(quoted, binding, &kind.port);
                let recorded = self.is_recorded(quoted, binding, &key, Set::Datagrams);
                rules.push(kind.matches.and(&recorded));
            }
        }
        rules
    }

    /// Matches if the peer's replies may be fragmented, for packets that have no ports.
    pub(super) fn is_reassembling(&self, view: &View) -> Vec<Rule> {
        let mut rules = Vec::new();
        for binding in Binding::BOTH {
            let key = peer_key(view, binding);
            rules.push(self.is_recorded(view, binding, &key, Set::Reassembling));
        }
        rules
    }

    /// Returns the rules that count a denied packet if it looks like the reply to a request whose
    /// record has expired.
    pub(super) fn count_late(&self) -> Vec<Rule> {
        let received = View::of(self.ip, Direction::Received);
        let data = Rule::new().tcp_flags(SYN | ACK | RST | FIN, ACK);

        let mut rules = Vec::new();
        for packets in [data, Rule::new().protocol(UDP)] {
            rules.push(
                packets
                    .at_least(&received.own_port, FIRST_EPHEMERAL_PORT.to_be_bytes())
                    .in_set(&contact_key(&received), &self.set(Set::Contacted))
                    .and(&count::total(Direction::Received, Reason::Late)),
            );
        }
        rules
    }

    /// Returns the rules for a sent TCP segment.
    ///
    /// Only sent segments renew a connection. The container acknowledges whatever it receives, so
    /// that suffices, and a peer cannot keep an entry alive on its own.
    fn record_segment(&self, binding: Binding, resume: &str) -> Vec<Rule> {
        let sent = View::of(self.ip, Direction::Sent);
        let key = connection_key(&sent, binding);
        let connections = self.set(Set::Connections);
        let closing = self.set(Set::Closing);
        let renew = |rule: Rule, timeout| rule.update(&key, &connections, timeout).accept();

        // A new connection may reuse the ports of one that is still closing.
        let opens = Rule::new().tcp_flags(SYN | ACK, SYN);
        let accepts = Rule::new().tcp_flags(SYN | ACK, SYN | ACK);
        vec![
            opens.clone().and(&self.record_contact()),
            renew(opens.delete(&key, &closing), TRANSIENT_TIMEOUT),
            accepts
                .clone()
                .add(&listening_key(&sent), &self.set(Set::Listening)),
            accepts.accept(),
            Rule::new().not_in_set(&key, &connections).jump(resume),
            renew(Rule::new().tcp_flags(RST, RST), TRANSIENT_TIMEOUT),
            renew(Rule::new().in_set(&key, &closing), TRANSIENT_TIMEOUT),
            renew(Rule::new().tcp_flags(FIN, FIN), HALF_CLOSED_TIMEOUT),
            renew(Rule::new(), TCP_TIMEOUT),
            // The update fails only if the set is full.
            count::total(Direction::Sent, Reason::Unrecorded),
        ]
    }

    /// Returns the rules for a sent TCP segment of no recorded connection. They accept it if the
    /// container is the server, and otherwise return, so that it is recorded.
    ///
    /// A connection thus resumes after its entry has expired or the table has been deleted.
    fn resume_connection(&self, filter: &Filter) -> Vec<Rule> {
        let sent = View::of(self.ip, Direction::Sent);
        let mut rules = vec![
            Rule::new()
                .in_set(&listening_key(&sent), &self.set(Set::Listening))
                .accept(),
            Rule::new().tcp_flags(RST, RST).accept(),
        ];

        // `listening` is lost with the table, but a port in a grant is known to be a server's. A
        // wide range also covers the ports of clients.
        let mut ranges: Vec<_> = filter
            .grants
            .iter()
            .filter_map(|grant| grant.ports)
            .collect();
        ranges.retain(|range| range.protocol == Protocol::Tcp);
        ranges.sort_unstable();
        ranges.dedup();
        for range in ranges {
            // A SYN gets here if its update has failed.
            let continues = Rule::new().tcp_flags(SYN, 0);
            let granted = in_range(&sent.protocol, &sent.own_port, range);
            rules.push(continues.and(&granted).accept());
        }
        rules
    }

    /// Returns the rules that record a sent packet other than TCP.
    fn record_datagram(&self) -> Vec<Rule> {
        let sent = View::of(self.ip, Direction::Sent);
        let mut rules = Vec::new();
        for kind in self.datagrams(&sent) {
            rules.push(kind.matches.clone().and(&self.record_contact()));

            for binding in Binding::BOTH {
                let applies = self
                    .peers
                    .has_pinned_address(&sent, binding == Binding::Pinned);
                let request = datagram_key(&sent, binding, &kind.port);
                let peer = peer_key(&sent, binding);
                rules.push(
                    kind.matches
                        .clone()
                        .and(&applies)
                        .update(&request, &self.set(Set::Datagrams), DATAGRAM_TIMEOUT)
                        .update(&peer, &self.set(Set::Reassembling), DATAGRAM_TIMEOUT)
                        .accept(),
                );
            }

            // An update fails only if its set is full.
            rules.push(
                kind.matches
                    .and(&count::total(Direction::Sent, Reason::Unrecorded)),
            );
        }
        rules
    }

    fn record_contact(&self) -> Rule {
        let key = contact_key(&View::of(self.ip, Direction::Sent));
        Rule::new().update(&key, &self.set(Set::Contacted), CONTACT_TIMEOUT)
    }

    /// Matches if `set` has `key`, and the peer is one that `binding` applies to.
    fn is_recorded(&self, view: &View, binding: Binding, key: &[Field], set: Set) -> Rule {
        let recorded = Rule::new().in_set(key, &self.set(set));
        match binding {
            Binding::Pinned => recorded,
            Binding::Unpinned => recorded.and(&self.peers.has_pinned_address(view, false)),
        }
    }

    /// Returns the kinds of requests other than TCP.
    fn datagrams(&self, view: &View) -> Vec<Datagram> {
        let mut kinds = self.services(view);
        kinds.push(Datagram {
            matches: view.own_ping.clone(),
            port: view.echo_id.clone(),
        });
        kinds
    }

    /// Returns the kinds of datagrams in which a request looks like a reply.
    fn services(&self, view: &View) -> Vec<Datagram> {
        let protocol = std::slice::from_ref(&view.protocol);
        let not_tcp = Rule::new().differs(&view.protocol, [TCP]);

        let with_ports = Datagram {
            matches: not_tcp.clone().in_set(protocol, WITH_PORTS),
            port: view.own_port.clone(),
        };
        let without_ports = Datagram {
            matches: not_tcp
                .differs(&view.protocol, [self.ip.icmp_protocol()])
                .not_in_set(protocol, WITH_PORTS),
            port: Field::zero(KeyType::Port),
        };
        vec![with_ports, without_ports]
    }

    fn set(&self, set: Set) -> String {
        let purpose = match set {
            Set::Connections => "connections",
            Set::Closing => "closing",
            Set::Datagrams => "datagrams",
            Set::Reassembling => "reassembling",
            Set::Listening => "listening",
            Set::Served => "served",
            Set::Callers => "callers",
            Set::Contacted => "contacted",
        };
        port_name(self.ip, purpose, self.port)
    }

    fn chain(&self, purpose: &str) -> String {
        port_name(self.ip, purpose, self.port)
    }
}

impl Binding {
    const BOTH: [Self; 2] = [Self::Pinned, Self::Unpinned];
}

fn peer_key(view: &View, binding: Binding) -> Vec<Field> {
    let mac = match binding {
        Binding::Pinned => view.peer_mac.clone(),
        Binding::Unpinned => Field::zero(KeyType::Mac),
    };
    vec![mac, view.peer_address.clone()]
}

fn connection_key(view: &View, binding: Binding) -> Vec<Field> {
    let mut key = peer_key(view, binding);
    key.extend([&view.peer_port, &view.own_address, &view.own_port].map(Field::clone));
    key
}

fn datagram_key(view: &View, binding: Binding, port: &Field) -> Vec<Field> {
    let mut key = peer_key(view, binding);
    key.extend([&view.protocol, &view.own_address, port].map(Field::clone));
    key
}

fn listening_key(view: &View) -> Vec<Field> {
    vec![view.own_address.clone(), view.own_port.clone()]
}

/// Returns the key for a served client. The key has no MAC address, so that it also covers the next
/// holder of the client's address.
fn served_key(view: &View, port: &Field) -> Vec<Field> {
    vec![
        view.peer_address.clone(),
        view.protocol.clone(),
        port.clone(),
    ]
}

fn caller_key(view: &View) -> Vec<Field> {
    let mut key = peer_key(view, Binding::Pinned);
    key.push(view.peer_port.clone());
    key
}

fn contact_key(view: &View) -> Vec<Field> {
    vec![view.peer_address.clone()]
}
