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
use std::slice;

use weave_linux::ip_version::IpVersion::{self, V4, V6};
use weave_linux::ip_version::NEIGHBOUR_ADVERTISEMENT;
use weave_linux::nftables::{
    Batch, ChainKind, ConntrackStatus, Element, Family, Field, Hook, Key, KeyType,
    PRIORITY_BRIDGE_FILTER, PRIORITY_FILTER, PRIORITY_RAW, Rule,
};

use super::spoofing::{self, Claim, owners_set};
use super::tables::{GWBRIDGE_TABLE, Rules};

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

/// The target of a neighbour advertisement without extension headers (RFC 4861, section 4.4).
const TARGET: Field = Field::network(48, KeyType::Ipv6);

/// The bridge's ports and addresses. Addresses are paired with the name of their port.
#[derive(Debug, Default, PartialEq, Eq)]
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
        let mut rules = Rules::new(GWBRIDGE_TABLE);

        rules.begin(Family::Bridge);
        let ports = self.ports.iter().map(|port| Element::interface(port));
        rules.add_set(PORTS_SET, KeyType::Interface, ports.collect());
        self.filter_bridged(&mut rules);
        self.add_owner_sets(&mut rules);
        filter_sources_on_bridge(&mut rules.batch);

        for version in IpVersion::BOTH {
            rules.begin(version.family());
            self.filter_routed(&mut rules, version);
            self.filter_sources_elsewhere(&mut rules, version);
        }
        rules
    }

    /// Lets other ports of the bridge reach only unprotected containers.
    fn filter_bridged(&self, rules: &mut Rules) {
        let open = self
            .unprotected
            .iter()
            .map(|(port, _)| Element::interface(port));
        rules.add_set(OPEN_SET, KeyType::Interface, open.collect());

        let batch = &mut rules.batch;
        batch.add_chain(BRIDGED_CHAIN);
        let to_open = Rule::new().in_set(&[Field::OUTPUT_INTERFACE], OPEN_SET);
        batch.add_rule(BRIDGED_CHAIN, &to_open.accept());

        // The ingress sandbox may reply from its own address, but not forward for others.
        if let Some((port, address)) = &self.ingress {
            let from_ingress = Rule::new().named(&Field::INPUT_INTERFACE, port);
            let arp = from_ingress.clone().ether_type(libc::ETH_P_ARP);
            let own_packet = from_ingress
                .ether_type(libc::ETH_P_IP)
                .equals(&Field::IPV4_SOURCE, address.octets());
            batch.add_rules(BRIDGED_CHAIN, [arp.accept(), own_packet.accept()]);
        }
        batch.add_rule(BRIDGED_CHAIN, &Rule::new().count_and_drop());

        // Many kernels cannot match the bridge itself. With either port, one of them may be new.
        add_filter_chain(batch, FORWARD_CHAIN, Hook::Forward, PRIORITY_BRIDGE_FILTER);
        for port in [Field::INPUT_INTERFACE, Field::OUTPUT_INTERFACE] {
            let on_bridge = Rule::new().in_set(&[port], PORTS_SET);
            batch.add_rule(FORWARD_CHAIN, &on_bridge.goto(BRIDGED_CHAIN));
        }
    }

    /// Lets the host forward only replies and published ports to protected containers.
    fn filter_routed(&self, rules: &mut Rules, version: IpVersion) {
        rules.add_set(
            OPEN_SET,
            version.key_type(),
            addresses(version, &self.unprotected),
        );

        let to_open = Rule::new().in_set(&[version.destination()], OPEN_SET);
        let translated = Rule::new().has_status(ConntrackStatus::DestinationNat);
        let from_bridge = Rule::new().named(&Field::INPUT_INTERFACE, &self.bridge);
        let reply = Rule::new().is_reply();

        let batch = &mut rules.batch;
        batch.add_chain(ROUTED_CHAIN);
        batch.add_rules(
            ROUTED_CHAIN,
            [
                to_open.accept(),
                translated.accept(),
                // A reply from the bridge itself is forged.
                from_bridge.count_and_drop(),
                reply.accept(),
                Rule::new().count_and_drop(),
            ],
        );

        add_filter_chain(batch, FORWARD_CHAIN, Hook::Forward, PRIORITY_FILTER);
        let to_bridge = Rule::new().named(&Field::OUTPUT_INTERFACE, &self.bridge);
        batch.add_rule(FORWARD_CHAIN, &to_bridge.goto(ROUTED_CHAIN));
    }

    /// Adds the sets of the protected addresses, each alone and paired with its port.
    fn add_owner_sets(&self, rules: &mut Rules) {
        let protected = &self.protected;
        for version in IpVersion::BOTH {
            let owner = spoofing::owner_type(version);
            rules.add_set(
                protected_set(version),
                version.key_type(),
                addresses(version, protected),
            );
            rules.add_set(owners_set(version), owner, owners(version, protected));
        }

        let target_owner = Key::of(&[Field::INPUT_INTERFACE, TARGET]);
        rules.add_set(TARGETS_SET, Key::of(&[TARGET]), addresses(V6, protected));
        rules.add_set(TARGET_OWNERS_SET, target_owner, owners(V6, protected));
    }

    /// Drops packets with the address of a protected container that come from anywhere else.
    fn filter_sources_elsewhere(&self, rules: &mut Rules, version: IpVersion) {
        let protected = addresses(version, &self.protected);
        rules.add_set(protected_set(version), version.key_type(), protected);

        let forged = Rule::new()
            .in_set(&[version.source()], protected_set(version))
            .not_named(&Field::INPUT_INTERFACE, &self.bridge);
        let batch = &mut rules.batch;
        add_filter_chain(batch, PREROUTING_CHAIN, Hook::Prerouting, PRIORITY_RAW);
        batch.add_rule(PREROUTING_CHAIN, &forged.count_and_drop());
    }
}

