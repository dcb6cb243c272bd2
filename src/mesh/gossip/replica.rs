//! The records of all peers as this one knows them.
//!
//! An owner numbers its changes; a replica at version `v` has the last change of every record up
//! to `v`. Taking in updates is therefore a matter of comparing positions: it does not matter in
//! which order, how often or by which way they come.
//!
//! An owner signs all its records as they are at one position. Whoever takes in a change checks that what
//! it then knows is what the owner signed; so it does not matter either who passed the change on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::message::{Delta, Digest, MAX_KEY_ID, MAX_VALUE, Position};
use super::owner::{OWNER_COST, Owner, RECORD_COST, size, summary};
use crate::gather::Gather;
use crate::mesh::Key;
use crate::mesh::signature::Signer;
use crate::types::PeerId;

/// How long the owner keeps a tombstone. Who was away for longer gets all records anew.
const TOMBSTONES_STAY: Duration = Duration::from_secs(600);

/// Most tombstones an owner keeps.
const MAX_TOMBSTONES: usize = 1024;

/// Most owners, so that a broken member cannot fill the memory.
const MAX_OWNERS: usize = 8192;

/// Most memory for what one neighbour tells, about itself and about others. A mesh of 200 hosts with
/// 200 containers each needs about a fifth of it.
const MAX_TOLD_BYTES: usize = 256 << 20;

/// The result of a delta.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Applied {
    /// All records of the delta were known.
    Known,
    /// The delta had new records.
    Updated {
        /// The position before the delta.
        before: Position,
        /// Records that look different than before.
        changes: Vec<(Key, Option<Bytes>)>,
        /// Whether the owner has left the mesh for good.
        forgotten: bool,
    },
    /// Records before the delta are missing.
    Gap,
    /// The delta is about this peer and knows more than this peer has said.
    Own(Position),
    /// The delta cannot be right, or is more than there is room for.
    Refused(String),
}

/// The records of all peers as this one knows them.
#[derive(Debug)]
pub struct Replica {
    own: PeerId,
    owners: BTreeMap<PeerId, Owner>,
    tombstones: VecDeque<(Instant, u64)>,
    /// How much memory is taken by what each neighbour told.
    told: BTreeMap<PeerId, usize>,
    signer: Option<Arc<Signer>>,
}

impl Replica {
    /// Knows of nobody but this peer, which has said nothing yet. Without a signer nothing is signed, and
    /// nothing is checked.
    pub fn new(own: PeerId, epoch: u64, signer: Option<Arc<Signer>>) -> Self {
        let owner = Owner::at(Position { epoch, version: 1 });
        Self {
            own,
            owners: [(own, owner)].into_iter().gather(),
            tombstones: VecDeque::new(),
            told: BTreeMap::new(),
            signer,
        }
    }

    /// How far the updates of this owner are known.
    pub(crate) fn position(&self, owner: PeerId) -> Position {
        self.owners
            .get(&owner)
            .map(|owner| owner.position)
            .unwrap_or_default()
    }

    /// All owners, those that are gone for good among them.
    pub(crate) fn positions(&self) -> impl Iterator<Item = (PeerId, Position)> {
        self.owners.iter().map(|(id, owner)| (*id, owner.position))
    }

    /// Whether there is anything of this owner: not unknown, not gone for good.
    pub(crate) fn contains(&self, owner: PeerId) -> bool {
        self.owners
            .get(&owner)
            .is_some_and(|owner| !owner.position.is_forgotten())
    }

    /// What a record says, if it is there.
    pub(crate) fn get(&self, owner: PeerId, key: &Key) -> Option<&[u8]> {
        self.owners.get(&owner)?.get(key)
    }

    /// All records that are there, of all owners.
    pub(crate) fn records(&self) -> impl Iterator<Item = (PeerId, Key, &[u8])> {
        self.owners
            .iter()
            .flat_map(|(id, owner)| owner.visible().map(move |(key, value)| (*id, key, value)))
    }

