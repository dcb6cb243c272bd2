//! The nftables rules of network policy.
//!
//! A single chain on the bridges' forward hook dispatches by port name, because every hook slows
//! down all traffic. A frame passes the chains of its input port and then those of its output port:
//!
//! | Chain | Purpose |
//! |---|---|
//! | `from-PORT` | Drops frames that use the addresses of another endpoint. |
//! | `sent-PORT` | Records requests, so that their replies are accepted, and counts the flow. |
//! | `to-PORT` | Decides on a frame for the container. |
//! | `allowed-PORT`, `denied-PORT` | Count the flow and apply the verdict. |
//!
//! Connection tracking for bridges is missing from many kernels and costs a third of the
//! throughput, so each protected port has a dynamic set of its own requests instead.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::compiler::{Clients, Filter, Grant, PortRules, SetElement};
use super::counters::{FlowSet, Reason, TOTALS};
use super::rule::{PortRange, Protocol};
use crate::common::types::Mac;
use crate::linux::nftables::{
    Batch, ChainKind, Data, Element, Expr, Hook, KeyType, PRIORITY_BRIDGE_FILTER, Verdict, octets,
};

/// The base chain.
pub(super) const FORWARD: &str = "forward";
/// The verdict maps that dispatch by input and by output port.
pub(super) const DISPATCH: [&str; 2] = ["inputs", "outputs"];

const MACS: &str = "macs";
const CLOSED: &str = "closed";
const CALLEES: &str = "callees";
const SPOOFED: &str = "spoofed";

/// How long replies are accepted after the last packet. These are conntrack's defaults for
/// established TCP connections and for UDP streams.
const TCP_TIMEOUT: Duration = Duration::from_secs(5 * 24 * 3600);
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of requests recorded per port and IP version. It is a multiple of 65,536 so that
/// the kernel preallocates nothing (see [`Batch::add_dynamic_set`]).
const MAX_REQUESTS: u32 = 4 << 16;

/// The start of Linux's default `ip_local_port_range`.
const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// The SYN and ACK flags (RFC 9293, section 3.1).
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// ICMPv6 types of neighbour discovery (RFC 4861, section 4).
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;
/// Length of a solicitation or advertisement with one link-layer address option.
const NEIGHBOUR_MESSAGE_LEN: u16 = 32;

/// The parts of the rules that differ between IPv4 and IPv6.
struct Ip {
    version: u8,
    ether_type: i32,
    source: Field,
    destination: Field,
    icmp: u8,
    echo_request: u8,
    echo_reply: u8,
    /// The ICMP types that always pass: errors and neighbour discovery.
    control: &'static [RangeInclusive<u8>],
    /// The field with the fragment offset, and the offset's bits.
    fragment: (Expr, [u8; 2]),
}

/// RFC 791 and RFC 792.
const IPV4: Ip = Ip {
    version: 4,
    ether_type: libc::ETH_P_IP,
    source: Field(network(12, 4), KeyType::Ipv4),
    destination: Field(network(16, 4), KeyType::Ipv4),
    icmp: libc::IPPROTO_ICMP as u8,
    echo_request: 8,
    echo_reply: 0,
    control: &[3..=3, 11..=12],
    fragment: (network(6, 2), [0x1f, 0xff]),
};

/// RFC 8200 and RFC 4443.
const IPV6: Ip = Ip {
    version: 6,
    ether_type: libc::ETH_P_IPV6,
    source: Field(network(8, 16), KeyType::Ipv6),
    destination: Field(network(24, 16), KeyType::Ipv6),
    icmp: libc::IPPROTO_ICMPV6 as u8,
    echo_request: 128,
    echo_reply: 129,
    control: &[1..=4, NEIGHBOUR_SOLICITATION..=NEIGHBOUR_ADVERTISEMENT],
    fragment: (Expr::FragmentHeader, [0xff, 0xf8]),
};

const VERSIONS: [&Ip; 2] = [&IPV4, &IPV6];

/// A value that can be part of a set's key.
#[derive(Clone)]
struct Field(Expr, KeyType);

