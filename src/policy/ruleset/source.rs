//! Keeps a container from claiming addresses that are not its own.
//!
//! A frame claims an address in more places than its headers: in ARP and neighbour discovery, and
//! in an ICMP error, whose sender speaks for the destination of the quoted packet. All of these are
//! checked against the same list, which is the container's own addresses and its
//! [ranges](PortRules::ranges).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::chains::Chains;
use super::packet::{
    Direction, IPV4, IPV6, Ip, NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION, VERSIONS,
};
use super::{count, fragments, peers};
use crate::linux::nftables::{Field, KeyType, Rule, Verdict, octets};
use crate::policy::compiler::PortRules;
use crate::policy::counters::{CounterSet, Reason};
use crate::policy::member::link_local;

/// The chain that counts and drops a spoofed frame.
const SPOOFED: &str = "spoofed";

/// The sender's addresses in an ARP packet (RFC 826).
const ARP_SENDER_MAC: Field = Field::network(8, KeyType::Mac);
const ARP_SENDER_ADDRESS: Field = Field::network(14, KeyType::Ipv4);

/// RFC 4861, sections 4.2 to 4.4 and 4.6.1.
const ROUTER_ADVERTISEMENT: u8 = 134;
const TARGET_ADDRESS: Field = Field::transport(8, KeyType::Ipv6);
const OPTION_TYPE: Field = Field::transport(24, KeyType::Integer(1));
const OPTION_MAC: Field = Field::transport(26, KeyType::Mac);
/// The options with the link-layer address of the source and of the target.
const MAC_OPTIONS: std::ops::RangeInclusive<[u8; 1]> = [1]..=[2];
/// Length of a solicitation or advertisement with one option.
const NEIGHBOUR_MESSAGE_LEN: u16 = 32;

/// Returns the rules that drop the spoofed frames from a port, and pass the others to `next`.
pub(super) fn validate(port: &PortRules, next: &str) -> Vec<Rule> {
    if !port.checks_source {
        return vec![Rule::new().goto(next)];
    }

    let mut rules = Vec::new();
    for rule in ordinary_packets(port) {
        rules.push(rule.goto(next));
    }
    for rule in spoofed_headers(port) {
        rules.push(rule.goto(SPOOFED));
    }

    // The remaining rules read the transport header.
    for ip in VERSIONS {
        rules.push(fragments::check(ip, Direction::Sent));
        rules.push(ip.later_fragment().accept());
    }

    // Routers send redirects in good faith, and work without them, so they are not violations.
    for ip in VERSIONS {
        rules.push(ip.icmp_type(ip.redirect).then(Verdict::Drop));
    }
    for rule in spoofed_errors(port)
        .into_iter()
        .chain(spoofed_discovery(port))
    {
        rules.push(rule.goto(SPOOFED));
    }

    rules.push(Rule::new().goto(next));
    rules
}

pub(super) fn add_shared_chains(chains: &mut Chains) {
    let claims = [
        (IPV4, IPV4.rule(), IPV4.source()),
        (IPV4, arp(), ARP_SENDER_ADDRESS),
        (IPV6, IPV6.rule(), IPV6.source()),
    ];

    let mut rules = vec![count::total(Direction::Sent, Reason::Spoofed)];
    for (ip, rule, address) in claims {
        let set = CounterSet::Spoofed(ip.version).name();
        rules.push(rule.count(&[Field::INPUT_INTERFACE, address], &set));
    }
    rules.push(Rule::new().then(Verdict::Drop));
    chains.add(SPOOFED.to_owned(), rules);
}

/// Matches the packets from the container's own addresses to which no other check applies, so that
/// most traffic needs only one rule.
fn ordinary_packets(port: &PortRules) -> Vec<Rule> {
    let mut rules = Vec::new();
    for address in &port.addresses {
        let ip = Ip::of(*address);
        let own = ip
            .rule()
            .equals(&ip.source(), octets(*address))
            .equals(&Field::SOURCE_MAC, port.mac.octets());

        if address.is_ipv4() {
            let unfragmented = own.bits_equal(&ip.fragment_field(), &[0x3f, 0xff], &[0, 0]);
            rules.push(unfragmented.differs(&ip.next_header(), [ip.icmp]));
        } else {
            for protocol in [libc::IPPROTO_TCP, libc::IPPROTO_UDP] {
                rules.push(own.clone().equals(&ip.next_header(), [protocol as u8]));
            }
        }
    }
    rules
}

