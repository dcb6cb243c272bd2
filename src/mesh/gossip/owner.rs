//! The records of one owner, as this peer knows them.
//!
//! A peer keeps the records of all others, most of them small. So they are kept in little memory: what leaves
//! here is a copy.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::message::{Delta, Entry, Position};
use crate::gather::Gather;
use crate::mesh::signature::{Signature, Signer};
use crate::mesh::{Key, Kind};
use crate::types::PeerId;

/// How long the records of an owner's former epoch stay visible while the owner publishes those of its new one: a
/// daemon that restarts takes nothing back that it is about to say again. Those of a kind that the owner calls
/// [complete](Key::complete) end at once.
pub(super) const LEFTOVERS_STAY: Duration = Duration::from_secs(20);

/// The longest time that the records of former epochs stay visible, however many epochs follow.
const MAX_LEFTOVERS_STAY: Duration = Duration::from_secs(60);

/// What a record takes in memory beside its id and value, and what an owner takes beside its
/// records, at most: nodes of the map may be half empty.
pub(super) const RECORD_COST: usize = 250;
pub(super) const OWNER_COST: usize = 500;

/// Most records of one owner: more than a host can have containers, with room for their names.
pub(super) const MAX_RECORDS: usize = 65_536;

/// Most bytes in the records of one owner.
pub(super) const MAX_OWNER_BYTES: usize = 4 << 20;

/// What an entry takes in a message beside its id and value: kind, lengths, version, option.
pub(super) const ENTRY_OVERHEAD: usize = 1 + 2 + 10 + 1 + 3;

/// A record's key in one piece of memory: the kind, then the id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Name(Box<[u8]>);

#[derive(Debug)]
struct Record {
    /// The change of the owner that made the record what it is; 0 for one of a former epoch.
    version: u64,
    value: Option<Box<[u8]>>,
}

/// The records of one owner, and how far its updates are known.
#[derive(Debug, Default)]
pub(super) struct Owner {
    pub(super) position: Position,
    /// The neighbour that told the beginning of this epoch. The memory that the owner's records take counts for it.
    pub(super) told_by: Option<PeerId>,
    /// The owner's signature of its records at this position.
    pub(super) signature: Option<Signature>,
    collected: u64,
    /// Also those of former epochs, until the owner has told them anew.
    records: BTreeMap<Name, Record>,
    /// The bytes in all names and values.
    bytes: usize,
    /// How many of the records are removed ones that are still remembered, by kind.
    tombstones: BTreeMap<Kind, usize>,
    leftovers_since: Option<Instant>,
    leftovers_until: Option<Instant>,
}

impl Name {
    fn new(key: &Key) -> Self {
        Self([&[key.kind.0], key.id.as_ref()].concat().into())
    }

    fn kind(&self) -> Kind {
        Kind(self.0.first().copied().unwrap_or_default())
    }

    fn id(&self) -> &[u8] {
        self.0.get(1..).unwrap_or_default()
    }

    fn key(&self) -> Key {
        Key::new(self.kind(), Bytes::copy_from_slice(self.id()))
    }
}

impl Record {
    /// How many bytes its name and value have.
    fn size(&self, name: &Name) -> usize {
        name.id().len() + self.value.as_ref().map_or(0, |value| value.len())
    }
}

impl Owner {
    /// An owner at this position, without records.
    pub(super) fn at(position: Position) -> Self {
        Self {
            position,
            ..Self::default()
        }
    }

    /// Up to which version removed records are not remembered any more.
    pub(super) fn collected(&self) -> u64 {
        self.collected
    }

    /// All records that are there, in the order of their keys; then those of former epochs.
    pub(super) fn visible(&self) -> impl Iterator<Item = (Key, &[u8])> {
        let former = |is_former| {
            let records = self.records.iter();
            records.filter(move |(_, record)| (record.version == 0) == is_former)
        };
        let all = former(false).chain(former(true));
        all.filter_map(|(name, record)| Some((name.key(), record.value.as_deref()?)))
    }

    /// What a record says, if it is there.
    pub(super) fn get(&self, key: &Key) -> Option<&[u8]> {
        self.records.get(&Name::new(key))?.value.as_deref()
    }

    /// How many records are there.
    pub(super) fn count(&self) -> usize {
        self.records.len() - self.tombstones.values().sum::<usize>()
    }

    /// How many removed records are still remembered, of each kind that has some.
    pub(super) fn tombstones(&self) -> impl Iterator<Item = (&Kind, &usize)> {
        self.tombstones.iter().filter(|(_, count)| **count > 0)
    }

