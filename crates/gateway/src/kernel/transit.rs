//! The transit segments, over which the gateways of one network reach each other.
//!
//! A transit segment is an ordinary segment whose only endpoints are gateways. It therefore has the
//! same transports as any other, and is encrypted whenever the network itself is. A host that only
//! accepts a port joins just the transit segment, and needs to know nothing about the network's
//! containers.

use weave_common::types::{EndpointId, NetworkId, SegmentId, Vni};
use weave_network::{EndpointSpec, NetworkError, NetworkOptions, NetworkSpec, Networks};

use crate::addresses::Station;
use crate::layout::Layout;

/// The ID prefix of transit networks and their endpoints. Docker's IDs never contain a hyphen.
const PREFIX: &str = "gw-";

/// Returns whether a network is a transit segment, which Docker does not know.
pub fn is_transit_network(network: &NetworkId) -> bool {
    network.as_str().starts_with(PREFIX)
}

/// Returns whether an endpoint belongs to a gateway on a transit segment.
pub fn is_transit_endpoint(endpoint: &EndpointId) -> bool {
    endpoint.as_str().starts_with(PREFIX)
}

/// Returns whether a bridge port belongs to a gateway on a transit segment.
pub(super) fn is_transit_port(name: &str) -> bool {
    name.contains(PREFIX)
}

/// Returns the ID of the gateway's endpoint on the transit segment for `segment`.
pub(crate) fn endpoint(segment: &SegmentId) -> EndpointId {
    id(segment).parse().expect("the ID has valid characters")
}

/// Joins the transit segment of a gateway, unless this host has already joined. The interface is
/// left in the host's namespace.
///
/// # Errors
/// Fails if the segment's VNI is in use, or if its devices cannot be created.
pub(crate) async fn join(
    networks: &Networks,
    station: Station,
    segment: &SegmentId,
    is_encrypted: bool,
) -> Result<(), NetworkError> {
    let spec = spec(segment, is_encrypted);
    let network = spec.id.clone();
    if networks.spec(&network).as_ref() != Some(&spec) {
        networks.create(spec).await?;
    }

    let endpoint = endpoint(segment);
    if networks.ports().borrow().contains_key(&endpoint) {
        return Ok(());
    }

    let spec = EndpointSpec {
        network: network.clone(),
        endpoint: endpoint.clone(),
        ipv4: None,
        ipv6: None,
        mac: Some(station.mac()),
        wants_multicast: Some(false),
    };
    networks.create_endpoint(spec).await?;
    networks.join(network, endpoint, None).await.map(drop)
}

/// Leaves the transit segments that none of `layouts` needs, including those from before a reboot.
pub(crate) async fn leave_others(networks: &Networks, layouts: &[Layout]) {
    let needed = layouts.iter().filter(|layout| layout.transit.is_some());
    let needed: Vec<_> = needed.map(|layout| network(&layout.segment)).collect();

    for network in networks.endpoints_by_network().into_keys() {
        if is_transit_network(&network) && !needed.contains(&network) {
            networks.delete(network).await;
        }
    }
}

fn spec(segment: &SegmentId, is_encrypted: bool) -> NetworkSpec {
    let mut options = NetworkOptions {
        encrypted: is_encrypted,
        // A transit segment carries no multicast, so it needs no querier.
        flood: true,
        ..NetworkOptions::default()
    };

    if segment.is_swarm() {
        // Only a swarm network can be encrypted without a password, and it must specify a VNI. This
        // VNI is below the range that managers allocate.
        options.vni = Vni::try_from(1 + segment.tag() % (Vni::MAX / 2)).ok();
    } else {
        // No user can join this segment, because the option that names one rejects colons.
        options.segment = Some(format!("transit:{:08x}", segment.tag()));
    }

    NetworkSpec {
        id: network(segment),
        pools: Vec::new(),
        options,
    }
}

fn network(segment: &SegmentId) -> NetworkId {
    id(segment).parse().expect("the ID has valid characters")
}

fn id(segment: &SegmentId) -> String {
    format!("{PREFIX}{:08x}", segment.tag())
}
