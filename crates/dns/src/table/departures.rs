//! Remembers the services whose containers have just stopped.
//!
//! While a project's only `api` restarts, its clients must not get another project's `api`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_common::types::SegmentId;

use super::Entry;
use crate::owners::claim::project_of_name;

/// How long a service counts as restarting. Docker waits for at most a minute between two attempts.
const RETENTION: Duration = Duration::from_secs(120);

/// When a service last lost a container, by its name, its segment and its project.
#[derive(Debug, Default)]
pub(super) struct Departures {
    times: BTreeMap<[String; 3], Instant>,
    pruned_at: Option<Instant>,
}

impl Departures {
    /// Notes an entry that has been removed.
    pub(super) fn note(&mut self, entry: &Entry<'_>, now: Instant) {
        let project = project_of_name(entry.name, entry.service);
        let (Some(project), Some(segment)) = (project, entry.segment) else {
            return;
        };
        let key = [entry.name, segment, project].map(str::to_owned);
        self.times.insert(key, now);

        if self.pruned_at.is_none_or(|at| now >= at + RETENTION) {
            self.times.retain(|_, at| now < *at + RETENTION);
            self.pruned_at = Some(now);
        }
    }

    /// Returns whether a service of `project` has recently had the name.
    pub(super) fn has(&self, name: &str, segment: &SegmentId, project: &str, now: Instant) -> bool {
        let key = [name, segment.as_str(), project].map(str::to_owned);
        self.times.get(&key).is_some_and(|at| now < *at + RETENTION)
    }
}
