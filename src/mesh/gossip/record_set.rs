//! The replicated records of a single owner.
//!
//! Every peer stores the records of all other peers, and most records are small. The storage is
//! therefore optimised for memory, at the cost of copying keys and values on the way out.
//!
//! When the owner starts a new epoch, its existing records become *stale*: they have version 0 and
//! stay visible for a grace period, but are neither signed nor replicated.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use super::message::{Delta, Entry, Position};
use super::packed_record::{PackedRecord, name};
use crate::common::types::PeerId;
use crate::mesh::signature::{Signature, Signer};
use crate::mesh::{Key, Kind};

/// How long stale records stay visible while the owner republishes its records. This keeps records
/// from flapping when a daemon restarts. Stale records of a kind that the owner marks as
/// [complete](Key::complete) are dropped immediately.
pub(super) const STALE_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// Maximum lifetime of stale records, however many further epochs start in the meantime.
const MAX_STALE_LIFETIME: Duration = Duration::from_secs(60);

/// Worst-case memory overhead per record and per owner, in bytes. B-tree nodes may be half empty.
pub(super) const RECORD_COST: usize = 250;
pub(super) const OWNER_COST: usize = 500;

/// Maximum number of records per owner. This is more than a host needs for all its containers and
/// their names.
pub(super) const MAX_RECORDS: usize = 65_536;

/// Maximum total size of one owner's records, in bytes.
pub(super) const MAX_OWNER_BYTES: usize = 4 << 20;

/// Maximum encoding overhead of an entry, in bytes: kind, lengths, version and option tag.
pub(super) const ENTRY_OVERHEAD: usize = 1 + 2 + 10 + 1 + 3;

/// The limit that an owner's records would exceed.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum QuotaError {
    #[error("peer exceeds the limit of {MAX_RECORDS} records")]
    Records,
    #[error("peer exceeds the limit of {MAX_OWNER_BYTES} bytes of records")]
    Bytes,
}

/// One owner's records and their position.
#[derive(Debug, Default)]
pub(super) struct RecordSet {
    pub(super) position: Position,
    /// The neighbour that delivered the start of this epoch. The records count against its memory
    /// quota.
    pub(super) charged_to: Option<PeerId>,
    /// The owner's signature over the records at `position`.
    pub(super) signature: Option<Signature>,
    collected: u64,
    /// Live records, tombstones and stale records.
    records: BTreeSet<PackedRecord>,
    /// The total size of all identifiers and values.
    bytes: usize,
    /// The number of tombstones in `records`, by kind.
    tombstones: BTreeMap<Kind, usize>,
    stale_since: Option<Instant>,
    stale_until: Option<Instant>,
}

impl RecordSet {
    /// Creates an empty set at `position`.
    pub(super) fn at(position: Position) -> Self {
        Self {
            position,
            ..Self::default()
        }
    }

    /// Returns the version up to which tombstones have been garbage collected.
    pub(super) fn collected(&self) -> u64 {
        self.collected
    }

    /// Returns the current records in key order, followed by the stale ones.
    pub(super) fn visible(&self) -> impl Iterator<Item = (Key, &[u8])> {
        let current = self.records.iter().filter(|record| !record.is_stale());
        let stale = self.records.iter().filter(|record| record.is_stale());
        current
            .chain(stale)
            .filter_map(|record| Some((record.key(), record.value()?)))
    }

    /// Returns the value of a record.
    pub(super) fn get(&self, key: &Key) -> Option<&[u8]> {
        self.records.get(name(key).as_slice())?.value()
    }

    /// Returns the number of records, excluding tombstones.
    pub(super) fn count(&self) -> usize {
        self.records.len() - self.tombstones.values().sum::<usize>()
    }

    /// Returns the number of tombstones for each kind that has any.
    pub(super) fn tombstones(&self) -> impl Iterator<Item = (&Kind, &usize)> {
        self.tombstones.iter().filter(|(_, count)| **count > 0)
    }

    /// Returns the approximate memory usage, in bytes.
    pub(super) fn cost(&self) -> usize {
        OWNER_COST + self.bytes + RECORD_COST * self.records.len()
    }

    /// Sets or deletes one of this peer's own records, and returns the new version.
    pub(super) fn change(&mut self, key: &Key, value: Option<&[u8]>) -> u64 {
        self.position.version += 1;
        self.signature = None;
        self.insert(PackedRecord::new(key, self.position.version, value));
        self.position.version
    }

