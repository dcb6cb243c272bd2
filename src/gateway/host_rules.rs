//! The nftables rules with which the host passes packets to its gateways and back.
//!
//! Forwarding them would need the consent of Docker, ufw and firewalld, whose `drop` no rule of
//! ours can override. The host instead sends a copy as a packet of its own, and drops the original.
//! The copy keeps all addresses.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::addresses::Slot;
use super::bridges::DockerBridge;
use super::layout::{Layout, Socket};
use super::version::Version;
use crate::firewall::tables::{PUBLISHED, Rules};
use crate::firewall::vxlan_filter::container_bridge_prefixes;
use crate::linux::interfaces::UPLINK_BRIDGE;
use crate::linux::nftables::{
    Batch, ChainKind, ConntrackStatus, Data, Element, Field, Hook, KeyType, PRIORITY_FILTER,
    PRIORITY_RAW, PRIORITY_SOURCE_NAT, Rule, Verdict,
};
use crate::policy::Protocol;

const FRONTENDS: &str = "frontends";
const ADDRESSES: &str = "addresses";
const SOCKETS: &str = "sockets";
const PORTS: &str = "ports";
const INTERNAL: &str = "internal";
const MASQUERADED: &str = "masqueraded";

/// The dynamic ports (RFC 6335, section 6).
const DYNAMIC_PORTS: RangeInclusive<u16> = 49152..=65535;

/// Returns the contents of the table, which is empty without gateways.
pub(super) fn rules(layouts: &[Layout], bridges: &[DockerBridge]) -> Rules {
    let mut rules = Rules::new(PUBLISHED);
    let has_ipv6 = layouts.iter().any(|layout| layout.has_ipv6);

    for &version in Version::all(has_ipv6) {
        let mut frontends = layouts.iter().flat_map(|layout| layout.frontends.keys());
        let has_frontends = frontends.any(|frontend| version.has(frontend.address));
        if has_frontends || version == Version::V6 {
            rules.begin(version.family());
        }

        if has_frontends {
            pass_requests(&mut rules.batch, layouts, version);
            pass_replies(&mut rules.batch, layouts, version);
            add_sockets(&mut rules.batch, layouts, version);
            check_sources(&mut rules.batch, bridges, version);
            reserve_source_ports(&mut rules.batch, bridges, version);
        }
        if version == Version::V6 {
            masquerade_ipv6(&mut rules.batch);
        }
    }
    rules
}

/// Passes on the packets for published ports, and the ICMP errors that may concern them.
///
/// The input hook comes after routing, so the kernel has checked the source address, and the
/// translations of Docker and of the administrator take precedence.
fn pass_requests(batch: &mut Batch, layouts: &[Layout], version: Version) {
    let key = version.destination_socket();
    batch.add_verdict_map(FRONTENDS, Field::key_type(&key));

    // Anyone could otherwise lower the path MTU of the route that all requests take. An error
    // quotes the packet's IP header after 8 bytes of its own.
    let quoted_destination = match version {
        Version::V4 => Field::transport(8 + 16, KeyType::Ipv4),
        Version::V6 => Field::transport(8 + 24, KeyType::Ipv6),
    };
    let about_gateway = Rule::new().in_subnet(&quoted_destination, Slot::gateway_subnet(version));
    batch.add_chain("errors");
    batch.add_rule("errors", &about_gateway.count_and_drop());

    for layout in layouts {
        let chain = format!("gateway-{}", layout.slot.0);
        let goto = Data::Verdict(Verdict::Goto(chain.clone()));
        let frontends = layout.frontends.keys().filter(|f| version.has(f.address));
        let elements: Vec<_> = frontends.map(|f| f.element().to(goto.clone())).collect();
        if elements.is_empty() {
            continue;
        }

        // With `route_localnet`, the kernel accepts packets for 127.0.0.1 from other machines.
        let not_loopback = Rule::new()
            .in_subnet(&version.destination(), version.loopback())
            .not_named(&Field::INPUT_INTERFACE, "lo");
        let copy = Rule::new().duplicate_to(layout.slot.address(version));
        batch.add_chain(&chain);
        batch.add_rule(&chain, &not_loopback.then(Verdict::Drop));
        batch.add_rule(&chain, &copy.clone().then(Verdict::Drop));
        batch.add_rule("errors", &copy);
        batch.add_elements(FRONTENDS, &elements);
    }

    // "Destination unreachable", "packet too big" and "time exceeded" (RFC 792 and RFC 4443).
    let (icmp, error_types) = match version {
        Version::V4 => (libc::IPPROTO_ICMP, &[3, 11][..]),
        Version::V6 => (libc::IPPROTO_ICMPV6, &[1, 2, 3][..]),
    };
    batch.add_base_chain(
        "input",
        ChainKind::Filter,
        Hook::Input,
        PRIORITY_FILTER - 10,
    );
    batch.add_rule("input", &Rule::new().dispatch(&key, FRONTENDS));
    for &error_type in error_types {
        let error = Rule::new()
            .protocol(icmp as u8)
            .equals(&Field::ICMP_TYPE, [error_type]);
        batch.add_rule("input", &error.jump("errors"));
    }
}

