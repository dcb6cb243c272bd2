//! The nftables rules that confine a bridge port.
//!
//! They are in the port's own ingress hook, because a hook of the bridge family would slow down all
//! networks on the host.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::IpNet;
use weave_datapath::GATEWAY_MAC;
use weave_firewall::spoofing;
use weave_linux::ip_version::IpVersion::{self, V4, V6};
use weave_linux::ip_version::LINK_LOCAL;
use weave_linux::nftables::{Batch, Field, KeyType, PRIORITY_FILTER, Rule, Verdict};

/// The chains that all ports share.
const HEADERS: &str = "headers";
const TAGS: &str = "tags";

/// How long, and how many, addresses of dropped packets are remembered for the warnings.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_BLOCKED: u32 = 1024;

/// The version and the header length of an IPv4 packet (RFC 791, section 3.1), and their values
/// without options and with the router alert of IGMP.
const IPV4_FIRST_BYTE: Field = Field::network(0, KeyType::Integer(1));
const WITHOUT_OPTIONS: u8 = 0x45;
const WITH_ROUTER_ALERT: u8 = 0x46;

/// The suffix of a port's second chain. Its base chain has the name of the port.
const DESTINATIONS: &str = "-destinations";

/// Returns the name of the set that pairs ports with the addresses of their dropped packets.
pub(super) fn blocked_set(version: IpVersion) -> String {
    version.name("blocked")
}

/// Returns the name of a port for exactly one of its chains.
pub(super) fn port_of(chain: &str) -> Option<&str> {
    chain.strip_suffix(DESTINATIONS)
}

/// Creates the table without any ports.
pub(super) fn add_table(batch: &mut Batch) {
    batch.add_table();
    for version in IpVersion::BOTH {
        let key = spoofing::owner_type(version);
        batch.add_dynamic_set(
            &blocked_set(version),
            key,
            BLOCKED_TIMEOUT,
            Some(MAX_BLOCKED),
        );
    }

    batch.add_chain(TAGS);
    batch.add_rules(
        TAGS,
        Rule::tagged_twice().into_iter().map(Rule::count_and_drop),
    );

    // Bit 15 is set in the EtherTypes of both VLAN tags, but not in those of IPv4 and ARP.
    let may_be_tagged = Rule::new().any_bit(&Field::link(12, KeyType::Integer(2)), &[0x80, 0]);
    // The sender could otherwise change the header in shared memory, after it has been checked.
    let copied = |version: IpVersion| version.packets().store_back(&version.destination());
    // A source route could lead a packet, or an error about it, off the link.
    let short_header = [WITHOUT_OPTIONS]..=[WITH_ROUTER_ALERT];

    batch.add_chain(HEADERS);
    batch.add_rules(
        HEADERS,
        [
            may_be_tagged.jump(TAGS),
            copied(V4)
                .within(&IPV4_FIRST_BYTE, short_header)
                .then(Verdict::Return),
            copied(V6).then(Verdict::Return),
            V4.packets().count_and_drop(),
            V6.packets().count_and_drop(),
            Rule::new().accept(),
        ],
    );
}

/// Accepts IP packets from `port` only if they are for the gateway, or both addresses are on-link.
pub(super) fn add_port(batch: &mut Batch, port: &str, subnets: &[IpNet]) {
    let mut sources = [subnets, &[LINK_LOCAL]].concat();
    let mut destinations = sources.clone();
    for version in IpVersion::BOTH {
        sources.push(version.unspecified().into());
        destinations.push(version.multicast());
    }
    destinations.push(IpAddr::from(Ipv4Addr::BROADCAST).into());

    let second = format!("{port}{DESTINATIONS}");
    batch.add_chain(&second);
    batch.add_rules(
        &second,
        only(IpVersion::destination, &destinations, &Verdict::Accept),
    );

    // A gateway accepts only its own containers, and checks both addresses. Without a gateway the
    // frame is flooded, but no neighbour routes a frame for another MAC address.
    let to_gateway = Rule::new().equals(&Field::DESTINATION_MAC, GATEWAY_MAC.octets());
    batch.add_ingress_chain(port, PRIORITY_FILTER);
    batch.add_rules(port, [Rule::new().jump(HEADERS), to_gateway.accept()]);
    batch.add_rules(
        port,
        only(IpVersion::source, &sources, &Verdict::Goto(second)),
    );
}

/// Deletes the chains of a port, which need not exist any more.
pub(super) fn delete_port(batch: &mut Batch, port: &str) {
    // Older kernels delete a base chain with its device. Adding it makes the deletion succeed.
    batch.add_chain(port);
    batch.delete_chain(port);
    batch.delete_chain(&format!("{port}{DESTINATIONS}"));
}

/// Applies `verdict` if the `address` is in one of the `subnets`. Records and drops other packets.
fn only(address: fn(IpVersion) -> Field, subnets: &[IpNet], verdict: &Verdict) -> Vec<Rule> {
    let mut rules = Vec::new();
    for &subnet in subnets {
        let version = IpVersion::of(subnet.addr());
        let is_inside = version.packets().in_subnet(&address(version), subnet);
        rules.push(is_inside.then(verdict.clone()));
    }

    for version in IpVersion::BOTH {
        let key = [Field::INPUT_INTERFACE, address(version)];
        rules.push(
            version
                .packets()
                .update(&key, &blocked_set(version), BLOCKED_TIMEOUT),
        );
    }
    rules.push(Rule::new().count_and_drop());
    rules
}
