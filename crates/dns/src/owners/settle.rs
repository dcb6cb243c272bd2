//! Takes the inputs of a zone, and draws their consequences for claims, names and the disk.

use std::collections::BTreeSet;
use std::time::Instant;

use weave_mesh::{MeshEvent, Records};

use super::state::{CHECKPOINTS, Owners};
use super::stored::Memory;
use crate::answer::Zone;

/// What has to be passed on after a change.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    pub(crate) claims: Option<Records>,
    pub(crate) names: Option<Records>,
    /// Whether [`Zone::memory`] has changed.
    pub(crate) must_save: bool,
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
            self.owners
                .schedule_checkpoint(self.owners.checkpoint_interval * 2, now);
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
            self.owners.schedule_checkpoint(CHECKPOINTS[0], now);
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
