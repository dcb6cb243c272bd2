//! What a host knows about its own data: which keeps a name here, and which has stood by.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weave_common::lookup::short_id;
use weave_common::nicknames::short_list;
use weave_common::types::PeerId;

use super::claim::{Key, MOVE_STEP};
use super::record::Candidate;
use super::register::Register;

/// For how many milliseconds a name stays with its host after its last container was removed.
const IDLE_LIMIT: u64 = 24 * 3600 * 1000;

/// The most names that a host keeps without a container. Those that have served for the shortest time
/// are freed first.
pub(super) const MAX_IDLE: usize = 512;

/// The most [`Demotion`]s that a host keeps. It drops the oldest.
const MAX_DEMOTIONS: usize = 1024;

/// The most names of refused containers that a host offers for a move.
const MAX_REFUSED: usize = 64;

/// The data behind a name that this host owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holding {
    /// The epoch of the claim.
    pub(super) epoch: u64,
    /// The short IDs of the containers, running or not, that have served the name.
    pub(super) containers: BTreeSet<String>,
    /// For how many milliseconds of the daemon's running time there has been none.
    pub(super) idle: u64,
    /// Who has served the name last.
    pub(super) source: Source,
}

/// A container with its data, or the addresses of an added name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source {
    /// The service or, for a container without one, its name.
    pub(super) holder: String,
    pub(super) container: String,
    /// Its volumes and directories, as in `volume shop_data`.
    pub(super) data: BTreeSet<String>,
    /// Whether the name comes from `weave dns-add`.
    pub(super) is_added: bool,
}

/// Says that some data has stood by for a name, or has lost it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Demotion {
    pub(super) key: Key,
    pub(super) source: Source,
}

#[derive(Debug)]
pub(super) struct Own {
    holdings: BTreeMap<Key, Holding>,
    /// Oldest first.
    demotions: Vec<Demotion>,
    /// The names that the running containers are denied, by container ID.
    withheld: BTreeMap<String, Vec<Candidate>>,
    refused: VecDeque<Candidate>,
    /// Up to when the idle times have been counted.
    counted: Instant,
    has_changed: bool,
}

impl Source {
    pub(super) fn describe_data(&self) -> String {
        short_list(&self.data)
    }

    pub(super) fn candidate(&self, key: &Key, is_running: bool) -> Candidate {
        Candidate {
            key: key.clone(),
            holder: self.holder.clone(),
            container: self.container.clone(),
            data: self.describe_data(),
            is_added: self.is_added,
            is_running,
        }
    }
}

