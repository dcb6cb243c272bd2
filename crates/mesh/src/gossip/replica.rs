//! The local replica of all peers' records.
//!
//! Each owner numbers its changes, and a replica at version `v` holds the latest change to every
//! record up to `v`. Applying a delta only requires comparing positions, so replicas converge
//! regardless of the order, duplication or path of the deltas.
//!
//! An owner signs its entire record set at each position. The receiver of a delta verifies that the
//! resulting set matches the signature, so relays need not be trusted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use thiserror::Error;
use weave_common::types::PeerId;

use super::message::{Delta, Digest, Entry, MAX_KEY_ID, MAX_VALUE, Position};
pub(crate) use super::record_set::Visible;
use super::record_set::{
    OWNER_COST, QuotaError, RECORD_COST, RecordSet, signed_hash, size, with_entries,
};
use super::versioned::Versioned;
use crate::signature::Signer;
use crate::{Key, Kind, Records};

/// How long an owner keeps a tombstone. A peer that was offline for longer gets a full snapshot.
const TOMBSTONE_RETENTION: Duration = Duration::from_secs(600);

/// Maximum number of tombstones that an owner keeps.
const MAX_TOMBSTONES: usize = 1024;

/// Maximum number of owners, so that a faulty peer cannot exhaust this host's memory.
pub(crate) const MAX_OWNERS: usize = 8192;

/// Memory quota for all records received from one neighbour, including relayed ones. A mesh of 200
/// hosts with 200 containers each needs about a fifth of it.
const MAX_BYTES_PER_NEIGHBOUR: usize = 256 << 20;

/// The kinds of one owner whose records or staleness have changed, before and after.
pub(crate) type Changes = Vec<(Kind, Records, Visible)>;

/// The outcome of applying a delta.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Applied {
    /// The delta contained nothing new.
    Known,
    /// The delta was applied.
    Updated {
        /// The owner's previous position.
        before: Position,
        changes: Changes,
        /// Whether the owner was removed permanently.
        forgotten: bool,
    },
    /// The delta builds on changes that the replica is missing.
    Gap,
    /// The delta is for this peer's own records and is ahead of them.
    Own(Position),
    /// The delta is invalid or exceeds a quota.
    Refused(DeltaError),
}

/// The reason why a delta was refused.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum DeltaError {
    #[error("invalid version range from {from} to {to}")]
    EmptyRange { from: u64, to: u64 },
    #[error("tombstone collection version {collected} exceeds delta version {to}")]
    CollectedAhead { collected: u64, to: u64 },
    #[error("entry version {version} must be greater than {previous} and at most {to}")]
    EntryOutOfOrder {
        version: u64,
        previous: u64,
        to: u64,
    },
    #[error("record name of {0} bytes exceeds the limit of {MAX_KEY_ID} bytes")]
    NameTooLong(usize),
    #[error("record value of {0} bytes exceeds the limit of {MAX_VALUE} bytes")]
    ValueTooLong(usize),
    #[error("delta for a forgotten host contains records")]
    ForgottenWithRecords,
    #[error("cannot add host {0}: limit of {MAX_OWNERS} hosts reached")]
    TooManyOwners(PeerId),
    #[error("neighbour exceeds its memory quota of {MAX_BYTES_PER_NEIGHBOUR} bytes")]
    NeighbourQuota,
    #[error(transparent)]
    OwnerQuota(#[from] QuotaError),
    #[error("invalid signature on the records of host {0}")]
    Signature(PeerId),
}

/// The local copy of the records of all peers, including this one.
#[derive(Debug)]
pub struct Replica {
    own: PeerId,
    owners: BTreeMap<PeerId, RecordSet>,
    /// The time and the version of each of this peer's own deletions, oldest first.
    tombstones: VecDeque<(Instant, u64)>,
    /// The memory charged to each neighbour, in bytes.
    charged: BTreeMap<PeerId, usize>,
    signer: Option<Arc<Signer>>,
}

impl Replica {
    /// Creates an empty replica. Without a `signer`, records are neither signed nor verified.
    pub fn new(own: PeerId, epoch: u64, signer: Option<Arc<Signer>>) -> Self {
        let owner = RecordSet::at(Position { epoch, version: 1 });
        Self {
            own,
            owners: [(own, owner)].into_iter().collect(),
            tombstones: VecDeque::new(),
            charged: BTreeMap::new(),
            signer,
        }
    }