const DESTINATION_MAC: Field = Field(
    Expr::LinkHeader {
        offset: 0,
        length: 6,
    },
    KeyType::Mac,
);
const SOURCE_MAC: Field = Field(
    Expr::LinkHeader {
        offset: 6,
        length: 6,
    },
    KeyType::Mac,
);
const PROTOCOL: Field = Field(Expr::Protocol, KeyType::Protocol);
const SOURCE_PORT: Field = Field(transport(0, 2), KeyType::Port);
const DESTINATION_PORT: Field = Field(transport(2, 2), KeyType::Port);
const ECHO_ID: Field = Field(transport(4, 2), KeyType::Port);

/// The direction of a frame, as seen from a local container.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Sent,
    Received,
}

/// A sequence of expressions, which stops at the first that does not match.
#[derive(Clone, Default)]
struct Rule(Vec<Expr>);

/// Adds the sets and chains that all ports share.
pub(super) fn add_shared(batch: &mut Batch) {
    for map in DISPATCH {
        batch.add_verdict_map(map, KeyType::Interface);
    }
    for set in [MACS, CLOSED, CALLEES] {
        batch.add_set(set, KeyType::concat([KeyType::Mark, KeyType::Mac]));
    }
    batch.add_counter_set(TOTALS, KeyType::concat([KeyType::Interface, KeyType::Mark]));
    for ip in VERSIONS {
        let address = ip.source.1;
        batch.add_set(
            &ip.set("addresses"),
            KeyType::concat([KeyType::Mark, address]),
        );
        batch.add_set(
            &ip.set("clients"),
            KeyType::concat([KeyType::Mark, KeyType::Mac, address]),
        );
        let flow = Direction::Sent.flow(ip, SOURCE_PORT).map(|field| field.1);
        for set in FlowSet::ALL {
            batch.add_counter_set(&set.name(ip.version), KeyType::concat(flow));
        }
    }
    let spoofed = [
        Direction::Sent.total(Reason::Spoofed),
        Rule::default().then(Verdict::Drop),
    ];
    add_chain(batch, SPOOFED, spoofed);
    for direction in [Direction::Sent, Direction::Received] {
        add_flow_counters(batch, direction);
    }
    for set in [FlowSet::Denied, FlowSet::Audited] {
        let rules = VERSIONS.into_iter().flat_map(|ip| {
            let flow = Direction::Received.flow(ip, DESTINATION_PORT);
            let with_ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| {
                ip.rule()
                    .protocol(protocol)
                    .count(&flow, set.name(ip.version))
            });
            with_ports
                .into_iter()
                .chain(count_portless(ip, Direction::Received, set))
        });
        add_chain(batch, set.chain(), rules);
    }
    batch.add_base_chain(
        FORWARD,
        ChainKind::Filter,
        Hook::Forward,
        PRIORITY_BRIDGE_FILTER,
    );
    for (port, map) in [Expr::InputInterface, Expr::OutputInterface]
        .into_iter()
        .zip(DISPATCH)
    {
        batch.add_rule(FORWARD, &[port, Expr::VerdictMap(map.to_owned())]);
    }
}

/// Adds the chains of a port, its [request sets](request_sets), and its dispatch elements. A port
/// without `rules` is blocked.
pub(super) fn add_port(batch: &mut Batch, port: &str, rules: Option<&PortRules>) {
    let [from, sent, to, allowed, denied] = chains(port);
    let mut verdicts = [Verdict::Drop, Verdict::Drop];
    if let Some(rules) = rules {
        if rules.filter.is_some() {
            for ip in VERSIONS {
                let key = request(ip, Direction::Sent, Request::Echo).map(|field| field.1);
                batch.add_dynamic_set(
                    &ip.requests(port),
                    KeyType::concat(key),
                    DATAGRAM_TIMEOUT,
                    Some(MAX_REQUESTS),
                );
            }
        }
        // A chain must exist before a rule refers to it.
        add_chain(batch, &denied, deny(rules));
        add_chain(batch, &allowed, allow(rules));
        add_chain(batch, &to, filter(port, rules, &allowed, &denied));
        add_chain(batch, &sent, record_requests(port, rules));
        add_chain(batch, &from, check_source(rules, &sent));
        verdicts = [Verdict::Jump(from), Verdict::Goto(to)];
    }
    for (map, verdict) in DISPATCH.into_iter().zip(verdicts) {
        batch.add_elements(map, &[Element::interface(port).to(Data::Verdict(verdict))]);
    }
}

