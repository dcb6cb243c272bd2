//! Ring bootstrap: single-decree Paxos over replicated records.
//!
//! Each voter publishes one record with its highest promised ballot and its last accepted value.
//! Both are monotonic, so any conclusion drawn from a mix of stale records was true at some point,
//! which is all that Paxos requires. Records are persisted before they are published.
//!
//! The value is the list of initial peers. Each initial peer receives one slot of every ring
//! subnet.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;

use crate::ring::Incarnation;

/// Maximum number of initial peers. Other peers obtain their ranges by transfer.
const MAX_INITIAL_PEERS: usize = 32;

/// A Paxos ballot number. The proposer's ID makes it unique.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// Increases with each attempt. Never less than the generation number of the proposer's
    /// incarnation.
    pub round: u64,
    /// The peer that made the proposal.
    pub proposer: [u8; 16],
}

/// The Paxos state that one peer publishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PaxosRecord {
    /// The generation number of the peer's incarnation. An initial peer that loses its state also
    /// loses its slot.
    pub generation: u64,
    /// The peer's main range. Votes for a different range are ignored.
    pub range: IpNet,
    /// Whether the peer votes; observers do not.
    pub is_voter: bool,
    /// The number of voting peers that this peer expects.
    pub expected: u16,
    /// Whether a request on the peer is waiting for the ring.
    pub wanted: bool,
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The last ballot and value accepted.
    pub accepted: Option<(Ballot, Vec<Incarnation>)>,
}

/// This peer's view of the Paxos round.
#[derive(Debug)]
pub(super) struct PaxosState {
    me: PeerId,
    /// This peer's own record. Its votes have been persisted.
    pub own: PaxosRecord,
    others: BTreeMap<PeerId, PaxosRecord>,
    /// Whether a peer without a vote has published a record for the same range.
    has_observer: bool,
}

impl PaxosState {
    /// Creates a view that contains only this peer's record.
    pub(super) fn new(me: PeerId, own: PaxosRecord) -> Self {
        Self {
            me,
            own,
            others: BTreeMap::new(),
            has_observer: false,
        }
    }

    /// Updates another peer's record, or removes it if `record` is `None`.
    pub(super) fn observe(&mut self, peer: PeerId, record: Option<PaxosRecord>) {
        let is_observer = |record: &PaxosRecord| !record.is_voter && record.range == self.own.range;
        self.has_observer |= peer != self.me && record.as_ref().is_some_and(is_observer);

        // Beyond that, an observer's record only matters while it is waiting for the ring.
        if let Some(record) = record
            && peer != self.me
            && (record.is_voter || record.wanted)
        {
            self.others.insert(peer, record);
        } else {
            self.others.remove(&peer);
        }
    }

    /// Returns the voters known so far.
    pub(super) fn voters(&self) -> BTreeSet<PeerId> {
        self.votes().map(|(peer, _)| peer).collect()
    }

    /// Returns the peers whose votes do not count because they are configured with another range.
    pub(super) fn voters_with_other_range(&self) -> impl Iterator<Item = (PeerId, IpNet)> {
        self.others
            .iter()
            .filter(|(_, record)| record.is_voter && record.range != self.own.range)
            .map(|(peer, record)| (*peer, record.range))
    }

    /// Iterates over the lists of initial peers that the voters have accepted.
    pub(super) fn accepted_values(&self) -> impl Iterator<Item = &[Incarnation]> {
        self.votes()
            .filter_map(|(_, record)| record.accepted.as_ref())
            .map(|(_, value)| value.as_slice())
    }

    /// Returns the quorum size: a majority of the expected or the known voters, whichever is
    /// larger.
    pub(super) fn quorum(&self) -> usize {
        let expected = usize::from(self.own.expected).max(self.voters().len());
        expected / 2 + 1
    }

    /// Returns whether any voter has made a proposal.
    pub(super) fn has_proposal(&self) -> bool {
        self.votes()
            .any(|(_, record)| record.promised != Ballot::default())
    }

    /// Returns whether a request on any peer is waiting for the ring, or an observer may need it after
    /// the voters have died.
    pub(super) fn is_wanted(&self) -> bool {
        self.has_observer || self.own.wanted || self.others.values().any(|record| record.wanted)
    }

    /// Returns the initial peers, once a quorum has accepted them in the same ballot.
    pub(super) fn decided(&self) -> Option<Vec<Incarnation>> {
        let mut counts: BTreeMap<&(Ballot, Vec<Incarnation>), usize> = BTreeMap::new();
        for (_, record) in self.votes() {
            if let Some(accepted) = &record.accepted {
                *counts.entry(accepted).or_default() += 1;
            }
        }

        counts
            .into_iter()
            .find(|(_, count)| *count >= self.quorum())
            .map(|((_, value), _)| value.clone())
    }

