//! Source NAT between exposed subnets and other networks, in a dedicated nftables table.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};

use crate::firewall::tables::{self, EXPOSED as TABLE, Rules};
use crate::linux::nftables::{
    Batch, ChainKind, Expr, Family, Hook, NftError, PRIORITY_SOURCE_NAT, Verdict,
};

const CHAIN: &str = "postrouting";

/// Location of the addresses in the IPv4 header (RFC 791, section 3.1).
const SOURCE: Expr = Expr::NetworkHeader {
    offset: 12,
    length: 4,
};
const DESTINATION: Expr = Expr::NetworkHeader {
    offset: 16,
    length: 4,
};

/// Masquerades traffic between `subnets` and other networks, in both directions. Multicast and
/// traffic within a subnet are exempt.
pub(super) fn masquerade(subnets: &BTreeSet<IpNet>) -> Result<(), NftError> {
    let ipv4: Vec<Ipv4Net> = subnets
        .iter()
        .filter_map(|subnet| match subnet {
            IpNet::V4(net) => Some(*net),
            IpNet::V6(_) => None,
        })
        .collect();
    let mut rules = Rules::new(TABLE);
    if !ipv4.is_empty() {
        rules.begin(Family::Ipv4);
        fill(&mut rules.batch, &ipv4);
    }
    tables::set(rules)
}

fn fill(batch: &mut Batch, subnets: &[Ipv4Net]) {
    let (kind, hook) = (ChainKind::Nat, Hook::Postrouting);
    batch.add_base_chain(CHAIN, kind, hook, PRIORITY_SOURCE_NAT);
    let mut rule = |steps: &[Expr]| batch.add_rule(CHAIN, steps);
    let multicast = Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4);
    let is_multicast = [
        DESTINATION,
        mask(multicast),
        Expr::Equals(network(multicast)),
    ];
    rule(&[&is_multicast[..], &[Expr::Verdict(Verdict::Return)]].concat());
    for subnet in subnets {
        for (inside, outside) in [(SOURCE, DESTINATION), (DESTINATION, SOURCE)] {
            rule(&[
                inside,
                mask(*subnet),
                Expr::Equals(network(*subnet)),
                outside,
                mask(*subnet),
                Expr::NotEquals(network(*subnet)),
                Expr::Masquerade,
            ]);
        }
    }
}

fn mask(net: Ipv4Net) -> Expr {
    Expr::Mask(net.netmask().octets().to_vec())
}

fn network(net: Ipv4Net) -> Vec<u8> {
    net.network().octets().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::tables::tests::{restored, serialize_tests};
    use crate::linux::netns::NetNs;
    use crate::linux::nftables::tests::{nft, reload_ruleset};

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn subnets_are_masqueraded_in_both_directions() {
        let _running = serialize_tests();
        let rules = |subnets: &[&str]| {
            masquerade(&subnets.iter().map(|s| s.parse().unwrap()).collect()).unwrap();
            nft(&["list ruleset"])
        };
        let in_namespace = || {
            assert_eq!(rules(&[]), "");
            let shown = rules(&["10.32.0.0/12", "10.2.1.0/24"]);
            for rule in [
                "ip daddr 224.0.0.0/4 return",
                "ip saddr 10.32.0.0/12 ip daddr != 10.32.0.0/12 masquerade",
                "ip daddr 10.2.1.0/24 ip saddr != 10.2.1.0/24 masquerade",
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
