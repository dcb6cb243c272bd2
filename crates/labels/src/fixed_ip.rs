//! The label `works.weave.fixed-ip`, which gives a swarm task the same address on every node.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
pub use weave_common::labels::keys::FIXED_IP;

use ipnet::Ipv4Net;
use thiserror::Error;
use weave_docker::engine::{IpamConfig, Network, parse_address};
use weave_network::VNI_OPTION;

/// The value of [`FIXED_IP`], which has at least one item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedIps(Vec<Item>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Item {
    /// The address of any slot.
    Single(Ipv4Addr),
    /// The addresses of the first slot and of the last.
    Range(Ipv4Addr, Ipv4Addr),
}

/// Why the label cannot be honoured.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidFixedIp {
    #[error(
        "{0:?} is neither an IPv4 address nor an ascending range; write 10.90.0.53 or \
         10.90.0.11-10.90.0.13, and separate those of several networks with commas"
    )]
    Syntax(String),
    #[error(
        "the range {first}-{last} has no address for slot {slot}; extend the range, or scale the \
         service down"
    )]
    BeyondRange {
        first: Ipv4Addr,
        last: Ipv4Addr,
        slot: u32,
    },
    #[error(
        "a task of a job or a global service has no slot, which a range needs; use a replicated \
         service, or a single address and a constraint that selects one node"
    )]
    NoSlot,
    #[error(
        "{0} is on none of the task's networks; choose an address in the subnet of one, or add \
         the network to the service"
    )]
    NoNetwork(Ipv4Addr),
    #[error("network {0} has several addresses in the label; keep one address or range for it")]
    Repeated(String),
    #[error(
        "network {0} does not use both of Weave Net's drivers; recreate it with the plugin as its \
         --driver and its --ipam-driver"
    )]
    OtherDriver(String),
    #[error(
        "network {network} has no --ip-range, so swarm may give {address} to another task; \
         recreate the network with an --ip-range that excludes it"
    )]
    NoRange { network: String, address: Ipv4Addr },
    #[error(
        "{address} is within the --ip-range {range} of network {network}, from which swarm \
         allocates; choose an address outside that range"
    )]
    WithinRange {
        network: String,
        address: Ipv4Addr,
        range: Ipv4Net,
    },
    #[error(
        "{address} is the gateway or another reserved address of network {network}; choose \
         another address"
    )]
    Reserved { network: String, address: Ipv4Addr },
}

impl FixedIps {
    /// Returns the addresses of the task in `slot`, which is `None` for a global service.
    ///
    /// # Errors
    /// Fails if a range has no address for the slot.
    pub fn of_slot(&self, slot: Option<u32>) -> Result<Vec<Ipv4Addr>, InvalidFixedIp> {
        self.0.iter().map(|item| item.of_slot(slot)).collect()
    }

    /// Returns the first and the last address of each item.
    pub fn ranges(&self) -> impl Iterator<Item = (Ipv4Addr, Ipv4Addr)> {
        self.0.iter().map(|item| match *item {
            Item::Single(address) => (address, address),
            Item::Range(first, last) => (first, last),
        })
    }
}

impl FromStr for FixedIps {
    type Err = InvalidFixedIp;

    fn from_str(text: &str) -> Result<Self, InvalidFixedIp> {
        let mut parsed = Vec::new();
        for item in weave_common::text::words(text) {
            let invalid = || InvalidFixedIp::Syntax(item.to_owned());
            parsed.push(Item::parse(item).ok_or_else(invalid)?);
        }
        if parsed.is_empty() {
            return Err(InvalidFixedIp::Syntax(text.to_owned()));
        }
        Ok(Self(parsed))
    }
}

/// Assigns each address to the one of a task's `networks` whose subnet contains it. Returns the
/// addresses by network ID.
///
/// # Errors
/// Fails if a network is missing, or cannot keep its address for the task.
pub fn assign(
    addresses: &[Ipv4Addr],
    networks: &[Network],
) -> Result<BTreeMap<String, Ipv4Addr>, InvalidFixedIp> {
    let mut assigned = BTreeMap::new();
    for &address in addresses {
        let (network, config) =
            locate(address, networks).ok_or(InvalidFixedIp::NoNetwork(address))?;
        check_address(address, network, config)?;

        if assigned.insert(network.id.clone(), address).is_some() {
            return Err(InvalidFixedIp::Repeated(network.name.clone()));
        }
    }
    Ok(assigned)
}

impl Item {
    fn parse(text: &str) -> Option<Self> {
        let Some((first, last)) = text.split_once('-') else {
            return text.parse().ok().map(Self::Single);
        };

        let first = first.trim().parse().ok()?;
        let last = last.trim().parse().ok()?;
        (first <= last).then_some(Self::Range(first, last))
    }

    fn of_slot(self, slot: Option<u32>) -> Result<Ipv4Addr, InvalidFixedIp> {
        match self {
            Self::Single(address) => Ok(address),
            Self::Range(first, last) => {
                let slot = slot.ok_or(InvalidFixedIp::NoSlot)?;
                slot.checked_sub(1)
                    .and_then(|offset| first.to_bits().checked_add(offset))
                    .map(Ipv4Addr::from_bits)
                    .filter(|address| *address <= last)
                    .ok_or(InvalidFixedIp::BeyondRange { first, last, slot })
            }
        }
    }
}

