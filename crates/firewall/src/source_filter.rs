//! Drops the packets with a forged source that containers send to hosts with published ports.
//!
//! Docker masquerades only the addresses of its own subnets. Any other source would leave the host
//! unchanged, and network policy would take it for that of a client outside. Only the sender's host
//! can tell, so it checks the reverse path.
//!
//! Other destinations are left alone. With `br_netfilter`, the rules also see what containers send
//! to each other, possibly from addresses for which the host has no route.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use weave_linux::interfaces::{InterfaceAddress, UPLINK_BRIDGE};
use weave_linux::ip_version::{IpVersion, LINK_LOCAL};
use weave_linux::nftables::{ChainKind, Element, Field, Hook, NftError, PRIORITY_RAW, Rule};

use super::ingress;
use super::tables::{self, Rules, SOURCES};

const HOSTS_SET: &str = "hosts";
const PREROUTING_CHAIN: &str = "prerouting";
const CONTAINERS_CHAIN: &str = "from-containers";

/// The host addresses and container subnets from which the table is built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protected {
    hosts: BTreeSet<IpAddr>,
    /// The subnets of the interfaces that lead to containers.
    subnets: BTreeSet<(String, IpNet)>,
}

impl Protected {
    /// Describes the check of what containers send to `hosts` and to this host, which has the
    /// addresses `own`. Without `hosts`, there is none.
    pub fn new(hosts: BTreeSet<IpAddr>, own: &[InterfaceAddress]) -> Self {
        let ingress = tables::ingress();
        let mut subnets = BTreeSet::new();
        for InterfaceAddress { interface, net } in own {
            let is_checked =
                ingress.leads_to_containers(interface) && !interface.starts_with(UPLINK_BRIDGE);
            if is_checked && !hosts.is_empty() && !LINK_LOCAL.contains(net) {
                subnets.insert((interface.clone(), net.trunc()));
            }
        }
        Self { hosts, subnets }
    }

    /// Installs or removes the table.
    ///
    /// # Errors
    /// Fails if the kernel rejects the rules. The previous rules then remain in effect until
    /// `tables::restore` succeeds.
    pub fn apply(&self) -> Result<(), NftError> {
        let mut rules = Rules::new(SOURCES);
        for version in IpVersion::BOTH {
            let hosts = self.hosts.iter().filter(|host| version.has(**host));
            let hosts: BTreeSet<_> = hosts.map(|host| Element::address(*host)).collect();
            if !hosts.is_empty() {
                filter(&mut rules, version, hosts, &self.subnets);
            }
        }
        tables::set(rules)
    }
}

fn filter(
    rules: &mut Rules,
    version: IpVersion,
    hosts: BTreeSet<Element>,
    subnets: &BTreeSet<(String, IpNet)>,
) {
    let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
    let mut to_this_host = Rule::new().equals(&Field::DESTINATION_TYPE, local);
    if version == IpVersion::V6 {
        to_this_host = to_this_host.not_in_subnet(&version.destination(), LINK_LOCAL);
    }

    rules.begin(version.family());
    rules.add_ingress_sets();
    rules.add_set(HOSTS_SET, version.key_type(), hosts);

    let to_other_host = Rule::new().in_set(&[version.destination()], HOSTS_SET);
    let batch = &mut rules.batch;
    batch.add_chain(CONTAINERS_CHAIN);
    batch.add_rule(
        CONTAINERS_CHAIN,
        &Rule::new().differs(&Field::REVERSE_PATH, [0; 4]).accept(),
    );

    // The lookup is for a reply from the packet's destination, which a routing rule for that address
    // may send elsewhere. The real reply can come from a translated one.
    for (interface, subnet) in subnets
        .iter()
        .filter(|(_, subnet)| version.has(subnet.addr()))
    {
        let on_link = Rule::new()
            .named(&Field::INPUT_INTERFACE, interface)
            .in_subnet(&version.source(), *subnet);
        batch.add_rule(CONTAINERS_CHAIN, &on_link.accept());
    }
    batch.add_rules(
        CONTAINERS_CHAIN,
        [to_other_host, to_this_host].map(Rule::count_and_drop),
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
