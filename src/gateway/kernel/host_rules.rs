//! The nftables rules with which the host translates its published ports to its gateways.
//!
//! The connections are tracked and forwarded like those of Docker's `-p`, so the host's firewall
//! treats them alike. Docker's consent to forward them comes with the [uplink](super::uplink)
//! network. Only the chain `forward` sees more than the first packet of a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::limit;
use super::translations::Translations;
use crate::firewall::ingress::{self, EXPOSED_INTERFACE};
use crate::firewall::tables::{PUBLISHED, Rules};
use crate::gateway::addresses::gateway_range;
use crate::gateway::addresses::{Link, Slot, loopback_client};
use crate::gateway::layout::Layout;
use crate::linux::interfaces::{HAIRPIN_BRIDGE, UPLINK_BRIDGE};
use crate::linux::ip_version::{IpVersion, LINK_LOCAL};
use crate::linux::nftables::packet::SYN;
use crate::linux::nftables::{
    Batch, ChainKind, ConntrackStatus, Data, Field, Hook, KeyType, NAT_PRIORITY_STEP,
    PRIORITY_DESTINATION_NAT, PRIORITY_SOURCE_NAT, Rule, octets,
};
use crate::policy::Protocol;

/// The counter set of the probes that have passed the host's firewall, by destination.
pub(super) const PROBES: &str = "probes";

/// The sockets whose clients another program has recently translated to somewhere else.
pub(super) const DIVERTED: &str = "diverted";

/// The sockets to which another program has recently translated clients. A connection is only
/// translated once, so these do not reach a gateway.
pub(super) const REDIRECTED: &str = "redirected";

/// How long a socket stays in [`DIVERTED`] and [`REDIRECTED`].
pub(super) const DIVERTED_TIMEOUT: Duration = Duration::from_secs(60);

const PORTS: &str = "ports";
const PORT_KEY: [Field; 2] = [Field::PROTOCOL, Field::DESTINATION_PORT];

/// After the filter chains of other programs, so that only the probes that they accept are counted.
const PRIORITY_LAST: i32 = 10_000;

/// What the rules depend on, besides the layouts.
#[derive(Debug, Clone, Copy)]
pub(in crate::gateway) struct Conditions {
    /// The number of connections that one port may have.
    pub limit: u32,
    /// Whether the host forwards IPv6 only because of the gateways.
    pub owns_ipv6_forwarding: bool,
}

/// Returns the contents of the table without any gateways, which is empty.
pub(in crate::gateway) fn none() -> Rules {
    Rules::new(PUBLISHED)
}

/// Returns the contents of the table.
pub(in crate::gateway) fn rules(
    layouts: &[Layout],
    open: &Translations,
    conditions: Conditions,
) -> Rules {
    let mut rules = none();
    let has_ipv6 = layouts.iter().any(|layout| layout.has_ipv6);

    for &version in IpVersion::all(has_ipv6 || conditions.owns_ipv6_forwarding) {
        let closes_router = version == IpVersion::V6 && conditions.owns_ipv6_forwarding;
        if layouts.is_empty() && !closes_router {
            continue;
        }

        rules.begin(version.family());
        rules.add_ingress_sets();
        let batch = &mut rules.batch;
        guard_gwbridges(batch, version);
        masquerade_outbound(batch, version);
        if closes_router {
            forward_only_for_containers(batch);
        }

        if open.0.keys().any(|socket| version.has(socket.address)) {
            recognise_requests(batch, open, version);
            for link in Link::ALL {
                translate(batch, open, link, version);
            }
            choose_link(batch, version);
            notice_diversions(batch, version);
            finish_requests(batch, version, conditions.limit);
        }
    }
    rules
}

/// Forwards nothing to a gateway but replies and translated connections. Docker's consent also
/// covers neighbours that route to the gateways' addresses.
fn guard_gwbridges(batch: &mut Batch, version: IpVersion) {
    let destination = [version.destination()];
    batch.add_counter_set(PROBES, version.key_type());
    batch.add_base_chain("forward", ChainKind::Filter, Hook::Forward, PRIORITY_LAST);
    batch.add_rule("forward", &Rule::new().is_established().accept());

    for link in Link::ALL {
        let address = octets(Slot::PROBE.address_on(link, version));
        let probe = Rule::new().equals(&destination[0], address);
        batch.add_rule(
            "forward",
            &probe.count(&destination, PROBES).count_and_drop(),
        );
    }

    let to_gateway = Rule::new().name_starts_with(&Field::OUTPUT_INTERFACE, UPLINK_BRIDGE);
    let translated = to_gateway
        .clone()
        .has_status(ConntrackStatus::DestinationNat);
    batch.add_rules(
        "forward",
        [translated.accept(), to_gateway.count_and_drop()],
    );
}