    /// Returns this voter's next record in response to the others' votes, or `None` if it is
    /// unchanged.
    ///
    /// Records take the place of Paxos's messages: a promise also acts as the `prepare` request for
    /// its ballot, and an accepted value as the `accept` request.
    pub(super) fn respond(&self) -> Option<PaxosRecord> {
        if !self.own.is_voter {
            return None;
        }
        let last_accepted = self.own.accepted.as_ref().map(|(ballot, _)| *ballot);

        // Phase 1b: promise the highest ballot that any voter has seen.
        let mut next = self.own.clone();
        for (_, record) in self.other_votes() {
            next.promised = next.promised.max(record.promised);
        }

        // Phase 2b: accept a newer value, unless that would break the promise.
        let acceptable = self
            .other_votes()
            .filter_map(|(_, record)| record.accepted.as_ref())
            .filter(|(ballot, _)| *ballot >= next.promised && Some(*ballot) > last_accepted)
            .max_by_key(|(ballot, _)| *ballot);
        if let Some((ballot, value)) = acceptable {
            next.promised = *ballot;
            next.accepted = Some((*ballot, value.clone()));
            return Some(next);
        }
        if next.promised != self.own.promised {
            return Some(next);
        }

        // Phase 2a: this peer's own ballot is still the highest, so choose its value, but only
        // once.
        if self.is_own(&next.promised) && last_accepted != Some(next.promised) {
            let value = self.choose_value(next.promised)?;
            next.accepted = Some((next.promised, value));
            return Some(next);
        }
        None
    }

    /// Starts a proposal with a ballot above all known ones. Returns `None` if this peer is not a
    /// voter or knows too few voters for a quorum.
    pub(super) fn propose(&self) -> Option<PaxosRecord> {
        if !self.own.is_voter || self.voters().len() < self.quorum() {
            return None;
        }

        let rounds = self.votes().map(|(_, record)| record.promised.round);
        let next_round = rounds.max().unwrap_or_default().checked_add(1)?;

        let mut next = self.own.clone();
        next.promised = Ballot {
            // The lower bound tells this incarnation's ballots from those of earlier ones.
            round: next_round.max(self.own.generation),
            proposer: *self.me.as_bytes(),
        };
        Some(next)
    }

    /// Returns whether the current incarnation proposed `ballot`.
    ///
    /// Other peers may still advertise promises to an earlier incarnation, whose use of them has
    /// been lost.
    fn is_own(&self, ballot: &Ballot) -> bool {
        ballot.proposer == *self.me.as_bytes() && ballot.round >= self.own.generation
    }

    /// Returns the value to propose in `ballot`, or `None` until a quorum has promised that ballot.
    fn choose_value(&self, ballot: Ballot) -> Option<Vec<Incarnation>> {
        let promises: Vec<&PaxosRecord> = self
            .votes()
            .map(|(_, record)| record)
            .filter(|record| record.promised == ballot)
            .collect();
        if promises.len() < self.quorum() {
            return None;
        }

        // A value that was accepted earlier may have been decided, so the latest one must be kept.
        let latest = promises
            .iter()
            .filter_map(|record| record.accepted.as_ref())
            .max_by_key(|(ballot, _)| *ballot);
        match latest {
            Some((_, value)) => Some(value.clone()),
            None => Some(self.fresh_value()),
        }
    }

    /// Lists this peer and as many other voters as may be initial peers, in ascending order.
    fn fresh_value(&self) -> Vec<Incarnation> {
        let others = self.other_votes().take(MAX_INITIAL_PEERS - 1);
        let mut initial_peers: Vec<Incarnation> = others
            .chain([(self.me, &self.own)])
            .map(|(peer, record)| Incarnation {
                peer,
                generation: record.generation,
            })
            .collect();

        initial_peers.sort();
        initial_peers
    }

    /// Iterates over the records of the other voters that have the same main range.
    fn other_votes(&self) -> impl Iterator<Item = (PeerId, &PaxosRecord)> {
        self.others
            .iter()
            .filter(|(_, record)| record.is_voter && record.range == self.own.range)
            .map(|(&peer, record)| (peer, record))
    }

    /// Iterates over the records that count, including this peer's own unless it is an observer.
    fn votes(&self) -> impl Iterator<Item = (PeerId, &PaxosRecord)> {
        let own = self.own.is_voter.then_some((self.me, &self.own));
        self.other_votes().chain(own)
    }
}
