//! The rules that keep other containers away from protected ones on `docker_gwbridge`.
//!
//! Docker's own rules do most of this by default, but it does not restore them after a flush. A
//! container there can be reached in three ways:
//!
//! - **Bridged.** Frames from another port are dropped. Swarm's ingress sandbox may send ARP and its
//!   own packets, which are replies, but not those that it forwards.
//! - **Routed.** The host forwards only replies, and connections that it has translated, which are
//!   those to published ports. Its own connections are not forwarded, and so are not affected.
//! - **Reflected.** Whoever uses the container's address can divert its traffic, or have replies
//!   sent to any of its ports. Only its own port may therefore use that address.
//!
//! Docker connects a container to the bridge after our driver has admitted it, and tells nobody
//! before it starts. The first two rules therefore apply to every port and address that is not
//! known to be unprotected. The third applies once the container's port is known.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use super::tables::{GATEWAY, Rules};
use crate::linux::nftables::{
    ChainKind, Element, Expr, Family, Hook, Key, KeyType, PRIORITY_BRIDGE_FILTER, PRIORITY_FILTER,
    PRIORITY_RAW, Verdict, octets,
};
use crate::tunnel::packet::frame::ICMP6;

const PREROUTING_CHAIN: &str = "prerouting";
const FORWARD_CHAIN: &str = "forward";
const SOURCES_CHAIN: &str = "sources";
const BRIDGED_CHAIN: &str = "bridged";
const ROUTED_CHAIN: &str = "routed";

const PORTS_SET: &str = "ports";
/// The ports or, in the IP families, the addresses of unprotected containers.
const OPEN_SET: &str = "open";
/// The protected IPv6 addresses as the targets of neighbour advertisements. `nft` has no name for
/// that field, and could not load a listing that compares it with a set of addresses.
const TARGETS_SET: &str = "targets";
const TARGET_OWNERS_SET: &str = "target-owners";

/// The type of a neighbour advertisement, and its target if the packet has no extension headers
/// (RFC 4861, section 4.4).
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const TARGET: Expr = header(48, 16);
const NEXT_HEADER: Expr = header(6, 1);
/// The sender's IPv4 address in an ARP packet (RFC 826).
const ARP_SENDER: Expr = header(14, 4);

/// `IPS_DST_NAT` and `IP_CT_DIR_REPLY` (linux/netfilter/nf_conntrack_common.h).
const DESTINATION_NAT: u32 = 1 << 5;
const REPLY: u8 = 1;

const ACCEPT: [Expr; 1] = [Expr::Verdict(Verdict::Accept)];
const DROP: [Expr; 2] = [Expr::Counter, Expr::Verdict(Verdict::Drop)];

/// The header fields and the sets of one IP version.
struct Version {
    family: Family,
    ether_type: i32,
    key: KeyType,
    source: Expr,
    destination: Expr,
    protected_set: &'static str,
    owners_set: &'static str,
}

const IPV4: Version = Version {
    family: Family::Ipv4,
    ether_type: libc::ETH_P_IP,
    key: KeyType::Ipv4,
    source: header(12, 4),
    destination: header(16, 4),
    protected_set: "protected4",
    owners_set: "owners4",
};

const IPV6: Version = Version {
    family: Family::Ipv6,
    ether_type: libc::ETH_P_IPV6,
    key: KeyType::Ipv6,
    source: header(8, 16),
    destination: header(24, 16),
    protected_set: "protected6",
    owners_set: "owners6",
};

/// What is known about the bridge. Addresses are paired with the name of their port.
#[derive(Debug, Default)]
pub(super) struct Layout {
    pub bridge: String,
    /// The names of all ports, including those of unknown containers.
    pub ports: BTreeSet<String>,
    pub protected: Vec<(String, IpAddr)>,
    pub unprotected: Vec<(String, IpAddr)>,
    pub ingress: Option<(String, Ipv4Addr)>,
}

impl Layout {
    /// Returns the contents of the table.
    pub(super) fn rules(&self) -> Rules {
        let mut rules = Rules::new(GATEWAY);

        rules.begin(Family::Bridge);
        let ports = self.ports.iter().map(|port| Element::interface(port));
        rules.add_set(PORTS_SET, KeyType::Interface, ports.collect());
        self.filter_bridged(&mut rules);
        self.filter_sources_on_bridge(&mut rules);

        for version in [IPV4, IPV6] {
            rules.begin(version.family);
            self.filter_routed(&mut rules, &version);
            self.filter_sources_elsewhere(&mut rules, &version);
        }
        rules
    }