    /// How many records of an owner are there.
    pub(crate) fn count(&self, owner: PeerId) -> usize {
        self.owners.get(&owner).map_or(0, Owner::count)
    }

    /// The number of removed records of all owners that are still remembered, by kind.
    pub(crate) fn tombstones(&self) -> BTreeMap<u8, usize> {
        let mut tombstones = BTreeMap::new();
        for (kind, count) in self.owners.values().flat_map(Owner::tombstones) {
            *tombstones.entry(kind.0).or_default() += count;
        }
        tombstones
    }

    /// Sets or removes a record of this peer. Returns whether that changed anything.
    pub fn publish(&mut self, key: &Key, value: Option<&[u8]>, now: Instant) -> bool {
        let owner = self.owners.entry(self.own).or_default();
        if owner.get(key) == value {
            return false;
        }
        let version = owner.change(key, value);
        if value.is_none() {
            self.tombstones.push_back((now, version));
        }
        self.collect_tombstones(now);
        true
    }

    fn collect_tombstones(&mut self, now: Instant) {
        let owner = self.owners.entry(self.own).or_default();
        let mut collected = owner.collected();
        // Dropping some looks at all records, so it is not done for each one that is too many.
        let most = match self.tombstones.len() > MAX_TOMBSTONES {
            true => MAX_TOMBSTONES / 2,
            false => MAX_TOMBSTONES,
        };
        while let Some((since, version)) = self.tombstones.front() {
            let old = now.duration_since(*since) > TOMBSTONES_STAY;
            if !old && self.tombstones.len() <= most {
                break;
            }
            collected = *version;
            self.tombstones.pop_front();
        }
        owner.collect(collected);
    }

    /// Begins a new epoch of this peer, with all records that it has now.
    pub(crate) fn begin_epoch(&mut self, epoch: u64) {
        self.tombstones.clear();
        self.owners.entry(self.own).or_default().begin_again(epoch);
    }

    /// Takes in updates that the neighbour `from` told.
    pub(crate) fn apply(&mut self, delta: Delta, from: PeerId, now: Instant) -> Applied {
        let id = delta.owner;
        let before = self.account(id);
        let applied = self.take_in(delta, from, now);
        self.settle_account(id, before);
        applied
    }

    /// For whom the memory of an owner counts, and how much it is.
    fn account(&self, id: PeerId) -> Option<(PeerId, usize)> {
        let owner = self.owners.get(&id)?;
        Some((owner.told_by?, owner.cost()))
    }

    /// Counts what an owner takes now in place of what it took before.
    fn settle_account(&mut self, id: PeerId, before: Option<(PeerId, usize)>) {
        if let Some((teller, cost)) = before
            && let Some(told) = self.told.get_mut(&teller)
        {
            *told = told.saturating_sub(cost);
            if *told == 0 {
                self.told.remove(&teller);
            }
        }
        if let Some((teller, cost)) = self.account(id) {
            *self.told.entry(teller).or_default() += cost;
        }
    }