impl Own {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            holdings: BTreeMap::new(),
            demotions: Vec::new(),
            withheld: BTreeMap::new(),
            refused: VecDeque::new(),
            counted: now,
            has_changed: false,
        }
    }

    pub(super) fn restore(&mut self, holdings: Vec<(Key, Holding)>, demotions: Vec<Demotion>) {
        self.holdings = holdings.into_iter().collect();
        self.demotions = demotions;
    }

    pub(super) fn stored(&self) -> (Vec<(Key, Holding)>, Vec<Demotion>) {
        let holdings = self.holdings.clone().into_iter().collect();
        (holdings, self.demotions.clone())
    }

    /// Returns whether anything but the idle times has changed in what is [stored](Self::stored).
    pub(super) fn poll_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Follows the claims with these keys, which have changed.
    pub(super) fn follow(
        &mut self,
        changes: &BTreeSet<Key>,
        register: &Register,
        me: PeerId,
        now: Instant,
    ) {
        self.count_idle(now);
        for key in changes {
            let claim = register.get(key).filter(|claim| claim.is_owned_by(me));
            let epoch = claim.map(|claim| claim.epoch);
            if self.holdings.get(key).map(|holding| holding.epoch) == epoch {
                continue;
            }
            self.has_changed = true;

            // The data is outdated if another has had the name since, even if that is free again.
            if let Some(former) = self.holdings.remove(key) {
                let moved = former.epoch.saturating_add(MOVE_STEP);
                let mut others = register.around(key);
                if others.any(|one| one.epoch >= moved || (!one.is_free() && one.host != me)) {
                    self.demote(key, &former.source);
                }
            }
            if let Some(epoch) = epoch {
                let holding = Holding {
                    epoch,
                    containers: BTreeSet::new(),
                    idle: 0,
                    source: Source::default(),
                };
                self.holdings.insert(key.clone(), holding);
            }
        }
    }

    pub(super) fn holding(&self, key: &Key) -> Option<&Holding> {
        self.holdings.get(key)
    }

    /// Notes that a container serves a name of this host. Returns whether it speaks for the name,
    /// which the newest of several does.
    pub(super) fn hold(&mut self, key: &Key, id: &str, source: &Source) -> bool {
        let Some(holding) = self.holdings.get_mut(key) else {
            return false;
        };
        let is_new = holding.containers.insert(short_id(id).to_owned());
        if !is_new && holding.containers.len() > 1 {
            return false;
        }

        if is_new || holding.source != *source {
            holding.source = source.clone();
            holding.idle = 0;
            self.demotions.retain(|old| !old.key.overlaps(key));
            self.has_changed = true;
        }
        true
    }

    /// Notes that a container no longer has the names for which `is_gone` holds.
    pub(super) fn release(&mut self, id: &str, is_gone: impl Fn(&Key) -> bool, now: Instant) {
        self.count_idle(now);
        for (key, holding) in &mut self.holdings {
            if holding.containers.contains(short_id(id)) && is_gone(key) {
                holding.containers.remove(short_id(id));
                self.has_changed = true;
            }
        }
    }

    pub(super) fn handle_removed(&mut self, id: &str, now: Instant) {
        self.release(id, |_| true, now);
    }

    pub(super) fn containers(&self) -> BTreeSet<String> {
        let all = self.holdings.values().flat_map(|one| &one.containers);
        all.filter(|id| !id.is_empty()).cloned().collect()
    }

    /// Frees the names that have been without a container for too long, or of which there are too many.
    pub(super) fn expire(&mut self, register: &mut Register, now: Instant) {
        self.count_idle(now);
        let mut idle = Vec::from_iter(self.idle());
        let excess = idle.len().saturating_sub(MAX_IDLE);
        if excess > 0 {
            idle.sort_by_cached_key(|(key, one)| register.age(key, now).saturating_sub(one.idle));
        }

        for (position, (key, holding)) in idle.into_iter().enumerate() {
            if (position < excess || holding.idle >= IDLE_LIMIT)
                && let Some(claim) = register.get(key)
                && claim.epoch == holding.epoch
            {
                register.merge(claim.freed(), true, now);
            }
        }
    }

    /// Returns when the next name expires.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let longest = self.idle().map(|(_, holding)| holding.idle).max()?;
        Some(self.counted + Duration::from_millis(IDLE_LIMIT.saturating_sub(longest)))
    }

    fn idle(&self) -> impl Iterator<Item = (&Key, &Holding)> {
        let all = self.holdings.iter();
        all.filter(|(_, holding)| holding.containers.is_empty())
    }

    fn count_idle(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.counted).as_millis();
        let elapsed = u64::try_from(elapsed).unwrap_or(u64::MAX);
        if elapsed == 0 {
            return;
        }

        self.counted += Duration::from_millis(elapsed);
        for holding in self.holdings.values_mut() {
            if holding.containers.is_empty() {
                holding.idle = holding.idle.saturating_add(elapsed);
            }
        }
    }

    /// Notes that some data stands by for a name, or has lost it.
    pub(super) fn demote(&mut self, key: &Key, source: &Source) {
        let demotion = Demotion {
            key: key.clone(),
            source: source.clone(),
        };
        if source.data.is_empty() || self.demotions.contains(&demotion) {
            return;
        }

        self.demotions.push(demotion);
        let excess = self.demotions.len().saturating_sub(MAX_DEMOTIONS);
        self.demotions.drain(..excess);
        self.has_changed = true;
    }

    /// Returns the data that has stood by for a name.
    pub(super) fn demoted<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = &'a String> {
        let demotions = self.demotions.iter().filter(|one| one.key.overlaps(key));
        demotions.flat_map(|one| &one.source.data)
    }

    /// Replaces the names that a running container is denied.
    pub(super) fn set_withheld(&mut self, id: &str, withheld: Vec<Candidate>) {
        if withheld.is_empty() {
            self.withheld.remove(id);
        } else {
            self.withheld.insert(id.to_owned(), withheld);
        }
    }

    pub(super) fn withheld(&self, id: &str) -> &[Candidate] {
        self.withheld.get(id).map_or(&[], Vec::as_slice)
    }

    pub(super) fn handle_refused(&mut self, candidate: Candidate) {
        self.refused.retain(|old| *old != candidate);
        self.refused.push_front(candidate);
        self.refused.truncate(MAX_REFUSED);
    }

    /// Returns the containers to which a name could be moved, once for each name.
    pub(super) fn candidates(&self, register: &Register, me: PeerId) -> Vec<Candidate> {
        let demotions = self.demotions.iter();
        let demoted = demotions.map(|one| one.source.candidate(&one.key, false));
        let mut stopped = Vec::from_iter(demoted.chain(self.refused.iter().cloned()));
        stopped.retain(|one| !register.owners(&one.key).any(|c| c.admits(me, &one.holder)));

        let mut all = BTreeMap::new();
        let running = self.withheld.values().flatten().cloned();
        for candidate in stopped.into_iter().chain(running) {
            let id = (candidate.key.clone(), candidate.container.clone());
            all.insert(id, candidate);
        }
        all.into_values().collect()
    }
}
