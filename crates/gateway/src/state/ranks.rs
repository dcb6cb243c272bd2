//! Gives new claims their [ranks](crate::record::Claim::rank).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weave_common::types::SegmentId;

use super::ports::Publication;
use crate::label::PublishedPort;

/// How long a service keeps its rank after its last container has gone.
pub(super) const RETURN_TIMEOUT: Duration = Duration::from_secs(60);

/// A service that claims a port, or has recently done so.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Claimant {
    port: PublishedPort,
    segment: SegmentId,
    service: String,
    rank: u64,
}

/// The recent claimants, each with the time at which it is forgotten.
#[derive(Debug, Default)]
pub(crate) struct Ranks(BTreeMap<Claimant, Instant>);

/// Returns the services that claim ports. This includes services that are waiting for a port, which
/// would otherwise start over with the lowest rank.
pub(super) fn current_claimants(all: &[Publication<'_>]) -> Vec<Claimant> {
    let mut claimants = Vec::new();
    for publication in all {
        claimants.push(Claimant {
            port: publication.port,
            segment: publication.segment.clone(),
            service: publication.service.to_owned(),
            rank: publication.rank,
        });
    }
    claimants
}

impl Ranks {
    /// Restores the [claimants](Self::claimants) that a previous daemon has known.
    pub(crate) fn new(claimants: BTreeSet<Claimant>, now: Instant) -> Self {
        let until = now + RETURN_TIMEOUT;
        Self(
            claimants
                .into_iter()
                .map(|claimant| (claimant, until))
                .collect(),
        )
    }

    /// Remembers the `current` claimants, and forgets those that have not returned.
    pub(crate) fn update(&mut self, current: Vec<Claimant>, now: Instant) {
        self.0.retain(|_, until| now < *until);
        for claimant in current {
            self.0.insert(claimant, now + RETURN_TIMEOUT);
        }
    }

    pub(crate) fn claimants(&self) -> BTreeSet<Claimant> {
        self.0.keys().cloned().collect()
    }

    /// Returns the rank for a new claim of a service.
    pub(super) fn for_claim(
        &self,
        all: &[Publication<'_>],
        segment: &SegmentId,
        service: &str,
        port: PublishedPort,
    ) -> u64 {
        let mut rivals = Vec::new();
        for other in all.iter().filter(|other| other.port.overlaps(&port)) {
            if (other.segment, other.service) != (segment, service) {
                rivals.push(other);
            } else if other.port == port {
                return other.rank;
            }
        }

        // A service that restarts or changes its entry regains its rank, ahead of the rivals that
        // were waiting. It does not displace a rival that claimed the port while it was free,
        // because ranks start over at that point.
        for claimant in self.0.keys() {
            if (&claimant.segment, &*claimant.service) == (segment, service)
                && claimant.port.overlaps(&port)
                && rivals
                    .iter()
                    .all(|rival| claimant.rank < rival.rank || rival.has_failed())
            {
                return claimant.rank;
            }
        }

        let highest = rivals.iter().map(|rival| rival.rank).max();
        highest.unwrap_or(0).saturating_add(1)
    }
}
