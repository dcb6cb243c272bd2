//! Keeps a container from claiming addresses that are not its own.
//!
//! A frame claims an address in more places than its headers: in ARP and neighbour discovery, and
//! in an ICMP error, whose sender speaks for the destination of the quoted packet.
//!
//! All of these are checked twice. The sender's port compares them with the container's own
//! addresses and its [ranges](PortRules::ranges). The receiver's port compares them with the owner
//! of the frame's MAC address, because the sender's host may be out of date, and because offloads
//! can still change a frame after it has left the sender's port.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use weave_firewall::spoofing::{self, NEIGHBOUR_TARGET};
use weave_linux::ip_version::IpVersion::{self, V4, V6};
use weave_linux::ip_version::{
    LINK_LOCAL, NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION, ROUTER_ADVERTISEMENT,
};
use weave_linux::nftables::{Field, KeyType, Rule, Verdict, octets};

use super::chains::Chains;
use super::headers::{IPV6_FRAGMENT, IPV6_OPTIONS};
use super::packet::{Direction, ICMP_HEADER_LEN, IPV4_WITHOUT_OPTIONS, IcmpTypes, View, versions};
use super::{count, fragments, headers, peers};
use crate::compiler::PortRules;
use crate::counters::{CounterSet, Reason};

/// The chains that count and drop a frame at its sender's port and at its receiver's.
const SPOOFED: &str = "spoofed";
const UNVERIFIED: &str = "unverified";

/// The sender's MAC address in an ARP packet (RFC 826).
const ARP_SENDER_MAC: Field = Field::network(8, KeyType::Mac);

/// RFC 4861, section 4.6.1.
const OPTION_TYPE: Field = Field::transport(24, KeyType::Integer(1));
const OPTION_MAC: Field = Field::transport(26, KeyType::Mac);
/// The options with the link-layer address of the source and of the target.
const MAC_OPTIONS: RangeInclusive<[u8; 1]> = [1]..=[2];
/// Length of a solicitation or advertisement with one option.
const NEIGHBOUR_MESSAGE_LEN: u16 = 32;

/// The ICMPv6 types that an interface sends before it has an address: MLD reports (RFC 3590 and
/// RFC 3810), and router and neighbour solicitations (RFC 4861).
const TYPES_WITHOUT_SOURCE: [u8; 5] = [131, 132, 143, 133, NEIGHBOUR_SOLICITATION];

/// The source check for one direction of a local container's port.
struct Check<'a> {
    port: &'a PortRules,
    direction: Direction,
}

/// Returns the rules that drop the spoofed frames at a port, and pass the others to `next`.
pub(super) fn validate(port: &PortRules, direction: Direction, next: &str) -> Vec<Rule> {
    if !port.checks_source {
        return vec![Rule::new().goto(next)];
    }
    let check = Check { port, direction };
    let spoofed = match direction {
        Direction::Sent => SPOOFED,
        Direction::Received => UNVERIFIED,
    };

    // Most traffic leaves the chain here.
    let mut rules = vec![headers::check_tags(direction)];
    if direction == Direction::Sent && versions(port).contains(&V6) {
        rules.push(headers::prepare_plain());
    }
    for rule in check.ordinary_packets() {
        rules.push(rule.goto(next));
    }

    if direction == Direction::Sent {
        rules.extend(headers::copy());
    }
    for rule in check.spoofed_headers() {
        rules.push(rule.goto(spoofed));
    }

    // The remaining rules read the transport header.
    for ip in IpVersion::BOTH {
        rules.push(fragments::check(ip, direction));
        rules.push(ip.later_fragment().goto(next));
    }
    for rule in unverifiable_messages() {
        rules.push(rule.then(Verdict::Drop));
    }
    for rule in check
        .spoofed_errors()
        .into_iter()
        .chain(check.spoofed_discovery())
    {
        rules.push(rule.goto(spoofed));
    }

    rules.push(Rule::new().goto(next));
    rules
}

pub(super) fn add_shared_chains(chains: &mut Chains) {
    let mut rules = vec![count::total(Direction::Sent, Reason::Spoofed)];
    for claim in spoofing::claims() {
        let set = CounterSet::Spoofed(claim.version.number()).name();
        rules.push(
            claim
                .frames
                .count(&[Field::INPUT_INTERFACE, claim.address], &set),
        );
    }
    rules.push(Rule::new().then(Verdict::Drop));
    chains.add(SPOOFED.to_owned(), rules);

    let rules = vec![
        count::total(Direction::Received, Reason::Unverified),
        Rule::new().then(Verdict::Drop),
    ];
    chains.add(UNVERIFIED.to_owned(), rules);
}