    fn filter_bridged(&self, rules: &mut Rules) {
        let open = self.unprotected.iter();
        let open = open.map(|(port, _)| Element::interface(port));
        rules.add_set(OPEN_SET, KeyType::Interface, open.collect());

        rules.batch.add_chain(BRIDGED_CHAIN);
        let to_open = [Expr::OutputInterface, is_in(OPEN_SET)];
        add_rule(rules, BRIDGED_CHAIN, &[&to_open, &ACCEPT]);
        if let Some((port, address)) = &self.ingress {
            let from_ingress = [Expr::InputInterface, is_named(port)];
            let is_arp = carries(libc::ETH_P_ARP);
            add_rule(rules, BRIDGED_CHAIN, &[&from_ingress, &is_arp, &ACCEPT]);

            let is_ipv4 = carries(IPV4.ether_type);
            let is_own = [IPV4.source, Expr::Equals(address.octets().to_vec())];
            add_rule(
                rules,
                BRIDGED_CHAIN,
                &[&from_ingress, &is_ipv4, &is_own, &ACCEPT],
            );
        }
        add_rule(rules, BRIDGED_CHAIN, &[&DROP]);

        // Many kernels cannot match the bridge itself. With either port, one of them may be new.
        add_base_chain(rules, FORWARD_CHAIN, Hook::Forward, PRIORITY_BRIDGE_FILTER);
        for port in [Expr::InputInterface, Expr::OutputInterface] {
            let on_bridge = [port, is_in(PORTS_SET)];
            add_rule(rules, FORWARD_CHAIN, &[&on_bridge, &goto(BRIDGED_CHAIN)]);
        }
    }

    fn filter_routed(&self, rules: &mut Rules, version: &Version) {
        rules.add_set(OPEN_SET, version.key, version.addresses(&self.unprotected));

        rules.batch.add_chain(ROUTED_CHAIN);
        let to_open = [version.destination.clone(), is_in(OPEN_SET)];
        add_rule(rules, ROUTED_CHAIN, &[&to_open, &ACCEPT]);

        let is_translated = [
            Expr::ConntrackStatus,
            Expr::Mask(DESTINATION_NAT.to_ne_bytes().to_vec()),
            Expr::NotEquals(vec![0; 4]),
        ];
        add_rule(rules, ROUTED_CHAIN, &[&is_translated, &ACCEPT]);

        // A reply from the bridge itself is forged.
        let from_bridge = [Expr::InputInterface, is_named(&self.bridge)];
        add_rule(rules, ROUTED_CHAIN, &[&from_bridge, &DROP]);
        let is_reply = [Expr::ConntrackDirection, Expr::Equals(vec![REPLY])];
        add_rule(rules, ROUTED_CHAIN, &[&is_reply, &ACCEPT]);
        add_rule(rules, ROUTED_CHAIN, &[&DROP]);

        add_base_chain(rules, FORWARD_CHAIN, Hook::Forward, PRIORITY_FILTER);
        let to_bridge = [Expr::OutputInterface, is_named(&self.bridge)];
        add_rule(rules, FORWARD_CHAIN, &[&to_bridge, &goto(ROUTED_CHAIN)]);
    }

