//! The ring states, reachability and evictions of the other peers.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_common::types::PeerId;

use super::ledger::Ledger;
use crate::electorate::Electorate;
use crate::ring::{Epoch, Incarnation, PeerRingState, View};
use crate::state::{Entry, State, StoredPeerState};

/// The other peers, as seen from this one.
#[derive(Debug)]
pub(super) struct Peers {
    view: View,
    /// The ring states from earlier epochs that are not in the view. Each may be that of a peer which
    /// has been taken over since.
    doubtful: BTreeMap<PeerId, PeerRingState>,
    /// Whether a ring state has changed since the view was last persisted.
    view_dirty: bool,
    /// Peers whose ring state has yet to be processed.
    changed: BTreeSet<PeerId>,
    /// Peers whose ring state was loaded from disk and has not been received since startup.
    silent: BTreeSet<PeerId>,
    /// In ascending order. A tree would take twice the memory in a large ring.
    reachable: Vec<PeerId>,
    /// Peers that have responded to an eviction check since this peer started to leave.
    responded: BTreeSet<PeerId>,
    /// When each peer became unreachable, or when the daemon started.
    unreachable_since: BTreeMap<PeerId, Instant>,
    /// Peers that an operator or the swarm has removed on this host.
    evicted: BTreeSet<PeerId>,
    /// Peers whose latest record does not follow from the ring state in the view. Either the record
    /// is an old one, or the peer has lost some of its past.
    forgetful: BTreeSet<PeerId>,
    /// Reachable peers that cannot write their journals, with the last revision that each published.
    unwritable: BTreeMap<PeerId, u64>,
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
            doubtful: BTreeMap::new(),
            view_dirty: false,
            reachable: Vec::new(),
            responded: BTreeSet::new(),
            unreachable_since: BTreeMap::new(),
            evicted: BTreeSet::new(),
            forgetful: BTreeSet::new(),
            unwritable: BTreeMap::new(),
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

    /// Handles a received ring state. Returns whether there is anything new to process.
    pub(super) fn merge(
        &mut self,
        state: &State,
        owner: PeerId,
        peer_state: PeerRingState,
    ) -> bool {
        self.silent.remove(&owner);
        self.doubtful.remove(&owner);
        let incarnation = peer_state.incarnation(owner);
        if incarnation == state.incarnation() {
            return false;
        }

        // The others' ranges fit the past that they know, so that is what a takeover must start from.
        self.forgetful.remove(&owner);
        if let Some(known) = self.view.of(owner).map(|known| known.recollection())
            && known.is_lost_by(peer_state.generation, peer_state.revision, peer_state.run())
            && owner != state.owner
        {
            self.forgetful.insert(owner);
            if known.generation == peer_state.generation {
                return false;
            }
        }

        // Epochs of different rings are not comparable.
        let mut order = Ordering::Equal;
        if state.ring_id() == Some(peer_state.ring_id) {
            order = peer_state.epoch.cmp(&state.epoch());
        }
        match order {
            // A later epoch overrides this peer's evictions.
            Ordering::Greater => self.insert(owner, peer_state),
            _ if state.removed.contains(&incarnation) => false,
            Ordering::Equal => self.insert(owner, peer_state),
            Ordering::Less if state.epoch().spares(peer_state.epoch, peer_state.joined) => {
                self.insert(owner, peer_state)
            }
            // Others may own whatever the peer has acquired since this epoch began without it.
            Ordering::Less if self.view.get(&incarnation).is_some() => false,
            Ordering::Less => {
                self.doubtful.insert(owner, peer_state);
                true
            }
        }
    }

    /// Handles the end of a peer's record. It keeps its ranges in this ring until they are taken over.
    pub(super) fn handle_withdrawn(&mut self, state: &State, owner: PeerId) {
        self.doubtful.remove(&owner);
        let latest = self.view.of(owner).map(|peer_state| peer_state.ring_id);
        if let Some(own) = state.ring_id()
            && latest.is_some_and(|ring_id| ring_id != own)
        {
            self.view
                .extract(|one, peer_state| one.peer == owner && peer_state.ring_id != own);
        }
    }

    /// Drops the ring states that peers had in other rings, before they joined this one.
    pub(super) fn drop_merged(&mut self, state: &State) {
        let is_foreign = |peer_state: &PeerRingState| Some(peer_state.ring_id) != state.ring_id();

        let mut merged = Vec::new();
        for (incarnation, _) in self.view.iter().filter(|(_, one)| is_foreign(one)) {
            let latest = self.view.of(incarnation.peer);
            if latest.is_some_and(|latest| !is_foreign(latest)) {
                merged.push(*incarnation);
            }
        }
        for incarnation in merged {
            self.view.remove(&incarnation);
        }
    }

    /// Iterates over the peers that may have lost some of their past.
    pub(super) fn forgetful(&self) -> impl Iterator<Item = PeerId> {
        self.forgetful.iter().copied()
    }

    pub(super) fn is_forgetful(&self, peer: PeerId) -> bool {
        self.forgetful.contains(&peer)
    }

    /// Records that a peer has been unable to write its journal since it published `revision`.
    pub(super) fn set_unwritable(&mut self, peer: PeerId, revision: u64) {
        if self.is_reachable(peer) {
            self.unwritable.insert(peer, revision);
        }
    }

    /// Returns whether a peer cannot write its journal. It publishes a new revision once it can.
    pub(super) fn is_unwritable(&self, peer: PeerId) -> bool {
        let stalled_at = self.unwritable.get(&peer);
        let latest = self.view.of(peer).map(|latest| latest.revision);
        stalled_at.is_some_and(|stalled_at| latest.is_some_and(|latest| latest <= *stalled_at))
    }

