//! Derives the device configuration and the gossip record of each segment.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use super::vni::vni_of;
use super::{Action, Endpoint, NetworkState, Peer};
use crate::common::types::SegmentId;
use crate::datapath::{DesiredState, SegmentSpec, mtu};
use crate::network::record::{Record, SegmentRecord};
use crate::network::{NetworkSpec, SharedPeers};

impl NetworkState {
    /// Updates a segment's devices and record if they are out of date.
    pub(super) fn refresh_segment(&mut self, name: &SegmentId) {
        let Some(spec) = self.segment_spec(name) else {
            return;
        };
        let record = SegmentRecord {
            underlay_mtu: self.underlay_mtu,
            mtu: self.min_local_mtu(name).unwrap_or(spec.mtu),
            host: self.config.nickname.clone(),
            encrypted: !spec.vxlan,
        };
        let Some(segment) = self.segments.get_mut(name) else {
            return;
        };
        if segment.requested.as_ref() != Some(&spec) {
            self.shared_peers_dirty = true;
            // Recreated devices start with an empty forwarding table.
            segment.installed = None;
            segment.requested = Some(spec.clone());
            let desired = DesiredState::Segment(spec);
            self.actions.push_back(Action::Devices(desired));
            self.changes.entry(name.clone()).or_default();
        }
        if segment.published.as_ref() != Some(&record) {
            segment.published = Some(record.clone());
            self.publish(SegmentRecord::key(name), Some(record.encode()));
        }
    }

    pub(super) fn segment_spec(&self, name: &SegmentId) -> Option<SegmentSpec> {
        let networks = &self.segments.get(name)?.networks;
        let networks = || networks.iter().filter_map(|id| self.networks.get(id));
        let mtus = networks().map(|spec| self.mtu_of(spec, name));
        Some(SegmentSpec {
            id: name.clone(),
            vni: networks().map(vni_of).next()?,
            mtu: mtus.max()?,
            vxlan: self.config.policy.allows_vxlan() && !self.is_encrypted(name),
        })
    }

    /// Returns whether any local network on the segment has the `encrypted` option.
    pub(super) fn is_encrypted(&self, name: &SegmentId) -> bool {
        self.networks_on(name).any(|spec| spec.options.encrypted)
    }

    /// Returns the local networks on a segment.
    pub(super) fn networks_on(&self, name: &SegmentId) -> impl Iterator<Item = &NetworkSpec> {
        let segment = self.segments.get(name).into_iter();
        let ids = segment.flat_map(|segment| &segment.networks);
        ids.filter_map(|id| self.networks.get(id))
    }

    /// Returns the peers that share a segment with this host, and the packet size VXLAN needs to
    /// each.
    pub(super) fn shared_peers(&self) -> SharedPeers {
        let sent = self.sent();
        let shared = self.peers.iter().filter_map(|(id, peer)| {
            let fits = self.vxlan_mtu(peer);
            let both = peer.segments.iter().filter_map(|(name, theirs)| {
                let sent = *sent.get(name)?;
                Some(sent.min(theirs.mtu).min(fits))
            });
            Some((*id, both.max()?))
        });
        shared.collect()
    }

    /// Returns the largest packet that local containers may send on each segment.
    pub(super) fn sent(&self) -> BTreeMap<&SegmentId, u16> {
        let names = self.segments.keys();
        names.map(|name| (name, self.max_local_mtu(name))).collect()
    }

    /// Returns the largest container packet that VXLAN can carry to a peer.
    fn vxlan_mtu(&self, peer: &Peer) -> u16 {
        let to = peer.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        mtu::through_vxlan(self.underlay_mtu.into(), to)
    }

    /// Returns whether packets of `sent` bytes exceed the VXLAN path or the MTU of the peer's
    /// containers.
    ///
    /// The kernel's VXLAN neither fragments such packets nor returns an ICMP error, so they must
    /// use the tunnel.
    pub(super) fn is_too_large(&self, sent: u16, name: &SegmentId, peer: &Peer) -> bool {
        let taken = peer.segments.get(name).map(|theirs| theirs.mtu);
        taken.is_some_and(|taken| sent > taken.min(self.vxlan_mtu(peer)))
    }

    pub(super) fn endpoints_on(&self, name: &SegmentId) -> impl Iterator<Item = &Endpoint> {
        let networks = self.segments.get(name).map(|segment| &segment.networks);
        let endpoints = self.endpoints.values();
        endpoints.filter(move |e| networks.is_some_and(|all| all.contains(&e.spec.network)))
    }
}
