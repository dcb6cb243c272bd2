//! The ring states, reachability and evictions of the other peers.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_common::types::PeerId;

use super::ledger::Ledger;
use crate::ring::{Epoch, Incarnation, PeerRingState, View, count_slots};
use crate::state::{Entry, State, StoredPeerState};

/// The other peers, as seen from this one.
#[derive(Debug)]
pub(super) struct Peers {
    view: View,
    /// Whether a ring state has changed since the view was last persisted.
    view_dirty: bool,
    /// Peers whose ring state has yet to be processed.
    changed: BTreeSet<PeerId>,
    /// Peers whose ring state was loaded from disk and has not been received since startup.
    silent: BTreeSet<PeerId>,
    reachable: BTreeSet<PeerId>,
    /// Peers that have responded to an eviction check since this peer started to leave.
    responded: BTreeSet<PeerId>,
    /// When each peer's takeover timeout started.
    unreachable_since: BTreeMap<PeerId, Instant>,
    /// Peers that an operator or the swarm has removed on this host.
    evicted: BTreeSet<PeerId>,
}

impl Peers {
    /// Loads the ring states that were persisted in `state`.
    pub(super) fn new(state: &State) -> Self {
        let mut view = View::default();
        for (incarnation, seen) in state.seen.iter() {
            if let Some(peer_state) = seen.peer_state() {
                view.merge(incarnation.peer, peer_state);
            }
        }

        Self {
            changed: view.latest().map(|(peer, _)| peer).collect(),
            silent: view.latest().map(|(peer, _)| peer).collect(),
            view,
            view_dirty: false,
            reachable: BTreeSet::new(),
            responded: BTreeSet::new(),
            unreachable_since: BTreeMap::new(),
            evicted: BTreeSet::new(),
        }
    }

    pub(super) fn view(&self) -> &View {
        &self.view
    }

    /// Iterates over the other peers of the ring of `state` and their latest ring states.
    pub(super) fn ring_peers(
        &self,
        state: &State,
    ) -> impl Iterator<Item = (PeerId, &PeerRingState)> {
        let me = state.owner;
        let ring_id = state.ring_id();
        self.view
            .latest()
            .filter(move |(peer, peer_state)| *peer != me && Some(peer_state.ring_id) == ring_id)
    }

    /// Returns a peer's nickname, or its short ID if it has published no ring state.
    pub(super) fn name(&self, peer: PeerId) -> String {
        match self.view.of(peer) {
            Some(peer_state) => peer_state.nickname.to_string(),
            None => peer.short(),
        }
    }

    /// Returns a peer's nickname and short ID, for the log.
    pub(super) fn label(&self, peer: PeerId) -> String {
        match self.view.of(peer) {
            Some(peer_state) => peer.called(&peer_state.nickname),
            None => peer.short(),
        }
    }

    /// Returns whether this peer and the peers that match `includes` own a majority of the slots.
    ///
    /// Slots serve as votes because all peers know their total, and each has exactly one owner.
    pub(super) fn is_majority(&self, state: &State, includes: impl Fn(PeerId) -> bool) -> bool {
        let Some(ring_info) = &state.ring_info else {
            return false;
        };

        // A reachable peer may have started a new incarnation since its state was persisted.
        let may_be_outdated = |peer| self.reachable.contains(&peer) && self.silent.contains(&peer);
        let slots_of_others = self
            .ring_peers(state)
            .filter(|(peer, _)| includes(*peer) && !may_be_outdated(*peer))
            .map(|(_, peer_state)| &peer_state.slots);

        let votes = count_slots(ring_info.total, slots_of_others.chain([&ring_info.slots]));
        votes * 2 > usize::from(ring_info.total)
    }

    /// Handles a received ring state. Returns whether the view changed.
    pub(super) fn merge(
        &mut self,
        state: &State,
        owner: PeerId,
        peer_state: PeerRingState,
        now: Instant,
    ) -> bool {
        self.silent.remove(&owner);

        let incarnation = peer_state.incarnation(owner);
        if incarnation == state.incarnation()
            || !self.should_merge(state, &incarnation, &peer_state)
        {
            return false;
        }

        // The peer may have only just joined, and the takeover timeout must not include the time
        // before that.
        if self.view.get(&incarnation).is_none() {
            self.restart_timeout(owner, now);
        }

        let has_changed = self.view.merge(owner, peer_state);
        if has_changed {
            self.view_dirty = true;
            self.changed.insert(owner);
        }
        has_changed
    }

