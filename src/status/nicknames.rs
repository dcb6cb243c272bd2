//! Looks up the names under which peers appear in the report.

use std::collections::BTreeMap;

use crate::common::types::PeerId;
use crate::mesh::MeshStatus;

/// The nicknames of all peers.
pub(crate) struct Nicknames(BTreeMap<PeerId, String>);

impl Nicknames {
    pub(crate) fn of(mesh: Option<&MeshStatus>) -> Self {
        let peers = mesh.into_iter().flat_map(|mesh| &mesh.peers);
        Self(peers.map(|p| (p.id, p.nickname.clone())).collect())
    }

    pub(crate) fn get(&self, peer: PeerId) -> String {
        let known = self.0.get(&peer).filter(|name| !name.is_empty());
        known.cloned().unwrap_or_else(|| peer.short())
    }
}
