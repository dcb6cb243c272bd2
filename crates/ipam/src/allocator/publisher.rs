//! Publishes this peer's Paxos record and ring state when they change.

use super::context::Context;
use super::voting::is_sole_witness;
use crate::paxos::PaxosRecord;
use crate::ring::PeerRingState;
use crate::wire;

/// The records that this peer has last published.
#[derive(Debug, Default)]
pub(super) struct Publisher {
    votes: Option<PaxosRecord>,
    ring_state: Option<PeerRingState>,
}

impl Publisher {
    /// Publishes new votes and a new revision of the ring state. With `refresh`, also publishes
    /// changes to the fields that may lag behind.
    pub(super) fn publish(&mut self, cx: &mut Context, votes: PaxosRecord, refresh: bool) {
        let has_new_state = self.update_ring_state(cx, refresh);
        if !has_new_state && self.votes.as_ref() == Some(&votes) {
            return;
        }

        let mut records = vec![(wire::PAXOS_KEY, wire::encode(&votes))];
        if let Some(ring_state) = &self.ring_state {
            records.push((wire::RING_STATE_KEY, wire::encode_ring_state(ring_state)));
        }
        cx.ledger.publish(records.into_iter().collect());
        self.votes = Some(votes);
    }

    /// Returns whether the ring state has changed.
    fn update_ring_state(&mut self, cx: &Context, refresh: bool) -> bool {
        let state = cx.state();
        let published = self.ring_state.as_ref();

        // Building the ring state visits every address in use, so avoid it where possible.
        let is_revision_published = published.is_some_and(|published| {
            published.generation == state.generation && published.revision == state.revision
        });
        if is_revision_published && !refresh {
            return false;
        }
        let Some(mut peer_state) = cx.own_ring_state() else {
            return false;
        };

        if peer_state.electorates.is_empty() && is_sole_witness(cx) {
            peer_state.electorates = [state.electorates.current.clone()].into();
        }

        // The sequence number advances only if some other field has changed.
        peer_state.sequence = published.map_or(0, |published| published.sequence);
        if published == Some(&peer_state) {
            return false;
        }
        peer_state.sequence += 1;

        self.ring_state = Some(peer_state);
        true
    }
}
