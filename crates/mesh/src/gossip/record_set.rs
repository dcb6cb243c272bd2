//! The replicated records of a single owner.
//!
//! When the owner starts a new epoch, its existing records become *stale*: they are neither signed
//! nor replicated, but stay visible until the owner publishes their kind again.

use std::collections::BTreeMap;
use std::mem;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use thiserror::Error;
use weave_common::types::PeerId;

use super::message::{Delta, Entry, Position};
use super::versioned::Versioned;
use crate::signature::{Signature, Signer};
use crate::{Key, Kind, Records};

/// How long stale records stay visible if the owner does not publish their kind again. Some kinds
/// have to wait for its Docker Engine.
pub(super) const STALE_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// Maximum lifetime of stale records, however many further epochs start in the meantime.
const MAX_STALE_LIFETIME: Duration = Duration::from_secs(60);

/// Worst-case memory overhead per record and per owner, in bytes, including the subscribers' indexes.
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
    #[error("host exceeds the limit of {MAX_RECORDS} records")]
    Records,
    #[error("host exceeds the limit of {MAX_OWNER_BYTES} bytes of records")]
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
    /// The records of this epoch.
    live: Versioned,
    /// The records that were deleted in this epoch, with empty values.
    tombstones: Versioned,
    /// The kinds that the owner has not published in this epoch.
    stale: BTreeMap<Kind, Stale>,
}

/// The records of one kind from an earlier epoch.
#[derive(Debug)]
struct Stale {
    records: Records,
    /// When the first and the latest epoch without them started, or `None` while the owner is shut
    /// out.
    epochs: Option<(Instant, Instant)>,
}

/// The records of one kind, as the subscribers see them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Visible {
    pub(crate) records: Records,
    /// Whether they are from an earlier epoch.
    pub(crate) is_stale: bool,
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

    /// Returns the records of this epoch.
    pub(super) fn live(&self) -> &Versioned {
        &self.live
    }

    /// Returns the current or stale records of each kind that has any.
    pub(super) fn kinds(&self) -> impl Iterator<Item = (Kind, &Records)> {
        let stale = self
            .stale
            .iter()
            .map(|(kind, stale)| (*kind, &stale.records));
        self.live.kinds().chain(stale)
    }

    /// Like [`kinds`](Self::kinds), but also tells which are stale.
    pub(super) fn visible(&self) -> BTreeMap<Kind, Visible> {
        let mut visible = BTreeMap::new();
        for (kind, records) in self.kinds() {
            let is_stale = self.stale.contains_key(&kind);
            visible.insert(
                kind,
                Visible {
                    records: records.clone(),
                    is_stale,
                },
            );
        }
        visible
    }

    /// Returns the value of a record of this epoch.
    pub(super) fn get(&self, key: &Key) -> Option<&[u8]> {
        self.live.get(key.kind)?.get(&key.id)
    }

    /// Returns the number of records, excluding tombstones.
    pub(super) fn count(&self) -> usize {
        totals(self.kinds()).0
    }

    /// Returns the number of tombstones for each kind that has any.
    pub(super) fn tombstones(&self) -> impl Iterator<Item = (Kind, usize)> {
        self.tombstones
            .kinds()
            .map(|(kind, records)| (kind, records.len()))
    }

    /// Returns the approximate memory usage, in bytes.
    pub(super) fn cost(&self) -> usize {
        let (count, bytes) = totals(self.kinds().chain(self.tombstones.kinds()));
        OWNER_COST + bytes + RECORD_COST * count
    }

    /// Applies changes to this peer's own records, whose versions follow the current one.
    pub(super) fn change(&mut self, entries: &[Entry]) {
        self.position.version += entries.len() as u64;
        self.signature = None;
        self.merge(entries, with_entries(&self.live, entries));
    }

    /// Starts a new epoch for this peer's own records, carrying all of them over.
    pub(super) fn rebase(&mut self, epoch: u64) {
        let mut live = self.renew(Position { epoch, version: 1 });
        self.position.version = live.renumber(self.position.version);
        self.live = live;
    }

    /// Starts a new epoch for another peer's records, which become stale.
    pub(super) fn begin(&mut self, epoch: u64, now: Instant) {
        // Stale records do not count against the quota, so repeated epochs could pile them up.
        let (count, bytes) = totals(self.kinds());
        if count > MAX_RECORDS || bytes > MAX_OWNER_BYTES {
            self.stale.clear();
        }

        self.make_stale(Position { epoch, version: 0 });
        for stale in self.stale.values_mut() {
            let first = stale.epochs.map_or(now, |(first, _)| first);
            stale.epochs = Some((first, now));
        }
    }

    /// Resets the position and drops all records, except those of the kind `kept`.
    pub(super) fn drop_records(&mut self, kept: Kind) {
        self.make_stale(Position::default());
        self.stale.retain(|kind, _| *kind == kept);
        for stale in self.stale.values_mut() {
            stale.epochs = None;
        }
    }

    /// Returns whether the grace period of any stale records has expired.
    pub(super) fn has_expired_stale(&self, now: Instant) -> bool {
        self.stale.values().any(|stale| stale.has_expired(now))
    }

    /// Drops the stale records whose grace period has expired.
    pub(super) fn drop_stale(&mut self, now: Instant) {
        self.stale.retain(|_, stale| !stale.has_expired(now));
    }

    /// Checks that applying `delta` stays within the owner's quota. A snapshot replaces the
    /// existing records, so they are not counted.
    pub(super) fn check_quota(&self, delta: &Delta, snapshot: bool) -> Result<(), QuotaError> {
        let (records, bytes) = if snapshot {
            (0, 0)
        } else {
            totals(self.live.kinds().chain(self.tombstones.kinds()))
        };

        let added = delta.entries.iter().map(size).sum::<usize>();
        check_totals((records + delta.entries.len(), bytes + added))
    }

    /// Checks that the present records are within the owner's quota.
    pub(super) fn check_size(&self) -> Result<(), QuotaError> {
        check_totals(totals(self.live.kinds().chain(self.tombstones.kinds())))
    }

    /// Applies the entries of a delta. `live` is the result of [`with_entries`] for them.
    pub(super) fn merge(&mut self, entries: &[Entry], live: Versioned) {
        self.tombstones = self
            .tombstones
            .with(entries, |entry| entry.value.is_none().then_some(&[]));

        // An owner publishes all records of a kind at once. Only an empty set needs the marker.
        self.stale.retain(|kind, _| {
            let markers = live.get(Kind::COMPLETE);
            let is_marked = markers.is_some_and(|markers| markers.get([kind.0]).is_some());
            !is_marked && live.get(*kind).is_none()
        });
        self.live = live;
    }

    /// Garbage collects the tombstones up to version `collected`.
    pub(super) fn collect(&mut self, collected: u64) {
        if collected > self.collected {
            self.collected = collected;
            self.tombstones = self.tombstones.after(collected);
        }
    }

    /// Signs the records if they have changed since they were last signed.
    pub(super) fn sign(&mut self, signer: &Signer) {
        if self.signature.is_none() {
            let signed_hash = signed_hash(self.position, self.collected, &self.live);
            self.signature = Some(signer.sign(&signed_hash));
        }
    }

    /// Returns the changes after version `from`. This scans all records, which is still cheaper
    /// than signing or verifying them.
    pub(super) fn since(&self, id: PeerId, from: u64) -> Delta {
        let mut entries = Vec::new();
        for (records, is_live) in [(&self.live, true), (&self.tombstones, false)] {
            for (kind, record) in records.iter().filter(|(_, record)| record.version > from) {
                entries.push(Entry {
                    key: Key::new(kind, Bytes::copy_from_slice(record.id)),
                    version: record.version,
                    value: is_live.then(|| Bytes::copy_from_slice(record.value)),
                });
            }
        }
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

    /// Moves to `position`, and keeps the records of the subsystems as stale ones.
    fn make_stale(&mut self, position: Position) {
        for (kind, records) in self.renew(position).kinds() {
            if !kind.is_internal() {
                let records = records.clone();
                self.stale.insert(
                    kind,
                    Stale {
                        records,
                        epochs: None,
                    },
                );
            }
        }
    }

    /// Moves to `position`, drops all tombstones and takes the records out.
    fn renew(&mut self, position: Position) -> Versioned {
        self.position = position;
        self.collected = 0;
        self.signature = None;
        self.tombstones = Versioned::default();
        mem::take(&mut self.live)
    }
}