    /// Returns whether a peer is able to consent to a takeover.
    pub(super) fn can_consent(&self, peer: PeerId) -> bool {
        self.is_reachable(peer) && !self.is_unwritable(peer)
    }

    /// Moves the doubtful ring states into the view whose peers have evidently not been taken over:
    /// they are listed as absent, or have a slot that no other peer has.
    pub(super) fn admit_doubtful(&mut self, state: &State) {
        let Some(ring_info) = &state.ring_info else {
            return;
        };

        let view = &self.view;
        let is_unowned = |slot: &u16| {
            !ring_info.slots.contains(slot) && !view.iter().any(|(_, one)| one.slots.contains(slot))
        };
        let is_member = |peer: &PeerId, peer_state: &mut PeerRingState| {
            let incarnation = peer_state.incarnation(*peer);
            let is_absent = state.electorates.current.absent.contains_key(&incarnation);
            let is_initial = peer_state.epoch == Epoch::default();
            !state.removed.contains(&incarnation)
                && (is_absent || (is_initial && peer_state.slots.iter().any(is_unowned)))
        };
        for (peer, peer_state) in Vec::from_iter(self.doubtful.extract_if(.., is_member)) {
            self.insert(peer, peer_state);
        }
    }

    fn insert(&mut self, owner: PeerId, peer_state: PeerRingState) -> bool {
        let has_changed = self.view.merge(owner, peer_state);
        if has_changed {
            self.view_dirty = true;
            self.changed.insert(owner);
        }
        has_changed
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

    /// Marks the peers with unfinished transfers, claims or proposals for reprocessing. These can
    /// become unblocked without an update from that peer.
    pub(super) fn reprocess_unfinished(&mut self, state: &State) {
        for transfer in &state.transfers {
            self.changed.insert(transfer.to.peer);
        }

        for (peer, peer_state) in self.view.latest() {
            let has_proposal = peer_state.electorates.len() > 1;
            if peer == state.owner || is_unfinished(peer_state) || has_proposal {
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

    /// Doubts the ring states from before the epoch that this peer has entered as a newcomer.
    pub(super) fn enter_epoch(&mut self, state: &State) {
        let is_earlier = |_: &_, other: &PeerRingState| {
            Some(other.ring_id) == state.ring_id() && other.epoch < state.epoch()
        };
        self.doubtful.extend(self.view.extract(is_earlier));
        self.invalidate();
    }

    /// Drops the absent peers that a `chosen` electorate no longer names, unless they have returned to
    /// this epoch. A peer that was spared may have skipped the epoch that evicted them.
    pub(super) fn drop_evicted(&mut self, state: &State, chosen: &Electorate) {
        for incarnation in state.electorates.current.dropped_by(chosen) {
            let peer_state = self.view.get(incarnation);
            if peer_state.is_some_and(|peer_state| peer_state.epoch < state.epoch()) {
                self.remove(*incarnation);
            }
        }
    }

    /// Drops an incarnation whose ranges have been taken over.
    pub(super) fn remove(&mut self, incarnation: Incarnation) {
        self.view.remove(&incarnation);
        if self.view.of(incarnation.peer).is_none() {
            self.evicted.remove(&incarnation.peer);
            self.silent.remove(&incarnation.peer);
            self.forgetful.remove(&incarnation.peer);
        }
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = &PeerId> {
        self.reachable.iter()
    }

    pub(super) fn is_reachable(&self, peer: PeerId) -> bool {
        self.reachable.binary_search(&peer).is_ok()
    }

    /// Returns whether a peer is reachable, and its ring state is not merely the persisted one.
    pub(super) fn is_current(&self, peer: PeerId) -> bool {
        self.is_reachable(peer) && !self.silent.contains(&peer)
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
        if let Err(index) = self.reachable.binary_search(&peer) {
            self.reachable.insert(index, peer);
        }
        self.unreachable_since.remove(&peer);
        self.evicted.remove(&peer);
    }

    pub(super) fn set_unreachable(&mut self, peer: PeerId, now: Instant) {
        if let Ok(index) = self.reachable.binary_search(&peer) {
            self.reachable.remove(index);
        }
        self.responded.remove(&peer);
        self.unwritable.remove(&peer);
        self.unreachable_since.entry(peer).or_insert(now);
    }

    /// Starts the timers of the peers and voters that have never been reachable, and drops those of
    /// the peers that are no longer in the ring.
    pub(super) fn update_timers(&mut self, state: &State, now: Instant) {
        let voters = state
            .electorates
            .current
            .voters
            .iter()
            .map(|voter| voter.peer);
        let members = self.ring_peers(state).map(|(peer, _)| peer).chain(voters);

        let mut timers = BTreeMap::new();
        for peer in members.filter(|peer| *peer != state.owner && !self.is_reachable(*peer)) {
            timers.insert(
                peer,
                self.unreachable_since.get(&peer).copied().unwrap_or(now),
            );
        }
        self.unreachable_since = timers;
    }

    /// Returns for how long a peer has been unreachable.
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

    /// Returns whether no reachable peer has unfinished work, and the view is persisted.
    pub(super) fn is_idle(&self) -> bool {
        let is_busy = |(peer, peer_state)| is_unfinished(peer_state) && self.is_reachable(peer);
        !self.view_dirty && !self.view.latest().any(is_busy)
    }
}

fn is_unfinished(peer_state: &PeerRingState) -> bool {
    !peer_state.held.is_empty() || !peer_state.transfers.is_empty()
}