/// Returns the name of the set of the protected addresses.
fn protected_set(version: IpVersion) -> &'static str {
    match version {
        V4 => "protected4",
        V6 => "protected6",
    }
}

/// Returns the addresses of one version.
fn addresses(version: IpVersion, all: &[(String, IpAddr)]) -> BTreeSet<Element> {
    let own = all.iter().filter(|(_, address)| version.has(*address));
    own.map(|(_, address)| Element::address(*address)).collect()
}

/// Returns the addresses of one version, each concatenated with its port.
fn owners(version: IpVersion, all: &[(String, IpAddr)]) -> BTreeSet<Element> {
    let own = all.iter().filter(|(_, address)| version.has(*address));
    own.map(|(port, address)| spoofing::owner(port, *address))
        .collect()
}

/// Reserves the addresses of protected containers for their own ports.
fn filter_sources_on_bridge(batch: &mut Batch) {
    batch.add_chain(SOURCES_CHAIN);
    for rule in Rule::tagged_twice() {
        batch.add_rule(SOURCES_CHAIN, &rule.count_and_drop());
    }

    batch.add_rules(SOURCES_CHAIN, spoofing::copy_addresses(&TARGET));

    for Claim {
        frames,
        address,
        version,
    } in spoofing::claims()
    {
        let stolen_source = stolen(address, protected_set(version), owners_set(version));
        batch.add_rule(SOURCES_CHAIN, &frames.and(&stolen_source).count_and_drop());
    }

    // A neighbour advertisement also claims its target, which extension headers would move.
    let advertisement = V6.icmp_type(NEIGHBOUR_ADVERTISEMENT);
    let hidden_target = Rule::new().differs(&Field::IPV6_NEXT_HEADER, [V6.icmp_protocol()]);
    let stolen_target = stolen(TARGET, TARGETS_SET, TARGET_OWNERS_SET);
    for unwanted in [hidden_target, stolen_target] {
        let forged = advertisement.clone().and(&unwanted);
        batch.add_rule(SOURCES_CHAIN, &forged.count_and_drop());
    }

    // Newer ports are exempt. If the daemon is stopped, they may have inherited an address.
    add_filter_chain(batch, PREROUTING_CHAIN, Hook::Prerouting, PRIORITY_RAW);
    let on_bridge = Rule::new().in_set(&[Field::INPUT_INTERFACE], PORTS_SET);
    batch.add_rule(PREROUTING_CHAIN, &on_bridge.goto(SOURCES_CHAIN));
}

/// Matches if `field` is a protected address, and the packet is not from that address's port.
fn stolen(field: Field, addresses: &str, owners: &str) -> Rule {
    Rule::new()
        .in_set(slice::from_ref(&field), addresses)
        .not_in_set(&[Field::INPUT_INTERFACE, field], owners)
}

fn add_filter_chain(batch: &mut Batch, chain: &str, hook: Hook, priority: i32) {
    batch.add_base_chain(chain, ChainKind::Filter, hook, priority);
}
