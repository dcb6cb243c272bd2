//! Decides at which of this host's addresses a port is opened.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weave_common::port_range::PortRange;
use weave_common::types::PeerId;
use weave_linux::interfaces::{DOCKER_BRIDGES, UPLINK_BRIDGE};
use weave_linux::ip_version::IpVersion;

use super::ports::Publication;
use crate::label::PublishedPort;
use crate::sockets::Wanted;

const DNS_PORT: u16 = 53;

/// Debian gives its hostname this address, which no interface lists.
const HOSTNAME_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// This host's identity and settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// This host's ID.
    pub me: PeerId,
    /// The addresses at which this host opens published ports (`WEAVE_PUBLISH_ADDRESSES`).
    pub allowed: Vec<IpNet>,
    /// The ports that this host opens for other hosts' containers (`WEAVE_PUBLISH_PORTS`).
    pub accepted: Vec<PortRange>,
    /// The address at which port 53 is left to the weaveDNS server.
    pub dns_server: Option<IpAddr>,
    /// Whether the kernel supports IPv6.
    pub has_ipv6: bool,
}

/// An address of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnAddress {
    pub address: IpAddr,
    pub interface: String,
    pub leads_to_containers: bool,
}

impl OwnAddress {
    /// Returns whether other machines may know the host by this address.
    pub(super) fn is_external(&self) -> bool {
        is_routable(self.address) && !self.address.is_loopback() && !self.leads_to_containers
    }
}

impl Config {
    /// Returns where this host would open a port, given its `own` addresses.
    pub(super) fn wanted(&self, publication: &Publication<'_>, own: &[OwnAddress]) -> Wanted {
        let port = publication.port;
        let mut wanted = Wanted {
            container: publication.container().to_owned(),
            is_local: publication.is_local(),
            ..Wanted::default()
        };
        for address in self.selected_addresses(port, own) {
            if !address.is_loopback() || publication.is_local() {
                wanted.addresses.insert(address);
            }
        }
        for &version in IpVersion::all(self.has_ipv6) {
            if self.left_to_dns(port).is_none() && self.is_selected(port, version.everything()) {
                wanted.everywhere.insert(version);
            }
        }

        // The sockets of weaveDNS outlast its claim, and a restart of the daemon.
        for own in own {
            if port.numbers().contains(&DNS_PORT) && DOCKER_BRIDGES.contains(&&*own.interface) {
                wanted.optional.insert(own.address);
            }
        }

        // If the port is opened for only one IP version, it must be free in the other. Otherwise a
        // client could reach a remote container instead of a local process, depending on which
        // version it prefers.
        if !publication.is_local() {
            for own in own.iter().filter(|own| own.is_external()) {
                let version = IpVersion::of(own.address);
                if !wanted.addresses.iter().any(|other| version.has(*other)) {
                    wanted.must_be_free.insert(own.address);
                }
            }
        }
        wanted
    }

    /// Returns whether the settings let this host open a port for other hosts' containers, given
    /// its `own` addresses.
    pub(super) fn opens_for_others(&self, port: PublishedPort, own: &[OwnAddress]) -> bool {
        let addresses = self.selected_addresses(port, own);
        port.range().is_within(&self.accepted) && !addresses.iter().all(IpAddr::is_loopback)
    }

    /// Returns the addresses that both the port's entry and the settings select.
    fn selected_addresses(&self, port: PublishedPort, own: &[OwnAddress]) -> Vec<IpAddr> {
        let mut candidates = vec![HOSTNAME_ADDRESS];
        for OwnAddress {
            address, interface, ..
        } in own
        {
            let is_for_dns = self.left_to_dns(port) == Some(*address);
            if !is_for_dns && !interface.starts_with(UPLINK_BRIDGE) {
                candidates.push(*address);
            }
        }
        // An address that the entry names may come from a `local` route, or move here later.
        let named = port.subnet.filter(|s| s.prefix_len() == s.max_prefix_len());
        let named = named.map(|subnet| subnet.addr());
        candidates.extend(named.filter(|named| own.iter().all(|own| own.address != *named)));

        candidates
            .retain(|&address| is_routable(address) && self.is_selected(port, address.into()));
        candidates
    }

    fn is_selected(&self, port: PublishedPort, net: IpNet) -> bool {
        port.subnet.is_none_or(|subnet| subnet.contains(&net))
            && self.allowed.iter().any(|allowed| allowed.contains(&net))
    }

    /// Returns the address at which `port` would conflict with weaveDNS.
    fn left_to_dns(&self, port: PublishedPort) -> Option<IpAddr> {
        self.dns_server
            .filter(|_| port.numbers().contains(&DNS_PORT))
    }
}

/// Returns whether the kernel can forward the connections to an address.
fn is_routable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(_) => true,
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    }
}
