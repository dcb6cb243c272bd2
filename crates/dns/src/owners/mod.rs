//! Keeps a name that has led to data on one host from leading to any other.
//!
//! These invariants hold on every host that has heard of a claim. `tests/mesh_sim/owners.rs` checks
//! them.
//!
//! 1. A claimed name leads only to the containers that its claim admits. The others stand by.
//! 2. Only an operator moves a claim. Of two first claims, made by hosts that knew nothing of each
//!    other, the one that has existed for longer holds.
//! 3. Data that has stood by takes no name unasked, even a free one.
//!
//! Every host stores all claims (`register.rs`), and helps to spread them (`gossip.rs`). From them, it
//! decides which names its own containers get (`judge.rs`), and it checks the names of other hosts
//! too, in case those have not heard the news. All of that is sans-IO. `shell.rs` adds the clock and
//! the disk.

mod admission;
pub(crate) mod claim;
mod gossip;
mod judge;
mod moves;
mod own;
pub(crate) mod record;
pub(crate) mod register;
mod report;
mod shell;
pub(crate) mod stored;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_common::types::{PeerId, SegmentId};
use weave_mesh::{MeshEvent, Records};

pub use self::admission::{NameTaken, NewContainer};
use self::gossip::Gossip;
pub use self::judge::{Duty, Profile};
pub use self::moves::{Move, MoveError, Target};
use self::own::Own;
use self::record::Candidate;
use self::register::Register;
pub use self::report::{Owner, Standby};
pub(crate) use self::shell::Storage;
pub use self::shell::Verdicts;
use self::stored::Memory;
use crate::answer::Zone;

/// The first and the longest interval between two saves that only update the ages of claims.
const CHECKPOINTS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(3600)];

/// What a [`Zone`] needs to keep its register up to date.
#[derive(Debug)]
pub(crate) struct Owners {
    me: PeerId,
    gossip: Gossip,
    own: Own,
    /// The IDs of the local containers that must be judged again. The empty ID stands for the names
    /// that were added for addresses.
    unjudged: BTreeSet<String>,
    /// The candidates that were last published.
    candidates: Option<Vec<Candidate>>,
    /// The segments of those, by name.
    withheld: BTreeMap<String, BTreeSet<SegmentId>>,
    /// Whether this host is being reset, and so claims nothing.
    is_leaving: bool,
    checkpoint: Instant,
    checkpoint_interval: Duration,
}

/// What has to be passed on after a change.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    pub(crate) claims: Option<Records>,
    pub(crate) names: Option<Records>,
    /// Whether [`Zone::memory`] has changed.
    pub(crate) must_save: bool,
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
    fn update_candidates(&mut self, register: &Register) -> bool {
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

    /// Returns when [`Zone::settle`] must be called, if nothing changes before.
    pub(crate) fn poll_timeout(&self) -> Instant {
        let deadlines = [self.gossip.poll_timeout(), self.own.poll_timeout()];
        deadlines
            .into_iter()
            .flatten()
            .fold(self.checkpoint, Instant::min)
    }
}

impl Zone {
    /// Restores what an earlier daemon has stored.
    pub(crate) fn restore(&mut self, memory: Memory, now: Instant) {
        for claim in memory.claims {
            self.table.register.merge(claim, false, now);
        }
        self.owners.own.restore(memory.holdings, memory.demotions);
    }

    /// Returns what must outlast a reboot.
    pub(crate) fn memory(&self, now: Instant) -> Memory {
        let (holdings, demotions) = self.owners.own.stored();
        Memory {
            claims: self.table.register.aged(now),
            holdings,
            demotions,
        }
    }

    pub(crate) fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        let register = &mut self.table.register;
        self.owners.gossip.handle_mesh_event(&event, register, now);
        self.swarm.handle_mesh_event(&event);
        self.table.handle_mesh_event(event);
    }

    /// Notes that Docker no longer has the container with this ID.
    pub(crate) fn handle_removed(&mut self, id: &str, now: Instant) {
        self.owners.own.handle_removed(id, now);
        self.judge_all();
    }

    /// Frees this host's names because it is being reset, or claims them again if that was cancelled.
    pub(crate) fn set_leaving(&mut self, is_leaving: bool, now: Instant) {
        self.owners.is_leaving = is_leaving;
        if is_leaving {
            self.free_host(self.owners.me, now);
        }
        self.judge_all();
    }

    /// Has all local names judged again.
    pub(crate) fn judge_all(&mut self) {
        self.owners.unjudged.extend(self.local.ids());
        self.owners.unjudged.insert(String::new());
    }

    /// Draws the consequences of all changes since the last call, and of the time that has passed.
    pub(crate) fn settle(&mut self, now: Instant) -> Outputs {
        let mut outputs = Outputs::default();
        if now >= self.owners.checkpoint {
            let Owners { gossip, .. } = &self.owners;
            if self.owners.checkpoint_interval == CHECKPOINTS[1] {
                let register = &mut self.table.register;
                register.trim_orphans(|peer| gossip.knows(peer), now);
            }
            self.schedule_checkpoint(self.owners.checkpoint_interval * 2, now);
            outputs.must_save = true;
        }

        // A verdict can make or free a claim, which in turn concerns the other containers.
        let mut changed = BTreeSet::new();
        let mut has_judged = false;
        loop {
            self.owners.own.expire(&mut self.table.register, now);
            let changes = self.table.register.poll_changes(now);
            if !changes.is_empty() {
                let Owners { me, own, .. } = &mut self.owners;
                own.follow(&changes, &self.table.register, *me, now);
                self.judge_all();
            } else if self.owners.unjudged.is_empty() {
                break;
            }

            changed.extend(changes);
            for id in std::mem::take(&mut self.owners.unjudged) {
                self.judge(&id, now);
                has_judged = true;
            }
        }

        outputs.must_save |= !changed.is_empty();
        if self.owners.own.poll_changed() {
            self.schedule_checkpoint(CHECKPOINTS[0], now);
            outputs.must_save = true;
        }

        let register = &self.table.register;
        let has_new_claims = self.owners.gossip.update(changed, register, now);
        let has_new_candidates = (has_judged || self.owners.candidates.is_none())
            && self.owners.update_candidates(register);
        if has_new_claims || has_new_candidates {
            let candidates = self.owners.candidates.as_deref().unwrap_or_default();
            outputs.claims = Some(self.owners.gossip.records(candidates));
        }

        outputs.names = self.poll_names();
        outputs
    }

    fn schedule_checkpoint(&mut self, interval: Duration, now: Instant) {
        self.owners.checkpoint_interval = interval.min(CHECKPOINTS[1]);
        self.owners.checkpoint = now + self.owners.checkpoint_interval;
    }

    /// Updates this host's entries in the table. Returns their records if they are to be published.
    fn poll_names(&mut self) -> Option<Records> {
        if !(self.local.poll_changed() | std::mem::take(&mut self.must_publish)) {
            return None;
        }
        let records = self.local.records();
        let records: Records = records.iter().chain(self.swarm.records()).collect();
        self.table.set_local(records.clone());

        // Until Docker has listed its containers, other hosts keep the names of the previous daemon.
        self.table.is_complete().then_some(records)
    }
}