    /// Returns the position of an owner, or the default position if it is unknown.
    pub(crate) fn position(&self, owner: PeerId) -> Position {
        self.owners
            .get(&owner)
            .map(|owner| owner.position)
            .unwrap_or_default()
    }

    /// Returns the positions of all owners, including forgotten ones.
    pub(crate) fn positions(&self) -> impl Iterator<Item = (PeerId, Position)> {
        self.owners.iter().map(|(id, owner)| (*id, owner.position))
    }

    /// Returns whether an owner is known and has not been forgotten.
    pub(crate) fn contains(&self, owner: PeerId) -> bool {
        self.owners
            .get(&owner)
            .is_some_and(|owner| !owner.position.is_forgotten())
    }

    /// Returns the value of a record.
    pub(crate) fn get(&self, owner: PeerId, key: &Key) -> Option<&[u8]> {
        self.owners.get(&owner)?.get(key)
    }

    /// Returns the records of all owners, by kind.
    pub(crate) fn records(&self) -> impl Iterator<Item = (PeerId, Kind, &Records)> {
        let owners = self.owners.iter();
        owners.flat_map(|(id, owner)| owner.kinds().map(|(kind, records)| (*id, kind, records)))
    }

    /// Returns the records of one owner, for each kind that has any.
    pub(crate) fn records_of(&self, owner: PeerId) -> BTreeMap<Kind, Visible> {
        self.owners
            .get(&owner)
            .map(RecordSet::visible)
            .unwrap_or_default()
    }

    /// Returns the number of records that an owner has.
    pub(crate) fn count(&self, owner: PeerId) -> usize {
        self.owners.get(&owner).map_or(0, RecordSet::count)
    }

    /// Returns the number of tombstones across all owners, by kind.
    pub(crate) fn tombstones(&self) -> BTreeMap<u8, usize> {
        let mut tombstones = BTreeMap::new();
        for (kind, count) in self.owners.values().flat_map(RecordSet::tombstones) {
            *tombstones.entry(kind.0).or_default() += count;
        }
        tombstones
    }

    /// Replaces all of this peer's records of one kind, and marks the kind as complete. Returns
    /// whether anything changed.
    pub fn set_records(&mut self, kind: Kind, records: &Records, now: Instant) -> bool {
        let owner = self.owners.entry(self.own).or_default();
        let old = owner.live().get(kind).cloned().unwrap_or_default();

        let mut changes = Vec::new();
        for change in records.changes_since(&old) {
            changes.push((
                Key::new(kind, Bytes::copy_from_slice(change.id)),
                change.new,
            ));
        }
        let marker = Key::new(Kind::COMPLETE, vec![kind.0]);
        if owner.get(&marker).is_none() {
            changes.push((marker, Some(&[])));
        }
        if changes.is_empty() {
            return false;
        }

        self.change(changes, now);
        true
    }

    /// Fails if the other peers refuse this one's records.
    pub(crate) fn check_own_quota(&self) -> Result<(), QuotaError> {
        let own = self.owners.get(&self.own);
        own.map_or(Ok(()), RecordSet::check_size)
    }

    /// Sets or deletes one of the records that describe the mesh itself. Returns whether anything
    /// changed.
    pub fn publish(&mut self, key: &Key, value: Option<&[u8]>, now: Instant) -> bool {
        if self.get(self.own, key) == value {
            return false;
        }

        self.change(vec![(key.clone(), value)], now);
        true
    }

    fn change(&mut self, changes: Vec<(Key, Option<&[u8]>)>, now: Instant) {
        let owner = self.owners.entry(self.own).or_default();
        let mut entries = Vec::new();
        for ((key, value), version) in changes.into_iter().zip(owner.position.version + 1..) {
            if value.is_none() {
                self.tombstones.push_back((now, version));
            }
            let value = value.map(Bytes::copy_from_slice);
            entries.push(Entry {
                key,
                version,
                value,
            });
        }

        owner.change(&entries);
        self.collect_tombstones(now);
    }

