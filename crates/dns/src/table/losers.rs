//! An index of the containers that have [lost a name](crate::claims).

use std::collections::BTreeMap;

use weave_common::types::{PeerId, SegmentId};

use crate::claims::record::{Defeat, Subject};

/// The hosts and subjects of the claims that have lost, by the tree key of their name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Losers(BTreeMap<String, Vec<(PeerId, Subject)>>);

impl Losers {
    pub(super) fn new<'a>(defeats: impl Iterator<Item = (String, &'a Defeat)>) -> Self {
        let mut losers = Self::default();
        for (key, defeat) in defeats {
            let of_name = losers.0.entry(key).or_default();
            of_name.push((defeat.loser, defeat.subject.clone()));
        }
        losers
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether any container has lost a name on `segment`.
    pub(crate) fn has_any(&self, key: &str, segment: &SegmentId) -> bool {
        let mut losers = self.0.get(key).into_iter().flatten();
        losers.any(|(_, subject)| subject.segment.as_ref() == Some(segment))
    }

    /// Returns whether the name record `id` of a host has lost a name.
    pub(crate) fn contains(
        &self,
        key: &str,
        segment: Option<&str>,
        host: PeerId,
        id: &[u8],
    ) -> bool {
        let Some(losers) = self.0.get(key) else {
            return false;
        };

        // The ID of an added name begins with that of its container.
        let holder = id.split(|byte| *byte == b'+').next().unwrap_or_default();
        losers.iter().any(|(loser, subject)| {
            *loser == host
                && subject.holder.as_bytes() == holder
                && subject.segment.as_ref().map(SegmentId::as_str) == segment
        })
    }
}