/// Undoes [`add_port`], except for the request sets.
pub(super) fn remove_port(batch: &mut Batch, port: &str, rules: Option<&PortRules>) {
    for map in DISPATCH {
        batch.delete_elements(map, &[Element::interface(port)]);
    }
    for chain in chains(port).iter().filter(|_| rules.is_some()) {
        batch.delete_chain(chain);
    }
}

/// Returns the names of the sets that hold the requests of a port's container.
pub(super) fn request_sets(port: &str, rules: Option<&PortRules>) -> Vec<String> {
    let has_filter = rules.is_some_and(|rules| rules.filter.is_some());
    VERSIONS
        .into_iter()
        .filter(|_| has_filter)
        .map(|ip| ip.requests(port))
        .collect()
}

/// Returns the set that an element belongs to, and its encoding.
pub(super) fn encode(element: SetElement) -> (String, Element) {
    let of_version = |set, address: IpAddr| if address.is_ipv4() { IPV4 } else { IPV6 }.set(set);
    let (set, number, mac, address) = match element {
        SetElement::Mac { tag, mac } => (MACS.to_owned(), tag, Some(mac), None),
        SetElement::Closed { tag, mac } => (CLOSED.to_owned(), tag, Some(mac), None),
        SetElement::Callee { selector, mac } => (CALLEES.to_owned(), selector, Some(mac), None),
        SetElement::Address { tag, address } => {
            (of_version("addresses", address), tag, None, Some(address))
        }
        SetElement::Client {
            selector,
            mac,
            address,
        } => (
            of_version("clients", address),
            selector,
            Some(mac),
            Some(address),
        ),
    };
    let mut key = number.to_ne_bytes().to_vec();
    if let Some(mac) = mac {
        key.extend(mac.octets());
        key.extend([0; 2]);
    }
    key.extend(address.into_iter().flat_map(octets));
    (set, Element { key, data: None })
}

/// Returns the chains of a port. Each refers only to later ones.
fn chains(port: &str) -> [String; 5] {
    ["from", "sent", "to", "allowed", "denied"].map(|purpose| format!("{purpose}-{port}"))
}

fn add_chain(batch: &mut Batch, chain: &str, rules: impl IntoIterator<Item = Rule>) {
    batch.add_chain(chain);
    for rule in rules {
        batch.add_rule(chain, &rule.0);
    }
}

/// Returns the rules that keep a container from using the addresses of other endpoints. Addresses
/// that belong to no endpoint pass.
fn check_source(port: &PortRules, next: &str) -> Vec<Rule> {
    let mut rules = Vec::new();
    if port.checks_source {
        // Ordinary traffic needs no set lookup.
        for address in &port.addresses {
            let (ip, rule) = match address {
                IpAddr::V4(_) => (IPV4, IPV4.rule()),
                IpAddr::V6(_) => (IPV6, IPV6.rule().differs(&PROTOCOL.0, [IPV6.icmp])),
            };
            let own = rule.equals(&ip.source.0, octets(*address));
            rules.push(own.equals(&SOURCE_MAC.0, port.mac.octets()).goto(next));
        }
        let foreign_mac = |rule: Rule, field: Expr| {
            let key = [number(port.tag), Field(field.clone(), KeyType::Mac)];
            rule.differs(&field, port.mac.octets()).member(&key, MACS)
        };
        let foreign_address = |rule: Rule, ip: &Ip, field: Expr| {
            let own = port
                .addresses
                .iter()
                .filter(|own| own.is_ipv4() == (ip.version == 4));
            let rule = own.fold(rule, |rule, own| rule.differs(&field, octets(*own)));
            rule.member(
                &[number(port.tag), Field(field, ip.source.1)],
                ip.set("addresses"),
            )
        };
        let arp = || Rule::ether_type(libc::ETH_P_ARP);
        let discovery = || IPV6.icmp(NEIGHBOUR_SOLICITATION..=NEIGHBOUR_ADVERTISEMENT);
        let advertisement = IPV6.icmp(NEIGHBOUR_ADVERTISEMENT..=NEIGHBOUR_ADVERTISEMENT);
        let too_long = (NEIGHBOUR_MESSAGE_LEN + 1).to_be_bytes();
        let violations = [
            foreign_mac(Rule::default(), SOURCE_MAC.0),
            foreign_address(IPV4.rule(), &IPV4, IPV4.source.0),
            foreign_address(IPV6.rule(), &IPV6, IPV6.source.0),
            // The sender's addresses (RFC 826).
            foreign_mac(arp(), network(8, 6)),
            foreign_address(arp(), &IPV4, network(14, 4)),
            // The target and the link-layer address option (RFC 4861, sections 4.3 and 4.4).
            foreign_address(advertisement, &IPV6, transport(8, 16)),
            foreign_mac(discovery(), transport(26, 6)),
            // These frames have addresses at offsets that the rules cannot check.
            discovery().within(&network(4, 2), too_long..=[0xff; 2]),
            IPV6.icmp(REDIRECT..=REDIRECT),
            Rule::ether_type(libc::ETH_P_8021Q),
            Rule::ether_type(libc::ETH_P_8021AD),
        ];
        rules.extend(violations.map(|rule| rule.goto(SPOOFED)));
    }
    rules.push(Rule::default().goto(next));
    rules
}