/// Matches frames with a foreign address in their Ethernet, ARP or IP header.
fn spoofed_headers(port: &PortRules) -> Vec<Rule> {
    let mut rules = foreign_mac(port, &Rule::new(), &Field::SOURCE_MAC);
    rules.extend(foreign_address(port, IPV4, &IPV4.rule(), &IPV4.source()));

    // The kernel removes one VLAN tag before the rules run. Behind a second one, the headers are
    // at offsets that they do not check.
    for ether_type in [libc::ETH_P_8021Q, libc::ETH_P_8021AD] {
        rules.push(Rule::new().ether_type(ether_type));
    }

    // An ARP probe has no sender address yet (RFC 5227).
    let announcing = arp().differs(&ARP_SENDER_ADDRESS, Ipv4Addr::UNSPECIFIED.octets());
    rules.extend(foreign_mac(port, &arp(), &ARP_SENDER_MAC));
    rules.extend(foreign_address(
        port,
        IPV4,
        &announcing,
        &ARP_SENDER_ADDRESS,
    ));

    // Neither has ICMPv6 during duplicate address detection (RFC 4862, section 5.4.2).
    let unspecified = Ipv6Addr::UNSPECIFIED.octets();
    let specified = IPV6.rule().differs(&IPV6.source(), unspecified);
    rules.extend(foreign_address(port, IPV6, &specified, &IPV6.source()));
    rules.push(
        IPV6.rule()
            .equals(&IPV6.source(), unspecified)
            .differs(&Field::PROTOCOL, [IPV6.icmp]),
    );
    rules
}

/// Matches ICMP errors about packets for another container. They could lower the path MTU or abort
/// the connections between two others.
fn spoofed_errors(port: &PortRules) -> Vec<Rule> {
    let mut rules = Vec::new();
    for ip in VERSIONS {
        let quoted_destination = ip.quoted().peer_address;
        for types in ip.errors {
            rules.extend(foreign_address(
                port,
                ip,
                &ip.icmp(types),
                &quoted_destination,
            ));
        }
    }
    rules
}

/// Matches neighbour discovery that would change how others reach an address of someone else.
fn spoofed_discovery(port: &PortRules) -> Vec<Rule> {
    let advertisement = IPV6.icmp_type(NEIGHBOUR_ADVERTISEMENT);
    let mut rules = foreign_address(port, IPV6, &advertisement, &TARGET_ADDRESS);

    // Duplicate address detection makes a container that is starting give up the target address.
    let detection = IPV6
        .icmp_type(NEIGHBOUR_SOLICITATION)
        .equals(&IPV6.source(), Ipv6Addr::UNSPECIFIED.octets());
    rules.extend(foreign_address(port, IPV6, &detection, &TARGET_ADDRESS));

    // Only the first option is at a known offset, so there must be no other.
    let discovery = IPV6.icmp(&(NEIGHBOUR_SOLICITATION..=NEIGHBOUR_ADVERTISEMENT));
    let with_mac = discovery.clone().within(&OPTION_TYPE, MAC_OPTIONS);
    rules.extend(foreign_mac(port, &with_mac, &OPTION_MAC));
    let payload_length = Field::network(4, KeyType::Integer(2));
    rules.push(discovery.at_least(&payload_length, (NEIGHBOUR_MESSAGE_LEN + 1).to_be_bytes()));

    // A router advertisement claims the default route, and thus every address.
    let is_default_router = port
        .ranges
        .iter()
        .any(|range| range.addr().is_ipv6() && range.prefix_len() == 0);
    if !is_default_router {
        rules.push(IPV6.icmp_type(ROUTER_ADVERTISEMENT));
    }
    rules
}

/// Matches the `frames` whose `field` has a MAC address that the container must not use.
fn foreign_mac(port: &PortRules, frames: &Rule, field: &Field) -> Vec<Rule> {
    let not_own = frames.clone().differs(field, port.mac.octets());
    if port.ranges.is_empty() {
        return vec![not_own];
    }

    // Virtual routers and virtual machines have further MAC addresses.
    let key = [Field::number(port.tag), field.clone()];
    let mut rules = Vec::new();
    for is_pinned in [true, false] {
        rules.push(not_own.clone().in_set(&key, peers::macs(is_pinned)));
    }
    rules
}

/// Matches the `frames` whose `field` has an IP address that the container must not use.
fn foreign_address(port: &PortRules, ip: &Ip, frames: &Rule, field: &Field) -> Vec<Rule> {
    // An interface can have a link-local address even on a network without IPv6.
    let mut own: Vec<IpAddr> = port.addresses.clone();
    own.push(link_local(port.mac).into());
    own.sort_unstable();
    own.dedup();
    own.retain(|address| ip.has(*address));
    let not_own = frames.clone().none_of(field, own);

    let mut outside_ranges = not_own.clone();
    let mut has_ranges = false;
    for range in port.ranges.iter().filter(|range| ip.has(range.addr())) {
        outside_ranges = outside_ranges.not_in_subnet(field, *range);
        has_ranges = true;
    }
    let mut rules = vec![outside_ranges];
    if !has_ranges {
        return rules;
    }

    // A range never includes the addresses of other endpoints.
    let key = [Field::number(port.tag), field.clone()];
    for is_pinned in [true, false] {
        rules.push(
            not_own
                .clone()
                .in_set(&key, &peers::addresses(ip, is_pinned)),
        );
    }

    // The host forwards for its containers on other networks, which could otherwise use it to send
    // from the free addresses of this one.
    if port.is_host {
        for subnet in port.subnets.iter().filter(|subnet| ip.has(subnet.addr())) {
            rules.push(not_own.clone().in_subnet(field, *subnet));
        }
    }
    rules
}

fn arp() -> Rule {
    Rule::new().ether_type(libc::ETH_P_ARP)
}
