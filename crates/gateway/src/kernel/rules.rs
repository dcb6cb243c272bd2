//! The nftables rules in a gateway's namespace.
//!
//! A gateway forwards only two kinds of connections, with their replies and ICMP errors: from a
//! routed container to the uplink, and from the host or the transit segment to a backend's
//! published port. [`super::guard`] has verified the source of packets from the segment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_firewall::port_filter::MeshPorts;
use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::packet::{ACK, RST, SYN, TCP, UDP};
use weave_linux::nftables::{
    Batch, ChainKind, ConntrackStatus, Data, Element, Family, Field, Hook, KeyType,
    NAT_PRIORITY_STEP, PRIORITY_DESTINATION_NAT, PRIORITY_FILTER, PRIORITY_MANGLE, PRIORITY_RAW,
    PRIORITY_SOURCE_NAT, Part, Rule, Verdict,
};
use weave_linux::user_namespace;
use weave_policy::Protocol;

use super::limit::{self, Reserve};
use super::resets;
use crate::addresses::{Link, Slot, Station};
use crate::label::PublishedPort;
use crate::layout::{self, Arrival, Frontend, Layout, Socket};

pub(super) const TABLE: &str = "weave-router";
pub(super) const FAMILIES: &[Family] = &[Family::Ipv4, Family::Ipv6, Family::Inet];

/// The names of a gateway's interfaces. The interfaces that lead to the host have a common prefix.
const HOST_PREFIX: &str = "host-";
const UPLINK: &str = "host-uplink";
const HAIRPIN: &str = "host-hairpin";
pub(super) const SEGMENT: &str = "segment";
pub(super) const TRANSIT: &str = "transit";

const FRONTENDS: &str = "frontends";
const ARRIVALS: &str = "arrivals";
const TARGETS: &str = "targets";
const REPLACEABLE: &str = "replaceable";
const REFUSED: &str = "refused";
const OUTSIDE: &str = "outside";

/// How long a refused client is remembered. This covers the first few retransmissions of its SYN,
/// whose intervals start at a second and double (RFC 6298).
const REFUSED_TIMEOUT: Duration = Duration::from_secs(10);

/// How many refused clients are remembered.
const MAX_REFUSED: u32 = 65_536;

/// The bits of [`Field::CONNTRACK_STATE`] (linux/netfilter/nf_conntrack_common.h).
pub(super) const ESTABLISHED: u32 = 1 << 1;
const RELATED: u32 = 1 << 2;
pub(super) const NEW: u32 = 1 << 3;

/// The flags of the response to a SYN for a closed port (RFC 9293, section 3.10.7.1).
const REFUSAL: u8 = RST | ACK;

/// Identifies a [`PortRules`].
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PortKey {
    Frontend(IpVersion, Slot),
    /// The protocol and the first number of the port.
    Arrivals(IpVersion, Protocol, u16),
    Reserve(PublishedPort),
    Lost(IpVersion),
}

/// What the chains that come and go with published ports are derived from.
#[derive(Debug, PartialEq)]
pub(super) enum PortRules {
    /// For connections from the host.
    Frontend(Frontend),
    /// For connections from other gateways. There is at least one socket.
    Arrivals(Vec<(Socket, Arrival)>),
    /// For connections from both, once the conntrack table is running out.
    Reserve(Reserve),
    /// For connections to [`Layout::lost`].
    Lost(IpVersion, BTreeSet<Socket>),
}

impl Part for PortRules {
    fn add_to(&self, batch: &mut Batch) {
        match self {
            Self::Frontend(frontend) => choose_backend(batch, frontend),
            Self::Arrivals(sockets) => deliver_arrivals(batch, sockets),
            Self::Reserve(reserve) => reserve.add_to(batch),
            Self::Lost(version, sockets) => resets::watch_lost(batch, *version, sockets),
        }
    }
}