    /// About how much memory it takes.
    pub(super) fn cost(&self) -> usize {
        OWNER_COST + self.bytes + RECORD_COST * self.records.len()
    }

    /// Sets or removes a record of this peer itself. Returns the version that the change has.
    pub(super) fn change(&mut self, key: &Key, value: Option<&[u8]>) -> u64 {
        self.position.version += 1;
        self.signature = None;
        self.insert(Name::new(key), self.position.version, value);
        self.position.version
    }

    /// Begins a new epoch of this peer itself, with all records that it has now.
    pub(super) fn begin_again(&mut self, epoch: u64) {
        self.renew(Position { epoch, version: 1 });
        for record in self.records.values_mut() {
            self.position.version += 1;
            record.version = self.position.version;
        }
    }

    /// Begins a new epoch of the owner. The records of the former one stay visible for a while. Returns the records of
    /// still earlier epochs, if there is no room for them any more.
    pub(super) fn begin(&mut self, epoch: u64, now: Instant) -> Vec<(Key, Option<Bytes>)> {
        let is_full = self.records.len() > MAX_RECORDS || self.bytes > MAX_OWNER_BYTES;
        let gone = match is_full {
            true => self.drop_leftovers(),
            false => Vec::new(),
        };
        self.renew(Position { epoch, version: 0 });
        if !self.records.is_empty() {
            let since = *self.leftovers_since.get_or_insert(now);
            self.leftovers_until = Some((now + LEFTOVERS_STAY).min(since + MAX_LEFTOVERS_STAY));
        }
        gone.into_iter().map(|key| (key, None)).collect()
    }

    /// Goes to this position, with what is there as records of a former epoch.
    fn renew(&mut self, position: Position) {
        self.remove(|_, record| record.value.is_none());
        self.records.values_mut().for_each(|r| r.version = 0);
        self.position = position;
        self.collected = 0;
        self.signature = None;
    }

    /// Whether it is time to drop the records of former epochs.
    pub(super) fn has_old_leftovers(&self, now: Instant) -> bool {
        self.leftovers_until.is_some_and(|at| at <= now)
    }

    /// Drops the records of former epochs. Returns their keys.
    pub(super) fn drop_leftovers(&mut self) -> Vec<Key> {
        self.leftovers_since = None;
        self.leftovers_until = None;
        self.remove(|_, record| record.version == 0)
    }

    /// Drops the records until the owner tells them anew, but for those to be kept. Returns the keys of the others.
    pub(super) fn suspend(&mut self, keeps: impl Fn(&Key) -> bool) -> Vec<Key> {
        self.renew(Position::default());
        self.leftovers_since = None;
        self.leftovers_until = None;
        self.remove(|name, _| !keeps(&name.key()))
    }

    /// Checks that there is room for the records of a delta, which are all that there are if it begins `afresh`.
    pub(super) fn room_for(&self, delta: &Delta, afresh: bool) -> Result<(), String> {
        let known = self.records.iter();
        let known = known.filter(|(_, record)| record.version > 0 && !afresh);
        let sizes = known.map(|(name, record)| record.size(name));
        let (records, bytes) = sizes.fold((0, 0), |(count, sum), size| (count + 1, sum + size));
        let more: usize = delta.entries.iter().map(size).sum();
        if records + delta.entries.len() > MAX_RECORDS {
            return Err(format!("expected at most {MAX_RECORDS} records, got more"));
        }
        if bytes + more > MAX_OWNER_BYTES {
            return Err(format!(
                "expected at most {MAX_OWNER_BYTES} bytes in the records of a peer, got more"
            ));
        }
        Ok(())
    }

    /// Takes in records that the owner changed. Returns those that look different than before.
    pub(super) fn merge(&mut self, entries: Vec<Entry>) -> Vec<(Key, Option<Bytes>)> {
        let mut changes = Vec::new();
        let mut complete = Vec::new();
        for entry in entries {
            let name = Name::new(&entry.key);
            let known = self.records.get(&name);
            if known.is_some_and(|record| record.version >= entry.version) {
                continue;
            }
            let before = known.and_then(|record| record.value.as_deref());
            let changed = before != entry.value.as_deref();
            self.insert(name, entry.version, entry.value.as_deref());
            if entry.key.kind == Kind::COMPLETE && entry.value.is_some() {
                complete.extend(entry.key.id.first().copied().map(Kind));
            }
            if changed {
                changes.push((entry.key, entry.value));
            }
        }
        if !complete.is_empty() {
            let has_ended = |name: &Name, record: &Record| {
                record.version == 0 && complete.contains(&name.kind())
            };
            let ended = self.remove(has_ended).into_iter();
            changes.extend(ended.map(|key| (key, None)));
        }
        changes
    }

