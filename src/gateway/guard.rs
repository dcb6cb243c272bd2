//! The nftables rules on the segments' bridges, which authenticate both ends of the hop between a
//! routed container and its gateway. They apply whether or not the network has a policy.
//!
//! - A gateway receives frames only from its routed containers, each with its own addresses.
//! - A routed container receives frames with a gateway's addresses only from a gateway, and no
//!   router advertisements.
//!
//! The rules are in the forward hook, where both ports of a frame are known. The gateway's port is
//! isolated, so frames from other hosts never reach it, and its FDB entry is sticky.

use super::addresses::Slot;
use super::layout::Layout;
use super::version::Version;
use crate::datapath::GATEWAY_MAC;
use crate::linux::nftables::{
    Batch, ChainKind, Element, Family, Field, Hook, KeyType, PRIORITY_BRIDGE_FILTER, Rule, octets,
};
use crate::tunnel::packet::frame::{
    NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION, ROUTER_ADVERTISEMENT,
};

pub(super) const TABLE: &str = "weave-routed";
pub(super) const FAMILIES: &[Family] = &[Family::Bridge];

/// The start of the names of the gateways' ports.
pub(super) const PORT_PREFIX: &str = "vg";

const PORTS: &str = "ports";

/// The target of a neighbour solicitation or advertisement (RFC 4861, sections 4.3 and 4.4).
const TARGET: Field = Field::transport(8, KeyType::Ipv6);

/// Returns the contents of the table, which is empty without gateways that have had containers.
pub(super) fn table(layouts: &[Layout], has_ports: bool) -> Batch {
    let mut batch = Batch::new(Family::Bridge, TABLE);
    if !has_ports {
        return batch;
    }

    batch.add_table();
    add_sets(&mut batch, layouts);
    for (chain, rules) in [("to-gateway", to_gateway()), ("to-routed", to_routed())] {
        batch.add_chain(chain);
        batch.add_rules(chain, copy_addresses());
        batch.add_rules(chain, rules);
    }

    let is_gateway = |port| Rule::new().name_starts_with(port, PORT_PREFIX);
    let is_routed = Rule::new().in_set(&[Field::OUTPUT_INTERFACE], PORTS);
    batch.add_base_chain(
        "forward",
        ChainKind::Filter,
        Hook::Forward,
        PRIORITY_BRIDGE_FILTER,
    );
    batch.add_rules(
        "forward",
        [
            is_gateway(&Field::INPUT_INTERFACE).accept(),
            is_gateway(&Field::OUTPUT_INTERFACE).goto("to-gateway"),
            is_routed.goto("to-routed"),
        ],
    );
    batch
}

/// Adds the set of the routed containers' ports, and those that pair each port with its addresses.
fn add_sets(batch: &mut Batch, layouts: &[Layout]) {
    let containers = || layouts.iter().flat_map(|layout| &layout.containers);
    let ports = containers().map(|container| Element::interface(&container.port));
    batch.add_set(PORTS, KeyType::Interface);
    batch.add_elements(PORTS, &Vec::from_iter(ports));

    for version in [Version::V4, Version::V6] {
        let mut elements = Vec::new();
        for container in containers() {
            for address in container.addresses.iter().filter(|own| version.has(**own)) {
                let mut element = Element::interface(&container.port);
                element.key.extend(octets(*address));
                elements.push(element);
            }
        }

        let key = KeyType::concat([KeyType::Interface, version.key_type()]);
        batch.add_set(owners(version), key);
        batch.add_elements(owners(version), &elements);
    }
}

/// A frame can refer to memory that its sender still writes to, so copy what the rules read.
fn copy_addresses() -> [Rule; 4] {
    [
        packet(Version::V4).store_back(&Field::IPV4_DESTINATION),
        packet(Version::V6).store_back(&Field::IPV6_DESTINATION),
        arp().store_back(&Field::ARP_TARGET_ADDRESS),
        icmp6().store_back(&TARGET),
    ]
}

fn to_gateway() -> Vec<Rule> {
    let mut rules = Vec::new();
    for (frames, version, source) in [
        (packet(Version::V4), Version::V4, Field::IPV4_SOURCE),
        (packet(Version::V6), Version::V6, Field::IPV6_SOURCE),
        (arp(), Version::V4, Field::ARP_SENDER_ADDRESS),
    ] {
        let key = [Field::INPUT_INTERFACE, source];
        rules.push(frames.in_set(&key, owners(version)).accept());
    }

    // These can come from a link-local address. The gateway forwards none of them.
    let solicitation = icmp6().equals(&Field::ICMP_TYPE, [NEIGHBOUR_SOLICITATION]);
    rules.push(
        solicitation
            .in_set(&[Field::INPUT_INTERFACE], PORTS)
            .accept(),
    );
    rules.push(Rule::new().count_and_drop());
    rules
}

fn to_routed() -> Vec<Rule> {
    let advertisement = icmp6().equals(&Field::ICMP_TYPE, [NEIGHBOUR_ADVERTISEMENT]);
    let gateways = Slot::gateway_subnet;
    let mut forged = Rule::tagged_twice();
    forged.extend([
        Rule::new().equals(&Field::SOURCE_MAC, GATEWAY_MAC.octets()),
        packet(Version::V4).in_subnet(&Field::IPV4_SOURCE, gateways(Version::V4)),
        packet(Version::V6).in_subnet(&Field::IPV6_SOURCE, gateways(Version::V6)),
        arp().in_subnet(&Field::ARP_SENDER_ADDRESS, gateways(Version::V4)),
        advertisement.in_subnet(&TARGET, gateways(Version::V6)),
        icmp6().equals(&Field::ICMP_TYPE, [ROUTER_ADVERTISEMENT]),
    ]);
    forged.into_iter().map(Rule::count_and_drop).collect()
}

fn owners(version: Version) -> &'static str {
    match version {
        Version::V4 => "owners4",
        Version::V6 => "owners6",
    }
}

fn packet(version: Version) -> Rule {
    Rule::new().ether_type(version.ether_type())
}

fn arp() -> Rule {
    Rule::new().ether_type(libc::ETH_P_ARP)
}

fn icmp6() -> Rule {
    packet(Version::V6).protocol(libc::IPPROTO_ICMPV6 as u8)
}
