//! Configures the interfaces of attachments, in containers and on the host.

use std::collections::BTreeSet;

use ipnet::IpNet;
use weave_linux::interfaces::EXPOSED_INTERFACE;
use weave_linux::netlink::{Netlink, NetlinkError};
use weave_linux::netns::NetNs;
use weave_linux::sysctl;

use super::record::Attachment;

/// Name of a container's first attached interface, as in Weave Net. It cannot collide with Docker's
/// names, which are numbered from `ethwe0`.
const CONTAINER_INTERFACE: &str = "ethwe";

/// IPv6 sysctls that would let any container on the network inject routes and addresses (Linux,
/// `Documentation/networking/ip-sysctl.rst`).
const ROUTER_SYSCTLS: [&str; 3] = ["accept_ra", "autoconf", "accept_redirects"];

/// Moves `device` from the host into `namespace`, then renames and configures it.
pub(super) fn install(
    device: &str,
    namespace: &NetNs,
    mut attachment: Attachment,
) -> Result<Attachment, NetlinkError> {
    let mut here = Netlink::open(&NetNs::current()?)?;
    let mut there = Netlink::open(namespace)?;

    let taken: BTreeSet<String> = there.links(None)?.into_iter().map(|l| l.name).collect();
    let wanted = if attachment.is_host() {
        EXPOSED_INTERFACE
    } else {
        CONTAINER_INTERFACE
    };
    attachment.interface = free_name(wanted, &taken);

    here.move_link(device, namespace, &attachment.interface)?;
    if attachment.is_host() {
        // The host can route other machines into the network.
        there.lift_gso_limit(&attachment.interface)?;
    }

    bring_up(namespace, &attachment)?;
    Ok(attachment)
}

/// Brings an interface up with its address and routes. Returns whether anything was missing.
///
/// Router advertisements and redirects are disabled before the interface comes up.
pub(super) fn bring_up(namespace: &NetNs, attachment: &Attachment) -> Result<bool, NetlinkError> {
    let interface = &attachment.interface;
    let address = attachment.address;

    let settings = ROUTER_SYSCTLS.map(|name| format!("net/ipv6/conf/{interface}/{name}"));
    sysctl::set(namespace, &settings, "0")?;

    // The host may have another interface on the segment, or other addresses. A packet that arrives
    // on the wrong interface fails the check of its source.
    if attachment.is_host() {
        sysctl::set(
            namespace,
            &[format!("net/ipv4/conf/{interface}/arp_ignore")],
            "1",
        )?;
    }

    // The kernel adds the subnet route along with the address, but does not restore it if deleted.
    let mut routes = attachment.routes.clone();
    if let IpNet::V4(_) = address {
        routes.push(address.trunc());
    }

    let mut netlink = Netlink::open(namespace)?;
    let was_missing = netlink.bring_up(interface, address, &routes)?;

    // Docker rejects a selected subnet that overlaps a link-scope route, so `docker compose up`
    // could not recreate an exposed network (libnetwork `netutils.InferReservedNetworks`).
    let network = attachment.docker_network.as_ref();
    if address.addr().is_ipv4() && network.is_some_and(|network| network.has_selected_subnet) {
        netlink.widen_route_scope(interface, address.trunc())?;
    }
    Ok(was_missing)
}

/// Returns the first name that is not taken: `wanted`, `wanted-2`, `wanted-3`, ...
fn free_name(wanted: &str, taken: &BTreeSet<String>) -> String {
    let mut name = wanted.to_owned();
    let mut number = 1;
    while taken.contains(&name) {
        number += 1;
        name = format!("{wanted}-{number}");
    }
    name
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use weave_linux::testing::in_namespace;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn router_advertisements_and_redirects_are_disabled() {
        in_namespace(|| {
            let namespace = NetNs::anonymous().unwrap();
            let args = "link add made type veth peer name port".split(' ');
            assert!(Command::new("ip").args(args).status().unwrap().success());
            let attachment = Attachment {
                address: "10.9.1.2/16".parse().unwrap(),
                ..Attachment::default()
            };
            let attachment = install("made", &namespace, attachment).unwrap();
            let name = &attachment.interface;
            let read = |setting: &str| {
                let path = format!("/proc/sys/net/ipv6/conf/{name}/{setting}");
                namespace.run(|| fs::read_to_string(path)).unwrap().unwrap()
            };
            assert_eq!(ROUTER_SYSCTLS.map(read), ["0\n"; 3]);
            // They are also reset on existing interfaces, after a manual change.
            let all = ROUTER_SYSCTLS.map(|setting| format!("net/ipv6/conf/{name}/{setting}"));
            sysctl::set(&namespace, &all, "1").unwrap();
            assert!(!bring_up(&namespace, &attachment).unwrap());
            assert_eq!(ROUTER_SYSCTLS.map(read), ["0\n"; 3]);
        });
    }

    #[test]
    fn interface_names_are_unique() {
        let mut taken = BTreeSet::new();
        for expected in ["ethwe", "ethwe-2", "ethwe-3"] {
            let name = free_name(CONTAINER_INTERFACE, &taken);
            assert_eq!(name, expected);
            taken.insert(name);
        }
    }
}