    /// Starts a new epoch for this peer's own records, carrying all of them over.
    pub(super) fn rebase(&mut self, epoch: u64) {
        self.renew(Position { epoch, version: 1 });
        for record in mem::take(&mut self.records) {
            self.position.version += 1;
            self.records
                .insert(record.with_version(self.position.version));
        }
    }

    /// Starts a new epoch for another peer's records, which become stale.
    ///
    /// If the set is over its quota, the records that were already stale are dropped and returned.
    pub(super) fn begin(&mut self, epoch: u64, now: Instant) -> Vec<(Key, Option<Bytes>)> {
        // Stale records do not count against the quota, so repeated epochs could pile them up.
        let is_full = self.records.len() > MAX_RECORDS || self.bytes > MAX_OWNER_BYTES;
        let gone = if is_full {
            self.drop_stale()
        } else {
            Vec::new()
        };

        self.renew(Position { epoch, version: 0 });
        if !self.records.is_empty() {
            let since = *self.stale_since.get_or_insert(now);
            self.stale_until = Some((now + STALE_GRACE_PERIOD).min(since + MAX_STALE_LIFETIME));
        }

        gone.into_iter().map(|key| (key, None)).collect()
    }

    /// Moves to `position`, drops all tombstones and marks all records as stale.
    fn renew(&mut self, position: Position) {
        self.remove(PackedRecord::is_tombstone);
        let records = mem::take(&mut self.records).into_iter();
        self.records = records.map(|record| record.with_version(0)).collect();

        self.position = position;
        self.collected = 0;
        self.signature = None;
    }

    /// Returns whether the grace period for stale records has expired.
    pub(super) fn has_expired_stale(&self, now: Instant) -> bool {
        self.stale_until.is_some_and(|at| at <= now)
    }

    /// Drops the stale records and returns their keys.
    pub(super) fn drop_stale(&mut self) -> Vec<Key> {
        self.stale_since = None;
        self.stale_until = None;
        self.remove(PackedRecord::is_stale)
    }

    /// Resets the position and drops all records except those for which `keep` returns true.
    /// Returns the dropped keys.
    pub(super) fn suspend(&mut self, keep: impl Fn(&Key) -> bool) -> Vec<Key> {
        self.renew(Position::default());
        self.stale_since = None;
        self.stale_until = None;
        self.remove(|record| !keep(&record.key()))
    }

    /// Checks that applying `delta` stays within the owner's quota. A snapshot replaces the
    /// existing records, so they are not counted.
    pub(super) fn check_quota(&self, delta: &Delta, snapshot: bool) -> Result<(), QuotaError> {
        let mut records = delta.entries.len();
        let mut bytes: usize = delta.entries.iter().map(size).sum();
        if !snapshot {
            for record in &self.records {
                if !record.is_stale() {
                    records += 1;
                    bytes += record.size();
                }
            }
        }

        if records > MAX_RECORDS {
            return Err(QuotaError::Records);
        }
        if bytes > MAX_OWNER_BYTES {
            return Err(QuotaError::Bytes);
        }
        Ok(())
    }

    /// Merges the entries of a delta, and returns the records whose value changed.
    pub(super) fn merge(&mut self, entries: Vec<Entry>) -> Vec<(Key, Option<Bytes>)> {
        let mut changes = Vec::new();
        let mut complete_kinds = Vec::new();
        for entry in entries {
            // A delta may overlap with what has already been applied.
            let record = PackedRecord::new(&entry.key, entry.version, entry.value.as_deref());
            let known = self.records.get(record.name());
            if known.is_some_and(|known| known.version() >= entry.version) {
                continue;
            }

            // A record that is republished after a restart has a new version but the same value.
            let has_changed = known.and_then(PackedRecord::value) != record.value();
            self.insert(record);

            if entry.key.kind == Kind::COMPLETE
                && entry.value.is_some()
                && let Some(&kind) = entry.key.id.first()
            {
                complete_kinds.push(Kind(kind));
            }
            if has_changed {
                changes.push((entry.key, entry.value));
            }
        }

        // The owner has republished all records of these kinds, so those still stale are gone.
        if !complete_kinds.is_empty() {
            let gone =
                self.remove(|record| record.is_stale() && complete_kinds.contains(&record.kind()));
            changes.extend(gone.into_iter().map(|key| (key, None)));
        }
        changes
    }

