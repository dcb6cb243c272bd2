//! Pool IDs, and automatic subnet selection for networks created without `--subnet`.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
pub use weave_common::labels::keys::NAME_OPTION;
use weave_common::subnet::overlap;

use super::range::{Range, address, number};
use super::{AddressSpace, IpamError};

/// The name of the default network, whose subnet comes from the settings.
pub const DEFAULT_NETWORK: &str = "weave";

/// The ranges for automatic subnets if the network `weave` occupies the entire main range. The
/// first one follows the default main range, and the second one precedes Docker's address pools.
const SPARE_RANGES: [IpNet; 2] = [
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, 48, 0, 0), 12)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 16)),
];

/// The largest private range (RFC 1918).
const TEN: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8));

/// Number of bits added to a range's prefix to form an automatic subnet. A /12 yields 256 subnets
/// of 4,096 addresses.
const SUBNET_BITS: u8 = 8;

/// Maximum prefix length of an automatic subnet, so that it has room for containers.
const MAX_SUBNET_PREFIX: u8 = 28;

/// A network's address pool.
///
/// The pool ID given to Docker encodes all fields, so it can be parsed without any stored state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pool {
    /// The address space of the pool's network.
    pub space: AddressSpace,
    /// The pool's subnet.
    pub subnet: IpNet,
    /// The sub-range to allocate from (`--ip-range`).
    pub range: Option<IpNet>,
    /// Tells apart the pools of local networks that have the same subnet. Docker's API does not
    /// show it, so the records of which pools belong together omit it.
    #[serde(skip)]
    pub serial: Option<u32>,
}

impl Pool {
    /// Returns the pool as Docker's API describes it.
    pub(super) fn without_serial(self) -> Self {
        Self {
            serial: None,
            ..self
        }
    }

    /// Returns the allocatable addresses.
    pub(crate) fn hosts(&self) -> Range {
        let hosts = Range::of_hosts(&self.subnet);
        let allowed = self.range.map_or(hosts, |range| Range::of_net(&range));
        // `Pool::new` has checked that the sub-range lies within the subnet.
        hosts.intersection(allowed).unwrap_or(hosts)
    }

    /// Creates a pool.
    ///
    /// # Errors
    ///
    /// Returns [`IpamError::Invalid`] if `range` is not within `subnet`.
    pub fn new(
        space: AddressSpace,
        subnet: IpNet,
        range: Option<IpNet>,
    ) -> Result<Self, IpamError> {
        if let Some(range) = range
            && !subnet.contains(&range)
        {
            return Err(IpamError::Invalid(format!(
                "--ip-range {range} is not within --subnet {subnet}"
            )));
        }

        Ok(Self {
            space,
            subnet: subnet.trunc(),
            range: range.map(|range| range.trunc()),
            serial: None,
        })
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let space = match self.space {
            AddressSpace::Local => "local",
            AddressSpace::Global => "global",
        };

        write!(f, "weave-{space}-{}", self.subnet)?;
        if let Some(range) = self.range {
            write!(f, "-{range}")?;
        }
        if let Some(serial) = self.serial {
            write!(f, "#{serial}")?;
        }
        Ok(())
    }
}

impl FromStr for Pool {
    type Err = IpamError;

    fn from_str(text: &str) -> Result<Self, IpamError> {
        let unknown = || IpamError::UnknownPool(text.to_owned());
        let parse_net = |net: &str| net.parse::<IpNet>().map_err(|_| unknown());

        let (space, nets) = if let Some(nets) = text.strip_prefix("weave-local-") {
            (AddressSpace::Local, nets)
        } else if let Some(nets) = text.strip_prefix("weave-global-") {
            (AddressSpace::Global, nets)
        } else {
            return Err(unknown());
        };

        let (nets, serial) = match nets.split_once('#') {
            Some((nets, serial)) => (nets, Some(serial.parse().map_err(|_| unknown())?)),
            None => (nets, None),
        };
        let (subnet, range) = match nets.split_once('-') {
            Some((subnet, range)) => (parse_net(subnet)?, Some(parse_net(range)?)),
            None => (parse_net(nets)?, None),
        };

        let pool = Self::new(space, subnet, range).map_err(|_| unknown())?;
        Ok(Self { serial, ..pool })
    }
}

/// How a pool of a local network got its subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubnetOrigin {
    /// The user specified the subnet.
    Given,
    /// The allocator chose any free subnet.
    Chosen,
    /// The user named the network with the option `works.weave.network`, with or without a subnet.
    Named(String),
}

/// The pools that Docker has requested for a new network from this run of the daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CreatedPools {
    /// The origin of each pool's subnet.
    pub origins: Vec<SubnetOrigin>,
    /// The pools that cannot belong to another network with the same subnet.
    pub identified: Vec<Pool>,
}

/// A range, divided into equal subnets for networks created without `--subnet`.
#[derive(Debug, Clone, Copy)]
pub struct SubnetPool {
    range: IpNet,
    prefix: u8,
    /// The subnet of the network `weave`, which no other subnet may overlap.
    default_subnet: IpNet,
}

impl SubnetPool {
    /// Returns the pool for a main range: the part that `default_subnet` leaves, or else a spare
    /// range.
    pub(crate) fn new(range: IpNet, default_subnet: IpNet) -> Self {
        let within = Self::of(range, default_subnet);
        if within.subnets_from(0).next().is_some() {
            return within;
        }

        // A site that moves the main range out of 10.0.0.0/8 probably uses that itself.
        let [first, second] = SPARE_RANGES;
        let can_use_first = TEN.contains(&range) && !overlap(&first, &range);
        if can_use_first || overlap(&second, &range) {
            Self::of(first, default_subnet)
        } else {
            Self::of(second, default_subnet)
        }
    }

