//! Reads the host's interfaces, addresses and Docker bridge subnets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use weave_linux::interfaces::{DOCKER_BRIDGES, UPLINK_BRIDGE, addresses, names_by_index};

/// The interfaces, host addresses and bridge subnets used to classify clients.
#[derive(Debug, Default)]
pub(super) struct Interfaces {
    pub(super) names: BTreeMap<u32, String>,
    pub(super) own: BTreeSet<IpAddr>,
    pub(super) bridges: Vec<IpNet>,
}

/// Reads the current interfaces.
pub(super) fn interfaces() -> io::Result<Interfaces> {
    let mut interfaces = Interfaces {
        names: names_by_index()?,
        ..Interfaces::default()
    };
    for address in addresses()? {
        interfaces.own.insert(address.net.addr());
        if address.is_of_docker() || address.interface == UPLINK_BRIDGE {
            interfaces.bridges.push(address.net.trunc());
        }
    }
    Ok(interfaces)
}

/// Returns the IPv4 address of Docker's bridge, at which containers reach the host.
pub(super) fn bridge_address() -> io::Result<Option<IpAddr>> {
    let addresses = addresses()?;
    for bridge in DOCKER_BRIDGES {
        for address in &addresses {
            if address.interface == bridge && address.net.addr().is_ipv4() {
                return Ok(Some(address.net.addr()));
            }
        }
    }
    Ok(None)
}

/// Returns the reason that weaveDNS reports while no Docker bridge has an address.
pub(super) fn no_bridge_reason() -> String {
    format!(
        "neither {} has an IPv4 address",
        DOCKER_BRIDGES.join(" nor ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_has_its_loopback_address() {
        let own = interfaces().unwrap().own;
        assert!(own.contains(&IpAddr::from([127, 0, 0, 1])), "{own:?}");
    }
}
