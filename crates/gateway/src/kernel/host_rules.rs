//! The nftables rules with which the host translates its published ports to its gateways.
//!
//! The connections are tracked and forwarded like those of Docker's `-p`, so the host's firewall
//! treats them alike. Docker's rules accept them because of the [uplink](super::uplink) network.
//! Only the chains that guard the gateways see more than the first packet of a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_firewall::ingress;
use weave_firewall::tables::{PUBLISHED, Rules};
use weave_linux::interfaces::{EXPOSED_INTERFACE, HAIRPIN_BRIDGE, UPLINK_BRIDGE};
use weave_linux::ip_version::{IpVersion, LINK_LOCAL};
use weave_linux::nftables::packet::SYN;
use weave_linux::nftables::{
    Batch, ChainKind, ConntrackStatus, Data, Element, Family, Field, Hook, KeyType,
    NAT_PRIORITY_STEP, PRIORITY_DESTINATION_NAT, PRIORITY_RAW, PRIORITY_SOURCE_NAT, Rule, octets,
};
use weave_policy::Protocol;

use super::limit;
use super::translations::Translations;
use crate::addresses::{Link, Slot, gateway_range, loopback_client};
use crate::layout::Layout;

/// The counter set of the probes that have passed the host's firewall, by destination.
pub(super) const PROBES: &str = "probes";

/// The sockets whose clients another program has recently translated to somewhere else.
pub(super) const DIVERTED: &str = "diverted";

/// The sockets to which another program has recently translated clients. A connection is only
/// translated once, so these do not reach a gateway.
pub(super) const REDIRECTED: &str = "redirected";

/// How long a socket stays in [`DIVERTED`] and [`REDIRECTED`].
pub(super) const DIVERTED_TIMEOUT: Duration = Duration::from_secs(60);

const FRONTENDS: &str = "frontends";
const PORTS: &str = "ports";
const PORT_KEY: [Field; 2] = [Field::PROTOCOL, Field::DESTINATION_PORT];

/// A priority after the filter chains of other programs, so that only the probes that they accept
/// are counted.
const PRIORITY_LAST: i32 = 10_000;

/// Returns the contents of the table without any gateways, which is empty.
pub(crate) fn none() -> Rules {
    Rules::new(PUBLISHED)
}

/// Returns the contents of the table. `table_size` is that of the conntrack table.
pub(crate) fn rules(layouts: &[Layout], open: &Translations, table_size: u32) -> Rules {
    let mut rules = none();
    if layouts.is_empty() {
        return rules;
    }

    let has_ipv6 = layouts.iter().any(|layout| layout.has_ipv6);
    for &version in IpVersion::all(has_ipv6) {
        rules.begin(version.family());
        rules.add_ingress_sets();
        let batch = &mut rules.batch;
        guard_sources(batch, version);
        guard_gateways(batch, layouts, version);
        masquerade_outbound(batch, version);

        if open
            .sockets
            .keys()
            .any(|socket| version.has(socket.address))
        {
            recognise_requests(batch, open, version);
            for link in Link::ALL {
                translate(batch, open, link, version);
            }
            choose_link(batch, version);
            notice_diversions(batch, version);
            finish_requests(batch, version);
        }
    }

    if !open.sockets.is_empty() {
        rules.begin(Family::Inet);
        limit_connections(&mut rules.batch, layouts, table_size);
    }
    rules
}

/// Drops packets with a spoofed source in the gateways' range, before conntrack creates an entry
/// for them. The reverse path check exempts any other link that uses a part of that range.
fn guard_sources(batch: &mut Batch, version: IpVersion) {
    let forged = Rule::new()
        .name_lacks_prefix(&Field::INPUT_INTERFACE, UPLINK_BRIDGE)
        .in_subnet(&version.source(), gateway_range(version))
        .not_named(&Field::INPUT_INTERFACE, "lo")
        .equals(&Field::REVERSE_PATH, [0; 4]);
    batch.add_base_chain("sources", ChainKind::Filter, Hook::Prerouting, PRIORITY_RAW);
    batch.add_rule("sources", &forged.count_and_drop());
}

/// Forwards only translated connections to a frontend, and only replies to a gateway's other
/// addresses. Docker's own rules would also accept packets that a neighbouring machine routes
/// directly to these addresses.
fn guard_gateways(batch: &mut Batch, layouts: &[Layout], version: IpVersion) {
    let mut frontends = BTreeSet::new();
    for frontend in layouts.iter().flat_map(|layout| &layout.frontends) {
        frontends.extend(
            Link::ALL.map(|link| Element::address(frontend.slot.address_on(link, version))),
        );
    }
    batch.add_set(FRONTENDS, version.key_type());
    batch.add_elements(FRONTENDS, &Vec::from_iter(frontends));
    batch.add_counter_set(PROBES, version.key_type());

    let destination = [version.destination()];
    let translated = Rule::new().has_status(ConntrackStatus::DestinationNat);
    let reply = Rule::new()
        .is_established()
        .not_in_set(&destination, FRONTENDS);
    let mut rules = vec![translated.clone().is_established().accept(), reply.accept()];

    for link in Link::ALL {
        let address = octets(Slot::PROBE.address_on(link, version));
        let probe = Rule::new().equals(&destination[0], address);
        // Check the output interface, because a VPN's routes can capture the gateways' range.
        let arrived = probe.clone().named(&Field::OUTPUT_INTERFACE, link.bridge());
        rules.extend([arrived.count(&destination, PROBES), probe.count_and_drop()]);
    }

    let to_gateway = Rule::new().name_starts_with(&Field::OUTPUT_INTERFACE, UPLINK_BRIDGE);
    rules.extend([translated.accept(), to_gateway.count_and_drop()]);
    batch.add_base_chain("forward", ChainKind::Filter, Hook::Forward, PRIORITY_LAST);
    batch.add_rules("forward", rules);

    // Drop local packets that address a frontend directly. In IPv6, any local user can choose a
    // source address, and only translated connections have it replaced.
    let direct = Rule::new()
        .in_subnet(&destination[0], gateway_range(version))
        .in_set(&destination, FRONTENDS)
        .lacks_status(ConntrackStatus::DestinationNat);
    batch.add_base_chain("direct", ChainKind::Filter, Hook::Output, PRIORITY_LAST);
    batch.add_rule("direct", &direct.count_and_drop());
}