    /// Returns the range that is divided.
    pub(crate) fn range(&self) -> IpNet {
        self.range
    }

    /// Iterates once over all subnets outside the default subnet, beginning at index `start`.
    pub(crate) fn subnets_from(self, start: u32) -> impl Iterator<Item = IpNet> {
        (0..self.count())
            .map(move |step| self.get(start.wrapping_add(step)))
            .filter(move |subnet| !overlap(subnet, &self.default_subnet))
    }

    /// Iterates over the subnets in the order in which a named network tries them. It depends only
    /// on the name, so all hosts agree on it.
    pub fn subnets_for(self, name: &str) -> impl Iterator<Item = IpNet> + use<> {
        let digest = Sha256::digest(name.as_bytes());
        let start = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        self.subnets_from(start)
    }

    /// Returns whether `subnet` is one of the pool's subnets.
    pub fn offers(&self, subnet: &IpNet) -> bool {
        self.has(subnet) && subnet.prefix_len() == self.prefix
    }

    /// Divides `range` into subnets of the default size.
    fn of(range: IpNet, default_subnet: IpNet) -> Self {
        let longest = MAX_SUBNET_PREFIX.max(range.prefix_len());
        Self {
            range: range.trunc(),
            prefix: (range.prefix_len() + SUBNET_BITS).min(longest),
            default_subnet: default_subnet.trunc(),
        }
    }

    /// Changes the subnets' prefix length. Returns `None` if that size does not fit the range.
    pub(crate) fn sized(self, prefix: u8) -> Option<Self> {
        // The smallest subnet has room for two hosts.
        let sizes = self.range.prefix_len() + 1..=self.range.max_prefix_len() - 2;
        sizes.contains(&prefix).then_some(Self { prefix, ..self })
    }

    /// Returns the number of subnets.
    pub(crate) fn count(&self) -> u32 {
        1 << (self.prefix - self.range.prefix_len()).min(SUBNET_BITS)
    }

    /// Returns the subnet at `index`, which wraps around.
    fn get(&self, index: u32) -> IpNet {
        let index = u128::from(index % self.count());
        let host_bits = self.range.max_prefix_len() - self.prefix;

        let first = number(self.range.network()) + (index << host_bits);
        IpNet::new(address(&self.range, first), self.prefix).unwrap_or(self.range)
    }

    /// Returns whether a network with this subnet takes up part of the range, which must then not
    /// be assigned to another network.
    pub(crate) fn has(&self, subnet: &IpNet) -> bool {
        self.range.contains(subnet) && !overlap(subnet, &self.default_subnet)
    }
}

/// Derives a network's IPv6 subnet from its name.
///
/// The result is a unique local prefix (RFC 4193, section 3.2.2), which all hosts compute without
/// coordination.
pub fn subnet_v6(name: &str) -> IpNet {
    // After the prefix fd00::/8, the hash supplies the global ID and the subnet ID.
    let digest = Sha256::digest(name.as_bytes());
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..8].copy_from_slice(&digest[..7]);

    IpNet::V6(Ipv6Net::new_assert(octets.into(), 64))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pool_ids_round_trip() {
        for text in [
            "weave-local-10.32.0.0/12",
            "weave-global-10.6.0.0/16-10.6.4.0/24",
            "weave-local-fd00:1::/64",
            "weave-local-10.6.0.0/16-10.6.4.0/24#7",
        ] {
            assert_eq!(text.parse::<Pool>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "weave",
            "test-10.0.0.0-16",
            "weave-local-10.6.0.0/16-10.7.0.0/24",
        ] {
            assert!(text.parse::<Pool>().is_err(), "{text}");
        }
    }

    #[test]
    fn subnets_come_from_the_rest_of_the_range_or_from_a_spare_one() {
        for (range, default_subnet, first, count) in [
            ("10.32.0.0/12", "10.32.0.0/12", "10.48.0.0/20", 256),
            ("10.32.0.0/12", "10.32.0.0/13", "10.40.0.0/20", 128),
            ("10.32.0.0/12", "10.32.0.0/24", "10.32.16.0/20", 255),
            ("10.0.0.0/8", "10.0.0.0/8", "172.16.0.0/24", 256),
            ("192.168.0.0/16", "192.168.0.0/16", "172.16.0.0/24", 256),
            ("172.16.0.0/12", "172.16.0.0/12", "10.48.0.0/20", 256),
        ] {
            let pool = SubnetPool::new(range.parse().unwrap(), default_subnet.parse().unwrap());
            let subnets: Vec<_> = pool.subnets_from(0).collect();

            assert_eq!(subnets[0].to_string(), first, "{range}");
            assert_eq!(subnets.len(), count, "{range}");
        }
    }

    proptest! {
        #[test]
        fn parsing_a_pool_id_never_panics(text in "(weave-(local|global)-)?[0-9a-f.:/-]*") {
            let _ = text.parse::<Pool>();
        }

        #[test]
        fn subnets_overlap_neither_each_other_nor_the_default_subnet(
            prefix in 1u8..=30,
            extra in 0u8..=2,
            address: u32,
        ) {
            let net = |prefix| IpNet::V4(Ipv4Net::new(address.into(), prefix).unwrap().trunc());
            let default_subnet = net(prefix + extra);
            let pool = SubnetPool::new(net(prefix), default_subnet);
            let subnets: Vec<_> = pool.subnets_for("app").collect();

            prop_assert!(!subnets.is_empty());
            for subnet in &subnets {
                prop_assert!(pool.offers(subnet) && !overlap(subnet, &default_subnet));
            }
            for pair in subnets.windows(2) {
                prop_assert!(!overlap(&pair[0], &pair[1]));
            }
        }
    }
}
