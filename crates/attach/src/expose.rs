//! Source NAT and isolation between exposed and other networks, in a dedicated nftables table.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use weave_firewall::tables::{self, EXPOSED as TABLE, Rules};
use weave_linux::interfaces::EXPOSED_INTERFACE;
use weave_linux::nftables::{
    Batch, ChainKind, Family, Field, Hook, NAT_PRIORITY_STEP, NftError, PRIORITY_FILTER,
    PRIORITY_SOURCE_NAT, Rule, Verdict,
};

const CHAIN: &str = "postrouting";
const FORWARD: &str = "forward";

const MULTICAST: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4);

/// Masquerades traffic between the subnets of the host's exposed `addresses` and other networks, in
/// both directions. Multicast and traffic within a subnet are exempt. Nothing is forwarded from or
/// to the `isolated` interfaces.
pub(super) fn set_rules(
    addresses: &BTreeSet<IpNet>,
    isolated: &BTreeSet<String>,
) -> Result<(), NftError> {
    let ipv4: Vec<Ipv4Net> = addresses
        .iter()
        .filter_map(|address| match address {
            IpNet::V4(net) => Some(*net),
            IpNet::V6(_) => None,
        })
        .collect();
    let mut rules = Rules::new(TABLE);
    if !ipv4.is_empty() || !isolated.is_empty() {
        rules.begin(Family::Ipv4);
    }
    if !ipv4.is_empty() {
        fill(&mut rules.batch, &ipv4);
    }
    if !isolated.is_empty() {
        isolate(&mut rules.batch, isolated);
        rules.begin(Family::Ipv6);
        isolate(&mut rules.batch, isolated);
    }
    tables::set(rules)
}

/// Docker forwards and masquerades whatever its bridges send, so without these rules every
/// container on the host would reach the network, with the host's address.
fn isolate(batch: &mut Batch, interfaces: &BTreeSet<String>) {
    batch.add_base_chain(FORWARD, ChainKind::Filter, Hook::Forward, PRIORITY_FILTER);

    for interface in interfaces {
        for side in [&Field::INPUT_INTERFACE, &Field::OUTPUT_INTERFACE] {
            batch.add_rule(
                FORWARD,
                &Rule::new().named(side, interface).count_and_drop(),
            );
        }
    }
}

fn fill(batch: &mut Batch, addresses: &[Ipv4Net]) {
    let source = &Field::IPV4_SOURCE;
    let destination = &Field::IPV4_DESTINATION;
    batch.add_base_chain(
        CHAIN,
        ChainKind::Nat,
        Hook::Postrouting,
        PRIORITY_SOURCE_NAT + NAT_PRIORITY_STEP,
    );

    let multicast = Rule::new().in_subnet(destination, MULTICAST.into());
    batch.add_rule(CHAIN, &multicast.then(Verdict::Return));

    // The rules name the interfaces, because other software may use a part of a subnet. The pods of
    // k3s, for example, are in the default range.
    for address in addresses {
        let subnet = IpNet::V4(address.trunc());
        for (interface, inside, outside) in [
            (&Field::INPUT_INTERFACE, source, destination),
            (&Field::OUTPUT_INTERFACE, destination, source),
        ] {
            let crosses = Rule::new()
                .name_starts_with(interface, EXPOSED_INTERFACE)
                .in_subnet(inside, subnet)
                .not_in_subnet(outside, subnet);
            batch.add_rule(CHAIN, &crosses.masquerade());
        }

        let from_host = Rule::new()
            .equals(source, address.addr().octets())
            .not_in_subnet(destination, subnet);
        batch.add_rule(CHAIN, &from_host.masquerade());
    }
}

#[cfg(test)]
mod tests {
    use weave_firewall::tables::testing::{restored, serialise_tests};
    use weave_linux::netns::NetNs;
    use weave_linux::testing::{nft, reload_ruleset};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn subnets_are_masqueraded_in_both_directions() {
        let _running = serialise_tests();
        let rules = |subnets: &[&str]| {
            let subnets = subnets.iter().map(|s| s.parse().unwrap()).collect();
            set_rules(&subnets, &BTreeSet::new()).unwrap();
            nft(&["list ruleset"])
        };
        let in_namespace = || {
            assert_eq!(rules(&[]), "");
            let shown = rules(&["10.32.0.1/12", "10.2.1.0/24"]);
            for rule in [
                "ip daddr 224.0.0.0/4 return",
                r#"iifname "vethweave*" ip saddr 10.32.0.0/12 ip daddr != 10.32.0.0/12 masquerade"#,
                "ip saddr 10.32.0.1 ip daddr != 10.32.0.0/12 masquerade",
                r#"oifname "vethweave*" ip daddr 10.2.1.0/24 ip saddr != 10.2.1.0/24 masquerade"#,
            ] {
                assert!(shown.contains(rule), "{rule}: {shown}");
            }
            assert!(restored().is_empty());
            reload_ruleset();
            assert_eq!(restored(), [TABLE]);
            let shown = rules(&["10.2.1.0/24"]);
            assert!(!shown.contains("10.32.0.0"), "{shown}");
            assert_eq!(rules(&[]), "");
            assert!(restored().is_empty());

            nft(&["add table ip weave-expose"]);
            assert_eq!(restored(), [TABLE]);
            assert_eq!(nft(&["list ruleset"]), "");
        };
        NetNs::anonymous().unwrap().run(in_namespace).unwrap();
    }
}
