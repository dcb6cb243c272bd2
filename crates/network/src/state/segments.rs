//! Derives the device configuration and the gossip record of each segment.

use std::collections::BTreeMap;

use tracing::debug;
use weave_common::types::SegmentId;
use weave_datapath::{DesiredState, SegmentSpec};
use weave_mesh::Records;

use super::action::Actions;
use super::container_mtu;
use super::local::LocalHost;
use super::peers::Peers;
use super::vni::vni_of;
use crate::record::{Record, SegmentRecord};

/// The spec of each local segment, as last sent to the datapath.
#[derive(Debug, Default)]
pub(super) struct Segments {
    requested: BTreeMap<SegmentId, SegmentSpec>,
}

impl Segments {
    /// Updates a segment's devices if they are out of date, and returns whether they were. Ignores
    /// a segment that this host has not joined.
    pub(super) fn refresh(
        &mut self,
        local: &LocalHost,
        peers: &Peers,
        segment: &SegmentId,
        actions: &mut Actions,
    ) -> bool {
        let Some(spec) = device_spec(local, peers, segment) else {
            return false;
        };

        let devices_changed = self.requested.get(segment) != Some(&spec);
        if devices_changed {
            debug!(%segment, vni = %spec.vni, spec.mtu, spec.vxlan, "configuring a segment");
            self.requested.insert(segment.clone(), spec.clone());
            actions.request_devices(DesiredState::Segment(spec));
        }

        devices_changed
    }

    /// Removes a segment's devices.
    pub(super) fn remove(&mut self, segment: &SegmentId, actions: &mut Actions) {
        self.requested.remove(segment);
        actions.request_devices(DesiredState::NoSegment(segment.tag()));
    }

    pub(super) fn records(&self, local: &LocalHost) -> Records {
        let specs = self.requested.values();
        specs
            .map(|spec| (spec.id.as_str(), record(local, spec).encode()))
            .collect()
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
