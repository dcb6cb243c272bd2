//! Container MTU selection. Containers keep their MTU, so one segment can have several.

use std::net::{IpAddr, Ipv4Addr};

use super::NetworkState;
use crate::common::types::SegmentId;
use crate::datapath::mtu;
use crate::network::NetworkSpec;

impl NetworkState {
    /// Returns the MTU for a container that joins this network now.
    ///
    /// This is the largest packet that fits through the underlay shared with the segment's other
    /// hosts. The network's option or `WEAVE_MTU` can lower it but not raise it, because many users
    /// set them to the underlay MTU, as Docker's overlay driver expects.
    pub(super) fn mtu_of(&self, spec: &NetworkSpec, name: &SegmentId) -> u16 {
        let others = self
            .peers
            .values()
            .filter(|peer| peer.reachable)
            .filter_map(|peer| peer.segments.get(name))
            .map(|record| record.underlay_mtu)
            .filter(|underlay_mtu| *underlay_mtu >= mtu::MIN_IPV6);
        let underlay = mtu::common(self.underlay_mtu, others);
        // If any peer is reached over IPv6, its larger header applies to the whole segment.
        let to = self
            .peers
            .values()
            .filter_map(|peer| peer.address)
            .find(IpAddr::is_ipv6)
            .unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let fits = if self.config.policy.encrypt || spec.options.encrypted {
            mtu::through_tunnel(underlay.into(), to)
        } else {
            mtu::through_vxlan(underlay.into(), to)
        };
        // IPv6 has a minimum MTU. Packets that then exceed the underlay MTU are fragmented.
        let has_ipv6 = spec.pools.iter().any(|pool| pool.subnet.addr().is_ipv6());
        let largest = fits.max(if has_ipv6 { mtu::MIN_IPV6 } else { 0 });
        let wanted = spec.options.mtu.or(self.config.mtu);
        wanted.map_or(largest, |wanted| wanted.min(largest))
    }

    /// Returns the largest packet that local containers may send on a segment. Containers that
    /// joined before the segment's MTU shrank keep their larger MTU.
    pub(super) fn max_local_mtu(&self, name: &SegmentId) -> u16 {
        let now = self.segment_spec(name).map_or(0, |spec| spec.mtu);
        let endpoints = self.endpoints_on(name).filter_map(|endpoint| endpoint.mtu);
        endpoints.fold(now, u16::max)
    }

    /// Returns the smallest MTU among the local containers on a segment, if there are any.
    pub(super) fn min_local_mtu(&self, name: &SegmentId) -> Option<u16> {
        let endpoints = self.endpoints_on(name);
        endpoints.filter_map(|endpoint| endpoint.mtu).min()
    }
}
