//! The nftables rules with which the host passes packets to its gateways and back.
//!
//! Forwarding them would need the consent of Docker, ufw and firewalld, whose `drop` no rule of
//! ours can override. The host instead sends a copy as a packet of its own, and drops the original.
//! The copy keeps all addresses.

use std::collections::BTreeSet;

use super::layout::Layout;
use super::version::Version;
use crate::firewall::tables::{PUBLISHED, Rules};
use crate::linux::interfaces::UPLINK_BRIDGE;
use crate::linux::nftables::{
    Batch, ChainKind, Data, Element, Field, Hook, PRIORITY_FILTER, PRIORITY_RAW,
    PRIORITY_SOURCE_NAT, Rule, Verdict,
};

const LISTENERS: &str = "listeners";
const ADDRESSES: &str = "addresses";

/// Returns the contents of the table, which is empty without gateways.
pub(super) fn rules(layouts: &[Layout]) -> Rules {
    let mut rules = Rules::new(PUBLISHED);
    let has_ipv6 = layouts.iter().any(|layout| layout.has_ipv6);

    for &version in Version::all(has_ipv6) {
        let mut listeners = layouts.iter().flat_map(|layout| layout.listeners.keys());
        let is_listening = listeners.any(|listener| version.has(listener.address));
        if is_listening || version == Version::V6 {
            rules.begin(version.family());
        }

        if is_listening {
            pass_requests(&mut rules.batch, layouts, version);
            pass_replies(&mut rules.batch, layouts, version);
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
    batch.add_verdict_map(LISTENERS, Field::key_type(&key));
    batch.add_chain("errors");

    for layout in layouts {
        let chain = format!("gateway-{}", layout.slot.0);
        let goto = Data::Verdict(Verdict::Goto(chain.clone()));
        let listeners = layout.listeners.keys().filter(|l| version.has(l.address));
        let elements: Vec<_> = listeners.map(|l| l.element().to(goto.clone())).collect();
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
        batch.add_elements(LISTENERS, &elements);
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
    batch.add_rule("input", &Rule::new().dispatch(&key, LISTENERS));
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
    let listeners = layouts.iter().flat_map(|layout| layout.listeners.keys());
    let addresses: BTreeSet<_> = listeners.map(|listener| listener.address).collect();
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