/// Keeps the host from being an open router. Before Engine 28, Docker enables forwarding without
/// changing the policy of `FORWARD`.
fn forward_only_for_containers(batch: &mut Batch) {
    for interface in [Field::INPUT_INTERFACE, Field::OUTPUT_INTERFACE] {
        batch.add_rules("forward", ingress::containers(&interface).map(Rule::accept));
    }

    // With `br_netfilter`, the chain also sees the frames that stay on a bridge, and no rule can
    // tell them from routed ones.
    let bridged = Rule::new()
        .named(&Field::INPUT_KIND, "bridge")
        .named(&Field::OUTPUT_KIND, "bridge");
    batch.add_rules("forward", [bridged.accept(), Rule::new().count_and_drop()]);
}

/// Masquerades the routed containers unless Docker or the administrator has done so. Docker omits
/// that for IPv6 before Engine 27, and with `"iptables": false`.
fn masquerade_outbound(batch: &mut Batch, version: IpVersion) {
    let outbound = Rule::new()
        .named(&Field::INPUT_INTERFACE, UPLINK_BRIDGE)
        .in_subnet(&version.source(), Link::Uplink.subnet(version));
    let priority = PRIORITY_SOURCE_NAT + NAT_PRIORITY_STEP;
    batch.add_base_chain("outbound", ChainKind::Nat, Hook::Postrouting, priority);
    batch.add_rule("outbound", &outbound.masquerade());
}

/// Adds the chain `requests`, which returns only if a packet opens a connection to a published port
/// number on this host.
fn recognise_requests(batch: &mut Batch, open: &Translations, version: IpVersion) {
    let sockets = open.0.keys().filter(|socket| version.has(socket.address));
    let ports: BTreeSet<_> = sockets.map(|socket| socket.port_element()).collect();
    batch.add_set(PORTS, Field::key_type(&PORT_KEY));
    batch.add_elements(PORTS, &Vec::from_iter(ports));

    let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
    let mut others = vec![
        Rule::new().not_in_set(&PORT_KEY, PORTS),
        Rule::new().differs(&Field::DESTINATION_TYPE, local),
        // Conntrack also picks up connections that a process had before it tracked them.
        Rule::new().tcp_flags(SYN, 0),
    ];
    if version == IpVersion::V6 {
        others.push(Rule::new().in_subnet(&version.destination(), LINK_LOCAL));
    }
    batch.add_chain("requests");
    batch.add_rules("requests", others.into_iter().map(Rule::accept));
}

/// Adds the chain that translates requests to the frontends' addresses on a link.
fn translate(batch: &mut Batch, open: &Translations, link: Link, version: IpVersion) {
    let mut maps = BTreeMap::<_, Vec<_>>::new();
    for (socket, to) in open.0.iter().filter(|(s, _)| version.has(s.address)) {
        if socket.address.is_loopback() && link == Link::Uplink {
            continue;
        }

        let mut value = octets(to.slot.address_on(link, version));
        value.extend(to.target.to_be_bytes());
        value.extend([0, 0]);

        let is_wildcard = socket.address.is_unspecified();
        let key = if is_wildcard {
            socket.port_element()
        } else {
            socket.element()
        };
        maps.entry(is_wildcard)
            .or_default()
            .push(key.to(Data::Bytes(value)));
    }

    let chain = chain_to(link);
    batch.add_chain(chain);
    for (is_wildcard, elements) in maps {
        let (mut rule, mut key) = (Rule::new(), version.destination_socket().to_vec());
        let mut map = format!("{chain}-by-address");
        if is_wildcard {
            rule = rule.not_in_subnet(&version.destination(), version.loopback());
            key = PORT_KEY.to_vec();
            map = format!("{chain}-by-port");
        }

        let value = KeyType::concat([version.key_type(), KeyType::Port]);
        batch.add_map(&map, Field::key_type(&key), value);
        batch.add_elements(&map, &elements);
        batch.add_rule(chain, &rule.dnat_to_mapped(&key, &map, version.family()));
    }
}

