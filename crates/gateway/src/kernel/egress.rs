//! The nftables rules for [restricted](crate::egress) containers.
//!
//! In a gateway, each restricted container has a chain with its allowlist, and dynamic sets for its
//! resolved addresses and its counters. Chains and sets are named after the bridge port, so a
//! container that reuses the address inherits nothing. [`super::guard`] has already verified the
//! packets' source addresses.
//!
//! On the segments' bridges, a table of the same name keeps the container from using a neighbour as
//! a router, or from making a neighbour reply to an external address.

use std::net::IpAddr;

use ipnet::IpNet;
use weave_firewall::spoofing::{self, NEIGHBOUR_TARGET};
use weave_linux::ip_version::{IpVersion, LINK_LOCAL};
use weave_linux::nftables::packet::{TCP, UDP};
use weave_linux::nftables::{
    self, Batch, ChainKind, Data, Element, Family, Field, Hook, KeyType, PRIORITY_BRIDGE_FILTER,
    PRIORITY_FILTER, PRIORITY_RAW, Rule,
};
use weave_policy::{AllowedPorts, Allowlist, Destination, Protocol, Traffic, Verdict};

use super::guard::PORT_PREFIX;
use super::rules::{ESTABLISHED, NEW, SEGMENT, from, state, to};
use crate::layout::{Container, Layout, Socket};

pub(crate) const TABLE: &str = "weave-egress";

/// Maximum number of counters in a set. Idle ones are deleted within 20 seconds.
pub(crate) const MAX_COUNTERS: u32 = 4096;

/// The verdict maps from a container's address to its allowlist chain and to its counting chain.
const LISTS: &str = "lists";
const COUNTERS: &str = "counters";

/// The bridges' verdict map from a restricted container's port to the chain that confines it.
pub(super) const PORTS: &str = "ports";

/// The types of an echo request (RFC 792 and RFC 4443).
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;

/// The version and the header length of an IPv4 packet (RFC 791, section 3.1), and their lowest
/// value with more options than the router alert of IGMP.
const IPV4_FIRST_BYTE: Field = Field::network(0, KeyType::Integer(1));
const WITH_LONG_OPTIONS: u8 = 0x47;

/// Returns the name of the set with the addresses at which answers have opened these `ports`.
pub(crate) fn addresses_set(port: &str, ports: AllowedPorts) -> String {
    match ports {
        Some(range) => format!(
            "{port}-{}-{}-{}",
            range.protocol as u8, range.first, range.last
        ),
        None => format!("{port}-all"),
    }
}

/// Returns the name of the set with the counters of the flows that had this verdict.
pub(crate) fn counters_set(port: &str, verdict: Verdict) -> String {
    format!("{port}-{verdict}")
}

/// Returns the destination in the key of a counter.
pub(crate) fn decode_flow(key: &[u8]) -> Option<(IpAddr, Traffic)> {
    if let Some(socket) = Socket::from_key(key) {
        return Some((socket.address, Traffic::Port(socket.protocol, socket.port)));
    }

    // Conntrack has the type and the code of ICMP in place of the destination port.
    let (address, &[protocol, _, _, _, icmp_type, _, _, _]) = key.split_last_chunk()?;
    let address = nftables::address(address)?;
    let is_icmp = protocol == IpVersion::of(address).icmp_protocol();
    if is_icmp && [ECHO_REQUEST, ECHO_REQUEST_V6].contains(&icmp_type) {
        return Some((address, Traffic::Ping));
    }
    Some((address, Traffic::Other(protocol)))
}

/// Returns the contents of a gateway's table, or `None` if it has no restricted containers.
pub(super) fn gateway_table(layout: &Layout) -> Option<Batch> {
    layout.restricted().next()?;

    let mut batch = Batch::new(Family::Ipv4, TABLE);
    for &version in layout.versions() {
        batch.family = version.family();
        batch.add_table();
        add_common_chains(&mut batch, layout, version);
        for (container, restriction) in layout.restricted() {
            add_container(&mut batch, container, &restriction.allowlist, version);
        }
    }
    Some(batch)
}