    /// Garbage collects this peer's own tombstones that are too old or too many.
    fn collect_tombstones(&mut self, now: Instant) {
        // Collection scans all records, so drop half of the tombstones at once to amortise it.
        let limit = if self.tombstones.len() > MAX_TOMBSTONES {
            MAX_TOMBSTONES / 2
        } else {
            MAX_TOMBSTONES
        };

        let owner = self.owners.entry(self.own).or_default();
        let mut collected = owner.collected();
        while let Some(&(deleted_at, version)) = self.tombstones.front() {
            let has_expired = now.duration_since(deleted_at) > TOMBSTONE_RETENTION;
            if !has_expired && self.tombstones.len() <= limit {
                break;
            }
            collected = version;
            self.tombstones.pop_front();
        }
        owner.collect(collected);
    }

    /// Starts a new epoch for this peer's records, carrying all of them over.
    pub(crate) fn begin_epoch(&mut self, epoch: u64) {
        self.tombstones.clear();
        self.owners.entry(self.own).or_default().rebase(epoch);
    }

    /// Applies a delta received from the neighbour `from`.
    pub(crate) fn apply(&mut self, delta: Delta, from: PeerId, now: Instant) -> Applied {
        self.try_apply(&delta, from, now)
            .unwrap_or_else(Applied::Refused)
    }

    /// Modifies the records of another peer, and returns the effect for the subscribers.
    fn modify(&mut self, id: PeerId, modify: impl FnOnce(&mut RecordSet)) -> Changes {
        let charge = self.charge(id);
        let owner = self.owners.entry(id).or_default();
        let mut before = owner.visible();
        modify(owner);
        let mut after = owner.visible();
        self.update_charge(id, charge);

        let kinds: BTreeSet<_> = before.keys().chain(after.keys()).copied().collect();
        let mut changes = Changes::new();
        for kind in kinds {
            let (old, new) = (before.remove(&kind), after.remove(&kind));
            if old != new {
                changes.push((
                    kind,
                    old.unwrap_or_default().records,
                    new.unwrap_or_default(),
                ));
            }
        }
        changes
    }

    /// Returns the neighbour that is charged for an owner's records, and their size.
    fn charge(&self, id: PeerId) -> Option<(PeerId, usize)> {
        let owner = self.owners.get(&id)?;
        Some((owner.charged_to?, owner.cost()))
    }

    /// Replaces the previous charge for an owner's records with the current one.
    fn update_charge(&mut self, id: PeerId, before: Option<(PeerId, usize)>) {
        if let Some((sender, cost)) = before
            && let Some(charged) = self.charged.get_mut(&sender)
        {
            *charged = charged.saturating_sub(cost);
            if *charged == 0 {
                self.charged.remove(&sender);
            }
        }

        if let Some((sender, cost)) = self.charge(id) {
            *self.charged.entry(sender).or_default() += cost;
        }
    }

    fn try_apply(
        &mut self,
        delta: &Delta,
        from: PeerId,
        now: Instant,
    ) -> Result<Applied, DeltaError> {
        let before = self.position(delta.owner);
        let theirs = delta.position();
        if theirs <= before {
            return Ok(Applied::Known);
        }
        if delta.owner == self.own {
            return Ok(Applied::Own(theirs));
        }

        validate(delta)?;
        if theirs.is_forgotten() {
            return Ok(self.apply_forgotten(delta.owner, theirs));
        }

        // Verifying the signature is by far the most expensive check, so others precede it.
        self.check_owner_limit(delta.owner, from)?;
        if self.has_gap(delta) {
            return Ok(Applied::Gap);
        }
        let is_snapshot = self.is_snapshot(delta);
        self.check_neighbour_quota(delta, from, is_snapshot)?;
        let unknown = RecordSet::default();
        self.owners
            .get(&delta.owner)
            .unwrap_or(&unknown)
            .check_quota(delta, is_snapshot)?;
        let live = self
            .verify(delta)
            .ok_or(DeltaError::Signature(delta.owner))?;

        let changes = self.modify(delta.owner, |owner| {
            if is_snapshot {
                owner.begin(delta.epoch, now);
                owner.charged_to = Some(from);
            }
            owner.merge(&delta.entries, live);
            owner.collect(delta.collected);
            owner.position = theirs;
            owner.signature = delta.signature;
        });
        Ok(Applied::Updated {
            before,
            changes,
            forgotten: false,
        })
    }

    /// Checks that there is room for `owner`. A neighbour's own records are exempt, so that
    /// invented owners cannot lock it out.
    fn check_owner_limit(&self, owner: PeerId, from: PeerId) -> Result<(), DeltaError> {
        let is_new = !self.owners.contains_key(&owner);
        if is_new && from != owner && self.owners.len() >= MAX_OWNERS {
            return Err(DeltaError::TooManyOwners(owner));
        }
        Ok(())
    }

