//! The nftables rules for [restricted](crate::egress) containers.
//!
//! In a gateway, each restricted container has a chain with its allowlist, and dynamic sets for its
//! resolved addresses and its counters. Chains and sets are named after the bridge port, so a
//! container that reuses the address inherits nothing. [`super::guard`] has already verified the
//! packets' source addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::packet::{TCP, UDP};
use weave_linux::nftables::{
    self, Batch, ChainKind, Data, Element, Family, Field, Hook, PRIORITY_FILTER, PRIORITY_RAW,
    Part, Rule,
};
use weave_policy::{AllowedPorts, Allowlist, Destination, Protocol, Traffic, Verdict};

use super::rules::{ESTABLISHED, NEW, SEGMENT, from, state, to};
use crate::layout::{Layout, Socket};
use crate::restriction::Restriction;

pub(crate) const TABLE: &str = "weave-egress";

/// Maximum number of counters in a set. Idle ones are deleted within 20 seconds.
pub(crate) const MAX_COUNTERS: u32 = 4096;

/// The verdict maps from a container's address to its allowlist chain and to its counting chain.
const LISTS: &str = "lists";
const COUNTERS: &str = "counters";

/// The types of an echo request (RFC 792 and RFC 4443).
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;

/// What the chains and sets for one address of a restricted container are derived from.
#[derive(Debug, PartialEq)]
pub(super) struct ContainerRules {
    /// The name of the container's bridge port.
    port: String,
    address: IpAddr,
    restriction: Arc<Restriction>,
}

impl Part for ContainerRules {
    fn add_to(&self, batch: &mut Batch) {
        add_container(
            batch,
            &self.port,
            self.address,
            &self.restriction.destinations(),
        );
    }
}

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

/// Returns the name of the set with the probes of `weave trace`, which are not counted.
pub(crate) fn probes_set(port: &str) -> String {
    format!("{port}-probes")
}

/// Returns the name of the set with the probes that pass although their address is not open yet.
pub(crate) fn passes_set(port: &str) -> String {
    format!("{port}-passes")
}

/// Returns the key of a probe in [`probes_set`]. Conntrack has the identifier of a ping in place of
/// the source port.
pub(crate) fn probe_key(to: IpAddr, source_port: u16) -> Vec<u8> {
    let [high, low] = source_port.to_be_bytes();
    [Element::address(to).key, vec![high, low, 0, 0]].concat()
}

/// Returns the key of a probe in [`passes_set`].
pub(crate) fn pass_key(to: IpAddr, source_port: u16, traffic: Traffic) -> Vec<u8> {
    let icmp = IpVersion::of(to).icmp_protocol();
    let (protocol, [high, low]) = match traffic {
        Traffic::Port(protocol, port) => (protocol as u8, port.to_be_bytes()),
        _ if to.is_ipv4() => (icmp, [ECHO_REQUEST, 0]),
        _ => (icmp, [ECHO_REQUEST_V6, 0]),
    };

    let mut key = probe_key(to, source_port);
    key.extend([protocol, 0, 0, 0, high, low, 0, 0]);
    key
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

/// Returns the parts of a gateway's table, by the containers' outside addresses.
pub(super) fn containers(layout: &Layout) -> BTreeMap<IpAddr, ContainerRules> {
    let mut parts = BTreeMap::new();
    for (container, restriction) in layout.restricted() {
        for &address in &container.addresses {
            let outside = container.outside.address(IpVersion::of(address));
            parts.entry(outside).or_insert_with(|| ContainerRules {
                port: container.port.clone(),
                address,
                restriction: Arc::clone(restriction),
            });
        }
    }
    parts
}

/// Returns a gateway's table without its [`containers`]. It is empty if there are none.
pub(super) fn common(layout: &Layout) -> Batch {
    let mut batch = Batch::new(Family::Ipv4, TABLE);
    if layout.restricted().next().is_none() {
        return batch;
    }

    for &version in layout.versions() {
        batch.family = version.family();
        batch.add_table();
        add_common_chains(&mut batch, layout, version);
    }
    batch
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

fn add_container(batch: &mut Batch, port: &str, address: IpAddr, list: &Allowlist) {
    let version = IpVersion::of(address);
    batch.family = version.family();

    let flow = [
        version.original_destination(),
        Field::PROTOCOL,
        Field::ORIGINAL_DESTINATION_PORT,
    ];
    let [allowed, denied] = [Verdict::Allowed, Verdict::Denied].map(|v| counters_set(port, v));
    for set in [&allowed, &denied] {
        batch.add_small_counter_set(set, Field::key_type(&flow), MAX_COUNTERS);
    }

    let (probes, passes) = (probes_set(port), passes_set(port));
    let probe = [version.original_destination(), Field::ORIGINAL_SOURCE_PORT];
    let pass = [&probe[..], &flow[1..]].concat();
    batch.add_counter_set(&probes, Field::key_type(&probe));
    batch.add_counter_set(&passes, Field::key_type(&pass));
    let count = |set: &str| Rule::new().not_in_set(&probe, &probes).count(&flow, set);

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
            Destination::Names(_) | Destination::Subnet(_) => {}
        }
    }
    rules.extend([
        Rule::new().in_set(&pass, &passes).accept(),
        count(&denied),
        Rule::new().protocol(TCP).reset(),
        Rule::new().prohibit(version),
    ]);

    let counting = vec![count(&allowed), Rule::new().accept()];
    for (map, rules) in [(LISTS, rules), (COUNTERS, counting)] {
        let chain = format!("{port}-{map}");
        batch.add_chain(&chain);
        batch.add_rules(&chain, rules);
        batch.add_elements(map, &[Element::address(address).to(goto(chain))]);
    }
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
