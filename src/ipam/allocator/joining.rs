//! How this peer comes by a ring: by voting on its birth, by being named as a founder, or by hearing
//! of one.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;

use crate::gather::Gather;
use crate::ipam::allocator::Core;
use crate::ipam::allocator::bootstrap::Ballots;
use crate::ipam::ring::{Epoch, Life, Lineage, Part, count_slots};
use crate::ipam::state::{Born, Entry, State};
use crate::ipam::{Config, Init};

/// How long a peer named as a founder listens for a former life of its own before it takes its
/// slot: the others may know what was given away of it.
const SEED_GRACE: Duration = Duration::from_secs(2);

/// The pause before a peer proposes how the ring is to be born, so that the others can turn up.
const PROPOSE_AFTER: Duration = Duration::from_millis(500);

/// How long an attempt takes, and how much longer for each elector: each answers, and all hear of it. Attempts
/// at the same time end each other.
const ATTEMPT: Duration = Duration::from_secs(1);
const ATTEMPT_PER_ELECTOR: Duration = Duration::from_millis(20);

/// How many electors propose one after the other at first; the others wait for a random time.
const TURNS: usize = 8;

impl Core {
    pub(crate) fn settle_birth(&mut self) {
        self.birth.own = ballots(&self.config, &self.state);
        if let Some(born) = &self.state.born {
            self.propose_at = None;
            if !born.settled {
                self.find_slot();
            }
            return;
        }
        self.birth.own.wanted = !self.pending.is_empty();
        if let Some((lineage, total, epoch)) = self.heard_of() {
            return self.join(lineage, total, epoch);
        }
        match self.config.init.clone() {
            Init::Seed(names) => self.settle_seed(&names),
            // It does not know how many votes decide, and hears of the ring from its members.
            Init::Observer => {}
            Init::Consensus { .. } => self.settle_votes(),
        }
    }

    fn settle_votes(&mut self) {
        let mut decided = self.birth.decided();
        // Once others have decided, one more vote is of no use, and all would hear of it.
        if decided.is_none()
            && let Some(next) = self.birth.respond()
        {
            self.vote(next);
            self.propose_at = None;
            decided = self.birth.decided();
        }
        if let Some(founders) = decided {
            let lineage = Lineage::of(&self.state.range, &names_of(&founders));
            return self.join(lineage, founders.len() as u16, Epoch::default());
        }
        match self.propose_at {
            Some(at) if at <= self.now => {
                self.propose_at = None;
                if let Some(next) = self.birth.propose() {
                    self.vote(next);
                    while let Some(next) = self.birth.respond() {
                        self.vote(next);
                    }
                }
                self.plan_proposal();
            }
            Some(_) => {}
            None => {
                self.plan_proposal();
                self.dirty |= self.propose_at.is_some_and(|at| at <= self.now);
            }
        }
    }

    fn plan_proposal(&mut self) {
        let alone = self.birth.own.expected == 1 && self.birth.electors().len() == 1;
        if alone {
            // Nobody else is expected, but somebody may turn up before anything is asked for.
            self.propose_at = self.birth.wanted().then_some(self.now);
        } else if self.birth.electors().len() >= self.birth.quorum() {
            self.propose_at = Some(self.now + PROPOSE_AFTER + self.turn());
        }
    }

    /// How long to leave it to other electors to propose. At first they take turns; once an attempt was made,
    /// chance decides, because whoever is first may not be able to bring it to its end.
    fn turn(&mut self) -> Duration {
        let electors = self.birth.electors();
        let count = electors.len().max(1);
        let attempt = ATTEMPT + ATTEMPT_PER_ELECTOR * count as u32;
        let me = self.config.me;
        let before = electors.iter().take_while(|peer| **peer < me).count();
        if before < TURNS && !self.birth.is_begun() {
            return attempt * before as u32;
        }
        self.rng
            .random_range(Duration::ZERO..attempt * count as u32)
    }

    fn vote(&mut self, next: Ballots) {
        self.persist(Entry::Vote(next.promised, next.accepted.clone()));
        self.birth.own = next;
        self.dirty = true;
    }