/// Returns the name of a gateway's interface on a link.
pub(super) fn interface(link: Link) -> &'static str {
    match link {
        Link::Uplink => UPLINK,
        Link::Hairpin => HAIRPIN,
    }
}

/// Returns the parts of the table. `table_size` is that of the conntrack table.
pub(super) fn ports(layout: &Layout, table_size: u32) -> BTreeMap<PortKey, PortRules> {
    let mut arrivals = BTreeMap::<_, Vec<_>>::new();
    for (&socket, &arrival) in &layout.arrivals {
        let port = arrival.port;
        let key = PortKey::Arrivals(IpVersion::of(socket.address), port.protocol, port.first);
        arrivals.entry(key).or_default().push((socket, arrival));
    }

    let mut parts = BTreeMap::new();
    for (key, sockets) in arrivals {
        parts.insert(key, PortRules::Arrivals(sockets));
    }
    for frontend in layout.open_frontends() {
        let key = PortKey::Frontend(frontend.version, frontend.slot);
        parts.insert(key, PortRules::Frontend(frontend.clone()));
    }
    for (port, reserve) in limit::gateway_reserves(layout, table_size) {
        parts.insert(PortKey::Reserve(port), PortRules::Reserve(reserve));
    }
    for &version in layout.versions() {
        let mut lost = layout.lost.clone();
        lost.retain(|socket| version.has(socket.address));
        if !lost.is_empty() {
            parts.insert(PortKey::Lost(version), PortRules::Lost(version, lost));
        }
    }
    parts
}

/// Returns the table without its [`ports`]. `mesh` are the ports that containers must not reach.
pub(super) fn common(layout: &Layout, mesh: MeshPorts, table_size: u32) -> Batch {
    let mut batch = Batch::new(Family::Ipv4, TABLE);
    for &version in layout.versions() {
        batch.family = version.family();
        batch.add_table();
        remember_senders(&mut batch);
        dispatch_to_ports(&mut batch, version);
        filter(&mut batch, layout, version);
        translate_sources(&mut batch, layout, version);
        close_mesh_ports(&mut batch, mesh);
        resets::route_resets(&mut batch);

        // In a user namespace, newer kernels reject every rule that changes a packet.
        if user_namespace::is_initial() {
            hide_hop(&mut batch, version);
        }
    }

    batch.family = Family::Inet;
    batch.add_table();
    let inbound = Rule::new().not_named(&Field::INPUT_INTERFACE, SEGMENT);
    let priority = PRIORITY_DESTINATION_NAT - NAT_PRIORITY_STEP;
    limit::add_pool(
        &mut batch,
        (Hook::Prerouting, priority),
        inbound,
        table_size,
    );
    batch
}

/// Marks each connection with its ingress link or sending gateway, and routes replies by that mark.
fn remember_senders(batch: &mut Batch) {
    // Two hosts can forward connections with identical tuples, for example from their loopback
    // clients. Conntrack zones keep these apart, and the kernel then rewrites one source port.
    let zone = Field::link(Station::MARK_OFFSET, KeyType::Integer(2));
    batch.add_base_chain("raw", ChainKind::Filter, Hook::Prerouting, PRIORITY_RAW);
    batch.add_rule("raw", &from(TRANSIT).set_original_zone(&zone));

    let sender = Field::link(Station::MARK_OFFSET, KeyType::Mark);
    batch.add_base_chain(
        "marks",
        ChainKind::Filter,
        Hook::Prerouting,
        PRIORITY_MANGLE,
    );
    let mut rules = vec![reply().copy_to_mark(&Field::CONNTRACK_MARK).accept()];

    // A stray segment must not be tracked as a connection for five days. `filter` resets those
    // from the host.
    let from_elsewhere = Rule::new().name_lacks_prefix(&Field::INPUT_INTERFACE, HOST_PREFIX);
    rules.push(stray_segment().and(&from_elsewhere).count_and_drop());

    let links = Link::ALL.map(|link| (interface(link), Field::number(layout::mark(link))));
    for (interface, mark) in links.into_iter().chain([(TRANSIT, sender)]) {
        rules.push(state(NEW).and(&from(interface)).set_conntrack_mark(&mark));
    }
    batch.add_rules("marks", rules);
}