/// A kind of request whose replies are accepted.
#[derive(Clone, Copy)]
enum Request {
    /// A TCP connection. Only the server is recorded, as a reply cannot open a connection.
    Tcp,
    /// A datagram. Its reply must come from the same MAC address, so that the next holder of the IP
    /// address cannot pose as one.
    Udp,
    /// A datagram to an address of no endpoint. A virtual router replies from another MAC address.
    RoutedUdp,
    Echo,
}

/// Returns the key under which a request is recorded when sent, and found when a reply is received.
fn request(ip: &Ip, direction: Direction, request: Request) -> [Field; 5] {
    let (mac, address) = direction.peer(ip);
    let (remote, local) = direction.ports();
    let (any_mac, any_port) = (zero(KeyType::Mac), zero(KeyType::Port));
    match request {
        Request::Tcp => [any_mac, address, PROTOCOL, remote, any_port],
        Request::Udp => [mac, address, PROTOCOL, remote, local],
        Request::RoutedUdp => [any_mac, address, PROTOCOL, remote, local],
        Request::Echo => [any_mac, address, PROTOCOL, any_port, ECHO_ID],
    }
}

/// Returns each kind of request, with the rule that matches it (`Sent`) or its reply (`Received`).
fn requests(ip: &Ip, direction: Direction, tag: u32) -> [(Request, Rule, Duration); 4] {
    let is_sent = direction == Direction::Sent;
    let echo = if is_sent {
        ip.echo_request
    } else {
        ip.echo_reply
    };
    let udp = ip.rule().protocol(Protocol::Udp);
    let peer = [number(tag), direction.peer(ip).1];
    [
        (Request::Tcp, ip.rule().syn(is_sent), TCP_TIMEOUT),
        (Request::Udp, udp.clone(), DATAGRAM_TIMEOUT),
        (
            Request::RoutedUdp,
            udp.not_member(&peer, ip.set("addresses")),
            DATAGRAM_TIMEOUT,
        ),
        (Request::Echo, ip.icmp(echo..=echo), DATAGRAM_TIMEOUT),
    ]
}

fn record_requests(name: &str, port: &PortRules) -> Vec<Rule> {
    let count = Direction::Sent.chain();
    let mut rules = Vec::new();
    if let Some(filter) = &port.filter {
        rules.push(Rule::default().syn(false).goto(count));
        // A datagram that its destination will drop is not recorded. Otherwise two protected
        // containers could connect without a rule, by sending to each other.
        let udp = Rule::default().protocol(Protocol::Udp);
        let closed = udp
            .clone()
            .member(&[number(port.tag), DESTINATION_MAC], CLOSED);
        let refused = filter.callers.iter().fold(closed, |rule, caller| {
            rule.not_member(&[number(*caller), DESTINATION_MAC], CALLEES)
        });
        rules.push(refused.goto(count));
        for ip in VERSIONS {
            // A grant admits whatever follows a reply to a client. Recording that reply would let
            // the client's addresses keep their access after the grant has ended.
            let grants = filter
                .grants
                .iter()
                .filter(|(_, ports)| PortRange::has_udp(*ports));
            let replies = grants.filter_map(|grant| ip.grant(Direction::Sent, *grant));
            rules.extend(replies.map(|rule| Rule([udp.0.clone(), rule.0].concat()).goto(count)));
            rules.extend(
                requests(ip, Direction::Sent, port.tag).map(|(kind, rule, timeout)| {
                    let key = request(ip, Direction::Sent, kind);
                    rule.key(&key)
                        .with(Expr::DynsetUpdate(ip.requests(name), timeout))
                }),
            );
        }
    }
    rules.extend(port.counts_flows.then(|| Rule::default().goto(count)));
    rules
}

