//! The nftables rules on the segments' bridges, which authenticate both ends of the hop between a
//! routed container and its gateway. They apply whether or not the network has a policy.
//!
//! - A gateway receives frames only from its routed containers, each with its own addresses.
//! - A routed container receives frames with a gateway's addresses only from a gateway, and no
//!   router advertisements.
//!
//! The rules are in the forward hook, where both ports of a frame are known. The gateway's port is
//! isolated, so frames from other hosts never reach it, and its FDB entry is sticky.

use weave_datapath::GATEWAY_MAC;
use weave_firewall::spoofing::{self, NEIGHBOUR_TARGET};
use weave_linux::ip_version::IpVersion::{self, V6};
use weave_linux::ip_version::{
    LINK_LOCAL, NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION, ROUTER_ADVERTISEMENT,
};
use weave_linux::nftables::{
    Batch, ChainKind, Element, Family, Field, Hook, KeyType, PRIORITY_BRIDGE_FILTER, Rule,
};

use crate::addresses::Slot;
use crate::layout::Layout;

pub(super) const TABLE: &str = "weave-routed";
pub(super) const FAMILIES: &[Family] = &[Family::Bridge];

/// The name prefix of the gateways' bridge ports.
pub(super) const PORT_PREFIX: &str = "vg";

const PORTS: &str = "ports";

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
        batch.add_rules(chain, spoofing::copy_addresses(&NEIGHBOUR_TARGET));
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

/// Adds the set of the routed containers' ports, and the sets that pair each port with its
/// addresses.
fn add_sets(batch: &mut Batch, layouts: &[Layout]) {
    let containers = || layouts.iter().flat_map(|layout| &layout.containers);
    let ports = containers().map(|container| Element::interface(&container.port));
    batch.add_set(PORTS, KeyType::Interface);
    batch.add_elements(PORTS, &Vec::from_iter(ports));

    for version in IpVersion::BOTH {
        let mut elements = Vec::new();
        for container in containers() {
            for address in container.addresses.iter().filter(|own| version.has(**own)) {
                elements.push(spoofing::owner(&container.port, *address));
            }
        }

        let set = spoofing::owners_set(version);
        batch.add_set(set, spoofing::owner_type(version));
        batch.add_elements(set, &elements);
    }
}

fn to_gateway() -> Vec<Rule> {
    let mut rules = Vec::new();
    for claim in spoofing::claims() {
        let key = [Field::INPUT_INTERFACE, claim.address];
        let owners = spoofing::owners_set(claim.version);
        rules.push(claim.frames.in_set(&key, owners).accept());
    }

    // Neighbour solicitations may have a link-local source. Other unverified sources are dropped,
    // because the gateway would send ICMP errors to them over the uplink.
    let solicitation = V6
        .icmp_type(NEIGHBOUR_SOLICITATION)
        .in_subnet(&V6.source(), LINK_LOCAL);
    rules.push(
        solicitation
            .in_set(&[Field::INPUT_INTERFACE], PORTS)
            .accept(),
    );
    rules.push(Rule::new().count_and_drop());
    rules
}

fn to_routed() -> Vec<Rule> {
    let mut forged = Rule::tagged_twice();
    forged.push(Rule::new().equals(&Field::SOURCE_MAC, GATEWAY_MAC.octets()));
    for claim in spoofing::claims() {
        let gateways = Slot::gateway_subnet(claim.version);
        forged.push(claim.frames.in_subnet(&claim.address, gateways));
    }

    let advertisement = V6.icmp_type(NEIGHBOUR_ADVERTISEMENT);
    forged.push(advertisement.in_subnet(&NEIGHBOUR_TARGET, Slot::gateway_subnet(V6)));
    forged.push(V6.icmp_type(ROUTER_ADVERTISEMENT));
    forged.into_iter().map(Rule::count_and_drop).collect()
}
