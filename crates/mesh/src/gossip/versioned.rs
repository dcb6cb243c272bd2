//! The records of one owner, each with the version at which it last changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::message::Entry;
use crate::{Kind, Records};

/// Records of any kinds, with their versions. Clones share the records.
#[derive(Debug, Clone, Default)]
pub(super) struct Versioned {
    /// The records of each kind that has any, and their versions in the same order.
    kinds: BTreeMap<Kind, (Records, Arc<[u64]>)>,
}

/// A record of a [`Versioned`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Record<'a> {
    pub(super) id: &'a [u8],
    pub(super) version: u64,
    pub(super) value: &'a [u8],
}

impl Versioned {
    pub(super) fn get(&self, kind: Kind) -> Option<&Records> {
        self.kinds.get(&kind).map(|(records, _)| records)
    }

    /// Returns the records of each kind that has any.
    pub(super) fn kinds(&self) -> impl Iterator<Item = (Kind, &Records)> {
        self.kinds
            .iter()
            .map(|(kind, (records, _))| (*kind, records))
    }

    /// Returns all records, ordered by kind and ID.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Kind, Record<'_>)> {
        let kinds = self.kinds.keys();
        kinds.flat_map(|kind| self.of_kind(*kind).map(|record| (*kind, record)))
    }

    /// Returns the records that result from `entries`. Each of them sets its record to the result
    /// of `value_of`, or removes it if that is `None`.
    pub(super) fn with(
        &self,
        entries: &[Entry],
        value_of: impl Fn(&Entry) -> Option<&[u8]>,
    ) -> Self {
        let mut by_kind = BTreeMap::<_, BTreeMap<_, _>>::new();
        for entry in entries {
            let Entry { key, version, .. } = entry;
            let record = value_of(entry).map(|value| Record {
                id: &key.id,
                version: *version,
                value,
            });
            by_kind
                .entry(key.kind)
                .or_default()
                .insert(&*key.id, record);
        }

        let mut result = self.clone();
        for (kind, changes) in by_kind {
            let mut old = self.of_kind(kind).peekable();
            let mut merged = Vec::new();
            for (id, record) in changes {
                while let Some(unchanged) = old.next_if(|old| old.id < id) {
                    merged.push(unchanged);
                }
                old.next_if(|old| old.id == id);
                merged.extend(record);
            }
            merged.extend(old);
            result.set(kind, &merged);
        }
        result
    }

    /// Returns the records that have changed after `version`.
    pub(super) fn after(&self, version: u64) -> Self {
        let mut result = Self::default();
        for kind in self.kinds.keys() {
            let newer = self
                .of_kind(*kind)
                .filter(|record| record.version > version);
            result.set(*kind, &Vec::from_iter(newer));
        }
        result
    }

    /// Gives the records the versions that follow `last`, and returns the highest.
    pub(super) fn renumber(&mut self, mut last: u64) -> u64 {
        for (records, versions) in self.kinds.values_mut() {
            let first = last + 1;
            last += records.len() as u64;
            *versions = (first..=last).collect();
        }
        last
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = Record<'_>> {
        let found = self.kinds.get(&kind).into_iter();
        let records = found.flat_map(|(records, versions)| records.iter().zip(&**versions));
        records.map(|((id, value), &version)| Record { id, version, value })
    }

    /// Replaces the records of one kind with `sorted`.
    fn set(&mut self, kind: Kind, sorted: &[Record<'_>]) {
        if sorted.is_empty() {
            self.kinds.remove(&kind);
            return;
        }

        let records = Records::from_sorted(sorted.iter().map(|record| (record.id, record.value)));
        let versions = sorted.iter().map(|record| record.version).collect();
        self.kinds.insert(kind, (records, versions));
    }
}