    /// Checks that the neighbour to be charged for `delta` stays within its memory quota.
    fn check_neighbour_quota(
        &self,
        delta: &Delta,
        from: PeerId,
        is_snapshot: bool,
    ) -> Result<(), DeltaError> {
        // Records stay charged to the neighbour that delivered their snapshot.
        let payer = match self.charge(delta.owner) {
            Some((payer, _)) if !is_snapshot => payer,
            _ => from,
        };

        let charged = self.charged.get(&payer).copied().unwrap_or(0);
        let added: usize = delta
            .entries
            .iter()
            .map(|entry| size(entry) + RECORD_COST)
            .sum();
        if charged + added + OWNER_COST > MAX_BYTES_PER_NEIGHBOUR {
            return Err(DeltaError::NeighbourQuota);
        }
        Ok(())
    }

    /// Returns whether `delta` builds on changes that the replica is missing.
    fn has_gap(&self, delta: &Delta) -> bool {
        if delta.from == 0 {
            return false;
        }

        // The owner may have discarded tombstones within the delta's range, which it then lacks.
        let skips_tombstones =
            self.collected(delta.owner) < delta.collected && delta.from < delta.collected;
        let skips_versions = delta.from > self.position(delta.owner).version;
        !self.is_same_epoch(delta) || skips_versions || skips_tombstones
    }

    /// Returns the records that `delta` would produce, if the owner's signature matches them.
    fn verify(&self, delta: &Delta) -> Option<Versioned> {
        let owner = self.owners.get(&delta.owner);
        let live = match owner {
            Some(owner) if !self.is_snapshot(delta) => with_entries(owner.live(), &delta.entries),
            _ => with_entries(&Versioned::default(), &delta.entries),
        };
        if self.signer.is_none() {
            return Some(live);
        }

        let signature = delta.signature.as_ref()?;
        let hash = signed_hash(delta.position(), delta.collected, &live);
        let previous = owner.and_then(|owner| owner.signature.as_ref());
        signature
            .verify(delta.owner, &hash, previous)
            .then_some(live)
    }

    /// Replaces an owner's records with the marker at `position`.
    fn apply_forgotten(&mut self, id: PeerId, position: Position) -> Applied {
        if !self.owners.contains_key(&id) {
            return Applied::Known;
        }

        Applied::Updated {
            before: self.position(id),
            changes: self.modify(id, |owner| *owner = RecordSet::at(position)),
            forgotten: true,
        }
    }

    /// Adds an owner without records, so that it can be [forgotten](Self::forget).
    pub(crate) fn add_owner(&mut self, id: PeerId) {
        self.owners.entry(id).or_default();
    }

    /// Marks another peer as forgotten and drops its records. Returns `None` if there is no such
    /// peer.
    pub(crate) fn forget(&mut self, id: PeerId) -> Option<Changes> {
        if id == self.own || !self.contains(id) {
            return None;
        }

        // The marker outranks every version of the current epoch, but not the owner's next epoch.
        let position = Position {
            epoch: self.position(id).epoch,
            version: Position::FORGOTTEN,
        };
        Some(self.modify(id, |owner| *owner = RecordSet::at(position)))
    }

    /// Resets another peer's position and drops its records, except those of the kind `kept`.
    pub(crate) fn drop_records(&mut self, id: PeerId, kept: Kind) -> Changes {
        if id == self.own || !self.owners.contains_key(&id) {
            return Changes::new();
        }
        self.modify(id, |owner| owner.drop_records(kept))
    }

    /// Returns whether a delta is newer than the replica and has a valid signature.
    pub(crate) fn is_update(&self, delta: &Delta) -> bool {
        let before = self.position(delta.owner);
        let theirs = delta.position();
        theirs > before && self.verify(delta).is_some()
    }

    /// Returns whether a delta replaces all of its owner's records instead of extending them.
    fn is_snapshot(&self, delta: &Delta) -> bool {
        let missed_tombstones = self.collected(delta.owner) < delta.collected
            && self.position(delta.owner).version < delta.collected;
        !self.is_same_epoch(delta) || (delta.from == 0 && missed_tombstones)
    }

