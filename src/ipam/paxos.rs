//! Ring bootstrap: single-decree Paxos over replicated records.
//!
//! Each elector publishes one record with its highest promised ballot and its last accepted value.
//! Both are monotonic, so any conclusion drawn from a mix of stale records was true at some point,
//! which is all that Paxos requires. Records are persisted before they are published.
//!
//! The value is the list of founders. Each founder receives one slot of every ring subnet.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::common::types::PeerId;
use crate::ipam::ring::Incarnation;

/// Maximum number of founders. Other peers obtain their ranges by transfer.
pub const MAX_FOUNDERS: usize = 32;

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
pub struct PaxosRecord {
    /// The generation number of the peer's incarnation. A founder that loses its state also loses
    /// its slot.
    pub generation: u64,
    /// The peer's main range. Votes for a different range are ignored.
    pub range: IpNet,
    /// Whether the peer votes; observers do not.
    pub elector: bool,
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
pub struct PaxosState {
    me: PeerId,
    /// This peer's own record. Its votes have been persisted.
    pub own: PaxosRecord,
    others: BTreeMap<PeerId, PaxosRecord>,
}

impl PaxosState {
    /// Creates a view that contains only this peer's record.
    pub fn new(me: PeerId, own: PaxosRecord) -> Self {
        Self {
            me,
            own,
            others: BTreeMap::new(),
        }
    }

    /// Updates another peer's record, or removes it if `paxos_record` is `None`.
    pub fn observe(&mut self, peer: PeerId, paxos_record: Option<PaxosRecord>) {
        match paxos_record {
            // An observer's record only matters while it is waiting for the ring.
            Some(paxos_record)
                if peer != self.me && (paxos_record.elector || paxos_record.wanted) =>
            {
                self.others.insert(peer, paxos_record)
            }
            _ => self.others.remove(&peer),
        };
    }

    /// Returns the electors known so far.
    pub fn electors(&self) -> BTreeSet<PeerId> {
        let others = self.relevant().map(|(peer, _)| peer);
        others.chain(self.own.elector.then_some(self.me)).collect()
    }

    /// Returns the peers whose votes do not count because they are configured with another range.
    pub fn electors_with_other_range(&self) -> impl Iterator<Item = (PeerId, IpNet)> {
        self.others
            .iter()
            .filter(|(_, paxos_record)| {
                paxos_record.elector && paxos_record.range != self.own.range
            })
            .map(|(peer, paxos_record)| (*peer, paxos_record.range))
    }

    /// Returns the first list of founders that any elector has accepted and that matches `fits`.
    pub fn founders_where(
        &self,
        fits: impl Fn(&[Incarnation]) -> bool,
    ) -> Option<Vec<Incarnation>> {
        self.voters()
            .filter_map(|(_, paxos_record)| paxos_record.accepted.as_ref())
            .find(|(_, value)| fits(value))
            .map(|(_, value)| value.clone())
    }

    /// Returns the quorum size: a majority of the expected or the known electors, whichever is
    /// larger.
    pub fn quorum(&self) -> usize {
        let expected = usize::from(self.own.expected).max(self.electors().len());
        expected / 2 + 1
    }

    /// Returns whether any elector has made a proposal.
    pub fn has_proposal(&self) -> bool {
        let mut voters = self.voters();
        voters.any(|(_, paxos_record)| paxos_record.promised != Ballot::default())
    }

    /// Returns whether a request on any peer is waiting for the ring.
    pub fn wanted(&self) -> bool {
        self.own.wanted || self.others.values().any(|paxos_record| paxos_record.wanted)
    }

    /// Returns the founders, once a quorum has accepted them in the same ballot.
    pub fn decided(&self) -> Option<Vec<Incarnation>> {
        let mut votes: BTreeMap<&(Ballot, Vec<Incarnation>), usize> = BTreeMap::new();
        for (_, paxos_record) in self.voters() {
            if let Some(accepted) = &paxos_record.accepted {
                *votes.entry(accepted).or_default() += 1;
            }
        }
        votes
            .into_iter()
            .find(|(_, count)| *count >= self.quorum())
            .map(|((_, value), _)| value.clone())
    }

    /// Returns this elector's next record in response to the others' votes, or `None` if it is
    /// unchanged.
    pub fn respond(&self) -> Option<PaxosRecord> {
        if !self.own.elector {
            return None;
        }
        let mut next = self.own.clone();
        if let Some(highest) = self.relevant().map(|(_, b)| b.promised).max() {
            next.promised = next.promised.max(highest);
        }
        let ours = self.own.accepted.as_ref().map(|(ballot, _)| *ballot);
        let newest = self
            .relevant()
            .filter_map(|(_, b)| b.accepted.as_ref())
            .filter(|(ballot, _)| *ballot >= next.promised && Some(*ballot) > ours)
            .max_by_key(|(ballot, _)| *ballot);
        if let Some((ballot, value)) = newest {
            next.promised = *ballot;
            next.accepted = Some((*ballot, value.clone()));
        } else if self.is_own(&next.promised)
            && ours != Some(next.promised)
            && next.promised == self.own.promised
        {
            let promised = |paxos_record: &PaxosRecord| paxos_record.promised == next.promised;
            let voters: Vec<_> = self.voters().filter(|(_, b)| promised(b)).collect();
            if voters.len() >= self.quorum() {
                let value = voters
                    .iter()
                    .filter_map(|(_, paxos_record)| paxos_record.accepted.as_ref())
                    .max_by_key(|(ballot, _)| *ballot)
                    .map_or_else(|| self.founders(), |(_, value)| value.clone());
                next.accepted = Some((next.promised, value));
            }
        }
        (next != self.own).then_some(next)
    }

    /// Starts a proposal with a ballot above all known ones. Returns `None` if this peer is not an
    /// elector or knows too few electors for a quorum.
    pub fn propose(&self) -> Option<PaxosRecord> {
        if !self.own.elector || self.electors().len() < self.quorum() {
            return None;
        }
        let highest = self
            .voters()
            .map(|(_, paxos_record)| paxos_record.promised.round)
            .max()
            .unwrap_or_default();
        let mut next = self.own.clone();
        next.promised = Ballot {
            round: highest.checked_add(1)?.max(self.own.generation),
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

    fn founders(&self) -> Vec<Incarnation> {
        let others = self.relevant().take(MAX_FOUNDERS - 1);
        let founders: BTreeSet<Incarnation> = others
            .chain([(self.me, &self.own)])
            .map(|(peer, paxos_record)| Incarnation {
                peer,
                generation: paxos_record.generation,
            })
            .collect();
        founders.into_iter().collect()
    }

    fn relevant(&self) -> impl Iterator<Item = (PeerId, &PaxosRecord)> {
        let fits = |paxos_record: &PaxosRecord| {
            paxos_record.elector && paxos_record.range == self.own.range
        };
        self.others
            .iter()
            .filter(move |(_, paxos_record)| fits(paxos_record))
            .map(|(&peer, paxos_record)| (peer, paxos_record))
    }

    fn voters(&self) -> impl Iterator<Item = (PeerId, &PaxosRecord)> {
        self.relevant()
            .chain(self.own.elector.then_some((self.me, &self.own)))
    }
}
