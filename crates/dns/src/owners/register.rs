//! The best known claim to each name, as a sans-IO state machine.
//!
//! This is a last-writer-wins register for each name, ordered by [`Claim::rank`]. Hosts that have
//! heard of the same claims therefore agree, in whatever order they heard of them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tracing::info;
use weave_common::types::{PeerId, SegmentId};

use super::claim::{Claim, Key};

/// How long a claim keeps the age with which it has met a rival. If both went on ageing while their
/// records cross, each host could take its own for the older one.
const AGE_FREEZE: Duration = Duration::from_secs(5);

/// The most free names that are remembered, for hosts that return with an earlier claim.
pub(super) const MAX_FREE: usize = 1024;

/// The most claims that are remembered for hosts that the mesh no longer knows.
const MAX_ORPHANS: usize = 8192;

/// The claims by name, and then by segment. No segment is the empty string.
type Claims = BTreeMap<String, BTreeMap<String, Vec<Held>>>;

/// The claims that hold, as far as this host knows.
#[derive(Debug, Default)]
pub(crate) struct Register {
    claims: Claims,
    /// The keys of the claims that [are given](Claim::is_given).
    given: BTreeSet<Key>,
    free: usize,
    /// The keys whose claim has changed since the last [`poll_changes`](Self::poll_changes).
    changes: BTreeSet<Key>,
}

#[derive(Debug)]
struct Held {
    claim: Claim,
    /// When the claim had the age that it states.
    dated: Instant,
    frozen_until: Option<Instant>,
}

impl Held {
    fn age(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.dated).as_millis();
        let elapsed = elapsed.try_into().unwrap_or(u64::MAX);
        self.claim.age.saturating_add(elapsed)
    }

    /// Raises the stated age to `age`, and keeps what this host has measured beyond that.
    fn raise_age(&mut self, age: u64, now: Instant) {
        let gain = Duration::from_millis(age.saturating_sub(self.claim.age));
        self.claim.age = self.claim.age.max(age);
        self.dated = self.dated.checked_add(gain).map_or(now, |at| at.min(now));
    }
}

impl Register {
    /// Returns the claims to a name on a segment, of all projects and including the free ones.
    pub(crate) fn at(&self, name: &str, segment: Option<&str>) -> impl Iterator<Item = &Claim> {
        let by_segment = self.claims.get(name);
        let held = by_segment.and_then(|all| all.get(segment.unwrap_or_default()));
        held.into_iter().flatten().map(|held| &held.claim)
    }