/// Passes each new connection to the chain of its port, and drops all others from other gateways.
fn dispatch_to_ports(batch: &mut Batch, version: IpVersion) {
    let socket = version.destination_socket();
    let key = Field::key_type(&socket);
    batch.add_verdict_map(FRONTENDS, version.key_type());
    batch.add_dynamic_set(REFUSED, key, REFUSED_TIMEOUT, Some(MAX_REFUSED));
    batch.add_verdict_map(ARRIVALS, Field::key_type(&socket));

    let priority = PRIORITY_DESTINATION_NAT;
    batch.add_base_chain("destinations", ChainKind::Nat, Hook::Prerouting, priority);
    batch.add_rules(
        "destinations",
        [
            from_host().dispatch(&[version.destination()], FRONTENDS),
            from(TRANSIT).dispatch(&socket, ARRIVALS),
            from(TRANSIT).count_and_drop(),
        ],
    );
}

/// Sends each new connection from the host to a random one of the frontend's backends.
fn choose_backend(batch: &mut Batch, frontend: &Frontend) {
    let (version, choices) = (frontend.version, &frontend.choices);
    let is_range = frontend.port.is_range();
    batch.family = version.family();

    let chain = format!("backends-{}", frontend.slot.0);
    batch.add_chain(&chain);
    if !choices.others.is_empty() {
        let retries = format!("retries-{}", frontend.slot.0);
        batch.add_chain(&retries);
        batch.add_rules(&retries, random_choice(&choices.usable(), is_range));

        let is_retry = Rule::new().in_set(&version.source_socket(), REFUSED);
        batch.add_rule(&chain, &is_retry.goto(&retries));
    }
    batch.add_rules(&chain, random_choice(&choices.nearest, is_range));

    let goto = Data::Verdict(Verdict::Goto(chain));
    for &link in frontend.links() {
        let address = Element::address(frontend.slot.address_on(link, version));
        batch.add_elements(FRONTENDS, &[address.to(goto.clone())]);
    }
}

/// Returns rules that DNAT to one of `backends`, chosen uniformly at random. For a range, they keep
/// the port, which the host has already translated.
fn random_choice(backends: &[Socket], is_range: bool) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (remaining, backend) in (1..=backends.len() as u32).rev().zip(backends) {
        let is_chosen = Rule::new().equals(&Field::random(remaining), [0; 4]);
        rules.push(if is_range {
            is_chosen.dnat(backend.address)
        } else {
            is_chosen.dnat_to(backend.address, backend.port)
        });
    }
    rules
}

/// Translates the transit ports of a port's local backends.
fn deliver_arrivals(batch: &mut Batch, sockets: &[(Socket, Arrival)]) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (socket, arrival) in sockets {
        batch.family = IpVersion::of(socket.address).family();
        let translation = Some(arrival.backend).filter(|backend| backend != socket);
        let group = groups.entry((arrival.port, translation));
        group.or_default().push(socket.element());
    }

    for (index, ((port, translation), sockets)) in groups.into_iter().enumerate() {
        let name = format!("{}-{}", port.protocol as u8, port.first);
        let deliver = match translation {
            Some(backend) => Rule::new().dnat_to(backend.address, backend.port),
            None => Rule::new().accept(),
        };

        let chain = format!("arrival-{name}-{index}");
        batch.add_chain(&chain);
        batch.add_rule(&chain, &deliver);

        let goto = Data::Verdict(Verdict::Goto(chain));
        let elements = sockets.into_iter().map(|socket| socket.to(goto.clone()));
        batch.add_elements(ARRIVALS, &Vec::from_iter(elements));
    }
}

