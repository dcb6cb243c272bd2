//! Lists the interfaces and addresses in this process's network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::ifaddrs::{self, getifaddrs};
use nix::net::if_::{InterfaceFlags, if_nameindex};
use nix::sys::socket::SockaddrStorage;

/// The bridge of Docker's default network.
pub const DEFAULT_BRIDGE: &str = "docker0";

/// The bridge, and the network, that Docker adds to containers whose networks have no gateway.
pub const GWBRIDGE: &str = "docker_gwbridge";

/// The bridge that connects our gateways to the host.
pub const UPLINK_BRIDGE: &str = "weave-gw";

/// The bridge over which the host and its containers reach our gateways. Its name starts with that
/// of [`UPLINK_BRIDGE`], so that one rule can match both.
pub const HAIRPIN_BRIDGE: &str = "weave-gw-hp";

/// The start of the names of all our veth devices on the host. Network managers such as ConnMan
/// leave `veth*` alone because of Docker, and would run DHCP on any other name.
pub const OWN_VETH: &str = "vethw";

/// The first interface of `weave expose`. Further ones get a numeric suffix.
pub const EXPOSED_INTERFACE: &str = "vethweave";

/// The bridges through which containers reach the host, in order of preference.
pub const DOCKER_BRIDGES: [&str; 2] = [DEFAULT_BRIDGE, GWBRIDGE];

/// Docker names the bridge of a user-defined network with this prefix and the first 12 digits of
/// the network ID.
pub const USER_BRIDGE: &str = "br-";
const USER_BRIDGE_DIGITS: usize = 12;

/// An address assigned to an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterfaceAddress {
    /// The name of the interface.
    pub interface: String,
    /// The address with its prefix length.
    pub net: IpNet,
}

impl InterfaceAddress {
    /// Returns whether the interface is one of Docker's bridges.
    pub fn is_of_docker(&self) -> bool {
        is_docker_bridge(&self.interface)
    }
}

/// Returns whether `name` is a bridge name that Docker generates.
///
/// Other bridges, such as `br-lan`, must not match, because they may be the host's uplink.
pub fn is_docker_bridge(name: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let of_network = |id: &str| id.len() == USER_BRIDGE_DIGITS && id.bytes().all(is_digit);
    DOCKER_BRIDGES.contains(&name) || name.strip_prefix(USER_BRIDGE).is_some_and(of_network)
}

/// Returns whether `weave expose` has created an interface.
pub fn is_exposed(name: &str) -> bool {
    name.starts_with(EXPOSED_INTERFACE)
}

/// Returns the name that Docker gives the bridge of a network unless the user chooses one.
pub fn generated_bridge_name(network_id: &str) -> String {
    format!("{USER_BRIDGE}{network_id:.USER_BRIDGE_DIGITS$}")
}

/// Returns the names of all interfaces.
///
/// # Errors
/// Fails if the kernel cannot be queried, for example for lack of file descriptors.
pub fn names() -> io::Result<BTreeSet<String>> {
    Ok(names_by_index()?.into_values().collect())
}

/// Returns the names of all interfaces by their index.
///
/// # Errors
/// Fails like [`names`].
pub fn names_by_index() -> io::Result<BTreeMap<u32, String>> {
    let interfaces = if_nameindex()?;
    let all = interfaces.iter();
    Ok(all
        .map(|i| (i.index(), i.name().to_string_lossy().into_owned()))
        .collect())
}

/// Returns the addresses of all interfaces.
///
/// # Errors
/// Fails like [`names`].
pub fn addresses() -> io::Result<Vec<InterfaceAddress>> {
    Ok(getifaddrs()?.filter_map(parse).collect())
}

/// Like [`addresses`], but also returns whether each interface is point-to-point, as those of
/// WireGuard and TUN devices are.
///
/// # Errors
/// Fails like [`names`].
pub fn addresses_with_link_type() -> io::Result<Vec<(InterfaceAddress, bool)>> {
    let with_type = |entry: ifaddrs::InterfaceAddress| {
        let is_point_to_point = entry.flags.contains(InterfaceFlags::IFF_POINTOPOINT);
        Some((parse(entry)?, is_point_to_point))
    };
    Ok(getifaddrs()?.filter_map(with_type).collect())
}

/// Returns `None` for an entry without an IP address, such as that of the link layer.
fn parse(entry: ifaddrs::InterfaceAddress) -> Option<InterfaceAddress> {
    let address = ip(entry.address.as_ref()?)?;
    let net = match entry.netmask.as_ref().and_then(ip) {
        Some(mask) => IpNet::with_netmask(address, mask).ok()?,
        None => IpNet::from(address),
    };

    Some(InterfaceAddress {
        interface: entry.interface_name,
        net,
    })
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    if let Some(ipv4) = address.as_sockaddr_in() {
        return Some(IpAddr::V4(ipv4.ip()));
    }
    Some(IpAddr::V6(address.as_sockaddr_in6()?.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_are_docker_bridges() {
        for name in ["docker0", "docker_gwbridge", "br-0123456789ab"] {
            assert!(is_docker_bridge(name), "{name}");
        }
        for name in ["br0", "br-lan", "br-enp13s0f0np0", "eth0", "docker1"] {
            assert!(!is_docker_bridge(name), "{name}");
        }
    }
}
