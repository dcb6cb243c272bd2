//! Gives new claims their [ranks](super::record::Claim::rank).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::label::Port;
use super::ports::Publication;
use crate::common::types::SegmentId;

/// How long a service without containers can return and get its port back.
pub(super) const RETURN_TIMEOUT: Duration = Duration::from_secs(60);

/// A service that has a port, or has recently had it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Holder {
    port: Port,
    segment: SegmentId,
    service: String,
    rank: u64,
}

/// The recent holders of ports, each with the time at which it is forgotten.
#[derive(Debug, Default)]
pub(super) struct Ranks(BTreeMap<Holder, Instant>);

/// Returns the services that have their ports.
pub(super) fn current_holders(all: &[Publication<'_>]) -> Vec<Holder> {
    let mut holders = Vec::new();
    for publication in all.iter().filter(|other| other.winner.is_none()) {
        holders.push(Holder {
            port: publication.port,
            segment: publication.segment.clone(),
            service: publication.service.to_owned(),
            rank: publication.rank,
        });
    }
    holders
}

impl Ranks {
    /// Restores the [holders](Self::holders) that a previous daemon has known.
    pub(super) fn new(holders: BTreeSet<Holder>, now: Instant) -> Self {
        let until = now + RETURN_TIMEOUT;
        Self(holders.into_iter().map(|holder| (holder, until)).collect())
    }

    /// Remembers the `current` holders, and forgets those that have not returned.
    pub(super) fn update(&mut self, current: Vec<Holder>, now: Instant) {
        self.0.retain(|_, until| now < *until);
        for holder in current {
            self.0.insert(holder, now + RETURN_TIMEOUT);
        }
    }

    pub(super) fn holders(&self) -> BTreeSet<Holder> {
        self.0.keys().cloned().collect()
    }

    /// Returns the rank for a new claim of a service.
    pub(super) fn for_claim(
        &self,
        all: &[Publication<'_>],
        segment: &SegmentId,
        service: &str,
        port: Port,
    ) -> u64 {
        let mut rivals = Vec::new();
        for other in all.iter().filter(|other| other.port.overlaps(&port)) {
            if (other.segment, other.service) != (segment, service) {
                rivals.push(other.rank);
            } else if other.port == port {
                return other.rank;
            }
        }

        // A service that restarts or changes its entry stays ahead of those that were waiting, but
        // not of those that have got their ports freely, because their ranks have started over.
        for holder in self.0.keys() {
            if (&holder.segment, &*holder.service) == (segment, service)
                && holder.port.overlaps(&port)
                && rivals.iter().all(|rank| holder.rank < *rank)
            {
                return holder.rank;
            }
        }
        rivals.into_iter().max().unwrap_or(0).saturating_add(1)
    }
}