/// Sends on the replies, which come from a gateway with one of the host's addresses as their
/// source. The chain precedes all others that would take offence at that.
fn pass_replies(batch: &mut Batch, layouts: &[Layout], version: Version) {
    let frontends = layouts.iter().flat_map(|layout| layout.frontends.keys());
    let addresses: BTreeSet<_> = frontends.map(|frontend| frontend.address).collect();
    let addresses = addresses.into_iter().filter(|own| version.has(*own));
    batch.add_set(ADDRESSES, version.key_type());
    batch.add_elements(ADDRESSES, &Vec::from_iter(addresses.map(Element::address)));

    let reply = Rule::new()
        .named(&Field::INPUT_INTERFACE, UPLINK_BRIDGE)
        .in_set(&[version.source()], ADDRESSES)
        .duplicate_via(&version.destination());
    batch.add_base_chain(
        "replies",
        ChainKind::Filter,
        Hook::Prerouting,
        PRIORITY_RAW - 10,
    );
    batch.add_rule("replies", &reply.then(Verdict::Drop));
}

/// Adds the sets of the published sockets, and of their protocols and ports.
fn add_sockets(batch: &mut Batch, layouts: &[Layout], version: Version) {
    let frontends = layouts.iter().flat_map(|layout| layout.frontends.keys());
    let frontends = frontends.filter(|frontend| version.has(frontend.address));
    let sockets: Vec<_> = frontends.map(Socket::element).collect();

    // The key of a socket starts with its address.
    let address_length = version.key_type().padded_length() as usize;
    let mut ports = BTreeSet::new();
    for socket in &sockets {
        let key = socket.key[address_length..].to_vec();
        ports.insert(Element { key, data: None });
    }

    let key = version.destination_socket();
    batch.add_set(SOCKETS, Field::key_type(&key));
    batch.add_elements(SOCKETS, &sockets);
    batch.add_set(PORTS, Field::key_type(&key[1..]));
    batch.add_elements(PORTS, &Vec::from_iter(ports));
}

/// Drops the requests from internal networks, and those with a forged source that come from a
/// container, or pose as one or as this host.
///
/// Neither requests nor replies are forwarded, so Docker's isolation of its networks would not stop
/// them. Other requests are not checked, because the routes of a host with several uplinks can be
/// asymmetric.
fn check_sources(batch: &mut Batch, bridges: &[DockerBridge], version: Version) {
    batch.add_chain("asymmetric");
    for interface in [Field::INPUT_INTERFACE, Field::SOURCE_INTERFACE] {
        for involves_container in container_bridges(&interface, bridges) {
            batch.add_rule("asymmetric", &involves_container.count_and_drop());
        }
    }

    let internal = bridges.iter().filter(|bridge| bridge.is_internal);
    add_interfaces(batch, INTERNAL, internal.map(|bridge| &*bridge.name));
    let unicast = u32::from(libc::RTN_UNICAST).to_ne_bytes();
    batch.add_chain("requests");
    batch.add_rules(
        "requests",
        [
            Rule::new()
                .in_set(&[Field::INPUT_INTERFACE], INTERNAL)
                .count_and_drop(),
            Rule::new()
                .differs(&Field::SOURCE_TYPE, unicast)
                .count_and_drop(),
            Rule::new()
                .equals(&Field::REVERSE_PATH, [0; 4])
                .goto("asymmetric"),
        ],
    );

    let is_request = Rule::new()
        .in_set(&version.destination_socket(), SOCKETS)
        .not_named(&Field::INPUT_INTERFACE, "lo");
    batch.add_base_chain("sources", ChainKind::Filter, Hook::Prerouting, PRIORITY_RAW);
    batch.add_rule("sources", &is_request.goto("requests"));
}