    fn take_in(&mut self, delta: Delta, from: PeerId, now: Instant) -> Applied {
        let theirs = Position {
            epoch: delta.epoch,
            version: delta.to,
        };
        if delta.owner == self.own {
            return match theirs > self.position(self.own) {
                true => Applied::Own(theirs),
                false => Applied::Known,
            };
        }
        let before = self.position(delta.owner);
        if theirs <= before {
            return Applied::Known;
        }
        let collected = self.owners.get(&delta.owner).map_or(0, Owner::collected);
        let same_life = before.epoch == delta.epoch && !before.is_forgotten();
        let afresh = self.is_afresh(&delta);
        if let Err(reason) = validate(&delta) {
            return Applied::Refused(reason);
        }
        if theirs.is_forgotten() {
            return self.apply_forgotten(delta.owner, theirs);
        }
        let known = self.owners.contains_key(&delta.owner);
        if from != delta.owner && !known && self.owners.len() >= MAX_OWNERS {
            return Applied::Refused(format!(
                "expected at most {MAX_OWNERS} peers, got one more: {}",
                delta.owner
            ));
        }
        let skips_tombstones = collected < delta.collected && delta.from < delta.collected;
        if delta.from > 0 && (!same_life || delta.from > before.version || skips_tombstones) {
            return Applied::Gap;
        }
        let teller = self.owners.get(&delta.owner).and_then(|o| o.told_by);
        let teller = teller.filter(|_| !afresh).unwrap_or(from);
        let told = self.told.get(&teller).copied().unwrap_or(0);
        let more: usize = delta.entries.iter().map(|e| size(e) + RECORD_COST).sum();
        if told + more + OWNER_COST > MAX_TOLD_BYTES {
            return Applied::Refused(format!(
                "expected at most {MAX_TOLD_BYTES} bytes from one peer about all, got more"
            ));
        }
        if !self.is_genuine(&delta, afresh) {
            return Applied::Refused(format!(
                "expected records signed by {}, got others",
                delta.owner
            ));
        }
        let owner = self.owners.entry(delta.owner).or_default();
        if let Err(reason) = owner.room_for(&delta, afresh) {
            return Applied::Refused(reason);
        }
        let mut changes = Vec::new();
        if afresh {
            changes = owner.begin(delta.epoch, now);
            owner.told_by = Some(from);
        }
        changes.extend(owner.merge(delta.entries));
        owner.collect(delta.collected);
        owner.position = theirs;
        owner.signature = delta.signature;
        Applied::Updated {
            before,
            changes,
            forgotten: false,
        }
    }

    /// Whether the owner signed what its records are with these changes.
    fn is_genuine(&self, delta: &Delta, afresh: bool) -> bool {
        if self.signer.is_none() {
            return true;
        }
        let Some(signature) = &delta.signature else {
            return false;
        };
        let owner = self.owners.get(&delta.owner);
        let known = owner.and_then(|owner| owner.signature.as_ref());
        let before = owner.filter(|_| !afresh);
        let position = Position {
            epoch: delta.epoch,
            version: delta.to,
        };
        let summary = summary(position, delta.collected, before, &delta.entries);
        signature.is_by(delta.owner, &summary, known)
    }

    fn apply_forgotten(&mut self, id: PeerId, position: Position) -> Applied {
        let Some(owner) = self.owners.get_mut(&id) else {
            return Applied::Known;
        };
        let before = owner.position;
        let changes = owner.visible().map(|(key, _)| (key, None)).collect();
        *owner = Owner::at(position);
        Applied::Updated {
            before,
            changes,
            forgotten: true,
        }
    }

    /// Forgets another peer that is gone for good. Returns the keys of its records, which are removed.
    pub(crate) fn forget(&mut self, id: PeerId) -> Option<Vec<Key>> {
        if id == self.own || !self.contains(id) {
            return None;
        }
        let position = Position {
            epoch: self.position(id).epoch,
            version: Position::FORGOTTEN,
        };
        let before = self.account(id);
        let applied = self.apply_forgotten(id, position);
        self.settle_account(id, before);
        match applied {
            Applied::Updated { changes, .. } => {
                Some(changes.into_iter().map(|(key, _)| key).collect())
            }
            _ => None,
        }
    }

    /// Drops the records of another peer until it tells them anew, but for those to be kept. Returns the
    /// names of the others.
    pub(crate) fn suspend(&mut self, id: PeerId, keeps: impl Fn(&Key) -> bool) -> Vec<Key> {
        let before = self.account(id);
        let owner = self.owners.get_mut(&id).filter(|_| id != self.own);
        let gone = owner.map_or_else(Vec::new, |owner| owner.suspend(keeps));
        self.settle_account(id, before);
        gone
    }