fn locate(address: Ipv4Addr, networks: &[Network]) -> Option<(&Network, &IpamConfig)> {
    for network in networks {
        for config in &network.ipam.config {
            let subnet = config.subnet.parse::<Ipv4Net>();
            if subnet.is_ok_and(|subnet| subnet.contains(&address)) {
                return Some((network, config));
            }
        }
    }
    None
}

/// Checks that nothing else can be given an address in the subnet that `config` describes.
fn check_address(
    address: Ipv4Addr,
    network: &Network,
    config: &IpamConfig,
) -> Result<(), InvalidFixedIp> {
    // The swarm stores the VNI in the networks that our driver has allocated.
    let has_our_drivers = network.options.contains_key(VNI_OPTION)
        && !matches!(network.ipam.driver.as_str(), "" | "default");
    let network = network.name.clone();
    if !has_our_drivers {
        return Err(InvalidFixedIp::OtherDriver(network));
    }

    if is_reserved(address, config) {
        return Err(InvalidFixedIp::Reserved { network, address });
    }

    // The allocator holds the address only while the task runs.
    match config.ip_range.parse::<Ipv4Net>() {
        Err(_) => Err(InvalidFixedIp::NoRange { network, address }),
        Ok(range) if range.contains(&address) => Err(InvalidFixedIp::WithinRange {
            network,
            address,
            range,
        }),
        Ok(_) => Ok(()),
    }
}

fn is_reserved(address: Ipv4Addr, config: &IpamConfig) -> bool {
    let subnet = config.subnet.parse::<Ipv4Net>();
    if subnet.is_ok_and(|subnet| address == subnet.network() || address == subnet.broadcast()) {
        return true;
    }

    let mut reserved = config.auxiliary_addresses.values().chain([&config.gateway]);
    reserved.any(|text| parse_address(text) == Some(IpAddr::V4(address)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the addresses that a task on five kinds of network gets, as `NETWORK=ADDRESS`, or
    /// the error.
    fn outcome(label: &str, slot: Option<u32>) -> String {
        let network = |number: u8, ipam: &str, option: &str, range: &str| {
            let config = json!({
                "Subnet": format!("10.{number}.0.0/24"), "IPRange": range, "Gateway": "10.1.0.1",
            });
            json!({
                "Id": format!("n{number}"), "Name": format!("net{number}"),
                "Options": {option: "4097"}, "IPAM": {"Driver": ipam, "Config": [config]},
            })
        };
        let networks: Vec<Network> = serde_json::from_value(json!([
            network(1, "weave", VNI_OPTION, "10.1.0.128/25"),
            network(2, "weave", VNI_OPTION, "10.2.0.128/25"),
            network(3, "weave", VNI_OPTION, ""),
            network(4, "default", VNI_OPTION, "10.4.0.128/25"),
            network(5, "weave", "vxlanid_list", "10.5.0.128/25"),
        ]))
        .unwrap();

        let addresses = label.parse().and_then(|ips: FixedIps| ips.of_slot(slot));
        match addresses.and_then(|addresses| assign(&addresses, &networks)) {
            Ok(all) => Vec::from_iter(all.iter().map(|(id, ip)| format!("{id}={ip}"))).join(" "),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn each_slot_gets_its_address_on_each_network() {
        let label = "10.2.0.53, 10.1.0.11-10.1.0.13,";
        assert_eq!(outcome(label, Some(1)), "n1=10.1.0.11 n2=10.2.0.53");
        assert_eq!(outcome(label, Some(3)), "n1=10.1.0.13 n2=10.2.0.53");
        assert_eq!(outcome("10.1.0.53", None), "n1=10.1.0.53");
    }

    #[test]
    fn a_label_that_cannot_be_honoured_is_explained() {
        for (label, slot, expected) in [
            ("", Some(1), "neither an IPv4 address"),
            ("fd00::1", Some(1), "neither an IPv4 address"),
            ("10.1.0.5/24", Some(1), "neither an IPv4 address"),
            ("10.1.0.13-10.1.0.11", Some(1), "ascending range"),
            ("10.1.0.11-10.1.0.13", Some(4), "no address for slot 4"),
            ("10.1.0.11-10.1.0.13", Some(0), "no address for slot 0"),
            ("10.1.0.11-10.1.0.13", Some(u32::MAX), "no address for slot"),
            ("10.1.0.11-10.1.0.13", None, "global service"),
            ("10.9.0.5", None, "none of the task's networks"),
            ("10.1.0.5,10.1.0.6", None, "net1 has several addresses"),
            ("10.1.0.128", None, "within the --ip-range 10.1.0.128/25"),
            ("10.1.0.0", None, "reserved address"),
            ("10.1.0.1", None, "the gateway"),
            ("10.1.0.255", None, "reserved address"),
            ("10.3.0.5", None, "net3 has no --ip-range"),
            ("10.4.0.5", None, "net4 does not use both"),
            ("10.5.0.5", None, "net5 does not use both"),
        ] {
            let outcome = outcome(label, slot);
            assert!(outcome.contains(expected), "{label}: {outcome}");
        }
    }
}
