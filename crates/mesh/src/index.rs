//! An index with which a subscriber finds records by their contents, without copying them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::hash::{BuildHasher, Hash, RandomState};

use weave_common::types::PeerId;

use super::records::{Records, tag};

/// Maps keys, such as names or addresses, to the records of one kind that may have them.
///
/// An entry takes eight bytes: three of the key's hash, two of the owner's ID, which is random, and
/// three of a hash of the record's ID. A collision only adds a candidate, so callers must check each
/// record that they [`find`](Self::find).
#[derive(Debug, Clone, Default)]
pub struct Index {
    /// The number of times that each entry was added.
    entries: BTreeMap<u64, u16>,
    /// Randomly seeded, so that a peer cannot choose colliding keys. No result depends on the seed.
    hasher: RandomState,
}

/// A record that may have the key that was looked up.
#[derive(Debug)]
pub struct Found<'a, T> {
    /// The record's owner.
    pub owner: PeerId,
    /// The subscriber's state for that owner.
    pub host: &'a T,
    /// The record's ID.
    pub id: &'a [u8],
    /// The record's value.
    pub value: &'a [u8],
}

/// The bits of an entry that refer to the record.
const RECORD_BITS: u64 = (1 << 40) - 1;

impl Index {
    /// Adds a key of a record, or removes one that was added before.
    pub fn update(&mut self, key: impl Hash, owner: PeerId, id: &[u8], is_added: bool) {
        let [a, b, ..] = *owner.as_bytes();
        let [c, d, e] = tag(id);
        let record = u64::from_be_bytes([0, 0, 0, a, b, c, d, e]);

        // Only a faulty peer repeats a key often enough to saturate the count.
        match (self.entries.entry(self.hash(key) | record), is_added) {
            (entry, true) => {
                let count = entry.or_default();
                *count = count.saturating_add(1);
            }
            (Entry::Occupied(mut entry), false) if *entry.get() > 1 => *entry.get_mut() -= 1,
            (Entry::Occupied(entry), false) => _ = entry.remove(),
            (Entry::Vacant(_), false) => {}
        }
    }

    /// Returns the records in `hosts` that may have `key`, each of them once, in the order of
    /// their owners and IDs.
    pub fn find<'a, T: AsRef<Records>>(
        &self,
        key: impl Hash,
        hosts: &'a BTreeMap<PeerId, T>,
    ) -> Vec<Found<'a, T>> {
        let hash = self.hash(key);
        let mut found = Vec::new();
        for (entry, _) in self.entries.range(hash..=hash | RECORD_BITS) {
            let [_, _, _, a, b, tag @ ..] = entry.to_be_bytes();
            let [first, last] = [u8::MIN, u8::MAX].map(|fill| {
                let mut owner = [fill; 16];
                owner[..2].copy_from_slice(&[a, b]);
                PeerId::from_bytes(owner)
            });

            for (&owner, host) in hosts.range(first..=last) {
                for (id, value) in host.as_ref().tagged(tag) {
                    found.push(Found {
                        owner,
                        host,
                        id,
                        value,
                    });
                }
            }
        }

        found.sort_unstable_by_key(|record| (record.owner, record.id));
        found
    }

    fn hash(&self, key: impl Hash) -> u64 {
        self.hasher.hash_one(key) & !RECORD_BITS
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Each record's value is its key. The IDs of the owners have the same prefix.
        #[test]
        fn every_record_with_a_key_is_found_once(
            steps in vec((0_u8..2, vec((vec(0_u8..2, 0..5), vec(0_u8..3, 1)), 0..8)), 1..8),
        ) {
            let mut index = Index::default();
            let mut hosts = BTreeMap::<PeerId, Records>::new();
            for (number, records) in steps {
                let owner = PeerId::from_bytes(u128::from(number).to_be_bytes());
                let records = Records::from_iter(records);
                let old = hosts.insert(owner, records.clone()).unwrap_or_default();
                for change in records.changes_since(&old) {
                    for (value, is_added) in change.values() {
                        index.update(value, owner, change.id, is_added);
                    }
                }
            }

            for key in [[0], [1], [2]].each_ref().map(<[u8; 1]>::as_slice) {
                let mut found = index.find(key, &hosts);
                found.retain(|record| record.value == key);
                let all = hosts.values().flat_map(Records::iter);
                prop_assert_eq!(found.len(), all.filter(|(_, value)| *value == key).count());
            }
        }
    }

    #[test]
    fn similar_ids_do_not_become_candidates() {
        let owner = PeerId::from_bytes([1; 16]);
        let records = Records::from_iter((0..1000_u64).map(|n| (n.to_be_bytes(), n.to_be_bytes())));
        let mut index = Index::default();
        for (id, value) in records.iter() {
            index.update(value, owner, id, true);
        }

        let hosts = BTreeMap::from([(owner, records)]);
        assert!(index.find(7_u64.to_be_bytes().as_slice(), &hosts).len() < 10);
    }
}
