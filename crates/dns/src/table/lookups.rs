//! Remembers which shared names this host's containers have resolved, and on which segment.
//!
//! Projects on a proxy's network often have services of the same name. That misleads nobody until a
//! client resolves the name there.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use weave_common::types::SegmentId;

/// How long a lookup is remembered. A client with a connection pool makes few.
const RETENTION: Duration = Duration::from_secs(3600);

/// The time of the latest lookup, by tree key and segment.
#[derive(Debug, Default)]
pub(crate) struct Lookups(Mutex<BTreeMap<String, BTreeMap<SegmentId, Instant>>>);

impl Lookups {
    pub(super) fn note(&self, key: &str, segment: &SegmentId, now: Instant) {
        let mut all = self.0.lock();
        match all.get_mut(key) {
            Some(segments) => drop(segments.insert(segment.clone(), now)),
            None => drop(all.insert(key.to_owned(), [(segment.clone(), now)].into())),
        }
    }

    /// Forgets the old lookups, and returns the tree keys and segments of the others.
    pub(crate) fn recent(&self, now: Instant) -> Vec<(String, SegmentId)> {
        let mut recent = Vec::new();
        self.0.lock().retain(|key, segments| {
            segments.retain(|_, at| now.duration_since(*at) < RETENTION);
            recent.extend(segments.keys().map(|one| (key.clone(), one.clone())));
            !segments.is_empty()
        });
        recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_forgotten_once_clients_stop_using_it() {
        let (lookups, web, start) = (
            Lookups::default(),
            SegmentId::of_name("web"),
            Instant::now(),
        );
        lookups.note("api", &web, start);
        lookups.note("db", &web, start);
        lookups.note("api", &web, start + RETENTION / 2);
        assert_eq!(lookups.recent(start + RETENTION), [("api".to_owned(), web)]);
    }
}
