//! The MTU that a container gets, and what follows where containers of one segment got different ones.

use std::net::{IpAddr, Ipv4Addr};

use super::Core;
use crate::datapath::mtu;
use crate::network::NetworkSpec;
use crate::types::SegmentId;

impl Core {
    /// The MTU of a container that is attached to this network now: the largest packet that fits through the underlay to
    /// each host with containers on the segment, or less if the network's options or the settings say so. More would not
    /// fit: many people write the underlay's own MTU there, as Docker's overlay wants it.
    pub(super) fn mtu_of(&self, spec: &NetworkSpec, name: &SegmentId) -> u16 {
        let others = self
            .peers
            .values()
            .filter(|peer| peer.reachable)
            .filter_map(|peer| peer.segments.get(name))
            .map(|record| record.underlay_mtu)
            .filter(|underlay_mtu| *underlay_mtu >= mtu::MIN_IPV6);
        let underlay = mtu::common(self.underlay_mtu, others);
        // Some peer's being reached over IPv6 decides for all: they share the segment.
        let to = self
            .peers
            .values()
            .filter_map(|peer| peer.address)
            .find(IpAddr::is_ipv6)
            .unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let fits = match self.config.policy.encrypt || spec.options.encrypted {
            true => mtu::through_tunnel(underlay.into(), to),
            false => mtu::through_vxlan(underlay.into(), to),
        };
        // What is then too large for the underlay travels in pieces.
        let has_ipv6 = spec.pools.iter().any(|pool| pool.subnet.addr().is_ipv6());
        let largest = fits.max(if has_ipv6 { mtu::MIN_IPV6 } else { 0 });
        let wanted = spec.options.mtu.or(self.config.mtu);
        wanted.map_or(largest, |wanted| wanted.min(largest))
    }

    /// The largest packet that containers of this host may send on a segment. Those that were there before its
    /// MTU became smaller keep theirs.
    pub(super) fn largest_sent(&self, name: &SegmentId) -> u16 {
        let now = self.segment_spec(name).map_or(0, |spec| spec.mtu);
        let endpoints = self.endpoints_on(name).filter_map(|endpoint| endpoint.mtu);
        endpoints.fold(now, u16::max)
    }

    /// The largest packet that all containers of this host take on a segment, if there are any.
    pub(super) fn smallest_taken(&self, name: &SegmentId) -> Option<u16> {
        let endpoints = self.endpoints_on(name);
        endpoints.filter_map(|endpoint| endpoint.mtu).min()
    }
}