    fn insert(&mut self, name: Name, version: u64, value: Option<&[u8]>) {
        let tombstones = self.tombstones.entry(name.kind()).or_default();
        *tombstones += usize::from(value.is_none());
        if let Some(before) = self.records.remove(&name) {
            *tombstones -= usize::from(before.value.is_none());
            self.bytes -= before.size(&name);
        }
        let value = value.map(Box::from);
        let record = Record { version, value };
        self.bytes += record.size(&name);
        self.records.insert(name, record);
    }

    /// Removes these records for good. Returns their keys.
    fn remove(&mut self, is_gone: impl Fn(&Name, &Record) -> bool) -> Vec<Key> {
        let gone = self
            .records
            .extract_if(.., |name, record| is_gone(name, record));
        let keys = gone.map(|(name, record)| {
            self.bytes -= record.size(&name);
            *self.tombstones.entry(name.kind()).or_default() -= usize::from(record.value.is_none());
            name.key()
        });
        keys.collect()
    }

    /// Drops the memory of records that were removed up to this version.
    pub(super) fn collect(&mut self, collected: u64) {
        if collected > self.collected {
            self.collected = collected;
            self.remove(|_, record| record.value.is_none() && record.version <= collected);
        }
    }

    /// Signs the records, unless they are as they were signed last.
    pub(super) fn sign(&mut self, signer: &Signer) {
        if self.signature.is_none() {
            let summary = summary(self.position, self.collected, Some(self), &[]);
            self.signature = Some(signer.sign(&summary));
        }
    }

    /// The changes after a version. All records are looked at for that: signing them, or checking the signature,
    /// takes longer.
    pub(super) fn since(&self, id: PeerId, from: u64) -> Delta {
        let newer = self.records.iter().filter(|(_, r)| r.version > from);
        let entries = newer.map(|(name, record)| Entry {
            key: name.key(),
            version: record.version,
            value: record.value.as_deref().map(Bytes::copy_from_slice),
        });
        let mut entries: Vec<_> = entries.collect();
        entries.sort_unstable_by_key(|entry| entry.version);
        Delta {
            owner: id,
            epoch: self.position.epoch,
            from,
            to: self.position.version,
            collected: self.collected,
            entries,
            signature: self.signature,
        }
    }
}

/// What an owner signs: a hash of its position and of all records that are there once `changes` are made to
/// those of `before`.
pub(super) fn summary(
    position: Position,
    collected: u64,
    before: Option<&Owner>,
    changes: &[Entry],
) -> [u8; 32] {
    let changed = changes.iter().map(|entry| (Name::new(&entry.key), entry));
    let changed: BTreeMap<_, _> = changed.gather();
    let kept = before.into_iter().flat_map(|owner| &owner.records);
    let kept = kept.filter(|(name, r)| r.version > 0 && !changed.contains_key(name));
    let kept = kept.filter_map(|(n, record)| Some((n, record.version, record.value.as_deref()?)));
    let new = changed.iter();
    let new = new.filter_map(|(n, entry)| Some((n, entry.version, entry.value.as_deref()?)));
    let mut live: Vec<_> = kept.chain(new).collect();
    // Both parts are in order already, which this way of sorting makes use of.
    live.sort_by_key(|(name, ..)| *name);

    let mut hash = Sha256::new();
    hash.update(b"weave records 1");
    for number in [position.epoch, position.version, collected] {
        hash.update(number.to_be_bytes());
    }
    for (name, version, value) in live {
        // Ids have at most 255 bytes, values at most MAX_VALUE.
        hash.update([name.kind().0, name.id().len() as u8]);
        hash.update(name.id());
        hash.update(version.to_be_bytes());
        hash.update((value.len() as u32).to_be_bytes());
        hash.update(value);
    }
    hash.finalize().into()
}

/// How many bytes a record takes in a message, at most.
pub(super) fn size(entry: &Entry) -> usize {
    ENTRY_OVERHEAD + entry.key.id.len() + entry.value.as_ref().map_or(0, Bytes::len)
}

#[cfg(test)]
impl Owner {
    /// Whether what is counted beside the records agrees with them.
    pub(super) fn is_in_order(&self) -> bool {
        let sizes = self.records.iter().map(|(name, record)| record.size(name));
        self.bytes == sizes.sum::<usize>() && self.count() == self.visible().count()
    }

    /// How many records are remembered, those that were removed among them.
    pub(super) fn remembered(&self) -> usize {
        self.records.len()
    }
}