    /// Adds or replaces a record, and keeps the totals up to date.
    fn insert(&mut self, record: PackedRecord) {
        let tombstones = self.tombstones.entry(record.kind()).or_default();
        self.bytes += record.size();
        if record.is_tombstone() {
            *tombstones += 1;
        }

        if let Some(old) = self.records.replace(record) {
            self.bytes -= old.size();
            if old.is_tombstone() {
                *tombstones -= 1;
            }
        }
    }

    /// Removes the matching records without leaving tombstones, and returns their keys.
    fn remove(&mut self, is_gone: impl Fn(&PackedRecord) -> bool) -> Vec<Key> {
        let mut keys = Vec::new();
        for record in self.records.extract_if(.., is_gone) {
            self.bytes -= record.size();
            if record.is_tombstone() {
                *self.tombstones.entry(record.kind()).or_default() -= 1;
            }
            keys.push(record.key());
        }
        keys
    }

    /// Garbage collects the tombstones up to version `collected`.
    pub(super) fn collect(&mut self, collected: u64) {
        if collected > self.collected {
            self.collected = collected;
            self.remove(|record| record.is_tombstone() && record.version() <= collected);
        }
    }

    /// Signs the records if they have changed since they were last signed.
    pub(super) fn sign(&mut self, signer: &Signer) {
        if self.signature.is_none() {
            let signed_hash = signed_hash(self.position, self.collected, Some(self), &[]);
            self.signature = Some(signer.sign(&signed_hash));
        }
    }

    /// Returns the changes after version `from`. This scans all records, which is still cheaper
    /// than signing or verifying them.
    pub(super) fn since(&self, id: PeerId, from: u64) -> Delta {
        let mut entries: Vec<_> = self
            .records
            .iter()
            .filter(|record| record.version() > from)
            .map(|record| Entry {
                key: record.key(),
                version: record.version(),
                value: record.value().map(Bytes::copy_from_slice),
            })
            .collect();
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

/// Returns the hash that an owner signs. It covers the position and all live records that result
/// from applying `changes` to `before`.
pub(super) fn signed_hash(
    position: Position,
    collected: u64,
    before: Option<&RecordSet>,
    changes: &[Entry],
) -> [u8; 32] {
    let changed: BTreeMap<_, _> = changes
        .iter()
        .map(|entry| (name(&entry.key), entry))
        .collect();

    // Tombstones and stale records are left out, because replicas differ in which they hold.
    let mut live = Vec::new();
    if let Some(before) = before {
        for record in &before.records {
            if !record.is_stale()
                && !changed.contains_key(record.name())
                && let Some(value) = record.value()
            {
                live.push((record.name(), record.version(), value));
            }
        }
    }
    for (name, entry) in &changed {
        if let Some(value) = entry.value.as_deref() {
            live.push((name.as_slice(), entry.version, value));
        }
    }

    // Both halves are already sorted, and the stable sort exploits sorted runs.
    live.sort_by_key(|(name, ..)| *name);

    let mut hash = Sha256::new();
    hash.update(b"weave records 1");
    for number in [position.epoch, position.version, collected] {
        hash.update(number.to_be_bytes());
    }
    for (name, version, value) in live {
        // The casts cannot truncate: IDs are at most 255 bytes and values at most `MAX_VALUE`.
        let (kind, id) = (name[0], &name[1..]);
        hash.update([kind, id.len() as u8]);
        hash.update(id);
        hash.update(version.to_be_bytes());
        hash.update((value.len() as u32).to_be_bytes());
        hash.update(value);
    }
    hash.finalize().into()
}

/// Returns an upper bound on the encoded size of an entry, in bytes.
pub(super) fn size(entry: &Entry) -> usize {
    ENTRY_OVERHEAD + entry.key.id.len() + entry.value.as_ref().map_or(0, Bytes::len)
}

#[cfg(test)]
impl RecordSet {
    /// Returns whether the cached totals match the records.
    pub(super) fn is_consistent(&self) -> bool {
        let sizes = self.records.iter().map(PackedRecord::size);
        self.bytes == sizes.sum::<usize>() && self.count() == self.visible().count()
    }

    /// Returns the number of stored records, including tombstones.
    pub(super) fn stored_count(&self) -> usize {
        self.records.len()
    }
}
