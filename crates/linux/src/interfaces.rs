//! Lists the interfaces and addresses in the calling thread's network namespace.
//!
//! Many features need them after every change, and a host has an interface for most containers. The
//! lists are therefore cached. Each call first applies the kernel's notifications, so its result is
//! current.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use std::{fs, io};

use ipnet::IpNet;
use netlink_packet_route::address::AddressAttribute;
use nix::ifaddrs::{self, getifaddrs};
use nix::sys::socket::SockaddrStorage;
use parking_lot::Mutex;

use super::link_cache::{LinkCache, Links};
use super::netlink::Message;
use super::netns::{NetNs, OF_THIS_THREAD};
use super::notifications::{Backlog, GROUP_IPV4_ADDRESSES, GROUP_IPV6_ADDRESSES, Notification};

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

/// How long the addresses are cached. Renaming an interface does not announce its IPv6 addresses.
const MAX_ADDRESS_AGE: Duration = Duration::from_secs(30);

/// The lists of the namespace that was queried last, which is always the host's in the daemon.
static CACHE: Mutex<Option<Cache>> = Mutex::new(None);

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
    with_links(|links| {
        let all = links.iter();
        all.map(|(index, link)| (*index, link.name.clone()))
            .collect()
    })
}

/// Calls `read` with all interfaces. It must not call other functions of this module that list any.
///
/// # Errors
/// Fails like [`names`].
pub fn with_links<T>(read: impl FnOnce(&Links) -> T) -> io::Result<T> {
    with_cache(|cache| Ok(read(cache.links.links()?)))
}

/// Returns the addresses of all interfaces, except for IPv6 link-local ones. Those come and go with
/// the containers, and are of no use without their interface.
///
/// # Errors
/// Fails like [`names`].
pub fn addresses() -> io::Result<Vec<InterfaceAddress>> {
    with_cache(|cache| {
        let changes = cache.address_changes.take();
        let is_unchanged = changes.is_some_and(|all| all.iter().all(is_about_link_local));

        cache
            .addresses
            .take_if(|(_, at)| !is_unchanged || at.elapsed() >= MAX_ADDRESS_AGE);
        if let Some((addresses, _)) = &cache.addresses {
            return Ok(addresses.clone());
        }

        // A listing can skip a device if another one is deleted meanwhile.
        let (first, second) = (list_addresses()?, list_addresses()?);
        if first == second {
            cache.addresses = Some((first, Instant::now()));
        }
        Ok(second)
    })
}

#[derive(Debug)]
struct Cache {
    /// The inode number of the namespace.
    namespace: u64,
    links: LinkCache,
    address_changes: Backlog,
    addresses: Option<(Vec<InterfaceAddress>, Instant)>,
}

fn with_cache<T>(call: impl FnOnce(&mut Cache) -> io::Result<T>) -> io::Result<T> {
    let inode = fs::metadata(OF_THIS_THREAD)?.ino();
    let mut slot = CACHE.lock();
    if let Some(cache) = slot.as_mut().filter(|cache| cache.namespace == inode) {
        return call(cache);
    }

    let namespace = NetNs::current()?;
    call(slot.insert(Cache {
        namespace: inode,
        address_changes: Backlog::open(&namespace, GROUP_IPV4_ADDRESSES | GROUP_IPV6_ADDRESSES)?,
        links: LinkCache::open(namespace)?,
        addresses: None,
    }))
}

/// Returns the MAC and IP addresses in the calling thread's network namespace, without a cache.
pub fn all_addresses() -> io::Result<(Vec<[u8; 6]>, Vec<IpAddr>)> {
    let (mut macs, mut addresses) = (Vec::new(), Vec::new());
    for entry in getifaddrs()? {
        let link = entry.address.as_ref().and_then(|one| one.as_link_addr());
        macs.extend(link.and_then(|link| link.addr()));
        addresses.extend(parse(entry).map(|own| own.net.addr()));
    }
    Ok((macs, addresses))
}

fn list_addresses() -> io::Result<Vec<InterfaceAddress>> {
    let all = getifaddrs()?.filter_map(parse);
    Ok(all
        .filter(|own| !is_ipv6_link_local(own.net.addr()))
        .collect())
}

fn is_about_link_local(notification: &Notification) -> bool {
    let Some(Message::NewAddress(message) | Message::DelAddress(message)) = notification.parse()
    else {
        return false;
    };

    // An address with a peer has both attributes.
    message.attributes.iter().all(|attribute| match attribute {
        AddressAttribute::Address(ip) | AddressAttribute::Local(ip) => is_ipv6_link_local(*ip),
        _ => true,
    })
}

fn is_ipv6_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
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
    use crate::testing::{in_namespace, sh};

    #[test]
    #[ignore = "needs root"]
    fn addresses_are_current_after_every_change() {
        in_namespace(|| {
            for (script, expected) in [
                ("ip link add xa type bridge", ""),
                ("ip address add 10.0.0.1/24 dev xa", "xa 10.0.0.1/24,"),
                ("ip link set xa name xb", "xb 10.0.0.1/24,"),
                ("ip address add fe80::1/64 dev xb nodad", "xb 10.0.0.1/24,"),
                ("ip link del xb", ""),
            ] {
                sh(script);
                let all = addresses().unwrap().into_iter();
                let listed = all.map(|own| format!("{} {},", own.interface, own.net));
                assert_eq!(String::from_iter(listed), expected, "{script}");
            }
        });
    }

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
