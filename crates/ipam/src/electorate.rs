//! The hosts that vote on takeovers, and those that they have found to be absent.
//!
//! `allocator/voting.rs` describes the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::clock::Reading;
use super::incarnation::Incarnation;

/// The voters of a ring at some time. The default is the first, in which each slot has a vote.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Electorate {
    /// Increases with every proposal.
    pub number: u64,
    /// The incarnations that have a vote. If none of them is left, the slots vote instead.
    pub voters: BTreeSet<Incarnation>,
    /// The incarnations that cannot renew their leases.
    pub absent: BTreeMap<Incarnation, Absence>,
}

/// The uninterrupted absence of an incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Absence {
    /// The number of the first electorate that has listed it.
    pub since: u64,
    /// A lower bound for its duration, when the electorate was proposed.
    pub duration: Duration,
}

/// The electorates that a peer must respect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Electorates {
    /// The latest that is known to have been chosen.
    pub current: Electorate,
    /// The later ones that this peer has accepted, oldest first. Any of them may have been chosen.
    pub accepted: Vec<Electorate>,
    /// For how long this peer had known `current` at that reading of its clock.
    age: Option<(Duration, Reading)>,
}

impl Electorate {
    /// Returns whether an incarnation is a voter or absent.
    pub(crate) fn names(&self, incarnation: &Incarnation) -> bool {
        self.voters.contains(incarnation) || self.absent.contains_key(incarnation)
    }

    /// Iterates over the absent incarnations that a `later` electorate does not name. Each has either
    /// returned or been taken over.
    pub(crate) fn dropped_by<'a>(
        &'a self,
        later: &'a Self,
    ) -> impl Iterator<Item = &'a Incarnation> {
        self.absent.keys().filter(|absent| !later.names(absent))
    }

    /// Returns whether this electorate lists an absence that the one with this `number` did not.
    pub(crate) fn has_absence_after(&self, number: u64) -> bool {
        self.absent.values().any(|absence| absence.since > number)
    }

    /// Returns whether this electorate lists `incarnation` with the absence that began at `since`.
    pub(crate) fn continues(&self, incarnation: &Incarnation, since: u64) -> bool {
        let absence = self.absent.get(incarnation);
        absence.is_some_and(|absence| absence.since == since)
    }
}

impl Electorates {
    /// Iterates over the current electorate and the accepted ones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Electorate> {
        [&self.current].into_iter().chain(&self.accepted)
    }

    /// Returns the number of the latest one.
    pub(crate) fn last_number(&self) -> u64 {
        self.accepted.last().unwrap_or(&self.current).number
    }

    /// Makes a chosen electorate the current one.
    pub(crate) fn adopt(&mut self, chosen: &Electorate, clock: Reading) {
        self.accepted.retain(|one| one.number > chosen.number);
        self.current = chosen.clone();
        self.age = Some((Duration::ZERO, clock));
    }

    /// Returns a lower bound for the time since the current electorate was chosen.
    ///
    /// Only the uptime counts, because a wall clock that jumps must not hasten a takeover.
    pub(crate) fn age(&self, clock: Reading) -> Duration {
        match self.age {
            Some((age, at)) if at.boot == clock.boot => {
                age + clock.uptime.saturating_sub(at.uptime)
            }
            Some((age, _)) => age,
            None => Duration::ZERO,
        }
    }

    /// Records the age, so that it survives a reboot.
    pub(crate) fn record_age(&mut self, clock: Reading) {
        let is_earlier = |(_, at): (_, Reading)| at.boot == clock.boot && clock.uptime < at.uptime;
        if !self.age.is_some_and(is_earlier) {
            self.age = Some((self.age(clock), clock));
        }
    }
}
