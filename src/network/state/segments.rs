//! Derives the device configuration and the gossip record of each segment.

use std::collections::BTreeMap;

use tracing::debug;

use super::container_mtu;
use super::local::LocalHost;
use super::outbox::Outbox;
use super::peers::Peers;
use super::vni::vni_of;
use crate::common::types::SegmentId;
use crate::datapath::{DesiredState, SegmentSpec};
use crate::network::record::SegmentRecord;

/// What the datapath and the mesh have last been told about each local segment.
#[derive(Debug, Default)]
pub(super) struct Segments {
    requested: BTreeMap<SegmentId, SegmentSpec>,
    published: BTreeMap<SegmentId, SegmentRecord>,
}

impl Segments {
    /// Updates a segment's devices and record if they are out of date, and returns whether the
    /// devices were. Ignores a segment that this host has not joined.
    pub(super) fn refresh(
        &mut self,
        local: &LocalHost,
        peers: &Peers,
        segment: &SegmentId,
        outbox: &mut Outbox,
    ) -> bool {
        let Some(spec) = device_spec(local, peers, segment) else {
            return false;
        };
        let record = record(local, &spec);

        let devices_changed = self.requested.get(segment) != Some(&spec);
        if devices_changed {
            debug!(%segment, vni = %spec.vni, spec.mtu, spec.vxlan, "configuring a segment");
            self.requested.insert(segment.clone(), spec.clone());
            outbox.request_devices(DesiredState::Segment(spec));
        }

        if self.published.get(segment) != Some(&record) {
            outbox.publish(SegmentRecord::key(segment), &record);
            self.published.insert(segment.clone(), record);
        }
        devices_changed
    }

    /// Removes a segment's devices and withdraws its record.
    pub(super) fn remove(&mut self, segment: &SegmentId, outbox: &mut Outbox) {
        self.requested.remove(segment);
        outbox.request_devices(DesiredState::NoSegment(segment.tag()));

        self.published.remove(segment);
        outbox.withdraw(SegmentRecord::key(segment));
    }

    /// Returns the container MTU that other hosts have been told to respect.
    pub(super) fn published_mtu(&self, segment: &SegmentId) -> Option<u16> {
        Some(self.published.get(segment)?.mtu)
    }
}

/// Returns the desired configuration of a segment's devices, if this host has joined the segment.
pub(super) fn device_spec(
    local: &LocalHost,
    peers: &Peers,
    segment: &SegmentId,
) -> Option<SegmentSpec> {
    Some(SegmentSpec {
        id: segment.clone(),
        vni: vni_of(local.networks_on(segment).next()?),
        mtu: container_mtu::of_segment(local, peers, segment)?,
        vxlan: local.config.encryption.allows_vxlan() && !local.is_encrypted(segment),
    })
}

fn record(local: &LocalHost, spec: &SegmentSpec) -> SegmentRecord {
    let smallest_mtu = local
        .endpoints_on(&spec.id)
        .filter_map(|endpoint| endpoint.mtu)
        .min();

    SegmentRecord {
        underlay_mtu: local.underlay_mtu,
        mtu: smallest_mtu.unwrap_or(spec.mtu),
        host: local.config.nickname.clone(),
        encrypted: !spec.vxlan,
    }
}
