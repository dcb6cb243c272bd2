//! A compact sorted map, for cases with thousands of maps that each have few entries.

use serde::{Deserialize, Serialize};

/// A map stored as a boxed slice that is sorted by key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Vec<(K, V)>")]
#[serde(bound(deserialize = "K: Ord + Deserialize<'de>, V: Deserialize<'de>"))]
pub struct Table<K, V>(Box<[(K, V)]>);

impl<K: Ord, V> Table<K, V> {
    pub(super) fn get(&self, key: &K) -> Option<&V> {
        let index = self.0.binary_search_by(|(other, _)| other.cmp(key)).ok()?;
        Some(&self.0[index].1)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the entries in key order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.iter().map(|(key, _)| key)
    }

    /// Iterates over the values in key order.
    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    /// Inserts entries, replacing existing ones with the same keys.
    pub(super) fn extend(&mut self, mut new: Vec<(K, V)>) {
        // Deduplication keeps the first entry for each key.
        new.extend(std::mem::take(&mut self.0));
        *self = new.into();
    }

    pub(super) fn remove(&mut self, key: &K) {
        if self.get(key).is_some() {
            let entries = std::mem::take(&mut self.0).into_iter();
            self.0 = entries.filter(|(other, _)| other != key).collect();
        }
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self(Box::default())
    }
}

impl<K: Ord, V> From<Vec<(K, V)>> for Table<K, V> {
    fn from(mut entries: Vec<(K, V)>) -> Self {
        entries.sort_by(|(one, _), (two, _)| one.cmp(two));
        entries.dedup_by(|(one, _), (two, _)| one == two);
        Self(entries.into_boxed_slice())
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for Table<K, V> {
    fn from_iter<T: IntoIterator<Item = (K, V)>>(entries: T) -> Self {
        entries.into_iter().collect::<Vec<_>>().into()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn lookups_match_a_btree_map(entries: BTreeMap<u8, u8>, probe: u8) {
            let table: Table<u8, u8> = entries.clone().into_iter().collect();
            prop_assert_eq!(table.get(&probe), entries.get(&probe));
            prop_assert!(table.iter().eq(entries.iter()));
            let bytes = postcard::to_allocvec(&table).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Table<u8, u8>>(&bytes), Ok(table));
        }

        #[test]
        fn updates_match_a_btree_map(mut map: BTreeMap<u8, u8>, more: BTreeMap<u8, u8>, gone: u8) {
            let mut table: Table<u8, u8> = map.clone().into_iter().collect();
            table.extend(more.clone().into_iter().collect());
            map.extend(more);
            prop_assert!(table.iter().eq(map.iter()));
            table.remove(&gone);
            map.remove(&gone);
            prop_assert!(table.iter().eq(map.iter()));
        }
    }
}