    /// Returns whether a received ring state should be merged into the view.
    fn should_merge(
        &self,
        state: &State,
        incarnation: &Incarnation,
        peer_state: &PeerRingState,
    ) -> bool {
        let is_removed = state.removed.contains(incarnation);

        // Epochs of different rings are not comparable.
        if state.ring_id() != Some(peer_state.ring_id) {
            return !is_removed;
        }

        match peer_state.epoch.cmp(&state.epoch()) {
            // A later epoch overrides this peer's evictions.
            Ordering::Greater => true,
            Ordering::Equal => !is_removed,
            // The peer has yet to enter this epoch, and others may own whatever it has acquired
            // since the epoch began. Its earlier ranges are already known, unless it is an initial
            // peer whose state was never received.
            Ordering::Less => {
                let is_new = self.view.get(incarnation).is_none()
                    && !state.unconfirmed_removals.contains(incarnation);
                is_new && !is_removed && peer_state.epoch == Epoch::default()
            }
        }
    }

    /// Persists the ring states of the other peers.
    ///
    /// The copy is only needed if every peer that knows a state restarts, so it may lag slightly.
    /// It must be written before this peer drops its own record of the same ranges.
    pub(super) fn persist(&mut self, ledger: &mut Ledger) {
        let state = ledger.state();
        let Some(ring_id) = state.ring_id() else {
            return;
        };
        if !self.view_dirty {
            return;
        }
        self.view_dirty = false;

        let mut updates = Vec::new();
        for (incarnation, peer_state) in self.view.iter() {
            if incarnation.peer == state.owner || peer_state.ring_id != ring_id {
                continue;
            }

            let stored = state.seen.get(incarnation);
            if stored.is_none_or(|stored| stored.revision < peer_state.revision) {
                updates.push((*incarnation, StoredPeerState::of(peer_state)));
            }
        }

        if !updates.is_empty() {
            ledger.persist(Entry::StoredPeerState(updates));
        }
    }

    /// Takes the peers whose ring states must be processed.
    pub(super) fn take_changed(&mut self) -> BTreeSet<PeerId> {
        std::mem::take(&mut self.changed)
    }

    /// Marks the ring states of all peers for reprocessing.
    pub(super) fn reprocess_all(&mut self) {
        self.changed
            .extend(self.view.latest().map(|(peer, _)| peer));
    }

    /// Marks the peers with unfinished transfers or claims for reprocessing. These can become
    /// unblocked without an update from that peer.
    pub(super) fn reprocess_unfinished(&mut self, state: &State) {
        for transfer in &state.transfers {
            self.changed.insert(transfer.to.peer);
        }

        for (peer, peer_state) in self.view.latest() {
            if peer == state.owner || is_unfinished(peer_state) {
                self.changed.insert(peer);
            }
        }
    }

    /// Marks all ring states for processing and persisting again, after the durable state has lost
    /// their effects.
    pub(super) fn invalidate(&mut self) {
        self.reprocess_all();
        self.view_dirty = true;
    }

    /// Drops the ring states that `epoch` makes obsolete.
    pub(super) fn enter_epoch(&mut self, epoch: Epoch) {
        self.view
            .retain(|peer_state| peer_state.epoch == epoch || peer_state.epoch == Epoch::default());
        self.invalidate();
    }