/// Returns the rules that decide on frames for a container.
fn filter(name: &str, port: &PortRules, allowed: &str, denied: &str) -> Vec<Rule> {
    let Some(Filter { grants, .. }) = &port.filter else {
        return vec![Rule::default().goto(allowed)];
    };
    let mut rules = Vec::new();
    for ip in VERSIONS {
        let granted = grants
            .iter()
            .filter_map(|grant| ip.grant(Direction::Received, *grant));
        rules.extend(granted.map(|rule| rule.goto(allowed)));
        rules.extend(
            requests(ip, Direction::Received, port.tag).map(|(kind, rule, timeout)| {
                let reply = rule.member(&request(ip, Direction::Received, kind), ip.requests(name));
                reply
                    .with(Expr::DynsetUpdate(ip.requests(name), timeout))
                    .goto(allowed)
            }),
        );
    }
    rules.push(Rule::ether_type(libc::ETH_P_ARP).then(Verdict::Accept));
    for ip in VERSIONS {
        let pings = grants
            .iter()
            .filter(|(_, ports)| ports.is_some())
            .filter_map(|(clients, _)| {
                ip.peer_in(
                    ip.icmp(ip.echo_request..=ip.echo_request),
                    Direction::Received,
                    *clients,
                )
            });
        rules.extend(pings.map(|rule| rule.goto(allowed)));
        // Only the first fragment has ports. Without it, the others are never reassembled.
        let (field, offset) = &ip.fragment;
        let fragment = ip
            .rule()
            .with(field.clone())
            .with(Expr::Mask(offset.to_vec()));
        rules.push(
            fragment
                .with(Expr::NotEquals(vec![0; 2]))
                .then(Verdict::Accept),
        );
        rules.extend(
            ip.control
                .iter()
                .map(|types| ip.icmp(types.clone()).then(Verdict::Accept)),
        );
    }
    rules.push(Rule::default().goto(denied));
    rules
}

/// Returns the rules that match unicast to the container, and multicast. Frames for a removed
/// container are flooded to all ports, and must not appear as flows of theirs.
fn addressed_to(mac: Mac) -> [Rule; 2] {
    let first_byte = Expr::LinkHeader {
        offset: 0,
        length: 1,
    };
    let multicast = Rule(vec![first_byte, Expr::Mask(vec![1]), Expr::Equals(vec![1])]);
    [
        Rule::default().equals(&DESTINATION_MAC.0, mac.octets()),
        multicast,
    ]
}

fn allow(port: &PortRules) -> Vec<Rule> {
    let rules = addressed_to(port.mac)
        .into_iter()
        .filter(|_| port.counts_flows);
    rules
        .map(|rule| rule.goto(Direction::Received.chain()))
        .collect()
}

fn deny(port: &PortRules) -> Vec<Rule> {
    let (set, reason, verdict) = match &port.filter {
        None => return Vec::new(),
        Some(filter) if filter.is_audited => (FlowSet::Audited, Reason::Audited, Verdict::Accept),
        Some(_) => (FlowSet::Denied, Reason::Denied, Verdict::Drop),
    };
    let [unicast, multicast] = addressed_to(port.mac);
    let record = || Verdict::Jump(set.chain().to_owned());
    vec![
        // Discovery protocols multicast all the time, which would keep an alert firing.
        Rule([unicast.0.clone(), Direction::Received.total(reason).0].concat()),
        unicast.then(record()),
        multicast.then(record()),
        Rule::default().then(verdict),
    ]
}