/// Masquerades the routed containers unless Docker or the administrator has done so. Docker omits
/// masquerading for IPv6 before Engine 27, and with `"iptables": false`.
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
    let sockets = open
        .sockets
        .keys()
        .filter(|socket| version.has(socket.address));
    let ports: BTreeSet<_> = sockets.map(|socket| socket.port_element()).collect();
    batch.add_set(PORTS, Field::key_type(&PORT_KEY));
    batch.add_elements(PORTS, &Vec::from_iter(ports));

    let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
    let mut others = vec![
        Rule::new().not_in_set(&PORT_KEY, PORTS),
        Rule::new().differs(&Field::DESTINATION_TYPE, local),
        // Require a SYN, because conntrack also picks up a process's existing connections
        // midstream.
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
    for (socket, to) in open.sockets.iter().filter(|(s, _)| version.has(s.address)) {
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
        // Translate a probe like a connection from an external client.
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
        // Backends attribute sources in this range to the host and its containers. Other sources
        // are not checked, because a host with several uplinks can have asymmetric routes.
        Rule::new()
            .in_subnet(&version.source(), gateway_range(version))
            .not_named(&Field::INPUT_INTERFACE, UPLINK_BRIDGE)
            .count_and_drop(),
        // Docker forwards to the hairpin link only from its own bridges, so exposed networks use
        // the uplink.
        Rule::new()
            .name_starts_with(&Field::INPUT_INTERFACE, EXPOSED_INTERFACE)
            .goto(uplink),
    ];
    rules.extend(ingress::containers(&Field::INPUT_INTERFACE).map(|rule| rule.goto(hairpin)));
    rules.push(Rule::new().goto(uplink));
    batch.add_base_chain("prerouting", ChainKind::Nat, Hook::Prerouting, priority);
    batch.add_rules("prerouting", rules);
}

/// Adds the chains [`DIVERTED`] and [`REDIRECTED`], which record the original and the new
/// destination of connections that other programs have translated.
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

/// Limits the connections to the gateways, ahead of the chains that translate their sources.
fn limit_connections(batch: &mut Batch, layouts: &[Layout], table_size: u32) {
    let to_gateway = Rule::new().name_starts_with(&Field::OUTPUT_INTERFACE, UPLINK_BRIDGE);
    let priority = PRIORITY_SOURCE_NAT - 2 * NAT_PRIORITY_STEP;
    limit::add_pool(batch, (Hook::Postrouting, priority), to_gateway, table_size);
    for reserve in limit::host_reserves(layouts, table_size).values() {
        reserve.add_to(batch);
    }
}

/// SNATs only the clients that a reply could not otherwise reach.
fn finish_requests(batch: &mut Batch, version: IpVersion) {
    let destination = version.destination();
    let range = gateway_range(version);
    let by_others = Rule::new()
        .has_status(ConntrackStatus::DestinationNat)
        .not_in_subnet(&destination, range);
    let diverted = by_others.clone().jump(DIVERTED);

    let priority = PRIORITY_SOURCE_NAT - NAT_PRIORITY_STEP;
    batch.add_base_chain("input", ChainKind::Nat, Hook::Input, priority);
    batch.add_rules("input", [diverted.clone(), by_others.jump(REDIRECTED)]);

    let mut rules = vec![diverted];
    let hairpin = Rule::new().named(&Field::OUTPUT_INTERFACE, HAIRPIN_BRIDGE);
    if version == IpVersion::V4 {
        let from_loopback = hairpin
            .clone()
            .in_subnet(&version.source(), version.loopback());
        // Any user can send from a loopback address to an external address of the host, whose
        // backends may be remote. Only connections to a loopback address count as loopback clients.
        let to_loopback =
            Rule::new().in_subnet(&version.original_destination(), version.loopback());
        rules.push(
            from_loopback
                .clone()
                .and(&to_loopback)
                .snat_to(loopback_client()),
        );
        rules.push(from_loopback.snat_to(Slot::HOST.address_on(Link::Hairpin, version)));
    }

    // Engine 28 drops packets for a container's address from any interface but its bridge.
    // Containers get a different source address from the host itself, so that network policy can
    // tell them apart.
    let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
    let from_container = hairpin.differs(&Field::SOURCE_TYPE, local);
    rules.push(from_container.snat_to(Slot::CLIENTS.address_on(Link::Hairpin, version)));

    // VPNs and managers of guests masquerade all that they forward, which would hide their clients
    // from network policy. Replies pass this host anyway. `weave expose` has its own option for it.
    let from_outside = Rule::new()
        .named(&Field::OUTPUT_INTERFACE, UPLINK_BRIDGE)
        .name_lacks_prefix(&Field::INPUT_INTERFACE, EXPOSED_INTERFACE)
        .has_status(ConntrackStatus::DestinationNat);
    rules.push(from_outside.keep_source(version));
    batch.add_base_chain("postrouting", ChainKind::Nat, Hook::Postrouting, priority);
    batch.add_rules("postrouting", rules);
}

fn chain_to(link: Link) -> &'static str {
    match link {
        Link::Uplink => "to-uplink",
        Link::Hairpin => "to-hairpin",
    }
}
