//! What follows for the devices of a segment, and for what the other peers are told of it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use super::vni::vni_of;
use super::{Action, Core, Endpoint, Peer};
use crate::datapath::{DesiredState, SegmentSpec, mtu};
use crate::gather::Gather;
use crate::network::SharedPeers;
use crate::network::record::{Record, SegmentRecord};
use crate::types::SegmentId;

impl Core {
    /// Brings devices and record of a segment up to date, where they differ.
    pub(super) fn refresh_segment(&mut self, name: &SegmentId) {
        let Some(spec) = self.segment_spec(name) else {
            return;
        };
        let record = SegmentRecord {
            underlay_mtu: self.underlay_mtu,
            mtu: self.smallest_taken(name).unwrap_or(spec.mtu),
            host: self.config.nickname.clone(),
            encrypted: !spec.vxlan,
        };
        let Some(segment) = self.segments.get_mut(name) else {
            return;
        };
        if segment.ensured.as_ref() != Some(&spec) {
            self.unshared = true;
            // Devices that are made anew know no forwarding.
            segment.told = None;
            segment.ensured = Some(spec.clone());
            let goal = DesiredState::Segment(spec);
            self.actions.push_back(Action::Devices(goal));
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

    /// Whether the user of a network on this segment wants its frames encrypted.
    pub(super) fn is_encrypted(&self, name: &SegmentId) -> bool {
        let networks = self
            .segments
            .get(name)
            .into_iter()
            .flat_map(|s| &s.networks);
        let mut networks = networks.filter_map(|id| self.networks.get(id));
        networks.any(|spec| spec.options.encrypted)
    }

    /// Who takes part in segments of this host, and what packets VXLAN carries between them.
    pub(super) fn shared_peers(&self) -> SharedPeers {
        let sent = self.sent();
        let shared = self.peers.iter().filter_map(|(id, peer)| {
            let fits = self.fits_vxlan(peer);
            let both = peer.segments.iter().filter_map(|(name, theirs)| {
                let sent = *sent.get(name)?;
                Some(sent.min(theirs.mtu).min(fits))
            });
            Some((*id, both.max()?))
        });
        shared.gather()
    }

    /// The largest packets that containers of this host may send, by segment.
    pub(super) fn sent(&self) -> BTreeMap<&SegmentId, u16> {
        let names = self.segments.keys();
        names.map(|name| (name, self.largest_sent(name))).gather()
    }

    /// The largest packet of containers that VXLAN carries to a peer.
    fn fits_vxlan(&self, peer: &Peer) -> u16 {
        let to = peer.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        mtu::through_vxlan(self.underlay_mtu.into(), to)
    }

    /// Whether packets of this size on a segment are too large for VXLAN to a peer, or for the peer's containers. The
    /// kernel's VXLAN neither fragments such packets nor answers them; the tunnel does.
    pub(super) fn is_too_large(&self, sent: u16, name: &SegmentId, peer: &Peer) -> bool {
        let taken = peer.segments.get(name).map(|theirs| theirs.mtu);
        taken.is_some_and(|taken| sent > taken.min(self.fits_vxlan(peer)))
    }

    pub(super) fn endpoints_on(&self, name: &SegmentId) -> impl Iterator<Item = &Endpoint> {
        let networks = self.segments.get(name).map(|segment| &segment.networks);
        let endpoints = self.endpoints.values();
        endpoints.filter(move |e| networks.is_some_and(|all| all.contains(&e.spec.network)))
    }
}
