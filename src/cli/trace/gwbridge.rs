//! Explains a failed connection to the outside that goes by way of `docker_gwbridge`.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use weave_gateway::GATEWAY;
use weave_linux::interfaces::{self, GWBRIDGE};
use weave_linux::netns::NetNs;
use weave_linux::route;

/// A documentation address (RFC 5737), which only a default route covers.
const OUTSIDE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Returns how the way from a container's `namespace` to `address` differs from that on a bridge
/// network, if it does.
pub(super) fn difference(namespace: &NetNs, address: IpAddr) -> io::Result<Option<String>> {
    let own = interfaces::addresses()?;
    let is_on_gwbridge = |route: route::SelectedRoute| {
        let mut subnets = own.iter().filter(|own| own.interface == GWBRIDGE);
        subnets.any(|own| own.net.contains(&route.source))
    };
    let look_up = |to| namespace.run(|| route::look_up(to))?;

    let cause = match look_up(address)? {
        Some(route) if is_on_gwbridge(route.clone()) => {
            "so the container's own firewall rules for eth0 do not apply"
        }
        None if address.is_ipv6() && look_up(OUTSIDE)?.is_some_and(is_on_gwbridge) => {
            "which has no IPv6"
        }
        _ => return Ok(None),
    };
    Ok(Some(format!(
        "outbound traffic takes a second interface, on {GWBRIDGE}, {cause}; the label \
         {GATEWAY}=true gives the container a single one"
    )))
}