    /// Drops an incarnation whose ranges have been taken over.
    pub(super) fn remove(&mut self, incarnation: Incarnation) {
        self.view.remove(&incarnation);
        if self.view.of(incarnation.peer).is_none() {
            self.evicted.remove(&incarnation.peer);
            self.unreachable_since.remove(&incarnation.peer);
        }
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = &PeerId> {
        self.reachable.iter()
    }

    pub(super) fn is_reachable(&self, peer: PeerId) -> bool {
        self.reachable.contains(&peer)
    }

    /// Returns whether a peer is reachable, and has responded since [`Self::clear_responses`].
    pub(super) fn has_responded(&self, peer: PeerId) -> bool {
        self.is_reachable(peer) && self.responded.contains(&peer)
    }

    pub(super) fn record_response(&mut self, peer: PeerId) {
        self.responded.insert(peer);
    }

    pub(super) fn clear_responses(&mut self) {
        self.responded.clear();
    }

    /// Marks a peer as reachable, which also cancels its eviction.
    pub(super) fn set_reachable(&mut self, peer: PeerId) {
        self.reachable.insert(peer);
        self.unreachable_since.remove(&peer);
        self.evicted.remove(&peer);
    }

    /// Marks a peer as unreachable, and starts its takeover timeout unless that is running.
    pub(super) fn set_unreachable(&mut self, peer: PeerId, now: Instant) {
        self.reachable.remove(&peer);
        self.unreachable_since.entry(peer).or_insert(now);
    }

    /// Starts the takeover timeout of the peers that have never been reachable.
    pub(super) fn start_timeouts(&mut self, state: &State, now: Instant) {
        let ring_peers = self.ring_peers(state).map(|(peer, _)| peer);
        let missing: Vec<PeerId> = ring_peers
            .filter(|peer| !self.is_reachable(*peer))
            .collect();
        for peer in missing {
            self.set_unreachable(peer, now);
        }
    }

    /// Restarts a peer's takeover timeout, if it is running.
    pub(super) fn restart_timeout(&mut self, peer: PeerId, now: Instant) {
        if let Some(since) = self.unreachable_since.get_mut(&peer) {
            *since = now;
        }
    }

    /// Returns for how long a peer's takeover timeout has been running.
    pub(super) fn unreachable_for(&self, peer: PeerId, now: Instant) -> Option<Duration> {
        Some(now.duration_since(*self.unreachable_since.get(&peer)?))
    }

    /// Records that an operator or the swarm has removed a peer. Returns whether this is new.
    pub(super) fn evict(&mut self, peer: PeerId) -> bool {
        self.evicted.insert(peer)
    }

    /// Returns whether the peer was removed on this host.
    pub(super) fn is_evicted_here(&self, peer: PeerId) -> bool {
        self.evicted.contains(&peer)
    }

    /// Returns whether an operator or the swarm has removed a peer, either on this host or on the
    /// peer itself.
    pub(super) fn is_evicted(&self, peer: PeerId) -> bool {
        self.evicted.contains(&peer)
            || self
                .view
                .of(peer)
                .is_some_and(|peer_state| peer_state.leaves)
    }

    /// Returns whether no peer is missing or has unfinished work, and the view is persisted.
    pub(super) fn is_idle(&self) -> bool {
        // A peer without a ring state has no ranges to take over.
        let mut missing = self.unreachable_since.keys().chain(&self.evicted);
        let is_peer_missing = missing.any(|peer| self.view.of(*peer).is_some());
        if self.view_dirty || is_peer_missing {
            return false;
        }

        !self
            .view
            .latest()
            .any(|(_, peer_state)| is_unfinished(peer_state))
    }
}

fn is_unfinished(peer_state: &PeerRingState) -> bool {
    !peer_state.held.is_empty() || !peer_state.transfers.is_empty()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ring::tests::any_peer_state;

    proptest! {
        #[test]
        fn only_a_peer_with_a_ring_state_is_missing(mut peer_state in any_peer_state()) {
            let [me, peer] = [1, 2].map(|n| PeerId::from_bytes([n; 16]));
            let mut peers = Peers::new(&State::new(me, peer_state.range, 1));
            let incarnation = peer_state.incarnation(peer);
            peer_state.held = Default::default();
            peer_state.transfers = Box::default();
            peers.view.merge(peer, peer_state);
            prop_assert!(peers.is_idle());

            peers.set_unreachable(peer, Instant::now());
            prop_assert!(!peers.is_idle());

            peers.remove(incarnation);
            prop_assert!(peers.is_idle());

            // A peer that leaves the ring disconnects only after its removal.
            peers.set_unreachable(peer, Instant::now());
            prop_assert!(peers.is_idle());
        }
    }
}
