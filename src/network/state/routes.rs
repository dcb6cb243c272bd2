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

use super::{Endpoint, NetworkState};
use crate::common::types::EndpointId;

/// The IPv4 multicast range (RFC 5771).
const MULTICAST: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4);

/// How many times a container's multicast route can be overridden.
///
/// The route for the limited broadcast address (RFC 919) starts this many bits short of /32 to
/// leave room. The addresses that it covers in addition are reserved (RFC 1112, section 4).
const MAX_OVERRIDES: u8 = 8;

impl NetworkState {
    /// Returns the destinations that an endpoint reaches directly, apart from its own subnet: the
    /// other subnets of its network, and multicast and broadcast if they are routed through it.
    pub(super) fn connected_routes(&self, id: &EndpointId) -> BTreeSet<IpNet> {
        let Some(endpoint) = self.endpoints.get(id) else {
            return BTreeSet::new();
        };
        let Some(network) = self.networks.get(&endpoint.spec.network) else {
            return BTreeSet::new();
        };
        let siblings: Vec<&Endpoint> = self
            .endpoints
            .values()
            .filter(|other| other.spec.endpoint != *id && other.shares_sandbox(endpoint))
            .collect();

        let mut routes: BTreeSet<IpNet> = network
            .pools
            .iter()
            .map(|pool| pool.subnet.trunc())
            .collect();
        let default = network.options.multicast.unwrap_or(self.config.multicast);
        if endpoint.spec.wants_multicast.unwrap_or(default) {
            let may_override = !network.options.for_attachments;
            let level = multicast_level(endpoint, &siblings, may_override);
            routes.extend(level.into_iter().flat_map(multicast_routes));
        }

        routes.retain(|route| {
            let has_family = match route {
                IpNet::V4(_) => endpoint.spec.ipv4.is_some(),
                IpNet::V6(_) => endpoint.spec.ipv6.is_some(),
            };
            let exists = endpoint.has_subnet(route)
                || siblings
                    .iter()
                    .any(|other| other.has_subnet(route) || other.routes.contains(route));
            has_family && !exists
        });
        routes
    }
}

impl Endpoint {
    fn has_subnet(&self, subnet: &IpNet) -> bool {
        let addresses = [self.spec.ipv4, self.spec.ipv6];
        addresses.iter().flatten().any(|net| net.trunc() == *subnet)
    }

    fn shares_sandbox(&self, other: &Self) -> bool {
        let path = self.sandbox.as_ref();
        self.sandbox == other.sandbox && path.is_some_and(|path| !path.as_os_str().is_empty())
    }

    /// Ranks the endpoints of a container for the multicast route; the highest wins.
    ///
    /// The container's own `driver-opt` comes first. The lowest address breaks ties, because unlike
    /// network IDs, subnets are the same on all hosts and survive recreating the network.
    fn multicast_rank(&self) -> impl Ord {
        let opted_in = self.spec.wants_multicast == Some(true);
        (opted_in, Reverse(self.spec.ipv4))
    }

    /// Returns the override level of the endpoint's multicast routes, if it has any.
    fn installed_multicast_level(&self) -> Option<u8> {
        self.routes
            .iter()
            .find(|route| IpNet::V4(MULTICAST).contains(*route))
            .map(|route| route.prefix_len() - MULTICAST.prefix_len())
    }
}

/// Returns the override level for a joining endpoint's multicast routes, or `None` if another
/// endpoint of the container keeps multicast.
fn multicast_level(endpoint: &Endpoint, siblings: &[&Endpoint], may_override: bool) -> Option<u8> {
    let holder = siblings
        .iter()
        .filter_map(|other| Some((other.installed_multicast_level()?, other)))
        .max_by_key(|(level, _)| *level);
    let Some((level, holder)) = holder else {
        return Some(0);
    };
    let outranks = endpoint.multicast_rank() > holder.multicast_rank();
    (may_override && outranks && level < MAX_OVERRIDES).then_some(level + 1)
}

/// Returns the multicast and limited broadcast routes, `level` bits more specific than level 0.
fn multicast_routes(level: u8) -> impl Iterator<Item = IpNet> {
    let multicast = MULTICAST.subnets(MULTICAST.prefix_len() + level);
    let broadcast = Ipv4Net::new(Ipv4Addr::BROADCAST, 32 - MAX_OVERRIDES + level);
    multicast
        .into_iter()
        .flatten()
        .chain(broadcast.map(|route| route.trunc()))
        .map(IpNet::V4)
}