/// Sends the requests of the host and of Docker's bridges over the hairpin link, and all others
/// over the uplink. The translations of Docker and of the administrator come first.
fn choose_link(batch: &mut Batch, version: IpVersion) {
    let [uplink, hairpin] = Link::ALL.map(chain_to);
    let priority = PRIORITY_DESTINATION_NAT + NAT_PRIORITY_STEP;

    batch.add_base_chain("output", ChainKind::Nat, Hook::Output, priority);
    batch.add_rule("output", &Rule::new().jump("requests"));
    batch.add_rule("output", &Rule::new().goto(hairpin));

    let probe = octets(Slot::PROBE.address_on(Link::Hairpin, version));
    let unicast = u32::from(libc::RTN_UNICAST).to_ne_bytes();
    let mut rules = vec![
        // A probe stands in for a client outside.
        Rule::new()
            .named(&Field::INPUT_INTERFACE, HAIRPIN_BRIDGE)
            .equals(&version.destination(), probe)
            .dnat(Slot::PROBE.address(version)),
        // With `route_localnet`, the kernel accepts packets for 127.0.0.1 from other machines.
        Rule::new()
            .in_subnet(&version.destination(), version.loopback())
            .accept(),
        Rule::new().jump("requests"),
        Rule::new()
            .differs(&Field::SOURCE_TYPE, unicast)
            .count_and_drop(),
        // Backends take these addresses for the host and its containers. Others are not checked,
        // because the routes of a host with several uplinks can be asymmetric.
        Rule::new()
            .in_subnet(&version.source(), gateway_range(version))
            .not_named(&Field::INPUT_INTERFACE, UPLINK_BRIDGE)
            .count_and_drop(),
        // Docker lets nothing but its own bridges out through the hairpin link.
        Rule::new()
            .name_starts_with(&Field::INPUT_INTERFACE, EXPOSED_INTERFACE)
            .name_lacks_prefix(&Field::INPUT_INTERFACE, UPLINK_BRIDGE)
            .goto(uplink),
    ];
    rules.extend(ingress::containers(&Field::INPUT_INTERFACE).map(|rule| rule.goto(hairpin)));
    rules.push(Rule::new().goto(uplink));
    batch.add_base_chain("prerouting", ChainKind::Nat, Hook::Prerouting, priority);
    batch.add_rules("prerouting", rules);
}

/// Adds the chains [`DIVERTED`] and [`REDIRECTED`], which record where the clients of other
/// translations were going, and where they have ended up.
fn notice_diversions(batch: &mut Batch, version: IpVersion) {
    let original = [
        version.original_destination(),
        Field::PROTOCOL,
        Field::ORIGINAL_DESTINATION_PORT,
    ];

    for (name, socket) in [
        (DIVERTED, original),
        (REDIRECTED, version.destination_socket()),
    ] {
        batch.add_dynamic_set(name, Field::key_type(&socket), DIVERTED_TIMEOUT, None);
        batch.add_chain(name);

        // Without the protocol, `nft` could not load a saved ruleset.
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let published = Rule::new()
                .protocol(protocol as u8)
                .in_set(&socket[1..], PORTS);
            batch.add_rule(name, &published.update(&socket, name, DIVERTED_TIMEOUT));
        }
    }
}

/// Limits the translated connections, and replaces the sources that no reply would reach.
fn finish_requests(batch: &mut Batch, version: IpVersion, limit: u32) {
    let destination = version.destination();
    let range = gateway_range(version);
    let by_others = Rule::new()
        .has_status(ConntrackStatus::DestinationNat)
        .not_in_subnet(&destination, range);
    let diverted = by_others.clone().jump(DIVERTED);

    let priority = PRIORITY_SOURCE_NAT - NAT_PRIORITY_STEP;
    batch.add_base_chain("input", ChainKind::Nat, Hook::Input, priority);
    batch.add_rules("input", [diverted.clone(), by_others.jump(REDIRECTED)]);

    limit::add_refusals(batch, &version.destination_socket());
    let over_limit = limit::enforce(batch, "connections", &[destination], limit);
    let to_gateway = Rule::new().name_starts_with(&Field::OUTPUT_INTERFACE, UPLINK_BRIDGE);
    let mut rules = vec![diverted, to_gateway.and(&over_limit)];

    let hairpin = Rule::new().named(&Field::OUTPUT_INTERFACE, HAIRPIN_BRIDGE);
    if version == IpVersion::V4 {
        let from_loopback = hairpin
            .clone()
            .in_subnet(&version.source(), version.loopback());
        rules.push(from_loopback.snat_to(loopback_client()));
    }

    // Engine 28 drops what arrives for a container's address from any other interface. Containers
    // get another address than the host itself, so that network policy can tell them apart.
    let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
    let from_container = hairpin.differs(&Field::SOURCE_TYPE, local);
    rules.push(from_container.snat_to(Slot::HOST.address_on(Link::Hairpin, version)));
    batch.add_base_chain("postrouting", ChainKind::Nat, Hook::Postrouting, priority);
    batch.add_rules("postrouting", rules);
}

fn chain_to(link: Link) -> &'static str {
    match link {
        Link::Uplink => "to-uplink",
        Link::Hairpin => "to-hairpin",
    }
}