impl Check<'_> {
    /// Matches the packets from their sender's own addresses to which no other check applies.
    fn ordinary_packets(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for ip in versions(self.port) {
            for plain in headers::is_plain(ip) {
                if self.direction == Direction::Received {
                    let key = self.owner_key(&ip.source());
                    rules.push(ip.packets().and(&plain).in_set(&key, &peers::owners(ip)));
                    continue;
                }

                for address in self.port.addresses.iter().filter(|own| ip.has(**own)) {
                    let own = Rule::new()
                        .equals(&ip.source(), octets(*address))
                        .equals(&Field::SOURCE_MAC, self.port.mac.octets());
                    rules.push(headers::copy_plain(ip).and(&plain).and(&own));
                }
            }
        }
        rules
    }

    /// Matches frames with a foreign address in their Ethernet, ARP or IP header.
    fn spoofed_headers(&self) -> Vec<Rule> {
        let mut rules = self.foreign_mac(&Rule::new(), &Field::SOURCE_MAC);

        // An interface without an address sends ARP probes (RFC 5227) and IGMP (RFC 3376).
        let unspecified = Ipv4Addr::UNSPECIFIED.octets();
        let announcing = Rule::arp().differs(&Field::ARP_SENDER_ADDRESS, unspecified);
        rules.extend(self.foreign_mac(&Rule::arp(), &ARP_SENDER_MAC));
        rules.extend(self.foreign_address(V4, &announcing, &Field::ARP_SENDER_ADDRESS));

        let specified = V4.packets().differs(&V4.source(), unspecified);
        let not_igmp = V4
            .packets()
            .equals(&V4.source(), unspecified)
            .differs(&V4.next_header(), [libc::IPPROTO_IGMP as u8]);
        for frames in [specified, not_igmp] {
            rules.extend(self.foreign_address(V4, &frames, &V4.source()));
        }

        let unspecified = Ipv6Addr::UNSPECIFIED.octets();
        let specified = V6.packets().differs(&V6.source(), unspecified);
        rules.extend(self.foreign_address(V6, &specified, &V6.source()));
        rules.push(without_source().differs(&Field::PROTOCOL, [V6.icmp_protocol()]));
        rules.push(without_source().and(&V6.fragment()));
        rules
    }

    /// Matches ICMP errors about packets for another container. They could lower the path MTU or
    /// abort the connections between two others.
    fn spoofed_errors(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for ip in IpVersion::BOTH {
            let quoted_destination = View::quoted(ip).peer_address;
            for types in IcmpTypes::of(ip).errors {
                rules.extend(self.foreign_address(ip, &ip.icmp_types(types), &quoted_destination));
            }
        }
        rules
    }

    /// Matches neighbour discovery that would change how others reach an address of someone else.
    fn spoofed_discovery(&self) -> Vec<Rule> {
        let advertisement = V6.icmp_type(NEIGHBOUR_ADVERTISEMENT);
        let mut rules = self.foreign_address(V6, &advertisement, &NEIGHBOUR_TARGET);

        // A forged duplicate address detection probe would make a starting container give up its
        // address.
        let detection = without_source().and(&V6.icmp_type(NEIGHBOUR_SOLICITATION));
        rules.extend(self.foreign_address(V6, &detection, &NEIGHBOUR_TARGET));

        let mut needs_source = without_source();
        for icmp_type in TYPES_WITHOUT_SOURCE {
            needs_source = needs_source.differs(&Field::ICMP_TYPE, [icmp_type]);
        }
        rules.push(needs_source);

        // Only the first option is at a known offset, so there must be no room for another.
        let discovery = V6.icmp_types(&(NEIGHBOUR_SOLICITATION..=NEIGHBOUR_ADVERTISEMENT));
        let with_mac = discovery.clone().within(&OPTION_TYPE, MAC_OPTIONS);
        rules.extend(self.foreign_mac(&with_mac, &OPTION_MAC));
        rules.push(
            discovery
                .clone()
                .differs(&V6.next_header(), [V6.icmp_protocol()]),
        );
        let payload_length = Field::network(4, KeyType::Integer(2));
        rules.push(discovery.at_least(&payload_length, (NEIGHBOUR_MESSAGE_LEN + 1).to_be_bytes()));

        rules.extend(self.foreign_router_advertisement());
        rules
    }

    /// A router advertisement claims the default route, and thus every address.
    fn foreign_router_advertisement(&self) -> Option<Rule> {
        let advertisement = V6.icmp_type(ROUTER_ADVERTISEMENT);
        if self.direction == Direction::Received {
            return Some(advertisement.and(&self.has_pinned_mac()));
        }

        let is_everything = |range: &IpNet| range.addr().is_ipv6() && range.prefix_len() == 0;
        if self.port.ranges.iter().any(is_everything) {
            return None;
        }
        Some(advertisement)
    }

    /// Matches the `frames` whose `field` has a MAC address that the sender must not use. Only its
    /// own port knows that.
    fn foreign_mac(&self, frames: &Rule, field: &Field) -> Vec<Rule> {
        if self.direction == Direction::Received {
            return Vec::new();
        }
        let not_own = frames.clone().differs(field, self.port.mac.octets());
        if self.port.ranges.is_empty() {
            return vec![not_own];
        }

        // Virtual routers and virtual machines have further MAC addresses.
        let key = [Field::number(self.port.tag), field.clone()];
        let mut rules = Vec::new();
        for is_pinned in [true, false] {
            rules.push(not_own.clone().in_set(&key, peers::macs(is_pinned)));
        }
        rules
    }

    /// Matches the `frames` whose `field` has an IP address that the sender must not use.
    fn foreign_address(&self, ip: IpVersion, frames: &Rule, field: &Field) -> Vec<Rule> {
        match self.direction {
            Direction::Sent => self.not_permitted(ip, frames, field),
            Direction::Received => self.not_owned(ip, frames, field),
        }
    }

    /// Matches an address that is neither the local container's own nor in its ranges.
    fn not_permitted(&self, ip: IpVersion, frames: &Rule, field: &Field) -> Vec<Rule> {
        let port = self.port;

        // An interface can have a link-local address even on a network without IPv6.
        let mut own = port.addresses.clone();
        own.push(port.mac.link_local().into());
        own.sort_unstable();
        own.dedup();
        own.retain(|address| ip.has(*address));
        let not_own = frames.clone().none_of(field, own);

        let ranges = Vec::from_iter(port.ranges.iter().filter(|range| ip.has(range.addr())));
        if ranges.is_empty() {
            return vec![not_own];
        }
        let mut outside_ranges = not_own.clone();
        for range in ranges {
            outside_ranges = outside_ranges.not_in_subnet(field, *range);
        }
        let mut rules = vec![outside_ranges];

        // A range never includes the addresses of other endpoints.
        let key = [Field::number(port.tag), field.clone()];
        for is_pinned in [true, false] {
            let addresses = peers::addresses(ip, is_pinned);
            rules.push(not_own.clone().in_set(&key, &addresses));
        }

        // The host forwards for its containers on other networks, which could otherwise use it to
        // send from the free addresses of this network.
        if port.is_host {
            for subnet in port.subnets.iter().filter(|subnet| ip.has(subnet.addr())) {
                rules.push(not_own.clone().in_subnet(field, *subnet));
            }
        }
        rules
    }

    /// Matches an address that does not belong with the frame's MAC address, although one of the
    /// two belongs to a pinned endpoint.
    fn not_owned(&self, ip: IpVersion, frames: &Rule, field: &Field) -> Vec<Rule> {
        let not_owned = frames
            .clone()
            .not_in_set(&self.owner_key(field), &peers::owners(ip));
        let address = [Field::number(self.port.tag), field.clone()];
        let of_other = not_owned
            .clone()
            .in_set(&address, &peers::addresses(ip, true));

        // The records of a network without IPv6 have no link-local addresses.
        let mut of_nobody = not_owned.and(&self.has_pinned_mac());
        if ip == V6 {
            of_nobody = of_nobody.not_in_subnet(field, LINK_LOCAL);
        }
        vec![of_other, of_nobody]
    }

    fn owner_key(&self, address: &Field) -> [Field; 3] {
        [
            Field::number(self.port.tag),
            Field::SOURCE_MAC,
            address.clone(),
        ]
    }

    fn has_pinned_mac(&self) -> Rule {
        let key = [Field::number(self.port.tag), Field::SOURCE_MAC];
        Rule::new().in_set(&key, peers::macs(true))
    }
}

