//! Container MTU selection. Containers keep their MTU, so one segment can have several.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use weave_common::types::{PeerId, SegmentId};
use weave_datapath::mtu;

use super::local::LocalHost;
use super::peers::{Peer, Peers};
use crate::{NetworkSpec, SharedPeers};

/// Stands for an IPv4 or unknown underlay address where only the size of the IP header matters.
const ANY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The MTU of a path in bytes, and its destination.
type Path = (u16, IpAddr);

/// Returns the MTU for a container that joins `network`, which is on `segment`, now.
///
/// This is the largest packet that fits through the widest path to another host of the segment, so
/// that a host on a narrow link does not affect the others. The network's option or `WEAVE_MTU` can
/// lower it but not raise it, because many users set them to the underlay MTU, as Docker's overlay
/// driver expects.
pub(super) fn of_network(
    local: &LocalHost,
    peers: &Peers,
    network: &NetworkSpec,
    segment: &SegmentId,
) -> u16 {
    let (underlay, destination) = widest_path(local, peers, segment);
    let mut largest = mtu::through_tunnel(underlay.into(), destination);

    // Running containers may have the MTU of VXLAN, and their largest datagrams would not reach a
    // neighbour with a smaller one.
    let of_vxlan = mtu::through_vxlan(underlay.into(), destination);
    if is_in_use(local, peers, segment, of_vxlan) {
        largest = of_vxlan;
    }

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

/// Returns whether a local container on a segment has this MTU, or all those of another host.
fn is_in_use(local: &LocalHost, peers: &Peers, segment: &SegmentId, mtu: u16) -> bool {
    let mut hosts = peers.on_segment(segment);
    local.endpoints_on(segment).any(|one| one.mtu == Some(mtu))
        || hosts.any(|(_, peer)| peer.segments.get(segment).is_some_and(|one| one.mtu == mtu))
}

/// Returns the MTU of a segment's devices, which must suit all its networks, or `None` if this host
/// has not joined the segment.
pub(super) fn of_segment(local: &LocalHost, peers: &Peers, segment: &SegmentId) -> Option<u16> {
    local
        .networks_on(segment)
        .map(|network| of_network(local, peers, network, segment))
        .max()
}

/// Returns the largest packet that local containers may send on a segment. If there are none, this
/// is the MTU that the first would get.
pub(super) fn largest_packet(local: &LocalHost, peers: &Peers, segment: &SegmentId) -> u16 {
    local
        .endpoints_on(segment)
        .filter_map(|endpoint| endpoint.mtu)
        .max()
        .or_else(|| of_segment(local, peers, segment))
        .unwrap_or(0)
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
    id: PeerId,
    peer: &Peer,
    segment: &SegmentId,
    size: u16,
) -> bool {
    let theirs = peer.segments.get(segment);
    theirs.is_some_and(|theirs| size > theirs.mtu.min(vxlan_mtu(local, id, peer)))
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
            shared.insert(id, size.min(vxlan_mtu(local, id, peer)));
        }
    }
    shared
}

/// Returns the largest container packet that VXLAN can carry to a peer.
fn vxlan_mtu(local: &LocalHost, id: PeerId, peer: &Peer) -> u16 {
    vxlan_payload(&path_to(local, id, peer))
}

/// Returns the widest path to another host of a segment, or to any peer if there is no such host.
///
/// Unreachable hosts count, or the containers that start during an outage would get another MTU.
fn widest_path(local: &LocalHost, peers: &Peers, segment: &SegmentId) -> Path {
    let members = || {
        peers.iter().filter_map(|(id, peer)| {
            let theirs = peer.segments.get(segment)?.underlay_mtu;
            Some((path_to(local, id, peer), theirs))
        })
    };
    let Some(own) = members().map(|(path, _)| path).max_by_key(vxlan_payload) else {
        let known = peers.iter().filter(|(_, peer)| peer.address.is_some());
        let paths = known.map(|(id, peer)| path_to(local, id, peer));
        return paths
            .max_by_key(vxlan_payload)
            .unwrap_or((local.underlay_mtu, ANY_IPV4));
    };

    // The link at the other end may be narrower. Ignore peers below half our MTU, so that one
    // narrow peer doesn't lower it for later ones.
    let minimum = mtu::MIN_IPV6.max(own.0 / 2);
    members()
        .filter(|(_, theirs)| *theirs >= minimum)
        .map(|((ours, address), theirs)| (ours.min(theirs), address))
        .max_by_key(vxlan_payload)
        .unwrap_or(own)
}

fn path_to(local: &LocalHost, id: PeerId, peer: &Peer) -> Path {
    let known = local.path_mtus.get(&id).copied();
    (
        known.unwrap_or(local.underlay_mtu),
        peer.address.unwrap_or(ANY_IPV4),
    )
}

fn vxlan_payload(&(underlay, destination): &Path) -> u16 {
    mtu::through_vxlan(underlay.into(), destination)
}