impl Stale {
    fn has_expired(&self, now: Instant) -> bool {
        self.epochs.is_some_and(|(first, latest)| {
            first + MAX_STALE_LIFETIME <= now || latest + STALE_GRACE_PERIOD <= now
        })
    }
}

/// Returns the live records that result from applying `entries` to `live`.
pub(super) fn with_entries(live: &Versioned, entries: &[Entry]) -> Versioned {
    live.with(entries, |entry| entry.value.as_deref())
}

/// Returns the hash that an owner signs. Tombstones and stale records are left out, because
/// replicas differ in which they hold.
pub(super) fn signed_hash(position: Position, collected: u64, live: &Versioned) -> [u8; 32] {
    let mut hash = Sha256::new();
    hash.update(b"weave records 1");
    for number in [position.epoch, position.version, collected] {
        hash.update(number.to_be_bytes());
    }
    for (kind, record) in live.iter() {
        // The casts cannot truncate: IDs are at most 255 bytes and values at most `MAX_VALUE`.
        hash.update([kind.0, record.id.len() as u8]);
        hash.update(record.id);
        hash.update(record.version.to_be_bytes());
        hash.update((record.value.len() as u32).to_be_bytes());
        hash.update(record.value);
    }
    hash.finalize().into()
}

/// Returns an upper bound on the encoded size of an entry, in bytes.
pub(super) fn size(entry: &Entry) -> usize {
    ENTRY_OVERHEAD + entry.key.id.len() + entry.value.as_ref().map_or(0, Bytes::len)
}

fn check_totals((records, bytes): (usize, usize)) -> Result<(), QuotaError> {
    if records > MAX_RECORDS {
        return Err(QuotaError::Records);
    }
    if bytes > MAX_OWNER_BYTES {
        return Err(QuotaError::Bytes);
    }
    Ok(())
}

/// Returns the number of records, and the size of their IDs and values in bytes.
fn totals<'a>(kinds: impl Iterator<Item = (Kind, &'a Records)>) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for (_, records) in kinds {
        count += records.len();
        bytes += records.size();
    }
    (count, bytes)
}
