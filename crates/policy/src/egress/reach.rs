//! Classifies addresses by where they lead, to limit which ones a DNS answer can open.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The addresses of the host's own link and of the clouds' metadata services.
const RESERVED: [IpNet; 16] = [
    // "This network", loopback, link-local, and everything from multicast up (RFC 6890).
    ipv4([0, 0, 0, 0], 8),
    ipv4([127, 0, 0, 0], 8),
    ipv4([169, 254, 0, 0], 16),
    ipv4([224, 0, 0, 0], 3),
    // The IPv6 equivalents, and addresses that embed an IPv4 address (RFC 4291 and RFC 6052).
    ipv6([0, 0, 0], 8),
    ipv6([0xfe80, 0, 0], 10),
    ipv6([0xff00, 0, 0], 8),
    // The gateways' links.
    ipv6([0xfd77, 0x6561, 0x7665], 48),
    // Alibaba Cloud, Azure, Oracle Cloud, AWS and Google Cloud. Most use link-local addresses too.
    ipv4([100, 100, 100, 200], 32),
    ipv4([168, 63, 129, 16], 32),
    ipv4([192, 0, 0, 0], 24),
    ipv6([0xfd00, 0x0ec2, 0], 32),
    ipv6([0xfd20, 0x00ce, 0], 32),
    // Oracle Cloud, Akamai and Scaleway.
    address6([0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe]),
    address6([0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1]),
    address6([0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42]),
];

/// The other addresses that are not routed on the internet.
const PRIVATE: [IpNet; 7] = [
    // RFC 1918, and RFC 6598, which VPNs use too.
    ipv4([10, 0, 0, 0], 8),
    ipv4([172, 16, 0, 0], 12),
    ipv4([192, 168, 0, 0], 16),
    ipv4([100, 64, 0, 0], 10),
    // Everything but the global unicast addresses, 2000::/3 (RFC 3587).
    ipv6([0, 0, 0], 3),
    ipv6([0x4000, 0, 0], 2),
    ipv6([0x8000, 0, 0], 1),
];

/// The prefix length of an IPv6 link (RFC 4291, section 2.5.1). An address from DHCPv6 has none.
const IPV6_LINK_PREFIX: u8 = 64;

/// The class of an address, which decides the allowlist entries that can open it. `*` and entries
/// that contain the address itself always can.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// `internet` and all names can open it.
    Public,
    /// Only names with the keyword `private` can open it.
    Private,
    /// The address is the host's own. No DNS answer can open it.
    Host,
    /// No DNS answer can open it.
    Reserved,
}

/// The addresses that are not public, as one host sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NonPublic {
    /// The host's subnets that would be public otherwise.
    on_link: BTreeSet<IpNet>,
    /// The host's addresses, except for the reserved ones.
    host: BTreeSet<IpNet>,
}

impl NonPublic {
    /// Takes the addresses of the host's interfaces, with their prefix lengths.
    pub fn new(addresses: impl IntoIterator<Item = IpNet>) -> Self {
        let mut on_link = BTreeSet::new();
        let mut host = BTreeSet::new();
        for own in addresses {
            let reach = Self::default().reach(own.addr());
            if reach != Reach::Reserved {
                host.insert(IpNet::from(own.addr()));
            }
            if reach == Reach::Public {
                let length = own.prefix_len().min(IPV6_LINK_PREFIX);
                on_link.insert(IpNet::new_assert(own.addr(), length).trunc());
            }
        }
        Self { on_link, host }
    }

    /// Adds the other `destinations` at which the host receives packets, such as its broadcast
    /// addresses, or the address of a cloud's load balancer in a `local` route.
    #[must_use]
    pub fn with_local(mut self, destinations: impl IntoIterator<Item = IpNet>) -> Self {
        for local in destinations {
            if !RESERVED.iter().any(|subnet| subnet.contains(&local)) {
                self.host.insert(local);
            }
            if !self.subnets().any(|subnet| subnet.contains(&local)) {
                self.on_link.insert(local);
            }
        }
        self
    }

    /// Returns the subnets of all addresses that are not public.
    pub fn subnets(&self) -> impl Iterator<Item = &IpNet> {
        RESERVED.iter().chain(&PRIVATE).chain(&self.on_link)
    }

    /// Classifies an address.
    pub fn reach(&self, address: IpAddr) -> Reach {
        if RESERVED.iter().any(|subnet| subnet.contains(&address)) {
            Reach::Reserved
        } else if self.host.iter().any(|own| own.contains(&address)) {
            Reach::Host
        } else if self.subnets().any(|subnet| subnet.contains(&address)) {
            Reach::Private
        } else {
            Reach::Public
        }
    }
}

const fn ipv4([a, b, c, d]: [u8; 4], length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(a, b, c, d)), length)
}

const fn ipv6([a, b, c]: [u16; 3], length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(a, b, c, 0, 0, 0, 0, 0)), length)
}

const fn address6(segments: [u16; 8]) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::from_segments(segments)), 128)
}

#[cfg(test)]
mod tests {
    use super::Reach::{Host, Private, Public, Reserved};
    use super::*;

    #[test]
    fn the_metadata_services_that_the_example_shields_are_reserved() {
        let example = include_str!("../../../../examples/cloud-init/user-data.yaml");
        let shields = example
            .lines()
            .filter(|line| line.trim_start().starts_with("shield -"));
        let addresses = Vec::from_iter(shields.flat_map(|line| line.split_whitespace().skip(2)));
        assert!(!addresses.is_empty());
        for address in addresses {
            let reach = NonPublic::default().reach(address.parse().unwrap());
            assert_eq!(reach, Reserved, "{address}");
        }
    }

    #[test]
    fn the_host_s_own_links_are_not_public() {
        let own = ["192.0.2.1/25", "2001:db8::1/128", "10.0.0.1/7"];
        let non_public = NonPublic::new(own.map(|text| text.parse().unwrap()));

        for (address, expected) in [
            ("192.0.2.1", Host),
            ("10.0.0.1", Host),
            ("192.0.2.77", Private),
            ("192.0.2.200", Public),
            ("2001:db8::2", Private),
            ("2001:db8:1::2", Public),
            ("100.64.0.1", Private),
            ("fd00::1", Private),
            ("169.254.169.254", Reserved),
            ("168.63.129.16", Reserved),
            ("255.255.255.255", Reserved),
            ("fd00:ec2::254", Reserved),
            ("::ffff:10.0.0.1", Reserved),
            ("64:ff9b::a00:1", Reserved),
        ] {
            assert_eq!(
                non_public.reach(address.parse().unwrap()),
                expected,
                "{address}"
            );
        }
    }
}
