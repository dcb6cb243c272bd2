//! VNI assignment.
//!
//! A local-scope network derives its VNI from a hash of the segment name, so all hosts agree
//! without coordination. A swarm network uses the VNI that a manager allocated.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_common::types::{NetworkId, SegmentId, Vni};
use weave_datapath::probe_io::PROBE_VNI;

use crate::{NetworkError, NetworkSpec};

/// The lowest VNI that swarm managers allocate. Lower ones are reserved for local-scope networks.
const FIRST_SWARM_VNI: u32 = 1 << 23;

/// The VNIs that this host has allocated as a swarm manager.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct VniAllocator(BTreeMap<NetworkId, Vni>);

impl VniAllocator {
    /// Assigns a network the `requested` VNI, or else the one that it has, or else a free one.
    pub(super) fn allocate(
        &mut self,
        network: &NetworkId,
        requested: Option<Vni>,
    ) -> Result<Vni, NetworkError> {
        let vni = requested
            .or_else(|| self.0.get(network).copied())
            .or_else(|| self.find_free(network))
            .ok_or_else(|| NetworkError::NoVni(network.clone()))?;

        self.0.insert(network.clone(), vni);
        Ok(vni)
    }

    pub(super) fn free(&mut self, network: &NetworkId) {
        self.0.remove(network);
    }

    /// Releases the VNIs of all networks but those that `exists` accepts. Returns whether there were any.
    pub(super) fn retain(&mut self, exists: impl Fn(&NetworkId) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|network, _| exists(network));
        self.0.len() < before
    }

    fn find_free(&self, network: &NetworkId) -> Option<Vni> {
        let used: BTreeSet<_> = self.0.values().collect();

        // Start at a hash of the network ID, so that managers rarely pick the same VNI even though
        // they do not coordinate.
        let count = PROBE_VNI.get() - FIRST_SWARM_VNI;
        let first = FIRST_SWARM_VNI + SegmentId::of_swarm_network(network).tag() % count;
        (first..PROBE_VNI.get())
            .chain(FIRST_SWARM_VNI..first)
            .filter_map(|number| Vni::try_from(number).ok())
            .find(|vni| !used.contains(vni))
    }
}

pub(super) fn vni_of(network: &NetworkSpec) -> Vni {
    if let Some(allocated) = network.options.vni {
        return allocated;
    }

    let number = 1 + network.segment().tag() % (FIRST_SWARM_VNI - 1);
    Vni::try_from(number).expect("a number from 1 to 2^23 - 1 is a VNI")
}

/// Rejects a network whose VNI another local segment uses, as the kernel would mix their frames.
pub(super) fn check_unique<'a>(
    network: &NetworkSpec,
    existing: impl Iterator<Item = &'a NetworkSpec>,
) -> Result<(), NetworkError> {
    let vni = vni_of(network);
    let segment = network.segment();

    for other in existing.filter(|other| other.id != network.id) {
        if vni_of(other) == vni && other.segment() != segment {
            return Err(NetworkError::VniInUse {
                network: network.id.clone(),
                other: other.id.clone(),
            });
        }
    }
    Ok(())
}