    /// Whether a delta brings what its owner signed and is not known here yet.
    pub(crate) fn is_update(&self, delta: &Delta) -> bool {
        let before = self.position(delta.owner);
        let theirs = Position {
            epoch: delta.epoch,
            version: delta.to,
        };
        theirs > before && self.is_genuine(delta, self.is_afresh(delta))
    }

    /// Whether the records in a delta replace all that are known of its owner.
    fn is_afresh(&self, delta: &Delta) -> bool {
        let before = self.position(delta.owner);
        let collected = self.owners.get(&delta.owner).map_or(0, Owner::collected);
        let same_life = before.epoch == delta.epoch && !before.is_forgotten();
        let missed_tombstones = collected < delta.collected && before.version < delta.collected;
        !same_life || (delta.from == 0 && missed_tombstones)
    }

    /// Drops the memory that this peer is gone for good.
    pub(crate) fn drop_forgotten(&mut self, id: PeerId) {
        if self.position(id).is_forgotten() {
            self.owners.remove(&id);
        }
    }

    /// The records that somebody at this position lacks.
    pub fn delta(&mut self, id: PeerId, theirs: Position) -> Option<Delta> {
        let owner = self.owners.get_mut(&id)?;
        if theirs >= owner.position {
            return None;
        }
        if let Some(signer) = self.signer.as_ref().filter(|_| id == self.own) {
            owner.sign(signer);
        }
        let known = theirs.epoch == owner.position.epoch && theirs.version >= owner.collected();
        Some(owner.since(id, if known { theirs.version } else { 0 }))
    }

    /// How far all owners are known.
    pub(crate) fn digest(&self) -> Digest {
        let (first, last) = ([0; 16], [0xff; 16]);
        Digest {
            asks: true,
            covers: Some((PeerId::from_bytes(first), PeerId::from_bytes(last))),
            positions: self.positions().collect(),
        }
    }

    /// How far these owners are known.
    pub(crate) fn digest_of(&self, owners: impl IntoIterator<Item = PeerId>, asks: bool) -> Digest {
        let positions = owners.into_iter().map(|id| (id, self.position(id)));
        Digest {
            asks,
            covers: None,
            positions: positions.collect(),
        }
    }