/// Adds the chain that counts the frames of allowed flows in one direction.
fn add_flow_counters(batch: &mut Batch, direction: Direction) {
    let (requests, replies) = match direction {
        Direction::Sent => (FlowSet::Outbound, FlowSet::Inbound),
        Direction::Received => (FlowSet::Inbound, FlowSet::Outbound),
    };
    let with_ports = format!("{}-ports", direction.chain());
    let rules = VERSIONS.into_iter().flat_map(|ip| {
        let request = direction.flow(ip, DESTINATION_PORT);
        let reply = direction.flow(ip, SOURCE_PORT);
        let name = |set: FlowSet| set.name(ip.version);
        let audited = (direction == Direction::Sent)
            .then(|| ip.rule().member(&reply, name(FlowSet::Audited)));
        // A flow that is older than its counter has no first packet, so the ports decide.
        let to_client = ip
            .rule()
            .within(
                &SOURCE_PORT.0,
                [0; 2]..=(FIRST_EPHEMERAL_PORT - 1).to_be_bytes(),
            )
            .within(
                &DESTINATION_PORT.0,
                FIRST_EPHEMERAL_PORT.to_be_bytes()..=[0xff; 2],
            );
        let rules = [
            Some(ip.rule().member(&request, name(requests))),
            Some(ip.rule().member(&reply, name(replies))),
            Some(ip.rule().syn(true).count(&request, name(requests))),
            audited,
            Some(to_client.count(&reply, name(replies))),
            Some(ip.rule().count(&request, name(requests))),
        ];
        rules
            .into_iter()
            .flatten()
            .map(|rule| rule.then(Verdict::Return))
    });
    add_chain(batch, &with_ports, rules);
    let dispatch = [Protocol::Tcp, Protocol::Udp]
        .map(|protocol| Rule::default().protocol(protocol).goto(&with_ports));
    let portless = VERSIONS.into_iter().flat_map(|ip| {
        let flow = direction.flow(ip, zero(KeyType::Port));
        let reply = ip
            .icmp(ip.echo_reply..=ip.echo_reply)
            .member(&flow, replies.name(ip.version));
        count_portless(ip, direction, requests)
            .into_iter()
            .chain([reply])
    });
    add_chain(
        batch,
        direction.chain(),
        dispatch.into_iter().chain(portless),
    );
}

/// Returns the rules that count pings and protocols without ports. Other ICMP and IGMP are not
/// flows.
fn count_portless(ip: &Ip, direction: Direction, set: FlowSet) -> [Rule; 2] {
    let known = [
        Protocol::Tcp as u8,
        Protocol::Udp as u8,
        ip.icmp,
        libc::IPPROTO_IGMP as u8,
    ];
    let other = known
        .into_iter()
        .fold(ip.rule(), |rule, known| rule.differs(&PROTOCOL.0, [known]));
    let flow = direction.flow(ip, zero(KeyType::Port));
    [ip.icmp(ip.echo_request..=ip.echo_request), other]
        .map(|rule| rule.count(&flow, set.name(ip.version)))
}

impl Ip {
    fn set(&self, name: &str) -> String {
        format!("{name}{}", self.version)
    }

    fn requests(&self, port: &str) -> String {
        format!("requests{}-{port}", self.version)
    }

    fn rule(&self) -> Rule {
        Rule::ether_type(self.ether_type)
    }

    fn icmp(&self, types: RangeInclusive<u8>) -> Rule {
        let icmp = self.rule().equals(&PROTOCOL.0, [self.icmp]);
        icmp.within(&transport(0, 1), [*types.start()]..=[*types.end()])
    }

    /// Returns the rule that matches the packets between a grant's clients and its ports, or `None`
    /// if the clients have no addresses of this version.
    fn grant(&self, direction: Direction, (clients, ports): Grant) -> Option<Rule> {
        let rule = ports.map(
            |PortRange {
                 protocol,
                 first,
                 last,
             }| {
                let (_, local) = direction.ports();
                Rule::default()
                    .within(&local.0, first.to_be_bytes()..=last.to_be_bytes())
                    .protocol(protocol)
            },
        );
        self.peer_in(rule.unwrap_or_default(), direction, clients)
    }

    /// Extends `rule` to match if the other party is one of `clients`.
    fn peer_in(&self, mut rule: Rule, direction: Direction, clients: Clients) -> Option<Rule> {
        let (mac, address) = direction.peer(self);
        rule.0.extend(self.rule().0);
        match clients {
            Clients::Any => Some(rule),
            Clients::Selected(id) => {
                Some(rule.member(&[number(id), mac, address], self.set("clients")))
            }
            Clients::Subnet(subnet) => {
                (subnet.addr().is_ipv4() == (self.version == 4)).then(|| {
                    let masked = rule
                        .with(address.0)
                        .with(Expr::Mask(octets(subnet.netmask())));
                    masked.with(Expr::Equals(octets(subnet.network())))
                })
            }
        }
    }
}