    /// Returns whether `delta` belongs to the epoch of the records that the replica holds.
    fn is_same_epoch(&self, delta: &Delta) -> bool {
        let position = self.position(delta.owner);
        position.epoch == delta.epoch && !position.is_forgotten()
    }

    /// Returns the version up to which an owner's tombstones have been garbage collected.
    fn collected(&self, owner: PeerId) -> u64 {
        self.owners.get(&owner).map_or(0, RecordSet::collected)
    }

    /// Drops the marker of a forgotten peer.
    pub(crate) fn drop_forgotten(&mut self, id: PeerId) {
        if self.position(id).is_forgotten() {
            self.owners.remove(&id);
        }
    }

    /// Returns the delta that brings a replica at `theirs` up to date, or `None` if it is not
    /// behind.
    pub fn delta(&mut self, id: PeerId, theirs: Position) -> Option<Delta> {
        let owner = self.owners.get_mut(&id)?;
        if theirs >= owner.position {
            return None;
        }

        // Signing on demand lets one signature cover a burst of changes.
        if id == self.own
            && let Some(signer) = &self.signer
        {
            owner.sign(signer);
        }

        // A replica in another epoch, or one that missed discarded tombstones, needs a snapshot.
        let can_continue =
            theirs.epoch == owner.position.epoch && theirs.version >= owner.collected();
        let from = if can_continue { theirs.version } else { 0 };
        Some(owner.since(id, from))
    }

    /// Returns an exhaustive digest of all owners.
    pub(crate) fn digest(&self) -> Digest {
        let first = PeerId::from_bytes([0; 16]);
        let last = PeerId::from_bytes([0xff; 16]);
        Digest {
            is_request: true,
            covers: Some((first, last)),
            positions: self.positions().collect(),
        }
    }

    /// Returns a digest of the given owners.
    pub(crate) fn digest_of(
        &self,
        owners: impl IntoIterator<Item = PeerId>,
        is_request: bool,
    ) -> Digest {
        let positions = owners.into_iter().map(|id| (id, self.position(id)));
        Digest {
            is_request,
            covers: None,
            positions: positions.collect(),
        }
    }