/// Returns the contents of the bridges' table, or `None` if there are no restricted containers.
pub(super) fn bridge_table(layouts: &[Layout]) -> Option<Batch> {
    let restricted = || layouts.iter().flat_map(Layout::restricted);
    restricted().next()?;

    let mut batch = Batch::new(Family::Bridge, TABLE);
    batch.add_table();
    batch.add_verdict_map(PORTS, KeyType::Interface);

    batch.add_chain("headers");
    batch.add_rules("headers", spoofing::copy_addresses(&NEIGHBOUR_TARGET));
    batch.add_rules(
        "headers",
        Rule::tagged_twice().into_iter().map(Rule::count_and_drop),
    );
    batch.add_rule("headers", &Rule::arp().accept());

    // A source route could lead a packet, or an error about it, off the link.
    let has_options = IpVersion::V4
        .packets()
        .at_least(&IPV4_FIRST_BYTE, [WITH_LONG_OPTIONS]);
    batch.add_rule("headers", &has_options.count_and_drop());

    for (container, restriction) in restricted() {
        confine(&mut batch, &container.port, &restriction.subnets);
    }

    let from_restricted = Rule::new().dispatch(&[Field::INPUT_INTERFACE], PORTS);
    batch.add_base_chain(
        "forward",
        ChainKind::Filter,
        Hook::Forward,
        PRIORITY_BRIDGE_FILTER,
    );
    batch.add_rule("forward", &from_restricted);
    Some(batch)
}

fn add_common_chains(batch: &mut Batch, layout: &Layout, version: IpVersion) {
    batch.add_verdict_map(LISTS, version.key_type());
    batch.add_verdict_map(COUNTERS, version.key_type());

    // Force a private copy of the header. The sender could otherwise change the port in shared
    // memory after conntrack and the allowlist have checked it.
    batch.add_base_chain("raw", ChainKind::Filter, Hook::Prerouting, PRIORITY_RAW);
    for protocol in [TCP, UDP] {
        let copy = from(SEGMENT)
            .protocol(protocol)
            .store_back(&Field::DESTINATION_PORT);
        batch.add_rule("raw", &copy);
    }

    batch.add_chain("allow");
    batch.add_rule(
        "allow",
        &Rule::new().dispatch(&[version.source()], COUNTERS),
    );

    batch.add_chain("allow-public");
    for subnet in layout
        .non_public
        .subnets()
        .filter(|s| version.has(s.addr()))
    {
        let is_inside = Rule::new().in_subnet(&version.destination(), *subnet);
        batch.add_rule("allow-public", &is_inside.then(nftables::Verdict::Return));
    }
    batch.add_rule("allow-public", &Rule::new().goto("allow"));

    // An established connection continues even if its address is evicted from the set.
    let established = || state(ESTABLISHED);
    let request = established().is_original().and(&from(SEGMENT));
    let reply = established().is_reply().and(&to(SEGMENT));
    batch.add_base_chain(
        "forward",
        ChainKind::Filter,
        Hook::Forward,
        PRIORITY_FILTER - 1,
    );
    batch.add_rules(
        "forward",
        [
            request.goto("allow"),
            reply.dispatch(&[version.destination()], COUNTERS),
            established().accept(),
            from(SEGMENT).dispatch(&[version.source()], LISTS),
        ],
    );
}