impl Direction {
    /// Returns the chain that counts flows in this direction.
    const fn chain(self) -> &'static str {
        match self {
            Self::Sent => "count-sent",
            Self::Received => "count-received",
        }
    }

    /// Returns the container's bridge port.
    const fn port(self) -> Field {
        match self {
            Self::Sent => Field(Expr::InputInterface, KeyType::Interface),
            Self::Received => Field(Expr::OutputInterface, KeyType::Interface),
        }
    }

    /// Returns the MAC and IP address of the other party.
    fn peer(self, ip: &Ip) -> (Field, Field) {
        match self {
            Self::Sent => (DESTINATION_MAC, ip.destination.clone()),
            Self::Received => (SOURCE_MAC, ip.source.clone()),
        }
    }

    /// Returns the other party's port and the container's.
    const fn ports(self) -> (Field, Field) {
        match self {
            Self::Sent => (DESTINATION_PORT, SOURCE_PORT),
            Self::Received => (SOURCE_PORT, DESTINATION_PORT),
        }
    }

    /// Returns the key of a [`FlowSet`], given the field that has the server's port.
    fn flow(self, ip: &Ip, server_port: Field) -> [Field; 5] {
        let (mac, address) = self.peer(ip);
        [self.port(), mac, address, PROTOCOL, server_port]
    }

    fn total(self, reason: Reason) -> Rule {
        Rule::default().count(&[self.port(), number(reason as u32)], TOTALS.to_owned())
    }
}

impl Rule {
    fn ether_type(value: i32) -> Self {
        Self::default().equals(&Expr::EtherType, (value as u16).to_be_bytes())
    }

    fn with(mut self, expr: Expr) -> Self {
        self.0.push(expr);
        self
    }

    fn equals(self, field: &Expr, value: impl Into<Vec<u8>>) -> Self {
        self.with(field.clone()).with(Expr::Equals(value.into()))
    }

    fn differs(self, field: &Expr, value: impl Into<Vec<u8>>) -> Self {
        self.with(field.clone()).with(Expr::NotEquals(value.into()))
    }

    fn within<const N: usize>(self, field: &Expr, range: RangeInclusive<[u8; N]>) -> Self {
        let (first, last) = range.into_inner();
        if first == last {
            return self.equals(field, first);
        }
        self.with(field.clone())
            .with(Expr::AtLeast(first.into()))
            .with(Expr::AtMost(last.into()))
    }

    fn protocol(self, protocol: Protocol) -> Self {
        self.equals(&PROTOCOL.0, [protocol as u8])
    }

    /// Matches the TCP segments that open a connection, or all other TCP segments.
    fn syn(self, is_syn: bool) -> Self {
        let compare = if is_syn {
            Expr::Equals
        } else {
            Expr::NotEquals
        };
        let flags = self.protocol(Protocol::Tcp).with(transport(13, 1));
        flags
            .with(Expr::Mask(vec![SYN | ACK]))
            .with(compare(vec![SYN]))
    }

    /// Loads the concatenation of `fields`.
    fn key(mut self, fields: &[Field]) -> Self {
        let mut offset = 0;
        for Field(expr, kind) in fields {
            self.0.push(Expr::append(offset, expr.clone()));
            offset += kind.padded_length();
        }
        self
    }

    fn member(self, key: &[Field], set: impl Into<String>) -> Self {
        self.key(key).with(Expr::InSet {
            set: set.into(),
            inverted: false,
        })
    }

    fn not_member(self, key: &[Field], set: impl Into<String>) -> Self {
        self.key(key).with(Expr::InSet {
            set: set.into(),
            inverted: true,
        })
    }

    fn count(self, key: &[Field], set: String) -> Self {
        self.key(key).with(Expr::Count(set))
    }

    fn then(self, verdict: Verdict) -> Self {
        self.with(Expr::Verdict(verdict))
    }

    fn goto(self, chain: &str) -> Self {
        self.then(Verdict::Goto(chain.to_owned()))
    }
}

fn number(number: u32) -> Field {
    Field(
        Expr::Immediate(number.to_ne_bytes().to_vec()),
        KeyType::Mark,
    )
}

fn zero(kind: KeyType) -> Field {
    Field(
        Expr::Immediate(vec![0; kind.padded_length() as usize]),
        kind,
    )
}

const fn network(offset: u32, length: u32) -> Expr {
    Expr::NetworkHeader { offset, length }
}

const fn transport(offset: u32, length: u32) -> Expr {
    Expr::TransportHeader { offset, length }
}
