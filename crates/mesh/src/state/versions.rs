//! Reports the hosts whose version publishes records that this one cannot use.

use std::time::Instant;

use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning};

use super::MeshState;
use crate::gossip::message::Delta;
use crate::gossip::records::PeerInfo;
use crate::{Kind, Records};

impl MeshState {
    /// Returns an outage for each reachable peer of another version that has records of some kind
    /// which fail `can_read`.
    pub(crate) fn incompatible_hosts(&self, can_read: fn(Kind, &Records) -> bool) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for (peer, _) in self.replica.positions() {
            let info = self.peers.info(peer);
            let is_same = info.is_some_and(|info| info.version == self.config.version);
            if is_same || !self.peers.is_reachable(peer) {
                continue;
            }

            let records = self.replica.records_of(peer);
            let Some(metadata) = records.get(&Kind::PEER).and_then(|own| own.records.get(""))
            else {
                continue;
            };
            // Stale records are from before the peer's upgrade.
            let mut current = records.iter().filter(|(_, visible)| !visible.is_stale);
            if info.is_none() || current.any(|(kind, visible)| !can_read(*kind, &visible.records)) {
                warnings.extend(self.incompatibility(peer, metadata));
            }
        }
        warnings
    }

    /// Reports the owner of a rejected delta if its metadata is unreadable. That holds the proof of
    /// swarm membership, so none of its records reach the replica.
    pub(super) fn report_unreadable_metadata(&mut self, delta: &Delta, now: Instant) {
        for entry in &delta.entries {
            if entry.key == PeerInfo::key()
                && let Some(metadata) = &entry.value
                && PeerInfo::decode(metadata).is_none()
                && let Some(warning) = self.incompatibility(delta.owner, metadata)
            {
                self.problems.warn(warning, now);
            }
        }
    }

    fn incompatibility(&self, peer: PeerId, metadata: &[u8]) -> Option<Warning> {
        let (nickname, version) = PeerInfo::decode_name_and_version(metadata)?;
        let message = format!(
            "{} runs version {}, whose records version {} cannot use, so names, ports and \
             addresses may not be shared with it",
            nickname.escape_debug(),
            version.escape_debug(),
            self.config.version
        );
        let remedy = "run `weave launch` with the later version on all hosts";
        let warning = Warning::new(Code::HOST_INCOMPATIBLE, message, remedy);
        Some(warning.about(peer).outage().local())
    }
}