    /// Reserves the addresses of protected containers for their own ports.
    fn filter_sources_on_bridge(&self, rules: &mut Rules) {
        rules.batch.add_chain(SOURCES_CHAIN);
        for version in [IPV4, IPV6] {
            let owner = KeyType::concat([KeyType::Interface, version.key]);
            rules.add_set(
                version.protected_set,
                version.key,
                version.addresses(&self.protected),
            );
            rules.add_set(version.owners_set, owner, version.owners(&self.protected));
        }
        let target_owner = Key::of(&[Expr::InputInterface, TARGET]);
        rules.add_set(
            TARGETS_SET,
            Key::of(&[TARGET]),
            IPV6.addresses(&self.protected),
        );
        rules.add_set(
            TARGET_OWNERS_SET,
            target_owner,
            IPV6.owners(&self.protected),
        );

        for (ether_type, field, version) in [
            (IPV4.ether_type, IPV4.source, IPV4),
            (libc::ETH_P_ARP, ARP_SENDER, IPV4),
            (IPV6.ether_type, IPV6.source, IPV6),
        ] {
            let is_stolen = is_stolen(field, version.protected_set, version.owners_set);
            add_rule(
                rules,
                SOURCES_CHAIN,
                &[&carries(ether_type), &is_stolen, &DROP],
            );
        }

        let is_ipv6 = carries(IPV6.ether_type);
        let is_advertisement = [
            Expr::Protocol,
            Expr::Equals(vec![ICMP6]),
            Expr::TransportHeader {
                offset: 0,
                length: 1,
            },
            Expr::Equals(vec![NEIGHBOUR_ADVERTISEMENT]),
        ];
        let hides_target = [NEXT_HEADER, Expr::NotEquals(vec![ICMP6])];
        let is_stolen = is_stolen(TARGET, TARGETS_SET, TARGET_OWNERS_SET);
        for unwanted in [&hides_target[..], &is_stolen] {
            add_rule(
                rules,
                SOURCES_CHAIN,
                &[&is_ipv6, &is_advertisement, unwanted, &DROP],
            );
        }

        // The rules see through one VLAN tag, but a receiver removes any number with the ID 0.
        for tag in [libc::ETH_P_8021Q, libc::ETH_P_8021AD] {
            add_rule(rules, SOURCES_CHAIN, &[&carries(tag), &DROP]);
        }

        // Newer ports are exempt. If the daemon is stopped, they may have inherited an address.
        add_base_chain(rules, PREROUTING_CHAIN, Hook::Prerouting, PRIORITY_RAW);
        let on_bridge = [Expr::InputInterface, is_in(PORTS_SET)];
        add_rule(rules, PREROUTING_CHAIN, &[&on_bridge, &goto(SOURCES_CHAIN)]);
    }

    /// Drops packets with the address of a protected container that come from anywhere else.
    fn filter_sources_elsewhere(&self, rules: &mut Rules, version: &Version) {
        let protected = version.addresses(&self.protected);
        rules.add_set(version.protected_set, version.key, protected);

        let is_protected = [version.source.clone(), is_in(version.protected_set)];
        let bridge = Element::interface(&self.bridge).key;
        let from_elsewhere = [Expr::InputInterface, Expr::NotEquals(bridge)];
        add_base_chain(rules, PREROUTING_CHAIN, Hook::Prerouting, PRIORITY_RAW);
        add_rule(
            rules,
            PREROUTING_CHAIN,
            &[&is_protected, &from_elsewhere, &DROP],
        );
    }
}

impl Version {
    /// Returns the addresses of this version.
    fn addresses(&self, all: &[(String, IpAddr)]) -> BTreeSet<Element> {
        let own = all.iter().filter(|(_, address)| self.includes(*address));
        own.map(|(_, address)| Element::address(*address)).collect()
    }

    /// Returns the addresses of this version, each concatenated with its port.
    fn owners(&self, all: &[(String, IpAddr)]) -> BTreeSet<Element> {
        let mut owners = BTreeSet::new();
        for (port, address) in all {
            if self.includes(*address) {
                let mut element = Element::interface(port);
                element.key.extend(octets(*address));
                owners.insert(element);
            }
        }
        owners
    }

    fn includes(&self, address: IpAddr) -> bool {
        address.is_ipv6() == (self.key == KeyType::Ipv6)
    }
}

/// Matches if `field` is a protected address, and the packet is not from that address's port.
fn is_stolen(field: Expr, addresses: &str, owners: &str) -> [Expr; 5] {
    [
        field.clone(),
        is_in(addresses),
        Expr::InputInterface,
        Expr::append(KeyType::Interface.padded_length(), field),
        Expr::InSet {
            set: owners.to_owned(),
            inverted: true,
        },
    ]
}

fn carries(ether_type: i32) -> [Expr; 2] {
    let ether_type = (ether_type as u16).to_be_bytes();
    [Expr::EtherType, Expr::Equals(ether_type.to_vec())]
}

const fn header(offset: u32, length: u32) -> Expr {
    Expr::NetworkHeader { offset, length }
}

fn is_in(set: &str) -> Expr {
    Expr::InSet {
        set: set.to_owned(),
        inverted: false,
    }
}

fn is_named(interface: &str) -> Expr {
    Expr::Equals(Element::interface(interface).key)
}

fn goto(chain: &str) -> [Expr; 1] {
    [Expr::Verdict(Verdict::Goto(chain.to_owned()))]
}

fn add_base_chain(rules: &mut Rules, chain: &str, hook: Hook, priority: i32) {
    let batch = &mut rules.batch;
    batch.add_base_chain(chain, ChainKind::Filter, hook, priority);
}

fn add_rule(rules: &mut Rules, chain: &str, steps: &[&[Expr]]) {
    rules.batch.add_rule(chain, &steps.concat());
}
