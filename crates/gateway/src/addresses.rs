//! The addresses that gateways use among themselves and towards the host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::types::{Mac, PeerId};
use weave_linux::interfaces::{HAIRPIN_BRIDGE, UPLINK_BRIDGE};
use weave_linux::ip_version::IpVersion;

/// Returns the source address that a backend sees for clients that connect from 127.0.0.1.
pub fn loopback_client() -> IpAddr {
    Slot::CLIENTS.address(IpVersion::V4)
}

/// Returns the host's address on the uplink bridge, with the prefix length of the uplink's subnet.
pub fn uplink_address(version: IpVersion) -> IpNet {
    let prefix_len = Link::Uplink.subnet(version).prefix_len();
    IpNet::new_assert(Slot::HOST.address(version), prefix_len)
}

/// Returns the subnet that contains the subnets of both [links](Link) to the host.
///
/// The link-local range (RFC 3927) does not conflict with routed networks, and this part of it
/// avoids the clouds' services from 169.254.169.0 upwards. The unique local prefix (RFC 4193)
/// spells `weave`.
pub(super) fn gateway_range(version: IpVersion) -> IpNet {
    match version {
        IpVersion::V4 => IpNet::new_assert(Ipv4Addr::new(169, 254, 64, 0).into(), 18),
        IpVersion::V6 => {
            let prefix = Ipv6Addr::new(0xfd77, 0x6561, 0x7665, 0, 0, 0, 0, 0);
            IpNet::new_assert(prefix.into(), 63)
        }
    }
}

/// One of the two bridges that connect the gateways to the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Link {
    /// Carries the traffic from and to other machines. It belongs to a Docker network.
    Uplink,
    /// Carries the connections of the host and its containers to published ports. Docker does not
    /// know this bridge, so the isolation of its networks from each other does not apply.
    Hairpin,
}

impl Link {
    pub(super) const ALL: [Self; 2] = [Self::Uplink, Self::Hairpin];

    /// Returns the name of the bridge on the host.
    pub(super) fn bridge(self) -> &'static str {
        match self {
            Self::Uplink => UPLINK_BRIDGE,
            Self::Hairpin => HAIRPIN_BRIDGE,
        }
    }

    /// Returns the link's half of the [gateways' range](gateway_range).
    pub(super) fn subnet(self, version: IpVersion) -> IpNet {
        let range = gateway_range(version);
        let inside = match self {
            Self::Uplink => range.network(),
            Self::Hairpin => range.broadcast(),
        };
        IpNet::new_assert(inside, range.prefix_len() + 1).trunc()
    }
}

/// An address in each [subnet](Link::subnet) of the links, as its offset from their start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Slot(pub u16);

impl Slot {
    /// The SNAT addresses for the host's loopback clients (on the uplink) and for its containers
    /// (on the hairpin link). They are not assigned to an interface, because other programs'
    /// masquerading rules would then use them as source addresses too.
    pub(super) const CLIENTS: Self = Self(1);

    /// The host's own address.
    pub(super) const HOST: Self = Self(254);

    /// The addresses of the gateways. Each network needs its own address, because Docker cannot
    /// give a container the same gateway address on two interfaces.
    pub(super) const GATEWAYS: RangeInclusive<u16> = 2..=253;

    /// The destination of [probes](crate::kernel::probe), which no interface has.
    pub(super) const PROBE: Self = Self(255);

    /// The outside addresses of routed containers and the addresses of frontends, up to the end of
    /// the IPv4 subnet.
    pub(super) const POOL: RangeInclusive<u16> = 256..=8190;

    /// Returns the subnet of [`Self::HOST`] and [`Self::GATEWAYS`].
    pub(super) fn gateway_subnet(version: IpVersion) -> IpNet {
        let start = IpNet::from(Self(0).address(version));
        IpNet::new_assert(start.addr(), start.max_prefix_len() - 8)
    }

    /// Returns the slot of an address from [`Self::POOL`] on either link.
    pub(super) fn of(address: IpAddr) -> Option<Self> {
        let mut subnets = Link::ALL
            .map(|link| link.subnet(IpVersion::of(address)))
            .into_iter();
        let subnet = subnets.find(|subnet| subnet.contains(&address))?;
        let number = u16::try_from(bits(address) - bits(subnet.addr())).ok()?;
        Self::POOL.contains(&number).then_some(Self(number))
    }

    /// Returns the address on the uplink.
    pub(super) fn address(self, version: IpVersion) -> IpAddr {
        self.address_on(Link::Uplink, version)
    }

    pub(super) fn address_on(self, link: Link, version: IpVersion) -> IpAddr {
        match link.subnet(version).network() {
            IpAddr::V4(start) => Ipv4Addr::from_bits(start.to_bits() + u32::from(self.0)).into(),
            IpAddr::V6(start) => Ipv6Addr::from_bits(start.to_bits() + u128::from(self.0)).into(),
        }
    }

    /// Returns the address by which a neighbour on a link routes through this slot.
    pub(super) fn next_hop(self, link: Link, version: IpVersion) -> IpAddr {
        match version {
            IpVersion::V4 => self.address_on(link, version),
            IpVersion::V6 => link_local(self.0.into()),
        }
    }

    /// Returns the MAC address on both links. It is fixed, so that the neighbours' entries
    /// stay valid if a device is recreated.
    pub(super) fn mac(self) -> Mac {
        let [high, low] = self.0.to_be_bytes();
        Mac::new([0x06, 0x76, 0, 0, high, low])
    }
}

/// Identifies a host's gateway on a transit segment.
///
/// The number is the end of the gateway's MAC address, the mark of the connections that arrive from
/// it, and the routing table for their replies. It is a hash of the peer's ID, so marks stay valid
/// across restarts without any allocation. With 27 bits, a collision among 100 hosts has a
/// probability of 1 in 27,000.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Station(u32);

impl Station {
    /// The offset in an Ethernet header at which the sender's [`mark`](Self::mark) starts.
    pub(super) const MARK_OFFSET: u32 = 8;

    pub(super) fn of(peer: PeerId) -> Self {
        // A peer's ID is itself a hash.
        let [a, b, c, d, ..] = *peer.as_bytes();
        Self(u32::from_be_bytes([0xf0 | (a & 0x07), b, c, d]))
    }

    pub(super) fn mac(self) -> Mac {
        let [a, b, c, d] = self.0.to_le_bytes();
        Mac::new([0x06, 0x77, a, b, c, d])
    }

    /// Returns the end of the MAC address as the kernel loads it into a mark.
    pub(super) fn mark(self) -> u32 {
        u32::from_ne_bytes(self.0.to_le_bytes())
    }

    /// Returns a placeholder that routes can name as their next hop. It never appears in a packet.
    /// The IPv4 address is in a reserved range (RFC 1112, section 4), which no backend uses.
    pub(super) fn next_hop(self, version: IpVersion) -> IpAddr {
        match version {
            IpVersion::V4 => Ipv4Addr::from_bits(self.0).into(),
            IpVersion::V6 => link_local(self.0),
        }
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn link_local(number: u32) -> IpAddr {
    Ipv6Addr::from_bits((0xfe80 << 112) | u128::from(number)).into()
}