    /// Owners about which a digest should have said something, if its sender knew them.
    pub(crate) fn missing_in(&self, digest: &Digest) -> Vec<PeerId> {
        let Some((first, last)) = digest.covers else {
            return Vec::new();
        };
        if first > last {
            return Vec::new();
        }
        let said: BTreeMap<_, _> = digest.positions.iter().copied().gather();
        self.owners
            .range(first..=last)
            .filter(|(id, owner)| !owner.position.is_forgotten() && !said.contains_key(id))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Drops the records of former epochs whose owners have had enough time to publish them again. Returns their keys.
    pub(crate) fn drop_leftovers(&mut self, now: Instant) -> Vec<(PeerId, Key)> {
        let owners = self.owners.iter();
        let due = owners.filter(|(_, owner)| owner.has_old_leftovers(now));
        let due: Vec<_> = due.map(|(id, _)| *id).collect();
        let mut gone = Vec::new();
        for id in due {
            let before = self.account(id);
            if let Some(owner) = self.owners.get_mut(&id) {
                gone.extend(owner.drop_leftovers().into_iter().map(|key| (id, key)));
            }
            self.settle_account(id, before);
        }
        gone
    }
}

fn validate(delta: &Delta) -> Result<(), String> {
    if delta.from >= delta.to {
        return Err(format!(
            "expected changes up to a version after {}, got up to {}",
            delta.from, delta.to
        ));
    }
    if delta.collected > delta.to {
        return Err(format!(
            "expected tombstones dropped up to version {}, got up to {}",
            delta.to, delta.collected
        ));
    }
    let mut last = delta.from;
    for entry in &delta.entries {
        if entry.version <= last || entry.version > delta.to {
            return Err(format!(
                "expected ascending versions up to {}, got {} after {last}",
                delta.to, entry.version
            ));
        }
        last = entry.version;
        check_size(&entry.key, entry.value.as_ref())?;
    }
    if delta.to == Position::FORGOTTEN && !delta.entries.is_empty() {
        return Err("expected no records of a forgotten peer, got some".to_owned());
    }
    Ok(())
}

fn check_size(key: &Key, value: Option<&Bytes>) -> Result<(), String> {
    if key.id.len() > MAX_KEY_ID {
        return Err(format!(
            "expected a record name of at most {MAX_KEY_ID} bytes, got {}",
            key.id.len()
        ));
    }
    match value.map_or(0, Bytes::len) {
        length if length > MAX_VALUE => Err(format!(
            "expected a record value of at most {MAX_VALUE} bytes, got {length}"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mesh::Kind;
    use crate::mesh::gossip::message::{Entry, MAX_MESSAGE, Message};
    use crate::mesh::gossip::owner::{
        ENTRY_OVERHEAD, LEFTOVERS_STAY, MAX_OWNER_BYTES, MAX_RECORDS,
    };
    use crate::mesh::session::identity::Identity;
    use std::collections::BTreeSet;

    const OWNER: PeerId = PeerId::from_bytes([1; 16]);
    const OTHER: PeerId = PeerId::from_bytes([2; 16]);

    fn key(name: u8) -> Key {
        Key::new(Kind::NAME, vec![name])
    }

    fn value(byte: u8) -> Option<Bytes> {
        Some(Bytes::from(vec![byte]))
    }

    fn view(replica: &Replica) -> Vec<(Key, Bytes)> {
        let of_owner = replica.records().filter(|(id, _, _)| *id == OWNER);
        of_owner
            .map(|(_, key, value)| (key, Bytes::copy_from_slice(value)))
            .collect()
    }

    fn is_in_order(replica: &Replica) -> bool {
        replica.owners.values().all(Owner::is_in_order)
    }

    fn catch_up(from: &mut Replica, to: &mut Replica, now: Instant) {
        let delta = from.delta(OWNER, to.position(OWNER)).unwrap();
        assert!(matches!(
            to.apply(delta, OWNER, now),
            Applied::Updated { .. }
        ));
    }

    #[test]
    fn a_restart_takes_nothing_back_that_is_said_again() {
        let now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        owner.publish(&key(1), value(1).as_deref(), now);
        owner.publish(&key(2), value(2).as_deref(), now);
        let mut replica = Replica::new(OTHER, 1, None);
        catch_up(&mut owner, &mut replica, now);

        let mut owner = Replica::new(OWNER, 2, None);
        owner.publish(&key(1), value(1).as_deref(), now);
        let delta = owner.delta(OWNER, replica.position(OWNER)).unwrap();
        let Applied::Updated { changes, .. } = replica.apply(delta, OWNER, now) else {
            panic!("the second life is new");
        };
        assert_eq!(changes, []);
        assert_eq!(view(&replica).len(), 2);

        assert_eq!(replica.drop_leftovers(now), []);
        let gone = replica.drop_leftovers(now + LEFTOVERS_STAY);
        assert_eq!(gone, [(OWNER, key(2))]);
        assert_eq!(view(&replica), view(&owner));
    }

    #[test]
    fn what_was_told_before_a_restart_ends_once_its_kind_is_complete() {
        let now = Instant::now();
        let endpoint = |name: u8| Key::new(Kind::ENDPOINT, vec![name]);
        let mut owner = Replica::new(OWNER, 1, None);
        for key in [endpoint(1), endpoint(2), key(1)] {
            owner.publish(&key, value(1).as_deref(), now);
        }
        owner.publish(&Key::complete(Kind::ENDPOINT), Some(&[]), now);
        let mut replica = Replica::new(OTHER, 1, None);
        catch_up(&mut owner, &mut replica, now);

        let mut owner = Replica::new(OWNER, 2, None);
        owner.publish(&endpoint(1), value(1).as_deref(), now);
        catch_up(&mut owner, &mut replica, now);
        assert_eq!(view(&replica).len(), 4);

        owner.publish(&Key::complete(Kind::ENDPOINT), Some(&[]), now);
        let delta = owner.delta(OWNER, replica.position(OWNER)).unwrap();
        let Applied::Updated { changes, .. } = replica.apply(delta, OWNER, now) else {
            panic!("the record is new");
        };
        assert_eq!(changes, [(endpoint(2), None)]);
        let known: Vec<_> = view(&replica).into_iter().map(|(key, _)| key).collect();
        assert_eq!(known, [endpoint(1), Key::complete(Kind::ENDPOINT), key(1)]);
        assert!(is_in_order(&replica));
    }

    #[test]
    fn who_missed_collected_tombstones_gets_all_records_anew() {
        let now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        owner.publish(&key(1), value(1).as_deref(), now);
        owner.publish(&key(2), value(2).as_deref(), now);
        let mut replica = Replica::new(OTHER, 1, None);
        catch_up(&mut owner, &mut replica, now);

        owner.publish(&key(1), None, now);
        let later = now + 2 * TOMBSTONES_STAY;
        owner.publish(&key(3), value(3).as_deref(), later);
        catch_up(&mut owner, &mut replica, later);
        replica.drop_leftovers(later + LEFTOVERS_STAY);
        assert_eq!(view(&replica), view(&owner));
        assert_eq!(view(&replica).len(), 2);
    }

    #[test]
    fn an_owner_keeps_a_bounded_number_of_tombstones() {
        let now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        for _ in 0..MAX_TOMBSTONES {
            for name in 0..4 {
                owner.publish(&key(name), value(1).as_deref(), now);
                owner.publish(&key(name), None, now);
            }
        }
        let mut names = 0_u32;
        for _ in 0..2 * MAX_TOMBSTONES {
            names += 1;
            let key = Key::new(Kind::NAME, names.to_be_bytes().to_vec());
            owner.publish(&key, value(1).as_deref(), now);
            owner.publish(&key, None, now);
        }
        assert!(owner.owners[&OWNER].remembered() <= MAX_TOMBSTONES + 4);
        assert_eq!(view(&owner), []);
    }

    #[test]
    fn a_forgotten_peer_comes_back_only_in_a_new_life() {
        let now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        owner.publish(&key(1), value(1).as_deref(), now);
        let mut replica = Replica::new(OTHER, 1, None);
        catch_up(&mut owner, &mut replica, now);
        let old = owner.delta(OWNER, Position::default()).unwrap();

        assert_eq!(replica.forget(OWNER), Some(vec![key(1)]));
        // Others may still say what the owner said before.
        let third = PeerId::from_bytes([3; 16]);
        assert_eq!(replica.apply(old.clone(), third, now), Applied::Known);
        let marker = replica.delta(OWNER, old_position(&old)).unwrap();
        assert!(matches!(owner.apply(marker, OWNER, now), Applied::Own(_)));

        owner.begin_epoch(2);
        catch_up(&mut owner, &mut replica, now);
        assert_eq!(view(&replica), view(&owner));
    }

    fn old_position(delta: &Delta) -> Position {
        Position {
            epoch: delta.epoch,
            version: delta.to,
        }
    }

    /// Records of one value each, as others may invent them.
    fn invented(owner: PeerId, epoch: u64, names: std::ops::Range<u32>, length: usize) -> Delta {
        let entries = names.clone().zip(1..).map(|(name, version)| Entry {
            key: Key::new(Kind::NAME, name.to_be_bytes().to_vec()),
            version,
            value: Some(Bytes::from(vec![0; length])),
        });
        Delta {
            owner,
            epoch,
            from: 0,
            to: u64::from(names.end - names.start),
            collected: 0,
            entries: entries.collect(),
            signature: None,
        }
    }

    #[test]
    fn ever_new_lives_fill_no_memory() {
        let now = Instant::now();
        let mut replica = Replica::new(OTHER, 1, None);
        let mut told = BTreeSet::new();
        for epoch in 1..200_u32 {
            let names = epoch * 1000..(epoch + 1) * 1000;
            let delta = invented(OWNER, epoch.into(), names, 1);
            let Applied::Updated { changes, .. } = replica.apply(delta, OWNER, now) else {
                panic!("a later life is new");
            };
            for (key, value) in changes {
                match value {
                    Some(_) => assert!(told.insert(key)),
                    None => assert!(told.remove(&key)),
                }
            }
            assert!(replica.count(OWNER) <= MAX_RECORDS + 1000);
            assert_eq!(replica.count(OWNER), told.len());
        }
        let end = now + LEFTOVERS_STAY;
        replica.drop_leftovers(end);
        assert_eq!(replica.count(OWNER), 1000);
    }

    #[test]
    fn lives_that_follow_each_other_do_not_keep_the_first_for_ever() {
        let mut now = Instant::now();
        let mut replica = Replica::new(OTHER, 1, None);
        replica.apply(invented(OWNER, 1, 0..5, 1), OWNER, now);
        let mut gone = Vec::new();
        for epoch in 2..20 {
            replica.apply(invented(OWNER, epoch, 10..11, 1), OWNER, now);
            now += Duration::from_secs(10);
            gone.extend(replica.drop_leftovers(now));
        }
        assert_eq!(gone.len(), 5);
    }

    #[test]
    fn what_one_neighbour_tells_has_one_budget() {
        let now = Instant::now();
        let mut replica = Replica::new(OTHER, 1, None);
        let invent = |replica: &mut Replica, number: u32, teller| {
            let id = [[9; 12].as_slice(), &number.to_be_bytes()].concat();
            let owner = PeerId::from_bytes(id.try_into().unwrap());
            replica.apply(invented(owner, 1, 0..1000, 1), teller, now)
        };
        let refused = (0..2000)
            .find(|number| matches!(invent(&mut replica, *number, OWNER), Applied::Refused(_)));
        assert!(refused.is_some());
        assert!(replica.told[&OWNER] <= MAX_TOLD_BYTES);
        // Others are believed all the same.
        let other = PeerId::from_bytes([3; 16]);
        assert!(matches!(
            invent(&mut replica, 5000, other),
            Applied::Updated { .. }
        ));
        let all: usize = replica.owners.values().map(Owner::cost).sum();
        let own = replica.owners[&OTHER].cost();
        assert_eq!(replica.told.values().sum::<usize>(), all - own);
    }

    #[test]
    fn only_what_the_owner_signed_is_taken_in_whoever_passes_it_on() {
        let now = Instant::now();
        let identity = Identity::generate();
        let (id, signer) = (identity.id(), identity.signer().clone());
        let mut owner = Replica::new(id, 1, Some(signer));
        let other = Identity::generate().signer().clone();
        let mut replica = Replica::new(OTHER, 1, Some(other.clone()));
        let mut third = Replica::new(OWNER, 1, Some(other));
        for step in 0..20_u8 {
            owner.publish(
                &key(step % 7),
                value(step).filter(|_| step < 7 || step % 3 > 0).as_deref(),
                now,
            );
            let delta = owner.delta(id, replica.position(id)).unwrap();
            let mut forged = vec![delta.clone(); 6];
            forged[0].entries[0].value = value(99);
            forged[1].entries.push(Entry {
                key: key(99),
                version: delta.to,
                value: value(99),
            });
            forged[2].entries[0].key = key(98);
            forged[3].signature = None;
            forged[4].epoch += 1;
            forged[5].to += 1;
            for forged in forged {
                if forged != delta {
                    let applied = replica.apply(forged, OWNER, now);
                    let taken = matches!(applied, Applied::Updated { .. });
                    assert!(!taken, "{applied:?}");
                }
            }
            assert!(matches!(
                replica.apply(delta, OWNER, now),
                Applied::Updated { .. }
            ));
            // Not each change reaches everybody.
            if step % 4 == 0 {
                let delta = replica.delta(id, third.position(id)).unwrap();
                assert!(matches!(
                    third.apply(delta, OTHER, now),
                    Applied::Updated { .. }
                ));
            }
        }
    }

    #[test]
    fn the_largest_state_fits_into_a_message() {
        let entry = |name: u32| Entry {
            key: Key::new(Kind::NAME, name.to_be_bytes().to_vec()),
            version: u64::MAX - 1,
            value: Some(Bytes::from(vec![
                0;
                MAX_OWNER_BYTES / MAX_RECORDS
                    - 4
                    - ENTRY_OVERHEAD
            ])),
        };
        let delta = Delta {
            owner: OWNER,
            epoch: u64::MAX,
            from: 0,
            to: u64::MAX - 1,
            collected: 0,
            entries: (0..MAX_RECORDS as u32).map(entry).collect(),
            signature: Some(Identity::generate().signer().sign(b"")),
        };
        assert!(Owner::default().room_for(&delta, true).is_ok());
        assert!(Message::Delta(delta).encode().len() <= MAX_MESSAGE);
    }

    proptest! {
        #[test]
        fn any_order_and_number_of_deliveries_gives_the_same_records(
            steps in prop::collection::vec((0_u8..6, prop::option::of(0_u8..4), 0_u8..20), 1..40),
            picks in prop::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>()), 0..60),
        ) {
            let mut now = Instant::now();
            let mut owner = Replica::new(OWNER, 1, None);
            let mut heard = vec![Position::default()];
            let mut sent = Vec::new();
            for (name, content, special) in steps {
                match special {
                    0 => owner.begin_epoch(owner.position(OWNER).epoch + 1),
                    1 => now += TOMBSTONES_STAY,
                    _ => {}
                }
                owner.publish(&key(name), content.and_then(value).as_deref(), now);
                for from in &heard {
                    sent.extend(owner.delta(OWNER, *from));
                }
                heard.push(owner.position(OWNER));
            }
            let mut one = Replica::new(OTHER, 1, None);
            let mut two = Replica::new(OTHER, 1, None);
            for (a, b) in picks {
                if !sent.is_empty() {
                    one.apply(a.get(&sent).clone(), OWNER, now);
                    two.apply(b.get(&sent).clone(), OWNER, now);
                }
            }
            for replica in [&mut one, &mut two] {
                if let Some(delta) = owner.delta(OWNER, replica.position(OWNER)) {
                    replica.apply(delta, OWNER, now);
                }
                prop_assert_eq!(replica.position(OWNER), owner.position(OWNER));
                replica.drop_leftovers(now + LEFTOVERS_STAY);
                prop_assert_eq!(view(replica), view(&owner));
                prop_assert!(is_in_order(replica));
            }
            prop_assert!(is_in_order(&owner));
        }

        #[test]
        fn a_delta_applied_twice_changes_nothing_more(contents in prop::collection::vec(0_u8..4, 1..20)) {
            let now = Instant::now();
            let mut owner = Replica::new(OWNER, 1, None);
            for (name, content) in contents.into_iter().enumerate() {
                owner.publish(&key(name as u8), value(content).as_deref(), now);
            }
            let mut replica = Replica::new(OTHER, 1, None);
            let delta = owner.delta(OWNER, Position::default()).unwrap();
            let first = replica.apply(delta.clone(), OWNER, now);
            let was_new = matches!(first, Applied::Updated { .. });
            prop_assert!(was_new);
            prop_assert_eq!(replica.apply(delta, OWNER, now), Applied::Known);
        }
    }
}