fn add_container(batch: &mut Batch, container: &Container, list: &Allowlist, version: IpVersion) {
    let Some(&address) = container.addresses.iter().find(|own| version.has(**own)) else {
        return;
    };
    let port = &container.port;

    let flow = [
        version.original_destination(),
        Field::PROTOCOL,
        Field::ORIGINAL_DESTINATION_PORT,
    ];
    let [allowed, denied] = [Verdict::Allowed, Verdict::Denied].map(|v| counters_set(port, v));
    for set in [&allowed, &denied] {
        batch.add_small_counter_set(set, Field::key_type(&flow), MAX_COUNTERS);
    }

    // Drop related packets: a forged ICMP error that quotes a neighbour's connection would be
    // forwarded to that connection's remote end.
    let is_not_new = Rule::new().bits_equal(&Field::CONNTRACK_STATE, &NEW.to_ne_bytes(), &[0; 4]);
    let mut rules = vec![is_not_new.count_and_drop()];
    for ports in list.ports_of_names() {
        let set = addresses_set(port, ports);
        batch.add_counter_set(&set, version.key_type());
        rules.push(
            with_ports(ports)
                .in_set(&[version.destination()], &set)
                .goto("allow"),
        );
    }
    for (destination, ports) in list.entries() {
        match destination {
            Destination::Subnet(subnet) if version.has(subnet.addr()) => {
                let is_inside = Rule::new().in_subnet(&version.destination(), *subnet);
                rules.push(is_inside.and(&with_ports(ports)).goto("allow"));
            }
            Destination::Internet => rules.push(with_ports(ports).jump("allow-public")),
            Destination::Any => rules.push(with_ports(ports).goto("allow")),
            Destination::Name(_) | Destination::Below(_) | Destination::Subnet(_) => {}
        }
    }
    rules.extend([
        Rule::new().count(&flow, &denied),
        Rule::new().protocol(TCP).reset(),
        Rule::new().prohibit(version),
    ]);

    let counting = vec![Rule::new().count(&flow, &allowed), Rule::new().accept()];
    for (map, rules) in [(LISTS, rules), (COUNTERS, counting)] {
        let chain = format!("{port}-{map}");
        batch.add_chain(&chain);
        batch.add_rules(&chain, rules);
        batch.add_elements(map, &[Element::address(address).to(goto(chain))]);
    }
}

/// Accepts packets from `port` only if the source is on-link. The destination must be on-link too,
/// unless the frame goes to the gateway.
fn confine(batch: &mut Batch, port: &str, subnets: &[IpNet]) {
    let mut sources = subnets.to_vec();
    let mut destinations = subnets.to_vec();
    sources.push(LINK_LOCAL);
    destinations.push(LINK_LOCAL);
    for version in IpVersion::BOTH {
        sources.push(version.unspecified().into());
        destinations.push(version.multicast());
    }
    destinations.push(IpAddr::from([u8::MAX; 4]).into());

    let second = format!("{port}-destinations");
    let to_gateway = Rule::new().name_starts_with(&Field::OUTPUT_INTERFACE, PORT_PREFIX);
    batch.add_chain(&second);
    batch.add_rule(&second, &to_gateway.accept());
    for subnet in destinations {
        let version = IpVersion::of(subnet.addr());
        let is_on_link = version.packets().in_subnet(&version.destination(), subnet);
        batch.add_rule(&second, &is_on_link.accept());
    }
    batch.add_rule(&second, &Rule::new().count_and_drop());

    let first = format!("{port}-sources");
    batch.add_chain(&first);
    batch.add_rule(&first, &Rule::new().jump("headers"));
    for subnet in sources {
        let version = IpVersion::of(subnet.addr());
        let is_on_link = version.packets().in_subnet(&version.source(), subnet);
        batch.add_rule(&first, &is_on_link.goto(&second));
    }
    batch.add_rule(&first, &Rule::new().count_and_drop());

    batch.add_elements(PORTS, &[Element::interface(port).to(goto(first))]);
}

fn with_ports(ports: AllowedPorts) -> Rule {
    let Some(range) = ports else {
        return Rule::new();
    };
    let protocol = match range.protocol {
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
    };
    let numbers = range.first.to_be_bytes()..=range.last.to_be_bytes();
    Rule::new()
        .protocol(protocol)
        .within(&Field::DESTINATION_PORT, numbers)
}

fn goto(chain: String) -> Data {
    Data::Verdict(nftables::Verdict::Goto(chain))
}