    /// Returns the claims that [overlap](Key::overlaps) `key`, including the free ones.
    pub(super) fn around<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = &'a Claim> {
        let segment = key.segment.as_ref().map(SegmentId::as_str);
        let claims = self.at(key.name.as_str(), segment);
        claims.filter(|claim| claim.key.overlaps(key))
    }

    /// Like [`around`](Self::around), without the free ones.
    pub(super) fn owners<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = &'a Claim> {
        self.around(key).filter(|claim| !claim.is_free())
    }

    /// Returns the claim with exactly this key.
    pub(super) fn get<'a>(&'a self, key: &'a Key) -> Option<&'a Claim> {
        self.around(key).find(|claim| claim.key == *key)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Claim> {
        self.held().map(|held| &held.claim)
    }

    /// Returns the claims to the names that were given to a service.
    pub(super) fn given(&self) -> impl Iterator<Item = &Claim> {
        self.given.iter().filter_map(|key| self.get(key))
    }

    /// Returns all claims with the age that they have `now`.
    pub(super) fn aged(&self, now: Instant) -> Vec<Claim> {
        let aged = |held: &Held| Claim {
            age: held.age(now),
            ..held.claim.clone()
        };
        self.held().map(aged).collect()
    }

    /// Returns the age that the claim with this key has `now`.
    pub(super) fn age(&self, key: &Key, now: Instant) -> u64 {
        let by_segment = self.claims.get(key.name.as_str());
        let held = by_segment.and_then(|all| all.get(segment_of(key)));
        let found = held.into_iter().flatten().find(|one| one.claim.key == *key);
        found.map_or(0, |held| held.age(now))
    }

    /// Adds a claim, unless a better one is known. If it is known already, only its owner
    /// (`is_firsthand`) can change its description.
    pub(super) fn merge(&mut self, claim: Claim, is_firsthand: bool, now: Instant) {
        let by_segment = self.claims.entry(claim.key.name.to_string()).or_default();
        let all = by_segment.entry(segment_of(&claim.key).to_owned());
        let all = all.or_default();

        if let Some(known) = all.iter_mut().find(|one| one.claim.is_same_as(&claim)) {
            let before = known.claim.clone();
            known.raise_age(claim.age, now);
            if is_firsthand {
                let age = known.claim.age;
                known.claim = Claim { age, ..claim };
            }
            if known.claim != before {
                self.changes.insert(before.key);
            }
            return;
        }

        let mut has_met_rival = false;
        let mut is_outranked = false;
        for rival in all.iter_mut().filter(|one| one.claim.competes_with(&claim)) {
            let is_tied = rival.claim.epoch == claim.epoch;
            if is_tied && rival.frozen_until.is_none_or(|until| until <= now) {
                rival.raise_age(rival.age(now), now);
                rival.frozen_until = Some(now + AGE_FREEZE);
                self.changes.insert(rival.claim.key.clone());
            }
            has_met_rival |= is_tied;
            is_outranked |= rival.claim.rank() > claim.rank();
        }
        if is_outranked {
            return;
        }

        for Held { claim: loser, .. } in all.extract_if(.., |one| one.claim.competes_with(&claim)) {
            if !loser.is_free() && !claim.is_free() && loser.host != claim.host {
                info!(name = %claim.key.name, from = %loser.host, to = %claim.host, "a name has moved");
            }
            self.free -= usize::from(loser.is_free());
            self.given.remove(&loser.key);
            self.changes.insert(loser.key);
        }

        self.free += usize::from(claim.is_free());
        if claim.is_given() {
            self.given.insert(claim.key.clone());
        }
        self.changes.insert(claim.key.clone());
        all.push(Held {
            claim,
            dated: now,
            frozen_until: has_met_rival.then(|| now + AGE_FREEZE),
        });
    }

    /// Takes the keys whose claim has changed or gone.
    pub(super) fn poll_changes(&mut self, now: Instant) -> BTreeSet<Key> {
        if self.free > MAX_FREE {
            self.trim(Claim::is_free, MAX_FREE, now);
        }
        std::mem::take(&mut self.changes)
    }

    /// Limits the claims of the hosts that have vanished without being removed.
    pub(super) fn trim_orphans(&mut self, is_known: impl Fn(PeerId) -> bool, now: Instant) {
        let is_orphan = |claim: &Claim| !claim.is_free() && !is_known(claim.host);
        self.trim(is_orphan, MAX_ORPHANS, now);
    }

    /// Keeps the `limit` youngest of the selected claims, in equal numbers for each host. A host that
    /// makes up names therefore displaces only its own.
    fn trim(&mut self, is_selected: impl Fn(&Claim) -> bool, limit: usize, now: Instant) {
        let mut selected = Vec::from_iter(self.held().filter(|held| is_selected(&held.claim)));
        selected.sort_by_key(|held| held.age(now));

        let mut counts = BTreeMap::<PeerId, usize>::new();
        let mut ranked = Vec::new();
        for held in selected {
            let count = counts.entry(held.claim.host).or_default();
            *count += 1;
            ranked.push((*count, &held.claim.key));
        }
        ranked.sort_by_key(|(count, _)| Reverse(*count));
        ranked.truncate(ranked.len().saturating_sub(limit));

        for key in Vec::from_iter(ranked.into_iter().map(|(_, key)| key.clone())) {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: Key) {
        let Some(by_segment) = self.claims.get_mut(key.name.as_str()) else {
            return;
        };
        if let Some(all) = by_segment.get_mut(segment_of(&key)) {
            for held in all.extract_if(.., |held| held.claim.key == key) {
                self.free -= usize::from(held.claim.is_free());
            }
            if all.is_empty() {
                by_segment.remove(segment_of(&key));
            }
        }
        if by_segment.is_empty() {
            self.claims.remove(key.name.as_str());
        }

        self.given.remove(&key);
        self.changes.insert(key);
    }

    fn held(&self) -> impl Iterator<Item = &Held> {
        self.claims.values().flat_map(BTreeMap::values).flatten()
    }
}

fn segment_of(key: &Key) -> &str {
    key.segment.as_ref().map_or("", SegmentId::as_str)
}
