//! Drops the packets with a forged source that containers send to hosts with published ports.
//!
//! Docker masquerades only the addresses of its own subnets. Any other source would leave the host
//! unchanged, and network policy would take it for that of a client outside. Only the sender's host
//! can tell, so it checks the reverse path.
//!
//! Other destinations are left alone. With `br_netfilter`, the rules also see what containers send
//! to each other, possibly from addresses for which the host has no route.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::slice;

use ipnet::IpNet;

use super::ingress;
use super::tables::{self, Rules, SOURCES};
use crate::linux::interfaces::UPLINK_BRIDGE;
use crate::linux::nftables::{
    ChainKind, Element, Family, Field, Hook, KeyType, NftError, PRIORITY_RAW, Rule,
};

const HOSTS_SET: &str = "hosts";
const PREROUTING_CHAIN: &str = "prerouting";
const CONTAINERS_CHAIN: &str = "from-containers";

/// Neighbour discovery uses these addresses (RFC 4291, section 2.5.6).
pub(crate) const LINK_LOCAL: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);

/// Checks what containers send to `hosts` and to this host. Without `hosts`, the table is removed.
///
/// # Errors
/// Fails if the kernel rejects the rules. The previous rules then remain in effect until
/// [`tables::restore`] succeeds.
pub fn protect(hosts: &BTreeSet<IpAddr>) -> Result<(), NftError> {
    let mut rules = Rules::new(SOURCES);
    for family in [Family::Ipv4, Family::Ipv6] {
        let own = hosts
            .iter()
            .filter(|host| host.is_ipv6() == (family == Family::Ipv6));
        let own: BTreeSet<_> = own.map(|host| Element::address(*host)).collect();
        if !own.is_empty() {
            filter(&mut rules, family, own);
        }
    }
    tables::set(rules)
}

fn filter(rules: &mut Rules, family: Family, hosts: BTreeSet<Element>) {
    let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
    let mut to_this_host = Rule::new().equals(&Field::DESTINATION_TYPE, local);
    let (destination, key) = if family == Family::Ipv6 {
        to_this_host = to_this_host.not_in_subnet(&Field::IPV6_DESTINATION, LINK_LOCAL);
        (Field::IPV6_DESTINATION, KeyType::Ipv6)
    } else {
        (Field::IPV4_DESTINATION, KeyType::Ipv4)
    };

    rules.begin(family);
    rules.add_ingress_sets();
    rules.add_set(HOSTS_SET, key, hosts);

    let to_other_host = Rule::new().in_set(slice::from_ref(&destination), HOSTS_SET);
    let batch = &mut rules.batch;
    batch.add_chain(CONTAINERS_CHAIN);
    batch.add_rules(
        CONTAINERS_CHAIN,
        [
            Rule::new().differs(&Field::REVERSE_PATH, [0; 4]).accept(),
            to_other_host.count_and_drop(),
            to_this_host.count_and_drop(),
        ],
    );

    // The gateways have verified their containers' addresses, so their packets need no lookup.
    let not_gateway = Rule::new().name_lacks_prefix(&Field::INPUT_INTERFACE, UPLINK_BRIDGE);
    let hook = Hook::Prerouting;
    batch.add_base_chain(PREROUTING_CHAIN, ChainKind::Filter, hook, PRIORITY_RAW);
    for from_container in ingress::containers(&Field::INPUT_INTERFACE) {
        let unverified = not_gateway.clone().and(&from_container);
        batch.add_rule(PREROUTING_CHAIN, &unverified.goto(CONTAINERS_CHAIN));
    }
}