fn filter(batch: &mut Batch, layout: &Layout, version: IpVersion) {
    add_sockets(batch, TARGETS, &layout.targets, version);
    add_sockets(batch, REPLACEABLE, &layout.replaceable, version);

    // A backend refuses connections before it listens and once it shuts down, at moments that
    // Docker does not report in time. Its reset has already removed the connection's entry, so the
    // client's retransmission is free to go to another backend.
    let refusal = Rule::new()
        .lacks_status(ConntrackStatus::Assured)
        .tcp_flags(REFUSAL, REFUSAL)
        .in_set(&version.source_socket(), REPLACEABLE);
    batch.add_chain("to-client");
    batch.add_rules(
        "to-client",
        [
            // A reply to another gateway gets here only if the route to that gateway is missing.
            Rule::new()
                .differs(&Field::MARK, layout::mark(Link::Uplink).to_ne_bytes())
                .differs(&Field::MARK, layout::mark(Link::Hairpin).to_ne_bytes())
                .count_and_drop(),
            refusal
                .clone()
                .update(&version.destination_socket(), REFUSED, REFUSED_TIMEOUT),
            refusal.count_and_drop(),
            Rule::new().accept(),
        ],
    );

    let to_target = Rule::new().in_set(&version.destination_socket(), TARGETS);
    let is_translated = Rule::new().has_status(ConntrackStatus::DestinationNat);
    let outbound = from(SEGMENT)
        .and(&to(UPLINK))
        .not_in_subnet(&version.destination(), version.loopback());

    let mut rules = vec![
        // The connection's entry was deleted when its container left this host.
        stray_segment().reset(),
    ];

    // The connections to a departed backend are reset. If its route has gone too, their packets take
    // the default route back to the host, and must be caught before the rule that drops those.
    let to_departed = from_host().and(&is_translated).tcp_flags(SYN, 0);
    if !layout.may_lack_targets {
        rules.push(to_departed.clone().and(&to_host()).reset());
    }
    rules.push(from_host().and(&to_host()).count_and_drop());
    for interface in [SEGMENT, TRANSIT] {
        rules.push(from(interface).and(&to(interface)).count_and_drop());
    }
    let is_tracked = (NEW | ESTABLISHED | RELATED).to_ne_bytes();
    rules.extend([
        // Drop invalid and untracked packets, which NAT would not translate.
        Rule::new()
            .bits_equal(&Field::CONNTRACK_STATE, &is_tracked, &[0; 4])
            .count_and_drop(),
        reply().and(&to_host()).goto("to-client"),
        reply().accept(),
        state(RELATED).accept(),
        outbound.accept(),
        // Every packet is checked, because a connection can outlive its backend.
        from_host().and(&is_translated).and(&to_target).accept(),
        from(TRANSIT).and(&to(SEGMENT)).and(&to_target).accept(),
    ]);
    if !layout.may_lack_targets {
        rules.push(to_departed.reset());
    }
    rules.push(Rule::new().count_and_drop());
    batch.add_base_chain("forward", ChainKind::Filter, Hook::Forward, PRIORITY_FILTER);
    batch.add_rules("forward", rules);
}