    /// Returns the known owners that fall within a digest's range but are not listed in it.
    pub(crate) fn missing_in(&self, digest: &Digest) -> Vec<PeerId> {
        let Some((first, last)) = digest.covers else {
            return Vec::new();
        };

        // The range comes from the network, and `BTreeMap::range` panics if it is inverted.
        if first > last {
            return Vec::new();
        }

        let listed: BTreeMap<_, _> = digest.positions.iter().copied().collect();
        self.owners
            .range(first..=last)
            .filter(|(id, owner)| !owner.position.is_forgotten() && !listed.contains_key(id))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Drops the stale records whose grace period has expired.
    pub(crate) fn drop_stale(&mut self, now: Instant) -> Vec<(PeerId, Changes)> {
        let due: Vec<_> = self
            .owners
            .iter()
            .filter(|(_, owner)| owner.has_expired_stale(now))
            .map(|(id, _)| *id)
            .collect();

        let mut gone = Vec::new();
        for id in due {
            gone.push((id, self.modify(id, |owner| owner.drop_stale(now))));
        }
        gone
    }
}

/// Checks that a delta is well formed, regardless of the state of the replica.
fn validate(delta: &Delta) -> Result<(), DeltaError> {
    let Delta {
        from,
        to,
        collected,
        ..
    } = *delta;
    if from >= to {
        return Err(DeltaError::EmptyRange { from, to });
    }
    if collected > to {
        return Err(DeltaError::CollectedAhead { collected, to });
    }

    // Versions must ascend strictly within `from + 1 ..= to`.
    let mut previous = from;
    for entry in &delta.entries {
        let version = entry.version;
        if version <= previous || version > to {
            return Err(DeltaError::EntryOutOfOrder {
                version,
                previous,
                to,
            });
        }
        check_size(&entry.key, entry.value.as_ref())?;
        previous = version;
    }

    // The marker is unsigned, so it must not be able to carry records.
    if to == Position::FORGOTTEN && !delta.entries.is_empty() {
        return Err(DeltaError::ForgottenWithRecords);
    }
    Ok(())
}

fn check_size(key: &Key, value: Option<&Bytes>) -> Result<(), DeltaError> {
    if key.id.len() > MAX_KEY_ID {
        return Err(DeltaError::NameTooLong(key.id.len()));
    }
    let length = value.map_or(0, Bytes::len);
    if length > MAX_VALUE {
        return Err(DeltaError::ValueTooLong(length));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Kind;
    use crate::gossip::message::{Entry, MAX_MESSAGE, Message};
    use crate::gossip::record_set::{
        ENTRY_OVERHEAD, MAX_OWNER_BYTES, MAX_RECORDS, STALE_GRACE_PERIOD,
    };
    use crate::session::identity::Identity;

    const OWNER: PeerId = PeerId::from_bytes([1; 16]);
    const OTHER: PeerId = PeerId::from_bytes([2; 16]);

    fn key(name: u8) -> Key {
        Key::new(Kind::NAME, vec![name])
    }

    fn value(byte: u8) -> Option<Bytes> {
        Some(Bytes::from(vec![byte]))
    }

    fn view(replica: &Replica) -> BTreeMap<Kind, Visible> {
        let mut visible = replica.records_of(OWNER);
        visible.remove(&Kind::COMPLETE);
        visible
    }

    fn records(names: &[u8]) -> Records {
        names.iter().map(|name| ([*name], [1])).collect()
    }

    fn catch_up(from: &mut Replica, to: &mut Replica, now: Instant) {
        let delta = from.delta(OWNER, to.position(OWNER)).unwrap();
        assert!(matches!(
            to.apply(delta, OWNER, now),
            Applied::Updated { .. }
        ));
    }

    #[test]
    fn records_are_stale_after_a_restart_until_their_kind_is_published_or_expires() {
        let now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        for kind in [Kind::ENDPOINT, Kind::NAME, Kind::GATEWAY] {
            owner.set_records(kind, &records(&[1, 2]), now);
        }
        owner.publish(&Key::new(Kind::LINK, "neighbour"), Some(&[]), now);
        let mut replica = Replica::new(OTHER, 1, None);
        catch_up(&mut owner, &mut replica, now);
        let visible = |names, is_stale| Visible {
            records: records(names),
            is_stale,
        };

        let mut owner = Replica::new(OWNER, 2, None);
        owner.set_records(Kind::ENDPOINT, &records(&[1]), now);
        catch_up(&mut owner, &mut replica, now);
        let mut expected = BTreeMap::from([
            (Kind::ENDPOINT, visible(&[1], false)),
            (Kind::NAME, visible(&[1, 2], true)),
            (Kind::GATEWAY, visible(&[1, 2], true)),
        ]);
        assert_eq!(view(&replica), expected);

        owner.set_records(Kind::GATEWAY, &Records::default(), now);
        catch_up(&mut owner, &mut replica, now);
        expected.remove(&Kind::GATEWAY);
        assert_eq!(view(&replica), expected);

        assert_eq!(replica.drop_stale(now), []);
        replica.drop_stale(now + STALE_GRACE_PERIOD);
        assert_eq!(view(&replica), view(&owner));
    }

    #[test]
    fn only_the_differences_are_sent() {
        let now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        assert!(owner.set_records(Kind::NAME, &records(&[1, 2]), now));
        let before = owner.position(OWNER);

        assert!(!owner.set_records(Kind::NAME, &records(&[1, 2]), now));
        assert!(owner.set_records(Kind::NAME, &records(&[2, 3]), now));

        let entries = owner.delta(OWNER, before).unwrap().entries.into_iter();
        let sent = Vec::from_iter(entries.map(|entry| (entry.key, entry.value)));
        assert_eq!(sent, [(key(1), None), (key(3), value(1))]);
    }

    #[test]
    fn a_replica_that_missed_collected_tombstones_gets_a_snapshot() {
        let now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        owner.publish(&key(1), value(1).as_deref(), now);
        owner.publish(&key(2), value(2).as_deref(), now);
        let mut replica = Replica::new(OTHER, 1, None);
        catch_up(&mut owner, &mut replica, now);

        owner.publish(&key(1), None, now);
        let later = now + 2 * TOMBSTONE_RETENTION;
        owner.publish(&key(3), value(3).as_deref(), later);
        catch_up(&mut owner, &mut replica, later);

        assert_eq!(view(&replica), view(&owner));
        assert_eq!(replica.count(OWNER), 2);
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
        assert!(owner.tombstones()[&Kind::NAME.0] <= MAX_TOMBSTONES + 4);
        assert!(view(&owner).is_empty());
    }

    #[test]
    fn a_forgotten_peer_returns_only_with_a_new_epoch() {
        let now = Instant::now();
        let mut owner = Replica::new(OWNER, 1, None);
        owner.publish(&key(1), value(1).as_deref(), now);
        let mut replica = Replica::new(OTHER, 1, None);
        catch_up(&mut owner, &mut replica, now);
        let old = owner.delta(OWNER, Position::default()).unwrap();

        assert_eq!(
            replica.forget(OWNER),
            Some(vec![(Kind::NAME, records(&[1]), Visible::default())])
        );
        // A stale delta from another peer does not resurrect the owner.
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

    /// Returns an unsigned snapshot with one record of `length` bytes per name.
    fn forged_snapshot(
        owner: PeerId,
        epoch: u64,
        names: std::ops::Range<u32>,
        length: usize,
    ) -> Delta {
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
    fn repeated_epochs_use_bounded_memory() {
        let now = Instant::now();
        let mut replica = Replica::new(OTHER, 1, None);
        for kind in 100..200_u8 {
            let mut delta = forged_snapshot(OWNER, kind.into(), 0..1000, 1);
            for entry in &mut delta.entries {
                entry.key.kind = Kind(kind);
            }
            assert!(matches!(
                replica.apply(delta, OWNER, now),
                Applied::Updated { .. }
            ));
            assert!(replica.count(OWNER) <= MAX_RECORDS + 2000);
        }

        replica.drop_stale(now + STALE_GRACE_PERIOD);
        assert_eq!(replica.count(OWNER), 1000);
    }

    #[test]
    fn repeated_epochs_do_not_keep_stale_records_alive() {
        let mut now = Instant::now();
        let mut replica = Replica::new(OTHER, 1, None);
        replica.apply(forged_snapshot(OWNER, 1, 0..5, 1), OWNER, now);
        let mut gone = Vec::new();
        for epoch in 2..20 {
            let mut delta = forged_snapshot(OWNER, epoch, 10..11, 1);
            delta.entries[0].key.kind = Kind::ENDPOINT;
            replica.apply(delta, OWNER, now);
            now += Duration::from_secs(10);
            gone.extend(replica.drop_stale(now));
        }
        assert_eq!((gone.len(), replica.count(OWNER)), (1, 1));
    }

    #[test]
    fn each_neighbour_has_one_memory_quota() {
        let now = Instant::now();
        let mut replica = Replica::new(OTHER, 1, None);
        let forge = |replica: &mut Replica, number: u32, sender| {
            let id = [[9; 12].as_slice(), &number.to_be_bytes()].concat();
            let owner = PeerId::from_bytes(id.try_into().unwrap());
            replica.apply(forged_snapshot(owner, 1, 0..1000, 1), sender, now)
        };
        let refused = (0..2000)
            .find(|number| matches!(forge(&mut replica, *number, OWNER), Applied::Refused(_)));
        assert!(refused.is_some());
        assert!(replica.charged[&OWNER] <= MAX_BYTES_PER_NEIGHBOUR);
        // Other neighbours have their own quotas.
        let other = PeerId::from_bytes([3; 16]);
        assert!(matches!(
            forge(&mut replica, 5000, other),
            Applied::Updated { .. }
        ));
        let all: usize = replica.owners.values().map(RecordSet::cost).sum();
        let own = replica.owners[&OTHER].cost();
        assert_eq!(replica.charged.values().sum::<usize>(), all - own);
    }

    #[test]
    fn only_deltas_signed_by_the_owner_are_applied() {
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
            // The third replica sees only some of the intermediate versions.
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
        assert!(RecordSet::default().check_quota(&delta, true).is_ok());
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
            let mut positions = vec![Position::default()];
            let mut sent = Vec::new();
            for (name, content, special) in steps {
                match special {
                    0 => owner.begin_epoch(owner.position(OWNER).epoch + 1),
                    1 => now += TOMBSTONE_RETENTION,
                    _ => {}
                }
                owner.publish(&key(name), content.and_then(value).as_deref(), now);
                for from in &positions {
                    sent.extend(owner.delta(OWNER, *from));
                }
                positions.push(owner.position(OWNER));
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
                replica.drop_stale(now + STALE_GRACE_PERIOD);
                prop_assert_eq!(view(replica), view(&owner));

            }

        }

        #[test]
        fn applying_a_delta_is_idempotent(contents in prop::collection::vec(0_u8..4, 1..20)) {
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
