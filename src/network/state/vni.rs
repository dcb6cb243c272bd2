//! VNI assignment.
//!
//! A local-scope network derives its VNI from a hash of the segment name, so all hosts agree
//! without coordination. A swarm network uses the VNI that a manager allocated.

use std::collections::BTreeSet;

use super::NetworkState;
use crate::common::types::{NetworkId, SegmentId, Vni};
use crate::datapath::probe_io::PROBE_VNI;
use crate::network::{NetworkError, NetworkSpec};

/// The lowest VNI that swarm managers allocate. Lower ones are reserved for local-scope networks.
const FIRST_SWARM_VNI: u32 = 1 << 23;

/// Returns the VNI of a network.
pub(super) fn vni_of(spec: &NetworkSpec) -> Vni {
    let of_name = || {
        let number = 1 + spec.segment().tag() % (FIRST_SWARM_VNI - 1);
        Vni::try_from(number).expect("a number from 1 to 2^23 - 1 is a VNI")
    };
    spec.options.vni.unwrap_or_else(of_name)
}

impl NetworkState {
    /// Rejects a network whose VNI another local segment uses, as the kernel would mix their
    /// frames.
    pub(super) fn check_vni(&self, spec: &NetworkSpec) -> Result<(), NetworkError> {
        let (vni, segment) = (vni_of(spec), spec.segment());
        let mut others = self.networks.values().filter(|other| other.id != spec.id);
        match others.find(|other| vni_of(other) == vni && other.segment() != segment) {
            Some(other) => Err(NetworkError::VniInUse {
                network: spec.id.clone(),
                other: other.id.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Returns a free VNI for a new swarm network.
    pub(super) fn unused_vni(&self, id: &NetworkId) -> Option<Vni> {
        let used: BTreeSet<_> = self.allocated.values().collect();
        // Start at a hash of the network ID, so that managers rarely pick the same VNI even though
        // they do not coordinate.
        let count = PROBE_VNI.get() - FIRST_SWARM_VNI;
        let first = FIRST_SWARM_VNI + SegmentId::of_swarm_network(id).tag() % count;
        (first..PROBE_VNI.get())
            .chain(FIRST_SWARM_VNI..first)
            .filter_map(|number| Vni::try_from(number).ok())
            .find(|vni| !used.contains(vni))
    }
}