fn translate_sources(batch: &mut Batch, layout: &Layout, version: IpVersion) {
    let mut elements = Vec::new();
    for (address, outside) in layout.outside_addresses() {
        if version.has(address) {
            elements.push(Element::address(address).to(Data::Address(outside)));
        }
    }
    batch.add_map(OUTSIDE, version.key_type(), version.key_type());
    batch.add_elements(OUTSIDE, &elements);

    // Match only the segment, so that the gateway's own probes are not translated or dropped.
    let outbound = from(SEGMENT).and(&to(UPLINK));
    let mut rules = vec![
        outbound.clone().snat_from(&version.source(), OUTSIDE),
        outbound.count_and_drop(),
    ];

    // SNAT clients whose address lies in the network's subnets. A backend would reply to them
    // on-link instead of through the gateway, and network policy could mistake them for containers.
    for subnet in &layout.subnets {
        if version.has(subnet.addr()) {
            let is_ambiguous = to(SEGMENT).in_subnet(&version.source(), *subnet);
            rules.push(is_ambiguous.snat_to(layout.slot.address(version)));
        }
    }

    batch.add_base_chain(
        "sources",
        ChainKind::Nat,
        Hook::Postrouting,
        PRIORITY_SOURCE_NAT,
    );
    batch.add_rules("sources", rules);
}

/// Keeps containers away from the ports of the mesh and of VXLAN, on any host.
///
/// This includes UDP replies, which leave with the host's own address: an accomplice could forge a
/// request from a peer's VXLAN port. The chain follows NAT, which has copied the headers, so the
/// sender can no longer change them.
fn close_mesh_ports(batch: &mut Batch, mesh: MeshPorts) {
    let request = Rule::new().is_original();
    let closed = [
        Rule::new().destination_port(UDP, mesh.control),
        Rule::new().destination_port(UDP, mesh.vxlan),
        request.destination_port(TCP, mesh.control),
        // Conntrack treats a SYN in the reply direction as a simultaneous open, with which a
        // backend could connect to whichever port a forged request has come from.
        reply().tcp_flags(SYN | ACK, SYN),
    ];

    let priority = PRIORITY_SOURCE_NAT + 10;
    batch.add_base_chain("mesh", ChainKind::Filter, Hook::Postrouting, priority);
    batch.add_rules("mesh", closed.map(|r| r.and(&to_host()).count_and_drop()));
}

/// Raises a TTL or hop limit of 1 to 2, so that the packet survives the gateway's extra hop. A
/// cloud's metadata service sends with just enough hops for a container on a bridge.
///
/// The host still decrements the value on each pass, so a routing loop ends.
fn hide_hop(batch: &mut Batch, version: IpVersion) {
    // RFC 791, section 3.1, and RFC 8200, section 3.
    let offset = if version == IpVersion::V4 { 8 } else { 7 };
    let hops = Field::network(offset, KeyType::Integer(1));

    let expires = from(UPLINK).equals(&hops, [1]);
    let rule = match version {
        IpVersion::V4 => expires.set_ipv4_field(&hops, [2]),
        IpVersion::V6 => expires.set_ipv6_field(&hops, [2]),
    };
    batch.add_rule("raw", &rule);
}

fn add_sockets(batch: &mut Batch, set: &str, sockets: &BTreeSet<Socket>, version: IpVersion) {
    let own = sockets.iter().filter(|socket| version.has(socket.address));
    batch.add_set(set, Field::key_type(&version.destination_socket()));
    batch.add_elements(set, &Vec::from_iter(own.map(Socket::element)));
}

pub(super) fn from(interface: &str) -> Rule {
    Rule::new().named(&Field::INPUT_INTERFACE, interface)
}

pub(super) fn to(interface: &str) -> Rule {
    Rule::new().named(&Field::OUTPUT_INTERFACE, interface)
}

fn from_host() -> Rule {
    Rule::new().name_starts_with(&Field::INPUT_INTERFACE, HOST_PREFIX)
}

fn to_host() -> Rule {
    Rule::new().name_starts_with(&Field::OUTPUT_INTERFACE, HOST_PREFIX)
}

/// Matches a TCP segment in the middle of a connection that has no conntrack entry.
fn stray_segment() -> Rule {
    state(NEW).tcp_flags(SYN, 0)
}

fn reply() -> Rule {
    Rule::new().is_reply()
}

pub(super) fn state(bits: u32) -> Rule {
    Rule::new().any_bit(&Field::CONNTRACK_STATE, &bits.to_ne_bytes())
}