/// Keeps the host from masquerading a container's connection as a published port.
///
/// Published connections have no conntrack entry on the host, so the kernel would see no clash,
/// and the container could take over the connection of another service's client.
fn reserve_source_ports(batch: &mut Batch, bridges: &[DockerBridge], version: Version) {
    // Changing the port also masquerades the address, so do it only where Docker would. Its API does
    // not tell whether it masquerades IPv6.
    let mut masqueraded = BTreeSet::from([UPLINK_BRIDGE]);
    for bridge in bridges {
        if bridge.is_masqueraded && version == Version::V4 {
            masqueraded.insert(&bridge.name);
        }
    }
    add_interfaces(batch, MASQUERADED, masqueraded.into_iter());

    batch.add_chain("other-port");
    for stays_local in container_bridges(&Field::OUTPUT_INTERFACE, bridges) {
        batch.add_rule("other-port", &stays_local.accept());
    }
    // Without the protocol, `nft` could not load a saved ruleset.
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let from_container = Rule::new()
            .in_set(&[Field::INPUT_INTERFACE], MASQUERADED)
            .protocol(protocol as u8);
        batch.add_rule("other-port", &from_container.masquerade_to(DYNAMIC_PORTS));
    }

    let socket = version.source_socket();
    let has_published_port = Rule::new().in_set(&socket[1..], PORTS);
    let before = PRIORITY_SOURCE_NAT - 10;
    batch.add_base_chain("before-nat", ChainKind::Nat, Hook::Postrouting, before);
    batch.add_rule("before-nat", &has_published_port.goto("other-port"));

    // The random port can be a published one too, and a retransmission then gets another. Our own
    // copies are not tracked.
    let is_clash = Rule::new()
        .in_set(&socket, SOCKETS)
        .is_original()
        .has_status(ConntrackStatus::SourceNat);
    let after = PRIORITY_SOURCE_NAT + 10;
    batch.add_base_chain("after-nat", ChainKind::Filter, Hook::Postrouting, after);
    batch.add_rule("after-nat", &is_clash.count_and_drop());
}

/// Masquerades outbound IPv6, which Docker does only since Engine 27. This also makes the kernel
/// reassemble fragments before the other chains see them.
fn masquerade_ipv6(batch: &mut Batch) {
    let outbound = Rule::new()
        .in_subnet(&Field::IPV6_SOURCE, Version::V6.uplink())
        .not_named(&Field::OUTPUT_INTERFACE, UPLINK_BRIDGE);
    batch.add_base_chain(
        "outbound",
        ChainKind::Nat,
        Hook::Postrouting,
        PRIORITY_SOURCE_NAT,
    );
    batch.add_rule("outbound", &outbound.masquerade());
}

/// Returns the rules of which one matches if `interface` has containers behind it.
///
/// The prefixes also cover the networks that Docker has not reported yet.
fn container_bridges(interface: &Field, bridges: &[DockerBridge]) -> Vec<Rule> {
    let prefixes = container_bridge_prefixes();
    let mut rules = Vec::new();
    for prefix in &prefixes {
        rules.push(Rule::new().name_starts_with(interface, prefix));
    }
    for DockerBridge { name, .. } in bridges {
        if !prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            rules.push(Rule::new().named(interface, name));
        }
    }
    rules
}

fn add_interfaces<'a>(batch: &mut Batch, set: &str, names: impl Iterator<Item = &'a str>) {
    batch.add_set(set, KeyType::Interface);
    batch.add_elements(set, &Vec::from_iter(names.map(Element::interface)));
}
