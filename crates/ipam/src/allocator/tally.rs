//! Counts the votes of a group of peers.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::peers::Peers;
use crate::electorate::{Absence, Electorate};
use crate::ring::{Incarnation, PeerRingState, count_slots};
use crate::state::State;

/// A group that includes this peer, and every electorate that its members may have helped to choose.
#[derive(Debug)]
pub(super) struct Tally<'a> {
    state: &'a State,
    /// The slots of the other members.
    others: BTreeMap<Incarnation, &'a BTreeSet<u16>>,
    electorates: BTreeSet<&'a Electorate>,
}

impl<'a> Tally<'a> {
    /// Returns the group of this peer alone.
    pub(super) fn of_self(state: &'a State) -> Self {
        Self {
            state,
            others: BTreeMap::new(),
            electorates: state.electorates.iter().collect(),
        }
    }

    /// Returns the group of this peer and the reachable ones.
    pub(super) fn of_reachable(state: &'a State, peers: &'a Peers) -> Self {
        Self::of(state, peers, |other, _| peers.is_current(other.peer))
    }

    /// Returns the group of this peer and those that `includes` selects.
    pub(super) fn of(
        state: &'a State,
        peers: &'a Peers,
        includes: impl Fn(&Incarnation, &PeerRingState) -> bool,
    ) -> Self {
        let current = state.electorates.current.number;
        let mut tally = Self::of_self(state);

        for (peer, peer_state) in peers.ring_peers(state) {
            // A peer that is ahead has voted in electorates that this one does not know.
            let incarnation = peer_state.incarnation(peer);
            let is_in_step = peer_state.epoch == state.epoch() && peer_state.electorate <= current;
            if is_in_step && includes(&incarnation, peer_state) {
                tally.others.insert(incarnation, &peer_state.slots);
                let later = peer_state.electorates.iter();
                tally
                    .electorates
                    .extend(later.filter(|one| one.number > current));
            }
        }
        tally
    }

    /// Returns whether no other group can outvote this one, in any of its electorates.
    pub(super) fn has_half(&self) -> bool {
        self.electorates.iter().all(|one| self.share(one).is_ge())
    }

    /// Returns whether this group outvotes all other peers, in each of its electorates.
    pub(super) fn has_majority(&self) -> bool {
        self.electorates.iter().all(|one| self.share(one).is_gt())
    }

    /// Returns whether `proposal` is chosen if all members have accepted it.
    pub(super) fn chooses(mut self, proposal: &Electorate) -> bool {
        self.electorates.retain(|one| one.number <= proposal.number);

        // The proposer may have missed an electorate in which an absent host has renewed its lease.
        for (incarnation, absence) in &proposal.absent {
            let mut earlier = self.electorates.iter().filter(|one| **one != proposal);
            let is_new = absence.since == proposal.number;
            if !is_new && !earlier.all(|one| one.continues(incarnation, absence.since)) {
                return false;
            }
        }
        self.has_majority()
    }

    /// Returns the absence of an incarnation in the current electorate, unless another may have
    /// ended it.
    pub(super) fn absence(&self, incarnation: &Incarnation) -> Option<Absence> {
        let absence = *self.state.electorates.current.absent.get(incarnation)?;
        let mut electorates = self.electorates.iter();
        let continues = electorates.all(|one| one.continues(incarnation, absence.since));
        continues.then_some(absence)
    }

    /// Returns whether any electorate lists this peer as absent.
    pub(super) fn misses_self(&self) -> bool {
        let me = self.state.incarnation();
        self.electorates
            .iter()
            .any(|one| one.absent.contains_key(&me))
    }

    /// Returns the number of the latest electorate.
    pub(super) fn last_number(&self) -> u64 {
        self.electorates.last().map_or(0, |last| last.number)
    }

    /// Iterates over the other members that have a vote in any electorate.
    pub(super) fn other_voters(&self) -> impl Iterator<Item = Incarnation> {
        let has_vote = |(member, slots): &(&Incarnation, &&BTreeSet<u16>)| {
            let mut electorates = self.electorates.iter();
            electorates.any(|one| self.state.has_vote(one, member, slots))
        };
        self.others
            .iter()
            .filter(has_vote)
            .map(|(member, _)| *member)
    }

    /// Compares the votes of the members with those of all other peers.
    fn share(&self, electorate: &Electorate) -> Ordering {
        let Some(ring_info) = &self.state.ring_info else {
            return Ordering::Less;
        };

        let me = self.state.incarnation();
        let is_member = |voter: &&Incarnation| **voter == me || self.others.contains_key(voter);
        let mut votes = self.state.voters(electorate).filter(is_member).count();
        let mut total = self.state.voters(electorate).count();

        // All peers know the number of slots, and each slot has exactly one owner.
        if total == 0 {
            let slots = self.others.values().copied().chain([&ring_info.slots]);
            votes = count_slots(ring_info.total, slots);
            total = ring_info.total.into();
        }
        (votes * 2).cmp(&total)
    }
}