/// Matches the ICMP messages whose claims the rules cannot check. Hosts send them in good faith,
/// and work without them, so they are not violations.
fn unverifiable_messages() -> Vec<Rule> {
    let mut rules = Vec::from(IpVersion::BOTH.map(|ip| ip.icmp_type(IcmpTypes::of(ip).redirect)));

    // Options would move the ports of a quoted packet.
    let quoted_first_byte = Field::transport(ICMP_HEADER_LEN, KeyType::Integer(1));
    for types in IcmpTypes::of(V4).errors {
        rules.push(
            V4.icmp_types(types)
                .differs(&quoted_first_byte, [IPV4_WITHOUT_OPTIONS]),
        );
    }

    // An extension header of a quoted packet can name its real destination.
    let quoted_header = View::quoted(V6).protocol;
    let after_fragment_header = View::quoted_fragment().protocol;
    let extensions = IPV6_OPTIONS.into_iter().chain([libc::IPPROTO_AH as u8]);
    for types in IcmpTypes::of(V6).errors {
        let quotes_fragment = V6.icmp_types(types).equals(&quoted_header, [IPV6_FRAGMENT]);
        for header in extensions.clone() {
            rules.push(V6.icmp_types(types).equals(&quoted_header, [header]));
            rules.push(
                quotes_fragment
                    .clone()
                    .equals(&after_fragment_header, [header]),
            );
        }
        rules.push(quotes_fragment.equals(&after_fragment_header, [IPV6_FRAGMENT]));
    }
    rules
}

fn without_source() -> Rule {
    V6.packets()
        .equals(&V6.source(), Ipv6Addr::UNSPECIFIED.octets())
}
