//! Finds what has changed between two versions of a map.
//!
//! Watch channels carry whole maps, of which one entry usually changes. Comparing an entry takes
//! far less time than copying it, or than deriving anything from it again.

use std::collections::BTreeMap;

/// Returns the keys that only one of the maps has, or whose values differ, in ascending order.
pub fn changed_keys<'a, K: Ord, V: PartialEq>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> Vec<&'a K> {
    let mut changed = Vec::new();
    let mut old = old.iter().peekable();
    for (key, value) in new {
        // Equality is tested first, because that is much faster for paths and shared strings.
        while let Some((removed, _)) = old.next_if(|(other, _)| *other != key && *other < key) {
            changed.push(removed);
        }
        let previous = old.next_if(|(other, _)| *other == key);
        if previous.is_none_or(|(_, previous)| previous != value) {
            changed.push(key);
        }
    }
    changed.extend(old.map(|(removed, _)| removed));
    changed
}

/// Makes `copy` equal to `original`. Returns the keys that have changed, with their old values.
pub fn copy_changes<K: Ord + Clone, V: PartialEq + Clone>(
    copy: &mut BTreeMap<K, V>,
    original: &BTreeMap<K, V>,
) -> Vec<(K, Option<V>)> {
    let keys: Vec<_> = changed_keys(copy, original).into_iter().cloned().collect();

    let mut changes = Vec::new();
    for key in keys {
        let old = match original.get(&key) {
            Some(value) => copy.insert(key.clone(), value.clone()),
            None => copy.remove(&key),
        };
        changes.push((key, old));
    }
    changes
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::proptest;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_differences_are_copied(
            old in btree_map(0..8_u8, 0..2_u8, 0..8),
            new in btree_map(0..8_u8, 0..2_u8, 0..8),
        ) {
            let mut copy = old.clone();
            let changes = copy_changes(&mut copy, &new);

            let differing = (0..8).filter(|key| old.get(key) != new.get(key));
            let expected: Vec<_> = differing.map(|key| (key, old.get(&key).copied())).collect();
            assert_eq!((copy, changes), (new, expected));
        }
    }
}