    fn settle_seed(&mut self, names: &[String]) {
        if self.now < self.started + SEED_GRACE {
            return;
        }
        let lineage = Lineage::of(&self.state.range, names);
        let slot = self.slot_of_seed(names);
        let taken = self
            .view
            .iter()
            .any(|(_, part)| slot.is_some_and(|slot| part.slots.contains(&slot)));
        self.begin(Born {
            lineage,
            epoch: Epoch::default(),
            total: names.len() as u16,
            slots: slot.filter(|_| !taken).into_iter().gather(),
            settled: true,
        });
    }

    /// The ring that others are in already, with its number of slots and its epoch.
    fn heard_of(&self) -> Option<(Lineage, u16, Epoch)> {
        let fits = |part: &&Part| part.range == self.state.range && part.slots_total > 0;
        let parts = self.view.latest().map(|(_, part)| part).filter(fits);
        let part = parts.min_by_key(|part| Reverse(part.epoch))?;
        if let Init::Seed(names) = &self.config.init {
            // Its own ring was named; what others have is another one.
            let is_other = part.lineage != Lineage::of(&self.state.range, names);
            let listens = self.now < self.started + SEED_GRACE;
            if is_other || listens || self.slot_of_seed(names).is_some() {
                return None;
            }
        }
        Some((part.lineage, part.slots_total, part.epoch))
    }

    fn slot_of_seed(&self, names: &[String]) -> Option<u16> {
        let (nickname, id) = (&self.config.nickname, self.config.me.to_string());
        let slot = names
            .iter()
            .position(|name| name == nickname || *name == id);
        slot.map(|slot| slot as u16)
    }

    fn join(&mut self, lineage: Lineage, total: u16, epoch: Epoch) {
        self.begin(Born {
            lineage,
            epoch,
            total,
            slots: BTreeSet::new(),
            settled: matches!(self.config.init, Init::Seed(_) | Init::Observer),
        });
        self.find_slot();
    }

    fn begin(&mut self, born: Born) {
        self.note_contact();
        self.persist(Entry::Born(born));
        // Parts that were heard before there was a ring have not been followed.
        self.follow_all();
        self.wait_for_space();
    }

    /// Looks for this peer among the ring's founders, who may become known after the ring.
    fn find_slot(&mut self) {
        let Some(born) = self.state.born.clone() else {
            return;
        };
        let (range, life) = (self.state.range, self.life());
        let founders = self
            .birth
            .founders_where(|founders| Lineage::of(&range, &names_of(founders)) == born.lineage);
        if founders.is_none() && !self.has_heard_of_all(&born) {
            return;
        }
        let mut founders = founders.iter().flatten();
        let slot = founders.position(|founder| *founder == life);
        let slots = born
            .slots
            .iter()
            .copied()
            .chain(slot.map(|slot| slot as u16));
        self.persist(Entry::Born(Born {
            slots: slots.gather(),
            settled: true,
            ..born
        }));
    }

    /// The votes to publish. The founders' names are part of them until every founder has taken its slot.
    pub(crate) fn votes_to_publish(&self) -> Ballots {
        let mut votes = self.birth.own.clone();
        let born = self.state.born.as_ref();
        if votes.accepted.is_some() && born.is_some_and(|born| self.has_heard_of_all(born)) {
            votes.accepted = None;
        }
        votes
    }

    /// Whether the owners of all slots are known.
    fn has_heard_of_all(&self, born: &Born) -> bool {
        let slots = self.members().map(|(_, part)| &part.slots);
        count_slots(born.total, slots.chain([&born.slots])) == usize::from(born.total)
    }
}

fn names_of(founders: &[Life]) -> Vec<String> {
    let name = |life: &Life| format!("{}/{}", life.peer, life.incarnation);
    founders.iter().map(name).collect()
}

pub(crate) fn ballots(config: &Config, state: &State) -> Ballots {
    let expected = match config.init {
        Init::Consensus { expected } => Some(expected),
        Init::Seed(_) | Init::Observer => None,
    };
    Ballots {
        incarnation: state.incarnation,
        range: state.range,
        elector: expected.is_some(),
        expected: expected.unwrap_or(1).max(1),
        wanted: false,
        promised: state.promised,
        accepted: state.accepted.clone(),
    }
}
