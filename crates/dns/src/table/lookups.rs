//! Remembers which names this host's containers have resolved, and on which segment.
//!
//! Neither a name that several projects have nor a copy that stands by matters until a client resolves
//! the name.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use weave_common::types::SegmentId;

/// How long a lookup is remembered. A client with a connection pool makes few.
const RETENTION: Duration = Duration::from_secs(3600);

/// The time of the latest lookup, by name and segment.
#[derive(Debug, Default)]
pub(crate) struct Lookups(Mutex<BTreeMap<String, BTreeMap<SegmentId, Instant>>>);

impl Lookups {
    pub(crate) fn note(&self, key: &str, segment: &str, now: Instant) {
        let mut all = self.0.lock();
        if let Some(at) = all.get_mut(key).and_then(|known| known.get_mut(segment)) {
            *at = now;
        } else if let Ok(segment) = SegmentId::parse(segment) {
            all.entry(key.to_owned()).or_default().insert(segment, now);
        }
    }

    /// Forgets the old lookups, and returns the names and segments of the others.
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
        lookups.note("api", web.as_str(), start);
        lookups.note("db", web.as_str(), start);
        lookups.note("api", web.as_str(), start + RETENTION / 2);
        assert_eq!(lookups.recent(start + RETENTION), [("api".to_owned(), web)]);
    }
}
