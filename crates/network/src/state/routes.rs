//! The on-link routes that a container gets when it joins a network.
//!
//! Docker joins a container's networks in random order. A driver can only add routes, and adding a
//! destination twice fails the join. To make the multicast route independent of that order, an
//! endpoint that outranks the current holder adds more specific routes for the same addresses, and
//! wins by longest-prefix match.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};

use super::endpoint::Endpoint;
use crate::NetworkSpec;

/// The IPv4 multicast range (RFC 5771).
const MULTICAST: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4);

/// How many times a container's multicast route can be overridden.
///
/// The route for the limited broadcast address (RFC 919) starts this many bits short of /32 to
/// leave room. The addresses that it covers in addition are reserved (RFC 1112, section 4).
const MAX_OVERRIDES: u8 = 8;

/// Returns the destinations that an endpoint reaches directly, apart from its own subnet: the other
/// subnets of its network, and multicast and broadcast if they are routed through it.
///
/// `siblings` are the other endpoints of its container.
pub(super) fn connected_routes(
    endpoint: &Endpoint,
    network: &NetworkSpec,
    siblings: &[&Endpoint],
    multicast_by_default: bool,
) -> BTreeSet<IpNet> {
    let mut routes: BTreeSet<_> = network.subnets().map(|subnet| subnet.trunc()).collect();

    let multicast_option = endpoint.spec.wants_multicast.or(network.options.multicast);
    if multicast_option.unwrap_or(multicast_by_default) {
        // `weave attach` must not take multicast away from the container's Docker networks.
        let may_override = !network.options.for_attachments;
        if let Some(level) = multicast_level(endpoint, siblings, may_override) {
            routes.extend(multicast_routes(level));
        }
    }

    // A route needs an address of its family, and the container must not have it already.
    routes.retain(|route| {
        let has_family = match route {
            IpNet::V4(_) => endpoint.spec.ipv4.is_some(),
            IpNet::V6(_) => endpoint.spec.ipv6.is_some(),
        };
        let sibling_has_it = siblings
            .iter()
            .any(|other| is_own_subnet(other, route) || other.routes.contains(route));
        has_family && !is_own_subnet(endpoint, route) && !sibling_has_it
    });
    routes
}

/// Returns whether the kernel routes `subnet` to the endpoint because of one of its addresses.
fn is_own_subnet(endpoint: &Endpoint, subnet: &IpNet) -> bool {
    let addresses = [endpoint.spec.ipv4, endpoint.spec.ipv6];
    addresses.iter().flatten().any(|net| net.trunc() == *subnet)
}

/// Returns the override level for a joining endpoint's multicast routes, or `None` if another
/// endpoint of the container keeps multicast.
fn multicast_level(endpoint: &Endpoint, siblings: &[&Endpoint], may_override: bool) -> Option<u8> {
    let holder = siblings
        .iter()
        .filter_map(|other| Some((installed_multicast_level(other)?, other)))
        .max_by_key(|(level, _)| *level);
    let Some((level, holder)) = holder else {
        return Some(0);
    };

    let outranks = multicast_rank(endpoint) > multicast_rank(holder);
    if may_override && outranks && level < MAX_OVERRIDES {
        Some(level + 1)
    } else {
        None
    }
}

/// Ranks the endpoints of a container for the multicast route; the highest wins.
///
/// The container's own `driver-opt` comes first. The lowest address breaks ties, because unlike
/// network IDs, subnets are the same on all hosts and survive recreating the network.
fn multicast_rank(endpoint: &Endpoint) -> (bool, Reverse<Option<IpNet>>) {
    let opted_in = endpoint.spec.wants_multicast == Some(true);
    (opted_in, Reverse(endpoint.spec.ipv4))
}

/// Returns the override level of the endpoint's multicast routes, if it has any.
fn installed_multicast_level(endpoint: &Endpoint) -> Option<u8> {
    let mut routes = endpoint.routes.iter();
    let route = routes.find(|route| IpNet::V4(MULTICAST).contains(*route))?;
    Some(route.prefix_len() - MULTICAST.prefix_len())
}

/// Returns the multicast and limited broadcast routes, `level` bits more specific than level 0.
fn multicast_routes(level: u8) -> impl Iterator<Item = IpNet> {
    let multicast = MULTICAST
        .subnets(MULTICAST.prefix_len() + level)
        .expect("the level is at most MAX_OVERRIDES");
    let broadcast = Ipv4Net::new_assert(Ipv4Addr::BROADCAST, 32 - MAX_OVERRIDES + level);

    multicast.chain([broadcast.trunc()]).map(IpNet::V4)
}
