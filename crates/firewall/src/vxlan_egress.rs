//! Keeps VXLAN packets on the network that the operator chose.
//!
//! When a VPN stops, the default route takes over at once, and would carry plaintext to the public
//! link. Only the kernel can prevent that in time, and while the daemon is not running. The table
//! exists only if a choice applies to some peer.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::slice;

use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::packet::UDP;
use weave_linux::nftables::{
    ChainKind, Element, Field, Hook, KeyType, NAT_PRIORITY_STEP, NftError, PRIORITY_FILTER,
    PRIORITY_SOURCE_NAT, Rule,
};

use super::tables::{self, Rules, UNDERLAY};

const CONFINED_SET: &str = "confined";
const EXITS_SET: &str = "exits";
const TRANSLATED_SET: &str = "translated";
const FILTER_CHAIN: &str = "postrouting";
const SOURCE_CHAIN: &str = "source";

/// Where VXLAN packets may leave this host, and with which source address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Confinement {
    /// The destinations that may be reached only through their `exits`.
    pub confined: BTreeSet<IpAddr>,
    /// Pairs of a destination and the name of an interface.
    pub exits: BTreeSet<(IpAddr, String)>,
    /// The address that the operator gave this host.
    pub source: Option<IpAddr>,
    /// The destinations for which the kernel would select another source address.
    pub translated: BTreeSet<IpAddr>,
}

/// Applies `confinement` to the VXLAN port in the calling thread's network namespace.
///
/// # Errors
/// Fails if the kernel rejects the rules. The previous rules then remain in effect until
/// `tables::restore` succeeds.
pub fn confine(port: u16, confinement: &Confinement) -> Result<(), NftError> {
    let mut rules = Rules::new(UNDERLAY);
    for version in IpVersion::BOTH {
        filter(&mut rules, version, port, confinement);
    }
    tables::set(rules)
}

/// Adds the rules for one version of IP, if it needs any.
fn filter(rules: &mut Rules, version: IpVersion, port: u16, confinement: &Confinement) {
    let elements = |addresses: &BTreeSet<IpAddr>| -> BTreeSet<Element> {
        let addresses = addresses.iter().filter(|ip| version.has(**ip));
        addresses.map(|ip| Element::address(*ip)).collect()
    };
    let confined = elements(&confinement.confined);
    let translated = elements(&confinement.translated);
    if confined.is_empty() && translated.is_empty() {
        return;
    }

    let mut exits = BTreeSet::new();
    for (to, interface) in confinement.exits.iter().filter(|(to, _)| version.has(*to)) {
        let mut exit = Element::address(*to);
        exit.key.extend(Element::interface(interface).key);
        exits.insert(exit);
    }

    let destination = version.destination();
    let destination = slice::from_ref(&destination);
    let exit = [version.destination(), Field::OUTPUT_INTERFACE];
    rules.begin(version.family());
    rules.add_set(CONFINED_SET, version.key_type(), confined);
    let exit_key = KeyType::concat([version.key_type(), KeyType::Interface]);
    rules.add_set(EXITS_SET, exit_key, exits);

    // The interface is final only after routing, because a mark can reroute a packet.
    let hook = Hook::Postrouting;
    let to_port = Rule::new().destination_port(UDP, port);
    let stray = to_port
        .clone()
        .in_set(destination, CONFINED_SET)
        .not_in_set(&exit, EXITS_SET);
    let batch = &mut rules.batch;
    batch.add_base_chain(FILTER_CHAIN, ChainKind::Filter, hook, PRIORITY_FILTER);
    batch.add_rule(FILTER_CHAIN, &stray.count_and_drop());

    // A VXLAN device has one source address for all destinations, so it cannot do this itself.
    if let Some(source) = confinement.source.filter(|ip| version.has(*ip))
        && !translated.is_empty()
    {
        rules.add_set(TRANSLATED_SET, version.key_type(), translated);
        let own = to_port.in_set(destination, TRANSLATED_SET).equals(
            &Field::SOURCE_TYPE,
            u32::from(libc::RTN_LOCAL).to_ne_bytes(),
        );

        let priority = PRIORITY_SOURCE_NAT - NAT_PRIORITY_STEP;
        let batch = &mut rules.batch;
        batch.add_base_chain(SOURCE_CHAIN, ChainKind::Nat, hook, priority);
        batch.add_rule(SOURCE_CHAIN, &own.snat_to(source));
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use weave_linux::testing::{in_namespace, nft, reload_ruleset, sh};

    use super::*;
    use crate::tables::testing::serialise_tests;

    #[test]
    #[ignore = "needs root"]
    fn the_default_route_does_not_take_over() {
        let _running = serialise_tests();
        in_namespace(|| {
            sh("ip link add eth0 type veth peer name vpn0
                ip link set eth0 up
                ip link set vpn0 up
                ip addr add 192.0.2.1/24 dev eth0
                ip addr add 2001:db8::1/64 dev eth0 nodad
                ip route add default via 192.0.2.254
                ip route add default via 2001:db8::254
                ip addr add 10.0.0.1/24 dev vpn0
                ip addr add fd00::1/64 dev vpn0 nodad");
            let peers: [IpAddr; 2] = ["10.0.0.2", "fd00::2"].map(|ip| ip.parse().unwrap());
            let confinement = Confinement {
                confined: peers.into(),
                exits: peers.map(|peer| (peer, "vpn0".to_owned())).into(),
                source: Some([10, 0, 0, 1].into()),
                translated: peers.into(),
            };
            confine(6784, &confinement).unwrap();

            let socket = UdpSocket::bind("[::]:0").unwrap();
            let sends = |port| peers.map(|peer| socket.send_to(b"", (peer, port)).is_ok());
            assert_eq!(sends(6784), [true; 2]);
            reload_ruleset();
            assert_eq!(sends(6784), [true; 2]);

            sh("ip route del 10.0.0.0/24; ip route del fd00::/64");
            assert_eq!(sends(6784), [false; 2]);
            assert_eq!(sends(6783), [true; 2]);

            confine(6784, &Confinement::default()).unwrap();
            assert_eq!(nft(&["list tables"]), "");
        });
    }
}
