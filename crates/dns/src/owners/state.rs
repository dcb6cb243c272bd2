//! The state with which a zone maintains its register.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_common::types::{PeerId, SegmentId};

use super::gossip::Gossip;
use super::own::Own;
use super::record::Candidate;
use super::register::Register;

/// The first and the longest interval between two saves that only update the ages of claims.
pub(super) const CHECKPOINTS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(3600)];

/// What a zone needs to keep its register up to date.
#[derive(Debug)]
pub(crate) struct Owners {
    pub(super) me: PeerId,
    pub(super) gossip: Gossip,
    pub(super) own: Own,
    /// The IDs of the local containers that must be judged again. The empty ID stands for the names
    /// that were added for addresses.
    pub(super) unjudged: BTreeSet<String>,
    /// The candidates that were last published.
    pub(super) candidates: Option<Vec<Candidate>>,
    /// The segments of those, by name.
    pub(super) withheld: BTreeMap<String, BTreeSet<SegmentId>>,
    /// Whether this host is being reset, and so claims nothing.
    pub(super) is_leaving: bool,
    pub(super) checkpoint: Instant,
    pub(super) checkpoint_interval: Duration,
}

impl Owners {
    pub(crate) fn new(me: PeerId, now: Instant) -> Self {
        Self {
            me,
            gossip: Gossip::new(me),
            own: Own::new(now),
            unjudged: BTreeSet::new(),
            candidates: None,
            withheld: BTreeMap::new(),
            is_leaving: false,
            checkpoint: now + CHECKPOINTS[0],
            checkpoint_interval: CHECKPOINTS[0],
        }
    }

    /// Notes that a local container has started, changed or stopped.
    pub(crate) fn handle_container(&mut self, id: &str) {
        self.unjudged.insert(id.to_owned());
    }

    /// Returns whether a local container, running or not, is denied a name.
    pub(crate) fn withholds(&self, name: &str, segment: &SegmentId) -> bool {
        let segments = self.withheld.get(name);
        segments.is_some_and(|segments| segments.contains(segment))
    }

    /// Returns the short IDs of the containers whose existence keeps a name on this host.
    pub(crate) fn holders(&self) -> BTreeSet<String> {
        self.own.containers()
    }

    /// Returns whether the candidates have changed.
    pub(super) fn update_candidates(&mut self, register: &Register) -> bool {
        let candidates = self.own.candidates(register, self.me);
        if self.candidates.as_ref() == Some(&candidates) {
            return false;
        }

        self.withheld.clear();
        for Candidate { key, .. } in &candidates {
            let segments = self.withheld.entry(key.name.to_string()).or_default();
            segments.extend(key.segment.clone());
        }
        self.candidates = Some(candidates);
        true
    }

    /// Returns when the zone must be settled, if nothing changes before.
    pub(crate) fn poll_timeout(&self) -> Instant {
        let deadlines = [self.gossip.poll_timeout(), self.own.poll_timeout()];
        deadlines
            .into_iter()
            .flatten()
            .fold(self.checkpoint, Instant::min)
    }

    pub(super) fn schedule_checkpoint(&mut self, interval: Duration, now: Instant) {
        self.checkpoint_interval = interval.min(CHECKPOINTS[1]);
        self.checkpoint = now + self.checkpoint_interval;
    }
}
