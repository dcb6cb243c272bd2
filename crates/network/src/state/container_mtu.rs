//! Container MTU selection. Containers keep their MTU, so one segment can have several.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use weave_common::types::SegmentId;
use weave_datapath::mtu;

use super::local::LocalHost;
use super::peers::{Peer, Peers};
use crate::{NetworkSpec, SharedPeers};

/// Stands for an IPv4 or unknown underlay address where only the size of the IP header matters.
const ANY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Returns the MTU for a container that joins `network`, which is on `segment`, now.
///
/// This is the largest packet that fits through the underlay shared with the segment's other
/// hosts. The network's option or `WEAVE_MTU` can lower it but not raise it, because many users
/// set them to the underlay MTU, as Docker's overlay driver expects.
pub(super) fn of_network(
    local: &LocalHost,
    peers: &Peers,
    network: &NetworkSpec,
    segment: &SegmentId,
) -> u16 {
    // Ignore implausibly small values, with which one faulty peer would cripple the segment.
    let remote_underlays = peers
        .iter()
        .filter(|(_, peer)| peer.reachable)
        .filter_map(|(_, peer)| peer.segments.get(segment))
        .map(|record| record.underlay_mtu)
        .filter(|underlay_mtu| *underlay_mtu >= mtu::MIN_IPV6);
    let underlay = mtu::common(local.underlay_mtu, remote_underlays);

    // If any peer is reached over IPv6, its larger header applies to the whole segment.
    let mut addresses = peers.iter().filter_map(|(_, peer)| peer.address);
    let destination = addresses.find(IpAddr::is_ipv6).unwrap_or(ANY_IPV4);
    let mut largest = if local.config.encryption.encrypt || network.options.encrypted {
        mtu::through_tunnel(underlay.into(), destination)
    } else {
        mtu::through_vxlan(underlay.into(), destination)
    };

    if let Some(configured) = network.options.mtu.or(local.config.mtu) {
        largest = largest.min(configured);
    }

    // IPv6 has a minimum MTU. Packets that then exceed the underlay MTU are fragmented. A
    // network without subnets, such as a transit segment, can carry either version.
    if network.pools.is_empty() || network.subnets().any(|subnet| subnet.addr().is_ipv6()) {
        largest = largest.max(mtu::MIN_IPV6);
    }
    largest
}

/// Returns the MTU of a segment's devices, which must suit all its networks, or `None` if this host
/// has not joined the segment.
pub(super) fn of_segment(local: &LocalHost, peers: &Peers, segment: &SegmentId) -> Option<u16> {
    local
        .networks_on(segment)
        .map(|network| of_network(local, peers, network, segment))
        .max()
}

/// Returns the largest packet that local containers may send on a segment. Containers that joined
/// before the segment's MTU shrank keep their larger MTU.
pub(super) fn largest_packet(local: &LocalHost, peers: &Peers, segment: &SegmentId) -> u16 {
    let current = of_segment(local, peers, segment).unwrap_or(0);
    local
        .endpoints_on(segment)
        .filter_map(|endpoint| endpoint.mtu)
        .fold(current, u16::max)
}

/// Returns the [`largest_packet`] of each segment.
pub(super) fn largest_packets<'a>(
    local: &'a LocalHost,
    peers: &Peers,
) -> BTreeMap<&'a SegmentId, u16> {
    local
        .segments()
        .map(|segment| (segment, largest_packet(local, peers, segment)))
        .collect()
}

/// Returns whether packets of `size` bytes exceed the VXLAN path or the MTU of the peer's
/// containers.
///
/// The kernel's VXLAN neither fragments such packets nor returns an ICMP error, so they must use
/// the tunnel.
pub(super) fn exceeds_vxlan(
    local: &LocalHost,
    peer: &Peer,
    segment: &SegmentId,
    size: u16,
) -> bool {
    let theirs = peer.segments.get(segment);
    theirs.is_some_and(|theirs| size > theirs.mtu.min(vxlan_mtu(local, peer)))
}

/// Returns the peers that share a segment with this host, and the packet size VXLAN needs to each.
pub(super) fn shared_peers(local: &LocalHost, peers: &Peers) -> SharedPeers {
    let largest_packets = largest_packets(local, peers);

    let mut shared = SharedPeers::new();
    for (id, peer) in peers.iter() {
        let largest_exchanged = peer
            .segments
            .iter()
            .filter_map(|(segment, theirs)| Some(theirs.mtu.min(*largest_packets.get(segment)?)))
            .max();

        // A segment with larger packets uses the tunnel, so VXLAN need not be probed for them.
        if let Some(size) = largest_exchanged {
            shared.insert(id, size.min(vxlan_mtu(local, peer)));
        }
    }
    shared
}

/// Returns the largest container packet that VXLAN can carry to a peer.
fn vxlan_mtu(local: &LocalHost, peer: &Peer) -> u16 {
    mtu::through_vxlan(local.underlay_mtu.into(), peer.address.unwrap_or(ANY_IPV4))
}
